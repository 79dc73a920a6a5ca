//! Whoever waits for this broker to start, and is told once how that went.

use std::sync::atomic::{AtomicBool, Ordering};

use crossbeam::channel::{Receiver, Sender, bounded};
use tidelog_metadata::{ControllerError, DecodeError};

/// Why the metadata thread cannot go on. Whoever starts the process again reads the log anew.
#[derive(Debug, thiserror::Error)]
pub enum MetadataLoopError {
    /// An entry or a snapshot is not what this release writes.
    #[error("the metadata log cannot be read at index {index}: {source}")]
    Undecodable {
        /// Where.
        index: u64,
        /// Why.
        source: DecodeError,
    },
    /// There are logs, but the metadata that names them is gone: a new cluster would remove them.
    #[error(
        "{count} partitions are on disk, but the metadata log is empty; refusing to start over"
    )]
    LogsWithoutMetadata {
        /// How many.
        count: usize,
    },
    /// The cluster will not have this broker.
    #[error("this broker cannot register: {0}")]
    Registration(#[from] ControllerError),
    /// The metadata leader will not have this broker, now or later.
    #[error("this broker cannot join the cluster: {0}")]
    Refused(String),
    /// The Raft node stopped before this broker was registered.
    #[error("the metadata log stopped")]
    Stopped,
}

/// Tells whoever starts this broker that it is registered and leads its partitions, or why it never
/// will.
pub(crate) struct Starter {
    ready: Sender<Result<(), MetadataLoopError>>,
    is_told: AtomicBool,
}

impl Starter {
    /// With the place where the news will be.
    pub fn new() -> (Starter, Receiver<Result<(), MetadataLoopError>>) {
        let (ready, told) = bounded(1);
        (Starter { ready, is_told: AtomicBool::new(false) }, told)
    }

    /// Whether the start is over.
    pub fn is_told(&self) -> bool {
        self.is_told.load(Ordering::Acquire)
    }

    /// Tells the first news. An error comes back when nobody waits for it: once the start is over,
    /// nobody may go on without metadata.
    pub fn tell(&self, news: Result<(), MetadataLoopError>) -> Result<(), MetadataLoopError> {
        if self.is_told.swap(true, Ordering::AcqRel) {
            return news;
        }
        // Whoever started this broker may have given up.
        self.ready.try_send(news).or_else(|unheard| unheard.into_inner())
    }
}
