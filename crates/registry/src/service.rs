//! Serves a request: reads to the end of the log, plans, runs the parser, and appends.

use std::{collections::BTreeMap, fmt::Debug, io, sync::Arc, thread, time::Duration};

use futures_util::future::BoxFuture;
use tidelog_client::Relay;
use tidelog_types::{
    recorded_loss::LossChange,
    schema_ids::{IdBound, IdHistory},
};
use tokio::{
    runtime::{Builder, Handle},
    sync::{Mutex, MutexGuard, Semaphore},
    time::{Instant, sleep, timeout},
};
use tracing::info;

use crate::{
    child::Parser,
    error::{ApiError, Code},
    health::{self, Health, Metrics},
    job::{Job, Outcome},
    log::{Log, PlannedBatch, Replayed, Writability},
    plan::{self, Caller, Facts, Plan, Stop},
    request::{Endpoint, HttpRequest, Request, SubjectAction},
    topic::Topic,
};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// How many requests may be in progress, apart from reads of known ids.
const REQUESTS_MAX: usize = 1024;
/// The node that leads the partition would win every race. So after this many writes in a row, a
/// node pauses for half as long as they took: the others need a few round trips.
const WRITE_STREAK_MAX: u32 = 16;
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// Larger jobs have a child process of their own, because they can take seconds.
const SMALL_JOB_BYTES_MAX: usize = 128 << 10;
/// How often a node checks whether the topic needs a gap in its ids.
const GAP_INTERVAL: Duration = Duration::from_secs(1);

/// The settings of one node's registry.
#[derive(Debug, Clone)]
pub struct RegistryConfig {
    /// The topic that has the state.
    pub topic: String,
    /// The replicas that it gets, if the cluster has as many brokers.
    pub replication_factor: i16,
    /// While this group has members, Confluent's registry owns the topic. May be empty.
    pub confluent_group: String,
    /// The memory from which new schemas and settings are refused.
    pub memory_bytes_max: usize,
    /// The memory of each child process that parses schemas.
    pub parser_bytes_max: u64,
    /// The id of the Kafka cluster.
    pub cluster_id: String,
    /// This node's advertised address.
    pub server: String,
    /// Sends Kafka requests with all rights.
    pub relay: Arc<dyn Relay>,
    /// Keeps what must outlive the topic.
    pub metadata: Arc<dyn ClusterMetadata>,
}

/// The registry's part of the cluster's metadata.
pub trait ClusterMetadata: Debug + Send + Sync {
    /// Returns what this node knows about the topic, or `None` while it stops.
    fn id_history(&self) -> Option<IdHistory>;
    /// Returns whether any topic comes from a restore or from a forced promotion.
    fn has_recovered_topics(&self) -> bool;
    /// Returns how often the metadata may have returned to an earlier state.
    fn rollbacks(&self) -> Option<i64>;
    /// Makes one attempt to store the bound.
    fn raise_id_bound(&self, bound: IdBound) -> BoxFuture<'_, ()>;
    /// Queues a change of the list of recorded losses without waiting. Repeats are free.
    fn change_losses(&self, change: LossChange);
}

/// One node's schema registry.
pub struct Registry {
    log: Log,
    small_parser: Parser,
    large_parser: Parser,
    metrics: Metrics,
    /// The thread that does all but the reads of known ids, so that nothing delays those.
    worker: Handle,
    requests: Arc<Semaphore>,
    /// Lets one request at a time append.
    append_lock: Mutex<WriteStreak>,
}

/// This node's writes in a row.
#[derive(Default)]
struct WriteStreak {
    count: u32,
    took: Duration,
}

/// How far a request has come.
struct Progress {
    /// Why it has not ended yet.
    failure: String,
    append: AppendState,
}

/// Whether the request's records have reached the topic.
#[derive(PartialEq, Eq)]
enum AppendState {
    /// None were sent, or they have lost a race and don't count.
    NotStored,
    Unknown,
    Stored,
}

/// Whether memory has all records of the topic.
enum CatchUp {
    Current,
    Behind { reason: String },
}

/// What a request needs next.
enum Step {
    Respond(String),
    Parse(Vec<Job>),
    Append(PlannedBatch, AfterAppend),
}

