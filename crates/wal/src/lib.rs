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
//!
//! # Layers
//!
//! A layer imports only from those below it. No thread imports another, and no circle of imports
//! leaves its folder. `tests/tidy/wal_imports.rs` checks these rules.
//!
//! | layer | holds |
//! |---|---|
//! | `tools` | `inspect` and `data_loss_repair`, for a stopped node |
//! | `interface` | `Wal`, `Log`, recovery and the stepped WAL; it gives each thread its parts |
//! | `threads` | each thread's own state, and its `step` |
//! | `shared` | the parts that several threads use, and their mailboxes |
//! | `decisions` | `LogState` and the rules, without a file, a lock or a clock |
//! | `files` | segments, early files, open descriptors and the deletion queue |
//! | `formats` | frames, the index, the checkpoint, snapshots and abort files |
//! | `common` | settings, errors, metrics, paths and `LogObserver` |
//! | `sync` | locking, atomics, threads and the clock, which the test of interleavings replaces |
//!
//! # Threads
//!
//! A thread's `…Parts` struct lists all that it may touch. Its requests are one value in
//! `shared/requests.rs`, and sending one wakes it. An idle thread also steps once a second.
//!
//! | thread | owns | is woken by |
//! |---|---|---|
//! | writer | the newest WAL file, the group in flight | `WriterRequests`, a queued frame, (1) |
//! | spill | all `Segments`, the checkpoint, snapshots | `SpillRequests`, a WAL roll, (2) |
//! | preallocator | the size of new WAL files | a WAL roll, a checkpoint, (3) |
//! | remover | the directories to delete | `RemoverRequests`, a checkpoint, a swap |
//! | cleaner | the compaction run and its new segment | `CleanerRequests` |
//! | readers | the read-ahead | a job in `ReadJobs` |
//! | summary loader | the old segments left to read | nothing: it ends with its work |
//! | scrubber | the scrub's cursor | the timer of the broker, which steps it |
//!
//! 1. Also a new WAL file, a checkpoint, and the start or the end of a full disk.
//! 2. Also a long tail cache, and an append that waits for memory.
//! 3. Also a writer that lacks a WAL file, and an append that wants an early file.
//!
//! # Locks
//!
//! | lock | guards | is taken by |
//! |---|---|---|
//! | table | the map in `LogTable` | spill, cleaner, readers, scrubber |
//! | log | one log's `LogState` | append, writer, spill, cleaner, readers, scrubber |
//! | queue | the frames in `WriteQueue` | append, writer, spill, preallocator |
//! | budget | `MemoryBudget` | append, writer, spill, preallocator |
//! | segment list | one log's segments | spill; to read: cleaner, readers, loader, scrubber |
//! | life | one log's `Lifecycle` and claim | spill, remover, cleaner |
//! | disk space | `DiskSpace` | writer, spill, preallocator, remover, cleaner |
//! | disk load | `DiskLoad` | writer, spill, preallocator, cleaner, readers |
//! | read jobs | `ReadJobs` | readers |
//! | WAL files | the `FilePool` | writer, spill, preallocator |
//! | early files | the `EarlyFilePool` | a large append; all but the loader and the scrubber |
//! | file cache | descriptors, files to delete | all but the writer and the preallocator |
//! | mailbox | one thread's requests | that thread, and each sender |
//!
//! The other calls of `Wal` and `Log` take these locks on the caller's thread.
//!
//! The lock order is table, log, queue, budget; disk space also comes before the queue. No thread
//! holds two logs. The life's lock and a mailbox's lock come last.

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
