//! Describes a mirror for commands, the console and metrics, on the active controller.

use std::collections::{BTreeMap, BTreeSet};

use tidelog_base::lock;
use tidelog_metadata::{MetadataImage, image::mirrors::MirroredTopic};
use tidelog_mirror::{
    group_comparison::{ComparedOffset, OffsetState},
    lookup::is_being_copied,
    snapshot::{GroupTopic, Progress},
};
use tidelog_protocol::extensions::mirror::{
    GroupReport, GroupState, MirrorDefinition, MirrorProblem, MirrorProblemKind, MirrorReport,
    PartitionReport, TopicReport, TopicState,
};
use tidelog_types::{
    Offset, TopicId, TopicIdPartition,
    mirror::{PeerMirrorRequest, PeerMirrorResponse, Stop, StopCause},
    recorded_loss::{LossKind, LossReport},
};

use super::{
    Mirrors, RunningMirror, commands::find, differences::Differences, rounds::RoundStatus,
};
use crate::{common::Rejection, metrics::mirrors::MirrorMetrics};

/// The most problems of one kind in a report.
const PROBLEMS_PER_KIND: usize = 5;
const UNREAD_MARKERS: &str = "The leaders of these topics can't read whether the source has \
    committed the transactions that the promotion has aborted; `tidelog mirror verify` says why";

/// What a report is made from.
struct Facts<'a> {
    image: &'a MetadataImage,
    status: &'a RoundStatus,
    progress: &'a Progress,
    now_ms: i64,
}

/// What an operator must know beside the topics and groups.
struct Findings {
    problems: Vec<MirrorProblem>,
    differences: Differences,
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
            by_kind.flat_map(|problems| problems.iter().take(PROBLEMS_PER_KIND)).cloned().collect();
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
        let name = &running.name;
        let progress = self.progress(name).await;
        let image = self.node.image.load_full();
        let mirror = find(&image, name)?;
        let now_ms = self.node.clock.wall_ms();
        let facts = Facts { image: &image, status, progress: &progress, now_ms };
        let mut problems = self.recorded_losses(name);
        problems.extend(status.problems.iter().cloned());
        // The last cycle may have begun before the promotion.
        if mirror.is_promoted {
            problems.retain(|problem| problem.kind == MirrorProblemKind::SourceWritten);
        }
        let mut findings = Findings { problems, differences: status.differences.clone() };
        let mut topics = Vec::new();
        for (id, topic) in image.mirrors().topics_of(name) {
            topics.push(facts.topic(id, topic, &mut findings));
        }
        topics.sort_by(|a, b| a.name.cmp(&b.name));
        let groups = facts.groups();
        findings.add_groups(&groups);
        let Findings { mut problems, differences } = findings;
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
            lag_records: topics.iter().fold(0, |sum, topic| topic.lag_records.saturating_add(sum)),
            lag_ms: topics.iter().map(|topic| topic.lag_ms).max().unwrap_or(0),
            round_age_ms: mirror.last_round_ms.map(|ms| distance(ms, now_ms)),
            round_waits_for: status.outcome.waits_for.as_ref().map(ToString::to_string),
            problems,
            differences: differences.into_vec(),
            topics,
            group_count: groups.chunk_by(|a, b| a.group == b.group).count(),
            compares_groups: true,
            groups_age_ms: status
                .outcome
                .groups
                .as_ref()
                .map(|groups| distance(groups.began_ms, now_ms)),
            groups,
            way_back: running.describe_way_back(&image),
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
        let by_key = BTreeMap::from_iter(own.map(|loss| (&loss.key, loss.detail.clone())));
        let kind = MirrorProblemKind::SourceWritten;
        let problems = by_key.into_iter().map(|(key, detail)| MirrorProblem {
            is_recorded_loss: true,
            ..MirrorProblem::new(kind, Some(&key.topic), detail)
        });
        problems.collect()
    }

    /// Requests the progress of a mirror's partitions from their leaders.
    pub(super) async fn progress(&self, name: &str) -> Progress {
        let responses = self.broadcast(PeerMirrorRequest::Progress(name.to_owned())).await;
        let image = self.node.image.load();
        let mut all = Progress::new();
        for (node, response) in responses {
            let Ok(PeerMirrorResponse::Progress(copies)) = response else { continue };
            for copy in copies {
                // A deposed leader may still respond.
                if image.topics().partition(copy.id).is_some_and(|state| state.leader == Some(node))
                {
                    all.insert(copy.id, copy);
                }
            }
        }
        all
    }

    pub(super) fn export_metrics(&self) {
        let image = self.node.image.load();
        let now_ms = self.node.clock.wall_ms();
        let running = lock(&self.running);
        let reports =
            Vec::from_iter(running.values().filter_map(|mirror| lock(&mirror.exported).clone()));
        let series = |value: &dyn Fn(&MirrorReport) -> f64| {
            let copying = reports.iter().filter(|report| !report.is_promoted);
            Vec::from_iter(copying.map(|report| ([report.definition.name.clone()], value(report))))
        };
        let age_ms = |report: &MirrorReport| {
            let mirror = image.mirrors().get(&report.definition.name);
            match (report.round_age_ms, mirror) {
                (Some(age_ms), _) => age_ms,
                (None, Some(mirror)) => distance(mirror.created_ms, now_ms),
                (None, None) => 0,
            }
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
        export_ways_back(metrics, &reports);
    }
}

