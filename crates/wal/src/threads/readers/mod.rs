//! Runs the reads and timestamp searches that need the segment files.

mod pool;
mod timestamp_search;

use std::{
    ops::Range,
    sync::{Arc, Mutex, atomic::Ordering::Relaxed},
};

use tidelog_types::Offset;

use crate::{
    common::{config::WalConfig, error::ReadError, metrics::WalMetrics},
    decisions::{log_state::clear_damage, read_ahead::ReadStreams},
    files::{
        file_cache::FileCache,
        segment::{FileRegion, ReadRequest, SegmentRead, SegmentReader, contains_records},
    },
    shared::{
        abort_reader::AbortReader,
        cold_read::{ColdRead, SendableBatches},
        damage_report::DamageReports,
        disk_load::DiskLoad,
        log::LogInner,
        log_table::LogTable,
        mailbox::Sender,
        read_jobs::{ColdJob, ReadJobs},
        requests::SpillRequests,
    },
    sync::{self, AtomicU32, lock},
    threads::Step,
};

#[cfg(test)]
use crate::tests::interleavings::Race;

/// The maximum number of bytes read ahead for one stream.
const AHEAD_BYTES_MAX: u64 = 4 << 20;
/// The maximum number of extra reads that one response may use to get past empty batches.
const EMPTY_READS_MAX: u32 = 1000;
/// The number of idle steps, about a second each, after which the read buffers are freed.
const IDLE_STEPS_MAX: u32 = 3;

/// The shared parts that the readers may touch.
#[derive(Debug)]
pub(crate) struct ReaderParts {
    pub(crate) config: Arc<WalConfig>,
    pub(crate) metrics: Arc<WalMetrics>,
    pub(crate) files: Arc<FileCache>,
    pub(crate) logs: Arc<LogTable>,
    pub(crate) disk_load: Arc<DiskLoad>,
    pub(crate) damage: Arc<DamageReports>,
    pub(crate) aborts: AbortReader,
    pub(crate) read_jobs: Arc<ReadJobs>,
    pub(crate) spill: Sender<SpillRequests>,
}

/// What the threads that read segment files share.
#[derive(Debug)]
pub(crate) struct ColdReader {
    pub(super) shared: ReaderParts,
    streams: Mutex<ReadStreams<FileRegion>>,
    idle_steps: AtomicU32,
}

impl ColdReader {
    pub(crate) fn new(shared: ReaderParts) -> ColdReader {
        ColdReader { shared, streams: Mutex::default(), idle_steps: AtomicU32::new(0) }
    }

    /// Runs a job, which may have `share_bytes` in flight on a remote disk.
    pub(super) fn run(&self, job: ColdJob, share_bytes: u64) {
        self.idle_steps.store(0, Relaxed);
        self.shared.files.set_remote(self.shared.disk_load.cost().is_remote());
        self.shared.files.set_read_share(share_bytes);
        match job {
            job if job.is_abandoned() => {}
            ColdJob::Read { log, read, done } => {
                done.done(self.read(&log, &read, false).map(|found| found.chunks));
            }
            ColdJob::Send { log, read, done } => done.done(self.read_sendable(&log, &read)),
            ColdJob::Search { searches, bytes_max, done } => {
                done.done(Ok(self.run_searches(&searches, bytes_max)));
            }
        }
    }

    fn read_sendable(&self, log: &LogInner, read: &ColdRead) -> Result<SendableBatches, ReadError> {
        let truncation_count = log.state().truncation_count;
        // A truncation may have made these files needless. A deleted one would look like damage.
        if truncation_count != read.truncation_count && !read.abort_files.is_empty() {
            return Err(ReadError::Busy);
        }
        let offsets = read.from..read.upper;
        let mut aborts =
            self.shared.aborts.read(log, &read.abort_files, &offsets).inspect_err(|error| {
                self.shared.damage.report_read_error(log, truncation_count, error)
            })?;
        let SegmentRead { chunks, file, next, .. } = self.read(log, read, read.allows_sendfile)?;
        // After an unclean election, these may be other records than the caller's aborts describe.
        let is_truncated = log.state().truncation_count != read.truncation_count;
        #[cfg(test)]
        let is_truncated = is_truncated && !Race::StaleRead.is_planted();
        if is_truncated {
            return Err(ReadError::Busy);
        }
        aborts.retain(|abort| abort.first_offset < next);
        Ok(SendableBatches { chunks, file, next_offset: next, aborts })
    }

    fn read(
        &self,
        log: &LogInner,
        read: &ColdRead,
        allows_sendfile: bool,
    ) -> Result<SegmentRead, ReadError> {
        let (truncation_count, damage) = {
            let state = log.state();
            (state.truncation_count, state.damage_at(read.from))
        };
        // In a range known to be damaged, read the batches into memory so that they are verified
        // again.
        let allows_sendfile = allows_sendfile && damage.is_none();
        let result = self
            .read_segments(log, read, allows_sendfile)
            .inspect_err(|e| self.shared.damage.report_read_error(log, truncation_count, e));
        // A read stops before known damage. If only a compaction hole lies in between, an empty
        // result would keep the reader at this offset for ever.
        let is_in_hole = read.at_least_one && result.as_ref().is_ok_and(|it| it.bytes() == 0);
        let damage = damage.or_else(|| is_in_hole.then(|| log.state().damage_at(read.upper))?);
        let Some(range) = damage else { return result };
        match result {
            // The damage is cleared only if the first batch covers `from`. A batch that starts
            // later says nothing about the offsets before it.
            Ok(intact) if intact.base().is_some_and(|base| base <= read.from) => {
                self.clear_recovered_damage(log, truncation_count, &(read.from..intact.next));
                Ok(intact)
            }
            // The segments cannot report damage for batches that were lost before being spilled.
            Ok(_) | Err(ReadError::OffsetOutOfRange { .. }) => Err(ReadError::Damaged { range }),
            Err(error) => Err(error),
        }
    }

