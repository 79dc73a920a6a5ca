//! The pool of a chain's files: the live ones that recovery would read, and the free ones that are
//! ready to be written.

use std::{
    collections::{BTreeSet, VecDeque},
    io::IoSlice,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use tidelog_base::lock;

use super::{
    BLOCK_BYTES, ChainConfig, ChainFile, FileHeader, FreeFile, block_align,
    recover_and_reopen::remove_if_there,
    zeroing_throttle::{FilledFile, Reserve, Zeroing, ZeroingThrottle, write_zeros},
};
use crate::{
    env::{Caching, File, FileSystem, OpenMode, write_all_at},
    error::{DiskError, Fatal, sync_dir},
};

/// The size of the fallback file in which a log continues when the disk is full.
pub const FULL_DISK_FILE_BYTES: u64 = 64 << 10;

/// A chain's files, shared by the writer and by the threads that recycle and zero-fill files.
#[derive(Debug)]
pub struct FilePool {
    fs: Arc<dyn FileSystem>,
    config: ChainConfig,
    state: Mutex<PoolFiles>,
    /// Throttles the zero-filling of new files.
    throttle: ZeroingThrottle,
    zeroing_writes: AtomicU64,
}

#[derive(Debug, Default)]
struct PoolFiles {
    /// Oldest first; the last one is being written.
    live: VecDeque<Arc<ChainFile>>,
    ready: VecDeque<FreeFile>,
    /// The files with blocks that are only allocated. A sync of such a block also writes metadata.
    without_zeros: BTreeSet<PathBuf>,
    /// The files that are replaced, so that the records in them are gone.
    expired: BTreeSet<PathBuf>,
    /// The size of new files, up to the configured one.
    file_bytes: u64,
    /// The number of files being zero-filled. They count towards `files_max`.
    filling: usize,
    /// Whether the next file may exceed `files_max` by one.
    may_exceed: bool,
    /// The size of the file that the writer waits for, if that exceeds `file_bytes`.
    oversized_bytes: Option<u64>,
    /// The largest number of files by which `files_max` was exceeded.
    exceeded: usize,
    next_slot: u64,
    highest_number: u64,
    /// The number of the newest file in the durable file list.
    listed: u64,
}

impl PoolFiles {
    fn wants_file(&self, config: &ChainConfig) -> bool {
        if self.missing_oversized_bytes().is_some() {
            // The ready files don't count against the limit, because the writer can't use them.
            return self.filling == 0 && (self.live.len() < config.files_max || self.may_exceed);
        }
        let coming = self.ready_full_size() + self.filling;
        let may_exceed = self.may_exceed && coming == 0;
        coming < config.files_ready && (self.files() < config.files_max || may_exceed)
    }

    /// Returns the index of the ready file to write next: the oldest of those that suit best.
    fn next_ready(&self, bytes_min: u64) -> Option<usize> {
        let fitting = self.ready.iter().enumerate().filter(|(_, file)| file.bytes >= bytes_min);
        let flaws = |path| (self.expired.contains(path), self.without_zeros.contains(path));
        Some(fitting.min_by_key(|(_, file)| flaws(&file.path))?.0)
    }

    /// Forgets a file that is about to be deleted.
    fn forget(&mut self, path: &Path) {
        self.without_zeros.remove(path);
        self.expired.remove(path);
    }

    fn missing_oversized_bytes(&self) -> Option<u64> {
        self.oversized_bytes.filter(|bytes| self.ready.iter().all(|blank| blank.bytes < *bytes))
    }

    fn next_file_bytes(&self) -> u64 {
        self.missing_oversized_bytes().unwrap_or(0).max(self.file_bytes)
    }

    fn files(&self) -> usize {
        self.live.len() + self.ready_full_size() + self.filling
    }

    /// Counts the ready files of full size. Smaller ones, from a startup or a lighter load, are
    /// used when they suffice, but are not counted so that they never delay a full-size file.
    fn ready_full_size(&self) -> usize {
        self.ready.iter().filter(|blank| blank.bytes >= self.file_bytes).count()
    }
}

impl FilePool {
    pub(super) fn new(
        fs: Arc<dyn FileSystem>,
        config: ChainConfig,
        live: Vec<Arc<ChainFile>>,
        ready: Vec<FreeFile>,
        next_slot: u64,
        highest_number: u64,
    ) -> Arc<FilePool> {
        let (live, ready) = (live.into(), ready.into());
        let state = PoolFiles { live, ready, next_slot, highest_number, ..PoolFiles::default() };
        let listed = highest_number;
        let state = PoolFiles { listed, file_bytes: config.file_bytes, ..state };
        Arc::new(FilePool {
            fs,
            config,
            state: Mutex::new(state),
            throttle: ZeroingThrottle::default(),
            zeroing_writes: AtomicU64::new(0),
        })
    }

    /// Records bytes written by the log writer, which speeds up zero-filling.
    pub(super) fn on_written(&self, bytes: u64) {
        self.throttle.on_written(bytes);
    }

    /// Sets whether [`FilePool::fill_throttled`] only allocates a file, because the load needs the
    /// disk's throughput.
    pub fn set_skips_zeros(&self, skips_zeros: bool) {
        self.throttle.set_skips_zeros(skips_zeros);
    }

    /// Lifts the zero-filling throttle until a whole file is ready.
    pub fn unthrottle(&self) {
        self.throttle.unthrottle(u64::MAX);
    }

    /// Hurries the next file, because the writer is waiting for it. It may end early, at twice the
    /// size of the newest file. A group that exceeds the usual size gets a file of its own.
    pub(super) fn request_file(&self, group_bytes: u64, header_copy_bytes: u64) {
        let bytes = BLOCK_BYTES + block_align(group_bytes + header_copy_bytes);
        let mut state = self.lock();
        if BLOCK_BYTES + group_bytes > state.file_bytes {
            state.oversized_bytes = Some(bytes);
        }
        self.throttle.unthrottle(state.live.back().map_or(0, |file| 2 * file.bytes).max(bytes));
    }

    /// Returns the free space that the next file requires. A small file requires that of a full
    /// one, so that a disk without room for a load counts as full before the load comes.
    #[must_use]
    pub fn free_bytes_needed(&self) -> u64 {
        self.lock().next_file_bytes().max(self.config.file_bytes)
    }

    /// Returns the bytes of zeros that [`FilePool::fill_throttled`] has written since the start.
    #[must_use]
    pub fn zeroed_bytes(&self) -> u64 {
        self.throttle.zeroed_bytes()
    }

    /// Returns the bytes that the log writer has written since the start.
    #[must_use]
    pub fn written_bytes(&self) -> u64 {
        self.throttle.written_bytes()
    }

    /// Returns the size of all live and ready files.
    #[must_use]
    pub fn all_files_bytes(&self) -> u64 {
        let state = self.lock();
        let live = state.live.iter().map(|file| file.bytes);
        live.chain(state.ready.iter().map(|file| file.bytes)).sum()
    }

    /// Returns the size of the largest live or ready file.
    #[must_use]
    pub fn largest_file_bytes(&self) -> u64 {
        let state = self.lock();
        let live = state.live.iter().map(|file| file.bytes);
        live.chain(state.ready.iter().map(|file| file.bytes)).max().unwrap_or(0)
    }

    /// Sets the size of new files. Those below the configured size are deleted after their use.
    pub fn set_file_bytes(&self, bytes: u64) {
        assert!(
            bytes <= self.config.file_bytes && bytes.is_multiple_of(BLOCK_BYTES),
            "a log file of {bytes} bytes exceeds the configured size, or ends inside a block"
        );
        let mut state = self.lock();
        state.file_bytes = bytes;
        // More of the ready files may count now.
        state.exceeded = state.exceeded.max(state.files().saturating_sub(self.config.files_max));
    }

    /// Marks every file that may hold records as expired. Such a file is still used while no other
    /// is ready, and is deleted as soon as the pool can spare it.
    pub fn expire_used_files(&self) {
        let mut state = self.lock();
        let live = state.live.iter().map(|file| &file.path);
        let ready = state.ready.iter().filter(|file| !file.is_blank).map(|file| &file.path);
        state.expired = live.chain(ready).cloned().collect();
    }

    /// Returns whether an expired file waits to be recycled.
    #[must_use]
    pub fn has_expired_older_file(&self) -> bool {
        let state = self.lock();
        let mut older = state.live.iter().rev().skip(1);
        older.any(|file| state.expired.contains(&file.path))
    }

    /// Returns whether any file is too large, lacks zeros or has expired.
    #[must_use]
    pub fn has_unsuitable_file(&self) -> bool {
        let state = self.lock();
        let live = state.live.iter().map(|file| (file.bytes, &file.path));
        let ready = state.ready.iter().map(|file| (file.bytes, &file.path));
        live.chain(ready).any(|(bytes, path)| !self.suits(&state, bytes, path))
    }

    /// Deletes one ready file that is too large, lacks zeros or has expired, and returns whether it
    /// did.
    ///
    /// # Errors
    /// If the file cannot be deleted.
    pub fn delete_unsuitable_file(&self) -> Result<bool, DiskError> {
        let mut state = self.lock();
        // During a roll, and after a failed one, the list may name a ready file as the newest
        // (crash rule 42).
        if state.listed < state.highest_number || state.oversized_bytes.is_some() {
            return Ok(false);
        }
        // A file without zeros is better than none, so these are replaced one at a time.
        let is_spare = state.ready_full_size() >= self.config.files_ready;
        // An expired file can't wait for a spare one, which a busy log may never have.
        let is_stocked = !state.wants_file(&self.config);
        let index = state.ready.iter().position(|file| {
            self.is_too_large(&state, file.bytes)
                || is_spare && self.lacks_zeros(&state, &file.path)
                || is_stocked && state.expired.contains(&file.path)
        });
        let Some(file) = index.and_then(|index| state.ready.remove(index)) else {
            return Ok(false);
        };
        state.forget(&file.path);
        drop(state);
        remove_if_there(&*self.fs, &file.path).map(|()| true)
    }

    /// Returns whether the file being written is unsuitable, unlike the next one.
    #[must_use]
    pub fn can_roll_to_suitable_file(&self) -> bool {
        let state = self.lock();
        let suits = |bytes, path| self.suits(&state, bytes, path);
        let next = state.next_ready(0).map(|index| &state.ready[index]);
        state.live.back().is_some_and(|file| !suits(file.bytes, &file.path))
            && next.is_some_and(|file| suits(file.bytes, &file.path))
    }

    fn suits(&self, state: &PoolFiles, bytes: u64, path: &Path) -> bool {
        !self.is_too_large(state, bytes)
            && !self.lacks_zeros(state, path)
            && !state.expired.contains(path)
    }

    fn is_too_large(&self, state: &PoolFiles, bytes: u64) -> bool {
        state.file_bytes < bytes.min(self.config.file_bytes)
    }

    fn lacks_zeros(&self, state: &PoolFiles, path: &Path) -> bool {
        !self.throttle.skips_zeros() && state.without_zeros.contains(path)
    }

    /// Records that the writer has reached the end of a file, whose blocks are thus written.
    pub(super) fn on_file_full(&self, file: &ChainFile) {
        self.lock().without_zeros.remove(&file.path);
    }

    /// Takes a failed roll for a listed one. Only for the test that shows why that is wrong.
    #[cfg(any(test, feature = "test-fs"))]
    pub fn assume_listed(&self) {
        let mut state = self.lock();
        state.listed = state.highest_number;
    }

    /// Abandons any zero-filling in progress, because the log is closing.
    pub fn cancel_zeroing(&self) {
        self.throttle.cancel();
    }

    /// Returns how many writes of zeros to new files have completed.
    #[must_use]
    pub fn zeroing_writes(&self) -> u64 {
        self.zeroing_writes.load(Ordering::Relaxed)
    }

    /// Whether a file should be zeroed now.
    #[must_use]
    pub fn wants_file(&self) -> bool {
        self.lock().wants_file(&self.config)
    }

    /// Returns whether all allowed files are live, so that only recycling can free one.
    #[must_use]
    pub fn is_exhausted(&self) -> bool {
        self.lock().live.len() >= self.config.files_max
    }

    /// Opens a file for direct writes, if the chain is configured for them and the file system
    /// supports them.
    pub(super) fn open_direct(&self, file: &ChainFile) -> Option<Arc<dyn File>> {
        match self.config.writes {
            Caching::Direct => self.fs.open(&file.path, OpenMode::Write, Caching::Direct).ok(),
            Caching::Buffered => None,
        }
    }

    /// Returns whether the disk has space for one more file.
    #[must_use]
    pub fn has_space(&self) -> bool {
        self.has_space_for(self.free_bytes_needed())
    }

    fn has_space_for(&self, bytes: u64) -> bool {
        // If free space is unknown, assume there is enough: the write will fail if not.
        self.fs.free_bytes(&self.config.dir).unwrap_or(u64::MAX) >= bytes
    }

    /// Creates and zero-fills one file if one is needed, and returns whether it did. Blocks on disk
    /// I/O, so call it on a background thread.
    ///
    /// # Errors
    /// [`DiskError::DiskFull`] or [`DiskError::TooManyOpenFiles`], after which no partial file
    /// remains.
    pub fn fill_one(&self) -> Result<bool, DiskError> {
        self.fill(None)
    }

    /// Like [`FilePool::fill_one`], but throttled, because the log writer shares the disk.
    ///
    /// # Errors
    /// As [`FilePool::fill_one`].
    pub fn fill_throttled(&self) -> Result<bool, DiskError> {
        let has_full_file = self.lock().ready_full_size() > 0;
        let reserve = if has_full_file { Reserve::FullFile } else { Reserve::NoFullFile };
        self.fill(Some(self.throttle.begin(reserve)))
    }

    fn fill(&self, throttle: Option<Zeroing<'_>>) -> Result<bool, DiskError> {
        let (slot, bytes, is_oversized) = {
            let mut state = self.lock();
            if !state.wants_file(&self.config) {
                return Ok(false);
            }
            let bytes = state.next_file_bytes();
            if !self.has_space_for(bytes.max(self.config.file_bytes)) {
                // Don't even start, because other writers may need the remaining space.
                let path = self.config.dir.join(file_name(state.next_slot));
                return Err(DiskError::DiskFull { path });
            }
            let files = state.files() + 1;
            if files > self.config.files_max {
                state.may_exceed = false;
                state.exceeded = state.exceeded.max(files - self.config.files_max);
            }
            state.filling += 1;
            state.next_slot += 1;
            (state.next_slot - 1, bytes, bytes > state.file_bytes)
        };
        // The writer is waiting for an oversized file.
        let created = self.create(slot, bytes, throttle.filter(|_| !is_oversized));
        let mut state = self.lock();
        state.filling -= 1;
        let Some(blank) = created? else { return Ok(false) };
        state.ready.push_back(blank);
        self.throttle.rethrottle();
        let files_max = self.config.files_max.saturating_add(state.exceeded);
        assert!(
            state.files() <= files_max,
            "the log has {} files; the limit is {files_max}",
            state.files()
        );
        Ok(true)
    }

    /// Allows one file beyond `files_max`, for a waiting writer whose next write is needed to free
    /// older files.
    pub fn allow_extra_file(&self) {
        self.lock().may_exceed = true;
    }

    /// Recycles the oldest files that hold nothing at or above `oldest_needed`, and returns their
    /// number. Call it only when whatever made them obsolete is durable.
    ///
    /// # Errors
    /// If a file that is not recycled cannot be deleted.
    pub fn recycle_below(&self, oldest_needed: u64) -> Result<usize, DiskError> {
        let mut recycled = 0;
        loop {
            let mut state = self.lock();
            let Some(next) = state.live.get(1) else { return Ok(recycled) };
            // Keep this file until its successor is listed, because until then the file list names
            // it as the newest.
            let is_listed = next.header.number <= state.listed;
            if next.header.first_sequence > oldest_needed || !is_listed {
                return Ok(recycled);
            }
            let Some(file) = state.live.pop_front() else { return Ok(recycled) };
            assert!(!state.live.is_empty(), "the active log file must not be recycled");
            recycled += 1;
            if file.bytes == self.config.file_bytes
                && !file.is_damaged()
                && state.files() < self.config.files_max
                && state.ready_full_size() < self.config.files_recycled_max
            {
                state.ready.push_back(FreeFile::of(&file));
            } else {
                state.forget(&file.path);
                drop(state);
                remove_if_there(&*self.fs, &file.path)?;
            }
        }
    }

    /// The files that recovery would read, oldest first.
    #[must_use]
    pub fn live_files(&self) -> Vec<Arc<ChainFile>> {
        self.lock().live.iter().cloned().collect()
    }

    /// Bytes of the files that recovery would read. A small file counts as a full one, as it does
    /// against `files_max`.
    #[must_use]
    pub fn live_bytes(&self) -> u64 {
        self.lock().live.iter().map(|file| file.bytes.max(self.config.file_bytes)).sum()
    }

    /// First sequence of the oldest file that recovery would read.
    #[must_use]
    pub fn first_sequence(&self) -> Option<u64> {
        self.lock().live.front().map(|file| file.header.first_sequence)
    }

    pub(super) fn random_epoch(&self) -> Result<u64, Fatal> {
        let random = self.fs.random();
        random.map_err(|error| {
            Fatal::new(
                "cannot generate a random epoch for a new log file in",
                &self.config.dir,
                error,
            )
        })
    }

    pub(super) fn config(&self) -> &ChainConfig {
        &self.config
    }

    /// Makes a free file of at least `bytes_min` bytes the newest file of the chain. It replaces
    /// the current newest file if that is empty. The header is built but not written. Returns
    /// `None` if no such file is ready.
    pub(super) fn start_file(
        &self,
        first_sequence: u64,
        bytes_min: u64,
        epoch: u64,
        is_newest_empty: bool,
    ) -> Option<Arc<ChainFile>> {
        let mut state = self.lock();
        let index = state.next_ready(bytes_min)?;
        let blank = state.ready.remove(index)?;
        state.oversized_bytes = None;
        if is_newest_empty && let Some(empty) = state.live.pop_back() {
            state.ready.push_back(FreeFile::of(&empty));
        }
        state.highest_number += 1;
        let predecessor = state.live.back().map_or(0, |file| file.header.number);
        let number = state.highest_number;
        assert!(
            predecessor < number,
            "log file number {number} is not above that of the previous file, {predecessor}"
        );
        let before = state.live.back().map_or(0, |file| file.header.first_sequence);
        assert!(
            before < first_sequence,
            "a log file starts at sequence {first_sequence}, not after the previous file's start \
             at {before}"
        );
        let header = FileHeader { number, epoch, first_sequence, predecessor };
        let FreeFile { path, bytes, file, .. } = blank;
        self.throttle.rethrottle();
        let file = Arc::new(ChainFile {
            header,
            is_own_header_lost: false,
            is_header_missing: false,
            path,
            bytes,
            file,
            has_lost_blocks: AtomicBool::new(false),
        });
        state.live.push_back(Arc::clone(&file));
        // The limit may now be exceeded: a small file was not counted while it was free, and
        // another file may be being filled.
        let over = state.files().saturating_sub(self.config.files_max);
        state.exceeded = state.exceeded.max(over);
        Some(file)
    }

    /// Records that the durable file list now includes the file with this number.
    pub(super) fn note_listed(&self, number: u64) {
        let mut state = self.lock();
        assert!(
            state.listed < number,
            "new log file {number} is not newer than the last listed file, {}",
            state.listed
        );
        state.listed = number;
    }

    /// Adds a file that was removed from the chain to the ready files.
    pub(super) fn recycle(&self, file: &ChainFile) {
        self.lock().ready.push_back(FreeFile::of(file));
    }

    /// Returns the newest file, which must still be empty, to the ready files.
    pub(super) fn undo_start_file(&self, file: &ChainFile) {
        let mut state = self.lock();
        let newest = state.live.pop_back();
        assert!(
            newest.is_some_and(|newest| newest.header == file.header),
            "log file {} is empty, but is not the newest file",
            file.header.number
        );
        state.ready.push_back(FreeFile::of(file));
    }

    /// Creates the first file immediately, for a startup with no ready file. On a full disk it
    /// creates a much smaller one, so that the node can still serve its existing data.
    pub(super) fn create_first(&self) -> Result<(), DiskError> {
        let slot = self.take_slot();
        let bytes = self.config.first_file_bytes;
        let blank = match self.create(slot, bytes, None) {
            Err(DiskError::DiskFull { .. }) => {
                self.create(slot, bytes.min(FULL_DISK_FILE_BYTES), None)
            }
            made => made,
        };
        self.lock().ready.push_front(
            blank?.expect("unthrottled preallocation of a log file must not be cancelled"),
        );
        Ok(())
    }

    /// Creates a small file, for a log that must continue while the disk has no space for a full
    /// one. It has the first file's size, or enough for a group of `bytes_min` bytes if that is
    /// larger.
    ///
    /// # Errors
    /// As [`FilePool::fill_one`].
    pub fn fill_small(&self, bytes_min: u64) -> Result<(), DiskError> {
        let bytes = self.config.first_file_bytes.max(BLOCK_BYTES + block_align(bytes_min));
        let blank = self.create(self.take_slot(), bytes, None)?;
        self.lock().ready.push_back(
            blank.expect("unthrottled preallocation of a log file must not be cancelled"),
        );
        Ok(())
    }

    fn take_slot(&self) -> u64 {
        let mut state = self.lock();
        state.next_slot += 1;
        state.next_slot - 1
    }

    /// Creates a zero-filled file. It gets its final name only when all its bytes are on disk, so a
    /// chain file is never short. Returns `None` if zero-filling was cancelled.
    fn create(
        &self,
        slot: u64,
        bytes: u64,
        throttle: Option<Zeroing<'_>>,
    ) -> Result<Option<FreeFile>, DiskError> {
        let path = self.config.dir.join(file_name(slot));
        let temporary = path.with_extension("tmp");
        let created = self.create_at(&temporary, &path, bytes, throttle);
        if !matches!(created, Ok(Some(_))) {
            // Free the space of the partial file. If this fails, the next recovery cleans it up.
            let _ = self.fs.remove_file(&temporary);
            let _ = self.fs.remove_file(&path);
        }
        created
    }

    fn create_at(
        &self,
        temporary: &Path,
        path: &Path,
        bytes: u64,
        throttle: Option<Zeroing<'_>>,
    ) -> Result<Option<FreeFile>, DiskError> {
        let failed = |what| move |error| DiskError::of(what, path, error);
        let fatal = |error| Fatal::new("cannot sync", path, error);
        let zeroed = self.zero(temporary, bytes, throttle).map_err(failed("cannot zero"))?;
        let Some(FilledFile { bytes, has_zeros }) = zeroed else { return Ok(None) };
        let file = self
            .fs
            .open(temporary, OpenMode::Write, Caching::Buffered)
            .map_err(failed("cannot open"))?;
        let headers = FileHeader::encode_unused(self.config.owner);
        write_all_at(&*file, &mut [IoSlice::new(&headers)], 0).map_err(failed("cannot write"))?;
        file.sync().map_err(fatal)?;
        self.fs.rename(temporary, path).map_err(failed("cannot rename"))?;
        sync_dir(&*self.fs, &self.config.dir)?;
        if !has_zeros {
            self.lock().without_zeros.insert(path.to_owned());
        }
        Ok(Some(FreeFile { path: path.to_owned(), bytes, file, is_stamped: true, is_blank: true }))
    }

    /// Fills a file with zeros, unless that is cancelled. Uses direct I/O if possible, because such
    /// a large writeback would delay the writer's syncs.
    fn zero(
        &self,
        path: &Path,
        bytes: u64,
        throttle: Option<Zeroing<'_>>,
    ) -> std::io::Result<Option<FilledFile>> {
        let direct = self.fs.open(path, OpenMode::CreateOrOpen, Caching::Direct);
        let file = match direct {
            Err(error) if error.kind() == std::io::ErrorKind::InvalidInput => {
                self.fs.open(path, OpenMode::CreateOrOpen, Caching::Buffered)?
            }
            other => other?,
        };
        write_zeros(&*file, bytes, throttle, &self.zeroing_writes)
    }

    fn lock(&self) -> MutexGuard<'_, PoolFiles> {
        lock(&self.state)
    }
}

