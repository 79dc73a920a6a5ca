//! The storage engine: a write-ahead log (WAL) with group commit that all partitions share, and
//! each partition's segment files.
//!
//! Architecture invariants:
//! * This crate has no tokio, no sockets, no Kafka requests, and no timer that decides when to
//!   sync.
//! * All file access goes through [`tidelog_journal::env::FileSystem`]; no thread blocks on
//!   anything else.
//! * A record is not reported as durable until the sync that covers it has returned.
//! * A failed sync ends the process, as does a failed write unless the disk is merely full.
//!
//! Comments cite the numbered crash rules in `docs/internals/wal-rules.md`.

mod abort_files;
mod checkpoint;
mod combined_snapshots;
pub mod compaction;
pub mod config;
mod copy_room;
mod damage_report;
pub mod data_loss_repair;
mod early_segments;
pub mod error;
mod files;
mod index;
pub mod inspect;
mod log_state;
pub mod metrics;
pub mod partition_log;
mod producer_snapshot;
mod read;
mod recovery;
mod retention;
mod scrubber;
pub mod segment;
mod segment_repair;
mod shared_state;
mod spill;
mod summary_loader;
mod sync;
mod thread_waker;
#[cfg(any(test, feature = "test-fs"))]
mod threadless_wal;
mod threads;
mod topic_names;
mod truncated_records;
pub mod wal;
pub mod wal_directory;
mod write;

pub use compaction::{
    BatchRewriter, CleanerConfig, CompactionConfig, CompactionTime, DecompressedBatch,
    DecompressedRecord, ReplicaProgress,
};
pub use config::{Durability, LogSettings, WalConfig};
pub use error::{ReadError, StorageError, WalError};
pub use files::file_cache::SegmentFilesMax;
pub use metrics::WalMetrics;
pub use partition_log::{
    ColdReply, Log, LogDamage, LogObserver, ReadOutcome, RecoveredPartition, SendableBatches,
    Snapshot, StableAborts,
};
pub use read::{cold_read::ColdRead, header_scan::BatchHeaders};
pub use scrubber::Scrubber;
pub use segment::{SegmentError, SegmentReader, Segments, SegmentsConfig, SegmentsReport};
pub use segment_repair::{RepairDone, RepairError, RepairStep, SegmentRepair};
#[cfg(any(test, feature = "test-fs"))]
pub use threadless_wal::{SteppedCleaner, SteppedWal};
pub use topic_names::TopicNames;
pub use truncated_records::{RecordsCopy, SaveTruncatedError, TruncatedRecords, save_truncated};
pub use wal::{Recovered, TornTailReport, Wal};
pub use write::memory_reservations::{Reservation, ReserveTicket};

// Lets the fuzz targets refer to this crate by its external name.
#[cfg(test)]
extern crate self as tidelog_wal;

#[cfg(test)]
mod tests;
