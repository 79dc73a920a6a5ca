//! What is known of one partition's log, in memory. The same operations run live and at replay.
//!
//! Nothing here touches the disk.

use std::collections::VecDeque;

use crate::{
    disk::FileId,
    records::{
        EarlyPlace, Entry, Frame, Offset, Producers, Range, RecordId, Sequence, SnapshotName,
    },
    rules::{Rule, Rules},
};

/// A batch that is not in segments.
#[derive(Debug, Clone, Copy)]
pub struct TailBatch {
    pub batch: RecordId,
    pub base: Offset,
    pub end: Offset,
    pub sequence: Sequence,
    /// The log's end before it was appended: lower than `base` where there is a hole.
    pub end_before: Offset,
    /// Where it lies, if not in the WAL.
    pub early: Option<EarlyPlace>,
}

/// A truncation, reset or accepted loss that is enqueued and not durable.
#[derive(Debug, Clone, Copy)]
pub struct PendingCut {
    pub sequence: Sequence,
    pub offset: Offset,
}

/// Segments hold what the log does not.
#[derive(Debug, Clone, Copy)]
pub struct FileCut {
    pub sequence: Sequence,
    pub to: Offset,
    /// Nothing stays.
    pub all: bool,
}

#[derive(Debug, Clone)]
pub struct Segment {
    pub base: Offset,
    pub log: FileId,
    pub index: FileId,
    pub batches: Vec<Placed>,
    /// The cell behind the last batch.
    pub length: usize,
    /// Nothing can be added to it: its end is lost, or somebody else uses its file.
    pub is_closed: bool,
    /// Behind the batches may lie what is no part of the log: of an earlier use, or cut off.
    pub may_be_long: bool,
    /// A file beside it says so.
    pub is_marked: bool,
    /// Its file is to be cut to its batches.
    pub is_untrimmed: bool,
    /// A start found fewer batches than it should have, so nobody knows what may be cut.
    pub is_end_lost: bool,
}

impl Segment {
    /// One without batches.
    pub fn new(base: Offset, log: FileId, index: FileId) -> Segment {
        Segment {
            base,
            log,
            index,
            batches: Vec::new(),
            length: 0,
            is_closed: false,
            may_be_long: false,
            is_marked: false,
            is_untrimmed: false,
            is_end_lost: false,
        }
    }
}

/// What the index says of a batch.
#[derive(Debug, Clone, Copy)]
pub struct Placed {
    pub batch: RecordId,
    /// Its first cell.
    pub at: usize,
    /// Where the batch before it ends.
    pub after: Offset,
}

#[derive(Debug, Clone, Default)]
pub struct Partition {
    /// This directory has a replica of it.
    pub is_here: bool,
    /// It is being removed, and frames of it are still on their way.
    pub is_leaving: bool,
    pub start: Offset,
    pub end: Offset,
    /// What anybody is told of.
    pub durable_end: Offset,
    pub high_watermark: Offset,
    pub segments: Vec<Segment>,
    /// A segment that has names and, because the disk was full, is not one yet.
    pub begun: Option<Offset>,
    pub tail: VecDeque<TailBatch>,
    /// Segments hold everything below.
    pub spilled_end: Offset,
    pub spilled_through: Sequence,
    /// Frames that the durable checkpoint does not cover.
    pub needed: VecDeque<Sequence>,
    pub last_sequence: Sequence,
    pub pending_cuts: VecDeque<PendingCut>,
    pub file_cut: Option<FileCut>,
    /// Counts cuts, so that whoever looked before one notices.
    pub cuts: u32,
    /// Producers as of `spilled_end`.
    pub producers: Producers,
    pub snapshots: Vec<SnapshotName>,
    pub damaged: Vec<Range>,
    pub given_up: Vec<Range>,
    pub is_suspect: bool,
    /// Nobody needs to know who wrote below.
    pub known_start: Offset,
    /// An operator accepts what was lost up to this frame.
    pub accepts_loss_at: Option<Sequence>,
    /// What the durable checkpoint says.
    pub entry: Entry,
}

impl Partition {
    pub fn from_entry(entry: &Entry) -> Partition {
        Partition {
            is_here: !entry.is_removed,
            start: entry.start,
            known_start: entry.start,
            end: entry.recovery_point,
            durable_end: entry.recovery_point,
            high_watermark: entry.high_watermark,
            spilled_end: entry.recovery_point,
            spilled_through: entry.spilled_through,
            last_sequence: entry.spilled_through,
            snapshots: entry.snapshots.clone(),
            damaged: entry.damaged.clone(),
            given_up: entry.given_up.clone(),
            is_suspect: entry.is_suspect,
            entry: entry.clone(),
            ..Partition::default()
        }
    }

