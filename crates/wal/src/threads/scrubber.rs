//! Reads and verifies all segments slowly, so that damage is found while another copy exists.

use std::{
    ops::{Bound, Range},
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Buf as _;
use tidelog_journal::{checksum::crc32c, env::FileSystem, error::DiskError};
use tidelog_types::{Offset, TopicIdPartition, Uuid};

use crate::{
    common::{
        config::WalConfig,
        error::ReadError,
        fs_ops::{read_file, write_synced},
        metrics::WalMetrics,
        paths::checkpoint_dir,
    },
    shared::{
        damage_report::DamageReports, log::LogInner, log_table::LogTable, shutdown::Shutdown,
    },
    sync,
};

/// The size of one read. A group commit may have to wait for it.
const READ_BYTES: u64 = 256 << 10;
/// A read is followed by a delay this many times as long, so a busy disk slows the scrub down.
const DELAY_FACTOR: u32 = 4;
/// The longest delay between two steps, and the most lost time that the scrub makes up for.
const DELAY_MAX: Duration = Duration::from_secs(1);
/// The longest time between two measurements of the logs, each of which also stores the cursor.
const SURVEY_INTERVAL_MAX: Duration = Duration::from_secs(60);
const CURSOR_BYTES: usize = 52;

/// The shared parts that the scrub may touch.
#[derive(Debug)]
pub(crate) struct ScrubberParts {
    pub(crate) config: Arc<WalConfig>,
    pub(crate) fs: Arc<dyn FileSystem>,
    pub(crate) metrics: Arc<WalMetrics>,
    pub(crate) logs: Arc<LogTable>,
    pub(crate) damage: Arc<DamageReports>,
    pub(crate) shutdown: Arc<Shutdown>,
}

/// The scrub of one data directory.
#[derive(Debug)]
pub struct Scrubber {
    shared: ScrubberParts,
    cursor: ScrubCursor,
    stored: Option<ScrubCursor>,
    total_bytes: u64,
    /// The time of the last measurement, since 1970.
    surveyed_at: Duration,
}

/// The progress of a pass, which visits the logs in the order of their ids.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct ScrubCursor {
    id: TopicIdPartition,
    next: Offset,
    /// The log's end when the pass reached it. A log may grow faster than the scrub reads.
    end: Offset,
    verified_bytes: u64,
    /// The time at which the reads so far were due, since 1970.
    paid_until: Duration,
}

impl Scrubber {
    /// Reads the stored cursor, if there is one. `now` is the time since 1970.
    pub(crate) fn new(shared: ScrubberParts, now: Duration) -> Scrubber {
        let bytes = read_file(&*shared.fs, &cursor_path(&shared)).ok().flatten();
        let stored = bytes.and_then(|bytes| ScrubCursor::decode(&bytes));
        let cursor = stored.unwrap_or(ScrubCursor { paid_until: now, ..ScrubCursor::default() });
        Scrubber { shared, cursor, stored, total_bytes: 0, surveyed_at: now }
    }

    /// Does the next read if it is due, at the rate at which a pass takes `interval`. Blocks on the
    /// disk. Returns the delay until the next step.
    pub fn step(&mut self, interval: Duration, now: Duration) -> Duration {
        if self.shared.shutdown.is_writer_done() {
            return DELAY_MAX;
        }
        if now.abs_diff(self.surveyed_at) >= (interval / 10).min(SURVEY_INTERVAL_MAX) {
            self.survey(now);
        }
        let total = self.total_bytes;
        if total == 0 {
            return DELAY_MAX;
        }
        let time_for = |bytes: u64| interval.mul_f64(bytes.min(total) as f64 / total as f64);
        let delay = self.cursor.delay(time_for(READ_BYTES), now);
        if !delay.is_zero() {
            return delay.min(DELAY_MAX);
        }
        let started = sync::now();
        let Some(bytes) = self.read_next() else { return DELAY_MAX };
        self.cursor.paid_until += time_for(bytes);
        self.cursor.verified_bytes += bytes;
        self.shared.metrics.scrub_bytes.inc_by(bytes);
        sync::elapsed(started) * DELAY_FACTOR
    }

    /// Measures the logs and stores the cursor. Its loss only repeats work, so it is not synced.
    fn survey(&mut self, now: Duration) {
        let shared = &self.shared;
        let cursor = self.cursor;
        let sizes =
            shared.logs.all().into_iter().map(|it| it.segment_bytes.load(Ordering::Acquire));
        self.total_bytes = sizes.sum();
        self.surveyed_at = now;
        let progress = cursor.verified_bytes as f64 / self.total_bytes.max(1) as f64;
        shared.metrics.scrub_progress.set(progress.min(1.0));
        if self.stored != Some(cursor) && self.total_bytes > 0 {
            match write_synced(&*shared.fs, &cursor_path(shared), &cursor.encode(), false) {
                Ok(()) => self.stored = Some(cursor),
                Err(DiskError::DiskFull { .. } | DiskError::TooManyOpenFiles { .. }) => {}
                Err(error) => tracing::warn!(%error, "cannot store the progress of the scrub"),
            }
        }
    }

