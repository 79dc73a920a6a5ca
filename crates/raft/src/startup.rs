//! Starts a Raft node: recovers its state from disk, wires up its parts, and spawns their threads.

use std::{
    fmt, io,
    path::Path,
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant},
};

use crossbeam::channel::{RecvTimeoutError, Sender, bounded};
use raft::{
    GetEntriesContext, RawNode, Storage as _,
    eraftpb::{Entry, Snapshot},
};
use tidelog_base::lock;
use tidelog_base::thread_priority;
use tidelog_journal::{
    chain::ChainWriter,
    env::FileSystem,
    error::{Fatal, die},
};
use tracing::debug;

use crate::{
    Transport,
    background_disk_reads::{ColdWorker, RESULTS_MAX, TASKS_MAX, read_ahead_bytes},
    config::RaftConfig,
    error::RaftError,
    handle::{RaftEvent, RaftHandle, RaftStatus, SharedWithHandles},
    log::{
        LogFiles, LogWriter, RecoveredLog, Replay, SnapshotMeta, StepOutcome, WriterChannels,
        entry_bytes_max, recover,
    },
    metrics::RaftMetrics,
    node::{Node, NodeChannels},
    slog_bridge, snapshot_file,
    storage::{RaftStorage, RecoveredState},
};

/// The capacity of the log writer's request queue.
const REQUESTS_MAX: usize = 1024;
/// How long the log writer waits for another request before it writes a sync marker.
const SYNC_MARKER_DELAY: Duration = Duration::from_millis(5);
/// How long the log writer backs off when the disk is full.
const FULL_DISK_BACKOFF: Duration = Duration::from_millis(100);

/// The entry point for starting a Raft node with its own threads.
#[derive(Debug)]
pub struct RaftNode;

impl RaftNode {
    /// Recovers the state in `config.dir` and starts the threads. The recovered state is delivered
    /// first: [`RaftEvent::Restore`] if there is a snapshot, then [`RaftEvent::Committed`] for the
    /// later entries known to be committed. A sole voter becomes leader within milliseconds.
    ///
    /// `events` must be bounded, and the application must keep draining it.
    ///
    /// # Errors
    /// [`RaftError::Damaged`] if the files are corrupt in a way that no crash explains.
    pub fn start(
        config: RaftConfig,
        fs: Arc<dyn FileSystem>,
        transport: Box<dyn Transport>,
        events: Sender<RaftEvent>,
        metrics: RaftMetrics,
    ) -> Result<RaftHandle, RaftError> {
        let high_priority = config.high_priority;
        let parts = SteppedNode::open(config, fs, transport, events, metrics, Instant::now())?;
        let SteppedNode { node, writer, worker, handle, lock: directory } = parts;
        let threads = vec![
            spawn("raft", high_priority, move || node.run())?,
            spawn("raft-log", high_priority, move || {
                run_writer(writer);
                drop(directory);
            })?,
            spawn("raft-cold", false, move || run_worker(&worker))?,
        ];
        lock(&handle.shared.threads).extend(threads);
        Ok(handle)
    }
}

/// A node without threads: a simulator steps its three parts itself, in any order it likes.
pub struct SteppedNode {
    pub(crate) node: Node,
    pub(crate) writer: LogWriter,
    pub(crate) worker: ColdWorker,
    pub(crate) handle: RaftHandle,
    /// Keeps other processes out of the directory.
    pub(crate) lock: Box<dyn Send + Sync>,
}

