//! Keeps segment files freed by retention for a while, so that new segments can reuse them.
//!
//! For a new file, the file system and a virtual disk must allocate every block while a sync waits.
//! A recycled file already has its blocks.
//!
//! After its new batches, a recycled file still holds stale data from its previous use. That data
//! is never read: the index defines which batches exist, and a trim marker records this once the
//! segment is closed.

use std::{
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard},
    time::{Duration, Instant},
};

use tidelog_journal::env::{Caching, FileSystem, OpenMode};

use crate::sync::{self, lock};

/// The maximum number of files kept for recycling. `BYTES_MAX` limits their total size.
const FILES_MAX: usize = 64;
const BYTES_MAX: u64 = 1 << 30;
/// How long an unused file is kept before it is deleted.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// The segment files that await reuse, each still under its `*.deleted` name.
#[derive(Debug, Default)]
pub(crate) struct RecycledSegments(Mutex<Vec<RecycledFile>>);

#[derive(Debug)]
struct RecycledFile {
    path: PathBuf,
    bytes: u64,
    since: Instant,
}

impl RecycledSegments {
    /// Keeps a file for reuse if it is large enough and the limits allow. Returns false if the
    /// caller should delete it.
    pub(crate) fn offer(&self, path: &Path, bytes: u64, bytes_min: u64) -> bool {
        let mut files = self.lock();
        let kept: u64 = files.iter().map(|recycled| recycled.bytes).sum();
        let is_kept = bytes >= bytes_min
            && files.len() < FILES_MAX
            && kept.saturating_add(bytes) <= BYTES_MAX;
        if is_kept {
            files.push(RecycledFile { path: path.to_owned(), bytes, since: sync::now() });
        }
        is_kept
    }

    /// Takes a file for a new segment of about `bytes` in `dir`. The caller deletes the `unusable`
    /// files.
    ///
    /// Only files from the same directory qualify: one directory sync then makes the rename
    /// durable, and a removed partition's directory is deleted with all its files.
    pub(crate) fn take(&self, fs: &dyn FileSystem, dir: &Path, bytes: u64) -> RecycleOutcome {
        let mut unusable = Vec::new();
        loop {
            let found = {
                let mut files = self.lock();
                let fits = |recycled: &RecycledFile| {
                    recycled.path.parent() == Some(dir) && recycled.bytes <= bytes.saturating_mul(2)
                };
                files.iter().position(fits).map(|index| files.remove(index).path)
            };
            let Some(path) = found else { return RecycleOutcome { reusable: None, unusable } };
            // Do not overwrite a file that a backup has hard-linked or that a response is still
            // sending.
            let opened = fs.open(&path, OpenMode::Write, Caching::Buffered);
            if opened.is_ok_and(|file| !file.has_other_links() && file.is_only_opener()) {
                return RecycleOutcome { reusable: Some(path), unusable };
            }
            unusable.push(path);
        }
    }

    /// Removes the files that have been unused for too long, or all files, and returns their paths
    /// for deletion.
    pub(crate) fn evict(&self, all: bool) -> Vec<PathBuf> {
        let is_expired =
            |recycled: &mut RecycledFile| all || sync::elapsed(recycled.since) >= IDLE_TIMEOUT;
        self.lock().extract_if(.., is_expired).map(|recycled| recycled.path).collect()
    }

    fn lock(&self) -> MutexGuard<'_, Vec<RecycledFile>> {
        lock(&self.0)
    }
}

/// The result of looking for a recycled file.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RecycleOutcome {
    /// The file to reuse. It has no other hard link and no reader.
    pub(crate) reusable: Option<PathBuf>,
    pub(crate) unusable: Vec<PathBuf>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_journal::env::mem::MemFileSystem;

    fn file(fs: &MemFileSystem, path: &str) -> PathBuf {
        fs.open(Path::new(path), OpenMode::CreateNew, Caching::Buffered).unwrap();
        path.into()
    }

    #[test]
    fn a_file_with_an_open_reader_is_not_reused() {
        let fs = MemFileSystem::new();
        let (read, free) = (file(&fs, "read"), file(&fs, "free"));
        let pool = RecycledSegments::default();
        assert!(pool.offer(&read, 100, 10) && pool.offer(&free, 100, 10));
        let reader = fs.open(&read, OpenMode::Read, Caching::Buffered).unwrap();
        let taken = pool.take(&fs, Path::new(""), 100);
        assert_eq!(taken, RecycleOutcome { reusable: Some(free), unusable: vec![read] });
        drop(reader);
        assert_eq!(pool.take(&fs, Path::new(""), 100).reusable, None);
    }

    #[test]
    fn the_pool_is_bounded_and_a_small_segment_gets_no_large_file() {
        let fs = MemFileSystem::new();
        let pool = RecycledSegments::default();
        assert!(!pool.offer(&file(&fs, "small"), 9, 10));
        assert!(!pool.offer(&file(&fs, "large"), BYTES_MAX + 1, 10));
        for number in 0..FILES_MAX {
            assert!(pool.offer(&file(&fs, &format!("file {number}")), 100, 10));
        }
        assert!(!pool.offer(&file(&fs, "one more"), 100, 10));
        assert_eq!(pool.take(&fs, Path::new(""), 49).reusable, None);
        assert!(pool.take(&fs, Path::new(""), 50).reusable.is_some());
        assert_eq!(pool.evict(false), Vec::<PathBuf>::new());
        assert_eq!(pool.evict(true).len(), FILES_MAX - 1);
    }
}
