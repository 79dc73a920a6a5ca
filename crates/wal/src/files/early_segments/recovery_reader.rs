//! Reads, during recovery, the batches that WAL frames point to in early files.

use std::{
    collections::BTreeMap,
    io, mem,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use tidelog_journal::{
    env::{Caching, File, FileSystem, OpenMode, concurrently, read_exact_at},
    error::{DiskError, Fatal, all_succeeded, is_unreadable},
    recovery::{Scan, ScanItem},
};
use tidelog_types::{BATCH_HEADER_LEN, BatchHeader, Entry, Offset, TopicIdPartition};

use super::{
    EarlyFile, EarlyLocation,
    pool::{dir_in, path_in},
};
use crate::{
    common::fs_ops::write_synced,
    formats::{
        batches::has_valid_crc,
        frame::{EarlyRecord, FrameHeader, FrameKind},
    },
};

/// Reads and verifies the batches that early frames point to.
#[derive(Debug)]
pub(crate) struct EarlyReader<'a> {
    fs: &'a dyn FileSystem,
    dir: PathBuf,
    /// Whether this is startup recovery, which syncs each file and drops its cached pages before
    /// trusting its contents.
    is_recovery: bool,
    /// The frames whose batches are not read yet, keyed by file number and segment base offset,
    /// because a number can be reused.
    frames: BTreeMap<(u64, Offset), Vec<(FrameHeader, EarlyRecord)>>,
    /// The batches that were read, in order of sequence.
    batches: Vec<RecoveredEarlyBatch>,
    /// One above the highest file number in the frames read, whether or not that file exists.
    next_number: u64,
}

/// A batch in an early file that recovery needs.
#[derive(Debug)]
pub(crate) struct RecoveredEarlyBatch {
    pub(crate) id: TopicIdPartition,
    /// The sequence of the WAL frame that points to the batch.
    pub(crate) sequence: u64,
    pub(crate) location: EarlyLocation,
    /// The position in the file at which the batch ends.
    end: u64,
    /// Whether the batch matches its header and checksum.
    pub(crate) is_intact: bool,
}

