//! A chain of log files: numbered, preallocated, zero-filled and recycled, each linked to its
//! predecessor.
//!
//! The WAL and the Raft log are both written this way, and each defines the contents of its own
//! write groups. The contract, from the writer's side:
//!
//! * Every appended record has a **sequence** that increases without gaps.
//!   [`RecoveredChain::resume`] and [`ChainWriter::roll`] set the first sequence of a new file.
//!   That sequence also *seals* the previous file: records there with this or a higher sequence are
//!   not part of the log.
//! * A file's header (number, random epoch, first sequence, predecessor) has its own sector and
//!   becomes durable with the file's first synced group. A second copy is in the file list, which
//!   is durable before the first group is written. Every record must carry the file's epoch,
//!   because a recycled file is full of old records and a payload can look like a record.
//! * A group starts on a 4 KiB boundary and is written by one [`ChainWriter::append`], so synced
//!   data is never rewritten. Each group is preceded by copies of the previous group's frame
//!   headers.
//! * A write that fails for lack of space does not change the log, and is retried unchanged.
//! * Recovery always continues in a fresh file. Overwriting the position of a lost record could
//!   revive the stale records after it.
//! * [`FilePool::recycle_below`] may be called only after whatever made the older files obsolete is
//!   durable.
//! * Recovery trusts only what is on disk. After a failed sync, pages may be clean in memory but
//!   missing on disk. That can affect only the newest file, because a header is written only when
//!   everything below its first sequence is durable. So recovery syncs the newest file and drops
//!   its cached pages before reading it; the other files are read as they are.
//!
//! A reader that still holds a file while it is recycled sees a different epoch, never wrong
//! records.

mod file_header;
mod file_header_backup;
mod file_pool;
mod log_file_discovery;
mod recover_and_reopen;
mod write_group_header;
mod writer;
mod zeroing_throttle;

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

pub use file_header::COUNT_END;
pub use file_header::{FileHeader, HEADER_BYTES, HeaderError};
pub use file_pool::FULL_DISK_FILE_BYTES;
pub use file_pool::FilePool;
pub use log_file_discovery::{FoundFiles, is_chain_file};
pub use recover_and_reopen::{RecoveredChain, recover};
pub use write_group_header::{GroupCopy, header_to_copy};
pub use writer::ChainWriter;
pub use zeroing_throttle::ZEROS_PER_SECOND_MIN;

use crate::{
    env::{Caching, File, read_exact_at},
    error::{DiskError, is_unreadable},
};

/// Groups start on a multiple of this, in bytes; a file's first group follows its header block.
pub const BLOCK_BYTES: u64 = 4096;

/// The configuration of one file chain, which has its own directory.
#[derive(Debug, Clone)]
pub struct ChainConfig {
    /// The directory; created if missing.
    pub dir: PathBuf,
    /// A tag in each file header that identifies the log to which the file belongs.
    pub owner: [u8; 4],
    /// Bytes of one file, header block included.
    pub file_bytes: u64,
    /// Bytes of the file that is created when none is ready at start-up.
    pub first_file_bytes: u64,
    /// The maximum number of files at a time, including the ready ones.
    pub files_max: usize,
    /// The number of zero-filled files to keep ready.
    pub files_ready: usize,
    /// The maximum number of ready files. Files that are freed beyond it are deleted instead of
    /// recycled.
    pub files_recycled_max: usize,
    /// Whether groups are written with direct I/O, which suits a log that is read only at startup.
    pub writes: Caching,
}

/// A file of the chain. Its contents start at [`BLOCK_BYTES`].
#[derive(Debug)]
pub struct ChainFile {
    /// The file's header.
    pub header: FileHeader,
    /// Whether the file's header block is damaged: neither the header nor the stamp is readable.
    pub is_own_header_lost: bool,
    /// Whether the header is known only from the file list, because it is damaged or was never
    /// written.
    pub is_header_missing: bool,
    /// The file's path.
    pub path: PathBuf,
    /// The file's length in bytes, including the header block.
    pub bytes: u64,
    /// The open file handle.
    pub file: Arc<dyn File>,
    /// Whether any block of the file was unreadable.
    pub has_lost_blocks: AtomicBool,
}

impl ChainFile {
    /// Returns whether the file is damaged and must not be recycled. Its remaining bad blocks would
    /// later look like an unreadable end of the log.
    fn is_damaged(&self) -> bool {
        self.is_own_header_lost || self.has_lost_blocks.load(Ordering::Relaxed)
    }

    /// Reads `bytes` bytes from `position`.
    ///
    /// # Errors
    /// The read error, classified by [`DiskError::of`].
    pub fn read(&self, position: u64, bytes: usize) -> Result<Vec<u8>, DiskError> {
        let mut buffer = vec![0; bytes];
        self.read_into(&mut buffer, position)?;
        Ok(buffer)
    }

    /// Fills `buffer` from `position` on.
    ///
    /// # Errors
    /// The read error, classified by [`DiskError::of`].
    pub fn read_into(&self, buffer: &mut [u8], position: u64) -> Result<(), DiskError> {
        read_exact_at(&*self.file, buffer, position)
            .map_err(|error| DiskError::of("cannot read", &self.path, error))
    }

    /// Like [`ChainFile::read_into`], but fills unreadable blocks with zeros.
    ///
    /// # Errors
    /// If the read fails for any other reason.
    pub fn read_best_effort(&self, buffer: &mut [u8], position: u64) -> Result<(), DiskError> {
        let failed = |error| DiskError::of("cannot read", &self.path, error);
        match read_exact_at(&*self.file, buffer, position) {
            Err(error) if is_unreadable(&error) => {}
            read => return read.map_err(failed),
        }
        let mut done = 0;
        while done < buffer.len() {
            let at = position + done as u64;
            let block_end = (at / BLOCK_BYTES + 1) * BLOCK_BYTES;
            let part = done..buffer.len().min(done + (block_end - at) as usize);
            done = part.end;
            let part = &mut buffer[part];
            match read_exact_at(&*self.file, part, at) {
                Err(error) if is_unreadable(&error) => {
                    self.has_lost_blocks.store(true, Ordering::Relaxed);
                    part.fill(0);
                }
                read => read.map_err(failed)?,
            }
        }
        Ok(())
    }
}

/// A preallocated file that holds no needed data and is ready to be written.
#[derive(Debug)]
pub struct FreeFile {
    path: PathBuf,
    bytes: u64,
    file: Arc<dyn File>,
    /// Whether the header block has a stamp: the blank marker or the header of an earlier use.
    is_stamped: bool,
    /// Whether this process has created the file and never written a record to it.
    is_blank: bool,
}

impl FreeFile {
    /// Wraps a chain file whose contents are no longer needed.
    fn of(file: &ChainFile) -> FreeFile {
        assert!(
            !file.is_own_header_lost,
            "log file {} has a damaged header and must not be reused",
            file.header.number
        );
        let (path, bytes) = (file.path.clone(), file.bytes);
        FreeFile { path, bytes, file: Arc::clone(&file.file), is_stamped: true, is_blank: false }
    }
}

/// Rounds a file size down to whole blocks, with a minimum of two: the header and one data block.
#[must_use]
pub fn whole_blocks(bytes: u64) -> u64 {
    (bytes - bytes % BLOCK_BYTES).max(2 * BLOCK_BYTES)
}

/// The next multiple of [`BLOCK_BYTES`], `position` itself if it is one.
#[must_use]
pub fn block_align(position: u64) -> u64 {
    position.next_multiple_of(BLOCK_BYTES)
}
