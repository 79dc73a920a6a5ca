//! A partition whose log is compared with those of the other replicas.

use std::time::Duration;

use tidelog_types::{LeaderEpoch, replication::LogSummary};

use super::Partition;

impl Partition {
    /// See [`tidelog_replica::Replica::begin_startup_check`].
    pub fn begin_startup_check(&self, deadline: Duration) {
        self.shared.lock().replica.begin_startup_check(deadline);
    }

    /// Whether the startup check forbids appends.
    #[must_use]
    pub fn is_checking_log(&self) -> bool {
        self.shared.lock().replica.is_checking_log(|| self.shared.clock.elapsed())
    }

    /// The epoch in which this broker leads, if a follower has a longer log.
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

    /// Describes the log for an election by best log.
    #[must_use]
    pub fn describe_for_election(&self) -> LogSummary {
        let mut summary = self.shared.lock().replica.describe_for_election();
        summary.is_damaged |= self.log.damage().is_some();
        summary
    }
}