impl<'a> EarlyReader<'a> {
    pub(crate) fn new(
        fs: &'a dyn FileSystem,
        data_dir: &Path,
        is_recovery: bool,
    ) -> EarlyReader<'a> {
        let (frames, batches) = (BTreeMap::new(), Vec::new());
        EarlyReader { fs, dir: dir_in(data_dir), is_recovery, frames, batches, next_number: 0 }
    }

    /// Records an early frame whose batch is needed.
    pub(crate) fn add_frame(&mut self, header: &FrameHeader, payload: &[u8]) {
        let Some(record) = EarlyRecord::decode(payload) else { return };
        self.next_number = self.next_number.max(record.file.saturating_add(1));
        self.frames.entry(record.key()).or_default().push((*header, record));
    }

    /// Reads the batches of the recorded frames into the scan, from up to `files_max` files at
    /// once. Marks early frames as damaged if their batches are needed but not intact.
    ///
    /// # Errors
    /// If a batch could not be read for a reason other than damage.
    pub(crate) fn read_batches(
        &mut self,
        scan: &mut Scan<FrameHeader, Option<Entry>>,
        files_max: usize,
        is_needed: impl Fn(&FrameHeader) -> bool,
    ) -> Result<(), DiskError> {
        let files = mem::take(&mut self.frames).into_values();
        let mut entries = BTreeMap::new();
        let reads = concurrently(self.fs, files_max, files, |frames| self.read_file(&frames));
        for (found, entry) in all_succeeded(reads)?.into_iter().flatten() {
            entries.extend(entry.map(|entry| (found.sequence, entry)));
            self.batches.push(found);
        }
        self.batches.sort_unstable_by_key(|found| found.sequence);
        for (item, _) in &mut scan.items {
            if let ScanItem::Intact(header, entry) = item
                && header.kind == FrameKind::Early
                && is_needed(header)
            {
                *entry = entries.remove(&header.sequence);
                if entry.is_none() {
                    *item = ScanItem::Damaged(*header);
                }
            }
        }
        assert!(entries.is_empty(), "recovery read {} batches that no frame needs", entries.len());
        Ok(())
    }

    /// Returns the first file number that no frame refers to. A new file with a lower number could
    /// be mistaken for one that a frame needs.
    pub(crate) fn next_number(&self) -> u64 {
        self.next_number
    }

    /// Returns the batches of frames below `next_sequence`. Their files are needed until a
    /// checkpoint covers those frames.
    pub(crate) fn into_batches(
        self,
        next_sequence: u64,
    ) -> impl Iterator<Item = RecoveredEarlyBatch> {
        let kept = self.batches.into_iter().filter(move |found| found.sequence < next_sequence);
        kept.inspect(|found| found.location.file.record_frame(found.end, found.sequence))
    }

    /// Saves the bytes of the batches from `sequence` on to `path`, for later inspection by an
    /// operator.
    ///
    /// # Errors
    /// If a file system operation fails.
    pub(crate) fn save_discarded(
        &self,
        path: &Path,
        sequence: u64,
        bytes_max: u64,
    ) -> Result<(), DiskError> {
        let mut kept = Vec::new();
        for found in self.batches.iter().filter(|found| found.sequence >= sequence) {
            let path = path_in(&self.dir, found.location.file.number);
            let file = self.fs.open(&path, OpenMode::Read, Caching::Buffered);
            let bytes = (found.end - found.location.position).min(bytes_max - kept.len() as u64);
            let mut batch = vec![0; bytes as usize];
            if file
                .and_then(|file| read_exact_at(&*file, &mut batch, found.location.position))
                .is_ok()
            {
                kept.append(&mut batch);
            }
        }
        if kept.is_empty() { Ok(()) } else { write_synced(self.fs, path, &kept, true) }
    }

    /// Reads the batches of one file's frames, with `None` for a damaged one. Returns nothing if
    /// the file is missing.
    fn read_file(
        &self,
        frames: &[(FrameHeader, EarlyRecord)],
    ) -> Result<Vec<(RecoveredEarlyBatch, Option<Entry>)>, DiskError> {
        let (number, base) = frames[0].1.key();
        let path = path_in(&self.dir, number);
        let Some(handle) = self.open(&path)? else { return Ok(Vec::new()) };
        let file = Arc::new(EarlyFile::recovered(&path, number, base));
        let read = |(header, record): &(FrameHeader, EarlyRecord)| {
            let entry = read_batch(&*handle, record)
                .map_err(|error| DiskError::of("cannot read", &path, error))?;
            let found = RecoveredEarlyBatch {
                id: header.id,
                sequence: header.sequence,
                location: EarlyLocation { file: Arc::clone(&file), position: record.position },
                end: record.position + BatchHeader::decode(&record.header).batch_bytes() as u64,
                is_intact: entry.is_some(),
            };
            Ok((found, entry))
        };
        frames.iter().map(read).collect()
    }

    /// Opens an early file. Recovery syncs it and drops its cached pages, because after a failed
    /// sync pages can be clean in memory but missing on disk.
    fn open(&self, path: &Path) -> Result<Option<Arc<dyn File>>, DiskError> {
        let open = if self.is_recovery { OpenMode::Write } else { OpenMode::Read };
        let handle = match self.fs.open(path, open, Caching::Buffered) {
            Err(error) if error.kind() == io::ErrorKind::NotFound || is_unreadable(&error) => {
                return Ok(None);
            }
            opened => opened.map_err(|error| DiskError::of("cannot open", path, error))?,
        };
        if self.is_recovery {
            handle.sync().map_err(|error| Fatal::new("cannot sync", path, error))?;
            handle.drop_cache().map_err(|error| DiskError::of("cannot read", path, error))?;
        }
        Ok(Some(handle))
    }
}

/// Reads the batch that a frame points to. Returns `None` if it is damaged.
fn read_batch(file: &dyn File, record: &EarlyRecord) -> io::Result<Option<Entry>> {
    let batch_header = BatchHeader::decode(&record.header);
    let mut batch = vec![0; batch_header.batch_bytes().max(BATCH_HEADER_LEN as i64) as usize];
    match read_exact_at(file, &mut batch, record.position) {
        Err(error) if is_unreadable(&error) => return Ok(None),
        read => read?,
    }
    let is_intact = batch.starts_with(&record.header) && has_valid_crc(&batch, &batch_header);
    let records = || Bytes::from(batch).slice(BATCH_HEADER_LEN..);
    Ok(is_intact.then(|| Entry { header: record.header, records: records() }))
}
