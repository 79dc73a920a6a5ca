//! Chooses the segment size of a topic for which neither it nor the broker sets one.
//!
//! Retention and compaction free space by whole segments. So a segment must be a small part of
//! its partition's limit, and of its disk.

use crate::TopicSettings;

/// A partition at its size limit has at least this many segments.
const SEGMENTS_PER_LIMIT: u64 = 4;
/// A full disk has at least this many.
const SEGMENTS_PER_DISK: u64 = 256;
/// Smaller segments would cost more in files and syncs than they save.
const BYTES_MIN: u32 = 1 << 20;

impl TopicSettings {
    /// Returns `segment.bytes`, reduced to fit the size limit and a disk of `disk_bytes`. The
    /// largest batch still fits into a segment.
    #[must_use]
    pub fn fitted_segment_bytes(&self, disk_bytes: Option<u64>) -> u32 {
        let limit = if self.is_uploaded() {
            self.effective_local_retention_bytes()
        } else if self.has_delete_policy() {
            self.retention_bytes
        } else {
            -1
        };
        let for_limit = u64::try_from(limit).map_or(u64::MAX, |bytes| bytes / SEGMENTS_PER_LIMIT);
        let for_disk = disk_bytes.map_or(u64::MAX, |bytes| bytes / SEGMENTS_PER_DISK);
        let fitting = u32::try_from(for_limit.min(for_disk)).unwrap_or(u32::MAX);
        fitting.max(BYTES_MIN).max(self.max_message_bytes).min(self.segment_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_segment_is_a_small_part_of_the_limit_and_of_the_disk() {
        for (overrides, disk_gib, expected_mib) in [
            ("", None, 1024),
            ("", Some(1000), 1024),
            ("", Some(80), 320),
            ("retention.bytes=104857600", Some(80), 25),
            ("retention.bytes=0", None, 1),
            ("retention.bytes=0 max.message.bytes=8388608", None, 8),
            ("retention.bytes=0 cleanup.policy=compact", None, 1024),
            ("remote.storage.enable=true local.retention.bytes=41943040", None, 10),
        ] {
            let pairs = overrides.split(' ').filter_map(|pair| pair.split_once('='));
            let settings = TopicSettings::default().with_overrides(pairs).expect("valid");
            let fitted = settings.fitted_segment_bytes(disk_gib.map(|gib: u64| gib << 30));
            assert_eq!(fitted >> 20, expected_mib, "{overrides} {disk_gib:?}");
        }
    }
}
