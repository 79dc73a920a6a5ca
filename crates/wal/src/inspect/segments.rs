//! Verifies a partition's segments: by their index where that is whole, and else from one header to
//! the next.

use std::{
    io,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use tidelog_journal::{
    env::{File, FileSystem, read_exact_at},
    error::{DiskError, is_unreadable},
};
use tidelog_types::{BATCH_HEADER_LEN, BatchHeader, Offset, TopicIdPartition};

use super::{Verified, list_or_none, look_at, open, segment_files, whereabouts};
use crate::{
    checkpoint::PartitionEntry,
    index::Interval,
    segment::{Holes, batches_of, header_at, intended_by, is_whole},
};

/// Bytes of the largest batch that a Kafka client can send.
const BATCH_BYTES_MAX: i64 = i32::MAX as i64;

pub(super) fn verify_partition(
    fs: &Arc<dyn FileSystem>,
    dir: &Path,
    id: TopicIdPartition,
    entry: &PartitionEntry,
    verified: &mut Verified,
) -> Result<(), DiskError> {
    let files = files_of_log(&**fs, dir, entry)?;
    let ends: Vec<Offset> = files.iter().skip(1).map(|(_, base)| *base).collect();
    let ends = ends.into_iter().chain([entry.recovery_point]);
    let report_gap = |verified: &mut Verified, before, gap: Range<Offset>| {
        let first = gap.start.max(entry.log_start);
        if first < gap.end {
            let what = format!("offsets {first} to {} are missing or unreadable", gap.end.0 - 1);
            verified.report(whereabouts(fs, dir, before, first).file(), None, Some(id), what);
        }
    };
    let (mut before, mut expected) = (None, Offset::ZERO);
    for ((path, base), end) in files.into_iter().zip(ends) {
        report_gap(verified, before, expected..base);
        if expected > base {
            let last = expected.0 - 1;
            let what = format!("the segment before it has offsets {base} to {last} too");
            verified.report(&path, None, Some(id), what);
        }
        let index = match intended_by(&path) {
            Some(_) => Vec::new(),
            None => look_at(fs, dir, base, |files, segment| segment.whole_entries(files))
                .map_err(|error| DiskError::of("cannot read the index of", &path, error))?,
        };
        let holes = if base < entry.holes_below { Holes::Allowed } else { Holes::None };
        let file = open(&**fs, &path)?;
        let length = file.len().map_err(|error| DiskError::of("cannot read", &path, error))?;
        verified.segments += 1;
        let log_start = entry.log_start;
        let mut check = Check { file: &*file, path: &path, length, holes, log_start, id, verified };
        (before, expected) = (Some(base), check.segment(base..end, &index)?);
    }
    report_gap(verified, before, expected..entry.recovery_point);
    Ok(())
}

/// The files that a start would take for the log, with their base offsets, in order.
fn files_of_log(
    fs: &dyn FileSystem,
    dir: &Path,
    entry: &PartitionEntry,
) -> Result<Vec<(PathBuf, Offset)>, DiskError> {
    let mut files = segment_files(fs, dir)?;
    for path in list_or_none(fs, dir)? {
        if let Some(replaced) = intended_by(&path) {
            files.retain(|(_, base)| !replaced.contains(base));
            files.push((path, replaced.start));
        }
    }
    files.sort_by_key(|(_, base)| *base);
    // What was spilled and not checkpointed is in the WAL as well.
    files.retain(|(_, base)| *base < entry.recovery_point);
    let begun = files.partition_point(|(_, base)| *base <= entry.log_start);
    let is_empty = entry.log_start >= entry.recovery_point;
    Ok(files.split_off(if is_empty { files.len() } else { begun.saturating_sub(1) }))
}

/// One segment file that is being verified.
struct Check<'a> {
    file: &'a dyn File,
    path: &'a Path,
    length: u64,
    holes: Holes,
    /// Damage below it was deleted with its records.
    log_start: Offset,
    id: TopicIdPartition,
    verified: &'a mut Verified,
}

/// Where the next batch is, in bytes, and the offset that it follows.
type Cursor = (u64, Offset);

