//! Compaction against a model: random keys, tombstones, batches and times, with the power failing
//! at any call. The newest value of every key survives, nothing moves, and tombstones live exactly
//! as long as they must.

mod cases;
mod replicas;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use bytes::Bytes;
use tidelog_journal::{
    checksum::crc32c,
    env::{FileSystem, mem::MemFileSystem},
    error::Fatal,
    lock,
};
use tidelog_types::{BATCH_HEADER_LEN, BatchHeader, Entry, LeaderEpoch, Offset, ProducerId};

use super::{model::Random, support::*};
use crate::{
    BatchRewriter, CleanerConfig, Compaction, CompactionTime, Log, LogObserver, LogSettings,
    OpenedBatch, OpenedRecord, ReadOutcome, ReplicaProgress, Snapshot, WalConfig,
    compaction::cleaner::Cleaner, metrics::WalMetrics, segment::hold_records, threads::Step,
};

/// Bytes of a record in these tests: offset delta, key and 255 for none, 1 for a value, value.
const RECORD_BYTES: usize = 32;
const NO_KEY: u8 = 255;
/// A batch with this key in front cannot be opened.
const SEALED: u8 = 254;
const DELETE_RETENTION_MS: i64 = 1000;

/// A record, as it was appended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Record {
    key: Option<u8>,
    value: Option<u8>,
}

/// Reads and writes the batches of these tests.
struct Codec;

impl BatchRewriter for Codec {
    fn open(&self, batch: &Entry, opened: &mut OpenedBatch) -> bool {
        opened.bytes = batch.records.clone();
        opened.records.clear();
        for start in (0..batch.records.len()).step_by(RECORD_BYTES) {
            let record = &batch.records[start..start + RECORD_BYTES];
            let key = start as u32 + 4;
            opened.records.push(OpenedRecord {
                offset_delta: i32::from_be_bytes(record[..4].try_into().unwrap()),
                bytes: (start as u32, (start + RECORD_BYTES) as u32),
                key: (record[4] != NO_KEY).then_some((key, key + 1)),
                has_value: record[5] == 1,
                timestamp_ms: batch.facts().max_timestamp,
            });
        }
        batch.records.get(4) != Some(&SEALED)
    }

    fn rewrite(
        &self,
        batch: &Entry,
        opened: &OpenedBatch,
        keeps: &[bool],
        delete_horizon_ms: Option<i64>,
    ) -> Entry {
        let kept = opened.records.iter().zip(keeps).filter(|(_, keeps)| **keeps);
        let bytes = |(record, _): (&OpenedRecord, _)| {
            opened.bytes[record.bytes.0 as usize..record.bytes.1 as usize].to_vec()
        };
        let records: Vec<u8> = kept.flat_map(bytes).collect();
        let mut header = batch.facts();
        if let Some(horizon_ms) = delete_horizon_ms {
            header.set_delete_horizon(horizon_ms);
        }
        sealed(header, records)
    }

    fn empty(&self, batch: &Entry) -> Entry {
        sealed(batch.facts(), Vec::new())
    }
}

fn sealed(mut header: BatchHeader, records: Vec<u8>) -> Entry {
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
}

impl LogObserver for Partition {
    fn on_durable(&self, durable_end: Offset) {
        *lock(&self.high_watermark) = durable_end;
    }

    fn high_watermark(&self) -> Offset {
        *lock(&self.high_watermark)
    }

    fn snapshot(&self) -> Option<Snapshot> {
        None
    }

    fn replica_progress(&self) -> ReplicaProgress {
        lock(&self.replicas).unwrap_or(ReplicaProgress::ALONE)
    }

    fn producers_last_offsets(&self) -> BTreeSet<Offset> {
        lock(&self.producers).values().copied().collect()
    }
}

fn settings(compaction: Compaction) -> LogSettings {
    LogSettings { segment_bytes: 900, compaction: Some(compaction), ..LogSettings::default() }
}

