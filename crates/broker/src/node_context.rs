//! The handles that all of a node's services share.

use std::sync::Arc;

use arc_swap::ArcSwap;
use tidelog_metadata::MetadataImage;
use tidelog_types::{BrokerId, Clock};
use tidelog_wal::Wal;
use tokio::sync::watch;

use crate::{
    config::NodeSettings, lifecycle::Cluster, metadata::controller_handle::ControllerHandle,
    metrics::BrokerMetrics, partition::replica_manager::ReplicaManager,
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
    /// `None` on a standalone node.
    pub cluster: Option<Arc<Cluster>>,
    /// Wakes the tasks of backups after a change of their settings or of a restore.
    pub backups_changed: watch::Sender<()>,
    /// Wakes the tasks of mirrors after each published image, while they have work.
    pub mirrors_changed: watch::Sender<()>,
}
