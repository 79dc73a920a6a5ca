//! Tracks how long the WAL's recent writes took, to recognise a disk that hangs or stays slow.

use std::time::{Duration, Instant};

/// A write is slow if this many like it exceed the timeout together.
const WRITES_PER_TIMEOUT: usize = 4;
/// The delay that thread scheduling may add to the measured time of a write that isn't slow.
const SCHEDULING_MARGIN: Duration = Duration::from_millis(50);

/// The write in flight and the last completed ones. A write includes its sync.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct WriteTimes {
    started_at: Option<Instant>,
    completed_at: Option<Instant>,
    /// The durations of the last completed writes, newest first.
    durations: [Duration; WRITES_PER_TIMEOUT],
}

impl WriteTimes {
    pub(crate) fn start(&mut self, now: Instant) {
        self.started_at = Some(now);
    }

    pub(crate) fn complete(&mut self, now: Instant) {
        let Some(duration) = self.in_flight_for(now) else { return };
        self.durations.rotate_right(1);
        self.durations[0] = duration;
        (self.started_at, self.completed_at) = (None, Some(now));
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
                times.complete(now);
            }
            times.start(now + ms(idle));
            let found = times.is_slow(now + ms(idle + in_flight), ms(2000));
            assert_eq!(found, is_slow, "{completed:?}, {idle}, {in_flight}");
        }
    }
}
