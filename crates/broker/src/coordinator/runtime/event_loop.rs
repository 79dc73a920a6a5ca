//! The event loop that owns and changes all coordinator shards of one internal topic.
//!
//! One thread runs all shards. Fifty idle shards cost only fifty deadline checks. A burst of
//! requests is planned without a lock and appended together.

use std::{
    collections::BTreeMap,
    future::poll_fn,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use tidelog_coordinator::Now;
use tidelog_types::{Clock, ErrorCode, LeaderEpoch};
use tidelog_wal::Wal;
use tokio::{sync::mpsc, time::sleep};
use tracing::{debug, error, info, warn};

use super::{
    active_shard::{ActiveShard, WriteFailure},
    command_queue::{ShardRequest, ShardRequests},
    memory_limit::MemoryBudget,
    shard_loader::{LoadError, ShardLoader},
    shard_trait::{EffectSink, Reporter, Shard},
};
use crate::{
    metadata::coordinator_mailbox::CoordinatorMailbox,
    metrics::coordinator::CoordinatorMetrics,
    partition::{
        AppendError, Partition, error_codes,
        replica_manager::{ReplicaManager, Topic},
    },
};

/// The maximum number of requests planned before the loop polls the log and the timers again.
const REQUESTS_PER_TURN: usize = 512;
/// How long queued requests may postpone a due timer. They go first because one may be the
/// heartbeat that cancels the timer.
const OVERDUE_MAX: Duration = Duration::from_secs(2);
/// Backoff before reloading a shard after a failure.
const RELOAD_BACKOFF: Duration = Duration::from_secs(10);

/// The inputs of the coordinator loop.
pub(crate) struct Coordinator<S: Shard> {
    pub settings: S::Settings,
    /// The memory limit for all shards together.
    pub memory_bytes_max: usize,
    pub replicas: Arc<ReplicaManager>,
    pub wal: Wal,
    pub clock: Arc<dyn Clock>,
    pub metrics: Arc<CoordinatorMetrics>,
    pub shared: Arc<CoordinatorMailbox>,
    pub commands: mpsc::Receiver<ShardRequests<S::Request, S::Response>>,
    /// The callback that reports statistics over all shards periodically.
    pub report_stats: StatsReporter<S>,
    pub reporter: Reporter<S>,
    pub effects: EffectSink<S>,
}

/// A callback that computes metrics from the serving shards.
pub(crate) type StatsReporter<S> = Box<dyn FnMut(&mut dyn Iterator<Item = &S>) + Send>;

/// Interval between two reports of shard statistics.
const STATS_INTERVAL: Duration = Duration::from_secs(5);

/// Runs the coordinator loop until the broker stops.
pub(crate) async fn run_coordinator<S: Shard>(parts: Coordinator<S>) {
    let Coordinator { replicas, shared, mut commands, mut report_stats, .. } = parts;
    let mut shards = Shards {
        owned: BTreeMap::new(),
        settings: parts.settings,
        memory: MemoryBudget { bytes_max: parts.memory_bytes_max, used_bytes: 0 },
        replicas,
        wal: parts.wal,
        clock: parts.clock,
        metrics: parts.metrics,
        reporter: parts.reporter,
        effects: parts.effects,
        is_behind: false,
        not_before: Duration::ZERO,
    };
    let mut batch = Vec::new();
    let mut rejections = RejectionLog::default();
    let mut reported_at = Duration::ZERO;
    loop {
        let now = shards.now();
        let next_report = reported_at + STATS_INTERVAL;
        let wake = shards.next_deadline().map_or(next_report, |deadline| deadline.min(next_report));
        tokio::select! {
            biased;
            () = shared.notify.notified() => {
                if shared.is_stopping() {
                    return shards.stop();
                }
                shards.apply_metadata(&shared);
            }
            () = poll_fn(|context| shards.poll(context)) => {}
            received = commands.recv_many(&mut batch, REQUESTS_PER_TURN),
                if shards.have_capacity() =>
            {
                if received == 0 {
                    return shards.stop();
                }
                shards.is_behind = received == REQUESTS_PER_TURN;
                shards.handle_all(&shared, batch.drain(..).flatten());
            }
            () = sleep(wake.saturating_sub(now.elapsed)) => shards.is_behind = false,
        }
        shards.advance();
        shards.update_memory_use();
        if shards.now().elapsed >= next_report {
            reported_at = shards.now().elapsed;
            rejections.update::<S>(shards.metrics.memory_refusals.get(), &shards.memory);
            report_stats(&mut shards.serving().map(ActiveShard::shard));
        }
    }
}

/// The number of requests rejected for lack of memory, as of the last check.
#[derive(Debug, Default)]
struct RejectionLog {
    count: u64,
    is_logged: bool,
}

impl RejectionLog {
    /// Logs a warning when rejections begin, not for every client retry.
    fn update<S: Shard>(&mut self, count: u64, memory: &MemoryBudget) {
        let is_rejecting = count > self.count;
        if is_rejecting && !self.is_logged {
            warn!(
                topic = S::TOPIC,
                memory_bytes = memory.used_bytes,
                "the coordinator is at its memory limit and rejects requests that need more; {}",
                S::MEMORY_ADVICE
            );
        }
        *self = RejectionLog { count, is_logged: is_rejecting };
    }
}

/// All shards whose partitions this broker leads.
struct Shards<S: Shard> {
    owned: BTreeMap<i32, OwnedShard<S>>,
    settings: S::Settings,
    memory: MemoryBudget,
    replicas: Arc<ReplicaManager>,
    wal: Wal,
    clock: Arc<dyn Clock>,
    metrics: Arc<CoordinatorMetrics>,
    reporter: Reporter<S>,
    effects: EffectSink<S>,
    /// Whether more requests are queued than the last turn took.
    is_behind: bool,
    /// No timer fires before this time, because requests that arrived earlier may still be unread.
    not_before: Duration,
}

struct OwnedShard<S: Shard> {
    partition: Arc<Partition>,
    leader_epoch: LeaderEpoch,
    batch_bytes_max: usize,
    /// Whether the shard was checked for deleted topics since its load and since the last deletion.
    is_reconciled: bool,
    phase: Phase<S>,
}

enum Phase<S: Shard> {
    Loading(ShardLoader<S>),
    Serving(Box<ActiveShard<S>>),
    /// The shard's log could not be read. Holds the time of the next attempt.
    Failed(Duration),
}

impl<S: Shard> Shards<S> {
    fn now(&self) -> Now {
        let clock = &self.clock;
        Now { elapsed: clock.elapsed(), wall_ms: clock.wall_ms(), expiry_ms: clock.expiry_ms() }
    }

    fn serving(&self) -> impl Iterator<Item = &ActiveShard<S>> {
        self.owned.values().filter_map(|owned| match &owned.phase {
            Phase::Serving(serving) => Some(&**serving),
            Phase::Loading(_) | Phase::Failed(_) => None,
        })
    }

    fn have_capacity(&self) -> bool {
        self.serving().all(ActiveShard::has_capacity)
    }

    /// Returns the time of the next timer or reload. Shard timers are suspended while the WAL
    /// rejects writes.
    fn next_deadline(&self) -> Option<Duration> {
        let is_rejecting = self.wal.append_error().is_some();
        let deadlines = self.owned.values().filter_map(|owned| match &owned.phase {
            Phase::Serving(serving) if !is_rejecting => {
                serving.next_deadline().map(|deadline| deadline.max(self.not_before))
            }
            Phase::Loading(_) | Phase::Serving(_) => None,
            Phase::Failed(retry_at) => Some(*retry_at),
        });
        deadlines.min()
    }

    /// Loads the shards whose partitions this broker now leads, and unloads those it no longer
    /// leads.
    fn apply_metadata(&mut self, shared: &CoordinatorMailbox) {
        let Some(has_deletions) = shared.take_change() else { return };
        if has_deletions {
            self.owned.values_mut().for_each(|owned| owned.is_reconciled = false);
        }
        let topics = self.replicas.topics();
        let topic = topics.named(S::TOPIC).ok();
        let led = topic.map(|topic| led_partitions(topic)).unwrap_or_default();
        let is_led = |index: &i32, owned: &OwnedShard<S>| {
            led.get(index).is_some_and(|led| {
                led.leader_epoch == owned.leader_epoch && led.partition.id() == owned.partition.id()
            })
        };
        let gone: Vec<i32> =
            self.owned.iter().filter(|(i, owned)| !is_led(i, owned)).map(|(i, _)| *i).collect();
        for index in gone {
            info!(
                topic = S::TOPIC,
                partition = index,
                "no longer the coordinator of this partition"
            );
            let owned = self.owned.remove(&index).expect("it was just found");
            owned.close(ErrorCode::NotCoordinator);
        }
        for (index, led) in led {
            self.own(index, led);
        }
        self.update_gauges();
    }

    fn own(&mut self, index: i32, led: LedPartition) {
        let LedPartition { partition, leader_epoch, batch_bytes_max } = led;
        if let Some(owned) = self.owned.get_mut(&index) {
            return owned.set_batch_bytes_max(batch_bytes_max);
        }
        let phase = load(&self.settings, &partition);
        let mut owned =
            OwnedShard { partition, leader_epoch, batch_bytes_max, is_reconciled: false, phase };
        // An empty log needs no loading, so a cluster's first group gets a response immediately.
        if matches!(&owned.phase, Phase::Loading(loading) if loading.is_complete()) {
            owned.serve(index, self.now(), &self.metrics, &self.reporter, &self.effects);
        }
        self.owned.insert(index, owned);
    }

    /// Handles client requests, after applying any metadata that the clients may have seen. That
    /// metadata may have made this broker the coordinator, or recreated a topic whose new offsets
    /// must be kept. A request for a topic that was deleted meanwhile is rejected, because its
    /// offsets would never be cleaned up. The client then retries against the current topics.
    fn handle_all(
        &mut self,
        shared: &CoordinatorMailbox,
        requests: impl IntoIterator<Item = ShardRequest<S::Request, S::Response>>,
    ) {
        self.apply_metadata(shared);
        // Read the topics after applying metadata, so that any later deletion is still reported to
        // this loop.
        let topics = self.replicas.topics();
        for request in requests {
            let exists = |(name, id)| topics.named(name).is_ok_and(|topic| topic.id == id);
            let is_current = S::topics(&request.request).all(exists);
            match is_current {
                true => self.handle(request),
                false => request.reply.respond(Err(ErrorCode::CoordinatorNotAvailable)),
            }
        }
    }

    fn handle(
        &mut self,
        ShardRequest { partition, request, reply }: ShardRequest<S::Request, S::Response>,
    ) {
        let now = self.now();
        let write_error = self.wal.append_error();
        let write_error =
            write_error.map(|error| error_codes::coordinator(&AppendError::Storage(error)));
        let owned = self.owned.get_mut(&partition);
        let phase = owned.map(|owned| {
            if write_error.is_none() {
                owned.reconcile(&self.replicas, now);
            }
            &mut owned.phase
        });
        match phase {
            None => reply.respond(Err(ErrorCode::NotCoordinator)),
            Some(Phase::Loading(_) | Phase::Failed(_)) => {
                reply.respond(Err(ErrorCode::CoordinatorLoadInProgress));
            }
            Some(Phase::Serving(serving)) => {
                let before = serving.shard().memory_bytes();
                serving.handle(&request, reply, now, write_error, &self.memory);
                self.memory.used_bytes -= before;
                self.memory.used_bytes += serving.shard().memory_bytes();
            }
        }
    }

    /// Recomputes the memory use of all shards. Between calls, only requests update it.
    fn update_memory_use(&mut self) {
        self.memory.used_bytes = self.serving().map(|serving| serving.shard().memory_bytes()).sum();
    }

    /// Runs due timers and reloads, unless the WAL rejects writes. Queued requests go first for a
    /// limited time, so that a member whose heartbeat is queued here doesn't expire.
    fn advance(&mut self) {
        let now = self.now();
        if !self.have_capacity() {
            self.not_before = now.elapsed + OVERDUE_MAX;
        }
        let is_rejecting = self.wal.append_error().is_some();
        let grace = if self.is_behind { OVERDUE_MAX } else { Duration::ZERO };
        let not_before = self.not_before;
        let is_due = |deadline: Duration| deadline.max(not_before) + grace <= now.elapsed;
        for owned in self.owned.values_mut() {
            if !is_rejecting {
                owned.reconcile(&self.replicas, now);
            }
            match &mut owned.phase {
                Phase::Serving(_) if is_rejecting => {}
                Phase::Serving(serving) => {
                    if serving.next_deadline().is_some_and(is_due) {
                        serving.advance(now);
                    }
                }
                Phase::Failed(retry_at) if *retry_at <= now.elapsed => {
                    owned.phase = load(&self.settings, &owned.partition);
                }
                Phase::Loading(_) | Phase::Failed(_) => {}
            }
        }
    }

    /// Polls every shard that is loading or appending. Returns `Ready` if any made progress.
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let now = self.now();
        let (mut has_changed, mut has_progressed) = (false, false);
        for (index, owned) in &mut self.owned {
            let failure = match &mut owned.phase {
                Phase::Loading(loading) => match loading.poll(&self.metrics, context) {
                    Poll::Pending => continue,
                    Poll::Ready(Ok(())) => {
                        has_changed = true;
                        if loading.is_complete() {
                            owned.serve(*index, now, &self.metrics, &self.reporter, &self.effects);
                        }
                        continue;
                    }
                    Poll::Ready(Err(error)) => ShardFailure::Load(error),
                },
                Phase::Serving(serving) if serving.is_busy() => {
                    match serving.poll(&self.wal, context) {
                        Poll::Pending => continue,
                        Poll::Ready(Ok(())) => {
                            has_progressed = true;
                            continue;
                        }
                        Poll::Ready(Err(failure)) => {
                            self.metrics.lost.inc();
                            ShardFailure::Write(failure)
                        }
                    }
                }
                Phase::Serving(_) | Phase::Failed(_) => continue,
            };
            has_changed = true;
            owned.fail(*index, &failure, now, &self.settings);
        }
        if has_changed {
            self.update_gauges();
        }
        if has_changed || has_progressed { Poll::Ready(()) } else { Poll::Pending }
    }

    fn update_gauges(&self) {
        let loading = self.owned.len() - self.serving().count();
        self.metrics.shards.set(i64::try_from(self.owned.len()).unwrap_or(i64::MAX));
        self.metrics.shards_loading.set(i64::try_from(loading).unwrap_or(i64::MAX));
    }

    fn stop(self) {
        self.owned.into_values().for_each(|owned| owned.close(ErrorCode::NotCoordinator));
    }
}

