//! What a pass of the spill does, and in which order.
//!
//! Architecture invariant: pure. It is told what is known and says what follows; `spill` carries it
//! out, one effect after the other, and each is durable before the next begins. A crash may come
//! between any two of them: the order is what makes that safe.

use std::collections::BTreeMap;

use tidelog_types::{Offset, TopicIdPartition};

use crate::{
    checkpoint::{Checkpoint, PartitionEntry, SnapshotName},
    config::Durability,
    partition::{FileCut, LogState},
    read::cache::TailEntry,
};

/// Snapshots kept of a partition: the newest may be above what a truncation leaves.
const SNAPSHOTS_KEPT: usize = 2;

/// One thing that a pass does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Effect {
    /// Appends to segments what [`select`] picks of each partition.
    WriteSegments,
    /// Writes down who has produced to them.
    WriteSnapshots,
    /// Syncs all that.
    SyncSegments,
    /// Looks at every partition with [`settle`], and goes on with [`from_checkpoint_on`].
    Settle,
    /// Writes the checkpoint.
    WriteCheckpoint(Checkpoint),
    /// Tells each partition what the checkpoint says of it, and those who wait for that.
    InstallEntries(Vec<NewEntry>),
    /// Takes from segments what truncations and resets took from their logs.
    CutSegments(Vec<(TopicIdPartition, FileCut)>),
    /// Drops segments that lie wholly below these offsets.
    DropSegments(Vec<(TopicIdPartition, Offset)>),
    /// Deletes partitions, whose frames up to a sequence are those of the deleted log.
    RemovePartitions(Vec<TopicIdPartition>, u64),
    /// Gives WAL files back that hold nothing from this sequence on.
    RecycleFiles {
        /// The first sequence that recovery would read.
        oldest_needed: u64,
    },
    /// Sets logs aside that nobody knows.
    SetAside,
}

/// The way to a checkpoint: it may count on nothing that is not on the disk.
pub(super) fn up_to_checkpoint() -> Vec<Effect> {
    vec![Effect::WriteSegments, Effect::WriteSnapshots, Effect::SyncSegments, Effect::Settle]
}

/// The checkpoint, and what it allows: until it is durable, recovery starts from the one before and
/// needs whatever that one counts on. `head` is what it says of the whole directory.
pub(crate) fn from_checkpoint_on(
    head: Checkpoint,
    tombstones: BTreeMap<TopicIdPartition, u64>,
    settled: &[Settled],
) -> Vec<Effect> {
    let durable_sequence = head.durable_sequence;
    let (oldest_needed, partitions) = entries(settled, tombstones, durable_sequence);
    let checkpoint = Checkpoint { oldest_needed, partitions, ..head };
    let fresh = settled.iter().filter(|settled| settled.is_fresh).map(Settled::new_entry);
    let staying = || settled.iter().filter(|settled| !settled.is_removed);
    let cuts = staying().filter_map(|settled| Some((settled.id, settled.cut?)));
    let log_starts = staying().map(|settled| (settled.id, settled.entry.log_start));
    let removed = settled.iter().filter(|settled| settled.is_removed).map(|settled| settled.id);
    vec![
        Effect::WriteCheckpoint(checkpoint),
        // Rule 10: who deletes records hears of it when the new log start is durable.
        Effect::InstallEntries(fresh.collect()),
        // Rule 9: the cut's frame is durable, the checkpoint has the lower recovery point, and no
        // pass has raised it again.
        Effect::CutSegments(cuts.collect()),
        // Rule 10: no checkpoint counts on these records any more.
        Effect::DropSegments(log_starts.collect()),
        // Rule 11: the checkpoint has their tombstones.
        Effect::RemovePartitions(removed.collect(), durable_sequence),
        // Rule 12: recovery starts behind them.
        Effect::RecycleFiles { oldest_needed },
        // Last: a full disk may refuse it, and the rest makes room.
        Effect::SetAside,
    ]
}

/// What is known when a pass begins.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Occasion {
    /// Every frame up to this sequence is durable.
    pub(crate) durable_sequence: u64,
    /// Bytes behind its last snapshot with which a partition is due for the next.
    pub(crate) snapshot_interval: u64,
    pub(crate) is_closing: bool,
}

