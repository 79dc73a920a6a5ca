//! Merges the load threads' statistics into per-second and whole-run results.

use std::{
    collections::{BTreeMap, HashMap},
    time::{Duration, Instant},
};

use anyhow::Result;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use hdrhistogram::{
    Histogram,
    serialization::{Serializer as _, V2DeflateSerializer},
};

use super::thread_stats::{Counts, Interval, OperationStats, StatsUpdate, Volume, Window};
use crate::report::{Latency, Operation, OperationResult, Second};

/// The most empty seconds that end the series of a run that lost all its connections. The rest of
/// its `--duration` may be years, which would not fit in memory.
const EMPTY_SECONDS_MAX: usize = 3_600;

/// The results of one second, merged across all load threads.
pub(crate) type MergedSecond = BTreeMap<Operation, Second>;

/// Accumulates the statistics that the load threads send.
pub(crate) struct Collector {
    window: Window,
    /// Batches for which only the send or only the arrival has been reported so far, by partition
    /// and base offset.
    unmatched: HashMap<(i32, i64), RoundTripEvent>,
    /// For each thread, the first second that it has not reported yet.
    next_seconds: Vec<u32>,
    /// The seconds that some threads have not reported yet.
    open: BTreeMap<u32, BTreeMap<Operation, OperationStats>>,
    closed: Vec<MergedSecond>,
    totals: Counts,
    /// For each thread, the CPU time that it used within the measurement window.
    cpu_times: Vec<Duration>,
}

/// The send or the arrival of a batch whose round trip is timed.
#[derive(Debug, Clone, Copy)]
enum RoundTripEvent {
    Sent(Instant),
    Arrived(Instant, Volume),
}

impl Collector {
    pub fn new(threads: usize, window: Window) -> Collector {
        Collector {
            window,
            unmatched: HashMap::new(),
            next_seconds: vec![0; threads],
            open: BTreeMap::new(),
            closed: Vec::new(),
            totals: Counts::default(),
            cpu_times: vec![Duration::ZERO; threads],
        }
    }

    /// Merges one thread's update, and returns the seconds that it completes.
    pub fn add_update(&mut self, update: &StatsUpdate) -> &[MergedSecond] {
        self.totals.merge(&update.counts);
        if let Interval::Second(second) = update.interval {
            let tallies = self.open.entry(second).or_default();
            for (operation, tally) in &update.counts.tallies {
                tallies.entry(*operation).or_default().merge(tally);
            }
            self.next_seconds[update.thread] = second + 1;
            self.cpu_times[update.thread] += update.cpu_time;
        }
        self.match_round_trips(&update.counts);
        if update.last {
            self.next_seconds[update.thread] = u32::MAX;
        }
        let complete = self.next_seconds.iter().copied().min().unwrap_or(u32::MAX);
        let closed_before = self.closed.len();
        while let Some(second) = self.open.first_entry().filter(|open| *open.key() < complete) {
            let tallies = second.remove();
            self.closed.push(tallies.iter().map(|(kind, tally)| (*kind, tally.second())).collect());
        }
        &self.closed[closed_before..]
    }

    /// Matches sends with arrivals, and records the round-trip latency of each matched batch.
    fn match_round_trips(&mut self, counts: &Counts) {
        let sent = counts.sent.iter().map(|batch| (batch, RoundTripEvent::Sent(batch.time)));
        let arrived = counts.arrived.iter();
        let arrived =
            arrived.map(|batch| (batch, RoundTripEvent::Arrived(batch.time, batch.volume)));
        for (batch, event) in sent.chain(arrived) {
            let key = (batch.partition, batch.base_offset);
            match (self.unmatched.remove(&key), event) {
                (Some(RoundTripEvent::Sent(sent)), RoundTripEvent::Arrived(arrived, volume))
                | (Some(RoundTripEvent::Arrived(arrived, volume)), RoundTripEvent::Sent(sent)) => {
                    self.time_round_trip(sent, arrived, volume);
                }
                _ => drop(self.unmatched.insert(key, event)),
            }
        }
    }

