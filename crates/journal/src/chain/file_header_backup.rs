//! The file list: a separate file with a second copy of each chain file's header.
//!
//! It preserves the number, epoch and first sequence even of a completely unreadable file. The list
//! has two copies that are written alternately, so the newest complete one survives while the next
//! is written. A directory may have no list; its next startup then writes one.

use std::{
    io::IoSlice,
    path::{Path, PathBuf},
    sync::Arc,
};

use super::{BLOCK_BYTES, FileHeader, block_align, file_header::COUNT_END};
use crate::{
    checksum::crc32c,
    env::{Caching, File, FileSystem, OpenMode, read_exact_at, write_all_at},
    error::{DiskError, Fatal, is_unreadable},
};

pub(super) const NAME: &str = "files";
const MAGIC: [u8; 8] = *b"TIDELIST";
const VERSION: u16 = 1;
/// The size of each of the two copies of the list.
const COPY_BYTES: u64 = 4 * BLOCK_BYTES;
const HEAD_BYTES: usize = 32;
const ENTRY_BYTES: usize = 48;
/// The number of files that fit in the list. Beyond that, the oldest files have only their own
/// headers.
const FILES_MAX: usize = (COPY_BYTES as usize - HEAD_BYTES - 4) / ENTRY_BYTES;

/// One entry of the file list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ListedFile {
    pub(super) header: FileHeader,
    /// The number in the file's name.
    pub(super) slot: u64,
    /// The file's length.
    pub(super) bytes: u64,
}

/// One version of the list: all files of the chain when it was written, oldest first.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct FileList {
    /// Increases with each list that is written.
    version: u64,
    pub(super) files: Vec<ListedFile>,
    /// How many copies were intact when it was read. `None` if there was no list file.
    pub(super) intact_copies: Option<u8>,
}

/// The open file that stores the file list, for the chain's writer.
#[derive(Debug)]
pub(super) struct ListFile {
    path: PathBuf,
    file: Arc<dyn File>,
    /// The version of the newest complete list.
    version: u64,
    copy: u64,
}

