//! Crash recovery: rebuilds the state of a data directory from its checkpoint and WAL.
//!
//! The order of the steps makes it safe. Recovery reads the disk, decides which frames to keep, and
//! writes a checkpoint that covers them. Only then does it modify files, start a new WAL file and
//! report the result.

mod initial_checkpoint;
mod load_snapshots;
mod prefetch_indexes;
pub(crate) mod replay;
pub(crate) mod report;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use tidelog_journal::{
    chain::{self, ChainFile, ChainWriter, RecoveredChain},
    env::{FileSystem, concurrently},
    error::{DiskError, all_succeeded, sync_dir},
    recovery::{self, FileEnd, FrameLocation, RecoveredFrames, ScanRange},
};
use tidelog_types::{BATCH_HEADER_LEN, Entry, Offset, TopicIdPartition, Uuid};

use self::{
    initial_checkpoint::{apply_truncations, write_checkpoint},
    load_snapshots::load_snapshots,
    prefetch_indexes::prefetch_indexes_during,
    replay::Replay,
};
use crate::{
    common::{
        config::{LogSettings, WalConfig},
        fs_ops::{list_or_none, remove_dirs, write_synced},
        metrics::WalMetrics,
        observer::Snapshot,
        paths::{checkpoint_dir, partition_dir},
        topic_names::TopicNames,
    },
    decisions::log_state::LogState,
    files::{
        early_segments::{self, EarlyReader},
        file_cache::FileCache,
        segment::{Segments, SegmentsConfig},
        stray_dirs::was_renamed_as_stray,
    },
    formats::{
        abort_files,
        checkpoint::{self, Checkpoint, PartitionEntry, pairing::Pairing},
        frame::{FrameHeader, FrameKind},
        producer_snapshot,
    },
    interface::{
        recovery::{
            replay::idle_from,
            report::{Recovered, RecoveredPartition, TornTailReport},
        },
        wal_directory,
        wal_files::{chain_config, has_space},
        wal_shared::{RecoveredCounters, WalShared},
    },
    shared::{damage_report, log::LogInner, log_table::LogTable},
    sync,
};
#[cfg(not(test))]
use tidelog_journal::recovery::{scan, split_torn_tail};

#[cfg(not(test))]
use crate::interface::wal_files::resume_wal;
// Tests use wrappers of these functions that can plant a bug by disabling one crash rule.
#[cfg(test)]
use crate::tests::planted_bugs::{resume_wal, scan, split_torn_tail};

/// The number of files with saved torn-tail bytes that are kept.
const TORN_TAIL_FILES_KEPT: usize = 4;
/// The number of partitions up to which directories are synced one by one, instead of syncing the
/// whole file system.
const SYNC_EACH_MAX: usize = 16;

/// An item of the WAL scan: a frame, with its batch if replay needs it, or a gap of lost frames.
pub(crate) type WalItem = recovery::ScanItem<FrameHeader, Option<Entry>>;

/// A recovered data directory, ready for writes.
#[derive(Debug)]
pub(crate) struct Recovery {
    pub(crate) shared: WalShared,
    pub(crate) chain: ChainWriter,
    pub(crate) segments: BTreeMap<TopicIdPartition, Segments>,

    pub(crate) recovered: Recovered,
    /// The number of the checkpoint that recovery wrote.
    pub(crate) checkpoint_number: u64,
    /// What each checkpoint records about `wal.dir`.
    pub(crate) pairing: Option<Pairing>,
}

