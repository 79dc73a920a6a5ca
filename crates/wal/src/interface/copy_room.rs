//! How much of the data disk new replicas may take, so that other partitions keep working.

use crate::interface::wal::Wal;

/// The share of the disk that new replicas leave free, in percent. With less, `tidelog status`
/// calls the disk almost full.
const FREE_PERCENT_MIN: u64 = 5;
/// The WAL has this many files of the full size under a load, such as a copy.
const FILES_UNDER_LOAD: u64 = 3;

/// What the room for new replicas depends on. All sizes are in bytes.
#[derive(Debug, Clone, Copy)]
struct DiskUse {
    total: u64,
    free: u64,
    /// At most this much is acknowledged, and must still be written to segments.
    unspilled: u64,
    /// The present size of the WAL's files, or `None` if they are on another volume.
    wal_files: Option<u64>,
    /// `wal.file.bytes`
    full_wal_file: u64,
}

impl Wal {
    /// Returns how many more bytes new replicas may take, or `None` if the file system doesn't
    /// report its space.
    #[must_use]
    pub fn room_for_copies(&self) -> Option<u64> {
        let shared = self.shared();
        let (total, free) = self.disk_bytes();
        let (wal_files, (_, tail_bytes)) = (shared.pool.all_files_bytes(), shared.budget.used());
        let disk = DiskUse {
            total: total?,
            free: free?,
            // The tail cache also has spilled records, and the WAL's files have unused space.
            unspilled: tail_bytes.min(wal_files),
            wal_files: shared.config.wal_dir.is_none().then_some(wal_files),
            full_wal_file: shared.config.file_bytes,
        };
        Some(disk.room())
    }
}

impl DiskUse {
    fn room(self) -> u64 {
        // The WAL grows with the copy's load, and then needs the free space for one more file.
        let wal_growth = self.wal_files.map_or(0, |bytes| {
            (FILES_UNDER_LOAD * self.full_wal_file).saturating_sub(bytes) + self.full_wal_file
        });
        let kept_free = self.total / 100 * FREE_PERCENT_MIN + self.unspilled + wal_growth;
        self.free.saturating_sub(kept_free)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_room_leaves_space_for_the_wal_to_grow_and_for_unspilled_records() {
        for (free, unspilled, wal_files, room) in [
            (900, 0, Some(6), 600),
            (714, 0, Some(192), 600),
            (714, 100, Some(192), 500),
            (500, 0, Some(406), 386),
            (290, 0, Some(6), 0),
            (290, 0, None, 240),
        ] {
            let disk = DiskUse { total: 1000, free, unspilled, wal_files, full_wal_file: 64 };
            assert_eq!(disk.room(), room, "{disk:?}");
        }
    }
}
