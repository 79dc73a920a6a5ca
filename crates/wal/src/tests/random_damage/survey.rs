//! Reads all that a log serves, and compares it with what it should.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    path::Path,
    sync::{Arc, Mutex},
};

use tidelog_journal::{
    env::{FileSystem, mem::MemFileSystem},
    error::DiskError,
    lock,
};
use tidelog_types::{BatchHeader, Entry, Offset};

use super::{
    changes::{Damage, Place, is_wal},
    image::{Image, Life, PARTITIONS, state_at},
    wal_frames::{MayLack, WalFrames},
};
use crate::{
    Log, LogSettings, ReadError, ReadOutcome, Recovered, SteppedWal, WalConfig, inspect,
    segment::base_of,
    tests::{
        model::Random,
        support::{id, metrics, small_config},
    },
};

/// What one partition serves.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct Served {
    /// Where the log starts and ends.
    pub(super) bounds: Range<i64>,
    /// Bytes of whole batches, by base offset.
    batches: BTreeMap<i64, Vec<u8>>,
    /// Offsets whose reads are refused.
    refused: BTreeSet<i64>,
    is_suspect: bool,
    /// Segments have what lies below.
    spilled_end: i64,
}

type Survey = BTreeMap<usize, Served>;

pub(super) fn open(mem: &MemFileSystem) -> Result<(SteppedWal, Recovered), DiskError> {
    let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
    // Snapshots now and then, so that they are of several kinds.
    let config = WalConfig {
        snapshot_interval_bytes: 4000,
        reused_bytes_min: 1,
        early_bytes_min: 500,
        ..small_config()
    };
    SteppedWal::open(config, fs, metrics())
}

/// Opens and compares; an error is what was violated.
pub(super) fn check(
    image: &Image,
    mem: &MemFileSystem,
    damage: &Damage,
    random: &mut Random,
) -> Result<(), String> {
    let named = verified(mem)?;
    let mut life = start(mem)?;
    let found = survey(&mut life)?;
    if named.is_empty() && found.values().any(|served| !served.refused.is_empty()) {
        return Err("verify finds nothing, and reads are refused".to_owned());
    }
    for (partition, whole) in &image.whole {
        let excused = Excused::new(image, damage, *partition);
        excused.check(whole, &found[partition]).map_err(|what| format!("p{partition} {what}"))?;
    }
    let may_turn_suspect = damage.places.iter().any(WalFrames::may_hide_frames);
    go_on(mem, life, (found, &image.whole), may_turn_suspect, random)
}

/// What `tidelog wal verify` names.
pub(super) fn verified(mem: &MemFileSystem) -> Result<Vec<inspect::Damage>, String> {
    let fs: Arc<dyn FileSystem> = Arc::new(mem.fork());
    let found = inspect::verify(&fs, &small_config().dir);
    found.map(|found| found.damage).map_err(|error| format!("verify fails: {error}"))
}

fn start(mem: &MemFileSystem) -> Result<Life, String> {
    let (wal, recovered) =
        open(mem).map_err(|error| format!("the node does not start: {error}"))?;
    for found in recovered.partitions {
        let is_right = |snapshot: &crate::Snapshot| snapshot.bytes == state_at(snapshot.tag);
        if !found.snapshot.as_ref().is_none_or(is_right) {
            return Err(format!("{} has a wrong snapshot", found.id));
        }
    }
    Ok(Life::of(wal))
}

/// What the damage may have cost one partition.
struct Excused<'a> {
    image: &'a Image,
    partition: usize,
    /// Offsets that were in damaged files. An index, or a snapshot, can be made anew.
    in_segments: Vec<Range<i64>>,
    in_wal: MayLack,
    /// The same of batches in early files.
    in_early_files: Vec<i64>,
    is_in_wal: bool,
    /// The newest of what only the WAL has may be gone without a trace.
    is_end_lost: bool,
}

