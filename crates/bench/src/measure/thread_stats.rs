//! Per-thread statistics, recorded without locks and sent to the collector once per second.

use std::{
    collections::BTreeMap,
    ops::AddAssign,
    sync::mpsc::SyncSender,
    time::{Duration, Instant},
};

use hdrhistogram::Histogram;
use rustix::time::{ClockId, clock_gettime};
use tidelog_types::ErrorCode;

use super::partition_counts::PartitionCounts;
use crate::report::Operation;

/// The highest latency that a histogram records: ten minutes, in microseconds. Histograms keep
/// three significant digits.
const LATENCY_MAX_US: u64 = 600_000_000;

/// The warm-up and measurement period of a run, shared by all connections.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Window {
    /// The start of the load. The warm-up lasts from here until `start`.
    pub begin: Instant,
    /// The start of measurement.
    pub start: Instant,
    /// The end of measurement. No new requests are scheduled after it.
    pub end: Instant,
}

impl Window {
    pub fn contains(&self, time: Instant) -> bool {
        (self.start..self.end).contains(&time)
    }

    /// Returns the zero-based second of the window that contains `time`, or `None` if `time` is
    /// outside the window.
    pub fn second_of(&self, time: Instant) -> Option<u32> {
        let second = time.saturating_duration_since(self.start).as_secs();
        self.contains(time).then(|| u32::try_from(second).unwrap_or(u32::MAX))
    }

    /// Returns the number of seconds measured up to `now`.
    pub fn seconds_until(&self, now: Instant) -> f64 {
        now.min(self.end).saturating_duration_since(self.start).as_secs_f64()
    }

    /// Returns the end of the given second of the window. The last second may be partial.
    pub fn end_of(&self, second: u32) -> Instant {
        self.end.min(self.start + Duration::from_secs(u64::from(second) + 1))
    }
}

/// A reporting interval: the warm-up, one measured second, or the time after the window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Interval {
    WarmUp,
    /// One second of the measurement window, counted from 0.
    Second(u32),
    /// The time after the window ends, in which late responses arrive.
    Drain,
}

/// The counts and latencies of one operation in one interval.
#[derive(Debug, Clone)]
pub(crate) struct OperationStats {
    pub requests: u64,
    pub records: u64,
    pub bytes: u64,
    pub errors: u64,
    pub latency_us: Histogram<u64>,
}

/// Everything that one thread counted in one interval. Counts can be merged across threads and
/// intervals.
#[derive(Debug, Clone, Default)]
pub(crate) struct Counts {
    pub tallies: BTreeMap<Operation, OperationStats>,
    /// Error counts, by error name.
    pub errors: BTreeMap<String, u64>,
    /// Records acknowledged, by partition.
    pub acknowledged: PartitionCounts,
    /// Records whose requests got no response, so that their outcome is unknown, by partition.
    pub unknown: PartitionCounts,
    /// Records that consumers received, by partition.
    pub read: PartitionCounts,
    /// Offsets that consumers skipped because their records no longer exist, by partition.
    pub skipped: PartitionCounts,
    /// The number of offsets that consumers had not yet read when they stopped.
    pub unread: u64,
    /// The number of responses with a throttle time.
    pub throttled: u64,
    /// Acknowledged batches with their scheduled send times. Filled only if round trips are timed.
    pub sent: Vec<TimedBatch>,
    /// Batches that consumers received, with their arrival times.
    pub arrived: Vec<TimedBatch>,
    /// How late the tool sent requests that were due and had a free in-flight slot, in
    /// microseconds.
    pub late_us: Option<Histogram<u64>>,
    /// How long each producer waited for its first acknowledgement, in microseconds.
    pub first_produce_us: Option<Histogram<u64>>,
}

/// A batch with its send or arrival time, for measuring round-trip latency.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TimedBatch {
    pub partition: i32,
    pub base_offset: i64,
    pub time: Instant,
    pub volume: Volume,
}

/// The statistics of one interval, which a load thread sends to the collector.
#[derive(Debug)]
pub(crate) struct StatsUpdate {
    pub thread: usize,
    pub interval: Interval,
    pub counts: Counts,
    /// The CPU time used in the interval by this thread, or by the whole process if the client runs
    /// its own threads.
    pub cpu_time: Duration,
    /// Whether this is the thread's final update.
    pub last: bool,
}

/// One thread's measurements.
#[derive(Debug)]
pub(crate) struct Stats {
    thread: usize,
    window: Window,
    interval: Interval,
    interval_end: Instant,
    counts: Counts,
    cpu_clock: ClockId,
    /// The CPU clock's reading at the start of the current interval.
    cpu_time_before: Duration,
    /// The channel to the collector. It is bounded: a thread blocks rather than lose a sample.
    updates: SyncSender<StatsUpdate>,
}

