//! What a start finds in early files: the batches of frames that lie there.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use tidelog_journal::{
    env::{Caching, File, FileSystem, Open, read_exact_at},
    error::{DiskError, Fatal, is_unreadable},
    recovery::{Item, Scan},
};
use tidelog_types::{BATCH_HEADER_LEN, BatchHeader, Entry, Offset, TopicIdPartition};

use super::{
    EarlyFile, EarlyPlace,
    pool::{dir_in, path_in},
};
use crate::{
    checkpoint::write_synced,
    segment::is_whole,
    write::frame::{EarlyRecord, FrameHeader, FrameKind},
};

/// Reads the batches of early frames.
#[derive(Debug)]
pub(crate) struct EarlyReader<'a> {
    fs: &'a dyn FileSystem,
    dir: PathBuf,
    /// Whether files are synced and read anew from the disk before they are believed.
    is_start: bool,
    /// By number, and by where their segment begins: a number may be given again.
    files: BTreeMap<(u64, Offset), Option<FoundFile>>,
    found: Vec<FoundBatch>,
    /// Above all numbers that these frames say, whether their files are there or not.
    next_number: u64,
    /// Why something could not be read that may be whole.
    failed: Option<DiskError>,
}

/// The batch of an early frame that a start needs.
#[derive(Debug)]
pub(crate) struct FoundBatch {
    pub(crate) id: TopicIdPartition,
    /// Of the frame.
    pub(crate) sequence: u64,
    pub(crate) place: EarlyPlace,
    /// Where it ends.
    end: u64,
    /// Whether it is what was written.
    pub(crate) is_whole: bool,
}

#[derive(Debug)]
struct FoundFile {
    handle: Arc<dyn File>,
    early: Arc<EarlyFile>,
}

impl<'a> EarlyReader<'a> {
    pub(crate) fn new(fs: &'a dyn FileSystem, data_dir: &Path, is_start: bool) -> EarlyReader<'a> {
        let (files, found) = (BTreeMap::new(), Vec::new());
        let (dir, next_number, failed) = (dir_in(data_dir), 0, None);
        EarlyReader { fs, dir, is_start, files, found, next_number, failed }
    }

    /// The batch of an early frame, if it is what was written.
    pub(crate) fn read(&mut self, header: &FrameHeader, payload: &[u8]) -> Option<Entry> {
        let record = EarlyRecord::decode(payload)?;
        self.next_number = self.next_number.max(record.file.saturating_add(1));
        let batch = self.read_batch(&record).unwrap_or_else(|error| {
            self.failed.get_or_insert(error);
            None
        });
        let early = self.files.get(&record.key())?.as_ref().map(|file| Arc::clone(&file.early))?;
        let bytes = BatchHeader::decode(&record.header).batch_bytes() as u64;
        self.found.push(FoundBatch {
            id: header.id,
            sequence: header.sequence,
            place: EarlyPlace { file: early, position: record.position },
            end: record.position + bytes,
            is_whole: batch.is_some(),
        });
        batch
    }

    /// Calls those early frames damaged whose batches were needed and not found.
    ///
    /// # Errors
    /// Where a batch could not be read for another reason than damage.
    pub(crate) fn judge(
        &mut self,
        scan: &mut Scan<FrameHeader, Option<Entry>>,
        is_needed: impl Fn(&FrameHeader) -> bool,
    ) -> Result<(), DiskError> {
        for (item, _) in &mut scan.items {
            if let Item::Whole(header, None) = item
                && header.kind == FrameKind::Early
                && is_needed(header)
            {
                *item = Item::Damaged(*header);
            }
        }
        self.failed.take().map_or(Ok(()), Err)
    }

    /// A new file with a lower number could be taken for one that a frame needs.
    pub(crate) fn next_number(&self) -> u64 {
        self.next_number
    }

    /// The batches of frames below `next_sequence`. Their files are needed until a checkpoint
    /// covers these.
    pub(crate) fn into_found(self, next_sequence: u64) -> impl Iterator<Item = FoundBatch> {
        let kept = self.found.into_iter().filter(move |found| found.sequence < next_sequence);
        kept.inspect(|found| found.place.file.note(found.end, found.sequence))
    }

    /// Keeps aside, for whoever wants to look, what lies where the batches from this sequence on
    /// were written.
    ///
    /// # Errors
    /// As the file system fails.
    pub(crate) fn keep_aside(
        &self,
        path: &Path,
        sequence: u64,
        bytes_max: u64,
    ) -> Result<(), DiskError> {
        let mut kept = Vec::new();
        for found in self.found.iter().filter(|found| found.sequence >= sequence) {
            let files = self.files.values().flatten();
            let file = files.into_iter().find(|file| Arc::ptr_eq(&file.early, &found.place.file));
            let bytes = (found.end - found.place.position).min(bytes_max - kept.len() as u64);
            let mut batch = vec![0; bytes as usize];
            if file.is_some_and(|file| {
                read_exact_at(&*file.handle, &mut batch, found.place.position).is_ok()
            }) {
                kept.append(&mut batch);
            }
        }
        if kept.is_empty() { Ok(()) } else { write_synced(self.fs, path, &kept, true) }
    }

    fn read_batch(&mut self, record: &EarlyRecord) -> Result<Option<Entry>, DiskError> {
        let facts = BatchHeader::decode(&record.header);
        let path = path_in(&self.dir, record.file);
        if !self.files.contains_key(&record.key()) {
            let found = self.open(&path, record)?;
            self.files.insert(record.key(), found);
        }
        let Some(Some(file)) = self.files.get(&record.key()) else { return Ok(None) };
        let mut batch = vec![0; facts.batch_bytes().max(BATCH_HEADER_LEN as i64) as usize];
        match read_exact_at(&*file.handle, &mut batch, record.position) {
            Err(error) if is_unreadable(&error) => return Ok(None),
            read => read.map_err(|error| DiskError::of("cannot read", &path, error))?,
        }
        let is_it = batch.starts_with(&record.header) && is_whole(&batch, &facts);
        let records = || Bytes::from(batch).slice(BATCH_HEADER_LEN..);
        Ok(is_it.then(|| Entry { header: record.header, records: records() }))
    }

    /// After a failed sync, pages may be clean in memory and absent on the disk.
    fn open(&self, path: &Path, record: &EarlyRecord) -> Result<Option<FoundFile>, DiskError> {
        let open = if self.is_start { Open::Write } else { Open::Read };
        let handle = match self.fs.open(path, open, Caching::Buffered) {
            Err(error) if error.kind() == io::ErrorKind::NotFound || is_unreadable(&error) => {
                return Ok(None);
            }
            opened => opened.map_err(|error| DiskError::of("cannot open", path, error))?,
        };
        if self.is_start {
            handle.sync().map_err(|error| Fatal::new("cannot sync", path, error))?;
            handle.drop_cache().map_err(|error| DiskError::of("cannot read", path, error))?;
        }
        let early = Arc::new(EarlyFile::found(path, record.file, record.base));
        Ok(Some(FoundFile { handle, early }))
    }
}
