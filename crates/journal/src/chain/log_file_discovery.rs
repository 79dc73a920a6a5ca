//! Discovers which files make up a log, from their own headers and from the file list.

use std::{
    collections::BTreeMap,
    io::{self, IoSlice},
    path::{Path, PathBuf},
    sync::{Arc, atomic::AtomicBool},
};

use super::{
    BLOCK_BYTES, ChainFile, FileHeader, FreeFile, HeaderError,
    file_header_backup::{self, FileList, ListedFile},
    file_pool::file_name,
};
use crate::{
    env::{Caching, File, FileSystem, OpenMode, read_exact_at},
    error::{DiskError, Fatal, is_unreadable},
};

/// The files of a log's directory.
#[derive(Debug)]
pub struct FoundFiles {
    /// The files that make up the log, oldest first.
    pub chain: Vec<Arc<ChainFile>>,
    /// The remaining files, which are free for reuse.
    pub(super) free: Vec<FreeFile>,
    /// Temporary files that an earlier process did not finish creating.
    pub(super) unfinished: Vec<PathBuf>,
    /// The files whose header is missing, torn or damaged, in the chain or not, with their stamps.
    pub(super) bad_headers: BTreeMap<PathBuf, Option<FileHeader>>,
    /// The newest file list, and which of the two copies holds it.
    pub(super) list: (FileList, u64),
    pub(super) next_slot: u64,
    pub(super) highest_number: u64,
}

impl FoundFiles {
    /// Reads all file headers without modifying anything. The chain goes back to the file that
    /// contains `oldest_needed`; earlier files count as free, whatever they hold. If a process is
    /// writing to the log, the result is a point-in-time view.
    ///
    /// # Errors
    /// [`DiskError::Corrupt`] if a file belongs to another log, or an I/O error.
    pub fn inspect(
        fs: &dyn FileSystem,
        dir: &Path,
        owner: [u8; 4],
        oldest_needed: u64,
    ) -> Result<FoundFiles, DiskError> {
        let list = FileList::read(fs, dir, owner)?;
        FoundFiles::build_chain(
            Slots::read(fs, dir, owner, OpenMode::Read)?,
            list,
            oldest_needed,
            dir,
        )
    }

    /// Like [`FoundFiles::inspect`], for a log that will be written again. First ensures that what
    /// is read is really on disk.
    pub(super) fn recover(
        fs: &dyn FileSystem,
        dir: &Path,
        owner: [u8; 4],
        oldest_needed: u64,
    ) -> Result<FoundFiles, DiskError> {
        let mut list = FileList::read(fs, dir, owner)?;
        let mut slots = Slots::read(fs, dir, owner, OpenMode::Write)?;
        // A file gets its own header only after the list is synced. Without that header, a power
        // loss could bring back the previous list, whose files this process takes for free.
        if list.0.files.last().is_some_and(|newest| !slots.has_own_header(newest)) {
            list = FileList::reload(fs, dir, owner)?;
        }
        slots.reload_newest(&list.0, owner)?;
        let found = FoundFiles::build_chain(slots, list, oldest_needed, dir)?;
        found.check_free_files()?;
        Ok(found)
    }

    /// Checks that no file only seems free, because both places that would add it to the chain are
    /// damaged. A power loss tears only one of them, and the next recovery repairs that one.
    ///
    /// # Errors
    /// [`DiskError::Corrupt`] with such a file, or an I/O error.
    pub fn check_free_files(&self) -> Result<(), DiskError> {
        for file in &self.free {
            let Some(&stamp) = self.bad_headers.get(&file.path) else { continue };
            let may_be_newest = match self.list.0.intact_copies {
                Some(2) => false,
                Some(_) => stamp.is_none() || may_have_records(file)?,
                // The first release has no list, and writes no blank stamp.
                None => stamp == Some(FileHeader::BLANK) && may_have_records(file)?,
            };
            if may_be_newest {
                let what = "the file's header and its copy in `files` are both damaged, and the \
                            file may hold the newest records";
                return Err(DiskError::Corrupt { path: file.path.clone(), what });
            }
        }
        Ok(())
    }

    /// Returns the paths and lengths of the free files.
    pub fn free_files(&self) -> impl Iterator<Item = (&Path, u64)> {
        self.free.iter().map(|file| (&*file.path, file.bytes))
    }