/// What a pass moves of one partition.
#[derive(Debug)]
pub(crate) struct Selected {
    pub(crate) entries: Vec<TailEntry>,
    /// Where the segments end before and afterwards.
    pub(crate) spilled_end: Offset,
    pub(crate) end: Offset,
    /// The partition's count of cuts.
    pub(crate) cuts: u64,
    pub(crate) log_start: Offset,
    pub(crate) wants_snapshot: bool,
}

/// Rule 8: moves what is durable, never what is only appended. A partition with a cut on its way to
/// the disk or to the checkpoint stays as it is. `is_final` says that its entry must not change.
pub(crate) fn select(state: &LogState, occasion: Occasion, is_final: bool) -> Option<Selected> {
    let unvouched = state.unvouched_start();
    let is_due = state.bytes_since_snapshot >= occasion.snapshot_interval;
    let has_news = state.oldest_needed.is_some() || !is_final && (unvouched.is_some() || is_due);
    if state.has_pending_cut() || state.file_cut.is_some() || !has_news {
        return None;
    }
    let (entries, end) = state.spillable(occasion.durable_sequence);
    let newest = state.snapshots.last().map(|name| name.tag);
    let forgets = unvouched.is_some_and(|start| newest.is_none_or(|tag| tag < start));
    Some(Selected {
        entries,
        spilled_end: state.spilled_end,
        end,
        cuts: state.cuts,
        log_start: state.log_start,
        wants_snapshot: is_due || occasion.is_closing || forgets,
    })
}

/// What was moved of one partition, and is synced.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Moved {
    /// As [`Selected::cuts`]: if there was a cut since, it counts for nothing.
    pub(crate) cuts: u64,
    pub(crate) end: Offset,
    pub(crate) batch_bytes: u64,
    /// The log start that the checkpoint may tell once it names the snapshot.
    pub(crate) log_start: Offset,
    /// The end of the log that the snapshot includes, if one was made; its name, if it was kept.
    pub(crate) snapshot_tag: Option<Offset>,
    pub(crate) snapshot_name: Option<SnapshotName>,
}

/// What is known when the segments are synced.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Standing {
    /// What was durable when the pass began: all of it is in the segments that it wrote.
    pub(crate) pass_sequence: u64,
    /// What is durable now.
    pub(crate) durable_sequence: u64,
    pub(crate) durability: Durability,
    /// The disk is full: what producers wrote below a log start may be forgotten for space.
    pub(crate) is_relief: bool,
}

/// What is to become of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fate {
    Stays,
    /// It goes under a name that tells its last entry, which must not change any more.
    SetAside,
    Removed,
}

/// What the checkpoint says of one partition, and allows.
#[derive(Debug, Clone)]
pub(crate) struct Settled {
    pub(crate) id: TopicIdPartition,
    pub(crate) entry: PartitionEntry,
    /// The first frame that the entry does not cover.
    pub(crate) oldest_needed: Option<u64>,
    /// If not, the entry before was carried over.
    pub(crate) is_fresh: bool,
    pub(crate) cut: Option<FileCut>,
    pub(crate) is_removed: bool,
    /// What was moved counts.
    pub(crate) is_moved: bool,
    pub(crate) again: Again,
}

/// Whether the partition needs another pass, whatever is appended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Again {
    No,
    Now,
    /// Once what its snapshot includes is durable.
    OnceDurable,
}

/// An entry that the checkpoint has and the partition does not know of yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NewEntry {
    pub(crate) id: TopicIdPartition,
    pub(crate) entry: PartitionEntry,
    pub(crate) oldest_needed: Option<u64>,
}

