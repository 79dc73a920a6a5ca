//! `Replica`, which owns all replication state of one partition on one broker.

mod batch_order;
mod elected_role;
mod follower_role;
mod leader_role;
mod log_start_state;
mod mirrored_log;
mod range_repair;
mod records_to_save;
mod recovery;
mod remote_state;
mod restored_log;
mod startup_log_comparison;
mod tombstone_retention;
mod transaction_rules;

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use tidelog_types::{
    BatchHeader, BrokerId, ErrorCode, LeaderEpoch, Offset, mirror::PartitionMirror,
    transaction_messages::EndTxnMarker,
};

use self::startup_log_comparison::StartupCheck;
pub use self::{
    elected_role::{LeaderWait, PendingLeader},
    follower_role::{FollowerAppendPlan, may_truncate},
    range_repair::{OfferVerdict, OfferedBatches},
    records_to_save::{Acknowledgement, RecordsToSave},
    recovery::{RecoveredLog, ScannedBatches},
    transaction_rules::OPEN_TRANSACTIONS_MAX,
};
use crate::{
    delayed_requests::{DelayedProduce, FetchWatcher, Wakes, WatchAction},
    follower_fetch_state::Follower,
    follower_progress::UncommittedBatch,
    leader_epoch_cache::LeaderEpochCache,
    leader_isr_tracking::{Leader, Leadership},
    overtaking::{RequestedRetries, Takeover, Takeovers},
    producer_epoch_snapshot::{self, PartitionSnapshot},
    producer_state::ProducerState,
    purgatory::Purgatory,
    recent_aborts::RecentAborts,
    transactions::Transactions,
    verification::Verifications,
};

/// The maximum number of batches that are tracked individually while a watermark is stalled.
/// Further batches are merged into the last entry, and fetches are notified of them together.
const UNCOMMITTED_MAX: usize = 4096;

/// The state of one partition on one broker. `P` and `F` are the types of its delayed produces and
/// fetches.
///
/// Invariant: `high_watermark <= durable_end_offset <= log_end_offset`. All three may decrease when
/// a follower truncates its log.
#[derive(Debug)]
pub struct Replica<P, F> {
    role: Role,
    /// The offset that the next record gets.
    log_end_offset: Offset,
    /// The offset below which all records are synced.
    durable_end_offset: Offset,
    high_watermark: Offset,
    /// The offset below which all records are durably deleted.
    durable_log_start: Offset,
    /// The committed start of the remote log, if the partition has one.
    remote_start: Option<Offset>,
    /// The offset up to which producer state, transactions and leader epochs reflect the log.
    /// Equals the log end offset, except during recovery.
    replayed_end_offset: Offset,
    producers: ProducerState,
    takeovers: Takeovers,
    requested_retries: RequestedRetries,
    recent_aborts: RecentAborts,
    transactions: Transactions,
    verifications: Verifications,
    /// The number of open transactions at which a leader rejects new ones.
    open_transactions_max: usize,
    leader_epochs: LeaderEpochCache,
    /// The log start offset, with the leader epoch of the deleted record before it.
    last_deleted: Option<(Offset, LeaderEpoch)>,
    /// Whether producer state, transactions or leader epochs miss some batches of the log, and must
    /// be rebuilt by reading it.
    needs_state_rebuild: bool,
    /// The offset at which the log has restarted without the producer state of earlier batches.
    lacks_state_at: Option<Offset>,
    /// The offset below which batches, and with them whole leader epochs, may be lost. A value
    /// above the log end offset marks the replica as suspect: any batch may be lost, and the true
    /// log end is unknown.
    damaged_below: Option<Offset>,
    purgatory: Purgatory<P, F>,
    /// The batches above the high watermark. If there are many, the newest are merged into one
    /// entry.
    uncommitted: VecDeque<UncommittedBatch>,
    /// The batches between the last stable offset and the high watermark, merged in the same way.
    unstable: VecDeque<UncommittedBatch>,
    /// The leader epoch of the ISR change request in flight. Its response is ignored in any later
    /// epoch.
    isr_request_epoch: Option<LeaderEpoch>,
    /// Set after a restart, until the log has been validated against other replicas.
    startup_check: Option<Box<StartupCheck>>,
    /// Set if the partition is or was mirrored.
    mirror: Option<Box<PartitionMirror>>,
    /// Whether the metadata lists the topic as restored, which it does for a day.
    is_recently_restored: bool,
}

