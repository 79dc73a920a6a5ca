//! Opens the existing file chain in a directory, and resumes writing after its end.

use std::{
    io::{self, IoSlice},
    path::{Path, PathBuf},
    sync::Arc,
};

use super::{
    BLOCK_BYTES, ChainConfig, ChainFile, ChainWriter, FileHeader, FilePool, FoundFiles, FreeFile,
    GroupCopy,
    file_header_backup::{FileList, ListFile},
    file_pool::FULL_DISK_FILE_BYTES,
};
use crate::{
    env::{Caching, File, FileSystem, OpenMode, write_all_at},
    error::{DiskError, Fatal, is_unreadable, sync_dir},
    recovery::HeaderCopies,
};

/// The file chain found in a directory. Nothing has been modified yet, except that unfinished files
/// were removed.
#[derive(Debug)]
pub struct RecoveredChain {
    /// The chain, oldest file first. The caller, which knows the record format, decides where the
    /// log ends.
    pub files: Vec<Arc<ChainFile>>,
    fs: Arc<dyn FileSystem>,
    config: ChainConfig,
    free: Vec<FreeFile>,
    /// Damaged files that hold nothing needed. They are deleted only after a file list without them
    /// is written, because a listed file that is missing would count as data loss.
    damaged: Vec<PathBuf>,
    bad_headers: Vec<PathBuf>,
    list: (FileList, u64),
    next_slot: u64,
    highest_number: u64,
}

/// Reads all headers, and follows the newest file's predecessors back to the file that contains
/// `oldest_needed`. Files outside that chain are free, whatever they hold.
///
/// # Errors
/// [`DiskError::Corrupt`] if a file belongs to another log, or if damage hides whether it belongs
/// to the chain.
pub fn recover(
    fs: Arc<dyn FileSystem>,
    config: ChainConfig,
    oldest_needed: u64,
) -> Result<RecoveredChain, DiskError> {
    let dir = config.dir.clone();
    fs.create_dir_all(&dir).map_err(|error| DiskError::of("cannot create", &dir, error))?;
    let found = FoundFiles::recover(&*fs, &dir, config.owner, oldest_needed)?;
    let FoundFiles { chain, free, unfinished, bad_headers, list, next_slot, highest_number } =
        found;
    for path in unfinished {
        fs.remove_file(&path).map_err(|error| DiskError::of("cannot remove", &path, error))?;
    }
    Ok(RecoveredChain {
        files: chain,
        fs,
        config,
        free,
        damaged: Vec::new(),
        bad_headers: bad_headers.into_keys().collect(),
        list,
        next_slot,
        highest_number,
    })
}

impl RecoveredChain {
    /// Deletes a free file to release disk space. Returns `false` if there is none.
    ///
    /// # Errors
    /// If the file cannot be deleted.
    pub fn delete_free_file(&mut self) -> Result<bool, DiskError> {
        let Some(FreeFile { path, .. }) = self.free.pop() else { return Ok(false) };
        let removed = self.fs.remove_file(&path);
        removed.map_err(|error| DiskError::of("cannot remove", &path, error))?;
        // A journaling file system releases the space only once the deletion is committed.
        sync_dir(&*self.fs, &self.config.dir)?;
        Ok(true)
    }

    /// Frees the files before the one with this number. Call it only when whatever made them
    /// obsolete is durable.
    pub fn free_before(&mut self, number: u64) {
        let freed = self.files.extract_if(.., |file| file.header.number < number).collect();
        self.release(freed);
        assert!(!self.files.is_empty(), "truncation must leave at least one log file");
    }

    /// Continues the log in a fresh file whose first record has `next_sequence`. Frees the chain's
    /// files that hold nothing below that sequence. The header is written but not synced: the
    /// caller must append a record that marks the end of recovery, and sync. `headers` are the
    /// header copies that the scan returned.
    ///
    /// # Errors
    /// [`DiskError::DiskFull`] or another error if a file must be created and that fails.
    pub fn resume(
        mut self,
        next_sequence: u64,
        headers: HeaderCopies,
    ) -> Result<(Arc<FilePool>, ChainWriter), DiskError> {
        let emptied = self.split_off(next_sequence);
        self.release(emptied);
        let (fs, damaged) = (Arc::clone(&self.fs), std::mem::take(&mut self.damaged));
        let (pool, mut writer) = self.into_writer(headers)?;
        // Require one data block: a free file that was truncated may have space only for its
        // header.
        if !writer.roll(next_sequence, BLOCK_BYTES)? {
            pool.create_first()?;
            let rolled = writer.roll(next_sequence, BLOCK_BYTES)?;
            assert!(
                rolled,
                "cannot roll the log during recovery: the preallocated file is missing"
            );
        }
        damaged.iter().try_for_each(|path| remove_if_there(&*fs, path))?;
        Ok((pool, writer))
    }

