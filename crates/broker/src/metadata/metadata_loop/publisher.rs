//! Applies committed metadata to this broker's partitions, and then publishes the image to the
//! handlers.

use std::{collections::BTreeMap, mem, sync::Arc};

use arc_swap::ArcSwap;
use tidelog_base::lock;
use tidelog_metadata::{
    MetadataDelta, MetadataImage, MinInsync, RegisterBrokerRequest, TopicDelta,
    image::{BrokerRegistration, TopicImage},
    record::{ConfigResource, PartitionRegistration},
};
use tidelog_types::{BrokerId, TopicId, TopicIdPartition, Uuid, topic_settings::TopicSettings};
use tidelog_wal::{RecoveredPartition, Wal};
use tracing::{debug, info, warn};

use crate::{
    config::{
        NodeSettings,
        authorizer_settings::OBSERVE,
        dynamic_config::{self, DynamicOverrides},
        group_config::group_defaults,
        topic_defaults::topic_defaults,
    },
    lifecycle::{Cluster, startup_signal::StartupSignal},
    metadata::{
        coordinator_mailbox::CoordinatorMailbox, coordinator_metadata::CoordinatorMetadata,
    },
    metrics::BrokerMetrics,
    partition::{
        Leadership,
        replica_manager::{LeaderAndEpoch, ReplicaManager, Role, TopicSpec},
    },
};

/// A callback that the metadata publisher calls after each dynamic broker configuration change.
///
/// It receives the effective settings and the new `logging.level`. The level is `None` if
/// the level from startup applies.
pub type ReconfigureCallback = Box<dyn Fn(&NodeSettings, Option<&str>) + Send>;

/// Wakes a service after each published image. It must not block.
pub(crate) type Subscriber = Box<dyn Fn(&MetadataChange<'_>) + Send>;

/// An image that the handlers can now see, and how it differs from the one before.
pub(crate) struct MetadataChange<'a> {
    pub before: &'a MetadataImage,
    pub image: &'a MetadataImage,
    pub delta: &'a MetadataDelta,
    /// Whether no image was published before. All of `image` is then new, whatever `delta` says.
    pub is_first: bool,
}

/// The broker components that the publisher updates.
pub(crate) struct PublisherParts {
    pub wal: Wal,
    pub replicas: Arc<ReplicaManager>,
    pub published: Arc<ArcSwap<MetadataImage>>,
    /// The broker's static settings.
    pub settings: Arc<NodeSettings>,
    pub metrics: Arc<BrokerMetrics>,
    /// The recovered partitions whose logs are not open yet.
    pub recovered: BTreeMap<TopicIdPartition, RecoveredPartition>,
    /// Notified of every metadata change, before the handlers see it.
    pub coordinators: Vec<Arc<CoordinatorMailbox>>,
    /// Called in this order, once the handlers see a change.
    pub subscribers: Vec<Subscriber>,
    /// The callback for dynamic changes of the network settings and `logging.level`.
    pub on_reconfigure: ReconfigureCallback,
    /// Notified once this broker is registered and leads its partitions.
    pub startup: Arc<StartupSignal>,
    /// Notified of each image. `None` on a standalone node.
    pub cluster: Option<Arc<Cluster>>,
}

/// Applies and publishes each metadata image, in order.
pub(crate) struct Publisher {
    pub(super) parts: PublisherParts,
    me: BrokerId,
    incarnation_id: Uuid,
    pub(super) image: Arc<MetadataImage>,
    /// The topic defaults according to `image`.
    topic_defaults: TopicSettings,
    /// Whether `log.segment.bytes` is set, according to `image`.
    has_segment_size: bool,
    /// The size of the data directory's disk at the start.
    disk_bytes: Option<u64>,
    /// This broker's dynamic settings according to `image`.
    overrides: DynamicOverrides,
    is_registered: bool,
    /// Whether this process still owns its `node.id`. Another process may have registered the id
    /// while this one was paused; the broker's metadata then describes that process.
    is_own_id: bool,
}

