//! Describes a mirror for commands, the console and metrics, on the active controller.

use std::collections::{BTreeMap, BTreeSet};

use tidelog_base::lock;
use tidelog_metadata::{MetadataImage, image::mirrors::MirroredTopic};
use tidelog_protocol::extensions::mirror::{
    GroupReport, GroupState, MirrorDefinition, MirrorProblem, MirrorProblemKind, MirrorReport,
    PartitionReport, TopicReport, TopicState,
};
use tidelog_types::{
    Offset, TopicId, TopicIdPartition,
    mirror::{CopyProgress, PeerMirrorRequest, PeerMirrorResponse, Stop, StopCause},
    recorded_loss::{LossKind, LossReport},
};

use super::{
    Mirrors, RunningMirror, commands::find, differences::Differences, rounds::RoundStatus,
};
use crate::common::Rejection;

/// The most problems of one kind in a report.
const PROBLEMS_PER_KIND: usize = 5;
const UNREAD_MARKERS: &str = "The leaders of these topics can't read whether the source has \
    committed the transactions that the promotion has aborted; `tidelog mirror verify` says why";

/// What a report is made from.
struct Facts<'a> {
    image: &'a MetadataImage,
    status: &'a RoundStatus,
    progress: &'a BTreeMap<TopicIdPartition, CopyProgress>,
    now_ms: i64,
}

impl Mirrors {
    /// Returns a report with only the first problems of each kind.
    pub(super) async fn describe(
        &self,
        running: &RunningMirror,
        with_partitions: bool,
    ) -> Result<MirrorReport, Rejection> {
        let status = running.status.borrow().clone();
        let mut report = self.report_of(running, &status).await?;
        let by_kind = report.problems.chunk_by(|a, b| a.kind == b.kind);
        report.problems =
            by_kind.flat_map(|it| it.iter().take(PROBLEMS_PER_KIND)).cloned().collect();
        if !with_partitions {
            report.topics.iter_mut().for_each(|topic| topic.partitions = Vec::new());
            report.groups = Vec::new();
        }
        Ok(report)
    }

    /// Returns the whole report after a cycle.
    pub(super) async fn report_of(
        &self,
        running: &RunningMirror,
        status: &RoundStatus,
    ) -> Result<MirrorReport, Rejection> {
        let (name, progress) = (&running.name, self.progress(&running.name).await);
        let image = self.node.image.load_full();
        let (mirror, now_ms) = (find(&image, name)?, self.node.clock.wall_ms());
        let facts = Facts { image: &image, status, progress: &progress, now_ms };
        let (mut problems, mut differences) = (status.problems.clone(), status.differences.clone());
        problems.splice(0..0, self.recorded_losses(name));
        // The last cycle may have begun before the promotion.
        problems.retain(|it| !mirror.is_promoted || it.kind == MirrorProblemKind::SourceWritten);
        let topics = image.mirrors().topics_of(name);
        let mut topics =
            Vec::from_iter(topics.map(|it| facts.topic(it, &mut problems, &mut differences)));
        topics.sort_by(|a, b| a.name.cmp(&b.name));
        let groups = facts.groups(&mut problems, &mut differences);
        problems.sort_by_key(|problem| problem.kind);
        Ok(MirrorReport {
            definition: MirrorDefinition {
                name: name.clone(),
                pattern: mirror.pattern.clone(),
                exclude: mirror.exclude.clone(),
                copies_acls: mirror.copies_acls,
                configs: mirror.configs.clone(),
            },
            source_cluster_id: mirror.source_cluster_id.clone(),
            is_promoted: mirror.is_promoted,
            lag_records: topics.iter().fold(0, |sum, it| it.lag_records.saturating_add(sum)),
            lag_ms: topics.iter().map(|topic| topic.lag_ms).max().unwrap_or(0),
            round_age_ms: mirror.last_round_ms.map(|ms| distance(ms, now_ms)),
            round_waits_for: status.waits_for.clone(),
            problems,
            differences: differences.into_vec(),
            topics,
            group_count: groups.chunk_by(|a, b| a.group == b.group).count(),
            compares_groups: true,
            groups_age_ms: status.groups.as_ref().map(|(_, ms)| distance(*ms, now_ms)),
            groups,
        })
    }

    /// Returns the unacknowledged losses in a mirror's topics.
    fn recorded_losses(&self, name: &str) -> Vec<MirrorProblem> {
        let pending = self.node.losses.pending();
        let image = self.node.image.load();
        let all = pending.iter().chain(image.losses().map(|loss| &loss.report));
        let own = all.filter(|LossReport { key, .. }| {
            let topic = image.mirrors().topic(key.topic_id);
            matches!(key.kind, LossKind::LateWrites | LossKind::CommitAborted)
                && topic.is_some_and(|topic| topic.mirror.as_deref() == Some(name))
        });
        let by_key = BTreeMap::from_iter(own.map(|it| (&it.key, it.detail.clone())));
        let kind = MirrorProblemKind::SourceWritten;
        let problems = by_key.into_iter().map(|(key, detail)| MirrorProblem {
            is_recorded_loss: Some(true),
            ..MirrorProblem::new(kind, Some(&key.topic), detail)
        });
        problems.collect()
    }

