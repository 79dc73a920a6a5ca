//! Reads everything that a damaged node serves, and compares it with the undamaged data.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    path::Path,
    sync::{Arc, Mutex},
};

use tidelog_base::lock;
use tidelog_journal::{
    env::{FileSystem, mem::MemFileSystem},
    error::DiskError,
};
use tidelog_types::{BatchHeader, Entry, Offset};

use super::{
    data_dir_image::{DataDirImage, PARTITIONS, RunningNode, state_at},
    expected_wal_loss::{PossibleLoss, WalFrames},
    inject::{Damage, DamageSite, is_wal},
};
use crate::{
    Log, LogSettings, ReadError, ReadOutcome, Recovered,
    SearchTarget::{AtOrAfter, MaxTimestamp},
    SteppedWal, WalConfig,
    files::segment::base_of,
    formats::index::{ENTRY_BYTES, IndexInterval, entries_in},
    inspect,
    tests::{
        model::Random,
        support::{config_for, id, metrics, search_once, small_config},
    },
};

/// The data that one partition serves.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct Served {
    /// The log start offset and log end offset.
    pub(super) bounds: Range<i64>,
    /// The bytes of each batch served, by base offset.
    batches: BTreeMap<i64, Vec<u8>>,
    /// The offsets whose reads fail as damaged.
    damaged: BTreeSet<i64>,
    is_suspect: bool,
    /// The offset below which the batches are in segments.
    spilled_end: i64,
}

type ServedByPartition = BTreeMap<usize, Served>;

pub(super) fn open(mem: &MemFileSystem) -> Result<(SteppedWal, Recovered), DiskError> {
    let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
    // Take snapshots only now and then, so that partitions have them at varying distances from
    // their ends.
    let config = WalConfig {
        snapshot_interval_bytes: 4000,
        reused_bytes_min: 1,
        early_bytes_min: 500,
        ..config_for(mem)
    };
    SteppedWal::open(config, fs, metrics())
}

/// Opens the damaged directory and checks what it serves. An error describes the violated
/// guarantee.
pub(super) fn check(
    image: &DataDirImage,
    mem: &MemFileSystem,
    damage: &Damage,
    random: &mut Random,
) -> Result<(), String> {
    let reported = verified(mem)?;
    let mut node = start(mem)?;
    let found = by_partition(&mut node)?;
    if reported.is_empty() && found.values().any(|served| !served.damaged.is_empty()) {
        return Err("verify finds nothing, and reads are refused".to_owned());
    }
    for (partition, undamaged) in &image.undamaged {
        let allowed = AllowedLoss::new(image, damage, *partition);
        allowed
            .check(undamaged, &found[partition])
            .map_err(|what| format!("p{partition} {what}"))?;
    }
    let may_turn_suspect = damage.sites.iter().any(WalFrames::may_hide_frames);
    check_still_usable(mem, node, (found, &image.undamaged), may_turn_suspect, random)
}

/// Returns the damage that `tidelog wal verify` reports.
pub(super) fn verified(mem: &MemFileSystem) -> Result<Vec<inspect::Damage>, String> {
    let fs: Arc<dyn FileSystem> = Arc::new(mem.fork());
    let found = inspect::verify(&fs, &small_config().dir);
    found.map(|found| found.damage).map_err(|error| format!("verify fails: {error}"))
}

fn start(mem: &MemFileSystem) -> Result<RunningNode, String> {
    let (wal, recovered) =
        open(mem).map_err(|error| format!("the node does not start: {error}"))?;
    for found in recovered.partitions {
        let is_right = |snapshot: &crate::Snapshot| snapshot.bytes == state_at(snapshot.end_offset);
        if !found.snapshot.as_ref().is_none_or(is_right) {
            return Err(format!("{} has a wrong snapshot", found.id));
        }
    }
    Ok(RunningNode::of(wal))
}

/// The losses that the injected damage may legitimately cause in one partition.
struct AllowedLoss<'a> {
    image: &'a DataDirImage,
    partition: usize,
    /// The offset ranges of the damaged segment files. Indexes and snapshots do not count, because
    /// they can be rebuilt, apart from whole entries at the end of a marked file's index (rule 36).
    in_segments: Vec<Range<i64>>,
    in_wal: PossibleLoss,
    /// The base offsets of the batches in damaged early files (future segment files to which the
    /// WAL writer writes large batches directly).
    in_early_files: Vec<i64>,
    is_in_wal: bool,
    /// Whether the newest unspilled batches may have vanished undetectably.
    is_end_lost: bool,
}