/// Recovers a directory that this process has locked.
///
/// # Errors
/// [`DiskError::Corrupt`] if the checkpoint or a WAL file header is invalid, or a needed WAL file
/// is missing; otherwise any file system error.
pub(crate) fn recover(
    config: WalConfig,
    fs: Arc<dyn FileSystem>,
    metrics: WalMetrics,
) -> Result<Recovery, DiskError> {
    let started = sync::now();
    let dir = checkpoint_dir(&config.dir);
    let (mut checkpoint, mut chain) = read_directory(&config, &fs, &dir)?;
    let mut replay = Replay::new(&checkpoint);
    let end = match checkpoint.is_closed {
        true => FileEnd::ClosedAt(checkpoint.durable_sequence + 1),
        false => FileEnd::Open,
    };
    let extent = ScanRange { oldest_needed: checkpoint.oldest_needed.max(1), end };
    let mut early = EarlyReader::new(&*fs, &config.dir, true);
    let files = FileCache::new(Arc::clone(&fs), config.open_files_max);
    let mut scan = prefetch_indexes_during(&config, &files, &checkpoint, || {
        scan(&chain.files, extent, |header, payload| {
            let is_needed = replay_needs(&checkpoint, header);
            is_needed.then(|| batch_of(header, payload, &mut early)).flatten()
        })
    })?;
    let read_jobs = config.open_files_max.read_jobs();
    early.read_batches(&mut scan, read_jobs, |header| replay_needs(&checkpoint, header))?;
    let RecoveredFrames { kept, truncated: torn_tail, next_sequence, headers } =
        split_torn_tail(scan, checkpoint.proven_durable_through());
    if let Some((_, position)) = torn_tail.first() {
        // With its early files, a group can be as large as the queue.
        let bytes_max =
            [config.commit_bytes_max, config.commit_bytes_max.max(config.queue_bytes_max)];
        save_torn_tail(&*fs, &dir, &chain.files, *position, next_sequence, &early, bytes_max)?;
    }
    let torn_tail = report_torn_tail(&torn_tail, &config.names, &metrics);
    count_damage(&kept, &chain.files, &config.names, &metrics);
    let kept: Vec<WalItem> = kept.into_iter().map(|(item, _)| item).collect();
    // The torn tail is saved in a file named after its first sequence, so that sequence must not be
    // reused.
    let idle_from =
        if torn_tail.is_some() { next_sequence } else { idle_from(&kept, next_sequence) };
    let replayed_bytes = kept.iter().map(batch_bytes).sum();
    replay.replay_frames(kept);
    let next_early_file = early.next_number();
    replay.attach_early_batches(early.into_batches(next_sequence));

    let dirs = remove_orphan_dirs(&config, &*fs, &checkpoint)?;
    remove_renamed_logs(&config, &*fs, &dirs, &mut checkpoint, &mut replay)?;
    let mut segments = open_segments(&config, &files, &checkpoint, &dirs, &mut replay, &metrics)?;
    let snapshots = load_snapshots(&config, &*fs, &mut replay)?;
    sync_segments(&config, &files, &checkpoint, &mut segments)?;
    let head = Checkpoint {
        number: checkpoint.number + 1,
        durable_sequence: next_sequence - 1,
        has_lost_frames: replay.has_lost_frames(),
        // Keep the clean-shutdown flag, because nothing has been appended yet. Otherwise, if this
        // startup died before creating its own WAL file, the next one would treat a missing file as
        // lost frames. Keep it only if the disk has space to clear it again below.
        is_closed: checkpoint.is_closed
            && has_space(&fs, &config.dir, config.file_bytes + config.first_file_bytes),
        pairing: checkpoint.pairing.clone(),
        ..Checkpoint::default()
    };
    let written = write_checkpoint(&mut replay, head, &mut chain, &fs, &dir)?;
    apply_truncations(&*fs, &mut replay, &mut segments)?;
    check_state_files(&config, &*fs, &dirs, &mut replay)?;
    let is_needed = |number| replay.needs_early_file(number);
    let next_name = early_segments::clean_up(&*fs, &config, files.removals(), is_needed)?;
    let next_early_file = next_early_file.max(next_name);

    tracing::debug!(
        partitions = replay.partitions.len(),
        kept_through = next_sequence - 1,
        "replayed the WAL"
    );
    let (pool, chain, durable_sequence) = resume_wal(chain, idle_from, next_sequence, headers)?;
    let checkpoint_number = clear_closed_flag(&written, &fs, &dir)?;
    pool.recycle_below(written.oldest_needed)?;
    let has_lost_frames = replay.has_lost_frames();
    let partitions = describe(&replay, snapshots, &config.names);
    let removal_entries = std::mem::take(&mut replay.removal_entries);
    let logs = into_logs(replay, &segments);
    metrics.wal_segments.set(pool.live_files().len() as i64);
    metrics.wal_recovery_seconds.observe(sync::elapsed(started).as_secs_f64());
    let counters = RecoveredCounters { durable_sequence, next_early_file };
    let logs = LogTable::new(logs, removal_entries, has_lost_frames);
    let shared = WalShared::new(config, files, metrics, pool, logs, counters);
    let recovered =
        Recovered { partitions, replayed_bytes, torn_tail, unknown_suspect: has_lost_frames };
    Ok(Recovery {
        shared,
        chain,
        segments,
        recovered,
        checkpoint_number,
        pairing: checkpoint.pairing,
    })
}

