//! Maps internal errors to Kafka error codes, with one exhaustive match per boundary.

use tidelog_types::ErrorCode;
use tidelog_wal::{ReadError, StorageError};

use crate::partition::{AppendError, DeleteRecordsError, LeaderError};

impl AppendError {
    /// Returns the error code for a Produce response.
    #[must_use]
    pub fn error_code(&self) -> ErrorCode {
        match self {
            AppendError::NotLeader => ErrorCode::NotLeaderOrFollower,
            AppendError::NotEnoughReplicas
            | AppendError::CheckingLog
            | AppendError::LoadingRemoteState
            | AppendError::Mirrored => ErrorCode::NotEnoughReplicas,
            AppendError::Producer(error) => error.error_code(),
            AppendError::Transaction(error) => error.error_code(),
            AppendError::Storage(error) => storage(error),
        }
    }
}

impl DeleteRecordsError {
    /// Returns the error code for a DeleteRecords response.
    #[must_use]
    pub fn error_code(&self) -> ErrorCode {
        match self {
            DeleteRecordsError::NotLeader => ErrorCode::NotLeaderOrFollower,
            DeleteRecordsError::Mirrored => ErrorCode::PolicyViolation,
            DeleteRecordsError::OffsetOutOfRange { .. } => ErrorCode::OffsetOutOfRange,
            DeleteRecordsError::NotCommitted { .. } => ErrorCode::OffsetNotAvailable,
            DeleteRecordsError::NotEnoughReplicas => ErrorCode::NotEnoughReplicas,
        }
    }
}

impl LeaderError {
    /// Returns the error code for the client.
    #[must_use]
    pub fn error_code(&self) -> ErrorCode {
        match self {
            LeaderError::NotLeader => ErrorCode::NotLeaderOrFollower,
            LeaderError::Epoch(error) => error.error_code(),
        }
    }
}

/// Returns the error code for a producer whose batch the log rejected.
pub(crate) fn storage(error: &StorageError) -> ErrorCode {
    match error {
        StorageError::DiskFull { .. } | StorageError::Suspect | StorageError::Damaged => {
            ErrorCode::KafkaStorageError
        }
        StorageError::TooLarge { .. } => ErrorCode::MessageTooLarge,
        // Only a follower appends batches whose offsets are already assigned.
        StorageError::OutOfOrder { .. } => ErrorCode::UnknownServerError,
        StorageError::Busy => ErrorCode::RequestTimedOut,
        // The topic is being deleted or the broker is stopping, so the client should refresh its
        // metadata.
        StorageError::Closed => ErrorCode::NotLeaderOrFollower,
    }
}

/// Returns the error code for a coordinator request whose records the log rejected. The client
/// retries, if necessary on a new coordinator.
pub(crate) fn coordinator(error: &AppendError) -> ErrorCode {
    match error {
        AppendError::NotLeader | AppendError::Storage(StorageError::Closed) => {
            ErrorCode::NotCoordinator
        }
        AppendError::NotEnoughReplicas
        | AppendError::CheckingLog
        | AppendError::LoadingRemoteState
        | AppendError::Mirrored
        | AppendError::Storage(
            StorageError::DiskFull { .. }
            | StorageError::Suspect
            | StorageError::Damaged
            | StorageError::Busy,
        ) => ErrorCode::CoordinatorNotAvailable,
        // These indicate a bug: a coordinator's batches skip the producer checks, and its records
        // always fit.
        AppendError::Producer(_)
        | AppendError::Transaction(_)
        | AppendError::Storage(StorageError::TooLarge { .. } | StorageError::OutOfOrder { .. }) => {
            ErrorCode::UnknownServerError
        }
    }
}

/// Returns the error code for a consumer whose read failed.
pub(crate) fn read(error: &ReadError) -> ErrorCode {
    match error {
        ReadError::OffsetOutOfRange { .. } => ErrorCode::OffsetOutOfRange,
        ReadError::Damaged { .. }
        | ReadError::Suspect
        | ReadError::TooManyOpenFiles
        // Clients retry this code. `REQUEST_TIMED_OUT` isn't valid in a Fetch response, and makes
        // Kafka's consumer throw.
        | ReadError::Busy
        | ReadError::Io { .. } => ErrorCode::KafkaStorageError,
        ReadError::Closed => ErrorCode::NotLeaderOrFollower,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A consumer throws on any error code that isn't valid in a Fetch response.
    #[test]
    fn a_retriable_read_error_maps_to_a_code_that_consumers_retry() {
        for error in [ReadError::Busy, ReadError::TooManyOpenFiles] {
            assert_eq!(read(&error), ErrorCode::KafkaStorageError, "{error}");
        }
        assert_eq!(read(&ReadError::Closed), ErrorCode::NotLeaderOrFollower);
    }
}
