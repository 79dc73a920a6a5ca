//! The `Storage` implementation for raft-rs: recent entries come from memory, older ones from
//! cached blocks or asynchronously from disk.
//!
//! * `first_index` is the first index on disk, never the first in memory.
//! * Memory holds every entry above the applied index, so callers that cannot wait always find
//!   theirs.
//! * A result is never empty and never `Unavailable`, but it may be a prefix of the requested
//!   range.
//! * New entries are readable as soon as they are appended, before they are durable, because
//!   raft-rs looks up their terms when it learns that they are persisted.

use std::{cell::RefCell, time::Instant};

use raft::{
    Error, GetEntriesContext, RaftState, Storage, StorageError,
    eraftpb::{ConfState, Entry, HardState, Snapshot},
    util::limit_size,
};
use tracing::error;

use crate::{
    background_disk_reads::{ColdEntries, ColdResult, ColdTask},
    log::{LogFiles, LogState, SnapshotMeta},
    metrics::RaftMetrics,
    recent_entry_cache::EntryCache,
    term_index::TermIndex,
};

/// The two-tier log storage, owned by the Raft thread.
#[derive(Debug)]
pub(crate) struct RaftStorage {
    // A `RefCell`, because raft-rs reads through a shared reference and a read may start a fetch.
    tiers: RefCell<Tiers>,
    files: LogFiles,
    metrics: RaftMetrics,
}

#[derive(Debug)]
struct Tiers {
    hard_state: HardState,
    conf_state: ConfState,
    terms: TermIndex,
    memory: EntryCache,
    cold: ColdEntries,
    snapshot: SnapshotMeta,
    /// The index at which the current membership took effect.
    members_since: u64,
    /// The newest snapshot with its data, kept while it is being sent to a follower.
    loaded: Option<Snapshot>,
    is_loading: bool,
    /// The minimum index of a snapshot that a follower needs and that does not exist yet.
    wanted_snapshot: Option<u64>,
    /// Tasks to submit to the cold worker.
    tasks: Vec<ColdTask>,
    /// The entries up to this index are unreadable. A follower that needs them gets a snapshot.
    damaged_through: u64,
}

/// The Raft state that startup recovered from the log.
#[derive(Debug)]
pub(crate) struct RecoveredState {
    pub(crate) hard_state: HardState,
    pub(crate) snapshot: SnapshotMeta,
    pub(crate) terms: TermIndex,
    pub(crate) memory: EntryCache,
    pub(crate) cold_bytes_max: u64,
}

impl RecoveredState {
    /// Returns the state that the log writer repeats at the start of every file.
    pub(crate) fn log_state(&self) -> LogState {
        let last = self.terms.last();
        LogState {
            hard_state: HardState { commit: self.commit_index(), ..self.hard_state.clone() },
            snapshot: self.snapshot.clone(),
            truncated: self.terms.truncated(),
            last: (last, self.terms.term(last).unwrap_or_default()),
        }
    }

    /// Returns the commit index, clamped between the snapshot and the end of the log. A commit
    /// index that was written alone may be lost, and one that was written before its entries may be
    /// ahead of them.
    fn commit_index(&self) -> u64 {
        self.hard_state.commit.max(self.snapshot.index).min(self.terms.last())
    }
}

impl RaftStorage {
    /// Creates the storage from the recovered state.
    pub(crate) fn new(
        recovered: RecoveredState,
        files: LogFiles,
        metrics: RaftMetrics,
    ) -> RaftStorage {
        let commit = recovered.commit_index();
        let RecoveredState { mut hard_state, snapshot, terms, mut memory, cold_bytes_max } =
            recovered;
        memory.evict(snapshot.index);
        hard_state.commit = commit;
        assert!(
            memory.first() <= snapshot.index + 1,
            "cached Raft entries start at index {}, leaving a gap after the snapshot at {}",
            memory.first(),
            snapshot.index
        );
        assert!(
            terms.truncated().0 <= snapshot.index,
            "the Raft log starts after index {}, leaving a gap after the snapshot at {}",
            terms.truncated().0,
            snapshot.index
        );
        let tiers = Tiers {
            hard_state,
            conf_state: snapshot.conf_state.clone(),
            terms,
            memory,
            cold: ColdEntries::new(cold_bytes_max),
            members_since: snapshot.index,
            snapshot,
            loaded: None,
            is_loading: false,
            wanted_snapshot: None,
            tasks: Vec::new(),
            damaged_through: 0,
        };
        RaftStorage { tiers: RefCell::new(tiers), files, metrics }
    }

