//! Spreads the spill's writes over time while the disk has capacity to spare.
//!
//! Architecture invariant: pure.
//!
//! A group commit waits behind whatever the spill has in flight, and a volume delays everything
//! once a burst has used up its budget. So under a light load, the spill visits the partitions in
//! turn, and writes only a little faster than the producers. On a remote disk, the zeros of a
//! growing WAL share that pace: the spill yields whatever they write beyond the producers' rate.
//! `docs/adr/0049-the-spill-keeps-pace-with-the-producers.md` has the reasons.

use std::time::{Duration, Instant};

use tidelog_journal::chain::ZEROS_PER_SECOND_MIN;

/// The partitions that the spill visits in a second under a light load, at most for each of its
/// threads. A partition's batches stay unspilled until its turn comes again.
const VISITS_PER_SECOND: f64 = 256.0;
/// More visits than those of one thread only serve to give each partition a turn this often.
const CYCLE_SECONDS: f64 = 8.0;
/// A visit to a partition's files costs at least as much as writing this many bytes.
pub(crate) const VISIT_BYTES: u64 = 32 << 10;
/// The bytes that a pass may write to a remote disk for each byte that the WAL writes meanwhile.
const REMOTE_SPEED_FACTOR: f64 = 1.15;
/// The same for a local disk. It has no budget to save, and a slower pass only takes more memory.
const LOCAL_SPEED_FACTOR: f64 = 1.25;
/// Apart from yielding to zeros, the pace never makes one pass take longer than this, because
/// retention, compaction and the removal of topics wait for its end.
const PASS_SECONDS_MAX: f64 = 2.0;
/// Each pass writes a checkpoint of all partitions, so it takes at least their number divided by
/// this.
const PASSES_PER_CYCLE: f64 = 8.0;

/// Returns the rate of visits in a directory with this number of logs.
pub(crate) fn visits_per_second(logs: usize, threads: usize) -> f64 {
    (logs as f64 / CYCLE_SECONDS).min(threads as f64 * VISITS_PER_SECOND).max(VISITS_PER_SECOND)
}

/// Returns how many partitions have their turn `elapsed` after the last ones, in a directory with
/// this number of logs. Returns 0 while those are too few for a pass.
pub(crate) fn visits_due(elapsed: Duration, logs: usize, visits_per_second: f64) -> usize {
    let least = (logs as f64 / PASSES_PER_CYCLE).max(VISITS_PER_SECOND);
    let due = elapsed.as_secs_f64() * visits_per_second;
    if due < least { 0 } else { due.min(3.0 * least) as usize }
}

/// The bytes that the WAL's other threads have written since the start.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WalWrites {
    /// The groups of the writer.
    pub(crate) groups: u64,
    /// The zeros of the preallocator.
    pub(crate) zeros: u64,
}

/// The progress of one pass, against that of the producers.
#[derive(Debug)]
pub(crate) struct SpillPace {
    started: Instant,
    /// The WAL's totals when the pass began.
    before: WalWrites,
    is_remote: bool,
    /// The rate at which the pass proceeds even if the producers write nothing.
    bytes_per_second_min: f64,
    spent_bytes: u64,
}

impl SpillPace {
    /// `visits` has the bytes that the pass writes to each partition.
    pub(crate) fn new(
        visits: impl Iterator<Item = u64>,
        visits_per_second: f64,
        is_remote: bool,
        before: WalWrites,
        now: Instant,
    ) -> SpillPace {
        let pass_bytes: u64 = visits.map(|bytes| bytes.max(VISIT_BYTES)).sum();
        let in_time = pass_bytes as f64 / PASS_SECONDS_MAX;
        SpillPace {
            started: now,
            before,
            is_remote,
            bytes_per_second_min: in_time.max(visits_per_second * VISIT_BYTES as f64),
            spent_bytes: 0,
        }
    }

    /// Records a write of `bytes` to one partition.
    pub(crate) fn on_visit(&mut self, bytes: u64) {
        self.spent_bytes += bytes.max(VISIT_BYTES);
    }

