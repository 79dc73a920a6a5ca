//! Finds the transaction markers at the end of partitions.
//!
//! A consumer commits the offset after its last record. If markers follow that record, the offset
//! stays below the end of the partition although nothing is left to read.

use kafka_protocol::messages::fetch_response::PartitionData;
use tidelog_client::{
    Cluster,
    request_builders::{FETCH_VERSION, fetch, topic_name},
};
use tidelog_types::BatchHeader;

use crate::offset_lookup::{Offsets, by_leader};

/// The largest lag that is checked for markers. Each marker takes one round of fetches.
pub(super) const MARKERS_MAX: i64 = 8;
/// The fetch size for one partition, which is enough for a marker.
const PARTITION_BYTES: i32 = 128;
const FETCH_BYTES_MAX: i32 = 8 << 20;

/// Takes the end offsets of partitions, and returns the offset of the first trailing marker for
/// those that end in markers. Omits a partition that cannot be read.
pub(super) async fn find(cluster: &mut Cluster, mut ends: Offsets) -> Offsets {
    let mut first_markers = Offsets::new();
    for _ in 0..MARKERS_MAX {
        ends = markers_before(cluster, &ends).await;
        first_markers.extend(ends.clone());
    }
    first_markers
}

/// Fetches the batch before each of the offsets, and returns its offset if it is a marker.
async fn markers_before(cluster: &mut Cluster, offsets: &Offsets) -> Offsets {
    let mut markers = Offsets::new();
    for (leader, topics) in by_leader(cluster, offsets.keys()) {
        let Some(leader) = leader else { continue };
        let Ok(client) = cluster.broker(leader).await else { continue };
        let requests = topics.into_iter().map(|(topic, partitions)| {
            let position = |index| (index, offsets[&(topic.to_owned(), index)] - 1);
            fetch(topic_name(topic), partitions.into_iter().map(position), PARTITION_BYTES)
        });
        let request = requests.reduce(|mut all, mut next| {
            all.topics.append(&mut next.topics);
            all
        });
        let Some(request) = request else { continue };
        let request = request.with_max_bytes(FETCH_BYTES_MAX).with_max_wait_ms(0);
        let Ok(response) = client.call(&request, FETCH_VERSION).await else { continue };
        for topic in &response.responses {
            for fetched in &topic.partitions {
                let partition = (topic.topic.to_string(), fetched.partition_index);
                let is_last = |marker: &i64| offsets.get(&partition) == Some(&(marker + 1));
                if let Some(marker) = first_marker(fetched).filter(is_last) {
                    markers.insert(partition, marker);
                }
            }
        }
    }
    markers
}

/// Returns the offset of the first fetched batch if it is a marker.
fn first_marker(fetched: &PartitionData) -> Option<i64> {
    let header = BatchHeader::decode(fetched.records.as_ref()?.first_chunk()?);
    header.is_control().then_some(header.base_offset.0)
}