impl Excused<'_> {
    fn new<'a>(image: &'a Image, damage: &Damage, partition: usize) -> Excused<'a> {
        let dir = format!("topics/{}/{partition}", id(0).topic_id);
        let is_here = |path: &Path| path.parent().is_some_and(|parent| parent.ends_with(&dir));
        let files = image.mem.files();
        let own = files.iter().filter(|path| is_here(path));
        let bases: Vec<Offset> = own.filter_map(|path| base_of(path)).collect();
        let range = |base: Offset| {
            let next = bases.iter().copied().filter(|other| *other > base).min();
            base.0..next.map_or(image.whole[&partition].spilled_end, |next| next.0)
        };
        // An early file may be a segment as well.
        let damaged: Vec<&Path> = files
            .iter()
            .map(|path| &**path)
            .filter(|path| {
                let is_it = |place: &Place| {
                    image.mem.is_one_file(path, &place.path).expect("it was there before")
                };
                damage.places.iter().any(is_it)
            })
            .collect();
        let in_early_files: Vec<i64> =
            damaged.iter().flat_map(|path| image.frames.in_early_file(path, partition)).collect();
        let damaged = damaged.into_iter().filter(|path| is_here(path));
        let in_wal = damage.places.iter().find(|place| is_wal(&place.path));
        let in_wal = in_wal.map(|place| image.frames.may_lack(place, partition));
        Excused {
            image,
            partition,
            in_segments: damaged.filter_map(base_of).map(range).collect(),
            is_in_wal: in_wal.is_some() || !in_early_files.is_empty(),
            in_early_files,
            in_wal: in_wal.unwrap_or_default(),
            is_end_lost: damage.places.iter().any(|place| image.frames.may_miss_the_end(place)),
        }
    }

    fn check(&self, whole: &Served, found: &Served) -> Result<(), String> {
        if found.is_suspect {
            return match self.in_wal.is_suspect {
                true => Ok(()),
                false => Err("is suspect without a reason".to_owned()),
            };
        }
        let is_wrong = |(base, bytes): &(&i64, &Vec<u8>)| whole.batches.get(base) != Some(bytes);
        let may_come_back = self.is_in_wal
            && (self.is_end_lost || self.image.frames.may_forget_a_cut(self.partition));
        match found.batches.iter().find(is_wrong) {
            Some(_) if may_come_back => return Ok(()),
            Some((base, _)) => return Err(format!("serves wrong bytes at {base}")),
            None => {}
        }
        for base in whole.batches.keys().filter(|base| !found.batches.contains_key(base)) {
            let is_cut = *base >= found.bounds.end;
            let may_be_cut = self.image.frames.may_be_cut(self.partition, *base);
            if is_cut && (may_be_cut || self.is_end_lost) {
                continue;
            }
            if !found.refused.contains(&(*base).max(found.bounds.start)) {
                return Err(format!(
                    "passes over {base}: {} became {}",
                    whole.summary(),
                    found.summary()
                ));
            }
            let is_excused = self.in_segments.iter().any(|range| range.contains(base))
                || self.in_wal.refused.contains(base)
                || self.in_early_files.contains(base)
                || self.in_wal.is_suspect;
            if !is_excused {
                return Err(format!("refuses {base}, which was not damaged"));
            }
        }
        let is_shorter = whole.batches.keys().any(|base| *base >= found.bounds.end);
        match found.bounds == whole.bounds || is_shorter && found.bounds.start == whole.bounds.start
        {
            true => Ok(()),
            false => Err(format!("is {:?}, not {:?}", found.bounds, whole.bounds)),
        }
    }
}

/// Every partition takes records and spills them, the next start finds the same, compaction comes
/// to an end, and whatever is damaged can be deleted.
fn go_on(
    mem: &MemFileSystem,
    mut life: Life,
    (mut expected, whole): (Survey, &Survey),
    may_turn_suspect: bool,
    random: &mut Random,
) -> Result<(), String> {
    for (partition, served) in expected.iter_mut().filter(|(_, served)| !served.is_suspect) {
        served.add(&life.append(*partition, random.below(3000) as usize, 200));
    }
    life.spill();
    if random.percent(50) {
        life.close();
    } else {
        drop(life);
    }
    mem.kill();
    let mut life = start(mem)?;
    for (partition, found) in survey(&mut life)? {
        let mut served = Served { spilled_end: found.spilled_end, ..expected[&partition].clone() };
        served.heal(&found, &whole[&partition]);
        let are_suspect = found.is_suspect && (served.is_suspect || may_turn_suspect);
        if found != served && !are_suspect {
            let (before, now) = (served.summary(), found.summary());
            return Err(format!("p{partition} was {before} and is {now} after another start"));
        }
    }
    life.compact();
    for partition in 0..PARTITIONS {
        let settings = LogSettings { retention_bytes: 0, ..LogSettings::default() };
        life.wal.wal().update_settings(id(partition as i32), settings);
    }
    life.spill();
    life.wal.wal().run_retention(1_000_000);
    life.rest();
    for (partition, (log, _)) in life.logs.iter().enumerate() {
        if !is_suspect(log) && log.log_start_offset() != log.log_end_offset() {
            return Err(format!("p{partition} keeps what may go from {}", log.log_start_offset()));
        }
    }
    Ok(())
}

