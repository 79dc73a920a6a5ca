//! Manages the file descriptors and read buffers for all segments of a data directory.
//!
//! Reading (a cache), writing and `sendfile` each have their own descriptor limit.

use std::{
    io,
    os::fd::OwnedFd,
    path::Path,
    sync::{Arc, Mutex, MutexGuard, Weak, atomic::Ordering},
};

use tidelog_journal::{
    buffer_pool::DiskBuffers,
    env::{Caching, File, FileSystem, OpenMode},
    error::{FsErrorClass, classify},
};
use tidelog_types::FileBytes;

use crate::{
    common::{
        config::SegmentFilesMax,
        fs_ops::{SegmentError, sync_error},
    },
    files::{
        file_deletion::DeletionQueue, recycled_segments::RecycledSegments,
        scan_resistant_cache::ScanResistantCache,
    },
    sync::{AtomicBool, AtomicU64, AtomicUsize, lock},
};

/// The number of files at which one sync of the whole file system replaces individual syncs, each
/// of which would wait for the file system's journal.
const SYNC_ALL_MIN: usize = 12;
/// The same on a remote disk, where each of those waits is an operation of its budget.
const REMOTE_SYNC_ALL_MIN: usize = 3;

/// The minimum length at which the list of files being sent is pruned of closed descriptors.
const SENT_PRUNE_MIN: usize = 64;

/// Identifies a file for the life of the process. A path is not enough, because it can later refer
/// to another file.
pub(crate) type FileId = u64;

type OpenReaders = ScanResistantCache<(FileId, Caching), Arc<dyn File>>;

/// Open segment files, shared by all partitions of a data directory.
#[derive(Debug)]
pub struct FileCache {
    fs: Arc<dyn FileSystem>,
    readers: Mutex<OpenReaders>,
    buffers: Arc<DiskBuffers>,
    /// Files that were removed from their logs and await deletion.
    removals: DeletionQueue,
    recycled_segments: RecycledSegments,
    writers: Arc<AtomicUsize>,
    writing_max: usize,
    sent: Mutex<SentFiles>,
    next_id: AtomicU64,
    is_direct_io_disabled: AtomicBool,
    is_remote: AtomicBool,
    /// Whether the WAL is closing, so that long walks over segments must end.
    pub(crate) is_closing: AtomicBool,
    read_share: AtomicU64,
    /// The segments that the current spill pass has filled and rolled.
    pub(crate) rolls: AtomicUsize,
    /// The number of file-system-wide syncs started, and the number of the last one that succeeded.
    syncs_begun: AtomicU64,
    last_sync: AtomicU64,
}

impl FileCache {
    /// Creates a cache that keeps at most `files_max` files open.
    #[must_use]
    pub fn new(fs: Arc<dyn FileSystem>, files_max: impl Into<SegmentFilesMax>) -> Arc<FileCache> {
        let files_max = files_max.into();
        let SegmentFilesMax { reading, writing, sending } = files_max;
        Arc::new(FileCache {
            fs,
            readers: Mutex::new(OpenReaders::new(reading)),
            buffers: Arc::default(),
            removals: DeletionQueue::default(),
            recycled_segments: RecycledSegments::default(),
            writers: Arc::default(),
            writing_max: writing - 2 * files_max.early(),
            sent: Mutex::new(SentFiles::new(sending)),
            next_id: AtomicU64::new(0),
            is_direct_io_disabled: AtomicBool::new(false),
            is_remote: AtomicBool::new(false),
            is_closing: AtomicBool::new(false),
            read_share: AtomicU64::new(0),
            rolls: AtomicUsize::new(0),
            syncs_begun: AtomicU64::new(0),
            last_sync: AtomicU64::new(0),
        })
    }

    /// Returns the number of files currently open for reading.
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

    /// Returns the queue of files that await deletion.
    pub(crate) fn removals(&self) -> &DeletionQueue {
        &self.removals
    }

    /// Returns the deleted segment files that are kept for recycling.
    pub(crate) fn recycled_segments(&self) -> &RecycledSegments {
        &self.recycled_segments
    }

    /// Records whether the disk was measured as remote, which decides how files use the page cache.
    pub(crate) fn set_remote(&self, is_remote: bool) {
        self.is_remote.store(is_remote, Ordering::Relaxed);
    }

    pub(crate) fn is_remote(&self) -> bool {
        self.is_remote.load(Ordering::Relaxed)
    }

    /// Records how many bytes each of the concurrent reads may have in flight on a remote disk.
    pub(crate) fn set_read_share(&self, bytes: u64) {
        self.read_share.store(bytes, Ordering::Relaxed);
    }

    pub(crate) fn read_share(&self) -> u64 {
        self.read_share.load(Ordering::Relaxed)
    }

