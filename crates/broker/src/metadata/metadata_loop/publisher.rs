//! What this broker makes of committed metadata: it opens and leads its partitions, then every
//! handler sees the image.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
};

use arc_swap::ArcSwap;
use tidelog_metadata::{
    MetadataDelta, MetadataImage, MinInsync, RegisterBrokerRequest, TopicDelta,
    control::features::METADATA_FEATURE,
    image::{BrokerRegistration, TopicImage},
    record::{ConfigResource, PartitionRegistration},
};
use tidelog_net::NetConfig;
use tidelog_types::{BrokerId, TopicId, TopicIdPartition, Uuid, topic_settings::TopicSettings};
use tidelog_wal::{RecoveredPartition, Wal};
use tracing::{debug, error, info};

use crate::{
    config::{
        NodeSettings,
        dynamic_config::{self, Changes},
        topic_config::topic_defaults,
    },
    lifecycle::{Cluster, startup_signal::Starter},
    metadata::coordinator_mailbox::CoordinatorMailbox,
    partition::{
        Leadership,
        replica_manager::{Following, ReplicaManager, Role, TopicSpec},
    },
};

/// Told what holds of the sockets' settings, and what `logging.level` was changed to, whenever
/// brokers' settings were changed while they run. `None` for the level where it holds what the
/// process was started with. Called by whoever publishes the metadata.
pub type OnSettings = Box<dyn Fn(&NetConfig, Option<&str>) + Send>;

/// What a publisher is given.
pub(crate) struct Hosted {
    pub wal: Wal,
    pub replicas: Arc<ReplicaManager>,
    pub published: Arc<ArcSwap<MetadataImage>>,
    /// What this broker was started with.
    pub settings: Arc<NodeSettings>,
    /// What is on disk and not opened yet.
    pub recovered: BTreeMap<TopicIdPartition, RecoveredPartition>,
    /// Told whenever metadata has changed.
    pub coordinators: Vec<Arc<CoordinatorMailbox>>,
    /// Heeds what `logging.level` was changed to.
    pub on_settings: OnSettings,
    /// Told once this broker is registered and leads its partitions.
    pub starter: Arc<Starter>,
    /// Told of each image; `None` where this node is alone.
    pub cluster: Option<Arc<Cluster>>,
}

/// Takes each image in order.
pub(crate) struct Publisher {
    pub(super) given: Hosted,
    me: BrokerId,
    incarnation_id: Uuid,
    pub(super) image: Arc<MetadataImage>,
    /// What holds for a topic that was given no settings, by that image.
    topic_defaults: TopicSettings,
    /// Which of this broker's settings were changed by request, by that image.
    changes: Changes,
    is_registered: bool,
    /// Whether `node.id` is this process's own. Another one may have taken it over while this one
    /// was paused; what metadata says of the broker is not about this one then.
    is_own_id: bool,
}

impl Publisher {
    /// Nothing is published yet.
    pub fn new(given: Hosted, registration: &RegisterBrokerRequest) -> Publisher {
        given.replicas.throttles().follow(&given.settings.broker);
        Publisher {
            topic_defaults: topic_defaults(&given.settings),
            given,
            me: registration.broker_id,
            incarnation_id: registration.incarnation_id,
            image: Arc::default(),
            changes: Changes::default(),
            is_registered: false,
            is_own_id: false,
        }
    }

