//! The active controller's cycles for one mirror, as a state machine.
//!
//! Each *cycle* reads a [`Snapshot`] of the source. A *round* applies a snapshot's group offsets
//! and log starts, once all partitions are stable up to its end offsets. Each state has one
//! [`Action`] in flight:
//!
//! | state | the shell | durable afterwards |
//! |---|---|---|
//! | `Idle` | waits for the next cycle | |
//! | `ListingFirstOffsets` | lists the offsets here, if they are unknown | |
//! | `ReadingSource` | copies ACLs, topics and settings, and reads a snapshot | those copies |
//! | `AwaitingCopy` | requests the leaders' progress, for up to a second | |
//! | `InitializingOffsets` | gives new groups the log start, if the round waits | those offsets |
//! | `DeletingOffsets` | deletes the offsets that the source no longer has | the deletions |
//! | `StoringOffsets` | stores the snapshot's offsets | the offsets |
//! | `AdvancingStarts` | sends the snapshot's log starts to the leaders | the log starts |
//! | `RecordingRound` | commits the round | the number of rounds, and the time |
//! | `TakingPromotions` | takes the topics whose planned promotion waits | |
//! | `FencingRounds` | ends the earlier rounds, if those topics are ready | the number of rounds |
//! | `DeletingFinalOffsets` | deletes offsets in those topics, as a round does | the deletions |
//! | `StoringFinalOffsets` | stores the snapshot's offsets in those topics | the offsets |
//! | `ListingOffsets` | lists the offsets here, to compare the groups | |
//! | `FollowingStarts` | raises the log starts, if no round is possible | the log starts |
//!
//! The machine stores nothing, so a new controller begins in `Idle` with a new snapshot, whatever
//! state its predecessor has died in. That is safe, because each stored offset is already covered
//! by the copy. Groups may keep offsets of two snapshots until the next round, and a planned
//! promotion waits for a new standstill. Requests of the old controller that are still in flight
//! name their number of rounds, so the coordinators reject them after the next round.
//!
//! If an action fails, the cycle skips the rest of the round, and the next cycle repeats it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use tidelog_metadata::MetadataImage;
use tidelog_types::{
    Offset, TopicId, TopicIdPartition,
    mirror::{LocalOffsets, MirroredOffsets},
};

use crate::{
    group_comparison::{Comparison, compare, deleted_offsets},
    group_offsets::{
        StartsByLeader, initial_requests, requests, starts_by_leader, starts_up_to_slowest_group,
    },
    lookup::is_being_copied,
    obstacle::{Lag, Obstacle},
    snapshot::{GroupTopic, Progress, Snapshot},
    source::KnownGroups,
    standstill::{Readiness, Standstill},
};

/// How long a cycle waits for the copy. After that, a later cycle completes the round.
const ROUND_WAIT: Duration = Duration::from_secs(1);
/// The first delay between two requests for progress. It doubles up to [`ROUND_WAIT`].
const PROGRESS_BACKOFF: Duration = Duration::from_millis(50);

/// One mirror's cycles, for as long as this node is the active controller.
#[derive(Debug)]
pub struct Cycles {
    mirror: String,
    state: CycleState,
    /// The oldest snapshot that is not applied. Newer ones could stay out of reach for ever.
    waiting: Option<Round>,
    standstill: Standstill,
    /// The groups' offsets here. `None` if a coordinator has not listed them.
    local: Option<Vec<LocalOffsets>>,
    current: CurrentCycle,
}

/// The step of a cycle. The module's comment describes each.
#[derive(Debug, Clone, PartialEq, Eq)]
enum CycleState {
    Idle,
    ListingFirstOffsets,
    ReadingSource,
    AwaitingCopy,
    InitializingOffsets { waits_for: Obstacle },
    DeletingOffsets,
    StoringOffsets,
    AdvancingStarts,
    RecordingRound,
    TakingPromotions,
    FencingRounds { topics: BTreeSet<TopicId> },
    DeletingFinalOffsets { topics: BTreeSet<TopicId>, rounds: u64 },
    StoringFinalOffsets { topics: BTreeSet<TopicId> },
    ListingOffsets,
    FollowingStarts,
}

