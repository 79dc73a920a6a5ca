//! The in-memory state of one partition's log.
//!
//! Architecture invariant: pure. Callers report what was queued, synced and spilled; this module
//! does no I/O and wakes no thread. The same operations run live and during replay.

use std::{
    collections::{BTreeSet, VecDeque},
    ops::Range,
    sync::Arc,
};

use tidelog_journal::direct_io_memory::Stager;
use tidelog_types::{Entry, Offset, transaction_messages::AbortFile};

use crate::{
    decisions::{
        early_routing::{ActiveEarlyFile, BurstHistory},
        tail_cache::{RecentSpills, Tail, TailEntry},
    },
    files::early_segments::EarlyFile,
    formats::{
        abort_files::RebuiltAbortFile,
        checkpoint::{PartitionEntry, SnapshotName},
    },
};

/// A truncation or reset that is queued but not yet durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PendingTruncation {
    sequence: u64,
    offset: Offset,
    is_reset: bool,
}

/// A truncation that has yet to be applied to the segment files. It must be applied before the
/// recovery point advances.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SegmentTruncation {
    /// The sequence of the truncation's frame, which must be durable and checkpointed before the
    /// files change.
    pub(crate) sequence: u64,
    /// The offset to truncate to.
    pub(crate) to: Offset,
    /// Whether all segments are deleted and the log restarts at `to`.
    pub(crate) is_reset: bool,
}

/// The offsets, tail cache and recovery state of one partition's log.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub(crate) struct LogState {
    pub(crate) tail: Tail,
    pub(crate) recent_spills: RecentSpills,
    pub(crate) log_start: Offset,
    pub(crate) log_end: Offset,
    pub(crate) durable_end: Offset,
    pub(crate) high_watermark: Offset,
    /// The offset below which all of the log's batches are in segments.
    pub(crate) spilled_end: Offset,
    /// The WAL sequence up to which all of this partition's frames are in segments.
    pub(crate) spilled_through: u64,
    /// A lower bound on the sequence of this partition's first frame that the durable checkpoint
    /// does not cover.
    pub(crate) oldest_needed: Option<u64>,
    /// The sequence of the first frame queued since the last checkpoint entry was made.
    first_since_entry: Option<u64>,
    /// The sequence of this partition's newest frame.
    pub(crate) last_sequence: u64,
    /// The sequence of this partition's newest truncation or reset.
    pub(crate) last_truncation_sequence: u64,
    pub(crate) pending_truncations: VecDeque<PendingTruncation>,
    pub(crate) segment_truncation: Option<SegmentTruncation>,
    /// The number of truncations and resets so far. Other threads compare it to detect that what
    /// they read earlier is stale.
    pub(crate) truncation_count: u64,
    /// The number of segments repaired so far.
    pub(crate) repair_count: u64,
    /// The partition's own valid producer snapshots on disk, oldest first.
    pub(crate) snapshots: Vec<SnapshotName>,
    /// Its valid entry in a combined snapshot.
    pub(crate) combined_snapshot: Option<SnapshotName>,
    /// The bytes spilled to segments since the last producer snapshot.
    pub(crate) bytes_since_snapshot: u64,
    /// Whether the next spill should write a producer snapshot, however few bytes were spilled.
    pub(crate) is_snapshot_wanted: bool,
    /// Whether a checkpoint may record the log start offset, although no snapshot of the
    /// partition's own has the producers below it. The next spill then writes one.
    pub(crate) is_start_snapshot_wanted: bool,
    /// Whether the next spill should seal the active segment, for compaction or retention.
    pub(crate) is_seal_wanted: bool,
    /// The files of aborted transactions on disk, whether or not the partition lists them.
    pub(crate) abort_files: BTreeSet<AbortFile>,
    pub(crate) rebuilt_abort_file: Option<Box<RebuiltAbortFile>>,
    pub(crate) damaged: Vec<Range<Offset>>,
    pub(crate) is_suspect: bool,
    /// The offset below which compaction may have left holes; see [`PartitionEntry::holes_below`].
    pub(crate) holes_below: Offset,
    /// The first dirty offset for compaction; see [`PartitionEntry::clean_below`].
    pub(crate) clean_below: Offset,
    /// The offset below which tombstones may have been removed; see
    /// [`PartitionEntry::tombstones_removed_below`].
    pub(crate) tombstones_removed_below: Offset,
    /// The highest log start offset that a checkpoint may record. Recovery reads nothing below the
    /// log start, so a snapshot must first cover the producer state up to there.
    checkpointable_start: Offset,
    /// This partition's entry in the durable checkpoint.
    pub(crate) entry: PartitionEntry,
    /// The early file that large batches currently go to.
    pub(crate) active_early_file: Option<Box<ActiveEarlyFile>>,
    /// The early files that frames not yet covered by the durable checkpoint may point into.
    pub(crate) early_files: Vec<Arc<EarlyFile>>,
    /// The bytes that must still go through the WAL before another early file may be started.
    pub(crate) early_cooldown: u64,
    pub(crate) bursts: BurstHistory,
    /// The size of the batches that are appended but not yet durable.
    pub(crate) unsynced_bytes: u64,
    pub(crate) stager: LogStager,
}

