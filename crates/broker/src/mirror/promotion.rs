//! The first step of a promotion: the controller checks the selected topics, and marks them.
//!
//! A planned promotion takes two cycles. The first finds nothing in its way. The second stores the
//! selected topics' group offsets, whatever the other topics wait for, and checks everything again.

use std::collections::BTreeSet;

use tidelog_base::lock;
use tidelog_metadata::{Controller, MetadataImage, control::mirrors::Promote};
use tidelog_protocol::extensions::mirror::{
    GroupReport, GroupState, MirrorProblemKind, MirrorReport, Promotion, TopicState,
};
use tidelog_types::TopicId;
use tokio::time::{Instant, timeout_at};
use tracing::info;

use super::{
    Mirrors, RunningMirror,
    commands::{SOURCE_TIMEOUT, find},
    name_of,
    rounds::RoundStatus,
    topics::{TopicPattern, mirrored_by},
};
use crate::common::Rejection;

/// The operator's choices.
pub(super) struct PromoteOptions {
    pub topics: Option<String>,
    pub force: bool,
    pub keep_own_offsets: bool,
    pub validate_only: bool,
}

impl Mirrors {
    pub(super) async fn promote(
        &self,
        running: &RunningMirror,
        options: PromoteOptions,
    ) -> Result<Promotion, Rejection> {
        let (name, is_complete) = (&running.name, options.topics.is_none());
        let pattern = TopicPattern::new(options.topics.as_deref().unwrap_or(".*"))?;
        let image = self.node.image.load_full();
        let mut checked = unpromoted(&image, name, &pattern);
        let is_done = checked.is_empty() && (!is_complete || find(&image, name)?.is_promoted);
        let mut waits_for = None;
        if !options.force && !is_done {
            (checked, waits_for) = self.prepare(running, &pattern, &options).await?;
        }
        let status = running.status.borrow().clone();
        let report = self.report_of(running, &status).await?;
        let mut topics =
            Vec::from_iter(report.topics.iter().filter(|it| pattern.matches(&it.name)));
        // The application of a topic that was promoted earlier may have gone back to the source.
        if topics.iter().any(|topic| topic.state != TopicState::Promoted) {
            topics.retain(|topic| topic.state != TopicState::Promoted);
        }
        let topics = Vec::from_iter(topics.into_iter().map(|topic| topic.name.clone()));
        if topics.is_empty() && !is_complete {
            return Err(Rejection::invalid(format!(
                "no topic of the mirror {name} matches --topics"
            )));
        }
        if waits_for.is_none() && !options.validate_only {
            let force = options.force;
            self.commit_promotion(name, (pattern.clone(), checked), options).await?;
            let image = self.node.image.load();
            let is_left = |topic: &String| {
                mirrored_by(&image, name, topic).is_some_and(|it| it.promoted_ms.is_none())
            };
            if topics.iter().any(is_left) || (is_complete && !find(&image, name)?.is_promoted) {
                waits_for = Some("the mirror's topics have just changed".to_owned());
            } else if !is_done {
                info!(mirror = name, topics = topics.len(), force, "promoting mirrored topics");
            }
        }
        let groups = |selects: fn(GroupState) -> bool| {
            let selected =
                report.groups.iter().filter(|it| pattern.matches(&it.topic) && selects(it.state));
            Vec::from_iter(BTreeSet::from_iter(selected.map(|it| it.group.clone())))
        };
        let moved_groups =
            groups(|state| matches!(state, GroupState::Moved | GroupState::Conflict));
        Ok(Promotion { topics, waits_for, moved_groups, groups: groups(|_| true) })
    }

    /// Runs the cycles of a planned promotion. Returns the topics, and what they still wait for.
    async fn prepare(
        &self,
        running: &RunningMirror,
        pattern: &TopicPattern,
        options: &PromoteOptions,
    ) -> Result<(Vec<TopicId>, Option<String>), Rejection> {
        let (deadline, mut cycles) = (Instant::now() + SOURCE_TIMEOUT, running.status.subscribe());
        loop {
            running.start_cycle.notify_one();
            if timeout_at(deadline, cycles.changed()).await.is_err() {
                lock(&running.to_finalize).clear();
                return Ok((
                    Vec::new(),
                    Some("the source responds slowly, or not at all".to_owned()),
                ));
            }
            let status = cycles.borrow_and_update().clone();
            let report = self.report_of(running, &status).await?;
            let image = self.node.image.load();
            let topics = unpromoted(&image, &running.name, pattern);
            let old_node = self.node_to_upgrade().map(|node| {
                format!(
                    "node {node} runs 0.2.0, which can't compare group offsets with the source's; \
                     upgrade it first"
                )
            });
            let obstacle = old_node
                .or_else(|| obstacle(&image, (&report, &status), (pattern, &topics), options));
            if obstacle.is_some()
                || options.validate_only
                || topics.iter().all(|it| status.finalized.contains(it))
            {
                return Ok((topics, obstacle));
            }
            lock(&running.to_finalize).extend(topics);
        }
    }

