//! One tick of the active controller: it checks that it owns its prefix, and does what is due.
//!
//! A tick always begins at the top of this table, with the committed [`PrefixState`], and skips
//! what is not due. So the table also shows where a new controller resumes.
//!
//! | [`TickState`] | due if | if the controller dies before the commit |
//! |---|---|---|
//! | `TakingPrefix` | no prefix, or `is_fork_requested` | the next one draws another prefix |
//! | `HoldingSources`, `ClaimingPrefix` | not `is_claimed` | it writes the same objects again |
//! | `ReadingClaim` to `CheckingContents` | always | the time since the last tick doesn't count |
//! | `ClaimingNextEpoch` | `next_token` is set | it finds its own token in the claim |
//! | `FinishingFork` | `sources` or `finished_holds` | see [`super::fork`] |
//! | `WritingPoint` | the last point is old enough | a sweep deletes the uncommitted point |
//! | `Sweeping` | the base is not `is_swept` | it sweeps again from the beginning |
//!
//! A token is committed before its claim is written, and an epoch only after its claim exists. So
//! the metadata always names a claim that uploads can check, and a claim with any other token shows
//! that another cluster uses the prefix.

use std::time::Duration;

use tidelog_types::{
    Uuid,
    remote_log::{KeptPoint, SweepEpoch},
};

use super::PrefixState;
use crate::point::Schedule;

/// What a tick knows when it begins, apart from the metadata.
#[derive(Debug, Clone, Copy)]
pub struct TickFacts {
    /// The periods that follow from `backup.retention.ms`.
    pub schedule: Schedule,
    /// Whether the store is the default one, inside this node's data directory.
    pub is_in_data_dir: bool,
    /// A random token, in case the next epoch is due.
    pub new_token: Uuid,
    /// This node's last tick since it became the active controller.
    pub last_tick: Option<LastTick>,
}

/// The running time that this node has last committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LastTick {
    /// The committed running time.
    pub running_ms: u64,
    /// The node's monotonic clock at that time.
    pub at: Duration,
}

/// The object with which a cluster owns its prefix in one epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Claim {
    /// The epoch.
    pub epoch: SweepEpoch,
    /// The cluster's token.
    pub token: Uuid,
}

/// What the shell has to do next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TickState {
    /// Commits a new prefix. An earlier one becomes the first source.
    TakingPrefix,
    /// Runs the part of a fork that precedes the first claim.
    HoldingSources,
    /// Writes the first claim unless it exists, and reads it back.
    ClaimingPrefix(Claim),
    /// Reads the claim of the current epoch. A damaged one counts as missing.
    ReadingClaim(SweepEpoch),
    /// Reads the claim of the next epoch.
    ReadingNextClaim(SweepEpoch),
    /// Looks for the newest restore point and all manifests, because the claim is missing.
    CheckingContents,
    /// Writes the next epoch's claim unless it exists, and reads it back.
    ClaimingNextEpoch(Claim),
    /// Runs the rest of a fork.
    FinishingFork,
    /// Writes a sweep point of the published metadata.
    WritingPoint,
    /// Runs a sweep with this base.
    Sweeping(KeptPoint),
    /// Replaces the committed state.
    Committing {
        /// What the commit is for.
        change: Change,
        /// The new state.
        next: PrefixState,
    },
    /// The tick has done all that was due.
    Ended,
    /// The tick has stopped the uploads to a prefix that another cluster uses. The next one takes a
    /// new prefix.
    ForkRequested,
    /// The tick has ended, because the store lacks both this epoch's claim and other objects.
    WrongStore(SweepEpoch),
}

/// The purpose of a commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// The prefix is claimed, so the leaders may upload.
    FirstClaim,
    /// The running time advances. Points may expire, and the next epoch may get its token.
    RunningTime,
    /// The next epoch begins.
    NextEpoch,
    /// A new sweep point is kept.
    NewPoint,
    /// The sweep of the base has finished.
    BaseSwept,
    /// Another cluster uses the prefix.
    ForkRequest,
}

/// The result of the shell's action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TickEvent {
    /// An action without a result has succeeded.
    Done,
    /// The action has succeeded, and the metadata now has this state.
    StateChanged(PrefixState),
    /// The claim has this token.
    ClaimRead(Uuid),
    /// The store has no such claim.
    ClaimMissing,
    /// The store has all that the metadata names.
    ContentsFound,
    /// The store lacks some of that, like the directory below a missing mount.
    ContentsMissing,
    /// This point is durable.
    PointWritten(KeptPoint),
}

