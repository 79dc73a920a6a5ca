//! One partition that this broker hosts: the pure replica behind one short lock, and the log.
//!
//! Under the lock nothing waits, nothing is written and nobody is woken: whoever is to be told is
//! collected there and told afterwards. Lock order is the leader's news, the change of role,
//! partition, then log; a fetch's list of what changed comes last.

pub mod compaction;
mod consumer_reads;
pub(crate) mod damaged_partitions;
mod error;
pub(crate) mod error_codes;
pub(crate) mod fetcher_assignments;
mod follower;
mod leader;
mod log_comparison;
pub(crate) mod log_conflicts;
mod log_observer;
mod open;
pub mod purgatory;
pub mod rejected_batches;
pub mod replica_manager;
pub(crate) mod replication_throttle;
pub(crate) mod retention;
#[cfg(test)]
mod tests;
mod watch;

use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};

pub use tidelog_replica::Leadership;
use tidelog_replica::{ActiveProducer, EpochEnd, Replica, Verdict, Wakes};
use tidelog_types::{
    Acks, BatchHeader, BrokerId, Clock, Entry, ErrorCode, LeaderEpoch, Offset, TopicIdPartition,
    replication::Held,
};
use tidelog_wal::{Log, ReadError, ReadOutcome, Reservation};

pub use self::{
    error::{AppendError, DeleteRecordsError, LeaderError, TakeError},
    follower::Taken,
    leader::{FetchPriority, Replication},
    watch::Watch,
};
use crate::partition::purgatory::{FetchWaiter, ProduceWaiter};

/// A partition with a log on this broker.
pub struct Partition {
    log: Arc<Log>,
    shared: Arc<PartitionInner>,
}

/// Where an appended batch is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Placed {
    /// Offset of its first record.
    pub base_offset: Offset,
    /// The broker's timestamp if the topic is LogAppendTime, else -1.
    pub log_append_time_ms: i64,
    /// First offset still readable.
    pub log_start_offset: Offset,
    /// Whether it had been appended before.
    pub duplicate: bool,
}

/// A leader's offsets at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct View {
    /// The epoch it leads in.
    pub leader_epoch: LeaderEpoch,
    /// First offset still readable.
    pub log_start_offset: Offset,
    /// First offset not yet on all in-sync replicas.
    pub high_watermark: Offset,
    /// First offset that a read_committed fetch must not see.
    pub last_stable_offset: Offset,
    /// The offset that the next record gets.
    pub log_end_offset: Offset,
    /// Whether the high watermark may be told as the latest offset.
    pub is_settled: bool,
}

/// What the log's threads and the connections share.
struct PartitionInner {
    id: TopicIdPartition,
    clock: Arc<dyn Clock>,
    /// The log knows this as its observer, so that neither may keep the other.
    log: OnceLock<Weak<Log>>,
    /// Held by whoever takes a leader's news, until all of it is done: after a cut the log may have
    /// to be read back. Only who leads waits for that.
    news: Mutex<()>,
    /// Held by whoever changes the role or the log of a follower.
    changes: Mutex<()>,
    state: Mutex<LockedReplica>,
}

/// Told what is on disk, as a follower's leader is to hear it.
type OnHeld = Arc<dyn Fn(Held) + Send + Sync>;

#[derive(Default)]
struct LockedReplica {
    replica: Replica<ProduceWaiter, FetchWaiter>,
    /// Called while this broker follows.
    on_held: Option<OnHeld>,
}

impl Partition {
    /// The partition.
    #[must_use]
    pub fn id(&self) -> TopicIdPartition {
        self.shared.id
    }

    /// Leads in this epoch, or takes over what changed inside it: settings, replicas, the in-sync
    /// ones. Whatever waited in another epoch fails.
    pub fn lead(&self, me: BrokerId, leadership: &Leadership) {
        let _alone = (self.shared.news(), self.shared.changes());
        self.read_back_for(leadership.leader_epoch);
        let now = self.shared.clock.elapsed();
        let wakes = self.shared.lock().replica.lead(me, leadership, now);
        tell(wakes);
    }

    /// Neither leads nor follows. Whatever waits fails.
    pub fn resign(&self) {
        let _alone = self.shared.changes();
        let mut state = self.shared.lock();
        state.on_held = None;
        let failed = state.replica.rest();
        drop(state);
        tell(failed);
    }

