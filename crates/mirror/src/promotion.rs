//! The first step of a promotion, as a state machine: the active controller checks the selected
//! topics, and marks them in the metadata. [`crate::cut_over`] is the second step.
//!
//! One machine serves one request of the operator.
//!
//! | state | waits for | durable so far |
//! |---|---|---|
//! | `AwaitingCycle` | a cycle, which must show no obstacle | nothing |
//! | `StoringGroupOffsets` | a cycle that stores the topics' offsets, and checks again | nothing |
//! | `Reporting` | the mirror's report, for the response | the group offsets |
//! | `Committing` | the commit of one metadata entry for all topics | the group offsets |
//! | `Done` | | the promotion, unless the response names an obstacle |
//!
//! A forced promotion begins in `Reporting`, and so does a request that finds nothing left to
//! promote. An obstacle or a preview skips the states that would change something.
//!
//! If the controller dies before that entry is committed, no topic is promoted, and the mirror
//! keeps copying. No controller resumes the request: the command must repeat it, and a planned
//! promotion then waits for a new standstill. Once the entry is committed, the leaders finish the
//! promotion without the command, and under any controller.

use std::collections::BTreeSet;

use tidelog_metadata::MetadataImage;
use tidelog_types::{Offset, TopicId, TopicIdPartition};

use crate::{
    cycle::CycleOutcome,
    group_comparison::OffsetState,
    lookup::{copy_of, name_of},
    obstacle::Obstacle,
    standstill::Readiness,
};

/// The operator's request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PromoteOptions {
    /// The mirror's name.
    pub mirror: String,
    /// The pattern of `--topics`. Without one, the mirror also copies no new topics.
    pub pattern: Option<String>,
    /// Whether to promote without consulting the source.
    pub force: bool,
    /// Whether a group that has committed in both clusters keeps its offsets here.
    pub keep_own_offsets: bool,
    /// Whether to change nothing.
    pub validate_only: bool,
}

/// One request for a promotion. `S` says whether the request selects a topic's name.
#[derive(Debug)]
pub struct Promotion<S> {
    options: PromoteOptions,
    selects: S,
    /// Whether the request has found nothing left to promote.
    is_repeated: bool,
    state: PromotionState,
}

#[derive(Debug)]
enum PromotionState {
    AwaitingCycle,
    StoringGroupOffsets,
    Reporting(Decision),
    Committing { basis: Basis, response: PromotionResponse },
    Done,
}

#[derive(Debug)]
enum Decision {
    Promote(Basis),
    /// Nothing is in the way, but the request only validates.
    Preview,
    Wait(PromotionObstacle),
}

/// What allows a promotion.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Basis {
    Forced,
    /// One cycle has found these topics idle and copied, and has stored their group offsets.
    Planned {
        topics: Vec<TopicId>,
        partitions: Vec<CheckedPartition>,
    },
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct CheckedPartition {
    id: TopicIdPartition,
    source_end: Offset,
    /// The last stable offset here, if a leader has reported it.
    stable_end: Option<Offset>,
}

/// The result of the last [`Action`].
#[derive(Debug, Clone, Copy)]
pub enum Event<'a> {
    /// A cycle has ended.
    CycleFinished {
        /// Its result.
        outcome: &'a CycleOutcome,
        /// The mirror's report after it.
        report: &'a Report,
    },
    /// The request's time has passed without another cycle.
    TimedOut,
    /// The controller has made the mirror's report.
    Reported(&'a Report),
    /// The controller has committed the plan's records, if it had any.
    Committed,
}

/// What the shell does next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Start a cycle, and wait until one ends.
    AwaitCycle {
        /// The topics whose group offsets it must store.
        finalize: Vec<TopicId>,
    },
    /// Make the mirror's report.
    Report,
    /// Run this plan on the controller's newest state, and commit its records.
    Commit(PromotionPlan),
    /// Respond to the operator.
    Respond(PromotionResponse),
    /// Reject the request.
    Reject(PromotionError),
}

/// A promotion that the controller may commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PromotionPlan {
    mirror: String,
    basis: Basis,
}

/// The response to a request that is valid.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PromotionResponse {
    /// The selected topics.
    pub topics: Vec<String>,
    /// Set if the promotion must wait.
    pub obstacle: Option<PromotionObstacle>,
    /// The groups that have offsets in the selected topics.
    pub groups: BTreeSet<String>,
    /// Those that have moved here early, and keep their own offsets.
    pub moved_groups: BTreeSet<String>,
    /// Whether this request has begun the promotion.
    pub has_begun: bool,
}

