//! A leader's copy of one partition for a restore point, which extends the previous point's copy.
//!
//! The states, in order:
//! 1. `AwaitingCommit`: the high watermark must reach the cut.
//! 2. `ComparingEpochs`: the previous copy is continued only if it is a prefix of the log.
//! 3. `Extending`: the leader uploads the records up to the cut. If the time runs out, the point is
//!    partial, and the next one continues the upload.
//! 4. `Deferred`, if there is optional work. All partitions of the node reach their cuts first.
//! 5. The optional work, whose failure costs the point nothing. `Rewriting` merges small pieces.
//!    `MeasuringLog`, `HoldingTombstones` and `Replacing` make a new copy of a compacted log.
//!
//! Only the packs are durable, and they count only once the controller has stored a point that
//! names them. If the leader dies or is deposed, the partition keeps its previous copy. The next
//! leader extends that one, if its own log has the same leader epoch at the copy's end.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    ops::Range,
    time::Duration,
};

use tidelog_types::{
    LeaderEpoch, Offset, TopicIdPartition,
    remote_log::{ObjectId, SweepEpoch},
};

use crate::{
    log_copy::{LogAtCut, LogCopy, Piece, Rewrite},
    restore_point::{CopyFailure, PartitionBackup, RestorePoint},
};

/// How long a node may upload for one point. DeleteRecords waits for as long.
const UPLOAD_TIME_MAX: Duration = Duration::from_secs(20);

/// One partition's copy for one point.
#[derive(Debug)]
pub struct PartitionCopy {
    facts: CopyFacts,
    previous: PartitionBackup,
    state: CopyState,
    /// The packs of the previous point's copies, and those that the leader has written to since.
    known_packs: BTreeSet<ObjectId>,
}

/// What the leader knows when a copy begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CopyFacts {
    /// The log during the pause.
    pub log: LogAtCut,
    /// `max.compaction.lag.ms`, if the topic is compacted.
    pub compaction_lag_max_ms: Option<i64>,
    /// The time, in milliseconds since 1970.
    pub now_ms: i64,
    /// The size at which a pack is full.
    pub pack_bytes: u64,
    /// The epoch below which a shared piece must move to a pack of its own.
    pub oldest_shared_epoch: SweepEpoch,
}

/// The leader's log at the time of an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LogNow {
    /// The offset below which compaction has removed tombstones.
    pub tombstones_removed_below: Offset,
    /// The size of the log. It is too low just after a start.
    pub size_bytes: u64,
}

/// The action that is in flight. A `replacement` is a new copy that has not caught up with `copy`.
#[derive(Debug)]
enum CopyState {
    NotStarted,
    AwaitingCommit,
    ComparingEpochs,
    Extending { copy: LogCopy, replacement: Option<LogCopy> },
    Deferred { copy: LogCopy, replacement: Option<LogCopy> },
    Rewriting { copy: LogCopy, rewrite: Rewrite },
    MeasuringLog { copy: LogCopy },
    HoldingTombstones { copy: LogCopy, replacement: Option<LogCopy> },
    Replacing { copy: LogCopy, replacement: LogCopy },
    Ended,
}

/// What the leader must do. It performs a list in order, and reports the result of the last action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Wait until the high watermark has reached the cut, or until [`Deadline::Commit`]. The result
    /// is [`Event::Done`] or [`Event::Failed`].
    AwaitCommit,
    /// Make compaction keep the tombstones from this offset on. The result is [`Event::Done`].
    HoldTombstones(Offset),
    /// Look up the leader epochs of these offsets. The result is [`Event::EpochsRead`].
    ReadEpochs(Vec<Offset>),
    /// Write batches to packs. The result is [`Event::Written`] or [`Event::Failed`].
    Write {
        /// Their offsets.
        offsets: Range<Offset>,
        /// Whether a small piece may share a pack with other partitions.
        may_share: bool,
        /// When to stop.
        deadline: Deadline,
    },
    /// Copy the node's other partitions first. The result is [`Event::Resumed`].
    Defer,
    /// Ask the disk for the size of the log. The result is [`Event::LogMeasured`] or
    /// [`Event::Failed`].
    MeasureLog,
    /// Report this result, and drop the cut. The copy has ended.
    Finish(PartitionBackup),
}

/// The times at which the parts of a node's copy stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Deadline {
    /// The wait for the high watermark.
    Commit,
    /// Rewrites, and new copies of compacted logs.
    OptionalWork,
    /// The uploads up to the cuts.
    Upload,
}