    fn time_round_trip(&mut self, sent: Instant, arrived: Instant, volume: Volume) {
        let count = |tallies: &mut BTreeMap<Operation, OperationStats>| {
            let tally = tallies.entry(Operation::RoundTrip).or_default();
            tally.count(&self.window, sent, arrived, volume);
        };
        count(&mut self.totals.tallies);
        let second = self.window.second_of(arrived);
        // A second that was already reported is not updated.
        if let Some(tallies) = second.and_then(|second| self.open.get_mut(&second)) {
            count(tallies);
        }
    }

    /// Finalizes the results after the last update. A batch that has not arrived counts with its
    /// latency so far, and a second that no thread reported counts as having no responses.
    pub fn finish(&mut self, now: Instant, ended: Instant) {
        for event in self.unmatched.values() {
            if let RoundTripEvent::Sent(sent) = event {
                let tally = self.totals.tallies.entry(Operation::RoundTrip).or_default();
                tally.record_latency(&self.window, *sent, now);
            }
        }
        let seconds = ended.saturating_duration_since(self.window.start).as_secs_f64().ceil();
        let reported = self.closed.len();
        let second_count = (seconds as usize).clamp(reported, reported + EMPTY_SECONDS_MAX);
        self.closed.resize_with(second_count, MergedSecond::new);
    }

    /// Returns the CPU time that the busiest thread used within the measurement window.
    pub fn cpu_time_of_busiest(&self) -> Duration {
        self.cpu_times.iter().copied().max().unwrap_or_default()
    }

    /// The counts of the whole run.
    pub fn totals(&self) -> &Counts {
        &self.totals
    }

    /// Returns the results of each operation for the report.
    ///
    /// # Errors
    /// When a histogram cannot be serialized.
    pub fn measured(&self) -> Result<BTreeMap<Operation, OperationResult>> {
        let measured = |(operation, tally): (&Operation, &OperationStats)| {
            let of_second = |second: &MergedSecond| second.get(operation).copied();
            Ok((
                *operation,
                OperationResult {
                    requests: tally.requests,
                    records: tally.records,
                    bytes: tally.bytes,
                    latency_ms: latency(&tally.latency_us),
                    histogram: encode(&tally.latency_us)?,
                    series: self.closed.iter().map(|s| of_second(s).unwrap_or_default()).collect(),
                },
            ))
        };
        self.totals.tallies.iter().map(measured).collect()
    }
}

impl OperationStats {
    fn second(&self) -> Second {
        let latency = latency(&self.latency_us);
        Second {
            requests: self.requests,
            records: self.records,
            bytes: self.bytes,
            p50_ms: latency.p50,
            p99_ms: latency.p99,
            errors: self.errors,
        }
    }
}

/// Converts a histogram in microseconds to a latency summary in milliseconds. An empty histogram
/// yields zeros.
pub(crate) fn latency(histogram_us: &Histogram<u64>) -> Latency {
    let at = |quantile| histogram_us.value_at_quantile(quantile) as f64 / 1000.0;
    Latency {
        mean: histogram_us.mean() / 1000.0,
        p50: at(0.5),
        p95: at(0.95),
        p99: at(0.99),
        p999: at(0.999),
        max: histogram_us.max() as f64 / 1000.0,
    }
}

