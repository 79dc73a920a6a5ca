//! Model-based tests of compaction, with random keys, tombstones, batches and times, and power
//! losses at any call.
//!
//! The newest value of every key must survive, no offset may change, and tombstones must be
//! retained exactly as long as required.

mod deadlines;
mod edge_cases;
mod full_disk;
mod priorities;
mod stored_aborts;
mod tombstone_retention;
mod transactions;
mod write_cost;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use bytes::Bytes;
use tidelog_base::lock;
use tidelog_journal::{
    checksum::crc32c,
    env::{FileSystem, fault_injection::FaultFileSystem, mem::MemFileSystem},
    error::Fatal,
};
use tidelog_types::{
    BATCH_HEADER_LEN, BatchHeader, Entry, LeaderEpoch, Offset, ProducerId,
    transaction_messages::{AbortFile, AbortedTransaction},
};

use super::{model::Random, support::*};
use crate::{
    BatchRewriter, CleanerConfig, CompactionConfig, CompactionTime, DecompressedBatch,
    DecompressedRecord, Log, LogObserver, LogSettings, ReadOutcome, ReplicaProgress, Snapshot,
    StableAborts, WalConfig,
    common::metrics::WalMetrics,
    files::segment::contains_records,
    threads::{Step, cleaner::Cleaner},
};

/// The size of a test record. It holds the offset delta, a one-byte key (255 for none), a flag for
/// having a value, and the value.
const RECORD_BYTES: usize = 32;
const NO_KEY: u8 = 255;
/// A batch whose first record has this key fails to decompress.
const UNDECODABLE: u8 = 254;
const DELETE_RETENTION_MS: i64 = 1000;
const ABORTS_PER_FILE: usize = 4;

/// A record as it was appended, for comparison after compaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Record {
    key: Option<u8>,
    value: Option<u8>,
}

/// A [`BatchRewriter`] for the test record format.
struct Codec;

impl BatchRewriter for Codec {
    fn decompress(&self, batch: &Entry, decompressed: &mut DecompressedBatch) -> bool {
        decompressed.bytes = batch.records.clone();
        decompressed.records.clear();
        for start in (0..batch.records.len()).step_by(RECORD_BYTES) {
            let record = &batch.records[start..start + RECORD_BYTES];
            let key = start as u32 + 4;
            decompressed.records.push(DecompressedRecord {
                offset_delta: i32::from_be_bytes(record[..4].try_into().unwrap()),
                bytes: (start as u32, (start + RECORD_BYTES) as u32),
                key: (record[4] != NO_KEY).then_some((key, key + 1)),
                has_value: record[5] == 1,
                timestamp_ms: batch.batch_header().max_timestamp,
            });
        }
        batch.records.get(4) != Some(&UNDECODABLE)
    }

    fn rewrite(
        &self,
        batch: &Entry,
        decompressed: &DecompressedBatch,
        keeps: &[bool],
        delete_horizon_ms: Option<i64>,
    ) -> Entry {
        let kept = decompressed.records.iter().zip(keeps).filter(|(_, keeps)| **keeps);
        let bytes = |(record, _): (&DecompressedRecord, _)| {
            decompressed.bytes[record.bytes.0 as usize..record.bytes.1 as usize].to_vec()
        };
        let records: Vec<u8> = kept.flat_map(bytes).collect();
        let mut header = batch.batch_header();
        if let Some(horizon_ms) = delete_horizon_ms {
            header.set_delete_horizon(horizon_ms);
        }
        build_entry(header, records)
    }

    fn empty(&self, batch: &Entry) -> Entry {
        build_entry(batch.batch_header(), Vec::new())
    }
}

fn build_entry(mut header: BatchHeader, records: Vec<u8>) -> Entry {
    header.records_count = (records.len() / RECORD_BYTES) as i32;
    header.length = (BATCH_HEADER_LEN - 12 + records.len()) as i32;
    header.crc = crc32c(&[&header.encode()[21..], &records]);
    Entry { header: header.encode(), records: Bytes::from(records) }
}