/// A snapshot without missing output, which may be applied once the copy has reached it.
#[derive(Debug)]
struct Round {
    snapshot: Arc<Snapshot>,
    /// The number of completed rounds that it must directly follow.
    follows: u64,
}

/// What the machine forgets at the end of each cycle.
#[derive(Debug, Default)]
struct CurrentCycle {
    /// Whether the whole mirror was promoted when the cycle began.
    is_promoted: bool,
    /// The number of completed rounds when the cycle began, plus those of this cycle.
    rounds: u64,
    /// `None` if the source could not be read.
    snapshot: Option<Arc<Snapshot>>,
    /// This cycle's snapshot, until the round of an earlier one has ended.
    queued: Option<Arc<Snapshot>>,
    /// Whether this cycle's snapshot has become a completed round.
    is_applied: bool,
    /// Whether a problem concerns all topics, so that the groups' offsets can't be trusted.
    is_failing: bool,
    has_initialized_offsets: bool,
    progress: Progress,
    /// Set by the first report of progress.
    wait_until: Option<Duration>,
    backoff: Duration,
    outcome: CycleOutcome,
}

/// The result of the last [`Action`], or the start of a cycle.
#[derive(Debug, Clone)]
pub enum Event {
    /// A cycle is due.
    Started,
    /// The coordinators have listed these offsets.
    OffsetsListed(Vec<LocalOffsets>),
    /// The source has responded.
    SourceRead {
        /// Its state.
        snapshot: Arc<Snapshot>,
        /// Whether the cycle has found a problem that concerns all topics.
        is_failing: bool,
    },
    /// The source could not be read.
    SourceFailed,
    /// The leaders have reported their progress.
    ProgressReported(Progress),
    /// Planned promotions wait for the group offsets in these topics.
    PromotionsTaken(BTreeSet<TopicId>),
    /// An action without another result has succeeded.
    Done,
    /// A request to the coordinators or a commit of metadata has failed.
    Failed(CycleError),
}

/// What the shell does next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// List the groups' offsets at all coordinators in this cluster.
    ListOffsets,
    /// Copy ACLs, topics and settings, and read a snapshot.
    ReadSource,
    /// Request the leaders' progress.
    RequestProgress {
        /// The time to wait first.
        delay: Duration,
    },
    /// Send these deletions to the groups' coordinators.
    DeleteOffsets(Vec<MirroredOffsets>),
    /// Send these offsets to the groups' coordinators.
    StoreOffsets(Vec<MirroredOffsets>),
    /// Send these log starts to the leaders. A failure is ignored.
    AdvanceStarts(StartsByLeader),
    /// Count a round in the metadata.
    RecordRound {
        /// The time of its snapshot.
        began_ms: i64,
    },
    /// Count a round without a time, so that the coordinators reject the earlier rounds' requests.
    FenceRounds,
    /// Take the topics whose planned promotion waits for their group offsets.
    TakePromotions,
    /// Publish the result. The cycle has ended.
    Finish(Box<CycleOutcome>),
}

/// A failure in this cluster. The controller reports it, and the next cycle tries again.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CycleError {
    /// The controller can't create the offsets topic.
    #[error("{0}")]
    OffsetsTopic(String),
    /// A coordinator has rejected a request, or has not responded.
    #[error("cannot commit the copied group offsets in this cluster: {0}")]
    Coordinator(String),
    /// A coordinator has not responded with a listing.
    #[error(
        "cannot list the group offsets in this cluster: a coordinator's response was unexpected"
    )]
    UnexpectedResponse,
    /// The controller can't commit the round.
    #[error("cannot record the mirror's progress in the cluster's metadata: {0}")]
    Metadata(String),
}

/// The result of a cycle.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CycleOutcome {
    /// What has failed in this cluster.
    pub failures: Vec<CycleError>,
    /// What the next round waits for.
    pub waits_for: Option<Obstacle>,
    /// The source's end offsets.
    pub source_ends: BTreeMap<TopicIdPartition, Offset>,
    /// The last stable offsets in this cluster.
    pub stable_ends: BTreeMap<TopicIdPartition, Offset>,
    /// Whether each topic of the snapshot can be promoted.
    pub readiness: BTreeMap<Arc<str>, Readiness>,
    /// The topics whose group offsets this cycle has stored for their promotion.
    pub finalized: BTreeSet<TopicId>,
    /// The comparison of the groups, if both sides' offsets are known.
    pub groups: Option<ComparedGroups>,
    /// The topics that a group's members read at the source.
    pub running: BTreeSet<GroupTopic>,
}

