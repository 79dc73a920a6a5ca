//! Checks that a broker knows topic policies and imported users.

use kafka_protocol::messages::ApiVersionsRequest;
use tidelog_admin::command_error::{Exit, Failure};
use tidelog_client::Cluster;

const FEATURE: &str = "tidelog.security.version";
const LEVEL: i16 = 2;

pub(crate) const UPGRADE_TIP: &str = "all nodes must run a release of Tidelog after 0.3.0";

/// Fails unless the bootstrap broker supports `what`. Apache Kafka would store a policy as an
/// unknown setting, and never apply it.
pub(crate) async fn require(cluster: &Cluster, what: &str) -> Result<(), Failure> {
    // Earlier versions omit the features whose lowest level is 0.
    if let Some(version) = cluster.version::<ApiVersionsRequest>(4..=4) {
        let request = ApiVersionsRequest::default()
            .with_client_software_name("tidelog-cli".into())
            .with_client_software_version(env!("CARGO_PKG_VERSION").into());
        let features = cluster.send(&request, version).await?.supported_features;
        if features.iter().any(|it| it.name.as_str() == FEATURE && it.max_version >= LEVEL) {
            return Ok(());
        }
    }
    let message = format!("the broker at {} doesn't support {what}", cluster.server);
    Err(Failure::new(Exit::Failed, message).tip(UPGRADE_TIP))
}
