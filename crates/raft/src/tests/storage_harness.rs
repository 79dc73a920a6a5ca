//! A test harness for the storage and its log without Raft on top. The test controls appends,
//! writes, syncs, crashes and reads.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Instant,
};

use crossbeam::channel::bounded;
use raft::{
    Error, GetEntriesContext, Storage as _, StorageError,
    eraftpb::{Entry, HardState, Snapshot},
};
use tidelog_journal::{
    env::{FileSystem, mem::MemFileSystem},
    error::Fatal,
};

use crate::{
    Bootstrap, NoTransport, RaftConfig, RaftError,
    background_disk_reads::ColdResult,
    log::{SnapshotMeta, StepOutcome, WriteRequest},
    startup::SteppedNode,
    storage::RaftStorage,
};

/// A storage on an in-memory file system, with small files and a small entry window.
pub(super) struct StoreTest {
    pub(super) fs: MemFileSystem,
    pub(super) config: RaftConfig,
    pub(super) parts: SteppedNode,
    number: u64,
}

/// Returns an in-memory file system with a durable data directory, which the server creates in
/// production.
pub(super) fn new_fs() -> MemFileSystem {
    let fs = MemFileSystem::new();
    fs.create_dir_all(Path::new("/data")).expect("a directory");
    fs.sync_dir(Path::new("/")).expect("a disk that works");
    fs
}

/// Returns a configuration with small limits, so that a short history reaches all of them. It has
/// three voters, so that the node does not elect itself.
pub(super) fn small_config() -> RaftConfig {
    let mut config = RaftConfig::sole_voter(1, PathBuf::from("/data/raft/group-0"));
    config.bootstrap = Bootstrap::Voters(vec![1, 2, 3]);
    config.settings.segment_bytes = 64 << 10;
    config.settings.entries_memory_max = 8;
    config.settings.cold_cache_bytes = 8 << 10;
    config.settings.tail_entries = 20;
    config
}

pub(super) fn hard_state(term: u64, vote: u64, commit: u64) -> HardState {
    HardState { term, vote, commit, ..HardState::default() }
}

impl StoreTest {
    pub(super) fn new() -> StoreTest {
        StoreTest::open(new_fs(), small_config()).expect("an empty machine")
    }

    pub(super) fn open(fs: MemFileSystem, config: RaftConfig) -> Result<StoreTest, RaftError> {
        let parts = open_parts(Arc::new(fs.clone()), &config)?;
        Ok(StoreTest { fs, config, parts, number: 0 })
    }

    /// Wraps a node that the test opened itself.
    pub(super) fn over(fs: MemFileSystem, parts: SteppedNode) -> StoreTest {
        StoreTest { fs, config: small_config(), parts, number: 0 }
    }

    /// Kills the process and recovers from the same disk.
    pub(super) fn reopen(self) -> Result<StoreTest, RaftError> {
        let StoreTest { fs, config, parts, .. } = self;
        drop(parts);
        fs.kill();
        StoreTest::open(fs, config)
    }

    pub(super) fn store(&mut self) -> &mut RaftStorage {
        self.parts.node.raw.mut_store()
    }

    /// Persists entries as the node does for a Ready: readable immediately, and queued for the
    /// disk.
    pub(super) fn persist(&mut self, entries: &[Entry], hard_state: Option<HardState>) -> u64 {
        self.store().append(entries);
        if let Some(hard_state) = &hard_state {
            self.store().set_hard_state(hard_state.clone());
        }
        self.queue(entries.to_vec(), hard_state, None)
    }

    /// Installs a leader's snapshot, as the node does for a Ready.
    pub(super) fn install(&mut self, snapshot: &Snapshot, hard_state: HardState) -> u64 {
        self.store().install(snapshot);
        self.store().set_hard_state(hard_state.clone());
        self.queue(Vec::new(), Some(hard_state), Some(snapshot.clone()))
    }

    /// Writes a local snapshot and compacts the log through `point`, as the node does.
    pub(super) fn compact(&mut self, meta: &SnapshotMeta, point: u64, data: &[u8]) {
        let written = crate::snapshot_file::write(&self.parts.worker.files, meta, data);
        assert!(written.expect("a disk that works"), "a disk with space");
        self.compact_written(meta, point);
    }

    /// Like `compact`, for a snapshot whose file is already written.
    pub(super) fn compact_written(&mut self, meta: &SnapshotMeta, point: u64) {
        self.store().set_snapshot(meta.clone());
        let term = self.store().truncate_prefix(point);
        let request = WriteRequest::Compact { snapshot: meta.clone(), truncate: (point, term) };
        self.parts.node.channels.requests.try_send(request).expect("room in the queue");
    }

    /// Runs the log writer until all queued requests are written and synced.
    pub(super) fn sync(&mut self) -> Result<(), Fatal> {
        while self.parts.writer.step()? == StepOutcome::Worked {}
        Ok(())
    }

    /// Reads entries as an asynchronous raft-rs caller would, running the cold worker as needed.
    pub(super) fn read(
        &mut self,
        low: u64,
        high: u64,
        max: Option<u64>,
    ) -> raft::Result<Vec<Entry>> {
        for _ in 0..4 {
            let context = GetEntriesContext::empty(true);
            match self.store().entries(low, high, max, context) {
                Err(Error::Store(StorageError::LogTemporarilyUnavailable)) => self.run_cold_tasks(),
                answer => return answer,
            }
        }
        Err(Error::Store(StorageError::LogTemporarilyUnavailable))
    }

    /// Every entry of the log.
    pub(super) fn read_all(&mut self) -> Vec<Entry> {
        let (truncated, last) = self.store().bounds();
        let mut entries = Vec::new();
        while truncated + (entries.len() as u64) < last {
            let low = truncated + entries.len() as u64 + 1;
            entries.extend(self.read(low, last + 1, Some(4096)).expect("entries"));
        }
        entries
    }

    /// Runs the pending cold worker tasks, and passes their results to the storage.
    pub(super) fn run_cold_tasks(&mut self) {
        for task in self.store().take_tasks() {
            self.parts.worker.run_task(task).expect("a disk that works");
        }
        self.results();
    }

    /// Passes the cold worker's available results to the storage.
    pub(super) fn results(&mut self) {
        let answers: Vec<ColdResult> = self.parts.node.channels.results.try_iter().collect();
        for result in answers {
            self.store().on_cold_result(result);
        }
    }

    fn queue(
        &mut self,
        entries: Vec<Entry>,
        hard_state: Option<HardState>,
        snapshot: Option<Snapshot>,
    ) -> u64 {
        self.number += 1;
        let request = WriteRequest::Ready { number: self.number, entries, hard_state, snapshot };
        self.parts.node.channels.requests.try_send(request).expect("room in the queue");
        self.number
    }
}

pub(super) fn open_parts(
    fs: Arc<dyn FileSystem>,
    config: &RaftConfig,
) -> Result<SteppedNode, RaftError> {
    let (events, _) = bounded(1);
    let metrics = super::metrics();
    SteppedNode::open(config.clone(), fs, Box::new(NoTransport), events, metrics, Instant::now())
}

/// A snapshot as a leader would send it.
pub(super) fn snapshot(meta: &SnapshotMeta, data: &[u8]) -> Snapshot {
    let mut snapshot = Snapshot { data: data.to_vec().into(), ..Snapshot::default() };
    let metadata = snapshot.mut_metadata();
    (metadata.index, metadata.term) = (meta.index, meta.term);
    metadata.set_conf_state(meta.conf_state.clone());
    snapshot
}
