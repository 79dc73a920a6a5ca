//! Reads and writes combined snapshots: files that hold the producer snapshots of all partitions,
//! so that startup reads one file instead of the end of each log.
//!
//! A combined snapshot only saves time (crash rule 41). Like a partition's own snapshot, an entry
//! is valid only while the checkpoint lists it. `docs/internals/formats.md` documents the layout.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use bytes::{Buf as _, Bytes};
use tidelog_journal::{
    checksum::crc32c,
    env::FileSystem,
    error::{DiskError, is_unreadable},
};
use tidelog_types::{Offset, TopicIdPartition, Uuid};

use crate::common::{fs_ops::read_file, observer::Snapshot};

const MAGIC: [u8; 8] = *b"TIDESNC1";
const EXTENSION: &str = "snapshots";
/// The bytes of an entry before its snapshot.
const ENTRY_HEADER_BYTES: usize = 40;
const CHECKSUM_BYTES: usize = 4;

/// One partition's entry in a combined snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CombinedEntry {
    pub(crate) snapshot: Snapshot,
    /// The bytes that count towards the partition's next own snapshot. Startup no longer reads
    /// them, and would otherwise forget them.
    pub(crate) bytes_since_own: u64,
}

/// Returns the path of the file that was written for the checkpoint with this number.
pub(crate) fn path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:020}.{EXTENSION}"))
}

/// Returns the numbers of the combined snapshots in `dir`.
///
/// # Errors
/// If the directory cannot be listed.
pub(crate) fn list(fs: &dyn FileSystem, dir: &Path) -> Result<Vec<u64>, DiskError> {
    let paths = fs.list(dir).map_err(|error| DiskError::of("cannot list", dir, error))?;
    let number_of = |path: &PathBuf| {
        path.extension().filter(|extension| *extension == EXTENSION)?;
        path.file_stem()?.to_str()?.parse().ok()
    };
    Ok(paths.iter().filter_map(number_of).collect())
}

/// Returns the first bytes of a file.
pub(crate) fn file_header() -> Vec<u8> {
    MAGIC.to_vec()
}

/// Appends an entry to the bytes of the file with this number.
pub(crate) fn encode(out: &mut Vec<u8>, number: u64, id: TopicIdPartition, entry: &CombinedEntry) {
    let (start, snapshot) = (out.len(), &entry.snapshot);
    let len = u32::try_from(snapshot.bytes.len()).expect("a producer snapshot must be below 4 GiB");
    out.extend_from_slice(&id.topic_id.0);
    out.extend_from_slice(&id.partition.to_le_bytes());
    out.extend_from_slice(&snapshot.end_offset.0.to_le_bytes());
    out.extend_from_slice(&entry.bytes_since_own.to_le_bytes());
    out.extend_from_slice(&len.to_le_bytes());
    out.extend_from_slice(&snapshot.bytes);
    let sum = crc32c(&[&number.to_le_bytes(), &out[start..]]);
    out.extend_from_slice(&sum.to_le_bytes());
}

/// Reads a file's entries up to the first damaged one. A missing or unreadable file has none.
///
/// # Errors
/// If a file system operation fails for another reason.
pub(crate) fn read(
    fs: &dyn FileSystem,
    dir: &Path,
    number: u64,
) -> Result<BTreeMap<TopicIdPartition, CombinedEntry>, DiskError> {
    let bytes = match read_file(fs, &path(dir, number)) {
        Err(DiskError::Fatal(failed)) if is_unreadable(&failed.source) => None,
        read => read?,
    };
    let Some(bytes) = bytes.filter(|bytes| bytes.starts_with(&MAGIC)) else {
        return Ok(BTreeMap::new());
    };
    let mut rest = Bytes::from(bytes).slice(MAGIC.len()..);
    Ok(std::iter::from_fn(|| decode(&mut rest, number)).collect())
}

fn decode(rest: &mut Bytes, number: u64) -> Option<(TopicIdPartition, CombinedEntry)> {
    let mut header = rest.get(..ENTRY_HEADER_BYTES)?;
    let topic_id = Uuid(header.get_u128().to_be_bytes());
    let id = TopicIdPartition { topic_id, partition: header.get_i32_le() };
    let (end_offset, bytes_since_own) = (Offset(header.get_i64_le()), header.get_u64_le());
    let end = ENTRY_HEADER_BYTES + header.get_u32_le() as usize;
    let sum = rest.get(end..end + CHECKSUM_BYTES)?.get_u32_le();
    if crc32c(&[&number.to_le_bytes(), &rest[..end]]) != sum {
        return None;
    }
    let snapshot = Snapshot { end_offset, bytes: rest.slice(ENTRY_HEADER_BYTES..end) };
    rest.advance(end + CHECKSUM_BYTES);
    Some((id, CombinedEntry { snapshot, bytes_since_own }))
}
