//! One early file: where its batches go, and who still needs them.

use std::{
    io::{self, IoSlice},
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use tidelog_journal::{
    direct_write::DirectWrite,
    disk_buffers::DiskBuffer,
    env::{Caching, DIRECT_ALIGN, File, FileSystem, Open, write_all_at},
    error::{DiskError, Fatal},
    lock,
};
use tidelog_types::Offset;

use crate::config::WalConfig;

static ZEROS: [u8; DIRECT_ALIGN] = [0; DIRECT_ALIGN];

/// A segment file that the writer fills.
#[derive(Debug)]
pub(crate) struct EarlyFile {
    /// Its name: frames say it.
    pub(crate) number: u64,
    pub(crate) path: PathBuf,
    /// Bytes that it had when it was opened, of an earlier use.
    pub(crate) bytes_there: u64,
    /// What is written below, past the page cache, the sync of the WAL makes durable.
    covered_below: u64,
    /// Where its segment begins, once a batch was placed in it.
    base: OnceLock<Offset>,
    /// Bytes of all batches that were placed in it.
    filled: AtomicU64,
    /// Of the newest frame that needs it.
    last_sequence: AtomicU64,
    /// No batch comes any more.
    is_done: AtomicBool,
    /// No frame needs it any more, and its own name is gone or going.
    is_released: AtomicBool,
    /// Open while somebody may write to it.
    handles: Mutex<Option<Handles>>,
}

/// Where a batch lies in an early file.
#[derive(Debug, Clone)]
pub(crate) struct EarlyPlace {
    pub(crate) file: Arc<EarlyFile>,
    pub(crate) position: u64,
}

#[derive(Debug)]
struct Handles {
    file: Arc<dyn File>,
    /// The same past the page cache, where the file system takes that.
    direct: Option<Arc<dyn File>>,
    end: Unfinished,
    needs_sync: bool,
    /// Counts those that are open.
    _open: Arc<()>,
}

/// The file's last block, of which the beginning is written. The next write repeats it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Unfinished {
    position: u64,
    bytes: Vec<u8>,
}

impl EarlyFile {
    /// Opens a file whose name is durable. `wal_dir` holds what is synced after each write; `open`
    /// counts the files that are open.
    pub(crate) fn open(
        fs: &dyn FileSystem,
        path: &Path,
        number: u64,
        wal_dir: &Path,
        open: &Arc<()>,
    ) -> io::Result<EarlyFile> {
        let file = fs.open(path, Open::Write, Caching::Buffered)?;
        let direct = fs.open(path, Open::Write, Caching::Direct).ok();
        let bytes = file.len()?;
        let is_covered = bytes > 0 && direct.is_some() && fs.sync_covers(wal_dir, path);
        let covered_below = if is_covered { bytes - bytes % DIRECT_ALIGN as u64 } else { 0 };
        let end = Unfinished::default();
        let _open = Arc::clone(open);
        let handles = Handles { file, direct, end, needs_sync: false, _open };
        let early =
            EarlyFile { bytes_there: bytes, covered_below, ..EarlyFile::known(path, number) };
        *lock(&early.handles) = Some(handles);
        Ok(early)
    }

    /// A file that nobody writes to.
    fn known(path: &Path, number: u64) -> EarlyFile {
        EarlyFile {
            number,
            path: path.to_owned(),
            bytes_there: 0,
            covered_below: 0,
            base: OnceLock::new(),
            filled: AtomicU64::new(0),
            last_sequence: AtomicU64::new(0),
            is_done: AtomicBool::new(false),
            is_released: AtomicBool::new(false),
            handles: Mutex::default(),
        }
    }

    /// A file of an earlier life.
    pub(crate) fn found(path: &Path, number: u64, base: Offset) -> EarlyFile {
        let early = EarlyFile::known(path, number);
        early.base.get_or_init(|| base);
        early.finish();
        early
    }

    /// Places a batch behind the others. Whoever calls holds the partition's lock.
    pub(crate) fn place(self: &Arc<Self>, facts_base: Offset, bytes: usize) -> EarlyPlace {
        assert!(!self.is_done(), "nothing is placed in a file that is done");
        self.base.get_or_init(|| facts_base);
        let position = self.filled.fetch_add(bytes as u64, Ordering::Relaxed);
        EarlyPlace { file: Arc::clone(self), position }
    }

