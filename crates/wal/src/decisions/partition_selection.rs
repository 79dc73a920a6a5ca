//! Picks the partitions that a spill pass writes.
//!
//! Architecture invariant: pure.
//!
//! Visiting a partition's files costs as much as writing some tens of kilobytes to them, and a
//! checkpoint costs something for every partition. So a partition with few bytes is *deferred*: it
//! stays in the tail cache and the WAL until it has more, or memory is short, or it is overdue.
//! `docs/adr/0033-small-partitions-wait-in-the-wal.md` has the reasons.

use std::cmp::Reverse;

use crate::common::config::WalConfig;

/// A partition is deferred below the tail cache's base size divided by this: 512 KiB by default.
const WRITE_DIVISOR: u64 = 96;
/// A visit without bytes, or an entry in the checkpoint, counts as `write_min` divided by this.
const OVERHEAD_DIVISOR: u64 = 32;
/// Visits to nearly empty partitions are spread over at most this many passes. Each pass writes a
/// checkpoint of all partitions, so more passes would make the cost quadratic.
const VISIT_PASSES_MAX: u64 = 8;
/// The number of WAL files that a few partitions may keep from being recycled.
const WAL_FILES_MIN: u64 = 3;

/// A partition that has frames to spill.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SpillCandidate {
    /// The memory of its durable batches that are not in segments.
    pub(crate) bytes: u64,
    /// Its first frame that the checkpoint does not cover.
    pub(crate) oldest_needed: u64,
    /// Whether it holds an early file, which a spill adopts without copying, and then releases.
    pub(crate) has_early_file: bool,
}

/// The sizes by which passes are planned, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SpillSizes {
    /// A partition with less is deferred.
    pub(crate) write_min: u64,
    /// A pass starts when this much is unspilled and not deferred.
    pub(crate) pass_min: u64,
    /// A pass takes no further partition beyond this, because it frees memory only at its end.
    pub(crate) pass_max: u64,
    /// What a visit to a partition with fewer bytes counts against `pass_max`.
    pub(crate) visit_min: u64,
    /// Memory is short when this much is unspilled. No partition is deferred then.
    pub(crate) unspilled_max: u64,
}

impl SpillSizes {
    /// Returns the sizes for a directory with this number of logs. A pass that copies batches
    /// competes with the WAL for the disk, so it starts sooner. A pass that mostly adopts early
    /// files costs about ten syncs regardless of its size.
    pub(crate) fn new(config: &WalConfig, logs: usize, is_mostly_early: bool) -> SpillSizes {
        let (base, limit) = (config.tail_base(), config.tail_bytes_max);
        assert!(
            base <= limit,
            "the record cache's base size, {base} bytes, exceeds its limit of {limit}"
        );
        let write_min = base / WRITE_DIVISOR;
        let pass_min = (logs as u64 * write_min / OVERHEAD_DIVISOR).clamp(base / 4, limit / 4);
        let pass_max = (limit / 8).max(base / 2);
        let visit_max = VISIT_PASSES_MAX * pass_max / logs.max(1) as u64;
        SpillSizes {
            write_min,
            pass_min: if is_mostly_early { 2 * pass_min } else { pass_min },
            pass_max,
            visit_min: (write_min / OVERHEAD_DIVISOR).min(visit_max),
            unspilled_max: limit / 4 * 3,
        }
    }

    /// Returns the bytes of the deferred partitions.
    pub(crate) fn deferred_bytes(&self, candidates: &[SpillCandidate]) -> u64 {
        let bytes = candidates.iter().map(|candidate| candidate.bytes);
        bytes.filter(|bytes| *bytes < self.write_min).sum()
    }

    /// Returns the WAL's size above which the partitions in its oldest files are overdue. The more
    /// partitions have frames, the more must be written before visiting them all is worthwhile.
    pub(crate) fn wal_bytes_due(&self, config: &WalConfig, candidates: usize) -> u64 {
        let least = (WAL_FILES_MIN * config.file_bytes).min(config.wal_bytes_max / 2);
        (candidates as u64 * 2 * self.write_min).clamp(least, config.wal_bytes_max / 4 * 3)
    }

