//! The operating system's file system.

use ::std::{
    collections::BTreeMap,
    fs,
    io::{self, IoSlice},
    num::NonZeroU64,
    os::{
        fd::AsFd as _,
        unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _},
    },
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};
use rustix::{
    fs::{
        Advice, AtFlags, CWD, FallocateFlags, FlockOperation, SeekFrom, StatxFlags, fadvise,
        fallocate, flock, seek, statvfs, statx,
    },
    io::{pwritev, retry_on_intr},
};
use tidelog_base::lock;

use tidelog_types::FileBytes;

pub use super::fsync_guarantees::SyncRisk;
use super::{
    Caching, DIRECT_ALIGN, File, FileSystem, OpenMode, fsync_guarantees,
    other_open_handles::is_only_opener, page_cache_residency::is_cached,
};

/// Fewer free inodes count as none, because a start and a failed spill each free a few.
const INODES_MIN: u64 = 16;
/// With less free space than this, a lack of inodes counts as a lack of bytes.
const INODES_BYTES_MIN: u64 = 1 << 20;

/// The real file system, accessed through system calls.
#[derive(Debug, Default, Clone, Copy)]
pub struct StdFileSystem;

impl StdFileSystem {
    /// Why a power failure may lose synced data on the file system of `path`, if a reason is known.
    #[must_use]
    pub fn sync_risk(self, path: &Path) -> Option<SyncRisk> {
        disk_of(path).ok()?.syncs.risk
    }
}