    /// Appends one validated batch, or finds it appended already. The waiter is completed once
    /// the batch is as safe as `acks` asks for; on an error it is given up unanswered.
    ///
    /// # Errors
    /// As [`AppendError`] says; nothing has changed then.
    pub fn append(
        &self,
        entry: Entry,
        acks: Acks,
        waiter: Option<ProduceWaiter>,
        reservation: &mut Reservation,
    ) -> Result<Placed, AppendError> {
        self.append_in_epoch(LeaderEpoch::NONE, entry, acks, waiter, reservation)
    }

    /// As [`Partition::append`], but only while this broker leads in `expected_epoch`.
    /// [`LeaderEpoch::NONE`] accepts any epoch.
    ///
    /// # Errors
    /// As [`Partition::append`]; [`AppendError::NotLeader`] in another epoch.
    pub fn append_in_epoch(
        &self,
        expected_epoch: LeaderEpoch,
        mut entry: Entry,
        acks: Acks,
        waiter: Option<ProduceWaiter>,
        reservation: &mut Reservation,
    ) -> Result<Placed, AppendError> {
        let (now_ms, expiry_ms) = (self.shared.clock.wall_ms(), self.shared.clock.expiry_ms());
        let now = self.shared.clock.elapsed();
        let mut batch = entry.facts();
        let bytes = entry.len() as u64;
        let mut state = self.shared.lock();
        if !state.leads_in(expected_epoch) {
            return Err(AppendError::NotLeader);
        }
        let replica = &mut state.replica;
        if replica.is_checking_log(|| self.shared.clock.elapsed()) {
            return Err(AppendError::CheckingLog);
        }
        let (leader_epoch, verdict) = replica.check_append(&batch, acks, expiry_ms)?;
        let mut followers = Vec::new();
        let base_offset = match verdict {
            Verdict::Append => replica.log_end_offset(),
            Verdict::Duplicate { base_offset, .. } => base_offset,
        };
        if verdict == Verdict::Append {
            entry.place(base_offset, leader_epoch);
            batch.base_offset = base_offset;
            batch.leader_epoch = leader_epoch;
            self.log.append(leader_epoch, [entry], reservation)?;
            followers = replica.on_append(&batch, bytes, now_ms, now);
        }
        let placed = placed(verdict, &batch, self.log.log_start_offset());
        let end_offset = base_offset.plus(i64::from(batch.last_offset_delta) + 1);
        let done = waiter.and_then(|waiter| replica.wait(acks, end_offset, waiter));
        drop(state);
        if let Some(waiter) = done {
            waiter.complete(ErrorCode::None);
        }
        followers.iter().for_each(FetchWaiter::wake);
        Ok(placed)
    }

    /// Completes the waiter once everything that the log holds now is on all in-sync replicas, or
    /// this broker does not lead in `expected_epoch` any more. [`LeaderEpoch::NONE`] accepts any.
    pub fn await_safe(&self, expected_epoch: LeaderEpoch, waiter: ProduceWaiter) {
        let mut state = self.shared.lock();
        let (end_offset, leads) = (state.replica.log_end_offset(), state.leads_in(expected_epoch));
        let (done, code) = match leads {
            true => (state.replica.wait(Acks::All, end_offset, waiter), ErrorCode::None),
            false => (Some(waiter), ErrorCode::NotLeaderOrFollower),
        };
        drop(state);
        done.into_iter().for_each(|waiter| waiter.complete(code));
    }

    /// The leader's offsets, for a client that believes the leader epoch to be `client_epoch`.
    ///
    /// # Errors
    /// Where the client or this broker is behind, or this broker does not lead.
    pub fn view(&self, client_epoch: LeaderEpoch) -> Result<View, LeaderError> {
        let state = self.shared.lock();
        let replica = &state.replica;
        let leader = replica.leader().ok_or(LeaderError::NotLeader)?;
        leader.check_leader_epoch(client_epoch)?;
        Ok(View {
            leader_epoch: leader.leader_epoch(),
            log_start_offset: self.log.log_start_offset(),
            high_watermark: replica.high_watermark(),
            last_stable_offset: replica.last_stable_offset(),
            log_end_offset: replica.log_end_offset(),
            is_settled: replica.is_high_watermark_settled(),
        })
    }