impl FileList {
    /// Returns the newest readable list and which copy holds it, or an empty list if none is
    /// readable.
    pub(super) fn read(
        fs: &dyn FileSystem,
        dir: &Path,
        owner: [u8; 4],
    ) -> Result<(FileList, u64), DiskError> {
        let path = dir.join(NAME);
        let file = match fs.open(&path, OpenMode::Read, Caching::Buffered) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return Ok((FileList::default(), 0));
            }
            opened => opened.map_err(|error| DiskError::of("cannot open", &path, error))?,
        };
        let mut newest = (FileList::default(), 0);
        let mut intact = 0;
        for copy in 0..2 {
            let mut bytes = vec![0; COPY_BYTES as usize];
            match read_exact_at(&*file, &mut bytes, copy * COPY_BYTES) {
                Err(error) if is_unreadable(&error) => continue,
                read => read.map_err(|error| DiskError::of("cannot read", &path, error))?,
            }
            let Some(list) = FileList::decode(&bytes, owner) else { continue };
            intact += 1;
            if list.version > newest.0.version {
                newest = (list, copy);
            }
        }
        newest.0.intact_copies = Some(intact);
        Ok(newest)
    }

    /// Syncs the existing list file, drops its cached pages, and reads it like [`FileList::read`].
    pub(super) fn reload(
        fs: &dyn FileSystem,
        dir: &Path,
        owner: [u8; 4],
    ) -> Result<(FileList, u64), DiskError> {
        let path = dir.join(NAME);
        let opened = fs.open(&path, OpenMode::Write, Caching::Buffered);
        let file = opened.map_err(|error| DiskError::of("cannot open", &path, error))?;
        file.sync().map_err(|error| Fatal::new("cannot sync", &path, error))?;
        file.drop_cache()
            .map_err(|error| Fatal::new("cannot evict the cached pages of", &path, error))?;
        drop(file);
        FileList::read(fs, dir, owner)
    }

    fn encode(&self, owner: [u8; 4]) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(BLOCK_BYTES as usize);
        bytes.extend_from_slice(&MAGIC);
        bytes.extend_from_slice(&VERSION.to_le_bytes());
        bytes.extend_from_slice(&[0; 2]);
        bytes.extend_from_slice(&owner);
        bytes.extend_from_slice(&self.version.to_le_bytes());
        bytes.extend_from_slice(&(self.files.len() as u64).to_le_bytes());
        assert!(
            bytes.len() == HEAD_BYTES,
            "the header of the log file list has {} bytes, expected {HEAD_BYTES}",
            bytes.len()
        );
        for ListedFile { header, slot, bytes: length } in &self.files {
            let FileHeader { number, epoch, first_sequence, predecessor } = *header;
            for field in [number, epoch, first_sequence, predecessor, *slot, *length] {
                bytes.extend_from_slice(&field.to_le_bytes());
            }
        }
        let sum = crc32c(&[&bytes]);
        bytes.extend_from_slice(&sum.to_le_bytes());
        bytes.resize(block_align(bytes.len() as u64) as usize, 0);
        bytes
    }

    fn decode(bytes: &[u8], owner: [u8; 4]) -> Option<FileList> {
        let is_ours = bytes.starts_with(&MAGIC)
            && bytes[8..10] == VERSION.to_le_bytes()
            && bytes[12..16] == owner;
        let count = usize::try_from(field(bytes, 24)).ok()?;
        if !is_ours || count > FILES_MAX {
            return None;
        }
        let end = HEAD_BYTES + count * ENTRY_BYTES;
        if bytes[end..end + 4] != crc32c(&[&bytes[..end]]).to_le_bytes() {
            return None;
        }
        let entry = |entry: &[u8]| ListedFile {
            header: FileHeader {
                number: field(entry, 0),
                epoch: field(entry, 8),
                first_sequence: field(entry, 16),
                predecessor: field(entry, 24),
            },
            slot: field(entry, 32),
            bytes: field(entry, 40),
        };
        let files: Vec<ListedFile> =
            bytes[HEAD_BYTES..end].chunks_exact(ENTRY_BYTES).map(entry).collect();
        let is_possible = |file: &ListedFile| file.header.is_valid() && file.slot < COUNT_END;
        let version = field(bytes, 16);
        files.iter().all(is_possible).then_some(FileList { version, files, intact_copies: None })
    }
}

impl ListFile {
    /// Opens or creates the list file, given the list that was read from it. A new file is durable
    /// only after its directory is synced.
    pub(super) fn open(
        fs: &dyn FileSystem,
        dir: &Path,
        owner: [u8; 4],
        (newest, copy): &(FileList, u64),
    ) -> Result<ListFile, DiskError> {
        let path = dir.join(NAME);
        let failed = |error| DiskError::of("cannot write", &path, error);
        let file = fs.open(&path, OpenMode::CreateOrOpen, Caching::Buffered).map_err(failed)?;
        // Preallocate both copies, so that a full disk cannot fail a later write of the list.
        if file.len().map_err(failed)? < 2 * COPY_BYTES {
            // With an empty list in the first copy, both are intact after the first write.
            let mut copies = FileList::default().encode(owner);
            copies.resize(2 * COPY_BYTES as usize, 0);
            write_all_at(&*file, &mut [IoSlice::new(&copies)], 0).map_err(failed)?;
            file.sync().map_err(|error| Fatal::new("cannot sync", &path, error))?;
        }
        Ok(ListFile { path, file, version: newest.version, copy: *copy })
    }