/// The number of records and bytes that a request transferred.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Volume {
    pub records: u64,
    pub bytes: u64,
}

impl AddAssign for Volume {
    fn add_assign(&mut self, other: Volume) {
        self.records += other.records;
        self.bytes += other.bytes;
    }
}

impl Stats {
    /// Creates a thread's statistics. Must be called on that thread, because it reads the thread's
    /// CPU clock.
    pub fn new(thread: usize, window: Window, updates: SyncSender<StatsUpdate>) -> Stats {
        let (interval, interval_end, counts) = (Interval::WarmUp, window.start, Counts::default());
        let cpu_clock = ClockId::ThreadCPUTime;
        let cpu_time_before = cpu_time(cpu_clock);
        Stats {
            thread,
            window,
            interval,
            interval_end,
            counts,
            cpu_clock,
            cpu_time_before,
            updates,
        }
    }

    /// Counts the processor time of the whole process, for a client that has threads of its own.
    #[cfg(any(test, feature = "rdkafka"))]
    pub fn count_all_threads(&mut self) {
        self.cpu_clock = ClockId::ProcessCPUTime;
        self.cpu_time_before = cpu_time(self.cpu_clock);
    }

    /// Returns whether `time` is in the measurement window.
    pub fn is_measured(&self, time: Instant) -> bool {
        self.window.contains(time)
    }

    /// Records a successful response.
    pub fn record_success(
        &mut self,
        operation: Operation,
        intended: Instant,
        now: Instant,
        volume: Volume,
    ) {
        self.roll_intervals(now);
        let tally = self.counts.tallies.entry(operation).or_default();
        tally.count(&self.window, intended, now, volume);
    }

    /// Records how late the tool sent a request that was due and had a free in-flight slot.
    pub fn record_send_delay(&mut self, intended: Instant, by: Duration) {
        if self.window.contains(intended) {
            record(self.counts.late_us.get_or_insert_with(histogram), by);
        }
    }

    /// Records how long a producer waited for its first acknowledgement, even outside the
    /// measurement window.
    pub fn first_produce(&mut self, took: Duration) {
        record(self.counts.first_produce_us.get_or_insert_with(histogram), took);
    }

    /// Records an acknowledged batch with its scheduled send time.
    pub fn sent(&mut self, batch: TimedBatch) {
        self.counts.sent.push(batch);
    }

    /// Records the arrival of a batch at a consumer.
    pub fn arrived(&mut self, batch: TimedBatch) {
        self.counts.arrived.push(batch);
    }

    pub fn read(&mut self, partition: i32, records: u64) {
        self.counts.read.add(partition, records);
    }

    pub fn skipped(&mut self, partition: i32, offsets: u64) {
        self.counts.skipped.add(partition, offsets);
    }

    /// Records the number of offsets that a consumer had not yet read when it stopped.
    pub fn unread(&mut self, offsets: u64) {
        self.counts.unread += offsets;
    }

    /// Counts a response with a throttle time.
    pub fn throttled(&mut self) {
        self.counts.throttled += 1;
    }

    /// Counts a request that the broker rejected with an error code.
    pub fn failed(&mut self, operation: Operation, code: i16) {
        let known = ErrorCode::from_wire(code);
        self.failed_by(operation, known.map_or_else(|| format!("ERROR_{code}"), ErrorCode::name));
    }

    /// Counts a failed request under the given error name.
    pub fn failed_by(&mut self, operation: Operation, name: String) {
        self.counts.tallies.entry(operation).or_default().errors += 1;
        *self.counts.errors.entry(name).or_default() += 1;
    }

    /// Counts a request that has no response yet. Its wait so far is recorded as its latency;
    /// omitting it would make a stalled broker look fast.
    pub fn unanswered(
        &mut self,
        operation: Operation,
        name: &str,
        intended: Instant,
        now: Instant,
    ) {
        self.roll_intervals(now);
        self.failed_by(operation, name.to_owned());
        self.record_latency(operation, intended, now);
    }

    /// Records the latency so far of an incomplete operation, without counting it as a success or
    /// an error.
    pub fn record_latency(&mut self, operation: Operation, intended: Instant, now: Instant) {
        let tally = self.counts.tallies.entry(operation).or_default();
        tally.record_latency(&self.window, intended, now);
    }

    pub fn acknowledged(&mut self, partition: i32, records: u64) {
        self.counts.acknowledged.add(partition, records);
    }

    pub fn unknown(&mut self, partition: i32, records: u64) {
        self.counts.unknown.add(partition, records);
    }