enum AfterAppend {
    /// The batch has the request's records.
    Respond(String),
    /// The batch is a gap in the ids, which must come before the request's records.
    PlanAgain,
}

impl Registry {
    /// Starts the registry's thread, which runs until the process exits.
    ///
    /// # Errors
    /// If the thread can't be started, or the metrics are registered already.
    pub fn start(
        config: RegistryConfig,
        metrics: &prometheus::Registry,
    ) -> io::Result<Arc<Registry>> {
        let metrics = Metrics::register(metrics).map_err(io::Error::other)?;
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let parser = || Parser::new(config.parser_bytes_max, metrics.parser_failures.clone());
        let small_parser = parser();
        let large_parser = parser();
        let registry = Arc::new(Registry {
            log: Log::new(Topic::new(config)),
            small_parser,
            large_parser,
            metrics,
            worker: runtime.handle().clone(),
            requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
            append_lock: Mutex::default(),
        });
        let own = Arc::clone(&registry);
        let run = move || {
            runtime.block_on(async {
                tokio::join!(own.log.read_on_demand(), own.log.follow(), own.leave_gaps())
            })
        };
        thread::Builder::new().name("registry".to_owned()).spawn(run)?;
        Ok(registry)
    }

    /// Returns the body of the response, whose status is 200.
    ///
    /// # Errors
    /// The status and the body of any other response.
    pub async fn respond(
        self: &Arc<Self>,
        http: HttpRequest,
        caller: Arc<dyn Caller>,
    ) -> Result<String, ApiError> {
        if let Some(body) = self.read_known_id(&http, &*caller) {
            return Ok(body);
        }
        let busy = |_| Code::Unavailable.because("too many requests are in progress; try again");
        let permit = Arc::clone(&self.requests).try_acquire_owned().map_err(busy)?;
        let own = Arc::clone(self);
        let task = self.worker.spawn(async move {
            let _permit = permit;
            own.serve_in_time(&http, &*caller).await
        });
        task.await.expect("the registry's thread must run until the process exits")
    }

    /// Counts a response for the metrics.
    pub fn count(&self, status: &str) {
        self.metrics.requests.with_label_values(&[status]).inc();
    }

    /// Returns the problems, and updates the gauges.
    #[must_use]
    pub fn health(&self) -> Health {
        health::of(&self.log, &self.metrics)
    }

    fn read_known_id(&self, http: &HttpRequest, caller: &dyn Caller) -> Option<String> {
        if http.method != "GET" {
            return None;
        }
        let request = Request::parse(http).ok()?;
        let replayed = self.log.replayed();
        let outcomes = BTreeMap::new();
        plan::read_known_id(&replayed.as_ref()?.state, &request, &self.facts(caller, &outcomes))
    }

    /// Serves a request within its time limit, and audits a change that is or may be stored.
    async fn serve_in_time(
        &self,
        http: &HttpRequest,
        caller: &dyn Caller,
    ) -> Result<String, ApiError> {
        let request = Request::parse(http)?;
        let mut progress =
            Progress { failure: "the registry is busy".into(), append: AppendState::NotStored };
        let served = timeout(REQUEST_TIMEOUT, self.serve(&request, caller, &mut progress)).await;
        if progress.append != AppendState::NotStored {
            caller.audit(&http.describe(), progress.append == AppendState::Stored);
        }
        match served {
            Ok(response) => response,
            Err(_) => Err(Code::Unavailable.because(format!(
                "the request has not ended within {} s, and a change may still be stored: {}",
                REQUEST_TIMEOUT.as_secs(),
                progress.failure
            ))),
        }
    }