impl Check<'_> {
    /// Returns the offset up to which everything either reads or was reported.
    fn segment(&mut self, offsets: Range<Offset>, index: &[Interval]) -> Result<Offset, DiskError> {
        let length = self.length;
        let is_there = |entry: &&Interval| {
            entry.bytes > 0 && entry.next <= offsets.end && entry.end_position() <= length
        };
        let mut entries = index.iter().filter(is_there).peekable();
        let (mut position, mut expected) = (0, offsets.start);
        while position < length && expected < offsets.end {
            while entries.next_if(|entry| entry.position < position).is_some() {}
            let vouched = entries.next_if(|e| (e.position, e.base) == (position, expected));
            let next = match vouched {
                Some(entry) if entry.next <= self.log_start => {
                    Some((entry.end_position(), entry.next))
                }
                Some(entry) => Some(self.interval(entry)?),
                None => self.batch((position, expected), offsets.end)?,
            };
            let Some(next) = next else { break };
            assert!(next.0 > position, "each batch is a step ahead");
            (position, expected) = next;
        }
        Ok(expected)
    }

    fn interval(&mut self, entry: &Interval) -> Result<Cursor, DiskError> {
        let offsets = format!("offsets {} to {}", entry.base, entry.next.0 - 1);
        let mut bytes = vec![0; entry.bytes as usize];
        if let Some(error) = self.read(&mut bytes, entry.position)? {
            self.report(entry.position, format!("{offsets} cannot be read: {error}"));
        } else if let Some(batches) = batches_of(&bytes, entry) {
            let log_start = self.log_start;
            for (range, facts) in batches.into_iter().filter(|(_, f)| f.next_offset() > log_start) {
                self.checksum(entry.position + range.start as u64, &bytes[range], &facts);
            }
        } else {
            self.report(entry.position, format!("the headers of {offsets} do not match the index"));
        }
        Ok((entry.end_position(), entry.next))
    }

    /// One batch that no entry vouches for; `None` where nothing tells how the file goes on.
    fn batch(
        &mut self,
        (position, expected): Cursor,
        upper: Offset,
    ) -> Result<Option<Cursor>, DiskError> {
        let mut header = vec![0; (self.length - position).min(BATCH_HEADER_LEN as u64) as usize];
        if let Some(error) = self.read(&mut header, position)? {
            self.report(position, format!("cannot be read from offset {expected} on: {error}"));
            return Ok(None);
        }
        let found = header_at(&header, expected, self.holes).map(|(_, facts)| facts);
        let fits = |bytes: i64| bytes <= BATCH_BYTES_MAX && position + bytes as u64 <= self.length;
        let Some(facts) = found.filter(|facts| fits(facts.batch_bytes())) else {
            self.report(position, format!("no whole batch begins at offset {expected}"));
            return Ok(None);
        };
        let mut batch = vec![0; facts.batch_bytes() as usize];
        let is_believed = match self.read(&mut batch, position)? {
            Some(error) => {
                self.report(position, format!("{} cannot be read: {error}", batch_at(&facts)));
                false
            }
            None => self.checksum(position, &batch, &facts),
        };
        let next = (position + batch.len() as u64, facts.next_offset());
        Ok((is_believed || next.1 <= upper).then_some(next))
    }

    /// Whether a batch is whole.
    fn checksum(&mut self, position: u64, batch: &[u8], facts: &BatchHeader) -> bool {
        if !is_whole(batch, facts) {
            self.report(position, format!("{} does not match its checksum", batch_at(facts)));
            return false;
        }
        self.verified.batches += 1;
        self.verified.bytes += batch.len() as u64;
        true
    }

    /// Fills the buffer; the error, if the disk has lost what was there.
    fn read(&self, buffer: &mut [u8], position: u64) -> Result<Option<io::Error>, DiskError> {
        match read_exact_at(self.file, buffer, position) {
            Ok(()) => Ok(None),
            Err(error) if is_unreadable(&error) => Ok(Some(error)),
            Err(error) => Err(DiskError::of("cannot read", self.path, error)),
        }
    }

    fn report(&mut self, position: u64, what: String) {
        self.verified.report(self.path, Some(position), Some(self.id), what);
    }
}

fn batch_at(facts: &BatchHeader) -> String {
    format!("the batch at offsets {} to {}", facts.base_offset, facts.last_offset())
}
