//! Reads, during recovery, the batches that WAL frames point to in early files.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use tidelog_journal::{
    env::{Caching, File, FileSystem, OpenMode, read_exact_at},
    error::{DiskError, Fatal, is_unreadable},
    recovery::{Scan, ScanItem},
};
use tidelog_types::{BATCH_HEADER_LEN, BatchHeader, Entry, Offset, TopicIdPartition};

use super::{
    EarlyFile, EarlyLocation,
    pool::{dir_in, path_in},
};
use crate::{
    checkpoint::write_synced,
    segment::has_valid_crc,
    write::frame::{EarlyRecord, FrameHeader, FrameKind},
};

/// Reads and verifies the batches that early frames point to.
#[derive(Debug)]
pub(crate) struct EarlyReader<'a> {
    fs: &'a dyn FileSystem,
    dir: PathBuf,
    /// Whether this is startup recovery, which syncs each file and drops its cached pages before
    /// trusting its contents.
    is_recovery: bool,
    /// The files opened so far, keyed by number and segment base offset, because a number can be
    /// reused.
    files: BTreeMap<(u64, Offset), Option<OpenEarlyFile>>,
    batches: Vec<RecoveredEarlyBatch>,
    /// One above the highest file number in the frames read, whether or not that file exists.
    next_number: u64,
    /// The first read error that does not indicate damage; the batch may be intact.
    error: Option<DiskError>,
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

#[derive(Debug)]
struct OpenEarlyFile {
    handle: Arc<dyn File>,
    early: Arc<EarlyFile>,
}

impl<'a> EarlyReader<'a> {
    pub(crate) fn new(
        fs: &'a dyn FileSystem,
        data_dir: &Path,
        is_recovery: bool,
    ) -> EarlyReader<'a> {
        let (files, batches) = (BTreeMap::new(), Vec::new());
        let (dir, next_number, error) = (dir_in(data_dir), 0, None);
        EarlyReader { fs, dir, is_recovery, files, batches, next_number, error }
    }

    /// Reads the batch that an early frame points to. Returns `None` if it is missing or damaged.
    pub(crate) fn read(&mut self, header: &FrameHeader, payload: &[u8]) -> Option<Entry> {
        let record = EarlyRecord::decode(payload)?;
        self.next_number = self.next_number.max(record.file.saturating_add(1));
        let batch = self.read_batch(&record).unwrap_or_else(|error| {
            self.error.get_or_insert(error);
            None
        });
        let early = self.files.get(&record.key())?.as_ref().map(|file| Arc::clone(&file.early))?;
        let bytes = BatchHeader::decode(&record.header).batch_bytes() as u64;
        self.batches.push(RecoveredEarlyBatch {
            id: header.id,
            sequence: header.sequence,
            location: EarlyLocation { file: early, position: record.position },
            end: record.position + bytes,
            is_intact: batch.is_some(),
        });
        batch
    }

    /// Marks early frames as damaged if their batches are needed but could not be read intact.
    ///
    /// # Errors
    /// If a batch could not be read for a reason other than damage.
    pub(crate) fn mark_damaged_frames(
        &mut self,
        scan: &mut Scan<FrameHeader, Option<Entry>>,
        is_needed: impl Fn(&FrameHeader) -> bool,
    ) -> Result<(), DiskError> {
        for (item, _) in &mut scan.items {
            if let ScanItem::Intact(header, None) = item
                && header.kind == FrameKind::Early
                && is_needed(header)
            {
                *item = ScanItem::Damaged(*header);
            }
        }
        self.error.take().map_or(Ok(()), Err)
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
            let files = self.files.values().flatten();
            let file =
                files.into_iter().find(|file| Arc::ptr_eq(&file.early, &found.location.file));
            let bytes = (found.end - found.location.position).min(bytes_max - kept.len() as u64);
            let mut batch = vec![0; bytes as usize];
            if file.is_some_and(|file| {
                read_exact_at(&*file.handle, &mut batch, found.location.position).is_ok()
            }) {
                kept.append(&mut batch);
            }
        }
        if kept.is_empty() { Ok(()) } else { write_synced(self.fs, path, &kept, true) }
    }

    fn read_batch(&mut self, record: &EarlyRecord) -> Result<Option<Entry>, DiskError> {
        let batch_header = BatchHeader::decode(&record.header);
        let path = path_in(&self.dir, record.file);
        if !self.files.contains_key(&record.key()) {
            let found = self.open(&path, record)?;
            self.files.insert(record.key(), found);
        }
        let Some(Some(file)) = self.files.get(&record.key()) else { return Ok(None) };
        let mut batch = vec![0; batch_header.batch_bytes().max(BATCH_HEADER_LEN as i64) as usize];
        match read_exact_at(&*file.handle, &mut batch, record.position) {
            Err(error) if is_unreadable(&error) => return Ok(None),
            read => read.map_err(|error| DiskError::of("cannot read", &path, error))?,
        }
        let is_intact = batch.starts_with(&record.header) && has_valid_crc(&batch, &batch_header);
        let records = || Bytes::from(batch).slice(BATCH_HEADER_LEN..);
        Ok(is_intact.then(|| Entry { header: record.header, records: records() }))
    }

    /// Opens an early file. Recovery syncs it and drops its cached pages, because after a failed
    /// sync pages can be clean in memory but missing on disk.
    fn open(&self, path: &Path, record: &EarlyRecord) -> Result<Option<OpenEarlyFile>, DiskError> {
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
        let early = Arc::new(EarlyFile::recovered(path, record.file, record.base));
        Ok(Some(OpenEarlyFile { handle, early }))
    }
}
