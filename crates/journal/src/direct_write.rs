//! Gathers bytes where the disk can take them from, and writes them past the page cache.

use std::io::{self, IoSlice};

use smallvec::SmallVec;

use crate::{
    disk_buffers::DiskBuffer,
    env::{DIRECT_ALIGN, File, write_all_at},
};

/// Bytes on their way to a file that was opened for direct I/O.
pub struct DirectWrite<'a> {
    file: &'a dyn File,
    buffer: &'a mut DiskBuffer,
    /// Bytes of one write, at most.
    at_once: usize,
    filled: usize,
    position: u64,
    /// Whole sectors that are written from where they are, each with its place in the buffer.
    in_place: Vec<(usize, &'a [u8])>,
}

impl<'a> DirectWrite<'a> {
    /// Begins at `position`, which is the start of a sector; writes `at_once` bytes at a time.
    pub fn new(
        file: &'a dyn File,
        buffer: &'a mut DiskBuffer,
        at_once: usize,
        position: u64,
    ) -> DirectWrite<'a> {
        assert!(position.is_multiple_of(DIRECT_ALIGN as u64), "it begins with a whole sector");
        assert!(at_once.is_multiple_of(DIRECT_ALIGN), "it goes on with one");
        assert!(at_once <= buffer.as_ref().len(), "the buffer holds what is written at once");
        DirectWrite { file, buffer, at_once, filled: 0, position, in_place: Vec::new() }
    }

    /// Puts bytes behind the others; writes whenever the buffer is full.
    pub fn add(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let room = &mut self.buffer.bytes_mut()[self.filled..self.at_once];
            let some = bytes.len().min(room.len());
            room[..some].copy_from_slice(&bytes[..some]);
            self.filled += some;
            bytes = &bytes[some..];
            if self.filled == self.at_once {
                self.write(self.filled)?;
                self.filled = 0;
            }
        }
        Ok(())
    }

    /// Puts bytes behind the others, and copies no whole sector that is aligned in memory already.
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

    /// Writes the whole sectors; returns what is left and where it belongs.
    pub fn finish(mut self) -> io::Result<(u64, Vec<u8>)> {
        let whole = self.filled - self.filled % DIRECT_ALIGN;
        self.write(whole)?;
        Ok((self.position, self.buffer.as_ref()[whole..self.filled].to_vec()))
    }

    /// A short write of a direct file ends at a sector border, or the next call refuses.
    fn write(&mut self, bytes: usize) -> io::Result<()> {
        assert!(bytes.is_multiple_of(DIRECT_ALIGN), "only whole sectors go past the page cache");
        let whole = &self.buffer.as_ref()[..bytes];
        let mut slices: SmallVec<[IoSlice<'_>; 1]> = SmallVec::new();
        let mut taken = 0;
        for (place, sectors) in self.in_place.drain(..) {
            slices.extend([IoSlice::new(&whole[taken..place]), IoSlice::new(sectors)]);
            taken = place;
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
    use crate::env::{Caching, FileSystem, Open, mem::MemFileSystem};

    /// The file refuses whatever is not aligned.
    #[test]
    fn sectors_that_lie_aligned_are_written_from_where_they_are() {
        const SECTOR: usize = DIRECT_ALIGN;
        let mut source = DiskBuffer::alone(16 * SECTOR);
        (0..).zip(source.bytes_mut()).for_each(|(at, byte): (usize, _)| *byte = (at % 251) as u8);
        let source = source.as_ref();
        // Where the parts lie in memory, and how many of their sectors are not copied.
        for (parts, in_place) in [
            (vec![0..SECTOR, SECTOR..3 * SECTOR], 3),
            (vec![0..100, 100..3 * SECTOR + 7, 3 * SECTOR + 7..6 * SECTOR], 4),
            (vec![0..100, 101..3 * SECTOR + 1], 0),
            (vec![1..2 * SECTOR - 9, SECTOR - 10..4 * SECTOR + 5, 0..SECTOR - 5], 3),
        ] {
            let fs = MemFileSystem::new();
            let file = fs.open(Path::new("file"), Open::CreateNew, Caching::Direct).unwrap();
            let mut buffer = DiskBuffer::alone(2 * SECTOR);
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