#[derive(Default)]
struct Partition {
    high_watermark: Mutex<Offset>,
    producers: Mutex<BTreeMap<ProducerId, Offset>>,
    replicas: Mutex<Option<ReplicaProgress>>,
    /// The first offset of the oldest open transaction.
    first_unstable: Mutex<Option<Offset>>,
    aborts: Mutex<Vec<AbortedTransaction>>,
    abort_files: Mutex<Vec<AbortFile>>,
    takes_snapshots: Mutex<bool>,
}

impl LogObserver for Partition {
    fn on_durable(&self, durable_end: Offset) {
        *lock(&self.high_watermark) = durable_end;
    }

    fn high_watermark(&self) -> Offset {
        *lock(&self.high_watermark)
    }

    fn snapshot(&self) -> Option<Snapshot> {
        let snapshot = Snapshot { end_offset: self.high_watermark(), bytes: Bytes::new() };
        lock(&self.takes_snapshots).then_some(snapshot)
    }

    fn stable_offset(&self) -> Offset {
        lock(&self.first_unstable).unwrap_or_else(|| self.high_watermark())
    }

    fn stable_aborts(&self) -> StableAborts {
        let (recent, files) = (lock(&self.aborts).clone(), lock(&self.abort_files).clone());
        StableAborts { stable_offset: self.stable_offset(), recent, files }
    }

    fn abort_files(&self) -> Option<Vec<AbortFile>> {
        Some(lock(&self.abort_files).clone())
    }

    fn aborts_to_store(&self, count: usize, below: Offset) -> Option<Vec<AbortedTransaction>> {
        let oldest = lock(&self.aborts).get(..count)?.to_vec();
        (oldest[count - 1].marker_offset < below).then_some(oldest)
    }

    fn on_aborts_stored(&self, aborts: &[AbortedTransaction]) {
        lock(&self.aborts).drain(..aborts.len());
        lock(&self.abort_files).push(AbortFile::of(aborts));
    }

    fn replica_progress(&self) -> ReplicaProgress {
        lock(&self.replicas).unwrap_or(ReplicaProgress::NO_OTHER_REPLICAS)
    }

    fn producers_last_offsets(&self) -> BTreeSet<Offset> {
        lock(&self.producers).values().copied().collect()
    }
}

fn settings(compaction: CompactionConfig) -> LogSettings {
    LogSettings { segment_bytes: 900, compaction: Some(compaction), ..LogSettings::default() }
}

const ALWAYS: CompactionConfig = CompactionConfig {
    min_dirty_ratio: 0.0,
    min_lag_ms: 0,
    max_lag_ms: i64::MAX,
    delete_retention_ms: DELETE_RETENTION_MS,
};

struct World {
    mem: MemFileSystem,
    /// The view of `mem` that the node uses.
    faults: Arc<FaultFileSystem>,
    random: Random,
    node: Option<(Node, Log, Arc<Partition>, Cleaner)>,
    dedupe_bytes: u64,
    /// Whether the log acts as a follower of a leader whose log already has compaction holes.
    is_follower: bool,
    max_lag_ms: i64,
    now_ms: i64,
    /// Every record that is durable, by offset.
    records: BTreeMap<i64, Record>,
    /// Each producer's newest batch, as its base offset and end offset.
    producers: BTreeMap<ProducerId, (i64, i64)>,
    /// Each tombstone's delete horizon by offset, once it has been seen in its batch.
    horizons: BTreeMap<i64, i64>,
    /// The highest first dirty offset seen so far.
    clean_below: i64,
    /// The first dirty offset at the start of the last compaction run.
    clean_before_run: i64,
    log_start: i64,
    has_undecodable: bool,
    has_crashed: bool,
    /// The batch that was appended but not yet reported as durable, if any.
    unacknowledged: Option<UnacknowledgedBatch>,
}

struct UnacknowledgedBatch {
    records: Vec<(i64, Record)>,
    producer: ProducerId,
    base: i64,
    end: i64,
}

type CheckResult = Result<(), String>;

fn metrics_of(world: &World) -> WalMetrics {
    WalMetrics::clone(&world.node.as_ref().unwrap().0.wal.shared().metrics)
}

