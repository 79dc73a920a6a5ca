//! Descriptors of all segments of a data directory: so many for reading, kept by use, so many for
//! writing, and so many for what the kernel sends. And the memory that reads go through.

use std::{
    io,
    num::NonZeroUsize,
    os::fd::OwnedFd,
    path::Path,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, Weak,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
};

use lru::LruCache;
use tidelog_journal::{
    disk_buffers::DiskBuffers,
    env::{Caching, File, FileSystem, Open},
    error::{FsErrorClass, class},
    lock,
};
use tidelog_types::FileBytes;

use crate::{
    files::{removals::Removals, spares::Spares},
    segment::{SegmentError, sync_error},
};

/// Files open for writing where nobody says how many.
const WRITING_MAX: usize = 256;
/// From so many on they are synced together: each sync of its own would wait for the file system's
/// journal.
const SYNC_ALL_MIN: usize = 12;

/// Files that are being sent are counted anew when there are so many, at least.
const SENT_COUNTED_MIN: usize = 64;

/// Names a file for as long as the process runs: a path may come to mean another file.
pub(crate) type FileId = u64;

/// How many descriptors segment files may take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentFilesMax {
    /// Files kept open for reading, at least one.
    pub reading: usize,
    /// Files open for writing, in all, before whoever writes has to close his. He may exceed it by
    /// the few that he has open.
    pub writing: usize,
    /// Files kept open because the kernel sends parts of them. What is read beyond is copied.
    pub sending: usize,
}

/// One in so many of the files open for writing may be an early file, which is opened twice.
const WRITING_FOR_EARLY: usize = 8;

impl SegmentFilesMax {
    /// Early files that may be open at once.
    pub(crate) fn early(&self) -> usize {
        self.writing / WRITING_FOR_EARLY
    }
}

impl From<usize> for SegmentFilesMax {
    /// So many for reading, where nobody counts the others.
    fn from(reading: usize) -> SegmentFilesMax {
        SegmentFilesMax { reading, writing: WRITING_MAX, sending: usize::MAX }
    }
}

/// Open segment files, shared by all partitions of a data directory.
#[derive(Debug)]
pub struct FileCache {
    fs: Arc<dyn FileSystem>,
    readers: Mutex<LruCache<(FileId, Caching), Arc<dyn File>>>,
    buffers: Arc<DiskBuffers>,
    /// Files that no log has any more.
    removals: Removals,
    spares: Spares,
    writers: Arc<AtomicUsize>,
    writing_max: usize,
    sent: Mutex<SentFiles>,
    next_id: AtomicU64,
    direct_refused: AtomicBool,
    /// Syncs of everything that began, and the number of the last that succeeded.
    syncs_begun: AtomicU64,
    last_sync: AtomicU64,
}

impl FileCache {
    /// Keeps no more files open than that.
    #[must_use]
    pub fn new(fs: Arc<dyn FileSystem>, files_max: impl Into<SegmentFilesMax>) -> Arc<FileCache> {
        let files_max = files_max.into();
        let SegmentFilesMax { reading, writing, sending } = files_max;
        // Grows as files are opened: a bound may be set beyond what memory could hold.
        let mut readers = LruCache::unbounded();
        readers.resize(NonZeroUsize::new(reading).unwrap_or(NonZeroUsize::MIN));
        Arc::new(FileCache {
            fs,
            readers: Mutex::new(readers),
            buffers: Arc::default(),
            removals: Removals::default(),
            spares: Spares::default(),
            writers: Arc::default(),
            writing_max: writing - 2 * files_max.early(),
            sent: Mutex::new(SentFiles::new(sending)),
            next_id: AtomicU64::new(0),
            direct_refused: AtomicBool::new(false),
            syncs_begun: AtomicU64::new(0),
            last_sync: AtomicU64::new(0),
        })
    }

    /// Files open for reading now.
    #[must_use]
    pub fn open_readers(&self) -> usize {
        self.readers().len()
    }

    pub(crate) fn buffers(&self) -> &Arc<DiskBuffers> {
        &self.buffers
    }

    pub(crate) fn fs(&self) -> &Arc<dyn FileSystem> {
        &self.fs
    }

    /// What waits to be deleted.
    pub(crate) fn removals(&self) -> &Removals {
        &self.removals
    }

    /// What waits to be written again.
    pub(crate) fn spares(&self) -> &Spares {
        &self.spares
    }

    /// An id that no other file has.
    pub(crate) fn new_id(&self) -> FileId {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    /// The file, opened for reading if it is not open.
    pub(crate) fn read(&self, id: FileId, path: &Path) -> io::Result<Arc<dyn File>> {
        self.read_as(id, path, Caching::Buffered)
    }

    /// The same past the page cache; `None` where the file system refuses.
    pub(crate) fn read_direct(&self, id: FileId, path: &Path) -> io::Result<Option<Arc<dyn File>>> {
        if self.direct_refused.load(Ordering::Relaxed) {
            return Ok(None);
        }
        match self.read_as(id, path, Caching::Direct) {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                self.refuse_direct();
                Ok(None)
            }
            opened => opened.map(Some),
        }
    }