/// This broker's role for a partition.
#[derive(Debug, Default)]
pub(crate) enum Role {
    /// Neither leader nor follower.
    #[default]
    Inactive,
    Elected(Box<PendingLeader>),
    Leader(Leader),
    Follower(Follower),
}

impl<P, F> Default for Replica<P, F> {
    fn default() -> Self {
        Replica {
            role: Role::Inactive,
            log_end_offset: Offset::ZERO,
            durable_end_offset: Offset::ZERO,
            high_watermark: Offset::ZERO,
            durable_log_start: Offset::ZERO,
            remote_start: None,
            replayed_end_offset: Offset::ZERO,
            producers: ProducerState::default(),
            takeovers: Takeovers::default(),
            requested_retries: RequestedRetries::default(),
            recent_aborts: RecentAborts::default(),
            transactions: Transactions::default(),
            verifications: Verifications::default(),
            open_transactions_max: OPEN_TRANSACTIONS_MAX,
            leader_epochs: LeaderEpochCache::default(),
            last_deleted: None,
            needs_state_rebuild: false,
            lacks_state_at: None,
            damaged_below: None,
            purgatory: Purgatory::default(),
            uncommitted: VecDeque::new(),
            unstable: VecDeque::new(),
            isr_request_epoch: None,
            startup_check: None,
            mirror: None,
            is_recently_restored: false,
        }
    }
}

impl<P: DelayedProduce, F: FetchWatcher> Replica<P, F> {
    /// Becomes the leader in the given epoch, or applies a metadata update within the current
    /// epoch. Delayed requests from an earlier epoch fail. An update with an older epoch is
    /// ignored.
    pub fn lead(&mut self, me: BrokerId, leadership: &Leadership, now: Duration) -> Wakes<P, F> {
        if self.leader_epoch() > leadership.leader_epoch {
            return Wakes::NONE;
        }
        if let Role::Leader(leader) = &mut self.role
            && leader.leader_epoch() == leadership.leader_epoch
        {
            leader.on_metadata(leadership, self.log_end_offset, now);
            return self.advance_watermarks();
        }
        let failed = self.resign();
        self.clear_followers_ahead();
        self.leader_epochs.assign(leadership.leader_epoch, self.log_end_offset);
        let leader = Leader::new(me, leadership, self.log_end_offset, now);
        let has_followers = leader.followers().next().is_some();
        if !has_followers {
            self.startup_check = None;
        }
        let start = Takeover { at: now, start_offset: self.log_end_offset };
        self.takeovers.on_lead(leadership.leader_epoch, has_followers, start);
        self.role = Role::Leader(leader);
        self.forget_deleted_transactions(self.durable_log_start);
        self.forget_source_producers();
        let advanced = self.advance_watermarks();
        assert!(
            advanced.produces.is_empty() && advanced.fetches.is_empty(),
            "a new leader already has delayed produce or fetch requests"
        );
        failed
    }

    /// Becomes a follower in the given leader epoch, and fails all delayed requests. Does nothing
    /// unless the epoch is newer than the current one.
    pub fn follow(&mut self, leader_epoch: LeaderEpoch) -> Wakes<P, F> {
        if self.leader_epoch() >= leader_epoch {
            return Wakes::NONE;
        }
        let failed = self.resign();
        self.takeovers.on_follow();
        self.role = Role::Follower(Follower::new(leader_epoch, self.high_watermark));
        failed
    }

    /// Stops being leader or follower, and fails all delayed requests.
    pub fn resign(&mut self) -> Wakes<P, F> {
        self.role = Role::Inactive;
        self.uncommitted.clear();
        self.unstable.clear();
        self.verifications.clear();
        self.requested_retries = RequestedRetries::default();
        let (produces, fetches) = self.purgatory.take_all();
        fetches.iter().for_each(F::on_change);
        Wakes { outcome: ErrorCode::NotLeaderOrFollower, produces, fetches }
    }

    /// Updates the durable end offset and completes the requests that waited for it. The caller
    /// must pass the current value, not one from an earlier notification, because the log may have
    /// been truncated since.
    pub fn on_durable(&mut self, durable_end_offset: Offset) -> Wakes<P, F> {
        assert!(
            durable_end_offset <= self.log_end_offset,
            "durable offset {durable_end_offset} exceeds log end offset {}",
            self.log_end_offset
        );
        self.durable_end_offset = durable_end_offset;
        match &self.role {
            Role::Inactive | Role::Elected(_) => Wakes::NONE,
            Role::Follower(_) => {
                self.update_follower_high_watermark();
                Wakes::NONE
            }
            Role::Leader(_) => self.advance_watermarks(),
        }
    }

