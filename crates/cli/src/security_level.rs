//! Checks whether a cluster knows and applies group ACLs, topic policies and imported users.

use kafka_protocol::messages::ApiVersionsRequest;
use tidelog_admin::{
    acl::describe,
    command_error::{Exit, Failure},
    text::count,
};
use tidelog_client::Cluster;
use tidelog_types::acl_filter::AclFilter;

use crate::output;

const FEATURE: &str = "tidelog.security.version";
const LEVEL: i16 = 2;

/// What the bootstrap broker reports of that level.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Support {
    /// The broker lacks the feature, as Apache Kafka does.
    Foreign,
    /// The first group ACL or policy will raise the level.
    Available,
    /// All nodes apply it.
    Finalized,
}

pub(crate) async fn support(cluster: &Cluster) -> Result<Support, Failure> {
    // Earlier versions of the request omit the features whose lowest level is 0.
    let Some(version) = cluster.version::<ApiVersionsRequest>(4..=4) else {
        return Ok(Support::Foreign);
    };
    let request = ApiVersionsRequest::default()
        .with_client_software_name("tidelog-cli".into())
        .with_client_software_version(env!("CARGO_PKG_VERSION").into());
    let response = cluster.send(&request, version).await?;
    let supported = response.supported_features.iter().find(|it| it.name.as_str() == FEATURE);
    let finalized = response.finalized_features.iter().find(|it| it.name.as_str() == FEATURE);
    Ok(match (supported.map(|it| it.max_version), finalized.map(|it| it.max_version_level)) {
        (None | Some(..LEVEL), _) => Support::Foreign,
        (_, Some(LEVEL..)) => Support::Finalized,
        _ => Support::Available,
    })
}

/// Fails unless the bootstrap broker supports `what`. Apache Kafka would store a policy as an
/// unknown setting, and never apply it.
pub(crate) async fn require(cluster: &Cluster, what: &str) -> Result<(), Failure> {
    if support(cluster).await? == Support::Foreign {
        let message = format!("the broker at {} doesn't support {what}", cluster.server);
        return Err(Failure::new(Exit::Failed, message));
    }
    Ok(())
}

/// Warns if the cluster has group ACLs below the level, where it ignores them.
pub(crate) async fn note_inactive_acls(cluster: &Cluster) -> Result<(), Failure> {
    if support(cluster).await? != Support::Available {
        return Ok(());
    }
    // This fails if the cluster has no authorizer.
    let acls = describe(cluster, &[AclFilter::default()]).await.unwrap_or_default();
    let groups = acls.iter().filter(|acl| acl.principal.is_group()).count();
    if groups > 0 {
        output::note(&format!(
            "warning: the cluster ignores {}. Until it is upgraded, adding a group ACL or a topic \
             policy activates all of them. A group's Deny then stops every token without the \
             groups claim",
            count(groups as u64, "group ACL")
        ));
    }
    Ok(())
}
