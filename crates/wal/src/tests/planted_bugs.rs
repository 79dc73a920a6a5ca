//! Planted bugs: each disables one crash-safety rule, to show that the tests notice its absence.
//!
//! The production code has no such switches. A rule that is a file system call is disabled by
//! dropping the call, one that is a checkpoint field by editing the checkpoint, and one that is an
//! effect of truncation by undoing it. For the rest, a function in this file replaces the
//! production function of the same name and skips the disabled rule.

use std::{cell::Cell, collections::BTreeMap, io::IoSlice, sync::Arc};

use tidelog_journal::{
    chain::{ChainFile, ChainWriter, FilePool, RecoveredChain, block_align, header_to_copy},
    env::{
        FileSystem,
        fault_injection::{Call, Fault, FaultFileSystem},
        mem::MemFileSystem,
    },
    error::{self, DiskError},
    recovery::{self, HeaderCopies, RecoveredFrames, Scan, ScanItem, ScanRange},
};
use tidelog_types::{Offset, TopicIdPartition};

use super::support::{EPOCH, Node};
use crate::{
    Log, StorageError, WalConfig,
    common::paths::checkpoint_dir,
    decisions::{
        log_state::LogState,
        spill_plan::{
            self, CheckpointContext, LogDisposition, PartitionOutcome, PassStart, SpillEffect,
            SpillSelection, SpilledBatches, TakenSnapshot,
        },
    },
    formats::{
        checkpoint::Checkpoint,
        frame::{FrameHeader, frame_bytes, idle_frame},
    },
    interface::wal_files,
    shared::log::LogInner,
};

/// A crash-safety rule that a test can disable. The numbers are those in
/// `docs/internals/wal-rules.md`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rule {
    /// Rule 1: a WAL file ends where the next file's first sequence begins, and files outside the
    /// chain are free.
    SuccessorSeals,
    /// Rule 3: a reset has its own frame kind, distinct from a truncation.
    ResetFrame,
    /// Rule 5: the checkpoint is synced before it is renamed into place.
    CheckpointSynced,
    /// Rule 6: the durable end offset never passes a truncation that is not yet durable.
    DurableEndBelowTruncations,
    /// Rule 7: a truncation lowers the high watermark.
    TruncateLowersHighWatermark,
    /// Rules 7 and 17: a truncation drops the snapshots above it.
    TruncateDropsSnapshots,
    /// Rule 8: only durable batches are spilled.
    SpillDurableOnly,
    /// Rule 8: a partition is not spilled while it has a truncation that is not yet durable.
    SpillSkipsTruncating,
    /// Rule 8: a partition with a pending truncation keeps its previous checkpoint entry.
    EntryCarriedOver,
    /// Rule 9: the checkpoint is written before segment files are truncated.
    CheckpointBeforeTruncation,
    /// Rule 10: segments are unlinked only after the log start offset is durable.
    LogStartFirst,
    /// Rule 10: a snapshot covers the producer state below a new log start offset before that
    /// offset is checkpointed.
    ProducersBeforeLogStart,
    /// Rule 11: removing a replica leaves a removal entry in the checkpoint.
    RemovalEntry,
    /// Rule 12: a WAL file is recycled only after a checkpoint that no longer needs it.
    RecycleAfterCheckpoint,
    /// Rule 12: a WAL file is kept while any partition still needs one of its frames.
    RecycleBelowOldestNeeded,
    /// Rule 13: no record is acknowledged before its sync.
    AckAfterSync,
    /// Rule 13: a failed sync ends the process.
    FailedSyncEnds,
    /// Rule 14: the checkpoint, like a later frame, proves which sequences were synced.
    CheckpointProvesSync,
    /// Rule 15: all frames after a torn frame are discarded.
    TornTailDiscarded,
    /// Rule 15: a bad frame that is proven to have been synced is damage, not a torn tail.
    DamageIsNotTorn,
    /// Rule 16: recovery resumes in a new WAL file with a new epoch.
    FreshFile,
    /// Rule 17: only frames above a partition's `spilled_through` are replayed.
    ReplayAboveSpilled,
    /// Rule 18: damage is recorded in the checkpoint.
    DamageCheckpointed,
    /// Rule 18: a lost frame header makes partitions suspect.
    LostHeaderSuspect,
    /// Rule 18: a partition is not suspect if its next frame links back to before the lost frames.
    LinkClears,
    /// Rule 19: recovery trusts only what it reads from the disk, not from the page cache.
    RecoveryReadsTheDisk,
    /// Rule 20: recovery writes its own checkpoint before it changes or reports anything.
    RecoveryCheckpoints,
    /// Rule 23: the checkpoint has two copies.
    TwoCheckpoints,
    /// Rule 23: both checkpoint copies are durable before anything relies on them.
    BothBeforeUse,
    /// Rule 24: each checkpoint advances `spilled_through` for partitions with no unspilled frames.
    IdlePositionsRise,
    /// Spilled bytes are synced before the checkpoint that relies on them.
    SegmentsSynced,
    /// Rule 33: batches in early files are synced before they are acknowledged.
    EarlySynced,
    /// Rule 34: an early file's directory entry is durable before a frame points into it.
    EarlyNamed,
    /// Rule 32: an early file is kept until a checkpoint covers the frames that point into it.
    EarlyPinned,
    /// Rule 40: among concurrent operations, a fatal error takes precedence.
    FatalErrorFirst,
    /// Rule 41: a truncation drops the entry in a combined snapshot above it.
    TruncateDropsCombined,
    /// Rule 41: such an entry is listed only if no truncation came after it was taken.
    CombinedPredatesTruncation,
    /// Rule 46: a reused file is not trimmed while frames point beyond its indexed batches.
    TrimWaitsForFrames,
}

