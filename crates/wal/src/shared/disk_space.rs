//! Which threads have found the disk full. Appends are rejected while any has.

use std::sync::{Arc, Mutex};

use tidelog_journal::env::FileSystem;

use crate::{
    common::{config::WalConfig, error::StorageError, metrics::WalMetrics},
    shared::{
        mailbox::Sender, memory_reservations::MemoryBudget, requests::WriterRequests,
        write_queue::WriteQueue,
    },
    sync::lock,
};

/// The state of a full disk.
#[derive(Debug)]
pub(crate) struct DiskSpace {
    config: Arc<WalConfig>,
    fs: Arc<dyn FileSystem>,
    metrics: Arc<WalMetrics>,
    queue: Arc<WriteQueue>,
    budget: Arc<MemoryBudget>,
    writer: Sender<WriterRequests>,
    disk_full: Mutex<SpaceNeeded>,
}

/// The thread that found the disk full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiskUser {
    Preallocator,
    Spill,
    /// The WAL writer. It overwrites preallocated files, so it runs out of space only on a
    /// copy-on-write file system.
    Writer,
}

/// The bytes that each thread needs, if it found the disk full.
#[derive(Debug, Default)]
struct SpaceNeeded {
    preallocator: Option<u64>,
    spill: Option<u64>,
    writer: Option<u64>,
}

impl DiskSpace {
    pub(crate) fn new(
        config: Arc<WalConfig>,
        fs: Arc<dyn FileSystem>,
        metrics: Arc<WalMetrics>,
        queue: Arc<WriteQueue>,
        budget: Arc<MemoryBudget>,
        writer: Sender<WriterRequests>,
    ) -> DiskSpace {
        DiskSpace { config, fs, metrics, queue, budget, writer, disk_full: Mutex::default() }
    }

    /// Returns whether any thread is currently blocked by a full disk.
    pub(crate) fn is_full(&self) -> bool {
        lock(&self.disk_full).needed().is_some()
    }

    /// Returns whether deleting files in the data directory would unblock a thread.
    pub(crate) fn is_data_volume_full(&self) -> bool {
        match self.config.wal_dir {
            Some(_) => lock(&self.disk_full).spill.is_some(),
            None => self.is_full(),
        }
    }

    /// Records the bytes that a thread needs because the disk is full, or `None` once it has space
    /// again. Appends are rejected while any thread needs space.
    pub(crate) fn set_full(&self, user: DiskUser, needed: Option<u64>) {
        let mut full = lock(&self.disk_full);
        let slot = match user {
            DiskUser::Preallocator => &mut full.preallocator,
            DiskUser::Spill => &mut full.spill,
            DiskUser::Writer => &mut full.writer,
        };
        if std::mem::replace(slot, needed).is_some() == needed.is_some() {
            return;
        }
        let wal_dir = self.config.wal_dir.as_ref().filter(|_| full.preallocator.is_some());
        let path = wal_dir.unwrap_or(&self.config.dir);
        let free = self.fs.free_bytes(path).unwrap_or_default();
        let all_needed = full.needed();
        self.metrics.disk_full.set(i64::from(all_needed.is_some()));
        match (needed, all_needed) {
            (Some(_), Some(needed)) => tracing::error!(
                path = %path.display(), free, needed,
                "disk full: appends are refused until there is room"
            ),
            (None, None) => tracing::info!(free, "disk no longer full: appends are accepted"),
            (_, Some(_)) | (Some(_), None) => {}
        }
        // The queue stays locked, so that this never replaces the rejection that a close sets.
        let queue = self.queue.lock();
        if !queue.is_closing {
            self.budget.set_rejection(all_needed.map(|needed| StorageError::DiskFull {
                free,
                needed,
                path: path.clone(),
            }));
        }
        drop(queue);
        drop(full);
        // Wake the writer, which may hold batches that cannot be written now.
        self.writer.wake();
    }
}

impl SpaceNeeded {
    /// Returns the total bytes needed, or `None` if no thread found the disk full.
    fn needed(&self) -> Option<u64> {
        let users = [self.preallocator, self.spill, self.writer].into_iter().flatten();
        users.reduce(|all, needed| all + needed)
    }
}
