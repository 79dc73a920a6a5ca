//! `MetadataImage`, an immutable view of the cluster's metadata that is cheap to clone and read
//! without a lock.

pub mod acls;
pub mod backup;
pub mod client_quotas;
pub mod cluster;
pub mod configs;
pub mod features;
pub mod mirrors;
pub mod placement;
pub mod producer_ids;
pub mod remote;
pub mod scram;
pub(crate) mod sole_voter_recovery;
pub(crate) mod sparing;
pub mod topics;

pub use acls::AclsImage;
pub use backup::BackupImage;
pub use client_quotas::ClientQuotasImage;
pub use cluster::{BrokerRegistration, ClusterImage, QuorumMember};
pub use configs::ConfigsImage;
pub use features::FeaturesImage;
pub use mirrors::MirrorsImage;
pub use producer_ids::ProducerIdsImage;
pub use remote::{RemoteImage, StoreState};
pub use scram::ScramImage;
use tidelog_types::{TopicId, topic_settings::REMOTE_STORAGE_ENABLE};
pub use topics::{TopicImage, TopicsImage};

use crate::{
    delta::MetadataDelta,
    losses::LossesImage,
    record::{ConfigResource, MetadataRecord, ProcessRole},
    reserved_configs::ReservedConfig,
    upgrade::applies_group_acls,
};

/// The cluster's metadata as of one index of the Raft log.
///
/// Clones share their unchanged data, so the cost of cloning and modifying an image is proportional
/// to the change.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MetadataImage {
    index: u64,
    features: FeaturesImage,
    cluster: ClusterImage,
    topics: TopicsImage,
    configs: ConfigsImage,
    producer_ids: ProducerIdsImage,
    acls: AclsImage,
    scram: ScramImage,
    client_quotas: ClientQuotasImage,
    remote: RemoteImage,
    backup: BackupImage,
    mirrors: MirrorsImage,
    pub(crate) losses: LossesImage,
}

impl MetadataImage {
    /// Applies one Raft entry, and returns the new image and the delta.
    #[must_use]
    pub fn apply(&self, records: &[MetadataRecord], index: u64) -> (MetadataImage, MetadataDelta) {
        assert!(
            index > self.index,
            "metadata log entry {index} is not after the last applied entry {}",
            self.index
        );
        let mut image = self.clone();
        let mut delta = MetadataDelta::default();
        for record in records {
            image.replay(record, &mut delta);
        }
        image.index = index;
        (image, delta)
    }

