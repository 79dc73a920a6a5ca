//! Disk space that is set aside, so that a node can start and write its metadata on a full disk.
//!
//! The reserve is one preallocated file. When an eligible write fails for lack of space, the file
//! is shortened by one piece and the write is retried. Partition data never uses it.
//!
//! Each piece is allocated by a call of its own. On btrfs, one call makes one extent, which is
//! freed only once all of it is unused.
//!
//! A few empty files reserve inodes, for a start and for the checkpoints that let files be deleted.

use ::std::{
    fs,
    io::{self, IoSlice},
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};
use rustix::fs::{FallocateFlags, fallocate};
use tidelog_base::lock;
use tidelog_types::FileBytes;
use tracing::info;

use super::{Caching, File, FileSystem, OpenMode};
use crate::error::{FsErrorClass, classify};

const FILE: &str = "reserve";
/// The reserve has this much for a few thousand syncs of the metadata log. For a snapshot, it adds
/// what the metadata takes on the disk.
const BYTES_MIN: u64 = 12 << 20;
/// The limit of that sum, which is enough for a large snapshot.
const BYTES_MAX: u64 = 32 << 20;
/// On a small disk, the reserve is limited to the disk's size divided by this.
const DISK_SHARE: u64 = 16;
/// The space released per retry. It is small, because other writers may take what the retried write
/// leaves.
const PIECE_BYTES: u64 = 512 << 10;
/// The directory of the empty files.
const INODES_DIR: &str = "reserve-inodes";
/// The number of empty files. A checkpoint needs two.
const INODES: usize = 8;

/// A file system whose essential writes fall back on the reserve of one data directory.
#[derive(Debug, Clone)]
pub struct ReserveFileSystem {
    inner: Arc<dyn FileSystem>,
    reserve: Arc<Reserve>,
}

#[derive(Debug)]
struct Reserve {
    fs: Arc<dyn FileSystem>,
    dir: PathBuf,
    /// Whether the WAL is still recovering. Afterwards its checkpoints may not use the reserve,
    /// because the spill would consume the space that each one releases, until none is left.
    /// A checkpoint that lets files be deleted calls [`FileSystem::release_reserve`] instead.
    is_recovering: AtomicBool,
    /// Whether this process has allocated the whole file. Locked while the file changes its length.
    is_renewed: Mutex<bool>,
}

impl ReserveFileSystem {
    /// Wraps a file system with the reserve in `dir`. Only [`ReserveFileSystem::refill`] creates a
    /// reserve.
    #[must_use]
    pub fn new(inner: Arc<dyn FileSystem>, dir: &Path) -> ReserveFileSystem {
        let reserve = Arc::new(Reserve {
            fs: Arc::clone(&inner),
            dir: dir.to_owned(),
            is_recovering: AtomicBool::new(true),
            is_renewed: Mutex::new(false),
        });
        ReserveFileSystem { inner, reserve }
    }

    /// Marks WAL recovery as finished, after which the WAL no longer uses the reserve.
    pub fn end_recovery(&self) {
        self.reserve.is_recovering.store(false, Ordering::Relaxed);
    }

    /// Grows the reserve to its full size, if at least as much space stays free as it takes.
    ///
    /// The first call that finds enough room allocates the whole file again. That of an earlier
    /// release is one extent, and that of a restored directory may be sparse.
    ///
    /// # Errors
    /// Any operating system error. Some file systems cannot preallocate space.
    pub fn refill(&self) -> io::Result<()> {
        self.refill_bytes()?;
        self.refill_inodes()
    }

    fn refill_inodes(&self) -> io::Result<()> {
        let _resizing = lock(&self.reserve.is_renewed);
        let dir = self.reserve.dir.join(INODES_DIR);
        for path in (0..INODES).map(|number| dir.join(number.to_string())) {
            if path.exists() {
                continue;
            }
            match fs::create_dir_all(&dir).and_then(|()| fs::File::create(path)) {
                Err(error) if classify(&error) == FsErrorClass::DiskFull => break,
                created => drop(created?),
            }
        }
        Ok(())
    }

    fn refill_bytes(&self) -> io::Result<()> {
        let Reserve { dir, is_renewed, .. } = &*self.reserve;
        let mut is_renewed = lock(is_renewed);
        let path = dir.join(FILE);
        let wanted = BYTES_MAX.min(BYTES_MIN + bytes_below(&dir.join("raft")));
        let wanted = wanted.min(self.inner.total_bytes(dir)? / DISK_SHARE);
        let free = self.inner.free_bytes(dir)?;
        let has_room = |bytes| free >= 2 * bytes + PIECE_BYTES;
        let renews = !*is_renewed && has_room(wanted);
        let kept = if renews { 0 } else { fs::metadata(&path).map_or(0, |file| file.len()) };
        if kept >= wanted || !has_room(wanted - kept) {
            return Ok(());
        }
        let file = fs::File::options().write(true).create(true).truncate(renews).open(path)?;
        *is_renewed |= renews;
        for position in (kept..wanted).step_by(PIECE_BYTES as usize) {
            let bytes = PIECE_BYTES.min(wanted - position);
            fallocate(&file, FallocateFlags::empty(), position, bytes)?;
        }
        Ok(())
    }
}