impl AllowedLoss<'_> {
    fn new<'a>(image: &'a DataDirImage, damage: &Damage, partition: usize) -> AllowedLoss<'a> {
        let dir = format!("topics/{}/{partition}", id(0).topic_id);
        let is_here = |path: &Path| path.parent().is_some_and(|parent| parent.ends_with(&dir));
        let files = image.mem.files();
        let own = files.iter().filter(|path| is_here(path));
        let bases: Vec<Offset> = own.filter_map(|path| base_of(path)).collect();
        let range = |base: Offset| {
            let next = bases.iter().copied().filter(|other| *other > base).min();
            base.0..next.map_or(image.undamaged[&partition].spilled_end, |next| next.0)
        };
        // An early file may also be linked as a segment, so compare files and not paths.
        let damaged: Vec<&Path> = files
            .iter()
            .map(|path| &**path)
            .filter(|path| {
                let is_it = |site: &DamageSite| {
                    image.mem.is_same_file(path, &site.path).expect("it was there before")
                };
                damage.sites.iter().any(is_it)
            })
            .collect();
        let in_early_files: Vec<i64> =
            damaged.iter().flat_map(|path| image.frames.in_early_file(path, partition)).collect();
        let damaged = damaged.into_iter().filter(|path| is_here(path));
        let marked = damage.sites.iter().filter(|site| {
            is_here(&site.path) && files.contains(&site.path.with_extension("long"))
        });
        let unindexed = marked.filter_map(|site| {
            let base = base_of(&site.path.with_extension("log"))?;
            Some(last_remaining_entry(image, site, base)?.next.0..range(base).end)
        });
        let in_wal = damage.sites.iter().find(|site| is_wal(&site.path));
        let in_wal = in_wal.map(|site| image.frames.possible_loss(site, partition));
        AllowedLoss {
            image,
            partition,
            in_segments: damaged.filter_map(base_of).map(range).chain(unindexed).collect(),
            is_in_wal: in_wal.is_some() || !in_early_files.is_empty(),
            in_early_files,
            in_wal: in_wal.unwrap_or_default(),
            is_end_lost: damage.sites.iter().any(|site| image.frames.may_miss_the_end(site)),
        }
    }

    fn check(&self, undamaged: &Served, found: &Served) -> Result<(), String> {
        if found.is_suspect {
            return match self.in_wal.is_suspect {
                true => Ok(()),
                false => Err("is suspect without a reason".to_owned()),
            };
        }
        let is_wrong =
            |(base, bytes): &(&i64, &Vec<u8>)| undamaged.batches.get(base) != Some(bytes);
        let may_come_back = self.is_in_wal
            && (self.is_end_lost || self.image.frames.may_lose_a_truncation(self.partition));
        match found.batches.iter().find(is_wrong) {
            Some(_) if may_come_back => return Ok(()),
            Some((base, _)) => return Err(format!("serves wrong bytes at {base}")),
            None => {}
        }
        for base in undamaged.batches.keys().filter(|base| !found.batches.contains_key(base)) {
            let is_truncated = *base >= found.bounds.end;
            let may_be_torn = self.image.frames.may_be_torn(self.partition, *base);
            if is_truncated && (may_be_torn || self.is_end_lost) {
                continue;
            }
            if !found.damaged.contains(&(*base).max(found.bounds.start)) {
                return Err(format!(
                    "passes over {base}: {} became {}",
                    undamaged.summary(),
                    found.summary()
                ));
            }
            let is_allowed = self.in_segments.iter().any(|range| range.contains(base))
                || self.in_wal.damaged.contains(base)
                || self.in_early_files.contains(base)
                || self.in_wal.is_suspect;
            if !is_allowed {
                return Err(format!("refuses {base}, which was not damaged"));
            }
        }
        let is_shorter = undamaged.batches.keys().any(|base| *base >= found.bounds.end);
        match found.bounds == undamaged.bounds
            || is_shorter && found.bounds.start == undamaged.bounds.start
        {
            true => Ok(()),
            false => Err(format!("is {:?}, not {:?}", found.bounds, undamaged.bounds)),
        }
    }
}

/// Returns the entry at whose end the damage has cut an index, if it has.
fn last_remaining_entry(
    image: &DataDirImage,
    site: &DamageSite,
    base: Offset,
) -> Option<IndexInterval> {
    site.path.extension().filter(|it| *it == "seek")?;
    let size = site.cut_to.filter(|it| it.is_multiple_of(ENTRY_BYTES as u64))?;
    let index = image.mem.contents(&site.path).expect("it was there before");
    let entry = index.get(..size as usize)?.last_chunk()?;
    IndexInterval::decode(entry, base, entries_in(size).checked_sub(1)?)
}

/// Checks that the node stays usable: every partition accepts and spills records, a restart finds
/// the same data, compaction finishes, and retention can delete the damaged records.
fn check_still_usable(
    mem: &MemFileSystem,
    mut node: RunningNode,
    (mut expected, undamaged): (ServedByPartition, &ServedByPartition),
    may_turn_suspect: bool,
    random: &mut Random,
) -> Result<(), String> {
    for (partition, served) in expected.iter_mut().filter(|(_, served)| !served.is_suspect) {
        served.add(&node.append(*partition, random.below(3000) as usize, 200));
    }
    node.spill();
    if random.percent(50) {
        node.close();
    } else {
        drop(node);
    }
    mem.kill();
    let mut node = start(mem)?;
    for (partition, found) in by_partition(&mut node)? {
        let mut served = Served { spilled_end: found.spilled_end, ..expected[&partition].clone() };
        served.accept_recovered(&found, &undamaged[&partition]);
        let are_suspect = found.is_suspect && (served.is_suspect || may_turn_suspect);
        if found != served && !are_suspect {
            let (before, now) = (served.summary(), found.summary());
            return Err(format!("p{partition} was {before} and is {now} after another start"));
        }
    }
    node.compact();
    for partition in 0..PARTITIONS {
        let settings = LogSettings { retention_bytes: 0, ..LogSettings::default() };
        node.wal.wal().update_settings(id(partition as i32), settings);
    }
    node.spill();
    node.wal.wal().run_retention(1_000_000);
    node.run_until_idle();
    for (partition, (log, _)) in node.logs.iter().enumerate() {
        if !is_suspect(log) && log.log_start_offset() != log.log_end_offset() {
            return Err(format!("p{partition} keeps what may go from {}", log.log_start_offset()));
        }
    }
    Ok(())
}

