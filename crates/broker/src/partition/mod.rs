//! A partition on this broker: its log, and its pure replica state behind a short-lived lock.
//!
//! Nothing waits, writes or wakes a task under that lock. Waiters are collected under it and woken
//! afterwards. The lock order is `apply_lock`, `role_lock`, the replica state, the log, and last a
//! fetch's set of changed partitions or the ISR watch.

mod append;
pub(crate) mod backup_cut;
pub(crate) mod batch_reads;
pub mod compaction_scheduler;
mod consumer_reads;
pub(crate) mod damaged_partition_report;
mod error;
pub(crate) mod error_codes;
mod fetch_watch;
pub(crate) mod fetcher_assignments;
mod follower;
mod greatest_timestamp;
mod handover;
pub(crate) mod housekeeping;
pub(crate) mod isr_watch;
mod late_arrivals;
mod leader;
mod log_comparison;
pub(crate) mod log_conflict_queue;
mod log_start_state;
pub(crate) mod metrics_sampler;
mod mirrored_log;
mod open_and_recover;
pub(crate) mod pending_deletion;
pub(crate) mod prefetch;
pub(crate) mod producer_budget;
pub mod purgatory;
mod range_repair;
pub mod rejected_batches;
pub(crate) mod remote_log;
pub(crate) mod repair_states;
mod replica_history;
pub mod replica_manager;
pub(crate) mod replication_throttle;
mod restored_log;
pub(crate) mod retention_hold;
pub(crate) mod retention_scheduler;
pub(crate) mod scrape;
pub(crate) mod scrub_scheduler;
mod slow_broker;
#[cfg(test)]
mod tests;
pub(crate) mod timestamp_search;
pub(crate) mod transaction_watch;
pub(crate) mod truncation;
mod wal_callbacks;

use std::{
    sync::{Arc, Mutex, MutexGuard, OnceLock, Weak, atomic::AtomicBool},
    time::Duration,
};

use tidelog_base::lock;
use tidelog_replica::{
    ActiveProducer, EpochEnd, Replica, Wakes, min_isr_wait::MinIsrWait, write_pause::WritePause,
};
pub use tidelog_replica::{Leadership, TransactionError, VerificationGuard};
use tidelog_types::{
    Acks, BatchHeader, BrokerId, Clock, ErrorCode, LeaderEpoch, Offset, TopicIdPartition,
    replication_messages::DurableOffsets, transaction_messages::OpenTransaction,
};
use tidelog_wal::{Log, ReadError, ReadOutcome};

pub(crate) use self::restored_log::LoadError;
pub use self::{
    append::AppendInfo,
    error::{AppendError, ApplyError, DeleteRecordsError, LeaderError},
    fetch_watch::Watch,
    follower::ApplyOutcome,
    leader::{FetchPriority, ReplicationStatus},
};
use crate::{
    metrics::{activity::partition_load::PartitionCounters, topics::TopicCounters},
    partition::purgatory::{FetchWaiter, ProduceWaiter},
};

#[cfg(test)]
thread_local! {
    /// How often this thread has locked a partition's state. Tests measure work by it.
    pub(crate) static LOCKS_TAKEN: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// A partition with a log on this broker.
pub struct Partition {
    log: Arc<Log>,
    shared: Arc<PartitionInner>,
    topic_counters: Arc<TopicCounters>,
    /// The traffic since the last sample.
    pub(crate) counters: PartitionCounters,
    greatest_timestamp: greatest_timestamp::GreatestTimestamp,
}

/// A snapshot of a partition's offsets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OffsetSnapshot {
    /// The current leader epoch.
    pub leader_epoch: LeaderEpoch,
    /// The first offset that can still be read.
    pub log_start_offset: Offset,
    /// The first offset on this broker's disk.
    pub local_start_offset: Offset,
    /// The offset at which uploads continue, if the topic is tiered.
    pub remote_end_offset: Option<Offset>,
    /// First offset not yet on all in-sync replicas.
    pub high_watermark: Offset,
    /// First offset that a read_committed fetch must not see.
    pub last_stable_offset: Offset,
    /// The offset that the next record gets.
    pub log_end_offset: Offset,
    /// Whether the high watermark may be reported as the latest offset. False until a new leader's
    /// has caught up (KIP-207).
    pub is_high_watermark_current: bool,
}

/// The partition state that the WAL's threads and the connections share.
struct PartitionInner {
    id: TopicIdPartition,
    clock: Arc<dyn Clock>,
    /// A weak reference, because the log holds this struct as its observer.
    log: OnceLock<Weak<Log>>,
    /// Held while a fetch response is applied, including the replay of the log that may follow a
    /// truncation. Of the role changes, only becoming the leader waits for it.
    apply_lock: Mutex<()>,
    /// Held while the partition's role changes, or a follower's log does.
    role_lock: Mutex<()>,
    /// Whether the last ISR check kept a follower that lags. Producers read it without the lock.
    is_throttling: AtomicBool,
    /// Set from a handover until a producer finds its pause over. Producers read it without the
    /// lock.
    may_be_paused: AtomicBool,
    state: Mutex<LockedReplica>,
}

