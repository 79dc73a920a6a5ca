//! The active controller's part of a restore.
//!
//! The metadata stores the restore's [`Phase`]. A *step* does the work of the current phase, and
//! can be repeated. After a failure, and on a new controller, the step begins again at its first
//! state. Leaders load their partitions on their own, with [`super::load`].
//!
//! | phase | states, in order | durable once the phase has ended |
//! |---|---|---|
//! | `Hold` | `WritingHold`, `ConfirmingPoint` | the hold, which stops the source's sweep |
//! | `Metadata` | `ReplayingTransactions`, `RestoringMetadata` | users, ACLs, quotas, topics |
//! | `Offsets` | `ReplayingTransactions`, `ReplayingGroups`, `StoringOffsets` | groups' offsets |
//! | `Records` | `DescribingLoads`, `FinishingTopics`, `CopyingRemoteLogs`, `Waiting` | records |
//!
//! * The first three phases end with `Advancing`, which commits the next phase.
//! * After `Hold`, a controller that lacks the point first reads it from the hold (`ReadingPoint`).
//!   If the hold is gone, it writes it again (`RenewingHold`, `ReconfirmingPoint`).
//! * The step of `Records` repeats until no topic is loading. Then the controller deletes the hold
//!   (`ReleasingHold`), and commits the end (`Ending`). If it dies in between, the next one finds
//!   no loading topic, and does both without the point.
//! * A new controller doesn't know which remote logs are copied. It lists their folders again, and
//!   copies the objects that are lacking.
//!
//! # Failures
//! Before `Records`, no restored topic has served a client. A permanent failure then ends the
//! restore: the controller deletes the hold (`GivingUp`), and commits the error, which removes the
//! topics (`Failing`). If it dies in between, the next controller renews the hold, and repeats the
//! phase.
//!
//! In `Records`, clients may have written to the topics. So every failure is retried until an
//! operator cancels the restore or skips the damage. A cancellation is one change of the metadata,
//! in any phase: the controller abandons its step, and then deletes the hold.

use std::{
    collections::{BTreeSet, VecDeque},
    mem,
    sync::Arc,
};

use tidelog_types::{
    TopicId, TopicIdPartition,
    backup::{RestoreSource, RestoredOffsets},
};

use super::{
    group_offsets::{self, GroupOffset},
    restored_topics::{self, LoadProgress, LoadingTopic, RemoteLogToCopy},
};
use crate::restore_point::RestorePoint;

/// What the active controller remembers of a restore. It can all be read again.
#[derive(Debug)]
pub struct RestoreProcedure {
    internal_topics: InternalTopics,
    /// The restore as the metadata had it when the step began.
    restore: RestoreFacts,
    state: RestoreState,
    held: Option<Arc<HeldPoint>>,
    /// The loading topics whose remote logs are copied.
    copied: BTreeSet<TopicId>,
}

/// The names of the topics that a restore replays instead of creating them.
#[derive(Debug, Clone, Copy)]
pub struct InternalTopics {
    /// Returns whether a topic is internal.
    pub contains: fn(&str) -> bool,
    /// The one with the groups' offsets.
    pub offsets: &'static str,
}

/// What the metadata says about the restore in progress.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RestoreFacts {
    /// What it brings back.
    pub source: RestoreSource,
    /// How far it is.
    pub phase: Phase,
    /// The topics that it has created, and not finished.
    pub loading: Vec<LoadingTopic>,
}

/// The phases of a restore in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Phase {
    /// The controller stops the sweeps of the source.
    #[default]
    Hold,
    /// The controller restores users, ACLs and quotas, and creates the topics.
    Metadata,
    /// The controller restores the groups' offsets. No client may fetch them yet.
    Offsets,
    /// The leaders load their partitions, and each then serves clients.
    Records,
}

/// The point of the restore in progress. Its hold is a copy of it, which no sweep deletes.
#[derive(Debug, PartialEq, Eq)]
pub struct HeldPoint {
    /// The restore.
    pub source: RestoreSource,
    /// The point.
    pub point: RestorePoint,
}