    /// Returns a new unique file id.
    pub(crate) fn new_id(&self) -> FileId {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the cached read descriptor for a file, opening the file if necessary.
    pub(crate) fn read(&self, id: FileId, path: &Path) -> io::Result<Arc<dyn File>> {
        self.read_as(id, path, Caching::Buffered)
    }

    /// Returns the cached direct I/O read descriptor for a file, or `None` if the file system does
    /// not support direct I/O.
    pub(crate) fn read_direct(&self, id: FileId, path: &Path) -> io::Result<Option<Arc<dyn File>>> {
        if !self.allows_direct_io() {
            return Ok(None);
        }
        match self.read_as(id, path, Caching::Direct) {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                self.disable_direct_io();
                Ok(None)
            }
            opened => opened.map(Some),
        }
    }

    /// Closes the cached read descriptors of a deleted or replaced file.
    pub(crate) fn evict(&self, id: FileId) {
        let mut readers = self.readers();
        readers.remove(&(id, Caching::Buffered));
        readers.remove(&(id, Caching::Direct));
    }

    /// Opens a file for writing.
    pub(crate) fn write(&self, path: &Path, open: OpenMode) -> io::Result<WriteHandle> {
        let file = self.open(path, open, Caching::Buffered)?;
        self.writers.fetch_add(1, Ordering::Relaxed);
        Ok(WriteHandle { file, writers: Arc::clone(&self.writers) })
    }

    /// Returns a mark to take after a write. [`FileCache::is_synced_since`] later tells from it
    /// whether a file-system-wide sync covered that write.
    pub(crate) fn write_mark(&self) -> u64 {
        self.syncs_begun.load(Ordering::SeqCst)
    }

    /// Returns whether a file-system-wide sync started after `mark` was taken, and succeeded.
    pub(crate) fn is_synced_since(&self, mark: u64) -> bool {
        self.last_sync.load(Ordering::SeqCst) > mark
    }

    /// Returns whether syncing the whole file system that holds `path` is supported, and cheaper
    /// than syncing each file open for writing.
    pub(crate) fn prefers_sync_all(&self, path: &Path) -> bool {
        self.prefers_sync_all_of(self.writers.load(Ordering::Relaxed), path)
    }

    /// Returns whether syncing the whole file system is supported, and cheaper than syncing `files`
    /// files one by one.
    pub(crate) fn prefers_sync_all_of(&self, files: usize, path: &Path) -> bool {
        let files_min = if self.is_remote() { REMOTE_SYNC_ALL_MIN } else { SYNC_ALL_MIN };
        files >= files_min && self.fs.can_sync_all(path)
    }

    /// Syncs the file system that holds `path` on behalf of all partitions. No other thread may be
    /// changing segments, because it may have taken its mark before its change.
    ///
    /// # Errors
    /// As [`FileCache::sync_file_system`].
    pub(crate) fn sync_all(&self, path: &Path) -> Result<(), SegmentError> {
        let number = self.syncs_begun.fetch_add(1, Ordering::SeqCst) + 1;
        self.sync_file_system(path)?;
        self.last_sync.fetch_max(number, Ordering::SeqCst);
        Ok(())
    }

    /// Syncs the file system that holds `path`, for the caller's own changes only.
    ///
    /// # Errors
    /// [`SegmentError::TooManyOpenFiles`] if the sync could not start. The kernel has then dropped
    /// no data, so the call can be retried. Any other error is fatal.
    pub(crate) fn sync_file_system(&self, path: &Path) -> Result<(), SegmentError> {
        let synced = self.with_descriptors(|| self.fs.sync_all(path));
        synced.map_err(|error| {
            sync_error("cannot sync the file system that holds the path", path, error)
        })
    }

    /// Returns whether the limit on files open for writing is exceeded, so that some must be
    /// closed.
    pub(crate) fn has_too_many_writers(&self) -> bool {
        self.writers.load(Ordering::Relaxed) > self.writing_max
    }

    /// Returns a file range for `sendfile`, if all of it is in the page cache and the limit on
    /// files being sent is not reached.
    pub(crate) fn send(&self, file: &dyn File, position: u64, len: usize) -> Option<FileBytes> {
        let mut sent = lock(&self.sent);
        if !sent.has_capacity() {
            return None;
        }
        let bytes = file.if_cached(position, len)?;
        sent.files.push(Arc::downgrade(&bytes.file));
        Some(bytes)
    }

