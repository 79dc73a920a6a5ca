//! Tests that a partition's transactions survive their move to files, compaction and restarts.

use std::{ops::Range, path::PathBuf, sync::mpsc};

use tidelog_protocol::batch::{builder::marker_batch, validation};
use tidelog_types::transaction_messages::{
    EndTxnMarker, ProducerIdAndEpoch,
    TransactionResult::{self, Abort, Commit},
};
use tidelog_wal::{CleanerConfig, CompactionConfig, CompactionTime};

use super::*;
use crate::partition::compaction_scheduler::Rewriter;

const EPOCH: LeaderEpoch = LeaderEpoch(1);
const PRODUCER: ProducerIdAndEpoch =
    ProducerIdAndEpoch { id: ProducerId(7), epoch: ProducerEpoch(0) };
/// The offsets of a committed and an aborted transaction, with one record each.
const PAIR_OFFSETS: i64 = 4;

/// The only replica of a compacted partition, which moves every 8 aborts to a file.
struct SoleReplica {
    fs: MemFileSystem,
    wal: SteppedWal,
    partition: Partition,
}

impl SoleReplica {
    fn start(fs: MemFileSystem) -> SoleReplica {
        let mut config = WalConfig { aborts_per_file: 8, ..WalConfig::new("/data") };
        (config.file_bytes, config.first_file_bytes) = (1 << 20, 1 << 20);
        let metrics = WalMetrics::register(&Registry::new()).unwrap();
        let (wal, recovered) = SteppedWal::open(config, Arc::new(fs.clone()), metrics).unwrap();
        let compaction = Some(CompactionConfig {
            min_dirty_ratio: 0.0,
            min_lag_ms: 0,
            max_lag_ms: i64::MAX,
            delete_retention_ms: 0,
        });
        let settings = LogSettings { segment_bytes: 2000, compaction, ..LogSettings::default() };
        let (id, found) = (TopicIdPartition::default(), recovered.partitions.first());
        let clock = Arc::new(SystemClock::default());
        let partition = Partition::open(wal.wal(), id, found, settings, clock).unwrap();
        let leadership = Leadership {
            leader_epoch: EPOCH,
            partition_epoch: PartitionEpoch(1),
            isr: vec![ONE],
            replicas: vec![ONE],
            min_insync_replicas: 1,
        };
        partition.lead(ONE, &leadership);
        SoleReplica { fs, wal, partition }
    }

    /// Stops cleanly, deletes the files with this extension, and starts again.
    fn restart_without(self, extension: &str) -> SoleReplica {
        let lost = self.fs.clone();
        self.wal.close().unwrap();
        files(&lost, extension).iter().for_each(|path| lost.remove_file(path).unwrap());
        SoleReplica::start(lost)
    }

    /// Writes pairs of transactions, all with the same key, and spills them.
    fn write_pairs(&mut self, pairs: i64) {
        for result in (0..pairs).flat_map(|_| [Commit, Abort]) {
            self.write_transaction(result);
        }
        self.wal.write().unwrap();
        self.delete_below(0);
    }

    fn write_transaction(&self, result: TransactionResult) {
        let batch = BatchBuilder::new(0).producer(PRODUCER.id, PRODUCER.epoch, 0).transactional();
        let marker = marker_batch(PRODUCER, EndTxnMarker { result, coordinator_epoch: EPOCH }, 0);
        for entry in [batch.record(0, Some(b"key"), Some(b"value")).entry(), marker] {
            let mut reserved = self.wal.wal().try_reserve(entry.memory_bytes()).unwrap().unwrap();
            let partition = &self.partition;
            partition
                .append_from_coordinator(EPOCH, entry, Acks::All, None, &mut reserved)
                .unwrap();
        }
    }

    /// Raises the log start offset, which also spills the log and writes a checkpoint.
    fn delete_below(&mut self, offset: i64) {
        self.partition.log().advance_log_start(Offset(offset), Box::new(|| {}));
        self.wal.run_until_idle().unwrap();
    }

    fn compact(&mut self) {
        let mut cleaner = self.wal.cleaner(Arc::new(Rewriter), CleanerConfig::default());
        self.wal.wal().run_compaction(CompactionTime::at(1_000_000));
        while cleaner.run().unwrap() {
            self.wal.run_until_idle().unwrap();
        }
    }

