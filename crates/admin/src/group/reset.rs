//! Plans and commits new offsets for an empty group.

use std::collections::BTreeMap;

use kafka_protocol::protocol::StrBytes;
use serde_json::{Value, json};
use tidelog_client::{
    Cluster,
    request_builders::{CoordinatorType, OFFSET_COMMIT_VERSION, offset_commit, topic_name},
};
use tidelog_types::ErrorCode;

use super::{queries, require_empty, share};
use crate::{
    command_error::{Exit, Failure},
    connection_errors::backoff_or_fail,
    offset_argument::Position,
    offset_lookup::{self, Isolation, Offsets, Partition, select_partitions},
    text::count,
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

/// A group that had no members when it was described.
pub struct EmptyGroup<'a> {
    name: &'a str,
    kind: &'static str,
}

impl<'a> EmptyGroup<'a> {
    /// Fails if the group has members, or if it doesn't exist and may not be created.
    pub async fn find(
        cluster: &mut Cluster,
        name: &'a str,
        may_create: bool,
    ) -> Result<Self, Failure> {
        let kind = match queries::describe(cluster, name).await? {
            Some(group) => {
                require_empty(&group, "reset the group's offsets").map(|()| group.kind)?
            }
            None if may_create => "classic",
            None => return Err(queries::unknown_group(cluster, name).await),
        };
        Ok(EmptyGroup { name, kind })
    }

    /// Resolves `to` in the `requested` partitions of each topic, or in all of them. Without
    /// `topics`, it takes those in which the group has offsets.
    pub async fn plan(
        &self,
        cluster: &mut Cluster,
        topics: &[String],
        requested: &[i32],
        to: Position,
    ) -> Result<Vec<OffsetChange>, Failure> {
        let (committed, _) = queries::progress(cluster, self.name, self.kind).await?;
        let mut topics = topics.to_vec();
        if topics.is_empty() {
            topics.extend(committed.keys().map(|(topic, _)| topic.clone()));
            topics.dedup();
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
        let ranges =
            offset_lookup::offset_ranges(cluster, &partitions, Isolation::ReadUncommitted).await?;
        let targets = offset_lookup::resolve(cluster, &ranges, to).await?;
        Ok(targets
            .into_iter()
            .map(|(partition, to)| {
                let from = committed.get(&partition).copied();
                OffsetChange { partition, from, to }
            })
            .collect())
    }

    pub async fn commit(&self, cluster: &mut Cluster, offsets: &Offsets) -> Result<(), Failure> {
        match self.kind {
            share::SHARE => share::reset(cluster, self.name, offsets).await,
            _ => commit_offsets(cluster, self.name, offsets, |_| -1).await,
        }
    }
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
