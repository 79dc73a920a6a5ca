//! A file system that reads the real files and keeps every change in memory.
//!
//! It lets the WAL's recovery run on a directory that must not change. Invariant: it opens real
//! files only for reading.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{self, ErrorKind, IoSlice},
    ops::Bound,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use tidelog_base::lock;
use tidelog_journal::env::{
    Caching, File, FileSystem, OpenMode, os_file_system::StdFileSystem, read_exact_at,
};

/// The unit in which a write copies a real file's bytes into memory.
const BLOCK_BYTES: u64 = 4096;

/// The overlay. All paths must be absolute. It can't rename a directory.
#[derive(Debug, Default)]
pub struct OverlayFileSystem {
    /// The names that were opened or changed. All others are as on the disk.
    names: Mutex<Names>,
}

type Names = BTreeMap<PathBuf, NameState>;

#[derive(Debug, Clone)]
enum NameState {
    Removed,
    Directory,
    File(Arc<Inode>),
}

#[derive(Debug, Default)]
struct Inode {
    /// The real file, or `None` for one that was created in memory.
    real_path: Option<PathBuf>,
    contents: Mutex<Contents>,
}

#[derive(Debug, Default)]
struct Contents {
    len: u64,
    /// The bytes of the real file that no truncation has removed. Later bytes read as zeros.
    real_len: u64,
    /// The written blocks, by their number.
    blocks: BTreeMap<u64, Vec<u8>>,
}

#[derive(Debug)]
struct OverlayFile {
    inode: Arc<Inode>,
    real: Option<Arc<dyn File>>,
}

impl FileSystem for OverlayFileSystem {
    fn open(&self, path: &Path, open: OpenMode, _: Caching) -> io::Result<Arc<dyn File>> {
        let names = &mut *lock(&self.names);
        let inode = match (find_file(names, path), open) {
            (Ok(_), OpenMode::CreateNew) => return Err(ErrorKind::AlreadyExists.into()),
            (Err(error), OpenMode::CreateNew | OpenMode::CreateOrOpen)
                if error.kind() == ErrorKind::NotFound =>
            {
                Arc::default()
            }
            (found, _) => found?,
        };
        names.insert(path.to_owned(), NameState::File(Arc::clone(&inode)));
        let open_real = |path| StdFileSystem.open(path, OpenMode::Read, Caching::Buffered);
        let real = inode.real_path.as_deref().map(open_real).transpose()?;
        Ok(Arc::new(OverlayFile { inode, real }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let names = &mut *lock(&self.names);
        let inode = find_file(names, from)?;
        names.insert(from.to_owned(), NameState::Removed);
        names.insert(to.to_owned(), NameState::File(inode));
        Ok(())
    }

    fn is_same_file(&self, name: &Path, other: &Path) -> io::Result<bool> {
        let names = lock(&self.names);
        let real_path = |path: &Path| match names.get(path) {
            Some(NameState::Removed) => Err(io::Error::from(ErrorKind::NotFound)),
            Some(NameState::File(inode)) => Ok(inode.real_path.clone()),
            Some(NameState::Directory) | None => Ok(Some(path.to_owned())),
        };
        match (real_path(name)?, real_path(other)?) {
            (Some(name), Some(other)) => StdFileSystem.is_same_file(&name, &other),
            _ => Ok(name == other),
        }
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let names = &mut *lock(&self.names);
        find_file(names, path)?;
        names.insert(path.to_owned(), NameState::Removed);
        Ok(())
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        if !self.list(path)?.is_empty() {
            return Err(ErrorKind::DirectoryNotEmpty.into());
        }
        lock(&self.names).insert(path.to_owned(), NameState::Removed);
        Ok(())
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        for dir in path.ancestors() {
            if self.exists(dir)? {
                break;
            }
            lock(&self.names).insert(dir.to_owned(), NameState::Directory);
        }
        Ok(())
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        let names = lock(&self.names);
        let mut listed = match names.get(path) {
            None => BTreeSet::from_iter(StdFileSystem.list(path)?),
            Some(NameState::Directory) => BTreeSet::new(),
            Some(NameState::Removed) => return Err(ErrorKind::NotFound.into()),
            Some(NameState::File(_)) => return Err(ErrorKind::NotADirectory.into()),
        };
        let later = names.range::<Path, _>((Bound::Excluded(path), Bound::Unbounded));
        let below = later.take_while(|(name, _)| name.starts_with(path));
        for (name, state) in below.filter(|(name, _)| name.parent() == Some(path)) {
            match state {
                NameState::Removed => listed.remove(name),
                NameState::Directory | NameState::File(_) => listed.insert(name.clone()),
            };
        }
        Ok(listed.into_iter().collect())
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        match lock(&self.names).get(path) {
            Some(state) => Ok(!matches!(state, NameState::Removed)),
            None => path.try_exists(),
        }
    }

    /// Takes a shared lock, which excludes a node but no other reader.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        if matches!(lock(&self.names).get(path), Some(NameState::Directory)) {
            return Ok(Box::new(()));
        }
        let directory = fs::File::open(path)?;
        directory.try_lock_shared()?;
        Ok(Box::new(directory))
    }

