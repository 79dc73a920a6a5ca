//! The event loop that owns and changes all coordinator shards of one internal topic.
//!
//! One thread runs all shards. Fifty idle shards cost only fifty deadline checks. A burst of
//! requests is planned without a lock and appended together.

mod eviction;

use std::{
    collections::BTreeMap,
    future::poll_fn,
    iter::from_fn,
    sync::{Arc, atomic::Ordering::Relaxed},
    task::{Context, Poll},
    time::Duration,
};

use tidelog_types::{Clock, ErrorCode};
use tidelog_wal::Wal;
use tokio::{sync::mpsc, time::sleep};
use tracing::{info, warn};

use super::{
    active_shard::{ActiveShard, OVERDUE_MAX},
    command_queue::{ShardRequest, ShardRequests},
    memory_limit::MemoryBudget,
    owned_shard::{LedPartition, OwnedShard},
    shard_context::ShardContext,
    shard_trait::{EffectSink, Reporter, Shard},
    standby_shards::StandbyShards,
};
use crate::{
    config::dynamic_config::dynamic_override,
    metadata::coordinator_mailbox::CoordinatorMailbox,
    metrics::coordinator::CoordinatorMetrics,
    partition::replica_manager::{ReplicaManager, Topic},
};

/// The maximum number of requests planned before the loop polls the log and the timers again.
const REQUESTS_PER_TURN: usize = 512;
/// The minimum interval between two warnings about the memory limit.
const WARNING_INTERVAL: Duration = Duration::from_mins(1);

/// The inputs of the coordinator loop.
pub(crate) struct Coordinator<S: Shard> {
    pub settings: S::Settings,
    /// The memory limit for all shards together. Standby shards get what the others leave.
    pub memory: MemoryBudget,
    pub replicas: Arc<ReplicaManager>,
    pub wal: Wal,
    pub clock: Arc<dyn Clock>,
    pub metrics: Arc<CoordinatorMetrics>,
    pub shared: Arc<CoordinatorMailbox>,
    pub commands: mpsc::Receiver<ShardRequests<S::Request, S::Response>>,
    /// The callback that reports statistics over all shards periodically.
    pub report_stats: StatsReporter<S>,
    pub stats_interval: Duration,
    pub reporter: Reporter<S>,
    pub effects: EffectSink<S>,
}

/// A callback that computes metrics from the serving shards.
pub(crate) type StatsReporter<S> = Box<dyn FnMut(&mut dyn Iterator<Item = &S>) + Send>;

/// Runs the coordinator loop until the broker stops.
pub(crate) async fn run_coordinator<S: Shard>(parts: Coordinator<S>) {
    let Coordinator { settings, replicas, wal, clock, metrics, reporter, effects, .. } = parts;
    let metadata = Default::default();
    let context = Arc::new(ShardContext {
        settings,
        metadata,
        replicas,
        wal,
        clock,
        metrics,
        reporter,
        effects,
    });
    let Coordinator { shared, mut commands, mut report_stats, .. } = parts;
    let mut shards = Shards::new(Arc::clone(&context), parts.memory);
    let mut batch = Vec::new();
    let mut report_at = parts.stats_interval;
    loop {
        let wake_at = shards.next_deadline().map_or(report_at, |deadline| deadline.min(report_at));
        let timeout = wake_at.saturating_sub(context.clock.elapsed());
        let Shards { owned, standby, next_load, .. } = &mut shards;
        tokio::select! {
            biased;
            () = shared.notify.notified() => {
                if shared.is_stopping() {
                    return shards.stop();
                }
                shards.apply_metadata(&shared);
            }
            () = poll_fn(|task| poll_owned(owned, next_load, &context, task)) => {
                // A load or an eviction may be ready in every turn, and requests must not wait.
                if shards.serving().count() < shards.owned.len() || !shards.to_evict.is_empty() {
                    let queued = from_fn(|| commands.try_recv().ok()).take(REQUESTS_PER_TURN);
                    batch.extend(queued);
                    shards.is_behind = batch.len() == REQUESTS_PER_TURN;
                    shards.update_memory_use();
                    shards.handle_all(&shared, batch.drain(..).flatten());
                }
            }
            received = commands.recv_many(&mut batch, REQUESTS_PER_TURN) => {
                if received == 0 {
                    return shards.stop();
                }
                shards.is_behind = received == REQUESTS_PER_TURN;
                shards.handle_all(&shared, batch.drain(..).flatten());
            }
            // Standby shards replay only while no request is queued.
            () = poll_fn(|task| standby.poll(task)) => shards.is_behind = false,
            () = sleep(timeout) => shards.is_behind = false,
        }
        shards.advance(&shared);
        let now = context.clock.elapsed();
        if now >= report_at {
            report_at = now + parts.stats_interval;
            shards.refund_memory();
            report_stats(&mut shards.serving().map(ActiveShard::shard));
        }
    }
}

