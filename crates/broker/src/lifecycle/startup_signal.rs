//! A one-shot signal that reports the result of the broker's startup.

use std::sync::atomic::{AtomicBool, Ordering};

use crossbeam::channel::{Receiver, Sender, bounded};
use tidelog_metadata::{ControllerError, DecodeError};

/// A fatal error of the metadata thread. A restarted process replays the log from scratch.
#[derive(Debug, thiserror::Error)]
pub enum MetadataLoopError {
    /// A log entry or snapshot has a format that this release can't decode.
    #[error("the metadata log cannot be read at index {index}: {source}")]
    Undecodable {
        /// The Raft index of the entry or snapshot.
        index: u64,
        /// The decoding error.
        source: DecodeError,
    },
    /// Partition logs exist, but the metadata log is empty. Creating a new cluster would remove
    /// them.
    #[error(
        "{count} partitions are on disk, but the metadata log is empty; refusing to start over as \
         a new cluster, which would remove them"
    )]
    LogsWithoutMetadata {
        /// The number of partition logs on disk.
        count: usize,
    },
    /// The local controller rejected this broker's registration.
    #[error("this broker cannot register: {0}")]
    Registration(#[from] ControllerError),
    /// The active controller has permanently rejected this broker.
    #[error("this broker cannot join the cluster: {0}")]
    Rejected(String),
    /// The Raft node stopped before this broker was registered.
    #[error("the metadata log stopped before this broker was registered")]
    Stopped,
}

/// Reports to the starting thread that this broker is registered and leads its partitions, or why
/// it failed.
pub(crate) struct StartupSignal {
    ready: Sender<Result<(), MetadataLoopError>>,
    is_sent: AtomicBool,
}

impl StartupSignal {
    /// Creates the signal and the receiver for the startup result.
    pub fn new() -> (StartupSignal, Receiver<Result<(), MetadataLoopError>>) {
        let (ready, receiver) = bounded(1);
        (StartupSignal { ready, is_sent: AtomicBool::new(false) }, receiver)
    }

    /// Returns whether the startup result was already sent.
    pub fn is_sent(&self) -> bool {
        self.is_sent.load(Ordering::Acquire)
    }

    /// Sends the startup result. If a result was already sent or nothing waits for it, an error is
    /// returned to the caller, because a running broker must not continue without metadata.
    pub fn send(&self, result: Result<(), MetadataLoopError>) -> Result<(), MetadataLoopError> {
        if self.is_sent.swap(true, Ordering::AcqRel) {
            return result;
        }
        // The starting thread may have stopped waiting.
        self.ready.try_send(result).or_else(|error| error.into_inner())
    }
}