    /// Applies one record and adds its changes to `delta`. It must not fail or block.
    pub(crate) fn replay(&mut self, record: &MetadataRecord, delta: &mut MetadataDelta) {
        match record {
            MetadataRecord::FeatureLevel { name, level } => {
                self.features.replay(name, *level);
                if !self.acls.applies_groups && applies_group_acls(&self.features) {
                    self.acls.applies_groups = true;
                    delta.acls = true;
                }
                delta.features = true;
            }
            MetadataRecord::Cluster { cluster_id } => {
                self.cluster.replay_cluster_id(*cluster_id);
                delta.cluster_id = true;
            }
            MetadataRecord::RegisterBroker(broker) => {
                self.cluster.replay_register(broker);
                delta.brokers.insert(broker.broker_id);
            }
            MetadataRecord::UnregisterBroker { broker_id, broker_epoch } => {
                self.cluster.replay_unregister(*broker_id, *broker_epoch);
                delta.brokers.insert(*broker_id);
            }
            MetadataRecord::BrokerChange { broker_id, fenced, in_controlled_shutdown, .. } => {
                self.cluster.replay_change(*broker_id, *fenced, *in_controlled_shutdown);
                delta.brokers.insert(*broker_id);
            }
            MetadataRecord::Topic { name, topic_id } => {
                self.topics.replay_topic(name, *topic_id);
                delta.created(*topic_id);
            }
            MetadataRecord::Partition { topic_id, partition, registration } => {
                self.topics.replay_partition(*topic_id, *partition, registration);
                delta.changed(*topic_id, *partition);
            }
            MetadataRecord::PartitionChange(change) => {
                self.topics.replay_change(change);
                delta.changed(change.topic_id, change.partition);
            }
            MetadataRecord::RemoveTopic { topic_id } => self.replay_remove_topic(*topic_id, delta),
            MetadataRecord::Config { resource, key, value } => {
                self.replay_config(resource, key, value.as_deref(), delta);
            }
            MetadataRecord::ClusterDefaults(defaults) => {
                self.configs.replay_cluster_defaults(*defaults);
                delta.configs.insert(ConfigResource::Broker(None));
            }
            MetadataRecord::GrowTopic { topic_id, is_pending } => {
                self.configs.replay_grow_topic(*topic_id, *is_pending);
            }
            MetadataRecord::ProducerIds { next_producer_id, .. } => {
                self.producer_ids.replay(*next_producer_id);
                delta.producer_ids = true;
            }
            MetadataRecord::VoterRule { broker_id, may_vote } => {
                self.cluster.replay_voter_rule(*broker_id, *may_vote);
                delta.brokers.insert(*broker_id);
            }
            MetadataRecord::DecommissionedDirectory { directory_id } => {
                self.cluster.replay_decommissioned(*directory_id);
            }
            MetadataRecord::TickLength { tick_ms } => {
                self.cluster.replay_tick_length(*tick_ms);
                delta.tick_length = true;
            }
            MetadataRecord::Acl { acl, is_present } => {
                self.acls.replay(acl, *is_present);
                delta.acls = true;
            }
            MetadataRecord::ScramCredential { user, mechanism, credential } => {
                self.scram.replay(user, *mechanism, credential.as_ref());
                delta.scram_credentials = true;
            }
            MetadataRecord::SaltSecret(secret) => {
                self.scram.replay_salt_secret(*secret);
                delta.scram_credentials = true;
            }
            MetadataRecord::ClientQuota { entity, kind, value } => {
                self.client_quotas.replay(entity, *kind, *value);
                delta.client_quotas = true;
            }
            MetadataRecord::RemoteLog { id, log } => {
                self.remote.replay_log(*id, *log);
                delta.remote_logs.insert(*id);
            }
            MetadataRecord::RemoteStore(state) => {
                if self.remote.store().is_some_and(|before| before.prefix != state.prefix) {
                    self.backup.replay_fork();
                }
                self.remote.replay_store(state);
                delta.remote_store = true;
            }
            MetadataRecord::BackupChain(chain) => self.backup.replay_chain(*chain),
            MetadataRecord::Restore(restore) => self.backup.replay_restore(restore, delta),
            MetadataRecord::RestoredTopic { topic_id, state } => {
                self.backup.replay_topic(*topic_id, state.as_ref(), delta);
            }
            MetadataRecord::Mirror { name, mirror } => {
                self.mirrors.replay_mirror(name, mirror.as_ref());
            }
            MetadataRecord::MirroredTopic { topic_id, topic } => {
                self.mirrors.replay_topic(*topic_id, topic);
                delta.mirrored_topics.insert(*topic_id);
            }
            MetadataRecord::MirroredPartition { id, state } => {
                self.mirrors.replay_partition(*id, *state, delta);
            }
            MetadataRecord::MirroredAccess { mirror, item, is_copied } => {
                self.mirrors.replay_access(mirror, item, *is_copied);
            }
        }
    }

    fn replay_remove_topic(&mut self, topic_id: TopicId, delta: &mut MetadataDelta) {
        let topic = self.topics.replay_remove(topic_id);
        self.configs.replay_grow_topic(topic_id, false);
        let resource = ConfigResource::Topic(topic.name().to_owned());
        if self.configs.replay_remove_all(&resource) {
            delta.configs.insert(resource);
        }
        self.remote.replay_remove_logs(topic_id, delta);
        self.backup.replay_topic(topic_id, None, delta);
        self.backup.replay_promoted(topic_id, None, delta);
        self.mirrors.replay_remove_topic(topic_id);
        delta.removed(topic);
    }

    fn replay_config(
        &mut self,
        resource: &ConfigResource,
        key: &str,
        mut value: Option<&str>,
        delta: &mut MetadataDelta,
    ) {
        match ReservedConfig::parse(resource, key) {
            Some(ReservedConfig::SparedTopic(id)) => {
                return self.backup.replay_promoted(id, value, delta);
            }
            Some(ReservedConfig::SchemaIdBound(_)) => {
                return self.configs.replay(resource, key, value);
            }
            Some(ReservedConfig::Loss(state, loss)) => {
                // Only an unreadable loss remains a config.
                value = self.losses.replay(state, &loss, value);
                if value.is_none() && self.configs.get(resource).is_none() {
                    return;
                }
            }
            None => {}
        }
        self.configs.replay(resource, key, value);
        delta.configs.insert(resource.clone());
        if let ConfigResource::Topic(name) = resource
            && key == REMOTE_STORAGE_ENABLE
            && !self.is_tiered(name)
            && let Some(topic) = self.topics.get(name)
        {
            self.remote.replay_remove_logs(topic.topic_id(), delta);
        }
    }

