//! Detects whether a data directory is a copy: a marker file records its own creation time, which
//! no copy preserves.
//!
//! A second marker in `raft/` shows whether that folder alone was restored. A snapshot of a whole
//! file system preserves both creation times, so only other nodes can detect it, from the state
//! that they remember.

use std::{
    fs,
    io::{self, IoSlice},
    path::Path,
    time::UNIX_EPOCH,
};

use tidelog_journal::env::{Caching, FileSystem, OpenMode, read_exact_at, write_all_at};
use tracing::debug;

use crate::data_dir::identity::checksum;

/// The marker of the whole directory.
pub const FILE: &str = "original";
/// The marker in `raft/`, which holds the creation time of [`FILE`], then its own. It is valid only
/// while the first time matches, because the two files are not replaced together.
const RAFT_FILE: &str = "raft/original";
const FIELD: &str = "made_ns=";
/// Replaces the creation time in the marker of a directory that peers found to be a copy.
const KNOWN_COPY: &str = "0";
/// The size limit of a marker file.
const BYTES_MAX: u64 = 64;

/// Whether a data directory is a copy, according to its marker files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyStatus {
    /// The markers match their files, or the file system doesn't report creation times.
    NotACopy,
    /// A marker doesn't match its file: the directory was copied or restored.
    Copy,
    /// The directory has no marker.
    Unmarked,
}

/// What the markers of a standalone node said at its start. A copy must not write to the objects of
/// its original in the remote store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StandaloneMarker(CopyStatus);

impl StandaloneMarker {
    /// Reads the markers. A directory that has never had any is no copy.
    ///
    /// # Errors
    /// If a file system operation fails.
    pub fn read(files: &dyn FileSystem, dir: &Path) -> io::Result<StandaloneMarker> {
        Ok(StandaloneMarker(match check(files, dir)? {
            // The operator has deleted `original` to declare a restore.
            CopyStatus::Unmarked if files.exists(&dir.join(RAFT_FILE))? => CopyStatus::Copy,
            CopyStatus::NotACopy if has_earlier_raft_mark(files, dir)? => CopyStatus::Copy,
            status => status,
        }))
    }

    /// Returns whether the directory was copied or restored.
    pub fn is_copy(self) -> bool {
        self.0 == CopyStatus::Copy
    }

    /// Marks the directory as an original, once the broker has recorded that it was a copy. A node
    /// must start even on a full disk, so a failed write is left to a later start.
    pub fn renew(self, files: &dyn FileSystem, dir: &Path) {
        let marked = match self.0 {
            CopyStatus::Copy => mark(files, dir),
            status => ensure_marked(files, dir, status),
        };
        if let Err(error) = marked {
            debug!(%error, "cannot write {FILE}");
        }
    }
}

/// Checks the markers to determine whether a directory is a copy.
///
/// # Errors
/// If a file system operation fails.
pub fn check(files: &dyn FileSystem, dir: &Path) -> io::Result<CopyStatus> {
    let path = dir.join(FILE);
    if !files.exists(&path)? {
        return Ok(CopyStatus::Unmarked);
    }
    let Some(marked) = read_mark(files, &path)? else {
        // Without creation times, the marker is always empty. With them, a crash left it empty,
        // and no peer knew of the directory at that point.
        return Ok(created_ns(&path).map_or(CopyStatus::NotACopy, |_| CopyStatus::Unmarked));
    };
    let is_copy = |path: &Path, marked: &str| {
        created_ns(path).map_or(marked == KNOWN_COPY, |created| created != marked)
    };
    let raft_is_copy = raft_mark(files, dir)?.is_some_and(|it| is_copy(&dir.join(RAFT_FILE), &it));
    Ok(if is_copy(&path, &marked) || raft_is_copy {
        CopyStatus::Copy
    } else {
        CopyStatus::NotACopy
    })
}

/// Writes new markers, so that the directory no longer counts as a copy.
///
/// # Errors
/// If a file system operation fails.
pub fn mark(files: &dyn FileSystem, dir: &Path) -> io::Result<()> {
    write_mark(files, &dir.join(FILE), |created| created)?;
    mark_raft(files, dir);
    Ok(())
}