    /// Changes nothing if a planned promotion finds other topics than the `checked` ones.
    async fn commit_promotion(
        &self,
        mirror: &str,
        (selection, checked): (TopicPattern, Vec<TopicId>),
        PromoteOptions { topics, force: is_forced, validate_only, .. }: PromoteOptions,
    ) -> Result<(), Rejection> {
        assert!(!validate_only, "a preview would promote {checked:?} of the mirror {mirror}");
        let (mirror, now_ms) = (mirror.to_owned(), self.node.clock.wall_ms());
        self.commit(move |controller: &Controller| {
            let (image, pattern) = (controller.image(), topics.as_deref());
            let topic_ids = &unpromoted(image, &mirror, &selection);
            if !is_forced && (*topic_ids != checked || unverified(image, topic_ids).is_some()) {
                return Ok(Vec::new());
            }
            controller.promote_mirror(&mirror, Promote { pattern, topic_ids, is_forced, now_ms })
        })
        .await
    }
}

/// Returns the first reason why the selected topics can't be promoted. Other topics give none.
fn obstacle(
    image: &MetadataImage,
    (report, status): (&MirrorReport, &RoundStatus),
    (pattern, topics): (&TopicPattern, &[TopicId]),
    options: &PromoteOptions,
) -> Option<String> {
    let mut problems = report.problems.iter().filter(|problem| {
        !matches!(problem.kind, MirrorProblemKind::SourceWritten | MirrorProblemKind::Unverified)
            && problem.topic.as_ref().is_none_or(|topic| pattern.matches(topic))
    });
    let mut readiness = status.readiness.iter().filter(|(name, _)| pattern.matches(name));
    let mut names = topics.iter().filter_map(|id| Some(image.topics().get_by_id(*id)?.name()));
    let is_unknown =
        status.groups.is_none() || names.any(|name| !status.readiness.contains_key(name));
    let mut conflicts = report.groups.iter().filter(|it| {
        it.state == GroupState::Conflict && pattern.matches(&it.topic) && !options.keep_own_offsets
    });
    (problems.next().map(|problem| problem.detail.clone()))
        .or_else(|| unverified(image, topics))
        .or_else(|| readiness.find_map(|(_, reason)| reason.clone()))
        .or_else(|| {
            is_unknown
                .then(|| "the mirror has not read the source's topics and groups yet".to_owned())
        })
        .or_else(|| conflicts.next().map(describe_conflict))
}

fn describe_conflict(GroupReport { group, topic, detail, .. }: &GroupReport) -> String {
    format!(
        "the group {group} may have consumed in both clusters, and has {}; to continue from this \
         cluster's offsets, add --keep-own-offsets; to continue from the source's, delete its \
         offsets in {topic} in this cluster",
        detail.as_deref().unwrap_or_default()
    )
}

/// Returns the matching topics of a mirror whose promotion has not begun.
fn unpromoted(image: &MetadataImage, mirror: &str, pattern: &TopicPattern) -> Vec<TopicId> {
    let topics =
        image.mirrors().copied_by(mirror).filter_map(|(id, _)| image.topics().get_by_id(id));
    topics.filter(|topic| pattern.matches(topic.name())).map(|topic| topic.topic_id()).collect()
}

/// Names a partition of these topics that must be verified before a planned promotion.
fn unverified(image: &MetadataImage, topics: &[TopicId]) -> Option<String> {
    let mirrors = image.mirrors();
    let ids = topics.iter().filter_map(|id| Some(mirrors.topic(*id)?.partition_ids(*id)));
    let id = ids.flatten().find(|id| mirrors.partition(*id).unverified_below.is_some())?;
    Some(format!(
        "{} must be compared with the source first; run `tidelog mirror verify`",
        name_of(image, id)
    ))
}
