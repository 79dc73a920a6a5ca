//! Writes segments anew, with batches without records in place of what is missing.

use std::{ops::Range, path::Path, time::Duration};

use bytes::Bytes;
use tidelog_journal::{
    checksum::crc32c,
    env::FileSystem,
    error::{DiskError, sync_dir},
};
use tidelog_types::{
    BATCH_HEADER_LEN, BatchHeader, Entry, LeaderEpoch, Offset, ProducerEpoch, ProducerId,
    batch_header::{BATCH_CRC_START, BATCH_OVERHEAD_LEN, NO_TIMESTAMP},
};

use super::{
    Loss, StoppedLog,
    walk::{DamagedSegment, Part, ranges, walk},
};
use crate::{
    checkpoint::{PartitionEntry, write_synced},
    index::{Interval, file_header},
    segment::{CompactedWriter, SegmentReader, Segments, paths_of, remove_if_there},
    shard::partition_dir,
};

/// Offsets that one batch has room for.
const BATCH_OFFSETS_MAX: i64 = 1 << 31;

/// Makes a partition's segments whole; returns where the log ends then. As long as the checkpoint
/// says what it said before, a start finds what it found before.
pub(super) fn mend(
    log: &StoppedLog,
    loss: &Loss,
    entry: &PartitionEntry,
) -> Result<Offset, DiskError> {
    let (dir, found) = (partition_dir(&log.config, loss.id), &loss.found);
    let mut segments = log.segments(loss.id, entry)?;
    if let Some(missing) = missing_front(&segments.reader()) {
        for batch in fillers(missing, found.first_epoch) {
            write_segment(&*log.fs, &dir, &batch)?;
        }
        segments = log.segments(loss.id, entry)?;
    }
    let end = entry.recovery_point;
    // What takes the place of a segment needs another one behind it.
    let is_last_damaged = found.segments.last().is_some_and(|last| last.range.end == end);
    let goes_on_at = match loss.goes_on_at {
        Some(goes_on_at) => goes_on_at,
        None if is_last_damaged => end.plus(1),
        None => end,
    };
    segments.append(&fillers(end..goes_on_at, found.last_epoch))?;
    for damaged in &found.segments {
        keep_aside(log, &dir, &segments.reader(), damaged.range.start)?;
        rewrite(log, &dir, &mut segments, damaged, &entry.damaged)?;
    }
    segments.sync()?;
    Ok(goes_on_at)
}

/// Offsets in front of the first segment that is there.
fn missing_front(reader: &SegmentReader) -> Option<Range<Offset>> {
    let first = ranges(reader).first().map_or(reader.end_offset(), |range| range.start);
    (reader.start_offset() < first).then(|| reader.start_offset()..first)
}

/// Makes a segment of one batch without records, durably.
fn write_segment(fs: &dyn FileSystem, dir: &Path, batch: &Entry) -> Result<(), DiskError> {
    let facts = batch.facts();
    let mut interval = Interval::first(facts.base_offset);
    interval.add(&batch.header, &facts);
    let index = [file_header(facts.base_offset, true), interval.encode(facts.base_offset, 0)];
    fs.create_dir_all(dir).map_err(|error| DiskError::of("cannot create", dir, error))?;
    let [log_path, index_path] = paths_of(dir, facts.base_offset);
    write_synced(fs, &index_path, &index.concat(), true)?;
    write_synced(fs, &log_path, &batch.header, true)?;
    // Its name, its topic's, and that of the directory of all topics.
    dir.ancestors().take(4).try_for_each(|dir| sync_dir(fs, dir))
}

/// Keeps a damaged segment's bytes for whoever wants to look, under the name of no segment. The
/// directory is synced before the segment goes.
fn keep_aside(
    log: &StoppedLog,
    dir: &Path,
    reader: &SegmentReader,
    base: Offset,
) -> Result<(), DiskError> {
    // The number is that of the checkpoint to come: what an earlier loss left is not written over.
    let path = dir.join(format!("{base:020}-{}.damaged", log.checkpoint.number + 1));
    match reader.copy_log(base, &path) {
        Ok(true) => tracing::warn!(
            file = %path.display(),
            "a segment with damage in it or behind it is written anew; delete this copy of it \
             when nobody needs it"
        ),
        Ok(false) => {}
        Err(error) => {
            remove_if_there(&*log.fs, &path)?;
            return Err(error);
        }
    }
    Ok(())
}

