//! What a data directory holds after whatever happened to the process before.
//!
//! The order is what makes it safe: read what the disk holds, judge it, write a checkpoint that
//! covers everything kept, and only then change files, go on in a fresh WAL file, and report.

pub(crate) mod go_on;
mod own_checkpoint;
pub(crate) mod replay;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
    time::Instant,
};

use bytes::Bytes;
#[cfg(not(test))]
use tidelog_journal::recovery::{judge, scan};
use tidelog_journal::{
    chain::{self, ChainConfig, ChainFile, ChainWriter, FULL_DISK_FILE_BYTES, RecoveredChain},
    env::{Caching, FileSystem},
    error::{DiskError, sync_dir},
    recovery::{self, End, Extent, Judged, Place},
};
use tidelog_types::{BATCH_HEADER_LEN, Entry, Offset, TopicIdPartition, Uuid};

#[cfg(not(test))]
use self::go_on::go_on;
use self::{
    go_on::idle_from,
    own_checkpoint::{cut_files, write_checkpoint},
    replay::Replay,
};
// The same, but for the rule that a test switches off.
#[cfg(test)]
use crate::tests::lapses::{go_on, judge, scan};
use crate::{
    checkpoint::{self, Checkpoint, PartitionEntry, write_synced},
    config::{Durability, LogSettings, WalConfig},
    early::{self, EarlyReader},
    files::file_cache::FileCache,
    found_damage,
    log::{RecoveredPartition, Snapshot},
    metrics::WalMetrics,
    names::TopicNames,
    partition::LogState,
    segment::{Segments, SegmentsConfig, remove_dirs},
    shard::{LogInner, Shard, ShardEnds, partition_dir, wal_dir},
    snapshot,
    spill::was_set_aside,
    wal::{CutReport, Recovered},
    write::frame::{FrameHeader, FrameKind},
};

/// Tells the partition WAL's files from those of other logs.
pub(crate) const OWNER: [u8; 4] = *b"PART";
/// Cuts whose bytes are kept aside.
const CUTS_KEPT: usize = 4;
/// Partitions up to which each directory is synced by itself.
const SYNC_EACH_MAX: usize = 16;
/// WAL files kept zeroed and ready.
const FILES_READY: usize = 2;

/// A frame that was found in the WAL, with its batch where that will be needed; or a gap.
pub(crate) type Item = recovery::Item<FrameHeader, Option<Entry>>;

/// A directory that is ready to be written to.
#[derive(Debug)]
pub(crate) struct Recovery {
    pub(crate) shard: Shard,
    pub(crate) chain: ChainWriter,
    pub(crate) segments: BTreeMap<TopicIdPartition, Segments>,
    pub(crate) files: Arc<FileCache>,
    pub(crate) recovered: Recovered,
    /// Number of the checkpoint that recovery wrote.
    pub(crate) checkpoint_number: u64,
}

