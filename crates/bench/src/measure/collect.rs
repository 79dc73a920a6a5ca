//! Adds up what the threads hand over, and says what each second and the whole came to.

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

use super::stats::{Counts, Handover, Part, Tally, Volume, Window};
use crate::report::{Latency, Measured, Operation, Second};

/// One second of all threads.
pub(crate) type SecondOfAll = BTreeMap<Operation, Second>;

/// What has been handed over so far.
pub(crate) struct Collector {
    window: Window,
    /// Batches that were seen at one end of their way only, by partition and base offset.
    halves: HashMap<(i32, i64), Half>,
    /// By thread: the first second that it has not handed over.
    next: Vec<u32>,
    /// Seconds that some threads have not handed over.
    open: BTreeMap<u32, BTreeMap<Operation, Tally>>,
    closed: Vec<SecondOfAll>,
    totals: Counts,
    /// By thread: the processor time that it used within the measured time.
    cpu_times: Vec<Duration>,
}

/// One end of a batch's way.
#[derive(Debug, Clone, Copy)]
enum Half {
    Sent(Instant),
    Arrived(Instant, Volume),
}

impl Collector {
    pub fn new(threads: usize, window: Window) -> Collector {
        Collector {
            window,
            halves: HashMap::new(),
            next: vec![0; threads],
            open: BTreeMap::new(),
            closed: Vec::new(),
            totals: Counts::default(),
            cpu_times: vec![Duration::ZERO; threads],
        }
    }

    /// Adds what a thread hands over; gives the seconds that are complete now.
    pub fn take(&mut self, handover: &Handover) -> &[SecondOfAll] {
        self.totals.merge(&handover.counts);
        if let Part::Second(second) = handover.part {
            let tallies = self.open.entry(second).or_default();
            for (operation, tally) in &handover.counts.tallies {
                tallies.entry(*operation).or_default().merge(tally);
            }
            self.next[handover.thread] = second + 1;
            self.cpu_times[handover.thread] += handover.cpu_time;
        }
        self.join(&handover.counts);
        if handover.last {
            self.next[handover.thread] = u32::MAX;
        }
        let complete = self.next.iter().copied().min().unwrap_or(u32::MAX);
        let closed_before = self.closed.len();
        while let Some(second) = self.open.first_entry().filter(|open| *open.key() < complete) {
            let tallies = second.remove();
            self.closed.push(tallies.iter().map(|(kind, tally)| (*kind, tally.second())).collect());
        }
        &self.closed[closed_before..]
    }

    /// Times the batches both ends of whose way are known now.
    fn join(&mut self, counts: &Counts) {
        let sent = counts.sent.iter().map(|batch| (batch, Half::Sent(batch.time)));
        let arrived = counts.arrived.iter();
        let arrived = arrived.map(|batch| (batch, Half::Arrived(batch.time, batch.volume)));
        for (batch, half) in sent.chain(arrived) {
            let place = (batch.partition, batch.base_offset);
            match (self.halves.remove(&place), half) {
                (Some(Half::Sent(sent)), Half::Arrived(arrived, volume))
                | (Some(Half::Arrived(arrived, volume)), Half::Sent(sent)) => {
                    self.time_round_trip(sent, arrived, volume);
                }
                _ => drop(self.halves.insert(place, half)),
            }
        }
    }

    fn time_round_trip(&mut self, sent: Instant, arrived: Instant, volume: Volume) {
        let count = |tallies: &mut BTreeMap<Operation, Tally>| {
            let tally = tallies.entry(Operation::RoundTrip).or_default();
            tally.count(&self.window, sent, arrived, volume);
        };
        count(&mut self.totals.tallies);
        let second = self.window.second_of(arrived);
        // A second that is told already stays as it was told.
        if let Some(tallies) = second.and_then(|second| self.open.get_mut(&second)) {
            count(tallies);
        }
    }

    /// Nothing more will be handed over of a time that has ended. What has not arrived by now has
    /// waited at least so long, and in seconds that nobody has told of nothing was answered.
    pub fn finish(&mut self, now: Instant, ended: Instant) {
        for half in self.halves.values() {
            if let Half::Sent(sent) = half {
                let tally = self.totals.tallies.entry(Operation::RoundTrip).or_default();
                tally.waited(&self.window, *sent, now);
            }
        }
        let seconds = ended.saturating_duration_since(self.window.start).as_secs_f64().ceil();
        let told = self.closed.len().max(seconds as usize);
        self.closed.resize_with(told, SecondOfAll::new);
    }

    /// How busy the busiest thread was: the processor time that it used within the measured time.
    pub fn cpu_time_of_busiest(&self) -> Duration {
        self.cpu_times.iter().copied().max().unwrap_or_default()
    }

