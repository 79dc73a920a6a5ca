//! Puts batches behind the end of a segment file: past the page cache when they are many.

use std::{
    io::{self, IoSlice},
    path::Path,
};

use tidelog_journal::{
    direct_write::DirectWrite,
    disk_buffers::HUGE_PAGE_BYTES,
    env::{DIRECT_ALIGN, File, read_exact_at, write_all_at},
};
use tidelog_types::Entry;

use crate::files::file_cache::FileCache;

/// From here on a pass goes past the page cache: writeback of so much would delay the log's syncs.
const DIRECT_BYTES_MIN: u64 = 256 << 10;
/// Bytes of one direct write.
const CHUNK_BYTES: usize = 1 << 20;

/// Writes the entries' bytes at `position`, which is the file's end.
pub(crate) fn write_entries(
    files: &FileCache,
    path: &Path,
    file: &dyn File,
    position: u64,
    entries: &[Entry],
) -> io::Result<()> {
    let bytes: u64 = entries.iter().map(|entry| entry.len() as u64).sum();
    if bytes >= DIRECT_BYTES_MIN
        && let Some(direct) = files.write_direct(path)?
    {
        match write_direct(files, &*direct, file, position, entries) {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => files.refuse_direct(),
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

/// Starts with the sector that `position` lies in, whose beginning is written again unchanged. The
/// last sector, of which only a part is known, is left to the page cache: to fill it up and to cut
/// the file afterwards would read it back from the disk, and hold up the next write.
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