/// The start of a copy, or the result of an [`Action`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The copy begins.
    Started,
    /// The action has succeeded.
    Done,
    /// The log has these leader epochs at the requested offsets.
    EpochsRead(BTreeMap<Offset, LeaderEpoch>),
    /// All or some of the requested batches were written.
    Written(WrittenPieces),
    /// All other partitions of the node have reached their cuts, or failed.
    Resumed,
    /// The log has at least this many bytes.
    LogMeasured(u64),
    /// The action has failed.
    Failed(CopyFailure),
}

/// The result of [`Action::Write`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WrittenPieces {
    /// The pieces, in offset order.
    pub pieces: Vec<Piece>,
    /// The offset that they reach.
    pub end: Offset,
    /// The log's leader epoch just below `end`.
    pub last_epoch: LeaderEpoch,
    /// Whether the cut was void afterwards, so that `last_epoch` may be of another log.
    pub is_cut_void: bool,
}

impl PartitionCopy {
    /// Creates a copy that waits for [`Event::Started`].
    #[must_use]
    pub fn new(facts: CopyFacts, previous: PartitionBackup) -> PartitionCopy {
        let known_packs = previous.packs().collect();
        PartitionCopy { facts, previous, state: CopyState::NotStarted, known_packs }
    }

    /// Takes the result of the last action and the log after it, and returns the next actions.
    pub fn on_event(&mut self, event: Event, log: LogNow) -> Vec<Action> {
        use CopyState::*;
        if let Event::Written(written) = &event {
            self.known_packs.extend(written.pieces.iter().map(|piece| piece.range.pack));
        }
        let actions = match (mem::replace(&mut self.state, Ended), event) {
            (NotStarted, Event::Started) => self.enter(AwaitingCommit, vec![Action::AwaitCommit]),
            (AwaitingCommit, Event::Done) => self.compare_epochs(),
            (AwaitingCommit, Event::Failed(failure)) => vec![self.fail(failure)],
            (ComparingEpochs, Event::EpochsRead(epochs)) => self.begin_extension(&epochs, log),
            (Extending { copy, replacement }, Event::Written(written)) => {
                self.on_extended(copy, replacement, Ok(written), log)
            }
            (Extending { copy, replacement }, Event::Failed(failure)) => {
                self.on_extended(copy, replacement, Err(failure), log)
            }

            (Deferred { copy, replacement: None }, Event::Resumed) => {
                if self.is_outdated(&copy, log.size_bytes) {
                    self.enter(MeasuringLog { copy }, vec![Action::MeasureLog])
                } else {
                    self.rewrite(copy, log)
                }
            }
            (Deferred { copy, replacement }, Event::Resumed) => self.replace(copy, replacement),
            (MeasuringLog { copy }, Event::LogMeasured(bytes))
                if self.is_outdated(&copy, bytes) =>
            {
                self.replace(copy, None)
            }
            (MeasuringLog { copy }, Event::LogMeasured(_) | Event::Failed(_)) => {
                self.rewrite(copy, log)
            }
            (Rewriting { copy, rewrite }, Event::Written(written)) => {
                vec![on_rewritten(copy, rewrite, written, log)]
            }
            (Rewriting { copy, .. }, Event::Failed(_)) => vec![Action::Finish(complete(copy))],
            (HoldingTombstones { copy, replacement }, Event::Done) => {
                let replacement = replacement.unwrap_or_else(|| self.empty_copy(log));
                let write = self.write_up_to_cut(&replacement, Deadline::OptionalWork);
                self.enter(Replacing { copy, replacement }, vec![write])
            }
            (Replacing { copy, replacement }, Event::Written(written)) => {
                self.on_replaced(copy, replacement, written, log)
            }
            (Replacing { copy, .. }, Event::Failed(_)) => finish_replacing(complete(copy)),
            (state, event) => panic!("a partition's copy in {state:?} got {event:?}"),
        };
        self.check_invariants(&actions);
        actions
    }

    /// Asserts that a result names only packs that were written, and reaches the cut unless it has
    /// a failure.
    pub fn check_invariants(&self, actions: &[Action]) {
        let Some(Action::Finish(backup)) = actions.last() else { return };
        for pack in backup.packs() {
            assert!(self.known_packs.contains(&pack), "a copy needs {pack}, which was not written");
        }
        if backup.failure.is_none() {
            let (end, cut) = (backup.copy.end, self.facts.log.cut);
            assert!(end >= cut, "a copy ends at {end}, below its cut {cut}");
        }
    }

