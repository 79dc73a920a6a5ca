//! Cold reads and searches: what needs the disk waits for a thread of its own.

use std::{
    ops::Range,
    sync::{Arc, MutexGuard},
    time::Instant,
};

use tidelog_journal::error::Fatal;
use tidelog_types::{Entry, Offset};

use crate::{
    error::ReadError,
    files::file_cache::FileCache,
    found_damage::forget,
    log::{ColdRead, ReadDone, SearchDone, SendDone, ToSend},
    partition::LogState,
    read::{cache::TailEntry, read_ahead::Streams},
    segment::{
        Candidates, LatestCandidates, Region, SegmentRead, SegmentReader, Take, hold_records,
    },
    shard::{LogInner, Shard},
    threads::Step,
};

/// Bytes that are read ahead for one stream, at most.
const AHEAD_BYTES_MAX: u64 = 4 << 20;
/// Reads of batches without records that one answer may take.
const EMPTY_READS_MAX: u32 = 1000;
/// Steps without a job, of about a second each, after which memory is given back.
const IDLE_STEPS_MAX: u32 = 3;

/// What the reader thread is asked.
pub(crate) enum ColdJob {
    Read {
        log: Arc<LogInner>,
        read: ColdRead,
        done: ReadDone,
    },
    /// The same for whoever can send parts of files.
    Send {
        log: Arc<LogInner>,
        read: ColdRead,
        done: SendDone,
    },
    FindByTimestamp {
        log: Arc<LogInner>,
        timestamp_ms: i64,
        from: Offset,
        upper: Offset,
        done: SearchDone,
    },
    FindMaxTimestamp {
        log: Arc<LogInner>,
        from: Offset,
        upper: Offset,
        done: SearchDone,
    },
}

impl std::fmt::Debug for ColdJob {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ColdJob")
    }
}

impl ColdJob {
    fn is_abandoned(&self) -> bool {
        match self {
            ColdJob::Read { done, .. } => done.is_abandoned(),
            ColdJob::Send { done, .. } => done.is_abandoned(),
            ColdJob::FindByTimestamp { done, .. } | ColdJob::FindMaxTimestamp { done, .. } => {
                done.is_abandoned()
            }
        }
    }

    /// Answers that it will not be done.
    pub(crate) fn refuse(self, error: ReadError) {
        match self {
            ColdJob::Read { done, .. } => done.done(Err(error)),
            ColdJob::Send { done, .. } => done.done(Err(error)),
            ColdJob::FindByTimestamp { done, .. } | ColdJob::FindMaxTimestamp { done, .. } => {
                done.done(Err(error));
            }
        }
    }
}

/// The reader thread's body.
#[derive(Debug)]
pub(crate) struct ColdReader {
    shard: Arc<Shard>,
    files: Arc<FileCache>,
    streams: Streams<Region>,
    idle_steps: u32,
}

impl ColdReader {
    pub(crate) fn new(shard: Arc<Shard>, files: Arc<FileCache>) -> ColdReader {
        ColdReader { shard, files, streams: Streams::default(), idle_steps: 0 }
    }

    /// Does one job or, where none waits, what the next may ask for.
    pub(crate) fn step(&mut self) -> Result<Step, Fatal> {
        let is_closing = self.shard.queue().is_closing;
        let Some(job) = self.shard.next_cold(is_closing) else {
            return Ok(if is_closing { Step::Done } else { self.work_ahead() });
        };
        self.idle_steps = 0;
        match job {
            job if job.is_abandoned() => {}
            ColdJob::Read { log, read, done } => {
                done.done(self.read(&log, &read, false).map(|found| found.pieces));
            }
            ColdJob::Send { log, read, done } => {
                let found = self.read(&log, &read, true);
                done.done(found.map(|SegmentRead { pieces, file, .. }| ToSend { pieces, file }));
            }
            ColdJob::FindByTimestamp { log, timestamp_ms, from, upper, done } => {
                let cuts = log.state().cuts;
                let found = find_by_timestamp(&log, timestamp_ms, from, upper);
                done.done(found.inspect_err(|error| self.shard.report(&log, cuts, error)));
            }
            ColdJob::FindMaxTimestamp { log, from, upper, done } => {
                let cuts = log.state().cuts;
                let found = find_max_timestamp(&log, from, upper);
                done.done(found.inspect_err(|error| self.shard.report(&log, cuts, error)));
            }
        }
        Ok(Step::Worked)
    }

