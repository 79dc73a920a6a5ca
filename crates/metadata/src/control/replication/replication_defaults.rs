//! The replication defaults of a cluster that was formed from three or more seeds.
//!
//! They are stored when the cluster is formed, so an upgrade changes no existing cluster. They are
//! not stored as settings, because an explicit value must stay distinguishable: it applies as in
//! Kafka, while a default yields to small topics and to brokers that have not registered yet.

use tidelog_types::TopicId;

use super::election_config_changes::MIN_INSYNC;
use crate::{
    controller::{Controller, ControllerResult},
    image::ConfigsImage,
    record::{ClusterDefaults, ConfigResource, MetadataRecord},
};

/// With these, acknowledged records and writes both survive the loss of one node.
const DEFAULTS: ClusterDefaults = ClusterDefaults { replication_factor: 3, min_insync_replicas: 2 };
const REPLICATION_FACTOR: &str = "default.replication.factor";

/// A topic's `min.insync.replicas`, and the partitions that it applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MinInsync {
    minimum: u32,
    /// A partition with fewer replicas has a minimum of 1.
    replicas_min: u32,
}

impl MinInsync {
    /// The minimum for a partition with this many replicas. It may exceed them.
    #[must_use]
    pub fn for_replicas(self, replicas: usize) -> u32 {
        if replicas >= self.replicas_min as usize { self.minimum } else { 1 }
    }
}

/// An explicit setting applies to every partition.
impl From<u32> for MinInsync {
    fn from(minimum: u32) -> MinInsync {
        MinInsync { minimum, replicas_min: 0 }
    }
}

impl From<ClusterDefaults> for MinInsync {
    fn from(defaults: ClusterDefaults) -> MinInsync {
        let ClusterDefaults { replication_factor, min_insync_replicas } = defaults;
        MinInsync { minimum: min_insync_replicas, replicas_min: replication_factor }
    }
}

impl ConfigsImage {
    /// The stored defaults, unless `min.insync.replicas` is set for all brokers.
    #[must_use]
    pub fn min_insync_defaults(&self) -> Option<ClusterDefaults> {
        let shared = self.get(&ConfigResource::Broker(None));
        self.cluster_defaults().filter(|_| shared.is_none_or(|set| !set.contains_key(MIN_INSYNC)))
    }

    /// Returns a topic's effective `min.insync.replicas`. `configured` is the value from the topic
    /// and broker configs. The controller and partition leaders both call this, so that they agree.
    #[must_use]
    pub fn min_insync(&self, topic: &str, configured: u32) -> MinInsync {
        let is_unset = || self.topic(topic).all(|(key, _)| key != MIN_INSYNC);
        let defaults = self.min_insync_defaults().filter(|_| is_unset());
        defaults.map_or(configured.into(), MinInsync::from)
    }
}

impl Controller {
    /// The records that store the defaults of a cluster that is being formed from this many seeds.
    /// They belong in the entry of [`Controller::bootstrap`].
    #[must_use]
    pub fn store_cluster_defaults(&self, seeds: usize) -> Vec<MetadataRecord> {
        if seeds < DEFAULTS.replication_factor as usize {
            return Vec::new();
        }
        let mut records = vec![MetadataRecord::ClusterDefaults(DEFAULTS)];
        if self.config.is_explicit(MIN_INSYNC) {
            records.extend(self.plan_cluster_min_insync());
        }
        records
    }

    /// Plans more replicas for topics that were created before enough brokers had registered.
    pub fn grow_early_topics(&self) -> ControllerResult<()> {
        let mut records = Vec::new();
        let Some(defaults) = self.image.configs().cluster_defaults() else {
            return ControllerResult::unchanged(());
        };
        let factor = defaults.replication_factor as usize;
        for topic_id in self.image.configs().growing_topics() {
            let topic = self.image.topics().get_by_id(topic_id);
            let topic = topic.expect("a topic that gains replicas must exist");
            if topic.partitions().all(|(_, state)| state.replicas.len() >= factor) {
                records.push(MetadataRecord::GrowTopic { topic_id, is_pending: false });
            }
            let changes = self.add_replicas(topic, factor).into_iter();
            records.extend(changes.map(MetadataRecord::PartitionChange));
        }
        ControllerResult { records, response: () }
    }

    /// Returns the replication factor for a topic created without one. The cluster's default is
    /// capped at the number of brokers that are not being decommissioned;
    /// [`Controller::grow_early_topics`] adds the other replicas later.
    pub(super) fn default_replication_factor(&self) -> i16 {
        let Some(factor) = self.stored_replication_factor() else {
            return self.config.replication_factor;
        };
        let brokers = self.remaining_brokers().count().max(1);
        i16::try_from(factor.min(brokers)).unwrap_or(i16::MAX)
    }

    /// Returns the record that marks a new topic for additional replicas later, if too few brokers
    /// are registered for the default replication factor.
    pub(super) fn grow_later(&self, topic_id: TopicId) -> Option<MetadataRecord> {
        self.lacks_brokers().then_some(MetadataRecord::GrowTopic { topic_id, is_pending: true })
    }

    pub(super) fn lacks_brokers(&self) -> bool {
        self.stored_replication_factor().is_some_and(|it| self.remaining_brokers().count() < it)
    }

    fn stored_replication_factor(&self) -> Option<usize> {
        let defaults = self.image.configs().cluster_defaults()?;
        let factor = defaults.replication_factor as usize;
        (!self.config.is_explicit(REPLICATION_FACTOR)).then_some(factor)
    }
}

#[cfg(test)]
mod tests;
