//! `MetadataDelta`, the summary of what some records changed, so that publishers need not compare
//! images.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tidelog_types::{BrokerId, TopicId, TopicIdPartition};

use crate::{
    image::{MetadataImage, TopicImage},
    record::ConfigResource,
};

/// The changes between two images. It may include items that changed and then changed back.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MetadataDelta {
    /// Topics that were created, changed or deleted.
    pub topics: BTreeMap<TopicId, TopicDelta>,
    /// Brokers that registered, changed or were unregistered.
    pub brokers: BTreeSet<BrokerId>,
    /// Resources whose settings changed.
    pub configs: BTreeSet<ConfigResource>,
    /// Whether a feature level changed.
    pub features: bool,
    /// Whether the cluster id was set.
    pub cluster_id: bool,
    /// Whether a producer id block was allocated.
    pub producer_ids: bool,
    /// Whether the Raft tick length changed.
    pub tick_length: bool,
    /// Whether an ACL was created or deleted.
    pub acls: bool,
    /// Whether a SCRAM credential changed.
    pub scram_credentials: bool,
    /// Whether a client quota changed.
    pub client_quotas: bool,
    /// Partitions whose remote log changed or was removed. That alone adds nothing to `topics`.
    pub remote_logs: BTreeSet<TopicIdPartition>,
    /// Whether the state of the remote store changed.
    pub remote_store: bool,
    /// Whether a restore began, advanced or ended.
    pub restore: bool,
    /// Topics whose state as restored topics changed. That alone adds nothing to `topics`.
    pub restored_topics: BTreeSet<TopicId>,
    /// Mirrored topics in which a partition's phase may have changed.
    pub mirrored_topics: BTreeSet<TopicId>,
}

/// The change to one topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TopicDelta {
    /// The topic was created, so all of its partitions are new.
    Created,
    /// These partitions are new or changed.
    Changed(BTreeSet<i32>),
    /// The topic was deleted. Holds its last state.
    Removed(Arc<TopicImage>),
}

impl MetadataDelta {
    /// Whether nothing changed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == MetadataDelta::default()
    }

    /// Computes the delta by comparing two images. Used when the new image comes from a snapshot.
    #[must_use]
    pub fn between(old: &MetadataImage, new: &MetadataImage) -> MetadataDelta {
        let mut delta = MetadataDelta {
            features: old.features() != new.features(),
            cluster_id: old.cluster().cluster_id() != new.cluster().cluster_id(),
            producer_ids: old.producer_ids() != new.producer_ids(),
            tick_length: old.cluster().tick_ms() != new.cluster().tick_ms(),
            acls: old.acls() != new.acls(),
            scram_credentials: old.scram() != new.scram(),
            client_quotas: old.client_quotas() != new.client_quotas(),
            remote_store: old.remote().store() != new.remote().store(),
            restore: old.backup().last_restore() != new.backup().last_restore(),
            ..MetadataDelta::default()
        };
        delta.add_topics(old, new);
        delta.add_brokers(old, new);
        delta.add_configs(old, new);
        delta.add_remote_logs(old, new);
        delta.add_restored_topics(old, new);
        delta.add_mirrored_topics(old, new);
        delta
    }

    pub(crate) fn created(&mut self, topic_id: TopicId) {
        let other = self.topics.insert(topic_id, TopicDelta::Created);
        assert!(other.is_none(), "topic id {topic_id} was reused");
    }

    pub(crate) fn changed(&mut self, topic_id: TopicId, partition: i32) {
        let changed = || TopicDelta::Changed(BTreeSet::new());
        match self.topics.entry(topic_id).or_insert_with(changed) {
            TopicDelta::Created => {}
            TopicDelta::Changed(partitions) => {
                partitions.insert(partition);
            }
            TopicDelta::Removed(topic) => {
                panic!("topic {} changed after its deletion", topic.name())
            }
        }
    }

    pub(crate) fn removed(&mut self, topic: Arc<TopicImage>) {
        let topic_id = topic.topic_id();
        if let Some(TopicDelta::Created) = self.topics.remove(&topic_id) {
            return; // created and deleted within this delta
        }
        self.topics.insert(topic_id, TopicDelta::Removed(topic));
    }

    fn add_topics(&mut self, old: &MetadataImage, new: &MetadataImage) {
        for topic in new.topics().iter() {
            match old.topics().get_by_id(topic.topic_id()) {
                None => self.created(topic.topic_id()),
                Some(before) if Arc::ptr_eq(before, topic) => {}
                Some(before) => self.add_partitions(before, topic),
            }
        }
        for topic in old.topics().iter() {
            if new.topics().get_by_id(topic.topic_id()).is_none() {
                self.removed(Arc::clone(topic));
            }
        }
    }

    fn add_partitions(&mut self, before: &TopicImage, topic: &TopicImage) {
        for (number, partition) in topic.partitions() {
            if before.partition(number) != Some(partition) {
                self.changed(topic.topic_id(), number);
            }
        }
    }

    fn add_brokers(&mut self, old: &MetadataImage, new: &MetadataImage) {
        let all = old.cluster().brokers().chain(new.cluster().brokers());
        let changed = all.map(|broker| broker.broker_id).filter(|id| {
            let rule = |image: &MetadataImage| image.cluster().may_vote(*id);
            old.cluster().broker(*id) != new.cluster().broker(*id) || rule(old) != rule(new)
        });
        self.brokers.extend(changed);
    }

    fn add_remote_logs(&mut self, old: &MetadataImage, new: &MetadataImage) {
        let (old, new) = (old.remote(), new.remote());
        let all = old.logs().chain(new.logs()).map(|(id, _)| id);
        self.remote_logs.extend(all.filter(|id| old.log(*id) != new.log(*id)));
    }

    fn add_restored_topics(&mut self, old: &MetadataImage, new: &MetadataImage) {
        let (old, new) = (old.backup(), new.backup());
        let all = old.topics().chain(new.topics()).map(|(id, _)| id);
        self.restored_topics.extend(all.filter(|id| old.topic(*id) != new.topic(*id)));
        let spared = old.spared().chain(new.spared()).map(|(id, _)| id);
        let has_changed = |id: &TopicId| old.spared_since_ms(*id) != new.spared_since_ms(*id);
        self.restored_topics.extend(spared.filter(has_changed));
    }

    fn add_mirrored_topics(&mut self, old: &MetadataImage, new: &MetadataImage) {
        let (old, new) = (old.mirrors(), new.mirrors());
        let changed = new.topics().filter(|(id, topic)| {
            topic.partition_ids(*id).any(|id| old.phase(id) != new.phase(id))
        });
        self.mirrored_topics.extend(changed.map(|(id, _)| id));
    }

    fn add_configs(&mut self, old: &MetadataImage, new: &MetadataImage) {
        let all = old.configs().resources().chain(new.configs().resources());
        let changed = all.filter(|r| old.configs().get(r) != new.configs().get(r)).cloned();
        self.configs.extend(changed);
        if old.configs().cluster_defaults() != new.configs().cluster_defaults() {
            self.configs.insert(ConfigResource::Broker(None));
        }
    }
}
