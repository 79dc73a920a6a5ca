//! Deletes what no log has any more, in the background and a little at a time: deleting a large
//! file, or the many of a deleted topic, must not hold up a sync or a spill.
//!
//! A large file is shortened piece by piece before its name goes. The kernel has to free every
//! block of it, and to tell a disk that wants to know; whoever syncs meanwhile waits for that. The
//! pieces are whole pages of any size: what is left of one is filled with zeros, and it may be on
//! its way to a client (`docs/adr/0005`).
//!
//! A file that waits here has a name that is no segment's, so that no recovery takes it for one and
//! no new segment can be mistaken for it. What a crash leaves waiting, the next start finds again.

use std::{
    collections::{BTreeMap, VecDeque},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError, atomic::Ordering},
    time::{Duration, Instant},
};

use tidelog_journal::{
    env::{Caching, FileSystem, Open},
    error::{DiskError, Fatal, FsErrorClass, class},
};

use crate::{
    files::file_cache::FileCache,
    segment::{SegmentError, remove_dir, remove_if_there, write_error},
    shard::{LogInner, Shard, partition_dir},
    threads::Step,
};

/// Names that one step removes; a pause of the thread follows.
const NAMES_A_STEP: usize = 16;
/// Steps in which most of what waits now is to go: some five seconds.
const STEPS_MAX: u64 = 250;
/// Partitions after whose removal the log hears of it, while others wait.
const PARTITIONS_A_REPORT: u64 = 256;
/// Files that wait, beyond which nobody counts them.
const FILES_COUNTED_MAX: usize = 1000;
/// What the names of files end in that wait to be deleted, as in Kafka.
const DOOMED: &str = "deleted";

/// What waits to be deleted. As long as the number of files that were dropped from logs and are
/// still on disk.
#[derive(Debug, Default)]
pub(crate) struct Removals {
    queue: Mutex<Queue>,
}

#[derive(Debug, Default)]
struct Queue {
    /// Files by when they may go.
    files: BTreeMap<(Instant, u64), Doomed>,
    next: u64,
    partitions: VecDeque<Leaving>,
}

/// A removed partition, whose directory goes.
#[derive(Debug)]
struct Leaving {
    log: Arc<LogInner>,
    /// Its files that may be written again.
    reusable: Vec<PathBuf>,
}

/// A file that no log has any more.
#[derive(Debug)]
struct Doomed {
    path: PathBuf,
    /// It may be written again instead.
    is_reusable: bool,
}

impl Removals {
    /// Takes a file out of its log by its name, durably once the directory is synced, and has it
    /// deleted after `delay`. A file that is not there is no error.
    ///
    /// # Errors
    /// As the file system fails.
    pub(crate) fn doom(
        &self,
        fs: &dyn FileSystem,
        path: &Path,
        delay: Duration,
    ) -> Result<(), SegmentError> {
        self.doom_or_reuse(fs, path, delay, false)
    }

    /// The same for a file that may be written again instead.
    ///
    /// # Errors
    /// As the file system fails.
    pub(crate) fn doom_or_reuse(
        &self,
        fs: &dyn FileSystem,
        path: &Path,
        delay: Duration,
        is_reusable: bool,
    ) -> Result<(), SegmentError> {
        let doomed = doomed_name(path);
        match fs.rename(path, &doomed) {
            Ok(()) => self.queue_file(doomed, delay, is_reusable),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            // Even a name needs room, and this is how there will be some.
            Err(error) if class(&error) == FsErrorClass::DiskFull => remove_if_there(fs, path)?,
            Err(error) => return Err(write_error("cannot rename", path, error)),
        }
        Ok(())
    }

    /// Has a file deleted that was taken out of its log before.
    pub(crate) fn add(&self, doomed: PathBuf, delay: Duration) {
        self.queue_file(doomed, delay, false);
    }