/// Clears the checkpoint's clean-shutdown flag before anything is appended. Returns the newest
/// checkpoint's number.
fn clear_closed_flag(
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

fn read_directory(
    config: &WalConfig,
    fs: &Arc<dyn FileSystem>,
    dir: &Path,
) -> Result<(Checkpoint, RecoveredChain), DiskError> {
    let mut newest = checkpoint::read_and_repair(fs, dir)?;
    let pairing = wal_directory::attach(fs, config, newest.as_mut())?;
    let oldest = newest.as_ref().map_or(1, |checkpoint| checkpoint.oldest_needed);
    let chain = chain::recover(Arc::clone(fs), chain_config(config, fs), oldest)?;
    let corrupt = |what| DiskError::Corrupt { path: dir.to_owned(), what };
    match &newest {
        // Recovery writes its checkpoint before the first WAL file.
        None if !chain.files.is_empty() => Err(corrupt(
            "found WAL files without a checkpoint: restore the directory from a backup",
        )),
        // Recovery deletes partitions that the checkpoint does not list. Without a checkpoint, that
        // would delete all of them.
        None if !partition_dirs(config, &**fs)?.is_empty() => Err(corrupt(
            "the WAL has no checkpoint, but topics have segments: is the WAL's disk mounted?",
        )),
        Some(checkpoint) if chain.files.is_empty() && checkpoint.durable_sequence > 0 => {
            Err(corrupt("the WAL files are missing, although a checkpoint exists"))
        }
        _ => Ok((Checkpoint { pairing, ..newest.unwrap_or_default() }, chain)),
    }
}

fn batch_bytes(item: &WalItem) -> u64 {
    match item {
        WalItem::Intact(_, Some(batch)) => batch.len() as u64,
        WalItem::Intact(_, None) | WalItem::Damaged(_) | WalItem::Lost { .. } => 0,
    }
}

/// Logs and returns the torn tail that recovery truncates. It is always reported, because nothing
/// proves that its frames were unacknowledged.
fn report_torn_tail(
    torn: &[(WalItem, FrameLocation)],
    names: &TopicNames,
    metrics: &WalMetrics,
) -> Option<TornTailReport> {
    let sequences = torn.first()?.0.first_sequence()..=torn.last()?.0.last_sequence();
    metrics.wal_recovery_cuts.inc();
    let mut partitions: Vec<TopicIdPartition> = Vec::new();
    for header in torn.iter().filter_map(|(item, _)| item.frame()) {
        if header.kind != FrameKind::Idle && !partitions.contains(&header.id) {
            partitions.push(header.id);
            tracing::warn!(
                partition = names.partition(header.id),
                from_offset = header.base_offset.0,
                sequence = header.sequence,
                "recovery truncated records after the last known sync, because the WAL ends in an \
                 incomplete or damaged write"
            );
        }
    }
    tracing::warn!(
        from_sequence = sequences.start(),
        to_sequence = sequences.end(),
        "the WAL ended in an incomplete or damaged write group; it was truncated there (a write \
         group is the batches written with one sync)"
    );
    Some(TornTailReport { sequences, partitions })
}

/// Saves the bytes of the torn tail to a file for inspection. Recovery continues without the copy
/// if the disk is full.
fn save_torn_tail(
    fs: &dyn FileSystem,
    dir: &Path,
    files: &[Arc<ChainFile>],
    start: FrameLocation,
    sequence: u64,
    early: &EarlyReader<'_>,
    [bytes_max, early_bytes_max]: [u64; 2],
) -> Result<(), DiskError> {
    let Some(file) = files.get(start.file) else { return Ok(()) };
    let mut bytes = vec![0; bytes_max.min(file.bytes.saturating_sub(start.position)) as usize];
    let path = dir.join(format!("cut-{sequence:020}.bytes"));
    let kept = file.read_best_effort(&mut bytes, start.position).and_then(|()| {
        let end = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        write_synced(fs, &path, &bytes[..end], true)?;
        early.save_discarded(
            &dir.join(format!("cut-{sequence:020}-early.bytes")),
            sequence,
            early_bytes_max,
        )?;
        let names = fs.list(dir).map_err(|error| DiskError::of("cannot list", dir, error))?;
        let is_saved_tail = |name: &&PathBuf| name.extension().is_some_and(|e| e == "bytes");
        for old in names.iter().filter(is_saved_tail).rev().skip(TORN_TAIL_FILES_KEPT) {
            fs.remove_file(old).map_err(|error| DiskError::of("cannot remove", old, error))?;
        }
        Ok(())
    });
    match kept {
        Err(error @ (DiskError::DiskFull { .. } | DiskError::TooManyOpenFiles { .. })) => {
            tracing::warn!(
                %error,
                "cannot keep a copy of the bytes that recovery truncates from the end of the WAL; \
                 continuing without a copy"
            );
            Ok(())
        }
        kept => kept,
    }
}

fn count_damage(
    kept: &[(WalItem, FrameLocation)],
    files: &[Arc<ChainFile>],
    names: &TopicNames,
    metrics: &WalMetrics,
) {
    for (item, location) in kept {
        let file = || files.get(location.file).map(|file| file.path.display().to_string());
        match item {
            WalItem::Intact(..) => {}
            WalItem::Damaged(header) => {
                metrics.wal_corrupt_records.inc();
                tracing::error!(
                    partition = names.partition(header.id),
                    first_offset = header.base_offset.0,
                    last_offset = header.last_offset.0,
                    file = file(),
                    "a batch in the WAL is damaged; follow the LogDamaged runbook"
                );
            }
            WalItem::Lost { from, to } => {
                metrics.wal_corrupt_records.inc_by(to - from + 1);
                tracing::error!(
                    from_sequence = from,
                    to_sequence = to,
                    file = file(),
                    "frames of the WAL are lost: these WAL entries are missing or unreadable; \
                     follow the LogDamaged runbook"
                );
            }
        }
    }
}

/// Deletes partition directories without a live checkpoint entry: removed partitions, and those
/// whose first spill was never checkpointed. Returns the partitions whose directories remain.
fn remove_orphan_dirs(
    config: &WalConfig,
    fs: &dyn FileSystem,
    checkpoint: &Checkpoint,
) -> Result<BTreeSet<TopicIdPartition>, DiskError> {
    let entries = &checkpoint.partitions;
    let is_orphan = |id: &TopicIdPartition| {
        let index = entries.binary_search_by_key(id, |(id, _)| *id);
        index.map_or(true, |index| entries[index].1.is_removed)
    };
    let (orphans, kept): (Vec<_>, Vec<_>) =
        partition_dirs(config, fs)?.into_iter().partition(|(id, _)| is_orphan(id));
    let orphans: Vec<PathBuf> = orphans.into_iter().map(|(_, dir)| dir).collect();
    remove_dirs(fs, &orphans, &config.dir)?;
    Ok(kept.into_iter().map(|(id, _)| id).collect())
}

/// Marks as removed the logs whose directories were renamed as stray after the last checkpoint.
fn remove_renamed_logs(
    config: &WalConfig,
    fs: &dyn FileSystem,
    dirs: &BTreeSet<TopicIdPartition>,
    checkpoint: &mut Checkpoint,
    replay: &mut Replay,
) -> Result<(), DiskError> {
    for (id, entry) in checkpoint.partitions.iter_mut().filter(|(id, _)| !dirs.contains(id)) {
        if !entry.is_removed && was_renamed_as_stray(fs, &config.dir, *id, entry)? {
            *entry = PartitionEntry::removal(entry.spilled_through);
            replay.partitions.remove(id);
            replay.removal_entries.insert(*id, entry.spilled_through);
        }
    }
    Ok(())
}

/// Lists all partition directories in the data directory.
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

/// Opens the segments of every checkpointed partition that has or should have any, and truncates
/// them to the recovery point.
fn open_segments(
    config: &WalConfig,
    files: &Arc<FileCache>,
    checkpoint: &Checkpoint,
    dirs: &BTreeSet<TopicIdPartition>,
    replay: &mut Replay,
    metrics: &WalMetrics,
) -> Result<BTreeMap<TopicIdPartition, Segments>, DiskError> {
    let index_interval_bytes = config.index_interval_bytes;
    let settings = LogSettings { index_interval_bytes, ..LogSettings::default() };
    let segments_config = SegmentsConfig::from(settings);
    let with_segments = checkpoint.partitions.iter().filter(|(id, entry)| {
        !entry.is_removed && (entry.log_start < entry.recovery_point || dirs.contains(id))
    });
    let opened = for_each_partition(config, &**files.fs(), with_segments, |(id, entry)| {
        let dir = partition_dir(config, *id);
        let start = entry.log_start.min(entry.recovery_point);
        let ends = (entry.recovery_point, start, entry.holes_below);
        let early = replay.partitions.get(id).map_or(&[][..], |state| &state.early_files);
        let (segments, report) = Segments::open_with_early_files(
            files,
            &dir,
            ends,
            segments_config,
            early,
            &entry.damaged,
        )?;
        Ok((id, entry, segments, report))
    })?;
    let mut by_id = BTreeMap::new();
    for (id, entry, segments, report) in opened {
        if let Some(state) = replay.partitions.get_mut(id) {
            for range in report.damaged {
                if let Some(new) = record_segment_damage(state, entry, range) {
                    metrics.damaged_ranges.inc();
                    let dir = partition_dir(config, *id);
                    let location = segments.reader().locate_damage(&dir, new.start);
                    damage_report::log_damage(&config.names.partition(*id), &new, &location);
                }
            }
        }
        by_id.insert(*id, segments);
    }
    Ok(by_id)
}

/// Runs a job for each partition, several at once. Returns their results in order.
fn for_each_partition<T: Send, R: Send>(
    config: &WalConfig,
    fs: &dyn FileSystem,
    partitions: impl IntoIterator<Item = T>,
    job: impl Fn(T) -> Result<R, DiskError> + Sync,
) -> Result<Vec<R>, DiskError> {
    all_succeeded(concurrently(fs, config.open_files_max.read_jobs(), partitions, job))
}

/// Records a range that the segments report as missing as of the checkpoint. A replayed truncation
/// may have removed it, or the checkpoint may already list it. Returns the range only if it is
/// newly found damage.
fn record_segment_damage(
    state: &mut LogState,
    entry: &PartitionEntry,
    range: std::ops::Range<Offset>,
) -> Option<std::ops::Range<Offset>> {
    let range = range.start.max(state.log_start)..range.end.min(state.spilled_end);
    let is_reset = state.segment_truncation.is_some_and(|truncation| truncation.is_reset);
    if range.start >= range.end || is_reset {
        return None;
    }
    let is_known =
        entry.damaged.iter().any(|known| known.start <= range.start && range.end <= known.end);
    state.mark_damaged(range.clone());
    (!is_known).then_some(range)
}

/// Syncs the segments and their directories. Their truncation must be durable before a recovery
/// point advances, and the previous process's renames and unlinks may not be durable yet.
fn sync_segments(
    config: &WalConfig,
    files: &FileCache,
    checkpoint: &Checkpoint,
    segments: &mut BTreeMap<TopicIdPartition, Segments>,
) -> Result<(), DiskError> {
    let fs = &**files.fs();
    // Create these directories here, so that adding a partition later does not have to sync their
    // entries.
    let topics_dir = config.dir.join("topics");
    for dir in [&topics_dir, &early_segments::dir_in(&config.dir)] {
        fs.create_dir_all(dir).map_err(|error| DiskError::of("cannot create", dir, error))?;
    }
    let at_once = checkpoint.partitions.len() > SYNC_EACH_MAX && fs.can_sync_all(&topics_dir);
    if at_once {
        files.sync_all(&topics_dir)?;
    }
    Segments::sync_together(segments.values_mut().collect(), config.open_files_max.read_jobs())?;
    match at_once {
        true => Ok(()),
        false => sync_parent_dirs(
            config,
            fs,
            &topics_dir,
            checkpoint.partitions.iter().map(|(id, _)| id),
        ),
    }
}

/// Syncs the topic directories and their ancestors.
fn sync_parent_dirs<'a>(
    config: &WalConfig,
    fs: &dyn FileSystem,
    topics_dir: &Path,
    partitions: impl Iterator<Item = &'a TopicIdPartition>,
) -> Result<(), DiskError> {
    let sync = |path: &Path| match sync_dir(fs, path) {
        // A partition has no directory before its first spill or requested snapshot.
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
    sync(topics_dir)?;
    sync(&config.dir)?;
    // The data directory itself may be new, so sync its parent too.
    match config.dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        Some(parent) => sync(parent),
        None => Ok(()),
    }
}

