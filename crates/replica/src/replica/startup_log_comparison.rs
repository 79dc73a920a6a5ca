//! The startup check, in which a restarted replica compares its log with the other replicas' logs,
//! because its disk may have been restored from a backup.
//!
//! A restored file-system snapshot looks like an ordinary restart, and the metadata may still count
//! the replica as complete. So a restarted replica checks its log before it appends as a leader.
//! Its first append would make that log the best one, and the followers would have to truncate.

use std::{collections::BTreeSet, time::Duration};

use tidelog_types::{
    BrokerId, LeaderEpoch,
    replication_messages::{FetchPosition, LogSummary},
};

use super::{Replica, Role};

/// The maximum number of leader epochs in a [`LogSummary`].
const SUMMARY_EPOCHS_MAX: usize = 32;

/// The state of the startup check. It lasts from a restart until the log matches a leader's log or
/// gets an append.
#[derive(Debug)]
pub(super) struct StartupCheck {
    /// Until this time, appends wait for followers that have not fetched.
    deadline: Duration,
    /// Followers whose logs have been compared and give no reason to elect another leader.
    compared: BTreeSet<BrokerId>,
    /// Followers that have longer logs, in the current leader epoch.
    ahead: BTreeSet<BrokerId>,
}

impl<P, F> Replica<P, F> {
    /// Starts the startup check, because the log may be older than the metadata assumes. As a
    /// leader, this replica then rejects appends until all followers have fetched or `deadline`
    /// passes, and as long as any follower has a longer log.
    pub fn begin_startup_check(&mut self, deadline: Duration) {
        let (compared, ahead) = (BTreeSet::new(), BTreeSet::new());
        self.startup_check = Some(Box::new(StartupCheck { deadline, compared, ahead }));
    }

    /// Whether the startup check forbids appends. `now` is called only during that check.
    #[must_use]
    pub fn is_checking_log(&self, now: impl FnOnce() -> Duration) -> bool {
        let Some((check, leader)) = self.startup_check.as_ref().zip(self.leader()) else {
            return false;
        };
        let has_all = leader.followers().all(|(id, _)| check.compared.contains(&id));
        !check.ahead.is_empty() || (!has_all && now() < check.deadline)
    }

    /// Whether this replica leads and a follower has a longer log, which the controller must learn.
    #[must_use]
    pub fn has_follower_ahead(&self) -> bool {
        self.leader().is_some() && self.startup_check.as_ref().is_some_and(|c| !c.ahead.is_empty())
    }

    /// Whether an earlier run wrote batches in `leader_epoch` or later. The metadata is then older
    /// than the log, and this replica must not lead in that epoch.
    #[must_use]
    pub fn is_ahead_of_metadata(&self, leader_epoch: LeaderEpoch) -> bool {
        self.startup_check.is_some() && self.last_batch_epoch() >= leader_epoch
    }

    /// Accepts the leader of this epoch even if it lacks acknowledged records. A follower may then
    /// truncate below its high watermark, and a leader lets longer logs be truncated.
    pub fn accept_loss(&mut self, leader_epoch: LeaderEpoch) {
        if self.leader_epoch() != leader_epoch {
            return;
        }
        match &mut self.role {
            Role::Follower(follower) => follower.accepts_loss = true,
            Role::Leader(_) | Role::Inactive | Role::Elected(_) => self.mark_ahead_as_compared(),
        }
    }

    /// Describes the log for an election by best log. If this replica wins it, the followers that
    /// were ahead have lost the comparison and cause no further election.
    pub fn describe_for_election(&mut self) -> LogSummary {
        self.mark_ahead_as_compared();
        self.log_summary()
    }

    /// Describes the log without taking part in an election.
    #[must_use]
    pub fn log_summary(&self) -> LogSummary {
        // Report only synced records, because the rest could be lost after the election.
        let log_end_offset = self.durable_end_offset;
        let entries = self.leader_epochs.entries();
        let entries = &entries[..entries.partition_point(|e| e.start_offset < log_end_offset)];
        let newest = &entries[entries.len().saturating_sub(SUMMARY_EPOCHS_MAX)..];
        LogSummary {
            log_start_offset: self.lowest_start(self.durable_log_start),
            log_end_offset,
            epochs: newest.iter().map(|entry| (entry.leader_epoch, entry.start_offset)).collect(),
            highest_epoch: self.leader_epochs.latest().unwrap_or(LeaderEpoch::NONE),
            is_damaged: self.damaged_below.is_some(),
            is_suspect: self.is_suspect(),
        }
    }

    /// Notes a follower's position during the startup check. Returns whether its log is longer.
    pub(super) fn compare_follower(
        &mut self,
        follower: BrokerId,
        position: &FetchPosition,
    ) -> bool {
        let is_longer = position.fetch_offset > self.log_end_offset
            && position.last_fetched_epoch >= self.last_batch_epoch();
        let Some(check) = &mut self.startup_check else { return false };
        if is_longer && !check.compared.contains(&follower) {
            check.ahead.insert(follower);
            return true;
        }
        check.compared.insert(follower);
        false
    }

    /// Clears the set of followers with longer logs, so that they are compared again in a new
    /// leader epoch.
    pub(super) fn clear_followers_ahead(&mut self) {
        if let Some(check) = &mut self.startup_check {
            check.ahead.clear();
        }
    }

    fn mark_ahead_as_compared(&mut self) {
        if let Some(check) = &mut self.startup_check {
            check.compared.append(&mut check.ahead);
        }
    }
}
