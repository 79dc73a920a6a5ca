//! The remover thread: deletes segment files and partition directories gradually, so that a large
//! file or a deleted topic does not delay a sync or a spill.
//!
//! A large file is shortened in steps before it is unlinked. The kernel must free each of its
//! blocks and possibly send discards to the disk, and concurrent syncs wait for that. The steps are
//! whole pages of any page size, because the rest of a partial page is zeroed and `sendfile` may
//! still be sending it to a client (`docs/adr/0005`).

use std::{
    mem,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use tidelog_journal::{
    env::{Caching, FileSystem, OpenMode},
    error::{DiskError, Fatal},
};

use crate::{
    common::{
        config::WalConfig,
        fs_ops::{SegmentError, remove_dir, remove_if_exists, write_error},
        metrics::WalMetrics,
        paths::partition_dir,
    },
    files::{
        early_segments::EarlyFilePool, file_cache::FileCache, file_deletion::DeletedFile,
        reuse_eviction::evict_reusable_files,
    },
    shared::{
        disk_space::DiskSpace,
        log::LogInner,
        mailbox::{Mailbox, Sender},
        requests::{CleanerRequests, DeletedPartition, RemoverRequests, SpillRequests},
        shutdown::Shutdown,
    },
    threads::Step,
};

/// The maximum number of files deleted in one step. The thread sleeps briefly after each step.
const FILES_PER_STEP: usize = 16;

/// The number of steps in which most of the current backlog should be deleted: about five seconds.
const STEPS_MAX: u64 = 250;

/// The number of deleted partitions after which the spill thread is notified, even if more are
/// queued.
const PARTITIONS_PER_REPORT: u64 = 256;

/// With less of the disk free, `status` warns, and so no file waits for its delay or for reuse.
const FREE_PERCENT_MIN: u64 = 5;

/// The shared parts that the remover may touch.
#[derive(Debug)]
pub(crate) struct RemoverParts {
    pub(crate) config: Arc<WalConfig>,
    pub(crate) fs: Arc<dyn FileSystem>,
    pub(crate) metrics: Arc<WalMetrics>,
    pub(crate) files: Arc<FileCache>,
    pub(crate) early_files: Option<Arc<EarlyFilePool>>,
    pub(crate) disk_space: Arc<DiskSpace>,
    pub(crate) shutdown: Arc<Shutdown>,
    pub(crate) mailbox: Mailbox<RemoverRequests>,
    pub(crate) spill: Sender<SpillRequests>,
    pub(crate) cleaner: Sender<CleanerRequests>,
}

/// The state of the thread that deletes files in the background.
#[derive(Debug)]
pub(crate) struct Remover {
    shared: RemoverParts,
    /// The requests that are not served yet.
    requests: RemoverRequests,
    /// The number of partitions deleted since the spill thread was last notified.
    unreported: u64,
    /// Whether this step serves partitions. Steps alternate between files and partitions, so that
    /// neither starves the other.
    is_partitions_turn: bool,
}

impl Remover {
    pub(crate) fn new(shared: RemoverParts) -> Remover {
        Remover {
            shared,
            requests: RemoverRequests::default(),
            unreported: 0,
            is_partitions_turn: false,
        }
    }

    /// Deletes a few files. Files still queued when the WAL closes are found again at the next
    /// startup.
    pub(crate) fn step(&mut self) -> Result<Step, Fatal> {
        if self.shared.shutdown.is_writer_done() {
            return Ok(Step::Done);
        }
        self.shared.mailbox.receive(&mut self.requests);
        let removed = self.remove_some();
        if removed.is_err() {
            self.on_space_released(); // the cleaner must not wait for a file that stays
        }
        match removed {
            Ok(step) => {
                let waiting =
                    self.shared.files.removals().waiting() + self.requests.partitions.len();
                self.shared
                    .metrics
                    .removals_waiting
                    .set(i64::try_from(waiting).unwrap_or(i64::MAX));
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
        if self.is_partitions_turn && !self.requests.partitions.is_empty() {
            return self.remove_partitions();
        }
        let disk = &self.shared.disk_space;
        let is_urgent = self.requests.release_space
            || disk.is_data_volume_full()
            || (self.shared.files.removals().waiting() > 0
                && disk.has_less_free_than(FREE_PERCENT_MIN));
        evict_reusable_files(&self.shared.files, self.shared.early_files.as_deref(), is_urgent)?;
        let mut budget = self.step_budget(self.shared.files.removals().files_due());
        let files = Arc::clone(&self.shared.files);
        for _ in 0..FILES_PER_STEP {
            let reuse = files.removals().lock_reuse();
            let Some(DeletedFile { path, is_reusable }) = files.removals().next_file(is_urgent)
            else {
                drop(reuse);
                self.on_space_released();
                return self.remove_partitions();
            };
            if is_reusable && !is_urgent && self.try_recycle(&path)? {
                continue;
            }
            drop(reuse);
            let removed = match is_urgent {
                true => remove_if_exists(&*self.shared.fs, &path).map(|()| true),
                false => budget.remove(&*self.shared.fs, &path),
            };
            if !matches!(removed, Ok(true)) {
                self.shared.files.removals().add(path, Duration::ZERO);
                return Ok(removed.map(|_| Step::Backoff)?);
            }
        }
        Ok(Step::Backoff)
    }

    fn on_space_released(&mut self) {
        if mem::take(&mut self.requests.release_space) {
            self.shared
                .cleaner
                .send(CleanerRequests { is_space_released: true, ..Default::default() });
        }
    }

    /// Offers a file for recycling, as an early file or a segment, and returns whether it was
    /// taken.
    fn try_recycle(&self, path: &Path) -> Result<bool, DiskError> {
        let opened = self.shared.fs.open(path, OpenMode::Read, Caching::Buffered);
        let Ok(bytes) = opened.and_then(|file| file.len()) else { return Ok(false) };
        Ok(self.try_recycle_as_early(path)?
            || self.shared.files.recycled_segments().offer(
                path,
                bytes,
                self.shared.config.reused_bytes_min,
            ))
    }

    /// Offers a file to the early file pool, and returns whether it was taken.
    fn try_recycle_as_early(&self, path: &Path) -> Result<bool, DiskError> {
        let Some(early_files) = &self.shared.early_files else { return Ok(false) };
        match early_files.reuse(&*self.shared.fs, path, self.shared.config.reused_bytes_min) {
            Err(DiskError::Fatal(fatal)) => Err(fatal.into()),
            reused => Ok(reused.unwrap_or(false)),
        }
    }

    /// Deletes one partition's directory, or some of its files. Partitions without any files are
    /// completed several per step. No file is reused, so that none of their records stays.
    fn remove_partitions(&mut self) -> Result<Step, DiskError> {
        for _ in 0..FILES_PER_STEP {
            let Some(DeletedPartition { log, names }) = self.requests.partitions.pop_front() else {
                return Ok(Step::Idle);
            };
            let dir = partition_dir(&self.shared.config, log.id);
            let fs = &*self.shared.fs;
            let listed = if names.is_empty() { fs.list(&dir) } else { Ok(names) };
            let mut names = match listed {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
                listed => listed.map_err(|error| {
                    let log = Arc::clone(&log);
                    self.requests.partitions.push_back(DeletedPartition { log, names: Vec::new() });
                    write_error("cannot list", &dir, error)
                })?,
            };
            if names.is_empty() {
                self.on_removed(&log);
                continue;
            }
            let budget = self.step_budget(names.len() as u64);
            let removed = remove_part(fs, &dir, &mut names, budget);
            match removed {
                Ok(true) => self.on_removed(&log),
                Ok(false) | Err(_) => {
                    let rest = DeletedPartition { log, names };
                    self.requests.partitions.push_back(rest);
                }
            }
            return Ok(removed.map(|_| Step::Backoff)?);
        }
        Ok(Step::Worked)
    }

    fn step_budget(&self, waiting: u64) -> DeleteBudget {
        DeleteBudget { bytes_min: self.shared.config.removal_bytes, waiting, left: None }
    }

    /// Marks a partition's files as deleted. The spill thread then drops the log, after which its
    /// id can be reused.
    fn on_removed(&mut self, log: &LogInner) {
        log.life.finish_deleting();
        self.unreported += 1;
        if self.unreported >= PARTITIONS_PER_REPORT || self.requests.partitions.is_empty() {
            self.unreported = 0;
            self.shared.spill.request_checkpoint();
        }
    }
}

/// The number of bytes that one deletion step may free.
#[derive(Debug)]
struct DeleteBudget {
    bytes_min: u64,
    /// The number of files that await deletion, including the current one.
    waiting: u64,
    /// The bytes left in this step. Computed from the first file, whose size is the estimate for
    /// the others.
    left: Option<u64>,
}

impl DeleteBudget {
    /// Deletes a file, or shortens it by the remaining budget. Returns whether the file is gone.
    fn remove(&mut self, fs: &dyn FileSystem, path: &Path) -> Result<bool, SegmentError> {
        if let Ok(file) = fs.open(path, OpenMode::Write, Caching::Buffered)
            && let Ok(bytes) = file.len()
            && !file.has_other_links()
        {
            let budget = bytes_per_step(bytes, self.waiting, self.bytes_min);
            let left = self.left.get_or_insert(budget);
            let kept = bytes.saturating_sub(*left).next_multiple_of(self.bytes_min);
            if bytes > *left && (kept >= bytes || file.set_len(kept).is_ok()) {
                // Sync after each step. Otherwise the file system frees everything at its next
                // journal commit, which keeps a disk that handles discards busy for a tenth of a
                // second.
                file.sync().map_err(|error| Fatal::new("cannot sync", path, error))?;
                return Ok(false);
            }
            *left = left.saturating_sub(bytes);
        }
        // A file with other hard links (a backup, for example) must not be shortened, so it is just
        // unlinked.
        remove_if_exists(fs, path).map(|()| true)
    }
}

/// Returns the bytes to free in one step, given that `waiting` files of about `file_bytes` each
/// await deletion.
fn bytes_per_step(file_bytes: u64, waiting: u64, bytes_min: u64) -> u64 {
    (file_bytes.saturating_mul(waiting) / STEPS_MAX).max(bytes_min)
}

/// Deletes one step's worth of a directory's files. Returns whether the directory is now durably
/// gone.
fn remove_part(
    fs: &dyn FileSystem,
    dir: &Path,
    names: &mut Vec<PathBuf>,
    mut budget: DeleteBudget,
) -> Result<bool, SegmentError> {
    for path in names.iter().rev().take(FILES_PER_STEP) {
        if !budget.remove(fs, path)? {
            return Ok(false);
        }
    }
    if names.len() > FILES_PER_STEP {
        names.truncate(names.len() - FILES_PER_STEP);
        return Ok(false);
    }
    remove_dir(fs, dir).map(|()| true)
}

#[cfg(test)]
mod tests {
    use std::{fs, io::IoSlice};

    use super::*;
    use tidelog_journal::{
        env::{mem::MemFileSystem, os_file_system::StdFileSystem},
        error::sync_dir,
    };

    #[test]
    fn a_file_shrinks_by_whole_pages_but_a_hard_linked_one_stays_intact() {
        let dir = tempfile::tempdir().unwrap();
        let [alone, linked, kept] = ["alone", "linked", "kept"].map(|name| dir.path().join(name));
        for path in [&alone, &linked] {
            fs::write(path, [7; 10_000]).unwrap();
        }
        fs::hard_link(&linked, &kept).unwrap();
        let remove = |path| {
            let mut share = DeleteBudget { bytes_min: 4096, waiting: 1, left: None };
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
    fn each_shrink_step_is_synced_before_the_next() {
        let (fs, path) = (MemFileSystem::new(), Path::new("doomed"));
        let file = fs.open(path, OpenMode::CreateOrOpen, Caching::Buffered).unwrap();
        file.write_at(&[IoSlice::new(&[7; 10_000])], 0).unwrap();
        file.sync().unwrap();
        sync_dir(&fs, Path::new("")).unwrap();
        let mut share = DeleteBudget { bytes_min: 4096, waiting: 1, left: None };
        assert!(!share.remove(&fs, path).unwrap());
        assert_eq!(fs.disk_contents(path).unwrap().len(), 8192);
    }

    #[test]
    fn a_larger_backlog_frees_more_bytes_per_step() {
        let (mib, gib) = (1 << 20, 1 << 30);
        for (file_bytes, waiting, expected) in [
            (gib, 0, 4 * mib), // no backlog: the minimum applies
            (gib, 1, gib / 250),
            (gib, 100, 100 * gib / 250),
            (100, 1000, 4 * mib),
            (u64::MAX, u64::MAX, u64::MAX / 250),
        ] {
            assert_eq!(bytes_per_step(file_bytes, waiting, 4 * mib), expected);
        }
    }
}
