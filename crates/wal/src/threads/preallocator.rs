//! The preallocator thread: creates zeroed WAL files, so that the writer never waits for one to be
//! created, and replaces those that are too large, lack zeros or have expired.

use std::{fmt, sync::Arc, time::Instant};

use tidelog_journal::{
    chain::FilePool,
    env::FileSystem,
    error::{DiskError, Fatal},
};

use crate::{
    common::config::WalConfig,
    decisions::file_size::FileSize,
    files::early_segments::EarlyFilePool,
    shared::{
        disk_load::DiskLoad,
        disk_space::{DiskSpace, DiskUser},
        mailbox::Sender,
        requests::WriterRequests,
        shutdown::Shutdown,
        write_queue::WriteQueue,
    },
    sync,
    threads::Step,
};

/// Files that are worth less than the space for a WAL file: the copies of truncated records.
pub(crate) trait SpareFiles: fmt::Debug + Send + Sync {
    fn delete_if_space_is_low(&self);
}

/// The shared parts that the preallocator may touch.
#[derive(Debug)]
pub(crate) struct PreallocatorParts {
    pub(crate) config: Arc<WalConfig>,
    pub(crate) fs: Arc<dyn FileSystem>,
    pub(crate) pool: Arc<FilePool>,
    pub(crate) early_files: Option<Arc<EarlyFilePool>>,
    pub(crate) queue: Arc<WriteQueue>,
    pub(crate) disk_space: Arc<DiskSpace>,
    pub(crate) disk_load: Arc<DiskLoad>,
    pub(crate) shutdown: Arc<Shutdown>,
    pub(crate) spare_files: Arc<dyn SpareFiles>,
    pub(crate) writer: Sender<WriterRequests>,
}

/// The state of the thread that preallocates WAL files and early files.
#[derive(Debug)]
pub(crate) struct Preallocator {
    shared: PreallocatorParts,
    file_size: FileSize,
}

impl Preallocator {
    pub(crate) fn new(shared: PreallocatorParts) -> Preallocator {
        let found_bytes = shared.pool.largest_file_bytes();
        let file_size = FileSize::new(&shared.config, found_bytes, sync::now());
        Preallocator { shared, file_size }
    }

    /// Fits the WAL's files to the load as of `now`, and then steps. A stepped WAL must not depend
    /// on the clock, so it keeps the configured size.
    pub(crate) fn resize_and_step(&mut self, now: Instant) -> Result<Step, Fatal> {
        let pool = &self.shared.pool;
        let bytes = self.file_size.update(pool.written_bytes(), now);
        pool.set_file_bytes(bytes);
        pool.set_skips_zeros(self.shared.disk_load.cost().are_zeros_costly(now));
        self.step()
    }

    /// Makes the writer leave an unsuitable file, and deletes one that is free. Returns whether it
    /// deleted one.
    fn replace_unsuitable_files(&self) -> Result<bool, Fatal> {
        let pool = &self.shared.pool;
        // On a full disk, the WAL might not get the space back.
        if !pool.has_unsuitable_file() || self.shared.disk_space.is_full() || !pool.has_space() {
            return Ok(false);
        }
        if pool.can_roll_to_suitable_file() {
            self.shared.writer.send(WriterRequests { roll: true, ..Default::default() });
        }
        match pool.delete_unsuitable_file() {
            Ok(is_deleted) => Ok(is_deleted),
            Err(DiskError::Fatal(fatal)) => Err(fatal),
            Err(error) => {
                tracing::warn!(%error, "cannot delete an unused WAL file");
                Ok(false)
            }
        }
    }

    /// Rejects appends if a WAL file is needed and the disk has no space for it. Runs before
    /// clients are served, so that a node with too small a disk does not appear ready.
    pub(crate) fn check_free_space(&self) {
        self.shared.spare_files.delete_if_space_is_low();
        if self.shared.pool.wants_file() && !self.shared.pool.has_space() {
            self.report_disk_full();
        }
    }

    /// Preallocates one zeroed WAL file if one is needed, or else an early file.
    pub(crate) fn step(&mut self) -> Result<Step, Fatal> {
        if self.shared.queue.lock().is_closing && self.shared.shutdown.is_writer_done() {
            return Ok(Step::Done);
        }
        if self.replace_unsuitable_files()? {
            return Ok(Step::Backoff);
        }
        self.shared.spare_files.delete_if_space_is_low();
        if self.shared.disk_space.is_full() {
            // Appends are rejected until a WAL file is available again, so do not delay.
            self.shared.pool.unthrottle();
        }
        match self.fill() {
            Ok(is_created) => {
                self.shared.disk_space.set_full(DiskUser::Preallocator, None);
                if is_created {
                    self.shared.writer.wake();
                    return Ok(Step::Worked);
                }
                self.refill_early_files()
            }
            Err(DiskError::Fatal(fatal)) => Err(fatal),
            Err(error) => {
                if matches!(error, DiskError::DiskFull { .. }) {
                    self.report_disk_full();
                    self.refill_early_files()?; // also updates the pool's free space flag
                } else {
                    tracing::warn!(%error, "cannot create a WAL file now; trying again");
                }
                Ok(Step::Idle)
            }
        }
    }

    /// Creates a WAL file if one is needed, but not in the space that compaction needs.
    fn fill(&self) -> Result<bool, DiskError> {
        let pool = &self.shared.pool;
        if self.shared.config.wal_dir.is_none() && pool.wants_file() {
            self.shared.disk_space.check_room_beside_compaction(pool.free_bytes_needed())?;
        }
        pool.fill_throttled()
    }

    /// Creates an early file if the pool needs one. No append waits for this.
    fn refill_early_files(&self) -> Result<Step, Fatal> {
        let Some(early_files) = &self.shared.early_files else { return Ok(Step::Idle) };
        early_files.check_free_space(&*self.shared.fs);
        if self.shared.disk_space.is_full() {
            return Ok(Step::Idle); // the remover would delete the file at once
        }
        match early_files.refill(&*self.shared.fs, self.shared.disk_load.cost().is_remote()) {
            Ok(is_created) => Ok(if is_created { Step::Worked } else { Step::Idle }),
            Err(DiskError::Fatal(fatal)) => Err(fatal),
            Err(error) => {
                tracing::debug!(%error, "cannot preallocate a segment file for large batches now");
                Ok(Step::Idle)
            }
        }
    }

    fn report_disk_full(&self) {
        self.shared
            .disk_space
            .set_full(DiskUser::Preallocator, Some(self.shared.pool.free_bytes_needed()));
    }
}
