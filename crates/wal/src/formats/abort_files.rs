//! Reads and writes the `.aborted` files, which hold a partition's older aborted transactions.
//!
//! A file is valid only while the partition lists it. The log remains the source of truth: a listed
//! file that is missing or damaged is rebuilt from the log, and never read as empty.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use tidelog_journal::{
    checksum::crc32c,
    env::FileSystem,
    error::{DiskError, sync_dir},
};
use tidelog_types::{
    Offset, ProducerId,
    transaction_messages::{AbortFile, AbortedTransaction},
};

use crate::common::fs_ops::{remove_if_exists, write_synced};

const MAGIC: [u8; 8] = *b"TIDEABT1";
const EXTENSION: &str = "aborted";

/// The contents of a lost file, from its rebuild until the spill thread has written it again.
#[derive(Debug, Clone)]
pub(crate) struct RebuiltAbortFile {
    pub(crate) file: AbortFile,
    pub(crate) aborts: Arc<[AbortedTransaction]>,
}

/// Durably writes a file, in place of any other with its name.
///
/// # Errors
/// [`DiskError::DiskFull`] and the like; a failed sync is fatal.
pub(crate) fn write(
    fs: &dyn FileSystem,
    dir: &Path,
    file: AbortFile,
    aborts: &[AbortedTransaction],
) -> Result<(), DiskError> {
    remove(fs, dir, file)?; // it may have blocks that can be neither read nor partly overwritten
    write_synced(fs, &path(dir, file), &encode(file, aborts), true)?;
    sync_dir(fs, dir)
}

/// Deletes a file if it exists.
///
/// # Errors
/// If the file system fails.
pub(crate) fn remove(fs: &dyn FileSystem, dir: &Path, file: AbortFile) -> Result<(), DiskError> {
    Ok(remove_if_exists(fs, &path(dir, file))?)
}

/// Returns the file that a path names, or `None` if it is another kind of file.
pub(crate) fn file_at(path: &Path) -> Option<AbortFile> {
    let stem = path.file_name()?.to_str()?.strip_suffix(EXTENSION)?.strip_suffix('.')?;
    let offsets: Option<Vec<_>> = stem.split('-').map(|it| it.parse().ok().map(Offset)).collect();
    let [first_marker, last_marker, first_offset] = offsets?.try_into().ok()?;
    Some(AbortFile { first_marker, last_marker, first_offset })
}

pub(crate) fn path(dir: &Path, file: AbortFile) -> PathBuf {
    let [first_marker, last_marker, first_offset] = header(file);
    dir.join(format!("{first_marker:020}-{last_marker:020}-{first_offset:020}.{EXTENSION}"))
}

/// Files don't store the last stable offset, because they are always searched whole.
pub(crate) fn abort(
    producer_id: ProducerId,
    first_offset: Offset,
    marker_offset: Offset,
) -> AbortedTransaction {
    AbortedTransaction {
        producer_id,
        first_offset,
        marker_offset,
        last_stable_offset: Offset::ZERO,
    }
}

fn header(file: AbortFile) -> [i64; 3] {
    [file.first_marker.0, file.last_marker.0, file.first_offset.0]
}

fn encode(file: AbortFile, aborts: &[AbortedTransaction]) -> Vec<u8> {
    let rows = aborts.iter().map(|it| [it.producer_id.0, it.first_offset.0, it.marker_offset.0]);
    let mut bytes = MAGIC.to_vec();
    bytes.extend(header(file).into_iter().chain(rows.flatten()).flat_map(i64::to_le_bytes));
    let sum = crc32c(&[&bytes]);
    bytes.extend_from_slice(&sum.to_le_bytes());
    bytes
}

pub(crate) fn decode(bytes: &[u8], file: AbortFile) -> Option<Arc<[AbortedTransaction]>> {
    let (body, sum) = bytes.split_last_chunk::<4>()?;
    if crc32c(&[body]) != u32::from_le_bytes(*sum) {
        return None;
    }
    let (words, []) = body.strip_prefix(&MAGIC)?.as_chunks::<8>() else { return None };
    let ([first, rows @ ..], []) = words.as_chunks::<3>() else { return None };
    let row = |row: &[[u8; 8]; 3]| {
        let [producer_id, first_offset, marker_offset] = row.map(i64::from_le_bytes);
        abort(ProducerId(producer_id), Offset(first_offset), Offset(marker_offset))
    };
    (first.map(i64::from_le_bytes) == header(file)).then(|| rows.iter().map(row).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_decoded_only_if_it_is_whole_and_has_its_own_name() {
        let aborts = [(7, 3, 9), (8, 1, 12)]
            .map(|(id, first, marker)| abort(ProducerId(id), Offset(first), Offset(marker)));
        let file = AbortFile::of(&aborts);
        let bytes = encode(file, &aborts);
        assert_eq!(decode(&bytes, file).as_deref(), Some(&aborts[..]));
        assert_eq!(decode(&bytes, AbortFile { last_marker: Offset(13), ..file }), None);
        for position in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[position] ^= 1;
            assert_eq!((decode(&bytes[..position], file), decode(&flipped, file)), (None, None));
        }
        assert_eq!(file_at(&path(Path::new("dir"), file)), Some(file));
        assert_eq!(file_at(Path::new("1-2.aborted")), None);
    }
}
