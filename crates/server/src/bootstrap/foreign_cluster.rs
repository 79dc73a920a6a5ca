//! Detects that a node's seeds belong to another cluster. The node still serves its records but
//! reports not ready, because clients would see different data depending on the node that they
//! contact first.

use std::path::{Path, PathBuf};

use tidelog_peers::{Peers, SeedCluster};
use tidelog_types::Uuid;
use tracing::error;

/// Watches for seeds of another cluster.
#[derive(Clone)]
pub struct ForeignClusterCheck {
    peers: Peers,
    cluster_id: Uuid,
    dir: PathBuf,
}

impl ForeignClusterCheck {
    /// Creates the check for the node with this cluster id and data directory.
    pub fn new(peers: Peers, cluster_id: Uuid, dir: &Path) -> ForeignClusterCheck {
        ForeignClusterCheck { peers, cluster_id, dir: dir.to_owned() }
    }

    /// Returns the problem and its remedy while a seed belongs to another cluster.
    pub fn problem(&self) -> Option<String> {
        self.peers.foreign_seed().map(|foreign| self.explain(&foreign))
    }

    /// Waits for the first seed of another cluster and logs an error. Call it once the node knows
    /// its own cluster's members.
    pub async fn log_first(self) {
        let foreign = self.peers.wait_for_foreign_seed().await;
        error!("not ready: {}", self.explain(&foreign));
    }

    fn explain(&self, SeedCluster { cluster_id, seed }: &SeedCluster) -> String {
        format!(
            "the seed {seed} belongs to the cluster {cluster_id}, but this node (data directory \
             {}) belongs to the cluster {}: clusters can't be merged. Keep the cluster whose \
             records you need. Stop the nodes of the other cluster, move their data directories \
             away, and start those nodes again",
            self.dir.display(),
            self.cluster_id
        )
    }
}
