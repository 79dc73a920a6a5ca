//! Rebuilds a segment's index from its log file.

use std::{io, path::Path};

use tidelog_journal::env::OpenMode;
use tidelog_types::{BATCH_HEADER_LEN, BatchHeader, LeaderEpoch, Offset};

use super::{
    FileRegion,
    batch_scan::{LogFile, ScanEnd, batches_of, header_at, scan_batches},
    log_segment::{ENTRIES_AT_ONCE, Segment, SegmentExtent, base_of},
    unreadable_blocks::is_missing_or_unreadable,
};
use crate::{files::file_cache::FileCache, formats::index::IndexInterval};

/// The end of a run of batches that have no index entries.
#[derive(Clone, Copy)]
struct GapEnd {
    upper: Offset,
    /// The byte position.
    limit: u64,
    /// That of the next batch, if it is known.
    leader_epoch: Option<LeaderEpoch>,
}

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
            if cursor.next < old.base {
                let leader_epoch = self.epoch_at(files, &old)?;
                let gap_end = GapEnd { upper: old.base, limit: old.position, leader_epoch };
                self.fill(files, log, &mut entries, &mut cursor, gap_end)?;
            }
            if (cursor.position, cursor.next) == (old.position, old.base) {
                entries.push(old);
                cursor = old.following();
            }
        }
        let first = IndexInterval::first(end);
        let leader_epoch = self.read_neighbour(files, end, |next| next.epoch_at(files, &first))?;
        let gap_end = GapEnd { upper: end, limit, leader_epoch };
        self.fill(files, log, &mut entries, &mut cursor, gap_end)?;
        self.replace_index(files, &entries)?;
        Ok(SegmentExtent::new(entries.len() as u64, cursor))
    }

    /// Adds index entries for the batches between `cursor` and offset `upper` or position `limit`.
    fn fill(
        &self,
        files: &FileCache,
        log: LogFile<'_>,
        entries: &mut Vec<IndexInterval>,
        cursor: &mut IndexInterval,
        GapEnd { upper, limit, leader_epoch }: GapEnd,
    ) -> io::Result<()> {
        let mut scan =
            scan_batches(log, *cursor, upper, limit, self.interval_bytes(), self.holes())?;
        let before = match entries.last() {
            Some(previous) => self.last_epoch_in(files, previous)?,
            None => self.last_epoch_of_previous(files)?,
        };
        scan.check_ends(before, leader_epoch);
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

    fn last_epoch_of_previous(&self, files: &FileCache) -> io::Result<Option<LeaderEpoch>> {
        let bases = files.fs().list(self.dir())?.into_iter().filter_map(|path| base_of(&path));
        let Some(base) = bases.filter(|base| *base < self.base).max() else { return Ok(None) };
        self.read_neighbour(files, base, |previous| {
            let (_, last) = previous.last_entry_below(files, self.base, u64::MAX)?;
            if last.next == self.base { previous.last_epoch_in(files, &last) } else { Ok(None) }
        })
    }

    /// Reads from the segment that starts at `base`, if there is one.
    fn read_neighbour(
        &self,
        files: &FileCache,
        base: Offset,
        read: impl FnOnce(&Segment) -> io::Result<Option<LeaderEpoch>>,
    ) -> io::Result<Option<LeaderEpoch>> {
        let other =
            Segment::new(files, self.dir(), base, self.interval_bytes(), self.holes(), None);
        let found = read(&other);
        other.close_descriptors(files);
        found.or_else(|error| if is_missing_or_unreadable(&error) { Ok(None) } else { Err(error) })
    }

    /// Returns the leader epoch of an interval's first batch. It needs no index.
    fn epoch_at(
        &self,
        files: &FileCache,
        interval: &IndexInterval,
    ) -> io::Result<Option<LeaderEpoch>> {
        let header = IndexInterval { bytes: BATCH_HEADER_LEN as u64, ..*interval };
        let bytes = FileRegion::read(files, self, &[header])?.bytes;
        Ok(header_at(&bytes, interval.base, self.holes()).and_then(|(_, it)| written_epoch(&it)))
    }

    fn last_epoch_in(
        &self,
        files: &FileCache,
        interval: &IndexInterval,
    ) -> io::Result<Option<LeaderEpoch>> {
        let bytes = FileRegion::read(files, self, &[*interval])?.bytes;
        let batches = batches_of(&bytes, interval).unwrap_or_default();
        Ok(batches.iter().rev().find_map(|(_, batch)| written_epoch(batch)))
    }

    fn dir(&self) -> &Path {
        self.log.parent().expect("a segment must be in a directory")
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

/// An empty batch may stand for lost records, and then has a guessed epoch.
fn written_epoch(batch: &BatchHeader) -> Option<LeaderEpoch> {
    (batch.records_count > 0).then_some(batch.leader_epoch)
}