    fn queue_file(&self, doomed: PathBuf, delay: Duration, is_reusable: bool) {
        assert!(is_doomed(&doomed), "what is deleted later has no segment's name");
        let now = Instant::now();
        let due = now.checked_add(delay).unwrap_or(now + Duration::from_secs(u32::MAX.into()));
        let mut queue = self.queue();
        let number = queue.next;
        queue.next += 1;
        queue.files.insert((due, number), Doomed { path: doomed, is_reusable });
    }

    /// Has the directory of a removed partition deleted, but for files that are written again.
    pub(crate) fn add_partition(&self, log: Arc<LogInner>, reusable: Vec<PathBuf>) {
        assert!(log.is_removed(), "only a removed partition loses its directory");
        self.queue().partitions.push_back(Leaving { log, reusable });
    }

    /// Files and partitions that wait.
    pub(crate) fn waiting(&self) -> usize {
        let queue = self.queue();
        queue.files.len() + queue.partitions.len()
    }

    /// A file whose time has come; any file where space is short.
    fn next_file(&self, is_urgent: bool) -> Option<Doomed> {
        let mut queue = self.queue();
        let first = queue.files.first_entry()?;
        let is_due = is_urgent || first.key().0 <= Instant::now();
        is_due.then(|| first.remove())
    }

    /// Files whose time has come, as far as it matters how many they are.
    fn files_due(&self) -> u64 {
        let queue = self.queue();
        queue.files.range(..=(Instant::now(), u64::MAX)).take(FILES_COUNTED_MAX).count() as u64
    }

    fn next_partition(&self) -> Option<Leaving> {
        self.queue().partitions.pop_front()
    }

    fn is_last_partition(&self) -> bool {
        self.queue().partitions.is_empty()
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The name that a file waits under.
pub(crate) fn doomed_name(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".");
    name.push(DOOMED);
    PathBuf::from(name)
}

/// Whether a file waits to be deleted, by its name.
pub(crate) fn is_doomed(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == DOOMED)
}

/// The remover thread's body.
#[derive(Debug)]
pub(crate) struct Remover {
    shard: Arc<Shard>,
    files: Arc<FileCache>,
    /// Partitions removed since the log last heard of it.
    unreported: u64,
    /// Files had their turn, and neither waits for all of the other.
    is_partitions_turn: bool,
}

impl Remover {
    pub(crate) fn new(shard: Arc<Shard>, files: Arc<FileCache>) -> Remover {
        Remover { shard, files, unreported: 0, is_partitions_turn: false }
    }

    /// Removes some names. What is left when the log closes is found again at the next start.
    pub(crate) fn step(&mut self) -> Result<Step, Fatal> {
        if self.shard.is_writer_done() {
            return Ok(Step::Done);
        }
        match self.remove_some() {
            Ok(step) => {
                let waiting = self.files.removals().waiting();
                self.shard.metrics.removals_waiting.set(i64::try_from(waiting).unwrap_or(i64::MAX));
                Ok(step)
            }
            Err(DiskError::Fatal(fatal)) => Err(fatal),
            Err(error) => {
                tracing::warn!(%error, "cannot delete files now; trying again");
                Ok(Step::Idle)
            }
        }
    }

    fn remove_some(&mut self) -> Result<Step, DiskError> {
        self.is_partitions_turn = !self.is_partitions_turn;
        if self.is_partitions_turn && !self.files.removals().is_last_partition() {
            return self.remove_partitions();
        }
        let is_urgent = self.shard.is_disk_full();
        for spare in self.files.spares().give_up(is_urgent) {
            self.files.removals().add(spare, Duration::ZERO);
        }
        if let Some(early_files) = &self.shard.early_files {
            let (fs, removals) = (&*self.shard.fs, self.files.removals());
            let idle = early_files.give_up(is_urgent).into_iter();
            let doomed = idle.map(|path| removals.doom(fs, &path, Duration::ZERO));
            doomed.fold(Ok(()), Result::and)?; // what is left over goes at the next start
        }
        let mut share = self.share(self.files.removals().files_due());
        for _ in 0..NAMES_A_STEP {
            let Some(Doomed { path, is_reusable }) = self.files.removals().next_file(is_urgent)
            else {
                return self.remove_partitions();
            };
            if is_reusable && !is_urgent && self.keep(&path)? {
                continue;
            }
            let removed = match is_urgent {
                true => remove_if_there(&*self.shard.fs, &path).map(|()| true),
                false => share.remove(&*self.shard.fs, &path),
            };
            if !matches!(removed, Ok(true)) {
                self.files.removals().add(path, Duration::ZERO);
                return Ok(removed.map(|_| Step::Pause)?);
            }
        }
        Ok(Step::Pause)
    }

