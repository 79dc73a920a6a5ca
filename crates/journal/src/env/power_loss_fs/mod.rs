//! A file system over real files that keeps unsynced writes in process memory, so that `kill -9`
//! acts like a power loss.
//!
//! For test builds. Contents and lengths reach the disk with [`File::sync`]. Creations, renames and
//! removals reach it with [`FileSystem::sync_dir`], in order. Directories themselves are created
//! and removed immediately. Use only one instance per process.

mod fsync_hang_injection;
mod inode;

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsString,
    io::{self, IoSlice},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard},
};

use tidelog_base::lock;

use self::{fsync_hang_injection::SyncGate, inode::Inode};
use super::{Caching, File, FileSystem, OpenMode, os_file_system::StdFileSystem};

type SharedInode = Arc<Mutex<Inode>>;

/// A file system that holds back unsynced writes in memory. Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct HeldFileSystem {
    state: Arc<Mutex<HeldWrites>>,
    hang: SyncGate,
}

#[derive(Debug, Default)]
struct HeldWrites {
    /// The real files that are open or have unsynced changes, by their on-disk path.
    known: BTreeMap<PathBuf, SharedInode>,
    /// The directories with unsynced entries.
    dirs: BTreeMap<PathBuf, PendingDir>,
}

/// The changes to a directory's entries since its last sync.
#[derive(Debug, Default)]
struct PendingDir {
    changes: Vec<Change>,
    /// The entries that differ from the real directory. `None` marks a removed one.
    names: BTreeMap<OsString, Option<SharedInode>>,
}

#[derive(Debug)]
enum Change {
    Create(PathBuf, SharedInode),
    Rename(PathBuf, PathBuf),
    Link(PathBuf, PathBuf),
    Remove(PathBuf),
}

impl HeldFileSystem {
    /// Creates a file system with no held writes.
    #[must_use]
    pub fn new() -> HeldFileSystem {
        HeldFileSystem::default()
    }

    /// Like [`HeldFileSystem::new`], but syncs block while `file`, which must exist, is locked.
    #[must_use]
    pub fn hanging_while_locked(file: PathBuf) -> HeldFileSystem {
        HeldFileSystem { hang: SyncGate::while_locked(file), ..HeldFileSystem::default() }
    }

    fn state(&self) -> MutexGuard<'_, HeldWrites> {
        lock(&self.state)
    }
}

