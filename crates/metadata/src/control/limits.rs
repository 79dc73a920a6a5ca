//! The limits on a cluster's partitions, a broker's replicas, and the number of nodes.
//!
//! They only refuse growth that a client or a new node requests. So a cluster that exceeds one
//! still elects leaders, restarts its nodes, creates internal topics and rebuilds lost replicas.

use std::collections::BTreeMap;

use tidelog_types::BrokerId;

use super::{
    acls::ACLS_MAX, client_quotas::ENTITIES_MAX, configs::CONFIGURED_GROUPS_MAX,
    replication::INTERNAL_TOPICS, scram_credentials::CREDENTIALS_MAX,
};
use crate::{
    MetadataImage, controller::Controller, error::ControllerError, record::PartitionRegistration,
};

/// How large a cluster may grow. Internal topics don't count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClusterLimits {
    /// `cluster.partitions.max`
    pub partitions_max: u64,
    /// `broker.replicas.max`
    pub broker_replicas_max: u64,
    /// `cluster.nodes.max`
    pub nodes_max: u64,
}

impl ClusterLimits {
    /// Limits that refuse nothing.
    pub const NONE: ClusterLimits = ClusterLimits {
        partitions_max: u64::MAX,
        broker_replicas_max: u64::MAX,
        nodes_max: u64::MAX,
    };

    /// Lists the limits on what clients add to the metadata. Each comes with its name, what it
    /// rejects, its use and its maximum.
    #[must_use]
    pub fn usage_in(self, image: &MetadataImage) -> [(&'static str, &'static str, u64, u64); 6] {
        let Usage { partitions, replicas, .. } = Usage::of(image, self);
        let replicas = replicas.into_values().max().unwrap_or(0);
        let (users, groups) = (image.scram().iter().count(), image.configs().groups().count());
        let fixed =
            |name, rejects, used: usize, max: usize| (name, rejects, used as u64, max as u64);
        [
            ("cluster.partitions.max", "new partitions", partitions, self.partitions_max),
            ("broker.replicas.max", "new replicas", replicas, self.broker_replicas_max),
            fixed("ACLs", "new ACLs", image.acls().count(), ACLS_MAX),
            fixed("SCRAM credentials", "new users", users, CREDENTIALS_MAX),
            fixed("quota entities", "new quotas", image.client_quotas().len(), ENTITIES_MAX),
            fixed("configured groups", "settings for more groups", groups, CONFIGURED_GROUPS_MAX),
        ]
    }
}

/// The partitions and replicas that count towards the limits, including those that one request has
/// added so far.
pub(crate) struct Usage {
    limits: ClusterLimits,
    partitions: u64,
    replicas: BTreeMap<BrokerId, u64>,
}

impl Controller {
    /// Returns the usage before a request, to be checked against `limits`.
    pub(crate) fn usage(&self, limits: ClusterLimits) -> Usage {
        Usage::of(&self.image, limits)
    }

    /// Rejects a broker id that would be one node too many.
    pub(super) fn check_node_limit(&self, broker_id: BrokerId) -> Result<(), ControllerError> {
        let (cluster, limit) = (self.image.cluster(), self.config.limits.nodes_max);
        let nodes = cluster.brokers().count() as u64;
        if nodes < limit || cluster.broker(broker_id).is_some() {
            return Ok(());
        }
        Err(ControllerError::TooManyNodes(format!(
            "The cluster has {nodes} nodes and its limit is {limit}, so node.id {broker_id} can't \
             join. Remove a node that is gone with `tidelog cluster remove`, or {}",
            how_to_raise("cluster.nodes.max")
        )))
    }
}

impl Usage {
    fn of(image: &MetadataImage, limits: ClusterLimits) -> Usage {
        let topics = image.topics();
        let (mut partitions, mut replicas) =
            (topics.partition_count(), BTreeMap::from_iter(topics.replica_counts()));
        let internal = INTERNAL_TOPICS.iter().filter_map(|name| topics.get(name));
        for (_, state) in internal.flat_map(|topic| topic.partitions()) {
            partitions -= 1;
            for id in &state.replicas {
                *replicas.get_mut(id).expect("a broker with replicas must have a replica count") -=
                    1;
            }
        }
        Usage { limits, partitions, replicas }
    }

    /// Counts new partitions with these replicas, or counts nothing if they exceed a limit.
    pub(crate) fn add_partitions(&mut self, new: &[Vec<BrokerId>]) -> Result<(), ControllerError> {
        let (current, more, limit) =
            (self.partitions, new.len() as u64, self.limits.partitions_max);
        if current + more > limit {
            return Err(ControllerError::PolicyViolation(format!(
                "The cluster has {current} partitions, and {more} more would exceed its limit of \
                 {limit}. Delete topics, or {}",
                how_to_raise("cluster.partitions.max")
            )));
        }
        self.add_replicas(new.iter().flatten())?;
        self.partitions += more;
        Ok(())
    }

    /// Counts the replicas that a reassignment adds. Those that it removes still count, because
    /// they stay until it ends.
    pub(crate) fn add_reassignment(
        &mut self,
        before: &PartitionRegistration,
        target: &[BrokerId],
    ) -> Result<(), ControllerError> {
        self.add_replicas(target.iter().filter(|id| !before.replicas.contains(id)))
    }

    fn add_replicas<'a>(
        &mut self,
        brokers: impl Iterator<Item = &'a BrokerId>,
    ) -> Result<(), ControllerError> {
        let mut added: BTreeMap<BrokerId, u64> = BTreeMap::new();
        brokers.for_each(|id| *added.entry(*id).or_default() += 1);
        let limit = self.limits.broker_replicas_max;
        for (id, more) in &added {
            let current = self.replicas.get(id).copied().unwrap_or(0);
            if current + more > limit {
                return Err(ControllerError::PolicyViolation(format!(
                    "Node {id} has {current} replicas, and {more} more would exceed its limit of \
                     {limit}. Move replicas to other brokers, or {}",
                    how_to_raise("broker.replicas.max")
                )));
            }
        }
        added.into_iter().for_each(|(id, more)| *self.replicas.entry(id).or_default() += more);
        Ok(())
    }
}

fn how_to_raise(key: &str) -> String {
    format!("raise the limit with `tidelog config set {key}=N`.")
}

#[cfg(test)]
mod tests;