    /// The real disk may be full, which must not stop the recovery.
    fn free_bytes(&self, _: &Path) -> io::Result<u64> {
        Ok(u64::MAX / 2)
    }
}

fn find_file(names: &Names, path: &Path) -> io::Result<Arc<Inode>> {
    match names.get(path) {
        Some(NameState::File(inode)) => Ok(Arc::clone(inode)),
        Some(NameState::Removed) => Err(ErrorKind::NotFound.into()),
        Some(NameState::Directory) => Err(ErrorKind::IsADirectory.into()),
        None => {
            let metadata = fs::metadata(path)?;
            if metadata.is_dir() {
                return Err(ErrorKind::IsADirectory.into());
            }
            let len = metadata.len();
            let contents = Mutex::new(Contents { len, real_len: len, blocks: BTreeMap::new() });
            Ok(Arc::new(Inode { real_path: Some(path.to_owned()), contents }))
        }
    }
}

impl File for OverlayFile {
    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        let contents = lock(&self.inode.contents);
        let mut done = 0;
        let end = contents.len.min(position.saturating_add(buffer.len() as u64));
        while position + (done as u64) < end {
            let start = position + done as u64;
            let number = start / BLOCK_BYTES;
            let next_written = contents.blocks.range(number..).next();
            let part_end = match next_written {
                Some((written, _)) => end.min((number + 1).max(*written) * BLOCK_BYTES),
                None => end,
            };
            let part = &mut buffer[done..(part_end - position) as usize];
            match contents.blocks.get(&number) {
                Some(block) => {
                    let within = (start % BLOCK_BYTES) as usize;
                    part.copy_from_slice(&block[within..within + part.len()]);
                }
                None => self.read_real(contents.real_len, part, start)?,
            }
            done += part.len();
        }
        Ok(done)
    }

    fn write_at(&self, buffers: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
        let contents = &mut *lock(&self.inode.contents);
        let mut next = position;
        for buffer in buffers {
            let mut rest: &[u8] = buffer;
            while !rest.is_empty() {
                let number = next / BLOCK_BYTES;
                let within = (next % BLOCK_BYTES) as usize;
                let (part, later) = rest.split_at(rest.len().min(BLOCK_BYTES as usize - within));
                let mut block = contents.blocks.remove(&number).unwrap_or_default();
                if block.is_empty() {
                    block.resize(BLOCK_BYTES as usize, 0);
                    // A whole block may replace one that the disk can't read.
                    if part.len() < block.len() {
                        self.read_real(contents.real_len, &mut block, number * BLOCK_BYTES)?;
                    }
                }
                block[within..within + part.len()].copy_from_slice(part);
                contents.blocks.insert(number, block);
                next += part.len() as u64;
                contents.len = contents.len.max(next);
                rest = later;
            }
        }
        Ok((next - position) as usize)
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        let contents = &mut *lock(&self.inode.contents);
        contents.len = bytes;
        contents.real_len = contents.real_len.min(bytes);
        contents.blocks.retain(|number, _| number * BLOCK_BYTES < bytes);
        if let Some(block) = contents.blocks.get_mut(&(bytes / BLOCK_BYTES)) {
            block[(bytes % BLOCK_BYTES) as usize..].fill(0);
        }
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(lock(&self.inode.contents).len)
    }

    fn has_other_links(&self) -> bool {
        self.real.as_ref().is_some_and(|real| real.has_other_links())
    }

    fn drop_cache(&self) -> io::Result<()> {
        Ok(())
    }
}

