//! Fetches records and looks up offsets at the source's leaders.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::messages::{
    self, FetchRequest, ListOffsetsRequest,
    fetch_request::{FetchPartition, FetchTopic},
    fetch_response::PartitionData,
    list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic},
};
use tidelog_broker::mirror::{
    SourceFetch, SourceFetchResult, SourceListing, SourceOffsetKind, SourcePartition, SourceRecords,
};
use tidelog_client::request_builders::{metadata_of, topic_name};
use tidelog_types::{ErrorCode, Offset, ProducerId};

use super::{
    Result,
    connection::{Connection, check, error, malformed, try_join_requests},
    session::Session,
    topics::to_listing,
};

const CONSUMER: messages::BrokerId = messages::BrokerId(-1);
/// The first version of Fetch that names topics by id (KIP-516).
const TOPIC_IDS_FROM: i16 = 13;
const LOOKUPS_PER_REQUEST: usize = 1000;

pub(super) async fn fetch(
    session: &mut Session,
    fetch: SourceFetch,
) -> Result<Vec<SourceFetchResult>> {
    let Some((first, _)) = fetch.partitions.first() else { return Ok(Vec::new()) };
    let leader = session.leader(first.leader).await?;
    let has_ids = leader.version::<FetchRequest>()? >= TOPIC_IDS_FROM;
    let response = leader.call(&to_request(&fetch)).await?;
    check(response.error_code, "Read", "the mirrored topics")?;
    // An id never returns, so one that the broker still has was also there during the fetch.
    let mut listing = None;
    if !has_ids && !response.responses.is_empty() {
        let names = BTreeSet::from_iter(fetch.partitions.iter().map(|(it, _)| &it.topic));
        let names = Vec::from_iter(names.into_iter().map(ToString::to_string));
        listing = Some(to_listing(&leader.call(&metadata_of(Some(&names))).await?)?);
    }

    let mut found = BTreeMap::new();
    for topic in &response.responses {
        let key = if has_ids { &topic.topic_id.as_bytes()[..] } else { topic.topic.as_bytes() };
        found.extend(topic.partitions.iter().map(|it| ((key, it.partition_index), it)));
    }
    let is_throttled = response.throttle_time_ms > 0;
    let result = |(source, _): &(SourcePartition, Offset)| {
        let key = if has_ids { &source.topic_id.0[..] } else { source.topic.as_bytes() };
        match found.get(&(key, source.partition)) {
            Some(data) => to_result(source, data, listing.as_ref(), is_throttled)
                .unwrap_or_else(SourceFetchResult::Failed),
            None if is_throttled => SourceFetchResult::Omitted,
            None => SourceFetchResult::Failed(malformed("a fetch response without the partition")),
        }
    };
    Ok(fetch.partitions.iter().map(result).collect())
}

pub(super) async fn offsets(
    session: &mut Session,
    kind: SourceOffsetKind,
    partitions: Vec<SourcePartition>,
) -> Result<Vec<Result<Offset>>> {
    if partitions.is_empty() {
        return Ok(Vec::new());
    }
    let mut by_leader: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (index, partition) in partitions.iter().enumerate() {
        by_leader.entry(partition.leader).or_default().push((index, partition));
    }
    let ids = Vec::from_iter(by_leader.keys().copied());
    let (leaders, mut calls) = (session.brokers(&ids).await?, Vec::new());
    for (leader, led) in leaders.iter().zip(by_leader.values()) {
        calls.extend(led.chunks(LOOKUPS_PER_REQUEST).map(|led| list_offsets(leader, kind, led)));
    }
    let results = BTreeMap::from_iter(try_join_requests(calls).await?.into_iter().flatten());
    Ok(results.into_values().collect())
}

