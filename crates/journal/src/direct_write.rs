//! Collects bytes in an aligned buffer and writes them with direct I/O, bypassing the page cache.

use std::io::{self, IoSlice};

use smallvec::SmallVec;

use crate::{
    buffer_pool::DiskBuffer,
    env::{DIRECT_ALIGN, File, write_all_at},
};

/// A sequential write in progress to a file that was opened for direct I/O.
pub struct DirectWrite<'a> {
    file: &'a dyn File,
    buffer: &'a mut DiskBuffer,
    /// The maximum number of buffered bytes per write call.
    write_bytes_max: usize,
    filled: usize,
    position: u64,
    /// Whole sectors that are written without copying, each with the buffer position at which it is
    /// inserted.
    in_place: Vec<(usize, &'a [u8])>,
}

impl<'a> DirectWrite<'a> {
    /// Starts a write at `position`, which must be sector-aligned. Writes `write_bytes_max` bytes
    /// at a time.
    pub fn new(
        file: &'a dyn File,
        buffer: &'a mut DiskBuffer,
        write_bytes_max: usize,
        position: u64,
    ) -> DirectWrite<'a> {
        assert!(
            position.is_multiple_of(DIRECT_ALIGN as u64),
            "direct I/O position {position} is not a multiple of {DIRECT_ALIGN}"
        );
        assert!(
            write_bytes_max.is_multiple_of(DIRECT_ALIGN),
            "the direct I/O size limit {write_bytes_max} is not a multiple of {DIRECT_ALIGN}"
        );
        assert!(
            write_bytes_max <= buffer.as_ref().len(),
            "the direct I/O size limit {write_bytes_max} exceeds the buffer's {} bytes",
            buffer.as_ref().len()
        );
        DirectWrite { file, buffer, write_bytes_max, filled: 0, position, in_place: Vec::new() }
    }

    /// Appends bytes to the buffer, and writes the buffer whenever it is full.
    pub fn add(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let free = &mut self.buffer.bytes_mut()[self.filled..self.write_bytes_max];
            let len = bytes.len().min(free.len());
            free[..len].copy_from_slice(&bytes[..len]);
            self.filled += len;
            bytes = &bytes[len..];
            if self.filled == self.write_bytes_max {
                self.write(self.filled)?;
                self.filled = 0;
            }
        }
        Ok(())
    }

    /// Appends bytes, without copying whole sectors that are already aligned in memory.
    pub fn add_in_place(&mut self, bytes: &'a [u8]) -> io::Result<()> {
        let missing = self.filled.next_multiple_of(DIRECT_ALIGN) - self.filled;
        let (front, rest) = bytes.split_at(missing.min(bytes.len()));
        let (sectors, end) = rest.split_at(rest.len() - rest.len() % DIRECT_ALIGN);
        if sectors.is_empty() || !sectors.as_ptr().addr().is_multiple_of(DIRECT_ALIGN) {
            return self.add(bytes);
        }
        self.add(front)?;
        self.in_place.push((self.filled, sectors));
        self.add(end)
    }

    /// Writes all whole sectors, and returns the file position and the bytes of the remainder.
    pub fn finish(mut self) -> io::Result<(u64, Vec<u8>)> {
        let whole = self.filled - self.filled % DIRECT_ALIGN;
        self.write(whole)?;
        Ok((self.position, self.buffer.as_ref()[whole..self.filled].to_vec()))
    }

    /// Writes the first `bytes` of the buffer. A short direct write must end on a sector boundary,
    /// or the next call fails.
    fn write(&mut self, bytes: usize) -> io::Result<()> {
        assert!(
            bytes.is_multiple_of(DIRECT_ALIGN),
            "direct I/O length {bytes} is not a multiple of {DIRECT_ALIGN}"
        );
        let whole = &self.buffer.as_ref()[..bytes];
        let mut slices: SmallVec<[IoSlice<'_>; 1]> = SmallVec::new();
        let mut taken = 0;
        for (position, sectors) in self.in_place.drain(..) {
            slices.extend([IoSlice::new(&whole[taken..position]), IoSlice::new(sectors)]);
            taken = position;
        }
        slices.push(IoSlice::new(&whole[taken..]));
        slices.retain(|slice| !slice.is_empty());
        let written: usize = slices.iter().map(|slice| slice.len()).sum();
        write_all_at(self.file, &mut slices, self.position)?;
        self.position += written as u64;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::env::{Caching, FileSystem, OpenMode, mem::MemFileSystem};

    /// The file rejects unaligned writes, so this also checks alignment.
    #[test]
    fn aligned_sectors_are_written_without_copying() {
        const SECTOR: usize = DIRECT_ALIGN;
        let mut source = DiskBuffer::unpooled(16 * SECTOR);
        (0..).zip(source.bytes_mut()).for_each(|(at, byte): (usize, _)| *byte = (at % 251) as u8);
        let source = source.as_ref();
        // Each case has the memory ranges of the parts, and the number of sectors that are not
        // copied.
        for (parts, in_place) in [
            (vec![0..SECTOR, SECTOR..3 * SECTOR], 3),
            (vec![0..100, 100..3 * SECTOR + 7, 3 * SECTOR + 7..6 * SECTOR], 4),
            (vec![0..100, 101..3 * SECTOR + 1], 0),
            (vec![1..2 * SECTOR - 9, SECTOR - 10..4 * SECTOR + 5, 0..SECTOR - 5], 3),
        ] {
            let fs = MemFileSystem::new();
            let file = fs.open(Path::new("file"), OpenMode::CreateNew, Caching::Direct).unwrap();
            let mut buffer = DiskBuffer::unpooled(2 * SECTOR);
            let mut write = DirectWrite::new(&*file, &mut buffer, 2 * SECTOR, 0);
            let (mut expected, mut not_copied) = (Vec::new(), Vec::new());
            for part in parts.iter().map(|part| &source[part.clone()]) {
                write.add_in_place(part).unwrap();
                not_copied.extend(write.in_place.last().map(|(_, sectors)| sectors.as_ptr_range()));
                expected.extend_from_slice(part);
            }
            assert_eq!(write.finish().unwrap(), (expected.len() as u64, Vec::new()), "{parts:?}");
            assert!(fs.contents("file").unwrap() == expected, "{parts:?}");
            not_copied.dedup();
            let bytes: usize = not_copied.iter().map(|at| at.end.addr() - at.start.addr()).sum();
            assert_eq!(bytes, in_place * SECTOR, "{parts:?}");
        }
    }
}
