//! Chooses the size of new WAL files from the recent load, so that an idle node takes little disk.
//!
//! Architecture invariant: pure.
//!
//! `docs/adr/0053-wal-files-follow-the-load.md` has the reasons.

use std::time::{Duration, Instant};

use crate::common::config::WalConfig;

/// The load is measured in periods of this length.
pub(crate) const PERIOD: Duration = Duration::from_secs(30);
/// A file holds this many times the bytes of a period, so a load reaches the full size in few
/// steps.
const PERIODS_PER_FILE: u64 = 8;
/// Files shrink only by this factor or to the smallest size, because each change writes new files.
const SHRINK_FACTOR_MIN: u64 = 4;

/// The size of new WAL files. It rises at once, and falls at the end of a period.
#[derive(Debug)]
pub(crate) struct FileSize {
    bytes: u64,
    bytes_min: u64,
    bytes_max: u64,
    /// The start of the period, and the WAL's total of written bytes at that time.
    period_start: (Instant, u64),
}

impl FileSize {
    /// Begins with the size of the files that the last run has left, because its load may return.
    pub(crate) fn new(config: &WalConfig, found_bytes: u64, now: Instant) -> FileSize {
        let bytes_max = config.file_bytes;
        let bytes_min = config.first_file_bytes.min(bytes_max);
        let bytes = found_bytes.clamp(bytes_min, bytes_max);
        FileSize { bytes, bytes_min, bytes_max, period_start: (now, 0) }
    }

    /// Returns the size for a WAL that has written `written_bytes` since it was opened.
    pub(crate) fn update(&mut self, written_bytes: u64, now: Instant) -> u64 {
        let (started, written_before) = self.period_start;
        assert!(written_bytes >= written_before, "the WAL's total of written bytes has fallen");
        let wanted = (written_bytes - written_before) * PERIODS_PER_FILE;
        let fitting = wanted.next_power_of_two().clamp(self.bytes_min, self.bytes_max);
        self.bytes = self.bytes.max(fitting);
        if now.saturating_duration_since(started) >= PERIOD {
            self.period_start = (now, written_bytes);
            if fitting <= (self.bytes / SHRINK_FACTOR_MIN).max(self.bytes_min) {
                self.bytes = fitting;
            }
        }
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_grow_at_once_and_shrink_after_a_much_lighter_period() {
        let start = Instant::now();
        let (mut size, mut written) = (FileSize::new(&WalConfig::new("/data"), 0, start), 0);
        for (second, kib, expected_mib) in [
            (1, 8, 2),
            (30, 200, 2),
            (31, 2000, 16),
            (32, 900_000, 64),
            (60, 0, 64),
            (90, 4000, 64),
            (119, 500, 64),
            (120, 0, 4),
            (150, 0, 2),
        ] {
            written += kib << 10;
            let bytes = size.update(written, start + Duration::from_secs(second));
            assert_eq!(bytes, expected_mib << 20, "after {second} s");
        }
    }
}
