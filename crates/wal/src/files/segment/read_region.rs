//! Reads a byte range of a segment file into memory, bypassing the page cache for large first-time
//! reads.

use std::{io, ops::Range};

use bytes::Bytes;
use tidelog_journal::{
    buffer_pool::SMALL_STEP_BYTES,
    env::{Caching, DIRECT_ALIGN, File, OpenMode},
};

use super::log_segment::Segment;
use crate::{
    files::file_cache::{FileCache, FileId},
    formats::index::IndexInterval,
};

/// The size at which a read uses direct I/O, if the bytes are read for the first time.
pub(super) const LARGE_BYTES_MIN: usize = 256 << 10;
/// On a remote disk, a read that misses the page cache extends to a multiple of this.
pub(crate) const REMOTE_READ_BYTES: u64 = 128 << 10;
const REMOTE_READ_BYTES_MAX: u64 = 2 << 20;

/// A range of a segment file in memory, not yet verified.
#[derive(Debug, Clone)]
pub(crate) struct FileRegion {
    log_id: FileId,
    /// The region's start position in the file.
    pub(crate) start: u64,
    /// The bytes read. Fewer than requested if the file ends early.
    pub(crate) bytes: Bytes,
    /// Whether all the bytes were read through the page cache.
    pub(super) is_cached: bool,
}

impl FileRegion {
    /// Reads the intervals' bytes.
    pub(crate) fn read(
        files: &FileCache,
        segment: &Segment,
        intervals: &[IndexInterval],
    ) -> io::Result<FileRegion> {
        let start = intervals[0].position;
        let len: u64 = intervals.iter().map(|interval| interval.bytes).sum();
        let file = files.read(segment.log_id, &segment.log)?;
        let len = match len >= LARGE_BYTES_MIN as u64 {
            true => available_bytes(&*file, start, len)?,
            false => len,
        } as usize;
        if len < LARGE_BYTES_MIN {
            limit_read_ahead(files, &*file, start, len);
        }
        let (bytes, is_cached) = match len >= LARGE_BYTES_MIN {
            true => {
                let is_first_read = || {
                    segment.record_scan(start, start + len as u64)
                        && file.if_cached(start, len).is_none()
                };
                read_large(files, segment, &*file, start, len, is_first_read)?
            }
            // Each reading thread has a heap of its own, which would keep this memory.
            false if len >= SMALL_STEP_BYTES => {
                let mut buffer = files.buffers().take(len);
                let read = segment.unreadable.read(&*file, buffer.bytes_mut(), start)?;
                (buffer.freeze().slice(..read), true)
            }
            false => {
                let mut bytes = vec![0; len];
                let read = segment.unreadable.read(&*file, &mut bytes, start)?;
                bytes.truncate(read);
                (bytes.into(), true)
            }
        };
        Ok(FileRegion { log_id: segment.log_id, start, bytes, is_cached })
    }

    /// Reads the intervals' bytes from the disk, even if the page cache has them.
    pub(super) fn read_uncached(
        files: &FileCache,
        segment: &Segment,
        intervals: &[IndexInterval],
    ) -> io::Result<FileRegion> {
        let start = intervals[0].position;
        let end = intervals[intervals.len() - 1].end_position();
        // A cached descriptor would hide that the file is gone.
        let file = files.fs().open(&segment.log, OpenMode::Read, Caching::Buffered)?;
        let (bytes, is_cached) = match available_bytes(&*file, start, end - start)? {
            0 => (Bytes::new(), false),
            len => read_large(files, segment, &*file, start, len as usize, || true)?,
        };
        Ok(FileRegion { log_id: segment.log_id, start, bytes, is_cached })
    }

    /// Returns whether these intervals are large enough to read ahead. The kernel already reads
    /// ahead for small reads.
    pub(crate) fn is_large(intervals: &[IndexInterval]) -> bool {
        let bytes: u64 = intervals.iter().map(|interval| interval.bytes).sum();
        bytes >= LARGE_BYTES_MIN as u64
    }

    /// Returns the prefix of `intervals` that this region contains.
    pub(crate) fn covered<'a>(
        &self,
        segment: &Segment,
        intervals: &'a [IndexInterval],
    ) -> &'a [IndexInterval] {
        let first = intervals.first();
        if self.log_id != segment.log_id || first.is_none_or(|first| first.position < self.start) {
            return &[];
        }
        let end = self.start + self.bytes.len() as u64;
        &intervals[..intervals.partition_point(|interval| interval.end_position() <= end)]
    }

    /// Converts a range within the region to a range of file positions.
    pub(super) fn position_of(&self, part: &Range<usize>) -> Range<u64> {
        self.start + part.start as u64..self.start + part.end as u64
    }

    /// Returns an interval's position within the region, and the region's bytes from there on.
    pub(crate) fn bytes_from(&self, interval: &IndexInterval) -> (usize, &[u8]) {
        let position = ((interval.position - self.start) as usize).min(self.bytes.len());
        (position, &self.bytes[position..])
    }
}

