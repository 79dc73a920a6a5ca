//! The settings that decide about leaders: where they come from, and what follows where they
//! change.
//!
//! `min.insync.replicas` has to mean the same to a partition's leader and to the controller: a
//! replica that left the ISR counts as complete for as long as the leader moves no high watermark.
//! So a cluster has one default, in the metadata, and no broker its own (as Kafka with KIP-966).

use tidelog_types::{BrokerId, PartitionEpoch};

use super::settle::{ElectionRules, change, settle};
use crate::{
    controller::Controller,
    error::ControllerError,
    image::TopicImage,
    record::{ConfigResource, MetadataRecord, PartitionChange},
};

/// The key of a topic's setting, and of its default among a broker's.
pub const MIN_INSYNC: &str = "min.insync.replicas";
const UNCLEAN: &str = "unclean.leader.election.enable";

impl Controller {
    /// What a topic's settings say about its leaders, by all that was planned so far.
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
            reachability: &self.reachability,
        }
    }

    /// Gives a cluster its one default of `min.insync.replicas`: what the metadata leader has,
    /// unless the cluster has stored defaults.
    pub(crate) fn share_min_insync(&self) -> Vec<MetadataRecord> {
        let configs = self.image.configs();
        let all = ConfigResource::Broker(None);
        let mut records = Vec::new();
        let is_unset = configs.get(&all).is_none_or(|set| !set.contains_key(MIN_INSYNC));
        if is_unset && configs.cluster_defaults().is_none() {
            let value = Some(self.config.topic_defaults.min_insync_replicas.to_string());
            records.push(MetadataRecord::Config { resource: all, key: MIN_INSYNC.into(), value });
        }
        let own = self.image.cluster().brokers().map(|b| ConfigResource::Broker(Some(b.broker_id)));
        let own =
            own.filter(|own| configs.get(own).is_some_and(|set| set.contains_key(MIN_INSYNC)));
        records.extend(own.map(|resource| MetadataRecord::Config {
            resource,
            key: MIN_INSYNC.into(),
            value: None,
        }));
        records
    }

    /// Refuses a broker of a cluster its own `min.insync.replicas`.
    pub(crate) fn check_is_shared(
        &self,
        broker_id: BrokerId,
        key: &str,
    ) -> Result<(), ControllerError> {
        if key != MIN_INSYNC || !self.is_cluster() {
            return Ok(());
        }
        Err(ControllerError::InvalidRequest(format!(
            "{MIN_INSYNC} is the same for all brokers of a cluster, so broker {broker_id} cannot \
             have its own. Set it with --entity-default, or for topics."
        )))
    }

    pub(crate) fn is_cluster(&self) -> bool {
        self.image.cluster().has_had_peers()
    }

    /// Adds to changes of settings what follows for partitions: an election that was not allowed
    /// before, and who is complete where another number of replicas has to be in sync.
    pub(crate) fn follow_settings(&self, records: &mut Vec<MetadataRecord>) {
        let decides = |record: &MetadataRecord| match record {
            MetadataRecord::Config { key, .. } => key == MIN_INSYNC || key == UNCLEAN,
            _ => false,
        };
        if !records.iter().any(decides) {
            return;
        }
        let mut next = self.clone();
        next.replay_all(records);
        let topics = self.image.topics().iter().map(|topic| {
            (topic, self.election_rules(topic.name()), next.election_rules(topic.name()))
        });
        let changed = topics.filter(|(_, before, after)| before != after);
        let changes =
            changed.flat_map(|(topic, before, after)| self.resettle(topic, before, after));
        // Whoever is not complete any more is out before its leader goes by the new setting.
        let (eased, others): (Vec<_>, Vec<_>) = changes.partition(|(is_eased, _)| *is_eased);
        let records_of = |changes: Vec<(bool, PartitionChange)>| {
            changes.into_iter().map(|(_, change)| MetadataRecord::PartitionChange(change))
        };
        records.splice(0..0, records_of(eased));
        records.extend(records_of(others));
    }

    /// What changes of a topic's partitions, and whether fewer replicas have to be in sync.
    fn resettle<'a>(
        &'a self,
        topic: &'a TopicImage,
        before: ElectionRules<'a>,
        after: ElectionRules<'a>,
    ) -> impl Iterator<Item = (bool, PartitionChange)> + 'a {
        topic.partitions().filter_map(move |(number, state)| {
            let minimum =
                |rules: ElectionRules| state.min_insync_replicas(rules.min_insync_replicas);
            let mut settled = state.as_ref().clone();
            settle(&mut settled, self.image.cluster(), after);
            let changed = change(topic.topic_id(), number, state, &settled);
            // A leader that does not know of the new minimum yet has another partition epoch: what
            // it asks for is refused.
            let unchanged = || {
                let next = PartitionEpoch(state.partition_epoch.0 + 1);
                PartitionChange::new(topic.topic_id(), number, next)
            };
            let is_other = minimum(before) != minimum(after);
            let changed = changed.or_else(|| is_other.then(unchanged));
            changed.map(|changed| (minimum(after) < minimum(before), changed))
        })
    }
}

#[cfg(test)]
mod tests;