impl Publisher {
    /// Creates a publisher that has published nothing yet.
    pub fn new(parts: PublisherParts, registration: &RegisterBrokerRequest) -> Publisher {
        parts.replicas.configure(&parts.settings.broker);
        Publisher {
            topic_defaults: topic_defaults(&parts.settings),
            has_segment_size: parts.settings.is_explicit("log.segment.bytes"),
            disk_bytes: parts.wal.disk_bytes().0,
            parts,
            me: registration.broker_id,
            incarnation_id: registration.incarnation_id,
            image: Arc::default(),
            overrides: DynamicOverrides::default(),
            is_registered: false,
            is_own_id: false,
        }
    }

    /// Publishes an image. It first opens partitions and updates their roles, and then swaps the
    /// image that handlers see.
    pub fn publish(&mut self, image: Arc<MetadataImage>, delta: &MetadataDelta) {
        let before = mem::replace(&mut self.image, image);
        let is_own_id = self.image.cluster().broker(self.me).is_some_and(|known| self.is_me(known));
        let all_changed = self.apply_broker_settings(delta) | (is_own_id != self.is_own_id);
        self.is_own_id = is_own_id;
        let was_registered = self.is_registered;
        self.is_registered = was_registered || self.is_unfenced();
        if !self.is_registered {
            return; // an unregistered broker serves nothing, so it opens no logs
        }
        if !was_registered || has_broker_settings(delta) {
            self.apply_plaintext_allowed();
            self.report_observe_mode();
        }
        if !was_registered || before.acls().count() == 0 {
            self.warn_about_ignored_acls();
        }
        let (mut specs, removed) = match was_registered {
            true => self.changed(delta),
            false => (Vec::new(), Vec::new()),
        };
        if all_changed || !was_registered {
            specs = self.image.topics().iter().map(|topic| self.spec(topic)).collect();
        }
        self.announce_image();
        if !was_registered {
            self.parts.replicas.begin_startup_checks(specs.iter().map(|spec| spec.id).collect());
        }
        if !was_registered || !delta.remote_logs.is_empty() {
            self.parts.replicas.apply_remote_logs(self.image.remote(), &delta.remote_logs);
        }
        if !was_registered || !delta.restored_topics.is_empty() {
            self.parts.replicas.apply_restores(self.image.backup());
        }
        if !was_registered || !delta.mirrored_topics.is_empty() {
            self.parts.replicas.apply_mirrors(self.image.mirrors());
        }
        let recovered = &mut self.parts.recovered;
        self.parts.replicas.apply(specs, &removed, &mut |id| recovered.remove(&id));
        self.remove_unopened(&removed);
        if !was_registered || !removed.is_empty() {
            let is_deleted = |id| self.image.topics().deleted().any(|(deleted, _)| deleted == id);
            self.parts.wal.delete_truncated(|records| is_deleted(records.id.topic_id));
        }
        // Notify the coordinator before any client can see that a topic was deleted or promoted.
        let mut mirrored =
            delta.mirrored_topics.iter().filter_map(|id| self.image.mirrors().topic(*id));
        self.notify_coordinators(
            !removed.is_empty() || mirrored.any(|it| it.promoted_ms.is_some()),
        );
        self.parts.published.store(Arc::clone(&self.image));
        let is_first = !was_registered;
        let change = MetadataChange { before: &before, image: &self.image, delta, is_first };
        self.parts.subscribers.iter().for_each(|subscriber| subscriber(&change));
        match was_registered {
            true => lock(&self.parts.metrics.events).record_delta([&before, &self.image], delta),
            false => self.on_registered(),
        }
    }

    /// Passes the image to the components that must never be behind the partitions' roles.
    fn announce_image(&self) {
        if let Some(cluster) = &self.parts.cluster {
            cluster.next_image.store(Arc::clone(&self.image));
        }
        let settings = dynamic_config::effective(&self.parts.settings, &self.image, self.me);
        let group_defaults = group_defaults(&settings.broker);
        let metadata =
            Arc::new(CoordinatorMetadata { image: Arc::clone(&self.image), group_defaults });
        self.parts.coordinators.iter().for_each(|it| it.metadata.store(Arc::clone(&metadata)));
    }

    fn notify_coordinators(&self, needs_reconcile: bool) {
        self.parts.coordinators.iter().for_each(|mailbox| mailbox.published(needs_reconcile));
    }

