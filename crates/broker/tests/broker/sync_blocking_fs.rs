//! A file system that holds back the WAL's syncs until a test releases them.

use std::{
    io::{self, IoSlice},
    path::{Path, PathBuf},
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    thread,
    time::Duration,
};

use tidelog_journal::env::{Caching, File, FileSystem, OpenMode};

/// How long the WAL may take to write appended records.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The name of the thread that writes and syncs the WAL.
const WRITER: &str = "wal-writer";
/// The name of the thread that writes and syncs the checkpoint.
const SPILL: &str = "wal-spill";
/// The size of a frame header. A write with only zeros after it is a sync marker without records.
const FRAME_HEADER_BYTES: usize = 96;

/// A wrapper around a file system that can hold back the WAL's syncs. Clones share their state.
#[derive(Debug, Clone)]
pub struct HeldSyncs {
    inner: Arc<dyn FileSystem>,
    gate: Arc<Gate>,
}

#[derive(Debug, Default)]
struct Gate {
    state: Mutex<GateState>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct GateState {
    is_closed: bool,
    holds_checkpoints: bool,
    /// Whether frames without a batch don't count as records.
    holds_only_batches: bool,
    /// Whether one sync may pass although the gate is closed.
    lets_one_pass: bool,
    /// Whether records were written since the last sync.
    has_records: bool,
    /// Whether the WAL is blocked in a sync of records.
    is_reached: bool,
    /// Whether syncs fail.
    is_broken: bool,
}

impl HeldSyncs {
    /// Creates a wrapper that holds nothing back yet.
    pub fn new(inner: Arc<dyn FileSystem>) -> HeldSyncs {
        HeldSyncs { inner, gate: Arc::default() }
    }

    /// Holds back all further syncs of records.
    pub fn hold(&self) {
        self.gate.state().is_closed = true;
    }

    /// Holds back only the syncs of batches. The writer may sync a frame without one at any time
    /// after an acknowledgement.
    pub fn hold_batches(&self) {
        let mut state = self.gate.state();
        (state.is_closed, state.holds_only_batches, state.has_records) = (true, true, false);
    }

    /// Holds back the syncs of checkpoints, which make log start offsets durable.
    pub fn hold_checkpoints(&self) {
        self.gate.state().holds_checkpoints = true;
    }

    /// Waits until records are written and their sync is blocked.
    pub fn until_held(&self) {
        let is_not_reached = |state: &mut GateState| !state.is_reached;
        let state = self.gate.state();
        let waited = self.gate.changed.wait_timeout_while(state, TIMEOUT, is_not_reached);
        let (_state, waited) = waited.unwrap_or_else(PoisonError::into_inner);
        assert!(!waited.timed_out(), "nothing was written in {TIMEOUT:?}");
    }

    /// Releases the blocked sync, and holds back the next one.
    pub fn release_one(&self) {
        let mut state = self.gate.state();
        assert!(state.is_reached, "no sync waits");
        (state.lets_one_pass, state.is_reached) = (true, false);
        drop(state);
        self.gate.changed.notify_all();
    }

    /// Releases the blocked sync and all later ones.
    pub fn release(&self) {
        let mut state = self.gate.state();
        (state.is_closed, state.holds_checkpoints) = (false, false);
        drop(state);
        self.gate.changed.notify_all();
    }

    /// Fails the blocked sync and all later ones.
    pub fn fail(&self) {
        self.gate.state().is_broken = true;
        self.release();
    }
}

impl Gate {
    fn state(&self) -> MutexGuard<'_, GateState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn on_write(&self, buffers: &[IoSlice<'_>]) {
        let bytes = Vec::from_iter(buffers.iter().flat_map(|buffer| buffer.iter().copied()));
        let mut state = self.state();
        state.has_records |= match state.holds_only_batches {
            true => bytes.windows(17).any(is_batch_start),
            false => bytes.iter().skip(FRAME_HEADER_BYTES).any(|byte| *byte != 0),
        };
    }

    /// Blocks until the sync may proceed.
    fn pass(&self) -> io::Result<()> {
        let mut state = self.state();
        if state.is_closed && state.has_records {
            state.is_reached = true;
            self.changed.notify_all();
            let is_held = |state: &mut GateState| state.is_closed && !state.lets_one_pass;
            let released = self.changed.wait_while(state, is_held);
            state = released.unwrap_or_else(PoisonError::into_inner);
            state.lets_one_pass = false;
        }
        (state.is_reached, state.has_records) = (false, false);
        match state.is_broken {
            true => Err(io::Error::other("the disk does not sync")),
            false => Ok(()),
        }
    }
}

impl FileSystem for HeldSyncs {
    fn open(&self, path: &Path, open: OpenMode, caching: Caching) -> io::Result<Arc<dyn File>> {
        let file = self.inner.open(path, open, caching)?;
        Ok(Arc::new(HeldFile { file, gate: Arc::clone(&self.gate) }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.inner.rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.inner.remove_file(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.inner.remove_dir(path)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.inner.create_dir_all(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        self.inner.list(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.inner.sync_dir(path)
    }

    fn run_jobs(&self, count: usize, in_flight_max: usize, job: &(dyn Fn(usize) + Sync)) {
        self.inner.run_jobs(count, in_flight_max, job);
    }

    fn can_sync_all(&self, path: &Path) -> bool {
        self.inner.can_sync_all(path)
    }

    fn sync_all(&self, path: &Path) -> io::Result<()> {
        self.inner.sync_all(path)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.inner.exists(path)
    }

    fn modified_ms(&self, path: &Path) -> io::Result<i64> {
        self.inner.modified_ms(path)
    }

    fn set_modified_ms(&self, path: &Path, modified_ms: i64) -> io::Result<()> {
        self.inner.set_modified_ms(path, modified_ms)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        self.inner.lock(path)
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        self.inner.free_bytes(path)
    }

    fn total_bytes(&self, path: &Path) -> io::Result<u64> {
        self.inner.total_bytes(path)
    }

    fn random(&self) -> io::Result<u64> {
        self.inner.random()
    }
}

#[derive(Debug)]
struct HeldFile {
    file: Arc<dyn File>,
    gate: Arc<Gate>,
}

impl File for HeldFile {
    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        self.file.read_at(buffer, position)
    }

    fn write_at(&self, buffers: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
        let written = self.file.write_at(buffers, position)?;
        if is_writer() {
            self.gate.on_write(buffers);
        }
        Ok(written)
    }

    fn sync(&self) -> io::Result<()> {
        if is_writer() {
            self.gate.pass()?;
        } else if thread::current().name() == Some(SPILL) {
            drop(self.gate.changed.wait_while(self.gate.state(), |state| state.holds_checkpoints));
        }
        self.file.sync()
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        self.file.allocate(bytes)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.file.set_len(bytes)
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn drop_cache(&self) -> io::Result<()> {
        self.file.drop_cache()
    }
}

fn is_writer() -> bool {
    thread::current().name() == Some(WRITER)
}

/// Returns whether the bytes are a small base offset, a length, a small leader epoch and magic 2.
fn is_batch_start(bytes: &[u8]) -> bool {
    matches!(bytes, [0, 0, 0, 0, 0, _, _, _, 0, a, b, c, 0, 0, 0, _, 2] if a | b | c != 0)
}
