//! A file system wrapper that injects faults: full disk, I/O errors, descriptor exhaustion and
//! short writes. It can also skip a call and report success, to simulate code that omits the call.

use std::{
    collections::BTreeMap,
    io::{self, IoSlice},
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use tidelog_base::lock;

use super::{Caching, File, FileSystem, OpenMode};

/// A kind of file system call to which a fault can apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[allow(missing_docs, reason = "the calls of `FileSystem` and `File`, and no more")]
pub enum Call {
    /// An open that may not create.
    Open,
    /// An open that may create.
    Create,
    Rename,
    Link,
    RemoveFile,
    RemoveDir,
    CreateDir,
    List,
    SyncDir,
    SyncAll,
    Lock,
    Read,
    Write,
    Sync,
    SetLen,
    DropCache,
}

/// The effect of a fault on a matching call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FaultEffect {
    /// The call fails with this errno and has no effect.
    Error(i32),
    /// A read or write transfers at most this many bytes. Other calls are unaffected.
    Short(usize),
    /// The call is skipped and reports success. Only for calls without a return value.
    Skipped,
    /// The call runs and reports success even if it failed. Only for calls without a return value.
    ErrorIgnored,
}

/// Which calls fail, and how.
#[derive(Debug, Clone)]
pub struct Fault {
    call: Call,
    path_part: Option<String>,
    skip: u64,
    interval: u64,
    times: u64,
    effect: FaultEffect,
}

impl Fault {
    /// Creates a fault that affects every call of this kind from now on.
    #[must_use]
    pub fn every(call: Call, effect: FaultEffect) -> Fault {
        Fault { call, path_part: None, skip: 0, interval: 0, times: u64::MAX, effect }
    }

    /// Creates a fault that fails calls with ENOSPC (disk full).
    #[must_use]
    pub fn enospc(call: Call) -> Fault {
        Fault::every(call, FaultEffect::Error(libc::ENOSPC))
    }

    /// Creates a fault that fails calls with EIO (device error).
    #[must_use]
    pub fn eio(call: Call) -> Fault {
        Fault::every(call, FaultEffect::Error(libc::EIO))
    }

    /// Creates a fault that fails calls with EMFILE (too many open files).
    #[must_use]
    pub fn emfile(call: Call) -> Fault {
        Fault::every(call, FaultEffect::Error(libc::EMFILE))
    }

    /// Creates a fault that silently skips calls of this kind.
    #[must_use]
    pub fn skipped(call: Call) -> Fault {
        Fault::every(call, FaultEffect::Skipped)
    }

    /// Creates a fault that runs calls of this kind but hides their errors.
    #[must_use]
    pub fn error_ignored(call: Call) -> Fault {
        Fault::every(call, FaultEffect::ErrorIgnored)
    }

    /// Restricts the fault to paths that contain `part`. For a rename, the new name counts.
    #[must_use]
    pub fn on_path(mut self, part: impl Into<String>) -> Fault {
        self.path_part = Some(part.into());
        self
    }

    /// Lets the first `calls` matching calls succeed.
    #[must_use]
    pub fn after(mut self, calls: u64) -> Fault {
        self.skip = calls;
        self
    }

    /// Lets this many calls succeed between two affected ones.
    #[must_use]
    pub fn interval(mut self, calls: u64) -> Fault {
        self.interval = calls;
        self
    }

    /// Ends the fault after it has affected this many calls.
    #[must_use]
    pub fn times(mut self, calls: u64) -> Fault {
        self.times = calls;
        self
    }

    /// Returns whether the fault affects this call, and updates its counters.
    fn triggers(&mut self, call: Call, path: &Path) -> bool {
        let part = self.path_part.as_deref().unwrap_or_default();
        if call != self.call || self.times == 0 || !path.to_string_lossy().contains(part) {
            return false;
        }
        if self.skip > 0 {
            self.skip -= 1;
            return false;
        }
        self.skip = self.interval;
        self.times -= 1;
        true
    }
}

/// A wrapper that injects faults into another file system. Clones share the faults.
#[derive(Debug, Clone)]
pub struct FaultFileSystem {
    inner: Arc<dyn FileSystem>,
    script: Arc<Mutex<Script>>,
}

#[derive(Debug, Default)]
struct Script {
    faults: Vec<Fault>,
    calls: BTreeMap<Call, u64>,
    triggered: u64,
}

impl FaultFileSystem {
    /// Wraps a file system, initially without faults.
    #[must_use]
    pub fn new(inner: Arc<dyn FileSystem>) -> FaultFileSystem {
        FaultFileSystem { inner, script: Arc::default() }
    }