    /// Removes the files that begin at or above `sequence` from the chain, and returns them.
    fn split_off(&mut self, sequence: u64) -> Vec<Arc<ChainFile>> {
        self.files.extract_if(.., |file| file.header.first_sequence >= sequence).collect()
    }

    /// Marks files as free for reuse, or for deletion if they are damaged.
    fn release(&mut self, files: Vec<Arc<ChainFile>>) {
        for file in files {
            match file.is_damaged() {
                true => self.damaged.push(file.path.clone()),
                false => self.free.push(FreeFile::of(&file)),
            }
        }
    }

    /// Repairs the headers that survive only as copies, and creates a writer without a current
    /// file.
    fn into_writer(
        mut self,
        headers: HeaderCopies,
    ) -> Result<(Arc<FilePool>, ChainWriter), DiskError> {
        self.stamp_free_files()?;
        self.erase_bad_headers()?;
        self.restore_headers(&headers)?;
        let RecoveredChain { files, fs, config, free, list, next_slot, highest_number, .. } = self;
        let list = ListFile::open(&*fs, &config.dir, config.owner, &list)?;
        let dir = config.dir.clone();
        let pool = FilePool::new(Arc::clone(&fs), config, files, free, next_slot, highest_number);
        sync_dir(&*fs, &dir)?;
        let writer = ChainWriter::new(Arc::clone(&pool), list, headers.last_group);
        Ok((pool, writer))
    }

    /// Stamps the free files that have no stamp. A file whose header block is unreadable cannot be
    /// stamped, and is deleted.
    fn stamp_free_files(&mut self) -> Result<(), DiskError> {
        let headers = FileHeader::encode_unused(self.config.owner);
        for mut free_file in std::mem::take(&mut self.free) {
            if !free_file.is_stamped {
                let stamped = write_back(&*free_file.file, &free_file.path, &headers, 0);
                let is_unusable = match &stamped {
                    Err(DiskError::Fatal(failed)) => {
                        failed.what != CANNOT_SYNC && is_unreadable(&failed.source)
                    }
                    Err(DiskError::DiskFull { .. }) => true,
                    _ => false,
                };
                if is_unusable {
                    remove_if_there(&*self.fs, &free_file.path)?;
                    continue;
                }
                stamped?;
                free_file.is_stamped = true;
            }
            self.free.push(free_file);
        }
        Ok(())
    }

    /// Erases the bad headers outside the chain. Otherwise a later power loss that tears the file
    /// list would leave what looks like damage in both.
    fn erase_bad_headers(&self) -> Result<(), DiskError> {
        let blank = FileHeader::BLANK.encode(self.config.owner);
        let is_outside = |path: &&PathBuf| self.files.iter().all(|file| file.path != **path);
        for path in self.bad_headers.iter().filter(is_outside) {
            // The file may be deleted or unwritable, which must not prevent the start.
            if let Ok(file) = self.fs.open(path, OpenMode::Write, Caching::Buffered)
                && write_all_at(&*file, &mut [IoSlice::new(&blank)], 0).is_ok()
            {
                file.sync().map_err(|error| Fatal::new(CANNOT_SYNC, path, error))?;
            }
        }
        Ok(())
    }

