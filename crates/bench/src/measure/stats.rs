//! What a thread measures: counted without a lock, and handed over second by second.

use std::{
    collections::BTreeMap,
    ops::AddAssign,
    sync::mpsc::SyncSender,
    time::{Duration, Instant},
};

use hdrhistogram::Histogram;
use rustix::time::{ClockId, clock_gettime};
use tidelog_types::ErrorCode;

use crate::report::Operation;

/// Latencies up to ten minutes, in microseconds, to three digits.
const LATENCY_MAX_US: u64 = 600_000_000;

/// What is measured when: the same for all connections.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Window {
    /// The load begins; until `start` it warms up.
    pub begin: Instant,
    /// Measuring begins.
    pub start: Instant,
    /// Measuring ends and nothing more is sent.
    pub end: Instant,
}

impl Window {
    pub fn contains(&self, time: Instant) -> bool {
        (self.start..self.end).contains(&time)
    }

    /// The second of the measured time that a moment lies in, counted from 0.
    pub fn second_of(&self, time: Instant) -> Option<u32> {
        let second = time.saturating_duration_since(self.start).as_secs();
        self.contains(time).then(|| u32::try_from(second).unwrap_or(u32::MAX))
    }

    /// How long has been measured by now.
    pub fn seconds_until(&self, now: Instant) -> f64 {
        now.min(self.end).saturating_duration_since(self.start).as_secs_f64()
    }

    /// When a second of the measured time ends. The last may be cut short.
    pub fn end_of(&self, second: u32) -> Instant {
        self.end.min(self.start + Duration::from_secs(u64::from(second) + 1))
    }
}

/// A part of the measured time, or what lies outside of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    WarmUp,
    /// Counted from 0.
    Second(u32),
    /// Answers that came after the end.
    Rest,
}

/// One kind of operation in one part of the time.
#[derive(Debug, Clone)]
pub(crate) struct Tally {
    pub requests: u64,
    pub records: u64,
    pub bytes: u64,
    pub errors: u64,
    pub latency_us: Histogram<u64>,
}

/// What one thread counted in one part of the time. Several add up.
#[derive(Debug, Clone, Default)]
pub(crate) struct Counts {
    pub tallies: BTreeMap<Operation, Tally>,
    /// By name.
    pub errors: BTreeMap<String, u64>,
    /// Records acknowledged, by partition.
    pub acknowledged: BTreeMap<i32, u64>,
    /// Records whose requests have no answer to tell of them, by partition.
    pub unknown: BTreeMap<i32, u64>,
    /// Records that consumers got, by partition.
    pub read: BTreeMap<i32, u64>,
    /// Offsets that consumers passed over, as they hold no record any more, by partition.
    pub skipped: BTreeMap<i32, u64>,
    /// Offsets that consumers were to read and have not come to.
    pub left: u64,
    /// Batches that were acknowledged, with the times when they were meant to be sent; only where
    /// round trips are timed.
    pub sent: Vec<Batch>,
    /// Batches that consumers got, with the times when they did.
    pub arrived: Vec<Batch>,
    /// How late requests were sent that were due and had room, in microseconds.
    pub late_us: Option<Histogram<u64>>,
    /// How long each producer waited for its first acknowledgement, in microseconds.
    pub first_produce_us: Option<Histogram<u64>>,
}

/// One batch at one end of its way.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Batch {
    pub partition: i32,
    pub base_offset: i64,
    pub time: Instant,
    pub volume: Volume,
}

/// What a thread hands over.
#[derive(Debug)]
pub(crate) struct Handover {
    pub thread: usize,
    pub part: Part,
    pub counts: Counts,
    /// Processor time that the thread used for it, or all threads where the client has its own.
    pub cpu_time: Duration,
    /// Whether the thread has nothing more to say.
    pub last: bool,
}

/// One thread's measurements.
#[derive(Debug)]
pub(crate) struct Stats {
    thread: usize,
    window: Window,
    part: Part,
    part_end: Instant,
    counts: Counts,
    cpu_clock: ClockId,
    /// Processor time before this part.
    cpu_time_before: Duration,
    /// Bounded: a thread waits rather than lose a sample.
    handovers: SyncSender<Handover>,
}