    /// Adds a fault. If several affect a call, the first one added wins.
    pub fn inject(&self, fault: Fault) {
        self.with(|script| script.faults.push(fault));
    }

    /// Removes all faults.
    pub fn clear(&self) {
        self.with(|script| script.faults.clear());
    }

    /// Calls of this kind so far, failed ones included.
    #[must_use]
    pub fn calls(&self, call: Call) -> u64 {
        self.with(|script| script.calls.get(&call).copied().unwrap_or(0))
    }

    /// Returns the number of calls that a fault has affected so far.
    #[must_use]
    pub fn faults_triggered(&self) -> u64 {
        self.with(|script| script.triggered)
    }

    /// Counts a call, and returns the effect of the fault that it triggers, if any.
    fn effect_for(&self, call: Call, path: &Path) -> Option<FaultEffect> {
        self.with(|script| {
            *script.calls.entry(call).or_default() += 1;
            let effect =
                script.faults.iter_mut().find_map(|f| f.triggers(call, path).then_some(f.effect));
            script.triggered += u64::from(effect.is_some());
            effect
        })
    }

    /// Counts a call that returns a value. Returns the maximum bytes that it may transfer, or the
    /// injected error.
    fn enter(&self, call: Call, path: &Path) -> io::Result<usize> {
        match self.effect_for(call, path) {
            None => Ok(usize::MAX),
            Some(FaultEffect::Short(bytes)) => Ok(bytes),
            Some(FaultEffect::Error(number)) => Err(io::Error::from_raw_os_error(number)),
            Some(effect) => {
                panic!("cannot inject fault {effect:?} into {call:?}, which returns a value")
            }
        }
    }

    /// Runs a call that returns no value, subject to any fault that it triggers.
    fn act(
        &self,
        call: Call,
        path: &Path,
        make: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        match self.effect_for(call, path) {
            None | Some(FaultEffect::Short(_)) => make(),
            Some(FaultEffect::Error(number)) => Err(io::Error::from_raw_os_error(number)),
            Some(FaultEffect::Skipped) => Ok(()),
            Some(FaultEffect::ErrorIgnored) => {
                let _ = make();
                Ok(())
            }
        }
    }

    fn with<T>(&self, act: impl FnOnce(&mut Script) -> T) -> T {
        act(&mut lock(&self.script))
    }
}

