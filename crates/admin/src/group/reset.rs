//! Plans and commits new offsets for a group.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::protocol::StrBytes;
use serde_json::{Value, json};
use tidelog_client::{
    Cluster,
    request_builders::{CoordinatorType, OFFSET_COMMIT_VERSION, offset_commit, topic_name},
};
use tidelog_types::ErrorCode;

use super::{losses, queries, require_empty, running_reset, share};
use crate::{
    command_error::{Exit, Failure},
    connection_errors::backoff_or_fail,
    offset_argument::Position,
    offset_lookup::{self, Isolation, OffsetRange, Offsets, Partition, select_partitions},
    text::{abbreviated_list, count},
};

/// The metadata of a commit whose leader epoch is known to belong to its offset.
pub const EXACT_EPOCH: &str = "tidelog consume";

/// A group's offset in one partition, before and after the reset.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OffsetChange {
    pub partition: Partition,
    pub from: Option<i64>,
    pub to: i64,
}

impl OffsetChange {
    pub fn to_json(&self) -> Value {
        json!({
            "topic": self.partition.0,
            "partition": self.partition.1,
            "from": self.from,
            "to": self.to,
            "change": self.change(),
        })
    }

    pub fn change(&self) -> String {
        match self.from.map(|from| self.to - from) {
            None => "new".to_owned(),
            Some(0) => "stays".to_owned(),
            Some(skipped @ 1..) => format!("{} skipped", count(skipped, "record")),
            Some(again) => format!("{} read again", count(-again, "record")),
        }
    }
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

/// What a reset may do besides changing offsets.
#[derive(Debug, Clone, Copy, Default)]
pub struct ResetOptions {
    pub may_create: bool,
    pub may_remove_members: bool,
}

/// A group that could be reset when it was described.
pub struct GroupToReset<'a> {
    name: &'a str,
    kind: &'static str,
    assigned: BTreeSet<Partition>,
    /// A Streams group fills these again from its sources, so they are reset only on request.
    repartition_topics: BTreeSet<String>,
    /// Whether the reset must go through [`running_reset`].
    pub is_running: bool,
}

impl<'a> GroupToReset<'a> {
    /// Fails if the group has members or doesn't exist, unless the options allow that.
    pub async fn find(
        cluster: &mut Cluster,
        name: &'a str,
        options: ResetOptions,
    ) -> Result<Self, Failure> {
        let is_running = options.may_remove_members;
        let group = match queries::describe(cluster, name).await? {
            Some(group) => group,
            None if options.may_create => {
                return Ok(GroupToReset {
                    name,
                    kind: "classic",
                    assigned: BTreeSet::new(),
                    repartition_topics: BTreeSet::new(),
                    is_running,
                });
            }
            None => return Err(queries::unknown_group(cluster, name).await),
        };
        let is_share = group.kind == share::SHARE;
        if is_share {
            require_empty(&group, "reset a share group's offsets")?;
        } else if !is_running {
            let flag =
                if cluster.is_relayed() { "choose \"While it runs\"" } else { "add --running" };
            require_empty(&group, &format!("reset the group's offsets, or {flag}"))?;
        }
        let assigned = group.members.into_iter().flat_map(|member| member.partitions).collect();
        let subtopologies = group.streams.into_iter().flat_map(|it| it.topology.subtopologies);
        let repartition_topics =
            subtopologies.flat_map(|it| it.repartition_sources).map(|it| it.name).collect();
        Ok(GroupToReset {
            name,
            kind: group.kind,
            assigned,
            repartition_topics,
            is_running: is_running && !is_share,
        })
    }

    /// Resolves the target in the `requested` partitions of each topic, or in all of them. Without
    /// `topics`, it takes those in which the group has offsets.
    pub async fn plan(
        &self,
        cluster: &mut Cluster,
        topics: &[String],
        requested: &[i32],
        target: &Target,
    ) -> Result<Vec<OffsetChange>, Failure> {
        let (committed, _) = queries::progress(cluster, self.name, self.kind).await?;
        let partitions = match target {
            Target::Offsets(offsets) => existing_partitions(cluster, offsets).await?,
            _ => self.select(cluster, &committed, topics, requested).await?,
        };
        let ranges =
            offset_lookup::offset_ranges(cluster, &partitions, Isolation::ReadUncommitted).await?;
        let targets = match target {
            Target::Position(to) => offset_lookup::resolve(cluster, &ranges, *to).await?,
            Target::Skip(offset) => behind_record(*offset, &ranges, &committed)?,
            Target::Offsets(offsets) => (ranges.into_iter())
                .map(|(it, range)| (it.clone(), offsets[&it].clamp(range.start, range.end)))
                .collect(),
        };
        let change = |(partition, to)| OffsetChange {
            from: committed.get(&partition).copied(),
            partition,
            to,
        };
        Ok(targets.into_iter().map(change).collect())
    }

