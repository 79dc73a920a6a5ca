//! The Raft log writer, which does group commit: it writes all queued requests, syncs once, and
//! notifies the Raft thread.

use std::{
    collections::VecDeque,
    io::IoSlice,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use crossbeam::channel::{Receiver, RecvTimeoutError, Sender};
use raft::eraftpb::{Entry, HardState, Snapshot};
use tidelog_base::lock;
use tidelog_journal::{
    chain::{BLOCK_BYTES, ChainWriter, block_align, header_to_copy},
    error::{DiskError, Fatal},
    recovery::{FRAME_ALIGN, Frame as _},
};
use tracing::{error, info};

use super::{
    LogFiles,
    record::{Record, RecordHeader, RecordStamp, append_bytes, entry_payload_bytes},
    replay::SnapshotMeta,
};
use crate::{
    background_disk_reads::ColdTask, handle::SharedWithHandles, metrics::RaftMetrics, snapshot_file,
};

/// The maximum size of the entries that one sync covers. One request may exceed it.
const GROUP_BYTES_MAX: u64 = 4 << 20;

/// The maximum size of the state records at the start of a file.
const STATE_BYTES_MAX: u64 = 8 << 10;

/// The write buffer capacity that is retained between write groups.
const BUFFER_BYTES_KEPT: usize = 1 << 20;

/// The outcome of one step of the log writer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StepOutcome {
    /// The writer made progress, and there may be more work.
    Worked,
    /// There was nothing to do.
    Idle,
    /// The disk is full: nothing is lost, try again later.
    Blocked,
}

/// A write that the Raft thread submits to the log writer. Requests are written in order.
#[derive(Debug)]
pub(crate) enum WriteRequest {
    /// Persist the contents of one Ready.
    Ready {
        /// The Ready's number.
        number: u64,
        /// Entries to append.
        entries: Vec<Entry>,
        /// The term, vote and commit index, if they changed.
        hard_state: Option<HardState>,
        /// A snapshot that replaces the log.
        snapshot: Option<Snapshot>,
    },
    /// Record a durable snapshot file in the log, and truncate the log's prefix.
    Compact {
        /// The metadata of the snapshot.
        snapshot: SnapshotMeta,
        /// The index to truncate at and its term.
        truncate: (u64, u64),
    },
}

/// The state that is repeated at the start of every file, so that older files can be deleted.
#[derive(Debug, Clone)]
pub(crate) struct LogState {
    pub(crate) hard_state: HardState,
    pub(crate) snapshot: SnapshotMeta,
    pub(crate) truncated: (u64, u64),
    pub(crate) last: (u64, u64),
}

/// The state of the thread that writes and syncs the Raft log.
#[derive(Debug)]
pub(crate) struct LogWriter {
    files: LogFiles,
    chain: ChainWriter,
    links: WriterChannels,
    metrics: RaftMetrics,
    /// The log's state according to the records written so far.
    state: LogState,
    /// The latest term, vote and commit index from the Raft thread.
    hard_state: HardState,
    next_sequence: u64,
    durable_through: u64,
    /// Whether the commit index is newer than the last one queued for the disk.
    has_unwritten_commit: bool,
    /// Whether a later record on disk proves that the last write group was synced.
    is_sync_marked: bool,
    /// The index of a leader's snapshot whose marker will replace the log once it is written.
    installing: Option<u64>,
    received: VecDeque<WriteRequest>,
    unwritten: VecDeque<Record>,
    outcome: GroupOutcome,
    buffer: Vec<u8>,
    /// The headers of the records in the buffer.
    headers: Vec<u8>,
    index_updates: Vec<IndexUpdate>,
}

/// The writer's ends of the channels to the node's other threads.
#[derive(Debug)]
pub(crate) struct WriterChannels {
    pub(crate) requests: Receiver<WriteRequest>,
    pub(crate) tasks: Sender<ColdTask>,
    pub(crate) shared: Arc<SharedWithHandles>,
}

/// The follow-up actions that are due once the current write group is durable.
#[derive(Debug, Default)]
struct GroupOutcome {
    number: u64,
    needs_sync: bool,
    compacted: bool,
}