    /// Retries opening the replicas that were reassigned here before their old logs were deleted.
    pub fn reopen_pending(&mut self) {
        let pending = self.parts.replicas.take_pending_reopen();
        let topics = pending.iter().filter_map(|id| self.image.topics().get_by_id(*id));
        let specs: Vec<_> = topics.map(|topic| self.spec(topic)).collect();
        if !specs.is_empty() {
            self.parts.replicas.apply(specs, &[], &mut |_| None);
            self.notify_coordinators(false);
        }
    }

    /// Applies changes of the dynamic broker settings. Returns whether they affect topics.
    fn apply_broker_settings(&mut self, delta: &MetadataDelta) -> bool {
        if !has_broker_settings(delta) {
            return false;
        }
        let before = mem::replace(&mut self.overrides, DynamicOverrides::of(&self.image, self.me));
        // Changes before registration are replayed from earlier runs, so they aren't logged.
        if self.is_registered {
            self.overrides.log_since(&before, &self.parts.settings);
        }
        let settings = dynamic_config::effective(&self.parts.settings, &self.image, self.me);
        let changed_level = dynamic_config::dynamic_override(&self.image, self.me, "logging.level");
        (self.parts.on_reconfigure)(&settings, changed_level);
        self.parts.replicas.configure(&settings.broker);
        let is_other_minimum = before.min_insync() != self.overrides.min_insync();
        let before = mem::replace(&mut self.topic_defaults, topic_defaults(&settings));
        let had_segment_size =
            mem::replace(&mut self.has_segment_size, settings.is_explicit("log.segment.bytes"));
        before != self.topic_defaults
            || is_other_minimum
            || had_segment_size != self.has_segment_size
    }

    /// Applies `cluster.plaintext.allowed`. Only for a registered broker: an image that is replayed
    /// before that may have an outdated value, which would open the controller listener again.
    fn apply_plaintext_allowed(&self) {
        if let Some(cluster) = &self.parts.cluster {
            let is_allowed = self.parts.settings.is_plaintext_allowed(&self.image);
            cluster.peers.set_plaintext_allowed(is_allowed);
        }
    }

    fn report_observe_mode(&self) {
        let settings = dynamic_config::effective(&self.parts.settings, &self.image, self.me);
        let is_observing = settings.broker.authorizer_mode == OBSERVE;
        self.parts.metrics.authorizer.observing.set(is_observing.into());
    }

    fn warn_about_ignored_acls(&self) {
        let has_authorizer = self.parts.settings.broker.authorizer_class_name.is_set();
        if !has_authorizer && self.image.acls().count() > 0 {
            warn!(
                "the cluster has ACLs, but this node allows every request, including forwarded \
                 ones while it is the active controller; set authorizer.class.name"
            );
        }
    }

    /// Returns whether this process is registered and unfenced. From then on, its leader epochs
    /// belong to this process.
    fn is_unfenced(&self) -> bool {
        let known = self.image.cluster().broker(self.me);
        known.is_some_and(|known| self.is_me(known) && !known.fenced)
    }

    fn is_me(&self, known: &BrokerRegistration) -> bool {
        known.incarnation_id == self.incarnation_id
    }

    /// Finishes startup once the metadata includes this broker's registration. Logs that the
    /// metadata doesn't know are stray. Unless their topic is known to be deleted, they are only
    /// set aside: the metadata may come from an older backup.
    fn on_registered(&mut self) {
        self.parts.wal.all_known_opened();
        dynamic_config::log_malformed_values(&self.image);
        self.overrides.log_overridden(&self.parts.settings, self.parts.cluster.is_some());
        let unknown = |id: &TopicIdPartition| self.image.topics().partition(*id).is_none();
        let stray: Vec<_> = self.parts.recovered.keys().copied().filter(unknown).collect();
        let deleted: BTreeMap<_, _> = self.image.topics().deleted().collect();
        for id in stray {
            self.parts.recovered.remove(&id);
            if let Some(&topic) = deleted.get(&id.topic_id) {
                info!(
                    topic,
                    partition = id.partition,
                    "removing the log of a topic that was deleted"
                );
                self.parts.replicas.remove_stray(id);
            } else {
                self.parts.replicas.set_stray_aside(id);
            }
        }
        debug!(
            topics = self.image.topics().len(),
            partitions = self.image.topics().partition_count(),
            "this node's registration is in the metadata"
        );
        let _ = self.parts.startup.send(Ok(())); // only an error is ever returned
    }

