//! The handles that all of a node's services share.

use std::sync::Arc;

use arc_swap::ArcSwap;
use futures_util::future::join_all;
use tidelog_metadata::{MetadataImage, broker_defaults::BrokerDefaults};
use tidelog_types::{BrokerId, Clock};
use tidelog_wal::Wal;
use tokio::sync::watch;

use crate::{
    common::loss_queue::LossQueue,
    config::{NodeSettings, dynamic_config, topic_defaults::topic_defaults},
    lifecycle::Cluster,
    metadata::controller_handle::ControllerHandle,
    metrics::BrokerMetrics,
    partition::replica_manager::ReplicaManager,
};

/// What a service uses of its node. The metadata thread holds none, because it ends when the last
/// `controller` is dropped.
#[derive(Clone)]
pub(crate) struct NodeContext {
    pub me: BrokerId,
    /// The static settings.
    pub settings: Arc<NodeSettings>,
    /// The published metadata image.
    pub image: Arc<ArcSwap<MetadataImage>>,
    pub replicas: Arc<ReplicaManager>,
    pub wal: Wal,
    pub clock: Arc<dyn Clock>,
    pub metrics: Arc<BrokerMetrics>,
    pub controller: ControllerHandle,
    pub losses: LossQueue,
    /// `None` on a standalone node.
    pub cluster: Option<Arc<Cluster>>,
    /// Wakes the tasks of backups after a change of their settings or of a restore.
    pub backups_changed: watch::Sender<()>,
    /// Wakes the tasks of mirrors after each published image, while they have work.
    pub mirrors_changed: watch::Sender<()>,
}

impl NodeContext {
    /// Returns the defaults for topics that the brokers apply now.
    pub async fn broker_defaults(&self) -> BrokerDefaults {
        let image = &self.image.load_full();
        let effective = |id, started_with: &NodeSettings| {
            topic_defaults(&dynamic_config::effective(started_with, image, id))
        };
        let mut queries = Vec::new();
        for broker in image.cluster().brokers().filter(|it| image.serves_clients(it)) {
            queries.push(async move {
                let id = broker.broker_id;
                let started_with = match self.cluster.as_ref().filter(|_| id != self.me) {
                    Some(cluster) => cluster.static_defaults.of(&cluster.peers, broker).await,
                    None => Some(Arc::clone(&self.settings)),
                };
                (id, started_with.map(|it| effective(id, &it)))
            });
        }
        let brokers = join_all(queries).await.into_iter().collect();
        BrokerDefaults { controller: effective(self.me, &self.settings), brokers }
    }
}
