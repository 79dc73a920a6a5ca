//! A pool of early files that are created in advance, so that no append waits for one.
//!
//! A file's directory entry is durable before a frame points into it. Segment files freed by
//! retention are preferred: their blocks are already allocated, so a sync has no file system
//! metadata to write. The longest file is taken first, because a file needs its own sync once it
//! has to grow.

use std::{
    collections::VecDeque,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, atomic::Ordering},
    time::{Duration, Instant},
};

use tidelog_journal::{
    env::{Caching, FileSystem, OpenMode},
    error::{DiskError, Fatal, sync_dir},
};

use super::EarlyFile;
use crate::{
    common::{config::WalConfig, fs_ops::remove_if_exists, paths::wal_dir},
    files::file_deletion::{DeletionQueue, is_scheduled_for_delete},
    sync::{self, AtomicBool, AtomicU64, lock},
};

/// The number of files kept ready while partitions are requesting them.
const FILES_READY: usize = 4;
/// The maximum number of files in the pool, including recycled ones.
const FILES_MAX: usize = 12;
/// Recycled files may take at most the disk's free space divided by this.
const RECYCLED_SPACE_DIVISOR: u64 = 4;
/// Early files are used only while the free disk space is at least this multiple of the WAL's
/// maximum size, or [`FREE_BYTES_ENOUGH`].
const FREE_SPACE_FACTOR: u64 = 4;
const FREE_BYTES_ENOUGH: u64 = 4 << 30;
/// How long pooled files are kept after the last request for one.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
const EXTENSION: &str = "log";

/// A data directory's pool of early files that are not assigned to a partition.
#[derive(Debug)]
pub(crate) struct EarlyFilePool {
    dir: PathBuf,
    wal_dir: PathBuf,
    /// The free disk space, in bytes, that early files require.
    free_min: u64,
    /// Whether the disk had `free_min` bytes free at the last check.
    has_space: AtomicBool,
    /// A partition's unsynced bytes at which it starts a file that needs its own sync.
    own_sync_bytes_min: AtomicU64,
    /// The maximum number of early files open at once.
    open_max: usize,
    /// A token that each open early file clones, so that its reference count counts them.
    open: Arc<()>,
    ready: Mutex<ReadyFiles>,
}

#[derive(Debug)]
struct ReadyFiles {
    /// The ready files, longest first.
    files: VecDeque<Arc<EarlyFile>>,
    next_number: u64,
    /// The time of the last request for a file.
    last_request: Option<Instant>,
    /// Whether early files are disabled because the file system does not support hard links.
    is_disabled: bool,
}

impl EarlyFilePool {
    /// Creates an empty pool. File numbers from `next_number` on are unused.
    pub(crate) fn new(config: &WalConfig, next_number: u64) -> EarlyFilePool {
        let (files, last_request, is_disabled) = (VecDeque::new(), None, false);
        let ready = Mutex::new(ReadyFiles { files, next_number, last_request, is_disabled });
        let free_min = free_bytes_min(config);
        EarlyFilePool {
            dir: dir_in(&config.dir),
            wal_dir: wal_dir(config),
            free_min,
            has_space: AtomicBool::new(true),
            own_sync_bytes_min: AtomicU64::new(config.own_sync_bytes_default()),
            open_max: config.open_files_max.early(),
            open: Arc::default(),
            ready,
        }
    }

    /// Takes a ready file if `in_flight_bytes` justifies using it. Also records the demand, so that
    /// an empty pool is refilled soon.
    pub(crate) fn take(&self, in_flight_bytes: u64, config: &WalConfig) -> Option<Arc<EarlyFile>> {
        let mut ready = self.ready();
        ready.last_request = Some(sync::now());
        let bytes_min = self.own_sync_bytes_min();
        ready.files.pop_front_if(|file| in_flight_bytes >= file.bytes_to_begin(config, bytes_min))
    }

    pub(crate) fn own_sync_bytes_min(&self) -> u64 {
        self.own_sync_bytes_min.load(Ordering::Relaxed)
    }

    pub(crate) fn set_own_sync_bytes_min(&self, bytes: u64) {
        self.own_sync_bytes_min.store(bytes, Ordering::Relaxed);
    }

    /// Returns the number of open early files that partitions have taken.
    pub(crate) fn in_use(&self) -> usize {
        (Arc::strong_count(&self.open) - 1).saturating_sub(self.ready().files.len())
    }

    /// Takes a ready file that needs no sync of its own for at least `bytes_min` bytes, if there is
    /// one.
    pub(crate) fn take_covered(&self, bytes_min: u64) -> Option<Arc<EarlyFile>> {
        let mut ready = self.ready();
        ready.last_request = Some(sync::now());
        ready.files.pop_front_if(|file| file.is_covered() && file.initial_bytes >= bytes_min)
    }

