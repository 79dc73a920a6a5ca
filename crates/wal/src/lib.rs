//! The partitioned group-commit log.
//!
//! Architecture invariants:
//! * No tokio, no socket, no clock that decides when to sync, no Kafka request in here.
//! * No file is touched but through [`tidelog_journal::env::FileSystem`]; no thread body blocks on
//!   anything else.
//! * Nobody is told of a record before the sync that covers it returned.
//! * A failed sync, and any failed write but a full disk, ends the process.

mod checkpoint;
pub mod compaction;
pub mod config;
mod doorbell;
mod early;
pub mod error;
mod files;
mod found_damage;
mod index;
pub mod inspect;
pub mod log;
pub mod loss;
pub mod metrics;
mod names;
mod partition;
mod read;
mod recovery;
mod retention;
pub mod segment;
mod shard;
mod snapshot;
mod spill;
#[cfg(any(test, feature = "test-fs"))]
mod stepped;
mod threads;
mod truncated;
pub mod wal;
mod write;

pub use compaction::{
    BatchRewriter, CleanerConfig, Compaction, CompactionTime, OpenedBatch, OpenedRecord,
    ReplicaProgress,
};
pub use config::{Durability, LogSettings, WalConfig};
pub use error::{ReadError, StorageError, WalError};
pub use files::file_cache::SegmentFilesMax;
pub use log::{
    ColdRead, ColdReply, HeadersFound, Log, LogDamage, LogObserver, ReadOutcome,
    RecoveredPartition, Snapshot, ToSend,
};
pub use metrics::WalMetrics;
pub use names::TopicNames;
pub use segment::{SegmentError, SegmentReader, Segments, SegmentsConfig, SegmentsReport};
#[cfg(any(test, feature = "test-fs"))]
pub use stepped::{SteppedCleaner, SteppedWal};
pub use truncated::{KeepError, TruncatedRecords};
pub use wal::{CutReport, Recovered, Wal};
pub use write::reservations::{Reservation, ReserveTicket};

// Fuzz bodies name the crate from outside.
#[cfg(test)]
extern crate self as tidelog_wal;

#[cfg(test)]
mod tests;