/// Polls every shard that is appending, and replays one chunk of the loading shard whose turn it
/// is. Returns `Ready` if any made progress.
fn poll_owned<S: Shard>(
    owned: &mut BTreeMap<i32, OwnedShard<S>>,
    next_load: &mut i32,
    context: &ShardContext<S>,
    task: &mut Context<'_>,
) -> Poll<()> {
    let now = context.now();
    let mut has_progressed = false;
    let mut loading = Vec::new();
    for (index, shard) in owned.iter_mut().filter(|(_, shard)| !shard.is_idle()) {
        if shard.serving().is_some() {
            has_progressed |= shard.poll(now, task).is_ready();
        } else {
            loading.push((index, shard));
        }
    }
    loading.sort_by_key(|(index, _)| **index < *next_load);
    for (index, shard) in loading {
        if shard.poll(now, task).is_ready() {
            *next_load = index + 1;
            return Poll::Ready(());
        }
    }
    if has_progressed { Poll::Ready(()) } else { Poll::Pending }
}

/// The shards of all partitions of the internal topic that have a replica on this broker.
struct Shards<S: Shard> {
    context: Arc<ShardContext<S>>,
    owned: BTreeMap<i32, OwnedShard<S>>,
    standby: StandbyShards<S>,
    /// The partition from which the loading shards have their next turn.
    next_load: i32,
    /// The memory of the owned shards.
    memory: MemoryBudget,
    /// The number of requests that the memory limit had rejected at the last warning.
    warned_refusals: u64,
    next_warning_at: Duration,
    /// No search for idle entries begins before this time.
    next_eviction_at: Duration,
    /// The entries that the last search has chosen and that are not removed yet, by partition.
    to_evict: BTreeMap<i32, Vec<Arc<str>>>,
    /// Whether more requests are queued than the last turn took.
    is_behind: bool,
}

impl<S: Shard> Shards<S> {
    fn new(context: Arc<ShardContext<S>>, memory: MemoryBudget) -> Shards<S> {
        Shards {
            standby: StandbyShards::new(Arc::clone(&context)),
            context,
            owned: BTreeMap::new(),
            next_load: 0,
            memory,
            warned_refusals: 0,
            next_warning_at: Duration::ZERO,
            next_eviction_at: Duration::ZERO,
            to_evict: BTreeMap::new(),
            is_behind: false,
        }
    }

    fn serving(&self) -> impl Iterator<Item = &ActiveShard<S>> {
        self.owned.values().filter_map(OwnedShard::serving)
    }

    fn next_deadline(&self) -> Option<Duration> {
        if !self.to_evict.is_empty() {
            return Some(Duration::ZERO);
        }
        let owned = self.owned.values().filter_map(OwnedShard::next_deadline);
        owned.chain(self.standby.next_deadline()).min()
    }

    /// Loads the shards whose partitions this broker now leads, and unloads those it no longer
    /// leads. All other local replicas get a standby shard.
    fn apply_metadata(&mut self, shared: &CoordinatorMailbox) {
        let Some(needs_reconcile) = shared.take_change() else { return };
        let topics = self.context.replicas.topics();
        let topic = topics.named(S::TOPIC).ok();
        let led = topic.map(|topic| led_partitions(topic)).unwrap_or_default();
        let metadata = shared.metadata.load_full();
        let limit = dynamic_override(&metadata.image, self.context.replicas.me, S::MEMORY_SETTING);
        self.memory.dynamic_bytes_max = limit.and_then(|bytes| bytes.parse().ok());
        self.context.metadata.store(Arc::clone(&metadata));
        let is_lost = |index: &i32, owned: &mut OwnedShard<S>| {
            led.get(index).is_none_or(|led| !owned.is_of(led))
        };
        let mut partitions = 0;
        for (_, owned) in self.owned.extract_if(.., is_lost) {
            owned.close();
            partitions += 1;
        }
        if partitions > 0 {
            info!(
                topic = S::TOPIC,
                partitions, "resigned as the coordinator of partitions whose leadership changed"
            );
        }
        for (index, led) in led {
            if let Some(owned) = self.owned.get_mut(&index) {
                owned.on_metadata(led.batch_bytes_max, needs_reconcile);
            } else {
                let loader = self.standby.promote(&led.partition);
                self.owned.insert(index, OwnedShard::new(Arc::clone(&self.context), led, loader));
            }
        }
        let local = topic.into_iter().flat_map(|topic| topic.local_partitions());
        // The end of a reassignment begins a leader epoch, so even the same leader loads again.
        let is_reassigning =
            |id| metadata.image.topics().partition(id).is_some_and(|it| it.is_reassigning());
        let followed = local.filter(|local| {
            !self.owned.contains_key(&local.id().partition) || is_reassigning(local.id())
        });
        self.standby.set_partitions(followed);
        self.update_memory_use();
    }

