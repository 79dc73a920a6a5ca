//! The lifecycle of a shard whose partition this broker leads: it loads, serves and may fail.

use std::{
    mem,
    sync::Arc,
    task::{Context, Poll, Waker, ready},
    time::Duration,
};

use tidelog_coordinator::Now;
use tidelog_types::{ErrorCode, LeaderEpoch};
use tracing::{debug, error, info};

use super::{
    active_shard::{ActiveShard, WriteFailure},
    command_queue::{ShardRequest, ShardRequests},
    memory_limit::MemoryBudget,
    shard_context::ShardContext,
    shard_loader::{LoadError, LoadTarget, ShardLoader},
    shard_trait::Shard,
};
use crate::partition::Partition;

/// The size of one read. It limits how long a load delays the other shards.
const CHUNK_BYTES: usize = 1 << 20;
/// How long after the start of a load requests wait for it. Later ones are rejected.
pub(super) const LOAD_WAIT_MAX: Duration = Duration::from_secs(1);
/// The maximum number of requests that wait for one load.
const DELAYED_MAX: usize = 1024;
/// Backoff before reloading a shard after a failed write.
pub(super) const WRITE_BACKOFF: Duration = Duration::from_secs(1);
/// Backoff before reloading a shard after a failed load.
const LOAD_BACKOFF: Duration = Duration::from_secs(10);

/// A shard whose partition this broker leads.
pub(crate) struct OwnedShard<S: Shard> {
    context: Arc<ShardContext<S>>,
    led: LedPartition,
    phase: Phase<S>,
    /// The requests that wait for the load, in arrival order.
    delayed: ShardRequests<S::Request, S::Response>,
    /// What a failed shard passes on to its reload. See [`Shard::events_for_reload`].
    retained: Vec<S::Event>,
    /// Set while the shard serves and has no work. Whatever may change the shard clears it first.
    idle: Option<IdleShard>,
}

/// What each turn of the loop needs of an idle shard, whose own memory it then leaves unread.
#[derive(Clone, Copy)]
struct IdleShard {
    next_deadline: Option<Duration>,
    memory_bytes: usize,
}

/// A partition of the internal topic that this broker leads.
pub(crate) struct LedPartition {
    pub partition: Arc<Partition>,
    pub leader_epoch: LeaderEpoch,
    /// The maximum batch size. `max.message.bytes`
    pub batch_bytes_max: usize,
}

enum Phase<S: Shard> {
    Loading { loader: ShardLoader<S>, started_at: Duration },
    Serving(Box<ActiveShard<S>>),
    Failed { retry_at: Duration },
}

impl<S: Shard> OwnedShard<S> {
    /// Starts loading a shard. If the log is empty or already replayed, the shard serves at once.
    pub fn new(
        context: Arc<ShardContext<S>>,
        led: LedPartition,
        loader: ShardLoader<S>,
    ) -> OwnedShard<S> {
        let now = context.now();
        let phase = Phase::Loading { loader, started_at: now.elapsed };
        let mut owned = OwnedShard {
            context,
            led,
            phase,
            delayed: Vec::new(),
            retained: Vec::new(),
            idle: None,
        };
        owned.serve_if_loaded();
        owned
    }

    /// Returns whether the shard was loaded from this log in this leader epoch.
    pub fn is_of(&self, led: &LedPartition) -> bool {
        led.leader_epoch == self.led.leader_epoch && led.partition.id() == self.led.partition.id()
    }

    /// Applies a metadata change within the shard's leader epoch.
    pub fn on_metadata(&mut self, batch_bytes_max: usize, needs_reconcile: bool) {
        self.led.batch_bytes_max = batch_bytes_max;
        if let Some(serving) = self.serving_mut() {
            serving.on_metadata(batch_bytes_max);
            if needs_reconcile {
                serving.require_reconcile();
            }
        }
    }

