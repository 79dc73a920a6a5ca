//! Caches log entries that have left the in-memory window, and reads them from disk on a background
//! thread, so that the Raft thread never waits for I/O.
//!
//! That thread, the cold worker, also does the log's other slow work: writing and reading snapshot
//! files, and zero-filling the next log file.

use std::{collections::BTreeMap, num::NonZeroUsize, sync::Arc, time::Instant};

use bytes::Bytes;
use crossbeam::channel::{Receiver, Sender};
use lru::LruCache;
use raft::{
    GetEntriesContext,
    eraftpb::{Entry, Snapshot},
};
use tidelog_journal::error::{DiskError, Fatal};
use tracing::error;

use crate::{
    error::RaftError,
    handle::SharedWithHandles,
    log::{ColdError, DecodedBlock, LogFiles, SnapshotMeta},
    metrics::RaftMetrics,
    snapshot_file,
    term_index::TermIndex,
};

/// The maximum number of pending disk reads. Further reads are dropped, and retried after the next
/// heartbeat.
pub(crate) const READS_MAX: usize = 16;
/// The capacity of the cold worker's task queue: all reads, plus one task of each other kind.
pub(crate) const TASKS_MAX: usize = READS_MAX + 4;
/// The capacity of the result queue to the Raft thread: one result and one read-ahead per task.
pub(crate) const RESULTS_MAX: usize = TASKS_MAX * 2;
/// The maximum number of log bytes to read ahead of a request.
const READ_AHEAD_BYTES_MAX: u64 = 1 << 20;
/// The maximum number of decoded blocks in the cache, regardless of their size.
const BLOCKS_MAX: NonZeroUsize =
    NonZeroUsize::new(1024).expect("the cache capacity must not be zero");
/// The maximum number of callers that wait for one read. Further callers retry later.
const CALLERS_MAX: usize = 8;

/// An LRU cache of decoded blocks of old entries, and the disk reads in flight.
#[derive(Debug)]
pub(crate) struct ColdEntries {
    blocks: LruCache<u64, DecodedBlock>,
    /// Maps each block's first index to its end, to find the block that contains an index.
    ends: BTreeMap<u64, u64>,
    bytes: u64,
    bytes_max: u64,
    reads: BTreeMap<u64, PendingRead>,
}

/// A disk read in flight, keyed by the lowest index that it requests.
#[derive(Debug)]
struct PendingRead {
    started: Instant,
    callers: Vec<GetEntriesContext>,
}

impl ColdEntries {
    pub(crate) fn new(bytes_max: u64) -> ColdEntries {
        ColdEntries {
            blocks: LruCache::new(BLOCKS_MAX),
            ends: BTreeMap::new(),
            bytes: 0,
            bytes_max,
            reads: BTreeMap::new(),
        }
    }

    /// Returns the total size of the cached blocks, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the cached entries of [low, high), contiguous from `low` and within `max` encoded
    /// bytes, and the unused part of `max`. The list is empty if `low` is not cached.
    pub(crate) fn collect(&mut self, low: u64, high: u64, max: u64) -> (Vec<Entry>, u64) {
        let mut entries = Vec::new();
        let (mut next, mut remaining) = (low, max);
        while next < high {
            let Some(first) = self.block_containing(next) else { break };
            let Some(block) = self.blocks.get(&first) else { break };
            let Some(left) = block.copy(next, high, remaining, &mut entries) else {
                return (entries, 0);
            };
            (next, remaining) = (block.end(), left);
        }
        (entries, remaining)
    }

    /// Registers a caller that waits for the entries from `low` on. Returns `true` if a new disk
    /// read must be started.
    pub(crate) fn add_waiter(&mut self, low: u64, caller: GetEntriesContext) -> bool {
        if let Some(read) = self.reads.get_mut(&low) {
            if read.callers.len() < CALLERS_MAX {
                read.callers.push(caller);
            }
            return false;
        }
        if self.reads.len() >= READS_MAX {
            return false;
        }
        self.reads.insert(low, PendingRead { started: Instant::now(), callers: vec![caller] });
        true
    }

    /// Completes a read, and returns its start time and the callers that wait for it.
    pub(crate) fn complete_read(&mut self, low: u64) -> Option<(Instant, Vec<GetEntriesContext>)> {
        self.reads.remove(&low).map(|read| (read.started, read.callers))
    }

