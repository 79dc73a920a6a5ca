//! Partition logs on a real disk, whose WAL the benchmark steps explicitly.

use std::sync::{
    Arc,
    atomic::{AtomicI64, Ordering},
};

use prometheus::Registry;
use tempfile::TempDir;
use tidelog_journal::env::os_file_system::StdFileSystem;
use tidelog_protocol::batch::builder::BatchBuilder;
use tidelog_types::{Entry, LeaderEpoch, Offset, TopicIdPartition, Uuid};
use tidelog_wal::{Log, LogObserver, LogSettings, Snapshot, SteppedWal, WalConfig, WalMetrics};

const PARTITIONS: i32 = 4;
const EPOCH: LeaderEpoch = LeaderEpoch(1);
/// The number of bytes after which the WAL's background work runs, well before producers would be
/// throttled.
const SPILL_AFTER_BYTES: u64 = 16 << 20;

pub struct SteppedLog {
    stepped: SteppedWal,
    logs: Vec<Log>,
    batch: Entry,
    bytes_since_spill: u64,
    _directory: TempDir,
}

/// The observer of an unreplicated partition, whose high watermark is its durable end offset.
struct SoleReplica(AtomicI64);

impl LogObserver for SoleReplica {
    fn on_durable(&self, durable_end: Offset) {
        self.0.store(durable_end.0, Ordering::Release);
    }

    fn high_watermark(&self) -> Offset {
        Offset(self.0.load(Ordering::Acquire))
    }

    fn snapshot(&self) -> Option<Snapshot> {
        None
    }
}

impl SteppedLog {
    pub fn new() -> SteppedLog {
        let directory = tempfile::tempdir().expect("a directory");
        let metrics = WalMetrics::register(&Registry::new()).expect("a registry of its own");
        let config = WalConfig::new(directory.path());
        // A small file would be full before the next is prepared, and `commit` would write nothing.
        let config = WalConfig { first_file_bytes: config.file_bytes, ..config };
        let (stepped, _) =
            SteppedWal::open(config, Arc::new(StdFileSystem), metrics).expect("a new log");
        let open = |partition| {
            let id = TopicIdPartition { topic_id: Uuid([1; 16]), partition };
            let sole = Arc::new(SoleReplica(AtomicI64::new(0)));
            stepped.wal().open_log(id, LogSettings::default(), sole).expect("a new partition")
        };
        let logs = (0..PARTITIONS).map(open).collect();
        let mut builder = BatchBuilder::new(0);
        (0..100).for_each(|_| builder.push(0, None, Some(&[7; 100])));
        let batch = builder.entry();
        SteppedLog { stepped, logs, batch, bytes_since_spill: 0, _directory: directory }
    }

    /// Queues batches of 100 records of 100 bytes, on one partition after the other.
    pub fn enqueue(&mut self, batches: usize) {
        for log in self.logs.iter().cycle().take(batches) {
            let mut batch = self.batch.clone();
            batch.assign_offset_and_epoch(log.log_end_offset(), EPOCH);
            let reserved = self.stepped.wal().try_reserve(batch.memory_bytes());
            let mut reserved = reserved.expect("a disk with room").expect("a log that has rested");
            self.bytes_since_spill += batch.memory_bytes();
            log.append(EPOCH, [batch], &mut reserved).expect("an open log");
        }
    }

    /// Writes and syncs all queued batches, and notifies the partitions.
    pub fn commit(&mut self) {
        self.stepped.write().expect("a disk that works");
    }

    /// Spills batches to segments once enough have accumulated.
    pub fn spill_if_due(&mut self) {
        if self.bytes_since_spill > SPILL_AFTER_BYTES {
            self.stepped.run_until_idle().expect("a disk that works");
            self.bytes_since_spill = 0;
        }
    }
}
