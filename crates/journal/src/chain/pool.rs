//! The files of a chain: those that recovery would read, and those that are ready to be written.

use std::{
    collections::VecDeque,
    io::IoSlice,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError, atomic::AtomicBool},
};

use super::{
    BLOCK_BYTES, Blank, ChainConfig, ChainFile, FileHeader, block_align,
    header::STAMP_AT,
    pace::{Pace, Zeroing},
    recover::remove_if_there,
};
use crate::{
    env::{Caching, File, FileSystem, Open, write_all_at},
    error::{DiskError, Fatal, sync_dir},
};

/// Bytes of the file that a log goes on in when there is no room for any more.
pub const FULL_DISK_FILE_BYTES: u64 = 64 << 10;
/// Bytes of zeros written at once.
const ZEROS_BYTES: usize = 256 << 10;

/// Shared by the writer, who takes files, whoever recycles them, and whoever fills new ones.
#[derive(Debug)]
pub struct FilePool {
    fs: Arc<dyn FileSystem>,
    config: ChainConfig,
    state: Mutex<PoolFiles>,
    /// Of whoever fills new ones.
    pace: Pace,
}

#[derive(Debug, Default)]
struct PoolFiles {
    /// Oldest first; the last one is being written.
    live: VecDeque<Arc<ChainFile>>,
    ready: VecDeque<Blank>,
    /// Files being zeroed, which count against the bound.
    filling: usize,
    /// The next file may be one more than the bound allows.
    may_exceed: bool,
    /// By how many files the bound was exceeded at most.
    exceeded: usize,
    next_slot: u64,
    highest_number: u64,
    /// Number of the newest file that the list of files names.
    listed: u64,
}

impl PoolFiles {
    fn wants_file(&self, config: &ChainConfig) -> bool {
        let coming = self.ready_whole(config) + self.filling;
        let may_exceed = self.may_exceed && coming == 0;
        coming < config.files_ready && (self.files(config) < config.files_max || may_exceed)
    }

    fn files(&self, config: &ChainConfig) -> usize {
        self.live.len() + self.ready_whole(config) + self.filling
    }

    /// Smaller ones, of a start-up or an earlier setting, are used up where they suffice; nobody
    /// may have to wait because of them.
    fn ready_whole(&self, config: &ChainConfig) -> usize {
        self.ready.iter().filter(|blank| blank.bytes >= config.file_bytes).count()
    }
}

impl FilePool {
    pub(super) fn new(
        fs: Arc<dyn FileSystem>,
        config: ChainConfig,
        live: Vec<Arc<ChainFile>>,
        ready: Vec<Blank>,
        next_slot: u64,
        highest_number: u64,
    ) -> Arc<FilePool> {
        let (live, ready) = (live.into(), ready.into());
        let state = PoolFiles { live, ready, next_slot, highest_number, ..PoolFiles::default() };
        let listed = highest_number;
        let state = PoolFiles { listed, ..state };
        Arc::new(FilePool { fs, config, state: Mutex::new(state), pace: Pace::default() })
    }

    /// The writer has written so many bytes.
    pub(super) fn on_written(&self, bytes: u64) {
        self.pace.on_written(bytes);
    }

    /// Somebody waits for a file.
    pub fn hurry(&self) {
        self.pace.hurry();
    }

    /// Nobody will write any more: a file that is being zeroed is left.
    pub fn give_up(&self) {
        self.pace.give_up();
    }

    /// Whether a file should be zeroed now.
    #[must_use]
    pub fn wants_file(&self) -> bool {
        self.lock().wants_file(&self.config)
    }

    /// The file for direct writes, where the chain wants them and the file system takes them.
    pub(super) fn open_direct(&self, file: &ChainFile) -> Option<Arc<dyn File>> {
        match self.config.writes {
            Caching::Direct => self.fs.open(&file.path, Open::Write, Caching::Direct).ok(),
            Caching::Buffered => None,
        }
    }

    /// Whether the disk has room for one more file.
    #[must_use]
    pub fn has_room(&self) -> bool {
        // A disk that does not say how much is free says so when it is written to.
        self.fs.free_bytes(&self.config.dir).unwrap_or(u64::MAX) >= self.config.file_bytes
    }

