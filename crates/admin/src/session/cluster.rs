//! A session's operations on nodes, moves and transactions.

use tidelog_protocol::extensions::activity::ActivityQuery;

use super::{RETRY_TIMEOUT, Session};
use crate::{
    activity::ClusterActivity,
    advice::ConnectionFlags,
    cluster_facts::{NodeReplica, collect::partitions_of},
    command_error::Failure,
    config::requests::{Resource, SettingRow, explain},
    log_dirs,
    quorum::{Quorum, describe_quorum},
    reassignment::{self, Moves},
    status::{self, report::StatusReport},
    transaction::queries::{self, Filter, Listing},
};

impl Session {
    /// `tidelog status`, without the lags of groups. Its commands get these flags.
    pub async fn status(self, flags: ConnectionFlags) -> Result<StatusReport, Failure> {
        Box::pin(status::check_for_console(self.cluster, &flags)).await
    }

    /// Queries the activity of all nodes concurrently.
    pub async fn activity(&mut self, query: &ActivityQuery) -> Result<ClusterActivity, Failure> {
        ClusterActivity::collect(&mut self.cluster, query, RETRY_TIMEOUT).await
    }

    /// Returns every setting of a node, with its value, its origin and its description.
    pub async fn node_settings(&mut self, id: i32) -> Result<Vec<SettingRow>, Failure> {
        self.cluster.refresh(Some(&[])).await?;
        explain(&mut self.cluster, &Resource::Node(id)).await
    }

    /// Returns a node's replicas. Without a controller, the metadata keeps naming a node that
    /// `is_down` as leader and as in sync.
    pub async fn node_replicas(
        mut self,
        id: i32,
        is_down: bool,
    ) -> Result<Vec<NodeReplica>, Failure> {
        self.cluster.refresh(None).await?;
        // Only this node knows the sizes, so the others get no request.
        self.cluster.metadata.brokers.retain(|broker| broker.node_id.0 == id && !is_down);
        let log_dirs = log_dirs::describe(&mut self.cluster, None).await;
        let mut partitions = partitions_of(&self.cluster.metadata);
        partitions.retain(|partition| partition.replicas.contains(&id));
        let replicas = partitions.into_iter().map(|it| {
            let role = if it.leader == Some(id) { "leader" } else { "follower" };
            let state = if it.isr.contains(&id) { "in sync" } else { "not in sync" };
            NodeReplica {
                bytes: log_dirs.replica_bytes(id, &(it.topic.clone(), it.index)),
                topic: it.topic,
                partition: it.index,
                role: (!is_down).then_some(role),
                state: if is_down { "offline" } else { state },
            }
        });
        Ok(replicas.collect())
    }

    /// `tidelog raft status`.
    pub async fn quorum(&mut self) -> Result<Quorum, Failure> {
        describe_quorum(&self.cluster).await
    }

    /// `tidelog cluster moves`.
    pub async fn moves(&mut self) -> Result<Moves, Failure> {
        reassignment::describe(&mut self.cluster).await
    }

    /// `tidelog transaction list`, and the reasons why transactions may be missing.
    pub async fn transactions(&mut self) -> Result<Listing, Failure> {
        queries::list(&mut self.cluster, Filter::Open).await
    }
}