/// A callback that receives a follower's durable offsets, to be reported to its leader.
type OnDurable = Arc<dyn Fn(DurableOffsets) + Send + Sync>;

#[derive(Default)]
struct LockedReplica {
    replica: Replica<ProduceWaiter, FetchWaiter>,
    /// Set while this broker is a follower.
    on_durable: Option<OnDurable>,
    /// Set once this broker has been the leader.
    isr_watch: Option<isr_watch::IsrWatchLink>,
    /// The time from which the limit on open transactions may be logged again.
    next_limit_warning: Duration,
    /// When this replica last appended a leader's records, or else when it was opened.
    last_fetched_at: Duration,
    producer_account: producer_budget::ProducerAccount,
    /// The lag of the ISR above which producers wait, while `is_throttling` is set.
    throttled_above: Duration,
    write_pause: WritePause,
    min_isr_wait: MinIsrWait,
    late_arrivals: late_arrivals::LateArrivals,
    /// The log's truncation count, until the producer state that it has copied is durable.
    unsaved_state: Option<u64>,
    /// Set while the topic is tiered.
    tier: Option<Box<remote_log::Tier>>,
    /// Whether the topic's tiering was turned off.
    was_tiered: bool,
    /// Set while the topic names groups for which retention waits.
    hold: Option<Box<retention_hold::PartitionHold>>,
    /// Set once the topic has named groups.
    deletions: Option<Box<pending_deletion::DeletionGate>>,
    /// Set while a backup needs something of this leader.
    backup: Option<Box<backup_cut::BackupState>>,
    /// Set while a truncation is due whose records were saved together with other partitions'.
    saved_copy: Option<Box<truncation::SavedCopy>>,
}

impl Partition {
    /// Returns the partition's id.
    #[must_use]
    pub fn id(&self) -> TopicIdPartition {
        self.shared.id
    }

    /// Adds an appended batch to the traffic of the partition and of its topic.
    pub(crate) fn count_produced(&self, bytes: u64, records: u64) {
        self.counters.produced(bytes, records);
        self.topic_counters.produced(bytes, records);
    }

    /// Counts a Fetch request that has read this partition, with or without a result.
    pub(crate) fn count_fetch_request(&self) {
        self.topic_counters.fetch_requested();
    }

    /// Adds batches for a consumer to the traffic of the partition and of its topic.
    pub(crate) fn count_fetched(&self, bytes: u64) {
        self.counters.fetched(bytes);
        self.topic_counters.fetched(bytes);
    }

    /// Becomes the leader in this epoch, or applies changes of settings, replicas or ISR within it.
    /// Requests that waited in an earlier epoch fail.
    pub fn lead(&self, me: BrokerId, leadership: &Leadership) {
        let _guards = (self.shared.lock_apply(), self.shared.lock_role());
        self.lead_locked(me, leadership);
    }

    /// As [`Partition::lead`], for a caller that holds the apply lock and the role lock.
    fn lead_locked(&self, me: BrokerId, leadership: &Leadership) {
        self.rebuild_before_leading(leadership.leader_epoch);
        if self.defer_leadership(me, leadership) {
            return;
        }
        let now = self.shared.clock.elapsed();
        let mut state = self.shared.lock();
        state.replica.on_damage(&self.damaged_ranges());
        let wakes = state.replica.lead(me, leadership, now);
        drop(state);
        wake_all(wakes);
        self.delete_below_remote_start();
    }

    /// Stops leading or following. All waiting requests fail.
    pub fn resign(&self) {
        let _guard = self.shared.lock_role();
        let mut state = self.shared.lock();
        state.on_durable = None;
        state.end_role();
        let failed = state.replica.resign();
        drop(state);
        wake_all(failed);
    }

    /// Completes the waiter once all records now in the log are on all in-sync replicas, or once
    /// this broker no longer leads in `expected_epoch`. [`LeaderEpoch::NONE`] accepts any epoch.
    pub fn await_committed(&self, expected_epoch: LeaderEpoch, waiter: ProduceWaiter) {
        let mut state = self.shared.lock();
        let (end_offset, leads) = (state.replica.log_end_offset(), state.leads_in(expected_epoch));
        let (done, code) = match leads {
            true => (state.replica.wait(Acks::All, end_offset, waiter), ErrorCode::None),
            false => (Some(waiter), ErrorCode::NotLeaderOrFollower),
        };
        drop(state);
        done.into_iter().for_each(|waiter| waiter.complete(code));
    }