fn export_ways_back(metrics: &MirrorMetrics, reports: &[MirrorReport]) {
    let mut lag_records = Vec::new();
    let mut lag_seconds = Vec::new();
    let mut round_age_seconds = Vec::new();
    let mut broken = Vec::new();
    for mirror in reports {
        let Some(way_back) = &mirror.way_back else { continue };
        let name = &mirror.definition.name;
        broken.push(([name.clone()], f64::from(!way_back.problems(name).is_empty())));
        if let Some(report) = way_back.current_report() {
            lag_records.push(([name.clone()], report.lag_records as f64));
            lag_seconds.push(([name.clone()], report.lag_ms as f64 / 1000.0));
            round_age_seconds.push(([name.clone()], report.round_age_ms as f64 / 1000.0));
        }
    }
    metrics.way_back_lag_records.replace(lag_records);
    metrics.way_back_lag_seconds.replace(lag_seconds);
    metrics.way_back_round_age_seconds.replace(round_age_seconds);
    metrics.way_back_broken.replace(broken);
}

impl Facts<'_> {
    fn topic(
        &self,
        topic_id: TopicId,
        topic: &MirroredTopic,
        findings: &mut Findings,
    ) -> TopicReport {
        let mirrors = self.image.mirrors();
        let name = self.image.topics().get_by_id(topic_id).map_or("", |topic| topic.name());
        let state = match (topic.promoted_ms, mirrors.is_mirrored(topic_id)) {
            (None, _) => TopicState::Copying,
            (Some(_), true) => TopicState::Promoting,
            (Some(_), false) => TopicState::Promoted,
        };
        let mut report = TopicReport {
            name: name.to_owned(),
            state,
            partition_count: topic.partitions,
            ..TopicReport::default()
        };
        if topic.partition_ids(topic_id).any(|id| mirrors.partition(id).missed_below.is_some()) {
            findings
                .differences
                .add_topic("The source has deleted records before they were copied", name);
        }
        for id in topic.partition_ids(topic_id) {
            let mut partition = self.partition(id);
            if state == TopicState::Copying {
                self.add_lag(&mut report, id, topic);
                if let Some(problem) = self.problem_of(id) {
                    report.state = match (problem.kind, report.state) {
                        (MirrorProblemKind::Stopped, _) => TopicState::Stopped,
                        (MirrorProblemKind::Unverified, TopicState::Copying) => {
                            TopicState::Unverified
                        }
                        (_, state) => state,
                    };
                    findings.add_partition_problem(name, id.partition, &problem);
                    partition.problem = Some(problem.detail);
                }
            } else if state == TopicState::Promoted
                && let Some(copy) = self.progress.get(&id)
                && let Some(error) = &copy.error
            {
                findings.differences.add_topic(UNREAD_MARKERS, name);
                partition.problem = Some(error.clone());
            }
            report.partitions.push(partition);
        }
        report
    }

    fn partition(&self, id: TopicIdPartition) -> PartitionReport {
        let copy = self.progress.get(&id);
        let cut_over = self.image.mirrors().partition(id).cut_over;
        PartitionReport {
            partition: id.partition,
            end_offset: copy.map(|copy| copy.log_end_offset.0),
            source_end_offset: self.source_end(id).map(|offset| offset.0),
            cut_over_offset: cut_over.map(|cut_over| cut_over.offset.0),
            open_transactions: copy.map_or(0, |copy| copy.open_transactions),
            problem: None,
        }
    }

    /// Returns the highest end offset that the last cycle or the leader has seen at the source.
    fn source_end(&self, id: TopicIdPartition) -> Option<Offset> {
        let in_cycle = self.status.outcome.source_ends.get(&id).copied();
        let in_fetch = self.progress.get(&id).and_then(|copy| copy.source_end_offset);
        in_cycle.max(in_fetch)
    }

    fn add_lag(&self, report: &mut TopicReport, id: TopicIdPartition, topic: &MirroredTopic) {
        let mut caught_up_ms = self.image.mirrors().caught_up_ms(topic);
        if let Some(copy) = self.progress.get(&id) {
            caught_up_ms = caught_up_ms.max(copy.caught_up_ms);
            if let Some(source_end) = self.source_end(id) {
                let next = copy.log_end_offset.max(copy.log_start_offset);
                report.lag_records =
                    report.lag_records.saturating_add(distance(next.0, source_end.0));
            }
        }
        report.lag_ms = report.lag_ms.max(distance(caught_up_ms, self.now_ms));
    }

    /// Returns the comparison of the groups in the topics that are still copied, by group.
    fn groups(&self) -> Vec<GroupReport> {
        let outcome = &self.status.outcome;
        let Some(compared) = &outcome.groups else { return Vec::new() };
        let mut groups = Vec::new();
        for key in BTreeSet::from_iter(compared.offsets.keys().chain(&outcome.running)) {
            let GroupTopic { group, topic_id } = key;
            let Some(topic) = self.image.topics().get_by_id(*topic_id) else { continue };
            if !is_being_copied(self.image, *topic_id) {
                continue;
            }
            let mut report = GroupReport {
                group: group.clone(),
                topic: topic.name().to_owned(),
                state: GroupState::Equal,
                is_running: outcome.running.contains(key),
                detail: None,
            };
            if let Some(offsets) = compared.offsets.get(key)
                && offsets.state != OffsetState::Equal
            {
                report.state = to_group_state(offsets.state);
                report.detail = Some(describe_offsets(topic.name(), offsets));
            }
            groups.push(report);
        }
        groups
    }

    fn problem_of(&self, id: TopicIdPartition) -> Option<MirrorProblem> {
        let stored = self.image.mirrors().partition(id);
        if let Some(stop) = stored.stop {
            return Some(describe_stop(stop));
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

impl Findings {
    fn add_partition_problem(&mut self, topic: &str, partition: i32, problem: &MirrorProblem) {
        // A failure of the whole source would otherwise appear for each partition.
        let mut first = self.problems.iter().take(PROBLEMS_PER_KIND);
        if first.any(|known| known.detail == problem.detail) {
            return;
        }
        let remedy = problem.remedy.as_deref();
        let cause = format!("{topic}-{partition}: {}", problem.cause);
        self.problems
            .push(MirrorProblem::new(problem.kind, Some(topic), cause).with_remedy(remedy));
    }

    fn add_groups(&mut self, groups: &[GroupReport]) {
        let mut conflicts = BTreeSet::new();
        for GroupReport { group, topic, state, .. } in groups {
            match state {
                GroupState::Conflict => {
                    conflicts.insert(group);
                }
                GroupState::Unknown => {
                    let text = format!(
                        "the source no longer shows the group {group}, so its offsets in this \
                         cluster may be outdated; let the mirror's user describe it, start its \
                         coordinator, or delete the group in this cluster"
                    );
                    self.problems.push(MirrorProblem::new(
                        MirrorProblemKind::Failing,
                        Some(topic),
                        text,
                    ));
                }
                GroupState::Equal | GroupState::Moved | GroupState::Behind => {}
            }
        }
        let text = "These groups may have consumed in both clusters, and have different offsets";
        self.differences.add(text, conflicts);
    }
}

fn to_group_state(state: OffsetState) -> GroupState {
    match state {
        OffsetState::Equal => GroupState::Equal,
        OffsetState::Moved => GroupState::Moved,
        OffsetState::Behind => GroupState::Behind,
        OffsetState::Unknown => GroupState::Unknown,
        OffsetState::Conflict => GroupState::Conflict,
    }
}

fn describe_offsets(topic: &str, compared: &ComparedOffset) -> String {
    let describe = |offset: Option<Offset>| match offset {
        Some(offset) => format!("offset {offset}"),
        None => "no offset".to_owned(),
    };
    let here = describe(compared.here);
    let source = match compared.state {
        OffsetState::Unknown => "an unknown one".to_owned(),
        _ => describe(compared.source),
    };
    format!("{here} of {topic}-{} in this cluster, and {source} at the source", compared.partition)
}

/// Returns why a partition has stopped, and what to do.
pub(super) fn describe_stop(Stop { cause, offset }: Stop) -> MirrorProblem {
    let choice = "promote the topic with --force to keep this copy, or delete it in this \
        cluster to copy it again";
    let (cause, remedy) = match cause {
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
    };
    MirrorProblem::new(MirrorProblemKind::Stopped, None, cause).with_remedy(remedy)
}

fn distance(from: i64, to: i64) -> u64 {
    u64::try_from(to.saturating_sub(from)).unwrap_or(0)
}