impl World {
    fn new(seed: u64) -> World {
        let mut random = Random::new(seed);
        let dedupe_bytes = if random.percent(50) { 0 } else { 1 << 20 };
        let mem = MemFileSystem::new();
        World {
            faults: Arc::new(FaultFileSystem::new(Arc::new(mem.clone()))),
            mem,
            random,
            node: None,
            dedupe_bytes,
            is_follower: seed.is_multiple_of(3),
            max_lag_ms: i64::MAX,
            now_ms: 1_000_000,
            records: BTreeMap::new(),
            producers: BTreeMap::new(),
            horizons: BTreeMap::new(),
            clean_below: 0,
            clean_before_run: 0,
            log_start: 0,
            has_undecodable: false,
            has_crashed: false,
            unacknowledged: None,
        }
    }

    fn open(&mut self) -> CheckResult {
        let fs: Arc<dyn FileSystem> = self.faults.clone();
        let config = WalConfig {
            snapshot_interval_bytes: u64::MAX,
            aborts_per_file: ABORTS_PER_FILE,
            ..small_config()
        };
        let Ok(node) = Node::open(&fs, config) else { return Ok(()) };
        if let Some(found) = node.recovered.partitions.first()
            && (!found.damaged.is_empty() || found.suspect)
        {
            return Err(format!("damaged after a crash: {:?}", found.damaged));
        }
        let partition = Arc::new(Partition::default());
        let limits = CompactionConfig { max_lag_ms: self.max_lag_ms, ..ALWAYS };
        let settings = LogSettings { segment_ms: self.max_lag_ms, ..settings(limits) };
        let log = node.wal.open_log(id(0), settings, partition.clone()).unwrap();
        *lock(&partition.high_watermark) = log.durable_end_offset();
        for (producer, (_, end)) in &self.producers {
            lock(&partition.producers).insert(*producer, Offset(end - 1));
        }
        let config = CleanerConfig { dedupe_bytes: self.dedupe_bytes, ..CleanerConfig::default() };
        let cleaner = node.wal.cleaner(Arc::new(Codec), config);
        self.node = Some((node, log, partition, cleaner));
        Ok(())
    }

    fn append(&mut self, is_undecodable: bool) -> Result<(), Fatal> {
        let Some((node, log, partition, _)) = self.node.as_mut() else { return Ok(()) };
        let has_hole = self.is_follower && self.random.percent(30);
        let hole = if has_hole { 1 + self.random.below(20) as i64 } else { 0 };
        let base = log.log_end_offset().0 + hole;
        let count = 1 + self.random.below(5) as i64;
        let (mut bytes, mut appended) = (Vec::new(), Vec::new());
        for delta in 0..count {
            let key = self.random.below(12) as u8;
            let key = if key == 11 { None } else { Some(key) };
            let value = self.random.percent(75).then(|| self.random.below(200) as u8);
            let mut record = [7; RECORD_BYTES];
            record[..4].copy_from_slice(&(delta as i32).to_be_bytes());
            record[4] = if is_undecodable { UNDECODABLE } else { key.unwrap_or(NO_KEY) };
            record[5] = u8::from(value.is_some());
            record[6] = value.unwrap_or(0);
            bytes.extend(record);
            let key = if is_undecodable { Some(UNDECODABLE) } else { key };
            appended.push((base + delta, Record { key, value }));
        }
        let mut entry = with_records(Offset(base), count as i32, bytes);
        let mut header = entry.batch_header();
        (header.base_timestamp, header.max_timestamp) = (self.now_ms, self.now_ms);
        let producer = ProducerId(self.random.below(4) as i64 - 1);
        header.producer_id = producer;
        entry = build_entry(header, entry.records.to_vec());
        let reserved = node.wal.try_reserve(entry.len() as u64).unwrap();
        let Some(mut reservation) = reserved else { return node.spill() };
        self.unacknowledged =
            Some(UnacknowledgedBatch { records: appended, producer, base, end: base + count });
        match self.is_follower {
            true => log.append_as_follower(vec![entry], &mut reservation).unwrap(),
            false => log.append(EPOCH, vec![entry], &mut reservation).unwrap(),
        }
        drop(reservation);
        while log.durable_end_offset().0 < base + count {
            node.write()?;
            // Spill and preallocate too, because the WAL may be full.
            node.spill()?;
            node.steppers.preallocator.step()?;
        }
        if producer.0 >= 0 {
            lock(&partition.producers).insert(producer, Offset(base + count - 1));
        }
        self.accept_unacknowledged();
        Ok(())
    }