    /// Handles an increase of the log start offset, and wakes the waiting fetches.
    pub fn on_log_start(&mut self, log_start_offset: Offset) -> Wakes<P, F> {
        // Damage may hide a leader epoch.
        let epoch = self.epoch_before(log_start_offset).filter(|_| self.damaged_below.is_none());
        self.last_deleted = epoch.map(|epoch| (log_start_offset, epoch));
        self.leader_epochs.truncate_from_start(self.lowest_start(log_start_offset));
        self.damaged_below = self.damaged_below.filter(|below| *below > log_start_offset);
        self.forget_deleted_transactions(log_start_offset);
        let watching = self.purgatory.fetches.iter().chain(self.purgatory.follower_fetches.iter());
        let fetches: Vec<F> = watching.cloned().collect();
        fetches.iter().for_each(F::on_change);
        Wakes { fetches, ..Wakes::NONE }
    }

    /// Returns the leader epoch of the record before this offset, even if the last deletion has
    /// removed that record.
    #[must_use]
    pub fn epoch_before(&self, offset: Offset) -> Option<LeaderEpoch> {
        match self.last_deleted {
            Some((log_start_offset, epoch)) if log_start_offset == offset => Some(epoch),
            _ => self.leader_epochs.epoch_of(offset.plus(-1)),
        }
    }

    /// Records that the log start offset is durable, which may complete delayed deletions.
    pub fn on_durable_log_start(&mut self, log_start_offset: Offset) -> Wakes<P, F> {
        self.durable_log_start = log_start_offset.max(self.durable_log_start);
        self.transactions.truncate_from_start(log_start_offset);
        self.advance_watermarks()
    }

    /// Removes the abortable produces whose batches are not yet synced locally. The batches stay in
    /// the log and may still become durable, as after any retriable error. An idempotent producer's
    /// retry is then detected as a duplicate.
    pub fn abort_unsynced_produces(&mut self) -> Vec<P> {
        self.purgatory.replicated.abort_above(self.durable_end_offset, P::is_abortable)
    }

    /// Advances the high and low watermarks, and completes the produces, deletions and fetches that
    /// waited for them.
    fn advance_watermarks(&mut self) -> Wakes<P, F> {
        let Role::Leader(leader) = &self.role else { return Wakes::NONE };
        if leader.is_under_min_isr() && !self.purgatory.deleted.is_empty() {
            // A replica that has left the ISR may become the leader, and still have the records.
            let produces = self.purgatory.deleted.complete_up_to(Offset(i64::MAX));
            return Wakes { outcome: ErrorCode::NotEnoughReplicas, produces, ..Wakes::NONE };
        }
        let bound = leader.high_watermark_bound(self.durable_end_offset);
        let mut produces = match self.purgatory.deleted.is_empty() {
            true => Vec::new(),
            false => {
                let deleted = self.lowest_start(leader.low_watermark(self.durable_log_start));
                self.purgatory.deleted.complete_up_to(deleted)
            }
        };
        let Some(high_watermark) = bound.filter(|bound| *bound > self.high_watermark) else {
            return Wakes { produces, ..Wakes::NONE };
        };
        let stable_before = self.last_stable_offset();
        self.high_watermark = high_watermark;
        self.transactions.on_high_watermark(high_watermark);
        let stable = self.last_stable_offset();
        assert!(
            stable >= stable_before,
            "the leader's last stable offset decreased from {stable_before:?} to {stable:?}"
        );
        produces.append(&mut self.purgatory.replicated.complete_up_to(high_watermark));
        let passed = self.pop_readable(high_watermark, stable);
        // Batches from an earlier leader epoch have no recorded size, so report at least one byte.
        let readable = ReadableBytes {
            committed: passed.committed.max(1),
            stable: passed.stable.max(u64::from(stable > stable_before)),
        };
        let fetches = notify_readable(&mut self.purgatory.fetches, readable);
        Wakes { produces, fetches, ..Wakes::NONE }
    }