/// Adds any missing markers to a directory that is not a copy.
///
/// # Errors
/// If a file system operation fails.
pub fn ensure_marked(files: &dyn FileSystem, dir: &Path, status: CopyStatus) -> io::Result<()> {
    if status == CopyStatus::Unmarked {
        return mark(files, dir);
    }
    if raft_mark(files, dir)?.is_none() {
        mark_raft(files, dir);
    }
    Ok(())
}

/// Makes a directory count as a copy from its next start on.
///
/// # Errors
/// If a file system operation fails.
pub fn mark_as_copy(files: &dyn FileSystem, dir: &Path) -> io::Result<()> {
    // A crash must not leave the marker empty: without creation times, that means "not a copy".
    let temporary = dir.join(FILE).with_extension("tmp");
    write_mark(files, &temporary, |_| Some(KNOWN_COPY.to_owned()))?;
    files.rename(&temporary, &dir.join(FILE))?;
    files.sync_dir(dir)
}

/// Returns a checksum of the host name and the directory's path. A snapshot that is mounted
/// elsewhere gets a different one.
pub fn location(dir: &Path) -> u32 {
    let host = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let path = fs::canonicalize(dir).unwrap_or_else(|_| dir.to_owned());
    checksum(&format!("{host}{}", path.display()))
}

/// Removes the marker from a directory that peers have identified as restored. Later starts then
/// count as restored too, even once their start numbers catch up with what the peers remember.
///
/// # Errors
/// If a file system operation fails.
pub fn unmark(files: &dyn FileSystem, dir: &Path) -> io::Result<()> {
    let path = dir.join(FILE);
    if files.exists(&path)? {
        files.remove_file(&path)?;
    }
    files.sync_dir(dir)
}

/// Writes the marker in `raft/`. A node must start even on a full disk, so a failed write is left
/// to a later start.
fn mark_raft(files: &dyn FileSystem, dir: &Path) {
    // Even an empty marker shows that a missing `original` was deleted.
    let times =
        |created: Option<String>| Some(format!("{} {}", created_ns(&dir.join(FILE))?, created?));
    if let Err(error) = write_mark(files, &dir.join(RAFT_FILE), times) {
        debug!(%error, "cannot write {RAFT_FILE}");
    }
}

/// Returns the creation time recorded in the `raft/` marker, if that marker matches the top-level
/// one.
fn raft_mark(files: &dyn FileSystem, dir: &Path) -> io::Result<Option<String>> {
    let (path, parent) = (dir.join(RAFT_FILE), created_ns(&dir.join(FILE)));
    let mark = if files.exists(&path)? { read_mark(files, &path)? } else { None };
    let times = mark.as_ref().and_then(|mark| mark.split_once(' '));
    Ok(times
        .filter(|(of, _)| Some(*of) == parent.as_deref())
        .map(|(_, created)| created.to_owned()))
}

/// Returns whether `raft/` was marked before the directory's last restore.
fn has_earlier_raft_mark(files: &dyn FileSystem, dir: &Path) -> io::Result<bool> {
    let path = dir.join(RAFT_FILE);
    let is_marked = files.exists(&path)? && read_mark(files, &path)?.is_some();
    let has_creation_times = created_ns(&path).is_some();
    Ok(is_marked && has_creation_times && raft_mark(files, dir)?.is_none())
}

fn read_mark(files: &dyn FileSystem, path: &Path) -> io::Result<Option<String>> {
    let file = files.open(path, OpenMode::Read, Caching::Buffered)?;
    let mut bytes = vec![0; file.len()?.min(BYTES_MAX) as usize];
    read_exact_at(&*file, &mut bytes, 0)?;
    let text = String::from_utf8_lossy(&bytes);
    Ok(text.strip_prefix(FIELD).and_then(|ns| ns.strip_suffix('\n')).map(str::to_owned))
}

/// Recreates a marker file. `value` computes its content from its creation time.
fn write_mark(
    files: &dyn FileSystem,
    path: &Path,
    value: impl FnOnce(Option<String>) -> Option<String>,
) -> io::Result<()> {
    if files.exists(path)? {
        files.remove_file(path)?;
    }
    let file = files.open(path, OpenMode::CreateNew, Caching::Buffered)?;
    file.sync()?;
    files.sync_dir(path.parent().expect("the marker file must have a parent directory"))?;
    // Without a creation time the marker stays empty, and only peers can detect a copy.
    let Some(value) = value(created_ns(path)) else { return Ok(()) };
    let line = format!("{FIELD}{value}\n");
    write_all_at(&*file, &mut [IoSlice::new(line.as_bytes())], 0)?;
    file.sync()
}