    /// Builds the chain by following predecessors back from the newest file.
    fn build_chain(
        slots: Slots,
        list: (FileList, u64),
        oldest_needed: u64,
        dir: &Path,
    ) -> Result<FoundFiles, DiskError> {
        let Slots { mut files, unfinished, next_slot } = slots;
        let bad_headers = files.values().filter(|file| file.has_bad_header);
        let bad_headers = bad_headers.map(|file| (file.path.clone(), file.header)).collect();
        let mut known = BTreeMap::new();
        for (slot, file) in &files {
            let Some(header) = file.header.filter(|header| *header != FileHeader::BLANK) else {
                continue;
            };
            let found = ListedFile { header, slot: *slot, bytes: file.bytes };
            if known.insert(header.number, found).is_some() {
                let what = "two WAL files have the same number";
                return Err(DiskError::Corrupt { path: dir.to_owned(), what });
            }
        }
        for listed in &list.0.files {
            let own = files.get(&listed.slot).and_then(|file| file.header);
            // Skip an outdated list entry whose file has been reused since.
            if own.is_none_or(|own| own.number <= listed.header.number) {
                // Conversely, a listed file may still have the header of an earlier use, which is
                // ignored.
                if let Some(own) = own {
                    known.remove(&own.number);
                }
                known.insert(listed.header.number, *listed);
            }
        }
        // Don't reuse the name of a listed file that is missing: the new file would be deleted
        // along with the missing one.
        let listed_slots = list.0.files.iter().map(|listed| listed.slot + 1);
        let next_slot = listed_slots.fold(next_slot, u64::max);
        let highest_number = known.keys().next_back().copied().unwrap_or_default();
        let mut chain = Vec::new();
        let mut next = Some(highest_number);
        while let Some(found) = next.and_then(|number| known.remove(&number)) {
            let is_enough = found.header.first_sequence <= oldest_needed;
            assert!(
                found.header.predecessor < found.header.number,
                "log file {} names file {} as its predecessor, which is not older",
                found.header.number,
                found.header.predecessor
            );
            next = (!is_enough).then_some(found.header.predecessor);
            chain.push(Arc::new(chain_file(dir, &found, files.remove(&found.slot))));
        }
        chain.reverse();
        assert!(
            chain.is_sorted_by(|before, after| before.header.number < after.header.number),
            "the {} recovered log files are not sorted by file number",
            chain.len()
        );
        let free = files.into_values().map(SlotFile::into_free_file).collect();
        Ok(FoundFiles { chain, free, unfinished, bad_headers, list, next_slot, highest_number })
    }
}

/// Returns `false` if the file has only zeros after its header block.
fn may_have_records(free: &FreeFile) -> Result<bool, DiskError> {
    let mut block = [0; BLOCK_BYTES as usize];
    for position in (BLOCK_BYTES..free.bytes).step_by(block.len()) {
        match read_exact_at(&*free.file, &mut block, position) {
            Err(error) if is_unreadable(&error) => return Ok(true),
            read => read.map_err(|error| DiskError::of("cannot read", &free.path, error))?,
        }
        if block != [0; BLOCK_BYTES as usize] {
            return Ok(true);
        }
    }
    Ok(false)
}

fn chain_file(dir: &Path, found: &ListedFile, file: Option<SlotFile>) -> ChainFile {
    let ListedFile { header, slot, bytes } = *found;
    match file {
        Some(file) => ChainFile {
            header,
            // If the file was shortened, keep its listed length, so that the missing part reads as
            // damage.
            bytes: bytes.max(file.bytes),
            is_own_header_lost: file.header.is_none(),
            is_header_missing: file.header != Some(header),
            path: file.path,
            file: file.file,
            has_lost_blocks: AtomicBool::new(false),
        },
        None => ChainFile {
            header,
            path: dir.join(file_name(slot)),
            bytes,
            file: Arc::new(MissingFile),
            is_own_header_lost: true,
            is_header_missing: true,
            has_lost_blocks: AtomicBool::new(true),
        },
    }
}

/// All chain files in a directory, keyed by the slot number in their names.
struct Slots {
    files: BTreeMap<u64, SlotFile>,
    unfinished: Vec<PathBuf>,
    next_slot: u64,
}

struct SlotFile {
    /// The file's header, if it is readable.
    header: Option<FileHeader>,
    /// Whether the first sector has no valid header. `header` then comes from the stamp.
    has_bad_header: bool,
    path: PathBuf,
    bytes: u64,
    file: Arc<dyn File>,
}

impl Slots {
    fn read(
        fs: &dyn FileSystem,
        dir: &Path,
        owner: [u8; 4],
        open: OpenMode,
    ) -> Result<Slots, DiskError> {
        let names = match fs.list(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            listed => listed.map_err(|error| DiskError::of("cannot list", dir, error))?,
        };
        let (mut files, mut unfinished) = (BTreeMap::new(), Vec::new());
        for path in names {
            match FileName::of(&path) {
                FileName::File(slot) => {
                    let failed = |error| DiskError::of("cannot open", &path, error);
                    let file = fs.open(&path, open, Caching::Buffered).map_err(failed)?;
                    // Round down, because a file that was truncated externally may end in a partial
                    // block.
                    let bytes = file.len().map_err(failed)? / BLOCK_BYTES * BLOCK_BYTES;
                    let mut found =
                        SlotFile { header: None, has_bad_header: false, path, bytes, file };
                    found.read_header(owner)?;
                    files.insert(slot, found);
                }
                FileName::Unfinished => unfinished.push(path),
                FileName::Other => {}
            }
        }
        let next_slot = files.keys().next_back().map_or(0, |slot| slot + 1);
        Ok(Slots { files, unfinished, next_slot })
    }

