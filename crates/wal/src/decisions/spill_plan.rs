//! Plans the effects of a spill pass and their order.
//!
//! Architecture invariant: pure. It takes the logs' state and returns effects. `spill` executes
//! them one at a time, and each is durable before the next begins. A crash can occur between any
//! two, and their order makes that safe.

use std::collections::BTreeMap;

use tidelog_types::{Offset, TopicIdPartition};

use crate::{
    common::config::Durability,
    decisions::{
        log_state::{LogState, SegmentTruncation},
        tail_cache::TailEntry,
    },
    formats::checkpoint::{Checkpoint, PartitionEntry, SnapshotName},
};

/// The number of producer snapshots kept per partition. A truncation may invalidate the newest.
const SNAPSHOTS_KEPT: usize = 2;

/// One step of a spill pass.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SpillEffect {
    /// Appends the batches that [`select`] picks for each partition to its segments.
    WriteSegments,
    /// Writes the producer snapshots that are due: the partitions' own, and the combined one.
    WriteSnapshots,
    /// Writes a combined snapshot of only the logs whose new log start offsets need one.
    WriteSnapshotsOfStarts,
    /// Syncs the segments that were written.
    SyncSegments,
    /// Builds each partition's checkpoint entry with [`checkpoint_partition`], then plans the
    /// remaining effects with [`from_checkpoint_on`].
    PrepareCheckpoint,
    /// Writes the checkpoint.
    WriteCheckpoint(Checkpoint),
    /// Installs each partition's new checkpoint entry in its state, and completes the waits for it.
    InstallEntries(Vec<NewEntry>),
    /// Applies checkpointed truncations and resets to the segment files.
    TruncateSegments(Vec<(TopicIdPartition, SegmentTruncation)>),
    /// Deletes the segments that are entirely below these log start offsets.
    DropSegments(Vec<(TopicIdPartition, Offset)>),
    /// Deletes these partitions. Their frames up to the given sequence belong to the deleted logs.
    RemovePartitions(Vec<TopicIdPartition>, u64),
    /// Recycles the WAL files that hold no frame at or above `oldest_needed`.
    RecycleFiles {
        /// The first sequence that recovery would read.
        oldest_needed: u64,
    },
    /// Writes and deletes files of aborted transactions.
    StoreAborts,
    /// Renames the directories of stray logs, which the metadata does not know.
    RenameStrayLogs,
}

/// Returns the effects that precede a checkpoint. A checkpoint may rely only on data that is
/// already synced.
pub(crate) fn up_to_checkpoint() -> Vec<SpillEffect> {
    vec![
        SpillEffect::WriteSegments,
        SpillEffect::WriteSnapshots,
        SpillEffect::SyncSegments,
        SpillEffect::PrepareCheckpoint,
    ]
}

/// Returns the effects that precede a checkpoint which records new log start offsets and spills
/// nothing. They write one file, where a spill writes several for each partition.
pub(crate) fn up_to_log_start_checkpoint() -> Vec<SpillEffect> {
    vec![SpillEffect::WriteSnapshotsOfStarts, SpillEffect::PrepareCheckpoint]
}

/// Returns the effect that writes the checkpoint, followed by the deletions that it allows. Until
/// it is durable, recovery uses the previous checkpoint and needs all the data that one relies on.
/// `head` supplies the directory-wide fields.
pub(crate) fn from_checkpoint_on(
    head: Checkpoint,
    removal_entries: BTreeMap<TopicIdPartition, u64>,
    outcomes: &[PartitionOutcome],
) -> Vec<SpillEffect> {
    let durable_sequence = head.durable_sequence;
    let (oldest_needed, partitions) = entries(outcomes, removal_entries, durable_sequence);
    let checkpoint = Checkpoint { oldest_needed, partitions, ..head };
    let fresh =
        outcomes.iter().filter(|outcomes| outcomes.is_fresh).map(PartitionOutcome::new_entry);
    let live = || outcomes.iter().filter(|outcomes| !outcomes.is_removed);
    let truncations = live().filter_map(|outcomes| Some((outcomes.id, outcomes.truncation?)));
    let log_starts = live().map(|outcomes| (outcomes.id, outcomes.entry.log_start));
    let removed =
        outcomes.iter().filter(|outcomes| outcomes.is_removed).map(|outcomes| outcomes.id);
    vec![
        SpillEffect::WriteCheckpoint(checkpoint),
        // A `DeleteRecords` request completes only once the new log start offset is durable (crash
        // rule 10).
        SpillEffect::InstallEntries(fresh.collect()),
        // Truncating is safe now: the truncate frame is durable, the checkpoint has the lower
        // recovery point, and no pass has raised it again (crash rule 9).
        SpillEffect::TruncateSegments(truncations.collect()),
        // No checkpoint relies on the records below the log start offsets any more (crash rule 10).
        SpillEffect::DropSegments(log_starts.collect()),
        // The checkpoint now has removal entries for the removed partitions (crash rule 11).
        SpillEffect::RemovePartitions(removed.collect(), durable_sequence),
        // Recovery now starts after the WAL files being recycled (crash rule 12).
        SpillEffect::RecycleFiles { oldest_needed },
        // Only later snapshots list the new files, so a crash here leaves files that are unused.
        SpillEffect::StoreAborts,
        // Rename stray logs last: it can fail on a full disk, and the earlier effects free space.
        SpillEffect::RenameStrayLogs,
    ]
}