/// Recovers a directory that this process has locked.
///
/// # Errors
/// [`DiskError::Corrupt`] when the checkpoint or a WAL header cannot be believed, or a WAL file
/// that is needed is missing; otherwise as the file system fails.
pub(crate) fn recover(
    config: WalConfig,
    fs: Arc<dyn FileSystem>,
    metrics: WalMetrics,
) -> Result<Recovery, DiskError> {
    let started = Instant::now();
    let dir = wal_dir(&config);
    let (mut checkpoint, mut chain) = read_directory(&config, &fs, &dir)?;
    let mut replay = Replay::new(&checkpoint);
    let end = match checkpoint.is_closed {
        true => End::ClosedAt(checkpoint.durable_sequence + 1),
        false => End::Open,
    };
    let extent = Extent { oldest_needed: checkpoint.oldest_needed.max(1), end };
    let mut early = EarlyReader::new(&*fs, &config.dir, true);
    let mut scan = scan(&chain.files, extent, |header, payload| {
        let is_needed = replay_needs(&checkpoint, header);
        is_needed.then(|| batch_of(header, payload, &mut early)).flatten()
    })?;
    early.judge(&mut scan, |header| replay_needs(&checkpoint, header))?;
    let Judged { kept, cut, next_sequence, headers } = judge(scan, checkpoint.vouches_through());
    if let Some((_, place)) = cut.first() {
        let bytes_max = config.commit_bytes_max;
        keep_aside(&*fs, &dir, &chain.files, *place, next_sequence, &early, bytes_max)?;
    }
    let cut = report_cut(&cut, &config.names, &metrics);
    count_damage(&kept, &chain.files, &config.names, &metrics);
    let kept: Vec<Item> = kept.into_iter().map(|(item, _)| item).collect();
    // What is cut is kept aside under its sequence, which must not come again.
    let idle_from = if cut.is_some() { next_sequence } else { idle_from(&kept, next_sequence) };
    let replayed_bytes = kept.iter().map(batch_bytes).sum();
    replay.play(kept);
    let next_early_file = early.next_number();
    replay.place_early(early.into_found(next_sequence));

    let files = FileCache::new(Arc::clone(&fs), config.open_files_max);
    let dirs = remove_strays(&config, &*fs, &checkpoint)?;
    bury_set_aside(&config, &*fs, &dirs, &mut checkpoint, &mut replay)?;
    let mut segments = open_segments(&config, &files, &checkpoint, &dirs, &mut replay)?;
    let snapshots = load_snapshots(&config, &*fs, &mut replay)?;
    sync_segments(&config, &files, &checkpoint, &mut segments)?;
    let head = Checkpoint {
        number: checkpoint.number + 1,
        durable_sequence: next_sequence - 1,
        has_lost: replay.has_lost(),
        // Nothing is appended yet. Were this start to end before it has a file of its own, the next
        // one would take what a lost file may have held for lost. Without room it could not be
        // taken back below.
        is_closed: checkpoint.is_closed && has_room(&fs, &config, config.first_file_bytes),
        allows_version_4: checkpoint.allows_version_4,
        ..Checkpoint::default()
    };
    let written = write_checkpoint(&mut replay, head, &mut chain, &fs, &dir)?;
    cut_files(&*fs, &mut replay, &mut segments)?;
    remove_unnamed_snapshots(&config, &*fs, &dirs, &replay)?;
    let is_needed = |number| replay.needs_early_file(number);
    let next_name = early::clean_up(&*fs, &config, files.removals(), is_needed)?;
    let next_early_file = next_early_file.max(next_name);

    tracing::debug!(
        partitions = replay.partitions.len(),
        kept_through = next_sequence - 1,
        "the WAL was read"
    );
    let (pool, chain, durable_sequence) = go_on(chain, idle_from, next_sequence, headers)?;
    let checkpoint_number = open_again(&written, &fs, &dir)?;
    pool.recycle_below(written.oldest_needed)?;
    let unknown_suspect = replay.has_lost();
    let partitions = describe(&replay, snapshots, &config.names);
    let tombstones = std::mem::take(&mut replay.tombstones);
    let logs = hand_over(replay, &segments);
    metrics.wal_segments.set(pool.live_files().len() as i64);
    metrics.wal_recovery_seconds.observe(started.elapsed().as_secs_f64());
    let ends = ShardEnds { durable_sequence, next_early_file };
    let shard = Shard::new(config, fs, metrics, pool, logs, tombstones, ends);
    let recovered = Recovered { partitions, replayed_bytes, cut, unknown_suspect };
    shard.allows_checkpoint_version_4.store(written.allows_version_4, Ordering::Release);
    Ok(Recovery { shard, chain, segments, files, recovered, checkpoint_number })
}

/// Takes back that nothing is appended, before anything is. Returns the newest checkpoint's number.
fn open_again(
    written: &Checkpoint,
    fs: &Arc<dyn FileSystem>,
    dir: &Path,
) -> Result<u64, DiskError> {
    if !written.is_closed {
        return Ok(written.number);
    }
    let open = Checkpoint { number: written.number + 1, is_closed: false, ..written.clone() };
    open.write(fs, dir)?;
    Ok(open.number)
}

/// Whether there is room for a whole WAL file, and for so much beside it.
fn has_room(fs: &Arc<dyn FileSystem>, config: &WalConfig, beside: u64) -> bool {
    fs.free_bytes(&config.dir).unwrap_or(u64::MAX) >= config.file_bytes + beside
}