/// Returns a file's creation time, in nanoseconds since the Unix epoch.
fn created_ns(path: &Path) -> Option<String> {
    let created = fs::metadata(path).ok()?.created().ok()?;
    Some(created.duration_since(UNIX_EPOCH).ok()?.as_nanos().to_string())
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use tidelog_journal::env::{mem::MemFileSystem, os_file_system::StdFileSystem};

    use super::*;

    #[test]
    fn without_creation_times_only_a_deleted_or_replaced_marker_shows_a_restore() {
        let (files, dir) = (MemFileSystem::new(), Path::new("/in-memory"));
        files.create_dir_all(&dir.join("raft")).expect("a directory");
        let status = || check(&files, dir).expect("a directory");
        mark(&files, dir).expect("a file");
        assert_eq!(status(), CopyStatus::NotACopy);
        mark_as_copy(&files, dir).expect("a file");
        assert_eq!(status(), CopyStatus::Copy);
        unmark(&files, dir).expect("a file");
        assert_eq!(status(), CopyStatus::Unmarked);
        assert!(StandaloneMarker::read(&files, dir).expect("a directory").is_copy());
    }

    #[test]
    fn a_standalone_directory_is_a_copy_until_its_marker_is_renewed() {
        let above = tempfile::tempdir().expect("a directory");
        let [dir, copy] = ["dir", "copy"].map(|name| above.path().join(name));
        fs::create_dir_all(dir.join("raft")).expect("a directory");
        let start = |dir: &Path| {
            let marker = StandaloneMarker::read(&StdFileSystem, dir).expect("a directory");
            marker.renew(&StdFileSystem, dir);
            marker.is_copy()
        };
        assert_eq!([start(&dir), start(&dir)], [false, false], "it has never had a marker");
        if created_ns(&dir.join(FILE)).is_none() {
            return; // no creation times on this file system
        }
        // A copy within the same clock tick would get the same creation time.
        fs::create_dir(&copy).expect("a directory");
        fs::write(copy.join(FILE), format!("{FIELD}1\n")).expect("a file");
        assert_eq!([start(&copy), start(&copy)], [true, false]);
        fs::remove_file(dir.join(FILE)).expect("a file");
        assert_eq!([start(&dir), start(&dir)], [true, false]);
    }

    #[test]
    fn a_copy_is_detected_wherever_it_is_placed() {
        let above = tempfile::tempdir().expect("a directory");
        let [dir, copy, moved] = ["dir", "copy", "moved"].map(|name| above.path().join(name));
        fs::create_dir(&dir).expect("a directory");
        let status_of = |dir: &Path| check(&StdFileSystem, dir).expect("a directory");
        assert_eq!(status_of(&dir), CopyStatus::Unmarked);
        mark(&StdFileSystem, &dir).expect("a file");
        if created_ns(&dir.join(FILE)).is_none() {
            return; // no creation times on this file system
        }
        assert_eq!(status_of(&dir), CopyStatus::NotACopy);
        let copied = Command::new("cp").arg("-a").arg(&dir).arg(&copy).status();
        assert!(copied.expect("cp runs").success());
        fs::rename(&dir, &moved).expect("the same file system");
        assert_eq!(status_of(&moved), CopyStatus::NotACopy, "a new name is no copy");
        fs::rename(&copy, &dir).expect("the same file system");
        assert_eq!(status_of(&dir), CopyStatus::Copy);
        mark(&StdFileSystem, &dir).expect("a file");
        assert_eq!(status_of(&dir), CopyStatus::NotACopy);
        unmark(&StdFileSystem, &dir).expect("a file");
        assert_eq!(status_of(&dir), CopyStatus::Unmarked);
        fs::write(dir.join(FILE), "").expect("a file");
        assert_eq!(status_of(&dir), CopyStatus::Unmarked, "a crash right after it was made");
    }
}