thread_local! {
    static OFF: Cell<Option<Rule>> = const { Cell::new(None) };
}

/// Runs `body` on this thread with one rule switched off.
pub(crate) fn without<T>(rule: Rule, body: impl FnOnce() -> T) -> T {
    struct Restore(Option<Rule>);
    impl Drop for Restore {
        fn drop(&mut self) {
            OFF.set(self.0);
        }
    }
    let _restore = Restore(OFF.replace(Some(rule)));
    body()
}

fn is_off(rule: Rule) -> bool {
    OFF.get() == Some(rule)
}

pub(crate) fn is_trim_blocked(is_blocked: bool) -> bool {
    is_blocked && !is_off(Rule::TrimWaitsForFrames)
}

/// A substring of the path of every WAL file, including its temporary name during creation.
const WAL_FILES: &str = "wal/0";

/// Makes the file system drop the calls that the disabled rule requires.
pub(crate) fn leave_out_calls(faults: &FaultFileSystem) {
    let left_out = |call, path: &str| faults.inject(Fault::skipped(call).on_path(path));
    match OFF.get() {
        // This matches only files from an earlier run. Files created in this run are opened under a
        // temporary name, and their syncs are needed for them to exist.
        Some(Rule::AckAfterSync) => left_out(Call::Sync, ".wal"),
        Some(Rule::FailedSyncEnds) => {
            faults.inject(Fault::error_ignored(Call::Sync).on_path(WAL_FILES));
        }
        Some(Rule::CheckpointSynced) => {
            left_out(Call::Sync, "checkpoint.tmp");
            left_out(Call::Sync, "checkpoint.copy.tmp");
        }
        Some(Rule::TwoCheckpoints) => left_out(Call::Rename, "checkpoint.copy"),
        // Drop every second rename of the copy, so that the copy lags behind.
        Some(Rule::BothBeforeUse) => {
            faults.inject(Fault::skipped(Call::Rename).on_path("checkpoint.copy").interval(1));
        }
        Some(Rule::RecoveryReadsTheDisk) => left_out(Call::DropCache, WAL_FILES),
        Some(Rule::EarlySynced) => left_out(Call::Sync, "early/"),
        Some(Rule::EarlyNamed) => left_out(Call::SyncDir, "early"),
        Some(Rule::SegmentsSynced) => {
            left_out(Call::Sync, ".log");
            left_out(Call::SyncAll, "");
        }
        _ => {}
    }
}