    /// Removes the logs of deleted topics that this broker has not opened since it started.
    fn remove_unopened(&mut self, removed: &[TopicId]) {
        if self.parts.recovered.is_empty() {
            return;
        }
        let is_removed = |id: &TopicIdPartition| removed.contains(&id.topic_id);
        let unopened: Vec<_> = self.parts.recovered.keys().copied().filter(is_removed).collect();
        for id in unopened {
            self.parts.recovered.remove(&id);
            self.parts.replicas.remove_stray(id);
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
                    let topic = topic.expect("a changed topic must be in the metadata");
                    let spec = if let TopicDelta::Changed(changed) = change {
                        self.partial_spec(topic, |index| changed.contains(&index))
                    } else {
                        let partitions = topic.partition_count();
                        info!(topic = topic.name(), %topic_id, partitions, "created a topic");
                        self.spec(topic)
                    };
                    specs.insert(*topic_id, spec);
                }
            }
        }
        for resource in &delta.configs {
            let ConfigResource::Topic(name) = resource else { continue };
            let Some(topic) = self.image.topics().get(name) else { continue };
            specs.insert(topic.topic_id(), self.spec(topic));
        }
        let others = delta.restored_topics.iter().chain(&delta.mirrored_topics);
        let others = others.filter_map(|id| self.image.topics().get_by_id(*id));
        specs.extend(others.map(|topic| (topic.topic_id(), self.spec(topic))));
        (specs.into_values().collect(), removed)
    }

    fn spec(&self, topic: &TopicImage) -> TopicSpec {
        self.partial_spec(topic, |_| true)
    }

    fn partial_spec(&self, topic: &TopicImage, is_changed: impl Fn(i32) -> bool) -> TopicSpec {
        let overrides = self.image.configs().topic(topic.name());
        let mut settings = self.topic_defaults.with_stored(overrides);
        // No record expires during its restore. A mirror's log start follows the source's.
        let is_mirrored = self.image.mirrors().is_mirrored(topic.topic_id());
        if is_mirrored || self.image.backup().loading_topic(topic.topic_id()).is_some() {
            let is_uploaded = !settings.remote_log_copy_disable;
            if is_mirrored {
                settings.local_retention_bytes =
                    if is_uploaded { settings.effective_local_retention_bytes() } else { -1 };
                settings.retention_bytes = -1;
            }
            settings.local_retention_ms =
                if is_uploaded { settings.effective_local_retention_ms() } else { -1 };
            settings.retention_ms = -1;
        }
        let mut overrides = self.image.configs().topic(topic.name());
        if !self.has_segment_size && overrides.all(|(key, _)| key != "segment.bytes") {
            settings.segment_bytes = settings.fitted_segment_bytes(self.disk_bytes);
        }
        let min_insync =
            self.image.configs().min_insync(topic.name(), settings.min_insync_replicas);
        let role = |index, state: &PartitionRegistration| match self.is_own_id {
            _ if !is_changed(index) => Role::Unchanged,
            true => role(state, self.me, min_insync),
            false => Role::Leaderless,
        };
        let partitions = topic.partitions().map(|(index, state)| role(index, state)).collect();
        TopicSpec { id: topic.topic_id(), name: topic.shared_name(), settings, partitions }
    }
}

/// Returns this broker's role for a partition.
fn role(state: &PartitionRegistration, me: BrokerId, min_insync: MinInsync) -> Role {
    let leader_epoch = state.leader_epoch;
    match state.leader {
        Some(leader) if leader == me => Role::Leader(Leadership {
            leader_epoch,
            isr: state.isr.clone(),
            partition_epoch: state.partition_epoch,
            replicas: state.replicas.clone(),
            min_insync_replicas: state.min_insync_replicas(min_insync),
        }),
        _ if !state.replicas.contains(&me) => Role::Absent(leader_epoch),
        Some(leader) => Role::Follower(LeaderAndEpoch { leader, leader_epoch }),
        None => Role::Leaderless,
    }
}

pub(crate) fn has_broker_settings(delta: &MetadataDelta) -> bool {
    delta.configs.iter().any(|changed| matches!(changed, ConfigResource::Broker(_)))
}