    fn read(
        &mut self,
        log: &LogInner,
        read: &ColdRead,
        is_to_send: bool,
    ) -> Result<SegmentRead, ReadError> {
        let (cuts, damage) = {
            let state = log.state();
            (state.cuts, state.damage_at(read.from))
        };
        // Of what is known to be damaged, the batches themselves are wanted.
        let is_to_send = is_to_send && damage.is_none();
        let found =
            self.find(log, read, is_to_send).inspect_err(|e| self.shard.report(log, cuts, e));
        let Some(range) = damage else { return found };
        match found {
            // A batch that begins behind it says nothing of what was in front of it.
            Ok(whole) if whole.base().is_some_and(|base| base <= read.from) => {
                self.mend(log, cuts, &(read.from..whole.next));
                Ok(whole)
            }
            // Segments know nothing of what never came to them.
            Ok(_) | Err(ReadError::OffsetOutOfRange { .. }) => Err(ReadError::Damaged { range }),
            Err(error) => Err(error),
        }
    }

    fn find(
        &mut self,
        log: &LogInner,
        read: &ColdRead,
        is_to_send: bool,
    ) -> Result<SegmentRead, ReadError> {
        let started = Instant::now();
        self.shard.metrics.cold_reads.inc();
        if log.is_removed() {
            return Err(ReadError::Closed);
        }
        // The entries may have left memory between the read and now, never the other way round.
        let reader = log.reader().ok_or_else(|| out_of_range(log, read.from))?;
        let ColdRead { from, upper, max_bytes, at_least_one } = *read;
        let (goes_on, ahead) = self.streams.begin(log.id, from);
        let take = Take { from, upper, max_bytes, at_least_one, is_to_send };
        let mut found = reader.read_stream(&take, ahead.as_ref())?;
        read_past_empty(&reader, &take, &mut found);
        self.streams.end(log.id, found.next, goes_on, max_bytes as u64);
        let metrics = &self.shard.metrics;
        metrics.cold_reads_ahead.inc_by(u64::from(found.is_ahead));
        metrics.cold_read_bytes.inc_by(found.bytes() as u64);
        metrics.cold_sent_bytes.inc_by(found.file.as_ref().map_or(0, |file| file.len as u64));
        metrics.cold_read_duration.observe(started.elapsed().as_secs_f64());
        Ok(found)
    }

    /// While one answer is sent, the disk may get the next.
    fn work_ahead(&mut self) -> Step {
        let Some(due) = self.streams.due() else {
            self.idle_steps += 1;
            if self.idle_steps > IDLE_STEPS_MAX && self.streams.clear() {
                self.files.buffers().clear();
            }
            return Step::Idle;
        };
        let log = self.shard.logs().get(&due.id).cloned();
        let reader = log.filter(|log| !log.is_removed()).and_then(|log| log.reader());
        let max_bytes = due.max_bytes.min(AHEAD_BYTES_MAX);
        if let Some(region) = reader.and_then(|reader| reader.read_ahead(due.from, max_bytes)) {
            self.shard.metrics.read_ahead_bytes.inc_by(region.bytes.len() as u64);
            self.streams.hold(&due, region);
        }
        Step::Worked
    }
}

impl ColdReader {
    /// What was damaged and reads whole was a fault in the way to the disk, or was put back.
    fn mend(&self, log: &LogInner, cuts: u64, whole: &Range<Offset>) {
        let mut state = log.state();
        if state.cuts != cuts || !forget(&mut state.damaged, whole) {
            return;
        }
        drop(state);
        self.shard.want_checkpoint();
        tracing::info!(
            partition = self.shard.config.names.partition(log.id),
            first_offset = whole.start.0,
            last_offset = whole.end.0 - 1,
            "damaged records are whole again"
        );
    }
}