    /// Handles client requests, after applying any metadata that the clients may have seen. That
    /// metadata may have made this broker the coordinator, or recreated a topic whose new state
    /// must be kept. A request for a topic that was deleted meanwhile is rejected, because its
    /// state would never be cleaned up. The client then retries against the current topics.
    fn handle_all(
        &mut self,
        shared: &CoordinatorMailbox,
        requests: impl IntoIterator<Item = ShardRequest<S::Request, S::Response>>,
    ) {
        self.apply_metadata(shared);
        // Read the topics after applying metadata, so that any later deletion is still reported to
        // this loop.
        let topics = self.context.replicas.topics();
        for request in requests {
            let exists = |(name, id)| topics.named(name).is_ok_and(|topic| topic.id == id);
            let is_current = S::topics(&request.request).all(exists);
            match is_current {
                true => self.handle(request),
                false => request.reply.respond(Err(ErrorCode::CoordinatorNotAvailable)),
            }
        }
    }

    fn handle(&mut self, request: ShardRequest<S::Request, S::Response>) {
        let Some(owned) = self.owned.get_mut(&request.partition) else {
            return request.reply.respond(Err(ErrorCode::NotCoordinator));
        };
        let before = owned.memory_bytes();
        owned.handle(request, &mut self.memory);
        self.memory.used_bytes -= before;
        self.memory.used_bytes += owned.memory_bytes();
    }

    /// Ends a turn of the loop: handles the requests that waited for a load, runs due timers and
    /// enforces the memory limit. Queued requests postpone the timers for a limited time, so that a
    /// member whose heartbeat is queued here doesn't expire.
    fn advance(&mut self, shared: &CoordinatorMailbox) {
        let now = self.context.now();
        let delayed: Vec<_> = self.owned.values_mut().flat_map(|it| it.take_delayed(now)).collect();
        if !delayed.is_empty() {
            self.update_memory_use();
            self.handle_all(shared, delayed);
        }
        let grace = if self.is_behind { OVERDUE_MAX } else { Duration::ZERO };
        self.owned.values_mut().for_each(|owned| owned.advance(now, grace));
        self.update_memory_use();
        self.make_room(now);
        self.standby.evict_down_to(self.memory.bytes_max().saturating_sub(self.memory.used_bytes));
        self.standby.advance(now.elapsed);
        self.warn_of_memory_refusals(now.elapsed);
        self.update_gauges();
    }

    /// Recomputes the memory use of all owned shards. Between calls, only requests update it.
    fn update_memory_use(&mut self) {
        self.memory.used_bytes = self.owned.values().map(OwnedShard::memory_bytes).sum();
    }

    fn refund_memory(&mut self) {
        self.memory.refund(|partition, entry_id| {
            let serving = self.owned.get(&partition).and_then(OwnedShard::serving);
            serving.map_or(0, |serving| serving.entry_bytes(entry_id))
        });
    }

    fn warn_of_memory_refusals(&mut self, now: Duration) {
        let refusals = self.context.metrics.memory_refusals.get();
        if refusals > self.warned_refusals && now >= self.next_warning_at {
            warn!(
                topic = S::TOPIC,
                memory_bytes = self.memory.used_bytes,
                requests = refusals - self.warned_refusals,
                "the coordinator rejected requests at its memory limit; {}",
                S::MEMORY_ADVICE
            );
            (self.warned_refusals, self.next_warning_at) = (refusals, now + WARNING_INTERVAL);
        }
    }

    fn update_gauges(&self) {
        self.context.metrics.used_bytes.store(self.memory.used_bytes as u64, Relaxed);
        let loading = self.owned.len() - self.serving().count();
        self.context.metrics.shards.set(i64::try_from(self.owned.len()).unwrap_or(i64::MAX));
        self.context.metrics.shards_loading.set(i64::try_from(loading).unwrap_or(i64::MAX));
    }

    fn stop(self) {
        self.owned.into_values().for_each(OwnedShard::close);
    }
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
mod shard_contract_tests;
#[cfg(test)]
mod tests;