    /// Unsynced bytes from which a partition begins to use this file: more where it needs a sync of
    /// its own.
    pub(crate) fn bytes_to_begin(&self, config: &WalConfig) -> u64 {
        config.early_bytes_min * if self.is_covered() { 1 } else { config.early_sync_factor }
    }

    /// Unsynced bytes from which a partition goes on using it. They are few, so that a short file
    /// that is used again can grow: else all files would become ever shorter, and all segments.
    pub(crate) fn bytes_to_go_on(&self, config: &WalConfig) -> u64 {
        config.early_bytes_min / if self.is_covered() { 2 } else { 1 }
    }

    /// Whether the sync of the WAL makes the next batch durable.
    pub(super) fn is_covered(&self) -> bool {
        self.filled() < self.covered_below
    }

    /// Notes that a batch up to `end` was found in it, and that this frame needs it.
    pub(crate) fn note(&self, end: u64, sequence: u64) {
        self.filled.fetch_max(end, Ordering::Relaxed);
        self.last_sequence.fetch_max(sequence, Ordering::Relaxed);
    }

    /// Where its segment begins; `None` before its first batch.
    pub(crate) fn base(&self) -> Option<Offset> {
        self.base.get().copied()
    }

    /// Bytes of all its batches.
    pub(crate) fn filled(&self) -> u64 {
        self.filled.load(Ordering::Relaxed)
    }

    /// No batch comes any more.
    pub(crate) fn finish(&self) {
        self.is_done.store(true, Ordering::Release);
    }

    pub(crate) fn is_done(&self) -> bool {
        self.is_done.load(Ordering::Acquire)
    }

    /// Whether a frame above `sequence` needs it, or will.
    pub(crate) fn is_needed_above(&self, sequence: u64) -> bool {
        !self.is_done() || self.last_sequence.load(Ordering::Relaxed) > sequence
    }

    /// Whether its bytes have to stay as they are.
    pub(crate) fn is_held(&self) -> bool {
        !self.is_released.load(Ordering::Acquire)
    }

    /// Removes its own name: no frame needs it. What it holds is its segment's from now on, even if
    /// the name stays: a truncation must be able to cut it.
    pub(crate) fn release(&self, fs: &dyn FileSystem) -> Result<(), DiskError> {
        lock(&self.handles).take();
        self.is_released.store(true, Ordering::Release);
        match fs.remove_file(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(DiskError::of("cannot remove", &self.path, error))
            }
            _ => Ok(()),
        }
    }

    /// Writes the bytes of batches at `position`, where those before end. Returns what
    /// [`EarlyFile::go_on`] is to be told if the batches need not be written again.
    pub(crate) fn write(
        &self,
        buffer: &mut DiskBuffer,
        position: u64,
        parts: &[&[u8]],
    ) -> Result<Unfinished, DiskError> {
        let mut handles = lock(&self.handles);
        let handles = handles.as_mut().expect("a file is open while frames wait for it");
        let mut end = handles.end.clone();
        assert!(end.position + end.bytes.len() as u64 == position, "batches follow each other");
        parts.iter().for_each(|part| end.add(part));
        let mut written = handles.direct.as_ref().map(|direct| {
            let at_once = buffer.as_ref().len();
            let mut write = DirectWrite::new(&**direct, buffer, at_once, handles.end.position);
            write.add(&handles.end.bytes)?;
            parts.iter().try_for_each(|part| write.add_in_place(part))?;
            let within = end.bytes.len();
            write.add(&ZEROS[..if within == 0 { 0 } else { DIRECT_ALIGN - within }])?;
            write.finish().map(|_| ())
        });
        if matches!(&written, Some(Err(error)) if error.kind() == io::ErrorKind::InvalidInput) {
            // A file system that lets files be opened for it and does not take it all the same.
            (handles.direct, written) = (None, None);
        }
        let written_to = end.position + if end.bytes.is_empty() { 0 } else { DIRECT_ALIGN as u64 };
        handles.needs_sync |= written.is_none() || written_to > self.covered_below;
        let buffered = || {
            let mut slices: Vec<IoSlice<'_>> = parts.iter().copied().map(IoSlice::new).collect();
            write_all_at(&*handles.file, &mut slices, position)
        };
        written
            .unwrap_or_else(buffered)
            .map_err(|error| DiskError::of("cannot write", &self.path, error))?;
        Ok(end)
    }

    /// The next batches follow those of the last write.
    pub(crate) fn go_on(&self, end: Unfinished) {
        if let Some(handles) = &mut *lock(&self.handles) {
            handles.end = end;
        }
    }

    /// Makes durable what was written, but for what the sync of the WAL will.
    pub(crate) fn sync(&self) -> Result<(), Fatal> {
        let mut handles = lock(&self.handles);
        let unsynced = handles.as_mut().filter(|handles| handles.needs_sync);
        let file = unsynced.map(|handles| {
            handles.needs_sync = false;
            Arc::clone(&handles.file)
        });
        drop(handles);
        let synced = file.map_or(Ok(()), |file| file.sync());
        synced.map_err(|error| Fatal::new("cannot sync", &self.path, error))
    }
}

