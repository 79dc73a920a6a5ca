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

mod common;
mod decisions;
mod files;
mod formats;
mod interface;
mod shared;
mod sync;
mod threads;
mod tools;

pub use common::{
    compaction::{
        self, BatchRewriter, CleanerConfig, CompactionConfig, CompactionTime, DecompressedBatch,
        DecompressedRecord, ReplicaProgress,
    },
    config::{self, Durability, LogSettings, SegmentFilesMax, WalConfig},
    error::{self, ReadError, StorageError, WalError},
    metrics::{self, WalMetrics},
    observer::{LogObserver, Snapshot, StableAborts},
    topic_names::TopicNames,
};
pub use files::segment::{
    self, SegmentError, SegmentReader, Segments, SegmentsConfig, SegmentsReport,
};
#[cfg(any(test, feature = "test-fs"))]
pub use interface::threadless_wal::{SteppedCleaner, SteppedWal};
pub use interface::{
    header_scan::BatchHeaders,
    partition_log::{self, Log, LogDamage, ReadOutcome},
    recovery::report::{Recovered, RecoveredPartition, TornTailReport},
    segment_repair::{RepairStep, SegmentRepair},
    truncated_records::{RecordsCopy, SaveTruncatedError, TruncatedRecords, save_truncated},
    wal::{self, Wal},
    wal_directory,
};
pub use shared::{
    cold_read::{ColdRead, ColdReply, ReadDone, SearchDone, SendDone, SendableBatches},
    memory_reservations::{Reservation, ReserveTicket},
    repair_job::{RepairDone, RepairError},
};
pub use threads::scrubber::Scrubber;
pub use tools::{data_loss_repair, inspect};

// Lets the fuzz targets refer to this crate by its external name.
#[cfg(test)]
extern crate self as tidelog_wal;

#[cfg(test)]
mod tests;