/// Returns the file name for a slot. The name says nothing about the file's position in the chain.
pub(super) fn file_name(slot: u64) -> PathBuf {
    PathBuf::from(format!("{slot:020}.wal"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::mem::MemFileSystem;

    fn pool(fs: &MemFileSystem, files_max: usize) -> Arc<FilePool> {
        fs.create_dir_all(Path::new("/wal")).unwrap();
        let config = ChainConfig {
            dir: "/wal".into(),
            owner: *b"TEST",
            file_bytes: 2 << 20,
            first_file_bytes: 1 << 20,
            files_max,
            files_ready: 2,
            files_recycled_max: 2,
            writes: Caching::Buffered,
        };
        FilePool::new(Arc::new(fs.clone()), config, vec![], vec![], 0, 0)
    }

    /// A startup finds such smaller files after `wal.file.bytes` was raised.
    #[test]
    fn smaller_files_may_be_used_up_while_one_is_being_zeroed() {
        let pool = pool(&MemFileSystem::new(), 2);
        for slot in 100..104 {
            let blank = pool.create(slot, 8192, None).unwrap().expect("nobody gives it up");
            pool.lock().ready.push_back(blank);
        }
        std::thread::scope(|scope| {
            let filled = scope.spawn(|| pool.fill_throttled());
            while pool.lock().filling == 0 {
                std::thread::yield_now();
            }
            for first_sequence in 1..5 {
                assert!(pool.start_file(first_sequence, 8192, 7, false).is_some());
            }
            assert!(!filled.is_finished(), "it takes an eighth of a second");
            assert!(filled.join().expect("no assertion fails").unwrap());
        });
    }

    #[test]
    fn a_waiting_writer_gets_files_that_fit_its_group_and_double_in_size() {
        let pool = pool(&MemFileSystem::new(), 8);
        let kib = [(1, 1), (2, 600 << 10), (3, 1), (4, 1)].map(|(first_sequence, group_bytes)| {
            pool.request_file(group_bytes, 0);
            assert!(pool.fill_throttled().unwrap());
            let file = pool.start_file(first_sequence, group_bytes, 7, false).unwrap();
            assert_eq!(file.file.len().unwrap(), file.bytes);
            file.bytes >> 10
        });
        assert_eq!(kib, [256, 768, 1536, 2048]);
        assert_eq!(pool.zeroed_bytes() >> 10, kib.iter().sum());
    }

    #[test]
    fn cancelled_zeroing_leaves_no_file() {
        let fs = MemFileSystem::new();
        let pool = pool(&fs, 8);
        assert!(pool.fill_throttled().unwrap());
        assert_eq!(fs.files().len(), 1);
        pool.cancel_zeroing();
        assert!(!pool.fill_throttled().unwrap());
        assert_eq!(fs.files().len(), 1, "nothing is left of the other one");
        assert!(pool.wants_file());
    }
}
