//! Segment files that retention freed, kept for a while to be written again.
//!
//! For a new file the file system has to find, and a virtual disk to make, every block while
//! somebody waits for the sync. A file that was used before has them.
//!
//! What lies behind the batches of such a file is somebody else's. Nobody reads it: the index says
//! which batches there are, and a mark says so once the segment is closed.

use std::{
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use tidelog_journal::env::{Caching, FileSystem, Open};

/// Files kept at most, and their bytes.
const FILES_MAX: usize = 64;
const BYTES_MAX: u64 = 1 << 30;
/// How long a file is kept that nobody needs.
const KEPT: Duration = Duration::from_secs(300);

/// Files that wait to be written again, each under the name with which it left its log.
#[derive(Debug, Default)]
pub(crate) struct Spares(Mutex<Vec<Spare>>);

#[derive(Debug)]
struct Spare {
    path: PathBuf,
    bytes: u64,
    since: Instant,
}

impl Spares {
    /// Keeps a file if it is worth it; false if it is to be deleted.
    pub(crate) fn offer(&self, path: &Path, bytes: u64, bytes_min: u64) -> bool {
        let mut spares = self.lock();
        let kept: u64 = spares.iter().map(|spare| spare.bytes).sum();
        let is_kept = bytes >= bytes_min
            && spares.len() < FILES_MAX
            && kept.saturating_add(bytes) <= BYTES_MAX;
        if is_kept {
            spares.push(Spare { path: path.to_owned(), bytes, since: Instant::now() });
        }
        is_kept
    }

    /// A file for a segment in this directory that will have about so many bytes. Only its own
    /// directory's files: one sync makes both names durable, and the directory of a removed
    /// partition goes with all that is in it. Those that are not `used` are to be deleted.
    pub(crate) fn take(&self, fs: &dyn FileSystem, dir: &Path, bytes: u64) -> Taken {
        let mut unusable = Vec::new();
        loop {
            let found = {
                let mut spares = self.lock();
                let fits = |spare: &Spare| {
                    spare.path.parent() == Some(dir) && spare.bytes <= bytes.saturating_mul(2)
                };
                spares.iter().position(fits).map(|at| spares.remove(at).path)
            };
            let Some(path) = found else { return Taken { used: None, unusable } };
            // A backup's link, or a response that is still being sent, keeps its bytes.
            let opened = fs.open(&path, Open::Write, Caching::Buffered);
            if opened.is_ok_and(|file| !file.has_other_names() && file.is_only_opener()) {
                return Taken { used: Some(path), unusable };
            }
            unusable.push(path);
        }
    }

    /// Gives up those that nobody has needed for long, or all; they are to be deleted.
    pub(crate) fn give_up(&self, all: bool) -> Vec<PathBuf> {
        let is_over = |spare: &mut Spare| all || spare.since.elapsed() >= KEPT;
        self.lock().extract_if(.., is_over).map(|spare| spare.path).collect()
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Spare>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What came of looking for a file.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Taken {
    /// It has nobody's name and no reader.
    pub(crate) used: Option<PathBuf>,
    pub(crate) unusable: Vec<PathBuf>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_journal::env::mem::MemFileSystem;

    fn file(fs: &MemFileSystem, path: &str) -> PathBuf {
        fs.open(Path::new(path), Open::CreateNew, Caching::Buffered).unwrap();
        path.into()
    }

    #[test]
    fn a_file_that_somebody_reads_is_not_used() {
        let fs = MemFileSystem::new();
        let (read, free) = (file(&fs, "read"), file(&fs, "free"));
        let spares = Spares::default();
        assert!(spares.offer(&read, 100, 10) && spares.offer(&free, 100, 10));
        let reader = fs.open(&read, Open::Read, Caching::Buffered).unwrap();
        let taken = spares.take(&fs, Path::new(""), 100);
        assert_eq!(taken, Taken { used: Some(free), unusable: vec![read] });
        drop(reader);
        assert_eq!(spares.take(&fs, Path::new(""), 100).used, None);
    }

    #[test]
    fn few_files_are_kept_and_a_small_segment_gets_no_large_one() {
        let fs = MemFileSystem::new();
        let spares = Spares::default();
        assert!(!spares.offer(&file(&fs, "small"), 9, 10));
        assert!(!spares.offer(&file(&fs, "large"), BYTES_MAX + 1, 10));
        for number in 0..FILES_MAX {
            assert!(spares.offer(&file(&fs, &format!("file {number}")), 100, 10));
        }
        assert!(!spares.offer(&file(&fs, "one more"), 100, 10));
        assert_eq!(spares.take(&fs, Path::new(""), 49).used, None);
        assert!(spares.take(&fs, Path::new(""), 50).used.is_some());
        assert_eq!(spares.give_up(false), Vec::<PathBuf>::new());
        assert_eq!(spares.give_up(true).len(), FILES_MAX - 1);
    }
}
