//! Queries a cluster's finalized and supported metadata levels.

use futures_util::future::join_all;
use kafka_protocol::{
    messages::{ApiVersionsRequest, ApiVersionsResponse, BrokerId},
    protocol::StrBytes,
};
use serde::Serialize;
use tidelog_client::Cluster;

/// The feature whose level determines which formats Tidelog's nodes may store.
pub const METADATA_FEATURE: &str = "tidelog.metadata.version";
/// The first version of ApiVersions that has features.
const API_VERSIONS_VERSION: i16 = 3;

/// A cluster's metadata level.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Level {
    pub finalized: i16,
    /// The highest level that any responding broker supports.
    pub supported: i16,
}

impl Level {
    /// Queries every broker, because their levels differ during an upgrade. Returns `None` if the
    /// cluster is not Tidelog.
    pub async fn of(cluster: &mut Cluster, brokers: Vec<BrokerId>) -> Option<Level> {
        let version = cluster.version::<ApiVersionsRequest>(API_VERSIONS_VERSION..=4)?;
        let request = ApiVersionsRequest::default()
            .with_client_software_name(StrBytes::from_static_str("tidelog-cli"))
            .with_client_software_version(StrBytes::from_static_str(env!("CARGO_PKG_VERSION")));
        let mut clients = Vec::new();
        for broker in brokers {
            // The controller checks the brokers that don't respond, by their registrations.
            clients.extend(cluster.broker(broker).await.ok());
        }
        let responses = join_all(clients.iter().map(|client| client.call(&request, version))).await;
        responses.iter().flatten().filter_map(Level::read).reduce(|one, other| Level {
            finalized: one.finalized.max(other.finalized),
            supported: one.supported.max(other.supported),
        })
    }

    fn read(response: &ApiVersionsResponse) -> Option<Level> {
        let mut finalized = response.finalized_features.iter();
        let mut supported = response.supported_features.iter();
        Some(Level {
            finalized: finalized.find(|of| of.name.as_str() == METADATA_FEATURE)?.max_version_level,
            supported: supported.find(|of| of.name.as_str() == METADATA_FEATURE)?.max_version,
        })
    }

    pub(crate) fn is_below(self, level: i16) -> bool {
        self.finalized < level
    }
}
