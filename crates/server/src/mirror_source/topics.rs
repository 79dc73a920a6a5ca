//! Lists the source's topics.

use std::{collections::BTreeMap, sync::Arc};

use kafka_protocol::messages::{MetadataResponse, metadata_response::MetadataResponseTopic};
use tidelog_broker::mirror::{SourceLeadership, SourceListing, SourceTopic};
use tidelog_types::{BrokerId, ErrorCode, LeaderEpoch, Uuid};

use super::{
    Result,
    connection::{check, error, malformed},
    groups::OFFSETS_TOPIC,
    session::Session,
};

/// The longest name of a topic, and the longest cluster id.
const NAME_BYTES_MAX: usize = 249;

pub(super) async fn list(
    session: &mut Session,
    names: Option<Vec<Arc<str>>>,
) -> Result<SourceListing> {
    let mut names = names.map(|names| Vec::from_iter(names.iter().map(ToString::to_string)));
    names.iter_mut().for_each(|names| names.sort_unstable());
    let mut listing = to_listing(&session.metadata(names.as_deref()).await?)?;
    match &names {
        Some(names) => listing
            .topics
            .retain(|name, _| names.binary_search_by(|it| it.as_str().cmp(name)).is_ok()),
        None => session.sees_offsets_topic = listing.topics.contains_key(OFFSETS_TOPIC),
    }
    let topics = listing.topics.values_mut().flatten();
    for partition in topics.flat_map(|topic| &mut topic.partitions) {
        partition.leader.take_if(|leader| !session.addresses.contains_key(leader));
    }
    if names.is_none() {
        let leaders = listing.topics.iter().filter_map(|(name, topic)| {
            let partitions = topic.as_ref().ok()?.partitions.iter();
            Some((Arc::clone(name), partitions.map(|it| it.leader).collect()))
        });
        session.leaders = leaders.collect();
    }
    Ok(listing)
}

pub(super) fn to_listing(metadata: &MetadataResponse) -> Result<SourceListing> {
    let is_name = |name: &&str| (1..=NAME_BYTES_MAX).contains(&name.len());
    let cluster_id = metadata.cluster_id.as_deref().filter(is_name);
    let cluster_id = cluster_id.ok_or_else(|| malformed("no valid cluster id"))?.to_owned();
    let mut topics = BTreeMap::new();
    for topic in &metadata.topics {
        let name = topic.name.as_ref().map(|name| name.as_str()).filter(is_name);
        let name = name.ok_or_else(|| malformed("a topic without a valid name"))?;
        if topic.error_code != ErrorCode::UnknownTopicOrPartition.code()
            && topics.insert(Arc::from(name), to_topic(name, topic)).is_some()
        {
            return Err(malformed(format!("the topic {name} twice")));
        }
    }
    Ok(SourceListing { cluster_id, topics })
}

fn to_topic(name: &str, topic: &MetadataResponseTopic) -> Result<SourceTopic> {
    check(topic.error_code, "Describe", format_args!("the topic {name}"))?;
    let id = Uuid(topic.topic_id.into_bytes());
    if id.is_zero() {
        return Err(error(
            "the source's topic has no id; it needs inter.broker.protocol.version 2.8 or later",
        ));
    }
    let mut partitions = Vec::from_iter(&topic.partitions);
    partitions.sort_by_key(|partition| partition.partition_index);
    if partitions.is_empty() || (0..).zip(&partitions).any(|(i, it)| it.partition_index != i) {
        return Err(malformed("a topic whose partitions are not numbered from 0 without a gap"));
    }
    let partitions = partitions.into_iter().map(|it| SourceLeadership {
        // A request with a negative epoch would pass every leader's check.
        leader: (it.leader_id.0 >= 0 && it.leader_epoch >= 0).then_some(BrokerId(it.leader_id.0)),
        leader_epoch: LeaderEpoch(it.leader_epoch.max(0)),
        replicas: it.replica_nodes.len(),
        in_sync: it.isr_nodes.len(),
    });
    Ok(SourceTopic { id, partitions: partitions.collect() })
}