    /// Asks the leaders of a mirror's partitions how far they are.
    pub(super) async fn progress(&self, name: &str) -> BTreeMap<TopicIdPartition, CopyProgress> {
        let responses = self.broadcast(PeerMirrorRequest::Progress(name.to_owned())).await;
        let (image, mut all) = (self.node.image.load(), BTreeMap::new());
        for (node, response) in responses {
            let Ok(PeerMirrorResponse::Progress(partitions)) = response else { continue };
            let leads = |it: &CopyProgress| {
                image.topics().partition(it.id).is_some_and(|state| state.leader == Some(node))
            };
            all.extend(partitions.into_iter().filter(leads).map(|it| (it.id, it)));
        }
        all
    }

    pub(super) fn export_metrics(&self) {
        let (image, now_ms) = (self.node.image.load(), self.node.clock.wall_ms());
        let running = lock(&self.running);
        let reports = Vec::from_iter(running.values().filter_map(|it| lock(&it.exported).clone()));
        let series = |value: &dyn Fn(&MirrorReport) -> f64| {
            let copying = reports.iter().filter(|report| !report.is_promoted);
            Vec::from_iter(copying.map(|it| ([it.definition.name.clone()], value(it))))
        };
        let age_ms = |report: &MirrorReport| {
            let mirror = image.mirrors().get(&report.definition.name);
            report.round_age_ms.or(mirror.map(|it| distance(it.created_ms, now_ms))).unwrap_or(0)
        };
        let metrics = &self.node.metrics.mirrors;
        metrics.lag_records.replace(series(&|report| report.lag_records as f64));
        metrics.lag_seconds.replace(series(&|report| report.lag_ms as f64 / 1000.0));
        metrics.round_age_seconds.replace(series(&|report| age_ms(report) as f64 / 1000.0));
        metrics.problem.replace(reports.iter().flat_map(|report| {
            MirrorProblemKind::LABELS.map(|(kind, label)| {
                let has_kind = report.problems.iter().any(|problem| problem.kind == kind);
                ([report.definition.name.clone(), label.to_owned()], f64::from(has_kind))
            })
        }));
    }
}

