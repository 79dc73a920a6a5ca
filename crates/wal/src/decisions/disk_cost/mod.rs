//! Estimates what the disk's operations cost from the WAL's own group commits, and derives how the
//! writer and the background jobs use the disk.
//!
//! Architecture invariant: pure.
//!
//! `docs/adr/0038-the-disks-measured-cost-decides.md` has the reasons.

mod estimates;

use std::time::{Duration, Instant};

use tidelog_journal::env::IN_FLIGHT_MAX;

use self::estimates::{Backoff, MeanGroup, RoundTrip, Throughput};
use crate::common::config::WalConfig;

/// The time of a group up to this size is about the round trip.
const SMALL_GROUP_BYTES: u64 = 32 << 10;
/// The time of a smaller group is mostly the round trip, and says little about the throughput.
const LARGE_GROUP_BYTES: u64 = 256 << 10;
/// From this size of groups on, a disk has no throughput to spare for zeros. It is below a
/// large group, which a few clients with five requests in flight can't fill however long they wait.
const ZEROS_GROUP_BYTES: u64 = 128 << 10;
/// While the WAL grows, the disk writes this many bytes for each: the frame, its spill, and zeros.
const GROWING_WAL_WRITES: u32 = 4;
/// The number of groups that the average size covers.
const AVERAGED_GROUPS: u64 = 8;
/// How long a background job may delay a group commit.
const BACKGROUND_DELAY: Duration = Duration::from_millis(3);
/// The bytes that a background job may have in flight while the writer is idle.
pub(crate) const BACKGROUND_BYTES_MAX: u64 = 8 << 20;
/// The same limit beside an active writer on a local disk.
const LOCAL_BACKGROUND_BYTES: u64 = 2 << 20;
/// The writer counts as idle this long after its last group.
const IDLE_AFTER: Duration = Duration::from_secs(1);
/// How long a group may take to write enough to each of many early files.
const EARLY_GROUP_TIME_MAX: Duration = Duration::from_millis(300);
/// Many early files don't pay on a disk if this many groups in a row each took half of that time,
/// and longer than writing them twice.
const COSTLY_GROUPS_MAX: u32 = 3;
/// One operation takes as much of a remote disk's budget as this many bytes.
const REMOTE_OPERATION_BYTES: u64 = 32 << 10;

/// A group's bytes in the WAL, and in early files.
pub(crate) type GroupBytes = (u64, u64);

/// The measured cost of the disk that holds the WAL. Without measurements, the disk is local.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct DiskCost {
    round_trip: RoundTrip,
    /// The throughput of large groups without early files. With them, a disk that seeks slowly
    /// would seem to have little throughput, and get more early files for it.
    sequential: Throughput,
    /// The throughput of all large groups.
    overall: Throughput,
    /// The size of the last few groups, which reacts at once to a burst.
    average_group_bytes: u64,
    /// The same over a second, which the few large groups after a stall hardly change.
    mean_group: MeanGroup,
    written_bytes: u64,
    last_group_at: Option<Instant>,
    /// When zeros were last costly.
    zeros_costly_at: Option<Instant>,
    /// The number of consecutive groups whose early files were too costly.
    costly_groups: u32,
    /// While it lasts, only the busiest partitions use early files.
    early_backoff: Backoff,
}

impl DiskCost {
    /// Records a group that was written and synced in the time `taken` before `now`.
    pub(crate) fn record(
        &mut self,
        (wal_bytes, early_bytes): GroupBytes,
        taken: Duration,
        now: Instant,
    ) {
        let bytes = wal_bytes + early_bytes;
        self.written_bytes += bytes;
        self.round_trip.record(taken, early_bytes == 0 && bytes <= SMALL_GROUP_BYTES, now);
        let elapsed = now.saturating_duration_since(self.last_group_at.unwrap_or(now));
        self.mean_group.record(bytes, elapsed);
        self.sequential.age_by(elapsed);
        self.overall.age_by(elapsed);
        let earlier = if self.is_writer_active(now) { self.average_group_bytes } else { 0 };
        self.average_group_bytes = (earlier * (AVERAGED_GROUPS - 1) + bytes) / AVERAGED_GROUPS;
        self.last_group_at = Some(now);
        if self.is_throughput_short() {
            self.zeros_costly_at = Some(now);
        }
        let is_costly = early_bytes > 0
            && taken > EARLY_GROUP_TIME_MAX / 2
            && self.sequential_bytes_in(taken) > bytes + early_bytes;
        self.costly_groups = if is_costly { self.costly_groups.saturating_add(1) } else { 0 };
        if self.costly_groups >= COSTLY_GROUPS_MAX {
            self.early_backoff.on_failure(now);
        }
        if bytes >= LARGE_GROUP_BYTES {
            self.overall.record(bytes, taken);
            if early_bytes == 0 {
                self.sequential.record(bytes, taken);
            }
        }
    }

    /// Returns whether each operation waits for a long round trip, as on a network volume.
    pub(crate) fn is_remote(&self) -> bool {
        self.round_trip.is_remote
    }

