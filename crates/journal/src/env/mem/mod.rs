//! An in-memory file system that can simulate a power failure at any call.
//!
//! After a crash, unsynced writes may be on disk wholly, partly or not at all, and so may unsynced
//! directory entries. A seed decides, so failures are reproducible. There is no clock, and no call
//! blocks.

mod directory;
mod file_system_state;
mod inode;
pub(in crate::env) mod pages;
mod rng;

#[cfg(test)]
mod tests;

use std::{
    io::{self, IoSlice},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard},
};

use tidelog_base::lock;

use self::{
    directory::NodeId,
    file_system_state::{FileOrDir, Machine, ROOT},
    inode::Inode,
    rng::Rng,
};
use super::{Caching, DIRECT_ALIGN, File, FileSystem, OpenMode};

/// A simulated disk with its page cache. Clones share the same state; [`MemFileSystem::fork`] makes
/// an independent copy.
#[derive(Debug, Clone)]
pub struct MemFileSystem {
    state: Arc<Mutex<Machine>>,
}

impl Default for MemFileSystem {
    fn default() -> MemFileSystem {
        MemFileSystem::new()
    }
}

/// Fault injection and inspection for tests.
impl MemFileSystem {
    /// Creates an empty file system with no faults scheduled.
    #[must_use]
    pub fn new() -> MemFileSystem {
        MemFileSystem { state: Arc::new(Mutex::new(Machine::new())) }
    }

    /// Returns an independent copy of the current state. Open handles stay with the original.
    #[must_use]
    pub fn fork(&self) -> MemFileSystem {
        let mut state = self.state().clone();
        state.process += 1;
        state.open_files.clear();
        state.locks.clear();
        MemFileSystem { state: Arc::new(Mutex::new(state)) }
    }

    /// Simulates a power failure and reboot. `seed` decides which unsynced data survives. Locks are
    /// released, open handles become invalid, and scheduled faults are cleared.
    pub fn crash(&self, seed: u64) {
        self.state().lose_power(seed);
    }

    /// Simulates the death of the process only. Like [`MemFileSystem::crash`], but no written data
    /// is lost.
    pub fn kill(&self) {
        self.state().end_process();
    }

    /// Evicts some clean pages, so that reads see the disk again where a failed sync left different
    /// data in the cache.
    pub fn evict(&self, seed: u64) {
        self.state().evict(seed);
    }

    /// Returns the number of mutating calls so far, including the one that failed.
    #[must_use]
    pub fn calls(&self) -> u64 {
        self.state().calls
    }

    /// Schedules a power failure instead of mutating call number `call`, counted from 1. That call
    /// and all later ones fail until [`MemFileSystem::crash`] or [`MemFileSystem::kill`].
    pub fn crash_at(&self, call: u64) {
        self.state().crash_at = Some(call);
    }

    /// Returns whether the scheduled power failure has happened.
    #[must_use]
    pub fn is_off(&self) -> bool {
        self.state().is_off
    }

    /// File syncs so far, failed ones included.
    #[must_use]
    pub fn syncs(&self) -> u64 {
        self.state().syncs
    }

    /// Makes sync number `sync` fail, counting file and whole-disk syncs from 1. As on Linux, only
    /// some sectors reach the disk but all pages are marked clean, so a retry would succeed without
    /// writing them.
    pub fn fail_sync_at(&self, sync: u64, seed: u64) {
        self.state().failing_sync = Some((sync, seed));
    }

    /// Sets the total capacity of all files, in bytes. Writes beyond it fail with ENOSPC.
    pub fn set_capacity(&self, bytes: u64) {
        self.state().capacity_bytes = bytes;
    }

    /// Sets the maximum number of open files. Opens beyond it fail with EMFILE.
    pub fn set_open_files_max(&self, files: usize) {
        self.state().open_files_max = files;
    }

    /// Files open now.
    #[must_use]
    pub fn open_files(&self) -> usize {
        self.state().open_files.len()
    }

    /// Paths of all files, sorted, relative to the root.
    #[must_use]
    pub fn files(&self) -> Vec<PathBuf> {
        self.state().files()
    }

    /// A file's bytes as a read sees them.
    ///
    /// # Errors
    /// If there is no such file.
    pub fn contents(&self, path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
        let state = self.state();
        let inode = state.file(state.find(path.as_ref())?)?;
        let mut bytes = vec![0; inode.len() as usize];
        inode.read(0, &mut bytes);
        Ok(bytes)
    }

    /// A file's bytes as they would be if everything unsynced were lost.
    ///
    /// # Errors
    /// If there is no such file.
    pub fn disk_contents(&self, path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
        let state = self.state();
        let disk = state.file(state.find(path.as_ref())?)?.on_disk();
        let mut bytes = vec![0; disk.len() as usize];
        disk.read(0, &mut bytes);
        Ok(bytes)
    }

    /// Flips one bit, in the cache and on the disk.
    ///
    /// # Errors
    /// If there is no such file.
    pub fn flip(&self, path: impl AsRef<Path>, position: u64, bit: u8) -> io::Result<()> {
        let mut state = self.state();
        let node = state.find(path.as_ref())?;
        state.file_mut(node)?.flip(position, bit);
        Ok(())
    }