/// The action that is in flight.
#[derive(Debug, Clone, PartialEq, Eq)]
enum RestoreState {
    BetweenSteps,
    WritingHold,
    ConfirmingPoint,
    ReadingPoint,
    RenewingHold(RestorePoint),
    ReconfirmingPoint(RestorePoint),
    ReplayingTransactions,
    RestoringMetadata,
    /// `remaining` has the later partitions of the point's `__consumer_offsets`.
    ReplayingGroups {
        remaining: VecDeque<TopicIdPartition>,
    },
    StoringOffsets {
        remaining: VecDeque<TopicIdPartition>,
    },
    Advancing,
    DescribingLoads,
    FinishingTopics {
        to_copy: Vec<RemoteLogToCopy>,
    },
    CopyingRemoteLogs {
        topics: BTreeSet<TopicId>,
    },
    Waiting {
        has_failed_copy: bool,
    },
    ReleasingHold,
    Ending,
    GivingUp {
        cause: String,
    },
    Failing,
}

/// What the controller must do next. The result is [`Event::Done`] unless another one is named.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Copy the point to the source's holds.
    WriteHold,
    /// Check that the point still exists. A sweep deletes the expired points before it looks for
    /// holds, so all objects of the point then stay.
    ConfirmPoint,
    /// Read the point from the hold. The result is [`Event::PointRead`] or
    /// [`Event::UnheldPointRead`].
    ReadPoint,
    /// Replay the point's `__transaction_state`, to find the transactions that commit.
    ReplayTransactions,
    /// Fail permanently, because the point lacks the topic that the operator has requested.
    RejectMissingTopic,
    /// Commit the point's metadata. The controller skips what an earlier step has committed.
    RestoreMetadata(MetadataPlan),
    /// Replay this partition of the point's `__consumer_offsets`. The result is
    /// [`Event::GroupsReplayed`].
    ReplayGroups(TopicIdPartition),
    /// Send these offsets to their groups' coordinators.
    StoreOffsets(Vec<RestoredOffsets>),
    /// Commit the next phase.
    Advance(Phase),
    /// Ask the nodes how far they are. The result is [`Event::LoadsDescribed`].
    DescribeLoads,
    /// Commit that these topics no longer need the source. A cancellation then keeps them.
    FinishTopics(Vec<TopicId>),
    /// Copy these logs within the store. The result is [`Event::RemoteLogsCopied`].
    CopyRemoteLogs(Vec<RemoteLogToCopy>),
    /// Give the leaders time to load.
    Wait,
    /// Delete this cluster's holds on the source.
    ReleaseHold,
    /// Commit the successful end of the restore.
    End,
    /// Commit the end of the restore with this error, and remove its topics.
    Fail {
        /// The text of the permanent failure.
        cause: String,
    },
    /// Begin the next step.
    NextStep,
    /// Report the last failure, and begin the step again after a backoff.
    RetryStep,
}

/// The parts of [`Action::RestoreMetadata`], which come before the creation of the topics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MetadataPlan {
    /// Whether the cluster must skip the source's sweep epochs, because it will copy objects whose
    /// names have those.
    pub skips_sweep_epochs: bool,
    /// Whether users, ACLs, quotas, the groups' settings and the producer ids return.
    pub restores_cluster_records: bool,
}

/// The result of an [`Action`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The action has succeeded.
    Done,
    /// The point was read from its hold.
    PointRead(RestorePoint),
    /// No hold has the point, so it was read from the source's list of points.
    UnheldPointRead(RestorePoint),
    /// A partition of `__consumer_offsets` was replayed.
    GroupsReplayed {
        /// Its offsets, ordered by group.
        offsets: Vec<GroupOffset>,
        /// The topics that are loading now. A user may have deleted one during the replay.
        loading: Vec<LoadingTopic>,
    },
    /// The nodes have responded, or timed out.
    LoadsDescribed(LoadProgress),
    /// All copies have ended.
    RemoteLogsCopied {
        /// The topics of which some copy has failed.
        failed: BTreeSet<TopicId>,
    },
    /// The action has failed.
    Failed(Failure),
}

/// The kinds of failures of an action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// The store or a node is unavailable, or the metadata has changed.
    Temporary,
    /// An object is missing or damaged, or the cluster refuses the change.
    Permanent {
        /// The text for the operator.
        cause: String,
    },
}

impl RestoreProcedure {
    /// Creates the state of a controller that knows nothing about a restore.
    #[must_use]
    pub fn new(internal_topics: InternalTopics) -> RestoreProcedure {
        RestoreProcedure {
            internal_topics,
            restore: RestoreFacts::default(),
            state: RestoreState::BetweenSteps,
            held: None,
            copied: BTreeSet::new(),
        }
    }

