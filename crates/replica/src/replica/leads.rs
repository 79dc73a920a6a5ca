//! A leader appends what clients send, and counts who has it.

use std::time::Duration;

use tidelog_types::{
    Acks, BatchHeader, BrokerEpoch, BrokerId, ErrorCode, LeaderEpoch, Offset,
    replication::{Held, IsrAnswer, IsrRequest, News, Position},
};

use super::{Replica, Role, tell};
use crate::{
    error::{AppendRefusal, FollowerError},
    leader_epoch_cache::EpochEnd,
    producer_state::Verdict,
    progress::{Uncommitted, UncommittedBatch},
    waiting::{Fetch, Produce, Wakes},
};

/// Batches above the high watermark that are remembered one by one. While it stands, what comes
/// behind them is remembered as one: fetches hear of that together.
const UNREADABLE_MAX: usize = 4096;
/// Connections know their own deadlines: one timer each, none here.
const NO_DEADLINE: Duration = Duration::MAX;

impl<P: Produce, F: Fetch> Replica<P, F> {
    /// Judges a client's batch. Returns the leader epoch that it is to be written in.
    ///
    /// # Errors
    /// The batch is not appended and nothing changes.
    pub fn check_append(
        &self,
        batch: &BatchHeader,
        acks: Acks,
        now_ms: i64,
    ) -> Result<(LeaderEpoch, Verdict), AppendRefusal> {
        let leader = self.leader().ok_or(AppendRefusal::NotLeader)?;
        if acks == Acks::All && leader.is_under_min_isr() {
            return Err(AppendRefusal::NotEnoughReplicas);
        }
        Ok((leader.leader_epoch(), self.producers.check(batch, now_ms)?))
    }

    /// The batch was appended, with its place in its header. Returns followers to be woken.
    /// `now_ms` is the time of day, `now` the monotonic time by which followers' lag is measured.
    #[must_use]
    pub fn on_append(
        &mut self,
        batch: &BatchHeader,
        bytes: u64,
        now_ms: i64,
        now: Duration,
    ) -> Vec<F> {
        assert!(self.leader().is_some(), "only a leader appends");
        assert_eq!(batch.base_offset, self.log_end_offset, "a batch was not placed at the end");
        self.include(batch, now_ms);
        self.startup_check = None;
        let are_many = self.unreadable.len() >= UNREADABLE_MAX;
        let appended =
            UncommittedBatch { end_offset: self.log_end_offset, bytes, appended_at: now };
        match self.unreadable.back_mut() {
            Some(last) if are_many => {
                *last = UncommittedBatch { bytes: last.bytes + bytes, ..appended };
            }
            Some(_) | None => self.unreadable.push_back(appended),
        }
        tell(&mut self.purgatory.copies, bytes)
    }

    /// Parks a produce until the log is safe up to `end_offset`, or gives it back if it is.
    pub fn wait(&mut self, acks: Acks, end_offset: Offset, produce: P) -> Option<P> {
        assert!(self.leader().is_some(), "only a leader appends");
        let (reached, waits) = match acks {
            Acks::None => return Some(produce),
            Acks::Leader => (self.durable_end_offset, &mut self.purgatory.durable),
            Acks::All => (self.high_watermark, &mut self.purgatory.replicated),
        };
        if end_offset <= reached {
            return Some(produce);
        }
        waits.add(end_offset, NO_DEADLINE, produce);
        None
    }

    /// Parks a deletion until nobody in sync has anything below `log_start`, or gives it back.
    pub fn wait_until_deleted(&mut self, log_start: Offset, produce: P) -> Option<P> {
        let leader = self.leader().expect("only a leader deletes");
        if log_start <= leader.deleted_by_all(self.durable_log_start) {
            return Some(produce);
        }
        self.purgatory.deleted.add(log_start, NO_DEADLINE, produce);
        None
    }

    /// Compares a follower's log with this one, by where it reads on and the epoch of its last
    /// batch. Nobody is to take back what this log may have lost: such a follower is refused.
    ///
    /// # Errors
    /// What the follower is to be told instead of records.
    pub fn check_position(
        &mut self,
        follower: BrokerId,
        broker_epoch: BrokerEpoch,
        position: &Position,
        log_start_offset: Offset,
        now: Duration,
    ) -> Result<(), News> {
        let (log_end_offset, is_suspect) = (self.log_end_offset, self.is_suspect());
        let Role::Leads(leader) = &mut self.role else {
            return Err(News::Refused(ErrorCode::NotLeaderOrFollower));
        };
        let refused = |error: FollowerError| News::Refused(error.error_code());
        leader.check_leader_epoch(position.leader_epoch).map_err(|error| refused(error.into()))?;
        leader.register(follower, broker_epoch, log_end_offset, now).map_err(refused)?;
        if is_suspect {
            return Err(News::Refused(ErrorCode::KafkaStorageError));
        }
        if self.compare_follower(follower, position) {
            return Err(News::Refused(ErrorCode::OffsetNotAvailable));
        }
        let Position { fetch_offset, last_fetched_epoch, .. } = *position;
        if fetch_offset < log_start_offset {
            return Err(News::OutOfRange { log_start_offset, log_end_offset });
        }
        if last_fetched_epoch != LeaderEpoch::NONE {
            let end = self.leader_epochs.end_offset_for(last_fetched_epoch, log_end_offset);
            if end == EpochEnd::UNDEFINED {
                return Err(News::Refused(ErrorCode::UnknownLeaderEpoch));
            }
            if end.leader_epoch < last_fetched_epoch || end.end_offset < fetch_offset {
                let EpochEnd { leader_epoch, end_offset } = end;
                if self.doubted_below.is_some_and(|below| end_offset <= below) {
                    return Err(News::Refused(ErrorCode::KafkaStorageError));
                }
                return Err(News::Diverging { epoch: leader_epoch, end_offset });
            }
        }
        if fetch_offset > log_end_offset {
            return Err(News::OutOfRange { log_start_offset, log_end_offset });
        }
        if let Role::Leads(leader) = &mut self.role {
            leader.on_match(follower, fetch_offset);
            if fetch_offset == log_start_offset && fetch_offset < log_end_offset {
                leader.begin_full_copy(follower, log_end_offset, now);
            }
        }
        Ok(())
    }