/// Everything that is served, found by reading on and on.
pub(super) fn survey(life: &mut Life) -> Result<Survey, String> {
    let mut survey = Survey::new();
    for partition in 0..PARTITIONS {
        let log = life.logs[partition].0.clone();
        let served =
            read_all(&mut life.wal, &log).map_err(|what| format!("p{partition} {what}"))?;
        search(&mut life.wal, &log, &served).map_err(|what| format!("p{partition} {what}"))?;
        survey.insert(partition, served);
    }
    Ok(survey)
}

fn read_all(wal: &mut SteppedWal, log: &Log) -> Result<Served, String> {
    let (start, end) = (log.log_start_offset(), log.log_end_offset());
    let spilled_end = wal.wal().shard().logs()[&log.id()].state().spilled_end.0;
    let mut served = Served { bounds: start.0..end.0, spilled_end, ..Served::default() };
    let mut next = start;
    served.is_suspect = is_suspect(log);
    while next < end && !served.is_suspect {
        match read(wal, log, next) {
            Ok(bytes) => {
                let mut rest = &bytes[..];
                while let Some(header) = rest.first_chunk() {
                    let facts = BatchHeader::decode(header);
                    let (batch, behind) = rest.split_at(facts.batch_bytes() as usize);
                    served.batches.insert(facts.base_offset.0, batch.to_vec());
                    (rest, next) = (behind, facts.next_offset());
                }
                if bytes.is_empty() {
                    return Err(format!("has nothing to read at {next}"));
                }
            }
            Err(ReadError::Damaged { range }) if range.contains(&next) => {
                served.refused.extend(next.0..range.end.min(end).0);
                next = range.end;
            }
            Err(error) => return Err(format!("cannot be read at {next}: {error}")),
        }
    }
    Ok(served)
}

fn is_suspect(log: &Log) -> bool {
    let end = log.log_end_offset();
    matches!(log.read(end, end, 1, true), Err(ReadError::Suspect))
}

fn read(wal: &mut SteppedWal, log: &Log, from: Offset) -> Result<Vec<u8>, ReadError> {
    match log.read(from, log.log_end_offset(), 10_000, true)? {
        ReadOutcome::Entries(entries) => {
            Ok(entries.iter().flat_map(|e| [&e.header[..], &e.records].concat()).collect())
        }
        ReadOutcome::Cold(read) => {
            let (done, answer) = answer();
            log.read_cold(read, Box::new(done))?;
            wal.steppers.reader.step().expect("the reader is never fatal");
            let answer = lock(&answer).take();
            answer.expect("answered").map(|pieces| pieces.concat())
        }
    }
}

/// Searches by time end, and with an answer unless something is damaged.
fn search(wal: &mut SteppedWal, log: &Log, served: &Served) -> Result<(), String> {
    let (start, end) = (log.log_start_offset(), log.log_end_offset());
    for timestamp_ms in [0, 100, i64::MAX] {
        let (done, answer) = answer();
        match timestamp_ms {
            i64::MAX => log.find_max_timestamp(start, end, Box::new(done)),
            _ => log.find_by_timestamp(timestamp_ms, start, end, Box::new(done)),
        }
        wal.steppers.reader.step().expect("the reader is never fatal");
        let answer: Result<Vec<Entry>, ReadError> = lock(&answer).take().expect("answered");
        match answer {
            Ok(_) => {}
            Err(ReadError::Damaged { .. }) if !served.refused.is_empty() => {}
            Err(ReadError::Suspect) if served.is_suspect => {}
            Err(error) => return Err(format!("cannot be searched: {error}")),
        }
    }
    Ok(())
}

type Answer<T> = Arc<Mutex<Option<Result<T, ReadError>>>>;

fn answer<T: Send>() -> (impl FnOnce(Result<T, ReadError>) + Send, Answer<T>) {
    let answer = Answer::default();
    let done = Arc::clone(&answer);
    (move |found| *lock(&done) = Some(found), answer)
}

impl Served {
    fn add(&mut self, entry: &Entry) {
        let facts = entry.facts();
        self.batches.insert(facts.base_offset.0, [&entry.header[..], &entry.records].concat());
        self.bounds.end = facts.next_offset().0;
    }

    /// A frame that is lost hides an early batch, which is found again in its segment.
    fn heal(&mut self, found: &Served, whole: &Served) {
        for (base, batch) in &found.batches {
            let end = BatchHeader::decode(batch.first_chunk().expect("a batch")).next_offset().0;
            let is_healed = (*base..end).all(|offset| self.refused.contains(&offset));
            if is_healed && whole.batches.get(base) == Some(batch) {
                self.refused.retain(|offset| !(*base..end).contains(offset));
                self.batches.insert(*base, batch.clone());
            }
        }
    }

    fn summary(&self) -> String {
        let bases: Vec<i64> = self.batches.keys().copied().collect();
        format!("{:?} with {bases:?} without {:?}", self.bounds, self.refused)
    }
}