    /// Takes the next image. The order is: open and lead partitions, then swap the image.
    pub fn publish(&mut self, image: Arc<MetadataImage>, delta: &MetadataDelta) {
        let before = mem::replace(&mut self.image, image);
        if self.is_registered && delta.features {
            self.log_raised_level(&before);
        }
        if self.image.features().has_level(3) {
            self.given.wal.allow_checkpoint_version_4();
        }
        let is_own_id = self.image.cluster().broker(self.me).is_some_and(|known| self.is_me(known));
        let all_changed = self.follow_defaults(delta) | (is_own_id != self.is_own_id);
        self.is_own_id = is_own_id;
        let was_registered = self.is_registered;
        self.is_registered = was_registered || self.sees_itself();
        if !self.is_registered {
            return; // nothing is served, so nothing is opened
        }
        let (mut specs, removed) = match was_registered {
            true => self.changed(delta),
            false => (Vec::new(), Vec::new()),
        };
        if all_changed || !was_registered {
            specs = self.image.topics().iter().map(|topic| self.spec(topic)).collect();
        }
        if let Some(cluster) = &self.given.cluster {
            cluster.coming.store(Arc::clone(&self.image));
        }
        if !was_registered {
            self.given.replicas.begin_startup_checks(specs.iter().map(|spec| spec.id).collect());
        }
        let recovered = &mut self.given.recovered;
        self.given.replicas.apply(specs, &removed, &mut |id| recovered.remove(&id));
        self.remove_unopened(&removed);
        if !was_registered || !removed.is_empty() {
            let is_deleted = |id| self.image.topics().deleted().any(|(deleted, _)| deleted == id);
            self.given.wal.delete_truncated(|records| is_deleted(records.id.topic_id));
        }
        // Before anybody sees that a topic is gone, or there again.
        self.notify_coordinators(!removed.is_empty());
        self.given.published.store(Arc::clone(&self.image));
        if let Some(cluster) = &self.given.cluster {
            cluster.published.send_replace(self.image.index());
        }
        if !was_registered {
            self.on_registered();
        }
    }

    fn notify_coordinators(&self, has_deletions: bool) {
        self.given.coordinators.iter().for_each(|mailbox| mailbox.published(has_deletions));
    }

    fn log_raised_level(&self, before: &MetadataImage) {
        let [from, to] = [before, &self.image].map(|of| of.features().level(METADATA_FEATURE));
        if to > from {
            info!(
                from,
                to,
                "the metadata level was raised: no node can be downgraded to a release without it"
            );
        }
    }

    /// Opens replicas again that came back before their old logs were gone.
    pub fn open_returning(&mut self) {
        let returning = self.given.replicas.take_returning();
        let topics = returning.iter().filter_map(|id| self.image.topics().get_by_id(*id));
        let specs: Vec<_> = topics.map(|topic| self.spec(topic)).collect();
        if !specs.is_empty() {
            self.given.replicas.apply(specs, &[], &mut |_| None);
            self.notify_coordinators(false);
        }
    }

    /// Takes over what became of brokers' settings. True where it changes something for topics.
    fn follow_defaults(&mut self, delta: &MetadataDelta) -> bool {
        if !delta.configs.iter().any(|changed| matches!(changed, ConfigResource::Broker(_))) {
            return false;
        }
        let before = mem::replace(&mut self.changes, Changes::of(&self.image, self.me));
        // Until then these are changes of earlier lives.
        if self.is_registered {
            self.changes.log_since(&before, &self.given.settings);
        }
        let settings = dynamic_config::effective(&self.given.settings, &self.image, self.me);
        let changed_level = dynamic_config::changed_here(&self.image, self.me, "logging.level");
        (self.given.on_settings)(&settings.net, changed_level);
        self.given.replicas.throttles().follow(&settings.broker);
        let is_other_minimum = before.min_insync() != self.changes.min_insync();
        let before = mem::replace(&mut self.topic_defaults, topic_defaults(&settings));
        before != self.topic_defaults || is_other_minimum
    }

    /// Whether this very process is registered and may lead: from then on its leader epochs are its
    /// own.
    fn sees_itself(&self) -> bool {
        let known = self.image.cluster().broker(self.me);
        known.is_some_and(|known| self.is_me(known) && !known.fenced)
    }

    fn is_me(&self, known: &BrokerRegistration) -> bool {
        known.incarnation_id == self.incarnation_id
    }