impl Facts<'_> {
    fn topic(
        &self,
        (topic_id, topic): (TopicId, &MirroredTopic),
        problems: &mut Vec<MirrorProblem>,
        differences: &mut Differences,
    ) -> TopicReport {
        let mirrors = self.image.mirrors();
        let name = self.image.topics().get_by_id(topic_id).map_or("", |topic| topic.name());
        let state = match (topic.promoted_ms, mirrors.is_mirrored(topic_id)) {
            (None, _) => TopicState::Copying,
            (Some(_), true) => TopicState::Promoting,
            (Some(_), false) => TopicState::Promoted,
        };
        let (name, partition_count) = (name.to_owned(), topic.partitions);
        let mut report = TopicReport { name, state, partition_count, ..TopicReport::default() };
        if topic.partition_ids(topic_id).any(|id| mirrors.partition(id).missed_below.is_some()) {
            differences
                .add_topic("The source has deleted records before they were copied", &report.name);
        }
        for id in topic.partition_ids(topic_id) {
            let own = self.progress.get(&id);
            let source_end = self.status.source_ends.get(&id).copied();
            let source_end = source_end.max(own.and_then(|own| own.source_end_offset));
            let found = self.problem_of(id).filter(|_| topic.promoted_ms.is_none());
            if topic.promoted_ms.is_none() {
                let caught_up_ms = own.map_or(i64::MIN, |own| own.caught_up_ms);
                let caught_up_ms = caught_up_ms.max(mirrors.caught_up_ms(topic));
                report.lag_ms = report.lag_ms.max(distance(caught_up_ms, self.now_ms));
                let lag = own.zip(source_end).map_or(0, |(own, source_end)| {
                    distance(own.log_end_offset.max(own.log_start_offset).0, source_end.0)
                });
                report.lag_records = report.lag_records.saturating_add(lag);
            }
            let unread =
                own.and_then(|own| own.error.clone()).filter(|_| state == TopicState::Promoted);
            if unread.is_some() {
                differences.add_topic(UNREAD_MARKERS, &report.name);
            }
            if let Some(found) = &found {
                report.state = match (found.kind, report.state) {
                    (MirrorProblemKind::Stopped, _) => TopicState::Stopped,
                    (MirrorProblemKind::Unverified, TopicState::Copying) => TopicState::Unverified,
                    (_, state) => state,
                };
                // A failure of the whole source would otherwise appear for each partition.
                if !problems.iter().take(PROBLEMS_PER_KIND).any(|it| it.detail == found.detail) {
                    let (cause, remedy) = found.cause_and_remedy();
                    let cause = format!("{}-{}: {cause}", report.name, id.partition);
                    let located = MirrorProblem::new(found.kind, Some(&report.name), cause);
                    problems.push(located.with_remedy(remedy));
                }
            }
            report.partitions.push(PartitionReport {
                partition: id.partition,
                end_offset: own.map(|own| own.log_end_offset.0),
                source_end_offset: source_end.map(|offset| offset.0),
                cut_over_offset: mirrors.partition(id).cut_over.map(|it| it.offset.0),
                open_transactions: own.map_or(0, |own| own.open_transactions),
                problem: found.map(|found| found.detail).or(unread),
            });
        }
        report
    }

    /// Returns the comparison of the groups in the topics that are still copied, by group.
    fn groups(
        &self,
        problems: &mut Vec<MirrorProblem>,
        differences: &mut Differences,
    ) -> Vec<GroupReport> {
        let Some((compared, _)) = &self.status.groups else { return Vec::new() };
        let keys = BTreeSet::from_iter(compared.keys().chain(&self.status.running));
        let report = |key @ (group, topic_id): &(String, TopicId)| {
            self.image.mirrors().topic(*topic_id).filter(|topic| topic.promoted_ms.is_none())?;
            let topic = self.image.topics().get_by_id(*topic_id)?.name().to_owned();
            let differing = compared.get(key).filter(|it| it.state != GroupState::Equal);
            let offset =
                |it: Option<Offset>| it.map_or("no offset".to_owned(), |it| format!("offset {it}"));
            let detail = differing.map(|it| {
                let source = if it.state == GroupState::Unknown {
                    "an unknown one".to_owned()
                } else {
                    offset(it.source)
                };
                format!(
                    "{} of {topic}-{} in this cluster, and {source} at the source",
                    offset(it.here),
                    it.partition
                )
            });
            let (state, is_running) = (
                differing.map_or(GroupState::Equal, |it| it.state),
                self.status.running.contains(key),
            );
            Some(GroupReport { group: group.clone(), topic, state, is_running, detail })
        };
        let groups = Vec::from_iter(keys.into_iter().filter_map(report));
        let conflicts =
            groups.iter().filter(|it| it.state == GroupState::Conflict).map(|it| &it.group);
        differences.add(
            "These groups may have consumed in both clusters, and have different offsets",
            BTreeSet::from_iter(conflicts),
        );
        for GroupReport { group, topic, .. } in
            groups.iter().filter(|it| it.state == GroupState::Unknown)
        {
            let text = format!(
                "the source no longer shows the group {group}, so its offsets in this cluster may \
                 be outdated; let the mirror's user describe it, start its coordinator, or \
                 delete the group in this cluster"
            );
            problems.push(MirrorProblem::new(MirrorProblemKind::Failing, Some(topic), text));
        }
        groups
    }

    fn problem_of(&self, id: TopicIdPartition) -> Option<MirrorProblem> {
        let stored = self.image.mirrors().partition(id);
        if let Some((cause, remedy)) = stored.stop.map(describe_stop) {
            return Some(
                MirrorProblem::new(MirrorProblemKind::Stopped, None, cause).with_remedy(remedy),
            );
        }
        if let Some(error) = self.progress.get(&id).and_then(|own| own.error.clone()) {
            return Some(MirrorProblem::new(MirrorProblemKind::Failing, None, error));
        }
        stored.unverified_below?;
        let cause = "compaction at the source may have removed tombstones or transaction \
            markers before they were copied";
        let unverified = MirrorProblem::new(MirrorProblemKind::Unverified, None, cause.to_owned());
        Some(unverified.with_remedy("run `tidelog mirror verify`"))
    }
}

/// Returns why a partition has stopped, and what to do.
pub(super) fn describe_stop(Stop { cause, offset }: Stop) -> (String, &'static str) {
    let choice = "promote the topic with --force to keep this copy, or delete it in this \
        cluster to copy it again";
    match cause {
        StopCause::Recreated => {
            ("the source's topic was deleted and created again".to_owned(), choice)
        }
        StopCause::Truncated => {
            (format!("the source has lost the copied records from offset {offset} on"), choice)
        }
        StopCause::OldFormat => (
            format!("the records at offset {offset} have the format of Kafka before 0.11"),
            "delete them at the source, or move the topic with MirrorMaker",
        ),
        StopCause::BatchTooLarge => (
            format!("the batch at offset {offset} is larger than wal.file.bytes"),
            "raise that on every node",
        ),
    }
}

fn distance(from: i64, to: i64) -> u64 {
    u64::try_from(to.saturating_sub(from)).unwrap_or(0)
}
