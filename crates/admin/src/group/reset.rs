//! Plans and commits new offsets for a group.

use std::collections::{BTreeMap, BTreeSet};

use chrono::Utc;
use kafka_protocol::{messages::OffsetCommitRequest, protocol::StrBytes};
use serde::Serialize;
use tidelog_client::{
    Cluster,
    request_builders::{
        CoordinatorType, OFFSET_COMMIT_VERSION, group_id, offset_commit, topic_name,
    },
};
use tidelog_types::ErrorCode;

use super::{
    losses, queries, require_empty,
    running_reset::{self, Conditions, LastReset},
    share::{self, SHARE},
};
use crate::{
    command_error::{Exit, Failure},
    connection_errors::backoff_or_fail,
    offset_argument::{Position, show_time},
    offset_lookup::{self, Isolation, OffsetRange, Offsets, Partition, select_partitions},
    text::{abbreviated_list, count},
};

/// The metadata of a commit whose leader epoch is known to belong to its offset.
pub const EXACT_EPOCH: &str = "tidelog consume";
/// The most offsets that are sent in one request. Their records fit into one batch.
const OFFSETS_AT_ONCE: usize = 1_500;
const PREVIEW_AGAIN: &str = "nothing was changed. Preview the reset again";
const CREATE_TIP: &str = "--create creates it, but not as a share group: start and stop a share \
    consumer instead. A group in retention.groups needs no reset before its first start";

/// What a reset would do.
#[derive(Debug, Serialize)]
pub struct ResetPlan {
    pub group: String,
    /// The time to reset to, with its zone.
    pub time: Option<String>,
    pub partitions: Vec<OffsetChange>,
    pub warnings: Vec<String>,
    /// The number of members that the reset removes. Their commits change each `from`.
    pub members: usize,
    #[serde(skip)]
    method: ResetMethod,
}

/// A group's offset in one partition, before and after the reset.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct OffsetChange {
    pub topic: String,
    pub partition: i32,
    pub from: Option<i64>,
    pub to: i64,
    /// The effect, in words.
    pub change: String,
}

/// What the user has asked for.
#[derive(Debug)]
pub struct ResetSpec<'a> {
    pub group: &'a str,
    /// Without any, the topics in which the group has offsets.
    pub topics: &'a [String],
    /// Without any, all partitions.
    pub partitions: &'a [i32],
    pub target: Target,
    pub may_create: bool,
    pub may_remove_members: bool,
}

/// Where a reset moves a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    Position(Position),
    /// Behind the record at this offset, in one partition.
    Skip(i64),
    /// To these offsets, whatever topics and partitions are selected.
    Offsets(Offsets),
}

/// How a plan's offsets are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ResetMethod {
    Stopped,
    Running,
    ShareGroup,
}

/// A group that could be reset when it was described.
struct GroupToReset {
    method: ResetMethod,
    members: usize,
    assigned: BTreeSet<Partition>,
    /// A Streams group fills these again from its sources, so they are reset only on request.
    repartition_topics: BTreeSet<String>,
}