const ALWAYS: Compaction = Compaction {
    min_dirty_ratio: 0.0,
    min_lag_ms: 0,
    max_lag_ms: i64::MAX,
    delete_retention_ms: DELETE_RETENTION_MS,
};

struct World {
    mem: MemFileSystem,
    random: Random,
    node: Option<(Node, Log, Arc<Partition>, Cleaner)>,
    dedupe_bytes: u64,
    /// It copies a leader whose log has holes already.
    is_follower: bool,
    /// Its checkpoints may have version 4.
    is_finalized: bool,
    now_ms: i64,
    /// Every record that is durable, by offset.
    records: BTreeMap<i64, Record>,
    /// The producers' newest batches: base offset and the offset behind.
    producers: BTreeMap<ProducerId, (i64, i64)>,
    /// When a tombstone's time is over, once it was seen in its batch.
    horizons: BTreeMap<i64, i64>,
    /// Everything below was once clean.
    clean_below: i64,
    /// Everything below was clean when the last run began.
    clean_before_run: i64,
    log_start: i64,
    has_sealed: bool,
    has_crashed: bool,
    /// A batch that nobody was told is durable.
    torn: Option<Torn>,
}

struct Torn {
    records: Vec<(i64, Record)>,
    producer: ProducerId,
    base: i64,
    end: i64,
}

type Broken = Result<(), String>;

fn metrics_of(world: &World) -> WalMetrics {
    world.node.as_ref().unwrap().0.wal.shard().metrics.clone()
}

impl World {
    fn new(seed: u64) -> World {
        let mut random = Random::new(seed);
        let dedupe_bytes = if random.percent(50) { 0 } else { 1 << 20 };
        World {
            mem: MemFileSystem::new(),
            random,
            node: None,
            dedupe_bytes,
            is_follower: seed.is_multiple_of(3),
            is_finalized: seed.is_multiple_of(2),
            now_ms: 1_000_000,
            records: BTreeMap::new(),
            producers: BTreeMap::new(),
            horizons: BTreeMap::new(),
            clean_below: 0,
            clean_before_run: 0,
            log_start: 0,
            has_sealed: false,
            has_crashed: false,
            torn: None,
        }
    }

    fn open(&mut self) -> Broken {
        let fs: Arc<dyn FileSystem> = Arc::new(self.mem.clone());
        let config = WalConfig { snapshot_interval_bytes: u64::MAX, ..small_config() };
        let Ok(node) = Node::open(&fs, config) else { return Ok(()) };
        if let Some(found) = node.recovered.partitions.first()
            && (!found.damaged.is_empty() || found.suspect)
        {
            return Err(format!("damaged after a crash: {:?}", found.damaged));
        }
        let partition = Arc::new(Partition::default());
        let log = node.wal.open_log(id(0), settings(ALWAYS), partition.clone()).unwrap();
        *lock(&partition.high_watermark) = log.durable_end_offset();
        for (producer, (_, end)) in &self.producers {
            lock(&partition.producers).insert(*producer, Offset(end - 1));
        }
        if self.is_finalized {
            node.wal.allow_checkpoint_version_4();
        }
        let config = CleanerConfig { dedupe_bytes: self.dedupe_bytes, ..CleanerConfig::default() };
        let cleaner = node.wal.cleaner(Arc::new(Codec), config);
        self.node = Some((node, log, partition, cleaner));
        Ok(())
    }

