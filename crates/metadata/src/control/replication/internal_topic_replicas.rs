//! Adds replicas to internal topics that were created before enough brokers had joined.

use std::collections::BTreeMap;

use tidelog_types::BrokerId;

use super::partition_change::{diff_partition, update_leader_and_isr};
use crate::{
    controller::{Controller, ControllerResult},
    image::{ClusterImage, TopicImage},
    record::{MetadataRecord, PartitionChange},
    replica_placement::Candidate,
};

/// It also applies to the schema registry's topic.
const OFFSETS_FACTOR: &str = "offsets.topic.replication.factor";
/// Each internal topic, with the setting for its replication factor.
pub(super) const FACTORS: [(&str, &str); 2] = [
    ("__consumer_offsets", OFFSETS_FACTOR),
    ("__transaction_state", "transaction.state.log.replication.factor"),
];

/// A broker's number of preferred leaderships and replicas in one topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
struct BrokerLoad {
    preferred: usize,
    replicas: usize,
}

impl Controller {
    /// Plans more replicas for internal topics that are below their configured replication factor,
    /// as far as brokers are available. Partitions with a reassignment in progress are skipped.
    pub fn grow_internal_topics(&self) -> ControllerResult<()> {
        let mut records = Vec::new();
        let registries = self.image.registry_topics().map(|name| (name, OFFSETS_FACTOR));
        for (name, key) in registries.chain(FACTORS) {
            let factor = self.config.broker_settings.iter().find(|it| it.property.key == key);
            let factor: Option<usize> = factor.and_then(|factor| factor.value.parse().ok());
            if let (Some(topic), Some(factor)) = (self.image.topics().get(name), factor) {
                records.extend(self.add_replicas(topic, factor));
            }
        }
        let records = records.into_iter().map(MetadataRecord::PartitionChange).collect();
        ControllerResult { records, response: () }
    }

    pub(super) fn add_replicas(&self, topic: &TopicImage, factor: usize) -> Vec<PartitionChange> {
        let mut load: BTreeMap<BrokerId, BrokerLoad> = BTreeMap::new();
        for (_, state) in topic.partitions() {
            load.entry(state.replicas[0]).or_default().preferred += 1;
            state.replicas.iter().for_each(|id| load.entry(*id).or_default().replicas += 1);
        }
        let (candidates, cluster) = (self.candidates(), self.image.cluster());
        let rules = self.election_rules(topic.name());
        let mut changes = Vec::new();
        for (number, before) in topic.partitions() {
            if before.is_reassigning() || before.replicas.len() >= factor {
                continue;
            }
            let new_replicas =
                choose_new_replicas(&candidates, cluster, &before.replicas, factor, &mut load);
            if new_replicas.is_empty() {
                continue;
            }
            let mut after = before.as_ref().clone();
            after.replicas.extend(&new_replicas);
            after.adding_replicas = new_replicas;
            prefer_least_loaded(&mut after.replicas, &mut load);
            update_leader_and_isr(&mut after, self.image.cluster(), rules);
            changes.extend(diff_partition(topic.topic_id(), number, before, &after));
        }
        changes
    }
}

/// Chooses the brokers for the missing replicas, preferring the racks and then the brokers with
/// the fewest replicas. A replica waits for a better rack that is down, unless it is the second.
fn choose_new_replicas(
    candidates: &[Candidate],
    cluster: &ClusterImage,
    present: &[BrokerId],
    factor: usize,
    load: &mut BTreeMap<BrokerId, BrokerLoad>,
) -> Vec<BrokerId> {
    let mut holders = present.to_vec();
    while holders.len() < factor {
        let rack_mates = |candidate: &Candidate| {
            let registered = holders.iter().filter_map(|id| cluster.broker(*id));
            registered.filter(|holder| holder.rack == candidate.rack).count()
        };
        let free = candidates.iter().filter(|candidate| !holders.contains(&candidate.broker_id));
        let usable = free.filter(|candidate| candidate.active || holders.len() > 1);
        let next = usable.min_by_key(|candidate| {
            let load = load.get(&candidate.broker_id).copied().unwrap_or_default();
            (rack_mates(candidate), !candidate.active, load.replicas, candidate.broker_id)
        });
        let next = match next {
            Some(candidate) if candidate.active => candidate.broker_id,
            _ => break,
        };
        load.entry(next).or_default().replicas += 1;
        holders.push(next);
    }
    holders.split_off(present.len())
}

/// Makes the replica with the fewest preferred leaderships in the topic the preferred leader.
fn prefer_least_loaded(replicas: &mut [BrokerId], load: &mut BTreeMap<BrokerId, BrokerLoad>) {
    load.entry(replicas[0]).or_default().preferred -= 1;
    let preferred = |id: &BrokerId| load.get(id).copied().unwrap_or_default().preferred;
    let least_loaded = (0..replicas.len()).min_by_key(|index| preferred(&replicas[*index]));
    replicas[..=least_loaded.expect("a partition must have a replica")].rotate_right(1);
    load.entry(replicas[0]).or_default().preferred += 1;
}

#[cfg(test)]
mod tests;
