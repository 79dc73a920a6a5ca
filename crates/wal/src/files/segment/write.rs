//! Appends batches to a segment file, using direct I/O for large writes to a local disk.

use std::{
    io::{self, IoSlice},
    path::Path,
};

use tidelog_journal::{
    buffer_pool::HUGE_PAGE_BYTES,
    direct_write::DirectWrite,
    env::{DIRECT_ALIGN, File, read_exact_at, write_all_at},
};
use tidelog_types::Entry;

use crate::files::file_cache::FileCache;

/// The size at which a write uses direct I/O, because the writeback of that many dirty pages would
/// delay the WAL's syncs.
const DIRECT_BYTES_MIN: u64 = 256 << 10;
/// The size of one direct write.
const CHUNK_BYTES: usize = 1 << 20;

/// The bytes that any append dirties besides its batches: the last page of the segment, a page of
/// its index, and their inodes.
const DIRTY_OVERHEAD_BYTES: u64 = 12 << 10;

/// Estimates the bytes that an append of `bytes` leaves in the page cache for the next sync.
pub(crate) fn dirty_bytes_of(files: &FileCache, bytes: u64) -> u64 {
    DIRTY_OVERHEAD_BYTES + if is_direct(files, bytes) { 0 } else { bytes }
}

/// On a remote disk, all batches stay in the page cache. A consumer that lags would otherwise read
/// them from the disk, out of the same budget as the writes.
fn is_direct(files: &FileCache, bytes: u64) -> bool {
    bytes >= DIRECT_BYTES_MIN && files.allows_direct_io() && !files.is_remote()
}

/// Writes the entries' bytes at `position`, which is the file's end.
pub(crate) fn write_entries(
    files: &FileCache,
    path: &Path,
    file: &dyn File,
    position: u64,
    entries: &[Entry],
) -> io::Result<()> {
    let bytes: u64 = entries.iter().map(|entry| entry.len() as u64).sum();
    if is_direct(files, bytes)
        && let Some(direct) = files.write_direct(path)?
    {
        match write_direct(files, &*direct, file, position, entries) {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => files.disable_direct_io(),
            written => return written,
        }
    }
    write_buffered(file, position, entries)
}

fn write_buffered(file: &dyn File, position: u64, entries: &[Entry]) -> io::Result<()> {
    let mut slices = Vec::with_capacity(entries.len() * 2);
    for entry in entries {
        slices.push(IoSlice::new(&entry.header));
        slices.push(IoSlice::new(&entry.records));
    }
    write_all_at(file, &mut slices, position)
}

/// Appends batches with direct I/O, starting at the sector that contains `position` and rewriting
/// its existing bytes. The last partial sector goes through the page cache: padding it and
/// truncating afterwards would read it back from disk and delay the next write.
fn write_direct(
    files: &FileCache,
    direct: &dyn File,
    buffered: &dyn File,
    position: u64,
    entries: &[Entry],
) -> io::Result<()> {
    let within = (position % DIRECT_ALIGN as u64) as usize;
    let mut buffer = files.buffers().take(HUGE_PAGE_BYTES);
    let mut chunk = DirectWrite::new(direct, &mut buffer, CHUNK_BYTES, position - within as u64);
    let mut sector = [0; DIRECT_ALIGN];
    read_exact_at(buffered, &mut sector[..within], position - within as u64)?;
    chunk.add(&sector[..within])?;
    for entry in entries {
        chunk.add(&entry.header)?;
        chunk.add(&entry.records)?;
    }
    let (position, rest) = chunk.finish()?;
    write_all_at(buffered, &mut [IoSlice::new(&rest)], position)
}