impl LogState {
    /// Creates the state from a checkpoint entry, before any frame is replayed.
    pub(crate) fn from_entry(entry: PartitionEntry) -> LogState {
        let (combined, own): (Vec<_>, Vec<_>) =
            entry.snapshots.iter().partition(|name| name.combined_file().is_some());
        LogState {
            log_start: entry.log_start,
            checkpointable_start: entry.log_start,
            log_end: entry.recovery_point,
            durable_end: entry.recovery_point,
            high_watermark: entry.high_watermark,
            spilled_end: entry.recovery_point,
            spilled_through: entry.spilled_through,
            snapshots: own,
            combined_snapshot: combined.last().copied(),
            damaged: entry.damaged.clone(),
            is_suspect: entry.is_suspect,
            holes_below: entry.holes_below,
            clean_below: entry.clean_below,
            tombstones_removed_below: entry.tombstones_removed_below,
            entry,
            ..LogState::default()
        }
    }

    /// Records a new frame of this partition, and returns the sequence of its previous frame.
    pub(crate) fn record_frame(&mut self, sequence: u64) -> u64 {
        assert!(
            self.last_sequence < sequence,
            "WAL sequence {sequence} is not above the partition's last one, {}",
            self.last_sequence
        );
        self.oldest_needed.get_or_insert(sequence);
        self.first_since_entry.get_or_insert(sequence);
        std::mem::replace(&mut self.last_sequence, sequence)
    }

    /// Appends a batch that was queued or replayed. An offset gap before it is a hole from
    /// compaction on the leader. Any record missing from the gap or the batch may have been a
    /// tombstone.
    pub(crate) fn append(&mut self, entry: Entry, sequence: u64) {
        self.unsynced_bytes += entry.len() as u64;
        let batch_header = entry.batch_header();
        let entry = TailEntry::new(entry, sequence);
        assert!(
            entry.base >= self.log_end,
            "a batch starts at offset {}, below log end offset {}",
            entry.base,
            self.log_end
        );
        let lacks_records = batch_header.records_count <= batch_header.last_offset_delta;
        if lacks_records || entry.base > self.log_end {
            let missing_below = if lacks_records { batch_header.next_offset() } else { entry.base };
            self.holes_below = self.holes_below.max(missing_below);
            self.on_tombstones_removed(missing_below);
        }
        self.log_end = entry.last.plus(1);
        self.tail.push(entry);
    }

    /// Advances the log end offset over a lost batch whose offsets are known, and marks them as
    /// damaged.
    pub(crate) fn append_damaged(&mut self, range: Range<Offset>) {
        self.log_end = range.end;
        self.mark_damaged(range);
    }

    pub(crate) fn mark_damaged(&mut self, range: Range<Offset>) {
        assert!(
            range.start < range.end,
            "the damaged offset range {}..{} is empty",
            range.start,
            range.end
        );
        self.damaged.push(range);
        self.damaged.sort_by_key(|range| range.start);
        // Merge ranges that touch or overlap, so that reads and the checkpoint see each offset
        // once.
        self.damaged.dedup_by(|next, before| {
            let touches = next.start <= before.end;
            if touches {
                before.end = before.end.max(next.end);
            }
            touches
        });
    }

    /// Records a queued truncation to `to`, and returns the bytes freed from the tail cache.
    pub(crate) fn truncate(&mut self, to: Offset, sequence: u64) -> u64 {
        assert!(
            self.log_start <= to && to < self.log_end,
            "truncation offset {to} is outside the log's range, {}..{}",
            self.log_start,
            self.log_end
        );
        self.truncation_count += 1;
        self.pending_truncations.push_back(PendingTruncation {
            sequence,
            offset: to,
            is_reset: false,
        });
        self.durable_end = self.durable_end.min(to);
        self.apply_truncate(to, sequence)
    }