    /// Whether a file stays, to be written again.
    fn keep(&self, path: &Path) -> Result<bool, DiskError> {
        let opened = self.shard.fs.open(path, Open::Read, Caching::Buffered);
        let Ok(bytes) = opened.and_then(|file| file.len()) else { return Ok(false) };
        Ok(self.keep_early(path)?
            || self.files.spares().offer(path, bytes, self.shard.config.reused_bytes_min))
    }

    /// Whether a file is to be an early file.
    fn keep_early(&self, path: &Path) -> Result<bool, DiskError> {
        let Some(early_files) = &self.shard.early_files else { return Ok(false) };
        match early_files.reuse(&*self.shard.fs, path, self.shard.config.reused_bytes_min) {
            Err(DiskError::Fatal(fatal)) => Err(fatal.into()),
            reused => Ok(reused.unwrap_or(false)),
        }
    }

    /// Removes a partition's directory, or some of the names in it; or passes over some that have
    /// none.
    fn remove_partitions(&mut self) -> Result<Step, DiskError> {
        for _ in 0..NAMES_A_STEP {
            let Some(Leaving { log, reusable }) = self.files.removals().next_partition() else {
                return Ok(Step::Idle);
            };
            for path in reusable {
                self.keep_early(&path)?;
            }
            let dir = partition_dir(&self.shard.config, log.id);
            let fs = &*self.shard.fs;
            let names = match fs.list(&dir) {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
                listed => listed.map_err(|error| {
                    self.files.removals().add_partition(Arc::clone(&log), Vec::new());
                    write_error("cannot list", &dir, error)
                })?,
            };
            if names.is_empty() {
                self.on_removed(&log);
                continue;
            }
            let removed = remove_part(fs, &dir, &names, self.share(names.len() as u64));
            match removed {
                Ok(true) => self.on_removed(&log),
                Ok(false) | Err(_) => self.files.removals().add_partition(log, Vec::new()),
            }
            return Ok(removed.map(|_| Step::Pause)?);
        }
        Ok(Step::Worked)
    }

    fn share(&self, waiting: u64) -> Share {
        Share { bytes_min: self.shard.config.removal_bytes, waiting, left: None }
    }

    /// The id may come back: the log's own thread forgets it.
    fn on_removed(&mut self, log: &LogInner) {
        log.is_gone.store(true, Ordering::Release);
        self.unreported += 1;
        if self.unreported >= PARTITIONS_A_REPORT || self.files.removals().is_last_partition() {
            self.unreported = 0;
            self.shard.want_log_spills();
        }
    }
}

/// What one step may give back to the disk.
#[derive(Debug)]
struct Share {
    bytes_min: u64,
    /// Files that wait, this one included.
    waiting: u64,
    /// Bytes, once the first file has told how large those that wait may be.
    left: Option<u64>,
}