impl ResetPlan {
    /// Fails if the group has members or doesn't exist, unless `spec` allows that.
    pub async fn new(cluster: &mut Cluster, spec: &ResetSpec<'_>) -> Result<ResetPlan, Failure> {
        let group = GroupToReset::find(cluster, spec).await?;
        let committed = committed(cluster, spec.group, group.method).await?;
        let partitions = match &spec.target {
            Target::Offsets(offsets) => existing_partitions(cluster, offsets).await?,
            _ => group.select(cluster, spec, &committed).await?,
        };
        let ranges =
            offset_lookup::offset_ranges(cluster, &partitions, Isolation::ReadUncommitted).await?;
        let targets = match &spec.target {
            Target::Position(to) => offset_lookup::resolve(cluster, &ranges, *to).await?,
            Target::Skip(offset) => behind_record(*offset, &ranges, &committed)?,
            Target::Offsets(offsets) => (ranges.into_iter())
                .map(|(it, range)| (it.clone(), offsets[&it].clamp(range.start, range.end)))
                .collect(),
        };
        let changes = Vec::from_iter(targets.iter().map(|(partition, to)| {
            OffsetChange::new(partition.clone(), committed.get(partition).copied(), *to)
        }));
        let mut warnings = Vec::from_iter(out_of_range(&spec.target, &targets));
        if group.method == ResetMethod::Running {
            let report = running_reset::describe(cluster, spec.group).await?;
            warnings.extend(running_reset::warnings(&report));
            warnings.extend(also_skipped(&spec.target, &changes));
            warnings.extend(running_reset::partial_undo(&changes));
            warnings.extend(group.left_without_offset(&committed, &targets));
        }
        let time = match &spec.target {
            Target::Position(Position::Time(time)) => Some(show_time(time)),
            _ => None,
        };
        Ok(ResetPlan {
            group: spec.group.to_owned(),
            time,
            partitions: changes,
            warnings,
            members: group.members,
            method: group.method,
        })
    }

    /// Returns whether the reset removes the group's members, if it has any.
    pub fn is_running(&self) -> bool {
        self.method == ResetMethod::Running
    }

    /// Plans the same offsets again. Fails if a partition no longer has its new offset, or if a
    /// group without members has committed others since.
    pub async fn check_unchanged(
        &self,
        cluster: &mut Cluster,
        spec: &ResetSpec<'_>,
    ) -> Result<(), Failure> {
        let fixed = Offsets::from_iter(self.partitions.iter().map(|it| (it.key(), it.to)));
        let again = ResetSpec { target: Target::Offsets(fixed.clone()), ..*spec };
        let now = ResetPlan::new(cluster, &again).await?;
        if let Some(why) = now.beyond_end(&fixed) {
            let why = format!("the topic has changed since the preview: {why}");
            return Err(Failure::new(Exit::Failed, why).tip(PREVIEW_AGAIN));
        }
        if self.members > 0 {
            return Ok(());
        }
        let from = self.partitions.iter().filter_map(|it| Some((it.key(), it.from?)));
        now.check_previewed(&from.collect())
    }

    /// Describes a partition that ends before its offset in the plan's [`Target::Offsets`].
    pub fn beyond_end(&self, fixed: &Offsets) -> Option<String> {
        let change = self.partitions.iter().find(|it| it.to < fixed[&it.key()])?;
        Some(format!("{} ends at offset {}", change.name(), change.to))
    }

    /// Fails unless the plan starts from these offsets.
    pub fn check_previewed(&self, offsets: &Offsets) -> Result<(), Failure> {
        let has_moved = |change: &&OffsetChange| offsets.get(&change.key()).copied() != change.from;
        let Some(moved) = self.partitions.iter().find(has_moved) else { return Ok(()) };
        let (group, partition) = (&self.group, moved.name());
        let why =
            format!("the offset of group {group} in {partition} has changed since the preview");
        Err(Failure::new(Exit::Failed, why).tip(PREVIEW_AGAIN))
    }

    /// Stores the offsets, and returns the reset if the coordinator remembers it.
    /// `requires_unchanged` makes a running reset fail if the group has committed since its plan.
    pub async fn apply(
        &self,
        cluster: &mut Cluster,
        requires_unchanged: bool,
    ) -> Result<Option<LastReset>, Failure> {
        let group = &self.group;
        let remembered = match self.method {
            ResetMethod::Running => self.partitions.iter().collect(),
            ResetMethod::Stopped => self.replacing_last_reset(cluster).await?,
            ResetMethod::ShareGroup => Vec::new(),
        };
        let mut last_reset = None;
        if !remembered.is_empty() {
            let conditions =
                Conditions { is_unchanged: requires_unchanged, is_stopped: !self.is_running() };
            let report = running_reset::reset(cluster, group, &remembered, conditions).await?;
            last_reset = LastReset::of(group, &report);
        }
        let mut rest = Offsets::from_iter(self.partitions.iter().map(|it| (it.key(), it.to)));
        for change in remembered {
            rest.remove(&change.key());
        }
        if rest.is_empty() {
            return Ok(last_reset);
        }
        match self.method {
            ResetMethod::ShareGroup => share::reset(cluster, group, &rest).await?,
            _ => commit_offsets(cluster, group, &rest, |_| -1).await?,
        }
        let topics = rest.keys().map(|(topic, _)| topic.as_str()).collect();
        losses::end_notes(cluster, group, topics).await;
        Ok(last_reset)
    }

