//! The errors of backups and restores, and how they reach the node's list of recent failures.

use std::{fmt::Display, time::Duration};

use tidelog_metadata::ControllerError;
use tidelog_remote::backup::restore::Failure;
use tidelog_types::{ErrorCode, Offset};
use tidelog_wal::ReadError;

use crate::{common::Rejection, partition::LoadError, remote_store::RemoteError};

/// The reason why a step of the active controller has ended early.
#[derive(Debug, thiserror::Error)]
pub(super) enum StepError {
    /// A retry will do, and the operator has nothing to act on.
    #[error("this node is no longer the controller, or the metadata has changed")]
    Outdated,
    /// The cluster doesn't allow the step.
    #[error("{0}")]
    Refused(ControllerError),
    #[error("cannot change the metadata: {}", .0.text())]
    MetadataUnavailable(ErrorCode),
    #[error("cannot commit the restored group offsets: {0}")]
    CoordinatorUnavailable(Rejection),
    #[error(transparent)]
    UndecodableRecord(#[from] UndecodableRecord),
    #[error(transparent)]
    Store(#[from] RemoteError),
}

/// A record of an internal topic that its coordinator can't replay, with the coordinator's reason.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct UndecodableRecord(pub String);

/// The reason why a node has no results for a restore point.
#[derive(Debug, thiserror::Error)]
pub(super) enum CopyError {
    #[error(
        "the uploads for a restore point took over {0:?}; a node needs about 1 MB/s to the remote \
         store, beyond what its tiered topics use"
    )]
    TimedOut(Duration),
    #[error(
        "the cluster has moved to a new prefix in the remote store, so the backup starts over \
         under that prefix"
    )]
    Forked,
    #[error(transparent)]
    Store(#[from] RemoteError),
}

/// The reason why a leader can't read the records below its cut.
#[derive(Debug, thiserror::Error)]
pub(super) enum LocalReadError {
    #[error("cannot read offset {0} of the local log: no batch was found")]
    NoBatch(Offset),
    #[error("cannot read offset {offset} of the local log: {cause}")]
    Failed { offset: Offset, cause: ReadError },
}

/// The reason why a leader has not loaded a restored partition.
#[derive(Debug, thiserror::Error)]
pub(super) enum PartitionLoadError {
    #[error(transparent)]
    Log(#[from] LoadError),
    #[error(transparent)]
    Store(#[from] RemoteError),
}

impl StepError {
    /// Returns what an operator may have to act on.
    pub fn to_report(&self) -> Option<RemoteError> {
        match self {
            StepError::Outdated => None,
            StepError::Store(error) => Some(error.clone()),
            StepError::Refused(_)
            | StepError::MetadataUnavailable(_)
            | StepError::CoordinatorUnavailable(_)
            | StepError::UndecodableRecord(_) => Some(report_of(self)),
        }
    }

    /// Returns whether a retry of a restore's step could succeed.
    pub fn to_restore_failure(&self) -> Failure {
        let is_permanent = match self {
            StepError::Refused(_) => true,
            StepError::Store(error) => error.is_damage(),
            StepError::Outdated
            | StepError::MetadataUnavailable(_)
            | StepError::CoordinatorUnavailable(_)
            | StepError::UndecodableRecord(_) => false,
        };
        if is_permanent {
            Failure::Permanent { cause: self.to_string() }
        } else {
            Failure::Temporary
        }
    }
}

impl CopyError {
    pub fn to_report(&self) -> RemoteError {
        match self {
            CopyError::Store(error) => error.clone(),
            CopyError::TimedOut(_) | CopyError::Forked => report_of(self),
        }
    }
}

impl LocalReadError {
    pub fn to_report(&self) -> RemoteError {
        report_of(self)
    }
}

impl PartitionLoadError {
    pub fn to_report(&self) -> RemoteError {
        match self {
            PartitionLoadError::Store(error) => error.clone(),
            PartitionLoadError::Log(error) => report_of(error),
        }
    }
}

/// The list of recent failures holds errors of the store. It gets any other as a sentence.
fn report_of(error: &impl Display) -> RemoteError {
    RemoteError::Other(error.to_string())
}