/// With rule 40 disabled, returns the first error of any kind.
pub(crate) fn all_succeeded<T>(results: Vec<Result<T, DiskError>>) -> Result<Vec<T>, DiskError> {
    match is_off(Rule::FatalErrorFirst) {
        true => results.into_iter().collect(),
        false => error::all_succeeded(results),
    }
}

/// Opens a node. With rule 20 disabled, recovery writes no checkpoint. With rule 7 disabled, it
/// keeps the checkpoint's high watermark despite later truncations.
pub(crate) fn open(faults: &FaultFileSystem, config: &WalConfig) -> Result<Node, DiskError> {
    let is_left_out = is_off(Rule::RecoveryCheckpoints);
    if is_left_out {
        faults.inject(Fault::skipped(Call::Rename).on_path("wal/checkpoint"));
    }
    let fs: Arc<dyn FileSystem> = Arc::new(faults.clone());
    let before = match is_off(Rule::TruncateLowersHighWatermark) {
        true => Checkpoint::read(&fs, &checkpoint_dir(&config.dir))?.unwrap_or_default().partitions,
        false => Vec::new(),
    };
    let mut opened = Node::open(&fs, config.clone());
    for found in opened.iter_mut().flat_map(|node| &mut node.recovered.partitions) {
        if let Some((_, entry)) = before.iter().find(|(id, _)| *id == found.id) {
            found.high_watermark = entry.high_watermark.min(found.log_end_offset);
        }
    }
    if is_left_out {
        faults.clear();
    }
    opened
}

/// Removes from the checkpoint on disk the information that it would lack without the disabled
/// rule.
pub(crate) fn strip_checkpoint(mem: &MemFileSystem, config: &WalConfig) {
    let rules = [Rule::DamageCheckpointed, Rule::ReplayAboveSpilled, Rule::RemovalEntry];
    let Some(rule) = OFF.get().filter(|rule| rules.contains(rule)) else { return };
    let (fs, dir): (Arc<dyn FileSystem>, _) = (Arc::new(mem.clone()), checkpoint_dir(&config.dir));
    let Ok(Some(mut checkpoint)) = Checkpoint::read(&fs, &dir) else { return };
    checkpoint.durable_sequence = checkpoint.proven_durable_through();
    checkpoint.partitions.retain(|(_, entry)| !entry.is_removed || rule != Rule::RemovalEntry);
    for (_, entry) in &mut checkpoint.partitions {
        match rule {
            Rule::DamageCheckpointed => (entry.damaged, entry.is_suspect) = (Vec::new(), false),
            Rule::ReplayAboveSpilled if !entry.is_removed => entry.spilled_through = 0,
            _ => {}
        }
    }
    checkpoint.write(&fs, &dir).expect("nothing fails between two lives");
}

/// Scans the WAL. With rule 1 disabled, reads each file to its end, ignoring where the next file
/// starts.
pub(crate) fn scan<P>(
    files: &[Arc<ChainFile>],
    extent: ScanRange<'_>,
    mut keep: impl FnMut(&FrameHeader, &[u8]) -> P,
) -> Result<Scan<FrameHeader, P>, DiskError> {
    if !is_off(Rule::SuccessorSeals) {
        return recovery::scan(files, extent, keep);
    }
    let mut all = recovery::scan(&[], ScanRange::ALL, &mut keep)?;
    for (index, file) in files.iter().enumerate() {
        let one = recovery::scan(std::slice::from_ref(file), ScanRange::ALL, &mut keep)?;
        all.synced_through = all.synced_through.max(one.synced_through);
        all.next_sequence = one.next_sequence;
        all.items.extend(
            one.items.into_iter().map(|(item, location)| {
                (item, recovery::FrameLocation { file: index, ..location })
            }),
        );
    }
    Ok(all)
}

