//! A partition's part in comparing replica logs: the startup check and best-log elections.

use std::time::Duration;

use tidelog_types::{LeaderEpoch, replication_messages::LogSummary};

use super::Partition;

impl Partition {
    /// See [`tidelog_replica::Replica::begin_startup_check`].
    pub fn begin_startup_check(&self, deadline: Duration) {
        self.shared.lock().replica.begin_startup_check(deadline);
    }

    /// Returns whether the startup check still blocks appends.
    #[must_use]
    pub fn is_checking_log(&self) -> bool {
        self.shared.lock().replica.is_checking_log(|| self.shared.clock.elapsed())
    }

    /// Returns this leader's epoch if a follower has a longer log than the leader.
    #[must_use]
    pub fn epoch_with_follower_ahead(&self) -> Option<LeaderEpoch> {
        let state = self.shared.lock();
        state.replica.has_follower_ahead().then(|| state.replica.leader_epoch())
    }

    /// See [`tidelog_replica::Replica::is_ahead_of_metadata`].
    #[must_use]
    pub fn is_ahead_of_metadata(&self, leader_epoch: LeaderEpoch) -> bool {
        self.shared.lock().replica.is_ahead_of_metadata(leader_epoch)
    }

    /// See [`tidelog_replica::Replica::accept_loss`].
    pub fn accept_loss(&self, leader_epoch: LeaderEpoch) {
        self.shared.lock().replica.accept_loss(leader_epoch);
    }

    /// Describes the log for a best-log election.
    #[must_use]
    pub fn describe_for_election(&self) -> LogSummary {
        let mut summary = self.shared.lock().replica.describe_for_election();
        summary.is_damaged |= self.log.damage().is_some();
        summary
    }

    /// Describes the log without taking part in an election.
    #[must_use]
    pub fn log_summary(&self) -> LogSummary {
        let summary = self.shared.lock().replica.log_summary();
        LogSummary { is_damaged: summary.is_damaged || self.log.damage().is_some(), ..summary }
    }
}
