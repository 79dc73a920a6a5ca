//! The default replication factor and minimum ISR size, and the growth of topics as brokers join.
//!
//! The defaults are stored when the second node joins, so that all nodes apply the same minimum.
//! They are not stored as settings, because an explicit value must stay distinguishable: it applies
//! as in Kafka, while a default yields to small topics and to small clusters.

use tidelog_types::TopicId;

use super::election_config_changes::MIN_INSYNC;
use crate::{
    controller::{Controller, ControllerResult},
    image::{ConfigsImage, MetadataImage},
    record::{ClusterDefaults, ConfigResource, MetadataRecord},
};

/// With these, acknowledged records and writes both survive the loss of one node.
pub(super) const DEFAULTS: ClusterDefaults =
    ClusterDefaults { replication_factor: 3, min_insync_replicas: 2 };
/// The number of replicas that a topic with the default replication factor grows to.
pub(crate) const FULL_FACTOR: usize = DEFAULTS.replication_factor as usize;
/// The key of the broker setting that replaces the default replication factor.
pub const REPLICATION_FACTOR: &str = "default.replication.factor";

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

impl MetadataImage {
    /// Returns the default of `default.replication.factor`: three, as far as brokers take new
    /// replicas. A broker that is down counts.
    #[must_use]
    pub fn default_replication_factor(&self) -> usize {
        let open = self.cluster().brokers().filter(|broker| self.is_open(broker.broker_id));
        open.take(FULL_FACTOR).count().max(1)
    }
}

impl Controller {
    /// Plans more replicas for topics that were created before enough brokers had registered.
    pub fn grow_early_topics(&self) -> ControllerResult<()> {
        let mut records = Vec::new();
        let brokers = self.remaining_brokers().count();
        for topic_id in self.image.configs().growing_topics() {
            let topic = self.image.topics().get_by_id(topic_id);
            let topic = topic.expect("a topic that gains replicas must exist");
            let factors =
                topic.partitions().map(|(_, it)| it.replicas.len() - it.removing_replicas.len());
            let smallest = factors.min().expect("a topic must have a partition");
            // The mark stays during the last copy, so that the topic shrinks if that broker leaves.
            let is_copying = topic.partitions().any(|(_, it)| !it.adding_replicas.is_empty());
            if smallest >= FULL_FACTOR && !is_copying {
                records.push(MetadataRecord::GrowTopic { topic_id, is_pending: false });
            } else if smallest < brokers.min(FULL_FACTOR) {
                let changes = self.add_replicas(topic, FULL_FACTOR).into_iter();
                records.extend(changes.map(MetadataRecord::PartitionChange));
            }
        }
        ControllerResult { records, response: () }
    }

    /// Returns the replication factor for a topic created without one.
    /// [`Controller::grow_early_topics`] adds the replicas that a small cluster has no brokers for.
    pub(super) fn default_replication_factor(&self) -> i16 {
        if self.config.is_explicit(REPLICATION_FACTOR) {
            return self.config.replication_factor;
        }
        i16::try_from(self.image.default_replication_factor()).expect("it must be at most three")
    }

    /// Returns the record that marks a new topic for additional replicas later, if too few brokers
    /// are registered for the default replication factor.
    pub(super) fn grow_later(&self, topic_id: TopicId) -> Option<MetadataRecord> {
        self.lacks_brokers().then_some(MetadataRecord::GrowTopic { topic_id, is_pending: true })
    }

    pub(super) fn lacks_brokers(&self) -> bool {
        !self.config.is_explicit(REPLICATION_FACTOR)
            && self.image.default_replication_factor() < FULL_FACTOR
    }
}

#[cfg(test)]
mod tests;
