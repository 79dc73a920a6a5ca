//! Reads the topics that the members of the source's groups read, and the groups' settings.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf as _, Bytes};
use kafka_protocol::messages::{
    ConsumerGroupDescribeRequest, DescribeConfigsRequest, DescribeGroupsRequest,
    list_groups_response::ListedGroup,
};
use tidelog_broker::mirror::SourceGroup;
use tidelog_client::{
    is_authorization_code,
    request_builders::{GROUP_RESOURCE, config_resource},
};

use super::{
    Result,
    connection::{Connection, try_join_requests},
    groups::GROUPS_PER_REQUEST,
};

/// The source of a setting that the group itself has (`DYNAMIC_GROUP_CONFIG`).
const GROUP_CONFIG: i8 = 8;

/// Fills [`SourceGroup::read_topics`]. Where the members' topics are unknown, as during a
/// rebalance, they are those in which the group has offsets.
pub(super) async fn add_read_topics(
    broker: &Connection,
    listed: &[ListedGroup],
    groups: &mut [SourceGroup],
) -> Result<()> {
    let running = listed.iter().filter(|it| !matches!(it.group_state.as_str(), "Empty" | "Dead"));
    let mut topics =
        BTreeMap::from_iter(running.clone().map(|it| (it.group_id.to_string(), BTreeSet::new())));
    let ids_of = |types: &[&str]| {
        let consumers = running.clone().filter(|it| it.protocol_type.as_str() == "consumer");
        let of_type =
            consumers.filter(|it| types.contains(&it.group_type.to_ascii_lowercase().as_str()));
        Vec::from_iter(of_type.map(|it| it.group_id.clone()))
    };
    for ids in ids_of(&["", "classic"]).chunks(GROUPS_PER_REQUEST) {
        for group in
            broker.call(&DescribeGroupsRequest::default().with_groups(ids.to_vec())).await?.groups
        {
            let subscribed =
                group.members.into_iter().filter_map(|it| subscribed_topics(it.member_metadata));
            topics
                .entry(group.group_id.to_string())
                .and_modify(|it| it.extend(subscribed.flatten()));
        }
    }
    for ids in ids_of(&["consumer"]).chunks(GROUPS_PER_REQUEST) {
        for group in broker
            .call(&ConsumerGroupDescribeRequest::default().with_group_ids(ids.to_vec()))
            .await?
            .groups
        {
            let read = group.members.iter().flat_map(|member| {
                let assigned =
                    member.target_assignment.topic_partitions.iter().map(|it| &it.topic_name);
                member.subscribed_topic_names.iter().chain(assigned).map(|name| name.to_string())
            });
            topics.entry(group.group_id.to_string()).and_modify(|it| it.extend(read));
        }
    }
    let streams = running.filter(|it| it.protocol_type.as_str() == "streams");
    let calls =
        Vec::from_iter(streams.clone().map(|it| broker.streams_topics(it.group_id.clone())));
    let streams = Vec::from_iter(streams.map(|it| it.group_id.to_string()));
    let topologies = try_join_requests(calls).await?;
    topics.extend(streams.iter().cloned().zip(topologies));
    for group in groups {
        let Some(read) = topics.remove(&group.id) else { continue };
        let with_offsets = || group.offsets.iter().map(|it| it.topic.clone()).collect();
        group.read_topics = if read.is_empty() { with_offsets() } else { read };
        group.may_read_any_topic = group.read_topics.is_empty() && streams.contains(&group.id);
    }
    Ok(())
}

/// Fills [`SourceGroup::configs`], except for classic groups, on which no setting has an effect.
/// Returns the groups for which the user may not.
pub(super) async fn add_configs(
    broker: &Connection,
    (listed, denied): (&[ListedGroup], &BTreeSet<String>),
    groups: &mut [SourceGroup],
) -> Result<Vec<String>> {
    let modern = listed
        .iter()
        .filter(|it| !matches!(it.group_type.to_ascii_lowercase().as_str(), "" | "classic"));
    let ids =
        Vec::from_iter(modern.map(|it| it.group_id.as_str()).filter(|id| !denied.contains(*id)));
    let (mut configs, mut denied) = (BTreeMap::new(), Vec::new());
    for ids in ids.chunks(GROUPS_PER_REQUEST) {
        let resources = ids.iter().map(|id| config_resource(GROUP_RESOURCE, id, None)).collect();
        for result in
            broker.call(&DescribeConfigsRequest::default().with_resources(resources)).await?.results
        {
            denied.extend(
                is_authorization_code(result.error_code).then(|| result.resource_name.to_string()),
            );
            let own = result.configs.iter().filter(|it| it.config_source == GROUP_CONFIG);
            let own =
                own.filter_map(|it| Some((it.name.to_string(), it.value.as_ref()?.to_string())));
            configs.insert(result.resource_name.to_string(), own.collect());
        }
    }
    groups
        .iter_mut()
        .for_each(|group| group.configs = configs.remove(&group.id).unwrap_or_default());
    Ok(denied)
}

/// Every version of the consumer protocol begins a subscription with its version and its topics.
fn subscribed_topics(mut subscription: Bytes) -> Option<Vec<String>> {
    subscription.try_get_i16().ok()?;
    let count = subscription.try_get_i32().ok()?;
    let topic = |_| {
        let length = usize::try_from(subscription.try_get_i16().ok()?)
            .ok()
            .filter(|it| *it <= subscription.len())?;
        String::from_utf8(subscription.split_to(length).to_vec()).ok()
    };
    (0..count).map(topic).collect()
}
