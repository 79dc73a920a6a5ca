//! Reads and writes producer snapshot files, which save rebuilding a partition's state from its
//! log.
//!
//! A snapshot is valid only while the checkpoint lists it. Any other snapshot file is garbage.

use std::{
    io,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use tidelog_journal::{
    checksum::crc32c,
    env::FileSystem,
    error::{DiskError, is_unreadable},
};
use tidelog_types::Offset;

use crate::{
    common::{
        fs_ops::{read_file, write_synced},
        observer::Snapshot,
    },
    formats::checkpoint::SnapshotName,
};

const MAGIC: [u8; 8] = *b"TIDESNP1";
const HEADER_BYTES: usize = 24;
const EXTENSION: &str = "snapshot";

/// Writes a snapshot file, and syncs it if `is_synced`. Its directory entry is durable only after
/// the directory is synced.
///
/// # Errors
/// [`DiskError::DiskFull`] and the like; a failed sync is fatal.
pub(crate) fn write(
    fs: &dyn FileSystem,
    dir: &Path,
    snapshot: &Snapshot,
    sequence: u64,
    is_synced: bool,
) -> Result<SnapshotName, DiskError> {
    assert!(
        snapshot.end_offset >= Offset::ZERO,
        "a producer snapshot has the negative end offset {}",
        snapshot.end_offset
    );
    let name = SnapshotName { end_offset: snapshot.end_offset, sequence };
    let mut bytes = Vec::with_capacity(HEADER_BYTES + snapshot.bytes.len() + 4);
    bytes.extend_from_slice(&MAGIC);
    bytes.extend_from_slice(&name.end_offset.0.to_le_bytes());
    bytes.extend_from_slice(&name.sequence.to_le_bytes());
    bytes.extend_from_slice(&snapshot.bytes);
    let sum = crc32c(&[&bytes]);
    bytes.extend_from_slice(&sum.to_le_bytes());
    write_synced(fs, &path(dir, name), &bytes, is_synced)?;
    Ok(name)
}

/// Reads a snapshot. Returns `None` if it is missing, damaged or unreadable, because the state can
/// be rebuilt from the log.
///
/// # Errors
/// If a file system operation fails for another reason.
pub(crate) fn read(
    fs: &dyn FileSystem,
    dir: &Path,
    name: SnapshotName,
) -> Result<Option<Snapshot>, DiskError> {
    let path = path(dir, name);
    let bytes = match read_file(fs, &path) {
        Err(DiskError::Fatal(failed)) if is_unreadable(&failed.source) => None,
        read => read?,
    };
    let snapshot = bytes.and_then(|bytes| decode(bytes, name));
    if snapshot.is_none() {
        tracing::warn!(
            path = %path.display(),
            "producer snapshot missing or damaged: rebuilding the producer state from the log"
        );
    }
    Ok(snapshot)
}

/// Deletes every snapshot file in `dir` that is not listed in `named`. Returns the paths that `dir`
/// had before.
///
/// # Errors
/// If a file system operation fails.
pub(crate) fn remove_unreferenced(
    fs: &dyn FileSystem,
    dir: &Path,
    named: &[SnapshotName],
) -> Result<Vec<PathBuf>, DiskError> {
    let names = match fs.list(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        listed => listed.map_err(|error| DiskError::of("cannot list", dir, error))?,
    };
    for found in &names {
        let is_snapshot = found.extension().is_some_and(|extension| extension == EXTENSION);
        if is_snapshot && !named.iter().any(|name| path(dir, *name) == *found) {
            fs.remove_file(found).map_err(|e| DiskError::of("cannot remove", found, e))?;
        }
    }
    Ok(names)
}

fn path(dir: &Path, name: SnapshotName) -> PathBuf {
    dir.join(format!("{:020}-{:020}.{EXTENSION}", name.end_offset.0, name.sequence))
}

fn decode(bytes: Vec<u8>, name: SnapshotName) -> Option<Snapshot> {
    let (body, sum) = bytes.split_last_chunk::<4>()?;
    if crc32c(&[body]) != u32::from_le_bytes(*sum) || body.get(..8)? != MAGIC {
        return None;
    }
    let tag = i64::from_le_bytes(body.get(8..16)?.try_into().ok()?);
    let sequence = u64::from_le_bytes(body.get(16..24)?.try_into().ok()?);
    if (SnapshotName { end_offset: Offset(tag), sequence }) != name {
        return None;
    }
    let end = body.len();
    Some(Snapshot {
        end_offset: name.end_offset,
        bytes: Bytes::from(bytes).slice(HEADER_BYTES..end),
    })
}