impl SteppedNode {
    /// Recovers as [`RaftNode::start`] does, and starts no thread. `now` is the simulator's time.
    ///
    /// # Errors
    /// As [`RaftNode::start`].
    pub fn open(
        config: RaftConfig,
        fs: Arc<dyn FileSystem>,
        transport: Box<dyn Transport>,
        events: Sender<RaftEvent>,
        metrics: RaftMetrics,
        now: Instant,
    ) -> Result<SteppedNode, RaftError> {
        validate(&config)?;
        let OnDisk { lock, files, chain, next_sequence, found: recovered, restored } =
            OnDisk::open(&config, fs)?;
        let limits = (config.settings.entries_memory_bytes, entry_bytes_max(&config));
        let status = RaftStatus { raft_id: config.raft_id, ..RaftStatus::default() };
        let (shared, inbox) = SharedWithHandles::new(limits, status);
        let handle = RaftHandle { shared: Arc::clone(&shared) };
        let (requests, requests_in) = bounded(REQUESTS_MAX);
        let (tasks, tasks_in) = bounded(TASKS_MAX);
        let (results, results_in) = bounded(RESULTS_MAX);
        let channels = WriterChannels {
            requests: requests_in,
            tasks: tasks.clone(),
            shared: Arc::clone(&shared),
        };
        let (state, counts) = (recovered.log_state(), metrics.clone());
        let writer =
            LogWriter::begin(files.clone(), chain, state, next_sequence, channels, counts)?;
        let worker = ColdWorker {
            files: files.clone(),
            tasks: tasks_in,
            results,
            shared: Arc::clone(&shared),
            metrics: metrics.clone(),
            read_ahead_bytes: read_ahead_bytes(config.settings.cold_cache_bytes),
        };
        let channels = NodeChannels {
            events,
            requests,
            tasks,
            results: results_in,
            table: Arc::clone(&files.table),
        };
        let options = config.options(recovered.snapshot.index);
        let store = RaftStorage::new(recovered, files, metrics.clone());
        let raw = RawNode::new(&options, store, &slog_bridge::bridge())
            .map_err(|error| RaftError::Config(error.to_string()))?;
        let mut node = Node::new(config, raw, transport, (inbox, shared), channels, metrics, now);
        restored.into_iter().for_each(|snapshot| node.restore(snapshot));
        Ok(SteppedNode { node, writer, worker, handle, lock })
    }
}

impl SteppedNode {
    /// Returns the handle to the node.
    #[must_use]
    pub fn handle(&self) -> &RaftHandle {
        &self.handle
    }

    /// Runs one step of the Raft thread. Returns `true` if it has more to do.
    pub fn step_raft(&mut self, now: Instant) -> bool {
        self.node.step(now)
    }

    /// Reads the entries of [low, high) within `bytes_max`, as Raft does for a follower.
    ///
    /// # Errors
    /// `LogTemporarilyUnavailable` if they must be read from disk: step the cold worker and the
    /// Raft thread, then retry. `CompactedSegment` below the first index.
    pub fn entries(&self, low: u64, high: u64, bytes_max: u64) -> raft::Result<Vec<Entry>> {
        self.node.raw.store().entries(low, high, bytes_max, GetEntriesContext::empty(true))
    }

    /// Returns the deadline for the Raft thread's next step.
    #[must_use]
    pub fn next_tick(&self) -> Instant {
        self.node.next_tick()
    }

    /// Returns whether the log writer has queued requests.
    #[must_use]
    pub fn has_writes(&self) -> bool {
        self.writer.has_requests()
    }

    /// Runs one step of the log writer.
    ///
    /// # Errors
    /// On an error that would end a real process. The node must not be stepped again.
    pub fn step_log(&mut self) -> Result<StepOutcome, Fatal> {
        self.writer.step()
    }

    /// Runs one step of the cold worker. Returns `false` if it had nothing to do.
    ///
    /// # Errors
    /// As [`SteppedNode::step_log`].
    pub fn step_cold(&mut self) -> Result<bool, Fatal> {
        self.worker.step()
    }
}

impl fmt::Debug for SteppedNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SteppedNode").field("status", &self.handle.status()).finish_non_exhaustive()
    }
}

fn validate(config: &RaftConfig) -> Result<(), RaftError> {
    if config.raft_id == 0 {
        return Err(RaftError::Config("the Raft id must not be 0".to_owned()));
    }
    Ok(())
}

/// The state that startup recovers from disk.
struct OnDisk {
    /// Keeps other processes out of the directory.
    lock: Box<dyn Send + Sync>,
    files: LogFiles,
    chain: ChainWriter,
    next_sequence: u64,
    found: RecoveredState,
    /// The snapshot after which the log begins, if there is one.
    restored: Option<Snapshot>,
}