impl Share {
    /// Removes a file, or shortens it by what the step has left; whether it is gone.
    fn remove(&mut self, fs: &dyn FileSystem, path: &Path) -> Result<bool, SegmentError> {
        if let Ok(file) = fs.open(path, Open::Write, Caching::Buffered)
            && let Ok(bytes) = file.len()
            && !file.has_other_names()
        {
            let whole = share_bytes(bytes, self.waiting, self.bytes_min);
            let left = self.left.get_or_insert(whole);
            let kept = bytes.saturating_sub(*left).next_multiple_of(self.bytes_min);
            if bytes > *left && (kept >= bytes || file.set_len(kept).is_ok()) {
                // Else the file system gives back at once whatever went since it last wrote its
                // journal: a disk that wants to know is busy with that for a tenth of a second.
                file.sync().map_err(|error| Fatal::new("cannot sync", path, error))?;
                return Ok(false);
            }
            *left = left.saturating_sub(bytes);
        }
        // Also what may not be shortened, because it is somebody else's or a backup's too.
        remove_if_there(fs, path).map(|()| true)
    }
}

/// Bytes that go in one step while so many files wait, of which one has that many.
fn share_bytes(file_bytes: u64, waiting: u64, bytes_min: u64) -> u64 {
    (file_bytes.saturating_mul(waiting) / STEPS_MAX).max(bytes_min)
}

/// Removes the names of one step; whether nothing is left, durably.
fn remove_part(
    fs: &dyn FileSystem,
    dir: &Path,
    names: &[PathBuf],
    mut share: Share,
) -> Result<bool, SegmentError> {
    for path in names.iter().rev().take(NAMES_A_STEP) {
        if !share.remove(fs, path)? {
            return Ok(false);
        }
    }
    if names.len() > NAMES_A_STEP {
        return Ok(false);
    }
    remove_dir(fs, dir).map(|()| true)
}

#[cfg(test)]
mod tests {
    use std::{fs, io::IoSlice};

    use super::*;
    use tidelog_journal::{
        env::{mem::MemFileSystem, std::StdFileSystem},
        error::sync_dir,
    };

    #[test]
    fn a_file_goes_by_whole_pieces_and_stays_whole_where_it_has_another_name() {
        let dir = tempfile::tempdir().unwrap();
        let [alone, linked, kept] = ["alone", "linked", "kept"].map(|name| dir.path().join(name));
        for path in [&alone, &linked] {
            fs::write(path, [7; 10_000]).unwrap();
        }
        fs::hard_link(&linked, &kept).unwrap();
        let remove = |path| {
            let mut share = Share { bytes_min: 4096, waiting: 1, left: None };
            share.remove(&StdFileSystem, path).unwrap()
        };
        let mut lengths = Vec::new();
        while !remove(&alone) {
            lengths.push(fs::metadata(&alone).unwrap().len());
        }
        assert_eq!((lengths, alone.exists()), (vec![8192, 4096], false));
        assert!(remove(&linked) && !linked.exists());
        assert_eq!(fs::read(&kept).unwrap(), [7; 10_000]);
    }

    #[test]
    fn a_piece_is_given_back_before_the_next_one_goes() {
        let (fs, path) = (MemFileSystem::new(), Path::new("doomed"));
        let file = fs.open(path, Open::CreateOrOpen, Caching::Buffered).unwrap();
        file.write_at(&[IoSlice::new(&[7; 10_000])], 0).unwrap();
        file.sync().unwrap();
        sync_dir(&fs, Path::new("")).unwrap();
        let mut share = Share { bytes_min: 4096, waiting: 1, left: None };
        assert!(!share.remove(&fs, path).unwrap());
        assert_eq!(fs.disk_contents(path).unwrap().len(), 8192);
    }

    #[test]
    fn the_more_waits_the_more_goes_at_once() {
        let (mib, gib) = (1 << 20, 1 << 30);
        for (file_bytes, waiting, expected) in [
            (gib, 0, 4 * mib), // only what is due counts, and more was asked for
            (gib, 1, gib / 250),
            (gib, 100, 100 * gib / 250),
            (100, 1000, 4 * mib),
            (u64::MAX, u64::MAX, u64::MAX / 250),
        ] {
            assert_eq!(share_bytes(file_bytes, waiting, 4 * mib), expected);
        }
    }
}