    /// Returns the batches from `from` on that a `read_committed` consumer doesn't skip as aborted.
    fn consume(&mut self, from: i64) -> Vec<Entry> {
        let end = self.partition.offsets(EPOCH).unwrap().last_stable_offset;
        let (mut next, mut consumed) = (Offset(from), Vec::new());
        while next < end {
            let mut range = self.partition.stable_range(next, end).unwrap();
            let (log, offsets) = (self.partition.log(), next..range.end_offset);
            let batches =
                match log.read_with_aborts(offsets, 999, true, &range.abort_files).unwrap() {
                    ReadOutcome::Entries(batches) => batches,
                    ReadOutcome::Cold(read) => {
                        let (sender, receiver) = mpsc::sync_channel(1);
                        log.send_cold(read, Box::new(move |read| sender.send(read).unwrap()))
                            .unwrap();
                        self.wal.run_reader();
                        let read = receiver.try_recv().unwrap().unwrap();
                        range.aborts.extend(read.aborts);
                        read.chunks.into_iter().flat_map(validation::split).collect()
                    }
                };
            next = batches.last().unwrap().batch_header().next_offset();
            consumed.extend(batches.into_iter().filter(|batch| {
                let offset = batch.batch_header().base_offset;
                !range.aborts.iter().any(|it| (it.first_offset..it.marker_offset).contains(&offset))
            }));
        }
        consumed
    }

    /// Returns the offsets of the records that a `read_committed` consumer gets from `from` on.
    fn records(&mut self, from: i64) -> Vec<i64> {
        let headers = self.consume(from).into_iter().map(|batch| batch.batch_header());
        let records = headers.filter(|it| !it.is_control() && it.records_count > 0);
        records.map(|it| it.base_offset.0).collect()
    }

    /// Returns the number of aborts in memory, and of files on disk.
    fn aborts(&self) -> (usize, usize) {
        (self.partition.shared.stable_aborts().recent.len(), files(&self.fs, "aborted").len())
    }
}

fn files(fs: &MemFileSystem, extension: &str) -> Vec<PathBuf> {
    // "snapshot" also matches combined snapshots.
    let matches = |it: &std::ffi::OsStr| it.to_string_lossy().starts_with(extension);
    fs.files().into_iter().filter(|it| it.extension().is_some_and(matches)).collect()
}

/// Returns the offsets of the committed records in these pairs of transactions.
fn committed(pairs: Range<i64>) -> Vec<i64> {
    pairs.map(|pair| pair * PAIR_OFFSETS).collect()
}

#[test]
fn aborts_in_files_hide_their_records_after_restarts_that_lose_files_or_snapshots() {
    let mut replica = SoleReplica::start(MemFileSystem::new());
    for (round, lost) in (1..).zip(["nothing", "aborted", "snapshot"]) {
        let pairs = 27 * round;
        replica.write_pairs(26);
        // These are still in the WAL, so the stop takes a snapshot.
        [Commit, Abort].into_iter().for_each(|result| replica.write_transaction(result));
        replica = replica.restart_without(lost);
        assert_eq!(replica.records(0), committed(0..pairs), "without {lost}");
        replica.delete_below(0);
        assert_eq!(replica.aborts().0, pairs as usize % 8, "without {lost}");
    }
}

#[test]
fn a_file_of_aborts_is_deleted_with_its_last_marker() {
    let mut replica = SoleReplica::start(MemFileSystem::new());
    replica.write_pairs(20);
    for (log_start, files) in [(8 * PAIR_OFFSETS - 1, 2), (8 * PAIR_OFFSETS, 1), (70, 0)] {
        replica.delete_below(log_start);
        assert_eq!(replica.aborts().1, files, "from {log_start}");
        assert_eq!(replica.records(log_start), committed((log_start + 3) / PAIR_OFFSETS..20));
    }
}

/// A snapshot could otherwise lose aborts whose records a crash brings back.
#[test]
fn aborts_are_kept_until_the_deletion_of_their_markers_is_durable() {
    let mut replica = SoleReplica::start(MemFileSystem::new());
    replica.write_pairs(3);
    let waiter = ProduceWaiter { wait: ProduceWait::new(1), slot: 0 };
    replica.partition.delete_records(None, waiter).unwrap();
    assert_eq!(replica.aborts(), (3, 0));
    replica.wal.run_until_idle().unwrap();
    assert_eq!(replica.aborts(), (0, 0));
}

#[test]
fn a_compacted_log_replays_without_an_open_transaction() {
    let mut replica = SoleReplica::start(MemFileSystem::new());
    for _ in 0..4 {
        replica.write_pairs(20);
        replica.compact();
    }
    let (batches, records) = (replica.consume(0), replica.records(0));
    let markers = |result| {
        let markers = batches.iter().filter_map(EndTxnMarker::in_batch);
        markers.filter(|marker| marker.result == result).count()
    };
    assert!(records.len() < 10 && records.ends_with(&committed(79..80)), "{records:?}");
    assert!(markers(Commit) < 40, "{} commit markers are left", markers(Commit));
    assert_eq!(markers(Abort), 80);
    for lost in ["aborted", "snapshot"] {
        replica = replica.restart_without(lost);
        assert_eq!(replica.partition.open_transactions(), [], "without {lost}");
        assert_eq!(replica.records(0), records, "without {lost}");
    }
}