/// Returns the size of the files in a tree. Those that are deleted meanwhile count as empty.
fn bytes_below(dir: &Path) -> u64 {
    let bytes = |entry: fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => bytes_below(&entry.path()),
        found => found.map_or(0, |file| file.len()),
    };
    fs::read_dir(dir).into_iter().flatten().flatten().map(bytes).sum()
}

impl Reserve {
    /// Runs an operation on `path`. While the disk is full, releases one piece of the reserve and
    /// retries.
    fn retry<T>(&self, path: &Path, operation: impl Fn() -> io::Result<T>) -> io::Result<T> {
        loop {
            let result = operation();
            let is_full =
                result.as_ref().is_err_and(|error| classify(error) == FsErrorClass::DiskFull);
            if !is_full || !self.covers(path) {
                return result;
            }
            // The metadata log would keep the inodes, so that no topic could be deleted.
            let may_take_inodes = self.is_recovering.load(Ordering::Relaxed);
            if !self.release(may_take_inodes) {
                return result;
            }
        }
    }

    /// Whether writes to `path` may use the reserve now.
    fn covers(&self, path: &Path) -> bool {
        let Ok(inside) = path.strip_prefix(&self.dir) else { return false };
        match inside.starts_with("wal") {
            true => self.is_recovering.load(Ordering::Relaxed),
            // Top-level files qualify because startup writes the identity file there.
            false => inside.starts_with("raft") || inside.components().count() == 1,
        }
    }

    /// Releases what the file system lacks: an inode or a piece. Returns `false` if there is none.
    fn release(&self, may_take_inodes: bool) -> bool {
        let _resizing = lock(&self.is_renewed);
        if self.fs.is_out_of_inodes(&self.dir) {
            return may_take_inodes && self.release_inode();
        }
        self.release_piece().unwrap_or(false)
    }

    fn release_inode(&self) -> bool {
        let dir = self.dir.join(INODES_DIR);
        (0..INODES).any(|number| fs::remove_file(dir.join(number.to_string())).is_ok())
    }

    fn release_piece(&self) -> io::Result<bool> {
        let file = fs::File::options().write(true).open(self.dir.join(FILE))?;
        let bytes = file.metadata()?.len();
        if bytes == 0 {
            return Ok(false);
        }
        let left_bytes = bytes.saturating_sub(PIECE_BYTES);
        file.set_len(left_bytes)?;
        // A file system with a journal reuses the blocks only once their release is committed.
        file.sync_all()?;
        info!(
            left_bytes,
            "the disk is full: using the reserve (space preallocated for startup and \
             metadata writes)"
        );
        Ok(true)
    }
}