/// What an answer brought.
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
    /// To be called in the thread itself.
    pub fn new(thread: usize, window: Window, handovers: SyncSender<Handover>) -> Stats {
        let (part, part_end, counts) = (Part::WarmUp, window.start, Counts::default());
        let cpu_clock = ClockId::ThreadCPUTime;
        let cpu_time_before = cpu_time(cpu_clock);
        Stats { thread, window, part, part_end, counts, cpu_clock, cpu_time_before, handovers }
    }

    /// Counts the processor time of the whole process, for a client that has threads of its own.
    #[cfg(any(test, feature = "rdkafka"))]
    pub fn count_all_threads(&mut self) {
        self.cpu_clock = ClockId::ProcessCPUTime;
        self.cpu_time_before = cpu_time(self.cpu_clock);
    }

    /// Counts an answer.
    pub fn answered(
        &mut self,
        operation: Operation,
        intended: Instant,
        now: Instant,
        volume: Volume,
    ) {
        self.turn(now);
        let tally = self.counts.tallies.entry(operation).or_default();
        tally.count(&self.window, intended, now, volume);
    }

    /// Notes how late a request was sent that was due and had room.
    pub fn late(&mut self, intended: Instant, by: Duration) {
        if self.window.contains(intended) {
            record(self.counts.late_us.get_or_insert_with(histogram), by);
        }
    }

    /// Notes how long a producer waited for its first acknowledgement, whenever that was.
    pub fn first_produce(&mut self, took: Duration) {
        record(self.counts.first_produce_us.get_or_insert_with(histogram), took);
    }

    /// Notes a batch that was acknowledged and meant to be sent at its time.
    pub fn sent(&mut self, batch: Batch) {
        self.counts.sent.push(batch);
    }

    /// Notes a batch that a consumer got at its time.
    pub fn arrived(&mut self, batch: Batch) {
        self.counts.arrived.push(batch);
    }

    pub fn read(&mut self, partition: i32, records: u64) {
        *self.counts.read.entry(partition).or_default() += records;
    }

    pub fn skipped(&mut self, partition: i32, offsets: u64) {
        *self.counts.skipped.entry(partition).or_default() += offsets;
    }

    /// Notes offsets that a consumer was to read and has not come to.
    pub fn left(&mut self, offsets: u64) {
        self.counts.left += offsets;
    }

    /// Counts a request that the broker refused.
    pub fn failed(&mut self, operation: Operation, code: i16) {
        let known = ErrorCode::from_wire(code);
        self.failed_by(operation, known.map_or_else(|| format!("ERROR_{code}"), ErrorCode::name));
    }

    /// Counts a request that failed, by the name of what happened to it.
    pub fn failed_by(&mut self, operation: Operation, name: String) {
        self.counts.tallies.entry(operation).or_default().errors += 1;
        *self.counts.errors.entry(name).or_default() += 1;
    }

    /// Counts a request that nobody has answered by now. Its latency is at least the time that it
    /// has waited: left out, it would make a broker that stands still look fast.
    pub fn unanswered(
        &mut self,
        operation: Operation,
        name: &str,
        intended: Instant,
        now: Instant,
    ) {
        self.turn(now);
        self.failed_by(operation, name.to_owned());
        self.waited(operation, intended, now);
    }

    /// Counts only the time that something has taken by now, which is still not done.
    pub fn waited(&mut self, operation: Operation, intended: Instant, now: Instant) {
        let tally = self.counts.tallies.entry(operation).or_default();
        tally.waited(&self.window, intended, now);
    }

    pub fn acknowledged(&mut self, partition: i32, records: u64) {
        *self.counts.acknowledged.entry(partition).or_default() += records;
    }

    pub fn unknown(&mut self, partition: i32, records: u64) {
        *self.counts.unknown.entry(partition).or_default() += records;
    }

    /// When the part of the time that is being counted ends; `None` after the last.
    pub fn part_end(&self) -> Option<Instant> {
        (self.part != Part::Rest).then_some(self.part_end)
    }

    /// Hands over what is complete.
    pub fn turn(&mut self, now: Instant) {
        while now >= self.part_end && self.part != Part::Rest {
            self.hand_over(false);
            let next = match self.part {
                Part::WarmUp => 0,
                Part::Second(second) => second + 1,
                Part::Rest => unreachable!("the rest has no end"),
            };
            let over = self.part_end >= self.window.end;
            self.part = if over { Part::Rest } else { Part::Second(next) };
            self.part_end = self.window.end_of(next);
        }
    }

    /// Hands over the rest.
    pub fn finish(&mut self) {
        self.turn(Instant::now());
        self.hand_over(true);
    }

    fn hand_over(&mut self, last: bool) {
        let counts = std::mem::take(&mut self.counts);
        let cpu_time_now = cpu_time(self.cpu_clock);
        let cpu_time = cpu_time_now - std::mem::replace(&mut self.cpu_time_before, cpu_time_now);
        let handover = Handover { thread: self.thread, part: self.part, counts, cpu_time, last };
        // Whoever collects is gone only if the whole run has failed.
        let _ = self.handovers.send(handover);
    }
}