    /// The counts of the whole run.
    pub fn totals(&self) -> &Counts {
        &self.totals
    }

    /// What the report says of each kind of operation.
    ///
    /// # Errors
    /// When a histogram cannot be written.
    pub fn measured(&self) -> Result<BTreeMap<Operation, Measured>> {
        let measured = |(operation, tally): (&Operation, &Tally)| {
            let of_second = |second: &SecondOfAll| second.get(operation).copied();
            Ok((
                *operation,
                Measured {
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

impl Tally {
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

/// A distribution in milliseconds of one in microseconds; zeros where nothing was measured.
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

/// The form that every HdrHistogram reads.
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
    use crate::measure::stats::{Batch, Stats};

    fn at(start: Instant, milliseconds: u64) -> Instant {
        start + Duration::from_millis(milliseconds)
    }

    #[test]
    fn what_threads_hand_over_adds_up_second_by_second() {
        let begin = Instant::now();
        let window = Window { begin, start: at(begin, 1000), end: at(begin, 3500) };
        let (sender, handovers) = sync_channel(64);
        let volume = Volume { records: 10, bytes: 1000 };
        // By thread: intended, answered. Warm-up, seconds 0 to 2 (half a one), after the end.
        let answers = [
            vec![(0, 500), (900, 1000), (1000, 1500), (3499, 3600)],
            vec![(1999, 2000), (2000, 3400)],
        ];
        for (thread, answers) in answers.into_iter().enumerate() {
            let mut stats = Stats::new(thread, window, sender.clone());
            for (intended, now) in answers {
                let (intended, now) = (at(begin, intended), at(begin, now));
                stats.answered(Operation::Produce, intended, now, volume);
            }
            stats.turn(at(begin, 4000));
            stats.finish();
        }
        let mut collector = Collector::new(2, window);
        for handover in handovers.try_iter() {
            collector.take(&handover);
        }
        let measured = &collector.measured().expect("histograms")[&Operation::Produce];
        assert_eq!((measured.requests, measured.records, measured.bytes), (4, 40, 4000));
        let seconds: Vec<_> = measured.series.iter().map(|s| (s.requests, s.p99_ms)).collect();
        assert_eq!(seconds, [(2, 500.223), (1, 1.0), (1, 1400.831)]);
        let bytes = STANDARD.decode(&measured.histogram).expect("base64");
        let histogram: Histogram<u64> =
            Deserializer::new().deserialize(&mut bytes.as_slice()).expect("a histogram");
        // Four were meant to begin in the measured time, one of them was answered after it.
        assert_eq!(histogram.len(), 4);
    }

    #[test]
    fn a_second_is_complete_once_every_thread_has_handed_it_over_or_ended() {
        let handover = |thread, second, last| {
            let part = Part::Second(second);
            let (counts, cpu_time) = (Counts::default(), Duration::from_millis(300));
            Handover { thread, part, counts, cpu_time, last }
        };
        let begin = Instant::now();
        let window = Window { begin, start: begin, end: at(begin, 10_000) };
        let mut collector = Collector::new(2, window);
        assert_eq!(collector.take(&handover(0, 0, false)).len(), 0);
        assert_eq!(collector.take(&handover(0, 1, false)).len(), 0);
        assert_eq!(collector.take(&handover(1, 0, true)).len(), 2);
        assert_eq!(collector.take(&handover(0, 2, true)).len(), 1);
        assert_eq!(collector.cpu_time_of_busiest(), Duration::from_millis(900));
    }

    #[test]
    fn a_batch_that_never_arrives_has_waited_until_the_end() {
        let begin = Instant::now();
        let window = Window { begin, start: begin, end: at(begin, 2_000) };
        let batch = |base_offset, milliseconds| Batch {
            partition: 0,
            base_offset,
            time: at(begin, milliseconds),
            volume: Volume::default(),
        };
        let sent = vec![batch(0, 100), batch(1, 500)];
        let counts = Counts { sent, arrived: vec![batch(0, 101)], ..Counts::default() };
        let (part, cpu_time) = (Part::Second(0), Duration::ZERO);
        let mut collector = Collector::new(1, window);
        collector.take(&Handover { thread: 0, part, counts, cpu_time, last: true });
        collector.finish(at(begin, 3_500), window.end);
        let measured = &collector.measured().expect("histograms")[&Operation::RoundTrip];
        assert_eq!((measured.requests, measured.latency_ms.p50.round()), (1, 1.0));
        assert!(measured.latency_ms.max >= 3_000.0, "{measured:?}");
        assert_eq!(measured.series.len(), 2);
    }
}