/// The reason why a shard stopped serving or failed to load.
enum ShardFailure {
    Load(LoadError),
    Write(WriteFailure),
}

impl<S: Shard> OwnedShard<S> {
    fn set_batch_bytes_max(&mut self, batch_bytes_max: usize) {
        self.batch_bytes_max = batch_bytes_max;
        if let Phase::Serving(serving) = &mut self.phase {
            serving.set_batch_bytes_max(batch_bytes_max);
        }
    }

    /// Deletes the offsets of deleted topics. Call this only while the WAL accepts writes.
    ///
    /// A topic that this broker doesn't know has been deleted; it can't be too new. The metadata
    /// that made this broker the leader is newer than any with which earlier leaders committed
    /// offsets. If there was a later leader, the append fails on its leader epoch.
    fn reconcile(&mut self, replicas: &ReplicaManager, now: Now) {
        if let Phase::Serving(serving) = &mut self.phase
            && !self.is_reconciled
        {
            serving.reconcile(&replicas.topics(), now);
            self.is_reconciled = true;
        }
    }

    /// Switches a fully loaded shard to serving requests.
    fn serve(
        &mut self,
        index: i32,
        now: Now,
        metrics: &Arc<CoordinatorMetrics>,
        reporter: &Reporter<S>,
        effects: &EffectSink<S>,
    ) {
        let phase = std::mem::replace(&mut self.phase, Phase::Failed(now.elapsed));
        let Phase::Loading(loading) = phase else { unreachable!("only what was loaded serves") };
        let loaded = loading.finish();
        metrics.loads.inc();
        metrics.load_seconds.observe(loaded.took.as_secs_f64());
        debug!(topic = S::TOPIC, partition = index, records = loaded.records, "loaded");
        let mut serving = ActiveShard::new(
            loaded.shard,
            Arc::clone(&self.partition),
            self.leader_epoch,
            self.batch_bytes_max,
            loaded.end,
            Arc::clone(metrics),
            (Arc::clone(reporter), Arc::clone(effects)),
        );
        serving.on_loaded(now);
        self.is_reconciled = false;
        self.phase = Phase::Serving(Box::new(serving));
    }

