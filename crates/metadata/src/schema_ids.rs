//! The bound of a schema registry's ids, which outlives the registry's topic.
//!
//! It is stored beside the list of losses.

use tidelog_types::schema_ids::{IdBound, IdHistory};

use crate::{
    Controller, EPOCH_JUMP, MetadataImage, MetadataRecord, is_internal_topic,
    reserved_configs::{RESERVED_BROKER, ReservedConfig},
};

impl MetadataImage {
    /// Returns what the registry with this topic needs to notice lost ids.
    #[must_use]
    pub fn id_history(&self, topic: &str) -> IdHistory {
        let topic_id = self.topics().get(topic).map(|it| it.topic_id());
        let copy = topic_id.and_then(|id| self.mirrors().topic(id));
        IdHistory {
            bound: self.id_bound(topic).or_else(|| self.inherited_id_bound()).unwrap_or_default(),
            is_mirrored: topic_id.is_some_and(|id| self.mirrors().is_mirrored(id)),
            copied_epoch: copy.filter(|it| !it.is_forced).map(|it| it.first_epoch),
        }
    }

    /// Returns whether any topic comes from a restore or from a forced promotion.
    #[must_use]
    pub fn has_recovered_topics(&self) -> bool {
        let mut first_partitions = self.topics().iter().filter_map(|topic| topic.partition(0));
        self.mirrors().topics().any(|(_, topic)| topic.is_forced)
            || first_partitions.any(|it| it.leader_epoch.last_restore().is_some())
    }

    /// Returns how often the metadata may have returned to an earlier state, through a restore of
    /// data directories or a forced recovery. The broker epochs jump each time.
    #[must_use]
    pub fn rollbacks(&self) -> i64 {
        self.cluster().next_broker_epoch().0 / i64::from(EPOCH_JUMP)
    }

    /// Returns the names of the topics that the built-in registry has owned.
    pub(crate) fn registry_topics(&self) -> impl Iterator<Item = &str> {
        let keys =
            self.configs().get(&RESERVED_BROKER).into_iter().flat_map(|configs| configs.keys());
        keys.filter_map(|key| match ReservedConfig::parse(&RESERVED_BROKER, key)? {
            ReservedConfig::SchemaIdBound(topic) => Some(topic),
            ReservedConfig::Loss(..) | ReservedConfig::SparedTopic(_) => None,
        })
    }

    /// Returns whether a topic's replication factor grows and shrinks with the cluster.
    pub(crate) fn follows_cluster_size(&self, topic: &str) -> bool {
        is_internal_topic(topic) || self.registry_topics().any(|name| name == topic)
    }

    /// Returns the bound with which a new `registry.topic` begins. Even a complete copy needs a
    /// gap, because other nodes may still write the earlier topic.
    fn inherited_id_bound(&self) -> Option<IdBound> {
        let bounds = self.registry_topics().filter_map(|topic| self.id_bound(topic));
        let earlier = bounds.reduce(IdBound::merge)?;
        let floor = earlier.highest.saturating_add(1);
        Some(IdBound { floor, highest: floor, ..earlier })
    }

    fn id_bound(&self, topic: &str) -> Option<IdBound> {
        let value = self
            .configs()
            .get(&RESERVED_BROKER)?
            .get(&ReservedConfig::SchemaIdBound(topic).key())?;
        let mut fields = value.split('/');
        Some(IdBound {
            floor: fields.next()?.parse().ok()?,
            sum: fields.next()?.parse().ok()?,
            highest: fields.next()?.parse().ok()?,
        })
    }
}

impl Controller {
    /// Plans a higher bound for the registry with this topic. A late report changes nothing.
    #[must_use]
    pub fn raise_id_bound(&self, topic: &str, reported: IdBound) -> Option<MetadataRecord> {
        let stored = self.image.id_bound(topic).unwrap_or_default();
        let raised @ IdBound { floor, sum, highest } = stored.merge(reported);
        assert!(!raised.is_behind(stored) && highest >= stored.highest, "a bound must not fall");
        let value = format!("{floor}/{sum}/{highest}");
        (raised != stored).then(|| ReservedConfig::SchemaIdBound(topic).record(Some(value)))
    }
}