/// Where everything was superseded, compaction leaves one batch without records a segment. An
/// answer of nothing else tells a client nothing, and librdkafka takes it for one that was cut
/// short and gives up after ten of them: so what follows goes with it. What fails here fails in
/// the next read.
fn read_past_empty(reader: &SegmentReader, take: &Take, found: &mut SegmentRead) {
    let take = &Take { is_to_send: false, ..*take };
    for _ in 0..EMPTY_READS_MAX {
        let is_empty = found.pieces.last().is_some_and(|piece| !hold_records(piece));
        if !is_empty || found.file.is_some() || found.next >= take.upper {
            return;
        }
        let bytes: usize = found.pieces.iter().map(|piece| piece.len()).sum();
        let max_bytes = take.max_bytes.saturating_sub(bytes);
        let more = reader.read_stream(&Take { from: found.next, max_bytes, ..*take }, None);
        let Ok(more) = more.map(|more| (more.pieces, more.next)) else { return };
        if more.0.is_empty() {
            return;
        }
        assert!(more.1 > found.next, "a read goes on");
        found.pieces.extend(more.0);
        found.next = more.1;
    }
}

/// Segments hold the older batches, so they are searched first.
fn find_by_timestamp(
    log: &LogInner,
    timestamp_ms: i64,
    from: Offset,
    upper: Offset,
) -> Result<Vec<Entry>, ReadError> {
    // Memory and where segments end at one moment: what is spilled later is found in neither.
    let (in_tail, from, spilled_end) = {
        let state = readable(log)?;
        let from = from.max(state.log_start);
        let mut found = Candidates::new(timestamp_ms);
        for entry in in_memory(&state, from, upper) {
            if !found.add(entry) {
                break;
            }
        }
        (found.into_entries(), from, state.spilled_end)
    };
    let in_segments = match log.reader() {
        Some(reader) => reader.find_by_timestamp(timestamp_ms, from, upper.min(spilled_end))?,
        None => Vec::new(),
    };
    Ok(if in_segments.is_empty() { in_tail } else { in_segments })
}

fn find_max_timestamp(
    log: &LogInner,
    from: Offset,
    upper: Offset,
) -> Result<Vec<Entry>, ReadError> {
    let (in_tail, from, spilled_end) = {
        let state = readable(log)?;
        let from = from.max(state.log_start);
        let mut found = LatestCandidates::default();
        in_memory(&state, from, upper).for_each(|entry| found.add(entry));
        (found.into_entries(), from, state.spilled_end)
    };
    let in_segments = match log.reader() {
        Some(reader) => reader.find_max_timestamp(from, upper.min(spilled_end))?,
        None => Vec::new(),
    };
    let mut found = LatestCandidates::default();
    in_segments.iter().chain(&in_tail).for_each(|entry| found.add(entry));
    Ok(found.into_entries())
}

/// Batches in memory that may be found: what was deleted stays there for a while.
fn in_memory(state: &LogState, from: Offset, upper: Offset) -> impl Iterator<Item = &Entry> {
    let found = move |entry: &&TailEntry| from <= entry.last && entry.last < upper;
    state.tail.iter().filter(found).map(|entry| &entry.entry)
}

fn readable(log: &LogInner) -> Result<MutexGuard<'_, LogState>, ReadError> {
    if log.is_removed() {
        return Err(ReadError::Closed);
    }
    let state = log.state();
    if state.is_suspect { Err(ReadError::Suspect) } else { Ok(state) }
}

fn out_of_range(log: &LogInner, offset: Offset) -> ReadError {
    let state = log.state();
    ReadError::OffsetOutOfRange {
        offset,
        log_start_offset: state.log_start,
        log_end_offset: state.log_end,
    }
}