    /// Applies a truncation, both live and during replay. Returns the bytes freed from the tail
    /// cache.
    pub(crate) fn apply_truncate(&mut self, to: Offset, sequence: u64) -> u64 {
        self.begin_early_cooldown();
        self.last_truncation_sequence = sequence;
        let (bytes, inside) = self.tail.truncate(to);
        self.log_end = self.log_end.min(to);
        if let Some(base) = inside {
            // Truncations always end on a batch boundary, so the batch that originally ended at
            // `to` must have been lost.
            self.is_suspect = true;
            self.mark_damaged(base..to);
        }
        self.high_watermark = self.high_watermark.min(to);
        // Only a replayed truncation can be below the log start offset, which is then the newer.
        self.drop_snapshots_above(to.max(self.log_start));
        self.rebuilt_abort_file = None;
        for range in &mut self.damaged {
            range.end = range.end.min(to);
        }
        self.damaged.retain(|range| range.start < range.end);
        self.holes_below = self.holes_below.min(to);
        self.clean_below = self.clean_below.min(to);
        self.tombstones_removed_below = self.tombstones_removed_below.min(to);
        if to < self.spilled_end {
            self.spilled_end = to;
            let before = self.segment_truncation.take();
            self.segment_truncation = Some(SegmentTruncation {
                sequence,
                to: before.map_or(to, |truncation| truncation.to.min(to)),
                is_reset: before.is_some_and(|truncation| truncation.is_reset),
            });
        }
        bytes
    }

    /// Records a queued reset to `start`, and returns the bytes freed from the tail cache.
    pub(crate) fn reset(&mut self, start: Offset, sequence: u64) -> u64 {
        self.truncation_count += 1;
        self.pending_truncations.push_back(PendingTruncation {
            sequence,
            offset: start,
            is_reset: true,
        });
        self.durable_end = self.durable_end.min(start);
        self.apply_reset(start, sequence)
    }

    /// Applies a reset, both live and during replay. Returns the bytes freed from the tail cache.
    pub(crate) fn apply_reset(&mut self, start: Offset, sequence: u64) -> u64 {
        self.begin_early_cooldown();
        self.last_truncation_sequence = sequence;
        let bytes = self.tail.clear();
        self.log_start = start;
        self.checkpointable_start = start;
        self.log_end = start;
        self.spilled_end = start;
        self.high_watermark = start;
        self.snapshots.clear();
        (self.is_snapshot_wanted, self.is_start_snapshot_wanted) = (false, false);
        self.combined_snapshot = None;
        self.rebuilt_abort_file = None;
        self.damaged.clear();
        self.holes_below = Offset::ZERO;
        self.clean_below = Offset::ZERO;
        self.tombstones_removed_below = Offset::ZERO;
        self.is_suspect = false;
        self.segment_truncation = Some(SegmentTruncation { sequence, to: start, is_reset: true });
        bytes
    }

    /// Handles a batch's frame becoming durable, and returns whether the durable end offset
    /// advanced. That offset never passes a later truncation that is still pending, because
    /// different batches may hold those offsets by now.
    pub(crate) fn on_append_durable(&mut self, sequence: u64, last: Offset, bytes: usize) -> bool {
        let bytes = bytes as u64;
        assert!(
            self.unsynced_bytes >= bytes,
            "{bytes} bytes were reported as synced, but only {} were unsynced",
            self.unsynced_bytes
        );
        self.unsynced_bytes -= bytes;
        let later =
            self.pending_truncations.iter().filter(|truncation| truncation.sequence > sequence);
        let end = later.fold(last.plus(1), |end, truncation| end.min(truncation.offset));
        let has_advanced = end > self.durable_end;
        if has_advanced {
            self.durable_end = end;
        }
        assert!(
            self.durable_end <= self.log_end,
            "durable offset {} exceeds log end offset {}",
            self.durable_end,
            self.log_end
        );
        has_advanced
    }

    /// Handles a truncate or reset frame becoming durable, and returns whether the durable end
    /// offset advanced.
    pub(crate) fn on_truncation_durable(&mut self, sequence: u64) -> bool {
        let Some(truncation) = self.pending_truncations.pop_front() else { return false };
        assert!(
            truncation.sequence == sequence,
            "truncations were synced out of order: got WAL sequence {sequence}, expected {}",
            truncation.sequence
        );
        if !truncation.is_reset {
            return false;
        }
        let later = self.pending_truncations.iter().map(|truncation| truncation.offset);
        let end = later.fold(truncation.offset.min(self.log_end), Offset::min);
        let has_advanced = end > self.durable_end;
        self.durable_end = self.durable_end.max(end);
        has_advanced
    }