/// Puts a whole segment in the place of a damaged one, durably.
fn rewrite(
    log: &StoppedLog,
    dir: &Path,
    segments: &mut Segments,
    damaged: &DamagedSegment,
    known: &[Range<Offset>],
) -> Result<(), DiskError> {
    let (Range { start, end }, interval) = (damaged.range.clone(), log.config.index_interval_bytes);
    let mut writer = CompactedWriter::create(&log.files, dir, start, end, interval)?;
    if let Err(error) = fill(&mut writer, &segments.reader(), damaged, known) {
        writer.discard()?;
        return Err(error);
    }
    let is_placed = segments.replace(writer.finish()?, Duration::ZERO)?;
    assert!(is_placed, "nobody else changes these segments, and another one follows");
    Ok(())
}

fn fill(
    writer: &mut CompactedWriter,
    reader: &SegmentReader,
    damaged: &DamagedSegment,
    known: &[Range<Offset>],
) -> Result<(), DiskError> {
    let DamagedSegment { range, mut leader_epoch } = damaged.clone();
    // What lies below the log's start is not read.
    let mut unread_from = Some(range.start);
    let offsets = range.start.max(reader.start_offset())..range.end;
    walk(reader, offsets, known, Some(leader_epoch), |part| {
        let unread = unread_from.take().map(|start| start..part.start());
        for batch in unread.into_iter().flat_map(|unread| fillers(unread, leader_epoch)) {
            writer.add(batch)?;
        }
        match part {
            Part::Whole(batch) | Part::Salvaged(batch) => {
                leader_epoch = batch.facts().leader_epoch;
                writer.add(batch)?;
            }
            Part::Lost(offsets) => {
                for batch in fillers(offsets, leader_epoch) {
                    writer.add(batch)?;
                }
            }
        }
        Ok(())
    })
}

/// Batches without records for these offsets.
fn fillers(lost: Range<Offset>, leader_epoch: LeaderEpoch) -> Vec<Entry> {
    let (mut batches, mut next) = (Vec::new(), lost.start);
    while next < lost.end {
        let offsets = (lost.end.0 - next.0).min(BATCH_OFFSETS_MAX);
        batches.push(filler(next, (offsets - 1) as i32, leader_epoch));
        next = next.plus(offsets);
    }
    batches
}

fn filler(base_offset: Offset, last_offset_delta: i32, leader_epoch: LeaderEpoch) -> Entry {
    let mut header = BatchHeader {
        base_offset,
        length: (BATCH_HEADER_LEN - BATCH_OVERHEAD_LEN) as i32,
        leader_epoch,
        magic: 2,
        crc: 0,
        attributes: 0,
        last_offset_delta,
        base_timestamp: NO_TIMESTAMP,
        max_timestamp: NO_TIMESTAMP,
        producer_id: ProducerId::NONE,
        producer_epoch: ProducerEpoch::NONE,
        base_sequence: -1,
        records_count: 0,
    };
    header.crc = crc32c(&[&header.encode()[BATCH_CRC_START..]]);
    Entry { header: header.encode(), records: Bytes::new() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::segment::is_whole;

    #[test]
    fn batches_without_records_take_exactly_the_place_of_what_is_lost() {
        let max = BATCH_OFFSETS_MAX;
        for (start, end, expected) in [
            (5, 5, vec![]),
            (5, 6, vec![(5, 6)]),
            (7, 2 * max, vec![(7, max + 7), (max + 7, 2 * max)]),
        ] {
            let batches = fillers(Offset(start)..Offset(end), LeaderEpoch(3));
            let offsets =
                |batch: &Entry| (batch.facts().base_offset.0, batch.facts().next_offset().0);
            assert_eq!(batches.iter().map(offsets).collect::<Vec<_>>(), expected);
            assert!(batches.iter().all(|batch| is_whole(&batch.header, &batch.facts())));
        }
    }
}