    /// Removes the batches that the two offsets have passed from their lists, and returns their
    /// total sizes.
    fn pop_readable(
        &mut self,
        high_watermark: Offset,
        last_stable_offset: Offset,
    ) -> ReadableBytes {
        let mut passed = ReadableBytes::both(0);
        while let Some(batch) = self.unstable.pop_front_if(|it| it.end_offset <= last_stable_offset)
        {
            passed.stable += batch.bytes;
        }
        while let Some(batch) = self.uncommitted.pop_front_if(|it| it.end_offset <= high_watermark)
        {
            passed.committed += batch.bytes;
            if batch.end_offset <= last_stable_offset {
                passed.stable += batch.bytes;
            } else {
                push_or_merge(&mut self.unstable, batch);
            }
        }
        passed
    }
}

impl<P, F> Replica<P, F> {
    /// Returns the leader state, if this broker leads the partition.
    #[must_use]
    pub fn leader(&self) -> Option<&Leader> {
        match &self.role {
            Role::Leader(leader) => Some(leader),
            Role::Inactive | Role::Elected(_) | Role::Follower(_) => None,
        }
    }

    /// Returns the current leader epoch, or [`LeaderEpoch::NONE`] if this replica is neither leader
    /// nor follower.
    #[must_use]
    pub fn leader_epoch(&self) -> LeaderEpoch {
        match &self.role {
            Role::Inactive | Role::Elected(_) => LeaderEpoch::NONE,
            Role::Leader(leader) => leader.leader_epoch(),
            Role::Follower(follower) => follower.leader_epoch,
        }
    }

    /// The offset that the next record gets.
    #[must_use]
    pub fn log_end_offset(&self) -> Offset {
        self.log_end_offset
    }

    /// Returns the offset below which all records are synced on this broker.
    #[must_use]
    pub fn durable_end_offset(&self) -> Offset {
        self.durable_end_offset
    }

    /// Returns this replica's high watermark: the first offset not known to be on all in-sync
    /// replicas.
    #[must_use]
    pub fn high_watermark(&self) -> Offset {
        self.high_watermark
    }

    /// Returns whether the leader may report its latest offset. After an election the high
    /// watermark may be stale until it reaches the start of the leader epoch
    /// (OFFSET_NOT_AVAILABLE).
    #[must_use]
    pub fn is_high_watermark_current(&self) -> bool {
        self.leader().is_some_and(|leader| self.high_watermark >= leader.start_offset())
    }

    /// Returns the end of the records from before the current leader epoch. An earlier leader may
    /// have committed them all, so a high watermark below this offset is not the partition's end.
    #[must_use]
    pub fn inherited_end_offset(&self) -> Offset {
        match self.leader_epochs.entries().last() {
            Some(latest) if latest.leader_epoch == self.leader_epoch() => latest.start_offset,
            Some(_) | None => self.log_end_offset,
        }
    }

    /// Returns the size of the batches above the high watermark, in bytes.
    #[must_use]
    pub fn uncommitted_bytes(&self) -> u64 {
        self.uncommitted.iter().map(|batch| batch.bytes).sum()
    }

    /// Returns the state of the partition's idempotent producers.
    #[must_use]
    pub fn producers(&self) -> &ProducerState {
        &self.producers
    }

    /// Returns how many producers take memory. One that must retry a batch counts once more.
    #[must_use]
    pub fn tracked_producers(&self) -> usize {
        self.producers.len() + self.requested_retries.len()
    }

    /// Returns whether the batch's producer takes no memory yet.
    #[must_use]
    pub fn is_new_producer(&self, batch: &BatchHeader) -> bool {
        self.producers.is_new(batch) && !self.requested_retries.contains(batch.producer_id)
    }

    /// Sets `producer.id.expiration.ms`.
    pub fn set_producer_expiration(&mut self, expiration_ms: i64) {
        self.producers.expiration_ms = expiration_ms;
    }

    /// Removes the expired producers, and the evictable ones too if `evicts`. Returns how many.
    pub fn remove_idle_producers(&mut self, evicts: bool, now_ms: i64) -> usize {
        self.requested_retries.expire(now_ms);
        if evicts { self.producers.evict(now_ms) } else { self.producers.expire(now_ms) }
    }

    /// Evicts the batch's producer if it is idle, and if the batches that it seems to have skipped
    /// may have been compacted below `holes_below`.
    pub fn evict_outdated_producer(
        &mut self,
        batch: &BatchHeader,
        holes_below: Offset,
        now_ms: i64,
    ) {
        self.producers.evict_if_outdated(batch, holes_below, now_ms);
    }

