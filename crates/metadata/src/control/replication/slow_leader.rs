//! Replaces a leader whose disk works, but is so slow that writes queue up behind it.

use tidelog_types::BrokerId;

use super::partition_change::{diff_partition, update_leader_and_isr};
use crate::{controller::Controller, record::MetadataRecord};

impl Controller {
    /// Plans new leaders for the partitions of `slow` that have `min.insync.replicas` other in-sync
    /// replicas on `healthy` brokers. The other partitions need its replica, and slow writes are
    /// better than none. So nothing moves if all disks are slow.
    ///
    /// The old leader leaves the ISR, so that its successor's writes don't wait for it.
    #[must_use]
    pub fn replace_slow_leader(&self, slow: BrokerId, healthy: &[BrokerId]) -> Vec<MetadataRecord> {
        let (cluster, mut records) = (self.image.cluster(), Vec::new());
        let is_candidate =
            |id: &BrokerId| *id != slow && healthy.contains(id) && cluster.is_active(*id);
        for topic in self.image.topics().iter() {
            let mut rules = None;
            for (number, before) in topic.partitions().filter(|(_, it)| it.leader == Some(slow)) {
                let rules = *rules.get_or_insert_with(|| self.election_rules(topic.name()));
                let in_sync = before.replicas.iter().copied().filter(|id| before.isr.contains(id));
                let candidates = in_sync.filter(is_candidate);
                let Some(successor) =
                    self.reachability.best_leader(candidates.clone(), before, cluster)
                else {
                    continue;
                };
                let connected = candidates
                    .filter(|id| *id == successor || self.reachability.reaches(*id, successor));
                if connected.count() < before.min_insync_replicas(rules.min_insync_replicas) {
                    continue;
                }
                let mut after = before.as_ref().clone();
                after.leader = Some(successor);
                after.isr.retain(|id| *id != slow);
                update_leader_and_isr(&mut after, cluster, rules);
                let change = diff_partition(topic.topic_id(), number, before, &after);
                records.extend(change.map(MetadataRecord::PartitionChange));
            }
        }
        records
    }
}
