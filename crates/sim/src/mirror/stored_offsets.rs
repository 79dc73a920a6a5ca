//! Reads the offsets that coordinators store for the application's group. It commits only at the
//! source, so each of them is the mirror's.

use std::collections::BTreeMap;

use tidelog_coordinator::GroupRecord;
use tidelog_types::{Offset, TopicIdPartition};

use super::GROUP;
use crate::{
    consumer_group::OFFSETS_TOPIC,
    invariants::ClusterModel,
    node::Node,
    transactions::model::log_tail::{LogTail, records},
};

/// The committed log of each partition of the offsets topic.
#[derive(Default)]
pub struct StoredOffsets {
    tails: BTreeMap<TopicIdPartition, LogTail>,
}

impl StoredOffsets {
    /// Returns the offsets that were committed since the last call, each with its partition.
    pub fn read(
        &mut self,
        nodes: &mut [Node],
        model: &ClusterModel,
    ) -> Vec<(TopicIdPartition, Offset)> {
        let Some(topic) = model.metadata().topics().get(OFFSETS_TOPIC) else { return Vec::new() };
        let mut batches = Vec::new();
        for (partition, _) in topic.partitions() {
            let id = TopicIdPartition { topic_id: topic.topic_id(), partition };
            batches.extend(self.tails.entry(id).or_default().read(id, nodes, &model.damage));
        }
        let mut offsets = Vec::new();
        for batch in batches.iter().filter(|batch| !batch.batch_header().is_control()) {
            for record in records(batch) {
                let key = record.key.expect("a coordinator's record must have a key");
                let record = GroupRecord::decode(&key, record.value.as_ref());
                if let GroupRecord::OffsetCommit { group_id, partition, value: Some(value), .. } =
                    record.expect("a coordinator's record must decode")
                    && *group_id == *GROUP
                {
                    let id = TopicIdPartition { topic_id: value.topic_id, partition };
                    offsets.push((id, value.offset));
                }
            }
        }
        offsets
    }
}