    /// Returns whether a truncation or reset is queued but not yet durable.
    pub(crate) fn has_pending_truncation(&self) -> bool {
        !self.pending_truncations.is_empty()
    }

    /// Returns the damaged range that contains `offset`, if any.
    pub(crate) fn damage_at(&self, offset: Offset) -> Option<Range<Offset>> {
        self.damaged.iter().find(|range| range.contains(&offset)).cloned()
    }

    /// Returns the damaged ranges that extend above the log start offset, in order. Damage in
    /// deleted records no longer matters.
    pub(crate) fn damage_above_start(&self) -> impl Iterator<Item = &Range<Offset>> {
        self.damaged.iter().filter(|range| range.end > self.log_start)
    }

    /// Returns whether the log is suspect or has damaged records.
    pub(crate) fn is_damaged(&self) -> bool {
        self.is_suspect || self.damage_above_start().next().is_some()
    }

    /// Returns a number that grows whenever damaged batches may have been replaced.
    pub(crate) fn replacement_count(&self) -> u64 {
        self.truncation_count + self.repair_count
    }

    /// Returns the start of the first damaged range above `offset`.
    pub(crate) fn damage_above(&self, offset: Offset) -> Option<Offset> {
        self.damaged.iter().map(|range| range.start).find(|start| *start > offset)
    }

    /// Returns the offset at which a truncation to `to` would end: after the last batch or damaged
    /// range below `to`. Returns `None` if the segments must be read to find out.
    pub(crate) fn boundary_in_memory(&self, to: Offset) -> Option<Offset> {
        let before = self.tail.iter().take_while(|entry| entry.last < to).last();
        let end = match before {
            Some(before) => before.last.plus(1),
            None if to >= self.spilled_end => self.spilled_end,
            None => return None,
        };
        let damaged = self.damaged.iter().map(|range| range.end).filter(|end| *end <= to);
        Some(damaged.fold(end, Offset::max))
    }

    /// Returns the durable batches that can be spilled, and the segments' end offset afterwards.
    /// That offset also skips over damaged ranges, which the checkpoint records.
    pub(crate) fn spillable(&self, durable_sequence: u64) -> (Vec<TailEntry>, Offset) {
        let entries: Vec<TailEntry> = self
            .tail
            .unspilled()
            .take_while(|entry| entry.sequence <= durable_sequence)
            .cloned()
            .collect();
        let mut end = entries.last().map_or(self.spilled_end, |entry| entry.last.plus(1));
        let next = self.tail.unspilled().nth(entries.len()).map(|entry| entry.base);
        for range in &self.damaged {
            if range.start <= end && range.end > end && next.is_none_or(|next| next >= range.end) {
                end = range.end;
            }
        }
        (entries, end)
    }

    /// Returns whether a segment truncation blocks this log's spill, and a checkpoint of the frames
    /// up to `sequence` would complete it.
    pub(crate) fn is_truncation_ready(&self, sequence: u64) -> bool {
        !self.has_pending_truncation()
            && self.segment_truncation.is_some_and(|truncation| truncation.sequence <= sequence)
    }

    /// Records that compaction is about to leave holes below `end`. Durable with the next
    /// checkpoint.
    pub(crate) fn expect_holes(&mut self, end: Offset) {
        assert!(
            end <= self.spilled_end,
            "compaction reaches offset {end}, but the segments end at {}",
            self.spilled_end
        );
        self.holes_below = self.holes_below.max(end);
    }

    /// Returns whether a checkpoint now would record holes or removed tombstones that the last one
    /// lacks. Compaction replaces no segment before that.
    pub(crate) fn is_compaction_waiting(&self) -> bool {
        let is_recorded = |now: Offset, recorded: Offset| now.min(self.spilled_end) <= recorded;
        let entry = &self.entry;
        self.is_exact()
            && !(is_recorded(self.holes_below, entry.holes_below)
                && is_recorded(self.tombstones_removed_below, entry.tombstones_removed_below))
    }