    /// Returns the changes of a stopped group that must replace a recent reset of the coordinator.
    /// It would take a plain commit for that of a consumer which has ignored the reset.
    async fn replacing_last_reset(
        &self,
        cluster: &mut Cluster,
    ) -> Result<Vec<&OffsetChange>, Failure> {
        let report = running_reset::last_reset(cluster, &self.group).await?.unwrap_or_default();
        let marked = BTreeSet::from_iter(report.offsets.iter().map(|it| (&it.topic, it.partition)));
        let all_fit = !marked.is_empty() && self.partitions.len() <= OFFSETS_AT_ONCE;
        let changes = self.partitions.iter();
        Ok(changes.filter(|it| all_fit || marked.contains(&(&it.topic, it.partition))).collect())
    }
}

impl OffsetChange {
    fn new((topic, partition): Partition, from: Option<i64>, to: i64) -> OffsetChange {
        let change = match from.map(|from| to - from) {
            None => "new".to_owned(),
            Some(0) => "stays".to_owned(),
            Some(skipped @ 1..) => format!("{} skipped", count(skipped, "record")),
            Some(again) => format!("{} read again", count(-again, "record")),
        };
        OffsetChange { topic, partition, from, to, change }
    }

    pub fn key(&self) -> Partition {
        (self.topic.clone(), self.partition)
    }

    pub(super) fn name(&self) -> String {
        format!("{}-{}", self.topic, self.partition)
    }
}

impl GroupToReset {
    async fn find(cluster: &mut Cluster, spec: &ResetSpec<'_>) -> Result<GroupToReset, Failure> {
        let mut found = GroupToReset {
            method: if spec.may_remove_members {
                ResetMethod::Running
            } else {
                ResetMethod::Stopped
            },
            members: 0,
            assigned: BTreeSet::new(),
            repartition_topics: BTreeSet::new(),
        };
        let group = match queries::describe(cluster, spec.group).await? {
            Some(group) => group,
            None if spec.may_create => return Ok(found),
            None if cluster.is_relayed() => {
                return Err(queries::unknown_group(cluster, spec.group).await);
            }
            None => {
                return Err(match queries::unknown_group(cluster, spec.group).await {
                    unknown @ Failure::Message { exit: Exit::NotFound, .. } => {
                        unknown.append_tip(CREATE_TIP)
                    }
                    failure => failure,
                });
            }
        };
        if group.kind == SHARE {
            require_empty(&group, "reset a share group's offsets")?;
            found.method = ResetMethod::ShareGroup;
        } else if !spec.may_remove_members {
            let flag =
                if cluster.is_relayed() { "choose \"While it runs\"" } else { "add --running" };
            // Apache Kafka sends no report, and can't reset a running group.
            let report = running_reset::last_reset(cluster, spec.group).await?;
            let or_running = report.as_ref().map(|_| format!(", or {flag}")).unwrap_or_default();
            require_empty(&group, &format!("reset the group's offsets{or_running}"))?;
            if report.is_some_and(|report| report.awaits_members) {
                let tip = format!("{flag}, or stop the members once they are back");
                return Err(running_reset::awaits_members(spec.group).tip(tip));
            }
        }
        found.members = group.members.len();
        found.assigned = group.members.into_iter().flat_map(|member| member.partitions).collect();
        let subtopologies = group.streams.into_iter().flat_map(|it| it.topology.subtopologies);
        found.repartition_topics =
            subtopologies.flat_map(|it| it.repartition_sources).map(|it| it.name).collect();
        Ok(found)
    }