    /// Returns whether the pass should wait before its next write.
    pub(crate) fn is_ahead(&self, written: WalWrites, now: Instant) -> bool {
        let seconds = now.saturating_duration_since(self.started).as_secs_f64();
        let group_bytes = (written.groups - self.before.groups) as f64;
        let (spent_bytes, bytes_min) =
            (self.spent_bytes as f64, seconds * self.bytes_per_second_min);
        if !self.is_remote {
            return spent_bytes > LOCAL_SPEED_FACTOR * group_bytes + bytes_min;
        }
        let zero_bytes = (written.zeros - self.before.zeros) as f64;
        let usual_zero_bytes = group_bytes.max(seconds * ZEROS_PER_SECOND_MIN as f64);
        let hurried_zero_bytes = (zero_bytes - usual_zero_bytes).max(0.0);
        spent_bytes + hurried_zero_bytes > (REMOTE_SPEED_FACTOR * group_bytes).max(bytes_min)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_have_their_turn_in_passes_of_at_least_an_eighth() {
        for (millis, logs, expected) in [
            (900, 4, 0),
            (1000, 4, 256),
            (1500, 2000, 384),
            (60_000, 2000, 768),
            (4000, 10_000, 0),
            (5000, 10_000, 1280),
        ] {
            let due = visits_due(Duration::from_millis(millis), logs, visits_per_second(logs, 1));
            assert_eq!(due, expected, "{logs} logs after {millis} ms");
        }
    }

    #[test]
    fn more_threads_visit_faster_only_among_many_partitions() {
        let cases = [(2000, 8), (10_000, 1), (10_000, 2), (10_000, 8), (100_000, 8)];
        let rates = cases.map(|(logs, threads)| visits_per_second(logs, threads) as u64);
        assert_eq!(rates, [256, 256, 512, 1250, 2048]);
    }

    /// Returns the milliseconds that a pass takes beside these rates, in MiB a second.
    fn pass_millis(
        is_remote: bool,
        visits: u64,
        kib: u64,
        group_rate: u64,
        zero_rate: u64,
    ) -> Option<u64> {
        let start = Instant::now();
        let written = |millis: u64| WalWrites {
            groups: 77 + (group_rate << 20) * millis / 1000,
            zeros: 99 + (zero_rate << 20) * millis / 1000,
        };
        let sizes = (0..visits).map(|_| kib << 10);
        let mut pace = SpillPace::new(sizes, 256.0, is_remote, written(0), start);
        (0..visits).for_each(|_| pace.on_visit(kib << 10));
        (0..10_000).find(|ms| !pace.is_ahead(written(*ms), start + Duration::from_millis(*ms)))
    }

    #[test]
    fn a_pass_is_faster_than_the_producers_and_ends_without_them() {
        for (visits, kib, wal_mib_per_second, expected_millis) in [
            (256, 1, 0, 1000),
            (10_000, 1, 0, 2000),
            (400, 640, 0, 2000),
            (256, 64, 0, 2000),
            (4, 65_536, 200, 1114),
        ] {
            let millis = pass_millis(true, visits, kib, wal_mib_per_second, 0);
            assert_eq!(millis, Some(expected_millis), "{visits} of {kib} KiB");
        }
    }

    #[test]
    fn a_pass_yields_only_to_zeros_that_outrun_the_producers_and_their_own_lowest_rate() {
        for (group_rate, zero_rate, expected_millis) in
            [(30, 0, 928), (30, 30, 928), (30, 33, 1016), (30, 60, 7112), (0, 16, 2000)]
        {
            let millis = pass_millis(true, 128, 256, group_rate, zero_rate);
            assert_eq!(millis, Some(expected_millis), "{zero_rate} beside {group_rate} MiB/s");
        }
    }

    #[test]
    fn a_pass_on_a_local_disk_is_faster_and_ignores_zeros() {
        for (group_rate, zero_rate, expected_millis) in
            [(0, 0, 2000), (200, 0, 678), (200, 400, 678)]
        {
            let millis = pass_millis(false, 4, 65_536, group_rate, zero_rate);
            assert_eq!(millis, Some(expected_millis), "{zero_rate} beside {group_rate} MiB/s");
        }
    }
}