fn read_directory(
    config: &WalConfig,
    fs: &Arc<dyn FileSystem>,
    dir: &Path,
) -> Result<(Checkpoint, RecoveredChain), DiskError> {
    let found = checkpoint::settle(fs, dir)?;
    // Without room for a whole file appends are refused: a start needs no more than a small one.
    let has_room = has_room(fs, config, 0);
    let chain_config = ChainConfig {
        dir: dir.to_owned(),
        owner: OWNER,
        file_bytes: config.file_bytes,
        first_file_bytes: match has_room {
            true => config.first_file_bytes,
            false => config.first_file_bytes.min(FULL_DISK_FILE_BYTES),
        },
        files_max: config.files_max(),
        files_ready: FILES_READY,
        files_recycled_max: usize::MAX,
        writes: match config.durability {
            Durability::Synced => Caching::Direct,
            // Whoever asks for it does not want to wait for the disk.
            Durability::PageCache => Caching::Buffered,
        },
    };
    let oldest = found.as_ref().map_or(1, |checkpoint| checkpoint.oldest_needed);
    let chain = chain::recover(Arc::clone(fs), chain_config, oldest)?;
    let corrupt = |what| DiskError::Corrupt { path: dir.to_owned(), what };
    match &found {
        // Recovery writes its checkpoint before the first WAL file.
        None if !chain.files.is_empty() => {
            Err(corrupt("WAL files without a checkpoint: restore the directory from a backup"))
        }
        // What no checkpoint stands for is removed below: all of it, were this let through.
        None if !partition_dirs(config, &**fs)?.is_empty() => {
            Err(corrupt("no checkpoint, but topics have segments: is the WAL's disk mounted?"))
        }
        Some(checkpoint) if chain.files.is_empty() && checkpoint.durable_sequence > 0 => {
            Err(corrupt("there is a checkpoint and no WAL file"))
        }
        _ => Ok((found.unwrap_or_default(), chain)),
    }
}

fn batch_bytes(item: &Item) -> u64 {
    match item {
        Item::Whole(_, Some(batch)) => batch.len() as u64,
        Item::Whole(_, None) | Item::Damaged(_) | Item::Lost { .. } => 0,
    }
}

/// A cut is reported whatever it took: nothing says that it was not acknowledged.
fn report_cut(
    cut: &[(Item, Place)],
    names: &TopicNames,
    metrics: &WalMetrics,
) -> Option<CutReport> {
    let sequences = cut.first()?.0.first_sequence()..=cut.last()?.0.last_sequence();
    metrics.wal_recovery_cuts.inc();
    let mut partitions: Vec<TopicIdPartition> = Vec::new();
    for header in cut.iter().filter_map(|(item, _)| item.frame()) {
        if header.kind != FrameKind::Idle && !partitions.contains(&header.id) {
            partitions.push(header.id);
            tracing::warn!(
                partition = names.partition(header.id),
                from_offset = header.base_offset.0,
                sequence = header.sequence,
                "cut off behind the last sync that is known"
            );
        }
    }
    tracing::warn!(
        from_sequence = sequences.start(),
        to_sequence = sequences.end(),
        "the WAL ended in an unfinished or damaged group; it was cut there"
    );
    Some(CutReport { sequences, partitions })
}

/// Keeps what is cut for whoever wants to look. Where there is no room, recovery does without.
fn keep_aside(
    fs: &dyn FileSystem,
    dir: &Path,
    files: &[Arc<ChainFile>],
    place: Place,
    sequence: u64,
    early: &EarlyReader<'_>,
    bytes_max: u64,
) -> Result<(), DiskError> {
    let Some(file) = files.get(place.file) else { return Ok(()) };
    let mut bytes = vec![0; bytes_max.min(file.bytes.saturating_sub(place.position)) as usize];
    let path = dir.join(format!("cut-{sequence:020}.bytes"));
    let kept = file.read_what_reads(&mut bytes, place.position).and_then(|()| {
        let end = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        write_synced(fs, &path, &bytes[..end], true)?;
        early.keep_aside(
            &dir.join(format!("cut-{sequence:020}-early.bytes")),
            sequence,
            bytes_max,
        )?;
        let names = fs.list(dir).map_err(|error| DiskError::of("cannot list", dir, error))?;
        let is_cut = |name: &&PathBuf| name.extension().is_some_and(|e| e == "bytes");
        for old in names.iter().filter(is_cut).rev().skip(CUTS_KEPT) {
            fs.remove_file(old).map_err(|error| DiskError::of("cannot remove", old, error))?;
        }
        Ok(())
    });
    match kept {
        Err(error @ (DiskError::DiskFull { .. } | DiskError::TooManyOpenFiles { .. })) => {
            tracing::warn!(%error, "the bytes that were cut could not be kept aside");
            Ok(())
        }
        kept => kept,
    }
}