    /// Returns the indexes of the partitions to spill: those with early files, then those with
    /// frames up to `overdue_through` and the `in_turn` oldest, oldest first, then the fewest
    /// others that hold `wanted` bytes.
    pub(crate) fn pick(
        &self,
        candidates: &[SpillCandidate],
        overdue_through: u64,
        in_turn: usize,
        wanted: u64,
    ) -> Vec<usize> {
        let (mut picked, mut others): (Vec<usize>, Vec<usize>) =
            (0..candidates.len()).partition(|index| candidates[*index].has_early_file);
        let fullest_first = |index: &usize| Reverse(candidates[*index].bytes);
        others.sort_by_key(|index| (candidates[*index].oldest_needed, fullest_first(index)));
        let is_overdue = |index: &usize| candidates[*index].oldest_needed <= overdue_through;
        let due = others.partition_point(is_overdue).max(in_turn).min(others.len());
        others[due..].sort_by_key(|index| (fullest_first(index), *index));
        let mut bytes: u64 = picked.iter().map(|index| candidates[*index].bytes).sum();
        let mut cost = 0;
        for (rank, index) in others.into_iter().enumerate() {
            let candidate = &candidates[index];
            if cost >= self.pass_max || (bytes >= wanted && rank >= due) {
                break;
            }
            picked.push(index);
            bytes += candidate.bytes;
            cost += candidate.bytes.max(self.visit_min);
        }
        assert!(
            wanted == 0 || picked.is_empty() == candidates.is_empty(),
            "a flush that must free {wanted} bytes selected {} of {} partitions, expected at \
             least one",
            picked.len(),
            candidates.len()
        );
        picked
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const SIZES: SpillSizes =
        SpillSizes { write_min: 64, pass_min: 0, pass_max: 100, visit_min: 2, unspilled_max: 0 };

    fn copied((bytes, oldest_needed): (u64, u64)) -> SpillCandidate {
        SpillCandidate { bytes, oldest_needed, has_early_file: false }
    }

    fn config(tail_mib: u64, wal_mib: u64) -> WalConfig {
        let (tail_bytes_max, wal_bytes_max) = (tail_mib * MIB, wal_mib * MIB);
        WalConfig { tail_bytes_max, wal_bytes_max, ..WalConfig::new("/data") }
    }

    #[test]
    fn the_number_of_passes_does_not_grow_with_the_number_of_partitions() {
        for partitions in [20_000, 100_000] {
            let sizes = SpillSizes::new(&config(48, 1024), partitions, false);
            let picked = sizes.pick(&vec![copied((100, 1)); partitions], 1, 0, 0);
            assert_eq!(partitions.div_ceil(picked.len()), 8, "{partitions} partitions");
        }
    }

    #[test]
    fn a_pass_takes_overdue_partitions_then_the_fullest_up_to_its_limit() {
        for (candidates, overdue_through, wanted, expected) in [
            (&[][..], 0, 5, &[][..]),
            (&[(7, 1), (8, 2), (7, 3)], 0, 11, &[1, 0]),
            (&[(1, 1), (1, 1), (9, 1), (1, 1)], 0, 6, &[2]),
            (&[(7, 1)], 0, 0, &[]),
            (&[(1, 10), (90, 99), (1, 11)], 10, 46, &[0, 1]),
            (&[(1, 10), (90, 99), (1, 9)], 10, 0, &[2, 0]),
            (&[(60, 3), (60, 2), (60, 1)], 3, 0, &[2, 1]),
            (&[(50, 1), (70, 1), (60, 1)], 0, 180, &[1, 2]),
        ] {
            let all: Vec<SpillCandidate> = candidates.iter().copied().map(copied).collect();
            assert_eq!(SIZES.pick(&all, overdue_through, 0, wanted), expected, "{candidates:?}");
        }
    }

    #[test]
    fn partitions_have_their_turn_oldest_first_and_no_more_than_are_due() {
        let candidates = [(1, 7), (2, 5), (1, 5), (9, 8), (1, 5)].map(copied);
        assert_eq!(SIZES.pick(&candidates, 0, 2, 0), [1, 2]);
        assert_eq!(SIZES.pick(&candidates, 0, 2, 10), [1, 2, 3]);
        assert_eq!(SIZES.pick(&candidates, 5, 2, 0), [1, 2, 4]);
    }

    #[test]
    fn empty_visits_count_towards_the_limit_of_a_pass() {
        assert_eq!(SIZES.pick(&[copied((0, 1)); 1000], 1, 0, 0).len(), 50);
    }

    #[test]
    fn every_partition_with_an_early_file_is_picked() {
        let early = |bytes| SpillCandidate { has_early_file: true, ..copied((bytes, 1)) };
        assert_eq!(SIZES.pick(&[early(500), copied((40, 1)), early(1)], 0, 0, 270), [0, 2]);
    }

    #[test]
    fn passes_grow_with_the_partitions_as_far_as_memory_allows() {
        for (tail_mib, logs, pass_min_mib) in
            [(48, 4, 12), (48, 100_000, 12), (1024, 4, 12), (1024, 6400, 100), (1024, 100_000, 256)]
        {
            let sizes = SpillSizes::new(&config(tail_mib, 2048), logs, false);
            assert_eq!(sizes.pass_min, pass_min_mib * MIB, "{logs} logs in {tail_mib} MiB");
        }
    }

    #[test]
    fn the_wal_grows_with_the_partitions_that_have_frames() {
        for (wal_mib, candidates, due_mib) in
            [(2048, 4, 192), (2048, 1000, 1000), (2048, 10_000, 1536), (256, 4, 128)]
        {
            let config = config(1024, wal_mib);
            let due =
                SpillSizes::new(&config, candidates, false).wal_bytes_due(&config, candidates);
            assert_eq!(due, due_mib * MIB, "{candidates} partitions in {wal_mib} MiB");
        }
    }
}