pub(crate) fn split_torn_tail<P>(
    mut scan: Scan<FrameHeader, P>,
    mut vouched_through: u64,
) -> RecoveredFrames<FrameHeader, P> {
    if is_off(Rule::CheckpointProvesSync) {
        vouched_through = 0;
    }
    if is_off(Rule::DamageIsNotTorn) {
        (vouched_through, scan.synced_through) = (0, 0);
    }
    let end = scan.next_sequence;
    let mut judged = recovery::split_torn_tail(scan, vouched_through);
    if is_off(Rule::TornTailDiscarded) && !judged.truncated.is_empty() {
        let whole =
            judged.truncated.drain(..).filter(|(item, _)| matches!(item, ScanItem::Intact(..)));
        judged.kept.extend(whole);
        judged.next_sequence = end;
    }
    if is_off(Rule::LostHeaderSuspect) {
        judged.kept.retain(|(item, _)| !matches!(item, ScanItem::Lost { .. }));
    }
    if is_off(Rule::LinkClears) {
        break_links(&mut judged);
    }
    judged
}

/// Makes every frame after a gap of lost frames link back into that gap.
fn break_links<P>(judged: &mut RecoveredFrames<FrameHeader, P>) {
    let mut lost = None;
    for (item, _) in &mut judged.kept {
        match item {
            ScanItem::Lost { to, .. } => lost = Some(*to),
            ScanItem::Intact(header, _) | ScanItem::Damaged(header) => {
                header.previous_sequence = lost.unwrap_or(header.previous_sequence);
            }
        }
    }
}

/// Resumes the WAL after recovery. With rule 16 disabled, continues after the last kept group in
/// the same file, with the same epoch.
pub(crate) fn resume_wal(
    chain: RecoveredChain,
    idle_from: u64,
    next_sequence: u64,
    headers: HeaderCopies,
) -> Result<(Arc<FilePool>, ChainWriter, u64), DiskError> {
    if !is_off(Rule::FreshFile) {
        return wal_files::resume_wal(chain, idle_from, next_sequence, headers);
    }
    let scan = recovery::scan::<FrameHeader, _>(&chain.files, ScanRange::ALL, |_, _| ())?;
    let last = scan.items.iter().rev().find_map(|(item, location)| {
        let header = item.frame().filter(|header| header.sequence < next_sequence)?;
        Some(location.position + frame_bytes(header.payload_bytes as usize) as u64)
    });
    let end = block_align(last.unwrap_or_default().max(1));
    let (pool, mut writer) = chain.resume_in_place(next_sequence, end)?;
    let frame = idle_frame(writer.epoch(), next_sequence, next_sequence - 1).encode(None);
    writer.append(vec![IoSlice::new(&frame)], frame.len() as u64, header_to_copy(&frame))?;
    writer.sync()?;
    Ok((pool, writer, next_sequence))
}

/// Truncates a log, then undoes the effect that the disabled rule would have had.
pub(crate) fn truncate(log: &Log, inner: &LogInner, to: Offset) -> Result<Offset, StorageError> {
    let rules = [
        Rule::DurableEndBelowTruncations,
        Rule::TruncateDropsSnapshots,
        Rule::TruncateDropsCombined,
    ];
    let Some(rule) = OFF.get().filter(|rule| rules.contains(rule)) else {
        return log.truncate(EPOCH, to);
    };
    let before = inner.state().clone();
    let truncated = log.truncate(EPOCH, to);
    let mut state = inner.state();
    if rule == Rule::DurableEndBelowTruncations {
        state.durable_end = before.durable_end;
        inner.publish(state.durable_end);
    } else if rule == Rule::TruncateDropsCombined {
        state.combined_snapshot = before.combined_snapshot;
    } else {
        state.snapshots = before.snapshots;
    }
    truncated
}

