//! Rewrites damaged segments, with empty batches in place of the missing offsets.

use std::{ops::Range, path::Path, time::Duration};

use tidelog_journal::{
    env::FileSystem,
    error::{DiskError, sync_dir},
};
use tidelog_types::{BatchHeader, Entry, Offset};

use super::{
    Loss, StoppedLog,
    scan::{DamagedSegment, ScanItem, ranges, walk},
};
use crate::{
    common::{
        fs_ops::{remove_if_exists, write_synced},
        paths::partition_dir,
    },
    files::segment::{CompactedWriter, SegmentReader, Segments, paths_of},
    formats::{
        batches::{empty_batch, empty_batches},
        checkpoint::PartitionEntry,
        index::{IndexInterval, file_header},
    },
};

/// Repairs a partition's segments and returns the new log end offset. Until the checkpoint is
/// updated, startup still sees the partition as damaged.
pub(super) fn repair_partition(
    log: &StoppedLog,
    loss: &Loss,
    entry: &PartitionEntry,
) -> Result<Offset, DiskError> {
    let (dir, scan) = (partition_dir(&log.config, loss.id), &loss.scan);
    let mut segments = log.segments(loss.id, entry)?;
    if let Some(missing) = missing_front(&segments.reader()) {
        for batch in empty_batches(missing, scan.first_epoch) {
            write_segment(&*log.fs, &dir, &batch)?;
        }
        segments = log.segments(loss.id, entry)?;
    }
    let end = entry.recovery_point;
    // A segment can be replaced only if another segment follows it.
    let is_last_damaged = scan.segments.last().is_some_and(|last| last.range.end == end);
    let resume_offset = loss.resume_offset.unwrap_or(end);
    let padded_end = if is_last_damaged { resume_offset.max(end.plus(1)) } else { resume_offset };
    segments.append(&empty_batches(end..padded_end, scan.last_epoch))?;
    for damaged in &scan.segments {
        save_damaged_copy(log, &dir, &segments.reader(), damaged.range.start)?;
        rewrite(log, &dir, &mut segments, damaged, &entry.damaged)?;
    }
    // Another replica may have a record at that extra offset, or may lack the offset.
    segments.truncate(resume_offset)?;
    segments.sync()?;
    Ok(resume_offset)
}

/// Returns the offsets between the log start and the first existing segment, if any.
fn missing_front(reader: &SegmentReader) -> Option<Range<Offset>> {
    let first = ranges(reader).first().map_or(reader.end_offset(), |range| range.start);
    (reader.start_offset() < first).then(|| reader.start_offset()..first)
}

/// Durably creates a segment that holds one empty batch.
fn write_segment(fs: &dyn FileSystem, dir: &Path, batch: &Entry) -> Result<(), DiskError> {
    let batch_header = batch.batch_header();
    let mut interval = IndexInterval::first(batch_header.base_offset);
    interval.add(&batch.header, &batch_header);
    let index =
        [file_header(batch_header.base_offset, true), interval.encode(batch_header.base_offset, 0)];
    fs.create_dir_all(dir).map_err(|error| DiskError::of("cannot create", dir, error))?;
    let [log_path, index_path] = paths_of(dir, batch_header.base_offset);
    write_synced(fs, &index_path, &index.concat(), true)?;
    write_synced(fs, &log_path, &batch.header, true)?;
    // Sync the partition's directory and its ancestors up to the data directory.
    dir.ancestors().take(4).try_for_each(|dir| sync_dir(fs, dir))
}

/// Saves a copy of a damaged segment for inspection, under a name that is not a segment's. The
/// directory is synced before the segment is deleted.
fn save_damaged_copy(
    log: &StoppedLog,
    dir: &Path,
    reader: &SegmentReader,
    base: Offset,
) -> Result<(), DiskError> {
    // Include the next checkpoint's number in the name, so that a copy from an earlier repair is
    // not overwritten.
    let path = dir.join(format!("{base:020}-{}.damaged", log.checkpoint.number + 1));
    match reader.copy_log(base, &path) {
        Ok(true) => tracing::warn!(
            file = %path.display(),
            "rewriting a segment that is damaged or is followed by damage; the original is saved \
             in this file, which you can delete when it is no longer needed"
        ),
        Ok(false) => {}
        Err(error) => {
            remove_if_exists(&*log.fs, &path)?;
            return Err(error);
        }
    }
    Ok(())
}

/// Durably replaces a damaged segment with a repaired one.
fn rewrite(
    log: &StoppedLog,
    dir: &Path,
    segments: &mut Segments,
    damaged: &DamagedSegment,
    known: &[Range<Offset>],
) -> Result<(), DiskError> {
    let (Range { start, end }, interval) = (damaged.range.clone(), log.config.index_interval_bytes);
    let mut writer = CompactedWriter::create(&log.files, dir, start, end, interval)?;
    if let Err(error) = write_repaired(&mut writer, &segments.reader(), damaged, known) {
        writer.discard()?;
        return Err(error);
    }
    let is_replaced = segments.replace(writer.finish()?, Duration::ZERO)?;
    assert!(is_replaced, "cannot swap in a repaired segment: the log changed during the repair");
    Ok(())
}

fn write_repaired(
    writer: &mut CompactedWriter,
    reader: &SegmentReader,
    damaged: &DamagedSegment,
    known: &[Range<Offset>],
) -> Result<(), DiskError> {
    let DamagedSegment { range, mut leader_epoch, undecided } = damaged.clone();
    // Offsets below the log start offset are not read; empty batches cover them.
    let mut unread_from = Some(range.start);
    let offsets = range.start.max(reader.start_offset())..range.end;
    walk(reader, offsets, known, Some(leader_epoch), |part| {
        let unread = unread_from.take().map(|start| start..part.start());
        for batch in unread.into_iter().flat_map(|unread| empty_batches(unread, leader_epoch)) {
            writer.add(batch)?;
        }
        match part {
            ScanItem::Intact(batch) | ScanItem::Salvaged(batch) => {
                let BatchHeader { base_offset, last_offset_delta, .. } = batch.batch_header();
                leader_epoch = batch.batch_header().leader_epoch;
                writer.add(match undecided.contains(&base_offset) {
                    true => empty_batch(base_offset, last_offset_delta, leader_epoch),
                    false => batch,
                })?;
            }
            ScanItem::Lost(offsets) => {
                for batch in empty_batches(offsets, leader_epoch) {
                    writer.add(batch)?;
                }
            }
        }
        Ok(())
    })
}
