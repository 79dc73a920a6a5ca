//! Builds data directories to damage, by running short histories that use every feature that leaves
//! files behind.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use tidelog_base::lock;
use tidelog_journal::{checksum::crc32c, env::mem::MemFileSystem};
use tidelog_types::{BATCH_HEADER_LEN, Entry, Offset};

use super::{
    check_served::{Served, by_partition, open, verified},
    expected_wal_loss::WalFrames,
};
use crate::{
    BatchRewriter, CleanerConfig, CompactionConfig, DecompressedBatch, DecompressedRecord, Log,
    LogSettings, Snapshot, SteppedWal,
    tests::{
        model::Random,
        support::{EPOCH, TestObserver, WAL_VOLUME, batch, has_two_volumes, id},
    },
    threads::Step,
};

/// The partition numbers for each workload. Partition 0 only gets appends.
const TRUNCATED: usize = 1;
const COMPACTED: usize = 2;
const DELETED: usize = 3;
/// The partition that gets a few batches at the start and nothing afterwards.
const QUIET: usize = 4;
pub(super) const PARTITIONS: usize = 5;

/// A data directory as a history left it, with its expected contents.
pub(super) struct DataDirImage {
    pub(super) mem: MemFileSystem,
    /// The data that each partition serves if nothing is damaged.
    pub(super) undamaged: BTreeMap<usize, Served>,
    pub(super) frames: WalFrames,
}

/// A running stepped WAL and its open partitions.
pub(super) struct RunningNode {
    pub(super) wal: SteppedWal,
    pub(super) logs: Vec<(Log, Arc<TestObserver>)>,
}

impl DataDirImage {
    pub(super) fn make(seed: u64) -> DataDirImage {
        let mem = MemFileSystem::new();
        if has_two_volumes(seed) {
            mem.mount(WAL_VOLUME);
        }
        let mut random = Random::new(seed ^ 0xDA3A6E);
        let mut node = RunningNode::begin(&mem);
        for n in 0..3 {
            node.append(QUIET, 400, n);
        }
        for _ in 0..60 {
            node = node.step(&mem, &mut random);
        }
        if random.percent(50) {
            node.run_until_idle();
        }
        if random.percent(40) {
            node.close();
        } else {
            drop(node);
        }
        mem.kill();
        let undamaged =
            by_partition(&mut RunningNode::begin(&mem.fork())).expect("nothing is damaged");
        assert_eq!(verified(&mem), Ok(Vec::new()), "history {seed}");
        let frames = WalFrames::of(&mem);
        DataDirImage { mem, undamaged, frames }
    }
}

impl RunningNode {
    pub(super) fn begin(mem: &MemFileSystem) -> RunningNode {
        let (wal, _) = open(mem).expect("nothing is damaged");
        RunningNode::of(wal)
    }

    pub(super) fn of(wal: SteppedWal) -> RunningNode {
        let open = |partition: usize| {
            let observer = Arc::new(TestObserver::default());
            let log =
                wal.wal().open_log(id(partition as i32), settings(partition), observer.clone());
            let log = log.expect("the log is open");
            *lock(&observer.high_watermark) = log.durable_end_offset();
            (log, observer)
        };
        let logs = (0..PARTITIONS).map(open).collect();
        wal.wal().all_known_opened();
        RunningNode { wal, logs }
    }

    fn step(mut self, mem: &MemFileSystem, random: &mut Random) -> RunningNode {
        match random.below(100) {
            0..=59 => {
                let bytes = if random.percent(20) { 5000 } else { 800 };
                let partition = random.below(QUIET as u64) as usize;
                for _ in 0..=random.below(4) {
                    self.append(partition, random.below(bytes) as usize, random.below(20));
                }
            }
            60..=69 => self.spill(),
            70..=74 => self.truncate(random),
            75 => {
                let log = &self.logs[TRUNCATED].0;
                log.reset(EPOCH, log.log_end_offset().plus(5)).expect("an open log");
                self.write();
            }
            76..=79 => {
                let log = &self.logs[DELETED].0;
                let to = random.below(1 + log.durable_end_offset().0 as u64) as i64;
                log.advance_log_start(Offset(to), Box::new(|| {}));
                self.spill();
            }
            80..=83 => {
                self.spill();
                self.wal.wal().run_retention(i64::from(u8::MAX));
                self.run_until_idle();
            }
            84..=89 => self.compact(),
            90..=94 => self.run_until_idle(),
            _ => {
                drop(self);
                mem.kill();
                return RunningNode::begin(mem);
            }
        }
        self
    }