    /// Appends a batch unchanged, and waits until it is below the high watermark and so can be
    /// compacted.
    fn append_as_is(&mut self, entry: Entry) {
        let Some((node, log, partition, _)) = self.node.as_mut() else { unreachable!() };
        let mut reservation = node.wal.try_reserve(entry.len() as u64).unwrap().unwrap();
        log.append(EPOCH, vec![entry], &mut reservation).unwrap();
        drop(reservation);
        while log.durable_end_offset() < log.log_end_offset() {
            node.write().unwrap();
            node.spill().unwrap();
            node.steppers.preallocator.step().unwrap();
        }
        *lock(&partition.high_watermark) = log.durable_end_offset();
    }

    fn accept_unacknowledged(&mut self) {
        let Some(unacknowledged) = self.unacknowledged.take() else { return };
        self.records.extend(unacknowledged.records);
        if unacknowledged.producer.0 >= 0 {
            self.producers
                .insert(unacknowledged.producer, (unacknowledged.base, unacknowledged.end));
        }
    }

    /// Runs one compaction, stepping the cleaner, spill and remover until the cleaner is idle.
    fn compact(&mut self) -> Result<(), Fatal> {
        let Some((node, _, _, cleaner)) = self.node.as_mut() else { return Ok(()) };
        node.spill()?;
        self.clean_before_run = node.wal.shared().logs.all()[0].state().clean_below.0;
        node.wal.run_compaction(CompactionTime::at(self.now_ms));
        // The throttle sleeps by the real clock, so bound this loop by time and not by steps.
        let started = Instant::now();
        while started.elapsed() < Duration::from_secs(60) {
            let step = cleaner.step()?;
            while node.steppers.spill.step()? == Step::Worked {}
            while node.steppers.remover.step()? == Step::Worked {}
            if step == Step::Idle {
                return Ok(());
            }
        }
        panic!("compaction does not come to an end");
    }

    fn passes(&self) -> u64 {
        self.node.as_ref().map_or(0, |_| metrics_of(self).cleaner_passes.get())
    }

    fn delete_records(&mut self) -> Result<(), Fatal> {
        let Some((node, log, ..)) = self.node.as_mut() else { return Ok(()) };
        let to = log.durable_end_offset().0 * self.random.below(10) as i64 / 20;
        log.advance_log_start(Offset(to), Box::new(|| {}));
        node.spill()?;
        self.log_start = self.log_start.max(to);
        Ok(())
    }

    /// Reads all batches from the log start offset on.
    fn read(&mut self) -> Vec<Entry> {
        let (node, log, ..) = self.node.as_mut().unwrap();
        // Evict the spilled batches first, so that the check sees what is on disk.
        for other in node.wal.shared().logs.all() {
            let spilled = other.state().spilled_end;
            let bytes = other.state().tail.evict(spilled.plus(-1)).free();
            node.wal.shared().budget.release(0, bytes);
        }
        let start = log.log_start_offset();
        let bytes = Bytes::from(read_all(node, log, start));
        let mut entries = Vec::new();
        let mut at = 0;
        while at < bytes.len() {
            let header = *bytes[at..].first_chunk::<BATCH_HEADER_LEN>().unwrap();
            let end = at + BatchHeader::decode(&header).batch_bytes() as usize;
            let records = bytes.slice(at + BATCH_HEADER_LEN..end);
            entries.push(Entry { header, records });
            at = end;
        }
        entries
    }

