//! The queue of the files that the remover thread deletes.
//!
//! A file that awaits deletion is renamed first, so that neither recovery nor a new segment can
//! confuse it with a live segment. After a crash, the next startup queues such files again.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard},
    time::{Duration, Instant},
};

use tidelog_journal::{
    env::FileSystem,
    error::{FsErrorClass, classify},
};

use crate::{
    common::fs_ops::{SegmentError, remove_if_exists, write_error},
    sync::{self, lock},
};

/// The limit at which counting the files due for deletion stops.
const FILES_COUNTED_MAX: usize = 1000;
/// The file name extension of files that await deletion, as in Kafka.
const DELETED_EXTENSION: &str = "deleted";

/// The queue of files that await deletion. Its length is bounded by the number of dropped files
/// still on disk.
#[derive(Debug, Default)]
pub(crate) struct DeletionQueue {
    queue: Mutex<PendingDeletions>,
    reuse: Mutex<()>,
}

#[derive(Debug, Default)]
struct PendingDeletions {
    /// The files, ordered by the time at which they may be deleted.
    files: BTreeMap<(Instant, u64), DeletedFile>,
    next: u64,
}

/// A file that was removed from its log and awaits deletion.
#[derive(Debug)]
pub(crate) struct DeletedFile {
    pub(crate) path: PathBuf,
    /// Whether the file may be recycled instead of deleted.
    pub(crate) is_reusable: bool,
}

impl DeletionQueue {
    /// Renames a file to `*.deleted` and schedules its deletion after `delay`. The rename is
    /// durable once the directory is synced. A missing file is not an error.
    ///
    /// # Errors
    /// If a file system operation fails.
    pub(crate) fn schedule_delete(
        &self,
        fs: &dyn FileSystem,
        path: &Path,
        delay: Duration,
    ) -> Result<(), SegmentError> {
        self.schedule_delete_or_recycle(fs, path, delay, false)
    }

    /// Like [`DeletionQueue::schedule_delete`], but the file may be recycled instead if
    /// `is_reusable`.
    ///
    /// # Errors
    /// If a file system operation fails.
    pub(crate) fn schedule_delete_or_recycle(
        &self,
        fs: &dyn FileSystem,
        path: &Path,
        delay: Duration,
        is_reusable: bool,
    ) -> Result<(), SegmentError> {
        let renamed = deleted_path(path);
        match fs.rename(path, &renamed) {
            Ok(()) => self.queue_file(renamed, delay, is_reusable),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            // Even a rename needs disk space. Delete the file right away, which frees some.
            Err(error) if classify(&error) == FsErrorClass::DiskFull => remove_if_exists(fs, path)?,
            Err(error) => return Err(write_error("cannot rename", path, error)),
        }
        Ok(())
    }

    /// Schedules the deletion of a file that is already renamed to `*.deleted`.
    pub(crate) fn add(&self, path: PathBuf, delay: Duration) {
        self.queue_file(path, delay, false);
    }

    fn queue_file(&self, path: PathBuf, delay: Duration, is_reusable: bool) {
        assert!(
            is_scheduled_for_delete(&path),
            "{} was queued for deletion without being renamed first",
            path.display()
        );
        let now = sync::now();
        let due = now.checked_add(delay).unwrap_or(now + Duration::from_secs(u32::MAX.into()));
        let mut queue = self.queue();
        let number = queue.next;
        queue.next += 1;
        queue.files.insert((due, number), DeletedFile { path, is_reusable });
    }

    /// Locks out [`DeletionQueue::forbid_reuse`] while a file moves from this queue to a pool.
    pub(crate) fn lock_reuse(&self) -> MutexGuard<'_, ()> {
        lock(&self.reuse)
    }

    /// Rules out the reuse of all files that are queued now. Each earlier one is in a pool or gone.
    pub(crate) fn forbid_reuse(&self) {
        let _reuse = self.lock_reuse();
        self.queue().files.values_mut().for_each(|file| file.is_reusable = false);
    }

    /// Returns the number of files that await deletion.
    pub(crate) fn waiting(&self) -> usize {
        self.queue().files.len()
    }

    /// Takes the next file whose delay has expired, or any file if `is_urgent` because the disk is
    /// full.
    pub(crate) fn next_file(&self, is_urgent: bool) -> Option<DeletedFile> {
        let mut queue = self.queue();
        let first = queue.files.first_entry()?;
        let is_due = is_urgent || first.key().0 <= sync::now();
        is_due.then(|| first.remove())
    }

    /// Returns the number of files whose delay has expired, up to `FILES_COUNTED_MAX`.
    pub(crate) fn files_due(&self) -> u64 {
        let queue = self.queue();
        queue.files.range(..=(sync::now(), u64::MAX)).take(FILES_COUNTED_MAX).count() as u64
    }

    fn queue(&self) -> MutexGuard<'_, PendingDeletions> {
        lock(&self.queue)
    }
}

/// Returns the name that a file has while it awaits deletion.
pub(crate) fn deleted_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".");
    name.push(DELETED_EXTENSION);
    PathBuf::from(name)
}

/// Returns whether a file's name marks it as awaiting deletion.
pub(crate) fn is_scheduled_for_delete(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == DELETED_EXTENSION)
}