    /// Returns the loaded shard, unless it is loading or has failed.
    pub fn serving(&self) -> Option<&ActiveShard<S>> {
        match &self.phase {
            Phase::Serving(serving) => Some(serving),
            Phase::Loading { .. } | Phase::Failed { .. } => None,
        }
    }

    /// As [`OwnedShard::serving`], for a change.
    pub fn serving_mut(&mut self) -> Option<&mut ActiveShard<S>> {
        self.idle = None;
        match &mut self.phase {
            Phase::Serving(serving) => Some(serving),
            Phase::Loading { .. } | Phase::Failed { .. } => None,
        }
    }

    /// Returns the shard's estimated memory use.
    pub fn memory_bytes(&self) -> usize {
        if let Some(idle) = self.idle {
            return idle.memory_bytes;
        }
        match &self.phase {
            Phase::Loading { loader, .. } => loader.memory_bytes(),
            Phase::Serving(serving) => serving.shard().memory_bytes(),
            Phase::Failed { .. } => 0,
        }
    }

    /// Returns the time at which the shard next needs a turn of the loop.
    pub fn next_deadline(&self) -> Option<Duration> {
        if let Some(idle) = self.idle {
            return idle.next_deadline;
        }
        match &self.phase {
            Phase::Loading { started_at, .. } => {
                (!self.delayed.is_empty()).then_some(*started_at + LOAD_WAIT_MAX)
            }
            Phase::Serving(serving) => serving.next_deadline(),
            Phase::Failed { retry_at } => Some(*retry_at),
        }
    }

    /// Plans a request, delays it until a short load ends, or rejects it.
    pub fn handle(
        &mut self,
        request: ShardRequest<S::Request, S::Response>,
        memory: &mut MemoryBudget,
    ) {
        let now = self.context.now();
        // A burst of requests must not fill a shard whose log could take their records. The loop
        // polls the shard again, with its own waker, before it sleeps.
        while self.serving().is_some_and(ActiveShard::is_full)
            && self.poll(now, &mut Context::from_waker(Waker::noop())).is_ready()
        {}
        if let Some(serving) = self.serving_mut() {
            serving.handle(request, now, memory);
        } else if self.delays_requests(now) && self.delayed.len() < DELAYED_MAX {
            self.delayed.push(request);
        } else {
            request.reply.respond(Err(ErrorCode::CoordinatorLoadInProgress));
        }
    }

    /// Returns whether [`OwnedShard::poll`] has nothing to do.
    pub fn is_idle(&self) -> bool {
        self.idle.is_some()
    }

    /// Takes the delayed requests if the load has ended or takes too long. The caller must handle
    /// them before any newer request.
    pub fn take_delayed(&mut self, now: Now) -> ShardRequests<S::Request, S::Response> {
        if self.delayed.is_empty() || self.delays_requests(now) {
            return Vec::new();
        }
        mem::take(&mut self.delayed)
    }

    /// Runs the timers that are overdue by `grace`, or starts a reload that is due.
    pub fn advance(&mut self, now: Now, grace: Duration) {
        if let Some(idle) = self.idle
            && idle.next_deadline.is_none_or(|deadline| deadline > now.elapsed)
        {
            return;
        }
        match &mut self.phase {
            Phase::Serving(serving) => {
                serving.advance(now, grace);
                self.idle = serving.is_idle().then(|| IdleShard {
                    next_deadline: serving.next_deadline(),
                    memory_bytes: serving.shard().memory_bytes(),
                });
            }
            Phase::Failed { retry_at } if *retry_at <= now.elapsed => {
                let context = Arc::clone(&self.context);
                let partition = Arc::clone(&self.led.partition);
                let loader = ShardLoader::new(context, partition, LoadTarget::LogEnd);
                self.phase = Phase::Loading { loader, started_at: now.elapsed };
            }
            Phase::Loading { .. } | Phase::Failed { .. } => {}
        }
    }

