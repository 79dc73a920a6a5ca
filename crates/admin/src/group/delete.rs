//! Deletes a group, or its offsets in some topics.

use std::collections::BTreeSet;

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
    batch::GroupBatch,
    queries::{self, Group},
    require_empty, running_reset,
    share::{self, SHARE},
};
use crate::{
    advice,
    advice::suggest,
    command_error::{Exit, Failure},
    offset_lookup::Offsets,
};

/// The newest DeleteGroups version that every broker since Kafka 1.1 supports.
const DELETE_GROUPS_VERSION: i16 = 1;

/// Fails unless all these groups exist and are stopped.
pub async fn check_deletable(cluster: &mut Cluster, names: &[String]) -> Result<(), Failure> {
    for batch in GroupBatch::find(cluster, names.iter().map(String::as_str)).await? {
        let groups = queries::existing(cluster, &batch).await?;
        for (group, report) in groups.values().zip(batch.reports(cluster).await?) {
            require_empty(group, "delete the group")?;
            if report.last_reset.awaits_members {
                return Err(running_reset::awaits_members(&group.name));
            }
        }
    }
    Ok(())
}

/// Deletes an empty group with all its offsets.
pub async fn delete_group(cluster: &mut Cluster, name: &str) -> Result<(), Failure> {
    delete_groups(cluster, &[name.to_owned()], &mut BTreeSet::new()).await
}

/// Deletes empty groups, and adds them to `deleted`. Some may be deleted although it fails.
pub async fn delete_groups(
    cluster: &mut Cluster,
    names: &[String],
    deleted: &mut BTreeSet<String>,
) -> Result<(), Failure> {
    for batch in GroupBatch::find(cluster, names.iter().map(String::as_str)).await? {
        let ids = batch.names.iter().map(|name| group_id(name));
        let request = DeleteGroupsRequest::default().with_groups_names(ids.collect());
        let context = |name: &str| format!("cannot delete group {name}");
        let response = batch.client.call(&request, DELETE_GROUPS_VERSION).await;
        let response =
            response.map_err(|error| Failure::from(&error).context(&context(batch.names[0])))?;
        let results = response.results;
        deleted.extend(
            results.iter().filter(|it| it.error_code == 0).map(|it| it.group_id.to_string()),
        );
        let Some(name) = batch.names.iter().find(|name| !deleted.contains(**name)) else {
            continue;
        };
        let result = results.iter().find(|it| it.group_id.as_str() == *name);
        let code = result.map_or(ErrorCode::UnknownServerError.code(), |it| it.error_code);
        if code == ErrorCode::NonEmptyGroup.code() {
            let what = format!("group {name} has members again and was not deleted");
            return Err(Failure::new(Exit::Failed, what));
        }
        return Err(Failure::from_code(code, context(name), None));
    }
    Ok(())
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
        let group = queries::find(cluster, name).await?;
        running_reset::require_none_rejoining(cluster, name).await?;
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
        let mut offsets = queries::offsets(cluster, name, group.kind).await?;
        let wanted = BTreeSet::from_iter(requested);
        offsets
            .retain(|(of, index), _| of == topic && (wanted.is_empty() || wanted.contains(index)));
        let missing = requested.iter().find(|it| !offsets.contains_key(&(topic.to_owned(), **it)));
        if missing.is_some() || offsets.is_empty() {
            cluster.find_topics(&[topic.to_owned()]).await?;
            let partition = missing.map(|it| format!("partition {it} of ")).unwrap_or_default();
            let what = format!("group {name} has no offset in {partition}topic {topic}");
            let tip = advice![suggest("group describe").operand(name), " lists its offsets"];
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

fn still_subscribed(group: &str, topic: &str) -> Failure {
    Failure::new(Exit::Failed, format!("group {group} is subscribed to topic {topic}"))
        .tip("first stop the members that consume this topic, or change their subscription")
}