    /// Metadata has caught up past this broker's registration: what it does not know is stray. What
    /// it does not remember to have deleted may be newer than a backup that it comes from.
    fn on_registered(&mut self) {
        self.given.wal.all_known_opened();
        self.changes.log_overridden(&self.given.settings, self.given.cluster.is_some());
        let unknown = |id: &TopicIdPartition| self.image.topics().partition(*id).is_none();
        let stray: Vec<_> = self.given.recovered.keys().copied().filter(unknown).collect();
        let deleted: BTreeSet<_> = self.image.topics().deleted().map(|(id, _)| id).collect();
        for id in stray {
            self.given.recovered.remove(&id);
            if deleted.contains(&id.topic_id) {
                info!(%id, "removing the log of a topic that was deleted");
                self.given.replicas.remove_stray(id);
            } else {
                self.given.replicas.set_stray_aside(id);
            }
        }
        debug!(
            topics = self.image.topics().len(),
            partitions = self.image.topics().partition_count(),
            "registered"
        );
        let _ = self.given.starter.tell(Ok(())); // good news never come back
    }

    /// Logs of deleted topics that this broker never came to lead since it was started.
    fn remove_unopened(&mut self, removed: &[TopicId]) {
        if self.given.recovered.is_empty() {
            return;
        }
        let is_removed = |id: &TopicIdPartition| removed.contains(&id.topic_id);
        let unopened: Vec<_> = self.given.recovered.keys().copied().filter(is_removed).collect();
        for id in unopened {
            self.given.recovered.remove(&id);
            self.given.replicas.remove_stray(id);
        }
    }

    fn changed(&self, delta: &MetadataDelta) -> (Vec<TopicSpec>, Vec<TopicId>) {
        let mut specs = BTreeMap::new();
        let mut removed = Vec::new();
        for (topic_id, change) in &delta.topics {
            match change {
                TopicDelta::Removed(topic) => {
                    info!(topic = topic.name(), %topic_id, "deleted a topic");
                    removed.push(*topic_id);
                }
                TopicDelta::Created | TopicDelta::Changed(_) => {
                    let topic = self.image.topics().get_by_id(*topic_id);
                    let topic = topic.expect("a topic that changed is there");
                    if matches!(change, TopicDelta::Created) {
                        let partitions = topic.partition_count();
                        info!(topic = topic.name(), %topic_id, partitions, "created a topic");
                    }
                    specs.insert(*topic_id, self.spec(topic));
                }
            }
        }
        for resource in &delta.configs {
            let ConfigResource::Topic(name) = resource else { continue };
            let Some(topic) = self.image.topics().get(name) else { continue };
            specs.insert(topic.topic_id(), self.spec(topic));
        }
        (specs.into_values().collect(), removed)
    }

    fn spec(&self, topic: &TopicImage) -> TopicSpec {
        let overrides = self.image.configs().topic(topic.name());
        let settings = self.topic_defaults.with_overrides(overrides);
        let settings = settings.unwrap_or_else(|error| {
            error!(topic = topic.name(), %error, "a stored setting is unknown to this release");
            self.topic_defaults.clone()
        });
        let min_insync =
            self.image.configs().min_insync(topic.name(), settings.min_insync_replicas);
        let role = |state: &PartitionRegistration| match self.is_own_id {
            true => role(state, self.me, min_insync),
            false => Role::Rests,
        };
        let partitions = topic.partitions().map(|(_, state)| role(state)).collect();
        TopicSpec { id: topic.topic_id(), name: topic.shared_name(), settings, partitions }
    }
}

/// What a broker is to a partition.
fn role(state: &PartitionRegistration, me: BrokerId, min_insync: MinInsync) -> Role {
    let leader_epoch = state.leader_epoch;
    match state.leader {
        Some(leader) if leader == me => Role::Leads(Leadership {
            leader_epoch,
            isr: state.isr.clone(),
            partition_epoch: state.partition_epoch,
            replicas: state.replicas.clone(),
            min_insync_replicas: state.min_insync_replicas(min_insync),
        }),
        _ if !state.replicas.contains(&me) => Role::Absent,
        Some(leader) => Role::Follows(Following { leader, leader_epoch }),
        None => Role::Rests,
    }
}