/// The reason why a request is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PromotionError {
    /// The mirror doesn't exist.
    #[error("there is no mirror {0}")]
    UnknownMirror(String),
    /// The pattern selects none of this mirror's topics.
    #[error("no topic of the mirror {0} matches --topics")]
    NoTopicMatches(String),
}

/// What a promotion waits for. The controller names the first one, in this order.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PromotionObstacle {
    /// No cycle has ended in time.
    #[error("the source responds slowly, or not at all")]
    SourceSlow,
    /// The report has this problem, for the whole mirror or a selected topic.
    #[error("{0}")]
    Problem(String),
    /// This partition may lack tombstones or markers.
    #[error("{0} must be compared with the source first; run `tidelog mirror verify`")]
    Unverified(String),
    /// A selected topic is in use at the source, or not copied yet.
    #[error("{0}")]
    Topic(Obstacle),
    /// The cycle has not seen a selected topic, or has not compared the groups.
    #[error("the mirror has not read the source's topics and groups yet")]
    NotRead,
    /// A group has committed in both clusters.
    #[error(
        "the group {} may have consumed in both clusters, and has {}; to continue from this \
         cluster's offsets, add --keep-own-offsets; to continue from the source's, delete its \
         offsets in {} in this cluster",
        .0.group, .0.offsets, .0.topic
    )]
    Conflict(ReportedGroup),
    /// The metadata has changed between the checks and the commit.
    #[error("the mirror's topics have just changed")]
    TopicsChanged,
}

/// The parts of a mirror's report that a promotion reads.
#[derive(Debug, Clone, Default)]
pub struct Report {
    /// The problems that keep records or offsets from arriving.
    pub copy_problems: Vec<ReportedProblem>,
    /// The mirror's topics, by name.
    pub topics: Vec<ReportedTopic>,
    /// The groups in the topics that are still copied.
    pub groups: Vec<ReportedGroup>,
}

/// A problem in a [`Report`].
#[derive(Debug, Clone)]
pub struct ReportedProblem {
    /// The topic, unless the problem concerns all.
    pub topic: Option<String>,
    /// The cause and the remedy.
    pub detail: String,
}

/// A topic in a [`Report`].
#[derive(Debug, Clone)]
pub struct ReportedTopic {
    /// Its name.
    pub name: String,
    /// Whether all its partitions have their cut-over offsets.
    pub is_writable: bool,
}

/// A group's offsets in one topic of a [`Report`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReportedGroup {
    /// The group id.
    pub group: String,
    /// The topic's name.
    pub topic: String,
    /// How the offsets compare with the source's.
    pub state: OffsetState,
    /// A description of the offsets that differ.
    pub offsets: String,
}

impl<S: Fn(&str) -> bool> Promotion<S> {
    /// Returns the machine for a request, and its first action.
    pub fn start(options: PromoteOptions, selects: S, image: &MetadataImage) -> (Self, Action) {
        let state = PromotionState::Done;
        let mut promotion = Promotion { options, selects, is_repeated: false, state };
        let action = promotion.first_step(image);
        promotion.check_invariants();
        (promotion, action)
    }

    /// Takes the result of the last action, and returns the next one.
    ///
    /// # Panics
    /// If the event is no result of the last action.
    pub fn on_event(&mut self, event: Event<'_>, image: &MetadataImage) -> Action {
        use PromotionState::*;
        let action = match (std::mem::replace(&mut self.state, Done), event) {
            (AwaitingCycle | StoringGroupOffsets, Event::CycleFinished { outcome, report }) => {
                self.on_cycle(outcome, report, image)
            }
            (AwaitingCycle | StoringGroupOffsets, Event::TimedOut) => {
                self.report(Decision::Wait(PromotionObstacle::SourceSlow))
            }
            (Reporting(decision), Event::Reported(report)) => self.on_report(decision, report),
            (Committing { response, .. }, Event::Committed) => self.on_committed(response, image),
            (state, event) => panic!("a promotion got {event:?} in the state {state:?}"),
        };
        self.check_invariants();
        action
    }