/// An update to the position index, which is applied once the buffer is written.
#[derive(Debug, Clone, Copy)]
enum IndexUpdate {
    /// An append record, at byte `at` of the buffer.
    Append { first: u64, count: u64, at: u64, length: u64 },
    /// A snapshot replaced the log.
    Reset { index: u64 },
}

impl LogWriter {
    /// Creates the writer for a recovered log, and durably writes the state records at the start of
    /// its fresh file.
    ///
    /// # Errors
    /// If a file system operation fails.
    pub(crate) fn begin(
        files: LogFiles,
        chain: ChainWriter,
        state: LogState,
        next_sequence: u64,
        links: WriterChannels,
        metrics: RaftMetrics,
    ) -> Result<LogWriter, DiskError> {
        let mut writer = LogWriter {
            files,
            chain,
            links,
            metrics,
            hard_state: state.hard_state.clone(),
            state,
            next_sequence,
            durable_through: next_sequence - 1,
            has_unwritten_commit: false,
            is_sync_marked: false,
            installing: None,
            received: VecDeque::new(),
            unwritten: VecDeque::new(),
            outcome: GroupOutcome::default(),
            buffer: Vec::new(),
            headers: Vec::new(),
            index_updates: Vec::new(),
        };
        writer.begin_file();
        if !writer.write_buffer()? {
            let files = writer.files.pool.live_files();
            let path = files.last().map(|file| file.path.clone()).unwrap_or_default();
            return Err(DiskError::DiskFull { path });
        }
        writer.sync()?;
        Ok(writer)
    }

    /// Writes and syncs all queued requests. If there are none, writes a sync marker for the last
    /// write group.
    ///
    /// # Errors
    /// Any error must end the process, because acknowledged state may not be on disk.
    pub(crate) fn step(&mut self) -> Result<StepOutcome, Fatal> {
        if !self.write_buffer()? || self.unwritten.is_empty() && !self.drain_requests()? {
            return Ok(StepOutcome::Blocked);
        }
        let is_idle = self.outcome.number == 0 && !self.outcome.needs_sync;
        if self.unwritten.is_empty() && is_idle {
            return self.write_sync_marker();
        }
        if !self.write()? {
            return Ok(StepOutcome::Blocked);
        }
        if self.outcome.needs_sync {
            self.sync()?;
        }
        self.publish()?;
        Ok(StepOutcome::Worked)
    }

    /// Whether a request waits to be written.
    pub(crate) fn has_requests(&self) -> bool {
        !self.received.is_empty() || !self.links.requests.is_empty()
    }

    /// Writes and syncs the remaining requests and a sync marker, so that the next startup finds a
    /// clean end.
    ///
    /// # Errors
    /// As [`LogWriter::step`].
    pub(crate) fn finish(&mut self) -> Result<(), Fatal> {
        while self.step()? == StepOutcome::Worked {}
        self.chain.sync()
    }

    /// Waits up to `timeout` for a request.
    ///
    /// # Errors
    /// On timeout, or if the Raft thread has exited.
    pub(crate) fn wait(&mut self, timeout: Duration) -> Result<(), RecvTimeoutError> {
        let request = match timeout {
            Duration::MAX => {
                self.links.requests.recv().map_err(|_| RecvTimeoutError::Disconnected)?
            }
            _ => self.links.requests.recv_timeout(timeout)?,
        };
        self.received.push_back(request);
        Ok(())
    }

    /// Converts queued requests into records. Returns `false` if the disk is too full for a
    /// snapshot file.
    fn drain_requests(&mut self) -> Result<bool, Fatal> {
        let mut bytes = 0;
        while bytes < GROUP_BYTES_MAX {
            let Some(request) =
                self.received.pop_front().or_else(|| self.links.requests.try_recv().ok())
            else {
                break;
            };
            if let WriteRequest::Ready { snapshot: Some(snapshot), .. } = &request
                && !self.write_snapshot_file(snapshot)?
            {
                self.received.push_front(request);
                return Ok(!self.unwritten.is_empty());
            }
            bytes += self.queue_records(request);
        }
        Ok(true)
    }

