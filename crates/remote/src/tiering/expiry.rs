//! One round of a leader's retention in the remote log.
//!
//! The round commits only a start, and a summary of the chunks that remain. The next upload drops
//! the other chunks from the manifest, and the sweep deletes them later.
//!
//! Nothing is durable before [`ExpiryState::Committing`], except the losses that the partition's
//! gate records. A new leader computes the start again.

use tidelog_types::{Offset, backup::SparedRecords, remote_log::RemoteLog};

use super::{TierStatus, summarize};
use crate::{Extent, retention::Retention};

/// What a round knows when it begins.
#[derive(Debug, Clone, Copy)]
pub struct ExpiryFacts {
    /// The leader's state.
    pub status: TierStatus,
    /// The topic's retention at this time.
    pub retention: Retention,
    /// The size of the leader's records above the remote end.
    pub pending_bytes: u64,
    /// When the topic's restore ended, in milliseconds since 1970, if it was restored.
    pub restored_ms: Option<i64>,
    /// `remote.log.copy.disable`
    pub is_copy_disabled: bool,
}

/// What the shell has to do next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExpiryState {
    /// Loads the extents that end above this offset. The first one must be a chunk.
    LoadingExtents(Offset),
    /// Stores, for `status`, the end of the expired records that a future date keeps.
    ReportingBlocked(Option<Offset>),
    /// Offers this start to the partition's gate, which defers it if the topic names groups.
    ConsultingGate(Offset),
    /// Commits this remote log, which ends the round.
    Committing(RemoteLog),
    /// The round has ended, and the remote log stays as it is.
    Unchanged,
}

/// The result of the shell's action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExpiryEvent {
    /// The extents were loaded.
    ExtentsLoaded(Vec<Extent>),
    /// The blocked records were reported.
    Reported,
    /// The leader may raise the start itself.
    GateOpen,
    /// The gate requests the start later, once it has recorded the losses of named groups.
    GateDeferred,
}

/// One round of retention.
#[derive(Debug)]
pub struct ExpiryRound {
    state: ExpiryState,
    facts: ExpiryFacts,
    limits: Limits,
    start: Offset,
    /// The extents that end above `start`.
    extents: Vec<Extent>,
    has_passed_gate: bool,
}

/// The limits that may raise the start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Limits {
    AgeAndSize,
    /// Retention by age spares the records of a restore.
    SizeOnly,
    /// The gate has deferred the deletion, so the round only updates the summary.
    Deferred,
}

impl ExpiryRound {
    /// Begins a round at the committed start.
    #[must_use]
    pub fn new(facts: ExpiryFacts) -> ExpiryRound {
        let start = facts.status.log.start;
        ExpiryRound {
            state: ExpiryState::LoadingExtents(start),
            facts,
            limits: Limits::AgeAndSize,
            start,
            extents: Vec::new(),
            has_passed_gate: false,
        }
    }

    /// Returns what the shell has to do next.
    #[must_use]
    pub fn state(&self) -> ExpiryState {
        self.state
    }

    /// Takes the result of the present state's action.
    pub fn on_event(&mut self, event: ExpiryEvent) {
        use {ExpiryEvent::*, ExpiryState::*};
        self.state = match (self.state, event) {
            (LoadingExtents(start), ExtentsLoaded(extents)) => {
                self.start = start;
                self.extents = extents;
                self.on_extents_loaded()
            }
            (ReportingBlocked(_), Reported) if self.start > self.facts.status.log.start => {
                ConsultingGate(self.start)
            }
            (ReportingBlocked(_), Reported) => self.commit(),
            (ConsultingGate(_), GateOpen) => {
                self.has_passed_gate = true;
                self.commit()
            }
            (ConsultingGate(_), GateDeferred) => self.restart_with(Limits::Deferred),
            (state, event) => panic!("retention in {state:?} got {event:?}"),
        };
        self.check_invariants();
    }

    fn check_invariants(&self) {
        if let ExpiryState::Committing(next) = self.state {
            let present = self.facts.status.log;
            assert!(
                next.start == present.start || self.has_passed_gate,
                "retention would replace {present:?} with {next:?} without the gate"
            );
        }
    }

    fn on_extents_loaded(&mut self) -> ExpiryState {
        let retention = match self.limits {
            Limits::AgeAndSize => self.facts.retention,
            Limits::SizeOnly => Retention { retention_ms: -1, ..self.facts.retention },
            Limits::Deferred => return self.commit(),
        };
        if let Some(higher) = retention.new_start(&self.extents, self.facts.pending_bytes) {
            // The next extent may be a page, whose first chunks can go too.
            return ExpiryState::LoadingExtents(higher);
        }
        if self.limits == Limits::AgeAndSize && self.spares_restored() {
            return self.restart_with(Limits::SizeOnly);
        }
        ExpiryState::ReportingBlocked(self.facts.retention.blocked_below(&self.extents))
    }

    fn restart_with(&mut self, limits: Limits) -> ExpiryState {
        self.limits = limits;
        ExpiryState::LoadingExtents(self.facts.status.log.start)
    }

    /// Returns whether the records below the new start stay, because the topic was just restored.
    fn spares_restored(&self) -> bool {
        let ExpiryFacts { status, retention, restored_ms, is_copy_disabled, .. } = self.facts;
        let Some(restored_ms) = restored_ms else { return false };
        let mut expired_below = self.start;
        if is_copy_disabled {
            // Without uploads, the later records expire in the local log.
            expired_below = expired_below.max(status.deletable_below);
        }
        let spared = SparedRecords { restored_ms, end_offset: status.restored_end };
        spared.must_stay(expired_below, retention.retention_ms, retention.now_ms)
    }

    fn commit(&self) -> ExpiryState {
        let present = self.facts.status.log;
        let records = present.records.and_then(|records| summarize(records, &self.extents));
        let next = RemoteLog { start: self.start, records };
        if next == present { ExpiryState::Unchanged } else { ExpiryState::Committing(next) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "without the gate")]
    fn no_start_is_raised_without_the_gate() {
        let mut round = ExpiryRound::new(ExpiryFacts {
            status: TierStatus::default(),
            retention: Retention { retention_ms: 0, retention_bytes: 0, now_ms: 0, hold: None },
            pending_bytes: 0,
            restored_ms: None,
            is_copy_disabled: false,
        });
        round.state = ExpiryState::Committing(RemoteLog { start: Offset(1), records: None });
        round.check_invariants();
    }
}