/// The groups' offsets here, compared with a snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ComparedGroups {
    /// The result for each group and topic.
    pub offsets: Comparison,
    /// The time of the snapshot.
    pub began_ms: i64,
}

impl Cycles {
    /// Returns the machine of a node that has just become the active controller.
    #[must_use]
    pub fn new(mirror: &str) -> Cycles {
        Cycles {
            mirror: mirror.to_owned(),
            state: CycleState::Idle,
            waiting: None,
            standstill: Standstill::default(),
            local: None,
            current: CurrentCycle::default(),
        }
    }

    /// Takes the result of the last action, and returns the next one.
    ///
    /// # Panics
    /// If the event is no result of the last action.
    pub fn on_event(&mut self, event: Event, image: &MetadataImage, now: Duration) -> Action {
        let action = self.step(event, image, now);
        self.check_invariants();
        action
    }

    /// Returns the groups' offsets in this cluster, as last listed.
    #[must_use]
    pub fn local_offsets(&self) -> Option<&[LocalOffsets]> {
        self.local.as_deref()
    }

    /// Returns the groups that have copied offsets. The source must confirm their deletion.
    #[must_use]
    pub fn known_groups(&self, image: &MetadataImage) -> KnownGroups {
        let copied = BTreeSet::from_iter(image.mirrors().copied_by(&self.mirror).map(|(id, _)| id));
        let mut known = KnownGroups::new();
        for group in self.local_offsets().unwrap_or_default() {
            let has_copy = group.offsets.iter().any(|offset| copied.contains(&offset.id.topic_id));
            if has_copy && !group.has_moved {
                known.insert(group.group_id.clone(), group.is_share_group);
            }
        }
        known
    }

    /// Checks that the copy covers whatever the machine is applying.
    ///
    /// # Panics
    /// If it doesn't.
    pub fn check_invariants(&self) {
        if let Some(round) = &self.waiting {
            let missing = &round.snapshot.missing_output;
            assert!(missing.is_none(), "a round may skip input without output: {missing:?}");
        }
        match &self.state {
            CycleState::DeletingOffsets
            | CycleState::StoringOffsets
            | CycleState::AdvancingStarts
            | CycleState::RecordingRound => self.assert_copied(&self.round().snapshot, |_| true),
            CycleState::FencingRounds { topics }
            | CycleState::DeletingFinalOffsets { topics, .. }
            | CycleState::StoringFinalOffsets { topics } => {
                self.assert_copied(self.snapshot(), |id| topics.contains(&id));
            }
            CycleState::Idle
            | CycleState::ListingFirstOffsets
            | CycleState::ReadingSource
            | CycleState::AwaitingCopy
            | CycleState::InitializingOffsets { .. }
            | CycleState::TakingPromotions
            | CycleState::ListingOffsets
            | CycleState::FollowingStarts => {}
        }
    }

