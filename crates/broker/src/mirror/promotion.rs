//! Serves `tidelog mirror promote` on the active controller. [`Promotion`] decides each step, and
//! this file performs it.

use std::sync::Arc;

use tidelog_base::lock;
use tidelog_metadata::{Controller, control::mirrors::Promote};
use tidelog_mirror::{
    group_comparison::OffsetState,
    promotion::{
        Action, Event, PromoteOptions, Promotion, PromotionError, PromotionPlan, PromotionResponse,
        Report, ReportedGroup, ReportedProblem, ReportedTopic,
    },
};
use tidelog_protocol::extensions::mirror::{
    self as wire, GroupState, MirrorProblemKind, MirrorReport, TopicState,
};
use tokio::time::{Instant, timeout_at};
use tracing::info;

use super::{
    Mirrors, RunningMirror,
    commands::{SOURCE_TIMEOUT, not_found},
    topics::TopicPattern,
};
use crate::common::Rejection;

impl Mirrors {
    /// Performs the machine's actions, and reports each result to it, until it has a response.
    pub(super) async fn promote(
        &self,
        running: &RunningMirror,
        options: PromoteOptions,
    ) -> Result<wire::Promotion, Rejection> {
        let pattern = TopicPattern::new(options.pattern.as_deref().unwrap_or(".*"))?;
        let selects = |topic: &str| pattern.matches(topic);
        let image = &self.node.image;
        let deadline = Instant::now() + SOURCE_TIMEOUT;
        let mut cycles = running.status.subscribe();
        let (mut promotion, mut action) = Promotion::start(options.clone(), selects, &image.load());
        loop {
            action = match action {
                Action::AwaitCycle { finalize } => {
                    lock(&running.to_finalize).extend(finalize);
                    running.start_cycle.notify_one();
                    if timeout_at(deadline, cycles.changed()).await.is_err() {
                        lock(&running.to_finalize).clear();
                        promotion.on_event(Event::TimedOut, &image.load())
                    } else {
                        let status = Arc::clone(&cycles.borrow_and_update());
                        let report = to_facts(self.report_of(running, &status).await?);
                        let event =
                            Event::CycleFinished { outcome: &status.outcome, report: &report };
                        promotion.on_event(event, &image.load())
                    }
                }
                Action::Report => {
                    let status = Arc::clone(&running.status.borrow());
                    let report = to_facts(self.report_of(running, &status).await?);
                    promotion.on_event(Event::Reported(&report), &image.load())
                }
                Action::Commit(plan) => {
                    self.commit_promotion(plan, options.clone(), pattern.clone()).await?;
                    promotion.on_event(Event::Committed, &image.load())
                }
                Action::Respond(response) => return Ok(respond(response, &options)),
                Action::Reject(error) => return Err(error.into()),
            };
        }
    }

    async fn commit_promotion(
        &self,
        plan: PromotionPlan,
        options: PromoteOptions,
        selection: TopicPattern,
    ) -> Result<(), Rejection> {
        let now_ms = self.node.clock.wall_ms();
        self.commit(move |controller: &Controller| {
            let Some(topic_ids) = plan.topics(controller.image(), |topic| selection.matches(topic))
            else {
                return Ok(Vec::new());
            };
            let promote = Promote {
                pattern: options.pattern.as_deref(),
                topic_ids: &topic_ids,
                is_forced: options.force,
                now_ms,
            };
            controller.promote_mirror(&options.mirror, promote)
        })
        .await
    }
}

fn respond(response: PromotionResponse, options: &PromoteOptions) -> wire::Promotion {
    let PromotionResponse { topics, obstacle, groups, moved_groups, has_begun } = response;
    if has_begun {
        let PromoteOptions { mirror, force, .. } = options;
        info!(mirror, topics = topics.len(), force, "promoting mirrored topics");
    }
    wire::Promotion {
        topics,
        waits_for: obstacle.map(|obstacle| obstacle.to_string()),
        moved_groups: Vec::from_iter(moved_groups),
        groups: Vec::from_iter(groups),
    }
}

fn to_facts(report: MirrorReport) -> Report {
    let mut facts = Report::default();
    for problem in report.problems {
        match problem.kind {
            MirrorProblemKind::Stopped
            | MirrorProblemKind::Missing
            | MirrorProblemKind::Failing => {
                let problem = ReportedProblem { topic: problem.topic, detail: problem.detail };
                facts.copy_problems.push(problem);
            }
            // The first is about promoted topics. The machine finds the second in the metadata.
            MirrorProblemKind::SourceWritten | MirrorProblemKind::Unverified => {}
        }
    }
    for topic in report.topics {
        let is_writable = topic.state == TopicState::Promoted;
        facts.topics.push(ReportedTopic { name: topic.name, is_writable });
    }
    for group in report.groups {
        let state = match group.state {
            GroupState::Equal => OffsetState::Equal,
            GroupState::Moved => OffsetState::Moved,
            GroupState::Behind => OffsetState::Behind,
            GroupState::Unknown => OffsetState::Unknown,
            GroupState::Conflict => OffsetState::Conflict,
        };
        let offsets = group.detail.unwrap_or_default();
        facts.groups.push(ReportedGroup { group: group.group, topic: group.topic, state, offsets });
    }
    facts
}

impl From<PromotionError> for Rejection {
    fn from(error: PromotionError) -> Rejection {
        match error {
            PromotionError::UnknownMirror(name) => not_found(&name),
            PromotionError::NoTopicMatches(_) => Rejection::invalid(error.to_string()),
        }
    }
}
