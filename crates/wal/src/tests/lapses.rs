//! What the log would be like without one of its rules.
//!
//! The log itself knows of no switch. Some rules are calls to the file system: they are left out on
//! the way there. Some are words in the checkpoint: they are taken out of it. Some are what a
//! truncation does to a partition: it is undone. For the others a function of this file stands in
//! the place of the one with its name, and does the same without the rule that is switched off.

use std::{cell::Cell, collections::BTreeMap, io::IoSlice, sync::Arc};

use tidelog_journal::{
    chain::{ChainFile, ChainWriter, FilePool, RecoveredChain, block_align, header_to_copy},
    env::{
        FileSystem,
        fault::{Call, Fault, FaultFileSystem},
        mem::MemFileSystem,
    },
    error::DiskError,
    recovery::{self, Extent, HeaderCopies, Item, Judged, Scan},
};
use tidelog_types::{Offset, TopicIdPartition};

use super::support::{EPOCH, Node};
use crate::{
    Log, StorageError, WalConfig,
    checkpoint::Checkpoint,
    partition::LogState,
    recovery::go_on,
    shard::{LogInner, wal_dir},
    spill::plan::{self, Effect, Fate, Moved, Occasion, Selected, Settled, Standing},
    write::{
        frame::{FrameHeader, frame_bytes},
        writer::idle_frame,
    },
};

/// A rule; the number in front of each is the one it has in the design.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rule {
    /// 1: a successor's first sequence seals its file; files off the chain are free.
    SuccessorSeals,
    /// 3: a reset is a frame of its own, not a truncation.
    ResetFrame,
    /// 5: the checkpoint is synced before it is renamed.
    CheckpointSynced,
    /// 6: the durable end never exceeds a cut that is not durable.
    DurableEndBelowCuts,
    /// 7: a truncation lowers the high watermark.
    TruncateLowersHighWatermark,
    /// 7, 17: a truncation drops the snapshots above it.
    TruncateDropsSnapshots,
    /// 8: only what is durable is spilled.
    SpillDurableOnly,
    /// 8: a partition with a cut that is not durable is not spilled.
    SpillExcludesCuts,
    /// 8: its checkpoint entry is carried over.
    EntryCarriedOver,
    /// 9: the checkpoint comes before the cut.
    CheckpointBeforeCut,
    /// 10: segments are unlinked after the log start offset is durable.
    LogStartFirst,
    /// 10: producers of what lies below the log start are in a snapshot before it is told.
    ProducersBeforeLogStart,
    /// 11: removing a replica leaves a tombstone.
    Tombstone,
    /// 12: a file is recycled after the checkpoint that no longer needs it.
    RecycleAfterCheckpoint,
    /// 12: what a partition still needs keeps its file.
    RecycleBelowOldestNeeded,
    /// 13: nobody is told before the sync.
    AckAfterSync,
    /// 13: a failed sync ends the process.
    FailedSyncEnds,
    /// 14: the checkpoint vouches for sequences too.
    CheckpointVouches,
    /// 15: everything behind a torn frame is discarded.
    CutDiscards,
    /// 15: below what is vouched for, a bad frame is damage, not a torn tail.
    DamageIsNotTorn,
    /// 16: recovery goes on in a fresh file with a new epoch.
    FreshFile,
    /// 17: only frames above a partition's `spilled_through` are replayed.
    ReplayAboveSpilled,
    /// 18: damage is kept in the checkpoint.
    DamageCheckpointed,
    /// 18: a lost header makes partitions suspect.
    LostHeaderSuspect,
    /// 18: a link that reaches across the loss clears a partition.
    LinkClears,
    /// 19: what recovery believes it has read from the disk.
    RecoveryReadsTheDisk,
    /// 20: recovery writes its own checkpoint before it changes or reports anything.
    RecoveryCheckpoints,
    /// 23: the checkpoint has two copies.
    TwoCheckpoints,
    /// 23: both are durable before anything relies on them.
    BothBeforeUse,
    /// 24: partitions with nothing on its way need no frame up to the checkpoint.
    IdlePositionsRise,
    /// Spilled bytes are synced before the checkpoint that counts on them.
    SegmentsSynced,
    /// 32: batches in early files are synced before anybody is told.
    EarlySynced,
    /// 32: an early file's name is durable before a frame points to it.
    EarlyNamed,
    /// 32: it stays until a checkpoint covers these frames.
    EarlyHeld,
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

/// In the paths of the WAL's files, whatever they end in while they are made.
const WAL_FILES: &str = "wal/0";

