//! The part of the metadata image that holds the config overrides of topics, brokers and groups.

use std::{collections::BTreeMap, sync::Arc};

use imbl::{OrdMap, OrdSet};
use tidelog_types::TopicId;

use crate::record::{ClusterDefaults, ConfigResource, MetadataRecord};

/// All explicitly set configs. The defaults of unset keys are not stored here.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ConfigsImage {
    resources: OrdMap<ConfigResource, Arc<BTreeMap<String, String>>>,
    cluster_defaults: Option<ClusterDefaults>,
    growing_topics: OrdSet<TopicId>,
}

impl ConfigsImage {
    /// Returns one resource's config overrides, by key.
    #[must_use]
    pub fn get(&self, resource: &ConfigResource) -> Option<&Arc<BTreeMap<String, String>>> {
        self.resources.get(resource)
    }

    /// Returns one topic's config overrides as key-value pairs.
    pub fn topic(&self, name: &str) -> impl Iterator<Item = (&str, &str)> {
        let set = self.get(&ConfigResource::Topic(name.to_owned()));
        set.into_iter()
            .flat_map(|set| set.iter())
            .map(|(key, value)| (key.as_str(), value.as_str()))
    }

    /// Returns all resources that have config overrides.
    pub fn resources(&self) -> impl Iterator<Item = &ConfigResource> {
        self.resources.keys()
    }

    /// Returns the ids of the groups that have config overrides.
    pub fn groups(&self) -> impl Iterator<Item = &str> {
        let groups = self.resources.range(ConfigResource::Group(String::new())..);
        groups.filter_map(|(resource, _)| match resource {
            ConfigResource::Group(id) => Some(id.as_str()),
            ConfigResource::Topic(_) | ConfigResource::Broker(_) => None,
        })
    }

    /// The cluster's replication defaults. They are stored when its second node joins.
    #[must_use]
    pub fn cluster_defaults(&self) -> Option<ClusterDefaults> {
        self.cluster_defaults
    }

    /// Topics that still have to grow to the cluster's default replication factor.
    pub fn growing_topics(&self) -> impl Iterator<Item = TopicId> {
        self.growing_topics.iter().copied()
    }

    pub(crate) fn is_growing(&self, topic_id: TopicId) -> bool {
        self.growing_topics.contains(&topic_id)
    }

    pub(super) fn replay_cluster_defaults(&mut self, defaults: ClusterDefaults) {
        self.cluster_defaults = Some(defaults);
    }

    pub(super) fn replay_grow_topic(&mut self, topic_id: TopicId, is_pending: bool) {
        match is_pending {
            true => self.growing_topics.insert(topic_id),
            false => self.growing_topics.remove(&topic_id),
        };
    }

    pub(super) fn replay(&mut self, resource: &ConfigResource, key: &str, value: Option<&str>) {
        let mut set =
            self.resources.get(resource).map(|set| set.as_ref().clone()).unwrap_or_default();
        match value {
            Some(value) => set.insert(key.to_owned(), value.to_owned()),
            None => set.remove(key),
        };
        if set.is_empty() {
            self.resources.remove(resource);
        } else {
            self.resources.insert(resource.clone(), Arc::new(set));
        }
    }

    /// Removes all of a resource's settings; returns whether there were any.
    pub(super) fn replay_remove_all(&mut self, resource: &ConfigResource) -> bool {
        self.resources.remove(resource).is_some()
    }

    pub(super) fn to_records(&self, records: &mut Vec<MetadataRecord>) {
        records.extend(self.cluster_defaults.map(MetadataRecord::ClusterDefaults));
        let pending = |topic_id| MetadataRecord::GrowTopic { topic_id, is_pending: true };
        records.extend(self.growing_topics().map(pending));
        for (resource, set) in &self.resources {
            records.extend(set.iter().map(|(key, value)| MetadataRecord::Config {
                resource: resource.clone(),
                key: key.clone(),
                value: Some(value.clone()),
            }));
        }
    }
}
