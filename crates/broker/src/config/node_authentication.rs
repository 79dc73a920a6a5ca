//! The settings that decide who may act as a node: `cluster.node.principals` and
//! `cluster.plaintext.allowed`.

use tidelog_metadata::MetadataImage;
use tidelog_peers::NodePrincipals;
use tidelog_types::BrokerId;

use super::{BrokerSettings, NodeSettings, dynamic_config};

impl BrokerSettings {
    /// Returns the principals whose certificates may act as nodes.
    #[must_use]
    pub fn node_principals(&self) -> NodePrincipals {
        let own = &self.cluster_node_principals.0;
        NodePrincipals(if own.is_empty() { &self.super_users.0 } else { own }.clone())
    }
}

impl NodeSettings {
    /// Returns `cluster.plaintext.allowed`, with the dynamic changes in `image` applied.
    #[must_use]
    pub fn is_plaintext_allowed(&self, image: &MetadataImage) -> bool {
        let me = BrokerId(self.broker.node_id);
        dynamic_config::effective(self, image, me).broker.cluster_plaintext_allowed
    }
}