    /// Closes a file that is gone.
    pub(crate) fn forget(&self, id: FileId) {
        let mut readers = self.readers();
        readers.pop(&(id, Caching::Buffered));
        readers.pop(&(id, Caching::Direct));
    }

    /// Opens a file for writing.
    pub(crate) fn write(&self, path: &Path, open: Open) -> io::Result<WriteHandle> {
        let file = self.open(path, open, Caching::Buffered)?;
        self.writers.fetch_add(1, Ordering::Relaxed);
        Ok(WriteHandle { file, writers: Arc::clone(&self.writers) })
    }

    /// To be asked after a write: what tells later whether a sync of everything covered it.
    pub(crate) fn write_mark(&self) -> u64 {
        self.syncs_begun.load(Ordering::SeqCst)
    }

    /// Whether a sync of everything began after the mark was taken, and succeeded.
    pub(crate) fn is_synced_since(&self, mark: u64) -> bool {
        self.last_sync.load(Ordering::SeqCst) > mark
    }

    /// Whether to sync everything on the file system that holds `path`, and not one by one what is
    /// open for writing: it costs less, where it works.
    pub(crate) fn prefers_sync_all(&self, path: &Path) -> bool {
        self.prefers_sync_all_of(self.writers.load(Ordering::Relaxed), path)
    }

    /// The same for so many files.
    pub(crate) fn prefers_sync_all_of(&self, files: usize, path: &Path) -> bool {
        files >= SYNC_ALL_MIN && self.fs.can_sync_all(path)
    }

    /// Syncs everything on the file system that holds `path`.
    ///
    /// # Errors
    /// [`SegmentError::TooManyOpenFiles`] where the sync could not even begin: nothing was dropped,
    /// so the same call may be made again. Any other error is fatal.
    pub(crate) fn sync_all(&self, path: &Path) -> Result<(), SegmentError> {
        let this = self.syncs_begun.fetch_add(1, Ordering::SeqCst) + 1;
        let synced = self.with_descriptors(|| self.fs.sync_all(path));
        synced.map_err(|error| sync_error("cannot sync the disk of", path, error))?;
        self.last_sync.fetch_max(this, Ordering::SeqCst);
        Ok(())
    }

    /// Whether so many files are open for writing that some must be closed.
    pub(crate) fn is_short_of_writers(&self) -> bool {
        self.writers.load(Ordering::Relaxed) > self.writing_max
    }

    /// Bytes of a file for the kernel to send, if it has them all in its page cache and not too
    /// many files are on their way already.
    pub(crate) fn send(&self, file: &dyn File, position: u64, len: usize) -> Option<FileBytes> {
        let mut sent = lock(&self.sent);
        if !sent.has_room() {
            return None;
        }
        let bytes = file.if_cached(position, len)?;
        sent.files.push(Arc::downgrade(&bytes.file));
        Some(bytes)
    }

    /// Opens a file past the page cache; `None` where the file system refuses, or there is no
    /// descriptor for a second way to the same file.
    pub(crate) fn write_direct(&self, path: &Path) -> io::Result<Option<Arc<dyn File>>> {
        if self.direct_refused.load(Ordering::Relaxed) {
            return Ok(None);
        }
        match self.open(path, Open::Write, Caching::Direct) {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                self.refuse_direct();
                Ok(None)
            }
            Err(error) if class(&error) == FsErrorClass::TooManyOpenFiles => Ok(None),
            opened => opened.map(Some),
        }
    }

    /// Remembers that this file system does not take direct writes.
    pub(crate) fn refuse_direct(&self) {
        if !self.direct_refused.swap(true, Ordering::Relaxed) {
            tracing::info!(
                "the file system refuses direct I/O: segments go through the page cache"
            );
        }
    }

    fn read_as(&self, id: FileId, path: &Path, caching: Caching) -> io::Result<Arc<dyn File>> {
        if let Some(file) = self.readers().get(&(id, caching)) {
            return Ok(Arc::clone(file));
        }
        let file = self.open(path, Open::Read, caching)?;
        self.readers().put((id, caching), Arc::clone(&file));
        Ok(file)
    }

    fn open(&self, path: &Path, open: Open, caching: Caching) -> io::Result<Arc<dyn File>> {
        self.with_descriptors(|| self.fs.open(path, open, caching))
    }

    /// Makes a call that needs a descriptor. Where there is none, half of what is only kept for
    /// reading is closed, and the call is made once more.
    fn with_descriptors<T>(&self, call: impl Fn() -> io::Result<T>) -> io::Result<T> {
        match call() {
            Err(error) if class(&error) == FsErrorClass::TooManyOpenFiles => {
                self.give_up_half();
                call()
            }
            called => called,
        }
    }

    fn give_up_half(&self) {
        let mut readers = self.readers();
        for _ in 0..readers.len().div_ceil(2) {
            readers.pop_lru();
        }
    }

    fn readers(&self) -> MutexGuard<'_, LruCache<(FileId, Caching), Arc<dyn File>>> {
        self.readers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Files of which parts are on their way to clients: each has a descriptor of its own until then.