/// Builds a fetch without a session. It repeats a topic where the partitions' order needs that.
fn to_request(fetch: &SourceFetch) -> FetchRequest {
    let bytes_max = i32::try_from(fetch.bytes_max).unwrap_or(i32::MAX);
    let partition = |(source, offset): &(SourcePartition, Offset)| {
        FetchPartition::default()
            .with_partition(source.partition)
            .with_current_leader_epoch(source.leader_epoch.0)
            .with_fetch_offset(offset.0)
            .with_partition_max_bytes(bytes_max)
    };
    let topics = fetch.partitions.chunk_by(|a, b| a.0.topic_id == b.0.topic_id).map(|run| {
        FetchTopic::default()
            .with_topic(topic_name(&run[0].0.topic))
            .with_topic_id(uuid::Uuid::from_bytes(run[0].0.topic_id.0))
            .with_partitions(run.iter().map(partition).collect())
    });
    FetchRequest::default()
        .with_replica_id(CONSUMER)
        .with_max_wait_ms(i32::try_from(fetch.wait.as_millis()).unwrap_or(i32::MAX))
        .with_min_bytes(1)
        .with_max_bytes(bytes_max)
        .with_isolation_level(fetch.is_read_committed.into())
        .with_session_epoch(-1)
        .with_topics(topics.collect())
}

/// `listing` has the topics' ids after a fetch by name.
fn to_result(
    source: &SourcePartition,
    data: &PartitionData,
    listing: Option<&SourceListing>,
    is_throttled: bool,
) -> Result<SourceFetchResult> {
    let is_out_of_range = data.error_code == ErrorCode::OffsetOutOfRange.code();
    if !is_out_of_range {
        check(data.error_code, "Read", format_args!("the topic {}", source.topic))?;
    }
    let id_in = |it: &SourceListing| Some(it.topics.get(&source.topic)?.as_ref().ok()?.id);
    if listing.is_some_and(|listing| id_in(listing) != Some(source.topic_id)) {
        return Err(error("the source's leader no longer has a topic with the mirrored topic id"));
    }
    if is_out_of_range {
        return Ok(SourceFetchResult::OutOfRange);
    }
    // A response that withholds records must not look like a gap in the log.
    let batches = data.records.clone().unwrap_or_default();
    if batches.is_empty() && (is_throttled || data.log_start_offset < 0) {
        return Ok(SourceFetchResult::Omitted);
    }
    if batches.is_empty() && data.preferred_read_replica.0 >= 0 {
        return Err(error(
            "the source redirects the fetch to a follower; its replica.selector.class must let a \
             client without a rack read from the leader",
        ));
    }
    let aborted = data.aborted_transactions.iter().flatten();
    Ok(SourceFetchResult::Records(SourceRecords {
        log_start_offset: Offset(data.log_start_offset),
        last_stable_offset: Offset(data.last_stable_offset),
        high_watermark: Offset(data.high_watermark),
        batches,
        aborted: aborted
            .map(|it| (ProducerId(it.producer_id.0), Offset(it.first_offset)))
            .collect(),
    }))
}

/// Each partition has an index, which its result keeps.
async fn list_offsets(
    leader: &Connection,
    kind: SourceOffsetKind,
    partitions: &[(usize, &SourcePartition)],
) -> Result<Vec<(usize, Result<Offset>)>> {
    let partition = |(_, source): &(usize, &SourcePartition)| {
        ListOffsetsPartition::default()
            .with_partition_index(source.partition)
            .with_current_leader_epoch(source.leader_epoch.0)
            .with_timestamp(if kind == SourceOffsetKind::Start { -2 } else { -1 })
    };
    let topics = partitions.chunk_by(|a, b| a.1.topic == b.1.topic).map(|run| {
        ListOffsetsTopic::default()
            .with_name(topic_name(&run[0].1.topic))
            .with_partitions(run.iter().map(partition).collect())
    });
    let request = ListOffsetsRequest::default()
        .with_replica_id(CONSUMER)
        .with_isolation_level((kind == SourceOffsetKind::Stable).into())
        .with_topics(topics.collect());
    let (response, mut found) = (leader.call(&request).await?, BTreeMap::new());
    for topic in &response.topics {
        let name = topic.name.as_str();
        found.extend(topic.partitions.iter().map(|it| ((name, it.partition_index), it)));
    }
    let offset_of = |source: &SourcePartition| {
        let result = found.get(&(&*source.topic, source.partition));
        let result = result.ok_or_else(|| malformed("no offset for the partition"))?;
        check(result.error_code, "Describe", format_args!("the topic {}", source.topic))?;
        match result.offset {
            offset @ 0.. => Ok(Offset(offset)),
            offset => Err(malformed(format!("the offset {offset}"))),
        }
    };
    Ok(partitions.iter().map(|(index, source)| (*index, offset_of(source))).collect())
}
