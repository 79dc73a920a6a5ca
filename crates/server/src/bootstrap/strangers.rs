//! A node that is alone in its cluster though it was to be one with others: its seeds belong to
//! another cluster. It serves its records, and says that it isn't ready: what clients find depends
//! on the node that they ask first.

use std::path::{Path, PathBuf};

use tidelog_peers::{ClusterAt, Peers};
use tidelog_types::Uuid;
use tracing::error;

/// Watches for seeds of another cluster.
#[derive(Clone)]
pub struct Strangers {
    peers: Peers,
    cluster_id: Uuid,
    dir: PathBuf,
}

impl Strangers {
    /// For the node with this data directory.
    pub fn new(peers: Peers, cluster_id: Uuid, dir: &Path) -> Strangers {
        Strangers { peers, cluster_id, dir: dir.to_owned() }
    }

    /// What is wrong and what to do, as long as it is so.
    pub fn problem(&self) -> Option<String> {
        self.peers.stranger().map(|stranger| self.explain(&stranger))
    }

    /// Logs the first one. For a node that knows the members of its cluster.
    pub async fn log_first(self) {
        let stranger = self.peers.meet_stranger().await;
        error!("not ready: {}", self.explain(&stranger));
    }

    fn explain(&self, ClusterAt { cluster_id, seed }: &ClusterAt) -> String {
        format!(
            "the seed {seed} belongs to the cluster {cluster_id}, and this node, with the data \
             directory {}, to the cluster {}: two clusters don't become one. Keep the cluster \
             with the records that count, stop the other nodes, move their data directories away, \
             and start them again",
            self.dir.display(),
            self.cluster_id
        )
    }
}