    /// Returns the time of a small group on the otherwise idle disk, if any was measured.
    pub(crate) fn round_trip(&self) -> Option<Duration> {
        self.round_trip.time
    }

    /// Returns whether producers are writing, and leave the disk capacity to spare. Groups grow
    /// large once requests queue for it.
    pub(crate) fn is_lightly_loaded(&self, now: Instant) -> bool {
        self.is_writer_active(now) && self.mean_group.bytes() < LARGE_GROUP_BYTES
    }

    /// Returns the bytes of all recorded groups.
    pub(crate) fn written_bytes(&self) -> u64 {
        self.written_bytes
    }

    /// Returns the number of writes or syncs that one job keeps in flight.
    pub(crate) fn writes_in_flight_max(&self) -> usize {
        if self.is_remote() { IN_FLIGHT_MAX } else { 1 }
    }

    /// Returns the bytes that one more operation is worth.
    pub(crate) fn operation_bytes(&self) -> u64 {
        if self.is_remote() { REMOTE_OPERATION_BYTES } else { 0 }
    }

    /// Returns a partition's unsynced bytes at which writing them once pays for the sync of an
    /// early file: what the disk could write during that round trip.
    pub(crate) fn own_sync_bytes_min(&self, config: &WalConfig) -> u64 {
        let most = config.own_sync_bytes_default();
        match self.round_trip().filter(|_| self.is_remote()) {
            Some(_) if self.early_backoff.until > self.last_group_at => most.saturating_mul(2),
            Some(round_trip) => {
                self.sequential_bytes_in(round_trip).clamp(config.early_bytes_min / 2, most)
            }
            None => most,
        }
    }

    /// Returns the limit on a group's bytes, including those in early files. Each of those files
    /// needs enough to pay for its write.
    pub(crate) fn group_bytes_max(&self, config: &WalConfig, early_files: usize) -> u64 {
        let wanted = match self.is_remote() {
            true => self.own_sync_bytes_min(config).saturating_mul(early_files as u64),
            false => 0,
        };
        wanted.min(self.overall.bytes_in(EARLY_GROUP_TIME_MAX)).max(config.commit_bytes_max)
    }

    /// Returns the bytes that a background job may have in flight. A group commit waits behind
    /// them. A load with large groups doesn't starve the job, which gets as much as a group.
    pub(crate) fn background_bytes_max(&self, now: Instant) -> u64 {
        if !self.is_writer_active(now) {
            return BACKGROUND_BYTES_MAX;
        }
        if !self.is_remote() {
            return LOCAL_BACKGROUND_BYTES;
        }
        let bytes = self.overall.bytes_in(BACKGROUND_DELAY).max(self.average_group_bytes);
        bytes.clamp(LARGE_GROUP_BYTES, BACKGROUND_BYTES_MAX)
    }

    /// Returns whether filling a new WAL file with zeros costs more than it saves. Without zeros,
    /// each group in that file also syncs the file's metadata.
    pub(crate) fn are_zeros_costly(&self, now: Instant) -> bool {
        self.zeros_costly_at.is_some_and(|at| now.saturating_duration_since(at) < IDLE_AFTER)
    }

    /// Returns how long the writer may wait for more requests, after a group that took `taken`.
    /// Beside large groups, the disk has no time to spare.
    pub(crate) fn gathering_time_max(&self, taken: Duration) -> Duration {
        let pays = self.is_remote() && self.mean_group.bytes() < LARGE_GROUP_BYTES;
        self.round_trip().filter(|_| pays).unwrap_or_default().min(taken)
    }

    fn is_throughput_short(&self) -> bool {
        // Groups that share the disk with the spill understate its throughput.
        let share = Duration::from_secs(1) / GROWING_WAL_WRITES;
        let rate_max = self.overall.bytes_in(share).max(Throughput::default().bytes_in(share));
        self.average_group_bytes >= ZEROS_GROUP_BYTES
            || self.is_remote() && self.mean_group.bytes_per_second() > rate_max
    }

    /// Returns what the disk writes to one file in `time`. That isn't measured while every group
    /// has early files, but it is no less than what those groups reach.
    fn sequential_bytes_in(&self, time: Duration) -> u64 {
        let is_outdated = !self.sequential.is_trusted() && self.overall.is_trusted();
        let reached = if is_outdated { self.overall.bytes_in(time) } else { 0 };
        self.sequential.trusted_bytes_in(time).max(reached)
    }