impl FileSystem for StdFileSystem {
    fn open(&self, path: &Path, open: OpenMode, caching: Caching) -> io::Result<Arc<dyn File>> {
        let mut options = fs::OpenOptions::new();
        options.read(true);
        match open {
            OpenMode::Read => &mut options,
            OpenMode::Write => options.write(true),
            OpenMode::CreateNew => options.write(true).create_new(true),
            OpenMode::CreateOrOpen => options.write(true).create(true).truncate(false),
        };
        if caching == Caching::Direct {
            options.custom_flags(rustix::fs::OFlags::DIRECT.bits() as i32);
        }
        Ok(Arc::new(StdFile(options.open(path)?)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn link(&self, file: &Path, name: &Path) -> io::Result<()> {
        fs::hard_link(file, name)
    }

    fn is_same_file(&self, name: &Path, other: &Path) -> io::Result<bool> {
        let [name, other] = [fs::metadata(name)?, fs::metadata(other)?];
        Ok((name.dev(), name.ino()) == (other.dev(), other.ino()))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir(path)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        fs::create_dir_all(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        let entries = fs::read_dir(path)?;
        let mut names = entries.map(|e| Ok(e?.path())).collect::<io::Result<Vec<PathBuf>>>()?;
        names.sort();
        Ok(names)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        disk_of(path)?;
        fs::File::open(path)?.sync_all()
    }

    fn can_sync_all(&self, path: &Path) -> bool {
        disk_of(path).is_ok_and(|disk| disk.syncs.is_syncfs_reliable)
    }

    fn sync_all(&self, path: &Path) -> io::Result<()> {
        let disk = disk_of(path)?;
        Ok(retry_on_intr(|| rustix::fs::syncfs(&disk.directory))?)
    }

    fn sync_covers(&self, synced: &Path, written: &Path) -> bool {
        let disks = [synced, written].map(|path| disk_of(path).ok());
        let [Some(synced), Some(disk)] = disks else { return false };
        Arc::ptr_eq(&synced, &disk)
            && disk.syncs.flushes_disk_cache
            && supports_direct_io(written)
            && has_all_blocks(written).unwrap_or(false)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        path.try_exists()
    }

    fn modified_ms(&self, path: &Path) -> io::Result<i64> {
        let modified = fs::metadata(path)?.modified()?;
        let since = modified.duration_since(::std::time::UNIX_EPOCH).unwrap_or_default();
        Ok(i64::try_from(since.as_millis()).unwrap_or(i64::MAX))
    }

    fn set_modified_ms(&self, path: &Path, modified_ms: i64) -> io::Result<()> {
        let since = Duration::from_millis(u64::try_from(modified_ms).unwrap_or(0));
        let file = fs::OpenOptions::new().write(true).open(path)?;
        file.set_modified(::std::time::UNIX_EPOCH + since)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        disk_of(path)?;
        let directory = fs::File::open(path)?;
        flock(&directory, FlockOperation::NonBlockingLockExclusive)?;
        Ok(Box::new(directory))
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        let stat = statvfs(path)?;
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
    }

    fn used_bytes(&self, path: &Path) -> io::Result<u64> {
        let stat = statvfs(path)?;
        Ok(stat.f_blocks.saturating_sub(stat.f_bfree).saturating_mul(stat.f_frsize))
    }

    fn total_bytes(&self, path: &Path) -> io::Result<u64> {
        let stat = statvfs(path)?;
        Ok(stat.f_blocks.saturating_mul(stat.f_frsize))
    }

    fn is_out_of_inodes(&self, path: &Path) -> bool {
        // btrfs reports no inodes at all. XFS makes them from free blocks, so it has none left
        // whenever it has no blocks.
        statvfs(path).is_ok_and(|stat| {
            let free_bytes = stat.f_bavail.saturating_mul(stat.f_frsize);
            stat.f_files > 0 && stat.f_favail < INODES_MIN && free_bytes >= INODES_BYTES_MIN
        })
    }
}

/// A mounted file system that this process writes to.
#[derive(Debug)]
struct Disk {
    /// A descriptor that is opened before any write, and never closed. The kernel reports a
    /// writeback error to every descriptor that was open when it happened, but to a new one only if
    /// it has not been reported yet.
    directory: fs::File,
    syncs: fsync_guarantees::SyncCapabilities,
}

/// Returns whether direct writes to a file really bypass the page cache. For encrypted or
/// data-journaled files, they silently do not.
fn supports_direct_io(path: &Path) -> bool {
    let found = statx(CWD, path, AtFlags::empty(), StatxFlags::DIOALIGN);
    found.is_ok_and(|stat| {
        let is_reported = stat.stx_mask & StatxFlags::DIOALIGN.bits() != 0;
        is_reported && (1..=DIRECT_ALIGN as u32).contains(&stat.stx_dio_offset_align)
    })
}

/// Returns whether every byte of a file has a written block. Otherwise an overwrite changes the
/// file's block map, which needs its own sync.
fn has_all_blocks(path: &Path) -> io::Result<bool> {
    let file = fs::File::open(path)?;
    let bytes = file.metadata()?.len();
    // Drop cached pages first, because cached zeros would hide unwritten blocks from `SEEK_HOLE`.
    fadvise(&file, 0, None, Advice::DontNeed)?;
    Ok(bytes == 0 || seek(&file, SeekFrom::Hole(0))? == bytes)
}

/// Returns the file system that contains a path. Opens a descriptor only on the first call for each
/// file system.
fn disk_of(path: &Path) -> io::Result<Arc<Disk>> {
    static DISKS: Mutex<BTreeMap<u64, Arc<Disk>>> = Mutex::new(BTreeMap::new());
    let device = fs::metadata(path)?.dev();
    let mut disks = lock(&DISKS);
    if let Some(disk) = disks.get(&device) {
        return Ok(Arc::clone(disk));
    }
    let directory = fs::File::open(path)?;
    let syncs = fsync_guarantees::detect(&directory);
    let disk = Arc::new(Disk { directory, syncs });
    disks.insert(device, Arc::clone(&disk));
    Ok(disk)
}

#[derive(Debug)]
struct StdFile(fs::File);

impl File for StdFile {
    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        self.0.read_at(buffer, position)
    }

    fn write_at(&self, buffers: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
        Ok(pwritev(self.0.as_fd(), buffers, position)?)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        Ok(retry_on_intr(|| fallocate(&self.0, FallocateFlags::empty(), 0, bytes))?)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.0.set_len(bytes)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn will_read(&self, position: u64, bytes: u64) {
        // Only a hint: if the kernel rejects it, the reads still work.
        let _ = fadvise(&self.0, position, NonZeroU64::new(bytes), Advice::WillNeed);
    }

    fn if_cached(&self, position: u64, len: usize) -> Option<FileBytes> {
        if !is_cached(&self.0, position, len as u64) {
            return None;
        }
        let file = Arc::new(self.0.try_clone().ok()?.into());
        Some(FileBytes { file, position, len })
    }

    fn has_other_links(&self) -> bool {
        // On error, assume that other links exist, so that the file is neither truncated nor
        // overwritten.
        !self.0.metadata().is_ok_and(|metadata| metadata.nlink() <= 1)
    }

    fn is_only_opener(&self) -> bool {
        is_only_opener(&self.0)
    }

    fn drop_cache(&self) -> io::Result<()> {
        Ok(fadvise(&self.0, 0, None, Advice::DontNeed)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES: u64 = 1 << 20;

    /// A synced file of [`BYTES`] bytes, of which the first `written` were written.
    fn file_with(dir: &Path, name: &str, written: u64, is_allocated: bool) -> PathBuf {
        let path = dir.join(name);
        let file = fs::File::create_new(&path).unwrap();
        file.set_len(BYTES).unwrap();
        if is_allocated {
            fallocate(&file, FallocateFlags::empty(), 0, BYTES).unwrap();
        }
        file.write_all_at(&vec![0; written as usize], 0).unwrap();
        file.sync_all().unwrap();
        path
    }

    #[test]
    fn a_file_has_all_blocks_only_if_each_was_written() {
        let dir = tempfile::tempdir().unwrap();
        for (name, written, is_allocated, expected) in [
            ("written", BYTES, false, true),
            ("sparse", BYTES / 2, false, false),
            ("allocated", 0, true, false),
        ] {
            let path = file_with(dir.path(), name, written, is_allocated);
            assert_eq!(has_all_blocks(&path).unwrap(), expected, "{name}");
        }
        assert!(has_all_blocks(&dir.path().join("missing")).is_err());
    }

    #[test]
    fn only_a_regular_file_on_a_disk_supports_direct_io() {
        let dir = tempfile::tempdir().unwrap();
        for path in [dir.path(), &dir.path().join("missing"), Path::new("/proc/self/status")] {
            assert!(!supports_direct_io(path), "{}", path.display());
        }
    }

    #[test]
    fn a_file_system_is_synced_through_one_long_lived_descriptor() {
        let dir = tempfile::tempdir().unwrap();
        let inner = dir.path().join("inner");
        fs::create_dir(&inner).unwrap();
        let first = disk_of(&inner).unwrap();
        fs::remove_dir(&inner).unwrap();
        assert!(Arc::ptr_eq(&first, &disk_of(dir.path()).unwrap()));
        StdFileSystem.sync_all(dir.path()).unwrap();
    }
}
