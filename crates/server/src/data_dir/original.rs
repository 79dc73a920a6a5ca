//! Tells a data directory from a copy of it: a file in it says when that very file was made, which
//! no copy keeps.
//!
//! A second file in `raft/` shows whether that folder alone was restored. A snapshot of a whole
//! file system keeps both creation times: only other nodes can detect it, by what they remember.

use std::{
    fs,
    io::{self, IoSlice},
    path::Path,
    time::UNIX_EPOCH,
};

use tidelog_journal::env::{Caching, FileSystem, Open, read_exact_at, write_all_at};
use tracing::debug;

use crate::data_dir::identity::checksum;

const FILE: &str = "original";
/// Has the creation time of [`FILE`], then its own. It counts only while the first one matches: an
/// older release renews `original` alone.
const RAFT_FILE: &str = "raft/original";
const FIELD: &str = "made_ns=";
/// Bytes that neither file ever reaches.
const BYTES_MAX: u64 = 64;

/// What a directory says of itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// It was marked where it is, or its file system doesn't say when a file was made.
    Original,
    /// It was marked elsewhere, or before it was put back.
    Copy,
    /// It was never marked.
    Unmarked,
}

/// Whether a directory is the one that was marked.
///
/// # Errors
/// When the file system refuses.
pub fn look(files: &dyn FileSystem, dir: &Path) -> io::Result<Origin> {
    let path = dir.join(FILE);
    if !files.exists(&path)? {
        return Ok(Origin::Unmarked);
    }
    // A crash may have left the file without its line. Nobody had heard of the directory then.
    let Some(marked) = read_mark(files, &path)? else { return Ok(Origin::Unmarked) };
    let is_copy = |path: &Path, marked: &str| made_ns(path).is_some_and(|made| made != marked);
    let raft_is_copy = raft_mark(files, dir)?.is_some_and(|it| is_copy(&dir.join(RAFT_FILE), &it));
    Ok(if is_copy(&path, &marked) || raft_is_copy { Origin::Copy } else { Origin::Original })
}

/// Marks a directory as the original, whatever it was before.
///
/// # Errors
/// When the file system refuses.
pub fn mark(files: &dyn FileSystem, dir: &Path) -> io::Result<()> {
    write_mark(files, &dir.join(FILE), |made| made)?;
    mark_raft(files, dir);
    Ok(())
}

/// Adds the marks that a directory lacks which is no copy.
///
/// # Errors
/// When the file system refuses.
pub fn keep_marked(files: &dyn FileSystem, dir: &Path, origin: Origin) -> io::Result<()> {
    if origin == Origin::Unmarked {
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
/// When the file system refuses.
pub fn mark_as_copy(files: &dyn FileSystem, dir: &Path) -> io::Result<()> {
    write_mark(files, &dir.join(FILE), |_| "0".to_owned())
}

/// A checksum of this machine's name and the directory's path. A snapshot that is mounted
/// elsewhere has another one.
pub fn location(dir: &Path) -> u32 {
    let host = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let path = fs::canonicalize(dir).unwrap_or_else(|_| dir.to_owned());
    checksum(&format!("{host}{}", path.display()))
}

/// Takes the mark from a directory that others know to be put back: each later start is that of a
/// copy too, though the numbers of its starts catch up with what is remembered.
///
/// # Errors
/// When the file system refuses.
pub fn unmark(files: &dyn FileSystem, dir: &Path) -> io::Result<()> {
    let path = dir.join(FILE);
    if files.exists(&path)? {
        files.remove_file(&path)?;
    }
    files.sync_dir(dir)
}

/// A node must start on a full disk too, so this mark is left to a later start there.
fn mark_raft(files: &dyn FileSystem, dir: &Path) {
    let Some(parent) = made_ns(&dir.join(FILE)) else { return };
    if let Err(error) = write_mark(files, &dir.join(RAFT_FILE), |made| format!("{parent} {made}")) {
        debug!(%error, "cannot write {RAFT_FILE}");
    }
}

/// The creation time that the mark in `raft/` has recorded, if it belongs to the directory's mark.
fn raft_mark(files: &dyn FileSystem, dir: &Path) -> io::Result<Option<String>> {
    let (path, parent) = (dir.join(RAFT_FILE), made_ns(&dir.join(FILE)));
    let mark = if files.exists(&path)? { read_mark(files, &path)? } else { None };
    let times = mark.as_ref().and_then(|mark| mark.split_once(' '));
    Ok(times.filter(|(of, _)| Some(*of) == parent.as_deref()).map(|(_, made)| made.to_owned()))
}

fn read_mark(files: &dyn FileSystem, path: &Path) -> io::Result<Option<String>> {
    let file = files.open(path, Open::Read, Caching::Buffered)?;
    let mut bytes = vec![0; file.len()?.min(BYTES_MAX) as usize];
    read_exact_at(&*file, &mut bytes, 0)?;
    let text = String::from_utf8_lossy(&bytes);
    Ok(text.strip_prefix(FIELD).and_then(|ns| ns.strip_suffix('\n')).map(str::to_owned))
}

/// Creates the file anew. `value` makes its content from its creation time.
fn write_mark(
    files: &dyn FileSystem,
    path: &Path,
    value: impl FnOnce(String) -> String,
) -> io::Result<()> {
    if files.exists(path)? {
        files.remove_file(path)?;
    }
    let file = files.open(path, Open::CreateNew, Caching::Buffered)?;
    file.sync()?;
    files.sync_dir(path.parent().expect("a mark is in a directory"))?;
    // Where nobody knows when, the file says nothing, and only others can tell a copy.
    let Some(made) = made_ns(path) else { return Ok(()) };
    let line = format!("{FIELD}{}\n", value(made));
    write_all_at(&*file, &mut [IoSlice::new(line.as_bytes())], 0)?;
    file.sync()
}

/// When a file was made, in nanoseconds since 1970.
fn made_ns(path: &Path) -> Option<String> {
    let made = fs::metadata(path).ok()?.created().ok()?;
    Some(made.duration_since(UNIX_EPOCH).ok()?.as_nanos().to_string())
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use tidelog_journal::env::std::StdFileSystem;

    use super::*;

    #[test]
    fn a_directory_is_told_from_its_copies_wherever_they_are_put() {
        let above = tempfile::tempdir().expect("a directory");
        let [dir, copy, moved] = ["dir", "copy", "moved"].map(|name| above.path().join(name));
        fs::create_dir(&dir).expect("a directory");
        let look = |dir: &Path| look(&StdFileSystem, dir).expect("a directory");
        assert_eq!(look(&dir), Origin::Unmarked);
        mark(&StdFileSystem, &dir).expect("a file");
        if made_ns(&dir.join(FILE)).is_none() {
            return; // this file system can't tell, so nothing is marked
        }
        assert_eq!(look(&dir), Origin::Original);
        let copied = Command::new("cp").arg("-a").arg(&dir).arg(&copy).status();
        assert!(copied.expect("cp runs").success());
        fs::rename(&dir, &moved).expect("the same file system");
        assert_eq!(look(&moved), Origin::Original, "a new name is no copy");
        fs::rename(&copy, &dir).expect("the same file system");
        assert_eq!(look(&dir), Origin::Copy);
        mark(&StdFileSystem, &dir).expect("a file");
        assert_eq!(look(&dir), Origin::Original);
        unmark(&StdFileSystem, &dir).expect("a file");
        assert_eq!(look(&dir), Origin::Unmarked);
        fs::write(dir.join(FILE), "").expect("a file");
        assert_eq!(look(&dir), Origin::Unmarked, "a crash right after it was made");
    }
}
