//! Early files that are ready, so that no append waits for one.
//!
//! Their names are durable before a frame points into them. Segment files that retention freed come
//! first: their blocks are there, and a sync need not write down which ones they are. The longest
//! is taken first, because a file needs a sync of its own from where it has to grow.

use std::{
    collections::VecDeque,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use tidelog_journal::{
    env::{Caching, FileSystem, Open},
    error::{DiskError, Fatal, sync_dir},
};

use super::EarlyFile;
use crate::{
    config::WalConfig,
    files::removals::{Removals, is_doomed},
    segment::remove_if_there,
    shard::wal_dir,
};

/// Files kept ready while somebody takes them.
const FILES_READY: usize = 4;
/// Most files kept ready, those that were used before included.
const FILES_MAX: usize = 12;
/// Used files take at most this share of the disk's free space.
const FREE_FOR_USED: u64 = 4;
/// The disk has to have room for so much as the WAL may take, so many times.
const FREE_FOR_WAL: u64 = 4;
/// How long they are kept when nobody does.
const KEPT: Duration = Duration::from_secs(300);
const EXTENSION: &str = "log";

/// The early files of a data directory that no partition has.
#[derive(Debug)]
pub(crate) struct EarlyFiles {
    dir: PathBuf,
    wal_dir: PathBuf,
    /// Bytes that the disk has to have left.
    free_min: u64,
    /// It has them, as far as anybody has looked.
    has_room: AtomicBool,
    /// Files that may be open at once.
    open_max: usize,
    /// Each that is open has a share of it.
    open: Arc<()>,
    ready: Mutex<ReadyFiles>,
}

#[derive(Debug)]
struct ReadyFiles {
    /// The longest is in front.
    files: VecDeque<Arc<EarlyFile>>,
    next_number: u64,
    /// When somebody asked for one last.
    asked: Option<Instant>,
    /// A name for a second time is more than this file system gives.
    is_refused: bool,
}

impl EarlyFiles {
    /// Names from `next_number` on are free.
    pub(crate) fn new(config: &WalConfig, next_number: u64) -> EarlyFiles {
        let (files, asked, is_refused) = (VecDeque::new(), None, false);
        let ready = Mutex::new(ReadyFiles { files, next_number, asked, is_refused });
        let free_min = FREE_FOR_WAL * config.wal_bytes_max;
        EarlyFiles {
            dir: dir_in(&config.dir),
            wal_dir: wal_dir(config),
            free_min,
            has_room: AtomicBool::new(true),
            open_max: config.open_files_max.early(),
            open: Arc::default(),
            ready,
        }
    }

    /// A file, if one is ready that so many bytes on their way are worth. If there is none, there
    /// will soon be one.
    pub(crate) fn take(&self, on_their_way: u64, config: &WalConfig) -> Option<Arc<EarlyFile>> {
        let mut ready = self.ready();
        ready.asked = Some(Instant::now());
        ready.files.pop_front_if(|file| on_their_way >= file.bytes_to_begin(config))
    }

    /// A file that needs no sync of its own for so many bytes, if one is ready.
    pub(super) fn take_covered(&self, bytes_min: u64) -> Option<Arc<EarlyFile>> {
        let mut ready = self.ready();
        ready.asked = Some(Instant::now());
        ready.files.pop_front_if(|file| file.is_covered() && file.bytes_there >= bytes_min)
    }

    /// From now on batches go through the WAL: the file system gives no second names, or not to the
    /// files of this partition.
    pub(crate) fn refuse(&self, partition: &str) {
        if !std::mem::replace(&mut self.ready().is_refused, true) {
            tracing::warn!(
                partition,
                dir = %self.dir.display(),
                "files here can't get a second name in the partition's directory: large batches \
                 are written twice, which is slower; use one file system that has hard links"
            );
        }
    }

    /// Whether another file should be made ready.
    pub(crate) fn is_short(&self) -> bool {
        self.is_wanted() && self.ready().files.len() < FILES_READY
    }

    /// Updates [`EarlyFiles::has_room`] from the disk's free space.
    pub(crate) fn measure_room(&self, fs: &dyn FileSystem) {
        let has_room = fs.free_bytes(&self.dir).unwrap_or(u64::MAX) >= self.free_min;
        self.has_room.store(has_room, Ordering::Relaxed);
    }

    /// Makes a new file ready if one is wanted; whether it did.
    ///
    /// # Errors
    /// As the file system fails.
    pub(crate) fn make_ready(&self, fs: &dyn FileSystem) -> Result<bool, DiskError> {
        if !self.is_short() {
            return Ok(false);
        }
        let (number, path) = self.next_name();
        let created = fs.open(&path, Open::CreateNew, Caching::Buffered);
        created.map_err(|error| DiskError::of("cannot create", &path, error))?;
        let file = self.open(fs, &path, number)?;
        self.ready().files.push_back(file);
        Ok(true)
    }

    /// Takes a file that no log has any more, if it is worth it and nobody reads it.
    ///
    /// # Errors
    /// As the file system fails.
    pub(crate) fn reuse(
        &self,
        fs: &dyn FileSystem,
        used: &Path,
        bytes_min: u64,
    ) -> Result<bool, DiskError> {
        if !self.is_wanted() {
            return Ok(false);
        }
        let Ok(file) = fs.open(used, Open::Write, Caching::Buffered) else { return Ok(false) };
        let is_free = !file.has_other_names() && file.is_only_opener();
        let bytes = file.len().unwrap_or(0);
        let kept_max = fs.free_bytes(used).unwrap_or(u64::MAX) / FREE_FOR_USED;
        let has_room = self.ready().has_room_for(bytes, kept_max);
        if bytes < bytes_min || !is_free || !has_room {
            return Ok(false);
        }
        // What is written over it need not be synced apart.
        file.sync().map_err(|error| Fatal::new("cannot sync", used, error))?;
        let (number, path) = self.next_name();
        if fs.rename(used, &path).is_err() {
            return Ok(false); // it may lie on another disk
        }
        let file = self.open(fs, &path, number)?;
        let mut ready = self.ready();
        let place = ready.place_of(file.bytes_there);
        ready.files.insert(place, file);
        Ok(true)
    }

    /// Whether early files may be filled. Where the disk is about to be full, it is better to write
    /// to the WAL, whose files are there.
    pub(crate) fn has_room(&self) -> bool {
        self.has_room.load(Ordering::Relaxed)
    }

    /// Takes away the shortest where there are too many, and all where nobody asks for one any
    /// more: they are to be deleted.
    pub(crate) fn give_up(&self, all: bool) -> Vec<PathBuf> {
        let is_over = all || !self.has_room() || !self.is_asked();
        let mut ready = self.ready();
        let kept = if is_over { 0 } else { ready.files.len().min(FILES_MAX) };
        let files = ready.files.split_off(kept);
        drop(ready); // appends don't wait while the files are closed
        files.iter().map(|file| file.path.clone()).collect()
    }

    fn is_wanted(&self) -> bool {
        self.is_asked() && self.has_room() && Arc::strong_count(&self.open) <= self.open_max
    }

    fn is_asked(&self) -> bool {
        let ready = self.ready();
        !ready.is_refused && ready.asked.is_some_and(|asked| asked.elapsed() < KEPT)
    }

    fn next_name(&self) -> (u64, PathBuf) {
        let mut ready = self.ready();
        ready.next_number += 1;
        (ready.next_number - 1, path_in(&self.dir, ready.next_number - 1))
    }

    fn open(
        &self,
        fs: &dyn FileSystem,
        path: &Path,
        number: u64,
    ) -> Result<Arc<EarlyFile>, DiskError> {
        sync_dir(fs, &self.dir)?;
        let opened = EarlyFile::open(fs, path, number, &self.wal_dir, &self.open);
        opened.map(Arc::new).map_err(|error| {
            let _ = fs.remove_file(path); // or the next start does
            DiskError::of("cannot open", path, error)
        })
    }

    fn ready(&self) -> MutexGuard<'_, ReadyFiles> {
        self.ready.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ReadyFiles {
    /// Whether a file is one of the longest, and all together are small enough.
    fn has_room_for(&self, bytes: u64, kept_max: u64) -> bool {
        let kept: u64 = self.files.iter().map(|file| file.bytes_there).sum();
        self.place_of(bytes) < FILES_MAX && kept + bytes <= kept_max
    }

    /// Where a file of this length belongs.
    fn place_of(&self, bytes: u64) -> usize {
        assert!(self.files.iter().rev().is_sorted_by_key(|file| file.bytes_there), "longest first");
        self.files.partition_point(|file| file.bytes_there >= bytes)
    }
}

/// Where the early files of a data directory are.
pub(crate) fn dir_in(data_dir: &Path) -> PathBuf {
    data_dir.join("early")
}

pub(super) fn path_in(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:020}.{EXTENSION}"))
}

/// Hands the early files that an earlier process left and no frame needs to `removals`: deleting a
/// large file takes longer than all the rest of a start. Where space is short, they go at once.
/// Returns the first number that no name has.
///
/// # Errors
/// As the file system fails.
pub(crate) fn clean_up(
    fs: &dyn FileSystem,
    config: &WalConfig,
    removals: &Removals,
    is_needed: impl Fn(u64) -> bool,
) -> Result<u64, DiskError> {
    let dir = dir_in(&config.dir);
    let may_wait = fs.free_bytes(&dir).unwrap_or(u64::MAX) >= FREE_FOR_WAL * config.wal_bytes_max;
    let mut next = 0;
    for path in fs.list(&dir).map_err(|error| DiskError::of("cannot list", &dir, error))? {
        let number = path.file_prefix().and_then(|stem| stem.to_str()?.parse().ok());
        next = next.max(number.map_or(0, |number: u64| number + 1));
        if !is_doomed(&path) && number.is_none_or(&is_needed) {
            continue;
        }
        match may_wait {
            true if is_doomed(&path) => removals.add(path, Duration::ZERO),
            true => removals.doom(fs, &path, Duration::ZERO)?,
            false => remove_if_there(fs, &path)?,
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
    fn the_longest_file_is_taken_first_and_the_shortest_is_given_up() {
        let (fs, config) = (MemFileSystem::new(), WalConfig::new("/data"));
        fs.create_dir_all(&dir_in(&config.dir)).unwrap();
        let pool = EarlyFiles::new(&config, 0);
        assert!(pool.take(u64::MAX, &config).is_none());
        let offer = |bytes: usize| {
            let path = config.dir.join(format!("{bytes}.deleted"));
            let file = fs.open(&path, Open::CreateNew, Caching::Buffered).unwrap();
            write_all_at(&*file, &mut [IoSlice::new(&vec![1; bytes])], 0).unwrap();
            drop(file);
            pool.reuse(&fs, &path, 1).unwrap()
        };
        assert_eq!([7, 2, 9, 4, 13, 6, 3, 12, 5, 10, 8, 11].map(offer), [true; FILES_MAX]);
        assert_eq!([1, 14].map(offer), [false, true]);
        assert_eq!(pool.give_up(false), [path_in(&pool.dir, 1)], "the one of 2 bytes");
        let taken = std::iter::from_fn(|| pool.take(u64::MAX, &config));
        let lengths: Vec<u64> = taken.map(|file| file.bytes_there).collect();
        assert_eq!(lengths, (3..=14).rev().collect::<Vec<u64>>());
    }
}