    /// Begins the step of the restore's current phase. That abandons a step in flight.
    pub fn begin_step(&mut self, restore: RestoreFacts) -> Action {
        if restore.phase == Phase::Hold || restore.source != self.restore.source {
            self.held = None;
            self.copied.clear();
        }
        self.restore = restore;
        let action = if self.restore.phase == Phase::Hold {
            self.enter(RestoreState::WritingHold, Action::WriteHold)
        } else if self.has_finished_all_topics() {
            self.enter(RestoreState::ReleasingHold, Action::ReleaseHold)
        } else if self.held.is_none() {
            self.enter(RestoreState::ReadingPoint, Action::ReadPoint)
        } else {
            self.begin_work_on_point()
        };
        self.check_invariants();
        action
    }

    /// Takes the result of the last action, and returns the next one.
    pub fn on_event(&mut self, event: Event) -> Action {
        use RestoreState::*;
        let action = match (mem::replace(&mut self.state, BetweenSteps), event) {
            (BetweenSteps, event) => panic!("a restore got {event:?} between two steps"),
            (GivingUp { .. } | Failing, Event::Failed(_)) => Action::RetryStep,
            (_, Event::Failed(failure)) => self.on_failure(failure),

            (WritingHold, Event::Done) => self.enter(ConfirmingPoint, Action::ConfirmPoint),
            (ConfirmingPoint, Event::Done) => self.advance(Phase::Metadata),

            (ReadingPoint, Event::UnheldPointRead(point)) => {
                self.enter(RenewingHold(point), Action::WriteHold)
            }
            (RenewingHold(point), Event::Done) => {
                self.enter(ReconfirmingPoint(point), Action::ConfirmPoint)
            }
            (ReadingPoint, Event::PointRead(point)) | (ReconfirmingPoint(point), Event::Done) => {
                let source = self.restore.source.clone();
                self.held = Some(Arc::new(HeldPoint { source, point }));
                self.begin_work_on_point()
            }
            (ReplayingTransactions, Event::Done) if self.restore.phase == Phase::Metadata => {
                self.restore_metadata()
            }
            (RestoringMetadata, Event::Done) => self.advance(Phase::Offsets),

            (ReplayingTransactions, Event::Done) => self.replay_groups(self.offsets_partitions()),
            (ReplayingGroups { remaining }, Event::GroupsReplayed { offsets, loading }) => {
                let point = &self.held_point().point;
                let requests = group_offsets::plan_requests(offsets, point, &loading);
                group_offsets::assert_within_restored_logs(&requests, point, &loading);
                self.enter(StoringOffsets { remaining }, Action::StoreOffsets(requests))
            }
            (StoringOffsets { remaining }, Event::Done) => self.replay_groups(remaining),

            (DescribingLoads, Event::LoadsDescribed(progress)) => self.finish_topics(&progress),
            (FinishingTopics { to_copy }, Event::Done) => {
                let topics = to_copy.iter().map(|log| log.id.topic_id).collect();
                self.enter(CopyingRemoteLogs { topics }, Action::CopyRemoteLogs(to_copy))
            }
            (CopyingRemoteLogs { topics }, Event::RemoteLogsCopied { failed }) => {
                self.copied.extend(topics.difference(&failed));
                self.enter(Waiting { has_failed_copy: !failed.is_empty() }, Action::Wait)
            }
            (Waiting { has_failed_copy: true }, Event::Done) => Action::RetryStep,
            (Waiting { has_failed_copy: false }, Event::Done) => Action::NextStep,

            (ReleasingHold, Event::Done) => self.enter(Ending, Action::End),
            (GivingUp { cause }, Event::Done) => self.enter(Failing, Action::Fail { cause }),
            (Advancing | Ending | Failing, Event::Done) => Action::NextStep,
            (state, event) => panic!("a restore in {state:?} got {event:?}"),
        };
        self.check_invariants();
        action
    }

    /// Returns the point, which every action between [`Action::ReadPoint`] and the end of the step
    /// may use.
    #[must_use]
    pub fn held_point(&self) -> &Arc<HeldPoint> {
        self.held.as_ref().expect("a restore must read its point before it uses it")
    }