    /// Handles a shard that can't be loaded or whose state no longer matches its log: fails its
    /// pending requests and schedules a reload.
    fn fail(&mut self, index: i32, failure: &ShardFailure, now: Now, settings: &S::Settings) {
        let retry_later = Phase::Failed(now.elapsed + RELOAD_BACKOFF);
        let phase = match failure {
            // Leadership is lost, so the log may be truncated or deleted. The metadata change will
            // arrive soon.
            _ if self.partition.offsets(self.leader_epoch).is_err() => retry_later,
            ShardFailure::Load(error) => {
                error!(
                    topic = S::TOPIC,
                    partition = index,
                    %error,
                    "the coordinator cannot read this partition; trying again"
                );
                retry_later
            }
            ShardFailure::Write(lost) => {
                info!(
                    topic = S::TOPIC,
                    partition = index,
                    %lost,
                    "the coordinator loads this partition again"
                );
                load(settings, &self.partition)
            }
        };
        let code = match failure {
            ShardFailure::Load(_) => ErrorCode::CoordinatorLoadInProgress,
            ShardFailure::Write(lost) => lost.error_code(),
        };
        if let Phase::Serving(serving) = std::mem::replace(&mut self.phase, phase) {
            serving.close(code);
        }
    }

    fn close(self, code: ErrorCode) {
        if let Phase::Serving(serving) = self.phase {
            serving.close(code);
        }
    }
}

fn load<S: Shard>(settings: &S::Settings, partition: &Arc<Partition>) -> Phase<S> {
    Phase::Loading(ShardLoader::new(S::new(settings), Arc::clone(partition)))
}

/// A partition of the internal topic that this broker leads.
struct LedPartition {
    partition: Arc<Partition>,
    leader_epoch: LeaderEpoch,
    batch_bytes_max: usize,
}

fn led_partitions(topic: &Topic) -> BTreeMap<i32, LedPartition> {
    let batch_bytes_max = topic.settings.max_message_bytes as usize;
    let led = topic.leaderships().map(|(partition, leader_epoch)| {
        let partition = Arc::clone(partition);
        (partition.id().partition, LedPartition { partition, leader_epoch, batch_bytes_max })
    });
    led.collect()
}

#[cfg(test)]
mod tests;