impl OverlayFile {
    /// Fills `buffer` from the real file, and with zeros from `real_len` on.
    fn read_real(&self, real_len: u64, buffer: &mut [u8], position: u64) -> io::Result<()> {
        let real_bytes = real_len.saturating_sub(position).min(buffer.len() as u64);
        let (real_part, zeros) = buffer.split_at_mut(real_bytes as usize);
        zeros.fill(0);
        match &self.real {
            Some(real) => read_exact_at(&**real, real_part, position),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngCore as _, SeedableRng as _, rngs::StdRng};

    use super::*;

    fn contents(file: &dyn File) -> Vec<u8> {
        let mut bytes = vec![7; file.len().unwrap() as usize];
        read_exact_at(file, &mut bytes, 0).unwrap();
        bytes
    }

    #[test]
    fn writes_and_truncations_read_back_as_from_a_real_file_that_stays_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let original: Vec<u8> = (0..30_000).map(|position| (position % 251) as u8).collect();
        fs::write(&path, &original).unwrap();
        for seed in 0..50 {
            let mut random = StdRng::seed_from_u64(seed);
            let mut below = |limit: u64| (random.next_u64() % limit) as usize;
            let overlay = OverlayFileSystem::default();
            let open = |mode| overlay.open(&path, mode, Caching::Buffered).unwrap();
            let (reader, writer) = (open(OpenMode::Read), open(OpenMode::Write));
            let mut expected = original.clone();
            for step in 1..8 {
                let position = below(40_000);
                if below(3) == 0 {
                    writer.set_len(position as u64).unwrap();
                    expected.resize(position, 0);
                } else {
                    let bytes = vec![step; 1 + below(9000)];
                    writer.write_at(&[IoSlice::new(&bytes)], position as u64).unwrap();
                    expected.resize(expected.len().max(position + bytes.len()), 0);
                    expected[position..position + bytes.len()].copy_from_slice(&bytes);
                }
                assert!(contents(&*reader) == expected, "seed {seed}, step {step}");
            }
        }
        assert_eq!(fs::read(&path).unwrap(), original);
    }

    #[test]
    fn names_change_only_in_memory() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        fs::create_dir(path("old")).unwrap();
        fs::write(path("old/moved"), "moved").unwrap();
        fs::write(path("old/removed"), "").unwrap();
        let overlay = OverlayFileSystem::default();
        overlay.create_dir_all(&path("new/inner")).unwrap();
        overlay.rename(&path("old/moved"), &path("new/moved")).unwrap();
        let refused = overlay.remove_dir(&path("old")).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::DirectoryNotEmpty);
        overlay.remove_file(&path("old/removed")).unwrap();
        overlay.remove_dir(&path("old")).unwrap();

        assert_eq!(overlay.list(dir.path()).unwrap(), [path("new")]);
        assert_eq!(overlay.list(&path("new")).unwrap(), [path("new/inner"), path("new/moved")]);
        let moved = overlay.open(&path("new/moved"), OpenMode::Read, Caching::Direct).unwrap();
        assert_eq!(contents(&*moved), b"moved");
        assert_eq!(StdFileSystem.list(dir.path()).unwrap(), [path("old")]);
        assert_eq!(StdFileSystem.list(&path("old")).unwrap().len(), 2);
    }
}