    /// Appends entries, replacing any existing ones from the first new index on.
    pub(crate) fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        let tiers = self.tiers.get_mut();
        tiers.cold.truncate_from(first.index);
        entries.iter().for_each(|entry| tiers.terms.append(entry.index, entry.term));
        tiers.memory.append(entries);
    }

    /// Sets the term, vote and commit index that are about to be persisted.
    pub(crate) fn set_hard_state(&mut self, hard_state: HardState) {
        self.tiers.get_mut().hard_state = hard_state;
    }

    /// The newest term and vote.
    pub(crate) fn term_and_vote(&self) -> (u64, u64) {
        let tiers = self.tiers.borrow();
        (tiers.hard_state.term, tiers.hard_state.vote)
    }

    /// Evicts entries up to `applied` from memory, as far as the limits require.
    pub(crate) fn evict(&mut self, applied: u64) {
        let tiers = self.tiers.get_mut();
        tiers.memory.evict(applied);
        self.metrics.memory_bytes.set(tiers.memory.bytes() as i64);
        self.metrics.memory_entries.set(tiers.memory.len() as i64);
        self.metrics.cold_cache_bytes.set(tiers.cold.bytes() as i64);
    }

    /// Replaces the log with a snapshot from the leader.
    pub(crate) fn install(&mut self, snapshot: &Snapshot) {
        let tiers = self.tiers.get_mut();
        let meta = SnapshotMeta::of(snapshot);
        tiers.terms = TermIndex::new(meta.index, meta.term);
        tiers.memory.reset(meta.index);
        tiers.cold.truncate_from(0);
        tiers.conf_state = meta.conf_state.clone();
        tiers.loaded = None;
        tiers.members_since = meta.index;
        tiers.snapshot = meta;
    }

    /// Records that the membership changed at this index.
    pub(crate) fn set_members_since(&mut self, index: u64) {
        self.tiers.get_mut().members_since = index;
    }

    /// Records that a snapshot of the local state machine is durable.
    pub(crate) fn set_snapshot(&mut self, meta: SnapshotMeta) {
        let tiers = self.tiers.get_mut();
        assert!(
            meta.index >= tiers.snapshot.index,
            "the new snapshot at index {} is older than the current one at {}",
            meta.index,
            tiers.snapshot.index
        );
        tiers.loaded = None;
        tiers.snapshot = meta;
        tiers.wanted_snapshot = tiers.wanted_snapshot.filter(|i| *i > tiers.snapshot.index);
    }

    /// Drops all entries up to `index`, and returns the term at `index` for the log record.
    pub(crate) fn truncate_prefix(&mut self, index: u64) -> u64 {
        let tiers = self.tiers.get_mut();
        assert!(
            index <= tiers.snapshot.index,
            "cannot delete Raft entries through index {index}: the snapshot ends at {}",
            tiers.snapshot.index
        );
        tiers.terms.truncate_prefix(index);
        tiers.memory.drop_through(index);
        tiers.cold.drop_through(index);
        tiers.terms.truncated().1
    }

    /// Stores the cold worker's result, and returns the callers that waited for it.
    pub(crate) fn on_cold_result(&mut self, result: ColdResult) -> Vec<GetEntriesContext> {
        let tiers = self.tiers.get_mut();
        match result {
            ColdResult::Read { low, blocks, damaged_through } => {
                tiers.damaged_through =
                    tiers.damaged_through.max(damaged_through.unwrap_or_default());
                tiers.cold.install(blocks, &tiers.terms);
                let Some((started, callers)) = tiers.cold.complete_read(low) else {
                    return Vec::new();
                };
                self.metrics.fallback_disk.inc();
                self.metrics.fallback_seconds.observe(started.elapsed().as_secs_f64());
                callers
            }
            ColdResult::ReadAhead { blocks } => {
                tiers.cold.install_ahead(blocks, &tiers.terms);
                Vec::new()
            }
            ColdResult::SnapshotLoaded { meta, snapshot } => {
                tiers.is_loading = false;
                tiers.loaded = snapshot.filter(|_| meta == tiers.snapshot);
                Vec::new()
            }
            ColdResult::SnapshotWritten { .. } => {
                unreachable!(
                    "the result of a snapshot write was passed to the Raft entry cache, which \
                     handles only reads"
                )
            }
        }
    }

    /// Drops all callers that wait for entries from disk.
    pub(crate) fn clear_waiters(&mut self) {
        self.tiers.get_mut().cold.clear_waiters();
    }

    /// Frees the loaded snapshot data once no transfer needs it.
    pub(crate) fn unload_snapshot(&mut self) {
        self.tiers.get_mut().loaded = None;
    }

    /// Takes the cold worker tasks that have accumulated since the last call.
    pub(crate) fn take_tasks(&mut self) -> Vec<ColdTask> {
        std::mem::take(&mut self.tiers.get_mut().tasks)
    }

    /// Takes the minimum index of a snapshot that a follower needs and that does not exist yet.
    pub(crate) fn take_wanted_snapshot(&mut self) -> Option<u64> {
        self.tiers.get_mut().wanted_snapshot.take()
    }

    /// The newest durable snapshot.
    pub(crate) fn newest_snapshot(&self) -> SnapshotMeta {
        self.tiers.borrow().snapshot.clone()
    }

    /// Bytes of entries above `applied`.
    pub(crate) fn bytes_above(&self, applied: u64) -> u64 {
        self.tiers.borrow().memory.bytes_above(applied)
    }

    /// Whether memory holds an entry at the same index with other data.
    pub(crate) fn has_other_data(&self, entry: &Entry) -> bool {
        let own = self.tiers.borrow().memory.slice(entry.index, entry.index + 1, None);
        own.into_iter().flatten().any(|own| own.data != entry.data)
    }

    /// Bytes of entries in memory.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.tiers.borrow().memory.bytes()
    }

    /// Returns the index up to which entries on disk are unreadable.
    pub(crate) fn damaged_through(&self) -> u64 {
        self.tiers.borrow().damaged_through
    }

    /// Where the log begins and ends: the truncated index and the last one.
    pub(crate) fn bounds(&self) -> (u64, u64) {
        let tiers = self.tiers.borrow();
        (tiers.terms.truncated().0, tiers.terms.last())
    }

    /// Reads entries from the cached blocks, and continues in the in-memory window where they end.
    fn read_decoded(tiers: &mut Tiers, low: u64, high: u64, max: Option<u64>) -> Vec<Entry> {
        let (mut entries, remaining) = tiers.cold.collect(low, high, max.unwrap_or(u64::MAX));
        let Some(next) = entries.last().map(|entry| entry.index + 1) else { return entries };
        if next < high && next >= tiers.memory.first() && remaining > 0 {
            entries.extend(tiers.memory.slice(next, high, Some(remaining)).unwrap_or_default());
            // Apply the limit again, because the window returns at least one entry even if it does
            // not fit.
            limit_size(&mut entries, max);
        }
        entries
    }

    /// Reads entries from disk synchronously, for a caller that cannot wait. This violates an
    /// invariant, because memory should hold everything that raft-rs reads this way. A logged slow
    /// read is still better than a panic.
    fn read_now(&self, low: u64, high: u64, max: Option<u64>) -> raft::Result<Vec<Entry>> {
        error!(
            low,
            high,
            "the Raft thread blocked to read old entries from disk; they should have been in \
             memory. No data is damaged; report this as a bug"
        );
        let started = Instant::now();
        let blocks = self
            .files
            .read(low, high, max.unwrap_or(u64::MAX))
            .map_err(|error| Error::Store(StorageError::Other(Box::new(error))))?;
        let mut tiers = self.tiers.borrow_mut();
        let tiers = &mut *tiers;
        tiers.cold.install(blocks, &tiers.terms);
        self.metrics.fallback_disk.inc();
        self.metrics.fallback_seconds.observe(started.elapsed().as_secs_f64());
        let entries = RaftStorage::read_decoded(tiers, low, high, max);
        assert!(!entries.is_empty(), "a read of the Raft log returned no entries");
        Ok(entries)
    }
}