    /// Drops all pending reads, because this node is no longer the leader.
    pub(crate) fn clear_waiters(&mut self) {
        self.reads.clear();
    }

    /// Caches blocks, with the first as the most recently used. Drops entries that are no longer in
    /// the log, which may have been truncated or compacted during the read.
    pub(crate) fn install(&mut self, blocks: Vec<DecodedBlock>, terms: &TermIndex) {
        for block in blocks.into_iter().rev().filter_map(|block| block.retain_live(terms)) {
            self.insert(block);
        }
        self.evict();
    }

    /// Caches read-ahead blocks. They may evict any block except the most recently used one.
    pub(crate) fn install_ahead(&mut self, blocks: Vec<DecodedBlock>, terms: &TermIndex) {
        let used_last = self.blocks.iter().next().map(|(first, _)| *first);
        for block in blocks.into_iter().rev().filter_map(|block| block.retain_live(terms)) {
            self.insert(block);
        }
        if let Some(first) = used_last {
            self.blocks.promote(&first);
        }
        self.evict();
    }

    /// Drops every block that contains an entry at or above `index`.
    pub(crate) fn truncate_from(&mut self, index: u64) {
        let stale: Vec<u64> =
            self.ends.iter().filter(|(_, end)| **end > index).map(|(first, _)| *first).collect();
        stale.into_iter().for_each(|first| self.remove(first));
    }

    /// Drops every block that contains an entry at or below `index`.
    pub(crate) fn drop_through(&mut self, index: u64) {
        let stale: Vec<u64> = self.ends.range(..=index).map(|(first, _)| *first).collect();
        stale.into_iter().for_each(|first| self.remove(first));
    }

    /// The first index of the block that holds `index`.
    fn block_containing(&self, index: u64) -> Option<u64> {
        let (first, end) = self.ends.range(..=index).next_back()?;
        (*end > index).then_some(*first)
    }

    fn insert(&mut self, block: DecodedBlock) {
        let (first, end) = (block.first(), block.end());
        let overlapping: Vec<u64> =
            self.ends.range(..end).filter(|(_, e)| **e > first).map(|(f, _)| *f).collect();
        overlapping.into_iter().for_each(|first| self.remove(first));
        if self.blocks.len() == BLOCKS_MAX.get() {
            self.evict_one();
        }
        self.ends.insert(first, end);
        self.bytes += block.bytes;
        self.blocks.put(first, block);
    }

    /// Evicts blocks down to the size limit. The most recently used block always stays, because a
    /// caller needs it.
    fn evict(&mut self) {
        while self.bytes > self.bytes_max && self.blocks.len() > 1 {
            self.evict_one();
        }
    }

    fn evict_one(&mut self) {
        if let Some(first) = self.blocks.peek_lru().map(|(first, _)| *first) {
            self.remove(first);
        }
    }

    fn remove(&mut self, first: u64) {
        let ended = self.ends.remove(&first);
        assert!(
            ended.is_some(),
            "a cached block of Raft entries is missing from the cache's index"
        );
        if let Some(block) = self.blocks.pop(&first) {
            self.bytes -= block.bytes;
        }
    }
}

/// Work that the Raft thread or the log writer submits to the cold worker.
#[derive(Debug)]
pub(crate) enum ColdTask {
    /// Read the entries of [low, high), stopping once `bytes_min` bytes of the log are read.
    Read { low: u64, high: u64, bytes_min: u64 },
    /// Write a snapshot of the local state machine.
    WriteSnapshot { meta: SnapshotMeta, data: Bytes },
    /// Load the newest snapshot's data, to send it to a follower.
    LoadSnapshot { meta: SnapshotMeta },
    /// Prepare another zero-filled log file.
    FillFile,
}

/// The result of a [`ColdTask`], which the cold worker sends to the Raft thread.
#[derive(Debug)]
pub(crate) enum ColdResult {
    /// The result of [`ColdTask::Read`].
    Read { low: u64, blocks: Vec<DecodedBlock>, damaged_through: Option<u64> },
    /// Blocks that were read ahead, following the requested ones.
    ReadAhead { blocks: Vec<DecodedBlock> },
    /// The result of [`ColdTask::WriteSnapshot`]. `is_durable` is `false` if the disk is full.
    SnapshotWritten { meta: SnapshotMeta, is_durable: bool },
    /// The result of [`ColdTask::LoadSnapshot`]. `snapshot` is `None` if the file no longer exists.
    SnapshotLoaded { meta: SnapshotMeta, snapshot: Option<Snapshot> },
}

