//! Collects the settings that limit a cluster's size, for the controller.

use tidelog_metadata::ClusterLimits;

use super::NodeSettings;

impl NodeSettings {
    /// Returns the limits that apply while this node is the active controller.
    pub(crate) fn cluster_limits(&self) -> ClusterLimits {
        ClusterLimits {
            partitions_max: self.broker.cluster_partitions_max,
            broker_replicas_max: self.broker.broker_replicas_max,
            nodes_max: self.broker.cluster_nodes_max,
        }
    }
}