    /// Notes a frame and returns the one before it.
    pub fn note_frame(&mut self, sequence: Sequence) -> Sequence {
        self.needed.push_back(sequence);
        std::mem::replace(&mut self.last_sequence, sequence)
    }

    pub fn append(&mut self, frame: &Frame, end: Offset) {
        let Frame { batch, base, sequence, early, .. } = *frame;
        let end_before = self.end;
        self.tail.push_back(TailBatch { batch, base, end, sequence, end_before, early });
        self.end = end;
    }

    pub fn truncate(&mut self, to: Offset, sequence: Sequence, rules: Rules) {
        self.cuts += 1;
        while self.tail.back().is_some_and(|batch| batch.base >= to) {
            self.tail.pop_back();
        }
        self.end = self.end.min(to);
        if rules.hold(Rule::TruncateLowersHighWatermark) {
            self.high_watermark = self.high_watermark.min(to);
        }
        if rules.hold(Rule::TruncateDropsSnapshots) {
            self.snapshots.retain(|snapshot| snapshot.tag <= to);
        }
        if rules.hold(Rule::DurableEndBelowCuts) {
            self.durable_end = self.durable_end.min(to);
        }
        for ranges in [&mut self.damaged, &mut self.given_up] {
            ranges.iter_mut().for_each(|range| range.to = range.to.min(to));
            ranges.retain(|range| range.from < range.to);
        }
        if to < self.spilled_end {
            self.spilled_end = to;
            let all = self.file_cut.is_some_and(|cut| cut.all);
            let to = self.file_cut.map_or(to, |cut| cut.to.min(to));
            self.file_cut = Some(FileCut { sequence, to, all });
        }
    }

    pub fn reset(&mut self, to: Offset, sequence: Sequence) {
        self.cuts += 1;
        self.tail.clear();
        self.snapshots.clear();
        self.damaged.clear();
        self.given_up.clear();
        self.producers = Producers::default();
        self.is_suspect = false;
        self.known_start = to;
        (self.start, self.end, self.high_watermark, self.spilled_end) = (to, to, to, to);
        self.durable_end = self.durable_end.min(to);
        self.file_cut = Some(FileCut { sequence, to, all: true });
    }

    /// Goes on at `end`, whatever was lost below.
    pub fn accept_loss(&mut self, end: Offset) {
        self.cuts += 1;
        self.given_up.append(&mut self.damaged);
        if self.is_suspect {
            self.given_up.push(Range { from: self.end, to: end });
            (self.end, self.high_watermark, self.is_suspect) = (end, end, false);
        }
    }

    pub fn damage(&mut self, range: Range) {
        if range.from < range.to && !self.damaged.contains(&range) {
            self.damaged.push(range);
        }
    }

    /// Where the durable end may be once everything below `end` is durable.
    pub fn raise_durable_end(&mut self, end: Offset, sequence: Sequence, rules: Rules) {
        let later = self.pending_cuts.iter().filter(|cut| cut.sequence > sequence);
        let bound = match rules.hold(Rule::DurableEndBelowCuts) {
            true => later.map(|cut| cut.offset).fold(end, Offset::min),
            false => end,
        };
        self.durable_end = self.durable_end.max(bound);
    }

    /// Whether an entry made now would be the state exactly at `spilled_through`.
    pub fn is_exact(&self) -> bool {
        let is_cut = self.file_cut.is_none_or(|cut| cut.sequence <= self.spilled_through);
        is_cut && self.pending_cuts.is_empty() && !self.is_leaving
    }

    pub fn make_entry(&self, rules: Rules) -> Entry {
        let is_kept = rules.hold(Rule::DamageCheckpointed);
        // What lies below a log start is not read back: a snapshot has to know who wrote it.
        let known = self.snapshots.last().map_or(0, |snapshot| snapshot.tag);
        let is_known = !rules.hold(Rule::ProducersBeforeLogStart)
            || self.tail.is_empty() && self.producers == Producers::default();
        let start = if is_known { self.start } else { self.start.min(known.max(self.known_start)) };
        let below = self.damaged.iter().filter(|range| is_kept && range.from < self.spilled_end);
        Entry {
            spilled_through: self.spilled_through,
            recovery_point: self.spilled_end,
            start,
            high_watermark: self.high_watermark,
            snapshots: self.snapshots.clone(),
            damaged: below.copied().collect(),
            given_up: self.given_up.clone(),
            is_suspect: self.is_suspect && is_kept,
            is_removed: !self.is_here,
        }
    }

    /// Whether all frames up to `sequence` are in segments and the entry may say so.
    pub fn is_idle_through(&self, sequence: Sequence) -> bool {
        let is_spilled = self.tail.front().is_none_or(|batch| batch.sequence > sequence);
        is_spilled && self.pending_cuts.is_empty() && self.file_cut.is_none() && !self.is_leaving
    }
}
