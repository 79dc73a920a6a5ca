//! One early file: assigns positions to its batches, writes them, and tracks which WAL frames still
//! need it.

use std::{
    io::{self, IoSlice},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, OnceLock, atomic::Ordering},
};

use tidelog_journal::{
    buffer_pool::DiskBuffer,
    direct_write::DirectWrite,
    env::{Caching, DIRECT_ALIGN, File, FileSystem, OpenMode, write_all_at},
    error::{DiskError, Fatal},
};
use tidelog_types::Offset;

use crate::{
    common::config::WalConfig,
    sync::{AtomicBool, AtomicU64, lock},
};

static ZEROS: [u8; DIRECT_ALIGN] = [0; DIRECT_ALIGN];

/// A future segment file that the WAL writer fills directly.
#[derive(Debug)]
pub(crate) struct EarlyFile {
    /// The file's number, which is its name and how WAL frames refer to it.
    pub(crate) number: u64,
    pub(crate) path: PathBuf,
    /// The file's size when it was opened. Nonzero for a recycled file.
    pub(crate) initial_bytes: u64,
    /// The position below which direct writes are made durable by the WAL's own sync.
    covered_below: u64,
    /// The base offset of the file's segment, set by its first batch.
    base: OnceLock<Offset>,
    /// The total size of the batches assigned to this file.
    filled: AtomicU64,
    /// The sequence of the newest WAL frame that points into this file.
    last_sequence: AtomicU64,
    /// Whether the file is closed to further batches.
    is_done: AtomicBool,
    /// Whether no frame needs the file any more, so that its early-file name is removed or being
    /// removed.
    is_released: AtomicBool,
    /// The file's descriptors, open while it may still be written.
    handles: Mutex<Option<WriteHandles>>,
}

/// The location of a batch in an early file.
#[derive(Debug, Clone)]
pub(crate) struct EarlyLocation {
    pub(crate) file: Arc<EarlyFile>,
    pub(crate) position: u64,
}

#[derive(Debug)]
struct WriteHandles {
    file: Arc<dyn File>,
    /// A second descriptor for direct I/O, if the file system supports it.
    direct: Option<Arc<dyn File>>,
    end: PartialBlock,
    needs_sync: bool,
    /// A token whose reference count is the number of open early files.
    _open: Arc<()>,
}

/// The partly filled last block of an early file. The next direct write rewrites it.
#[derive(Debug, Clone, Default)]
pub(crate) struct PartialBlock {
    position: u64,
    bytes: Vec<u8>,
}

impl EarlyFile {
    /// Opens an early file whose directory entry is already durable. `wal_dir` holds the WAL files
    /// that are synced after each write; `open` counts the open early files.
    pub(crate) fn open(
        fs: &dyn FileSystem,
        path: &Path,
        number: u64,
        wal_dir: &Path,
        open: &Arc<()>,
    ) -> io::Result<EarlyFile> {
        let file = fs.open(path, OpenMode::Write, Caching::Buffered)?;
        let direct = fs.open(path, OpenMode::Write, Caching::Direct).ok();
        let bytes = file.len()?;
        let is_covered = bytes > 0 && direct.is_some() && fs.sync_covers(wal_dir, path);
        let covered_below = if is_covered { bytes - bytes % DIRECT_ALIGN as u64 } else { 0 };
        let end = PartialBlock::default();
        let _open = Arc::clone(open);
        let handles = WriteHandles { file, direct, end, needs_sync: false, _open };
        let early =
            EarlyFile { initial_bytes: bytes, covered_below, ..EarlyFile::unopened(path, number) };
        *lock(&early.handles) = Some(handles);
        Ok(early)
    }

    /// Creates an `EarlyFile` with no open descriptors.
    fn unopened(path: &Path, number: u64) -> EarlyFile {
        EarlyFile {
            number,
            path: path.to_owned(),
            initial_bytes: 0,
            covered_below: 0,
            base: OnceLock::new(),
            filled: AtomicU64::new(0),
            last_sequence: AtomicU64::new(0),
            is_done: AtomicBool::new(false),
            is_released: AtomicBool::new(false),
            handles: Mutex::default(),
        }
    }