    /// Disables early files, because the file system cannot hard-link them into this partition's
    /// directory. All batches then go through the WAL.
    pub(crate) fn disable(&self, partition: &str) {
        if !std::mem::replace(&mut self.ready().is_disabled, true) {
            tracing::warn!(
                partition,
                dir = %self.dir.display(),
                "cannot hard-link files from this directory into the partition's directory: large \
                 batches are written twice, which is slower; use one file system that has hard \
                 links"
            );
        }
    }

    /// Returns whether the pool needs another ready file.
    pub(crate) fn needs_refill(&self) -> bool {
        self.is_wanted() && self.ready().files.len() < FILES_READY
    }

    /// Updates [`EarlyFilePool::has_space`] from the disk's free space.
    pub(crate) fn check_free_space(&self, fs: &dyn FileSystem) {
        let has_space = fs.free_bytes(&self.dir).unwrap_or(u64::MAX) >= self.free_min;
        self.has_space.store(has_space, Ordering::Relaxed);
    }

    /// Creates new files if the pool needs some, and returns whether it did. Many partitions may
    /// start files at once, so a remote disk gets a full pool for one round trip.
    ///
    /// # Errors
    /// If a file system operation fails.
    pub(crate) fn refill(&self, fs: &dyn FileSystem, is_remote: bool) -> Result<bool, DiskError> {
        if !self.needs_refill() {
            return Ok(false);
        }
        let missing = FILES_MAX.saturating_sub(self.ready().files.len());
        let allowed = (self.open_max + 1).saturating_sub(Arc::strong_count(&self.open));
        let count = if is_remote { missing.min(allowed) } else { 1 };
        let names: Vec<_> = (0..count).map(|_| self.next_name()).collect();
        let create = |(_, path): &(u64, PathBuf)| {
            let created = fs.open(path, OpenMode::CreateNew, Caching::Buffered);
            created.map(drop).map_err(|error| DiskError::of("cannot create", path, error))
        };
        let mut result = names.iter().try_for_each(create).and_then(|()| sync_dir(fs, &self.dir));
        for (number, path) in names {
            match result {
                Ok(()) => result = self.add(fs, &path, number),
                Err(_) => drop(fs.remove_file(&path)), // else the next startup removes it
            }
        }
        result.map(|()| true)
    }

    /// Recycles a deleted segment file as an early file, if it is large enough and has no other
    /// readers or links. Returns whether the file was taken.
    ///
    /// # Errors
    /// If a file system operation fails.
    pub(crate) fn reuse(
        &self,
        fs: &dyn FileSystem,
        used: &Path,
        bytes_min: u64,
    ) -> Result<bool, DiskError> {
        if !self.is_wanted() {
            return Ok(false);
        }
        let Ok(file) = fs.open(used, OpenMode::Write, Caching::Buffered) else { return Ok(false) };
        let is_free = !file.has_other_links() && file.is_only_opener();
        let bytes = file.len().unwrap_or(0);
        let kept_max = fs.free_bytes(used).unwrap_or(u64::MAX) / RECYCLED_SPACE_DIVISOR;
        let has_space = self.ready().accepts(bytes, kept_max);
        if bytes < bytes_min || !is_free || !has_space {
            return Ok(false);
        }
        // Sync the old contents now, so that later overwrites need no separate sync.
        file.sync().map_err(|error| Fatal::new("cannot sync", used, error))?;
        let (number, path) = self.next_name();
        if fs.rename(used, &path).is_err() {
            return Ok(false); // it may be on another file system
        }
        sync_dir(fs, &self.dir)?;
        self.add(fs, &path, number).map(|()| true)
    }

    /// Returns whether the disk has enough free space for early files. On a nearly full disk it is
    /// safer to write to the WAL, whose files are preallocated.
    pub(crate) fn has_space(&self) -> bool {
        self.has_space.load(Ordering::Relaxed)
    }

    /// Removes the shortest files if the pool has too many, or all files if they are no longer
    /// requested. Returns their paths for deletion.
    pub(crate) fn evict(&self, all: bool) -> Vec<PathBuf> {
        let evicts_all = all || !self.has_space() || !self.is_in_demand();
        let mut ready = self.ready();
        let kept = if evicts_all { 0 } else { ready.files.len().min(FILES_MAX) };
        let files = ready.files.split_off(kept);
        drop(ready); // appends don't wait while the files are closed
        files.iter().map(|file| file.path.clone()).collect()
    }

    /// Stops refilling the pool until another append requests a file.
    pub(crate) fn forget_demand(&self) {
        self.ready().last_request = None;
    }

    fn is_wanted(&self) -> bool {
        self.is_in_demand() && self.has_space() && Arc::strong_count(&self.open) <= self.open_max
    }

    fn is_in_demand(&self) -> bool {
        let ready = self.ready();
        !ready.is_disabled
            && ready
                .last_request
                .is_some_and(|last_request| sync::elapsed(last_request) < IDLE_TIMEOUT)
    }

