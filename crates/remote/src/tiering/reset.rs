//! Empties a remote log whose manifest is lost, so that its leader uploads the records again.
//!
//! | [`ResetState`] | what is durable if the leader dies in it |
//! |---|---|
//! | `RecordingLoss` | possibly the entry in the list of losses |
//! | `Committing` | the entry, and possibly the empty log |
//!
//! If the log is empty, the next leader uploads from its start. Otherwise the entry makes that
//! leader read the manifest in a repair round, and begin a reset of its own if it has all records.
//!
//! The entry comes first. Without it, a later leader with fewer records would take the others for
//! expired. With it, that leader uploads nothing, and reports what it lacks.
//!
//! A lost store looks like one that isn't mounted, so there only an operator's request begins a
//! reset. No node remembers that request: the command repeats it after an election.

use std::ops::Range;

use tidelog_types::{
    Offset, TopicIdPartition,
    remote_log::{RemoteLog, RemoteLogChange},
};

use super::TierStatus;

/// What the shell has to do next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ResetState {
    /// Records these offsets as damaged, and waits until the metadata has the entry.
    RecordingLoss(Range<Offset>),
    /// Commits this change to an empty remote log, which ends the reset.
    Committing(RemoteLogChange),
    /// The reset has ended, because this replica can't upload all records again.
    Outdated,
}

/// One attempt to empty a remote log.
#[derive(Debug)]
pub struct Reset {
    state: ResetState,
    status: TierStatus,
}

/// Returns whether a replica leads, and has all records of the remote log among its `uploaded`
/// offsets.
#[must_use]
pub fn may_reset(status: &TierStatus, uploaded: &Range<Offset>) -> bool {
    status.is_leader() && uploaded.start <= status.log.start && status.log.end() <= uploaded.end
}

impl Reset {
    /// Begins the reset of a remote log whose manifest is damaged.
    #[must_use]
    pub fn new(status: TierStatus) -> Reset {
        Reset { state: ResetState::RecordingLoss(status.log.start..status.log.end()), status }
    }

    /// Begins the reset of a remote log whose whole store an operator gives up.
    ///
    /// # Errors
    /// Returns the offsets that only the store had.
    pub fn of_lost_store(status: TierStatus) -> Result<Reset, Range<Offset>> {
        if status.log.start < status.local_start {
            return Err(status.log.start..status.local_start);
        }
        Ok(Reset::new(status))
    }

    /// Returns what the shell has to do next.
    #[must_use]
    pub fn state(&self) -> &ResetState {
        &self.state
    }

    /// The entry is durable, so local retention deletes nothing more. `uploaded` has the offsets of
    /// the remote log that the replica has now.
    pub fn on_loss_recorded(&mut self, id: TopicIdPartition, uploaded: &Range<Offset>) {
        let state = &self.state;
        assert!(matches!(state, ResetState::RecordingLoss(_)), "a reset in {state:?} has ended");
        let log = self.status.log;
        self.state = match self.status.leader_epoch {
            Some(leader_epoch) if may_reset(&self.status, uploaded) => {
                let previous_manifest = log.manifest();
                let next = RemoteLog { records: None, ..log };
                ResetState::Committing(RemoteLogChange {
                    id,
                    leader_epoch,
                    previous_manifest,
                    next,
                })
            }
            _ => ResetState::Outdated,
        };
    }
}