fn count_damage(
    kept: &[(Item, Place)],
    files: &[Arc<ChainFile>],
    names: &TopicNames,
    metrics: &WalMetrics,
) {
    for (item, place) in kept {
        let file = || files.get(place.file).map(|file| file.path.display().to_string());
        match item {
            Item::Whole(..) => {}
            Item::Damaged(header) => {
                metrics.wal_corrupt_records.inc();
                tracing::error!(
                    partition = names.partition(header.id),
                    first_offset = header.base_offset.0,
                    last_offset = header.last_offset.0,
                    file = file(),
                    "a batch in the WAL is damaged"
                );
            }
            Item::Lost { from, to } => {
                metrics.wal_corrupt_records.inc_by(to - from + 1);
                tracing::error!(
                    from_sequence = from,
                    to_sequence = to,
                    file = file(),
                    "frames of the WAL are lost"
                );
            }
        }
    }
}

/// Removes directories that no checkpoint entry stands for: of removed partitions, and of those
/// whose first spill was not checkpointed. Returns the partitions that have one.
fn remove_strays(
    config: &WalConfig,
    fs: &dyn FileSystem,
    checkpoint: &Checkpoint,
) -> Result<BTreeSet<TopicIdPartition>, DiskError> {
    let entries = &checkpoint.partitions;
    let is_stray = |id: &TopicIdPartition| {
        let found = entries.binary_search_by_key(id, |(id, _)| *id);
        found.map_or(true, |found| entries[found].1.is_removed)
    };
    let (strays, stay): (Vec<_>, Vec<_>) =
        partition_dirs(config, fs)?.into_iter().partition(|(id, _)| is_stray(id));
    let strays: Vec<PathBuf> = strays.into_iter().map(|(_, dir)| dir).collect();
    remove_dirs(fs, &strays, &config.dir)?;
    Ok(stay.into_iter().map(|(id, _)| id).collect())
}

/// Logs that were set aside, of which no checkpoint came to tell, are removed ones from here on.
fn bury_set_aside(
    config: &WalConfig,
    fs: &dyn FileSystem,
    dirs: &BTreeSet<TopicIdPartition>,
    checkpoint: &mut Checkpoint,
    replay: &mut Replay,
) -> Result<(), DiskError> {
    for (id, entry) in checkpoint.partitions.iter_mut().filter(|(id, _)| !dirs.contains(id)) {
        if !entry.is_removed && was_set_aside(fs, &config.dir, *id, entry)? {
            *entry = PartitionEntry::tombstone(entry.spilled_through);
            replay.partitions.remove(id);
            replay.tombstones.insert(*id, entry.spilled_through);
        }
    }
    Ok(())
}

/// Every directory of a partition's segments.
fn partition_dirs(
    config: &WalConfig,
    fs: &dyn FileSystem,
) -> Result<Vec<(TopicIdPartition, PathBuf)>, DiskError> {
    let mut dirs = Vec::new();
    for topic in list_or_none(fs, &config.dir.join("topics"))? {
        let name = topic.file_name().and_then(|name| name.to_str());
        let Some(topic_id) = name.and_then(Uuid::parse) else { continue };
        for path in list_or_none(fs, &topic)? {
            let name = path.file_name().and_then(|name| name.to_str());
            let Some(partition) = name.and_then(|name| name.parse().ok()) else { continue };
            dirs.push((TopicIdPartition { topic_id, partition }, path));
        }
    }
    Ok(dirs)
}

fn list_or_none(fs: &dyn FileSystem, path: &Path) -> Result<Vec<PathBuf>, DiskError> {
    match fs.list(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Vec::new()),
        listed => listed.map_err(|error| DiskError::of("cannot list", path, error)),
    }
}

