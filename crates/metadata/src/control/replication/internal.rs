//! The brokers' own topics: made while few brokers ran, they get more replicas when others join.

use std::collections::BTreeMap;

use tidelog_types::BrokerId;

use super::settle::{change, settle};
use crate::{
    controller::{Controller, ControllerResult},
    image::TopicImage,
    placement::Candidate,
    record::{MetadataRecord, PartitionChange},
};

/// Each topic of the brokers' own, and the setting that says how many replicas it should have.
const FACTORS: [(&str, &str); 1] = [("__consumer_offsets", "offsets.topic.replication.factor")];

/// How much each broker has of one topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
struct Load {
    preferred: usize,
    replicas: usize,
}

impl Controller {
    /// Plans more replicas for internal topics that have fewer than configured, as far as there are
    /// brokers for them. Partitions that are moving already wait.
    pub fn grow_internal_topics(&self) -> ControllerResult<()> {
        let mut records = Vec::new();
        for (name, key) in FACTORS {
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
        let mut load: BTreeMap<BrokerId, Load> = BTreeMap::new();
        for (_, state) in topic.partitions() {
            load.entry(state.replicas[0]).or_default().preferred += 1;
            state.replicas.iter().for_each(|id| load.entry(*id).or_default().replicas += 1);
        }
        let active: Vec<_> = self.candidates().into_iter().filter(|it| it.active).collect();
        let rules = self.election_rules(topic.name());
        let mut changes = Vec::new();
        for (number, before) in topic.partitions() {
            if before.is_reassigned() || before.replicas.len() >= factor {
                continue;
            }
            let added = added(&active, &before.replicas, factor, &mut load);
            if added.is_empty() {
                continue;
            }
            let mut after = before.as_ref().clone();
            after.replicas.extend(&added);
            after.adding_replicas = added;
            prefer_the_idlest(&mut after.replicas, &mut load);
            settle(&mut after, self.image.cluster(), rules);
            changes.extend(change(topic.topic_id(), number, before, &after));
        }
        changes
    }
}

/// The brokers that take the missing replicas: racks that have none first, then who has least.
fn added(
    active: &[Candidate],
    present: &[BrokerId],
    factor: usize,
    load: &mut BTreeMap<BrokerId, Load>,
) -> Vec<BrokerId> {
    let mut holders = present.to_vec();
    while holders.len() < factor {
        let has_rack = |candidate: &Candidate| {
            let mut there = active.iter().filter(|other| holders.contains(&other.broker_id));
            there.any(|other| other.rack == candidate.rack)
        };
        let free = active.iter().filter(|candidate| !holders.contains(&candidate.broker_id));
        let next = free.min_by_key(|candidate| {
            let load = load.get(&candidate.broker_id).copied().unwrap_or_default();
            (has_rack(candidate), load.replicas, candidate.broker_id)
        });
        let Some(next) = next.map(|candidate| candidate.broker_id) else { break };
        load.entry(next).or_default().replicas += 1;
        holders.push(next);
    }
    holders.split_off(present.len())
}

/// Puts the broker first that is to lead least of the topic.
fn prefer_the_idlest(replicas: &mut [BrokerId], load: &mut BTreeMap<BrokerId, Load>) {
    load.entry(replicas[0]).or_default().preferred -= 1;
    let preferred = |id: &BrokerId| load.get(id).copied().unwrap_or_default().preferred;
    let idlest = (0..replicas.len()).min_by_key(|place| preferred(&replicas[*place]));
    replicas[..=idlest.expect("a partition has a replica")].rotate_right(1);
    load.entry(replicas[0]).or_default().preferred += 1;
}

#[cfg(test)]
mod tests;