    /// Creates a finished `EarlyFile` for a file that recovery found on disk.
    pub(crate) fn recovered(path: &Path, number: u64, base: Offset) -> EarlyFile {
        let early = EarlyFile::unopened(path, number);
        early.base.get_or_init(|| base);
        early.finish();
        early
    }

    /// Reserves space for a batch at the end of the file. The caller holds the partition's lock.
    pub(crate) fn allocate(self: &Arc<Self>, base_offset: Offset, bytes: usize) -> EarlyLocation {
        assert!(
            !self.is_done(),
            "a batch was assigned to a segment file that is closed for appends"
        );
        self.base.get_or_init(|| base_offset);
        let position = self.filled.fetch_add(bytes as u64, Ordering::Relaxed);
        EarlyLocation { file: Arc::clone(self), position }
    }

    /// Returns the unsynced bytes at which a partition starts using this file: `own_sync_bytes_min`
    /// if the file needs its own sync.
    pub(crate) fn bytes_to_begin(&self, config: &WalConfig, own_sync_bytes_min: u64) -> u64 {
        match self.is_covered() {
            true => config.early_bytes_min.min(own_sync_bytes_min),
            false => own_sync_bytes_min,
        }
    }

    /// Returns the unsynced bytes at which a partition keeps using this file. The threshold is low
    /// so that a short recycled file can grow; otherwise files, and therefore segments, would keep
    /// getting shorter.
    pub(crate) fn bytes_to_continue(&self, config: &WalConfig, own_sync_bytes_min: u64) -> u64 {
        let half = self.bytes_to_begin(config, own_sync_bytes_min) / 2;
        let are_syncs_costly = own_sync_bytes_min > config.own_sync_bytes_default();
        if are_syncs_costly { half } else { half.min(config.early_bytes_min) }
    }

    /// Returns whether the next batch in this future segment file needs no separate sync. A direct
    /// overwrite of existing blocks changes no metadata, so it becomes durable when the WAL's sync
    /// flushes the disk's write cache.
    pub(crate) fn is_covered(&self) -> bool {
        self.filled() < self.covered_below
    }

    /// Records that the frame `sequence` points to a batch in this file that ends at position
    /// `end`.
    pub(crate) fn record_frame(&self, end: u64, sequence: u64) {
        self.filled.fetch_max(end, Ordering::Relaxed);
        self.last_sequence.fetch_max(sequence, Ordering::Relaxed);
    }

    /// Returns the base offset of the file's segment, or `None` before its first batch.
    pub(crate) fn base(&self) -> Option<Offset> {
        self.base.get().copied()
    }

    /// Returns the total size of the file's batches.
    pub(crate) fn filled(&self) -> u64 {
        self.filled.load(Ordering::Relaxed)
    }

    /// Closes the file to further batches.
    pub(crate) fn finish(&self) {
        self.is_done.store(true, Ordering::Release);
    }

    pub(crate) fn is_done(&self) -> bool {
        self.is_done.load(Ordering::Acquire)
    }

    /// Returns whether a frame above `sequence` points into this file, or still may.
    pub(crate) fn is_needed_above(&self, sequence: u64) -> bool {
        !self.is_done() || self.last_sequence.load(Ordering::Relaxed) > sequence
    }

    /// Returns whether WAL frames may still need the file, so that its bytes must not change.
    pub(crate) fn is_pinned(&self) -> bool {
        !self.is_released.load(Ordering::Acquire)
    }

    /// Removes the early-file name once no frame needs the file. From then on the contents belong
    /// to the segment, even if the removal fails, because a truncation must be able to shorten the
    /// file.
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

