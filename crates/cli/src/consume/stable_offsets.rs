//! Fetches a group's offsets once no transaction is about to change them.

use kafka_protocol::messages::{
    OffsetFetchRequest, OffsetFetchResponse, offset_fetch_request::OffsetFetchRequestTopic,
};
use tidelog_admin::{
    command_error::{Exit, Failure},
    connection_errors::backoff_or_fail,
    group::queries::{committed, offsets_of},
    offset_lookup::{Offsets, Partition},
    transaction::show_partitions,
};
use tidelog_client::{
    Cluster,
    request_builders::{CoordinatorType, group_id, topic_name},
};
use tidelog_types::ErrorCode;

use crate::output::note;

/// The first OffsetFetch version with `require_stable`; Kafka has it since 2.5.
const STABLE_OFFSET_FETCH_VERSION: i16 = 7;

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
            None => return Ok(offsets_of(&response)),
            Some(code) if code == ErrorCode::UnstableOffsetCommit.code() => {
                let pending = show_partitions(&unstable_partitions(&response));
                if !std::mem::replace(&mut is_waiting, true) {
                    note(&format!("waiting for a transaction that commits offsets of {pending}"));
                }
                let why = format!("{what}: an open transaction has pending offsets of {pending}");
                let tip =
                    "find the transaction with `tidelog transaction list`, or raise --timeout";
                retries.backoff(Failure::new(Exit::Unavailable, why).tip(tip)).await?;
            }
            Some(code) => backoff_or_fail(retries, code, &what).await?,
        }
    }
}

fn unstable_partitions(response: &OffsetFetchResponse) -> Vec<Partition> {
    let unstable = response.topics.iter().flat_map(|topic| {
        let results = topic.partitions.iter();
        let unstable = results.filter(|of| of.error_code == ErrorCode::UnstableOffsetCommit.code());
        unstable.map(|of| (topic.name.to_string(), of.partition_index))
    });
    unstable.collect()
}