/// Returns how many of the `len` bytes at `start` exist in the file. This keeps a corrupt index
/// entry from causing a huge allocation.
fn available_bytes(file: &dyn File, start: u64, len: u64) -> io::Result<u64> {
    Ok(file.len()?.saturating_sub(start).min(len))
}

/// Requests a range's pages from a remote disk, so that the read starts no read-ahead of the
/// kernel. No reader waits for that, so a consumer of many partitions would queue seconds of it in
/// front of the group commits.
fn limit_read_ahead(files: &FileCache, file: &dyn File, start: u64, len: usize) {
    if files.is_remote() && len > 0 && file.if_cached(start, len).is_none() {
        file.will_read(start, remote_read_end(start, len as u64, files.read_share()) - start);
    }
}

/// Returns where a read from a remote disk ends, if it may have `share` bytes in flight.
fn remote_read_end(start: u64, len: u64, share: u64) -> u64 {
    let allowed = start + share.min(REMOTE_READ_BYTES_MAX);
    (start + len).next_multiple_of(REMOTE_READ_BYTES).max(allowed - allowed % REMOTE_READ_BYTES)
}

/// Reads a large range, with direct I/O if `skips_cache`. The first read of an uncached range does.
/// It comes from a consumer that is catching up: caching it would only evict other pages, and
/// costs more than the disk read. A repeated read means that there are several consumers, so it
/// fills the page cache.
fn read_large(
    files: &FileCache,
    segment: &Segment,
    file: &dyn File,
    start: u64,
    len: usize,
    skips_cache: impl FnOnce() -> bool,
) -> io::Result<(Bytes, bool)> {
    let within = (start % DIRECT_ALIGN as u64) as usize;
    let aligned = (within + len).next_multiple_of(DIRECT_ALIGN);
    let mut buffer = files.buffers().take(aligned);
    let mut read = 0;
    if !segment.unreadable.has_any()
        && skips_cache()
        && let Some(direct) = files.read_direct(segment.log_id, &segment.log)?
    {
        read = match direct.read_at(buffer.bytes_mut(), start - within as u64) {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                files.disable_direct_io();
                0
            }
            // One unreadable block fails the whole direct read. Read the other blocks through the
            // page cache.
            Err(_) => 0,
            Ok(read) => read,
        };
    }
    let is_cached = read == 0;
    // Read any remainder through the page cache, because it may not be block-aligned.
    if read < within + len {
        let rest = &mut buffer.bytes_mut()[read..within + len];
        let position = start - within as u64 + read as u64;
        limit_read_ahead(files, file, position, rest.len());
        read += segment.unreadable.read(file, rest, position)?;
    }
    Ok((buffer.freeze().slice(within.min(read)..read.min(within + len)), is_cached))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use tidelog_journal::env::{FileSystem as _, mem::MemFileSystem};

    #[test]
    fn a_remote_read_extends_as_far_as_its_share_of_the_disk_allows() {
        // In KiB: the start, the length, the share, and the end.
        let cases = [
            (0, 32, 0, 128),
            (100, 32, 128, 256),
            (0, 32, 300, 256),
            (100, 32, 1024, 1024),
            (128, 600, 256, 768),
            (128, 32, 8192, 2176),
        ];
        for (start, len, share, end) in cases {
            assert_eq!(remote_read_end(start << 10, len << 10, share << 10), end << 10, "{share}");
        }
    }

    #[test]
    fn no_memory_is_allocated_for_bytes_beyond_the_end_of_the_file() {
        let fs = MemFileSystem::new();
        let file = fs.open(Path::new("/file"), OpenMode::CreateNew, Caching::Buffered).unwrap();
        file.set_len(100).unwrap();
        let cases = [(0, 100, 100), (40, 3 << 30, 60), (100, 1, 0), (4 << 30, 3 << 30, 0)];
        for (start, len, expected) in cases {
            assert_eq!(
                available_bytes(&*file, start, len).unwrap(),
                expected,
                "{len} from {start}"
            );
        }
    }
}