    fn is_writer_active(&self, now: Instant) -> bool {
        self.last_group_at.is_some_and(|at| now.saturating_duration_since(at) < IDLE_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the cost after a small group and then many of `group_kib`.
    fn measured(round_trip_us: u64, mb_per_second: u64, group_kib: u64, now: Instant) -> DiskCost {
        let mut cost = DiskCost::default();
        cost.record((4096, 0), Duration::from_micros(round_trip_us), now);
        let micros = round_trip_us.max((group_kib << 10) / mb_per_second);
        (0..200)
            .for_each(|_| cost.record((group_kib << 10, 0), Duration::from_micros(micros), now));
        cost
    }

    #[test]
    fn limits_follow_the_disks_round_trip_and_throughput() {
        let (config, now) = (WalConfig::new("/data"), Instant::now());
        // In KiB: for an early file, for a group with 100 of them, and in the background.
        for (name, (round_trip_us, mb_per_second, group_kib), expected) in [
            ("local", (100, 1000, 1000), (2048, 4096, 2048)),
            ("volume, light load", (800, 128, 4), (128, 12_800, 393)),
            ("volume, full load", (800, 128, 1000), (128, 12_800, 1000)),
            ("fast volume", (800, 1024, 1000), (800, 80_000, 3000)),
            ("slow volume", (800, 16, 1000), (128, 4687, 1000)),
            ("slow flushes", (5000, 512, 4000), (2048, 150_000, 4000)),
        ] {
            let cost = measured(round_trip_us, mb_per_second, group_kib, now);
            let kib = |bytes: u64| (bytes + 512) >> 10;
            let found = (
                kib(cost.own_sync_bytes_min(&config)),
                kib(cost.group_bytes_max(&config, 100)),
                kib(cost.background_bytes_max(now)),
            );
            assert_eq!(found, expected, "{name}");
            assert_eq!(cost.background_bytes_max(now + IDLE_AFTER), BACKGROUND_BYTES_MAX, "{name}");
        }
    }

    #[test]
    fn early_files_that_are_slower_than_writing_twice_raise_the_threshold_for_a_while() {
        let (config, now) = (WalConfig::new("/data"), Instant::now());
        for (groups, millis, expected_kib) in [(2, 400, 128), (3, 400, 4096), (50, 160, 128)] {
            let mut cost = measured(800, 128, 4000, now);
            let taken = Duration::from_millis(millis);
            (0..groups).for_each(|_| cost.record((4096, 12 << 20), taken, now));
            assert_eq!(cost.own_sync_bytes_min(&config) >> 10, expected_kib, "{groups} {millis}");
            cost.record((4096, 0), Duration::from_millis(1), now + Duration::from_secs(5));
            assert_eq!(cost.own_sync_bytes_min(&config) >> 10, 128);
        }
    }

    #[test]
    fn the_threshold_follows_the_disk_although_every_group_has_early_files() {
        for (before_mb_per_second, mb_per_second, expected_kib) in
            [(1024, 128, 128), (16, 1024, 800)]
        {
            let mut now = Instant::now();
            let mut cost = measured(800, before_mb_per_second, 1000, now);
            for _ in 0..1100 {
                now += Duration::from_millis(10);
                cost.record((0, mb_per_second * 10_000), Duration::from_millis(10), now);
            }
            let bytes = cost.own_sync_bytes_min(&WalConfig::new("/data"));
            assert_eq!((bytes + 512) >> 10, expected_kib, "{mb_per_second} MB/s");
        }
    }

    #[test]
    fn a_stall_does_not_end_a_light_load() {
        let (mut cost, mut now) = (DiskCost::default(), Instant::now());
        for (name, groups, kib, millis, is_light) in [
            ("light", 3000, 48, 1, true),
            ("a stall", 1, 48, 200, true),
            ("its backlog", 20, 480, 2, true),
            ("heavy", 250, 2000, 4, false),
            ("light again", 1000, 48, 1, true),
        ] {
            for _ in 0..groups {
                now += Duration::from_millis(millis);
                cost.record((kib << 10, 0), Duration::from_millis(millis), now);
            }
            assert_eq!(cost.is_lightly_loaded(now), is_light, "{name}");
        }
    }

    #[test]
    fn zeros_are_costly_only_while_the_disks_throughput_is_short() {
        for (name, round_trip_us, group_kib, expected) in [
            ("local", 100, 32, false),
            ("local, large groups", 100, 160, true),
            ("five batches in flight", 3000, 80, false),
            ("49 MB/s", 1000, 48, true),
            ("a saturated volume", 9000, 160, true),
        ] {
            let (mut cost, mut now) = (DiskCost::default(), Instant::now());
            let taken = Duration::from_micros(round_trip_us);
            for _ in 0..3000 {
                now += taken;
                cost.record((group_kib << 10, 0), taken, now);
            }
            assert_eq!(cost.are_zeros_costly(now), expected, "{name}");
            assert!(!cost.are_zeros_costly(now + IDLE_AFTER), "{name}");
        }
    }

    #[test]
    fn only_small_groups_on_a_remote_disk_wait_for_more_requests() {
        let wait_us = |(round_trip_us, group_kib, taken_us)| {
            let cost = measured(round_trip_us, 128, group_kib, Instant::now());
            cost.gathering_time_max(Duration::from_micros(taken_us)).as_micros()
        };
        let cases = [(100, 4, 100), (2000, 80, 9000), (90_000, 4, 800), (2000, 999, 9000)];
        assert_eq!(cases.map(wait_us), [0, 2000, 800, 0]);
    }
}