    /// Durably writes the next version of the list. If the disk is full, the previous version stays
    /// valid, and the retry goes to the same copy.
    pub(super) fn write(
        &mut self,
        owner: [u8; 4],
        files: impl Iterator<Item = ListedFile>,
    ) -> Result<(), DiskError> {
        let mut files: Vec<ListedFile> = files.collect();
        files.drain(..files.len().saturating_sub(FILES_MAX));
        assert!(
            files.is_sorted_by(|before, after| before.header.number < after.header.number),
            "the {} log files to list are not sorted by file number",
            files.len()
        );
        let list = FileList { version: self.version + 1, files, intact_copies: None };
        let (bytes, copy) = (list.encode(owner), 1 - self.copy);
        assert!(
            bytes.len() as u64 <= COPY_BYTES,
            "the log file list has {} bytes; the limit is {COPY_BYTES}",
            bytes.len()
        );
        write_all_at(&*self.file, &mut [IoSlice::new(&bytes)], copy * COPY_BYTES)
            .map_err(|error| DiskError::of("cannot write", &self.path, error))?;
        self.file.sync().map_err(|error| Fatal::new("cannot sync", &self.path, error))?;
        (self.version, self.copy) = (list.version, copy);
        Ok(())
    }
}

fn field(bytes: &[u8], at: usize) -> u64 {
    let mut field = [0; 8];
    field.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(field)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::{
        fault_injection::{Call, Fault, FaultFileSystem},
        mem::MemFileSystem,
    };

    const OWNER: [u8; 4] = *b"TEST";

    fn file(number: u64) -> ListedFile {
        let header =
            FileHeader { number, epoch: 7 * number, first_sequence: number, predecessor: 0 };
        ListedFile { header, slot: number + 3, bytes: 1 << 20 }
    }

    fn numbers(list: &FileList) -> Vec<u64> {
        list.files.iter().map(|file| file.header.number).collect()
    }

    #[test]
    fn a_flipped_bit_falls_back_to_the_previous_list() {
        let (fs, dir) = (MemFileSystem::new(), Path::new("log"));
        fs.create_dir_all(dir).unwrap();
        let mut lists = ListFile::open(&fs, dir, OWNER, &Default::default()).unwrap();
        for newest in 1..=3 {
            lists.write(OWNER, (1..=newest).map(file)).unwrap();
        }
        let (newest, place) = FileList::read(&fs, dir, OWNER).unwrap();
        assert_eq!(newest.files, [file(1), file(2), file(3)]);
        let length = HEAD_BYTES + 3 * ENTRY_BYTES + 4;
        for at in 0..length as u64 {
            let damaged = fs.fork();
            damaged.flip(dir.join(NAME), place * COPY_BYTES + at, 3).unwrap();
            let (found, _) = FileList::read(&damaged, dir, OWNER).unwrap();
            assert_eq!(numbers(&found), [1, 2], "byte {at}");
        }
    }

    #[test]
    fn of_too_many_files_the_newest_are_listed() {
        let (fs, dir) = (MemFileSystem::new(), Path::new("log"));
        fs.create_dir_all(dir).unwrap();
        let mut lists = ListFile::open(&fs, dir, OWNER, &Default::default()).unwrap();
        lists.write(OWNER, (1..=FILES_MAX as u64 + 2).map(file)).unwrap();
        let (found, _) = FileList::read(&fs, dir, OWNER).unwrap();
        assert_eq!(numbers(&found), (3..=FILES_MAX as u64 + 2).collect::<Vec<_>>());
    }

    #[test]
    fn a_full_disk_leaves_the_previous_list() {
        let (mem, dir) = (MemFileSystem::new(), Path::new("log"));
        mem.create_dir_all(dir).unwrap();
        let faults = FaultFileSystem::new(Arc::new(mem));
        let mut lists = ListFile::open(&faults, dir, OWNER, &Default::default()).unwrap();
        lists.write(OWNER, (1..=1).map(file)).unwrap();
        faults.inject(Fault::enospc(Call::Write).times(2));
        for _ in 0..2 {
            let refused = lists.write(OWNER, (1..=2).map(file));
            assert!(matches!(refused, Err(DiskError::DiskFull { .. })), "{refused:?}");
            assert_eq!(numbers(&FileList::read(&faults, dir, OWNER).unwrap().0), [1]);
        }
        lists.write(OWNER, (1..=2).map(file)).unwrap();
        assert_eq!(numbers(&FileList::read(&faults, dir, OWNER).unwrap().0), [1, 2]);
    }
}
