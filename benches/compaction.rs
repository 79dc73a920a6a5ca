//! Benchmarks one compaction pass over a log on disk in which most records are superseded.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use crossbeam::channel::{Receiver, Sender, bounded};
use prometheus::Registry;
use tempfile::TempDir;
use tidelog_broker::partition::compaction_scheduler::Rewriter;
use tidelog_journal::env::os_file_system::StdFileSystem;
use tidelog_protocol::batch::builder::BatchBuilder;
use tidelog_types::{Compression, LeaderEpoch, Offset, TopicIdPartition, Uuid};
use tidelog_wal::{
    CleanerConfig, CompactionConfig, CompactionTime, Log, LogObserver, LogSettings, Snapshot,
    SteppedWal, Wal, WalConfig, WalMetrics,
};

/// Bytes of the log before it is compacted.
const LOG_BYTES: u64 = 64 << 20;
const RECORDS_PER_BATCH: u64 = 100;
const VALUE_BYTES: usize = 200;
/// Keys, each of which is written again and again.
const KEYS: u64 = 20_000;
/// The timeout for a compaction pass, far longer than one takes.
const PASS_TIMEOUT: Duration = Duration::from_secs(600);

/// The observer of an unreplicated partition, whose durable records may all be compacted.
struct SoleReplica {
    durable_end: Mutex<Offset>,
    /// Notified each time the cleaner searches for logs to compact.
    searches: Sender<()>,
}

impl LogObserver for SoleReplica {
    fn on_durable(&self, durable_end: Offset) {
        *self.durable_end.lock().unwrap_or_else(PoisonError::into_inner) = durable_end;
    }

    fn high_watermark(&self) -> Offset {
        *self.durable_end.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn snapshot(&self) -> Option<Snapshot> {
        None
    }

    fn stable_offset(&self) -> Offset {
        // There is no receiver while the log is being filled.
        let _ = self.searches.try_send(());
        self.high_watermark()
    }
}

fn config_of(directory: &TempDir) -> (WalConfig, WalMetrics) {
    let metrics = WalMetrics::register(&Registry::new()).expect("a registry of its own");
    (WalConfig::new(directory.path()), metrics)
}

/// Opens the WAL's only partition. The receiver is notified each time the cleaner searches for logs
/// to compact.
fn open_partition(wal: &Wal) -> (Log, Receiver<()>) {
    let compaction = CompactionConfig {
        min_dirty_ratio: 0.0,
        min_lag_ms: 0,
        max_lag_ms: i64::MAX,
        delete_retention_ms: i64::MAX,
    };
    let settings = LogSettings {
        segment_bytes: LOG_BYTES / 8,
        compaction: Some(compaction),
        ..LogSettings::default()
    };
    let id = TopicIdPartition { topic_id: Uuid([1; 16]), partition: 0 };
    let (searches, searched) = bounded(1);
    let partition = Arc::new(SoleReplica { durable_end: Mutex::default(), searches });
    let log = wal.open_log(id, settings, Arc::clone(&partition) as _).expect("a partition");
    partition.on_durable(log.durable_end_offset());
    (log, searched)
}

/// Writes a log and closes it, so that all of it is in segments.
fn fill(directory: &TempDir, codec: Compression) {
    let (config, metrics) = config_of(directory);
    let (mut stepped, _) =
        SteppedWal::open(config, Arc::new(StdFileSystem), metrics).expect("a log");
    let (log, _) = open_partition(stepped.wal());
    let (mut random, mut bytes) = (1_u64, 0);
    while bytes < LOG_BYTES {
        let mut batch = BatchBuilder::new(0).compressed(codec);
        for _ in 0..RECORDS_PER_BATCH {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let key = (random >> 33) % KEYS;
            let value = format!("{random:020}").repeat(VALUE_BYTES / 20);
            batch.push(0, Some(&key.to_be_bytes()), Some(value.as_bytes()));
        }
        let mut entry = batch.entry();
        entry.assign_offset_and_epoch(log.log_end_offset(), LeaderEpoch(0));
        bytes += entry.len() as u64;
        let mut reservation = loop {
            match stepped.wal().try_reserve(entry.memory_bytes()).expect("a disk with room") {
                Some(reservation) => break reservation,
                None => stepped.run_until_idle().expect("a disk that works"),
            }
        };
        log.append(LeaderEpoch(0), vec![entry], &mut reservation).expect("a log that takes it");
    }
    stepped.close().expect("a disk with room");
}

/// How long one pass over a fresh log takes.
fn pass(codec: Compression) -> Duration {
    let directory = tempfile::tempdir().expect("a directory");
    fill(&directory, codec);
    let (config, metrics) = config_of(&directory);
    let (wal, _) = Wal::open(config, Arc::new(StdFileSystem), metrics.clone()).expect("a log");
    let (_log, searched) = open_partition(&wal);
    wal.start_cleaner(Arc::new(Rewriter), CleanerConfig::default()).expect("a thread");
    let began = Instant::now();
    wal.run_compaction(CompactionTime::at(1));
    while metrics.cleaner_passes.get() == 0 {
        searched.recv_timeout(PASS_TIMEOUT).expect("the cleaner works");
        // The cleaner's next search begins once the pass has ended, and wakes this loop.
        wal.run_compaction(CompactionTime::at(1));
    }
    let took = began.elapsed();
    assert!(metrics.cleaner_removed_records.get() > 0, "there were older records");
    wal.flush_and_close().expect("a disk with room");
    took
}

fn compaction(criterion: &mut Criterion) {
    let mut benches = criterion.benchmark_group("compaction");
    benches.throughput(Throughput::Bytes(LOG_BYTES)).sample_size(10);
    for codec in [Compression::None, Compression::Zstd] {
        benches.bench_function(format!("one pass, {codec:?}"), |bencher| {
            bencher.iter_custom(|passes| (0..passes).map(|_| pass(codec)).sum());
        });
    }
}

criterion_group!(benches, compaction);
criterion_main!(benches);
