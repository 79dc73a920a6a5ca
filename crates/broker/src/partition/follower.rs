//! A partition that follows: it copies what its leader sends, and cuts what its leader never had.

use std::sync::{Arc, MutexGuard};

use bytes::Bytes;
use tidelog_protocol::record_batch;
use tidelog_replica::{Copies, Replica, Restored, Step, replica::may_cut};
use tidelog_types::{
    BatchHeader, Entry, LeaderEpoch, Offset,
    replication::{Fetched, Held, News, Position},
};
use tidelog_wal::Reservation;
use tracing::{info, warn};

use super::{
    LockedReplica, Partition, TakeError,
    open::{replay, restore},
    tell,
};
use crate::partition::purgatory::{FetchWaiter, ProduceWaiter};

/// What became of a leader's news.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Taken {
    /// The leader knows where to read on: behind what it sent.
    On,
    /// The leader is to be told where to read on.
    From(Position),
    /// This broker doesn't follow in the epoch of the news.
    Ignored,
}

impl Partition {
    /// Follows the leader of this epoch. Whatever waited fails. `on_held` is called, with no lock
    /// held, whenever more of the log is on disk and the leader may count it.
    pub fn follow(&self, leader_epoch: LeaderEpoch, on_held: Arc<dyn Fn(Held) + Send + Sync>) {
        let _alone = self.shared.changes();
        let mut state = self.shared.lock();
        let failed = state.replica.follow(leader_epoch);
        if state.replica.leader_epoch() == leader_epoch {
            state.on_held = Some(on_held);
        }
        drop(state);
        tell(failed);
    }

    /// Where it reads on; `None` unless it follows.
    #[must_use]
    pub fn position(&self) -> Option<Position> {
        self.shared.lock().replica.position(self.id())
    }

    /// What is on disk here, for a leader that may not have heard of it. `None` unless it follows
    /// and the leader has answered to its position.
    #[must_use]
    pub fn held(&self) -> Option<Held> {
        let held = self.shared.lock().replica.held(self.id())?;
        Some(Held { is_damaged: self.log.damage().is_some(), ..held })
    }

    /// Has the leader told again what is here: some of it can't be read back.
    pub fn tell_damage(&self) {
        let state = self.shared.lock();
        let told = state.on_held.clone().zip(state.replica.held(self.id()));
        drop(state);
        if let Some((on_held, held)) = told {
            on_held(held);
        }
    }

    /// How many records it lacks that consumers can read at its leader.
    #[must_use]
    pub fn lag(&self) -> i64 {
        self.shared.lock().replica.lag()
    }

    /// Whether [`Partition::take`] may read the disk to carry this out, or wait for whoever does:
    /// then it is not for a task.
    #[must_use]
    pub fn needs_disk(&self, news: &News) -> bool {
        may_cut(news) || self.is_busy()
    }