    /// Rewrites lost file and frame headers from their copies, so that a second failure cannot
    /// destroy the only copy.
    fn restore_headers(&self, headers: &HeaderCopies) -> Result<(), DiskError> {
        for ChainFile { header, is_header_missing, path, file, .. } in
            self.files.iter().map(|file| &**file)
        {
            let own = is_header_missing.then(|| (header.encode(self.config.owner).to_vec(), 0));
            let restored =
                headers.restored.iter().filter(|found| found.file_number == header.number);
            let found = restored.map(|found| (found.header.clone(), found.position));
            let all: Vec<(Vec<u8>, u64)> = own.into_iter().chain(found).collect();
            if all.is_empty() {
                continue;
            }
            let write = |(bytes, position): &(Vec<u8>, u64)| {
                write_all_at(&**file, &mut [IoSlice::new(bytes)], *position)
            };
            match all.iter().try_for_each(write) {
                Ok(()) => tracing::info!(
                    path = %path.display(), headers = all.len(), "rewrote damaged log headers"
                ),
                Err(error) => tracing::warn!(
                    path = %path.display(), %error,
                    "cannot rewrite damaged headers in a log file, so their copies stay in use; \
                     check the disk, and replace it if it is failing"
                ),
            }
            // Ignore the error for a missing file, which has nothing to sync.
            match file.sync() {
                Err(error) if !is_unreadable(&error) => {
                    return Err(Fatal::new(CANNOT_SYNC, path, error).into());
                }
                _ => {}
            }
        }
        Ok(())
    }
}

const CANNOT_SYNC: &str = "cannot sync";

fn write_back(file: &dyn File, path: &Path, bytes: &[u8], position: u64) -> Result<(), DiskError> {
    write_all_at(file, &mut [IoSlice::new(bytes)], position)
        .map_err(|error| DiskError::of("cannot write", path, error))?;
    file.sync().map_err(|error| Fatal::new(CANNOT_SYNC, path, error).into())
}

pub(super) fn remove_if_there(fs: &dyn FileSystem, path: &Path) -> Result<(), DiskError> {
    match fs.remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(|error| DiskError::of("cannot remove", path, error)),
    }
}

impl RecoveredChain {
    /// Returns the first sequence of the oldest file that holds nothing below `sequence`.
    #[must_use]
    pub fn first_sequence_from(&self, sequence: u64) -> Option<u64> {
        let mut firsts = self.files.iter().map(|file| file.header.first_sequence);
        firsts.find(|first| *first >= sequence)
    }

    /// Returns the size of the largest group that fits in any file that startup may create.
    #[must_use]
    pub fn first_group_bytes_max(&self) -> u64 {
        self.config.first_file_bytes.min(FULL_DISK_FILE_BYTES) - BLOCK_BYTES
    }

    /// Like [`RecoveredChain::resume`], but the new file replaces all files from the one with
    /// `first_sequence` on. Given the new epoch, `group` must return `bytes` bytes of records that
    /// are equivalent to the replaced files. Everything is durable on return.
    ///
    /// # Errors
    /// As [`RecoveredChain::resume`].
    pub fn resume_replacing(
        mut self,
        first_sequence: u64,
        bytes: u64,
        group: impl FnOnce(u64) -> Vec<u8>,
        mut headers: HeaderCopies,
    ) -> Result<(Arc<FilePool>, ChainWriter), DiskError> {
        let replaced = self.split_off(first_sequence);
        // Keep the header copies at the start of the first replaced file, which exist nowhere else.
        headers.last_group = replaced
            .first()
            .and_then(|file| GroupCopy::read(file, BLOCK_BYTES))
            .unwrap_or_default();
        let fs = Arc::clone(&self.fs);
        let (pool, mut writer) = self.into_writer(headers)?;
        if !writer.begin_file(first_sequence, bytes)? {
            pool.create_first()?;
            let begun = writer.begin_file(first_sequence, bytes)?;
            assert!(begun, "cannot roll the log during recovery: the preallocated file is missing");
        }
        let group = group(writer.epoch());
        writer.append(vec![IoSlice::new(&group)], bytes, &[])?;
        // Sync the data before linking, because the new header removes the replaced files from the
        // chain.
        writer.sync()?;
        writer.link()?;
        writer.sync()?;
        for file in replaced {
            if file.is_damaged() {
                remove_if_there(&*fs, &file.path)?;
            } else {
                pool.recycle(&file);
            }
        }
        Ok((pool, writer))
    }