    /// Plans again after each step, until a plan needs no records or its records are stored.
    async fn serve(
        &self,
        request: &Request,
        caller: &dyn Caller,
        progress: &mut Progress,
    ) -> Result<String, ApiError> {
        if let Endpoint::Constant(body) = &request.endpoint {
            return Ok(body.to_string());
        }
        let mut outcomes = BTreeMap::new();
        let mut append_guard = None;
        let mut writable_topic = None;
        let mut catch_up = self.catch_up().await;
        loop {
            let step = self.step(request, &self.facts(caller, &outcomes), &catch_up)?;
            let (batch, after_append) = match step {
                Step::Respond(body) => return Ok(body),
                Step::Parse(jobs) => {
                    self.run_jobs(jobs, &mut outcomes).await?;
                    continue;
                }
                Step::Append(batch, after_append) => (batch, after_append),
            };
            let streak = match &mut append_guard {
                Some(streak) if batch.topic_id == writable_topic => streak,
                // Only a plan that was made under the lock, and for the checked topic, is stored.
                _ => {
                    drop(append_guard.take());
                    append_guard = Some(self.lock_appends().await);
                    writable_topic = Some(self.log.prepare().await?);
                    catch_up = self.catch_up().await;
                    continue;
                }
            };
            match after_append {
                AfterAppend::PlanAgain => self.append_gap(batch, &mut progress.failure).await?,
                AfterAppend::Respond(body) => {
                    self.append_change(batch, caller, streak, progress).await?;
                    if progress.append == AppendState::Stored {
                        drop(append_guard);
                        self.log.store_bound().await;
                        return Ok(body);
                    }
                }
            }
        }
    }

    async fn run_jobs(
        &self,
        jobs: Vec<Job>,
        outcomes: &mut BTreeMap<Job, Outcome>,
    ) -> Result<(), ApiError> {
        for job in jobs {
            let is_small = job.bytes() <= SMALL_JOB_BYTES_MAX;
            let parser = if is_small { &self.small_parser } else { &self.large_parser };
            let outcome = parser.run(&job).await?;
            outcomes.insert(job, outcome);
        }
        Ok(())
    }

    /// Appends a request's records, and notes in `progress` whether they have won their offset.
    async fn append_change(
        &self,
        batch: PlannedBatch,
        caller: &dyn Caller,
        streak: &mut WriteStreak,
        progress: &mut Progress,
    ) -> Result<(), ApiError> {
        let began = Instant::now();
        // An error or the request's timeout leaves this state.
        progress.append = AppendState::Unknown;
        let is_stored = self.log.append(batch, caller.principal(), &mut progress.failure).await?;
        if is_stored {
            streak.count += 1;
            streak.took += began.elapsed();
            progress.append = AppendState::Stored;
        } else {
            *streak = WriteStreak::default();
            progress.append = AppendState::NotStored;
            self.metrics.lost_races.inc();
        }
        Ok(())
    }

    async fn catch_up(&self) -> CatchUp {
        match self.log.catch_up().await {
            Ok(()) => CatchUp::Current,
            Err(reason) => CatchUp::Behind { reason },
        }
    }

