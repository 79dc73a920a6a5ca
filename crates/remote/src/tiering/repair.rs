//! One round in which a replica checks the recorded damage of a remote log, and repairs it.
//!
//! The entry in the list of losses is the only durable state. It drives the repair, and stops each
//! replica's local retention at the damaged offsets. Offsets leave it only in
//! [`RepairState::Reporting`], after they were read back from the store.
//!
//! So if a replica dies in any state, even after it has committed a new chunk, the entry stays. The
//! next round of any replica begins at the committed manifest, and finds what is intact by then.
//! `Replacing` and `Resetting` run the machines of [`super::replacement`] and [`super::reset`].

use std::{fmt::Debug, ops::Range};

use tidelog_types::{Offset, remote_log::ObjectId};

use super::{TierStatus, TieringError, reset::may_reset};
use crate::{
    Extent,
    damage::{ChunkPart, first_damaged, is_repairable},
};

/// The most chunks and unreadable pages that one round checks.
const OBJECTS_MAX: usize = 8;

/// What the shell has to do next. `E` is its error for a missing or damaged object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RepairState<E> {
    /// Reads the committed manifest.
    ReadingManifest(ObjectId),
    /// Empties the remote log, because of this damage of its manifest.
    Resetting(E),
    /// Reads a page that has damaged offsets.
    ReadingPage(Extent),
    /// Reads and verifies a whole chunk that has damaged offsets.
    CheckingChunk(Extent),
    /// Commits a new chunk in the place of a damaged one.
    Replacing {
        /// The damaged chunk.
        chunk: Extent,
        /// Its parts.
        parts: Vec<ChunkPart>,
    },
    /// Reads the new chunk back.
    CheckingReplacement(Extent),
    /// Removes the intact offsets from the list of losses, and logs the others.
    Reporting(Vec<Finding<E>>),
    /// The round has ended.
    Ended(Result<(), TieringError>),
}

/// The result of the shell's action. `uploaded` has the offsets of the remote log that the replica
/// has too, at the time of the event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RepairEvent<E> {
    /// An action without a result has succeeded.
    Done,
    /// The manifest or the page lists these extents.
    ExtentsRead(Vec<Extent>),
    /// The manifest is missing or damaged.
    ManifestDamaged {
        /// The error.
        cause: E,
        /// The replica's offsets.
        uploaded: Range<Offset>,
    },
    /// The page is missing or damaged.
    PageDamaged(E),
    /// A chunk was read, or is missing.
    ChunkChecked {
        /// Its parts from the start of the remote log on.
        parts: Vec<ChunkPart>,
        /// The error, if any part is damaged.
        cause: Option<E>,
        /// The replica's offsets.
        uploaded: Range<Offset>,
    },
    /// This new chunk is committed.
    Replaced(Extent),
}

/// What a round has found out about some offsets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Finding<E> {
    /// The offsets were read back from the store.
    Intact(Range<Offset>),
    /// The offsets are still damaged.
    Damaged {
        /// The offsets.
        offsets: Range<Offset>,
        /// The error.
        cause: E,
    },
}

/// One round of checks and repairs.
#[derive(Debug)]
pub struct RepairRound<E> {
    state: RepairState<E>,
    status: TierStatus,
    /// The recorded damage.
    damage: Vec<Range<Offset>>,
    /// The replica's offsets when the round began.
    uploaded: Range<Offset>,
    /// The extents that the round has yet to look at, oldest first.
    unchecked: Vec<Extent>,
    checked_objects: usize,
    /// The offsets that were found to be still damaged.
    unrepaired: Vec<Range<Offset>>,
}

impl<E: Clone + Debug> RepairRound<E> {
    /// Begins a round for the recorded `damage`. `uploaded` has the offsets of the remote log that
    /// the replica has too.
    #[must_use]
    pub fn new(
        status: TierStatus,
        damage: Vec<Range<Offset>>,
        uploaded: Range<Offset>,
    ) -> RepairRound<E> {
        let state = match status.log.manifest() {
            Some(id) if !damage.is_empty() => RepairState::ReadingManifest(id),
            _ => RepairState::Ended(Ok(())),
        };
        RepairRound {
            state,
            status,
            damage,
            uploaded,
            unchecked: Vec::new(),
            checked_objects: 0,
            unrepaired: Vec::new(),
        }
    }

