//! All shared parts of one data directory, as `Wal` and `Log` hold them.
//!
//! No thread's code can name `WalShared`. Each thread gets its own parts from `thread_parts`.

use std::sync::{Arc, atomic::Ordering};

use tidelog_journal::{chain::FilePool, env::FileSystem};

use crate::{
    common::{
        config::{Durability, WalConfig},
        error::StorageError,
        metrics::WalMetrics,
    },
    files::{early_segments::EarlyFilePool, file_cache::FileCache},
    shared::{
        cleanup_reports::CleanupReports,
        damage_report::DamageReports,
        direct_io_buffers::TailStaging,
        disk_load::DiskLoad,
        disk_space::DiskSpace,
        log_table::LogTable,
        mailbox::Mailbox,
        memory_reservations::MemoryBudget,
        read_jobs::ReadJobs,
        requests::{CleanerRequests, RemoverRequests, SpillRequests, WriterRequests},
        shutdown::Shutdown,
        spill_status::SpillStatus,
        write_queue::WriteQueue,
    },
    sync::AtomicBool,
};

/// The shared parts of one data directory, and the mailboxes of its threads.
#[derive(Debug)]
pub(crate) struct WalShared {
    pub(crate) config: Arc<WalConfig>,
    pub(crate) fs: Arc<dyn FileSystem>,
    pub(crate) metrics: Arc<WalMetrics>,
    pub(crate) files: Arc<FileCache>,
    pub(crate) pool: Arc<FilePool>,
    /// `None` if every batch goes through the WAL.
    pub(crate) early_files: Option<Arc<EarlyFilePool>>,
    pub(crate) staging: Arc<TailStaging>,
    pub(crate) budget: Arc<MemoryBudget>,
    pub(crate) queue: Arc<WriteQueue>,
    pub(crate) logs: Arc<LogTable>,
    pub(crate) disk_space: Arc<DiskSpace>,
    pub(crate) disk_load: Arc<DiskLoad>,
    pub(crate) damage: Arc<DamageReports>,
    pub(crate) read_jobs: Arc<ReadJobs>,
    pub(crate) spill_status: Arc<SpillStatus>,
    pub(crate) reports: Arc<CleanupReports>,
    pub(crate) shutdown: Arc<Shutdown>,
    /// Whether the folder of truncated records may have files. If not, it is never listed.
    pub(crate) may_have_truncated: AtomicBool,
    pub(crate) writer: Mailbox<WriterRequests>,
    pub(crate) spill: Mailbox<SpillRequests>,
    pub(crate) preallocator: Mailbox<()>,
    pub(crate) remover: Mailbox<RemoverRequests>,
    pub(crate) cleaner: Mailbox<CleanerRequests>,
}

/// The values from which the WAL continues after recovery.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RecoveredCounters {
    /// The sequence up to which all frames are synced.
    pub(crate) durable_sequence: u64,
    /// The first early file number that is not in use.
    pub(crate) next_early_file: u64,
}

impl WalShared {
    pub(crate) fn new(
        config: WalConfig,
        files: Arc<FileCache>,
        metrics: WalMetrics,
        pool: Arc<FilePool>,
        logs: LogTable,
        recovered: RecoveredCounters,
    ) -> WalShared {
        let config = Arc::new(config);
        let metrics = Arc::new(metrics);
        metrics.set_limits(&config);
        let budget = MemoryBudget::new(config.queue_bytes_max, config.tail_bytes_max);
        budget.charge_tail(logs.all().iter().map(|log| log.state().tail.bytes()).sum());
        // Early files require syncs: without them, a frame could survive a power loss while the
        // batch it points to does not.
        let has_early =
            config.durability == Durability::Synced && config.early_bytes_min < u64::MAX;
        let early_files =
            has_early.then(|| Arc::new(EarlyFilePool::new(&config, recovered.next_early_file)));
        let queue = Arc::new(WriteQueue::new(recovered.durable_sequence));
        let writer = Mailbox::default();
        let spill = Mailbox::default();
        let disk_space = DiskSpace::new(
            Arc::clone(&config),
            Arc::clone(files.fs()),
            Arc::clone(&metrics),
            Arc::clone(&queue),
            Arc::clone(&budget),
            writer.sender(),
        );
        let disk_load = Arc::new(DiskLoad::new(
            Arc::clone(&config),
            Arc::clone(&metrics),
            Arc::clone(&pool),
            early_files.clone(),
        ));
        let damage =
            DamageReports::new(Arc::clone(&config), Arc::clone(&metrics), spill.sender(), &logs);
        WalShared {
            fs: Arc::clone(files.fs()),
            staging: Arc::new(TailStaging::new(&config)),
            logs: Arc::new(logs),
            disk_space: Arc::new(disk_space),
            damage: Arc::new(damage),
            read_jobs: Arc::new(ReadJobs::new(Arc::clone(&config), Arc::clone(&disk_load))),
            spill_status: Arc::new(SpillStatus::new()),
            reports: Arc::default(),
            shutdown: Arc::default(),
            may_have_truncated: AtomicBool::new(false),
            preallocator: Mailbox::default(),
            remover: Mailbox::default(),
            cleaner: Mailbox::default(),
            config,
            metrics,
            files,
            pool,
            early_files,
            budget,
            queue,
            disk_load,
            writer,
            spill,
        }
    }

    /// Returns whether deleting files in the data directory would unblock a thread.
    pub(crate) fn is_data_disk_full(&self) -> bool {
        self.disk_space.is_data_volume_full()
    }

    /// Wakes the writer after an append, unless it waits for more frames.
    pub(crate) fn on_appended(&self) {
        let awaited = self.queue.awaited_frames.load(Ordering::SeqCst);
        if awaited == 0 || self.queue.lock().frames.len() >= awaited {
            self.writer.wake();
        }
    }

    /// Records that the writer has finished, and wakes the threads that exit after it.
    pub(crate) fn set_writer_done(&self) {
        self.shutdown.set_writer_done();
        self.pool.cancel_zeroing();
        self.spill.wake();
        self.preallocator.wake();
        self.remover.wake();
        self.cleaner.wake();
    }

    /// Rejects all further appends.
    pub(crate) fn close(&self) {
        self.queue.lock().is_closing = true;
        self.read_jobs.close();
        self.budget.set_rejection(Some(StorageError::Closed));
    }
}