/// Makes the file system forget what the rule that is switched off asks of it.
pub(crate) fn leave_out_calls(faults: &FaultFileSystem) {
    let left_out = |call, path: &str| faults.inject(Fault::left_out(call).on_path(path));
    match OFF.get() {
        // Files of an earlier life: those that are made in this one have another name at first, and
        // have to be there.
        Some(Rule::AckAfterSync) => left_out(Call::Sync, ".wal"),
        Some(Rule::FailedSyncEnds) => {
            faults.inject(Fault::error_ignored(Call::Sync).on_path(WAL_FILES));
        }
        Some(Rule::CheckpointSynced) => {
            left_out(Call::Sync, "checkpoint.tmp");
            left_out(Call::Sync, "checkpoint.copy.tmp");
        }
        Some(Rule::TwoCheckpoints) => left_out(Call::Rename, "checkpoint.copy"),
        // One at a time.
        Some(Rule::BothBeforeUse) => {
            faults.inject(Fault::left_out(Call::Rename).on_path("checkpoint.copy").pause(1));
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

/// Opens a node. Without rule 20 recovery writes no checkpoint. Without rule 7 it believes
/// the high watermark in the checkpoint, whatever was truncated since.
pub(crate) fn open(faults: &FaultFileSystem, config: &WalConfig) -> Result<Node, DiskError> {
    let is_left_out = is_off(Rule::RecoveryCheckpoints);
    if is_left_out {
        faults.inject(Fault::left_out(Call::Rename).on_path("wal/checkpoint"));
    }
    let fs: Arc<dyn FileSystem> = Arc::new(faults.clone());
    let before = match is_off(Rule::TruncateLowersHighWatermark) {
        true => Checkpoint::read(&fs, &wal_dir(config))?.unwrap_or_default().partitions,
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

/// Takes out of the checkpoint on the disk what it would not say without the rule.
pub(crate) fn keep_from_checkpoint(mem: &MemFileSystem, config: &WalConfig) {
    let rules = [Rule::DamageCheckpointed, Rule::ReplayAboveSpilled, Rule::Tombstone];
    let Some(rule) = OFF.get().filter(|rule| rules.contains(rule)) else { return };
    let (fs, dir): (Arc<dyn FileSystem>, _) = (Arc::new(mem.clone()), wal_dir(config));
    let Ok(Some(mut checkpoint)) = Checkpoint::read(&fs, &dir) else { return };
    checkpoint.durable_sequence = checkpoint.vouches_through();
    checkpoint.partitions.retain(|(_, entry)| !entry.is_removed || rule != Rule::Tombstone);
    for (_, entry) in &mut checkpoint.partitions {
        match rule {
            Rule::DamageCheckpointed => (entry.damaged, entry.is_suspect) = (Vec::new(), false),
            Rule::ReplayAboveSpilled if !entry.is_removed => entry.spilled_through = 0,
            _ => {}
        }
    }
    checkpoint.write(&fs, &dir).expect("nothing fails between two lives");
}

/// Without its seal a file counts to its end, whatever the next one says.
pub(crate) fn scan<P>(
    files: &[Arc<ChainFile>],
    extent: Extent<'_>,
    mut keep: impl FnMut(&FrameHeader, &[u8]) -> P,
) -> Result<Scan<FrameHeader, P>, DiskError> {
    if !is_off(Rule::SuccessorSeals) {
        return recovery::scan(files, extent, keep);
    }
    let mut all = recovery::scan(&[], Extent::ALL, &mut keep)?;
    for (index, file) in files.iter().enumerate() {
        let one = recovery::scan(std::slice::from_ref(file), Extent::ALL, &mut keep)?;
        all.synced_through = all.synced_through.max(one.synced_through);
        all.next_sequence = one.next_sequence;
        all.items.extend(
            one.items
                .into_iter()
                .map(|(item, place)| (item, recovery::Place { file: index, ..place })),
        );
    }
    Ok(all)
}

pub(crate) fn judge<P>(
    mut scan: Scan<FrameHeader, P>,
    mut vouched_through: u64,
) -> Judged<FrameHeader, P> {
    if is_off(Rule::CheckpointVouches) {
        vouched_through = 0;
    }
    if is_off(Rule::DamageIsNotTorn) {
        (vouched_through, scan.synced_through) = (0, 0);
    }
    let end = scan.next_sequence;
    let mut judged = recovery::judge(scan, vouched_through);
    if is_off(Rule::CutDiscards) && !judged.cut.is_empty() {
        let whole = judged.cut.drain(..).filter(|(item, _)| matches!(item, Item::Whole(..)));
        judged.kept.extend(whole);
        judged.next_sequence = end;
    }
    if is_off(Rule::LostHeaderSuspect) {
        judged.kept.retain(|(item, _)| !matches!(item, Item::Lost { .. }));
    }
    if is_off(Rule::LinkClears) {
        break_links(&mut judged);
    }
    judged
}

/// Has every frame behind a loss point into it.
fn break_links<P>(judged: &mut Judged<FrameHeader, P>) {
    let mut lost = None;
    for (item, _) in &mut judged.kept {
        match item {
            Item::Lost { to, .. } => lost = Some(*to),
            Item::Whole(header, _) | Item::Damaged(header) => {
                header.previous_sequence = lost.unwrap_or(header.previous_sequence);
            }
        }
    }
}

/// Without a fresh file the log goes on where the last group that was kept ends, in the same file
/// and with its epoch.
pub(crate) fn go_on(
    chain: RecoveredChain,
    idle_from: u64,
    next_sequence: u64,
    headers: HeaderCopies,
) -> Result<(Arc<FilePool>, ChainWriter, u64), DiskError> {
    if !is_off(Rule::FreshFile) {
        return go_on::go_on(chain, idle_from, next_sequence, headers);
    }
    let scan = recovery::scan::<FrameHeader, _>(&chain.files, Extent::ALL, |_, _| ())?;
    let last = scan.items.iter().rev().find_map(|(item, place)| {
        let header = item.frame().filter(|header| header.sequence < next_sequence)?;
        Some(place.position + frame_bytes(header.payload_bytes as usize) as u64)
    });
    let end = block_align(last.unwrap_or_default().max(1));
    let (pool, mut writer) = chain.resume_in_place(next_sequence, end)?;
    let frame = idle_frame(writer.epoch(), next_sequence, next_sequence - 1).encode(None);
    writer.append(vec![IoSlice::new(&frame)], frame.len() as u64, header_to_copy(&frame))?;
    writer.sync()?;
    Ok((pool, writer, next_sequence))
}

/// Truncates a log, and gives back what the rule that is switched off takes from it.
pub(crate) fn truncate(log: &Log, inner: &LogInner, to: Offset) -> Result<Offset, StorageError> {
    let rules = [Rule::DurableEndBelowCuts, Rule::TruncateDropsSnapshots];
    let Some(rule) = OFF.get().filter(|rule| rules.contains(rule)) else {
        return log.truncate(EPOCH, to);
    };
    let before = inner.state().clone();
    let truncated = log.truncate(EPOCH, to);
    let mut state = inner.state();
    if rule == Rule::DurableEndBelowCuts {
        state.durable_end = before.durable_end;
        inner.publish(state.durable_end);
    } else {
        state.snapshots = before.snapshots;
    }
    truncated
}

/// Resets a log. Without a frame of its own, a reset is a truncation of everything, and only memory
/// knows where the log goes on.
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

pub(crate) fn select(state: &LogState, occasion: Occasion, is_final: bool) -> Option<Selected> {
    let mut state = state.clone();
    let mut occasion = occasion;
    match OFF.get() {
        Some(Rule::SpillDurableOnly) => occasion.durable_sequence = u64::MAX,
        Some(Rule::SpillExcludesCuts) => state.pending_cuts.clear(),
        Some(Rule::ProducersBeforeLogStart) => state.vouch(state.log_start),
        _ => {}
    }
    plan::select(&state, occasion, is_final)
}

pub(crate) fn settle(
    id: TopicIdPartition,
    state: &mut LogState,
    moved: Option<Moved>,
    fate: Fate,
    standing: Standing,
) -> Settled {
    let (mut moved, mut fate) = (moved, fate);
    match OFF.get() {
        Some(Rule::SpillExcludesCuts) => {
            moved = moved.map(|moved| Moved { cuts: state.cuts, ..moved });
        }
        Some(Rule::ProducersBeforeLogStart) => state.vouch(state.log_start),
        Some(Rule::IdlePositionsRise) if fate == Fate::Stays => fate = Fate::SetAside,
        _ => {}
    }
    let mut settled = plan::settle(id, state, moved, fate, standing);
    if is_off(Rule::EntryCarriedOver) && !settled.is_fresh {
        (settled.entry, settled.oldest_needed) = state.make_entry();
        settled.is_fresh = true;
    }
    settled
}

pub(crate) fn from_checkpoint_on(
    head: Checkpoint,
    tombstones: BTreeMap<TopicIdPartition, u64>,
    settled: &[Settled],
) -> Vec<Effect> {
    let durable_sequence = head.durable_sequence;
    let mut effects = plan::from_checkpoint_on(head, tombstones, settled);
    if is_off(Rule::RecycleBelowOldestNeeded) {
        for effect in &mut effects {
            match effect {
                Effect::WriteCheckpoint(Checkpoint { oldest_needed, .. })
                | Effect::RecycleFiles { oldest_needed } => *oldest_needed = durable_sequence + 1,
                _ => {}
            }
        }
    }
    // What the checkpoint allows is done before it.
    let is_early = |effect: &Effect| match OFF.get() {
        Some(Rule::CheckpointBeforeCut) => matches!(effect, Effect::CutSegments(_)),
        Some(Rule::LogStartFirst) => matches!(effect, Effect::DropSegments(_)),
        Some(Rule::RecycleAfterCheckpoint) => matches!(effect, Effect::RecycleFiles { .. }),
        Some(Rule::EarlyHeld) => matches!(effect, Effect::InstallEntries(_)),
        _ => false,
    };
    effects.sort_by_key(|effect| !is_early(effect));
    effects
}