    pub(super) fn append(&mut self, partition: usize, bytes: usize, tag: u64) -> Entry {
        let log = self.logs[partition].0.clone();
        let records = if partition == COMPACTED { 1 } else { 1 + (tag % 3) as i32 };
        let entry = batch(log.log_end_offset(), records, bytes, tag);
        let mut reservation = loop {
            match self.wal.wal().try_reserve(entry.len() as u64) {
                Ok(Some(reservation)) => break reservation,
                _ => self.run_until_idle(),
            }
        };
        log.append(EPOCH, vec![entry.clone()], &mut reservation).expect("an open log");
        drop(reservation);
        while log.durable_end_offset() < log.log_end_offset() {
            self.write();
            self.wal.steppers.preallocator.step().expect("a disk that works");
            if log.durable_end_offset() < log.log_end_offset() {
                self.spill(); // the WAL is full
            }
        }
        self.update_observer(partition);
        entry
    }

    fn truncate(&mut self, random: &mut Random) {
        let (log, observer) = self.logs[TRUNCATED].clone();
        let (start, end) = (log.log_start_offset().0, log.log_end_offset().0);
        if start < end {
            let to = Offset(start + random.below((end - start) as u64) as i64);
            *lock(&observer.high_watermark) = log.log_start_offset();
            log.truncate(EPOCH, to).expect("nothing is damaged");
            self.write();
            self.update_observer(TRUNCATED);
        }
    }

    pub(super) fn compact(&mut self) {
        self.spill();
        let config = CleanerConfig { dedupe_bytes: 1 << 20, ..CleanerConfig::default() };
        let mut cleaner = self.wal.wal().cleaner(Arc::new(OneRecord), config);
        self.wal.wal().run_compaction(crate::CompactionTime::at(1_000_000));
        while cleaner.step().expect("a disk that works") != Step::Idle {
            while self.wal.steppers.spill.step().expect("a disk that works") == Step::Worked {}
        }
    }

    pub(super) fn write(&mut self) {
        self.wal.write().expect("a disk that works");
    }

    pub(super) fn spill(&mut self) {
        self.wal.wal().shared().spill.request_spill_of_all();
        while self.wal.steppers.spill.step().expect("a disk that works") == Step::Worked {}
    }

    pub(super) fn run_until_idle(&mut self) {
        self.wal.run_until_idle().expect("a disk that works");
    }

    pub(super) fn close(self) {
        drop(self.logs);
        self.wal.close().expect("a disk that works");
    }

    /// Updates the observer's high watermark and snapshot to the durable end offset, as the real
    /// partition would.
    fn update_observer(&self, partition: usize) {
        let (log, observer) = &self.logs[partition];
        let end_offset = log.durable_end_offset();
        *lock(&observer.high_watermark) = end_offset;
        *lock(&observer.snapshot) = Some(Snapshot { end_offset, bytes: state_at(end_offset) });
    }
}

/// Returns the snapshot contents that a test partition has at `end_offset`.
pub(super) fn state_at(end_offset: Offset) -> Bytes {
    Bytes::from(vec![end_offset.0 as u8; 100 + end_offset.0 as usize % 5000])
}

pub(super) fn settings(partition: usize) -> LogSettings {
    let always = CompactionConfig {
        min_dirty_ratio: 0.0,
        min_lag_ms: 0,
        max_lag_ms: i64::MAX,
        delete_retention_ms: 0,
    };
    LogSettings {
        // Each segment spans a few disk blocks.
        segment_bytes: 12_000,
        retention_bytes: if partition == DELETED { 30_000 } else { -1 },
        compaction: (partition == COMPACTED).then_some(always),
        ..LogSettings::default()
    }
}

/// A [`BatchRewriter`] that treats each batch as one record whose key is its first byte.
struct OneRecord;

impl BatchRewriter for OneRecord {
    fn decompress(&self, batch: &Entry, decompressed: &mut DecompressedBatch) -> bool {
        decompressed.bytes = batch.records.clone();
        decompressed.records = vec![DecompressedRecord {
            offset_delta: 0,
            bytes: (0, batch.records.len() as u32),
            key: Some((0, 1)),
            has_value: true,
            timestamp_ms: batch.batch_header().max_timestamp,
        }];
        batch.batch_header().records_count == 1
    }

    fn rewrite(&self, batch: &Entry, _: &DecompressedBatch, _: &[bool], _: Option<i64>) -> Entry {
        batch.clone()
    }

    fn empty(&self, batch: &Entry) -> Entry {
        let mut batch_header = batch.batch_header();
        batch_header.records_count = 0;
        batch_header.length = (BATCH_HEADER_LEN - 12) as i32;
        batch_header.crc = crc32c(&[&batch_header.encode()[21..]]);
        Entry { header: batch_header.encode(), records: Bytes::new() }
    }
}