    fn compare_epochs(&mut self) -> Vec<Action> {
        // Until the copy's end is known, any tombstone may be one that it lacks.
        let mut actions = self.hold_if_compacted(Offset::ZERO);
        let last_offsets = self.previous.copies().map(|copy| copy.end.plus(-1)).collect();
        actions.push(Action::ReadEpochs(last_offsets));
        self.enter(CopyState::ComparingEpochs, actions)
    }

    /// Extends the longest earlier copy that is still a prefix of the log.
    fn begin_extension(
        &mut self,
        epochs: &BTreeMap<Offset, LeaderEpoch>,
        log: LogNow,
    ) -> Vec<Action> {
        let continued = |earlier: &LogCopy| {
            let copy = earlier.continued(&self.facts.log, epochs[&earlier.end.plus(-1)])?;
            if copy.misses_tombstones(copy.end, log.tombstones_removed_below) {
                return None;
            }
            Some(copy)
        };
        let finished = continued(&self.previous.copy);
        let unfinished = self.previous.unfinished.as_deref().and_then(continued);
        let (copy, replacement) = match (finished, unfinished) {
            (Some(copy), Some(unfinished)) if unfinished.end < copy.end => (copy, Some(unfinished)),
            (_, Some(unfinished)) => (unfinished, None),
            (Some(copy), None) => (copy, None),
            (None, None) => (self.empty_copy(log), None),
        };
        let write = self.write_up_to_cut(&copy, Deadline::Upload);
        self.enter(CopyState::Extending { copy, replacement }, vec![write])
    }

    fn on_extended(
        &mut self,
        mut copy: LogCopy,
        replacement: Option<LogCopy>,
        written: Result<WrittenPieces, CopyFailure>,
        log: LogNow,
    ) -> Vec<Action> {
        let reached = written.and_then(|written| self.append(&mut copy, written, log));
        let shortest = replacement.as_ref().unwrap_or(&copy);
        let mut actions = self.hold_if_compacted(shortest.end);
        let last = match reached {
            Err(failure) => self.fail(failure),
            Ok(end) if end != self.facts.log.cut => {
                let behind = self.previous.failed(CopyFailure::Behind);
                Action::Finish(PartitionBackup { unfinished: Some(Box::new(copy)), ..behind })
            }
            Ok(_) if replacement.is_some() || self.has_optional_work(&copy, log) => {
                self.state = CopyState::Deferred { copy, replacement };
                Action::Defer
            }
            Ok(_) => Action::Finish(complete(copy)),
        };
        actions.push(last);
        actions
    }

    /// Adds pieces at the end of a copy. Returns the offset that the write has reached.
    fn append(
        &self,
        copy: &mut LogCopy,
        written: WrittenPieces,
        log: LogNow,
    ) -> Result<Offset, CopyFailure> {
        if written.is_cut_void || copy.misses_tombstones(copy.end, log.tombstones_removed_below) {
            return Err(CopyFailure::Changed);
        }
        if !written.pieces.is_empty() {
            if copy.pieces.is_empty() {
                copy.began_ms = self.facts.now_ms;
            }
            copy.end = written.end;
            copy.last_epoch = written.last_epoch;
            copy.pieces.extend(written.pieces);
        }
        Ok(written.end)
    }

    fn has_optional_work(&self, copy: &LogCopy, log: LogNow) -> bool {
        self.next_rewrite(copy, log).is_some() || self.is_outdated(copy, log.size_bytes)
    }

    fn rewrite(&mut self, copy: LogCopy, log: LogNow) -> Vec<Action> {
        let Some(rewrite) = self.next_rewrite(&copy, log) else {
            return vec![Action::Finish(complete(copy))];
        };
        // The rewritten pieces would lack a tombstone for a value in the earlier ones.
        if copy.misses_tombstones(rewrite.offsets.start, log.tombstones_removed_below) {
            return self.replace(copy, None);
        }
        let write = Action::Write {
            offsets: rewrite.offsets.clone(),
            may_share: rewrite.may_share,
            deadline: Deadline::OptionalWork,
        };
        self.enter(CopyState::Rewriting { copy, rewrite }, vec![write])
    }

    fn replace(&mut self, copy: LogCopy, replacement: Option<LogCopy>) -> Vec<Action> {
        let hold = Action::HoldTombstones(Offset::ZERO);
        self.enter(CopyState::HoldingTombstones { copy, replacement }, vec![hold])
    }

