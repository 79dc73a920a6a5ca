//! The file system abstraction of the logs: a few calls, each of which a test can tear, lose or
//! fail.
//!
//! `wal` and `raft` access files only through these traits. That lets a test crash at every call,
//! and lets the simulator drive every thread by its `step()`.

mod concurrent_jobs;
pub mod disk_reserve;
#[cfg(any(test, feature = "test-fs"))]
pub mod fault_injection;
mod fsync_guarantees;
#[cfg(any(test, feature = "test-fs"))]
pub mod mem;
pub mod os_file_system;
mod other_open_handles;
mod page_cache_residency;
#[cfg(any(test, feature = "power-loss"))]
pub mod power_loss_fs;

use ::std::{
    fmt,
    io::{self, IoSlice},
    path::{Path, PathBuf},
    sync::Arc,
};

use tidelog_types::FileBytes;

pub use self::concurrent_jobs::{IN_FLIGHT_MAX, concurrently};

/// How a file is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenMode {
    /// Opens an existing file for reading.
    Read,
    /// Opens an existing file for reading and writing.
    Write,
    /// Creates a file that must not exist yet, for reading and writing.
    CreateNew,
    /// Opens a file for reading and writing, and creates it if it is missing.
    CreateOrOpen,
}

/// Whether reads and writes bypass the page cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Caching {
    /// Reads and writes go through the page cache.
    Buffered,
    /// Direct I/O, which bypasses the page cache. Buffers, lengths and positions must be multiples
    /// of [`DIRECT_ALIGN`]. If the file system does not support it, `open` fails with
    /// [`io::ErrorKind::InvalidInput`] and the caller falls back.
    Direct,
}

/// Alignment of buffers, lengths and positions of [`Caching::Direct`], in bytes.
pub const DIRECT_ALIGN: usize = 4096;