    /// A follower says what it has on disk.
    ///
    /// # Errors
    /// A peer's mistake changes nothing here and must not stop this broker.
    pub fn on_held(
        &mut self,
        follower: BrokerId,
        broker_epoch: BrokerEpoch,
        held: &Held,
        now: Duration,
    ) -> Result<Wakes<P, F>, FollowerError> {
        let Role::Leads(leader) = &mut self.role else { return Err(FollowerError::NotLeader) };
        leader.check_leader_epoch(held.leader_epoch)?;
        leader.on_held(follower, broker_epoch, held, self.log_end_offset, now)?;
        Ok(self.raise_watermarks())
    }

    /// What the controller is to be asked for now, if anything: who has not been caught up for
    /// `lag_max` leaves the ISR, and who has reached the high watermark joins. `eligible` gives the
    /// registration of whoever may be in sync. Not to be called while an earlier wish is under way:
    /// an answer is taken for that to the last one. A suspect log's leader asks for nothing: that
    /// its followers can't catch up says nothing of them.
    ///
    /// The high watermark may rise, for it waits no longer for who was about to join and stopped.
    pub fn isr_wish(
        &mut self,
        id: tidelog_types::TopicIdPartition,
        (now, lag_max): (Duration, Duration),
        eligible: &dyn Fn(BrokerId) -> Option<BrokerEpoch>,
    ) -> (Option<IsrRequest>, Wakes<P, F>) {
        let is_suspect = self.is_suspect();
        let Role::Leads(leader) = &mut self.role else { return (None, Wakes::NONE) };
        if is_suspect {
            return (None, Wakes::NONE);
        }
        let uncommitted = Uncommitted {
            start_offset: self.high_watermark.max(leader.start_offset()),
            log_end_offset: self.log_end_offset,
            batches: &self.unreadable,
        };
        let wish = leader.wish(&uncommitted, (now, lag_max), eligible).map(|isr| IsrRequest {
            id,
            leader_epoch: leader.leader_epoch(),
            partition_epoch: leader.partition_epoch(),
            isr,
        });
        self.asked_in = wish.as_ref().map(|wish| wish.leader_epoch);
        (wish, self.raise_watermarks())
    }

    /// The longest lag among the followers that the high watermark waits for; `None` unless this
    /// broker leads.
    #[must_use]
    pub fn isr_lag(&self, now: Duration) -> Option<Duration> {
        let leader = self.leader()?;
        let uncommitted = Uncommitted {
            start_offset: self.high_watermark.max(leader.start_offset()),
            log_end_offset: self.log_end_offset,
            batches: &self.unreadable,
        };
        Some(leader.longest_lag(&uncommitted, now))
    }

    /// Whether a follower could join the ISR, if the controller were asked.
    #[must_use]
    pub fn has_joiner(&self) -> bool {
        let leader = self.leader().filter(|_| !self.is_suspect());
        leader.is_some_and(|leader| leader.has_joiner(self.high_watermark))
    }

    /// The controller's answer to the last wish.
    pub fn on_isr_answer(&mut self, answer: &IsrAnswer, now: Duration) -> Wakes<P, F> {
        let asked_in = self.asked_in.take();
        let log_end_offset = self.log_end_offset;
        match &mut self.role {
            Role::Leads(leader) if asked_in == Some(leader.leader_epoch()) => {
                leader.on_answer(&answer.result, log_end_offset, now);
            }
            Role::Rests | Role::Leads(_) | Role::Follows(_) => {}
        }
        self.raise_watermarks()
    }

    /// Nobody knows what became of the last wish: who was to join and who was to leave count until
    /// metadata says more, or the same wish is answered.
    pub fn on_isr_unanswered(&mut self) {
        self.asked_in = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{batch, led};

    #[test]
    fn what_nobody_may_read_yet_is_remembered_in_a_few_entries() {
        let (others, now) = (&[1, 2][..], Duration::ZERO);
        let mut replica: Replica<u64, ()> = Replica::default();
        let _ = replica.lead(BrokerId(1), &led((0, 0), &[1], others, 2), now);
        for _ in 0..10_000 {
            let batch = batch(replica.log_end_offset(), 1, LeaderEpoch(0));
            let _ = replica.on_append(&batch, 3, 0, now);
        }
        assert_eq!(
            (replica.unreadable.len(), replica.unreadable_bytes()),
            (UNREADABLE_MAX, 30_000)
        );
        for (readable, left) in [(4095, 17_715), (9_999, 17_715), (10_000, 0)] {
            replica.take_readable(Offset(readable));
            assert_eq!(replica.unreadable_bytes(), left);
        }
    }
}