impl Storage for RaftStorage {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let tiers = self.tiers.borrow();
        Ok(RaftState::new(tiers.hard_state.clone(), tiers.conf_state.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        let max = max_size.into();
        let mut tiers = self.tiers.borrow_mut();
        if low < tiers.terms.first() {
            return Err(Error::Store(StorageError::Compacted));
        }
        assert!(
            high <= tiers.terms.last() + 1,
            "a read up to Raft index {high} exceeds the last index, {}",
            tiers.terms.last()
        );
        if low >= high {
            return Ok(Vec::new());
        }
        if let Some(entries) = tiers.memory.slice(low, high, max) {
            self.metrics.entries_hit.inc();
            return Ok(entries);
        }
        let started = Instant::now();
        let entries = RaftStorage::read_decoded(&mut tiers, low, high, max);
        if !entries.is_empty() {
            self.metrics.fallback_cache.inc();
            self.metrics.fallback_seconds.observe(started.elapsed().as_secs_f64());
            return Ok(entries);
        }
        if !context.can_async() {
            drop(tiers);
            return self.read_now(low, high, max);
        }
        tiers.start_read(low, high, max, context);
        Err(Error::Store(StorageError::LogTemporarilyUnavailable))
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        let tiers = self.tiers.borrow();
        match tiers.terms.term(index) {
            Some(term) => Ok(term),
            None if index < tiers.terms.first() => Err(Error::Store(StorageError::Compacted)),
            None => Err(Error::Store(StorageError::Unavailable)),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.tiers.borrow().terms.first())
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.tiers.borrow().terms.last())
    }

    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        let mut tiers = self.tiers.borrow_mut();
        // The snapshot must list the receiver as a member. Otherwise the receiver drops it, and
        // would be sent the same one forever.
        let added = if tiers.snapshot.has_member(to) { 0 } else { tiers.members_since };
        let needed = request_index.max(tiers.terms.truncated().0).max(added).max(1);
        if tiers.snapshot.index < needed {
            tiers.wanted_snapshot = tiers.wanted_snapshot.max(Some(needed));
        } else if let Some(snapshot) = &tiers.loaded {
            return Ok(snapshot.clone());
        } else if !tiers.is_loading {
            tiers.is_loading = true;
            let meta = tiers.snapshot.clone();
            tiers.tasks.push(ColdTask::LoadSnapshot { meta });
        }
        Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable))
    }
}

impl Tiers {
    /// Starts an asynchronous read for a caller, or requests a snapshot if the entries are damaged.
    fn start_read(&mut self, low: u64, high: u64, max: Option<u64>, caller: GetEntriesContext) {
        if low <= self.damaged_through {
            self.wanted_snapshot = self.wanted_snapshot.max(Some(self.damaged_through));
            return;
        }
        if self.cold.add_waiter(low, caller) {
            self.tasks.push(ColdTask::Read { low, high, bytes_min: max.unwrap_or(u64::MAX) });
        }
    }
}