    /// The table of transitions. Each arm enters the next state, and returns its action.
    fn step(&mut self, event: Event, image: &MetadataImage, now: Duration) -> Action {
        use CycleState::*;
        match (std::mem::replace(&mut self.state, Idle), event) {
            (Idle, Event::Started) => self.start(image),
            (ListingFirstOffsets, Event::OffsetsListed(local)) => {
                self.local = Some(local);
                self.enter(ReadingSource, Action::ReadSource)
            }
            // The second listing reports a failure.
            (ListingFirstOffsets, Event::Failed(_)) => {
                self.enter(ReadingSource, Action::ReadSource)
            }

            // A promoted mirror only watches the source for late writes.
            (ReadingSource, Event::SourceRead { .. } | Event::SourceFailed)
                if self.current.is_promoted =>
            {
                self.finish()
            }
            (ReadingSource, Event::SourceRead { snapshot, is_failing }) => {
                self.on_snapshot(snapshot, is_failing)
            }
            // An earlier snapshot may still become a round.
            (ReadingSource, Event::SourceFailed) => self.request_progress(Duration::ZERO),
            (AwaitingCopy, Event::ProgressReported(progress)) => {
                self.current.progress = progress;
                self.current.wait_until.get_or_insert(now + ROUND_WAIT);
                self.try_round(image, now)
            }
            (InitializingOffsets { waits_for }, Event::Done) => self.wait(waits_for, image, now),

            // Offsets come before log starts, so that no group's offset is ever below its log.
            (DeletingOffsets, Event::Done) => self.store_round_offsets(image),
            (StoringOffsets, Event::Done) => {
                let starts = self.round().snapshot.starts();
                let starts = starts_by_leader(image, starts, &self.current.progress);
                self.enter(AdvancingStarts, Action::AdvanceStarts(starts))
            }
            (AdvancingStarts, Event::Done) => {
                let began_ms = self.round().snapshot.began_ms;
                self.enter(RecordingRound, Action::RecordRound { began_ms })
            }
            (RecordingRound, Event::Done) => self.on_round_recorded(image, now),
            (
                InitializingOffsets { .. } | DeletingOffsets | StoringOffsets | RecordingRound,
                Event::Failed(error),
            ) => {
                self.current.is_failing = true;
                self.current.outcome.failures.push(error);
                self.end_rounds(image, now)
            }

            (TakingPromotions, Event::PromotionsTaken(topics)) => self.on_promotions(topics, image),
            (FencingRounds { topics }, Event::Done) => self.delete_final_offsets(topics, image),
            (DeletingFinalOffsets { topics, rounds }, Event::Done) => {
                self.store_final_offsets(topics, rounds, image)
            }
            (StoringFinalOffsets { topics }, Event::Done) => {
                self.current.outcome.finalized = topics;
                self.list_offsets(ListingOffsets)
            }

            (ListingOffsets, Event::OffsetsListed(local)) => self.compare_groups(local, image),
            (FollowingStarts, Event::Done) => self.finish(),
            (
                FencingRounds { .. }
                | DeletingFinalOffsets { .. }
                | StoringFinalOffsets { .. }
                | ListingOffsets,
                Event::Failed(error),
            ) => {
                self.current.outcome.failures.push(error);
                self.finish()
            }
            (state, event) => panic!("a mirror's cycle got {event:?} in the state {state:?}"),
        }
    }

    fn start(&mut self, image: &MetadataImage) -> Action {
        let Some(mirror) = image.mirrors().get(&self.mirror) else { return self.finish() };
        self.current.is_promoted = mirror.is_promoted;
        self.current.rounds = mirror.rounds;
        self.current.backoff = PROGRESS_BACKOFF;
        // Otherwise the previous cycle has listed them, at its end.
        if self.local.is_none() || mirror.is_promoted {
            return self.list_offsets(CycleState::ListingFirstOffsets);
        }
        self.enter(CycleState::ReadingSource, Action::ReadSource)
    }

    fn on_snapshot(&mut self, snapshot: Arc<Snapshot>, is_failing: bool) -> Action {
        self.current.is_failing = is_failing;
        if snapshot.missing_output.is_none() {
            self.current.queued = Some(Arc::clone(&snapshot));
        }
        self.current.snapshot = Some(snapshot);
        self.request_progress(Duration::ZERO)
    }

    /// Begins to apply the oldest valid snapshot, if the copy has reached it.
    fn try_round(&mut self, image: &MetadataImage, now: Duration) -> Action {
        self.choose_round(image);
        let waits_for = match &self.waiting {
            None => Obstacle::NoSnapshot,
            Some(round) => {
                let unreached = round.snapshot.unreached(image, &self.current.progress).next();
                match unreached {
                    Some((_, obstacle)) => obstacle,
                    None => return self.delete_round_offsets(image),
                }
            }
        };
        if !self.current.has_initialized_offsets
            && let Some(snapshot) = &self.current.snapshot
            && let Some(mirror) = image.mirrors().get(&self.mirror)
        {
            let requests = initial_requests(image, snapshot, &self.current.progress, mirror.rounds);
            self.current.has_initialized_offsets = true;
            let state = CycleState::InitializingOffsets { waits_for };
            return self.enter(state, Action::StoreOffsets(requests));
        }
        self.wait(waits_for, image, now)
    }

