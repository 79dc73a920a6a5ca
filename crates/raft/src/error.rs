//! The errors of a Raft node, with one variant for each way in which a caller can react.

use std::{
    io,
    path::{Path, PathBuf},
};

use tidelog_journal::error::{DiskError, Fatal};

/// Why a Raft node did not start, or did not stop cleanly.
#[derive(Debug, thiserror::Error)]
pub enum RaftError {
    /// The files are corrupt in a way that no crash explains. An operator must intervene.
    #[error("{} is damaged at byte {position}: {reason}", path.display())]
    Damaged {
        /// The damaged file.
        path: PathBuf,
        /// The byte position of the damage.
        position: u64,
        /// A description of the damage.
        reason: String,
    },
    /// A file system operation failed.
    #[error("{doing} {}: {source}", path.display())]
    Io {
        /// The operation that failed.
        doing: &'static str,
        /// The file or directory that the operation concerned.
        path: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// The files of the log could not be opened or created.
    #[error(transparent)]
    Files(DiskError),
    /// The configuration is invalid.
    #[error("invalid Raft configuration: {0}")]
    Config(String),
    /// A thread could not be spawned.
    #[error("cannot start thread {0}")]
    Thread(&'static str, #[source] io::Error),
    /// One of the node's threads panicked.
    #[error("the thread {0} panicked")]
    Panicked(&'static str),
}

/// The reason why a proposal was rejected. A rejected proposal is never committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This node is not the leader in the term in which the proposal was planned. Plan again on the
    /// current leader.
    #[error("this node is not the Raft leader in term {term}")]
    NotLeader {
        /// The term the caller planned in.
        term: u64,
        /// The Raft id of the current leader, if known.
        leader: Option<u64>,
    },
    /// Too many proposed bytes are not applied yet. Retry after some have been applied.
    #[error("{waiting} bytes of metadata changes are waiting to be applied; the limit is {limit}")]
    Full {
        /// Bytes proposed and not applied.
        waiting: u64,
        /// The bound, `raft.entries.memory.bytes`.
        limit: u64,
    },
    /// The proposal does not fit in a log file. Split it into smaller ones.
    #[error("an entry of {bytes} bytes is too large for a Raft log file; the limit is {limit}")]
    TooLarge {
        /// The proposal's size.
        bytes: u64,
        /// The largest entry that fits in a file of `raft.segment.bytes`.
        limit: u64,
    },
    /// The node is stopping.
    #[error("the Raft node is stopped")]
    Stopped,
}

impl RaftError {
    /// Builds the error for a file operation that failed during startup.
    pub(crate) fn io(doing: &'static str, path: &Path, source: io::Error) -> RaftError {
        RaftError::Io { doing, path: path.to_owned(), source }
    }

    /// Builds the error for corruption that no crash explains.
    pub(crate) fn damaged(path: &Path, position: u64, reason: impl Into<String>) -> RaftError {
        RaftError::Damaged { path: path.to_owned(), position, reason: reason.into() }
    }
}

impl From<Fatal> for RaftError {
    fn from(fatal: Fatal) -> RaftError {
        RaftError::Io { doing: fatal.what, path: fatal.path, source: fatal.source }
    }
}
