//! Fetches a group's offsets once no transaction is about to change them, and checks that their
//! logs were not truncated.

use std::collections::BTreeMap;

use kafka_protocol::messages::{
    BrokerId, OffsetFetchRequest, OffsetFetchResponse, OffsetForLeaderEpochRequest,
    offset_fetch_request::OffsetFetchRequestTopic,
    offset_for_leader_epoch_request::{OffsetForLeaderPartition, OffsetForLeaderTopic},
};
use tidelog_admin::{
    advice,
    advice::suggest,
    command_error::{Exit, Failure},
    connection_errors::{backoff_or_fail, no_leader},
    group::{
        queries::{committed, offsets_of},
        reset::EXACT_EPOCH,
    },
    metadata_level::Level,
    offset_lookup::{Offsets, Partition},
    transaction::show_partitions,
};
use tidelog_client::{
    Cluster,
    request_builders::{CoordinatorType, group_id, topic_name},
};
use tidelog_types::{ErrorCode, LeaderEpoch};

use crate::output::note;

/// The first OffsetFetch version with `require_stable`; Kafka has it since 2.5.
const STABLE_OFFSET_FETCH_VERSION: i16 = 7;
/// The first OffsetForLeaderEpoch version for consumers, which is older than that.
const EPOCH_END_VERSION: i16 = 3;

/// Fetches a group's committed offsets in `partitions`, and waits while a transaction has pending
/// offsets for any of them. An older broker can't report those, so nothing waits there.
pub(super) async fn stable_committed(
    cluster: &mut Cluster,
    group: &str,
    partitions: &[Partition],
) -> Result<Offsets, Failure> {
    let version = STABLE_OFFSET_FETCH_VERSION;
    if cluster.version::<OffsetFetchRequest>(version..=version).is_none() {
        return committed(cluster, group).await;
    }
    let topics = partitions.chunk_by(|a, b| a.0 == b.0).map(|of_topic| {
        OffsetFetchRequestTopic::default()
            .with_name(topic_name(&of_topic[0].0))
            .with_partition_indexes(of_topic.iter().map(|(_, index)| *index).collect())
    });
    let request = OffsetFetchRequest::default()
        .with_group_id(group_id(group))
        .with_topics(Some(topics.collect()))
        .with_require_stable(true);
    let what = format!("cannot read the offsets of group {group}");
    let (retries, mut is_waiting) = (cluster.retry.start(), false);
    loop {
        let client = cluster.coordinator(CoordinatorType::Group, group).await?;
        let response = client.call(&request, version).await;
        let response = response.map_err(|error| Failure::from(&error).context(&what))?;
        let results = response.topics.iter().flat_map(|topic| &topic.partitions);
        let codes = results.map(|partition| partition.error_code);
        match [response.error_code].into_iter().chain(codes).find(|code| *code != 0) {
            None => {
                require_untruncated(cluster, group, &response).await?;
                return Ok(offsets_of(&response));
            }
            Some(code) if code == ErrorCode::UnstableOffsetCommit.code() => {
                let pending = show_partitions(&unstable_partitions(&response));
                if !std::mem::replace(&mut is_waiting, true) {
                    note(&format!("waiting for a transaction that commits offsets of {pending}"));
                }
                let why = format!("{what}: an open transaction has pending offsets of {pending}");
                let tip = advice![
                    "find the transaction with ",
                    suggest("transaction list"),
                    ", or raise --timeout"
                ];
                retries.backoff(Failure::new(Exit::Unavailable, why).tip(tip)).await?;
            }
            Some(code) => backoff_or_fail(retries, code, &what).await?,
        }
    }
}

