//! `SegmentError`, and helpers that read, write, delete and sync whole files and directories.

use std::{
    collections::BTreeSet,
    io::{self, IoSlice},
    path::{Path, PathBuf},
};

use tidelog_journal::{
    env::{Caching, FileSystem, OpenMode, read_exact_at, write_all_at},
    error::{DiskError, Fatal, FsErrorClass, classify},
};

/// An error from writing, syncing or deleting segment files.
#[derive(Debug, thiserror::Error)]
pub enum SegmentError {
    /// The disk is full. The same call can be retried once space is available.
    #[error("disk full: {}", path.display())]
    DiskFull {
        /// The path that was being written.
        path: PathBuf,
    },
    /// The process is out of file descriptors. The same call can be retried.
    #[error("too many open files: {}", path.display())]
    TooManyOpenFiles {
        /// The path that was being opened.
        path: PathBuf,
    },
    /// The disk failed: the process has to end.
    #[error(transparent)]
    Fatal(#[from] Fatal),
}

impl From<SegmentError> for DiskError {
    fn from(error: SegmentError) -> DiskError {
        match error {
            SegmentError::DiskFull { path } => DiskError::DiskFull { path },
            SegmentError::TooManyOpenFiles { path } => DiskError::TooManyOpenFiles { path },
            SegmentError::Fatal(fatal) => DiskError::Fatal(fatal),
        }
    }
}

/// Durably deletes a partition's directory, and its topic's directory if that is now empty.
///
/// # Errors
/// See [`SegmentError`].
pub fn remove_dir(fs: &dyn FileSystem, dir: &Path) -> Result<(), SegmentError> {
    if !remove_dir_unsynced(fs, dir)? {
        return Ok(());
    }
    let Some(topic) = dir.parent() else { return Ok(()) };
    sync_dir(fs, topic)?;
    match topic.parent() {
        Some(topics) if remove_if_empty(fs, topic)? => sync_dir(fs, topics),
        _ => Ok(()),
    }
}

/// Durably deletes partition directories, and the topic directories that become empty. Uses a
/// single file-system-wide sync where that is supported.
///
/// # Errors
/// See [`SegmentError`].
pub(crate) fn remove_dirs(
    fs: &dyn FileSystem,
    dirs: &[PathBuf],
    data_dir: &Path,
) -> Result<(), SegmentError> {
    let mut changed = BTreeSet::new();
    for dir in dirs {
        remove_dir_unsynced(fs, dir)?;
        changed.extend(dir.parent());
    }
    for topic in changed.clone() {
        if remove_if_empty(fs, topic)? {
            changed.remove(topic);
            changed.extend(topic.parent());
        }
    }
    if changed.len() > 1 && fs.can_sync_all(data_dir) {
        let synced = fs.sync_all(data_dir);
        return synced.map_err(|error| {
            sync_error("cannot sync the file system that holds the path", data_dir, error)
        });
    }
    changed.into_iter().try_for_each(|dir| sync_dir(fs, dir))
}

/// Deletes a directory and its files, and returns false if it does not exist. Durable once its
/// parent is synced.
fn remove_dir_unsynced(fs: &dyn FileSystem, dir: &Path) -> Result<bool, SegmentError> {
    let failed = |error| write_error("cannot remove", dir, error);
    let names = match fs.list(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        listed => listed.map_err(failed)?,
    };
    for path in names.iter().rev() {
        remove_if_exists(fs, path)?;
    }
    fs.remove_dir(dir).map_err(failed)?;
    Ok(true)
}

/// Deletes a directory if it is empty, and returns whether it did. Avoids listing it, because a
/// topic may have thousands of partitions.
fn remove_if_empty(fs: &dyn FileSystem, dir: &Path) -> Result<bool, SegmentError> {
    match fs.remove_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => Ok(false),
        removed => removed.map(|()| true).map_err(|e| write_error("cannot remove", dir, e)),
    }
}

