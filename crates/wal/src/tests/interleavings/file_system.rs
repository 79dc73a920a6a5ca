//! The file system in memory, with a chance for another thread to run before each read or change.

use std::{
    io::{self, IoSlice},
    path::{Path, PathBuf},
    sync::Arc,
};

use tidelog_journal::env::{Caching, File, FileSystem, OpenMode, mem::MemFileSystem};

use super::scheduler::switch;

/// `free_bytes` must not switch: the pool of WAL files calls it under a lock that the scheduler
/// doesn't know.
#[derive(Debug)]
pub(super) struct SwitchingFileSystem(pub(super) MemFileSystem);

#[derive(Debug)]
struct SwitchingFile(Arc<dyn File>);

impl FileSystem for SwitchingFileSystem {
    fn open(&self, path: &Path, open: OpenMode, caching: Caching) -> io::Result<Arc<dyn File>> {
        switch();
        Ok(Arc::new(SwitchingFile(self.0.open(path, open, caching)?)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        switch();
        self.0.rename(from, to)
    }

    fn link(&self, file: &Path, name: &Path) -> io::Result<()> {
        switch();
        self.0.link(file, name)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        switch();
        self.0.remove_file(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        switch();
        self.0.remove_dir(path)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        switch();
        self.0.create_dir_all(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        switch();
        self.0.sync_dir(path)
    }

    fn sync_all(&self, path: &Path) -> io::Result<()> {
        switch();
        self.0.sync_all(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        switch();
        self.0.list(path)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        switch();
        self.0.exists(path)
    }

    fn is_same_file(&self, name: &Path, other: &Path) -> io::Result<bool> {
        self.0.is_same_file(name, other)
    }

    fn can_sync_all(&self, path: &Path) -> bool {
        self.0.can_sync_all(path)
    }

    fn sync_covers(&self, synced: &Path, written: &Path) -> bool {
        self.0.sync_covers(synced, written)
    }

    fn modified_ms(&self, path: &Path) -> io::Result<i64> {
        self.0.modified_ms(path)
    }

    fn set_modified_ms(&self, path: &Path, modified_ms: i64) -> io::Result<()> {
        self.0.set_modified_ms(path, modified_ms)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        self.0.lock(path)
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        self.0.free_bytes(path)
    }

    fn run_jobs(&self, count: usize, in_flight_max: usize, job: &(dyn Fn(usize) + Sync)) {
        self.0.run_jobs(count, in_flight_max, job);
    }

    fn random(&self) -> io::Result<u64> {
        self.0.random()
    }
}

impl File for SwitchingFile {
    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        switch();
        self.0.read_at(buffer, position)
    }

    fn write_at(&self, buffers: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
        switch();
        self.0.write_at(buffers, position)
    }

    fn sync(&self) -> io::Result<()> {
        switch();
        self.0.sync()
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        switch();
        self.0.set_len(bytes)
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        switch();
        self.0.allocate(bytes)
    }

    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn has_other_links(&self) -> bool {
        self.0.has_other_links()
    }

    fn is_only_opener(&self) -> bool {
        self.0.is_only_opener()
    }

    fn drop_cache(&self) -> io::Result<()> {
        self.0.drop_cache()
    }
}
