//! Ends the reassignments that only remove replicas, once a replica that stays is known to be
//! intact.
//!
//! A broker finds damage only when it reads, so a removed replica may have the last intact copy of
//! some records. Any other reassignment reads the whole log, because it copies it.

use std::collections::BTreeSet;

use tidelog_types::{BrokerId, TopicIdPartition};

use super::partition_change::{ElectionRules, diff_partition, update_leader_and_isr};
use crate::{
    controller::Controller,
    image::MetadataImage,
    record::{MetadataRecord, PartitionChange, PartitionRegistration},
};

impl PartitionRegistration {
    /// Whether a reassignment removes replicas and adds none.
    pub(crate) fn is_reducing(&self) -> bool {
        self.adding_replicas.is_empty() && !self.removing_replicas.is_empty()
    }
}

impl MetadataImage {
    /// Returns the partitions that a broker must verify, because it keeps its replica in a
    /// reduction.
    #[must_use]
    pub fn replicas_to_verify(&self, broker_id: BrokerId) -> Vec<TopicIdPartition> {
        let mut ids = Vec::new();
        if !self.topics().has_reassignments() {
            return ids;
        }
        for topic in self.topics().iter() {
            for (partition, state) in topic.partitions() {
                if state.is_reducing() && state.target_replicas().contains(&broker_id) {
                    ids.push(TopicIdPartition { topic_id: topic.topic_id(), partition });
                }
            }
        }
        ids
    }
}

impl Controller {
    /// Plans the end of the reductions whose logs a broker has verified. The broker has applied
    /// `seen`, and has reported its `unverified` replicas together with its damaged ones.
    #[must_use]
    pub fn finish_reductions(
        &self,
        broker_id: BrokerId,
        seen: &MetadataImage,
        unverified: &[TopicIdPartition],
    ) -> Vec<MetadataRecord> {
        let unverified = BTreeSet::from_iter(unverified);
        let mut records = Vec::new();
        for id in seen.replicas_to_verify(broker_id) {
            let is_unchanged = seen.topics().partition(id) == self.image.topics().partition(id);
            if is_unchanged && !unverified.contains(&id) {
                let change = self.finish_reduction(broker_id, id);
                records.extend(change.map(MetadataRecord::PartitionChange));
            }
        }
        records
    }

    fn finish_reduction(
        &self,
        verified: BrokerId,
        id: TopicIdPartition,
    ) -> Option<PartitionChange> {
        let topic = self.image.topics().get_by_id(id.topic_id)?;
        let before = topic.partition(id.partition)?;
        let is_damaged = |broker_id| self.damaged.is_damaged(broker_id, id);
        let is_beyond_repair =
            !self.damaged.is_repairing(verified, id) && before.isr_and_elr().all(is_damaged);
        if !before.isr.contains(&verified) || (is_damaged(verified) && !is_beyond_repair) {
            return None;
        }
        let rules = ElectionRules { is_verified: true, ..self.election_rules(topic.name()) };
        let mut after = before.as_ref().clone();
        update_leader_and_isr(&mut after, self.image.cluster(), rules);
        if after.is_reassigning() {
            return None;
        }
        diff_partition(id.topic_id, id.partition, before, &after)
    }
}