impl Default for Tally {
    fn default() -> Tally {
        Tally { requests: 0, records: 0, bytes: 0, errors: 0, latency_us: histogram() }
    }
}

/// Processor time that this thread or process has used since it began.
fn cpu_time(clock: ClockId) -> Duration {
    Duration::try_from(clock_gettime(clock)).expect("a clock that begins at 0")
}

fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, LATENCY_MAX_US, 3).expect("lawful bounds")
}

fn record(histogram_us: &mut Histogram<u64>, time: Duration) {
    histogram_us.saturating_record(u64::try_from(time.as_micros()).unwrap_or(u64::MAX));
}

impl Tally {
    /// Throughput counts what ends within the measured time, latency what was meant to begin in it.
    pub fn count(&mut self, window: &Window, intended: Instant, now: Instant, volume: Volume) {
        if window.contains(now) {
            self.requests += 1;
            self.records += volume.records;
            self.bytes += volume.bytes;
        }
        self.waited(window, intended, now);
    }

    /// Counts how long something has taken, or has taken so far.
    pub fn waited(&mut self, window: &Window, intended: Instant, now: Instant) {
        if window.contains(intended) {
            record(&mut self.latency_us, now.saturating_duration_since(intended));
        }
    }

    pub fn merge(&mut self, other: &Tally) {
        self.requests += other.requests;
        self.records += other.records;
        self.bytes += other.bytes;
        self.errors += other.errors;
        self.latency_us += &other.latency_us;
    }
}

impl Counts {
    /// Adds everything but single batches.
    pub fn merge(&mut self, other: &Counts) {
        for (operation, tally) in &other.tallies {
            self.tallies.entry(*operation).or_default().merge(tally);
        }
        add_all(&mut self.errors, &other.errors);
        add_all(&mut self.acknowledged, &other.acknowledged);
        add_all(&mut self.unknown, &other.unknown);
        add_all(&mut self.read, &other.read);
        add_all(&mut self.skipped, &other.skipped);
        self.left += other.left;
        for (ours, theirs) in [
            (&mut self.late_us, &other.late_us),
            (&mut self.first_produce_us, &other.first_produce_us),
        ] {
            if let Some(theirs) = theirs {
                *ours.get_or_insert_with(histogram) += theirs;
            }
        }
    }
}

fn add_all<K: Ord + Clone>(to: &mut BTreeMap<K, u64>, from: &BTreeMap<K, u64>) {
    for (key, count) in from {
        *to.entry(key.clone()).or_default() += count;
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc::sync_channel, thread};

    use super::*;

    #[test]
    fn a_clients_own_threads_count_where_it_has_some() {
        const BUSY: Duration = Duration::from_millis(50);
        let now = Instant::now();
        let window = Window { begin: now, start: now, end: now + Duration::from_secs(60) };
        let (handovers, handed_over) = sync_channel(8);
        let mut stats = Stats::new(0, window, handovers);
        stats.count_all_threads();
        let busy = thread::spawn(|| while cpu_time(ClockId::ThreadCPUTime) < BUSY {});
        busy.join().expect("a thread that ends");
        stats.finish();
        drop(stats);
        let used: Duration = handed_over.iter().map(|handover| handover.cpu_time).sum();
        assert!(used >= BUSY, "{used:?}");
    }
}
