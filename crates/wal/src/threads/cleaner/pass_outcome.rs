//! How a step of a compaction pass can end.

use tidelog_journal::error::DiskError;

use crate::common::error::ReadError;

/// The result of one step of a compaction pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PassProgress {
    /// The step read and wrote this many bytes.
    Worked(u64),
    /// The pass is waiting for the spill thread.
    Waiting,
    /// The pass continues once a checkpoint is written, which the cleaner has to request.
    NeedsCheckpoint,
    /// The pass continues once the files that await deletion are gone.
    NeedsSpace,
    /// The pass has ended without a write, because no tombstone is due.
    NothingToRemove,
    /// The log is compacted up to the end of the offset map.
    Done,
}

/// The reason why a compaction pass ended early.
#[derive(Debug, thiserror::Error)]
pub(super) enum PassError {
    /// The log was truncated, removed or had its start advanced during the pass. The pass can be
    /// retried.
    #[error("the log changed during compaction")]
    Changed,
    /// The log is damaged, or the disk cannot read it.
    #[error("the log cannot be read: {0}")]
    Unreadable(ReadError),
    /// A transient disk error, such as a full disk. The pass can be retried.
    #[error(transparent)]
    Disk(DiskError),
}

impl From<ReadError> for PassError {
    fn from(error: ReadError) -> PassError {
        match error {
            ReadError::OffsetOutOfRange { .. } | ReadError::Closed | ReadError::Suspect => {
                PassError::Changed
            }
            ReadError::TooManyOpenFiles | ReadError::Busy => {
                PassError::Disk(DiskError::TooManyOpenFiles {
                    path: std::path::PathBuf::from("segments"),
                })
            }
            ReadError::Damaged { .. } | ReadError::Io { .. } => PassError::Unreadable(error),
        }
    }
}

impl<E: Into<DiskError>> From<E> for PassError {
    fn from(error: E) -> PassError {
        PassError::Disk(error.into())
    }
}