/// The state of the background thread that does the log's slow I/O.
#[derive(Debug)]
pub(crate) struct ColdWorker {
    pub(crate) files: LogFiles,
    pub(crate) tasks: Receiver<ColdTask>,
    pub(crate) results: Sender<ColdResult>,
    pub(crate) shared: Arc<SharedWithHandles>,
    pub(crate) metrics: RaftMetrics,
    pub(crate) read_ahead_bytes: u64,
}

/// Returns the read-ahead size. It is small relative to the cache, so that read-ahead does not
/// evict requested blocks.
pub(crate) fn read_ahead_bytes(cold_cache_bytes: u64) -> u64 {
    (cold_cache_bytes / 4).min(READ_AHEAD_BYTES_MAX)
}

impl ColdWorker {
    /// Runs one queued task. Returns `false` if there was none.
    ///
    /// # Errors
    /// A failed sync ends the process.
    pub(crate) fn step(&self) -> Result<bool, Fatal> {
        let Ok(task) = self.tasks.try_recv() else { return Ok(false) };
        self.run_task(task)?;
        Ok(true)
    }

    /// Runs a task and sends its result.
    ///
    /// # Errors
    /// As [`ColdWorker::step`].
    pub(crate) fn run_task(&self, task: ColdTask) -> Result<(), Fatal> {
        match task {
            ColdTask::Read { low, high, bytes_min } => self.read(low, high, bytes_min),
            ColdTask::WriteSnapshot { meta, data } => {
                let is_durable = snapshot_file::write(&self.files, &meta, &data)?;
                if is_durable {
                    self.metrics.snapshots_taken.inc();
                }
                self.result(ColdResult::SnapshotWritten { meta, is_durable });
            }
            ColdTask::LoadSnapshot { meta } => {
                let read = snapshot_file::read(&self.files, &meta);
                if let Err(error @ RaftError::Damaged { .. }) = &read
                    && !snapshot_file::is_replaced(&self.files, meta.index)
                {
                    error!(
                        %error,
                        "cannot send a metadata snapshot; restart this node, which then says how \
                         to replace its raft/"
                    );
                }
                self.result(ColdResult::SnapshotLoaded { meta, snapshot: read.ok() });
            }
            ColdTask::FillFile => match self.files.pool.fill_one() {
                // If the disk is full, the log writer creates a small file when it needs one.
                Ok(_) | Err(DiskError::DiskFull { .. }) => {}
                Err(DiskError::Fatal(fatal)) => return Err(fatal),
                Err(error) => error!(%error, "cannot prepare the next file of the Raft log"),
            },
        }
        Ok(())
    }

    fn read(&self, low: u64, high: u64, bytes_min: u64) {
        let (blocks, damaged_through) = match self.files.read(low, high, bytes_min) {
            Ok(blocks) => (blocks, None),
            Err(ColdError::Gone) => (Vec::new(), None),
            Err(error @ ColdError::Io(_)) => {
                error!(
                    %error, from_index = low,
                    "cannot read old Raft entries; check the disk, and replace it if it is failing"
                );
                (Vec::new(), None)
            }
            Err(ref error @ ColdError::Damaged { ref block, .. }) => {
                error!(
                    %error,
                    "old Raft entries are damaged; followers get a snapshot instead. Check the \
                     disk"
                );
                (Vec::new(), Some(block.end - 1))
            }
        };
        let next = blocks.last().map(DecodedBlock::end);
        self.result(ColdResult::Read { low, blocks, damaged_through });
        if let Some(next) = next
            && self.read_ahead_bytes > 0
            && self.results.len() < TASKS_MAX
            && let Ok(blocks) = self.files.read(next, u64::MAX, self.read_ahead_bytes)
        {
            self.result(ColdResult::ReadAhead { blocks });
        }
    }

    /// Sends a result to the Raft thread. This never blocks, because the queue has room for every
    /// task's result. It fails only if the Raft thread has exited.
    fn result(&self, answer: ColdResult) {
        let _ = self.results.try_send(answer);
        self.shared.wake();
    }
}