impl FileSystem for FaultFileSystem {
    fn open(&self, path: &Path, open: OpenMode, caching: Caching) -> io::Result<Arc<dyn File>> {
        let call = match open {
            OpenMode::Read | OpenMode::Write => Call::Open,
            OpenMode::CreateNew | OpenMode::CreateOrOpen => Call::Create,
        };
        self.enter(call, path)?;
        let file = self.inner.open(path, open, caching)?;
        Ok(Arc::new(FaultFile { file, path: path.to_owned(), faults: self.clone() }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.act(Call::Rename, to, || self.inner.rename(from, to))
    }

    fn link(&self, file: &Path, name: &Path) -> io::Result<()> {
        self.act(Call::Link, name, || self.inner.link(file, name))
    }

    fn is_same_file(&self, name: &Path, other: &Path) -> io::Result<bool> {
        self.inner.is_same_file(name, other)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.act(Call::RemoveFile, path, || self.inner.remove_file(path))
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.act(Call::RemoveDir, path, || self.inner.remove_dir(path))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.act(Call::CreateDir, path, || self.inner.create_dir_all(path))
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        self.enter(Call::List, path)?;
        self.inner.list(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.act(Call::SyncDir, path, || self.inner.sync_dir(path))
    }

    fn run_jobs(&self, count: usize, in_flight_max: usize, job: &(dyn Fn(usize) + Sync)) {
        self.inner.run_jobs(count, in_flight_max, job);
    }

    fn can_sync_all(&self, path: &Path) -> bool {
        self.inner.can_sync_all(path)
    }

    fn sync_all(&self, path: &Path) -> io::Result<()> {
        self.act(Call::SyncAll, path, || self.inner.sync_all(path))
    }

    fn sync_covers(&self, synced: &Path, written: &Path) -> bool {
        self.inner.sync_covers(synced, written)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.inner.exists(path)
    }

    fn modified_ms(&self, path: &Path) -> io::Result<i64> {
        self.inner.modified_ms(path)
    }

    fn set_modified_ms(&self, path: &Path, modified_ms: i64) -> io::Result<()> {
        self.inner.set_modified_ms(path, modified_ms)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        self.enter(Call::Lock, path)?;
        self.inner.lock(path)
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        self.inner.free_bytes(path)
    }

    fn used_bytes(&self, path: &Path) -> io::Result<u64> {
        self.inner.used_bytes(path)
    }

    fn total_bytes(&self, path: &Path) -> io::Result<u64> {
        self.inner.total_bytes(path)
    }

    fn is_out_of_inodes(&self, path: &Path) -> bool {
        self.inner.is_out_of_inodes(path)
    }

    fn random(&self) -> io::Result<u64> {
        self.inner.random()
    }
}

#[derive(Debug)]
struct FaultFile {
    file: Arc<dyn File>,
    path: PathBuf,
    faults: FaultFileSystem,
}

impl File for FaultFile {
    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        let most = self.faults.enter(Call::Read, &self.path)?.min(buffer.len());
        self.file.read_at(&mut buffer[..most], position)
    }

    fn write_at(&self, buffers: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
        let mut most = self.faults.enter(Call::Write, &self.path)?;
        let mut some = Vec::with_capacity(buffers.len());
        for buffer in buffers {
            let part = most.min(buffer.len());
            some.push(IoSlice::new(&buffer[..part]));
            most -= part;
        }
        some.retain(|buffer| !buffer.is_empty());
        self.file.write_at(&some, position)
    }

    fn sync(&self) -> io::Result<()> {
        self.faults.act(Call::Sync, &self.path, || self.file.sync())
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        self.faults.act(Call::SetLen, &self.path, || self.file.allocate(bytes))
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.faults.act(Call::SetLen, &self.path, || self.file.set_len(bytes))
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn has_other_links(&self) -> bool {
        self.file.has_other_links()
    }

    fn is_only_opener(&self) -> bool {
        self.file.is_only_opener()
    }

    fn drop_cache(&self) -> io::Result<()> {
        self.faults.act(Call::DropCache, &self.path, || self.file.drop_cache())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::{mem::MemFileSystem, write_all_at};

    fn numbers(results: impl IntoIterator<Item = io::Result<usize>>) -> Vec<Result<usize, i32>> {
        results.into_iter().map(|r| r.map_err(|e| e.raw_os_error().unwrap())).collect()
    }

    #[test]
    fn a_fault_affects_only_matching_calls() {
        let fs = FaultFileSystem::new(Arc::new(MemFileSystem::new()));
        let open = |path: &str| fs.open(Path::new(path), OpenMode::CreateOrOpen, Caching::Buffered);
        let (a, b) = (open("a").unwrap(), open("b").unwrap());
        fs.inject(Fault::enospc(Call::Write).on_path("a").after(1).times(2));
        let write = |file: &Arc<dyn File>| file.write_at(&[IoSlice::new(b"four")], 0);
        let results = numbers([write(&a), write(&b), write(&a), write(&a), write(&a)]);
        assert_eq!(results, [Ok(4), Ok(4), Err(libc::ENOSPC), Err(libc::ENOSPC), Ok(4)]);
        assert_eq!((fs.calls(Call::Write), fs.faults_triggered()), (5, 2));
    }

    #[test]
    fn skipped_calls_and_ignored_errors_look_like_success() {
        let mem = MemFileSystem::new();
        let fs = FaultFileSystem::new(Arc::new(mem.clone()));
        let file = fs.open(Path::new("a"), OpenMode::CreateNew, Caching::Buffered).unwrap();
        fs.inject(Fault::skipped(Call::Sync).times(1));
        fs.inject(Fault::error_ignored(Call::Sync));
        file.sync().unwrap();
        assert_eq!(mem.syncs(), 0);
        mem.fail_sync_at(1, 0);
        file.sync().unwrap();
        assert_eq!(mem.syncs(), 1);
    }

    #[test]
    fn calls_succeed_again_after_faults_are_cleared() {
        let fs = FaultFileSystem::new(Arc::new(MemFileSystem::new()));
        let open = || fs.open(Path::new("a"), OpenMode::CreateOrOpen, Caching::Buffered);
        fs.inject(Fault::emfile(Call::Create));
        assert_eq!(open().unwrap_err().raw_os_error(), Some(libc::EMFILE));
        fs.clear();
        assert!(open().is_ok());
    }

    #[test]
    fn write_all_continues_after_a_short_write() {
        let mem = MemFileSystem::new();
        let fs = FaultFileSystem::new(Arc::new(mem.clone()));
        let file = fs.open(Path::new("a"), OpenMode::CreateNew, Caching::Buffered).unwrap();
        fs.inject(Fault::every(Call::Write, FaultEffect::Short(5)));
        let mut slices = [IoSlice::new(b"abc"), IoSlice::new(b"defgh"), IoSlice::new(b"ijkl")];
        write_all_at(&*file, &mut slices, 0).unwrap();
        assert_eq!(mem.contents("a").unwrap(), b"abcdefghijkl");
        assert_eq!(fs.calls(Call::Write), 3);
    }
}