    fn append(&mut self, sealed_batch: bool) -> Result<(), Fatal> {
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
            record[4] = if sealed_batch { SEALED } else { key.unwrap_or(NO_KEY) };
            record[5] = u8::from(value.is_some());
            record[6] = value.unwrap_or(0);
            bytes.extend(record);
            let key = if sealed_batch { Some(SEALED) } else { key };
            appended.push((base + delta, Record { key, value }));
        }
        let mut entry = with_records(Offset(base), count as i32, bytes);
        let mut header = entry.facts();
        (header.base_timestamp, header.max_timestamp) = (self.now_ms, self.now_ms);
        let producer = ProducerId(self.random.below(4) as i64 - 1);
        header.producer_id = producer;
        entry = sealed(header, entry.records.to_vec());
        let reserved = node.wal.try_reserve(entry.len() as u64).unwrap();
        let Some(mut reservation) = reserved else { return node.spill() };
        self.torn = Some(Torn { records: appended, producer, base, end: base + count });
        match self.is_follower {
            true => log.append_copies(vec![entry], &mut reservation).unwrap(),
            false => log.append(EPOCH, vec![entry], &mut reservation).unwrap(),
        }
        drop(reservation);
        while log.durable_end_offset().0 < base + count {
            node.write()?;
            // The WAL may be full.
            node.spill()?;
            node.steppers.filler.step()?;
        }
        if producer.0 >= 0 {
            lock(&partition.producers).insert(producer, Offset(base + count - 1));
        }
        self.keep_torn();
        Ok(())
    }

    /// Appends a batch as it is, and waits until it may be compacted.
    fn append_as_is(&mut self, entry: Entry) {
        let Some((node, log, partition, _)) = self.node.as_mut() else { unreachable!() };
        let mut reservation = node.wal.try_reserve(entry.len() as u64).unwrap().unwrap();
        log.append(EPOCH, vec![entry], &mut reservation).unwrap();
        drop(reservation);
        while log.durable_end_offset() < log.log_end_offset() {
            node.write().unwrap();
            node.spill().unwrap();
            node.steppers.filler.step().unwrap();
        }
        *lock(&partition.high_watermark) = log.durable_end_offset();
    }

    fn keep_torn(&mut self) {
        let Some(torn) = self.torn.take() else { return };
        self.records.extend(torn.records);
        if torn.producer.0 >= 0 {
            self.producers.insert(torn.producer, (torn.base, torn.end));
        }
    }

    /// Lets every thread work until there is nothing to do for any.
    fn compact(&mut self) -> Result<(), Fatal> {
        let Some((node, _, _, cleaner)) = self.node.as_mut() else { return Ok(()) };
        node.spill()?;
        self.clean_before_run = node.wal.shard().all_logs()[0].state().clean_below.0;
        node.wal.run_compaction(CompactionTime::at(self.now_ms));
        // It rests by the clock, however often it is asked.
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

    /// All batches from the log start on.
    fn read(&mut self) -> Vec<Entry> {
        let (node, log, ..) = self.node.as_mut().unwrap();
        // What is in memory may go at any time: the disk is what counts.
        for other in node.wal.shard().all_logs() {
            let spilled = other.state().spilled_end;
            let bytes = other.state().tail.evict(spilled.plus(-1));
            node.wal.shard().budget.release(0, bytes);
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

    /// `is_done`: a run has just ended by itself.
    fn check(&mut self, is_done: bool) -> Broken {
        if self.node.is_none() {
            return Ok(());
        }
        let entries = self.read();
        let log = &self.node.as_ref().unwrap().1;
        if log.durable_end_offset().0 < self.records.last_key_value().map_or(0, |(at, _)| at + 1) {
            return Err("records are lost at the end".to_owned());
        }
        let clean_below =
            self.node.as_ref().unwrap().0.wal.shard().all_logs()[0].state().clean_below;
        self.clean_below = self.clean_below.max(clean_below.0);
        let mut found: BTreeMap<i64, Option<i64>> = BTreeMap::new();
        let mut end = Offset(0);
        for entry in &entries {
            let facts = entry.facts();
            if facts.base_offset < end {
                return Err(format!("a batch at {} behind {end}", facts.base_offset));
            }
            end = facts.next_offset();
            let mut opened = OpenedBatch::default();
            Codec.open(entry, &mut opened);
            for record in &opened.records {
                let offset = facts.base_offset.0 + i64::from(record.offset_delta);
                let bytes = &opened.bytes[record.bytes.0 as usize..];
                let key = record.key.map(|_| bytes[4]);
                let read = Record { key, value: record.has_value.then(|| bytes[6]) };
                if self.records.get(&offset).is_some_and(|known| *known != read) {
                    return Err(format!("{offset} is another record: {read:?}"));
                }
                if found.last_key_value().is_some_and(|(last, _)| *last >= offset) {
                    return Err(format!("{offset} is not behind the one before"));
                }
                found.insert(offset, facts.delete_horizon_ms());
            }
        }
        self.check_records(&found, is_done)?;
        self.check_producers(&entries)
    }

    fn check_records(&mut self, found: &BTreeMap<i64, Option<i64>>, is_done: bool) -> Broken {
        let clean_below = match self.node.as_ref() {
            Some((node, ..)) => node.wal.shard().all_logs()[0].state().clean_below.0,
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
            if record.key == Some(SEALED) && !is_there {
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
                // A batch has one horizon, of its first tombstone that became clean.
                if known != horizon_ms || horizon_ms > self.now_ms + DELETE_RETENTION_MS {
                    return Err(format!("{offset}: the horizon {horizon_ms} was {known}"));
                }
            }
            // A pass that a crash ended has cleaned what no checkpoint calls clean.
            if *offset >= self.clean_below && !is_there && !self.has_crashed {
                return Err(format!("{offset} is gone and was never clean"));
            }
            if !is_done || self.has_sealed || *offset >= clean_below {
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

    fn check_producers(&self, entries: &[Entry]) -> Broken {
        for (producer, (base, end)) in &self.producers {
            let is_it = |entry: &&Entry| {
                let facts = entry.facts();
                facts.base_offset.0 == *base
                    && facts.next_offset().0 == *end
                    && facts.producer_id == *producer
            };
            if *end > self.log_start && !entries.iter().any(|entry| is_it(&entry)) {
                return Err(format!("{producer:?} is forgotten: its batch at {base} is gone"));
            }
        }
        Ok(())
    }

    fn crash(&mut self) -> Broken {
        self.node = None;
        self.has_crashed = true;
        for seed in 0..20 {
            let seed = self.random.below(u64::MAX / 2).wrapping_add(seed);
            self.mem.crash(seed);
            let fs: Arc<dyn FileSystem> = Arc::new(self.mem.fork());
            let verified = crate::inspect::verify(&fs, &small_config().dir).expect("it is read");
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

    /// An error is what was violated; a life that the power ended is followed by another.
    fn live(&mut self, steps: u64, crashes: bool) -> Broken {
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
                    self.has_sealed = true;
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

    /// What was appended and not acknowledged may be there or not.
    fn after_power_loss(&mut self) -> Broken {
        let survives = |end: Offset, torn: &Torn| torn.end <= end.0;
        self.crash()?;
        let (_, log, partition, _) = self.node.as_ref().unwrap();
        let end = log.durable_end_offset();
        self.log_start = self.log_start.max(log.log_start_offset().0);
        if let Some(torn) = self.torn.take_if(|torn| survives(end, torn)) {
            if torn.producer.0 >= 0 {
                lock(&partition.producers).insert(torn.producer, Offset(torn.end - 1));
            }
            self.torn = Some(torn);
            self.keep_torn();
        }
        self.torn = None;
        self.check(false)
    }
}

fn histories(seeds: std::ops::Range<u64>, crashes: bool) -> Broken {
    for seed in seeds {
        let steps = [20, 40, 80][seed as usize % 3];
        World::new(seed).live(steps, crashes).map_err(|what| format!("seed {seed}: {what}"))?;
    }
    Ok(())
}

#[test]
fn the_newest_of_each_key_stays_and_tombstones_live_as_long_as_they_must() {
    histories(0..200, false).unwrap();
}

#[test]
fn a_crash_at_any_call_loses_nothing_and_brings_nothing_back() {
    histories(10_000..10_200, true).unwrap();
}
