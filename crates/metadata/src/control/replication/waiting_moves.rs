//! Ends the reassignments that have kept their old leader until another replica could take over.

use std::sync::Arc;

use tidelog_types::{BrokerId, TopicIdPartition};

use super::{
    internal_topic_replicas::FACTORS,
    partition_change::{diff_partition, update_leader_and_isr},
};
use crate::{
    controller::Controller,
    image::TopicImage,
    record::{MetadataRecord, PartitionChange, PartitionRegistration},
};

/// The topics in which a reassignment may wait for a successor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MoveScope {
    /// Only their replicas must replay a partition before they lead it.
    InternalTopics,
    /// An earlier controller may have left a reassignment of any topic waiting.
    AllTopics,
}

impl Controller {
    /// Plans the end of the reassignments that remove their leader, where one of the final replicas
    /// can take over now.
    #[must_use]
    pub fn finish_waiting_moves(&self, scope: MoveScope) -> Vec<MetadataRecord> {
        let all = self.image.topics();
        let topics: Vec<&Arc<TopicImage>> = match scope {
            MoveScope::InternalTopics => {
                FACTORS.iter().filter_map(|(name, _)| all.get(name)).collect()
            }
            MoveScope::AllTopics => all.iter().collect(),
        };
        let mut records = Vec::new();
        for topic in topics {
            for (partition, before) in topic.partitions() {
                let change = self.finish_waiting_move(topic, partition, before);
                records.extend(change.map(MetadataRecord::PartitionChange));
            }
        }
        records
    }

    fn finish_waiting_move(
        &self,
        topic: &TopicImage,
        partition: i32,
        before: &PartitionRegistration,
    ) -> Option<PartitionChange> {
        before.leader.filter(|id| before.removing_replicas.contains(id))?;
        let id = TopicIdPartition { topic_id: topic.topic_id(), partition };
        let can_take_over = |broker_id: &BrokerId| {
            before.isr.contains(broker_id) && !self.reachability.replaying(*broker_id).contains(&id)
        };
        let (candidates, cluster) = (before.target_replicas(), self.image.cluster());
        let candidates = candidates.into_iter().filter(can_take_over);
        let successor = self.reachability.best_leader(candidates, before, cluster)?;
        let mut after = PartitionRegistration { leader: Some(successor), ..before.clone() };
        update_leader_and_isr(&mut after, cluster, self.election_rules(topic.name()));
        if after.is_reassigning() {
            return None;
        }
        diff_partition(id.topic_id, partition, before, &after)
    }
}