    /// Keeps the waiting round while it is valid. Otherwise this cycle's snapshot replaces it.
    fn choose_round(&mut self, image: &MetadataImage) {
        if self.waiting.as_ref().is_some_and(|round| self.is_valid(round, image)) {
            return;
        }
        self.waiting = None;
        if let Some(snapshot) = self.current.queued.take() {
            let round = Round { snapshot, follows: self.current.rounds };
            if self.is_valid(&round, image) {
                self.waiting = Some(round);
            }
        }
    }

    /// Returns whether no later round has completed, and the copy can still reach all of this one.
    fn is_valid(&self, round: &Round, image: &MetadataImage) -> bool {
        let Some(mirror) = image.mirrors().get(&self.mirror) else { return false };
        if mirror.rounds != round.follows {
            return false;
        }
        for (id, log) in &round.snapshot.partitions {
            // A forced promotion may have ended the copy of output that the offsets rely on.
            if !is_being_copied(image, id.topic_id) || image.mirrors().partition(*id).stop.is_some()
            {
                return false;
            }
            let Some(newest) = &self.current.snapshot else { continue };
            let has_shrunk = newest.partitions.get(id).is_some_and(|newest| newest.end < log.end);
            if has_shrunk || newest.missing_topics.contains(&id.topic_id) {
                return false;
            }
        }
        true
    }

    /// Requests the progress again, or leaves the round to a later cycle.
    fn wait(&mut self, waits_for: Obstacle, image: &MetadataImage, now: Duration) -> Action {
        let has_time = self.current.wait_until.is_some_and(|deadline| now < deadline);
        if self.waiting.is_some() && has_time {
            let delay = self.current.backoff;
            self.current.backoff = (2 * delay).min(ROUND_WAIT);
            return self.request_progress(delay);
        }
        self.current.outcome.waits_for = Some(waits_for);
        self.end_rounds(image, now)
    }

    /// Deletions come first, because the source may have given the id to a group of another type.
    fn delete_round_offsets(&mut self, image: &MetadataImage) -> Action {
        let round = self.round();
        let deleted = deleted_offsets(&round.snapshot, self.local_offsets().unwrap_or_default());
        let requests = requests(image, &deleted, round.follows, |_| true);
        self.enter(CycleState::DeletingOffsets, Action::DeleteOffsets(requests))
    }

    fn store_round_offsets(&mut self, image: &MetadataImage) -> Action {
        let round = self.round();
        let requests = requests(image, &round.snapshot.groups, round.follows, |_| true);
        self.assert_not_ahead(&requests);
        self.enter(CycleState::StoringOffsets, Action::StoreOffsets(requests))
    }

    fn on_round_recorded(&mut self, image: &MetadataImage, now: Duration) -> Action {
        let applied = self.waiting.take().expect("a round must be waiting").snapshot;
        self.current.rounds += 1;
        if self.current.snapshot.as_ref().is_some_and(|newest| Arc::ptr_eq(newest, &applied)) {
            self.current.is_applied = true;
            return self.end_rounds(image, now);
        }
        // That was an earlier cycle's snapshot, and the copy may have reached this one's too.
        self.try_round(image, now)
    }

    /// Decides which topics are ready for a promotion. That needs this cycle's snapshot.
    fn end_rounds(&mut self, image: &MetadataImage, now: Duration) -> Action {
        let CurrentCycle { snapshot, progress, outcome, .. } = &mut self.current;
        let Some(snapshot) = snapshot else { return self.finish() };
        if let Some(obstacle) = &snapshot.missing_output {
            outcome.waits_for = Some(obstacle.clone());
        }
        outcome.source_ends = snapshot.ends.clone();
        outcome.stable_ends =
            progress.iter().map(|(id, copy)| (*id, copy.last_stable_offset)).collect();
        outcome.running = snapshot.running.clone();
        outcome.readiness = self.standstill.on_snapshot(snapshot, progress, image, now);
        self.enter(CycleState::TakingPromotions, Action::TakePromotions)
    }