/// The WAL's state at the start of a spill pass.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PassStart {
    /// Every frame up to this sequence is durable.
    pub(crate) durable_sequence: u64,
    /// The bytes since a partition's last snapshot at which the next one is due.
    pub(crate) snapshot_interval: u64,
    pub(crate) is_closing: bool,
}

/// The batches that a pass spills for one partition.
#[derive(Debug)]
pub(crate) struct SpillSelection {
    pub(crate) entries: Vec<TailEntry>,
    /// The segments' end offset before the spill. `end` is their end offset after it.
    pub(crate) spilled_end: Offset,
    pub(crate) end: Offset,
    /// The partition's truncation count when the batches were selected.
    pub(crate) truncation_count: u64,
    pub(crate) log_start: Offset,
    pub(crate) snapshot: Option<SnapshotPoint>,
}

/// The offset at which a producer snapshot is taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SnapshotPoint {
    /// The log end offset, which saves a replay the most.
    LogEnd,
    /// This log start offset. Its records are durable, and no truncation drops the snapshot.
    LogStart(Offset),
}

/// Selects a partition's batches to spill: only durable ones, never those that are merely appended
/// (crash rule 8). Skips a partition whose truncation is not yet durable or not yet checkpointed.
/// `is_final` means that its checkpoint entry must not change.
pub(crate) fn select(
    state: &LogState,
    pass_start: PassStart,
    is_final: bool,
) -> Option<SpillSelection> {
    let is_due =
        state.is_snapshot_wanted || state.bytes_since_snapshot >= pass_start.snapshot_interval;
    let has_new_start = state.uncheckpointable_start().is_some() || state.is_start_snapshot_wanted;
    let has_work = state.oldest_needed.is_some()
        || !is_final && (has_new_start || is_due || state.is_seal_wanted);
    if state.has_pending_truncation() || state.segment_truncation.is_some() || !has_work {
        return None;
    }
    let (entries, end) = state.spillable(pass_start.durable_sequence);
    let newest = state.snapshots.last().map(|name| name.end_offset);
    let drops_producer_state = has_new_start && newest.is_none_or(|tag| tag < state.log_start);
    let at_start = drops_producer_state.then_some(SnapshotPoint::LogStart(state.log_start));
    Some(SpillSelection {
        entries,
        spilled_end: state.spilled_end,
        end,
        truncation_count: state.truncation_count,
        log_start: state.log_start,
        snapshot: if is_due { Some(SnapshotPoint::LogEnd) } else { at_start },
    })
}

/// The result of spilling one partition, once its segments are synced.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SpilledBatches {
    /// The truncation count at selection. The spill is discarded if the log has been truncated
    /// since.
    pub(crate) truncation_count: u64,
    pub(crate) end: Offset,
    pub(crate) batch_bytes: u64,
    /// The log start offset that the checkpoint may record once it lists the snapshot.
    pub(crate) log_start: Offset,
    /// The end offset of the snapshot, if one was taken. `snapshot_name` is set if it was also
    /// written.
    pub(crate) snapshot_end_offset: Option<Offset>,
    pub(crate) snapshot_name: Option<SnapshotName>,
    pub(crate) snapshot_point: Option<SnapshotPoint>,
}

/// A partition's entry in a combined snapshot that is written, but not yet listed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TakenSnapshot {
    pub(crate) name: SnapshotName,
    /// The partition's truncation count before the snapshot was taken.
    pub(crate) truncation_count: u64,
}