/// One tick.
#[derive(Debug)]
pub struct Tick {
    state: TickState,
    facts: TickFacts,
    committed: PrefixState,
    /// The token in the claim of the current epoch, unless that claim is lost.
    found_token: Option<Uuid>,
    /// Whether this tick has seen that no other cluster has claimed the prefix.
    owns_prefix: bool,
    /// When this tick measured the running time.
    measured_at: Duration,
}

impl Tick {
    /// Begins a tick with the state in the metadata, if there is one.
    #[must_use]
    pub fn new(facts: TickFacts, committed: Option<PrefixState>) -> Tick {
        let mut tick = Tick {
            state: TickState::TakingPrefix,
            facts,
            committed: PrefixState::default(),
            found_token: None,
            owns_prefix: false,
            measured_at: Duration::ZERO,
        };
        if let Some(committed) = committed
            && !committed.is_fork_requested
        {
            tick.committed = committed;
            tick.state = tick.claim_prefix_if_due();
        }
        tick
    }

    /// Returns what the shell has to do next.
    #[must_use]
    pub fn state(&self) -> &TickState {
        &self.state
    }

    /// Returns what the next tick must know of this one, however this one ends.
    #[must_use]
    pub fn last_tick(&self) -> Option<LastTick> {
        self.facts.last_tick
    }

    /// Takes the result of the present state's action. `now` is the node's monotonic clock.
    pub fn on_event(&mut self, event: TickEvent, now: Duration) {
        use {TickEvent::*, TickState::*};
        self.state = match (&self.state, event) {
            (TakingPrefix, StateChanged(state)) => {
                self.committed = state;
                self.claim_prefix_if_due()
            }
            (HoldingSources, Done) => {
                ClaimingPrefix(Claim { epoch: self.committed.epoch, token: self.committed.token })
            }
            (&ClaimingPrefix(claim) | &ClaimingNextEpoch(claim), ClaimRead(token))
                if token != claim.token =>
            {
                self.request_fork()
            }
            (ClaimingPrefix(_), ClaimRead(_)) => self.commit(Change::FirstClaim, |next| {
                next.is_claimed = true;
                next.is_in_data_dir = self.facts.is_in_data_dir;
            }),
            (ReadingClaim(_), ClaimRead(token)) => {
                self.found_token = Some(token);
                ReadingNextClaim(self.next_epoch())
            }
            (ReadingClaim(_), ClaimMissing) => ReadingNextClaim(self.next_epoch()),
            (ReadingNextClaim(_), ClaimRead(token)) => self.check_ownership(Some(token), now),
            (ReadingNextClaim(_), ClaimMissing) => self.check_ownership(None, now),
            (CheckingContents, ContentsFound) => self.advance_running_time(now),
            (CheckingContents, ContentsMissing) => WrongStore(self.committed.epoch),
            (&ClaimingNextEpoch(claim), ClaimRead(_)) => self.begin_epoch(claim),
            (FinishingFork, StateChanged(state)) => {
                self.committed = state;
                self.write_point_if_due()
            }
            (WritingPoint, PointWritten(point)) => {
                self.commit(Change::NewPoint, |next| next.points.push(point))
            }
            (Sweeping(_), Done) => {
                self.commit(Change::BaseSwept, |next| next.points[0].is_swept = true)
            }
            (Committing { change, next }, Done) => {
                let change = *change;
                self.committed = next.clone();
                self.on_committed(change)
            }
            (state, event) => panic!("a tick in {state:?} got {event:?}"),
        };
        self.check_invariants();
    }

    fn check_invariants(&self) {
        let committed = &self.committed;
        if let TickState::Sweeping(base) = self.state {
            assert!(self.owns_prefix, "the sweep would run in a foreign prefix: {committed:?}");
            assert!(committed.sources.is_empty(), "the sweep would precede a fork: {committed:?}");
            let age_ms = committed.running_ms.saturating_sub(base.running_ms);
            assert!(
                age_ms >= self.facts.schedule.retention_ms,
                "the sweep's base is younger than backup.retention.ms: {committed:?}"
            );
        }
    }

    fn claim_prefix_if_due(&self) -> TickState {
        if self.committed.is_claimed {
            TickState::ReadingClaim(self.committed.epoch)
        } else {
            TickState::HoldingSources
        }
    }