    /// Compares the log with the model. `is_done` means that a compaction run has just completed
    /// without a crash.
    fn check(&mut self, is_done: bool) -> CheckResult {
        if self.node.is_none() {
            return Ok(());
        }
        let entries = self.read();
        let log = &self.node.as_ref().unwrap().1;
        if log.durable_end_offset().0 < self.records.last_key_value().map_or(0, |(at, _)| at + 1) {
            return Err("records are lost at the end".to_owned());
        }
        let clean_below =
            self.node.as_ref().unwrap().0.wal.shared().logs.all()[0].state().clean_below;
        self.clean_below = self.clean_below.max(clean_below.0);
        let mut found: BTreeMap<i64, Option<i64>> = BTreeMap::new();
        let mut end = Offset(0);
        for entry in &entries {
            let batch_header = entry.batch_header();
            if batch_header.base_offset < end {
                return Err(format!("a batch at {} behind {end}", batch_header.base_offset));
            }
            end = batch_header.next_offset();
            let mut opened = DecompressedBatch::default();
            Codec.decompress(entry, &mut opened);
            for record in &opened.records {
                let offset = batch_header.base_offset.0 + i64::from(record.offset_delta);
                let bytes = &opened.bytes[record.bytes.0 as usize..];
                let key = record.key.map(|_| bytes[4]);
                let read = Record { key, value: record.has_value.then(|| bytes[6]) };
                if self.records.get(&offset).is_some_and(|known| *known != read) {
                    return Err(format!("{offset} is another record: {read:?}"));
                }
                if found.last_key_value().is_some_and(|(last, _)| *last >= offset) {
                    return Err(format!("{offset} is not behind the one before"));
                }
                found.insert(offset, batch_header.delete_horizon_ms());
            }
        }
        self.check_records(&found, is_done)?;
        self.check_producers(&entries)
    }

    fn check_records(&mut self, found: &BTreeMap<i64, Option<i64>>, is_done: bool) -> CheckResult {
        let clean_below = match self.node.as_ref() {
            Some((node, ..)) => node.wal.shared().logs.all()[0].state().clean_below.0,
            None => return Ok(()),
        };
        let mut newest: BTreeMap<u8, i64> = BTreeMap::new();
        let mut newest_clean: BTreeMap<u8, i64> = BTreeMap::new();
        for (offset, record) in &self.records {
            let Some(key) = record.key else { continue };
            newest.insert(key, *offset);
            if *offset < clean_below {
                newest_clean.insert(key, *offset);
            }
        }
        for (offset, record) in self.records.range(self.log_start..) {
            let is_there = found.contains_key(offset);
            let horizon = found.get(offset).copied().flatten();
            let is_newest = record.key.is_some_and(|key| newest.get(&key) == Some(offset));
            let is_tombstone = record.value.is_none();
            if is_newest && !is_tombstone && !is_there {
                return Err(format!("the newest value of its key is gone: {offset} {record:?}"));
            }
            if record.key == Some(UNDECODABLE) && !is_there {
                return Err(format!("nobody could read it and it is gone: {offset}"));
            }
            if is_newest && is_tombstone && !is_there {
                if *offset >= self.node.as_ref().unwrap().1.tombstones_removed_below().0 {
                    return Err(format!(
                        "the log does not know that the tombstone {offset} is gone"
                    ));
                }
                match self.horizons.get(offset) {
                    Some(horizon_ms) if *horizon_ms <= self.now_ms => {}
                    horizon => return Err(format!("{offset} went before its time {horizon:?}")),
                }
            }
            if let Some(horizon_ms) = horizon.filter(|_| is_tombstone && *offset < clean_below) {
                let known = *self.horizons.entry(*offset).or_insert(horizon_ms);
                // A batch has one delete horizon, set when its first tombstone was compacted, and
                // it never changes.
                if known != horizon_ms || horizon_ms > self.now_ms + DELETE_RETENTION_MS {
                    return Err(format!("{offset}: the horizon {horizon_ms} was {known}"));
                }
            }
            // A pass interrupted by a crash may have compacted offsets that no checkpoint records
            // as clean.
            if *offset >= self.clean_below && !is_there && !self.has_crashed {
                return Err(format!("{offset} is gone and was never clean"));
            }
            if !is_done || self.has_undecodable || *offset >= clean_below {
                continue;
            }
            let stays = record.key.is_some_and(|key| newest_clean.get(&key) == Some(offset));
            if is_there && !stays {
                return Err(format!("{offset} {record:?} was superseded and is still there"));
            }
            let is_due = |ms| ms <= self.now_ms && *offset < self.clean_before_run;
            if is_there && is_tombstone && horizon.is_none_or(is_due) {
                return Err(format!("the tombstone {offset} outlived its time {horizon:?}"));
            }
        }
        Ok(())
    }