    /// Writes batches at `position`, the end of the previous write. Returns the new partial last
    /// block, which the caller passes to [`EarlyFile::commit_write`] unless the write has to be
    /// repeated.
    pub(crate) fn write(
        &self,
        buffer: &mut DiskBuffer,
        position: u64,
        parts: &[&[u8]],
    ) -> Result<PartialBlock, DiskError> {
        let mut handles = lock(&self.handles);
        let handles =
            handles.as_mut().expect("a segment file must stay open while writes to it are pending");
        let mut end = handles.end.clone();
        assert!(
            end.position + end.bytes.len() as u64 == position,
            "a batch starts at position {position}, but the previous one ends at {}",
            end.position + end.bytes.len() as u64
        );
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
            // Some file systems accept `O_DIRECT` on open but reject the write. Fall back to
            // buffered I/O.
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

    /// Advances the write position past the last write, so that the next batches follow it.
    pub(crate) fn commit_write(&self, end: PartialBlock) {
        if let Some(handles) = &mut *lock(&self.handles) {
            handles.end = end;
        }
    }

    /// Returns whether the file has writes that the WAL's sync does not cover.
    pub(crate) fn needs_sync(&self) -> bool {
        lock(&self.handles).as_ref().is_some_and(|handles| handles.needs_sync)
    }

    /// Syncs the file, unless the WAL's sync covers everything written to it.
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

impl PartialBlock {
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
    use tidelog_journal::env::{fault_injection::*, mem::MemFileSystem, read_exact_at};
    use tidelog_types::Entry;

    use super::*;
    use crate::tests::support::batch;

    #[test]
    fn a_file_that_needs_its_own_sync_has_higher_thresholds() {
        let known = EarlyFile::unopened(Path::new("1.log"), 1);
        let file = Arc::new(EarlyFile { covered_below: 5000, ..known });
        let config = WalConfig::new("data");
        let limits = |own_sync_kib: u64| {
            let begin = file.bytes_to_begin(&config, own_sync_kib << 10);
            (begin >> 10, file.bytes_to_continue(&config, own_sync_kib << 10) >> 10)
        };
        assert_eq!([2048, 128].map(limits), [(256, 128), (128, 64)]);
        file.allocate(Offset(0), 5000);
        assert_eq!([4096, 2048, 128].map(limits), [(4096, 2048), (2048, 256), (128, 64)]);
    }

    #[test]
    fn batches_are_contiguous_with_direct_and_buffered_writes() {
        for refuses_direct in [false, true] {
            let fs = FaultFileSystem::new(Arc::new(MemFileSystem::new()));
            let path = Path::new("1.log");
            fs.open(path, OpenMode::CreateNew, Caching::Buffered).unwrap();
            let file =
                Arc::new(EarlyFile::open(&fs, path, 1, Path::new(""), &Arc::default()).unwrap());
            if refuses_direct {
                lock(&file.handles).as_mut().unwrap().direct = None;
            }
            let mut buffer = DiskBuffer::unpooled(2 * DIRECT_ALIGN);
            let (mut expected, mut base) = (Vec::new(), Offset(7));
            for sizes in [&[10, 20][..], &[5000], &[4096 - 61], &[9, 12_000, 30], &[1]] {
                let entries: Vec<Entry> =
                    sizes.iter().map(|size| batch(base, 1, *size, 3)).collect();
                let positions =
                    entries.iter().map(|entry| file.allocate(base, entry.len()).position);
                let position = positions.min().unwrap();
                assert_eq!(position, expected.len() as u64);
                let parts: Vec<&[u8]> =
                    entries.iter().flat_map(|entry| [&entry.header[..], &entry.records]).collect();
                // A write can be repeated, as it is after a full disk.
                file.write(&mut buffer, position, &parts).unwrap();
                let end = file.write(&mut buffer, position, &parts).unwrap();
                file.commit_write(end);
                expected.extend(parts.concat());
                base = base.plus(1);
            }
            file.sync().unwrap();
            let written = fs.open(path, OpenMode::Read, Caching::Buffered).unwrap();
            let mut bytes = vec![0; expected.len()];
            read_exact_at(&*written, &mut bytes, 0).unwrap();
            assert!(bytes == expected && file.filled() == expected.len() as u64);
        }
    }
}