    /// Returns what the changes of a running group do besides moving its offsets.
    pub async fn warnings(
        &self,
        cluster: &mut Cluster,
        target: &Target,
        changes: &[OffsetChange],
    ) -> Result<Vec<String>, Failure> {
        if !self.is_running {
            return Ok(Vec::new());
        }
        let mut warnings =
            running_reset::warnings(&running_reset::describe(cluster, self.name).await?);
        if let (Target::Skip(offset), [OffsetChange { from, .. }]) = (target, changes) {
            let earlier =
                from.map_or("all records".to_owned(), |from| count(offset - from, "record"));
            warnings.extend((*from != Some(*offset)).then(|| {
                format!("this also skips {earlier} before offset {offset}, not yet committed")
            }));
        }
        warnings.extend(running_reset::partial_undo(changes));
        let mut offsets = queries::committed(cluster, self.name).await?;
        offsets.extend(changes.iter().map(|it| (it.partition.clone(), it.to)));
        let uncommitted = self.assigned.iter().filter(|it| !offsets.contains_key(it));
        let names = Vec::from_iter(uncommitted.map(|(topic, index)| format!("{topic}-{index}")));
        if !names.is_empty() {
            warnings.push(format!(
                "nothing is committed in {}. With auto.offset.reset=latest, the members skip the \
                 records there that they have not read",
                abbreviated_list(&names)
            ));
        }
        Ok(warnings)
    }

    async fn select(
        &self,
        cluster: &mut Cluster,
        committed: &Offsets,
        topics: &[String],
        requested: &[i32],
    ) -> Result<Vec<Partition>, Failure> {
        let mut topics = topics.to_vec();
        if topics.is_empty() {
            topics.extend(committed.keys().map(|(topic, _)| topic.clone()));
            topics.dedup();
            topics.retain(|topic| !self.repartition_topics.contains(topic));
        }
        if topics.is_empty() {
            let why = format!("group {} has no offset in a topic that you may see", self.name);
            return Err(Failure::new(Exit::Usage, why).tip("name the topics with --topic"));
        }
        cluster.find_topics(&topics).await?;
        let mut partitions = Vec::new();
        for topic in &topics {
            partitions.extend(select_partitions(cluster, topic, requested)?);
        }
        Ok(partitions)
    }

    /// Stores the offsets of a group that is not running.
    pub async fn commit(&self, cluster: &mut Cluster, offsets: &Offsets) -> Result<(), Failure> {
        match self.kind {
            share::SHARE => share::reset(cluster, self.name, offsets).await?,
            _ => commit_offsets(cluster, self.name, offsets, |_| -1).await?,
        }
        let topics = offsets.keys().map(|(topic, _)| topic.clone()).collect();
        losses::end_notes(cluster, self.name, topics).await;
        Ok(())
    }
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
    let mut topics: BTreeMap<&str, Vec<(i32, i64)>> = BTreeMap::new();
    for ((topic, partition), offset) in offsets {
        topics.entry(topic).or_default().push((*partition, *offset));
    }
    let retries = cluster.retry.start();
    for (topic, offsets) in topics {
        let mut request = offset_commit(group, topic_name(topic), offsets);
        for partition in request.topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
            partition.committed_leader_epoch = leader_epoch(partition.partition_index);
            if partition.committed_leader_epoch >= 0 {
                partition.committed_metadata = Some(StrBytes::from_static_str(EXACT_EPOCH));
            }
        }
        let what = format!("cannot commit the offsets of group {group} in topic {topic}");
        loop {
            let client = cluster.coordinator(CoordinatorType::Group, group).await?;
            let response = match client.call(&request, OFFSET_COMMIT_VERSION).await {
                Ok(response) => response,
                Err(error) if error.is_retriable() => {
                    retries.backoff(Failure::from(&error).context(&what)).await?;
                    continue;
                }
                Err(error) => return Err(Failure::from(&error).context(&what)),
            };
            let partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
            let Some(code) = partitions.map(|it| it.error_code).find(|code| *code != 0) else {
                break;
            };
            let has_members = [ErrorCode::UnknownMemberId, ErrorCode::IllegalGeneration];
            if has_members.iter().any(|known| known.code() == code) {
                let what = format!(
                    "group {group} has members again, so its offsets in {topic} were not reset"
                );
                return Err(Failure::new(Exit::Failed, what));
            }
            backoff_or_fail(retries, code, &what).await?;
        }
    }
    Ok(())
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
            let moved = OffsetChange { partition: ("t".to_owned(), 0), from, to };
            assert_eq!(moved.change(), expected);
        }
    }
}
