//! Measures how fast consumers drain a backlog, and the producers' latency before and meanwhile.

use std::{
    sync::{Arc, Mutex},
    time::Instant,
};

use hdrhistogram::Histogram;
use tidelog_base::lock;

use super::{
    stats_collector::latency,
    thread_stats::{Volume, histogram, record},
};
use crate::report::Backlog;

/// The measurements of one run's backlog, shared by its producers and consumers.
#[derive(Debug, Clone, Default)]
pub(crate) struct BacklogMeter(Arc<Mutex<DrainProgress>>);

#[derive(Debug, Default)]
struct DrainProgress {
    /// The consumers that have not yet read their part of the backlog.
    consumers_behind: usize,
    /// When the first consumer started.
    started: Option<Instant>,
    /// When the last consumer had read its part.
    drained: Option<Instant>,
    read: Volume,
    produce_before_us: Option<Histogram<u64>>,
    produce_meanwhile_us: Option<Histogram<u64>>,
}

impl BacklogMeter {
    pub fn add_consumer(&self) {
        lock(&self.0).consumers_behind += 1;
    }

    pub fn on_consumer_started(&self, now: Instant) {
        lock(&self.0).started.get_or_insert(now);
    }

    /// Counts a response to a consumer that was behind. `is_drained` is true for its last one.
    pub fn on_fetch(&self, volume: Volume, is_drained: bool, now: Instant) {
        let mut progress = lock(&self.0);
        progress.read += volume;
        progress.consumers_behind -= usize::from(is_drained);
        if progress.consumers_behind == 0 {
            progress.drained = Some(now);
        }
    }

    /// Records the latency of a Produce request. It counts as *meanwhile* if it overlaps the drain.
    pub fn on_produce(&self, intended: Instant, now: Instant) {
        let mut progress = lock(&self.0);
        if progress.drained.is_some_and(|drained| intended >= drained) {
            return;
        }
        let phase = match progress.started {
            None => &mut progress.produce_before_us,
            Some(_) => &mut progress.produce_meanwhile_us,
        };
        record(phase.get_or_insert_with(histogram), now.saturating_duration_since(intended));
    }

    /// Returns the results of a run that was measured until `end`, if its consumers have started.
    pub fn result(&self, end: Instant) -> Option<Backlog> {
        let progress = lock(&self.0);
        let (started, until) = (progress.started?, progress.drained.unwrap_or(end));
        Some(Backlog {
            is_drained: progress.drained.is_some(),
            drain_seconds: until.saturating_duration_since(started).as_secs_f64(),
            records: progress.read.records,
            bytes: progress.read.bytes,
            produce_before_ms: progress.produce_before_us.as_ref().map(latency),
            produce_meanwhile_ms: progress.produce_meanwhile_us.as_ref().map(latency),
            requests_meanwhile: progress.produce_meanwhile_us.as_ref().map_or(0, Histogram::len),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_drain_lasts_until_the_last_consumer_has_read_its_part() {
        let (meter, begin) = (BacklogMeter::default(), Instant::now());
        let at = |milliseconds| begin + Duration::from_millis(milliseconds);
        let volume = Volume { records: 1, bytes: 100 };
        (0..2).for_each(|_| meter.add_consumer());
        meter.on_produce(at(0), at(1));
        meter.on_consumer_started(at(1000));
        meter.on_consumer_started(at(1100));
        meter.on_fetch(volume, true, at(1200));
        meter.on_produce(at(1300), at(1302));
        let unfinished = meter.result(at(1400)).unwrap();
        assert_eq!((unfinished.is_drained, unfinished.drain_seconds), (false, 0.4));
        meter.on_fetch(volume, true, at(1500));
        meter.on_produce(at(1499), at(1501));
        meter.on_produce(at(1500), at(1900));
        let found = meter.result(at(9000)).unwrap();
        assert_eq!((found.drain_seconds, found.bytes, found.requests_meanwhile), (0.5, 200, 2));
        let phases = [found.produce_before_ms, found.produce_meanwhile_ms];
        assert_eq!(phases.map(|latency| latency.unwrap().max), [1.0, 2.0]);
    }
}