/// Opens, and cuts to their recovery points, the segments of every partition of the checkpoint that
/// has some or should have.
fn open_segments(
    config: &WalConfig,
    files: &Arc<FileCache>,
    checkpoint: &Checkpoint,
    dirs: &BTreeSet<TopicIdPartition>,
    replay: &mut Replay,
) -> Result<BTreeMap<TopicIdPartition, Segments>, DiskError> {
    let index_interval_bytes = config.index_interval_bytes;
    let settings = LogSettings { index_interval_bytes, ..LogSettings::default() };
    let segments_config = SegmentsConfig::from(settings);
    let mut opened = BTreeMap::new();
    for (id, entry) in checkpoint.partitions.iter().filter(|(_, entry)| !entry.is_removed) {
        let start = entry.log_start.min(entry.recovery_point);
        if start == entry.recovery_point && !dirs.contains(id) {
            continue;
        }
        let dir = partition_dir(config, *id);
        let ends = (entry.recovery_point, start, entry.holes_below);
        let early = replay.partitions.get(id).map_or(&[][..], |state| &state.early_files);
        let (segments, report) =
            Segments::open_early(files, &dir, ends, segments_config, early, &entry.damaged)?;
        if let Some(state) = replay.partitions.get_mut(id) {
            for range in report.damaged {
                if let Some(new) = note_segment_damage(state, entry, range) {
                    let place = segments.reader().whereabouts(&dir, new.start);
                    found_damage::tell(&config.names.partition(*id), &new, &place);
                }
            }
        }
        opened.insert(*id, segments);
    }
    Ok(opened)
}

/// Segments report what is missing as of the checkpoint; a cut at replay may have taken it, and
/// the checkpoint may have recorded it. Returns what nobody was told of yet.
fn note_segment_damage(
    state: &mut LogState,
    entry: &PartitionEntry,
    range: std::ops::Range<Offset>,
) -> Option<std::ops::Range<Offset>> {
    let range = range.start.max(state.log_start)..range.end.min(state.spilled_end);
    let is_reset = state.file_cut.is_some_and(|cut| cut.all);
    if range.start >= range.end || is_reset {
        return None;
    }
    let is_known =
        entry.damaged.iter().any(|known| known.start <= range.start && range.end <= known.end);
    state.damage(range.clone());
    (!is_known).then_some(range)
}

/// The newest snapshot of each partition that can be used; those that cannot are dropped.
fn load_snapshots(
    config: &WalConfig,
    fs: &dyn FileSystem,
    replay: &mut Replay,
) -> Result<BTreeMap<TopicIdPartition, Snapshot>, DiskError> {
    let mut loaded = BTreeMap::new();
    for (id, state) in &mut replay.partitions {
        let dir = partition_dir(config, *id);
        while let Some(name) = state.snapshots.last().copied() {
            if let Some(snapshot) = snapshot::read(fs, &dir, name)? {
                loaded.insert(*id, snapshot);
                break;
            }
            state.snapshots.pop();
        }
    }
    Ok(loaded)
}

/// What was cut above is durable before a recovery point can rise; what an earlier process renamed
/// or unlinked may not be durable yet.
fn sync_segments(
    config: &WalConfig,
    files: &FileCache,
    checkpoint: &Checkpoint,
    segments: &mut BTreeMap<TopicIdPartition, Segments>,
) -> Result<(), DiskError> {
    let fs = &**files.fs();
    // Made here, so that whoever adds a partition below need not sync the name of this one.
    let all = config.dir.join("topics");
    for dir in [&all, &early::dir_in(&config.dir)] {
        fs.create_dir_all(dir).map_err(|error| DiskError::of("cannot create", dir, error))?;
    }
    let at_once = checkpoint.partitions.len() > SYNC_EACH_MAX && fs.can_sync_all(&all);
    if at_once {
        files.sync_all(&all)?;
    }
    for segments in segments.values_mut() {
        segments.sync()?;
    }
    match at_once {
        true => Ok(()),
        false => sync_names(config, fs, &all, checkpoint.partitions.iter().map(|(id, _)| id)),
    }
}