impl FileSystem for HeldFileSystem {
    fn open(&self, path: &Path, open: OpenMode, _caching: Caching) -> io::Result<Arc<dyn File>> {
        let mut state = self.state();
        let inode = match (state.find(path)?, open) {
            (Some(_), OpenMode::CreateNew) => return Err(io::ErrorKind::AlreadyExists.into()),
            (Some(inode), _) => inode,
            (None, OpenMode::Read | OpenMode::Write) => return Err(io::ErrorKind::NotFound.into()),
            (None, OpenMode::CreateNew | OpenMode::CreateOrOpen) => state.create(path)?,
        };
        Ok(Arc::new(HeldFile { system: self.clone(), inode }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state();
        let inode = state.find(from)?.ok_or(io::ErrorKind::NotFound)?;
        if from.parent() != to.parent() {
            return Err(io::ErrorKind::CrossesDevices.into());
        }
        let (from_name, to_name) = (name_of(from)?, name_of(to)?);
        let pending = state.pending(from);
        pending.changes.push(Change::Rename(from.to_owned(), to.to_owned()));
        pending.names.insert(from_name, None);
        pending.names.insert(to_name, Some(inode));
        Ok(())
    }

    fn link(&self, file: &Path, name: &Path) -> io::Result<()> {
        let mut state = self.state();
        let inode = state.find(file)?.ok_or(io::ErrorKind::NotFound)?;
        if state.find(name)?.is_some() {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let new_name = name_of(name)?;
        let pending = state.pending(name);
        pending.changes.push(Change::Link(file.to_owned(), name.to_owned()));
        pending.names.insert(new_name, Some(inode));
        Ok(())
    }

    fn is_same_file(&self, name: &Path, other: &Path) -> io::Result<bool> {
        let mut state = self.state();
        let [name, other] = [state.find(name)?, state.find(other)?];
        let (name, other) = name.zip(other).ok_or(io::ErrorKind::NotFound)?;
        Ok(Arc::ptr_eq(&name, &other))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.find(path)?.ok_or(io::ErrorKind::NotFound)?;
        let name = name_of(path)?;
        let pending = state.pending(path);
        pending.changes.push(Change::Remove(path.to_owned()));
        pending.names.insert(name, None);
        Ok(())
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.state().sync_dir(path)?;
        StdFileSystem.remove_dir(path)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        StdFileSystem.create_dir_all(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        let state = self.state();
        let mut names: BTreeSet<PathBuf> = StdFileSystem.list(path)?.into_iter().collect();
        for (name, inode) in state.dirs.get(path).iter().flat_map(|pending| &pending.names) {
            match inode {
                Some(_) => names.insert(path.join(name)),
                None => names.remove(&path.join(name)),
            };
        }
        Ok(names.into_iter().collect())
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.hang.wait()?;
        self.state().sync_dir(path)?;
        StdFileSystem.sync_dir(path)
    }

    fn can_sync_all(&self, path: &Path) -> bool {
        StdFileSystem.can_sync_all(path)
    }

    fn sync_all(&self, path: &Path) -> io::Result<()> {
        self.hang.wait()?;
        self.state().sync_all()?;
        StdFileSystem.sync_all(path)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        match self.state().held(path) {
            Some(inode) => Ok(inode.is_some()),
            None => StdFileSystem.exists(path),
        }
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        StdFileSystem.lock(path)
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        StdFileSystem.free_bytes(path)
    }

    fn used_bytes(&self, path: &Path) -> io::Result<u64> {
        StdFileSystem.used_bytes(path)
    }

    fn total_bytes(&self, path: &Path) -> io::Result<u64> {
        StdFileSystem.total_bytes(path)
    }

    fn is_out_of_inodes(&self, path: &Path) -> bool {
        StdFileSystem.is_out_of_inodes(path)
    }
}

impl HeldWrites {
    /// Returns the unsynced state of a path: `None` if unchanged, `Some(None)` if removed, or else
    /// its file.
    fn held(&self, path: &Path) -> Option<Option<SharedInode>> {
        self.dirs.get(path.parent()?)?.names.get(path.file_name()?).cloned()
    }

    /// Returns the number of hard links to a file, including unsynced ones.
    fn names_of(&self, inode: &SharedInode) -> usize {
        let known = self.known.iter().filter(|(path, _)| self.held(path).is_none());
        let held = self.dirs.values().flat_map(|pending| pending.names.values().flatten());
        known.map(|(_, inode)| inode).chain(held).filter(|it| Arc::ptr_eq(it, inode)).count()
    }

    fn find(&mut self, path: &Path) -> io::Result<Option<SharedInode>> {
        if let Some(inode) = self.held(path) {
            return Ok(inode);
        }
        if let Some(inode) = self.known.get(path) {
            return Ok(Some(Arc::clone(inode)));
        }
        match Inode::open(path) {
            Ok(inode) => {
                let other_name = self
                    .known
                    .keys()
                    .find(|known| StdFileSystem.is_same_file(known, path).unwrap_or(false));
                let inode = match other_name {
                    Some(known) => Arc::clone(&self.known[known]),
                    None => Arc::new(Mutex::new(inode)),
                };
                self.known.insert(path.to_owned(), Arc::clone(&inode));
                Ok(Some(inode))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn create(&mut self, path: &Path) -> io::Result<SharedInode> {
        if !StdFileSystem.exists(path.parent().unwrap_or(Path::new("")))? {
            return Err(io::ErrorKind::NotFound.into());
        }
        let name = name_of(path)?;
        let inode = Arc::new(Mutex::new(Inode::nameless()));
        let pending = self.pending(path);
        pending.changes.push(Change::Create(path.to_owned(), Arc::clone(&inode)));
        pending.names.insert(name, Some(Arc::clone(&inode)));
        Ok(inode)
    }

    fn pending(&mut self, path: &Path) -> &mut PendingDir {
        self.dirs.entry(path.parent().unwrap_or(Path::new("")).to_owned()).or_default()
    }

    /// Applies a directory's held changes to the real file system.
    fn sync_dir(&mut self, dir: &Path) -> io::Result<()> {
        for change in self.dirs.remove(dir).unwrap_or_default().changes {
            match change {
                Change::Create(path, inode) => {
                    lock(&inode).materialize(&path)?;
                    self.known.insert(path, inode);
                }
                Change::Rename(from, to) => {
                    StdFileSystem.rename(&from, &to)?;
                    self.known.remove(&to);
                    if let Some(inode) = self.known.remove(&from) {
                        self.known.insert(to, inode);
                    }
                }
                // The link's source is already on disk, because callers link only durable files.
                Change::Link(file, name) => {
                    StdFileSystem.link(&file, &name)?;
                    if let Some(inode) = self.known.get(&file).cloned() {
                        self.known.insert(name, inode);
                    }
                }
                Change::Remove(path) => {
                    StdFileSystem.remove_file(&path)?;
                    self.known.remove(&path);
                }
            }
        }
        Ok(())
    }

    fn sync_all(&mut self) -> io::Result<()> {
        let pending = self.dirs.values().flat_map(|pending| pending.names.values().flatten());
        for inode in self.known.values().chain(pending) {
            lock(inode).sync()?;
        }
        let dirs: Vec<PathBuf> = self.dirs.keys().cloned().collect();
        dirs.iter().try_for_each(|dir| self.sync_dir(dir))
    }

    /// Drops the state of a file once it is closed and fully synced.
    fn close(&mut self, closing: &SharedInode) {
        // The two references are `known` and the closing handle. A pending directory entry would
        // add more.
        let last = Arc::strong_count(closing) == 2 && lock(closing).is_clean();
        if last {
            self.known.retain(|_, inode| !Arc::ptr_eq(inode, closing));
        }
    }
}

#[derive(Debug)]
struct HeldFile {
    system: HeldFileSystem,
    inode: SharedInode,
}

impl File for HeldFile {
    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        lock(&self.inode).read(position, buffer)
    }

    fn write_at(&self, buffers: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
        lock(&self.inode).write(buffers, position)
    }

    fn sync(&self) -> io::Result<()> {
        self.system.hang.wait()?;
        lock(&self.inode).sync()
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        self.set_len(bytes)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        lock(&self.inode).set_len(bytes);
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(lock(&self.inode).len())
    }

    fn has_other_links(&self) -> bool {
        let names = self.system.state().names_of(&self.inode);
        names > 1 || lock(&self.inode).has_other_links()
    }

    fn is_only_opener(&self) -> bool {
        let _state = self.system.state();
        // The two references are the file system's and this handle's.
        Arc::strong_count(&self.inode) == 2
    }

    fn drop_cache(&self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for HeldFile {
    fn drop(&mut self) {
        self.system.state().close(&self.inode);
    }
}

fn name_of(path: &Path) -> io::Result<OsString> {
    Ok(path.file_name().ok_or(io::ErrorKind::InvalidInput)?.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::write_all_at;

    /// Returns the files that a new process would find if this one were killed.
    fn killed(dir: &Path) -> Vec<(String, Vec<u8>)> {
        let names = StdFileSystem.list(dir).unwrap();
        let found = names.into_iter().map(|path| {
            let name = path.file_name().unwrap().to_str().unwrap().to_owned();
            (name, std::fs::read(path).unwrap())
        });
        found.collect()
    }

    fn open(fs: &HeldFileSystem, path: &Path) -> Arc<dyn File> {
        fs.open(path, OpenMode::CreateOrOpen, Caching::Buffered).unwrap()
    }

    fn write(file: &Arc<dyn File>, position: u64, bytes: &[u8]) {
        write_all_at(&**file, &mut [IoSlice::new(bytes)], position).unwrap();
    }

    fn contents(fs: &HeldFileSystem, path: &Path) -> Vec<u8> {
        let file = fs.open(path, OpenMode::Read, Caching::Buffered).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize + 9];
        let read = file.read_at(&mut bytes, 0).unwrap();
        bytes.truncate(read);
        bytes
    }

    #[test]
    fn only_synced_data_under_a_synced_name_survives_the_process() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, fs) = (dir.path(), HeldFileSystem::new());
        let path = dir.join("a");
        write(&open(&fs, &path), 0, b"synced");
        assert_eq!(killed(dir), []);
        assert_eq!(contents(&fs, &path), b"synced");
        open(&fs, &path).sync().unwrap();
        assert_eq!(killed(dir), []);
        fs.sync_dir(dir).unwrap();
        assert_eq!(killed(dir), [("a".to_owned(), b"synced".to_vec())]);
        write(&open(&fs, &path), 3, b"held back");
        open(&fs, &path).set_len(8).unwrap();
        assert_eq!(contents(&fs, &path), b"synheld ");
        assert_eq!(killed(dir), [("a".to_owned(), b"synced".to_vec())]);
        open(&fs, &path).sync().unwrap();
        assert_eq!(killed(dir), [("a".to_owned(), b"synheld ".to_vec())]);
        assert!(fs.state().known.is_empty(), "a clean closed file is remembered");
    }

    #[test]
    fn a_name_that_was_synced_before_its_contents_names_an_empty_file() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, fs) = (dir.path(), HeldFileSystem::new());
        let file = open(&fs, &dir.join("a"));
        write(&file, 0, b"late");
        fs.sync_dir(dir).unwrap();
        assert_eq!(killed(dir), [("a".to_owned(), vec![])]);
        assert_eq!(contents(&fs, &dir.join("a")), b"late");
        file.sync().unwrap();
        assert_eq!(killed(dir), [("a".to_owned(), b"late".to_vec())]);
    }

    #[test]
    fn a_hard_link_counts_immediately_and_a_rename_does_not() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, fs) = (dir.path(), HeldFileSystem::new());
        let [a, b, c] = ["a", "b", "c"].map(|name| dir.join(name));
        let file = open(&fs, &a);
        file.sync().unwrap();
        fs.sync_dir(dir).unwrap();
        fs.rename(&a, &b).unwrap();
        assert!(!file.has_other_links());
        fs.link(&b, &c).unwrap();
        assert!(file.has_other_links());
        fs.sync_dir(dir).unwrap();
        drop(file);
        assert!(open(&fs, &b).has_other_links());
        fs.remove_file(&c).unwrap();
        fs.sync_dir(dir).unwrap();
        assert!(!open(&fs, &b).has_other_links());
    }

    #[test]
    fn names_change_on_disk_when_their_directory_is_synced_and_in_order() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, fs) = (dir.path(), HeldFileSystem::new());
        for name in ["a", "b"] {
            let file = open(&fs, &dir.join(name));
            write(&file, 0, name.as_bytes());
            file.sync().unwrap();
        }
        fs.sync_dir(dir).unwrap();
        fs.rename(&dir.join("b"), &dir.join("c")).unwrap();
        fs.rename(&dir.join("a"), &dir.join("b")).unwrap();
        fs.remove_file(&dir.join("c")).unwrap();
        write(&open(&fs, &dir.join("a")), 0, b"new, unsynced");
        let names = |names: &[&str]| names.iter().map(|name| dir.join(name)).collect::<Vec<_>>();
        assert_eq!(fs.list(dir).unwrap(), names(&["a", "b"]));
        assert_eq!(contents(&fs, &dir.join("b")), b"a");
        assert!(!fs.exists(&dir.join("c")).unwrap());
        let disk = |name: &str, bytes: &str| (name.to_owned(), bytes.as_bytes().to_vec());
        assert_eq!(killed(dir), [disk("a", "a"), disk("b", "b")]);
        fs.sync_dir(dir).unwrap();
        assert_eq!(killed(dir), [disk("a", ""), disk("b", "a")]);
    }