    fn on_replaced(
        &self,
        copy: LogCopy,
        mut replacement: LogCopy,
        written: WrittenPieces,
        log: LogNow,
    ) -> Vec<Action> {
        let backup = match self.append(&mut replacement, written, log) {
            Ok(end) if end == self.facts.log.cut => complete(replacement),
            Ok(_) if !replacement.pieces.is_empty() => {
                PartitionBackup { unfinished: Some(Box::new(replacement)), ..complete(copy) }
            }
            Ok(_) | Err(_) => complete(copy),
        };
        finish_replacing(backup)
    }

    fn next_rewrite(&self, copy: &LogCopy, log: LogNow) -> Option<Rewrite> {
        let CopyFacts { pack_bytes, oldest_shared_epoch, .. } = self.facts;
        copy.next_rewrite(pack_bytes, oldest_shared_epoch, log.tombstones_removed_below)
    }

    /// Returns whether compaction has made a new copy worthwhile, or necessary.
    fn is_outdated(&self, copy: &LogCopy, log_bytes: u64) -> bool {
        let Some(lag_ms) = self.facts.compaction_lag_max_ms else { return false };
        let began_before_ms = self.facts.now_ms.saturating_sub(lag_ms);
        copy.is_outdated(log_bytes, self.facts.pack_bytes / 16, began_before_ms)
    }

    fn hold_if_compacted(&self, from: Offset) -> Vec<Action> {
        match self.facts.compaction_lag_max_ms {
            Some(_) => vec![Action::HoldTombstones(from)],
            None => Vec::new(),
        }
    }

    fn empty_copy(&self, log: LogNow) -> LogCopy {
        LogCopy::begin(&self.facts.log, log.tombstones_removed_below)
    }

    fn write_up_to_cut(&self, copy: &LogCopy, deadline: Deadline) -> Action {
        Action::Write { offsets: copy.end..self.facts.log.cut, may_share: true, deadline }
    }

    fn fail(&self, failure: CopyFailure) -> Action {
        Action::Finish(self.previous.failed(failure))
    }

    fn enter(&mut self, state: CopyState, actions: Vec<Action>) -> Vec<Action> {
        self.state = state;
        actions
    }
}

impl Deadline {
    /// Returns the time from the start of a node's copy until this deadline.
    #[must_use]
    pub fn within(self, time_limit: Duration) -> Duration {
        match self {
            Deadline::Commit => time_limit / 4,
            Deadline::OptionalWork => time_limit / 2,
            Deadline::Upload => time_limit,
        }
    }
}

/// Returns how long a node may upload for one point. The controller accepts the point only while
/// the sweep epoch in the names of its packs is recent.
#[must_use]
pub fn upload_time_limit(epoch_length: Duration) -> Duration {
    UPLOAD_TIME_MAX.min(epoch_length * 3 / 4)
}

/// Asserts that a node's results name only packs of the `previous` point, and those whose writes
/// the store has confirmed. The controller relies on that for a complete point.
pub fn assert_packs_stored(
    results: &[(TopicIdPartition, PartitionBackup)],
    previous: &RestorePoint,
    stored: &BTreeSet<ObjectId>,
) {
    for (id, backup) in results {
        let inherited = BTreeSet::from_iter(previous.partition_or_empty(*id).packs());
        for pack in backup.packs() {
            let is_stored = inherited.contains(&pack) || stored.contains(&pack);
            assert!(is_stored, "the copy of {id} needs {pack}, which was not stored");
        }
    }
}

/// Uses rewritten pieces only if they are whole, and no tombstone was removed from them meanwhile.
fn on_rewritten(
    mut copy: LogCopy,
    rewrite: Rewrite,
    written: WrittenPieces,
    log: LogNow,
) -> Action {
    let is_whole = written.end == rewrite.offsets.end;
    if is_whole && !copy.misses_tombstones(rewrite.offsets.start, log.tombstones_removed_below) {
        copy.pieces.splice(rewrite.pieces, written.pieces);
    }
    Action::Finish(complete(copy))
}

/// Lets compaction remove the tombstones that both copies have, and reports the result.
fn finish_replacing(backup: PartitionBackup) -> Vec<Action> {
    let shortest = backup.unfinished.as_deref().unwrap_or(&backup.copy);
    vec![Action::HoldTombstones(shortest.end), Action::Finish(backup)]
}

fn complete(copy: LogCopy) -> PartitionBackup {
    PartitionBackup { copy, failure: None, unfinished: None }
}

#[cfg(test)]
mod tests;