/// Encodes a histogram in HdrHistogram's portable compressed V2 format, as base64.
fn encode(histogram: &Histogram<u64>) -> Result<String> {
    let mut bytes = Vec::new();
    V2DeflateSerializer::new().serialize(histogram, &mut bytes)?;
    Ok(STANDARD.encode(bytes))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;

    use hdrhistogram::serialization::Deserializer;

    use super::*;
    use crate::measure::thread_stats::{Stats, TimedBatch};

    fn at(start: Instant, milliseconds: u64) -> Instant {
        start + Duration::from_millis(milliseconds)
    }

    #[test]
    fn thread_updates_are_merged_per_second() {
        let begin = Instant::now();
        let window = Window { begin, start: at(begin, 1000), end: at(begin, 3500) };
        let (sender, handovers) = sync_channel(64);
        let volume = Volume { records: 10, bytes: 1000 };
        // Per thread: (scheduled time, response time). Covers the warm-up, seconds 0 to 2 (the last
        // is half a second), and after the end.
        let answers = [
            vec![(0, 500), (900, 1000), (1000, 1500), (3499, 3600)],
            vec![(1999, 2000), (2000, 3400)],
        ];
        for (thread, answers) in answers.into_iter().enumerate() {
            let mut stats = Stats::new(thread, window, sender.clone());
            for (intended, now) in answers {
                let (intended, now) = (at(begin, intended), at(begin, now));
                stats.record_success(Operation::Produce, intended, now, volume);
            }
            stats.roll_intervals(at(begin, 4000));
            stats.finish();
        }
        let mut collector = Collector::new(2, window);
        for handover in handovers.try_iter() {
            collector.add_update(&handover);
        }
        let measured = &collector.measured().expect("histograms")[&Operation::Produce];
        assert_eq!((measured.requests, measured.records, measured.bytes), (4, 40, 4000));
        let seconds: Vec<_> = measured.series.iter().map(|s| (s.requests, s.p99_ms)).collect();
        assert_eq!(seconds, [(2, 500.223), (1, 1.0), (1, 1400.831)]);
        let bytes = STANDARD.decode(&measured.histogram).expect("base64");
        let histogram: Histogram<u64> =
            Deserializer::new().deserialize(&mut bytes.as_slice()).expect("a histogram");
        // Four requests were scheduled within the window; one of them completed after the window
        // ended.
        assert_eq!(histogram.len(), 4);
    }

    #[test]
    fn a_second_is_complete_once_every_thread_has_reported_it_or_ended() {
        let handover = |thread, second, last| {
            let interval = Interval::Second(second);
            let (counts, cpu_time) = (Counts::default(), Duration::from_millis(300));
            StatsUpdate { thread, interval, counts, cpu_time, last }
        };
        let begin = Instant::now();
        let window = Window { begin, start: begin, end: at(begin, 10_000) };
        let mut collector = Collector::new(2, window);
        assert_eq!(collector.add_update(&handover(0, 0, false)).len(), 0);
        assert_eq!(collector.add_update(&handover(0, 1, false)).len(), 0);
        assert_eq!(collector.add_update(&handover(1, 0, true)).len(), 2);
        assert_eq!(collector.add_update(&handover(0, 2, true)).len(), 1);
        assert_eq!(collector.cpu_time_of_busiest(), Duration::from_millis(900));
    }

    #[test]
    fn a_batch_that_never_arrives_counts_with_its_latency_at_the_end() {
        let begin = Instant::now();
        let window = Window { begin, start: begin, end: at(begin, 2_000) };
        let batch = |base_offset, milliseconds| TimedBatch {
            partition: 0,
            base_offset,
            time: at(begin, milliseconds),
            volume: Volume::default(),
        };
        let sent = vec![batch(0, 100), batch(1, 500)];
        let counts = Counts { sent, arrived: vec![batch(0, 101)], ..Counts::default() };
        let (interval, cpu_time) = (Interval::Second(0), Duration::ZERO);
        let mut collector = Collector::new(1, window);
        collector.add_update(&StatsUpdate { thread: 0, interval, counts, cpu_time, last: true });
        collector.finish(at(begin, 3_500), window.end);
        let measured = &collector.measured().expect("histograms")[&Operation::RoundTrip];
        assert_eq!((measured.requests, measured.latency_ms.p50.round()), (1, 1.0));
        assert!(measured.latency_ms.max >= 3_000.0, "{measured:?}");
        assert_eq!(measured.series.len(), 2);
    }
}