    /// Writes a leader's snapshot to its file, which must be durable before the marker that refers
    /// to it.
    fn write_snapshot_file(&self, snapshot: &Snapshot) -> Result<bool, Fatal> {
        let meta = SnapshotMeta::of(snapshot);
        snapshot_file::write(&self.files, &meta, &snapshot.data)
    }

    /// Queues the records of a request, ordered so that a torn tail after any of them leaves a
    /// valid log. Returns the size of the request's entries.
    fn queue_records(&mut self, request: WriteRequest) -> u64 {
        match request {
            WriteRequest::Ready { number, entries, hard_state, snapshot } => {
                self.outcome.number = self.outcome.number.max(number);
                if let Some(snapshot) = snapshot {
                    self.installing = Some(snapshot.get_metadata().index);
                    self.unwritten.push_back(marker(SnapshotMeta::of(&snapshot)));
                }
                let changes_term_or_vote =
                    hard_state.is_some_and(|state| self.update_hard_state(state));
                if changes_term_or_vote && entries.is_empty() {
                    self.write_hard_state();
                }
                let bytes = entries.iter().map(entry_payload_bytes).sum::<usize>() as u64;
                self.append(entries);
                bytes
            }
            WriteRequest::Compact { snapshot, truncate: (index, term) } => {
                self.outcome.compacted = true;
                self.unwritten.push_back(marker(snapshot));
                self.unwritten.push_back(Record::TruncatePrefix { index, term });
                0
            }
        }
    }

    /// Stores a new hard state, and returns `true` if its term or vote changed, which must be
    /// written now. A commit index alone may safely be lost, so it waits for the next entries or an
    /// idle period.
    fn update_hard_state(&mut self, hard_state: HardState) -> bool {
        let current = &self.hard_state;
        let changes_term_or_vote =
            (hard_state.term, hard_state.vote) != (current.term, current.vote);
        self.hard_state = hard_state;
        (self.is_sync_marked, self.has_unwritten_commit) = (false, true);
        changes_term_or_vote
    }

    fn write_hard_state(&mut self) {
        self.has_unwritten_commit = false;
        self.unwritten.push_back(Record::HardState(self.hard_state.clone()));
    }

    /// Queues entries, and places the commit index record correctly among them.
    ///
    /// The commit index is written before any entry that was appended after it was known. Such
    /// entries may have been committed by members that a committed configuration change added. A
    /// restarted node that had lost the change's commit could elect a leader without them.
    ///
    /// The commit index must not cover the new entries before the first of them is on disk. Until
    /// then the log may hold a former leader's entries at those indexes, which a restart would
    /// treat as committed.
    fn append(&mut self, mut entries: Vec<Entry>) {
        let Some(first) = entries.first() else { return };
        let below = first.index - 1;
        if self.has_unwritten_commit && self.hard_state.commit > below {
            let hard_state = HardState { commit: below, ..self.hard_state.clone() };
            let rest = entries.split_off(1);
            self.unwritten.extend([Record::HardState(hard_state), Record::Append(entries)]);
            entries = rest;
        }
        if self.has_unwritten_commit && !entries.is_empty() {
            self.write_hard_state();
        }
        let records = split(entries, lock(&self.files.table).record_bytes_max());
        self.unwritten.extend(records.into_iter().map(Record::Append));
    }

    /// Writes all queued records. Returns `false` if no next file is ready and the disk is full.
    fn write(&mut self) -> Result<bool, Fatal> {
        while let Some(record) = self.unwritten.front() {
            let bytes = record_bytes_max(record);
            let needed = block_align(self.buffer.len() as u64 + bytes);
            let is_full = needed > self.chain.remaining_bytes();
            if is_full && !(self.write_buffer()? && self.roll(bytes + STATE_BYTES_MAX)?) {
                return Ok(false);
            }
            if let Some(record) = self.unwritten.pop_front() {
                self.encode(record);
            }
        }
        self.write_buffer()
    }

