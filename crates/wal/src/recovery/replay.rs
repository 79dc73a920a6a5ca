//! Plays what recovery kept into the partitions' state.
//!
//! Architecture invariant: pure.

use std::{collections::BTreeMap, sync::Arc};

use tidelog_types::{Entry, Offset, TopicIdPartition};

use super::Item;
use crate::{
    checkpoint::{Checkpoint, PartitionEntry},
    early::FoundBatch,
    partition::LogState,
    write::frame::{FrameHeader, FrameKind},
};

/// The partitions while frames are played into them.
#[derive(Debug, Default)]
pub(crate) struct Replay {
    pub(crate) partitions: BTreeMap<TopicIdPartition, LogState>,
    /// Removed partitions, with the last sequence of the removed log.
    pub(crate) tombstones: BTreeMap<TopicIdPartition, u64>,
    /// Sequences below are in every partition's checkpoint entry.
    oldest_needed: u64,
    /// Lost sequences that a partition's next frame has not been seen to reach across.
    unsure: BTreeMap<TopicIdPartition, (u64, u64)>,
    /// All lost sequences, for partitions that are not known yet.
    lost: Option<(u64, u64)>,
    /// Frames were lost in an earlier life, and nobody has said since who was there.
    had_lost: bool,
}

impl Replay {
    pub(crate) fn new(checkpoint: &Checkpoint) -> Replay {
        let mut replay = Replay {
            oldest_needed: checkpoint.oldest_needed,
            had_lost: checkpoint.has_lost,
            ..Replay::default()
        };
        for (id, entry) in &checkpoint.partitions {
            if entry.is_removed {
                replay.tombstones.insert(*id, entry.spilled_through);
            } else {
                replay.partitions.insert(*id, LogState::from_entry(entry.clone()));
            }
        }
        replay
    }

    /// Plays everything that was kept, then judges what no frame could clear.
    pub(crate) fn play(&mut self, kept: Vec<Item>) {
        for item in kept {
            match item {
                Item::Lost { from, to } => self.lose(from, to),
                Item::Whole(header, entry) => self.frame(&header, entry),
                Item::Damaged(header) => self.frame(&header, None),
            }
        }
        for id in std::mem::take(&mut self.unsure).into_keys() {
            if let Some(state) = self.partitions.get_mut(&id) {
                state.is_suspect = true;
            }
        }
        for state in self.partitions.values_mut() {
            finish(state);
        }
    }

    /// Notes where batches lie in early files, which are needed until a checkpoint covers them.
    pub(crate) fn place_early(&mut self, found: impl Iterator<Item = FoundBatch>) {
        for FoundBatch { id, sequence, place, is_whole, .. } in found {
            let Some(state) = self.partitions.get_mut(&id) else { continue };
            if !state.early_files.iter().any(|known| Arc::ptr_eq(known, &place.file)) {
                state.early_files.push(Arc::clone(&place.file));
            }
            if is_whole {
                state.tail.set_early(sequence, place);
            }
        }
    }

    pub(crate) fn needs_early_file(&self, number: u64) -> bool {
        self.partitions.values().any(|s| s.early_files.iter().any(|file| file.number == number))
    }

    /// Whether frames were lost that may have been of partitions nobody knows of.
    pub(crate) fn has_lost(&self) -> bool {
        self.lost.is_some() || self.had_lost
    }

    /// Any partition that may have had frames there is unsure until its next frame's link.
    fn lose(&mut self, from: u64, to: u64) {
        if to < self.oldest_needed {
            return;
        }
        self.lost = Some(self.lost.map_or((from, to), |(first, _)| (first, to)));
        for (id, state) in &self.partitions {
            if state.spilled_through < to {
                let first = self.unsure.get(id).map_or(from, |(first, _)| *first);
                self.unsure.insert(*id, (first, to));
            }
        }
    }

    fn frame(&mut self, header: &FrameHeader, entry: Option<Entry>) {
        if header.kind == FrameKind::Idle || header.sequence < self.oldest_needed {
            return;
        }
        if self.tombstones.get(&header.id).is_some_and(|through| header.sequence <= *through) {
            return;
        }
        if !self.partitions.contains_key(&header.id) {
            self.appear(header.id);
        }
        let Some(state) = self.partitions.get_mut(&header.id) else { return };
        if header.sequence <= state.spilled_through {
            state.last_sequence = header.sequence;
            return;
        }
        if let Some((from, to)) = self.unsure.remove(&header.id) {
            state.is_suspect |= (from..=to).contains(&header.previous_sequence);
        }
        let before = state.note_frame(header.sequence);
        let is_linked = header.previous_sequence == before
            || header.previous_sequence <= state.entry.spilled_through;
        match header.kind {
            FrameKind::Append | FrameKind::Early => {
                replay_append(state, header, entry, is_linked);
            }
            FrameKind::Truncate => {
                state.apply_truncate(header.base_offset, header.sequence);
            }
            FrameKind::Reset => {
                state.apply_reset(header.base_offset, header.sequence);
            }
            FrameKind::Idle => unreachable!("returned above"),
        }
    }

    /// A partition that no checkpoint knows: created since, or come back after its removal.
    fn appear(&mut self, id: TopicIdPartition) {
        let spilled_through = self.tombstones.remove(&id).unwrap_or_default();
        let state = LogState::from_entry(PartitionEntry::fresh(spilled_through));
        if let Some((from, to)) = self.lost.filter(|(_, to)| spilled_through < *to) {
            self.unsure.insert(id, (from, to));
        }
        self.partitions.insert(id, state);
    }
}

/// `is_linked` says that no frame of the partition is missing in front of this one: then offsets
/// that are missing never were there.
fn replay_append(
    state: &mut LogState,
    header: &FrameHeader,
    entry: Option<Entry>,
    is_linked: bool,
) {
    let (base, end) = (header.base_offset, header.last_offset.plus(1));
    if base < state.log_end {
        // Only after a loss: a truncation between the two frames is gone. Which of the two is
        // right, nobody here can say.
        state.is_suspect = true;
        return;
    }
    if base > state.log_end && !is_linked {
        let gap = state.log_end..base;
        state.append_damaged(gap);
    }
    match entry {
        Some(entry) => state.append(entry, header.sequence),
        None => state.append_damaged(base..end),
    }
}

fn finish(state: &mut LogState) {
    // What the checkpoint says was there, was there.
    let proven = state.log_start.max(state.high_watermark);
    if state.log_end < proven {
        let gap = state.log_end..proven;
        state.append_damaged(gap);
    }
    // It is as new as the checkpoint, and older truncations were played over it; the log start was
    // never above it.
    state.high_watermark = state.high_watermark.max(state.log_start).min(state.log_end);
    state.durable_end = state.log_end;
    state.unsynced_bytes = 0;
    assert!(!state.has_pending_cut(), "whatever is replayed is durable");
    assert!(state.log_start <= state.log_end, "a log starts at its end at the latest");
    let end: Offset = state.log_end;
    state.snapshots.retain(|snapshot| snapshot.tag <= end);
}