    /// `next_token` is the token in the claim of the next epoch, if there is one.
    fn check_ownership(&mut self, next_token: Option<Uuid>, now: Duration) -> TickState {
        let is_foreign = self.found_token.is_some_and(|token| token != self.committed.token);
        let is_next_foreign = next_token.is_some() && next_token != self.committed.next_token;
        if is_foreign || is_next_foreign {
            return self.request_fork();
        }
        self.owns_prefix = true;
        match self.found_token {
            Some(_) => self.advance_running_time(now),
            None => TickState::CheckingContents,
        }
    }

    fn request_fork(&self) -> TickState {
        self.commit(Change::ForkRequest, |next| next.is_fork_requested = true)
    }

    fn advance_running_time(&mut self, now: Duration) -> TickState {
        let TickFacts { schedule, new_token, last_tick, is_in_data_dir } = self.facts;
        let mut next = PrefixState { is_in_data_dir, ..self.committed.clone() };
        // The time counts only if no other controller has added any since this node's last tick.
        if let Some(last) = last_tick
            && last.running_ms == next.running_ms
        {
            let elapsed_ms = now.saturating_sub(last.at).as_millis();
            let elapsed_ms = u64::try_from(elapsed_ms).unwrap_or(u64::MAX);
            next.running_ms = schedule.advance(next.running_ms, elapsed_ms);
        }
        // A new epoch also repairs a lost claim.
        let epoch_age_ms = next.running_ms.saturating_sub(next.epoch_start_ms);
        if self.found_token.is_none() || epoch_age_ms >= schedule.epoch_ms() {
            next.next_token.get_or_insert(new_token);
        }
        if let Some(base) = schedule.base(&next.points, next.running_ms) {
            next.points.drain(..base);
        }
        self.measured_at = now;
        TickState::Committing { change: Change::RunningTime, next }
    }

    fn begin_epoch(&self, claim: Claim) -> TickState {
        self.commit(Change::NextEpoch, |next| {
            next.epoch = claim.epoch;
            next.token = claim.token;
            next.next_token = None;
            next.epoch_start_ms = next.running_ms;
        })
    }

    fn on_committed(&mut self, change: Change) -> TickState {
        match change {
            Change::FirstClaim => TickState::ReadingClaim(self.committed.epoch),
            Change::RunningTime => {
                let running_ms = self.committed.running_ms;
                self.facts.last_tick = Some(LastTick { running_ms, at: self.measured_at });
                match self.committed.next_token {
                    Some(token) => {
                        TickState::ClaimingNextEpoch(Claim { epoch: self.next_epoch(), token })
                    }
                    None => self.finish_fork_if_due(),
                }
            }
            Change::NextEpoch => self.finish_fork_if_due(),
            Change::NewPoint => self.sweep_if_due(),
            Change::BaseSwept => TickState::Ended,
            Change::ForkRequest => TickState::ForkRequested,
        }
    }

    fn finish_fork_if_due(&self) -> TickState {
        if self.committed.sources.is_empty() && self.committed.finished_holds.is_empty() {
            self.write_point_if_due()
        } else {
            TickState::FinishingFork
        }
    }

    fn write_point_if_due(&self) -> TickState {
        if self.facts.schedule.is_point_due(&self.committed.points, self.committed.running_ms) {
            TickState::WritingPoint
        } else {
            self.sweep_if_due()
        }
    }

    /// The points before the base were dropped with the running time, so the base is the first one.
    fn sweep_if_due(&self) -> TickState {
        let PrefixState { points, running_ms, .. } = &self.committed;
        if self.facts.schedule.base(points, *running_ms).is_some() && !points[0].is_swept {
            TickState::Sweeping(points[0])
        } else {
            TickState::Ended
        }
    }

    fn commit(&self, change: Change, apply: impl FnOnce(&mut PrefixState)) -> TickState {
        let mut next = self.committed.clone();
        apply(&mut next);
        TickState::Committing { change, next }
    }

    fn next_epoch(&self) -> SweepEpoch {
        SweepEpoch(self.committed.epoch.0 + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "the sweep would run in a foreign prefix")]
    fn no_sweep_precedes_the_check_of_the_claims() {
        let schedule = Schedule { retention_ms: 0 };
        let facts =
            TickFacts { schedule, is_in_data_dir: false, new_token: Uuid::ZERO, last_tick: None };
        let state = TickState::Sweeping(KeptPoint::default());
        Tick { state, ..Tick::new(facts, None) }.check_invariants();
    }
}