    /// Returns what the shell has to do next.
    #[must_use]
    pub fn state(&self) -> &RepairState<E> {
        &self.state
    }

    /// Takes the result of the present state's action.
    pub fn on_event(&mut self, event: RepairEvent<E>) {
        use {RepairEvent::*, RepairState::*};
        let log = self.status.log;
        self.state = match (&self.state, event) {
            (ReadingManifest(_) | ReadingPage(_), ExtentsRead(extents)) => {
                self.unchecked.extend(extents);
                self.check_next()
            }
            (ReadingManifest(_), ManifestDamaged { cause, uploaded }) => {
                if may_reset(&self.status, &uploaded) {
                    Resetting(cause)
                } else {
                    self.report(vec![Finding::Damaged { offsets: log.start..log.end(), cause }])
                }
            }
            (ReadingPage(page), PageDamaged(cause)) => {
                let offsets = page.start.max(log.start)..page.end;
                self.report(vec![Finding::Damaged { offsets, cause }])
            }
            (CheckingChunk(chunk), ChunkChecked { parts, cause: Some(_), uploaded })
                if is_repairable(&parts, &uploaded) =>
            {
                Replacing { chunk: chunk.clone(), parts }
            }
            (CheckingChunk(_) | CheckingReplacement(_), ChunkChecked { parts, cause, .. }) => {
                self.report(findings(&parts, cause))
            }
            (Replacing { .. }, Replaced(chunk)) => CheckingReplacement(chunk),
            (Resetting(_) | Reporting(_), Done) => self.check_next(),
            (state, event) => panic!("a repair in {state:?} got {event:?}"),
        };
        self.check_invariants();
    }

    fn check_invariants(&self) {
        assert!(self.checked_objects <= OBJECTS_MAX, "a repair has checked too many objects");
        if let RepairState::Resetting(_) = self.state {
            assert!(self.status.is_leader(), "a follower would empty {:?}", self.status.log);
        }
    }

    /// Takes the newest extents first, because replicas have the newest records.
    fn check_next(&mut self) -> RepairState<E> {
        while self.checked_objects < OBJECTS_MAX
            && let Some(extent) = self.unchecked.pop()
        {
            let start = extent.start.max(self.status.log.start);
            if first_damaged(&self.damage, start).is_some_and(|offset| offset < extent.end) {
                return if extent.is_page() {
                    RepairState::ReadingPage(extent)
                } else {
                    RepairState::CheckingChunk(extent)
                };
            }
        }
        self.end()
    }

    fn report(&mut self, findings: Vec<Finding<E>>) -> RepairState<E> {
        self.checked_objects += 1;
        for finding in &findings {
            if let Finding::Damaged { offsets, .. } = finding {
                self.unrepaired.push(offsets.clone());
            }
        }
        RepairState::Reporting(findings)
    }

    /// The round fails if the remaining damage stops this replica's local retention.
    fn end(&self) -> RepairState<E> {
        let start = self.uploaded.start.max(self.status.log.start);
        match first_damaged(&self.unrepaired, start) {
            Some(kept) if kept < self.uploaded.end => {
                RepairState::Ended(Err(TieringError::KeepsRecords(kept)))
            }
            _ => RepairState::Ended(Ok(())),
        }
    }
}

/// Returns one finding for each run of intact or of damaged parts.
fn findings<E: Clone>(parts: &[ChunkPart], cause: Option<E>) -> Vec<Finding<E>> {
    let mut findings = Vec::new();
    for run in parts.chunk_by(|left, right| left.block.is_ok() == right.block.is_ok()) {
        let offsets = run[0].offsets.start..run[run.len() - 1].offsets.end;
        if run[0].block.is_ok() {
            findings.push(Finding::Intact(offsets));
        } else {
            let cause = cause.clone().expect("a damaged part must have an error");
            findings.push(Finding::Damaged { offsets, cause });
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "a follower would empty")]
    fn no_follower_empties_a_remote_log() {
        let mut round = RepairRound::new(TierStatus::default(), Vec::new(), Offset(0)..Offset(1));
        round.state = RepairState::Resetting(());
        round.check_invariants();
    }
}