    fn encode(&mut self, record: Record) {
        let at = self.buffer.len() as u64;
        let stamp = RecordStamp {
            group: self.files.group,
            file_epoch: self.chain.epoch(),
            sequence: self.next_sequence,
            durable_through: self.durable_through,
        };
        record.encode(stamp, &mut self.buffer);
        let header = &self.buffer[at as usize..][..RecordHeader::HEADER_BYTES];
        self.headers.extend_from_slice(header_to_copy(header));
        self.next_sequence += 1;
        self.outcome.needs_sync = true;
        self.is_sync_marked = false;
        let length = self.buffer.len() as u64 - at;
        match record {
            Record::Append(entries) => {
                let (first, last) = (&entries[0], &entries[entries.len() - 1]);
                self.state.last = (last.index, last.term);
                let count = entries.len() as u64;
                self.index_updates.push(IndexUpdate::Append {
                    first: first.index,
                    count,
                    at,
                    length,
                });
            }
            Record::SnapshotMarker { index, term, conf_state } => {
                if self.installing == Some(index) {
                    self.installing = None;
                    self.state.last = (index, term);
                    self.state.truncated = (index, term);
                    self.index_updates.push(IndexUpdate::Reset { index });
                    self.metrics.snapshots_installed.inc();
                }
                self.state.snapshot = SnapshotMeta { index, term, conf_state };
            }
            Record::TruncatePrefix { index, term } => self.state.truncated = (index, term),
            Record::HardState(hard_state) => self.state.hard_state = hard_state,
            Record::LogEnd { .. } => {}
        }
    }

    /// Writes the buffer to the file as one write group. Returns `false` if a copy-on-write file
    /// system has no space for it. The same bytes must then be written again, because a part may
    /// already be on disk.
    fn write_buffer(&mut self) -> Result<bool, Fatal> {
        if self.buffer.is_empty() {
            return Ok(true);
        }
        assert!(
            self.buffer.len().is_multiple_of(FRAME_ALIGN),
            "the Raft write buffer ends in a partial record, at byte {}",
            self.buffer.len()
        );
        let bytes = self.buffer.len() as u64;
        let start = match self.chain.append(vec![IoSlice::new(&self.buffer)], bytes, &self.headers)
        {
            Err(DiskError::Fatal(fatal)) => return Err(fatal),
            Err(_) => return Ok(false),
            Ok(start) => start,
        };
        let mut table = lock(&self.files.table);
        for update in self.index_updates.drain(..) {
            match update {
                IndexUpdate::Append { first, count, at, length } => {
                    table.record_append(first, count, start + at, length);
                }
                IndexUpdate::Reset { index } => table.reset(index),
            }
        }
        drop(table);
        self.metrics.log_write_bytes.inc_by(bytes);
        self.buffer.clear();
        self.headers.clear();
        Ok(true)
    }

    /// Rolls to the next file. Returns `false` if none is ready and the disk is full.
    fn roll(&mut self, bytes_min: u64) -> Result<bool, Fatal> {
        // Sync first: the next file's header implies that all earlier records are durable.
        self.sync()?;
        loop {
            let rolled = match self.chain.roll(self.next_sequence, bytes_min) {
                Ok(false) => self.fill_file(bytes_min).map(|()| false),
                rolled => rolled,
            };
            match rolled {
                Ok(true) => break,
                Ok(false) => {}
                Err(DiskError::Fatal(fatal)) => return Err(fatal),
                Err(_) => return Ok(false),
            }
        }
        self.begin_file();
        Ok(true)
    }

    /// Prepares the next file. On a full disk, creates a small one that fits in the disk reserve.
    fn fill_file(&self, bytes_min: u64) -> Result<(), DiskError> {
        match self.files.pool.fill_one() {
            Err(DiskError::DiskFull { .. }) => self.files.pool.fill_small(bytes_min),
            filled => filled.map(drop),
        }
    }

    /// Writes the state records at the start of a fresh file. After that, earlier files are needed
    /// only for their entries.
    fn begin_file(&mut self) {
        let files = self.files.pool.live_files();
        let Some(newest) = files.last() else {
            unreachable!("the Raft log has no active file after a roll")
        };
        let header = newest.header;
        lock(&self.files.table).begin_file(header.number, header.epoch, BLOCK_BYTES, newest.bytes);
        self.metrics.log_files.set(files.len() as i64);
        let state = self.state.clone();
        self.encode(Record::LogEnd { index: state.last.0, term: state.last.1 });
        self.encode(marker(state.snapshot));
        let (index, term) = state.truncated;
        self.encode(Record::TruncatePrefix { index, term });
        self.encode(Record::HardState(state.hard_state));
    }