/// Makes one partition's entry: its state exactly at its `spilled_through`. Whoever calls holds the
/// partition's lock from what was moved to the entry, so that no cut comes between.
pub(crate) fn settle(
    id: TopicIdPartition,
    state: &mut LogState,
    moved: Option<Moved>,
    fate: Fate,
    standing: Standing,
) -> Settled {
    if standing.is_relief {
        state.vouch(state.log_start);
    }
    let moved = moved.filter(|moved| moved.cuts == state.cuts);
    let again = moved.map_or(Again::No, |moved| take_moved(state, moved, standing.pass_sequence));
    let is_ready = |cut: &FileCut| cut.sequence <= standing.durable_sequence;
    let cut = state.file_cut.filter(|cut| is_ready(cut) && !state.has_pending_cut());
    if let Some(cut) = cut {
        state.on_cut_ready(cut.sequence);
    }
    if fate != Fate::SetAside {
        state.rest(standing.durable_sequence);
    }
    // Rule 8: while a cut is on its way there is no such state, and the entry before stays.
    let is_fresh = state.is_exact();
    let (mut entry, oldest_needed) = match is_fresh {
        true => state.make_entry(),
        false => (state.entry.clone(), state.oldest_needed),
    };
    if is_fresh && standing.durability == Durability::PageCache {
        entry.state_only_what_is_synced();
    }
    let is_removed = fate == Fate::Removed && state.last_sequence <= standing.durable_sequence;
    let is_moved = moved.is_some();
    Settled { id, entry, oldest_needed, is_fresh, cut, is_removed, is_moved, again }
}

fn take_moved(state: &mut LogState, moved: Moved, pass_sequence: u64) -> Again {
    state.bytes_since_snapshot += moved.batch_bytes;
    state.on_spilled(moved.end.max(state.spilled_end), pass_sequence);
    assert!(state.spilled_end <= state.log_end, "segments hold no more than the log");
    if let Some(name) = moved.snapshot_name.filter(|name| name.tag <= state.durable_end) {
        state.bytes_since_snapshot = 0;
        state.snapshots.push(name);
        let kept = state.snapshots.len().saturating_sub(SNAPSHOTS_KEPT);
        state.snapshots.drain(..kept);
    }
    let is_named = |tag: Offset| state.snapshots.iter().any(|name| name.tag == tag);
    if moved.snapshot_tag.is_none_or(is_named) {
        state.vouch(moved.log_start.min(state.log_start));
    }
    if moved.snapshot_tag.is_some_and(|tag| tag > state.durable_end) {
        Again::OnceDurable
    } else if state.unvouched_start().is_some() {
        Again::Now
    } else {
        Again::No
    }
}

/// The oldest sequence that any partition needs, and all entries in order of id.
fn entries(
    settled: &[Settled],
    mut tombstones: BTreeMap<TopicIdPartition, u64>,
    durable_sequence: u64,
) -> (u64, Vec<(TopicIdPartition, PartitionEntry)>) {
    let mut partitions = Vec::with_capacity(settled.len());
    let mut oldest_needed = durable_sequence + 1;
    for settled in settled {
        tombstones.remove(&settled.id);
        if settled.is_removed {
            tombstones.insert(settled.id, durable_sequence);
            continue;
        }
        oldest_needed = oldest_needed.min(settled.oldest_needed.unwrap_or(u64::MAX));
        partitions.push((settled.id, settled.entry.clone()));
    }
    // Frames below `oldest_needed` are never replayed: below it nothing is left to bury.
    tombstones.retain(|_, through| *through >= oldest_needed);
    let buried = tombstones.into_iter();
    partitions.extend(buried.map(|(id, through)| (id, PartitionEntry::tombstone(through))));
    partitions.sort_by_key(|(id, _)| *id);
    (oldest_needed, partitions)
}