    /// Index of the last Raft entry in this image.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Feature levels.
    #[must_use]
    pub fn features(&self) -> &FeaturesImage {
        &self.features
    }

    /// The cluster's id and its brokers.
    #[must_use]
    pub fn cluster(&self) -> &ClusterImage {
        &self.cluster
    }

    /// Returns the nodes that should be in the metadata quorum, ordered by broker id. Empty until a
    /// second node joins the founding node. A node that is being decommissioned may vote until its
    /// last replica has left.
    #[must_use]
    pub fn desired_quorum_members(&self) -> Vec<QuorumMember> {
        let member = |broker: &BrokerRegistration| {
            Some(QuorumMember {
                broker_id: broker.broker_id,
                raft_id: broker.raft_id?,
                may_vote: self.cluster.may_vote(broker.broker_id)
                    && broker.has_role(ProcessRole::Controller)
                    && !self.is_drained(broker.broker_id),
                replaces: broker.replaced_raft_id,
            })
        };
        self.cluster.brokers().filter_map(|broker| member(broker)).collect()
    }

    /// Like [`MetadataImage::desired_quorum_members`], given the Raft ids of the present `voters`.
    /// A voter that has lost the controller role stays while the quorum would otherwise shrink.
    #[must_use]
    pub fn quorum_members_after(&self, voters: &[u64]) -> Vec<QuorumMember> {
        let mut members = self.desired_quorum_members();
        let missing = voters.len().saturating_sub(members.iter().filter(|it| it.may_vote).count());
        let brokers = members.iter_mut().filter(|it| {
            let is_allowed = self.cluster.may_vote(it.broker_id) && !self.is_drained(it.broker_id);
            !it.may_vote && is_allowed && voters.contains(&it.raft_id)
        });
        brokers.take(missing).for_each(|broker| broker.may_vote = true);
        members
    }

    /// Topics and their partitions.
    #[must_use]
    pub fn topics(&self) -> &TopicsImage {
        &self.topics
    }

    /// Returns the config overrides of topics and brokers.
    #[must_use]
    pub fn configs(&self) -> &ConfigsImage {
        &self.configs
    }

    /// Returns the state of producer id allocation.
    #[must_use]
    pub fn producer_ids(&self) -> &ProducerIdsImage {
        &self.producer_ids
    }

    /// Returns the ACLs.
    #[must_use]
    pub fn acls(&self) -> &AclsImage {
        &self.acls
    }

    /// Returns the users' SCRAM credentials.
    #[must_use]
    pub fn scram(&self) -> &ScramImage {
        &self.scram
    }

    /// Returns the client quotas.
    #[must_use]
    pub fn client_quotas(&self) -> &ClientQuotasImage {
        &self.client_quotas
    }

    /// Returns the remote logs and the state of the remote store.
    #[must_use]
    pub fn remote(&self) -> &RemoteImage {
        &self.remote
    }

    /// Returns the state of backups and restores.
    #[must_use]
    pub fn backup(&self) -> &BackupImage {
        &self.backup
    }

    /// Returns the mirrors, and the topics that are or were mirrored.
    #[must_use]
    pub fn mirrors(&self) -> &MirrorsImage {
        &self.mirrors
    }

    /// Returns records that rebuild this image from an empty one, except for the counters that are
    /// passed to [`MetadataImage::restore`] separately.
    pub(crate) fn to_records(&self) -> Vec<MetadataRecord> {
        let mut records = Vec::new();
        self.features.to_records(&mut records);
        self.cluster.to_records(&mut records);
        self.topics.to_records(&mut records);
        self.configs.to_records(&mut records);
        self.producer_ids.to_records(&mut records);
        self.acls.to_records(&mut records);
        self.scram.to_records(&mut records);
        self.client_quotas.to_records(&mut records);
        self.remote.to_records(&mut records);
        self.backup.to_records(&mut records);
        self.mirrors.to_records(&mut records);
        self.losses.to_records(&mut records);
        records
    }

    /// Rebuilds an image from the output of [`MetadataImage::to_records`] and the snapshot's
    /// counters.
    pub(crate) fn restore(
        records: &[MetadataRecord],
        index: u64,
        features_epoch: i64,
        next_broker_epoch: i64,
    ) -> MetadataImage {
        let mut image = MetadataImage::default();
        let mut everything = MetadataDelta::default();
        for record in records {
            image.replay(record, &mut everything);
        }
        image.index = index;
        image.features.restore_epoch(features_epoch);
        image.cluster.restore_next_broker_epoch(next_broker_epoch);
        image
    }
}