/// Lets the next checkpoint list an entry of a combined snapshot, if all its records are durable
/// and none was truncated meanwhile (crash rule 41).
pub(crate) fn list_combined_snapshot(state: &mut LogState, taken: TakenSnapshot) {
    assert!(taken.name.combined_file().is_some(), "{:?} is not in a combined snapshot", taken.name);
    if taken.truncation_count == state.truncation_count
        && taken.name.end_offset <= state.durable_end
    {
        state.combined_snapshot = Some(taken.name);
    }
}

/// The WAL's state when the checkpoint is prepared, after the segments are synced.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CheckpointContext {
    /// The durable sequence when the pass began. The segments that it wrote hold all their frames
    /// up to there.
    pub(crate) pass_sequence: u64,
    /// The current durable sequence.
    pub(crate) durable_sequence: u64,
    pub(crate) durability: Durability,
    /// On a full disk, the partition's log start offset from before the pass tried to snapshot it.
    /// The checkpoint records it even without a snapshot, to free space.
    pub(crate) forced_start: Option<Offset>,
}

/// Whether a log is kept, renamed as stray, or removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LogDisposition {
    Kept,
    /// The log's directory is renamed as stray. The new name encodes its last checkpoint entry,
    /// which must not change any more.
    Stray,
    Removed,
}

/// One partition's entry for the next checkpoint, and the actions that this checkpoint allows.
#[derive(Debug, Clone)]
pub(crate) struct PartitionOutcome {
    pub(crate) id: TopicIdPartition,
    pub(crate) entry: PartitionEntry,
    /// The sequence of the partition's first frame that its checkpoint entry does not cover.
    pub(crate) oldest_needed: Option<u64>,
    /// Whether the entry is new. If not, the previous entry was carried over.
    pub(crate) is_fresh: bool,
    pub(crate) truncation: Option<SegmentTruncation>,
    pub(crate) is_removed: bool,
    /// Whether the pass's spill took effect, because no truncation intervened.
    pub(crate) is_spilled: bool,
    pub(crate) follow_up: FollowUpPass,
}

/// Whether the partition needs another spill pass even without further appends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FollowUpPass {
    No,
    Now,
    /// Another pass is needed once the records in the partition's snapshot are durable.
    OnceDurable,
}

/// A checkpoint entry that is not yet installed in its partition's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NewEntry {
    pub(crate) id: TopicIdPartition,
    pub(crate) entry: PartitionEntry,
    pub(crate) oldest_needed: Option<u64>,
}

/// Builds one partition's checkpoint entry: its exact state at `spilled_through`. The caller holds
/// the partition's lock, so that no truncation comes between applying the spill and building the
/// entry.
pub(crate) fn checkpoint_partition(
    id: TopicIdPartition,
    state: &mut LogState,
    spilled: Option<SpilledBatches>,
    disposition: LogDisposition,
    context: CheckpointContext,
) -> PartitionOutcome {
    if let Some(start) = context.forced_start {
        state.is_start_snapshot_wanted |= !state.has_snapshot_of_start();
        state.allow_log_start(start.min(state.log_start));
    }
    let spilled = spilled.filter(|spilled| spilled.truncation_count == state.truncation_count);
    let follow_up = spilled
        .map_or(FollowUpPass::No, |spilled| apply_spilled(state, spilled, context.pass_sequence));
    let is_ready = |truncation: &SegmentTruncation| truncation.sequence <= context.durable_sequence;
    let truncation = state
        .segment_truncation
        .filter(|truncation| is_ready(truncation) && !state.has_pending_truncation());
    if let Some(truncation) = truncation {
        state.on_truncation_ready(truncation.sequence);
    }
    if disposition != LogDisposition::Stray {
        state.advance_if_idle(context.durable_sequence);
    }
    // While a truncation is pending there is no exact state, so the previous entry is kept (crash
    // rule 8).
    let is_fresh = state.is_exact();
    if is_fresh && disposition == LogDisposition::Kept && context.durability == Durability::Synced {
        state.allow_covered_log_start();
    }
    let (mut entry, oldest_needed) = match is_fresh {
        true => state.make_entry(),
        false => (state.entry.clone(), state.oldest_needed),
    };
    if is_fresh && context.durability == Durability::PageCache {
        entry.clamp_to_recovery_point();
    }
    let is_removed =
        disposition == LogDisposition::Removed && state.last_sequence <= context.durable_sequence;
    let is_spilled = spilled.is_some();
    PartitionOutcome {
        id,
        entry,
        oldest_needed,
        is_fresh,
        truncation,
        is_removed,
        is_spilled,
        follow_up,
    }
}