    /// Verifies the next batches and returns their size, or `None` if the scrub must wait.
    fn read_next(&mut self) -> Option<u64> {
        let log = self.shared.logs.lock().get(&self.cursor.id).cloned();
        if let Some(log) = log.filter(|_| self.cursor.next < self.cursor.end) {
            return self.read(&log);
        }
        let cursor = &mut self.cursor;
        let later = Bound::Unbounded;
        let logs = self.shared.logs.lock();
        let log = logs.range((Bound::Excluded(cursor.id), later)).next().map(|it| Arc::clone(it.1));
        drop(logs);
        let Some(log) = log else {
            *cursor = ScrubCursor { paid_until: cursor.paid_until, ..ScrubCursor::default() };
            return None;
        };
        cursor.id = log.id;
        cursor.next = Offset::ZERO;
        cursor.end = log.state().spilled_end;
        Some(0)
    }

    fn read(&mut self, log: &LogInner) -> Option<u64> {
        let ScrubCursor { next, end, .. } = self.cursor;
        let (next, bytes) = match verify(log, next..end, &self.shared.damage) {
            Ok(verified) => verified,
            Err(ReadError::Busy | ReadError::TooManyOpenFiles) => return None,
            Err(ReadError::Io { .. }) => {
                self.shared.metrics.scrub_errors.inc();
                let from = next.max(log.state().log_start);
                let span = log.reader().and_then(|reader| reader.span_of(from));
                (span.map_or(end, |(it, _)| it.end), 0)
            }
            Err(_) => (end, 0),
        };
        assert!(next > self.cursor.next, "the scrub of partition {} stays at {next}", log.id);
        self.cursor.next = next;
        Some(bytes)
    }
}

/// Verifies the first batches of a range in a log's segments, and reports any damage. Returns the
/// offset at which to continue, and the number of intact bytes.
pub(crate) fn verify(
    log: &LogInner,
    offsets: Range<Offset>,
    damage: &DamageReports,
) -> Result<(Offset, u64), ReadError> {
    if !log.is_open() {
        return Err(ReadError::Closed);
    }
    let end = offsets.end;
    let state = log.state();
    let from = offsets.start.max(state.log_start);
    let upper = end.min(state.spilled_end);
    let truncation_count = state.truncation_count;
    drop(state);
    let Some(reader) = log.reader().filter(|_| from < upper) else { return Ok((end, 0)) };
    let read = reader.scrub(from..upper, READ_BYTES);
    match read.inspect_err(|error| damage.report_read_error(log, truncation_count, error)) {
        Ok((_, 0)) | Err(ReadError::Suspect) => Ok((end, 0)),
        Err(ReadError::Damaged { range }) => Ok((range.end.max(from.plus(1)), 0)),
        Err(ReadError::OffsetOutOfRange { log_start_offset: start, .. }) => {
            Ok((if from < start { start } else { end }, 0))
        }
        other => other,
    }
}

impl ScrubCursor {
    /// Returns the time until the next read, if reads are `period` apart. An outage, a shorter
    /// period or a step of the clock causes neither a burst nor a standstill.
    fn delay(&mut self, period: Duration, now: Duration) -> Duration {
        // One large batch may cost many periods.
        let latest = now.saturating_add(period.saturating_mul(64));
        self.paid_until = self.paid_until.clamp(now.saturating_sub(period + DELAY_MAX), latest);
        (self.paid_until + period).saturating_sub(now)
    }

    fn encode(&self) -> Vec<u8> {
        let verified = self.verified_bytes as i64;
        let paid_ms = self.paid_until.as_millis() as i64;
        let mut bytes = [&self.id.topic_id.0[..], &self.id.partition.to_be_bytes()].concat();
        bytes.extend([self.next.0, self.end.0, verified, paid_ms].map(i64::to_be_bytes).concat());
        assert_eq!(bytes.len(), CURSOR_BYTES, "the next start would ignore the scrub's cursor");
        bytes.extend(crc32c(&[&bytes]).to_be_bytes());
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<ScrubCursor> {
        let (mut fields, crc) = bytes.split_at_checked(CURSOR_BYTES)?;
        (crc == crc32c(&[fields]).to_be_bytes()).then(|| ScrubCursor {
            id: TopicIdPartition {
                topic_id: Uuid(fields.get_u128().to_be_bytes()),
                partition: fields.get_i32(),
            },
            next: Offset(fields.get_i64()),
            end: Offset(fields.get_i64()),
            verified_bytes: fields.get_u64(),
            paid_until: Duration::from_millis(fields.get_u64()),
        })
    }
}

fn cursor_path(shared: &ScrubberParts) -> PathBuf {
    checkpoint_dir(&shared.config.dir).join("scrub")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_of_the_clock_causes_neither_a_burst_nor_a_standstill() {
        let seconds = Duration::from_secs;
        for (paid, delay, paid_after) in
            [(995, 5, 995), (990, 0, 990), (0, 0, 989), (99_999, 650, 1640)]
        {
            let mut cursor = ScrubCursor { paid_until: seconds(paid), ..ScrubCursor::default() };
            let found = (cursor.delay(seconds(10), seconds(1000)), cursor.paid_until);
            assert_eq!(found, (seconds(delay), seconds(paid_after)), "{paid}");
        }
    }
}