    async fn lock_appends(&self) -> MutexGuard<'_, WriteStreak> {
        let mut streak = self.append_lock.lock().await;
        if streak.count >= WRITE_STREAK_MAX {
            sleep((streak.took / 2).clamp(PAUSE_MIN, PAUSE_MAX)).await;
            *streak = WriteStreak::default();
        }
        streak
    }

    async fn append_gap(&self, gap: PlannedBatch, failure: &mut String) -> Result<(), ApiError> {
        if self.log.append(gap, None, failure).await? {
            let floor = self.log.replayed().as_ref().map(|replayed| replayed.state.gap.floor);
            info!(floor, "the schema registry may have lost ids, so new ones begin higher");
            self.log.store_bound().await;
        }
        Ok(())
    }

    /// Writes a gap without waiting for a change, so that mirrors copy it. It doesn't create the
    /// topic, which would prevent a restore.
    async fn leave_gaps(&self) {
        loop {
            sleep(GAP_INTERVAL).await;
            if self.plan_gap().is_some() {
                // After any failure, the topic still needs the gap.
                let _ = timeout(REQUEST_TIMEOUT, self.leave_gap()).await;
            }
        }
    }

    async fn leave_gap(&self) {
        let _append_guard = self.append_lock.lock().await;
        let writable_topic = match self.log.find_writable().await {
            Ok(Writability::Writable { topic_id }) => Some(topic_id),
            Ok(Writability::Refused(_)) => None,
            Ok(Writability::Missing) | Err(_) => return,
        };
        // Another node may have written the gap meanwhile.
        if self.log.catch_up().await.is_ok()
            && let Some(batch) = self.plan_gap()
            && batch.topic_id == writable_topic
        {
            let _ = self.append_gap(batch, &mut String::new()).await;
        }
    }

    /// Returns the gap that the topic needs, if the topic exists.
    fn plan_gap(&self) -> Option<PlannedBatch> {
        match &*self.log.replayed() {
            Some(replayed) if replayed.topic_id.is_some() => replayed.plan_gap(),
            _ => None,
        }
    }

    /// Plans a request with what memory has now.
    fn step(
        &self,
        request: &Request,
        facts: &Facts<'_>,
        catch_up: &CatchUp,
    ) -> Result<Step, ApiError> {
        let outage = match catch_up {
            CatchUp::Current => None,
            CatchUp::Behind { reason } => Some(Code::Unavailable.because(reason)),
        };
        let replayed = self.log.replayed();
        let Some(replayed) = replayed.as_ref() else {
            return Err(outage.expect("a round must load the state"));
        };
        let Plan { records, body } = match plan::plan(&replayed.state, request, facts) {
            Ok(plan) => plan,
            Err(Stop::Needs(jobs)) => return Ok(Step::Parse(jobs)),
            Err(Stop::Failed(error)) => {
                return match outage {
                    // Clients take a miss or a conflict as final, so neither comes from old state.
                    Some(outage) if error.code != Code::Forbidden as u16 => Err(outage),
                    None if is_miss(&error, request) => self.miss(replayed, request, facts, error),
                    _ => Err(error),
                };
            }
        };
        // Old state may serve a read, but neither a change nor a verdict on compatibility.
        let is_check = matches!(request.endpoint, Endpoint::Subject(_, SubjectAction::Check(..)));
        if let Some(outage) = outage
            && (is_check || !records.is_empty())
        {
            return Err(outage);
        }
        if records.is_empty() {
            return Ok(Step::Respond(body));
        }
        if let Some(why) = health::unreadable(replayed, &self.log.topic.config.topic) {
            return Err(Code::NotPermitted.because(why));
        }
        Ok(match replayed.plan_gap() {
            Some(gap) => Step::Append(gap, AfterAppend::PlanAgain),
            None => Step::Append(replayed.batch_of(&records), AfterAppend::Respond(body)),
        })
    }

    /// Responds to a miss from the state before a loss, if a loss has caused it. An id's schema is
    /// still right, but a subject's version may be outdated.
    fn miss(
        &self,
        replayed: &Replayed,
        request: &Request,
        facts: &Facts<'_>,
        error: ApiError,
    ) -> Result<Step, ApiError> {
        let Some(loss) = replayed.losses.iter().rfind(|loss| loss.affects(&request.endpoint))
        else {
            return Err(error);
        };
        let is_by_id = matches!(request.endpoint, Endpoint::Id(..) | Endpoint::Guid(_));
        match plan::plan(&loss.state, request, facts) {
            Err(Stop::Needs(jobs)) => Ok(Step::Parse(jobs)),
            Ok(plan) if is_by_id => Ok(Step::Respond(plan.body)),
            Ok(plan) if plan.records.is_empty() => {
                let why = loss.describe(&replayed.state, &self.log.topic.config.topic);
                Err(Code::Unavailable.because(why))
            }
            Ok(_) | Err(Stop::Failed(_)) => Err(error),
        }
    }

    fn facts<'a>(
        &'a self,
        caller: &'a dyn Caller,
        outcomes: &'a BTreeMap<Job, Outcome>,
    ) -> Facts<'a> {
        let RegistryConfig { cluster_id, memory_bytes_max, .. } = &self.log.topic.config;
        Facts { caller, outcomes, cluster_id, memory_bytes_max: *memory_bytes_max }
    }
}

/// Returns whether an error says that the state lacks what a request names. A read by id is also
/// refused if it would have to guess the id's context.
fn is_miss(error: &ApiError, request: &Request) -> bool {
    let is_by_id = matches!(request.endpoint, Endpoint::Id(..));
    error.status() == 404 || (is_by_id && error.code == Code::NotPermitted as u16)
}