    /// Deletes the records below `before`, or all that the high watermark allows where it is
    /// `None` (KIP-107). The waiter is completed once they are on the disk of no in-sync replica;
    /// on an error it is given up unanswered.
    ///
    /// # Errors
    /// As [`DeleteRecordsError`] says; nothing has changed then.
    pub fn delete_records(
        &self,
        before: Option<Offset>,
        waiter: ProduceWaiter,
    ) -> Result<(), DeleteRecordsError> {
        let mut state = self.shared.lock();
        if state.replica.leader().is_none() {
            return Err(DeleteRecordsError::NotLeader);
        }
        let high_watermark = state.replica.high_watermark();
        let offset = before.unwrap_or(high_watermark);
        if offset < Offset::ZERO || offset > high_watermark {
            return Err(DeleteRecordsError::OffsetOutOfRange { offset, high_watermark });
        }
        let log_start_offset = offset.max(self.log.log_start_offset());
        self.log.advance_log_start(log_start_offset, Box::new(|| {}));
        let wakes = state.replica.on_log_start(log_start_offset);
        let done = state.replica.wait_until_deleted(log_start_offset, waiter);
        drop(state);
        tell(wakes);
        done.into_iter().for_each(|waiter| waiter.complete(ErrorCode::None));
        Ok(())
    }

    /// The producers that are remembered, by id.
    #[must_use]
    pub fn producers(&self) -> Vec<ActiveProducer> {
        let expiry_ms = self.shared.clock.expiry_ms();
        self.shared.lock().replica.producers().active(expiry_ms).collect()
    }

    /// Whether a batch needs no protection from what was refused before it: nothing is missing
    /// before it, or this broker doesn't lead and refuses it too.
    #[must_use]
    pub fn may_judge(&self, batch: &BatchHeader) -> bool {
        let state = self.shared.lock();
        state.replica.leader().is_none() || state.replica.producers().misses_nothing_before(batch)
    }

    /// How far a leader epoch reaches in this log.
    #[must_use]
    pub fn epoch_end(&self, requested: LeaderEpoch) -> EpochEnd {
        let state = self.shared.lock();
        let log_end_offset = state.replica.log_end_offset();
        state.replica.leader_epochs().end_offset_for(requested, log_end_offset)
    }

    /// The leader epoch that the record at `offset` was written in.
    #[must_use]
    pub fn epoch_of(&self, offset: Offset) -> LeaderEpoch {
        let state = self.shared.lock();
        state.replica.leader_epochs().epoch_of(offset).unwrap_or(LeaderEpoch::NONE)
    }

    /// Whole batches of `range`; see [`Log::read`].
    ///
    /// # Errors
    /// As the log says.
    pub fn read(
        &self,
        from: Offset,
        upper: Offset,
        max_bytes: usize,
        at_least_one: bool,
    ) -> Result<ReadOutcome, ReadError> {
        self.log.read(from, upper, max_bytes, at_least_one)
    }

    /// Bytes of the batches that consumers may read. In the first moments after a start less, as
    /// with [`Log::size_bytes`].
    #[must_use]
    pub fn readable_bytes(&self) -> u64 {
        let unreadable = self.shared.lock().replica.unreadable_bytes();
        self.log.size_bytes().saturating_sub(unreadable)
    }

    /// The log, for what needs the disk.
    #[must_use]
    pub fn log(&self) -> &Log {
        &self.log
    }
}

impl LockedReplica {
    fn leads_in(&self, expected_epoch: LeaderEpoch) -> bool {
        let leader = self.replica.leader();
        leader.is_some_and(|leader| leader.check_leader_epoch(expected_epoch).is_ok())
    }
}

impl PartitionInner {
    fn lock(&self) -> MutexGuard<'_, LockedReplica> {
        // Only an assertion of ours panics under this lock, and that ends the process.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn news(&self) -> MutexGuard<'_, ()> {
        self.news.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn changes(&self) -> MutexGuard<'_, ()> {
        self.changes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// `None` once nobody has the partition any more.
    fn log(&self) -> Option<Arc<Log>> {
        self.log.get()?.upgrade()
    }
}

/// Tells everybody. Call with no lock on the partition held.
fn tell(wakes: Wakes<ProduceWaiter, FetchWaiter>) {
    let Wakes { outcome, produces, fetches } = wakes;
    produces.into_iter().for_each(|waiter| waiter.complete(outcome));
    fetches.iter().for_each(FetchWaiter::wake);
}

fn placed(verdict: Verdict, batch: &BatchHeader, log_start_offset: Offset) -> Placed {
    let is_log_append_time = batch.is_log_append_time();
    let (base_offset, timestamp, duplicate) = match verdict {
        Verdict::Append => (batch.base_offset, batch.max_timestamp, false),
        Verdict::Duplicate { base_offset, timestamp, .. } => (base_offset, timestamp, true),
    };
    let log_append_time_ms = if is_log_append_time { timestamp } else { -1 };
    Placed { base_offset, log_append_time_ms, log_start_offset, duplicate }
}