    /// Continues after the last kept group, in the same file and epoch. Only for the test that
    /// shows why recovery must not do this.
    #[cfg(any(test, feature = "test-fs"))]
    pub fn resume_in_place(
        mut self,
        next_sequence: u64,
        position: u64,
    ) -> Result<(Arc<FilePool>, ChainWriter), DiskError> {
        self.split_off(next_sequence);
        let last = self.files.last().cloned();
        let (pool, mut writer) = self.into_writer(HeaderCopies::default())?;
        match last.filter(|last| position + BLOCK_BYTES <= last.bytes) {
            Some(last) => writer.continue_in_file(last, position),
            None => {
                if !writer.roll(next_sequence, 0)? {
                    pool.create_first()?;
                    writer.roll(next_sequence, 0)?;
                }
            }
        }
        Ok((pool, writer))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{chain::file_header::STAMP_AT, env::mem::MemFileSystem};

    fn config() -> ChainConfig {
        ChainConfig {
            dir: "/log".into(),
            owner: *b"TEST",
            file_bytes: 4 * BLOCK_BYTES,
            first_file_bytes: 4 * BLOCK_BYTES,
            files_max: 4,
            files_ready: 1,
            files_recycled_max: 2,
            writes: Caching::Buffered,
        }
    }

    /// Recovery reuses the files outside the chain, so none of them may become part of it again.
    #[test]
    fn the_chain_that_is_found_after_a_kill_survives_a_power_loss() {
        for (calls, seed) in (1..40).flat_map(|calls| (0..8).map(move |seed| (calls, seed))) {
            let mem = MemFileSystem::new();
            mem.create_dir_all("/log".as_ref()).unwrap();
            mem.sync_dir("/".as_ref()).unwrap();
            let open = || recover(Arc::new(mem.clone()), config(), 0);
            let start = |sequence| open()?.resume(sequence, HeaderCopies::default()).map(drop);
            let headers = || Vec::from_iter(open().unwrap().files.iter().map(|file| file.header));
            start(1).unwrap();
            mem.crash_at(mem.calls() + calls);
            assert!(start(2).is_ok() || mem.is_off());
            mem.kill();
            mem.crash_at(u64::MAX);
            let found = headers();
            mem.crash(seed);
            assert_eq!(headers(), found, "killed at call {calls}, seed {seed}");
        }
    }

    #[test]
    fn a_damaged_header_is_rewritten_even_if_the_stamp_is_readable() {
        let mem = MemFileSystem::new();
        let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
        let start = |sequence| {
            let chain = recover(Arc::clone(&fs), config(), 1).unwrap();
            let numbers: Vec<u64> = chain.files.iter().map(|file| file.header.number).collect();
            drop(chain.resume(sequence, HeaderCopies::default()).unwrap());
            numbers
        };
        assert_eq!(start(1), [0; 0]);
        mem.flip("/log/00000000000000000000.wal", 20, 0).unwrap();
        assert_eq!(start(2), [1]);
        mem.remove_file("/log/files".as_ref()).unwrap();
        assert_eq!(start(3), [1, 2], "a second loss must not meet the only copy");
    }

    fn start_at(mem: &MemFileSystem, sequence: u64) -> Result<(), DiskError> {
        let chain = recover(Arc::new(mem.clone()), config(), 1)?;
        chain.resume(sequence, HeaderCopies::default()).map(drop)
    }

    #[test]
    fn the_newest_file_is_not_taken_for_free_when_both_its_headers_are_damaged() {
        let (mem, newest) = (MemFileSystem::new(), Path::new("/log/00000000000000000001.wal"));
        (1..=2).for_each(|sequence| start_at(&mem, sequence).unwrap());
        mem.flip("/log/files", 20, 0).unwrap();
        mem.flip(newest, BLOCK_BYTES, 0).unwrap(); // a record
        start_at(&mem.fork(), 3).unwrap();
        for at in [20, STAMP_AT as u64] {
            mem.flip(newest, at, 0).unwrap();
            let refused = start_at(&mem, 3);
            let is_named =
                matches!(&refused, Err(DiskError::Corrupt { path, .. }) if path == newest);
            assert!(is_named, "{refused:?}");
        }
    }

    fn overwrite(mem: &MemFileSystem, path: &str, bytes: &[u8], position: u64) {
        let file = mem.open(path.as_ref(), OpenMode::Write, Caching::Buffered).unwrap();
        write_back(&*file, path.as_ref(), bytes, position).unwrap();
    }

    #[test]
    fn a_file_with_records_is_not_taken_for_unused_when_its_header_is_zeroed() {
        let list_damages: [fn(&MemFileSystem); 4] = [
            |mem| mem.flip("/log/files", 20, 0).unwrap(),
            |mem| overwrite(mem, "/log/files", &[0; 512], 0),
            |mem| overwrite(mem, "/log/files", &vec![0; 32 << 10], 0),
            |mem| mem.remove_file("/log/files".as_ref()).unwrap(),
        ];
        let newest = "/log/00000000000000000001.wal";
        for (case, damage_list) in list_damages.into_iter().enumerate() {
            let mem = MemFileSystem::new();
            (1..=2).for_each(|sequence| start_at(&mem, sequence).unwrap());
            damage_list(&mem);
            overwrite(&mem, newest, &[0; 512], 0);
            start_at(&mem.fork(), 3).expect("an unused file may have no stamp");

            overwrite(&mem, newest, b"a record", 2 * BLOCK_BYTES);
            let refused = start_at(&mem, 3).map_err(|error| error.to_string());
            assert!(refused.is_err_and(|text| text.contains(newest)), "case {case}");
        }
    }

    /// This is how [`RecoveredChain::resume_replacing`] fills a file.
    #[test]
    fn records_in_a_file_that_a_torn_list_was_to_add_are_no_damage() {
        let mem = MemFileSystem::new();
        let chain = recover(Arc::new(mem.clone()), config(), 1).unwrap();
        let (pool, mut writer) = chain.resume(1, HeaderCopies::default()).unwrap();
        pool.fill_one().unwrap();
        assert!(writer.begin_file(1, 64).unwrap());
        writer.append(vec![IoSlice::new(&[1; 64])], 64, &[]).unwrap();
        writer.sync().unwrap();
        mem.flip("/log/files", 20, 0).unwrap();
        start_at(&mem, 1).unwrap();
    }

    #[test]
    fn a_torn_header_and_a_list_that_is_torn_after_the_next_start_are_no_damage() {
        let mem = MemFileSystem::new();
        (1..=3).for_each(|sequence| start_at(&mem, sequence).unwrap());
        for slot in 1..=2 {
            mem.flip(format!("/log/{slot:020}.wal"), 20, 0).unwrap();
            mem.flip(format!("/log/{slot:020}.wal"), BLOCK_BYTES, 0).unwrap(); // a record
        }
        start_at(&mem, 2).unwrap(); // reuses one of the two, and leaves the other free
        mem.flip("/log/files", 4 * BLOCK_BYTES + 20, 0).unwrap();
        start_at(&mem, 3).unwrap();
    }

    /// Its old header would add the file to the chain twice, and removing one entry would delete
    /// the other's data.
    #[test]
    fn a_reused_file_is_not_mistaken_for_its_earlier_use() {
        for seed in 0..16 {
            let mem = MemFileSystem::new();
            mem.create_dir_all("/log".as_ref()).unwrap();
            mem.sync_dir("/".as_ref()).unwrap();
            let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
            let chain = recover(Arc::clone(&fs), config(), 0).unwrap();
            let (pool, mut writer) = chain.resume(1, HeaderCopies::default()).unwrap();
            for sequence in 2..4 {
                writer.append(vec![IoSlice::new(&[7; 64])], 64, &[]).unwrap();
                pool.fill_one().unwrap();
                assert!(writer.roll(sequence, BLOCK_BYTES).unwrap());
            }
            writer.append(vec![IoSlice::new(&[7; 64])], 64, &[]).unwrap();
            writer.sync().unwrap();
            assert_eq!(pool.recycle_below(2).unwrap(), 1);
            assert!(writer.roll(4, BLOCK_BYTES).unwrap());
            drop((pool, writer));
            // The file list includes the reused file, but its new header may not be on disk.
            mem.crash(seed);
            let chain = recover(Arc::clone(&fs), config(), 0).unwrap();
            let numbers: Vec<u64> = chain.files.iter().map(|file| file.header.number).collect();
            assert_eq!(numbers, [2, 3, 4], "seed {seed}");
        }
    }
}