/// Syncs the directories above those of partitions.
fn sync_names<'a>(
    config: &WalConfig,
    fs: &dyn FileSystem,
    all: &Path,
    partitions: impl Iterator<Item = &'a TopicIdPartition>,
) -> Result<(), DiskError> {
    let sync = |path: &Path| match sync_dir(fs, path) {
        // A partition has no directory before its first spill.
        Err(DiskError::Fatal(fatal)) if fatal.source.kind() == std::io::ErrorKind::NotFound => {
            Ok(())
        }
        synced => synced,
    };
    let dirs = partitions.map(|id| partition_dir(config, *id));
    let mut topics: Vec<PathBuf> = dirs.filter_map(|dir| Some(dir.parent()?.to_owned())).collect();
    topics.dedup();
    for topic in topics {
        sync(&topic)?;
    }
    sync(all)?;
    sync(&config.dir)?;
    // The directory itself may be new.
    match config.dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        Some(parent) => sync(parent),
        None => Ok(()),
    }
}

fn remove_unnamed_snapshots(
    config: &WalConfig,
    fs: &dyn FileSystem,
    dirs: &BTreeSet<TopicIdPartition>,
    replay: &Replay,
) -> Result<(), DiskError> {
    for (id, state) in replay.partitions.iter().filter(|(id, _)| dirs.contains(id)) {
        snapshot::remove_unnamed(fs, &partition_dir(config, *id), &state.snapshots)?;
    }
    Ok(())
}

fn describe(
    replay: &Replay,
    mut snapshots: BTreeMap<TopicIdPartition, Snapshot>,
    names: &TopicNames,
) -> Vec<RecoveredPartition> {
    let describe = |(id, state): (&TopicIdPartition, &LogState)| {
        let is_there = |range: &&std::ops::Range<Offset>| range.end > state.log_start;
        let damaged = state.damaged.iter().filter(is_there);
        let damaged: Vec<_> = damaged.map(|r| format!("{} to {}", r.start, r.end.0 - 1)).collect();
        if state.is_suspect {
            tracing::error!(
                partition = names.partition(*id),
                "a partition refuses all reads and writes: records may be missing"
            );
        } else if !damaged.is_empty() {
            tracing::error!(
                partition = names.partition(*id),
                offsets = damaged.join(", "),
                "a partition refuses reads of damaged records"
            );
        }
        RecoveredPartition {
            id: *id,
            log_start_offset: state.log_start,
            log_end_offset: state.log_end,
            high_watermark: state.high_watermark,
            snapshot: snapshots.remove(id),
            damaged: state.damaged.clone(),
            suspect: state.is_suspect,
        }
    };
    replay.partitions.iter().map(describe).collect()
}

fn hand_over(
    replay: Replay,
    segments: &BTreeMap<TopicIdPartition, Segments>,
) -> Vec<Arc<LogInner>> {
    let mut logs = Vec::with_capacity(replay.partitions.len());
    for (id, state) in replay.partitions {
        let log = LogInner::new(id, state);
        if let Some(segments) = segments.get(&id) {
            log.set_reader(Some(segments.reader()));
        }
        logs.push(Arc::new(log));
    }
    logs
}

/// Whether a start has to read the frame's batch.
pub(crate) fn replay_needs(checkpoint: &Checkpoint, header: &FrameHeader) -> bool {
    if header.sequence < checkpoint.oldest_needed {
        return false; // also of partitions that are gone, and that nothing tells of any more
    }
    let entries = &checkpoint.partitions;
    match entries.binary_search_by_key(&header.id, |(id, _)| *id) {
        Ok(found) => header.sequence > entries[found].1.spilled_through,
        Err(_) => true,
    }
}

/// The batch of a whole frame; `None` where it lies in an early file and is not what was written.
pub(crate) fn batch_of(
    header: &FrameHeader,
    payload: &[u8],
    early: &mut EarlyReader<'_>,
) -> Option<Entry> {
    if header.kind == FrameKind::Early {
        return early.read(header, payload);
    }
    let (header, records) = payload.split_first_chunk::<BATCH_HEADER_LEN>()?;
    Some(Entry { header: *header, records: Bytes::copy_from_slice(records) })
}