impl Settled {
    fn new_entry(&self) -> NewEntry {
        let Settled { id, entry, oldest_needed, .. } = self;
        NewEntry { id: *id, entry: entry.clone(), oldest_needed: *oldest_needed }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::support::{batch, id};

    const OCCASION: Occasion =
        Occasion { durable_sequence: 3, snapshot_interval: u64::MAX, is_closing: false };
    const STANDING: Standing = Standing {
        pass_sequence: 3,
        durable_sequence: 4,
        durability: Durability::Synced,
        is_relief: false,
    };

    /// Four batches of one record, with the sequences 1 to 4, of which the first three are durable.
    fn appended() -> LogState {
        let mut state = LogState::default();
        for sequence in 1..=4 {
            state.note_frame(sequence);
            state.append(batch(Offset(sequence as i64 - 1), 1, 10, sequence), sequence);
        }
        for sequence in 1..=3 {
            let last = Offset(sequence as i64 - 1);
            state.on_append_durable(sequence, last, batch(last, 1, 10, sequence).len());
        }
        state
    }

    fn moved(selected: &Selected) -> Moved {
        Moved {
            cuts: selected.cuts,
            end: selected.end,
            batch_bytes: 0,
            log_start: selected.log_start,
            snapshot_tag: None,
            snapshot_name: None,
        }
    }

    #[test]
    fn only_what_is_durable_is_moved_and_nothing_while_a_cut_is_on_its_way() {
        let mut state = appended();
        let selected = select(&state, OCCASION, false).expect("there is something to move");
        assert_eq!((selected.entries.len(), selected.end), (3, Offset(3)));
        state.truncate(Offset(2), 5);
        assert!(select(&state, OCCASION, false).is_none(), "the cut is not durable");
        state.on_cut_durable(5);
        let selected = select(&state, OCCASION, false).expect("the cut took nothing from segments");
        assert_eq!((selected.entries.len(), selected.end), (2, Offset(2)));
    }

    #[test]
    fn what_was_moved_counts_for_nothing_after_a_cut_and_the_entry_before_stays() {
        for is_cut in [false, true] {
            let mut state = appended();
            let selected = select(&state, OCCASION, false).expect("there is something to move");
            if is_cut {
                state.truncate(Offset(1), 5);
            }
            let settled = settle(id(0), &mut state, Some(moved(&selected)), Fate::Stays, STANDING);
            assert_eq!((settled.is_moved, settled.is_fresh), (!is_cut, !is_cut));
            let (recovery_point, oldest_needed) = if is_cut { (0, 1) } else { (3, 4) };
            assert_eq!(settled.entry.recovery_point, Offset(recovery_point));
            assert_eq!(settled.oldest_needed, Some(oldest_needed));
        }
    }

    #[test]
    fn a_partition_with_nothing_on_its_way_needs_no_frame_so_far() {
        let position = |state: &mut LogState, fate| {
            settle(id(0), state, None, fate, STANDING).entry.spilled_through
        };
        let mut resting = LogState::default();
        assert_eq!(position(&mut resting, Fate::SetAside), 0, "its entry must not change");
        assert_eq!(position(&mut resting, Fate::Stays), 4);
        resting.note_frame(5);
        resting.append(batch(Offset(0), 1, 10, 5), 5);
        assert_eq!(position(&mut resting, Fate::Stays), 4, "that frame is not durable");
        assert_eq!(position(&mut appended(), Fate::Stays), 0, "its frames are in the WAL only");
        let mut cut = LogState::default();
        cut.note_frame(5);
        cut.reset(Offset(7), 5);
        assert_eq!(position(&mut cut, Fate::Stays), 0, "its entry is the one before the cut");
    }

    #[test]
    fn nothing_goes_before_the_checkpoint_that_can_do_without_it() {
        let cut = FileCut { sequence: 2, to: Offset(5), all: false };
        let settled = |partition, is_removed| Settled {
            id: id(partition),
            entry: PartitionEntry { log_start: Offset(4), ..PartitionEntry::default() },
            oldest_needed: Some(7 + partition as u64),
            is_fresh: true,
            cut: Some(cut),
            is_removed,
            is_moved: true,
            again: Again::No,
        };
        let settled = [settled(0, false), settled(1, true)];
        let entries: Vec<NewEntry> = settled.iter().map(Settled::new_entry).collect();
        let partitions =
            vec![(id(0), settled[0].entry.clone()), (id(1), PartitionEntry::tombstone(9))];
        let head = Checkpoint { number: 5, durable_sequence: 9, ..Checkpoint::default() };
        let checkpoint = Checkpoint { oldest_needed: 7, partitions, ..head.clone() };
        let effects = from_checkpoint_on(head, BTreeMap::from([(id(2), 6)]), &settled);
        let expected = [
            Effect::WriteCheckpoint(checkpoint),
            Effect::InstallEntries(entries),
            Effect::CutSegments(vec![(id(0), cut)]),
            Effect::DropSegments(vec![(id(0), Offset(4))]),
            Effect::RemovePartitions(vec![id(1)], 9),
            Effect::RecycleFiles { oldest_needed: 7 },
            Effect::SetAside,
        ];
        assert_eq!(effects, expected);
    }
}
