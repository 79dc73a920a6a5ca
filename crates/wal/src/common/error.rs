//! The storage error types, with one variant for each way in which a caller can react.

use std::{io, ops::Range, path::PathBuf};

use tidelog_types::{Offset, TopicIdPartition};

/// An error from opening or removing a partition's log.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WalError {
    /// The partition is being removed. It can be re-created once the removal is durable.
    #[error("partition {id} is being removed")]
    Removing {
        /// The partition.
        id: TopicIdPartition,
    },
    /// The log is closed or does not exist.
    #[error("the log is closed")]
    Closed,
}

/// An error from appending to or truncating a partition's log.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StorageError {
    /// The disk is full. Appends resume automatically once space is available.
    #[error(
        "disk full: {} at {}",
        describe_shortage(*needed, *free, *is_out_of_inodes),
        path.display()
    )]
    DiskFull {
        /// The free bytes when the condition was detected.
        free: u64,
        /// Bytes that must be free before appends are accepted again.
        needed: u64,
        /// The data directory, or `wal.dir` if its volume is the full one.
        path: PathBuf,
        /// Whether the file system has bytes left, but can hold no more files.
        is_out_of_inodes: bool,
    },
    /// The partition may have lost records and must be restored from another replica.
    #[error("the partition may have lost records")]
    Suspect,
    /// The given offset is in a damaged range.
    #[error("this broker's log is damaged at the requested offset")]
    Damaged,
    /// The disk cannot be read right now; retry later.
    #[error("the disk is busy")]
    Busy,
    /// A batch is larger than any WAL file can be.
    #[error("a batch of {bytes} bytes is too large: the limit is 1 GiB")]
    TooLarge {
        /// The batch's size.
        bytes: u64,
    },
    /// A batch from the leader starts below the log end offset, or below the end of the previous
    /// batch.
    #[error("a batch begins at offset {base}, but the log end offset is {end}")]
    OutOfOrder {
        /// The batch's first offset.
        base: Offset,
        /// The lowest base offset that would have been accepted.
        end: Offset,
    },
    /// The log was closed or removed.
    #[error("the log is closed")]
    Closed,
}

/// An error from reading a partition's log.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The offset is outside the log.
    #[error("offset {offset} is outside of {log_start_offset}..{log_end_offset}")]
    OffsetOutOfRange {
        /// The requested offset.
        offset: Offset,
        /// The first offset that can still be read.
        log_start_offset: Offset,
        /// The offset that the next record gets.
        log_end_offset: Offset,
    },
    /// The bytes on disk differ from what was written.
    #[error("offsets {}..{} are damaged", range.start, range.end)]
    Damaged {
        /// The damaged offsets.
        range: Range<Offset>,
    },
    /// The partition may have lost records and must be restored from another replica.
    #[error("the partition may have lost records")]
    Suspect,
    /// The process is out of file descriptors; retry later.
    #[error("too many open files")]
    TooManyOpenFiles,
    /// The queue of disk reads is full, or a truncation overtook the read; retry later.
    #[error("too many disk reads are queued, or the log was truncated during the read")]
    Busy,
    /// The log was closed or removed.
    #[error("the log is closed")]
    Closed,
    /// The disk could not be read.
    #[error("cannot read {}: {source}", path.display())]
    Io {
        /// The file that could not be read.
        path: PathBuf,
        /// The operating system's error.
        #[source]
        source: io::Error,
    },
}

fn describe_shortage(needed: u64, free: u64, is_out_of_inodes: bool) -> String {
    if is_out_of_inodes {
        "the file system has no inodes left for new files".to_owned()
    } else {
        format!("{needed} bytes needed and {free} free")
    }
}