    /// Whether a leader's earlier news is still being carried out.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        self.shared.news.try_lock().is_err()
    }

    /// Carries out a leader's news: appends, cuts, begins anew, takes over high watermark and log
    /// start. News is taken in the order in which it was sent, and none that was asked for before
    /// the last answer but [`Taken::On`].
    ///
    /// # Errors
    /// As [`TakeError`] says. Nothing was appended; the leader is to be told the position again.
    pub fn take(
        &self,
        fetched: Fetched,
        reservation: &mut Reservation,
    ) -> Result<Taken, TakeError> {
        let entries = match &fetched.news {
            News::Records { batches, .. } => read_batches(batches)?,
            News::Diverging { .. } | News::OutOfRange { .. } | News::Refused(_) => Vec::new(),
        };
        let _in_order = self.shared.news();
        if may_cut(&fetched.news) && !self.keep_truncated(&fetched)? {
            return Ok(Taken::Ignored);
        }
        let alone = self.shared.changes();
        let mut state = self.shared.lock();
        let leader_epoch = fetched.leader_epoch;
        match state.replica.plan(&fetched, self.log.log_start_offset()) {
            Step::Ignore => return Ok(Taken::Ignored),
            Step::Refused(code) => return Err(TakeError::Refused(code)),
            Step::Conflict { from, high_watermark } => {
                return Err(TakeError::LeaderLacksRecords { leader_epoch, from, high_watermark });
            }
            Step::AskAgain => drop(state),
            Step::Copy => {
                self.copy(state, entries, &fetched, reservation)?;
                return Ok(Taken::On);
            }
            Step::Cut(to) => {
                drop(state);
                let lacks_batches = self.cut(leader_epoch, to)?;
                drop(alone);
                if lacks_batches {
                    self.read_back();
                }
            }
            Step::Discard => {
                self.begin_anew_at(&mut state, leader_epoch, Offset::ZERO)?;
                drop(state);
                info!(
                    partition = self.log.name(),
                    "discarded a replica that may have missed tombstones that its leader removed"
                );
            }
            Step::BeginAnew(at) => {
                self.begin_anew_at(&mut state, leader_epoch, at)?;
                drop(state);
            }
        }
        Ok(self.position().map_or(Taken::Ignored, Taken::From))
    }

    /// Takes everything back and copies the whole log of this epoch's leader, for a log that is
    /// damaged. Only for a replica that is not in sync: what it has may be the last there is.
    ///
    /// # Errors
    /// Where the log is closed.
    pub fn copy_anew(&self, leader_epoch: LeaderEpoch) -> Result<Taken, TakeError> {
        let _alone = (self.shared.news(), self.shared.changes());
        let mut state = self.shared.lock();
        let position = state.replica.position(self.id());
        if position.is_none_or(|position| position.leader_epoch != leader_epoch) {
            return Ok(Taken::Ignored);
        }
        self.begin_anew_at(&mut state, leader_epoch, Offset::ZERO)?;
        drop(state);
        Ok(self.position().map_or(Taken::Ignored, Taken::From))
    }

    fn copy(
        &self,
        mut state: MutexGuard<'_, LockedReplica>,
        mut entries: Vec<Entry>,
        fetched: &Fetched,
        reservation: &mut Reservation,
    ) -> Result<(), TakeError> {
        let News::Records { high_watermark, log_start_offset, min_replica_offset, .. } =
            fetched.news
        else {
            return Ok(());
        };
        let headers: Vec<BatchHeader> = entries.iter().map(Entry::facts).collect();
        let log_start = self.log.log_start_offset();
        let planned = state.replica.plan_copies(&headers, log_start, log_start_offset);
        let Copies { skip, begin_at } = planned?;
        if let Some(at) = begin_at {
            self.begin_anew_at(&mut state, fetched.leader_epoch, at)?;
        }
        if skip < entries.len() {
            self.log.append_copies(entries.split_off(skip), reservation)?;
        }
        let replica = &mut state.replica;
        let now_ms = self.shared.clock.wall_ms();
        headers[skip..].iter().for_each(|batch| replica.on_copy(batch, now_ms));
        let is_news = replica.on_copied(high_watermark);
        let readers = replica.follow_fetches();
        let held = replica.held(self.id()).filter(|_| is_news);
        replica.on_min_replica_offset(min_replica_offset);
        replica.on_leaders_log_start(log_start_offset);
        let leaders_start = replica.log_start_to_follow();
        let held = state.on_held.clone().zip(held);
        drop(state);
        readers.iter().for_each(FetchWaiter::wake);
        if leaders_start > log_start {
            self.log.advance_log_start(leaders_start, Box::new(|| {}));
        }
        if let Some((on_held, held)) = held {
            on_held(held);
        }
        Ok(())
    }

    /// Only queues the frame that says so, so that it may be done under the lock.
    fn begin_anew_at(
        &self,
        state: &mut LockedReplica,
        leader_epoch: LeaderEpoch,
        at: Offset,
    ) -> Result<(), TakeError> {
        let before = state.replica.log_end_offset();
        state.replica.expect_cut(at);
        self.log.reset(leader_epoch, at)?;
        state.replica.on_reset(at, self.log.durable_end_offset());
        info!(id = %self.id(), %before, %at, "copying the leader's log from its start");
        Ok(())
    }

    /// Returns whether the log has to be read back.
    fn cut(&self, leader_epoch: LeaderEpoch, to: Offset) -> Result<bool, TakeError> {
        let before = self.log.log_end_offset();
        self.log.truncate(leader_epoch, to)?;
        let mut state = self.shared.lock();
        let (end, durable_end) = (self.log.log_end_offset(), self.log.durable_end_offset());
        let lacks_batches = state.replica.on_cut(end, durable_end);
        drop(state);
        info!(id = %self.id(), %before, %end, "took back records that the leader doesn't have");
        Ok(lacks_batches)
    }

    /// Where batches couldn't be read back, be it for want of descriptors, tries again before this
    /// broker begins to lead: it would refuse whoever has another log for as long as it leads.
    pub(super) fn read_back_for(&self, leader_epoch: LeaderEpoch) {
        let mut state = self.shared.lock();
        if !state.replica.lacks_batches() || state.replica.leader_epoch() >= leader_epoch {
            return;
        }
        let failed = state.replica.rest(); // nobody may append meanwhile
        drop(state);
        tell(failed);
        self.read_back();
    }

    /// The last batches of some producers were cut, and the ones before are only in the log. Nobody
    /// changes that meanwhile: neither a leader's news nor an election comes between.
    fn read_back(&self) {
        let (now_ms, expiry_ms) = (self.shared.clock.wall_ms(), self.shared.clock.expiry_ms());
        let mut found: Replica<ProduceWaiter, FetchWaiter> = match self.log.describe() {
            Ok(recovered) => restore(&recovered, expiry_ms),
            Err(error) => {
                warn!(partition = self.log.name(), %error, "reading the log, not a snapshot");
                let (log_start_offset, log_end_offset) =
                    (self.log.log_start_offset(), self.log.log_end_offset());
                let found = Restored { log_start_offset, log_end_offset, ..Restored::default() };
                Replica::restore(found, expiry_ms)
            }
        };
        replay(&mut found, &self.log, now_ms);
        self.shared.lock().replica.recollect(found);
    }
}

/// The batches of a leader's answer, each with its right checksum.
fn read_batches(pieces: &[Bytes]) -> Result<Vec<Entry>, TakeError> {
    let mut entries = Vec::new();
    for piece in pieces {
        let before = entries.len();
        entries.extend(record_batch::split(piece.clone()));
        let bytes: usize = entries[before..].iter().map(Entry::len).sum();
        if bytes != piece.len() {
            return Err(TakeError::NotABatch { bytes: piece.len() - bytes });
        }
    }
    for entry in &entries {
        let BatchHeader { base_offset, crc: stated, .. } = entry.facts();
        let computed = record_batch::crc(&entry.header, &entry.records);
        if computed != stated {
            return Err(TakeError::Crc { base_offset, stated, computed });
        }
    }
    Ok(entries)
}