    async fn select(
        &self,
        cluster: &mut Cluster,
        spec: &ResetSpec<'_>,
        committed: &Offsets,
    ) -> Result<Vec<Partition>, Failure> {
        let mut topics = spec.topics.to_vec();
        if topics.is_empty() {
            topics.extend(committed.keys().map(|(topic, _)| topic.clone()));
            topics.dedup();
            topics.retain(|topic| !self.repartition_topics.contains(topic));
        }
        if topics.is_empty() {
            let why = format!("group {} has no offset in a topic that you may see", spec.group);
            let tip =
                if cluster.is_relayed() { "enter a topic" } else { "name the topics with --topic" };
            return Err(Failure::new(Exit::Usage, why).tip(tip));
        }
        cluster.find_topics(&topics).await?;
        let mut partitions = Vec::new();
        for topic in &topics {
            partitions.extend(select_partitions(cluster, topic, spec.partitions)?);
        }
        Ok(partitions)
    }

    /// Warns of the assigned partitions that will have no offset when the members rejoin.
    fn left_without_offset(&self, committed: &Offsets, targets: &Offsets) -> Option<String> {
        let assigned = self.assigned.iter();
        let left = assigned.filter(|it| !committed.contains_key(it) && !targets.contains_key(it));
        let names = Vec::from_iter(left.map(|(topic, index)| format!("{topic}-{index}")));
        (!names.is_empty()).then(|| {
            format!(
                "nothing is committed in {}. With auto.offset.reset=latest, the members skip the \
                 records there that they have not read",
                abbreviated_list(&names)
            )
        })
    }
}

async fn committed(
    cluster: &mut Cluster,
    group: &str,
    method: ResetMethod,
) -> Result<Offsets, Failure> {
    match method {
        ResetMethod::ShareGroup => queries::offsets(cluster, group, SHARE).await,
        ResetMethod::Stopped | ResetMethod::Running => queries::committed(cluster, group).await,
    }
}

/// Warns of a target that some partitions don't have.
fn out_of_range(target: &Target, resolved: &Offsets) -> Option<String> {
    match *target {
        Target::Offsets(ref offsets) if offsets != resolved => {
            Some("an offset outside its partition becomes the start or the end".to_owned())
        }
        Target::Position(Position::Offset(offset)) if resolved.values().any(|to| *to < offset) => {
            Some(format!("a partition that ends before offset {offset} is reset to its end"))
        }
        Target::Position(Position::Offset(offset)) if resolved.values().any(|to| *to > offset) => {
            Some(format!("offset {offset} is deleted, so the start applies"))
        }
        Target::Position(Position::Time(time)) if time > Utc::now() => {
            let now = Utc::now().with_timezone(&time.timezone()).format("%F %T %:z");
            Some(format!(
                "this time is in the future, so the group skips all records up to now, which is \
                 {now}. Check the time zone"
            ))
        }
        _ => None,
    }
}

/// Warns of the records between the committed offset and the one to skip.
fn also_skipped(target: &Target, changes: &[OffsetChange]) -> Option<String> {
    let (Target::Skip(offset), [OffsetChange { from, .. }]) = (target, changes) else {
        return None;
    };
    let earlier = from.map_or("all records".to_owned(), |from| count(offset - from, "record"));
    (*from != Some(*offset))
        .then(|| format!("this also skips {earlier} before offset {offset}, not yet committed"))
}

async fn existing_partitions(
    cluster: &mut Cluster,
    offsets: &Offsets,
) -> Result<Vec<Partition>, Failure> {
    let mut topics: BTreeMap<String, Vec<i32>> = BTreeMap::new();
    offsets.keys().for_each(|(topic, index)| topics.entry(topic.clone()).or_default().push(*index));
    cluster.find_topics(&Vec::from_iter(topics.keys().cloned())).await?;
    for (topic, indexes) in &topics {
        select_partitions(cluster, topic, indexes)?;
    }
    Ok(offsets.keys().cloned().collect())
}

