//! Standby shards: a follower replays its log in the background, so that it loads only the newest
//! records when it becomes the coordinator.
//!
//! A standby shard only saves time. It never plans or responds, and it can be dropped at any time.
//! The node reports the shards that are still *replaying*, so that planned elections avoid them.

use std::{
    collections::BTreeMap,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use tidelog_base::lock;
use tracing::{debug, info};

use super::{
    shard_context::ShardContext,
    shard_loader::{LoadTarget, ShardLoader},
    shard_trait::Shard,
};
use crate::partition::Partition;

/// The interval at which standby shards catch up. Replication doesn't notify them.
const CATCH_UP_INTERVAL: Duration = Duration::from_secs(1);
/// The size of one read. It limits how long a standby shard delays a request.
const CHUNK_BYTES: usize = 128 << 10;
/// Backoff before replaying a log again after a failed read.
const READ_BACKOFF: Duration = Duration::from_secs(10);
/// Backoff before replaying a log again whose shard didn't fit into memory.
const EVICTION_BACKOFF: Duration = Duration::from_mins(10);
/// A log with fewer offsets loads at once, so its replay is not reported.
const REPLAY_OFFSETS_MIN: i64 = 1000;

/// The shards of the partitions that this broker replicates but doesn't lead.
pub(crate) struct StandbyShards<S: Shard> {
    context: Arc<ShardContext<S>>,
    shards: BTreeMap<i32, StandbyShard<S>>,
    catch_up_at: Duration,
}

struct StandbyShard<S: Shard> {
    partition: Arc<Partition>,
    /// `None` before the first replay, and after a failed read or an eviction.
    loader: Option<ShardLoader<S>>,
    /// The earliest time at which a missing loader is created.
    start_at: Duration,
    /// Whether the replica was in the ISR when the loader got its target. If not, the leader's log
    /// may be much longer.
    is_in_sync: bool,
    /// Whether the shard was complete in this interval or at the end of the last one.
    is_current: bool,
}

impl<S: Shard> StandbyShards<S> {
    pub fn new(context: Arc<ShardContext<S>>) -> StandbyShards<S> {
        StandbyShards { context, shards: BTreeMap::new(), catch_up_at: Duration::ZERO }
    }

    /// Keeps a standby shard for each of these partitions, and drops all others.
    pub fn set_partitions<'a>(&mut self, partitions: impl Iterator<Item = &'a Arc<Partition>>) {
        let shards = partitions.map(|partition| {
            let standby = self.remove(partition).unwrap_or_else(|| StandbyShard {
                partition: Arc::clone(partition),
                loader: None,
                start_at: Duration::ZERO,
                is_in_sync: false,
                is_current: false,
            });
            (partition.id().partition, standby)
        });
        self.shards = shards.collect();
        self.report_replaying();
    }

    /// Returns the loader for a partition that this broker now leads. It continues where the
    /// standby shard is, if there is one.
    pub fn promote(&mut self, partition: &Arc<Partition>) -> ShardLoader<S> {
        let Some(mut loader) = self.remove(partition).and_then(|standby| standby.loader) else {
            let context = Arc::clone(&self.context);
            return ShardLoader::new(context, Arc::clone(partition), LoadTarget::LogEnd);
        };
        loader.set_target(LoadTarget::LogEnd);
        loader
    }

    /// Returns the time at which [`StandbyShards::advance`] next has work.
    pub fn next_deadline(&self) -> Option<Duration> {
        (!self.shards.is_empty()).then_some(self.catch_up_at)
    }

    /// Once in each interval, moves every shard's target to the current high watermark.
    pub fn advance(&mut self, now: Duration) {
        if now < self.catch_up_at {
            return;
        }
        self.catch_up_at = now + CATCH_UP_INTERVAL;
        self.update_gauges();
        let metadata = self.context.metadata.load_full();
        for standby in self.shards.values_mut() {
            standby.is_current = standby.is_complete();
            let StandbyShard { partition, loader, start_at, is_in_sync, .. } = standby;
            let state = metadata.image.topics().partition(partition.id());
            *is_in_sync = state.is_some_and(|it| it.isr.contains(&self.context.replicas.me));
            match loader {
                Some(loader) => loader.set_target(LoadTarget::HighWatermark),
                None if now < *start_at => {}
                None => {
                    let (context, partition) = (Arc::clone(&self.context), Arc::clone(partition));
                    *loader = Some(ShardLoader::new(context, partition, LoadTarget::HighWatermark));
                }
            }
            standby.is_current |= standby.is_complete();
        }
        self.report_replaying();
    }

    /// Replays one chunk of a shard that is behind its target. Current shards go first, so that a
    /// long replay doesn't make them fall behind.
    pub fn poll(&mut self, task: &mut Context<'_>) -> Poll<()> {
        let behind = self
            .shards
            .iter_mut()
            .filter(|(_, it)| it.loader.as_ref().is_some_and(|loader| !loader.is_complete()));
        let Some((partition, standby)) = behind.min_by_key(|(_, it)| !it.is_current) else {
            return Poll::Pending;
        };
        let loader = standby.loader.as_mut().expect("a shard that is behind must have a loader");
        if let Err(error) = ready!(loader.poll(CHUNK_BYTES, task)) {
            // The WAL reports damage itself, and a log may be removed at any time.
            debug!(
                topic = S::TOPIC, partition, %error,
                "a follower cannot read this partition to preload the coordinator state"
            );
            standby.stop_until(self.context.clock.elapsed() + READ_BACKOFF);
        }
        if !standby.is_current && standby.is_complete() {
            standby.is_current = true;
            self.report_replaying();
        }
        Poll::Ready(())
    }

    /// Drops the largest shards until the rest use at most `bytes_max`.
    pub fn evict_down_to(&mut self, bytes_max: usize) {
        while self.memory_bytes() > bytes_max {
            let largest = self.shards.iter_mut().max_by_key(|(_, standby)| standby.memory_bytes());
            let (partition, standby) = largest
                .expect("a standby coordinator is over its memory limit with no partition loaded");
            info!(
                topic = S::TOPIC,
                partition,
                "dropped a follower's preloaded coordinator state at the memory limit, which \
                 makes a failover slower; {}",
                S::MEMORY_ADVICE
            );
            standby.stop_until(self.context.clock.elapsed() + EVICTION_BACKOFF);
        }
    }

    /// Returns the estimated memory use of all standby shards.
    pub fn memory_bytes(&self) -> usize {
        self.loaders().map(ShardLoader::memory_bytes).sum()
    }

    fn report_replaying(&self) {
        let metadata = self.context.metadata.load();
        let replaying = self.shards.values().filter(|standby| {
            // A move can copy a long log between two heartbeats.
            let state = metadata.image.topics().partition(standby.partition.id());
            let is_new =
                state.is_some_and(|it| it.adding_replicas.contains(&self.context.replicas.me));
            let log = standby.partition.log();
            let is_long = log.log_end_offset() >= log.log_start_offset().plus(REPLAY_OFFSETS_MIN);
            standby.is_replaying() && (is_new || is_long)
        });
        let ids = replaying.map(|standby| standby.partition.id()).collect();
        *lock(&self.context.metrics.replaying) = ids;
    }

    fn update_gauges(&self) {
        let caught_up = self.loaders().filter(|loader| loader.is_complete()).count();
        let metrics = &self.context.metrics;
        metrics.standby_shards.set(i64::try_from(caught_up).unwrap_or(i64::MAX));
        metrics.standby_bytes.set(i64::try_from(self.memory_bytes()).unwrap_or(i64::MAX));
    }

    fn loaders(&self) -> impl Iterator<Item = &ShardLoader<S>> {
        self.shards.values().filter_map(|standby| standby.loader.as_ref())
    }

    /// Removes a partition's shard. Returns it unless it belongs to an earlier log of that index.
    fn remove(&mut self, partition: &Arc<Partition>) -> Option<StandbyShard<S>> {
        let standby = self.shards.remove(&partition.id().partition)?;
        Arc::ptr_eq(&standby.partition, partition).then_some(standby)
    }
}

impl<S: Shard> StandbyShard<S> {
    fn memory_bytes(&self) -> usize {
        self.loader.as_ref().map_or(0, ShardLoader::memory_bytes)
    }

    fn is_complete(&self) -> bool {
        self.is_in_sync && self.loader.as_ref().is_some_and(ShardLoader::is_complete)
    }

    /// A shard that has failed or was evicted doesn't count, because waiting for it is useless.
    fn is_replaying(&self) -> bool {
        !self.is_current && (self.loader.is_some() || self.start_at.is_zero())
    }

    fn stop_until(&mut self, start_at: Duration) {
        (self.loader, self.start_at) = (None, start_at);
    }
}
