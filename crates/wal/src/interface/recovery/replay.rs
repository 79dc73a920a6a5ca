//! Replays the recovered WAL frames into the partitions' log state.
//!
//! Architecture invariant: pure.

use std::{collections::BTreeMap, sync::Arc};

use tidelog_types::{Entry, TopicIdPartition};

use super::WalItem;
use crate::{
    decisions::log_state::LogState,
    files::early_segments::RecoveredEarlyBatch,
    formats::{
        checkpoint::{Checkpoint, PartitionEntry},
        frame::{FrameHeader, FrameKind},
    },
};

/// The state of all partitions during WAL replay.
#[derive(Debug, Default)]
pub(crate) struct Replay {
    pub(crate) partitions: BTreeMap<TopicIdPartition, LogState>,
    /// Removed partitions, with the last sequence of the removed log.
    pub(crate) removal_entries: BTreeMap<TopicIdPartition, u64>,
    /// The checkpoint's oldest needed sequence. All frames below it are already covered by the
    /// checkpoint.
    oldest_needed: u64,
    /// For each partition, the range of lost sequences that may include one of its frames. The back
    /// link of the partition's next frame settles whether it does.
    possible_losses: BTreeMap<TopicIdPartition, (u64, u64)>,
    /// The range spanning all lost sequences, to apply to partitions that appear later in the
    /// replay.
    lost: Option<(u64, u64)>,
    /// Whether an earlier run lost frames, and the broker has not opened all its known partitions
    /// since.
    had_lost_frames: bool,
}

impl Replay {
    pub(crate) fn new(checkpoint: &Checkpoint) -> Replay {
        let mut replay = Replay {
            oldest_needed: checkpoint.oldest_needed,
            had_lost_frames: checkpoint.has_lost_frames,
            ..Replay::default()
        };
        for (id, entry) in &checkpoint.partitions {
            if entry.is_removed {
                replay.removal_entries.insert(*id, entry.spilled_through);
            } else {
                replay.partitions.insert(*id, LogState::from_entry(entry.clone()));
            }
        }
        replay
    }

    /// Replays all recovered frames, then marks as suspect each partition that may have lost a
    /// frame and has no later frame to rule that out.
    pub(crate) fn replay_frames(&mut self, kept: Vec<WalItem>) {
        for item in kept {
            match item {
                WalItem::Lost { from, to } => self.on_lost_frames(from, to),
                WalItem::Intact(header, entry) => self.replay_frame(&header, entry),
                WalItem::Damaged(header) => self.replay_frame(&header, None),
            }
        }
        for id in std::mem::take(&mut self.possible_losses).into_keys() {
            if let Some(state) = self.partitions.get_mut(&id) {
                state.is_suspect = true;
            }
        }
        for state in self.partitions.values_mut() {
            finish(state);
        }
    }

    /// Records the early-file locations of replayed batches. Those files are needed until a
    /// checkpoint covers the batches.
    pub(crate) fn attach_early_batches(
        &mut self,
        batches: impl Iterator<Item = RecoveredEarlyBatch>,
    ) {
        for RecoveredEarlyBatch { id, sequence, location, is_intact, .. } in batches {
            let Some(state) = self.partitions.get_mut(&id) else { continue };
            if !state.early_files.iter().any(|known| Arc::ptr_eq(known, &location.file)) {
                state.early_files.push(Arc::clone(&location.file));
            }
            if is_intact {
                state.tail.set_early(sequence, location);
            }
        }
    }

    pub(crate) fn needs_early_file(&self, number: u64) -> bool {
        self.partitions.values().any(|s| s.early_files.iter().any(|file| file.number == number))
    }

    /// Returns whether lost frames may have belonged to partitions that recovery does not know.
    pub(crate) fn has_lost_frames(&self) -> bool {
        self.lost.is_some() || self.had_lost_frames
    }

    /// Records a gap of lost frames. Each partition that may have had frames in it stays in doubt
    /// until its next frame's back link is seen.
    fn on_lost_frames(&mut self, from: u64, to: u64) {
        if to < self.oldest_needed {
            return;
        }
        self.lost = Some(self.lost.map_or((from, to), |(first, _)| (first, to)));
        for (id, state) in &self.partitions {
            if state.spilled_through < to {
                let first = self.possible_losses.get(id).map_or(from, |(first, _)| *first);
                self.possible_losses.insert(*id, (first, to));
            }
        }
    }

    fn replay_frame(&mut self, header: &FrameHeader, entry: Option<Entry>) {
        if header.kind == FrameKind::Idle || header.sequence < self.oldest_needed {
            return;
        }
        if self.removal_entries.get(&header.id).is_some_and(|through| header.sequence <= *through) {
            return;
        }
        if !self.partitions.contains_key(&header.id) {
            self.add_partition(header.id);
        }
        let Some(state) = self.partitions.get_mut(&header.id) else { return };
        if header.sequence <= state.spilled_through {
            state.last_sequence = header.sequence;
            return;
        }
        if let Some((from, to)) = self.possible_losses.remove(&header.id) {
            state.is_suspect |= (from..=to).contains(&header.previous_sequence);
        }
        let before = state.record_frame(header.sequence);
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
            FrameKind::Idle => {
                unreachable!("recovery tried to replay a WAL entry that belongs to no partition")
            }
        }
    }

    /// Adds a partition that is not in the checkpoint: it was created since, or re-created after
    /// its removal.
    fn add_partition(&mut self, id: TopicIdPartition) {
        let spilled_through = self.removal_entries.remove(&id).unwrap_or_default();
        let state = LogState::from_entry(PartitionEntry::fresh(spilled_through));
        if let Some((from, to)) = self.lost.filter(|(_, to)| spilled_through < *to) {
            self.possible_losses.insert(id, (from, to));
        }
        self.partitions.insert(id, state);
    }
}

/// Replays an append frame. `is_linked` means that no earlier frame of the partition is missing, so
/// an offset gap is a compaction hole and not damage.
fn replay_append(
    state: &mut LogState,
    header: &FrameHeader,
    entry: Option<Entry>,
    is_linked: bool,
) {
    let (base, end) = (header.base_offset, header.last_offset.plus(1));
    if base < state.log_end {
        // Overlapping offsets mean that a truncate frame between the two appends was lost. There is
        // no way to tell locally which batch is right.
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
    // The checkpoint proves that the log reached its log start offset and high watermark, so a
    // shorter log has lost records.
    let proven = state.log_start.max(state.high_watermark);
    if state.log_end < proven {
        let gap = state.log_end..proven;
        state.append_damaged(gap);
    }
    // The high watermark is as recent as the checkpoint, but replaying older truncations may have
    // lowered it. It was never below the log start offset.
    state.high_watermark = state.high_watermark.max(state.log_start).min(state.log_end);
    state.durable_end = state.log_end;
    state.unsynced_bytes = 0;
    assert!(!state.has_pending_truncation(), "a truncation is still unsynced after WAL replay");
    assert!(
        state.log_start <= state.log_end,
        "log start offset {} exceeds log end offset {} after WAL replay",
        state.log_start,
        state.log_end
    );
    state.drop_snapshots_above(state.log_end);
}

/// Returns the sequence at which the WAL's trailing run of idle frames starts.
pub(crate) fn idle_from(kept: &[WalItem], next_sequence: u64) -> u64 {
    let mut from = next_sequence;
    for item in kept.iter().rev() {
        match item {
            WalItem::Intact(header, _)
                if header.kind == FrameKind::Idle && header.sequence + 1 == from =>
            {
                from = header.sequence;
            }
            _ => break,
        }
    }
    from
}