#[derive(Debug)]
struct SentFiles {
    /// Some of them may be sent and closed by now.
    files: Vec<Weak<OwnedFd>>,
    files_max: usize,
    /// So many are looked through for those that are closed.
    counted_at: usize,
}

impl SentFiles {
    fn new(files_max: usize) -> SentFiles {
        SentFiles { files: Vec::new(), files_max, counted_at: SENT_COUNTED_MIN }
    }

    fn has_room(&mut self) -> bool {
        if self.files.len() >= self.counted_at.min(self.files_max) {
            self.files.retain(|file| file.strong_count() > 0);
            self.counted_at = (2 * self.files.len()).max(SENT_COUNTED_MIN);
        }
        self.files.len() < self.files_max
    }
}

/// A file open for writing, counted.
#[derive(Debug)]
pub(crate) struct WriteHandle {
    pub(crate) file: Arc<dyn File>,
    writers: Arc<AtomicUsize>,
}

impl Drop for WriteHandle {
    fn drop(&mut self) {
        self.writers.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;
    use tidelog_journal::{
        env::{
            fault::{Call, Fault, FaultFileSystem},
            mem::MemFileSystem,
            std::StdFileSystem,
        },
        error::DiskError,
    };

    fn three_files(files_max: usize) -> (MemFileSystem, Arc<FileCache>, [PathBuf; 3]) {
        let machine = MemFileSystem::new();
        let paths = ["a", "b", "c"].map(PathBuf::from);
        for path in &paths {
            machine.open(path, Open::CreateNew, Caching::Buffered).unwrap();
        }
        let cache = FileCache::new(Arc::new(machine.clone()), files_max);
        (machine, cache, paths)
    }

    #[test]
    fn no_more_files_stay_open_than_allowed() {
        let (machine, cache, paths) = three_files(2);
        for _ in 0..3 {
            for (id, path) in paths.iter().enumerate() {
                cache.read(id as u64, path).unwrap();
            }
        }
        assert_eq!((cache.open_readers(), machine.open_files()), (2, 2));
        cache.forget(2);
        assert_eq!(machine.open_files(), 1);
    }

    #[test]
    fn a_bound_beyond_all_memory_costs_nothing_until_files_are_opened() {
        let (_, cache, paths) = three_files(usize::MAX / 2);
        cache.read(0, &paths[0]).unwrap();
        assert_eq!(cache.open_readers(), 1);
    }

    #[test]
    fn when_descriptors_are_short_the_cache_gives_up_its_own_first() {
        let (machine, cache, paths) = three_files(8);
        machine.set_open_files_max(2);
        for (id, path) in paths.iter().enumerate() {
            cache.read(id as u64, path).unwrap();
        }
        let written = cache.write(&paths[0], Open::Write).unwrap();
        assert_eq!((cache.open_readers(), machine.open_files()), (1, 2));
        machine.set_open_files_max(0);
        let error = cache.read(9, &paths[0]).unwrap_err();
        assert_eq!(class(&error), FsErrorClass::TooManyOpenFiles);
        drop(written);
        assert_eq!(machine.open_files(), cache.open_readers(), "what failed left nothing open");
    }

    #[test]
    fn a_sync_of_everything_without_a_descriptor_is_tried_again_and_ends_no_process() {
        let fs = FaultFileSystem::new(Arc::new(MemFileSystem::new()));
        let cache = FileCache::new(Arc::new(fs.clone()), 8);
        let mark = cache.write_mark();
        fs.inject(Fault::emfile(Call::SyncAll).times(2));
        let refused = cache.sync_all(Path::new("")).map_err(DiskError::from).unwrap_err();
        assert!(matches!(refused, DiskError::TooManyOpenFiles { .. }), "{refused}");
        assert!(!cache.is_synced_since(mark), "nothing was synced");
        fs.inject(Fault::emfile(Call::SyncAll).times(1));
        cache.sync_all(Path::new("")).unwrap();
        assert!(cache.is_synced_since(mark));
        fs.inject(Fault::eio(Call::SyncAll));
        let failed = cache.sync_all(Path::new("")).map_err(DiskError::from).unwrap_err();
        assert!(matches!(failed, DiskError::Fatal(_)), "{failed}");
    }

    #[test]
    fn no_more_files_are_being_sent_than_allowed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("sent");
        std::fs::write(&path, [7; 4096]).unwrap();
        let files_max = SegmentFilesMax { reading: 4, writing: 4, sending: 2 };
        let cache = FileCache::new(Arc::new(StdFileSystem), files_max);
        let file = cache.read(0, &path).unwrap();
        if file.if_cached(0, 4096).is_none() {
            return; // a file system that does not say what it has in memory
        }
        let send = || cache.send(&*file, 0, 4096);
        let (first, second) = (send().unwrap(), send().unwrap());
        assert!(send().is_none(), "two are on their way");
        drop(first);
        let third = send().unwrap();
        assert!(send().is_none(), "two are again");
        drop((second, third));
        assert!(send().is_some());
    }
}
