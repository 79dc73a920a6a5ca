//! What the other threads may request from each of the WAL's threads.

use std::{
    collections::{BTreeSet, VecDeque},
    path::PathBuf,
    sync::Arc,
};

use tidelog_journal::error::DiskError;
use tidelog_types::TopicIdPartition;

use crate::{
    common::compaction::CompactionTime,
    decisions::retention::RetentionCheck,
    files::segment::CompactedSegment,
    shared::{
        log::LogInner,
        mailbox::{Requests, Sender},
        repair_job::RepairJob,
    },
};

/// What the other threads have asked of the writer.
#[derive(Debug, Default)]
pub(crate) struct WriterRequests {
    /// Sync, so that a spill can proceed under page-cache durability.
    pub(crate) sync: bool,
    /// Leave the WAL file for one that suits the load.
    pub(crate) roll: bool,
    /// Have the WAL files that hold records replaced.
    pub(crate) erase: bool,
}

/// What the other threads have asked of the spill thread.
#[derive(Debug, Default)]
pub(crate) struct SpillRequests {
    /// Spill all logs, and write a checkpoint.
    pub(crate) spill_all: bool,
    /// Write a checkpoint, even if no log is due.
    pub(crate) checkpoint: bool,
    /// The logs that each pass includes, until one has spilled them.
    pub(crate) logs: BTreeSet<TopicIdPartition>,
    /// The logs for whose new log start offsets a `DeleteRecords` request may be waiting.
    pub(crate) log_starts: BTreeSet<TopicIdPartition>,
    /// The writer has found no WAL file ready.
    pub(crate) needs_wal_file: bool,
    pub(crate) retention: Option<RetentionCheck>,
    /// Remove the deleted records that reused segment files still hold.
    pub(crate) erase: bool,
    /// The cleaner waits for each swap's outcome before it sends the next.
    pub(crate) swap: Option<SwapJob>,
    /// At most one for each log.
    pub(crate) repairs: Vec<RepairJob>,
}

/// What the other threads have asked of the cleaner.
#[derive(Debug, Default)]
pub(crate) struct CleanerRequests {
    /// Scan all logs for those that are due for compaction at this time.
    pub(crate) compaction: Option<CompactionTime>,
    /// The spill thread's response to [`SpillRequests::swap`].
    pub(crate) swap_outcome: Option<SwapOutcome>,
    /// The remover's response to [`RemoverRequests::release_space`].
    pub(crate) is_space_released: bool,
}

/// What the other threads have asked of the remover. Single files are in the `DeletionQueue`.
#[derive(Debug, Default)]
pub(crate) struct RemoverRequests {
    pub(crate) partitions: VecDeque<DeletedPartition>,
    /// Delete the files that await deletion or reuse now, because compaction needs their space.
    pub(crate) release_space: bool,
}

/// A request to swap a compacted segment into its log.
#[derive(Debug)]
pub(crate) struct SwapJob {
    pub(crate) log: Arc<LogInner>,
    /// The partition's truncation count when the cleaner read the log.
    pub(crate) truncation_count: u64,
    pub(crate) compacted: CompactedSegment,
}

/// The outcome of a segment swap.
#[derive(Debug)]
pub(crate) enum SwapOutcome {
    Swapped,
    /// The log has changed since it was compacted, so the result was discarded.
    Stale,
    Failed(DiskError),
}

/// A removed partition whose directory awaits deletion.
#[derive(Debug)]
pub(crate) struct DeletedPartition {
    pub(crate) log: Arc<LogInner>,
    /// The files that remain, once the directory has been listed.
    pub(crate) names: Vec<PathBuf>,
}

impl Requests for WriterRequests {
    fn merge(&mut self, later: WriterRequests) {
        let WriterRequests { sync, roll, erase } = later;
        self.erase |= erase;
        self.sync |= sync;
        self.roll |= roll;
    }
}

impl Requests for SpillRequests {
    fn merge(&mut self, later: SpillRequests) {
        let SpillRequests {
            spill_all,
            checkpoint,
            logs,
            log_starts,
            needs_wal_file,
            retention,
            erase,
            swap,
            repairs,
        } = later;
        self.erase |= erase;
        self.spill_all |= spill_all;
        self.checkpoint |= checkpoint;
        self.logs.extend(logs);
        self.log_starts.extend(log_starts);
        self.needs_wal_file |= needs_wal_file;
        if let Some(mut check) = retention {
            // A pending check of all logs stays one of all logs.
            check.is_for_holds &= self.retention.is_none_or(|pending| pending.is_for_holds);
            self.retention = Some(check);
        }
        if swap.is_some() {
            assert!(self.swap.is_none(), "the log cleaner queued two segment swaps at once");
            self.swap = swap;
        }
        self.repairs.extend(repairs);
    }
}

impl Requests for CleanerRequests {
    fn merge(&mut self, later: CleanerRequests) {
        let CleanerRequests { compaction, swap_outcome, is_space_released } = later;
        self.is_space_released |= is_space_released;
        self.compaction = compaction.or(self.compaction);
        if swap_outcome.is_some() {
            assert!(
                self.swap_outcome.is_none(),
                "the log cleaner ignored the result of a segment swap"
            );
            self.swap_outcome = swap_outcome;
        }
    }
}

impl Requests for RemoverRequests {
    fn merge(&mut self, later: RemoverRequests) {
        let RemoverRequests { partitions, release_space } = later;
        self.release_space |= release_space;
        self.partitions.extend(partitions);
    }
}

impl SpillRequests {
    /// Returns the request for a checkpoint after a spill of these logs.
    pub(crate) fn of_logs(logs: impl IntoIterator<Item = TopicIdPartition>) -> SpillRequests {
        SpillRequests { checkpoint: true, logs: BTreeSet::from_iter(logs), ..Default::default() }
    }
}

impl Sender<SpillRequests> {
    /// Requests a spill of all logs, and a checkpoint.
    pub(crate) fn request_spill_of_all(&self) {
        self.send(SpillRequests { spill_all: true, ..Default::default() });
    }

    /// Requests a spill of one log, and a checkpoint.
    pub(crate) fn request_spill_of(&self, log: &LogInner) {
        self.send(SpillRequests::of_logs([log.id]));
    }

    /// Requests a checkpoint that adds no log to those that are spilled anyway.
    pub(crate) fn request_checkpoint(&self) {
        self.send(SpillRequests::of_logs([]));
    }
}