    /// Checks that only `--force` commits without all of the source's records, and no preview does.
    ///
    /// # Panics
    /// If the machine would.
    pub fn check_invariants(&self) {
        let options = &self.options;
        let basis = match &self.state {
            PromotionState::Reporting(Decision::Promote(basis))
            | PromotionState::Committing { basis, .. } => basis,
            PromotionState::StoringGroupOffsets => {
                assert!(!options.validate_only, "a preview would store offsets: {options:?}");
                return;
            }
            PromotionState::AwaitingCycle | PromotionState::Reporting(_) | PromotionState::Done => {
                return;
            }
        };
        assert!(!options.validate_only, "a preview would promote topics: {options:?}");
        match basis {
            Basis::Forced => assert!(options.force, "a promotion skips its checks: {options:?}"),
            Basis::Planned { partitions, .. } => {
                for CheckedPartition { id, source_end, stable_end } in partitions {
                    assert!(
                        stable_end.is_some_and(|stable_end| stable_end >= *source_end),
                        "a planned promotion lacks records of {id}: the source ends at offset \
                         {source_end}, and the copy at {stable_end:?}"
                    );
                }
            }
        }
    }

    fn first_step(&mut self, image: &MetadataImage) -> Action {
        let name = &self.options.mirror;
        let Some(mirror) = image.mirrors().get(name) else {
            return Action::Reject(PromotionError::UnknownMirror(name.clone()));
        };
        // Without a pattern, the mirror itself must be promoted too, even if it has no topics.
        let is_mirror_left = self.options.pattern.is_none() && !mirror.is_promoted;
        self.is_repeated = !is_mirror_left && unpromoted(image, name, &self.selects).is_empty();
        if !self.options.force && !self.is_repeated {
            self.state = PromotionState::AwaitingCycle;
            return Action::AwaitCycle { finalize: Vec::new() };
        }
        let decision = if self.options.validate_only {
            Decision::Preview
        } else if self.options.force {
            Decision::Promote(Basis::Forced)
        } else {
            Decision::Promote(Basis::Planned { topics: Vec::new(), partitions: Vec::new() })
        };
        self.report(decision)
    }

    fn on_cycle(&mut self, cycle: &CycleOutcome, report: &Report, image: &MetadataImage) -> Action {
        let topics = unpromoted(image, &self.options.mirror, &self.selects);
        if let Err(obstacle) = self.check_topics(&topics, cycle, report, image) {
            return self.report(Decision::Wait(obstacle));
        }
        if self.options.validate_only {
            return self.report(Decision::Preview);
        }
        if !topics.iter().all(|id| cycle.finalized.contains(id)) {
            self.state = PromotionState::StoringGroupOffsets;
            return Action::AwaitCycle { finalize: topics };
        }
        let selected = BTreeSet::from_iter(&topics);
        let mut partitions = Vec::new();
        for (&id, &source_end) in &cycle.source_ends {
            if selected.contains(&id.topic_id) {
                let stable_end = cycle.stable_ends.get(&id).copied();
                partitions.push(CheckedPartition { id, source_end, stable_end });
            }
        }
        self.report(Decision::Promote(Basis::Planned { topics, partitions }))
    }

    /// Fails with the first obstacle of the selected topics. Other topics have none.
    fn check_topics(
        &self,
        topics: &[TopicId],
        cycle: &CycleOutcome,
        report: &Report,
        image: &MetadataImage,
    ) -> Result<(), PromotionObstacle> {
        let selects = &self.selects;
        for problem in &report.copy_problems {
            if problem.topic.as_deref().is_none_or(selects) {
                return Err(PromotionObstacle::Problem(problem.detail.clone()));
            }
        }
        if let Some(id) = first_unverified(image, topics) {
            return Err(PromotionObstacle::Unverified(name_of(image, id)));
        }
        // This includes the selected topics that have no copy yet.
        for (name, readiness) in &cycle.readiness {
            if selects(name)
                && let Readiness::Waits(obstacle) = readiness
            {
                return Err(PromotionObstacle::Topic(obstacle.clone()));
            }
        }
        let mut copies = topics.iter().filter_map(|id| image.topics().get_by_id(*id));
        let has_seen_all = copies.all(|topic| cycle.readiness.contains_key(topic.name()));
        if !has_seen_all || cycle.groups.is_none() {
            return Err(PromotionObstacle::NotRead);
        }
        for group in &report.groups {
            let is_conflict = group.state == OffsetState::Conflict && selects(&group.topic);
            if is_conflict && !self.options.keep_own_offsets {
                return Err(PromotionObstacle::Conflict(group.clone()));
            }
        }
        Ok(())
    }

