//! Makes directories: short histories with everything that leaves files behind.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use tidelog_journal::{checksum::crc32c, env::mem::MemFileSystem, lock};
use tidelog_types::{BATCH_HEADER_LEN, Entry, Offset};

use super::{
    survey::{Served, open, survey, verified},
    wal_frames::WalFrames,
};
use crate::{
    BatchRewriter, CleanerConfig, Compaction, Log, LogSettings, OpenedBatch, OpenedRecord,
    Snapshot, SteppedWal,
    tests::{
        model::Random,
        support::{EPOCH, Observer, batch, id},
    },
    threads::Step,
};

/// What becomes of each partition, by its number: to the first nothing does.
const TRUNCATED: usize = 1;
const COMPACTED: usize = 2;
const DELETED: usize = 3;
/// Has a few batches, from the beginning.
const QUIET: usize = 4;
pub(super) const PARTITIONS: usize = 5;

/// A directory, as a history left it.
pub(super) struct Image {
    pub(super) mem: MemFileSystem,
    /// What each partition serves if nothing is damaged.
    pub(super) whole: BTreeMap<usize, Served>,
    pub(super) frames: WalFrames,
}

/// A log that is being written, with its partitions.
pub(super) struct Life {
    pub(super) wal: SteppedWal,
    pub(super) logs: Vec<(Log, Arc<Observer>)>,
}

impl Image {
    pub(super) fn make(seed: u64) -> Image {
        let mem = MemFileSystem::new();
        let mut random = Random::new(seed ^ 0xDA3A6E);
        let mut life = Life::begin(&mem);
        for n in 0..3 {
            life.append(QUIET, 400, n);
        }
        for _ in 0..60 {
            life = life.step(&mem, &mut random);
        }
        if random.percent(50) {
            life.rest();
        }
        if random.percent(40) {
            life.close();
        } else {
            drop(life);
        }
        mem.kill();
        let whole = survey(&mut Life::begin(&mem.fork())).expect("nothing is damaged");
        assert_eq!(verified(&mem), Ok(Vec::new()), "history {seed}");
        let frames = WalFrames::of(&mem);
        Image { mem, whole, frames }
    }
}

impl Life {
    pub(super) fn begin(mem: &MemFileSystem) -> Life {
        let (wal, _) = open(mem).expect("nothing is damaged");
        Life::of(wal)
    }

    pub(super) fn of(wal: SteppedWal) -> Life {
        let open = |partition: usize| {
            let observer = Arc::new(Observer::default());
            let log =
                wal.wal().open_log(id(partition as i32), settings(partition), observer.clone());
            let log = log.expect("the log is open");
            *lock(&observer.high_watermark) = log.durable_end_offset();
            (log, observer)
        };
        let logs = (0..PARTITIONS).map(open).collect();
        wal.wal().all_known_opened();
        Life { wal, logs }
    }

    fn step(mut self, mem: &MemFileSystem, random: &mut Random) -> Life {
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
                self.rest();
            }
            84..=89 => self.compact(),
            90..=94 => self.rest(),
            _ => {
                drop(self);
                mem.kill();
                return Life::begin(mem);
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
                _ => self.rest(),
            }
        };
        log.append(EPOCH, vec![entry.clone()], &mut reservation).expect("an open log");
        drop(reservation);
        while log.durable_end_offset() < log.log_end_offset() {
            self.write();
            self.wal.steppers.filler.step().expect("a disk that works");
            if log.durable_end_offset() < log.log_end_offset() {
                self.spill(); // the WAL is full
            }
        }
        self.tell(partition);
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
            self.tell(TRUNCATED);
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
        self.wal.wal().shard().want_checkpoint();
        while self.wal.steppers.spill.step().expect("a disk that works") == Step::Worked {}
    }

    pub(super) fn rest(&mut self) {
        self.wal.rest().expect("a disk that works");
    }

    pub(super) fn close(self) {
        drop(self.logs);
        self.wal.close().expect("a disk that works");
    }

    /// The partition's owner knows what is durable, and keeps a state of its own.
    fn tell(&self, partition: usize) {
        let (log, observer) = &self.logs[partition];
        let tag = log.durable_end_offset();
        *lock(&observer.high_watermark) = tag;
        *lock(&observer.snapshot) = Some(Snapshot { tag, bytes: state_at(tag) });
    }
}

/// What a partition's owner keeps in snapshots.
pub(super) fn state_at(tag: Offset) -> Bytes {
    Bytes::from(vec![tag.0 as u8; 100 + tag.0 as usize % 5000])
}

pub(super) fn settings(partition: usize) -> LogSettings {
    let always = Compaction {
        min_dirty_ratio: 0.0,
        min_lag_ms: 0,
        max_lag_ms: i64::MAX,
        delete_retention_ms: 0,
    };
    LogSettings {
        // Some blocks each.
        segment_bytes: 12_000,
        retention_bytes: if partition == DELETED { 30_000 } else { -1 },
        compaction: (partition == COMPACTED).then_some(always),
        ..LogSettings::default()
    }
}

/// Takes a batch for one record, with its first byte for a key.
struct OneRecord;

impl BatchRewriter for OneRecord {
    fn open(&self, batch: &Entry, opened: &mut OpenedBatch) -> bool {
        opened.bytes = batch.records.clone();
        opened.records = vec![OpenedRecord {
            offset_delta: 0,
            bytes: (0, batch.records.len() as u32),
            key: Some((0, 1)),
            has_value: true,
            timestamp_ms: batch.facts().max_timestamp,
        }];
        batch.facts().records_count == 1
    }

    fn rewrite(&self, batch: &Entry, _: &OpenedBatch, _: &[bool], _: Option<i64>) -> Entry {
        batch.clone()
    }

    fn empty(&self, batch: &Entry) -> Entry {
        let mut facts = batch.facts();
        facts.records_count = 0;
        facts.length = (BATCH_HEADER_LEN - 12) as i32;
        facts.crc = crc32c(&[&facts.encode()[21..]]);
        Entry { header: facts.encode(), records: Bytes::new() }
    }
}