    /// Records that tombstones below `end` are removed, or about to be. Durable with the next
    /// checkpoint.
    pub(crate) fn on_tombstones_removed(&mut self, end: Offset) {
        assert!(
            end <= self.holes_below,
            "compaction reaches offset {end}, but offset gaps are allowed only below {}",
            self.holes_below
        );
        self.tombstones_removed_below = self.tombstones_removed_below.max(end);
    }

    /// Returns the end offset of the oldest producer snapshot from which a replay could start.
    pub(crate) fn oldest_snapshot(&self) -> Option<Offset> {
        self.all_snapshots().chain(&self.entry.snapshots).map(|name| name.end_offset).min()
    }

    /// Returns the offset from which a replay would start without a combined snapshot.
    pub(crate) fn own_snapshot_end(&self) -> Offset {
        self.snapshots.last().map_or(self.log_start, |name| name.end_offset)
    }

    /// Returns whether a snapshot leaves startup no batch to replay.
    pub(crate) fn is_covered_by_snapshot(&self) -> bool {
        let combined_end = self.combined_snapshot.map(|name| name.end_offset);
        self.own_snapshot_end() >= self.log_end || combined_end >= Some(self.log_end)
    }

    /// Returns whether the next spill should write a snapshot, at the log's start or end.
    pub(crate) fn wants_snapshot(&self) -> bool {
        self.is_snapshot_wanted || self.is_start_snapshot_wanted
    }

    /// Returns whether a snapshot has the producers of all records below the log start offset.
    pub(crate) fn has_snapshot_of_start(&self) -> bool {
        self.all_snapshots().any(|name| name.end_offset >= self.log_start)
    }

    /// Returns the entry in a combined snapshot, if no snapshot of the partition's own has the
    /// producers of all records below the log start offset, but that entry does.
    pub(crate) fn combined_snapshot_of_start(&self) -> Option<SnapshotName> {
        let covers = |name: &SnapshotName| name.end_offset >= self.log_start;
        let is_needed = self.log_start > Offset::ZERO && !self.snapshots.last().is_some_and(covers);
        self.combined_snapshot.filter(|name| is_needed && covers(name))
    }

    /// Allows checkpoints to record the log start offset if a snapshot covers it (crash rule 10).
    /// If only a combined snapshot does, the next spill writes one of the partition's own.
    pub(crate) fn allow_covered_log_start(&mut self) {
        // The replay of an unspilled truncation would drop a newer snapshot above the start too.
        let is_truncation_spilled = self.last_truncation_sequence <= self.spilled_through;
        let covers = |name: &SnapshotName| {
            name.end_offset == self.log_start
                || (name.end_offset > self.log_start && is_truncation_spilled)
        };
        if self.all_snapshots().any(covers) {
            self.allow_log_start(self.log_start);
        }
        self.is_start_snapshot_wanted |= self.combined_snapshot_of_start().is_some();
    }

    /// Drops the snapshots that include records from `end` on (crash rule 7). If only they had the
    /// producers of the deleted records, which no replay can find, a new one is wanted.
    pub(crate) fn drop_snapshots_above(&mut self, end: Offset) {
        let was_covered = self.log_start > Offset::ZERO && self.has_snapshot_of_start();
        self.snapshots.retain(|name| name.end_offset <= end);
        self.combined_snapshot.take_if(|name| name.end_offset > end);
        self.is_start_snapshot_wanted |= was_covered && !self.has_snapshot_of_start();
    }

    fn all_snapshots(&self) -> impl Iterator<Item = &SnapshotName> {
        self.combined_snapshot.iter().chain(&self.snapshots)
    }

    /// Records that everything below `end` has been compacted.
    pub(crate) fn on_cleaned(&mut self, end: Offset) {
        assert!(
            end <= self.holes_below,
            "compaction reaches offset {end}, but offset gaps are allowed only below {}",
            self.holes_below
        );
        self.clean_below = self.clean_below.max(end);
    }

    /// Records that all batches below `end`, and all frames up to `sequence`, are in segments.
    pub(crate) fn on_spilled(&mut self, end: Offset, sequence: u64) {
        assert!(
            end >= self.spilled_end,
            "a flush moved the segments' end offset back from {} to {end}",
            self.spilled_end
        );
        self.tail.mark_spilled(end);
        self.spilled_end = end;
        self.spilled_through = self.spilled_through.max(sequence);
    }

    /// Returns the log start offset if it is higher than a checkpoint may record yet.
    pub(crate) fn uncheckpointable_start(&self) -> Option<Offset> {
        (self.log_start > self.checkpointable_start).then_some(self.log_start)
    }

