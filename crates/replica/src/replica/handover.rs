//! The rule that a working leader hands over only to a successor with all acknowledged records.
//!
//! A record with `acks=1` is acknowledged before any follower has it, and a follower can be in the
//! ISR far below the log's end. So the leader checks the successor itself. From the check until the
//! election, it acknowledges only what the successor has synced.

use std::time::Duration;

use tidelog_types::{BrokerId, LeaderEpoch, Offset};

use super::{Replica, Role};

/// How far a successor may be behind when a handover begins. Writes with `acks=1` then wait about
/// that long. Overloaded followers lag by about half of this, because the leader slows producers.
const CLOSE_LAG_MAX: Duration = Duration::from_secs(3);
/// How long writes with `acks=1` wait for a successor whose election doesn't come. It far exceeds
/// the time in which a leader either learns of an election or loses its lease.
pub const SUCCESSOR_WAIT_MAX: Duration = Duration::from_secs(10);

/// Whether a follower could take over without a loss.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SuccessorState {
    /// It has every acknowledged record, or every one that this leader can still serve.
    Complete,
    /// It lacks acknowledged records, but can fetch them while writes wait.
    Close,
    /// It must catch up first.
    Behind,
}

impl<P, F> Replica<P, F> {
    /// Returns the state of a follower. A replica that is not the leader has nothing to hand over.
    #[must_use]
    pub fn successor_state(&self, successor: BrokerId, now: Duration) -> SuccessorState {
        match self.acknowledged_backlog_age(successor, now) {
            None => SuccessorState::Complete,
            Some(age) if age <= CLOSE_LAG_MAX => SuccessorState::Close,
            Some(_) => SuccessorState::Behind,
        }
    }

    /// Makes writes with `acks=1` wait for this follower too, for [`SUCCESSOR_WAIT_MAX`]. The wait
    /// ends earlier if the follower leaves the ISR.
    pub fn await_successor(&mut self, successor: BrokerId, now: Duration) {
        let Role::Leader(leader) = &mut self.role else { return };
        if let Some(progress) = leader.progress_mut(successor) {
            progress.is_successor_until = Some(now + SUCCESSOR_WAIT_MAX);
        }
    }

    /// Returns the in-sync followers that lack acknowledged records, and have been behind for at
    /// least `age_min`.
    pub fn followers_lacking_acknowledged(
        &self,
        age_min: Duration,
        now: Duration,
    ) -> impl Iterator<Item = BrokerId> {
        let isr = self.leader().map_or(&[][..], |leader| leader.isr().confirmed());
        let lacks = move |id: &BrokerId| self.acknowledged_backlog_age(*id, now) >= Some(age_min);
        isr.iter().copied().filter(lacks)
    }

    /// Returns the offset after the last record that this replica has acknowledged with `acks=1`,
    /// unless that record is known to be committed.
    #[must_use]
    pub fn uncommitted_acknowledged_end(&self) -> Option<Offset> {
        (self.acknowledged_end > self.high_watermark).then_some(self.acknowledged_end)
    }

    /// Adopts what an earlier process has acknowledged, if the log still has the last such record.
    /// That record was written in `last_epoch`.
    pub fn restore_acknowledged_end(&mut self, end: Offset, last_epoch: LeaderEpoch) {
        let has_record = end > Offset::ZERO
            && end <= self.log_end_offset
            && self.leader_epochs.epoch_of(end.plus(-1)) == Some(last_epoch);
        if has_record {
            self.acknowledged_end = self.acknowledged_end.max(end);
        }
    }

    /// Returns the offset below which a successor must have all records. An earlier leader, or this
    /// one before a restart, may have acknowledged any record that precedes this leader epoch.
    pub(super) fn handover_end(&self) -> Offset {
        let inherited_end = self.leader().map_or(Offset::ZERO, |leader| leader.start_offset());
        self.acknowledged_end.max(inherited_end)
    }

    /// Returns how long a follower has been behind, if it lacks acknowledged records that this
    /// leader can serve.
    fn acknowledged_backlog_age(&self, follower: BrokerId, now: Duration) -> Option<Duration> {
        let leader = self.leader()?;
        let progress = leader.progress(follower)?;
        // No follower can fetch past this leader's damage, so waiting would only keep writes out.
        if self.is_suspect() || leader.uncommitted_damage.is_some() {
            return None;
        }
        // Only a replica with all committed records is elected, even if it has not reported them.
        let synced_end = progress.durable_end.max(self.high_watermark);
        if synced_end >= self.handover_end() {
            return None;
        }
        // The lag is exact between two reports, and the other measure covers a follower's rejoin.
        let lag = progress.lag(&self.uncommitted_records(leader), now).unwrap_or(Duration::MAX);
        Some(lag.max(progress.behind_for(now)))
    }
}
