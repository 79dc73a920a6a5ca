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
//! | `tools` | `inspect`, `data_loss_repair` and `RecoveredLogs`, for a stopped node |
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
//! A thread's `…Parts` struct lists the shared parts that it may touch. Its requests, if it takes
//! any, are one value in `shared/requests.rs`, and sending one wakes it. So does closing the WAL.
//! The first five also step once a second when idle, and after 20 ms in `Step::Backoff`. A step may
//! itself wait: the writer's to gather a group, and the spill thread's to keep its pace. Both
//! threads can spread a step's writes over further threads, with `concurrently`.
//!
//! | thread | owns | is woken by |
//! |---|---|---|
//! | writer | writes to the WAL and early files, the group | `WriterRequests`, a new frame, (1) |
//! | spill | all `Segments`, the checkpoint, snapshots | `SpillRequests`, a WAL roll, (2) |
//! | preallocator | new WAL and early files, and their size | a WAL roll, a checkpoint, (3) |
//! | remover | what waits for deletion | `RemoverRequests`, a checkpoint, a swap, an erasure |
//! | cleaner | its runs, their new segments, the logs' schedules | `CleanerRequests` |
//! | readers | the read-ahead | a job in `ReadJobs`, another reader, a poll while jobs wait |
//! | summary loader | the old segments left to read | nothing: it ends with its work |
//! | scrubber | the scrub's cursor | the timer of the broker, which steps it |
//!
//! 1. Also a new WAL file, a checkpoint, and the start or the end of a full disk.
//! 2. Also a long tail cache, an append that waits for memory, and expired WAL files.
//! 3. Also a writer that lacks a WAL file, expired WAL files, and an append that wants an early
//!    file.
//!
//! Any thread that reads a segment may rebuild its damaged index, under that segment's lock.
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
//! | early files | the `EarlyFilePool` | append; all but the loader and the scrubber |
//! | file cache | descriptors, files to delete or reuse | all but the writer and the preallocator |
//! | reports | `CleanupReports` | spill, cleaner |
//! | log fields | observer, settings, reader, logged damage | all but preallocator and remover |
//! | segment | one `Segment`'s extent and caches | spill, cleaner, readers, loader, scrubber |
//! | early file | one `EarlyFile`'s descriptors | writer, spill, preallocator, remover |
//! | reuse | a file between the deletion queue and a pool | spill, remover |
//! | log start waits, removals | two lists in `LogTable` | spill |
//! | damage | the logs in `DamageReports` | cleaner, readers, scrubber |
//! | read-ahead | `ReadStreams` | readers |
//! | shutdown | the error of the close | writer, spill |
//! | counting | the count of truncated copies | preallocator |
//! | mailbox | one thread's requests | that thread, and each sender |
//!
//! Some rows stand for several mutexes of one struct. The other calls of `Wal` and `Log` take these
//! locks on the caller's thread. Only those calls take the three mutexes of `Wal` itself.
//!
//! The lock order is table, log, queue, budget. Disk space also comes before the queue, and the log
//! start waits before a log. The early files and a log's settings come after the queue, and the
//! removals after the table. For files, the order is a log's reader, segment list, segment, file
//! cache; reuse comes before the file cache and the early files. No thread holds two logs. The
//! locks of a life, a report and a mailbox come last.
//!
//! # Where to look
//!
//! * Which batches are written once: `decisions/early_routing.rs`.
//! * How much is in flight on the disk: `decisions/disk_cost/`.
//! * The size of the WAL's files: `decisions/file_size.rs`.
//! * Which disk read goes next: `decisions/read_queue.rs`.
//! * Whether the data directory and `wal.dir` belong together: `interface/wal_directory.rs`.
//! * The rewrite of a damaged segment: `interface/segment_repair.rs`.
//! * What frees a full disk: `threads/spill/full_disk.rs`.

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
    observer::{LateRecords, LogObserver, Snapshot, StableAborts},
    topic_names::TopicNames,
};
pub use files::segment::{
    self, SegmentError, SegmentReader, Segments, SegmentsConfig, SegmentsReport,
};
#[cfg(any(test, feature = "test-fs"))]
pub use interface::threadless_wal::{SteppedCleaner, SteppedWal};
pub use interface::{
    header_scan::BatchHeaders,
    intact_range::IntactRange,
    partition_log::{self, Log, LogDamage, ReadOutcome, Reclaimable},
    recovery::report::{Recovered, RecoveredPartition, TornTailReport},
    segment_repair::{RepairStep, SegmentRepair},
    truncated_records::{RecordsCopy, SaveTruncatedError, TruncatedRecords, save_truncated},
    wal::{self, Wal},
    wal_directory,
};
pub use shared::{
    cleanup_reports::{BacklogCause, BlockedRetention, CompactionBacklog},
    cold_read::{
        CandidateBatches, ColdRead, ColdReply, LogSearch, ReadDone, SearchDone, SearchTarget,
        SendDone, SendableBatches,
    },
    memory_reservations::{Reservation, ReserveTicket},
    repair_job::{RepairDone, RepairError},
};
pub use threads::scrubber::Scrubber;
pub use tools::{data_loss_repair, inspect, recovered_logs::RecoveredLogs};

// Lets the fuzz targets refer to this crate by its external name.
#[cfg(test)]
extern crate self as tidelog_wal;

#[cfg(test)]
mod tests;