/// Deletes the snapshot files that the checkpoint does not name, and finds the files of aborted
/// transactions.
fn check_state_files(
    config: &WalConfig,
    fs: &dyn FileSystem,
    dirs: &BTreeSet<TopicIdPartition>,
    replay: &mut Replay,
) -> Result<(), DiskError> {
    for (id, state) in replay.partitions.iter_mut().filter(|(id, _)| dirs.contains(id)) {
        let dir = partition_dir(config, *id);
        let paths = producer_snapshot::remove_unreferenced(fs, &dir, &state.snapshots)?;
        state.abort_files = paths.iter().filter_map(|path| abort_files::file_at(path)).collect();
    }
    Ok(())
}

fn describe(
    replay: &Replay,
    mut snapshots: BTreeMap<TopicIdPartition, Snapshot>,
    names: &TopicNames,
) -> Vec<RecoveredPartition> {
    let describe = |(id, state): (&TopicIdPartition, &LogState)| {
        let is_above_log_start = |range: &&std::ops::Range<Offset>| range.end > state.log_start;
        let damaged = state.damaged.iter().filter(is_above_log_start);
        let damaged: Vec<_> = damaged.map(|r| format!("{} to {}", r.start, r.end.0 - 1)).collect();
        if state.is_suspect {
            tracing::error!(
                partition = names.partition(*id),
                "a partition refuses all reads and writes: records may be missing; follow the \
                 LogDamaged runbook"
            );
        } else if !damaged.is_empty() {
            tracing::error!(
                partition = names.partition(*id),
                offsets = damaged.join(", "),
                "a partition refuses reads of damaged records; follow the LogDamaged runbook"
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

fn into_logs(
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

/// Returns whether recovery must read the frame's batch.
pub(crate) fn replay_needs(checkpoint: &Checkpoint, header: &FrameHeader) -> bool {
    if header.sequence < checkpoint.oldest_needed {
        return false; // also covers long-deleted partitions
    }
    let entries = &checkpoint.partitions;
    match entries.binary_search_by_key(&header.id, |(id, _)| *id) {
        Ok(index) => header.sequence > entries[index].1.spilled_through,
        Err(_) => true,
    }
}

/// Returns the batch of an intact frame, or `None` if it is in an early file, which `early` reads
/// after the scan.
pub(crate) fn batch_of(
    header: &FrameHeader,
    payload: &[u8],
    early: &mut EarlyReader<'_>,
) -> Option<Entry> {
    if header.kind == FrameKind::Early {
        early.add_frame(header, payload);
        return None;
    }
    let (header, records) = payload.split_first_chunk::<BATCH_HEADER_LEN>()?;
    Some(Entry { header: *header, records: Bytes::copy_from_slice(records) })
}