    fn next_name(&self) -> (u64, PathBuf) {
        let mut ready = self.ready();
        ready.next_number += 1;
        (ready.next_number - 1, path_in(&self.dir, ready.next_number - 1))
    }

    /// Adds a file whose directory entry is durable to the ready files.
    fn add(&self, fs: &dyn FileSystem, path: &Path, number: u64) -> Result<(), DiskError> {
        let file =
            EarlyFile::open(fs, path, number, &self.wal_dir, &self.open).map_err(|error| {
                let _ = fs.remove_file(path); // else the next startup removes it
                DiskError::of("cannot open", path, error)
            })?;
        let mut ready = self.ready();
        let index = ready.insertion_index(file.initial_bytes);
        ready.files.insert(index, Arc::new(file));
        Ok(())
    }

    fn ready(&self) -> MutexGuard<'_, ReadyFiles> {
        lock(&self.ready)
    }
}

impl ReadyFiles {
    /// Returns whether a file of this size would be among the longest in the pool, and keep the
    /// pool's total within `kept_max`.
    fn accepts(&self, bytes: u64, kept_max: u64) -> bool {
        let kept: u64 = self.files.iter().map(|file| file.initial_bytes).sum();
        self.insertion_index(bytes) < FILES_MAX && kept + bytes <= kept_max
    }

    /// Returns the index at which a file of this size belongs in the sorted pool.
    fn insertion_index(&self, bytes: u64) -> usize {
        assert!(
            self.files.iter().rev().is_sorted_by_key(|file| file.initial_bytes),
            "the {} preallocated segment files are not sorted by descending size",
            self.files.len()
        );
        self.files.partition_point(|file| file.initial_bytes >= bytes)
    }
}

fn free_bytes_min(config: &WalConfig) -> u64 {
    FREE_BYTES_ENOUGH.min(FREE_SPACE_FACTOR.saturating_mul(config.wal_bytes_max))
}

/// Returns the directory that holds a data directory's early files.
pub(crate) fn dir_in(data_dir: &Path) -> PathBuf {
    data_dir.join("early")
}

pub(super) fn path_in(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:020}.{EXTENSION}"))
}

/// Queues unneeded early files from the previous run for background deletion, because deleting a
/// large file takes longer than all the rest of startup. If disk space is low, deletes them
/// immediately. Returns the first unused file number.
///
/// # Errors
/// If a file system operation fails.
pub(crate) fn clean_up(
    fs: &dyn FileSystem,
    config: &WalConfig,
    removals: &DeletionQueue,
    is_needed: impl Fn(u64) -> bool,
) -> Result<u64, DiskError> {
    let dir = dir_in(&config.dir);
    let may_wait = fs.free_bytes(&dir).unwrap_or(u64::MAX) >= free_bytes_min(config);
    let mut next = 0;
    for path in fs.list(&dir).map_err(|error| DiskError::of("cannot list", &dir, error))? {
        let number = path.file_prefix().and_then(|stem| stem.to_str()?.parse().ok());
        next = next.max(number.map_or(0, |number: u64| number + 1));
        if !is_scheduled_for_delete(&path) && number.is_none_or(&is_needed) {
            continue;
        }
        match may_wait {
            true if is_scheduled_for_delete(&path) => removals.add(path, Duration::ZERO),
            true => removals.schedule_delete(fs, &path, Duration::ZERO)?,
            false => remove_if_exists(fs, &path)?,
        }
    }
    Ok(next)
}

#[cfg(test)]
mod tests {
    use std::io::IoSlice;

    use tidelog_journal::env::{mem::MemFileSystem, write_all_at};

    use super::*;

    #[test]
    fn the_longest_file_is_taken_first_and_the_shortest_is_evicted() {
        let (fs, config) = (MemFileSystem::new(), WalConfig::new("/data"));
        fs.create_dir_all(&dir_in(&config.dir)).unwrap();
        let pool = EarlyFilePool::new(&config, 0);
        assert!(pool.take(u64::MAX, &config).is_none());
        let offer = |bytes: usize| {
            let path = config.dir.join(format!("{bytes}.deleted"));
            let file = fs.open(&path, OpenMode::CreateNew, Caching::Buffered).unwrap();
            write_all_at(&*file, &mut [IoSlice::new(&vec![1; bytes])], 0).unwrap();
            drop(file);
            pool.reuse(&fs, &path, 1).unwrap()
        };
        assert_eq!([7, 2, 9, 4, 13, 6, 3, 12, 5, 10, 8, 11].map(offer), [true; FILES_MAX]);
        assert_eq!([1, 14].map(offer), [false, true]);
        assert_eq!(pool.evict(false), [path_in(&pool.dir, 1)], "the one of 2 bytes");
        let taken = std::iter::from_fn(|| pool.take(u64::MAX, &config));
        let lengths: Vec<u64> = taken.map(|file| file.initial_bytes).collect();
        assert_eq!(lengths, (3..=14).rev().collect::<Vec<u64>>());
    }
}