#[deny(clippy::missing_trait_methods, reason = "a default would hide the inner file system")]
impl FileSystem for ReserveFileSystem {
    fn open(&self, path: &Path, open: OpenMode, caching: Caching) -> io::Result<Arc<dyn File>> {
        let inner = self.reserve.retry(path, || self.inner.open(path, open, caching))?;
        if !self.reserve.covers(path) {
            return Ok(inner);
        }
        Ok(Arc::new(ReserveFile {
            inner,
            path: path.to_owned(),
            reserve: Arc::clone(&self.reserve),
        }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.reserve.retry(to, || self.inner.rename(from, to))
    }

    fn link(&self, file: &Path, name: &Path) -> io::Result<()> {
        self.reserve.retry(name, || self.inner.link(file, name))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.reserve.retry(path, || self.inner.create_dir_all(path))
    }

    fn is_same_file(&self, name: &Path, other: &Path) -> io::Result<bool> {
        self.inner.is_same_file(name, other)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.inner.remove_file(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.inner.remove_dir(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        self.inner.list(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.inner.sync_dir(path)
    }

    fn run_jobs(&self, count: usize, in_flight_max: usize, job: &(dyn Fn(usize) + Sync)) {
        self.inner.run_jobs(count, in_flight_max, job);
    }

    fn can_sync_all(&self, path: &Path) -> bool {
        self.inner.can_sync_all(path)
    }

    fn sync_all(&self, path: &Path) -> io::Result<()> {
        self.inner.sync_all(path)
    }

    fn sync_covers(&self, synced: &Path, written: &Path) -> bool {
        self.inner.sync_covers(synced, written)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.inner.exists(path)
    }

    fn modified_ms(&self, path: &Path) -> io::Result<i64> {
        self.inner.modified_ms(path)
    }

    fn set_modified_ms(&self, path: &Path, modified_ms: i64) -> io::Result<()> {
        self.inner.set_modified_ms(path, modified_ms)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        self.inner.lock(path)
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        self.inner.free_bytes(path)
    }

    fn used_bytes(&self, path: &Path) -> io::Result<u64> {
        self.inner.used_bytes(path)
    }

    fn total_bytes(&self, path: &Path) -> io::Result<u64> {
        self.inner.total_bytes(path)
    }

    fn is_out_of_inodes(&self, path: &Path) -> bool {
        self.inner.is_out_of_inodes(path)
    }

    fn release_reserve(&self) -> bool {
        self.reserve.release(true)
    }

    fn random(&self) -> io::Result<u64> {
        self.inner.random()
    }
}

#[derive(Debug)]
struct ReserveFile {
    inner: Arc<dyn File>,
    path: PathBuf,
    reserve: Arc<Reserve>,
}

#[deny(clippy::missing_trait_methods, reason = "a default would hide the inner file")]
impl File for ReserveFile {
    fn write_at(&self, buffers: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
        self.reserve.retry(&self.path, || self.inner.write_at(buffers, position))
    }

    /// A sync is never retried, because the kernel may have dropped the pages that it could not
    /// write.
    fn sync(&self) -> io::Result<()> {
        self.inner.sync()
    }

    fn will_read(&self, position: u64, bytes: u64) {
        self.inner.will_read(position, bytes);
    }

    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        self.inner.read_at(buffer, position)
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        self.inner.allocate(bytes)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.inner.set_len(bytes)
    }

    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }

    fn is_empty(&self) -> io::Result<bool> {
        self.inner.is_empty()
    }

    fn if_cached(&self, position: u64, len: usize) -> Option<FileBytes> {
        self.inner.if_cached(position, len)
    }

    fn has_other_links(&self) -> bool {
        self.inner.has_other_links()
    }

    fn is_only_opener(&self) -> bool {
        self.inner.is_only_opener()
    }

    fn drop_cache(&self) -> io::Result<()> {
        self.inner.drop_cache()
    }
}

#[cfg(test)]
mod tests {
    use ::std::{cell::Cell, os::unix::fs::MetadataExt as _};

    use super::*;
    use crate::env::os_file_system::StdFileSystem;

    #[test]
    fn the_reserve_grows_with_the_metadata() {
        let dir = tempfile::tempdir().unwrap();
        let files = ReserveFileSystem::new(Arc::new(StdFileSystem), dir.path());
        fs::create_dir_all(dir.path().join("raft/group-0")).unwrap();
        let snapshot = fs::File::create(dir.path().join("raft/group-0/snapshot")).unwrap();
        let limit = files.total_bytes(dir.path()).unwrap() / DISK_SHARE;
        for (metadata_mib, reserve_mib) in [(0, 12), (5, 17), (100, 32)] {
            snapshot.set_len(metadata_mib << 20).unwrap();
            files.refill().unwrap();
            let bytes = fs::metadata(dir.path().join(FILE)).unwrap().len();
            assert_eq!(bytes, limit.min(reserve_mib << 20));
        }
    }

    #[test]
    fn a_start_allocates_the_reserve_that_it_finds_again() {
        let dir = tempfile::tempdir().unwrap();
        let sparse = fs::File::create(dir.path().join(FILE)).unwrap();
        sparse.set_len(BYTES_MIN).unwrap();
        ReserveFileSystem::new(Arc::new(StdFileSystem), dir.path()).refill().unwrap();
        let found = sparse.metadata().unwrap();
        assert!((1..=found.blocks() * 512).contains(&found.len()), "{found:?}");
    }

    #[test]
    fn only_essential_writes_use_the_reserve_and_it_is_refilled() {
        let dir = tempfile::tempdir().unwrap();
        let files = ReserveFileSystem::new(Arc::new(StdFileSystem), dir.path());
        let size = || fs::metadata(dir.path().join(FILE)).unwrap().len();
        // Simulates a write that succeeds after `pieces` pieces were released.
        let write = |name: &str, pieces: u64| {
            let refusals = Cell::new(pieces);
            let written = files.reserve.retry(&dir.path().join(name), || {
                match refusals.replace(refusals.get().saturating_sub(1)) {
                    0 => Ok(()),
                    _ => Err(rustix::io::Errno::NOSPC.into()),
                }
            });
            written.is_ok()
        };
        assert!(!write("identity.new", 1), "there is no reserve yet");
        files.refill().unwrap();
        let full = size();
        let names = ["identity.new", "raft/group-0/log/1.tmp", "wal/checkpoint.tmp", "topics/a/0"];
        assert_eq!(names.map(|name| write(name, 1)), [true, true, true, false]);
        files.end_recovery();
        assert_eq!(names.map(|name| write(name, 1)), [true, true, false, false]);
        assert_eq!(size(), full - 5 * PIECE_BYTES);
        files.refill().unwrap();
        assert_eq!(size(), full);
    }
}