    /// Returns the end of the current interval, or `None` once the measurement window has ended.
    pub fn interval_end(&self) -> Option<Instant> {
        (self.interval != Interval::Drain).then_some(self.interval_end)
    }

    /// Sends every interval that has ended by `now` to the collector.
    pub fn roll_intervals(&mut self, now: Instant) {
        while now >= self.interval_end && self.interval != Interval::Drain {
            self.send_update(false);
            let next = match self.interval {
                Interval::WarmUp => 0,
                Interval::Second(second) => second + 1,
                Interval::Drain => {
                    unreachable!("a statistics interval ended after the measurement was over")
                }
            };
            let over = self.interval_end >= self.window.end;
            self.interval = if over { Interval::Drain } else { Interval::Second(next) };
            self.interval_end = self.window.end_of(next);
        }
    }

    /// Sends the remaining statistics as the thread's final update.
    pub fn finish(&mut self) {
        self.roll_intervals(Instant::now());
        self.send_update(true);
    }

    fn send_update(&mut self, last: bool) {
        let counts = std::mem::take(&mut self.counts);
        let cpu_time_now = cpu_time(self.cpu_clock);
        let cpu_time = cpu_time_now - std::mem::replace(&mut self.cpu_time_before, cpu_time_now);
        let update =
            StatsUpdate { thread: self.thread, interval: self.interval, counts, cpu_time, last };
        // The collector is gone only if the whole run has failed.
        let _ = self.updates.send(update);
    }
}

impl Default for OperationStats {
    fn default() -> OperationStats {
        OperationStats { requests: 0, records: 0, bytes: 0, errors: 0, latency_us: histogram() }
    }
}

/// Processor time that this thread or process has used since it began.
fn cpu_time(clock: ClockId) -> Duration {
    Duration::try_from(clock_gettime(clock)).expect("the CPU time must not be negative")
}

pub(super) fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, LATENCY_MAX_US, 3)
        .expect("the latency histogram's bounds must be valid")
}

pub(super) fn record(histogram_us: &mut Histogram<u64>, time: Duration) {
    histogram_us.saturating_record(u64::try_from(time.as_micros()).unwrap_or(u64::MAX));
}

impl OperationStats {
    /// Records a successful request. It counts for throughput if it completed within the window,
    /// and for latency if it was scheduled within the window.
    pub fn count(&mut self, window: &Window, intended: Instant, now: Instant, volume: Volume) {
        if window.contains(now) {
            self.requests += 1;
            self.records += volume.records;
            self.bytes += volume.bytes;
        }
        self.record_latency(window, intended, now);
    }

    /// Records the time from `intended` to `now` as a latency, if the request was scheduled within
    /// the window.
    pub fn record_latency(&mut self, window: &Window, intended: Instant, now: Instant) {
        if window.contains(intended) {
            record(&mut self.latency_us, now.saturating_duration_since(intended));
        }
    }

    pub fn merge(&mut self, other: &OperationStats) {
        self.requests += other.requests;
        self.records += other.records;
        self.bytes += other.bytes;
        self.errors += other.errors;
        self.latency_us += &other.latency_us;
    }
}

impl Counts {
    /// Merges in another set of counts, except for the per-batch send and arrival times.
    pub fn merge(&mut self, other: &Counts) {
        for (operation, tally) in &other.tallies {
            self.tallies.entry(*operation).or_default().merge(tally);
        }
        for (name, count) in &other.errors {
            *self.errors.entry(name.clone()).or_default() += count;
        }
        self.acknowledged.merge(&other.acknowledged);
        self.unknown.merge(&other.unknown);
        self.read.merge(&other.read);
        self.skipped.merge(&other.skipped);
        self.unread += other.unread;
        self.throttled += other.throttled;
        for (total, added) in [
            (&mut self.late_us, &other.late_us),
            (&mut self.first_produce_us, &other.first_produce_us),
        ] {
            if let Some(added) = added {
                *total.get_or_insert_with(histogram) += added;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc::sync_channel, thread};

    use super::*;

    #[test]
    fn cpu_time_includes_a_clients_own_threads() {
        const BUSY: Duration = Duration::from_millis(50);
        let now = Instant::now();
        let window = Window { begin: now, start: now, end: now + Duration::from_secs(60) };
        let (updates, handed_over) = sync_channel(8);
        let mut stats = Stats::new(0, window, updates);
        stats.count_all_threads();
        let busy = thread::spawn(|| while cpu_time(ClockId::ThreadCPUTime) < BUSY {});
        busy.join().expect("a thread that ends");
        stats.finish();
        drop(stats);
        let used: Duration = handed_over.iter().map(|update| update.cpu_time).sum();
        assert!(used >= BUSY, "{used:?}");
    }
}