    /// Returns the leader's offsets, after validating the client's leader epoch.
    ///
    /// # Errors
    /// Fails if the epochs differ, or if this broker is not the leader.
    pub fn offsets(&self, client_epoch: LeaderEpoch) -> Result<OffsetSnapshot, LeaderError> {
        let state = self.shared.lock();
        let leader = state.replica.leader().ok_or(LeaderError::NotLeader)?;
        leader.check_leader_epoch(client_epoch)?;
        Ok(self.offset_snapshot(&state))
    }

    /// Deletes the records below `before`, or below the high watermark if it is `None` (KIP-107).
    /// Returns the new log start offset, and completes the waiter once all in-sync replicas have it
    /// on disk. On an error, the waiter is dropped without being completed.
    ///
    /// # Errors
    /// See [`DeleteRecordsError`]. Only `NotCommitted` and `NotEnoughReplicas` change the
    /// partition.
    pub fn delete_records(
        &self,
        before: Option<Offset>,
        waiter: ProduceWaiter,
    ) -> Result<Offset, DeleteRecordsError> {
        let mut state = self.shared.lock();
        let epoch_start =
            state.replica.leader().ok_or(DeleteRecordsError::NotLeader)?.start_offset();
        if state.replica.is_mirrored() {
            return Err(DeleteRecordsError::Mirrored);
        }
        let high_watermark = state.replica.high_watermark();
        // The previous leader may have reported any high watermark up to the start of this epoch.
        let end = high_watermark.max(epoch_start);
        let offset = before.unwrap_or(end);
        if offset < Offset::ZERO || offset > end {
            return Err(DeleteRecordsError::OffsetOutOfRange { offset, high_watermark });
        }
        let log_start_offset = offset.min(high_watermark).max(state.log_start_offset(&self.log));
        let wakes = state.advance_log_start(&self.log, log_start_offset);
        if offset > high_watermark {
            drop(state);
            wake_all(wakes);
            return Err(DeleteRecordsError::NotCommitted { offset, high_watermark });
        }
        if state.replica.leader().is_some_and(|leader| leader.is_under_min_isr()) {
            drop(state);
            wake_all(wakes);
            return Err(DeleteRecordsError::NotEnoughReplicas);
        }
        let done = state.replica.wait_until_deleted(log_start_offset, waiter);
        drop(state);
        wake_all(wakes);
        done.into_iter().for_each(|waiter| waiter.complete(ErrorCode::None));
        Ok(log_start_offset)
    }

    /// Returns whether this leader needs no follower to acknowledge the record at `offset`.
    #[must_use]
    pub fn have_followers_synced(&self, offset: Offset) -> bool {
        let state = self.shared.lock();
        let bound = state.replica.leader().and_then(|it| it.high_watermark_bound(offset.plus(1)));
        bound.is_some_and(|bound| bound > offset)
    }

    /// Returns whether all in-sync followers of this leader have deleted the records below `start`.
    #[must_use]
    pub fn have_followers_deleted(&self, start: Offset) -> bool {
        self.shared.lock().replica.leader().is_some_and(|it| it.low_watermark(start) == start)
    }

    /// Returns the first offset that arrived late, and for how many more milliseconds retention by
    /// time keeps such records.
    pub(crate) fn remaining_grace(&self) -> Option<(Offset, i64)> {
        self.shared.lock().late_arrivals.remaining_grace(self.shared.clock.elapsed())
    }

    /// Appends the idempotent producers that are active at `expiry_ms`, ordered by id.
    pub(crate) fn copy_producers(&self, expiry_ms: i64, producers: &mut Vec<ActiveProducer>) {
        producers.extend(self.shared.lock().replica.active_producers(expiry_ms));
    }

    /// Returns the active idempotent producers, ordered by id.
    #[cfg(test)]
    fn producers(&self) -> Vec<ActiveProducer> {
        let mut producers = Vec::new();
        self.copy_producers(self.shared.clock.expiry_ms(), &mut producers);
        producers
    }

    /// Returns the transactions without a marker, ordered by producer id.
    #[must_use]
    pub fn open_transactions(&self) -> Vec<OpenTransaction> {
        self.shared.lock().replica.transactions().open().collect()
    }

    /// Returns whether a batch can be handled regardless of earlier rejections: no sequence is
    /// missing before it, or this broker isn't the leader and rejects it anyway.
    #[must_use]
    pub fn ignores_earlier_rejection(&self, batch: &BatchHeader) -> bool {
        let state = self.shared.lock();
        state.replica.leader().is_none() || state.replica.producers().has_no_sequence_gap(batch)
    }