    /// Returns the leader epoch cache.
    #[must_use]
    pub fn leader_epochs(&self) -> &LeaderEpochCache {
        &self.leader_epochs
    }

    /// Returns whether the replica is suspect: it may have lost any records, and even its true log
    /// end is unknown. No follower may replicate from it.
    #[must_use]
    pub fn is_suspect(&self) -> bool {
        self.damaged_below.is_some_and(|below| below > self.log_end_offset)
    }

    /// Returns the partition's delayed requests, so that the caller can add or cancel a waiter.
    pub fn purgatory_mut(&mut self) -> &mut Purgatory<P, F> {
        &mut self.purgatory
    }

    /// Encodes a snapshot of producer state, transactions and leader epochs, which saves a restart
    /// from reading the whole log. Returns it with the offset that it covers, or `None` if the
    /// state is incomplete because part of the log is unreadable.
    pub fn snapshot(&mut self, now_ms: i64) -> Option<(Offset, Bytes)> {
        self.snapshot_below(self.replayed_end_offset, now_ms)
    }

    /// Like [`Replica::snapshot`], but leaves the batches from `offset` on to a replay.
    pub fn snapshot_below(&mut self, offset: Offset, now_ms: i64) -> Option<(Offset, Bytes)> {
        if self.needs_state_rebuild
            || self.producers.is_incomplete(now_ms)
            || !self.transactions.is_complete()
        {
            return None; // the next start rereads the log and finds the same gap
        }
        self.producers.expire(now_ms);
        // The snapshot then has an epoch below the log start, like one from before the deletion.
        let mut leader_epochs = self.leader_epochs.clone();
        if let Some((log_start_offset, epoch)) = self.last_deleted {
            leader_epochs.add_last_deleted(epoch, log_start_offset);
        }
        if offset < self.replayed_end_offset {
            leader_epochs.truncate_from_end(offset);
            let state = PartitionSnapshot { leader_epochs, ..self.state_before_batch_at(offset)? };
            return Some((offset, state.encode()));
        }
        let bytes =
            producer_epoch_snapshot::encode(&self.producers, &leader_epochs, &self.transactions);
        Some((self.replayed_end_offset, bytes))
    }

    /// Returns the start of a local log, or that of the remote log if it is lower.
    fn lowest_start(&self, local_start: Offset) -> Offset {
        self.remote_start.map_or(local_start, |start| start.min(local_start))
    }

    /// Advances the log end offset, the producer state and the transactions past an appended batch.
    fn track_appended_batch(
        &mut self,
        batch: &BatchHeader,
        marker: Option<EndTxnMarker>,
        now_ms: i64,
    ) {
        self.log_end_offset = batch.next_offset();
        self.replayed_end_offset = self.log_end_offset;
        self.producers.replay(batch, marker, now_ms);
        self.transactions.replay(batch, marker);
    }
}

/// The bytes that have just become readable.
#[derive(Debug, Clone, Copy)]
struct ReadableBytes {
    /// For followers and `read_uncommitted` consumers.
    committed: u64,
    /// For `read_committed` consumers.
    stable: u64,
}

impl ReadableBytes {
    fn both(bytes: u64) -> ReadableBytes {
        ReadableBytes { committed: bytes, stable: bytes }
    }
}

fn push_or_merge(batches: &mut VecDeque<UncommittedBatch>, batch: UncommittedBatch) {
    let is_at_limit = batches.len() >= UNCOMMITTED_MAX;
    match batches.back_mut() {
        Some(last) if is_at_limit => {
            *last = UncommittedBatch { bytes: last.bytes + batch.bytes, ..batch };
        }
        Some(_) | None => batches.push_back(batch),
    }
}

/// Notifies all watchers of newly readable bytes, and returns the fetches to wake. A fetch session
/// must be notified before any client can learn of the batches in another way.
fn notify_readable<F: FetchWatcher>(
    watchers: &mut crate::purgatory::Watchers<F>,
    readable: ReadableBytes,
) -> Vec<F> {
    let mut woken = Vec::new();
    watchers.notify(|fetch| {
        let bytes = if fetch.is_read_committed() { readable.stable } else { readable.committed };
        let action = fetch.on_readable(bytes);
        if action == WatchAction::Wake {
            woken.push(fetch.clone());
        }
        action != WatchAction::Unwatch
    });
    woken
}
