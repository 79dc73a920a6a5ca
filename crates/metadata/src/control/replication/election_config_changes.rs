//! The settings that affect leader elections, and the partition changes that result when those
//! settings change.
//!
//! A partition's leader and the controller must agree on `min.insync.replicas`, because a replica
//! that left the ISR stays in the ELR only as long as the leader doesn't advance the high
//! watermark. So a cluster has one default in the metadata, and no per-broker values (as in Kafka
//! with KIP-966).

use tidelog_types::{BrokerId, PartitionEpoch};

use super::{
    partition_change::{ElectionRules, diff_partition, update_leader_and_isr},
    replication_defaults::DEFAULTS,
};
use crate::{
    controller::Controller,
    error::ControllerError,
    image::TopicImage,
    record::{ConfigResource, MetadataRecord, PartitionChange},
};

/// The key of the topic setting, and of the broker setting that provides its default.
pub const MIN_INSYNC: &str = "min.insync.replicas";
const UNCLEAN: &str = "unclean.leader.election.enable";

impl Controller {
    /// Returns the election settings of a topic, including config changes that are planned but not
    /// yet committed.
    pub(crate) fn election_rules(&self, topic: &str) -> ElectionRules<'_> {
        let configs = self.image.configs();
        let own = configs.get(&ConfigResource::Topic(topic.to_owned()));
        let shared = configs.get(&ConfigResource::Broker(None));
        let set = |key: &str| {
            let value = own.and_then(|set| set.get(key)).or(shared.and_then(|set| set.get(key)));
            value.map(String::as_str)
        };
        let defaults = &self.config.topic_defaults;
        let min_insync_replicas = set(MIN_INSYNC).and_then(|value| value.parse().ok());
        let min_insync_replicas = min_insync_replicas.unwrap_or(defaults.min_insync_replicas);
        let may_lose_records = set(UNCLEAN).and_then(|value| value.parse().ok());
        ElectionRules {
            min_insync_replicas: configs.min_insync(topic, min_insync_replicas),
            may_lose_records: may_lose_records.unwrap_or(defaults.unclean_leader_election_enable),
            topic_id: self.image.topics().get(topic).map(|topic| topic.topic_id()),
            reachability: &self.reachability,
            is_verified: false,
        }
    }

    /// Returns the records that give a cluster a single default for `min.insync.replicas` and
    /// remove per-broker values. The active controller's value is stored only if it is explicit.
    pub(crate) fn plan_cluster_min_insync(&self) -> Vec<MetadataRecord> {
        let configs = self.image.configs();
        let is_set = |resource: &ConfigResource| {
            configs.get(resource).is_some_and(|set| set.contains_key(MIN_INSYNC))
        };
        let own = self.image.cluster().brokers().map(|b| ConfigResource::Broker(Some(b.broker_id)));
        let own: Vec<ConfigResource> = own.filter(is_set).collect();
        let mut records = Vec::new();
        if configs.cluster_defaults().is_none() {
            let all = ConfigResource::Broker(None);
            if !is_set(&all) && (self.config.is_explicit(MIN_INSYNC) || !own.is_empty()) {
                let key = MIN_INSYNC.into();
                let value = Some(self.config.topic_defaults.min_insync_replicas.to_string());
                records.push(MetadataRecord::Config { resource: all, key, value });
            }
            records.push(MetadataRecord::ClusterDefaults(DEFAULTS));
        }
        records.extend(own.into_iter().map(|resource| MetadataRecord::Config {
            resource,
            key: MIN_INSYNC.into(),
            value: None,
        }));
        records
    }

    /// Rejects a per-broker `min.insync.replicas` in a cluster of several nodes.
    pub(crate) fn check_per_broker_key(
        &self,
        broker_id: BrokerId,
        key: &str,
    ) -> Result<(), ControllerError> {
        if key != MIN_INSYNC || !self.is_cluster() {
            return Ok(());
        }
        Err(ControllerError::InvalidRequest(format!(
            "{MIN_INSYNC} is the same for all brokers of a cluster, so broker {broker_id} cannot \
             have its own. Set it for the whole cluster, or for topics."
        )))
    }

    pub(crate) fn is_cluster(&self) -> bool {
        self.image.cluster().has_had_peers()
    }

    /// Adds the partition changes that result from config records: newly allowed unclean elections,
    /// and ELR updates for a changed `min.insync.replicas`.
    pub(crate) fn add_config_effects(&self, records: &mut Vec<MetadataRecord>) {
        let affects_elections = |record: &MetadataRecord| match record {
            MetadataRecord::Config { key, .. } => key == MIN_INSYNC || key == UNCLEAN,
            _ => false,
        };
        if !records.iter().any(affects_elections) {
            return;
        }
        let mut next = self.clone();
        next.replay_all(records);
        let topics = self.image.topics().iter().map(|topic| {
            (topic, self.election_rules(topic.name()), next.election_rules(topic.name()))
        });
        let changed = topics.filter(|(_, before, after)| before != after);
        let changes = changed
            .flat_map(|(topic, before, after)| self.apply_election_rules(topic, before, after));
        // If the minimum is lowered, commit the ELR changes first, before the leader can advance
        // the high watermark under the new setting.
        let (lowered, others): (Vec<_>, Vec<_>) = changes.partition(|(is_lowered, _)| *is_lowered);
        let records_of = |changes: Vec<(bool, PartitionChange)>| {
            changes.into_iter().map(|(_, change)| MetadataRecord::PartitionChange(change))
        };
        records.splice(0..0, records_of(lowered));
        records.extend(records_of(others));
    }

    /// Returns a topic's partition changes under new election settings, each with whether its
    /// minimum ISR size decreased.
    fn apply_election_rules<'a>(
        &'a self,
        topic: &'a TopicImage,
        before: ElectionRules<'a>,
        after: ElectionRules<'a>,
    ) -> impl Iterator<Item = (bool, PartitionChange)> + 'a {
        topic.partitions().filter_map(move |(number, state)| {
            let minimum =
                |rules: ElectionRules| state.min_insync_replicas(rules.min_insync_replicas);
            let mut updated = state.as_ref().clone();
            update_leader_and_isr(&mut updated, self.image.cluster(), after);
            let changed = diff_partition(topic.topic_id(), number, state, &updated);
            // Bump the partition epoch, so that ISR changes from a leader that hasn't seen the new
            // minimum are rejected.
            let unchanged = || {
                let next = PartitionEpoch(state.partition_epoch.0 + 1);
                PartitionChange::new(topic.topic_id(), number, next)
            };
            let is_minimum_changed = minimum(before) != minimum(after);
            let changed = changed.or_else(|| is_minimum_changed.then(unchanged));
            changed.map(|changed| (minimum(after) < minimum(before), changed))
        })
    }
}

#[cfg(test)]
mod tests;