impl OnDisk {
    /// Recovers the log and its snapshot.
    fn open(config: &RaftConfig, fs: Arc<dyn FileSystem>) -> Result<OnDisk, RaftError> {
        let (log_dir, snapshots_dir) = (config.dir.join("log"), config.dir.join("snapshots"));
        create_dirs(&*fs, &config.dir, &[&log_dir, &snapshots_dir])?;
        let lock = fs.lock(&config.dir).map_err(|error| {
            RaftError::io(
                "another process may be using the Raft log: cannot lock",
                &config.dir,
                error,
            )
        })?;
        let recovered = recover(&fs, &log_dir, config)?;
        let RecoveredLog { replay, pool, chain, next_sequence, is_fresh, .. } = recovered;
        let Replay { hard_state, snapshot, terms, cache: memory, table, .. } = replay;
        let table = Arc::new(Mutex::new(table));
        let files = LogFiles { group: config.group, fs, snapshots_dir, pool, table };
        let (snapshot, restored) = newest_snapshot(&files, config, snapshot, is_fresh)?;
        let cold_bytes_max = config.settings.cold_cache_bytes;
        let found = RecoveredState { hard_state, snapshot, terms, memory, cold_bytes_max };
        let state = found.log_state();
        debug!(
            group = config.group,
            truncated = state.truncated.0,
            last_index = state.last.0,
            snapshot_index = state.snapshot.index,
            "recovered the Raft log"
        );
        Ok(OnDisk { lock, files, chain, next_sequence, found, restored })
    }
}

/// Creates any missing directories, and syncs them and their parents.
fn create_dirs(fs: &dyn FileSystem, dir: &Path, inside: &[&Path]) -> Result<(), RaftError> {
    let failed = |doing, path: &Path| {
        let path = path.to_owned();
        move |source: io::Error| RaftError::Io { doing, path, source }
    };
    for inner in inside {
        fs.create_dir_all(inner).map_err(failed("cannot create", inner))?;
    }
    for above in dir.ancestors().take(3).filter(|path| !path.as_os_str().is_empty()) {
        fs.sync_dir(above).map_err(failed("cannot sync", above))?;
    }
    Ok(())
}

/// Loads the snapshot that the log refers to, and deletes all others. A new log gets the empty
/// snapshot with the initial members.
fn newest_snapshot(
    files: &LogFiles,
    config: &RaftConfig,
    named: Option<SnapshotMeta>,
    is_fresh: bool,
) -> Result<(SnapshotMeta, Option<Snapshot>), RaftError> {
    let dir = &files.snapshots_dir;
    let any =
        snapshot_file::any(files).map_err(|error| RaftError::io("cannot list", dir, error))?;
    if is_fresh && any {
        return Err(RaftError::damaged(dir, 0, "the directory has snapshots, but no log files"));
    }
    let meta = named.unwrap_or_else(|| {
        let conf_state = config.bootstrap.members(config.raft_id);
        SnapshotMeta { index: 0, term: 0, conf_state }
    });
    let restored = match meta.index {
        0 => None,
        _ => Some(snapshot_file::read(files, &meta)?),
    };
    snapshot_file::remove_strays(files, meta.index)
        .map_err(|error| RaftError::io("cannot remove leftover snapshot files in", dir, error))?;
    Ok((meta, restored))
}

fn spawn(
    name: &'static str,
    high_priority: bool,
    body: impl FnOnce() + Send + 'static,
) -> Result<(&'static str, thread::JoinHandle<()>), RaftError> {
    let body = move || {
        if !high_priority || !thread_priority::raise_priority() {
            thread_priority::shorten_slice();
        }
        body();
    };
    let spawned = thread::Builder::new().name(name.to_owned()).spawn(body);
    Ok((name, spawned.map_err(|error| RaftError::Thread(name, error))?))
}

/// Runs the log writer until the Raft thread exits. A failed step ends the process.
fn run_writer(mut writer: LogWriter) {
    loop {
        let timeout = match writer.step() {
            Ok(StepOutcome::Worked) => SYNC_MARKER_DELAY,
            Ok(StepOutcome::Blocked) => FULL_DISK_BACKOFF,
            Ok(StepOutcome::Idle) => Duration::MAX,
            Err(fatal) => die(&fatal),
        };
        match writer.wait(timeout) {
            Ok(()) | Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break,
        }
    }
    if let Err(fatal) = writer.finish() {
        die(&fatal);
    }
}

fn run_worker(worker: &ColdWorker) {
    while let Ok(task) = worker.tasks.recv() {
        if let Err(fatal) = worker.run_task(task) {
            die(&fatal);
        }
    }
}
