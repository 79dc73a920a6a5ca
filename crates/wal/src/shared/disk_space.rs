//! Which threads have found the disk full. Appends are rejected while any has.

use std::sync::{Arc, Mutex, atomic::Ordering};

use tidelog_journal::{env::FileSystem, error::DiskError};

use crate::{
    common::{config::WalConfig, error::StorageError, metrics::WalMetrics},
    shared::{
        mailbox::Sender, memory_reservations::MemoryBudget, requests::WriterRequests,
        write_queue::WriteQueue,
    },
    sync::{AtomicBool, AtomicU64, lock},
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
    /// The bytes that only compaction may use. No other data depends on it.
    compaction_room: AtomicU64,
    /// The last measurement, for callers that must not block.
    lacks_room_for_grace: AtomicBool,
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
        DiskSpace {
            config,
            fs,
            metrics,
            queue,
            budget,
            writer,
            disk_full: Mutex::default(),
            compaction_room: AtomicU64::new(0),
            lacks_room_for_grace: AtomicBool::new(false),
        }
    }

    /// Returns the free bytes of the data directory's disk. An unknown amount counts as enough.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.fs.free_bytes(&self.config.dir).unwrap_or(u64::MAX)
    }

    /// Returns whether less than `percent` of the data disk is free, as `df` counts.
    pub(crate) fn has_less_free_than(&self, percent: u64) -> bool {
        assert!(percent <= 100, "{percent} % of a disk can't be free");
        let (fs, dir) = (&self.fs, &self.config.dir);
        let space = fs.free_bytes(dir).ok().zip(fs.used_bytes(dir).ok());
        self.is_data_volume_full()
            || space.is_some_and(|(free, used)| free < free.saturating_add(used) / 100 * percent)
    }

    pub(crate) fn measure_room_for_grace(&self) {
        let is_low = self.has_less_free_than(self.config.grace_free_percent_min);
        self.lacks_room_for_grace.store(is_low, Ordering::Relaxed);
    }

    pub(crate) fn lacks_room_for_grace(&self) -> bool {
        self.lacks_room_for_grace.load(Ordering::Relaxed)
    }

    /// Sets the bytes that the spill and the preallocator leave to compaction.
    pub(crate) fn set_compaction_room(&self, bytes: u64) {
        self.compaction_room.store(bytes, Ordering::Relaxed);
    }

    /// Checks that a write of `bytes` to the data directory leaves compaction its room.
    pub(crate) fn check_room_beside_compaction(&self, bytes: u64) -> Result<(), DiskError> {
        let room = self.compaction_room.load(Ordering::Relaxed);
        if room > 0 && self.free_bytes() < bytes.saturating_add(room) {
            return Err(DiskError::DiskFull { path: self.config.dir.clone() });
        }
        Ok(())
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
        let room = if wal_dir.is_none() { self.compaction_room.load(Ordering::Relaxed) } else { 0 };
        let all_needed = full.needed().map(|needed| needed.saturating_add(room));
        let is_out_of_inodes = all_needed.is_some() && self.fs.is_out_of_inodes(path);
        self.metrics.disk_full.set(i64::from(all_needed.is_some()));
        match (needed, all_needed) {
            (Some(_), Some(needed)) => tracing::error!(
                path = %path.display(), free, needed, is_out_of_inodes,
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
                is_out_of_inodes,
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