    fn check_producers(&self, entries: &[Entry]) -> CheckResult {
        for (producer, (base, end)) in &self.producers {
            let is_it = |entry: &&Entry| {
                let batch_header = entry.batch_header();
                batch_header.base_offset.0 == *base
                    && batch_header.next_offset().0 == *end
                    && batch_header.producer_id == *producer
            };
            if *end > self.log_start && !entries.iter().any(|entry| is_it(&entry)) {
                return Err(format!("{producer:?} is forgotten: its batch at {base} is gone"));
            }
        }
        Ok(())
    }

    fn crash(&mut self) -> CheckResult {
        self.node = None;
        self.has_crashed = true;
        for seed in 0..20 {
            let seed = self.random.below(u64::MAX / 2).wrapping_add(seed);
            self.mem.crash(seed);
            let fs: Arc<dyn FileSystem> = Arc::new(self.mem.fork());
            let verified =
                crate::tools::inspect::verify(&fs, &small_config().dir).expect("it is read");
            if let Some(damage) = verified.damage.iter().find(|found| found.partition.is_some()) {
                return Err(format!("a crash is taken for damage: {damage:?}"));
            }
            if self.random.percent(30) {
                self.mem.crash_at(self.mem.calls() + 1 + self.random.below(60));
            }
            self.open()?;
            if self.node.is_some() && !self.mem.is_off() {
                self.mem.crash_at(u64::MAX);
                return Ok(());
            }
            self.node = None;
        }
        panic!("a start never came to its end");
    }

    /// Runs random steps, restarting after each power loss. An error describes the violated
    /// invariant.
    fn run(&mut self, steps: u64, crashes: bool) -> CheckResult {
        self.open()?;
        for _ in 0..steps {
            let mut is_done = false;
            let choice = self.random.below(100);
            if crashes && self.random.percent(25) {
                self.mem.crash_at(self.mem.calls() + 1 + self.random.below(400));
            }
            let done = match choice {
                0..55 => (0..1 + self.random.below(12)).try_for_each(|_| self.append(false)),
                55..57 => {
                    self.has_undecodable = true;
                    self.append(true)
                }
                57..90 => {
                    let before = self.passes();
                    let done = self.compact();
                    is_done = self.passes() > before;
                    done
                }
                90..96 => {
                    self.now_ms += self.random.below(900) as i64;
                    Ok(())
                }
                _ => self.delete_records(),
            };
            self.now_ms += 7;
            match done {
                Ok(()) if !self.mem.is_off() => {
                    self.mem.crash_at(u64::MAX);
                    self.now_ms -= 7;
                    self.check(is_done)?;
                    self.now_ms += 7;
                }
                _ => {
                    self.after_power_loss()?;
                }
            }
        }
        Ok(())
    }

    /// Restarts after a power loss. An unacknowledged batch may or may not have survived.
    fn after_power_loss(&mut self) -> CheckResult {
        let survives =
            |end: Offset, unacknowledged: &UnacknowledgedBatch| unacknowledged.end <= end.0;
        self.crash()?;
        let (_, log, partition, _) = self.node.as_ref().unwrap();
        let end = log.durable_end_offset();
        self.log_start = self.log_start.max(log.log_start_offset().0);
        if let Some(unacknowledged) =
            self.unacknowledged.take_if(|unacknowledged| survives(end, unacknowledged))
        {
            if unacknowledged.producer.0 >= 0 {
                lock(&partition.producers)
                    .insert(unacknowledged.producer, Offset(unacknowledged.end - 1));
            }
            self.unacknowledged = Some(unacknowledged);
            self.accept_unacknowledged();
        }
        self.unacknowledged = None;
        self.check(false)
    }
}

fn histories(first_seed: u64, crashes: bool) -> CheckResult {
    for seed in tidelog_testkit::seeds(first_seed, tidelog_testkit::by_size(12, 200, 200)) {
        let steps = [20, 40, 80][seed as usize % 3];
        let max_lag_ms = if seed % 5 < 2 { 10 } else { i64::MAX };
        World { max_lag_ms, ..World::new(seed) }
            .run(steps, crashes)
            .map_err(|what| format!("TIDELOG_SEED={seed}: {what}"))?;
    }
    Ok(())
}

#[test]
fn the_newest_record_of_each_key_survives_and_tombstones_expire_on_time() {
    histories(0, false).unwrap();
}

#[test]
fn a_crash_at_any_call_neither_loses_nor_resurrects_records() {
    histories(10_000, true).unwrap();
}