impl Unfinished {
    fn add(&mut self, bytes: &[u8]) {
        let end = self.bytes.len() + bytes.len();
        if end >= DIRECT_ALIGN {
            let kept = end % DIRECT_ALIGN;
            self.position += (end - kept) as u64;
            self.bytes.clear();
            self.bytes.extend_from_slice(&bytes[bytes.len() - kept..]);
        } else {
            self.bytes.extend_from_slice(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use tidelog_journal::env::{fault::*, mem::MemFileSystem, read_exact_at};
    use tidelog_types::Entry;

    use super::*;
    use crate::tests::support::batch;

    #[test]
    fn a_sync_of_its_own_has_to_be_worth_it() {
        let known = EarlyFile::known(Path::new("1.log"), 1);
        let file = Arc::new(EarlyFile { covered_below: 5000, ..known });
        let config = WalConfig::new("data");
        let limits = || (file.bytes_to_begin(&config), file.bytes_to_go_on(&config));
        assert_eq!(limits(), (256 << 10, 128 << 10));
        file.place(Offset(0), 5000);
        assert_eq!(limits(), (2 << 20, 256 << 10), "what was there is written over");
    }

    #[test]
    fn batches_lie_behind_each_other_however_they_are_written() {
        for refuses_direct in [false, true] {
            let fs = FaultFileSystem::new(Arc::new(MemFileSystem::new()));
            let path = Path::new("1.log");
            fs.open(path, Open::CreateNew, Caching::Buffered).unwrap();
            let file =
                Arc::new(EarlyFile::open(&fs, path, 1, Path::new(""), &Arc::default()).unwrap());
            if refuses_direct {
                lock(&file.handles).as_mut().unwrap().direct = None;
            }
            let mut buffer = DiskBuffer::alone(2 * DIRECT_ALIGN);
            let (mut expected, mut base) = (Vec::new(), Offset(7));
            for sizes in [&[10, 20][..], &[5000], &[4096 - 61], &[9, 12_000, 30], &[1]] {
                let entries: Vec<Entry> =
                    sizes.iter().map(|size| batch(base, 1, *size, 3)).collect();
                let places = entries.iter().map(|entry| file.place(base, entry.len()).position);
                let position = places.min().unwrap();
                assert_eq!(position, expected.len() as u64);
                let parts: Vec<&[u8]> =
                    entries.iter().flat_map(|entry| [&entry.header[..], &entry.records]).collect();
                // As often as it takes until there is room.
                file.write(&mut buffer, position, &parts).unwrap();
                let end = file.write(&mut buffer, position, &parts).unwrap();
                file.go_on(end);
                expected.extend(parts.concat());
                base = base.plus(1);
            }
            file.sync().unwrap();
            let written = fs.open(path, Open::Read, Caching::Buffered).unwrap();
            let mut bytes = vec![0; expected.len()];
            read_exact_at(&*written, &mut bytes, 0).unwrap();
            assert!(bytes == expected && file.filled() == expected.len() as u64);
        }
    }
}