    /// Creates and zeroes one file if one is wanted; returns whether it did. Reads and writes the
    /// disk for as long as that takes, so it belongs on a thread of its own.
    ///
    /// # Errors
    /// [`DiskError::DiskFull`] leaves nothing behind; [`DiskError::TooManyOpenFiles`] likewise.
    pub fn fill_one(&self) -> Result<bool, DiskError> {
        self.fill(None)
    }

    /// The same, no faster than the file will be needed: the disk is the writer's too.
    ///
    /// # Errors
    /// As [`FilePool::fill_one`].
    pub fn fill_in_time(&self) -> Result<bool, DiskError> {
        self.fill(Some(self.pace.begin()))
    }

    fn fill(&self, pace: Option<Zeroing<'_>>) -> Result<bool, DiskError> {
        let slot = {
            let mut state = self.lock();
            if !state.wants_file(&self.config) {
                return Ok(false);
            }
            if !self.has_room() {
                // Not even begun: what is free others may need to go on.
                let path = self.config.dir.join(file_name(state.next_slot));
                return Err(DiskError::DiskFull { path });
            }
            let files = state.files(&self.config) + 1;
            if files > self.config.files_max {
                state.may_exceed = false;
                state.exceeded = state.exceeded.max(files - self.config.files_max);
            }
            state.filling += 1;
            state.next_slot += 1;
            state.next_slot - 1
        };
        let made = self.create(slot, self.config.file_bytes, pace);
        let mut state = self.lock();
        state.filling -= 1;
        let Some(blank) = made? else { return Ok(false) };
        state.ready.push_back(blank);
        self.pace.calm();
        let files_max = self.config.files_max.saturating_add(state.exceeded);
        assert!(state.files(&self.config) <= files_max, "no more files than allowed");
        Ok(true)
    }

    /// Has one file more than the bound allows made for whoever waits for one, because the older
    /// files are freed only by what he has to write.
    pub fn exceed(&self) {
        self.lock().may_exceed = true;
    }