    fn read_segments(
        &self,
        log: &LogInner,
        read: &ColdRead,
        allows_sendfile: bool,
    ) -> Result<SegmentRead, ReadError> {
        let started = sync::now();
        self.shared.metrics.cold_reads.inc();
        if log.is_removed() {
            return Err(ReadError::Closed);
        }
        // Batches may have been evicted from the tail cache since the read was queued, but they
        // never move back, so the segments still have them.
        let reader = log.reader().ok_or_else(|| out_of_range(log, read.from))?;
        let ColdRead { from, upper, max_bytes, at_least_one, .. } = *read;
        let (is_sequential, ahead) = lock(&self.streams).begin(log.id, from);
        let request = ReadRequest { from, upper, max_bytes, at_least_one, allows_sendfile };
        let mut result = reader.read_stream(&request, ahead.as_ref())?;
        read_past_empty(&reader, &request, &mut result);
        lock(&self.streams).end(log.id, result.next, is_sequential, max_bytes as u64);
        let metrics = &self.shared.metrics;
        metrics.cold_reads_ahead.inc_by(u64::from(result.is_ahead));
        metrics.cold_read_bytes.inc_by(result.bytes() as u64);
        metrics.cold_sent_bytes.inc_by(result.file.as_ref().map_or(0, |file| file.len as u64));
        metrics.cold_read_duration.observe(sync::elapsed(started).as_secs_f64());
        Ok(result)
    }

    /// Reads ahead for one sequential reader while its previous response is being sent. Frees the
    /// buffers after a long idle period.
    pub(super) fn read_ahead(&self) -> Step {
        let Some(due) = lock(&self.streams).take_due() else {
            let idle_steps = self.idle_steps.fetch_add(1, Relaxed);
            if idle_steps >= IDLE_STEPS_MAX && lock(&self.streams).clear() {
                self.shared.files.buffers().clear();
            }
            return Step::Idle;
        };
        let log = self.shared.logs.lock().get(&due.id).cloned();
        let reader = log.filter(|log| !log.is_removed()).and_then(|log| log.reader());
        let max_bytes =
            due.max_bytes.min(AHEAD_BYTES_MAX).min(self.shared.disk_load.background_bytes_max());
        if let Some(region) = reader.and_then(|reader| reader.read_ahead(due.from, max_bytes)) {
            self.shared.metrics.read_ahead_bytes.inc_by(region.bytes.len() as u64);
            lock(&self.streams).store(&due, region);
        }
        Step::Worked
    }
}

impl ColdReader {
    /// Clears the damage of a range that now reads intact: the I/O fault was transient, or the file
    /// was restored.
    fn clear_recovered_damage(
        &self,
        log: &LogInner,
        truncation_count: u64,
        intact: &Range<Offset>,
    ) {
        let mut state = log.state();
        if state.truncation_count != truncation_count || !clear_damage(&mut state.damaged, intact) {
            return;
        }
        drop(state);
        self.shared.spill.request_spill_of_all();
        tracing::info!(
            partition = self.shared.config.names.partition(log.id),
            first_offset = intact.start.0,
            last_offset = intact.end.0 - 1,
            "records that were reported as damaged are intact again: a later read of them \
             succeeded"
        );
    }
}

/// Extends a read that ends in empty batches with the batches that follow.
///
/// Compaction leaves one empty batch per segment whose records were all superseded. A response with
/// only such batches is useless to a client, and librdkafka treats it as truncated and gives up
/// after ten. Errors are ignored here, because the next read reports them.
fn read_past_empty(reader: &SegmentReader, request: &ReadRequest, result: &mut SegmentRead) {
    let request = &ReadRequest { allows_sendfile: false, ..*request };
    for _ in 0..EMPTY_READS_MAX {
        let is_empty = result.chunks.last().is_some_and(|chunk| !contains_records(chunk));
        if !is_empty || result.file.is_some() || result.next >= request.upper {
            return;
        }
        let bytes: usize = result.chunks.iter().map(|chunk| chunk.len()).sum();
        let max_bytes = request.max_bytes.saturating_sub(bytes);
        let more =
            reader.read_stream(&ReadRequest { from: result.next, max_bytes, ..*request }, None);
        let Ok(more) = more.map(|more| (more.chunks, more.next)) else { return };
        if more.0.is_empty() {
            return;
        }
        assert!(
            more.1 > result.next,
            "a segment read did not advance: it went from offset {} to {}",
            result.next,
            more.1
        );
        result.chunks.extend(more.0);
        result.next = more.1;
    }
}

fn out_of_range(log: &LogInner, offset: Offset) -> ReadError {
    let state = log.state();
    ReadError::OffsetOutOfRange {
        offset,
        log_start_offset: state.log_start,
        log_end_offset: state.log_end,
    }
}
