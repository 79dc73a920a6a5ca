//! Copies a log's readable batches to a file, before the caller truncates them.

use std::{
    io::{self, IoSlice},
    ops::Range,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use tidelog_journal::{
    env::{Caching, IN_FLIGHT_MAX, OpenMode, concurrently, write_all_at},
    error::{FsErrorClass, classify},
};
use tidelog_types::{BatchHeader, Offset};

use super::{DIRECTORY, TruncatedRecords, UNFINISHED};
use crate::{
    common::error::ReadError,
    files::segment::ReadRequest,
    interface::partition_log::{Log, ReadOutcome},
    shared::cold_read::ColdRead,
};

/// Bytes that are copied at a time.
const CHUNK_BYTES: usize = 1 << 20;

/// One copy to make.
pub struct RecordsCopy<'a> {
    /// The log that has the records.
    pub log: &'a Log,
    /// The records, and the name of their file.
    pub records: TruncatedRecords,
    /// Returns whether to go on. It is called before each chunk, with the bytes copied so far.
    pub is_wanted: &'a (dyn Fn(u64) -> bool + Sync),
}

/// The reason why truncated records were not saved.
#[derive(Debug, thiserror::Error)]
pub enum SaveTruncatedError {
    /// The disk is almost full, and the log needs the remaining space.
    #[error("the disk is almost full")]
    NoSpace,
    /// The batches are damaged, or have no records.
    #[error("none of the records is readable")]
    NoRecords,
    /// The caller no longer wants the copy, or the log was truncated meanwhile.
    #[error("the truncation was cancelled")]
    Cancelled,
    /// The records cannot be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The copy cannot be written.
    #[error(transparent)]
    Write(#[from] io::Error),
}

/// Some whole batches of a log.
struct Chunk {
    pieces: Vec<Bytes>,
    /// The offset at which the next chunk begins.
    next_offset: Offset,
}

/// Makes copies of logs of one WAL, and returns the path of each. They are synced together, so many
/// small copies take little longer than one. Skips damaged batches, and blocks on the disk. No
/// partial file is left behind.
///
/// # Errors
/// If the folder of the copies cannot be read or synced. No copy counts as saved then.
pub fn save_truncated(
    copies: &[RecordsCopy<'_>],
) -> io::Result<Vec<Result<PathBuf, SaveTruncatedError>>> {
    let Some(first) = copies.first() else { return Ok(Vec::new()) };
    let shared = &first.log.shared;
    let (fs, data_dir) = (&*shared.fs, &shared.config.dir);
    let dir = data_dir.join(DIRECTORY);
    fs.create_dir_all(&dir)?;
    let mut earlier = TruncatedRecords::list(fs, data_dir)?;
    earlier.sort_by_key(|records| records.id);
    let results = concurrently(fs, IN_FLIGHT_MAX, copies, |copy| {
        // The truncation may have failed after an earlier copy, or the process may have exited.
        let id = copy.records.id;
        let from_partition = &earlier[earlier.partition_point(|records| records.id < id)..];
        let mut of_partition = from_partition.iter().take_while(|records| records.id == id);
        match of_partition.find(|records| records.has_same_records(&copy.records)) {
            Some(records) => Ok(records.path(data_dir)),
            None => copy.write(),
        }
    });
    shared.count_truncated();
    fs.sync_dir(&dir)?;
    fs.sync_dir(data_dir)?;
    Ok(results)
}

impl SaveTruncatedError {
    /// Returns whether a retry can succeed soon, because the process only lacked file descriptors.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        match self {
            SaveTruncatedError::Read(error) => {
                matches!(error, ReadError::TooManyOpenFiles | ReadError::Busy)
            }
            SaveTruncatedError::Write(error) => classify(error) == FsErrorClass::TooManyOpenFiles,
            SaveTruncatedError::NoSpace
            | SaveTruncatedError::NoRecords
            | SaveTruncatedError::Cancelled => false,
        }
    }
}

impl RecordsCopy<'_> {
    /// Writes and syncs the file, and gives it its name.
    fn write(&self) -> Result<PathBuf, SaveTruncatedError> {
        let RecordsCopy { log, records, .. } = self;
        assert_eq!(records.id, log.id(), "the records to save belong to another partition");
        assert!(
            !records.offsets.is_empty(),
            "the range of records to save is empty, at offset {}",
            records.offsets.start
        );
        let (fs, path) = (&log.shared.fs, records.path(&log.shared.config.dir));
        let unfinished = path.with_extension(UNFINISHED);
        let written = self.copy_batches(&unfinished);
        if let Err(error) = written.and_then(|()| Ok(fs.rename(&unfinished, &path)?)) {
            let _ = fs.remove_file(&unfinished); // else the next start removes it
            return Err(error);
        }
        Ok(path)
    }

    fn copy_batches(&self, path: &Path) -> Result<(), SaveTruncatedError> {
        let (log, Range { start: mut from, end }) = (self.log, self.records.offsets.clone());
        let truncation_count = log.truncation_count();
        let file = log.shared.fs.open(path, OpenMode::CreateNew, Caching::Buffered)?;
        let (mut position, mut has_records) = (0, false);
        while from < end {
            if log.shared.is_low_on_space() {
                return Err(SaveTruncatedError::NoSpace);
            }
            if !(self.is_wanted)(position) {
                return Err(SaveTruncatedError::Cancelled);
            }
            from = from.max(log.log_start_offset()); // retention may advance it during the copy
            let chunk = match log.read_chunk(from..end) {
                Err(ReadError::Damaged { range }) if range.end > from => {
                    Chunk { pieces: Vec::new(), next_offset: range.end }
                }
                read => read?,
            };
            if chunk.next_offset <= from {
                break;
            }
            for piece in &chunk.pieces {
                has_records |= contains_records(piece);
                write_all_at(&*file, &mut [IoSlice::new(piece)], position)?;
                position += piece.len() as u64;
            }
            from = chunk.next_offset;
        }
        if log.truncation_count() != truncation_count {
            return Err(SaveTruncatedError::Cancelled);
        }
        if !has_records {
            return Err(SaveTruncatedError::NoRecords);
        }
        Ok(file.sync()?)
    }
}

impl Log {
    /// Reads the first batches at these offsets, also from a suspect log.
    fn read_chunk(&self, offsets: Range<Offset>) -> Result<Chunk, ReadError> {
        let start = offsets.start;
        let outcome = self.read_locked(&self.inner.state(), offsets, CHUNK_BYTES, true)?;
        match outcome {
            ReadOutcome::Entries(entries) => {
                let last = entries.last().map(|entry| entry.batch_header().next_offset());
                let parts = entries.iter().flat_map(|entry| [&entry.header[..], &entry.records]);
                let piece = Bytes::from(Vec::from_iter(parts).concat());
                Ok(Chunk { pieces: vec![piece], next_offset: last.unwrap_or(start) })
            }
            ReadOutcome::Cold(ColdRead { from, upper, max_bytes, at_least_one, .. }) => {
                let reader = self.inner.reader().ok_or(ReadError::Closed)?;
                let request =
                    ReadRequest { from, upper, max_bytes, at_least_one, allows_sendfile: false };
                let read = reader.read_stream(&request, None)?;
                Ok(Chunk { pieces: read.chunks, next_offset: read.next })
            }
        }
    }
}

/// Returns whether one of these whole, verified batches has a record.
fn contains_records(mut batches: &[u8]) -> bool {
    while let Some(header) = batches.first_chunk().map(BatchHeader::decode) {
        if header.records_count > 0 {
            return true;
        }
        batches = &batches[header.batch_bytes() as usize..];
    }
    false
}