    /// Asserts that the action in flight is allowed in the restore's phase.
    pub fn check_invariants(&self) {
        use RestoreState::*;
        let phase = self.restore.phase;
        let is_allowed = match self.state {
            BetweenSteps => true,
            WritingHold | ConfirmingPoint => phase == Phase::Hold,
            ReadingPoint | RenewingHold(_) | ReconfirmingPoint(_) => phase != Phase::Hold,
            ReplayingTransactions => matches!(phase, Phase::Metadata | Phase::Offsets),
            RestoringMetadata => phase == Phase::Metadata,
            // Later, a restored offset would overwrite a client's commit.
            ReplayingGroups { .. } | StoringOffsets { .. } => phase == Phase::Offsets,
            DescribingLoads
            | FinishingTopics { .. }
            | CopyingRemoteLogs { .. }
            | Waiting { .. } => phase == Phase::Records,
            // Without the hold, the source may delete records that a topic still needs.
            ReleasingHold | Ending => self.has_finished_all_topics(),
            // A failure removes the topics, which may have live records in the last phase.
            Advancing | GivingUp { .. } | Failing => phase != Phase::Records,
        };
        assert!(is_allowed, "{:?} is not allowed in {:?}", self.state, self.restore);
        if let Some(held) = &self.held {
            assert_eq!(held.source, self.restore.source, "a restore has another one's point");
        }
    }

    fn begin_work_on_point(&mut self) -> Action {
        match self.restore.phase {
            Phase::Hold => unreachable!("a restore reads its point only after the hold"),
            Phase::Offsets if self.offsets_partitions().is_empty() => self.advance(Phase::Records),
            Phase::Metadata | Phase::Offsets => {
                self.enter(RestoreState::ReplayingTransactions, Action::ReplayTransactions)
            }
            Phase::Records => self.enter(RestoreState::DescribingLoads, Action::DescribeLoads),
        }
    }

    fn restore_metadata(&mut self) -> Action {
        let HeldPoint { source, point } = &**self.held_point();
        let topics = restored_topics::select(source, point, self.internal_topics.contains);
        let is_of_cluster = source.topic.is_none();
        let action = if topics.is_empty() && !is_of_cluster {
            Action::RejectMissingTopic
        } else {
            let mut partitions = topics.iter().flat_map(|topic| &topic.backup.partitions);
            Action::RestoreMetadata(MetadataPlan {
                skips_sweep_epochs: partitions.any(|partition| partition.copy.remote.is_some()),
                restores_cluster_records: is_of_cluster,
            })
        };
        self.enter(RestoreState::RestoringMetadata, action)
    }

    /// Returns the partitions of the point's `__consumer_offsets`.
    fn offsets_partitions(&self) -> VecDeque<TopicIdPartition> {
        let point = &self.held_point().point;
        let Some((topic_id, topic)) = point.topic_named(self.internal_topics.offsets) else {
            return VecDeque::new();
        };
        let ids = (0..).map(|partition| TopicIdPartition { topic_id, partition });
        ids.take(topic.partitions.len()).collect()
    }

    fn replay_groups(&mut self, mut remaining: VecDeque<TopicIdPartition>) -> Action {
        let Some(next) = remaining.pop_front() else { return self.advance(Phase::Records) };
        self.enter(RestoreState::ReplayingGroups { remaining }, Action::ReplayGroups(next))
    }

    /// A topic is finished once its replicas have its records, and its remote logs are copied.
    fn finish_topics(&mut self, progress: &LoadProgress) -> Action {
        let point = &self.held_point().point;
        let mut finished = Vec::new();
        let mut to_copy = Vec::new();
        for topic in &self.restore.loading {
            let is_copied = self.copied.contains(&topic.id);
            let logs = if is_copied { Vec::new() } else { topic.remote_logs(point, progress) };
            if logs.is_empty() && topic.is_ready(point, progress) {
                finished.push(topic.id);
            }
            to_copy.extend(logs);
        }
        self.enter(RestoreState::FinishingTopics { to_copy }, Action::FinishTopics(finished))
    }

    fn on_failure(&mut self, failure: Failure) -> Action {
        let may_have_served = self.restore.phase == Phase::Records;
        match failure {
            Failure::Permanent { cause } if !may_have_served => {
                self.held = None; // if the step is repeated after all, it must look for the hold
                self.enter(RestoreState::GivingUp { cause }, Action::ReleaseHold)
            }
            Failure::Permanent { .. } | Failure::Temporary => Action::RetryStep,
        }
    }

    fn has_finished_all_topics(&self) -> bool {
        self.restore.phase == Phase::Records && self.restore.loading.is_empty()
    }

    fn advance(&mut self, phase: Phase) -> Action {
        self.enter(RestoreState::Advancing, Action::Advance(phase))
    }

    fn enter(&mut self, state: RestoreState, action: Action) -> Action {
        self.state = state;
        action
    }
}

#[cfg(test)]
mod tests;
