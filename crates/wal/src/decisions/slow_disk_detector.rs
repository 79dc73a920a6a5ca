//! Tracks how long the WAL's recent writes took, to recognise a disk that hangs or stays slow.

use std::time::{Duration, Instant};

use tidelog_types::replication_messages::RecentSyncs;

/// A write is slow if this many like it exceed the timeout together.
const WRITES_PER_TIMEOUT: usize = 4;
/// The delay that thread scheduling may add to the measured time of a write that isn't slow.
const SCHEDULING_MARGIN: Duration = Duration::from_millis(50);
/// The shortest period of a summary. A disk that stalls again and again has fast syncs in between.
const SUMMARY_PERIOD_MIN: Duration = Duration::from_millis(250);
/// From this many bytes for each second of writing, the load explains a slow sync. It is the WAL's
/// share of a saturated volume of 125 MiB/s.
const OVERLOAD_THROUGHPUT: f64 = 30e6;

/// The write in flight and the last completed ones. A write includes its sync.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct WriteTimes {
    started_at: Option<Instant>,
    completed_at: Option<Instant>,
    /// The durations of the last completed writes, newest first.
    durations: [Duration; WRITES_PER_TIMEOUT],
    period: PeriodTotals,
}

/// The sums over the writes since the last summary.
#[derive(Debug, Clone, Copy, Default)]
struct PeriodTotals {
    /// When the last group of the last summary completed.
    started_at: Option<Instant>,
    bytes: u64,
    seconds: f64,
    squared_seconds: f64,
}

impl WriteTimes {
    pub(crate) fn start(&mut self, now: Instant) {
        self.started_at = Some(now);
    }

    pub(crate) fn complete(&mut self, bytes: u64, now: Instant) {
        let Some(duration) = self.in_flight_for(now) else { return };
        self.durations.rotate_right(1);
        self.durations[0] = duration;
        (self.started_at, self.completed_at) = (None, Some(now));
        self.period.bytes += bytes;
        self.add_to_summary(duration);
    }

    /// Counts a write in the next summary, even if it is not a group's.
    pub(crate) fn add_to_summary(&mut self, duration: Duration) {
        self.period.seconds += duration.as_secs_f64();
        self.period.squared_seconds += duration.as_secs_f64().powi(2);
    }

    /// Summarises the writes since the last summary. `None` if there were none, or it is too soon.
    pub(crate) fn take_summary(&mut self, has_backlog: bool) -> Option<RecentSyncs> {
        let PeriodTotals { started_at, bytes, seconds, squared_seconds } = self.period;
        let ended_at = self.completed_at?;
        if started_at.is_some_and(|at| ended_at < at + SUMMARY_PERIOD_MIN) {
            return None;
        }
        self.period = PeriodTotals { started_at: Some(ended_at), ..PeriodTotals::default() };
        Some(RecentSyncs {
            time: Duration::try_from_secs_f64(squared_seconds / seconds).unwrap_or_default(),
            is_overloaded: has_backlog || bytes as f64 > seconds * OVERLOAD_THROUGHPUT,
        })
    }

    pub(crate) fn in_flight_for(&self, now: Instant) -> Option<Duration> {
        self.started_at.map(|at| now.saturating_duration_since(at))
    }

    /// Whether the latest writes were all slow, and took longer than `timeout` together. One fast
    /// write ends that, and so does being idle for `timeout`.
    pub(crate) fn is_slow(&self, now: Instant, timeout: Duration) -> bool {
        let is_slow =
            |taken: &Duration| *taken > timeout / WRITES_PER_TIMEOUT as u32 + SCHEDULING_MARGIN;
        let idle_until = self.started_at.unwrap_or(now);
        let is_recent = self.completed_at.is_some_and(|at| idle_until <= at + timeout);
        let completed = self.durations.into_iter().take_while(|taken| is_recent && is_slow(taken));
        completed.chain(self.in_flight_for(now).filter(is_slow)).sum::<Duration>() > timeout
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_summary_weights_each_sync_by_its_duration() {
        let (mut times, mut now) = (WriteTimes::default(), Instant::now());
        for (writes, kib, has_backlog, expected) in [
            (&[2, 2, 200, 2, 2, 200][..], 100, false, Some((196, false))),
            (&[2, 2], 4, false, None),
            (&[2; 200], 4, true, Some((2, true))),
            (&[100; 4], 4096, false, Some((100, true))),
            (&[], 0, false, None),
        ] {
            for millis in writes {
                times.start(now);
                now += Duration::from_millis(*millis);
                times.complete(kib << 10, now);
            }
            let summary = times.take_summary(has_backlog);
            assert_eq!(summary.map(|it| (it.time.as_millis(), it.is_overloaded)), expected);
        }
        let stalled_idle_frame = Duration::from_millis(250);
        times.add_to_summary(stalled_idle_frame);
        times.start(now + stalled_idle_frame);
        times.complete(1, now + stalled_idle_frame);
        assert_eq!(times.take_summary(false).unwrap().time, stalled_idle_frame);
    }

    #[test]
    fn a_disk_is_slow_once_consecutive_slow_writes_exceed_the_timeout() {
        let ms = Duration::from_millis;
        for (completed, idle, in_flight, is_slow) in [
            (&[500; 9][..], 0, 500, false),
            (&[1500, 400, 1500], 0, 0, false),
            (&[600; 3], 0, 300, false),
            (&[600; 3], 0, 600, true),
            (&[600; 4], 0, 0, true),
            (&[], 0, 2100, true),
            (&[2100], 1000, 0, true),
            (&[2100], 2100, 0, false),
            (&[2100, 5], 0, 0, false),
        ] {
            let (mut times, mut now) = (WriteTimes::default(), Instant::now());
            for taken in completed {
                times.start(now);
                now += ms(*taken);
                times.complete(1, now);
            }
            times.start(now + ms(idle));
            let found = times.is_slow(now + ms(idle + in_flight), ms(2000));
            assert_eq!(found, is_slow, "{completed:?}, {idle}, {in_flight}");
        }
    }
}