/// Resets a log. With rule 3 disabled, the reset is written as a full truncation, and the new start
/// offset exists only in memory.
pub(crate) fn reset(log: &Log, inner: &LogInner, start: Offset) -> Result<(), StorageError> {
    if !is_off(Rule::ResetFrame) {
        return log.reset(EPOCH, start);
    }
    if log.log_start_offset() < log.log_end_offset() {
        log.truncate(EPOCH, log.log_start_offset())?;
    }
    let mut state = inner.state();
    let sequence = state.last_sequence;
    state.apply_reset(start, sequence);
    state.durable_end = start;
    inner.publish(start);
    Ok(())
}

pub(crate) fn select(
    state: &LogState,
    pass_start: PassStart,
    is_final: bool,
) -> Option<SpillSelection> {
    let mut state = state.clone();
    let mut pass_start = pass_start;
    match OFF.get() {
        Some(Rule::SpillDurableOnly) => pass_start.durable_sequence = u64::MAX,
        Some(Rule::SpillSkipsTruncating) => state.pending_truncations.clear(),
        Some(Rule::ProducersBeforeLogStart) => state.allow_log_start(state.log_start),
        _ => {}
    }
    spill_plan::select(&state, pass_start, is_final)
}

pub(crate) fn checkpoint_partition(
    id: TopicIdPartition,
    state: &mut LogState,
    spilled: Option<SpilledBatches>,
    disposition: LogDisposition,
    context: CheckpointContext,
) -> PartitionOutcome {
    let (mut spilled, mut disposition) = (spilled, disposition);
    match OFF.get() {
        Some(Rule::SpillSkipsTruncating) => {
            spilled = spilled.map(|spilled| SpilledBatches {
                truncation_count: state.truncation_count,
                ..spilled
            });
        }
        Some(Rule::ProducersBeforeLogStart) => state.allow_log_start(state.log_start),
        Some(Rule::IdlePositionsRise) if disposition == LogDisposition::Kept => {
            disposition = LogDisposition::Stray
        }
        _ => {}
    }
    let mut outcome = spill_plan::checkpoint_partition(id, state, spilled, disposition, context);
    if is_off(Rule::EntryCarriedOver) && !outcome.is_fresh {
        (outcome.entry, outcome.oldest_needed) = state.make_entry();
        outcome.is_fresh = true;
    }
    outcome
}

pub(crate) fn list_combined_snapshot(state: &mut LogState, mut taken: TakenSnapshot) {
    if is_off(Rule::CombinedPredatesTruncation) {
        taken.truncation_count = state.truncation_count;
    }
    spill_plan::list_combined_snapshot(state, taken);
}

pub(crate) fn from_checkpoint_on(
    head: Checkpoint,
    removal_entries: BTreeMap<TopicIdPartition, u64>,
    outcomes: &[PartitionOutcome],
) -> Vec<SpillEffect> {
    let durable_sequence = head.durable_sequence;
    let mut effects = spill_plan::from_checkpoint_on(head, removal_entries, outcomes);
    if is_off(Rule::RecycleBelowOldestNeeded) {
        for effect in &mut effects {
            match effect {
                SpillEffect::WriteCheckpoint(Checkpoint { oldest_needed, .. })
                | SpillEffect::RecycleFiles { oldest_needed } => {
                    *oldest_needed = durable_sequence + 1
                }
                _ => {}
            }
        }
    }
    // Move the effect that the disabled rule orders after the checkpoint to before it.
    let runs_first = |effect: &SpillEffect| match OFF.get() {
        Some(Rule::CheckpointBeforeTruncation) => {
            matches!(effect, SpillEffect::TruncateSegments(_))
        }
        Some(Rule::LogStartFirst) => matches!(effect, SpillEffect::DropSegments(_)),
        Some(Rule::RecycleAfterCheckpoint) => matches!(effect, SpillEffect::RecycleFiles { .. }),
        Some(Rule::EarlyPinned) => matches!(effect, SpillEffect::InstallEntries(_)),
        _ => false,
    };
    effects.sort_by_key(|effect| !runs_first(effect));
    effects
}
