//! Rebuilds a segment's index from its log file.

use std::io;

use tidelog_journal::env::OpenMode;
use tidelog_types::Offset;

use super::{
    batch_scan::{LogFile, ScanEnd, scan_batches},
    log_segment::{ENTRIES_AT_ONCE, Segment, SegmentExtent},
};
use crate::{files::file_cache::FileCache, index::IndexInterval};

impl Segment {
    /// Rebuilds the index for the batches below `end`. Valid entries are kept, because they can
    /// detect headers that were damaged since. A range with neither a valid entry nor valid batches
    /// gets an entry that fails every read.
    pub(super) fn rebuild(
        &self,
        files: &FileCache,
        end: Offset,
        limit: Option<u64>,
    ) -> io::Result<SegmentExtent> {
        let log = files.read(self.log_id, &self.log)?;
        let path = self.index.display();
        tracing::warn!(%path, "segment index damaged or missing; rebuilding");
        let log = LogFile { file: &*log, unreadable: &self.unreadable };
        // The file may have lost its end, so never scan past its current length.
        let limit = log.file.len()?.min(limit.unwrap_or(u64::MAX));
        let mut entries: Vec<IndexInterval> = Vec::new();
        let mut cursor = IndexInterval::first(self.base);
        for old in self.valid_entries(files)?.into_iter().filter(|e| e.next <= end) {
            if old.position < cursor.position
                || old.base < cursor.base
                || old.end_position() > limit
            {
                continue;
            }
            self.fill(log, &mut entries, &mut cursor, old.base, old.position)?;
            if (cursor.position, cursor.next) == (old.position, old.base) {
                entries.push(old);
                cursor = old.following();
            }
        }
        self.fill(log, &mut entries, &mut cursor, end, limit)?;
        self.replace_index(files, &entries)?;
        Ok(SegmentExtent { entries: entries.len() as u64, open: cursor })
    }

    /// Adds index entries for the batches between `cursor` and offset `upper` or position `limit`.
    fn fill(
        &self,
        log: LogFile<'_>,
        entries: &mut Vec<IndexInterval>,
        cursor: &mut IndexInterval,
        upper: Offset,
        limit: u64,
    ) -> io::Result<()> {
        let mut scan =
            scan_batches(log, *cursor, upper, limit, self.interval_bytes(), self.holes())?;
        scan.close();
        entries.extend(scan.complete);
        *cursor = scan.open;
        if scan.stop != ScanEnd::ReachedTarget && limit > cursor.position {
            let end = IndexInterval { next: upper, position: limit, ..*cursor };
            entries.push(cursor.damaged_up_to(&end));
            *cursor = entries[entries.len() - 1].following();
        }
        Ok(())
    }

    /// Returns the index entries whose checksums match.
    pub(crate) fn valid_entries(&self, files: &FileCache) -> io::Result<Vec<IndexInterval>> {
        let (mut valid, has_max_timestamps) = (Vec::new(), self.has_max_timestamps(files)?);
        let count = self.entries_on_disk(files)?;
        for start in (0..count).step_by(ENTRIES_AT_ONCE as usize) {
            let entries = self.read_entries(files, start..count.min(start + ENTRIES_AT_ONCE))?;
            valid.extend(
                entries
                    .into_iter()
                    .flatten()
                    .map(|old| IndexInterval { has_max_timestamps, ..old }),
            );
        }
        Ok(valid)
    }

    fn replace_index(&self, files: &FileCache, entries: &[IndexInterval]) -> io::Result<()> {
        let handle = files.write(&self.index, OpenMode::CreateOrOpen)?;
        handle.file.set_len(0)?;
        self.unreadable_index.truncate(0);
        self.write_entries(&*handle.file, 0, entries)
    }
}