    /// Returns the end offset of a leader epoch in this log, for a consumer.
    #[must_use]
    pub fn epoch_end(&self, requested: LeaderEpoch) -> EpochEnd {
        self.shared.lock().replica.epoch_end_for_consumer(requested)
    }

    /// Returns the leader epoch in which the record at `offset` was written.
    #[must_use]
    pub fn epoch_of(&self, offset: Offset) -> LeaderEpoch {
        let state = self.shared.lock();
        state.replica.leader_epochs().epoch_of(offset).unwrap_or(LeaderEpoch::NONE)
    }

    /// Reads whole batches from `from` up to `upper`; see [`Log::read`].
    ///
    /// # Errors
    /// Returns the log's read error.
    pub fn read(
        &self,
        from: Offset,
        upper: Offset,
        max_bytes: usize,
        at_least_one: bool,
    ) -> Result<ReadOutcome, ReadError> {
        self.log.read(from, upper, max_bytes, at_least_one)
    }

    /// Returns the size of the batches that consumers may read. Like [`Log::size_bytes`], it is too
    /// low just after startup.
    #[must_use]
    pub fn readable_bytes(&self) -> u64 {
        let unreadable = self.shared.lock().replica.uncommitted_bytes();
        self.log.size_bytes().saturating_sub(unreadable)
    }

    /// Returns the partition's log.
    #[must_use]
    pub fn log(&self) -> &Log {
        &self.log
    }

    fn offset_snapshot(&self, state: &LockedReplica) -> OffsetSnapshot {
        let (replica, remote) = (&state.replica, state.remote_log());
        let (local_start_offset, high_watermark) =
            (self.log.log_start_offset(), replica.high_watermark());
        let log_start_offset = remote.map_or(local_start_offset, |remote| remote.start);
        // Retention and DeleteRecords may pass the start of an open transaction.
        let stable_min = log_start_offset.min(high_watermark);
        OffsetSnapshot {
            leader_epoch: replica.leader_epoch(),
            log_start_offset,
            local_start_offset,
            remote_end_offset: (state.tier.is_some())
                .then(|| remote.map_or(local_start_offset, |remote| remote.end())),
            high_watermark,
            last_stable_offset: replica.last_stable_offset().max(stable_min),
            log_end_offset: replica.log_end_offset(),
            is_high_watermark_current: replica.is_high_watermark_current(),
        }
    }
}

impl LockedReplica {
    /// Forgets the work that the previous role left. After a truncation, its offsets may belong to
    /// other records.
    fn end_role(&mut self) {
        self.tier.iter_mut().for_each(|tier| tier.end_role());
        self.backup = None;
        self.deletions.iter_mut().for_each(|gate| gate.pending.end_role());
    }

    /// Raises a leader's log start offset, now or once the losses of named groups are recorded.
    fn advance_log_start(&mut self, log: &Log, to: Offset) -> Wakes<ProduceWaiter, FetchWaiter> {
        if to > self.log_start_offset(log) && self.defers_trim(to) {
            return Wakes::NONE;
        }
        self.delete_below(log, to)
    }

    /// Raises a leader's log start offset, now or once a tier or a backup allows it.
    fn delete_below(&mut self, log: &Log, to: Offset) -> Wakes<ProduceWaiter, FetchWaiter> {
        if let Some(tier) = &mut self.tier {
            tier.request_start(to); // the log follows once that is committed
            Wakes::NONE
        } else if self.defers_log_start(to) {
            Wakes::NONE
        } else {
            log.advance_log_start(to, Box::new(|| {}));
            self.replica.on_log_start(to)
        }
    }

    fn leads_in(&self, expected_epoch: LeaderEpoch) -> bool {
        let leader = self.replica.leader();
        leader.is_some_and(|leader| leader.check_leader_epoch(expected_epoch).is_ok())
    }
}

impl PartitionInner {
    fn lock(&self) -> MutexGuard<'_, LockedReplica> {
        #[cfg(test)]
        LOCKS_TAKEN.set(LOCKS_TAKEN.get() + 1);
        // Only a failed assertion can panic under this lock, and that ends the process.
        lock(&self.state)
    }

    fn lock_apply(&self) -> MutexGuard<'_, ()> {
        lock(&self.apply_lock)
    }

    fn lock_role(&self) -> MutexGuard<'_, ()> {
        lock(&self.role_lock)
    }

    /// Returns the log, or `None` once the partition has been dropped.
    fn log(&self) -> Option<Arc<Log>> {
        self.log.get()?.upgrade()
    }
}

/// Completes and wakes the given waiters. Call with no lock on the partition held.
fn wake_all(wakes: Wakes<ProduceWaiter, FetchWaiter>) {
    let Wakes { outcome, produces, fetches } = wakes;
    produces.into_iter().for_each(|waiter| waiter.complete(outcome));
    fetches.iter().for_each(FetchWaiter::wake);
}