fn apply_spilled(
    state: &mut LogState,
    spilled: SpilledBatches,
    pass_sequence: u64,
) -> FollowUpPass {
    state.bytes_since_snapshot += spilled.batch_bytes;
    state.on_spilled(spilled.end.max(state.spilled_end), pass_sequence);
    assert!(
        state.spilled_end <= state.log_end,
        "the segments end at offset {}, beyond log end offset {}",
        state.spilled_end,
        state.log_end
    );
    if let Some(name) = spilled.snapshot_name.filter(|name| name.end_offset <= state.durable_end) {
        if spilled.snapshot_point == Some(SnapshotPoint::LogEnd) {
            (state.bytes_since_snapshot, state.is_snapshot_wanted) = (0, false);
        }
        state.is_start_snapshot_wanted &= name.end_offset < state.log_start;
        state.snapshots.push(name);
        state.combined_snapshot.take_if(|combined| combined.end_offset <= name.end_offset);
        let kept = state.snapshots.len().saturating_sub(SNAPSHOTS_KEPT);
        state.snapshots.drain(..kept);
    }
    let is_named = |tag: Offset| state.snapshots.iter().any(|name| name.end_offset == tag);
    if spilled.snapshot_end_offset.is_none_or(is_named) {
        state.allow_log_start(spilled.log_start.min(state.log_start));
    }
    if spilled.snapshot_end_offset.is_some_and(|tag| tag > state.durable_end) {
        FollowUpPass::OnceDurable
    } else if state.uncheckpointable_start().is_some() {
        FollowUpPass::Now
    } else {
        FollowUpPass::No
    }
}

/// Returns the oldest sequence that any partition needs, and all checkpoint entries sorted by id.
fn entries(
    outcomes: &[PartitionOutcome],
    mut removal_entries: BTreeMap<TopicIdPartition, u64>,
    durable_sequence: u64,
) -> (u64, Vec<(TopicIdPartition, PartitionEntry)>) {
    let mut partitions = Vec::with_capacity(outcomes.len());
    let mut oldest_needed = durable_sequence + 1;
    for outcomes in outcomes {
        removal_entries.remove(&outcomes.id);
        if outcomes.is_removed {
            removal_entries.insert(outcomes.id, durable_sequence);
            continue;
        }
        oldest_needed = oldest_needed.min(outcomes.oldest_needed.unwrap_or(u64::MAX));
        partitions.push((outcomes.id, outcomes.entry.clone()));
    }
    // Frames below `oldest_needed` are never replayed, so older removal entries can be dropped.
    removal_entries.retain(|_, through| *through >= oldest_needed);
    let removed = removal_entries.into_iter();
    partitions.extend(removed.map(|(id, through)| (id, PartitionEntry::removal(through))));
    partitions.sort_by_key(|(id, _)| *id);
    (oldest_needed, partitions)
}