/// Fails if a committed leader epoch now ends below its offset (KIP-320). The group would skip the
/// records that have taken those offsets.
///
/// Another client's epoch proves no loss: sarama commits the epoch that it has fetched again, with
/// all its later offsets.
async fn require_untruncated(
    cluster: &mut Cluster,
    group: &str,
    response: &OffsetFetchResponse,
) -> Result<(), Failure> {
    for topic in &response.topics {
        let name = topic.name.to_string();
        let with_epoch = || topic.partitions.iter().filter(|it| it.committed_leader_epoch >= 0);
        let epochs = with_epoch().map(|it| (it.partition_index, it.committed_leader_epoch));
        let ends = epoch_ends(cluster, &name, epochs.collect()).await?;
        for stored in with_epoch() {
            let index = stored.partition_index;
            let offset = stored.committed_offset;
            let epoch = stored.committed_leader_epoch;
            let end = ends.get(&index).copied().unwrap_or(-1);
            let is_exact = stored.metadata.as_deref() == Some(EXACT_EPOCH);
            if !(0..offset).contains(&end)
                || !is_exact
                    && has_only_clean_elections(cluster, (&name, index), epoch, offset).await?
            {
                continue;
            }
            let were = if is_exact { "were" } else { "may be" };
            let text = format!(
                "the group has offset {offset} in {name}-{index}, but the records that it has read \
                 there from offset {end} on {were} lost, as in an unclean election"
            );
            let reset = |to: i64| {
                let command = suggest("group reset").operand(group).flag("topic", &name);
                command.flag("partition", index).flag("to", to)
            };
            let mut tip =
                advice![reset(end), " continues with the new records that reuse those offsets"];
            if !is_exact {
                tip = advice![
                    tip,
                    ". Clients such as sarama also cause this, by committing an old leader epoch. \
                     If nothing was lost, ",
                    reset(offset),
                    " keeps the group's position"
                ];
            }
            return Err(Failure::new(Exit::Failed, text).tip(tip));
        }
    }
    Ok(())
}

/// Returns whether the log shows that no unclean election lies between an epoch and an offset. Only
/// Tidelog marks those elections, by a gap in the epochs.
async fn has_only_clean_elections(
    cluster: &mut Cluster,
    partition: (&String, i32),
    leader_epoch: i32,
    offset: i64,
) -> Result<bool, Failure> {
    let last_clean = leader_epoch.saturating_add(LeaderEpoch::UNCLEAN_GAP - 1);
    let ends = epoch_ends(cluster, partition.0, [(partition.1, last_clean)].into()).await?;
    let clean_end = ends.get(&partition.1).copied().unwrap_or(-1);
    let leader = Vec::from_iter(cluster.leader(partition.0, partition.1));
    Ok(!(0..offset).contains(&clean_end) && Level::of(cluster, leader).await.is_some())
}

/// Returns the offset at which each partition's leader epoch ends, or -1 if its leader doesn't
/// know it.
async fn epoch_ends(
    cluster: &mut Cluster,
    topic: &String,
    mut epochs: BTreeMap<i32, i32>,
) -> Result<BTreeMap<i32, i64>, Failure> {
    let retries = cluster.retry.start();
    let what = |index: i32| format!("cannot check the log of {topic}-{index}");
    let mut ends = BTreeMap::new();
    while let Some(&first) = epochs.keys().next() {
        let leader = cluster.leader(topic, first);
        let led = epochs.iter().filter(|(index, _)| cluster.leader(topic, **index) == leader);
        let partitions = Vec::from_iter(led.map(|(index, epoch)| {
            OffsetForLeaderPartition::default().with_partition(*index).with_leader_epoch(*epoch)
        }));
        let wanted = OffsetForLeaderTopic::default().with_topic(topic_name(topic));
        let request = OffsetForLeaderEpochRequest::default()
            .with_replica_id(BrokerId(-1))
            .with_topics(vec![wanted.with_partitions(partitions)]);
        let call = async {
            let leader = leader.ok_or_else(|| no_leader(topic, &[first]))?;
            let response = cluster.broker(leader).await?.call(&request, EPOCH_END_VERSION).await;
            response.map_err(|error| Failure::from(&error).context(&what(first)))
        };
        match call.await {
            Ok(response) => {
                let results = || response.topics.iter().flat_map(|it| &it.partitions);
                let Some(failed) = results().find(|it| it.error_code != 0) else {
                    ends.extend(results().map(|it| (it.partition, it.end_offset)));
                    for asked in &request.topics[0].partitions {
                        epochs.remove(&asked.partition);
                    }
                    continue;
                };
                backoff_or_fail(retries, failed.error_code, &what(failed.partition)).await?;
            }
            Err(failure) => retries.backoff(failure).await?,
        }
        cluster.refresh(Some(std::slice::from_ref(topic))).await?;
    }
    Ok(ends)
}

fn unstable_partitions(response: &OffsetFetchResponse) -> Vec<Partition> {
    let unstable = response.topics.iter().flat_map(|topic| {
        let results = topic.partitions.iter();
        let unstable = results.filter(|of| of.error_code == ErrorCode::UnstableOffsetCommit.code());
        unstable.map(|of| (topic.name.to_string(), of.partition_index))
    });
    unstable.collect()
}
