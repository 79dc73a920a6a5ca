//! Verifies a partition's segment files, using the index where it is intact and otherwise walking
//! from one batch header to the next.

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

use super::{VerifyReport, list_or_none, locate_damage, open, segment_files, with_segment};
use crate::{
    files::segment::{Holes, batches_of, header_at, swap_range_of},
    formats::{batches::has_valid_crc, checkpoint::PartitionEntry, index::IndexInterval},
};

/// The size of the largest batch that a Kafka client can send.
const BATCH_BYTES_MAX: i64 = i32::MAX as i64;

pub(super) fn verify_partition(
    fs: &Arc<dyn FileSystem>,
    dir: &Path,
    id: TopicIdPartition,
    entry: &PartitionEntry,
    verified: &mut VerifyReport,
) -> Result<(), DiskError> {
    let files = files_of_log(&**fs, dir, entry)?;
    let ends: Vec<Offset> = files.iter().skip(1).map(|(_, base)| *base).collect();
    let ends = ends.into_iter().chain([entry.recovery_point]);
    let report_gap = |verified: &mut VerifyReport, before, gap: Range<Offset>| {
        let first = gap.start.max(entry.log_start);
        if first < gap.end {
            let what = format!("offsets {first} to {} are missing or unreadable", gap.end.0 - 1);
            verified.report(locate_damage(fs, dir, before, first).file(), None, Some(id), what);
        }
    };
    let (mut before, mut expected) = (None, Offset::ZERO);
    for ((path, base), end) in files.into_iter().zip(ends) {
        report_gap(verified, before, expected..base);
        if expected > base {
            let last = expected.0 - 1;
            let what = format!("offsets {base} to {last} overlap the previous segment");
            verified.report(&path, None, Some(id), what);
        }
        let (index, stale_from) = match swap_range_of(&path) {
            Some(_) => (Vec::new(), None),
            None => with_segment(fs, dir, base, |files, segment| {
                Ok((segment.valid_entries(files)?, segment.stale_from(files)?))
            })
            .map_err(|error| DiskError::of("cannot read the index of the segment", &path, error))?,
        };
        let end = stale_from.map_or(end, |stale_from| stale_from.min(end));
        let holes = if base < entry.holes_below { Holes::Allowed } else { Holes::None };
        let file = open(&**fs, &path)?;
        let length = file.len().map_err(|error| DiskError::of("cannot read", &path, error))?;
        verified.segments += 1;
        let log_start = entry.log_start;
        let mut check =
            SegmentVerifier { file: &*file, path: &path, length, holes, log_start, id, verified };
        (before, expected) = (Some(base), check.verify_segment(base..end, &index)?);
    }
    report_gap(verified, before, expected..entry.recovery_point);
    Ok(())
}

/// Returns the files that recovery would use as the partition's log, with their base offsets, in
/// offset order.
fn files_of_log(
    fs: &dyn FileSystem,
    dir: &Path,
    entry: &PartitionEntry,
) -> Result<Vec<(PathBuf, Offset)>, DiskError> {
    let mut files = segment_files(fs, dir)?;
    for path in list_or_none(fs, dir)? {
        if let Some(replaced) = swap_range_of(&path) {
            files.retain(|(_, base)| !replaced.contains(base));
            files.push((path, replaced.start));
        }
    }
    files.sort_by_key(|(_, base)| *base);
    // Ignore segments at or above the recovery point: they are not checkpointed, so their batches
    // are still in the WAL.
    files.retain(|(_, base)| *base < entry.recovery_point);
    let begun = files.partition_point(|(_, base)| *base <= entry.log_start);
    let is_empty = entry.log_start >= entry.recovery_point;
    Ok(files.split_off(if is_empty { files.len() } else { begun.saturating_sub(1) }))
}

/// One segment file that is being verified.
struct SegmentVerifier<'a> {
    file: &'a dyn File,
    path: &'a Path,
    length: u64,
    holes: Holes,
    /// The log start offset. Damage below it is ignored, because those records are deleted.
    log_start: Offset,
    id: TopicIdPartition,
    verified: &'a mut VerifyReport,
}

/// The byte position of the next batch, and the end offset of the previous one.
type Cursor = (u64, Offset);