/// Returns the offset that skips a record which the group has still to commit.
fn behind_record(
    offset: i64,
    ranges: &BTreeMap<Partition, OffsetRange>,
    committed: &Offsets,
) -> Result<Offsets, Failure> {
    let Some((partition, range)) = ranges.first_key_value().filter(|_| ranges.len() == 1) else {
        return Err(Failure::new(
            Exit::Usage,
            "to skip a record, name one topic and one partition",
        ));
    };
    let name = format!("{}-{}", partition.0, partition.1);
    if !(range.start..range.end).contains(&offset) {
        let why = format!(
            "{name} has no offset {offset}: it starts at {} and ends before {}",
            range.start, range.end
        );
        return Err(Failure::new(Exit::NotFound, why));
    }
    if let Some(next) = committed.get(partition).filter(|next| **next > offset) {
        let why =
            format!("the group has already passed offset {offset} of {name}: it is at {next}");
        return Err(Failure::new(Exit::Failed, why));
    }
    Ok([(partition.clone(), offset + 1)].into())
}

/// Commits offsets without a member id, which brokers accept only for an empty group.
pub(crate) async fn commit_offsets(
    cluster: &mut Cluster,
    group: &str,
    offsets: &Offsets,
    leader_epoch: impl Fn(i32) -> i32,
) -> Result<(), Failure> {
    let retries = cluster.retry.start();
    for offsets in Vec::from_iter(offsets).chunks(OFFSETS_AT_ONCE) {
        let request = commit_request(group, offsets, &leader_epoch);
        let what =
            |topic: &str| format!("cannot commit the offsets of group {group} in topic {topic}");
        loop {
            let client = cluster.coordinator(CoordinatorType::Group, group).await?;
            let response = match client.call(&request, OFFSET_COMMIT_VERSION).await {
                Ok(response) => response,
                Err(error) => {
                    let failure = Failure::from(&error).context(&what(&request.topics[0].name));
                    if !error.is_retriable() {
                        return Err(failure);
                    }
                    retries.backoff(failure).await?;
                    continue;
                }
            };
            let failed = response.topics.iter().find_map(|topic| {
                let code = topic.partitions.iter().map(|it| it.error_code).find(|code| *code != 0);
                Some((topic.name.as_str(), code?))
            });
            let Some((topic, code)) = failed else { break };
            let has_members = [ErrorCode::UnknownMemberId, ErrorCode::IllegalGeneration];
            if has_members.iter().any(|known| known.code() == code) {
                let what = format!(
                    "group {group} has members again, so its offsets in {topic} were not reset"
                );
                return Err(Failure::new(Exit::Failed, what));
            }
            backoff_or_fail(retries, code, &what(topic)).await?;
        }
    }
    Ok(())
}

fn commit_request(
    group: &str,
    offsets: &[(&Partition, &i64)],
    leader_epoch: impl Fn(i32) -> i32,
) -> OffsetCommitRequest {
    let topics = offsets.chunk_by(|(a, _), (b, _)| a.0 == b.0).flat_map(|of_topic| {
        let ((topic, _), _) = of_topic[0];
        let offsets = of_topic.iter().map(|((_, index), offset)| (*index, **offset));
        offset_commit(group, topic_name(topic), offsets).topics
    });
    let mut request = OffsetCommitRequest::default()
        .with_group_id(group_id(group))
        .with_generation_id_or_member_epoch(-1)
        .with_topics(topics.collect());
    for partition in request.topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
        partition.committed_leader_epoch = leader_epoch(partition.partition_index);
        if partition.committed_leader_epoch >= 0 {
            partition.committed_metadata = Some(StrBytes::from_static_str(EXACT_EPOCH));
        }
    }
    request
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_is_described_as_records_skipped_or_read_again() {
        for (from, to, expected) in [
            (None, 5, "new"),
            (Some(5), 5, "stays"),
            (Some(5), 6, "1 record skipped"),
            (Some(5), 0, "5 records read again"),
        ] {
            assert_eq!(OffsetChange::new(("t".to_owned(), 0), from, to).change, expected);
        }
    }
}
