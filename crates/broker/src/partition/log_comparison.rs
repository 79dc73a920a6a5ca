//! A partition's part in comparing replica logs: the startup check and best-log elections.

use std::{ops::Range, time::Duration};

use tidelog_types::{
    LeaderEpoch, Offset,
    replication_messages::{FetchedPartition, LogSummary},
};
use tidelog_wal::{SaveTruncatedError, StorageError, TruncatedRecords};
use tracing::warn;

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

    /// Saves a copy of the records that this fetch response truncates after an election with loss.
    /// Blocks on the disk. Returns false if the leader epoch has ended meanwhile.
    ///
    /// A replica without disk space for the copy truncates anyway, so that it can rejoin the ISR.
    pub(super) fn keep_truncated(&self, fetched: &FetchedPartition) -> Result<bool, StorageError> {
        let offsets =
            self.shared.lock().replica.offsets_to_keep(fetched, self.log.log_start_offset());
        let is_following = || {
            self.position().is_some_and(|position| position.leader_epoch == fetched.leader_epoch)
        };
        offsets.map_or(Ok(true), |offsets| self.save_truncated(offsets, &is_following))
    }

    /// Saves a copy of these records, as long as `is_wanted` holds. Returns whether it did hold.
    pub(super) fn save_truncated(
        &self,
        offsets: Range<Offset>,
        is_wanted: &dyn Fn() -> bool,
    ) -> Result<bool, StorageError> {
        let (first_offset, last_offset) = (offsets.start.0, offsets.end.0 - 1);
        let records = TruncatedRecords {
            id: self.id(),
            last_epoch: self.epoch_of(offsets.end.plus(-1)),
            offsets,
            truncated_ms: self.shared.clock.wall_ms(),
        };
        match self.log.save_truncated(&records, is_wanted) {
            Ok(path) => warn!(
                partition = self.log.name(), first_offset, last_offset, file = %path.display(),
                "truncated records after an unclean election; they are kept in a separate file for \
                 7 days, and `tidelog wal truncated` reads them"
            ),
            Err(SaveTruncatedError::Cancelled) => return Ok(false),
            Err(error) if error.is_transient() => return Err(StorageError::Busy),
            Err(error) => warn!(
                partition = self.log.name(), first_offset, last_offset, %error,
                "truncated records after an unclean election, and could not keep a copy of them \
                 for manual recovery"
            ),
        }
        Ok(true)
    }
}