impl PartitionOutcome {
    fn new_entry(&self) -> NewEntry {
        let PartitionOutcome { id, entry, oldest_needed, .. } = self;
        NewEntry { id: *id, entry: entry.clone(), oldest_needed: *oldest_needed }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::support::{batch, id};

    const PASS_START: PassStart =
        PassStart { durable_sequence: 3, snapshot_interval: u64::MAX, is_closing: false };
    const CONTEXT: CheckpointContext = CheckpointContext {
        pass_sequence: 3,
        durable_sequence: 4,
        durability: Durability::Synced,
        forced_start: None,
    };

    /// Returns a log with four one-record batches at sequences 1 to 4, of which the first three are
    /// durable.
    fn appended() -> LogState {
        let mut state = LogState::default();
        for sequence in 1..=4 {
            state.record_frame(sequence);
            state.append(batch(Offset(sequence as i64 - 1), 1, 10, sequence), sequence);
        }
        for sequence in 1..=3 {
            let last = Offset(sequence as i64 - 1);
            state.on_append_durable(sequence, last, batch(last, 1, 10, sequence).len());
        }
        state
    }

    fn spilled(selected: &SpillSelection) -> SpilledBatches {
        SpilledBatches {
            truncation_count: selected.truncation_count,
            end: selected.end,
            batch_bytes: 0,
            log_start: selected.log_start,
            snapshot_end_offset: None,
            snapshot_point: Some(SnapshotPoint::LogEnd),
            snapshot_name: None,
        }
    }

    #[test]
    fn only_durable_batches_are_spilled_and_none_during_a_truncation() {
        let mut state = appended();
        let selected = select(&state, PASS_START, false).expect("there is something to move");
        assert_eq!((selected.entries.len(), selected.end), (3, Offset(3)));
        state.truncate(Offset(2), 5);
        assert!(select(&state, PASS_START, false).is_none(), "the cut is not durable");
        state.on_truncation_durable(5);
        let selected =
            select(&state, PASS_START, false).expect("the cut took nothing from segments");
        assert_eq!((selected.entries.len(), selected.end), (2, Offset(2)));
    }

    #[test]
    fn a_truncation_discards_the_spill_and_keeps_the_previous_entry() {
        for is_truncated in [false, true] {
            let mut state = appended();
            let selected = select(&state, PASS_START, false).expect("there is something to move");
            if is_truncated {
                state.truncate(Offset(1), 5);
            }
            let outcome = checkpoint_partition(
                id(0),
                &mut state,
                Some(spilled(&selected)),
                LogDisposition::Kept,
                CONTEXT,
            );
            assert_eq!((outcome.is_spilled, outcome.is_fresh), (!is_truncated, !is_truncated));
            let (recovery_point, oldest_needed) = if is_truncated { (0, 1) } else { (3, 4) };
            assert_eq!(outcome.entry.recovery_point, Offset(recovery_point));
            assert_eq!(outcome.oldest_needed, Some(oldest_needed));
        }
    }

    #[test]
    fn an_idle_partition_advances_to_the_durable_sequence() {
        let position = |state: &mut LogState, disposition| {
            checkpoint_partition(id(0), state, None, disposition, CONTEXT).entry.spilled_through
        };
        let mut idle = LogState::default();
        assert_eq!(position(&mut idle, LogDisposition::Stray), 0, "its entry must not change");
        assert_eq!(position(&mut idle, LogDisposition::Kept), 4);
        idle.record_frame(5);
        idle.append(batch(Offset(0), 1, 10, 5), 5);
        assert_eq!(position(&mut idle, LogDisposition::Kept), 4, "that frame is not durable");
        assert_eq!(
            position(&mut appended(), LogDisposition::Kept),
            0,
            "its frames are in the WAL only"
        );
        let mut truncated = LogState::default();
        truncated.record_frame(5);
        truncated.reset(Offset(7), 5);
        assert_eq!(
            position(&mut truncated, LogDisposition::Kept),
            0,
            "its entry is the one before the cut"
        );
    }

    #[test]
    fn nothing_is_deleted_before_the_checkpoint_that_allows_it() {
        let truncation = SegmentTruncation { sequence: 2, to: Offset(5), is_reset: false };
        let settled = |partition, is_removed| PartitionOutcome {
            id: id(partition),
            entry: PartitionEntry { log_start: Offset(4), ..PartitionEntry::default() },
            oldest_needed: Some(7 + partition as u64),
            is_fresh: true,
            truncation: Some(truncation),
            is_removed,
            is_spilled: true,
            follow_up: FollowUpPass::No,
        };
        let settled = [settled(0, false), settled(1, true)];
        let entries: Vec<NewEntry> = settled.iter().map(PartitionOutcome::new_entry).collect();
        let partitions =
            vec![(id(0), settled[0].entry.clone()), (id(1), PartitionEntry::removal(9))];
        let head = Checkpoint { number: 5, durable_sequence: 9, ..Checkpoint::default() };
        let checkpoint = Checkpoint { oldest_needed: 7, partitions, ..head.clone() };
        let effects = from_checkpoint_on(head, BTreeMap::from([(id(2), 6)]), &settled);
        let expected = [
            SpillEffect::WriteCheckpoint(checkpoint),
            SpillEffect::InstallEntries(entries),
            SpillEffect::TruncateSegments(vec![(id(0), truncation)]),
            SpillEffect::DropSegments(vec![(id(0), Offset(4))]),
            SpillEffect::RemovePartitions(vec![id(1)], 9),
            SpillEffect::RecycleFiles { oldest_needed: 7 },
            SpillEffect::StoreAborts,
            SpillEffect::RenameStrayLogs,
        ];
        assert_eq!(effects, expected);
    }
}
