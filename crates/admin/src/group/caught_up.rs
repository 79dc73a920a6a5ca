//! Finds the committed offsets behind which a partition has only markers and aborted records.
//!
//! A consumer commits the offset after its last record. If a transaction marker follows that
//! record, the offset stays below the end of the partition although nothing is left to read.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::messages::{BrokerId, FetchRequest, fetch_response::PartitionData};
use tidelog_client::{
    Cluster,
    request_builders::{FETCH_VERSION, fetch, topic_name},
};

use crate::{
    consume::partition_buffer::PartitionBuffer,
    offset_lookup::{Isolation, Offsets, Partition, by_leader},
};

/// The largest lag that is checked.
const LAG_MAX: i64 = 1_000;
/// The most that is read behind one committed offset.
const PARTITION_BYTES_MAX: i32 = 16 << 10;
const FETCH_BYTES_MAX: i32 = 32 << 20;
/// The most partitions in a fetch of the console, behind which heartbeats may wait.
const RELAYED_PARTITIONS_MAX: usize = 32;

/// Returns, for each partition that has one, the lowest of the `committed` offsets that is below
/// the end but has no record to read behind it. Omits a partition that cannot be read.
pub(super) async fn find(
    cluster: &mut Cluster,
    committed: impl Iterator<Item = (&Partition, i64)>,
    ends: &Offsets,
) -> Offsets {
    let mut unchecked: BTreeMap<&Partition, BTreeSet<i64>> = BTreeMap::new();
    for (partition, offset) in committed {
        if ends.get(partition).is_some_and(|end| (1..=LAG_MAX).contains(&(end - offset))) {
            unchecked.entry(partition).or_default().insert(offset);
        }
    }
    // Each round checks the highest remaining offset of every partition. A record behind that
    // offset is also behind all lower ones.
    let mut caught_up = Offsets::new();
    while !unchecked.is_empty() {
        let highest = unchecked
            .iter_mut()
            .filter_map(|(partition, offsets)| Some(((*partition).clone(), offsets.pop_last()?)));
        let mut found = without_records(cluster, &highest.collect(), ends).await;
        unchecked.retain(|partition, _| found.contains_key(partition));
        caught_up.append(&mut found);
    }
    caught_up
}

/// Fetches from the offsets, and returns those behind which no record is left.
async fn without_records(cluster: &mut Cluster, offsets: &Offsets, ends: &Offsets) -> Offsets {
    let mut found = Offsets::new();
    for (leader, request) in requests(cluster, offsets) {
        let Ok(client) = cluster.broker(leader).await else { continue };
        let Ok(response) = client.call(&request, FETCH_VERSION).await else { continue };
        for topic in response.responses {
            for fetched in topic.partitions {
                let partition = (topic.topic.to_string(), fetched.partition_index);
                if let Some(&offset) = offsets.get(&partition)
                    && has_no_record(fetched, offset, ends[&partition])
                {
                    found.insert(partition, offset);
                }
            }
        }
    }
    found
}

fn requests(cluster: &Cluster, offsets: &Offsets) -> Vec<(BrokerId, FetchRequest)> {
    let partitions_max = if cluster.is_relayed() { RELAYED_PARTITIONS_MAX } else { usize::MAX };
    let mut requests = Vec::new();
    for (leader, topics) in by_leader(cluster, offsets.keys()) {
        let Some(leader) = leader else { continue };
        let led = topics
            .iter()
            .flat_map(|(topic, led)| led.iter().map(|index| (topic.to_string(), *index)));
        for partitions in Vec::from_iter(led).chunks(partitions_max) {
            let topics = partitions.chunk_by(|a, b| a.0 == b.0).flat_map(|of_topic| {
                let positions = of_topic.iter().map(|partition| (partition.1, offsets[partition]));
                fetch(topic_name(&of_topic[0].0), positions, PARTITION_BYTES_MAX).topics
            });
            let request = FetchRequest::default()
                .with_max_bytes(FETCH_BYTES_MAX)
                .with_isolation_level(Isolation::ReadCommitted as i8)
                .with_topics(topics.collect());
            requests.push((leader, request));
        }
    }
    requests
}

/// Returns whether a fetch from `offset` reached `end` without a record that a consumer would get.
fn has_no_record(fetched: PartitionData, offset: i64, end: i64) -> bool {
    let aborted = fetched.aborted_transactions.iter().flatten();
    let aborted: Vec<_> = aborted.map(|of| (of.producer_id.0, of.first_offset)).collect();
    let mut buffer = PartitionBuffer::new(fetched.partition_index, offset, Some(end), end);
    buffer.apply_fetch(fetched.records.unwrap_or_default(), &aborted, end).is_ok()
        && buffer.is_done()
}
