//! Decides how compaction and the producers share the last free bytes of a disk.
//!
//! Architecture invariant: pure.

/// Compaction may keep the disk's size divided by this from the producers.
const DISK_SHARE: u64 = 32;
/// A lack of space starts no pass that could free less than the log's size divided by this.
const GAIN_DIVISOR: u64 = 100;

/// Returns whether uncompacted bytes must not wait for `min.cleanable.dirty.ratio` or for their
/// segment's roll, because they exceed the disk's free space.
pub(crate) fn is_urgent(uncompacted_bytes: u64, log_bytes: u64, free_bytes: u64) -> bool {
    uncompacted_bytes > free_bytes.max(log_bytes / GAIN_DIVISOR)
}

/// Returns the bytes that the spill leaves free, so that compaction can empty a full disk.
/// `rewrite_bytes` is the size of the largest segment that a pass may write.
pub(crate) fn reserved_bytes(rewrite_bytes: u64, disk_bytes: u64) -> u64 {
    free_bytes_needed(0, rewrite_bytes, u64::MAX).min(disk_bytes / DISK_SHARE)
}

/// Returns the free space that a pass needs to add `next_bytes` to `written_bytes` of output.
///
/// A large output leaves the producers `wal_bytes`. A smaller one leaves only its own size, because
/// the producers would soon stop without it.
pub(crate) fn free_bytes_needed(written_bytes: u64, next_bytes: u64, wal_bytes: u64) -> u64 {
    next_bytes + (written_bytes + next_bytes).min(wal_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pass_needs_room_for_its_output_and_leaves_as_much_up_to_the_wals_need() {
        for (written, next, needed) in [(0, 0, 0), (0, 10, 20), (40, 10, 60), (500, 10, 110)] {
            assert_eq!(free_bytes_needed(written, next, 100), needed);
        }
    }

    #[test]
    fn uncompacted_bytes_are_urgent_once_they_exceed_the_free_space_and_are_worth_a_pass() {
        for (uncompacted, free, expected) in
            [(50, 50, false), (51, 50, true), (10, 0, false), (11, 0, true)]
        {
            assert_eq!(is_urgent(uncompacted, 1000, free), expected, "{uncompacted} {free}");
        }
    }

    #[test]
    fn the_reserved_room_fits_one_segment_unless_that_takes_much_of_the_disk() {
        assert_eq!([0, 10, 1000].map(|rewrite| reserved_bytes(rewrite, 3200)), [0, 20, 100]);
    }
}