    /// Allows checkpoints to record a log start offset up to `log_start`.
    pub(crate) fn allow_log_start(&mut self, log_start: Offset) {
        assert!(
            log_start <= self.log_start,
            "checkpointed log start offset {log_start} exceeds the current one, {}",
            self.log_start
        );
        self.checkpointable_start = self.checkpointable_start.max(log_start);
    }

    /// Counts the frame of a segment truncation as spilled, now that it is durable.
    pub(crate) fn on_truncation_ready(&mut self, sequence: u64) {
        self.spilled_through = self.spilled_through.max(sequence);
    }

    /// Advances `spilled_through` to `sequence` if this partition has no unspilled frames up to
    /// there. The loss of a frame in that range then does not make the partition suspect (crash
    /// rule 24).
    pub(crate) fn advance_if_idle(&mut self, sequence: u64) {
        let next = self.first_needed_above(self.spilled_through);
        let has_truncation = self.has_pending_truncation() || self.segment_truncation.is_some();
        if !has_truncation && next.is_none_or(|next| next > sequence) {
            self.spilled_through = self.spilled_through.max(sequence);
        }
    }

    /// Returns whether a checkpoint entry made now would be this partition's exact state at
    /// `spilled_through`. If not, the checkpoint reuses the previous entry.
    pub(crate) fn is_exact(&self) -> bool {
        let is_truncation_covered = self
            .segment_truncation
            .is_none_or(|truncation| truncation.sequence <= self.spilled_through);
        is_truncation_covered && self.pending_truncations.is_empty()
    }

    /// Returns this partition's checkpoint entry as of `spilled_through`, and the first frame that
    /// the entry does not cover.
    pub(crate) fn make_entry(&mut self) -> (PartitionEntry, Option<u64>) {
        let below = self.damaged.iter().filter(|range| range.start < self.spilled_end);
        let entry = PartitionEntry {
            spilled_through: self.spilled_through,
            recovery_point: self.spilled_end,
            log_start: self.log_start.min(self.checkpointable_start),
            high_watermark: self.high_watermark,
            snapshots: self.all_snapshots().copied().collect(),
            damaged: below.cloned().collect(),
            holes_below: self.holes_below,
            clean_below: self.clean_below,
            tombstones_removed_below: self.tombstones_removed_below,
            is_suspect: self.is_suspect,
            is_removed: false,
        };
        assert!(
            entry.spilled_through >= self.entry.spilled_through,
            "the last WAL sequence flushed to segments went back from {} to {}",
            self.entry.spilled_through,
            entry.spilled_through
        );
        self.first_since_entry = None;
        (entry, self.first_needed_above(self.spilled_through))
    }

    fn first_needed_above(&self, sequence: u64) -> Option<u64> {
        match self.oldest_needed {
            Some(oldest) if oldest > sequence => Some(oldest),
            // The exact sequence is unknown, so return a lower bound. The durable checkpoint needs
            // that WAL file anyway.
            Some(_) if self.last_sequence > sequence => Some(sequence + 1),
            _ => None,
        }
    }

    /// Records that the checkpoint containing `entry` is durable.
    pub(crate) fn install_entry(&mut self, entry: PartitionEntry, oldest_needed: Option<u64>) {
        self.entry = entry;
        self.oldest_needed = oldest_needed.or(self.first_since_entry);
    }
}

/// One partition's write position in the staging area.
#[derive(Debug, Default)]
pub(crate) struct LogStager {
    pub(crate) stager: Stager,
    /// The bytes left to stage before the partition stops counting as busy.
    pub(crate) busy_bytes: u64,
}

/// A clone gets a new stager, because two stagers must never share part of the staging area.
#[cfg(test)]
impl Clone for LogStager {
    fn clone(&self) -> LogStager {
        LogStager { stager: Stager::default(), busy_bytes: self.busy_bytes }
    }
}

/// Removes the offsets in `intact` from the damaged ranges. Returns whether any range changed.
pub(crate) fn clear_damage(damaged: &mut Vec<Range<Offset>>, intact: &Range<Offset>) -> bool {
    let before = damaged.clone();
    let parts = before.iter().flat_map(|range| {
        let below = range.start..range.end.min(intact.start);
        let above = range.start.max(intact.end)..range.end;
        [below, above]
    });
    *damaged = parts.filter(|part| part.start < part.end).collect();
    *damaged != before
}