    /// The source keeps the output in the other topics, so a promotion needn't wait for a round.
    fn on_promotions(&mut self, topics: BTreeSet<TopicId>, image: &MetadataImage) -> Action {
        let is_ready = |id: &TopicId| {
            let Some(topic) = image.topics().get_by_id(*id) else { return false };
            self.current.outcome.readiness.get(topic.name()) == Some(&Readiness::Ready)
        };
        if topics.is_empty() || self.current.is_failing || !topics.iter().all(is_ready) {
            return self.list_offsets(CycleState::ListingOffsets);
        }
        self.enter(CycleState::FencingRounds { topics }, Action::FenceRounds)
    }

    fn delete_final_offsets(&mut self, topics: BTreeSet<TopicId>, image: &MetadataImage) -> Action {
        let rounds = image.mirrors().get(&self.mirror).map_or(0, |mirror| mirror.rounds);
        let deleted = deleted_offsets(self.snapshot(), self.local_offsets().unwrap_or_default());
        let requests = requests(image, &deleted, rounds, |id| topics.contains(&id));
        let state = CycleState::DeletingFinalOffsets { topics, rounds };
        self.enter(state, Action::DeleteOffsets(requests))
    }

    fn store_final_offsets(
        &mut self,
        topics: BTreeSet<TopicId>,
        rounds: u64,
        image: &MetadataImage,
    ) -> Action {
        let requests = requests(image, &self.snapshot().groups, rounds, |id| topics.contains(&id));
        self.assert_not_ahead(&requests);
        self.enter(CycleState::StoringFinalOffsets { topics }, Action::StoreOffsets(requests))
    }

    fn compare_groups(&mut self, local: Vec<LocalOffsets>, image: &MetadataImage) -> Action {
        let snapshot = Arc::clone(self.snapshot());
        let local = self.local.insert(local);
        let CurrentCycle { is_failing, is_applied, progress, outcome, .. } = &mut self.current;
        if *is_failing {
            return self.finish();
        }
        let is_stored = |id| *is_applied || outcome.finalized.contains(&id);
        let offsets = compare(&snapshot, local, is_stored);
        outcome.groups = Some(ComparedGroups { offsets, began_ms: snapshot.began_ms });
        if snapshot.missing_output.is_none() {
            return self.finish();
        }
        // While no round can complete, the logs still follow the source up to their slowest group.
        let starts = starts_up_to_slowest_group(&snapshot, local);
        let starts = starts_by_leader(image, starts, progress);
        self.enter(CycleState::FollowingStarts, Action::AdvanceStarts(starts))
    }

    fn request_progress(&mut self, delay: Duration) -> Action {
        self.enter(CycleState::AwaitingCopy, Action::RequestProgress { delay })
    }

    fn list_offsets(&mut self, state: CycleState) -> Action {
        self.local = None;
        self.enter(state, Action::ListOffsets)
    }

    fn finish(&mut self) -> Action {
        let outcome = std::mem::take(&mut self.current).outcome;
        self.enter(CycleState::Idle, Action::Finish(Box::new(outcome)))
    }

    fn enter(&mut self, state: CycleState, action: Action) -> Action {
        self.state = state;
        action
    }

    fn round(&self) -> &Round {
        self.waiting.as_ref().expect("a round must be waiting")
    }

    fn snapshot(&self) -> &Arc<Snapshot> {
        self.current.snapshot.as_ref().expect("the cycle must have a snapshot")
    }

    fn assert_copied(&self, snapshot: &Snapshot, selects: impl Fn(TopicId) -> bool) {
        for (id, log) in snapshot.partitions.iter().filter(|(id, _)| selects(id.topic_id)) {
            let lag = Lag::of(self.current.progress.get(id), log);
            assert!(lag.is_none(), "a snapshot is applied before {id} has reached it: {lag:?}");
        }
    }

    fn assert_not_ahead(&self, requests: &[MirroredOffsets]) {
        for MirroredOffsets { group, .. } in requests {
            for stored in &group.offsets {
                let copy = self.current.progress.get(&stored.id);
                assert!(
                    copy.is_some_and(|copy| stored.offset <= copy.last_stable_offset),
                    "the group {} would get {stored:?}, which is ahead of {copy:?}",
                    group.group_id
                );
            }
        }
    }
}

#[cfg(test)]
mod tests;
