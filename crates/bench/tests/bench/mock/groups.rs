//! The mock broker's group coordinator, which stores committed offsets.

use std::{collections::BTreeMap, net::SocketAddr, sync::Mutex};

use kafka_protocol::{
    messages::{
        FindCoordinatorResponse, OffsetCommitRequest, OffsetCommitResponse, OffsetFetchRequest,
        OffsetFetchResponse,
        offset_commit_response::{OffsetCommitResponsePartition, OffsetCommitResponseTopic},
        offset_fetch_response::{OffsetFetchResponsePartition, OffsetFetchResponseTopic},
    },
    protocol::StrBytes,
};
use tidelog_base::lock;

use super::Fault;

/// The number of commits to one partition after which `Fault::LosesCommits` simulates a restart.
const UNTIL_RESTART: usize = 10;
/// The number of commits that survive the simulated restart.
const KEPT: usize = 5;

/// The committed offsets by group and partition, in commit order.
#[derive(Default)]
pub(super) struct Groups(Mutex<BTreeMap<(String, i32), Vec<i64>>>);

impl Groups {
    /// Handles OffsetCommit. Returns `None` to close the connection instead of responding.
    pub fn commit(
        &self,
        fault: Fault,
        request: &OffsetCommitRequest,
    ) -> Option<OffsetCommitResponse> {
        let mut groups = lock(&self.0);
        let topic = &request.topics[0];
        let mut partitions = Vec::new();
        for requested in &topic.partitions {
            let group = (request.group_id.to_string(), requested.partition_index);
            let committed = groups.entry(group).or_default();
            committed.push(requested.committed_offset);
            if fault == Fault::LosesCommits && committed.len() == UNTIL_RESTART {
                committed.truncate(KEPT);
                return None;
            }
            let index = requested.partition_index;
            partitions.push(OffsetCommitResponsePartition::default().with_partition_index(index));
        }
        let topic = OffsetCommitResponseTopic::default()
            .with_name(topic.name.clone())
            .with_partitions(partitions);
        Some(OffsetCommitResponse::default().with_topics(vec![topic]))
    }

    /// Stores the offset of a transaction that has ended.
    pub fn store(&self, group: &str, partition: i32, offset: i64) {
        let mut groups = lock(&self.0);
        groups.entry((group.to_owned(), partition)).or_default().push(offset);
    }

    pub fn fetch(&self, request: &OffsetFetchRequest) -> OffsetFetchResponse {
        let groups = lock(&self.0);
        let topic = &request.topics.as_ref().expect("a topic")[0];
        let committed = |index: &i32| {
            let committed = groups.get(&(request.group_id.to_string(), *index));
            OffsetFetchResponsePartition::default()
                .with_partition_index(*index)
                .with_committed_offset(
                    committed.and_then(|all| all.last()).map_or(-1, |last| *last),
                )
        };
        let topic = OffsetFetchResponseTopic::default()
            .with_name(topic.name.clone())
            .with_partitions(topic.partition_indexes.iter().map(committed).collect());
        OffsetFetchResponse::default().with_topics(vec![topic])
    }
}

/// Builds a FindCoordinator response. The only broker coordinates every group.
pub(super) fn coordinator(address: SocketAddr) -> FindCoordinatorResponse {
    FindCoordinatorResponse::default()
        .with_node_id(1.into())
        .with_host(StrBytes::from_string(address.ip().to_string()))
        .with_port(i32::from(address.port()))
}