impl SegmentVerifier<'_> {
    /// Verifies the segment, and returns the offset up to which every batch was either valid or
    /// reported as damaged.
    fn verify_segment(
        &mut self,
        offsets: Range<Offset>,
        index: &[IndexInterval],
    ) -> Result<Offset, DiskError> {
        let length = self.length;
        let is_in_range = |entry: &&IndexInterval| {
            entry.bytes > 0 && entry.next <= offsets.end && entry.end_position() <= length
        };
        let mut entries = index.iter().filter(is_in_range).peekable();
        let (mut position, mut expected) = (0, offsets.start);
        while position < length && expected < offsets.end {
            while entries.next_if(|entry| entry.position < position).is_some() {}
            let indexed = entries.next_if(|e| (e.position, e.base) == (position, expected));
            let next = match indexed {
                Some(entry) if entry.next <= self.log_start => {
                    Some((entry.end_position(), entry.next))
                }
                Some(entry) => Some(self.verify_interval(entry)?),
                None => self.verify_batch((position, expected), offsets.end)?,
            };
            let Some(next) = next else { break };
            assert!(
                next.0 > position,
                "a segment scan did not advance: it went from position {position} to {}",
                next.0
            );
            (position, expected) = next;
        }
        Ok(expected)
    }

    fn verify_interval(&mut self, entry: &IndexInterval) -> Result<Cursor, DiskError> {
        let offsets = format!("offsets {} to {}", entry.base, entry.next.0 - 1);
        let mut bytes = vec![0; entry.bytes as usize];
        if let Some(error) = self.read(&mut bytes, entry.position)? {
            self.report(entry.position, format!("{offsets} cannot be read: {error}"));
        } else if let Some(batches) = batches_of(&bytes, entry) {
            let log_start = self.log_start;
            for (range, batch_header) in
                batches.into_iter().filter(|(_, f)| f.next_offset() > log_start)
            {
                self.verify_crc(entry.position + range.start as u64, &bytes[range], &batch_header);
            }
        } else {
            self.report(entry.position, format!("the headers of {offsets} do not match the index"));
        }
        Ok((entry.end_position(), entry.next))
    }

    /// Verifies one batch that no index entry covers. Returns `None` if the position of the next
    /// batch cannot be determined.
    fn verify_batch(
        &mut self,
        (position, expected): Cursor,
        upper: Offset,
    ) -> Result<Option<Cursor>, DiskError> {
        let mut header = vec![0; (self.length - position).min(BATCH_HEADER_LEN as u64) as usize];
        if let Some(error) = self.read(&mut header, position)? {
            self.report(
                position,
                format!("the segment cannot be read from offset {expected} on: {error}"),
            );
            return Ok(None);
        }
        let found = header_at(&header, expected, self.holes).map(|(_, batch_header)| batch_header);
        let fits = |bytes: i64| bytes <= BATCH_BYTES_MAX && position + bytes as u64 <= self.length;
        let Some(batch_header) = found.filter(|batch_header| fits(batch_header.batch_bytes()))
        else {
            self.report(position, format!("no whole batch begins at offset {expected}"));
            return Ok(None);
        };
        let mut batch = vec![0; batch_header.batch_bytes() as usize];
        let is_valid = match self.read(&mut batch, position)? {
            Some(error) => {
                self.report(
                    position,
                    format!("{} cannot be read: {error}", batch_at(&batch_header)),
                );
                false
            }
            None => self.verify_crc(position, &batch, &batch_header),
        };
        let next = (position + batch.len() as u64, batch_header.next_offset());
        Ok((is_valid || next.1 <= upper).then_some(next))
    }

    /// Verifies a batch's CRC, counts the batch or reports it as damaged, and returns whether it is
    /// valid.
    fn verify_crc(&mut self, position: u64, batch: &[u8], batch_header: &BatchHeader) -> bool {
        if !has_valid_crc(batch, batch_header) {
            self.report(
                position,
                format!("{} does not match its checksum", batch_at(batch_header)),
            );
            return false;
        }
        self.verified.batches += 1;
        self.verified.bytes += batch.len() as u64;
        true
    }

    /// Fills `buffer` from the file. Returns `Ok(Some(error))` if the disk cannot read those bytes.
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

fn batch_at(batch_header: &BatchHeader) -> String {
    format!("the batch at offsets {} to {}", batch_header.base_offset, batch_header.last_offset())
}