    fn report(&mut self, decision: Decision) -> Action {
        self.state = PromotionState::Reporting(decision);
        Action::Report
    }

    fn on_report(&mut self, decision: Decision, report: &Report) -> Action {
        let mirror = self.options.mirror.clone();
        let response = self.describe_selection(report);
        if response.topics.is_empty() && self.options.pattern.is_some() {
            return Action::Reject(PromotionError::NoTopicMatches(mirror));
        }
        match decision {
            Decision::Wait(obstacle) => {
                Action::Respond(PromotionResponse { obstacle: Some(obstacle), ..response })
            }
            Decision::Preview => Action::Respond(response),
            Decision::Promote(basis) => {
                self.state = PromotionState::Committing { basis: basis.clone(), response };
                Action::Commit(PromotionPlan { mirror, basis })
            }
        }
    }

    fn describe_selection(&self, report: &Report) -> PromotionResponse {
        let selects = &self.selects;
        let mut topics = Vec::from_iter(report.topics.iter().filter(|topic| selects(&topic.name)));
        // The application of a topic that was promoted earlier may have gone back to the source.
        if topics.iter().any(|topic| !topic.is_writable) {
            topics.retain(|topic| !topic.is_writable);
        }
        let topics = topics.into_iter().map(|topic| topic.name.clone()).collect();
        let mut response = PromotionResponse { topics, ..PromotionResponse::default() };
        for group in report.groups.iter().filter(|group| selects(&group.topic)) {
            response.groups.insert(group.group.clone());
            if matches!(group.state, OffsetState::Moved | OffsetState::Conflict) {
                response.moved_groups.insert(group.group.clone());
            }
        }
        response
    }

    /// The plan may have had no records, so only the metadata shows whether it has succeeded.
    fn on_committed(&self, mut response: PromotionResponse, image: &MetadataImage) -> Action {
        let name = &self.options.mirror;
        let is_topic_left = response.topics.iter().any(|topic| {
            copy_of(image, name, topic).is_some_and(|copy| copy.state.promoted_ms.is_none())
        });
        let is_mirror_left = match (&self.options.pattern, image.mirrors().get(name)) {
            (Some(_), _) => false,
            (None, Some(mirror)) => !mirror.is_promoted,
            (None, None) => return Action::Reject(PromotionError::UnknownMirror(name.clone())),
        };
        if is_topic_left || is_mirror_left {
            response.obstacle = Some(PromotionObstacle::TopicsChanged);
        } else {
            response.has_begun = !self.is_repeated;
        }
        Action::Respond(response)
    }
}

impl PromotionPlan {
    /// Returns the topics to promote, given the controller's newest state. Returns `None` if a
    /// planned promotion's checks no longer hold, so that the controller must change nothing.
    pub fn topics(
        &self,
        image: &MetadataImage,
        selects: impl Fn(&str) -> bool,
    ) -> Option<Vec<TopicId>> {
        let topics = unpromoted(image, &self.mirror, selects);
        match &self.basis {
            Basis::Forced => Some(topics),
            Basis::Planned { topics: checked, .. } => {
                let is_unchanged = topics == *checked && first_unverified(image, &topics).is_none();
                is_unchanged.then_some(topics)
            }
        }
    }
}

/// Returns the selected topics of a mirror whose promotion has not begun.
fn unpromoted(image: &MetadataImage, mirror: &str, selects: impl Fn(&str) -> bool) -> Vec<TopicId> {
    let mut selected = Vec::new();
    for (id, _) in image.mirrors().copied_by(mirror) {
        if image.topics().get_by_id(id).is_some_and(|topic| selects(topic.name())) {
            selected.push(id);
        }
    }
    selected
}

/// Returns a partition of these topics that must be verified before a planned promotion.
fn first_unverified(image: &MetadataImage, topics: &[TopicId]) -> Option<TopicIdPartition> {
    let mirrors = image.mirrors();
    for &topic_id in topics {
        let Some(topic) = mirrors.topic(topic_id) else { continue };
        for id in topic.partition_ids(topic_id) {
            if mirrors.partition(id).unverified_below.is_some() {
                return Some(id);
            }
        }
    }
    None
}

#[cfg(test)]
mod tests;