pub(crate) fn remove_if_exists(fs: &dyn FileSystem, path: &Path) -> Result<(), SegmentError> {
    match fs.remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(|error| write_error("cannot remove", path, error)),
    }
}

pub(crate) fn sync_dir(fs: &dyn FileSystem, dir: &Path) -> Result<(), SegmentError> {
    fs.sync_dir(dir).map_err(|error| sync_error("cannot sync", dir, error))
}

/// Classifies the error of a sync that first has to open a directory.
pub(crate) fn sync_error(what: &'static str, dir: &Path, error: io::Error) -> SegmentError {
    match classify(&error) {
        // The open failed before the sync began, so the kernel dropped no data and a retry is safe.
        FsErrorClass::TooManyOpenFiles => SegmentError::TooManyOpenFiles { path: dir.to_owned() },
        FsErrorClass::DiskFull | FsErrorClass::Other => Fatal::new(what, dir, error).into(),
    }
}

pub(crate) fn write_error(what: &'static str, path: &Path, error: io::Error) -> SegmentError {
    match classify(&error) {
        FsErrorClass::DiskFull => SegmentError::DiskFull { path: path.to_owned() },
        FsErrorClass::TooManyOpenFiles => SegmentError::TooManyOpenFiles { path: path.to_owned() },
        FsErrorClass::Other => SegmentError::Fatal(Fatal::new(what, path, error)),
    }
}

/// Creates or overwrites a file with exactly `bytes`, and syncs it if `sync` is set.
pub(crate) fn write_synced(
    fs: &dyn FileSystem,
    path: &Path,
    bytes: &[u8],
    sync: bool,
) -> Result<(), DiskError> {
    let failed = |error| DiskError::of("cannot write", path, error);
    let file = fs.open(path, OpenMode::CreateOrOpen, Caching::Buffered).map_err(failed)?;
    write_all_at(&*file, &mut [IoSlice::new(bytes)], 0).map_err(failed)?;
    // A truncation on XFS waits until the new bytes are on disk, even if the length stays the same.
    if file.len().map_err(failed)? > bytes.len() as u64 {
        file.set_len(bytes.len() as u64).map_err(failed)?;
    }
    if sync {
        file.sync().map_err(|error| Fatal::new("cannot sync", path, error))?;
    }
    Ok(())
}

/// Reads a small file into memory, or returns `None` if it does not exist.
pub(crate) fn read_file(fs: &dyn FileSystem, path: &Path) -> Result<Option<Vec<u8>>, DiskError> {
    let failed = |error| DiskError::of("cannot read", path, error);
    let file = match fs.open(path, OpenMode::Read, Caching::Buffered) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        result => result.map_err(failed)?,
    };
    let mut bytes = vec![0; file.len().map_err(failed)? as usize];
    read_exact_at(&*file, &mut bytes, 0).map_err(failed)?;
    Ok(Some(bytes))
}

pub(crate) fn list_or_none(fs: &dyn FileSystem, path: &Path) -> Result<Vec<PathBuf>, DiskError> {
    match fs.list(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Vec::new()),
        listed => listed.map_err(|error| DiskError::of("cannot list", path, error)),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tidelog_journal::env::{
        fault_injection::{Call, FaultFileSystem},
        mem::MemFileSystem,
    };

    use super::*;

    #[test]
    fn a_file_is_truncated_only_if_its_new_contents_are_shorter() {
        let mem = MemFileSystem::new();
        let faults = FaultFileSystem::new(Arc::new(mem.clone()));
        let path = Path::new("/file");
        for (contents, truncations) in [("new", 0), ("longer", 0), ("latest", 0), ("short", 1)] {
            write_synced(&faults, path, contents.as_bytes(), false).unwrap();
            assert_eq!(mem.contents(path).unwrap(), contents.as_bytes());
            assert_eq!(faults.calls(Call::SetLen), truncations, "{contents}");
        }
    }
}