/// A file system. Paths are absolute or relative to the process's working directory.
pub trait FileSystem: Send + Sync + fmt::Debug {
    /// Opens a file. A new name is durable only after [`FileSystem::sync_dir`] of its directory.
    ///
    /// # Errors
    /// Any operating system error. EMFILE and ENFILE indicate load, not damage.
    fn open(&self, path: &Path, open: OpenMode, caching: Caching) -> io::Result<Arc<dyn File>>;
    /// Atomically replaces `to` with `from`. Durable after `sync_dir`.
    ///
    /// # Errors
    /// Any operating system error.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Creates a hard link `name`, which must not exist yet. Durable after `sync_dir` of the link's
    /// directory.
    ///
    /// # Errors
    /// Any operating system error; [`io::ErrorKind::Unsupported`] if hard links are not supported.
    fn link(&self, file: &Path, name: &Path) -> io::Result<()> {
        let _ = (file, name);
        Err(io::ErrorKind::Unsupported.into())
    }
    /// Returns whether two paths refer to the same file.
    ///
    /// # Errors
    /// Any operating system error.
    fn is_same_file(&self, name: &Path, other: &Path) -> io::Result<bool> {
        let _ = (name, other);
        Ok(false)
    }
    /// Removes a file's name. Durable after `sync_dir`.
    ///
    /// # Errors
    /// Any operating system error.
    fn remove_file(&self, path: &Path) -> io::Result<()>;
    /// Removes an empty directory. Durable after `sync_dir` of its parent.
    ///
    /// # Errors
    /// Any operating system error.
    fn remove_dir(&self, path: &Path) -> io::Result<()>;
    /// Creates a directory and any missing parents. Each new directory is durable after `sync_dir`
    /// of its parent.
    ///
    /// # Errors
    /// Any operating system error.
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;
    /// Lists the entries of a directory, sorted so that every run sees the same order.
    ///
    /// # Errors
    /// Any operating system error.
    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>>;
    /// Makes the names in a directory durable.
    ///
    /// # Errors
    /// Any error ends the process: see [`crate::error`].
    fn sync_dir(&self, path: &Path) -> io::Result<()>;
    /// Whether [`FileSystem::sync_all`] works for `path` and reports every failed write.
    fn can_sync_all(&self, path: &Path) -> bool {
        let _ = path;
        false
    }
    /// Syncs the whole file system that contains `path`, including directory entries. This replaces
    /// many file syncs with one.
    ///
    /// # Errors
    /// Any error ends the process; [`io::ErrorKind::Unsupported`] if the file system cannot do it.
    fn sync_all(&self, path: &Path) -> io::Result<()> {
        let _ = path;
        Err(io::ErrorKind::Unsupported.into())
    }
    /// Returns whether syncing any file in the directory `synced` also makes direct overwrites of
    /// durable bytes in the file `written` durable. That holds if the sync flushes the disk's write
    /// cache, and the overwrite changes no metadata.
    fn sync_covers(&self, synced: &Path, written: &Path) -> bool {
        let _ = (synced, written);
        false
    }
    /// Whether there is a file or directory of this name.
    ///
    /// # Errors
    /// Any operating system error.
    fn exists(&self, path: &Path) -> io::Result<bool>;
    /// Returns a file's modification time, in milliseconds since 1970.
    ///
    /// # Errors
    /// Any operating system error; [`io::ErrorKind::Unsupported`] if the time is not tracked.
    fn modified_ms(&self, path: &Path) -> io::Result<i64> {
        let _ = path;
        Err(io::ErrorKind::Unsupported.into())
    }
    /// Sets a file's modification time. Does nothing if the file system does not track it.
    ///
    /// # Errors
    /// Any operating system error.
    fn set_modified_ms(&self, path: &Path, modified_ms: i64) -> io::Result<()> {
        let _ = (path, modified_ms);
        Ok(())
    }
    /// Locks a directory for this process until the guard is dropped.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] if another process holds the lock.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>>;
    /// Returns the free space of the file system that contains `path`, in bytes.
    ///
    /// # Errors
    /// Any operating system error.
    fn free_bytes(&self, path: &Path) -> io::Result<u64>;
    /// Returns the total size of the file system that contains `path`, in bytes.
    ///
    /// # Errors
    /// Any operating system error; [`io::ErrorKind::Unsupported`] if the size is unknown.
    fn total_bytes(&self, path: &Path) -> io::Result<u64> {
        let _ = path;
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Returns the space that files take on that file system. Reserved blocks are neither used nor
    /// free.
    ///
    /// # Errors
    /// As [`FileSystem::total_bytes`].
    fn used_bytes(&self, path: &Path) -> io::Result<u64> {
        Ok(self.total_bytes(path)?.saturating_sub(self.free_bytes(path)?))
    }

    /// Returns whether that file system has reached its limit on the number of files. False if it
    /// has no such limit, or doesn't report it.
    fn is_out_of_inodes(&self, path: &Path) -> bool {
        let _ = path;
        false
    }

    /// Calls `job` once with each index below `count`, up to `in_flight_max` at once and in any
    /// order. Callers use [`concurrently`].
    fn run_jobs(&self, count: usize, in_flight_max: usize, job: &(dyn Fn(usize) + Sync)) {
        concurrent_jobs::run_on_threads(count, in_flight_max, job);
    }
    /// Releases bytes or an inode of the disk reserve, for a write that allows files to be deleted.
    /// Returns `false` if there is no reserve, or if it is empty.
    fn release_reserve(&self) -> bool {
        false
    }
    /// Returns an unpredictable, unique number for a file's epoch. The in-memory file system has a
    /// deterministic source, so that a test history replays byte for byte.
    ///
    /// # Errors
    /// If the operating system provides no randomness.
    fn random(&self) -> io::Result<u64> {
        let mut bytes = [0; 8];
        getrandom::fill(&mut bytes).map_err(|error| io::Error::other(error.to_string()))?;
        Ok(u64::from_le_bytes(bytes))
    }
}

/// An open file. Reads and writes take an explicit position, so threads may share it.
pub trait File: Send + Sync + fmt::Debug {
    /// Reads at most `buffer.len()` bytes; 0 only at the end of the file.
    ///
    /// # Errors
    /// Any operating system error.
    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize>;
    /// Writes a prefix of the buffers, in order. The caller must continue after a partial write.
    ///
    /// # Errors
    /// ENOSPC and EDQUOT mean that the disk is full. Any other error ends the process.
    fn write_at(&self, buffers: &[IoSlice<'_>], position: u64) -> io::Result<usize>;
    /// Makes the contents, and the length where it grew, durable (fdatasync).
    ///
    /// # Errors
    /// Any error ends the process: what the kernel dropped cannot be retried.
    fn sync(&self) -> io::Result<()>;
    /// Truncates the file, or extends it with zeros.
    ///
    /// # Errors
    /// As [`File::write_at`].
    fn set_len(&self, bytes: u64) -> io::Result<()>;
    /// Extends the file to `bytes` and reserves their space, without writing. They read as zeros.
    ///
    /// # Errors
    /// As [`File::write_at`]; [`io::ErrorKind::Unsupported`] if the file system cannot do it.
    fn allocate(&self, bytes: u64) -> io::Result<()> {
        let _ = bytes;
        Err(io::ErrorKind::Unsupported.into())
    }
    /// The file's length in bytes.
    ///
    /// # Errors
    /// Any operating system error.
    fn len(&self) -> io::Result<u64>;
    /// Whether the file is empty.
    ///
    /// # Errors
    /// Any operating system error.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
    /// Hints that these bytes will be read soon, so that the kernel can prefetch them. Does not
    /// block, and may do nothing.
    fn will_read(&self, position: u64, bytes: u64) {
        let _ = (position, bytes);
    }
    /// Returns the range for a zero-copy send if it is entirely in the page cache. Returns `None`
    /// if it is not, or if that is unknown.
    fn if_cached(&self, position: u64, len: usize) -> Option<FileBytes> {
        let _ = (position, len);
        None
    }
    /// Returns whether the file has other hard links, through which its contents may still be
    /// needed.
    fn has_other_links(&self) -> bool {
        false
    }
    /// Returns whether this is the only open handle to the file, in any process. False if that is
    /// unknown.
    fn is_only_opener(&self) -> bool {
        false
    }
    /// Drops the file's clean pages from the page cache, so that the next read goes to disk.
    ///
    /// # Errors
    /// Any operating system error.
    fn drop_cache(&self) -> io::Result<()>;
}

/// Reads exactly `buffer.len()` bytes, and retries after signal interruptions.
///
/// # Errors
/// [`io::ErrorKind::UnexpectedEof`] if the file ends too early; otherwise as [`File::read_at`].
pub fn read_exact_at(file: &dyn File, buffer: &mut [u8], position: u64) -> io::Result<()> {
    let mut done = 0;
    while done < buffer.len() {
        match file.read_at(&mut buffer[done..], position + done as u64) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(read) => {
                assert!(
                    read <= buffer.len() - done,
                    "a read returned {read} bytes, but only {} were requested",
                    buffer.len() - done
                );
                done += read;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Writes all buffers in order, at most [`IOV_MAX`] per call, and continues after partial writes
/// and signal interruptions.
///
/// # Errors
/// As [`File::write_at`]; [`io::ErrorKind::WriteZero`] if a call wrote nothing.
pub fn write_all_at(
    file: &dyn File,
    mut buffers: &mut [IoSlice<'_>],
    mut position: u64,
) -> io::Result<()> {
    IoSlice::advance_slices(&mut buffers, 0);
    while !buffers.is_empty() {
        let some = &buffers[..buffers.len().min(IOV_MAX)];
        match file.write_at(some, position) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => {
                IoSlice::advance_slices(&mut buffers, written);
                position += written as u64;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// The maximum number of buffers in one vectored write.
pub const IOV_MAX: usize = 1024;