    fn has_own_header(&self, listed: &ListedFile) -> bool {
        self.files.get(&listed.slot).is_some_and(|file| file.header == Some(listed.header))
    }

    /// Syncs the newest file, drops its cached pages and rereads its header. It is the only file
    /// whose cached data may not be on disk. Even if its header was lost, the previous file is
    /// safe, because it was synced first.
    fn reload_newest(&mut self, list: &FileList, owner: [u8; 4]) -> Result<(), DiskError> {
        let listed = list.files.last().map(|file| (file.header.number, file.slot));
        let own = self.files.iter().filter_map(|(slot, file)| Some((file.header?.number, *slot)));
        let Some((_, slot)) = own.chain(listed).max() else { return Ok(()) };
        let Some(newest) = self.files.get_mut(&slot) else { return Ok(()) };
        let path = &newest.path;
        newest.file.sync().map_err(|error| Fatal::new("cannot sync", path, error))?;
        let dropped = newest.file.drop_cache();
        dropped.map_err(|error| Fatal::new("cannot evict the cached pages of", path, error))?;
        newest.read_header(owner)
    }
}

impl SlotFile {
    fn read_header(&mut self, owner: [u8; 4]) -> Result<(), DiskError> {
        let mut block = [0; BLOCK_BYTES as usize];
        match read_exact_at(&*self.file, &mut block, 0) {
            Err(error) if is_unreadable(&error) => {
                self.header = None;
                self.has_bad_header = true;
                return Ok(());
            }
            read => read.map_err(|error| DiskError::of("cannot read", &self.path, error))?,
        }
        let own = block.first_chunk().expect("a block is longer than a header");
        self.has_bad_header = !matches!(FileHeader::decode(own, owner), Ok(Some(_)));
        let corrupt = |what| DiskError::Corrupt { path: self.path.clone(), what };
        self.header = match FileHeader::decode_block(&block, owner) {
            Ok(header) => header,
            Err(HeaderError::Damaged | HeaderError::Impossible) => {
                return Err(corrupt("the file's header is damaged"));
            }
            Err(HeaderError::Version) => {
                return Err(DiskError::LaterFormat { path: self.path.clone() });
            }
            Err(HeaderError::Owner) => return Err(corrupt("the file belongs to another log")),
        };
        Ok(())
    }

    fn into_free_file(self) -> FreeFile {
        let SlotFile { header, path, bytes, file, .. } = self;
        FreeFile { path, bytes, file, is_stamped: header.is_some(), is_blank: false }
    }
}

enum FileName {
    File(u64),
    Unfinished,
    Other,
}

impl FileName {
    fn of(path: &Path) -> FileName {
        let number = path.file_stem().and_then(|stem| stem.to_str()?.parse().ok());
        match (number, path.extension().and_then(|extension| extension.to_str())) {
            (Some(number), Some("wal")) => FileName::File(number),
            (Some(_), Some("tmp")) => FileName::Unfinished,
            _ => FileName::Other,
        }
    }
}

/// Returns whether a path names a file of a chain, finished or not, or the list of those files.
#[must_use]
pub fn is_chain_file(path: &Path) -> bool {
    !matches!(FileName::of(path), FileName::Other) || path.ends_with(file_header_backup::NAME)
}

/// Returns the slot number in a chain file's name.
pub(super) fn slot_of(path: &Path) -> u64 {
    match FileName::of(path) {
        FileName::File(slot) => slot,
        FileName::Unfinished | FileName::Other => {
            unreachable!("a file in the sequence of log files is not among the files found on disk")
        }
    }
}

/// A stand-in for a listed file that is missing from the directory. Every operation fails.
#[derive(Debug)]
struct MissingFile;

impl MissingFile {
    fn gone<T>() -> io::Result<T> {
        Err(io::ErrorKind::UnexpectedEof.into())
    }
}

impl File for MissingFile {
    fn read_at(&self, _: &mut [u8], _: u64) -> io::Result<usize> {
        MissingFile::gone()
    }
    fn write_at(&self, _: &[IoSlice<'_>], _: u64) -> io::Result<usize> {
        MissingFile::gone()
    }
    fn sync(&self) -> io::Result<()> {
        MissingFile::gone()
    }
    fn set_len(&self, _: u64) -> io::Result<()> {
        MissingFile::gone()
    }
    fn len(&self) -> io::Result<u64> {
        MissingFile::gone()
    }
    fn drop_cache(&self) -> io::Result<()> {
        MissingFile::gone()
    }
}