    /// Recycles the files, oldest first, that hold nothing at or above `oldest_needed`; returns
    /// how many. Call it only when what made them unnecessary is durable.
    ///
    /// # Errors
    /// When a file that is not kept cannot be removed.
    pub fn recycle_below(&self, oldest_needed: u64) -> Result<usize, DiskError> {
        let mut recycled = 0;
        loop {
            let mut state = self.lock();
            let Some(next) = state.live.get(1) else { return Ok(recycled) };
            // As long as the list does not name the next one, it names this one for the newest.
            let is_listed = next.header.number <= state.listed;
            if next.header.first_sequence > oldest_needed || !is_listed {
                return Ok(recycled);
            }
            let Some(file) = state.live.pop_front() else { return Ok(recycled) };
            assert!(!state.live.is_empty(), "the file that is being written stays");
            recycled += 1;
            if file.bytes == self.config.file_bytes
                && !file.is_spoilt()
                && state.files(&self.config) < self.config.files_max
                && state.ready_whole(&self.config) < self.config.files_recycled_max
            {
                state.ready.push_back(Blank::of(&file));
            } else {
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

    /// Bytes of the files that recovery would read.
    #[must_use]
    pub fn live_bytes(&self) -> u64 {
        self.lock().live.iter().map(|file| file.bytes).sum()
    }

    /// First sequence of the oldest file that recovery would read.
    #[must_use]
    pub fn first_sequence(&self) -> Option<u64> {
        self.lock().live.front().map(|file| file.header.first_sequence)
    }

    pub(super) fn random_epoch(&self) -> Result<u64, Fatal> {
        let random = self.fs.random();
        random.map_err(|error| Fatal::new("no randomness for", &self.config.dir, error))
    }

    pub(super) fn config(&self) -> &ChainConfig {
        &self.config
    }

    /// Makes a blank of at least `bytes_min` bytes the newest file of the chain, or puts it in the
    /// place of the newest one if nothing was written to that. Its header is made up, not written.
    /// `None` if no such file is ready.
    pub(super) fn start_file(
        &self,
        first_sequence: u64,
        bytes_min: u64,
        epoch: u64,
        is_newest_empty: bool,
    ) -> Option<Arc<ChainFile>> {
        let mut state = self.lock();
        let place = state.ready.iter().position(|blank| blank.bytes >= bytes_min)?;
        let blank = state.ready.remove(place)?;
        if is_newest_empty && let Some(empty) = state.live.pop_back() {
            state.ready.push_back(Blank::of(&empty));
        }
        state.highest_number += 1;
        let predecessor = state.live.back().map_or(0, |file| file.header.number);
        let number = state.highest_number;
        assert!(predecessor < number, "a file's number is above its predecessor's");
        let before = state.live.back().map_or(0, |file| file.header.first_sequence);
        assert!(before < first_sequence, "a file begins behind its predecessor's first record");
        let header = FileHeader { number, epoch, first_sequence, predecessor };
        let Blank { path, bytes, file, .. } = blank;
        if bytes >= self.config.file_bytes {
            self.pace.calm();
        }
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
        // A smaller one was not counted before; a file may be on its way meanwhile.
        let over = state.files(&self.config).saturating_sub(self.config.files_max);
        state.exceeded = state.exceeded.max(over);
        Some(file)
    }

    /// The list of files names this one, durably.
    pub(super) fn note_listed(&self, number: u64) {
        let mut state = self.lock();
        assert!(state.listed < number, "the newest file is listed last");
        state.listed = number;
    }

    /// Takes a file that is off the chain, to be written again.
    pub(super) fn take_freed(&self, file: &ChainFile) {
        self.lock().ready.push_back(Blank::of(file));
    }

    /// Takes back the newest file, to which nothing was written.
    pub(super) fn take_back(&self, file: &ChainFile) {
        let mut state = self.lock();
        let newest = state.live.pop_back();
        assert!(
            newest.is_some_and(|newest| newest.header == file.header),
            "only the newest file can be empty"
        );
        state.ready.push_back(Blank::of(file));
    }

    /// Creates a file of the first file's size at once, for a start-up with none ready; a much
    /// smaller one where the disk is full, so that what it holds can be served.
    pub(super) fn create_first(&self) -> Result<(), DiskError> {
        let slot = self.take_slot();
        let bytes = self.config.first_file_bytes;
        let blank = match self.create(slot, bytes, None) {
            Err(DiskError::DiskFull { .. }) => {
                self.create(slot, bytes.min(FULL_DISK_FILE_BYTES), None)
            }
            made => made,
        };
        self.lock().ready.push_front(blank?.expect("nobody gives it up"));
        Ok(())
    }

    /// Creates a file of the first file's size, or one for a group of `bytes_min` bytes if that is
    /// larger: for a log that must go on while the disk has no room for a whole file.
    ///
    /// # Errors
    /// As [`FilePool::fill_one`].
    pub fn fill_small(&self, bytes_min: u64) -> Result<(), DiskError> {
        let bytes = self.config.first_file_bytes.max(BLOCK_BYTES + block_align(bytes_min));
        let blank = self.create(self.take_slot(), bytes, None)?;
        self.lock().ready.push_back(blank.expect("only a paced file is given up"));
        Ok(())
    }

    fn take_slot(&self) -> u64 {
        let mut state = self.lock();
        state.next_slot += 1;
        state.next_slot - 1
    }

    /// A zeroed file gets its name when all its bytes are on disk, so that a name in the chain
    /// never stands for a short file. `None` where it was given up.
    fn create(
        &self,
        slot: u64,
        bytes: u64,
        pace: Option<Zeroing<'_>>,
    ) -> Result<Option<Blank>, DiskError> {
        let path = self.config.dir.join(file_name(slot));
        let temporary = path.with_extension("tmp");
        let made = self.create_at(&temporary, &path, bytes, pace);
        if !matches!(made, Ok(Some(_))) {
            // Whatever is left of it only takes space; the next recovery finds it free as well.
            let _ = self.fs.remove_file(&temporary);
            let _ = self.fs.remove_file(&path);
        }
        made
    }

    fn create_at(
        &self,
        temporary: &Path,
        path: &Path,
        bytes: u64,
        pace: Option<Zeroing<'_>>,
    ) -> Result<Option<Blank>, DiskError> {
        let failed = |what| move |error| DiskError::of(what, path, error);
        let fatal = |error| Fatal::new("cannot sync", path, error);
        if !self.zero(temporary, bytes, pace).map_err(failed("cannot zero"))? {
            return Ok(None);
        }
        let file = self
            .fs
            .open(temporary, Open::Write, Caching::Buffered)
            .map_err(failed("cannot open"))?;
        let stamp = FileHeader::BLANK.encode(self.config.owner);
        write_all_at(&*file, &mut [IoSlice::new(&stamp)], STAMP_AT as u64)
            .map_err(failed("cannot write"))?;
        file.sync().map_err(fatal)?;
        self.fs.rename(temporary, path).map_err(failed("cannot rename"))?;
        sync_dir(&*self.fs, &self.config.dir)?;
        Ok(Some(Blank { path: path.to_owned(), bytes, file, is_stamped: true }))
    }

    /// False where that was given up. Past the page cache where the file system allows it: a
    /// writeback of this size beside the writer's syncs would hold them up.
    fn zero(&self, path: &Path, bytes: u64, pace: Option<Zeroing<'_>>) -> std::io::Result<bool> {
        let direct = self.fs.open(path, Open::CreateOrOpen, Caching::Direct);
        let file = match direct {
            Err(error) if error.kind() == std::io::ErrorKind::InvalidInput => {
                self.fs.open(path, Open::CreateOrOpen, Caching::Buffered)?
            }
            other => other?,
        };
        write_zeros(&*file, bytes, pace)
    }

    fn lock(&self) -> MutexGuard<'_, PoolFiles> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn write_zeros(file: &dyn File, bytes: u64, pace: Option<Zeroing<'_>>) -> std::io::Result<bool> {
    let align = crate::env::DIRECT_ALIGN;
    let piece = ZEROS_BYTES.min(block_align(bytes) as usize);
    let zeros = vec![0_u8; piece + align];
    let start = zeros.as_ptr().align_offset(align);
    let zeros = &zeros[start..start + piece];
    assert!(zeros.as_ptr().addr().is_multiple_of(align), "the disk takes it from aligned memory");
    let mut position = 0;
    while position < bytes {
        let piece = zeros.len().min((bytes - position) as usize);
        write_all_at(file, &mut [IoSlice::new(&zeros[..piece])], position)?;
        position += piece as u64;
        if position < bytes && pace.as_ref().is_some_and(|pace| !pace.rest(position)) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Name of the file in a slot. Says nothing about its place in the chain.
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
            file_bytes: 8 * ZEROS_BYTES as u64,
            first_file_bytes: 1 << 20,
            files_max,
            files_ready: 2,
            files_recycled_max: 2,
            writes: Caching::Buffered,
        };
        FilePool::new(Arc::new(fs.clone()), config, vec![], vec![], 0, 0)
    }

    /// As a start finds them whose `wal.file.bytes` was raised.
    #[test]
    fn smaller_files_may_be_used_up_while_one_is_being_zeroed() {
        let pool = pool(&MemFileSystem::new(), 2);
        for slot in 100..104 {
            let blank = pool.create(slot, 8192, None).unwrap().expect("nobody gives it up");
            pool.lock().ready.push_back(blank);
        }
        std::thread::scope(|scope| {
            let filled = scope.spawn(|| pool.fill_in_time());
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
    fn a_file_that_nobody_needs_any_more_is_not_finished() {
        let fs = MemFileSystem::new();
        let pool = pool(&fs, 8);
        assert!(pool.fill_in_time().unwrap());
        assert_eq!(fs.files().len(), 1);
        pool.give_up();
        assert!(!pool.fill_in_time().unwrap());
        assert_eq!(fs.files().len(), 1, "nothing is left of the other one");
        assert!(pool.wants_file());
    }
}