    #[test]
    fn a_sync_blocks_until_the_lock_is_released() {
        let dir = tempfile::tempdir().unwrap();
        let gate = dir.path().join("gate");
        let held_by_test = std::fs::File::create(&gate).unwrap();
        let fs = HeldFileSystem::hanging_while_locked(gate);
        let file = open(&fs, &dir.path().join("a"));
        held_by_test.lock().unwrap();
        write(&file, 0, b"a");
        let (done, is_done) = std::sync::mpsc::sync_channel(1);
        let syncing = std::thread::spawn(move || done.send(file.sync().is_ok()));
        let early = is_done.recv_timeout(std::time::Duration::from_millis(50));
        assert!(early.is_err(), "the disk hangs");
        held_by_test.unlock().unwrap();
        assert_eq!(is_done.recv(), Ok(true));
        syncing.join().unwrap().unwrap();
    }

    #[test]
    fn truncated_bytes_read_as_zeros_when_the_file_grows_again() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, fs) = (dir.path(), HeldFileSystem::new());
        let file = open(&fs, &dir.join("a"));
        write(&file, 0, &[1; 9000]);
        file.sync().unwrap();
        fs.sync_dir(dir).unwrap();
        file.set_len(10).unwrap();
        file.set_len(6000).unwrap();
        write(&file, 5000, &[2; 4]);
        let mut expected = vec![0; 6000];
        expected[..10].fill(1);
        expected[5000..5004].fill(2);
        assert_eq!(contents(&fs, &dir.join("a")), expected);
        file.sync().unwrap();
        assert_eq!(killed(dir), [("a".to_owned(), expected)]);
    }
}