    /// Continues the shard's load or its appends. Returns `Ready` if it made progress.
    pub fn poll(&mut self, now: Now, task: &mut Context<'_>) -> Poll<()> {
        self.idle = None;
        match &mut self.phase {
            Phase::Loading { loader, .. } => match ready!(loader.poll(CHUNK_BYTES, task)) {
                Ok(()) => self.serve_if_loaded(),
                Err(error) => self.on_load_failed(&error, now),
            },
            Phase::Serving(serving) => {
                if let Err(failure) = ready!(serving.poll(now, task)) {
                    self.on_write_failed(&failure, now);
                }
            }
            Phase::Failed { .. } => return Poll::Pending,
        }
        Poll::Ready(())
    }

    /// Unloads the shard, and fails its requests with `NOT_COORDINATOR`.
    pub fn close(self) {
        if let Phase::Serving(serving) = self.phase {
            serving.close(ErrorCode::NotCoordinator);
        }
        for request in self.delayed {
            request.reply.respond(Err(ErrorCode::NotCoordinator));
        }
    }

    fn delays_requests(&self, now: Now) -> bool {
        matches!(self.phase, Phase::Loading { started_at, .. }
            if now.elapsed < started_at + LOAD_WAIT_MAX)
    }

    fn serve_if_loaded(&mut self) {
        let placeholder = Phase::Failed { retry_at: Duration::ZERO };
        self.phase = match mem::replace(&mut self.phase, placeholder) {
            Phase::Loading { loader, started_at } if loader.is_complete() => {
                Phase::Serving(Box::new(self.start_serving(loader, started_at)))
            }
            phase => phase,
        };
    }

    fn start_serving(&mut self, loader: ShardLoader<S>, started_at: Duration) -> ActiveShard<S> {
        let LedPartition { partition, leader_epoch, batch_bytes_max } = &self.led;
        let mut loaded = loader.finish();
        mem::take(&mut self.retained).iter().for_each(|event| loaded.shard.replay(event));
        let took = self.context.clock.elapsed().saturating_sub(started_at);
        self.context.metrics.loads.inc();
        self.context.metrics.load_seconds.observe(took.as_secs_f64());
        debug!(
            topic = S::TOPIC, partition = partition.id().partition, end_offset = %loaded.end_offset,
            "the coordinator loaded a partition"
        );
        let (context, partition) = (Arc::clone(&self.context), Arc::clone(partition));
        ActiveShard::start(context, loaded, partition, *leader_epoch, *batch_bytes_max)
    }

    fn on_load_failed(&mut self, error: &LoadError, now: Now) {
        if self.is_still_leader() {
            error!(
                topic = S::TOPIC,
                partition = self.led.partition.id().partition,
                %error,
                "the coordinator cannot read this partition; trying again. If this repeats, follow \
                 the LogDamaged runbook"
            );
        }
        self.phase = Phase::Failed { retry_at: now.elapsed + LOAD_BACKOFF };
    }

    /// Drops a shard whose state no longer matches its log, and fails its waiting requests.
    fn on_write_failed(&mut self, failure: &WriteFailure, now: Now) {
        self.context.metrics.lost.inc();
        let mut backoff = LOAD_BACKOFF;
        if self.is_still_leader() {
            backoff = WRITE_BACKOFF;
            info!(
                topic = S::TOPIC,
                partition = self.led.partition.id().partition,
                %failure,
                "the coordinator is reloading this partition"
            );
        }
        let failed = Phase::Failed { retry_at: now.elapsed + backoff };
        if let Phase::Serving(serving) = mem::replace(&mut self.phase, failed) {
            self.retained = serving.shard().events_for_reload();
            serving.close(failure.error_code());
        }
    }

    /// Returns false once the leader epoch has ended. A failure is then expected, and the metadata
    /// change that unloads the shard arrives soon.
    fn is_still_leader(&self) -> bool {
        self.led.partition.offsets(self.led.leader_epoch).is_ok()
    }
}