    /// Opens a file for direct writes. Returns `None` if the file system does not support direct
    /// I/O or no descriptor is available.
    pub(crate) fn write_direct(&self, path: &Path) -> io::Result<Option<Arc<dyn File>>> {
        if !self.allows_direct_io() {
            return Ok(None);
        }
        match self.open(path, OpenMode::Write, Caching::Direct) {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                self.disable_direct_io();
                Ok(None)
            }
            Err(error) if classify(&error) == FsErrorClass::TooManyOpenFiles => Ok(None),
            opened => opened.map(Some),
        }
    }

    /// Returns false once the file system has rejected direct I/O.
    pub(crate) fn allows_direct_io(&self) -> bool {
        !self.is_direct_io_disabled.load(Ordering::Relaxed)
    }

    /// Records that the file system does not support direct I/O.
    pub(crate) fn disable_direct_io(&self) {
        if !self.is_direct_io_disabled.swap(true, Ordering::Relaxed) {
            tracing::info!(
                "the file system refuses direct I/O: segments go through the page cache"
            );
        }
    }

    fn read_as(&self, id: FileId, path: &Path, caching: Caching) -> io::Result<Arc<dyn File>> {
        if let Some(file) = self.readers().get(&(id, caching)) {
            return Ok(Arc::clone(file));
        }
        let file = self.open(path, OpenMode::Read, caching)?;
        let evicted = self.readers().insert((id, caching), Arc::clone(&file));
        drop(evicted); // closes a file, which other readers need not wait for
        Ok(file)
    }

    fn open(&self, path: &Path, open: OpenMode, caching: Caching) -> io::Result<Arc<dyn File>> {
        self.with_descriptors(|| self.fs.open(path, open, caching))
    }

    /// Runs a call that needs a file descriptor. If the process has none left, closes half of the
    /// cached read descriptors and retries once.
    fn with_descriptors<T>(&self, call: impl Fn() -> io::Result<T>) -> io::Result<T> {
        match call() {
            Err(error) if classify(&error) == FsErrorClass::TooManyOpenFiles => {
                self.readers().evict_half();
                call()
            }
            called => called,
        }
    }

    fn readers(&self) -> MutexGuard<'_, OpenReaders> {
        lock(&self.readers)
    }
}

/// The files being sent to clients with `sendfile`. Each holds its own descriptor until the send
/// completes.
#[derive(Debug)]
struct SentFiles {
    /// The descriptors handed out, some of which may already be closed.
    files: Vec<Weak<OwnedFd>>,
    files_max: usize,
    /// The length of `files` at which closed descriptors are next pruned.
    prune_at: usize,
}

impl SentFiles {
    fn new(files_max: usize) -> SentFiles {
        SentFiles { files: Vec::new(), files_max, prune_at: SENT_PRUNE_MIN }
    }

    fn has_capacity(&mut self) -> bool {
        if self.files.len() >= self.prune_at.min(self.files_max) {
            self.files.retain(|file| file.strong_count() > 0);
            self.prune_at = (2 * self.files.len()).max(SENT_PRUNE_MIN);
        }
        self.files.len() < self.files_max
    }
}

/// A file open for writing that counts against the descriptor limit until it is dropped.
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
            fault_injection::{Call, Fault, FaultFileSystem},
            mem::MemFileSystem,
            os_file_system::StdFileSystem,
        },
        error::DiskError,
    };

    fn three_files(files_max: usize) -> (MemFileSystem, Arc<FileCache>, [PathBuf; 3]) {
        let machine = MemFileSystem::new();
        let paths = ["a", "b", "c"].map(PathBuf::from);
        for path in &paths {
            machine.open(path, OpenMode::CreateNew, Caching::Buffered).unwrap();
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
        cache.evict(2);
        assert_eq!(machine.open_files(), 1);
    }

    #[test]
    fn a_huge_limit_allocates_nothing_until_files_are_opened() {
        let (_, cache, paths) = three_files(usize::MAX / 2);
        cache.read(0, &paths[0]).unwrap();
        assert_eq!(cache.open_readers(), 1);
    }

    #[test]
    fn the_cache_closes_its_own_descriptors_when_the_process_runs_out() {
        let (machine, cache, paths) = three_files(8);
        machine.set_open_files_max(2);
        for (id, path) in paths.iter().enumerate() {
            cache.read(id as u64, path).unwrap();
        }
        let written = cache.write(&paths[0], OpenMode::Write).unwrap();
        assert_eq!((cache.open_readers(), machine.open_files()), (1, 2));
        machine.set_open_files_max(0);
        let error = cache.read(9, &paths[0]).unwrap_err();
        assert_eq!(classify(&error), FsErrorClass::TooManyOpenFiles);
        drop(written);
        assert_eq!(machine.open_files(), cache.open_readers(), "what failed left nothing open");
    }

    #[test]
    fn a_file_system_sync_without_a_descriptor_is_retried_and_not_fatal() {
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
            return; // this file system does not report cached pages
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
