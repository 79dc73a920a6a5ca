//! Makes a segment's index anew from its log.

use std::io;

use tidelog_journal::env::Open;
use tidelog_types::Offset;

use super::{
    batches::{LogFile, Stop, walk},
    file::{ENTRIES_AT_ONCE, Extent, Segment},
};
use crate::{files::file_cache::FileCache, index::Interval};

impl Segment {
    /// Makes the index anew for the batches below `end`. Entries that are whole stay: they vouch
    /// for headers that may be damaged by now. What no entry vouches for and no batch fills gets
    /// an entry that fails every read.
    pub(super) fn rebuild(
        &self,
        files: &FileCache,
        end: Offset,
        limit: Option<u64>,
    ) -> io::Result<Extent> {
        let log = files.read(self.log_id, &self.log)?;
        let path = self.index.display();
        tracing::warn!(%path, "segment index damaged or missing; rebuilding");
        let log = LogFile { file: &*log, lost: &self.lost };
        // The file may have lost its end, however far it went once.
        let limit = log.file.len()?.min(limit.unwrap_or(u64::MAX));
        let mut entries: Vec<Interval> = Vec::new();
        let mut at = Interval::first(self.base);
        for old in self.whole_entries(files)?.into_iter().filter(|e| e.next <= end) {
            if old.position < at.position || old.base < at.base || old.end_position() > limit {
                continue;
            }
            self.fill(log, &mut entries, &mut at, old.base, old.position)?;
            if (at.position, at.next) == (old.position, old.base) {
                entries.push(old);
                at = old.following();
            }
        }
        self.fill(log, &mut entries, &mut at, end, limit)?;
        self.replace_index(files, &entries)?;
        Ok(Extent { entries: entries.len() as u64, open: at })
    }

    /// Makes entries for what lies between `at` and the given place.
    fn fill(
        &self,
        log: LogFile<'_>,
        entries: &mut Vec<Interval>,
        at: &mut Interval,
        upper: Offset,
        limit: u64,
    ) -> io::Result<()> {
        let mut found = walk(log, *at, upper, limit, self.interval_bytes(), self.holes())?;
        found.close();
        entries.extend(found.complete);
        *at = found.open;
        if found.stop != Stop::Upper && limit > at.position {
            let end = Interval { next: upper, position: limit, ..*at };
            entries.push(at.refused_up_to(&end));
            *at = entries[entries.len() - 1].following();
        }
        Ok(())
    }

    /// The entries of its index that match their checksums.
    pub(crate) fn whole_entries(&self, files: &FileCache) -> io::Result<Vec<Interval>> {
        let (mut whole, tells_times) = (Vec::new(), self.tells_times(files)?);
        let count = self.entries_on_disk(files)?;
        for start in (0..count).step_by(ENTRIES_AT_ONCE as usize) {
            let entries = self.read_entries(files, start..count.min(start + ENTRIES_AT_ONCE))?;
            whole.extend(entries.into_iter().flatten().map(|old| Interval { tells_times, ..old }));
        }
        Ok(whole)
    }

    fn replace_index(&self, files: &FileCache, entries: &[Interval]) -> io::Result<()> {
        let handle = files.write(&self.index, Open::CreateOrOpen)?;
        handle.file.set_len(0)?;
        self.lost_index.cut(0);
        self.write_entries(&*handle.file, 0, entries)
    }
}
