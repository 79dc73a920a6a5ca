//! Reads and writes snapshot files, each of which holds the whole state machine at one index.
//!
//! A snapshot is written to a temporary file, synced and renamed, and its directory is synced. Only
//! then is its marker written to the log. A file without a marker is left over from a crash.

use std::{
    io::{self, IoSlice},
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::{Buf as _, BufMut as _, Bytes};
use protobuf::Message as _;
use raft::eraftpb::{ConfState, Snapshot};
use tidelog_journal::{
    checksum::crc32c,
    env::{Caching, File, FileSystem, OpenMode, read_exact_at, write_all_at},
    error::{Fatal, FsErrorClass, classify},
};

use crate::{
    error::RaftError,
    log::{LogFiles, SnapshotMeta},
};

/// `TIDERSN1`: the first eight bytes of a snapshot file.
const MAGIC: &[u8; 8] = b"TIDERSN1";
/// The length of the fixed header.
const HEADER_LEN: usize = 48;
const EXTENSION: &str = "snapshot";
const UNFINISHED: &str = "tmp";

/// Returns the path of the snapshot file for an index.
pub(crate) fn path(dir: &Path, index: u64) -> PathBuf {
    dir.join(format!("{index:020}.{EXTENSION}"))
}

/// Writes a snapshot durably. Returns `false` if the disk is full or file descriptors are
/// exhausted. Nothing refers to the snapshot then, and the caller may retry later.
///
/// # Errors
/// Any other error ends the process.
pub(crate) fn write(files: &LogFiles, meta: &SnapshotMeta, data: &[u8]) -> Result<bool, Fatal> {
    assert!(meta.index > 0, "cannot write a Raft snapshot at index 0");
    let (fs, dir) = (&*files.fs, &files.snapshots_dir);
    let path = path(dir, meta.index);
    let unfinished = path.with_extension(UNFINISHED);
    let head = encode_head(files.group, meta, data);
    let file = match write_unfinished(fs, &unfinished, &head, data) {
        Ok(file) => file,
        Err(error) if classify(&error) != FsErrorClass::Other => {
            // Free the space of the partial file. If this fails, the next startup removes it.
            let _ = fs.remove_file(&unfinished);
            return Ok(false);
        }
        Err(error) => return Err(Fatal::new("cannot write", &unfinished, error)),
    };
    file.sync().map_err(|error| Fatal::new("cannot sync", &unfinished, error))?;
    fs.rename(&unfinished, &path).map_err(|error| Fatal::new("cannot rename", &path, error))?;
    match fs.sync_dir(dir) {
        Ok(()) => Ok(true),
        // The directory could not be opened, so no sync has failed and a retry is safe.
        Err(error) if classify(&error) == FsErrorClass::TooManyOpenFiles => Ok(false),
        Err(error) => Err(Fatal::new("cannot sync", dir, error)),
    }
}

/// Reads the snapshot that a log marker refers to.
///
/// # Errors
/// [`RaftError::Damaged`] if the file is missing or does not match the marker.
pub(crate) fn read(files: &LogFiles, meta: &SnapshotMeta) -> Result<Snapshot, RaftError> {
    let data = read_data(&*files.fs, &files.snapshots_dir, files.group, meta)?;
    let mut snapshot = Snapshot { data, ..Snapshot::default() };
    let metadata = snapshot.mut_metadata();
    metadata.index = meta.index;
    metadata.term = meta.term;
    metadata.set_conf_state(meta.conf_state.clone());
    Ok(snapshot)
}

/// Reads only the data of the snapshot that a log marker refers to.
///
/// # Errors
/// As [`read`].
pub(crate) fn read_data(
    fs: &dyn FileSystem,
    dir: &Path,
    group: u32,
    meta: &SnapshotMeta,
) -> Result<Bytes, RaftError> {
    let path = path(dir, meta.index);
    let bytes = read_file(fs, &path).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => {
            RaftError::damaged(&path, 0, "the log refers to this snapshot, but the file is missing")
        }
        _ => RaftError::io("cannot read", &path, error),
    })?;
    let (found, data) = decode(bytes, group).ok_or_else(|| {
        RaftError::damaged(&path, 0, "the snapshot's checksum or layout is wrong")
    })?;
    if found != *meta {
        return Err(RaftError::damaged(
            &path,
            0,
            "the snapshot doesn't match the one that the log refers to",
        ));
    }
    Ok(data)
}

/// Returns whether a newer snapshot exists, in which case the file for `index` may have been
/// deleted.
pub(crate) fn is_replaced(files: &LogFiles, index: u64) -> bool {
    let own = path(&files.snapshots_dir, index);
    let found = files.fs.list(&files.snapshots_dir).unwrap_or_default();
    found.iter().any(|path| *path > own && extension(path) == Some(EXTENSION))
}