/// Reads every partition from start to end, and returns what it serves.
pub(super) fn by_partition(node: &mut RunningNode) -> Result<ServedByPartition, String> {
    let mut survey = ServedByPartition::new();
    for partition in 0..PARTITIONS {
        let log = node.logs[partition].0.clone();
        let served =
            read_all(&mut node.wal, &log).map_err(|what| format!("p{partition} {what}"))?;
        search(&mut node.wal, &log, &served).map_err(|what| format!("p{partition} {what}"))?;
        survey.insert(partition, served);
    }
    Ok(survey)
}

fn read_all(wal: &mut SteppedWal, log: &Log) -> Result<Served, String> {
    let (start, end) = (log.log_start_offset(), log.log_end_offset());
    let spilled_end = wal.wal().shared().logs.lock()[&log.id()].state().spilled_end.0;
    let mut served = Served { bounds: start.0..end.0, spilled_end, ..Served::default() };
    let mut next = start;
    served.is_suspect = is_suspect(log);
    while next < end && !served.is_suspect {
        match read(wal, log, next) {
            Ok(bytes) => {
                let mut rest = &bytes[..];
                while let Some(header) = rest.first_chunk() {
                    let batch_header = BatchHeader::decode(header);
                    let (batch, behind) = rest.split_at(batch_header.batch_bytes() as usize);
                    served.batches.insert(batch_header.base_offset.0, batch.to_vec());
                    (rest, next) = (behind, batch_header.next_offset());
                }
                if bytes.is_empty() {
                    return Err(format!("has nothing to read at {next}"));
                }
            }
            Err(ReadError::Damaged { range }) if range.contains(&next) => {
                served.damaged.extend(next.0..range.end.min(end).0);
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
            let (done, response) = slot();
            log.read_cold(read, Box::new(done))?;
            wal.steppers.reader.step();
            let response = lock(&response).take();
            response.expect("answered").map(|chunks| chunks.concat())
        }
    }
}

/// Checks that timestamp searches complete, and succeed unless the log is damaged.
fn search(wal: &mut SteppedWal, log: &Log, served: &Served) -> Result<(), String> {
    let (start, end) = (log.log_start_offset(), log.log_end_offset());
    for target in [AtOrAfter(0), AtOrAfter(100), MaxTimestamp] {
        let (done, response) = slot();
        search_once(log, target, start..end, done);
        wal.steppers.reader.step();
        let response: Result<Vec<Entry>, ReadError> = lock(&response).take().expect("answered");
        match response {
            Ok(_) => {}
            Err(ReadError::Damaged { .. }) if !served.damaged.is_empty() => {}
            Err(ReadError::Suspect) if served.is_suspect => {}
            Err(error) => return Err(format!("cannot be searched: {error}")),
        }
    }
    Ok(())
}

type ResponseSlot<T> = Arc<Mutex<Option<Result<T, ReadError>>>>;

fn slot<T: Send>() -> (impl FnOnce(Result<T, ReadError>) + Send, ResponseSlot<T>) {
    let answer = ResponseSlot::default();
    let done = Arc::clone(&answer);
    (move |found| *lock(&done) = Some(found), answer)
}

impl Served {
    fn add(&mut self, entry: &Entry) {
        let batch_header = entry.batch_header();
        self.batches
            .insert(batch_header.base_offset.0, [&entry.header[..], &entry.records].concat());
        self.bounds.end = batch_header.next_offset().0;
    }

    /// Accepts batches that became readable again: a lost frame hides an early batch, which is
    /// later found in its segment.
    fn accept_recovered(&mut self, found: &Served, undamaged: &Served) {
        for (base, batch) in &found.batches {
            let end = BatchHeader::decode(batch.first_chunk().expect("a batch")).next_offset().0;
            let is_recovered = (*base..end).all(|offset| self.damaged.contains(&offset));
            if is_recovered && undamaged.batches.get(base) == Some(batch) {
                self.damaged.retain(|offset| !(*base..end).contains(offset));
                self.batches.insert(*base, batch.clone());
            }
        }
    }

    fn summary(&self) -> String {
        let bases: Vec<i64> = self.batches.keys().copied().collect();
        format!("{:?} with {bases:?} without {:?}", self.bounds, self.damaged)
    }
}