    fn sync(&mut self) -> Result<(), Fatal> {
        assert!(
            self.buffer.is_empty(),
            "the Raft log is being synced with {} bytes still unwritten",
            self.buffer.len()
        );
        let begun = Instant::now();
        self.chain.sync()?;
        self.metrics.log_sync_seconds.observe(begun.elapsed().as_secs_f64());
        self.durable_through = self.next_sequence - 1;
        Ok(())
    }

    fn publish(&mut self) -> Result<(), Fatal> {
        let outcome = std::mem::take(&mut self.outcome);
        self.buffer.shrink_to(BUFFER_BYTES_KEPT);
        if outcome.number > 0 {
            self.links.shared.persisted.fetch_max(outcome.number, Ordering::AcqRel);
            self.links.shared.wake();
        }
        if outcome.compacted {
            self.delete_old()?;
        }
        if self.chain.remaining_bytes() < self.chain.group_bytes_max() / 2
            && self.files.pool.wants_file()
        {
            // If the queue is full, the next roll fills the file itself, which only costs time.
            let _ = self.links.tasks.try_send(ColdTask::FillFile);
        }
        Ok(())
    }

    /// Frees the log files and snapshots that the compaction just synced has made obsolete.
    fn delete_old(&mut self) -> Result<(), Fatal> {
        let mut table = lock(&self.files.table);
        let below = table.files_below(self.state.truncated.0);
        below.into_iter().for_each(|number| table.remove_oldest(number));
        let oldest = table.oldest_file();
        drop(table);
        let live = self.files.pool.live_files();
        let oldest = live.iter().find(|file| Some(file.header.number) >= oldest);
        if let Some(file) = oldest
            && let Err(error) = self.files.pool.recycle_below(file.header.first_sequence)
        {
            error!(
                %error,
                "cannot delete an old file of the Raft log; it stays until the next start"
            );
        }
        let index = self.state.snapshot.index;
        if let Err(error) = snapshot_file::remove_older(&self.files, index) {
            error!(%error, "cannot delete an old snapshot file; it stays until the next snapshot");
        }
        let (truncated, _) = self.state.truncated;
        info!(snapshot_index = index, truncated, "compacted the Raft log");
        self.metrics.log_files.set(self.files.pool.live_files().len() as i64);
        Ok(())
    }

    /// Writes a sync marker: one more record after the last write group, so that recovery does not
    /// mistake corruption in that group for a torn tail. The marker needs no sync, because losing
    /// it loses no data.
    fn write_sync_marker(&mut self) -> Result<StepOutcome, Fatal> {
        if self.is_sync_marked {
            return Ok(StepOutcome::Idle);
        }
        self.write_hard_state();
        if !self.write()? {
            return Ok(StepOutcome::Blocked);
        }
        self.outcome = GroupOutcome::default();
        self.is_sync_marked = true;
        Ok(StepOutcome::Worked)
    }
}

fn marker(meta: SnapshotMeta) -> Record {
    let SnapshotMeta { index, term, conf_state } = meta;
    Record::SnapshotMarker { index, term, conf_state }
}

/// Returns an upper bound on a record's size in the file.
fn record_bytes_max(record: &Record) -> u64 {
    const OTHERS_BYTES_MAX: u64 = 4 << 10;
    match record {
        Record::Append(entries) => append_bytes(entries),
        _ => OTHERS_BYTES_MAX,
    }
}

/// Splits entries into records that are small enough for one cold read to decode.
fn split(entries: Vec<Entry>, record_bytes_max: usize) -> Vec<Vec<Entry>> {
    let mut records: Vec<Vec<Entry>> = Vec::new();
    let mut bytes = 0;
    for entry in entries {
        let entry_bytes = entry_payload_bytes(&entry);
        match records.last_mut().filter(|_| bytes + entry_bytes <= record_bytes_max) {
            Some(record) => record.push(entry),
            None => {
                records.push(vec![entry]);
                bytes = 0;
            }
        }
        bytes += entry_bytes;
    }
    records
}