/// Removes the snapshot files below `index`. This needs no sync, because startup removes any file
/// that reappears after a crash.
///
/// # Errors
/// If a file system operation fails.
pub(crate) fn remove_older(files: &LogFiles, index: u64) -> io::Result<()> {
    let keep = path(&files.snapshots_dir, index);
    for path in files.fs.list(&files.snapshots_dir)? {
        if path < keep && extension(&path) == Some(EXTENSION) {
            files.fs.remove_file(&path)?;
        }
    }
    Ok(())
}

/// Removes the leftovers of a crash: snapshots without a log marker, and unfinished files.
///
/// # Errors
/// If a file system operation fails.
pub(crate) fn remove_strays(files: &LogFiles, index: u64) -> io::Result<()> {
    let keep = path(&files.snapshots_dir, index);
    for path in files.fs.list(&files.snapshots_dir)? {
        if path != keep && matches!(extension(&path), Some(EXTENSION | UNFINISHED)) {
            files.fs.remove_file(&path)?;
        }
    }
    Ok(())
}

/// Returns whether any finished snapshot file exists.
///
/// # Errors
/// If the directory cannot be listed.
pub(crate) fn any(files: &LogFiles) -> io::Result<bool> {
    Ok(files.fs.list(&files.snapshots_dir)?.iter().any(|path| extension(path) == Some(EXTENSION)))
}

fn extension(path: &Path) -> Option<&str> {
    path.extension().and_then(|extension| extension.to_str())
}

fn write_unfinished(
    fs: &dyn FileSystem,
    path: &Path,
    head: &[u8],
    data: &[u8],
) -> io::Result<Arc<dyn File>> {
    let file = fs.open(path, OpenMode::CreateOrOpen, Caching::Buffered)?;
    file.set_len((head.len() + data.len()) as u64)?;
    write_all_at(&*file, &mut [IoSlice::new(head), IoSlice::new(data)], 0)?;
    Ok(file)
}

fn read_file(fs: &dyn FileSystem, path: &Path) -> io::Result<Bytes> {
    let file = fs.open(path, OpenMode::Read, Caching::Buffered)?;
    let mut bytes = vec![0; file.len()? as usize];
    read_exact_at(&*file, &mut bytes, 0)?;
    Ok(bytes.into())
}

/// Encodes the header and the membership, which precede the snapshot's data.
fn encode_head(group: u32, meta: &SnapshotMeta, data: &[u8]) -> Vec<u8> {
    let members = meta
        .conf_state
        .write_to_bytes()
        .expect("encoding the Raft membership in memory must succeed");
    let mut head = Vec::with_capacity(HEADER_LEN + members.len());
    head.put_slice(MAGIC);
    head.put_u32_le(group);
    head.put_u32_le(
        u32::try_from(members.len())
            .expect("the encoded Raft membership must be smaller than 4 GiB"),
    );
    head.put_u64_le(meta.index);
    head.put_u64_le(meta.term);
    head.put_u64_le(data.len() as u64);
    head.put_u32_le(crc32c(&[&members, data]));
    head.put_u32_le(crc32c(&[&head]));
    assert!(
        head.len() == HEADER_LEN,
        "a snapshot header has {} bytes, expected {HEADER_LEN}",
        head.len()
    );
    head.put_slice(&members);
    head
}

fn decode(mut bytes: Bytes, group: u32) -> Option<(SnapshotMeta, Bytes)> {
    let header = bytes.get(..HEADER_LEN)?;
    let crc_at = HEADER_LEN - 4;
    let header_crc = crc32c(&[&header[..crc_at]]);
    if &header[..8] != MAGIC || header[crc_at..] != header_crc.to_le_bytes() {
        return None;
    }
    bytes.advance(8);
    let found_group = bytes.get_u32_le();
    let members_len = bytes.get_u32_le() as usize;
    let (index, term, data_len) = (bytes.get_u64_le(), bytes.get_u64_le(), bytes.get_u64_le());
    let body_crc = bytes.get_u32_le();
    bytes.advance(4);
    let expected = (members_len as u64).checked_add(data_len)?;
    let is_whole = found_group == group && bytes.len() as u64 == expected;
    if !is_whole || crc32c(&[&bytes]) != body_crc {
        return None;
    }
    let members = bytes.split_to(members_len);
    let conf_state = ConfState::parse_from_carllerche_bytes(&members).ok()?;
    Some((SnapshotMeta { index, term, conf_state }, bytes))
}
