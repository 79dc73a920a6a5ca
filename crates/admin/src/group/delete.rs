//! Deletes a group, or its offsets in some topics.

use kafka_protocol::messages::{
    DeleteGroupsRequest, OffsetDeleteRequest,
    offset_delete_request::{OffsetDeleteRequestPartition, OffsetDeleteRequestTopic},
};
use tidelog_client::{
    Cluster,
    request_builders::{CoordinatorType, group_id, topic_name},
};
use tidelog_types::ErrorCode;

use super::{
    queries::{self, Group},
    require_empty,
    share::{self, SHARE},
};
use crate::{
    command_error::{Exit, Failure},
    offset_lookup::Offsets,
    text::shell_operand,
};

/// The newest DeleteGroups version that every broker since Kafka 1.1 supports.
const DELETE_GROUPS_VERSION: i16 = 1;

/// Fails unless the group exists and has no members.
pub async fn check_deletable(cluster: &mut Cluster, name: &str) -> Result<(), Failure> {
    require_empty(&find(cluster, name).await?, "delete the group")
}

/// Deletes an empty group with all its offsets.
pub async fn delete_group(cluster: &mut Cluster, name: &str) -> Result<(), Failure> {
    let client = cluster.coordinator(CoordinatorType::Group, name).await?;
    let request = DeleteGroupsRequest::default().with_groups_names(vec![group_id(name)]);
    let context = format!("cannot delete group {name}");
    let response = client.call(&request, DELETE_GROUPS_VERSION).await;
    let response = response.map_err(|error| Failure::from(&error).context(&context))?;
    match response.results.first().map_or(-1, |group| group.error_code) {
        0 => Ok(()),
        code if code == ErrorCode::NonEmptyGroup.code() => {
            let what = format!("group {name} has members again and was not deleted");
            Err(Failure::new(Exit::Failed, what))
        }
        code => Err(Failure::from_code(code, context, None)),
    }
}

/// A planned deletion of a group's offsets in one topic.
pub struct OffsetDeletion<'a> {
    group: Group,
    topic: &'a str,
    /// The committed offsets that will be deleted.
    pub offsets: Offsets,
}

impl<'a> OffsetDeletion<'a> {
    /// Finds the offsets of the `requested` partitions, or of all. Fails if one of them has none,
    /// or if the group still consumes the topic.
    pub async fn plan(
        cluster: &mut Cluster,
        name: &str,
        topic: &'a str,
        requested: &[i32],
    ) -> Result<Self, Failure> {
        let group = find(cluster, name).await?;
        if group.kind == SHARE {
            require_empty(&group, "delete the group's offsets")?;
            if !requested.is_empty() {
                let what = format!("share group {name} can delete offsets only for a whole topic");
                return Err(Failure::new(Exit::Usage, what).tip("leave out --partition"));
            }
        }
        if group.members.iter().flat_map(|it| &it.partitions).any(|(of, _)| of == topic) {
            return Err(still_subscribed(name, topic));
        }
        let (mut offsets, _) = queries::progress(cluster, name, group.kind).await?;
        offsets.retain(|(of, index), _| {
            of == topic && (requested.is_empty() || requested.contains(index))
        });
        let missing = requested.iter().find(|it| !offsets.contains_key(&(topic.to_owned(), **it)));
        if missing.is_some() || offsets.is_empty() {
            cluster.find_topics(&[topic.to_owned()]).await?;
            let partition = missing.map(|it| format!("partition {it} of ")).unwrap_or_default();
            let what = format!("group {name} has no offset in {partition}topic {topic}");
            let tip = format!("`tidelog group describe {}` lists its offsets", shell_operand(name));
            return Err(Failure::new(Exit::NotFound, what).tip(tip));
        }
        Ok(OffsetDeletion { group, topic, offsets })
    }

    pub async fn apply(&self, cluster: &mut Cluster) -> Result<(), Failure> {
        let (name, topic) = (&self.group.name, self.topic);
        let what = format!("cannot delete the offsets of group {name} in topic {topic}");
        if self.group.kind == SHARE {
            return share::delete_offsets(cluster, name, topic, &what).await;
        }
        let partitions = (self.offsets.keys())
            .map(|(_, index)| OffsetDeleteRequestPartition::default().with_partition_index(*index));
        let deleted = OffsetDeleteRequestTopic::default()
            .with_name(topic_name(topic))
            .with_partitions(partitions.collect());
        let request =
            OffsetDeleteRequest::default().with_group_id(group_id(name)).with_topics(vec![deleted]);
        let client = cluster.coordinator(CoordinatorType::Group, name).await?;
        let response = client.call(&request, 0).await;
        let response = response.map_err(|error| Failure::from(&error).context(&what))?;
        let partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
        let mut codes = partitions.map(|it| it.error_code).chain([response.error_code]);
        match codes.find(|code| *code != 0) {
            None => Ok(()),
            Some(code) if code == ErrorCode::GroupSubscribedToTopic.code() => {
                Err(still_subscribed(name, topic))
            }
            Some(code) => Err(Failure::from_code(code, what, None)),
        }
    }
}

async fn find(cluster: &mut Cluster, name: &str) -> Result<Group, Failure> {
    match queries::describe(cluster, name).await? {
        Some(group) => Ok(group),
        None => Err(queries::unknown_group(cluster, name).await),
    }
}

fn still_subscribed(group: &str, topic: &str) -> Failure {
    Failure::new(Exit::Failed, format!("group {group} is subscribed to topic {topic}"))
        .tip("first stop the members that consume this topic, or change their subscription")
}