    /// Makes the page at `position` unreadable. Reads and partial writes of it fail with EIO until
    /// the whole page is overwritten.
    ///
    /// # Errors
    /// If there is no such file.
    pub fn lose_page(&self, path: impl AsRef<Path>, position: u64) -> io::Result<()> {
        let mut state = self.state();
        let node = state.find(path.as_ref())?;
        state.file_mut(node)?.lose(position / pages::PAGE as u64);
        Ok(())
    }

    /// Sets whether [`FileSystem::sync_all`] is supported. It is by default.
    pub fn set_can_sync_all(&self, can_sync_all: bool) {
        self.state().can_sync_all = can_sync_all;
    }

    /// Creates a top-level directory that is a second volume. It shares the first one's capacity,
    /// but not its syncs.
    pub fn mount(&self, dir: impl AsRef<Path>) {
        let mut state = self.state();
        let node = state.create_dir_all(dir.as_ref()).and_then(|()| state.find(dir.as_ref()));
        state.second_volume.insert(node.expect("a mount point must be a directory"));
        state.dir_mut(ROOT).expect("the root must be a directory").sync();
    }

    fn state(&self) -> MutexGuard<'_, Machine> {
        lock(&self.state)
    }
}

impl FileSystem for MemFileSystem {
    fn open(&self, path: &Path, open: OpenMode, caching: Caching) -> io::Result<Arc<dyn File>> {
        let mut state = self.state();
        state.alive()?;
        if state.open_files.len() >= state.open_files_max {
            return Err(io::Error::from_raw_os_error(libc::EMFILE));
        }
        let node = open_node(&mut state, path, open)?;
        state.file(node)?;
        state.open_files.push(node);
        let process = state.process;
        drop(state);
        Ok(Arc::new(MemFile { machine: self.clone(), node, process, open, caching }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.tick()?;
        state.rename(from, to)
    }

    fn link(&self, file: &Path, name: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.tick()?;
        state.link(file, name)
    }

    fn is_same_file(&self, name: &Path, other: &Path) -> io::Result<bool> {
        let state = self.state();
        state.alive()?;
        Ok(state.find(name)? == state.find(other)?)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.tick()?;
        state.remove(path, false)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.tick()?;
        state.remove(path, true)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.alive()?;
        state.create_dir_all(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        let state = self.state();
        state.alive()?;
        let names = state.dir(state.find(path)?)?;
        Ok(names.all().map(|(name, _)| path.join(name)).collect())
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.tick()?;
        let node = state.find(path)?;
        state.dir_mut(node)?.sync();
        Ok(())
    }

    fn can_sync_all(&self, _path: &Path) -> bool {
        self.state().can_sync_all
    }

    fn sync_all(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.tick()?;
        let node = state.find(path)?;
        if !state.can_sync_all {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let failing = state.next_sync_fails();
        state.sync_all(node, failing)
    }

    fn sync_covers(&self, synced: &Path, written: &Path) -> bool {
        let state = self.state();
        let nodes = state.find(synced).ok().zip(state.find(written).ok());
        nodes.is_none_or(|(synced, written)| state.is_same_volume(synced, written))
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        let state = self.state();
        state.alive()?;
        match state.find(path) {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        let mut state = self.state();
        state.alive()?;
        let node = state.find(path)?;
        if !state.locks.insert(node) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let process = state.process;
        drop(state);
        Ok(Box::new(Lock { machine: self.clone(), node, process }))
    }

    fn modified_ms(&self, path: &Path) -> io::Result<i64> {
        let state = self.state();
        state.alive()?;
        let modified_ms = state.file(state.find(path)?)?.modified_ms;
        modified_ms.ok_or_else(|| io::ErrorKind::Unsupported.into())
    }

    fn set_modified_ms(&self, path: &Path, modified_ms: i64) -> io::Result<()> {
        let mut state = self.state();
        state.alive()?;
        let node = state.find(path)?;
        state.file_mut(node)?.modified_ms = Some(modified_ms);
        Ok(())
    }

    fn free_bytes(&self, _path: &Path) -> io::Result<u64> {
        let state = self.state();
        state.alive()?;
        Ok(state.free_bytes())
    }

    fn run_jobs(&self, count: usize, _in_flight_max: usize, job: &(dyn Fn(usize) + Sync)) {
        let mut rng = Rng::new(self.calls());
        let mut waiting: Vec<usize> = (0..count).collect();
        while !waiting.is_empty() {
            job(waiting.swap_remove(rng.below(waiting.len() as u64) as usize));
        }
    }

    fn random(&self) -> io::Result<u64> {
        let mut state = self.state();
        state.randoms += 1;
        Ok(Rng::new(state.randoms).next())
    }
}

fn open_node(state: &mut Machine, path: &Path, open: OpenMode) -> io::Result<NodeId> {
    let (parent, name) = state.parent_and_name(path)?;
    match (state.dir(parent)?.get(&name), open) {
        (Some(_), OpenMode::CreateNew) => Err(io::ErrorKind::AlreadyExists.into()),
        (Some(node), _) => Ok(node),
        (None, OpenMode::Read | OpenMode::Write) => Err(io::ErrorKind::NotFound.into()),
        (None, OpenMode::CreateNew | OpenMode::CreateOrOpen) => {
            state.tick()?;
            state.create(parent, name, FileOrDir::File(Inode::default()))
        }
    }
}

/// An open file handle, which becomes invalid when the simulated process ends.
#[derive(Debug)]
struct MemFile {
    machine: MemFileSystem,
    node: NodeId,
    process: u64,
    open: OpenMode,
    caching: Caching,
}

impl MemFile {
    fn state(&self) -> io::Result<MutexGuard<'_, Machine>> {
        let state = self.machine.state();
        state.alive()?;
        if state.process == self.process {
            Ok(state)
        } else {
            Err(io::Error::other("the process that opened the file has ended"))
        }
    }

    fn writable(&self) -> io::Result<MutexGuard<'_, Machine>> {
        if self.open == OpenMode::Read {
            return Err(io::Error::from_raw_os_error(libc::EBADF));
        }
        let mut state = self.state()?;
        state.tick()?;
        Ok(state)
    }

    fn check_aligned(&self, buffer: &[u8], position: u64) -> io::Result<()> {
        let aligned = (buffer.as_ptr() as usize).is_multiple_of(DIRECT_ALIGN)
            && buffer.len().is_multiple_of(DIRECT_ALIGN)
            && position.is_multiple_of(DIRECT_ALIGN as u64);
        if self.caching == Caching::Buffered || aligned {
            Ok(())
        } else {
            Err(io::Error::from_raw_os_error(libc::EINVAL))
        }
    }
}

impl File for MemFile {
    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        self.check_aligned(buffer, position)?;
        let state = self.state()?;
        let inode = state.file(self.node)?;
        let available = inode.len().saturating_sub(position).min(buffer.len() as u64) as usize;
        let readable = inode.readable(position, available)?;
        Ok(match self.caching {
            Caching::Buffered => inode.read(position, &mut buffer[..readable]),
            Caching::Direct if readable < available => {
                return Err(io::Error::from_raw_os_error(libc::EIO));
            }
            Caching::Direct => inode.read_direct(position, buffer),
        })
    }

    fn write_at(&self, buffers: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
        let mut state = self.writable()?;
        let bytes: u64 = buffers.iter().map(|buffer| buffer.len() as u64).sum();
        let growth = (position + bytes).saturating_sub(state.file(self.node)?.len());
        if growth > 0 && growth > state.free_bytes() {
            return Err(io::Error::from_raw_os_error(libc::ENOSPC));
        }
        let inode = state.file_mut(self.node)?;
        inode.check_write(position, bytes as usize)?;
        let mut at = position;
        for buffer in buffers {
            self.check_aligned(buffer, at)?;
            inode.write(at, buffer);
            at += buffer.len() as u64;
        }
        if self.caching == Caching::Direct {
            state.record_direct_write(self.node, position, bytes);
        }
        Ok(bytes as usize)
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.state()?;
        state.tick()?;
        let failing = state.next_sync_fails();
        let inode = state.file_mut(self.node)?;
        match failing {
            Some(seed) => inode.fail_sync(&mut Rng::new(seed)),
            None => {
                inode.sync();
                state.flush_disk_cache(self.node);
                Ok(())
            }
        }
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        self.set_len(bytes)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        let mut state = self.writable()?;
        let growth = bytes.saturating_sub(state.file(self.node)?.len());
        if growth > 0 && growth > state.free_bytes() {
            return Err(io::Error::from_raw_os_error(libc::ENOSPC));
        }
        let inode = state.file_mut(self.node)?;
        inode.check_len(bytes)?;
        inode.set_len(bytes);
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        let state = self.state()?;
        Ok(state.file(self.node)?.len())
    }

    fn has_other_links(&self) -> bool {
        self.state().is_ok_and(|state| state.links(self.node) > 1)
    }

    fn is_only_opener(&self) -> bool {
        let openers = |state: MutexGuard<'_, Machine>| {
            state.open_files.iter().filter(|node| **node == self.node).count()
        };
        self.state().is_ok_and(|state| openers(state) == 1)
    }

    fn drop_cache(&self) -> io::Result<()> {
        let mut state = self.state()?;
        state.file_mut(self.node)?.evict(|| true);
        Ok(())
    }
}

impl Drop for MemFile {
    fn drop(&mut self) {
        let mut state = self.machine.state();
        if state.process == self.process {
            let handle = state.open_files.iter().position(|node| *node == self.node);
            state
                .open_files
                .swap_remove(handle.expect("an open file must be in the list of open files"));
        }
    }
}

/// A directory lock, held until it is dropped or the simulated process ends.
struct Lock {
    machine: MemFileSystem,
    node: NodeId,
    process: u64,
}

impl Drop for Lock {
    fn drop(&mut self) {
        let mut state = self.machine.state();
        if state.process == self.process {
            state.locks.remove(&self.node);
        }
    }
}
