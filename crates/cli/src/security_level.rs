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

pub(crate) const UPGRADE_TIP: &str = "all nodes must run a release of Tidelog after 0.3.0";

/// What the bootstrap broker reports of that level.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Support {
    /// The broker lacks the feature, as Apache Kafka does.
    Foreign,
    /// The broker runs an earlier release.
    Outdated,
    /// The first group ACL or policy will raise the level.
    Available,
    /// All nodes apply it.
    Finalized,
}

pub(crate) async fn support(cluster: &Cluster) -> Result<Support, Failure> {
    // Earlier versions omit the features whose lowest level is 0.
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
        (None, _) => Support::Foreign,
        (Some(..LEVEL), _) => Support::Outdated,
        (_, Some(LEVEL..)) => Support::Finalized,
        _ => Support::Available,
    })
}

/// Fails unless the bootstrap broker supports `what`. Apache Kafka would store a policy as an
/// unknown setting, and never apply it.
pub(crate) async fn require(cluster: &Cluster, what: &str) -> Result<(), Failure> {
    match support(cluster).await? {
        Support::Foreign | Support::Outdated => Err(unsupported(cluster, what)),
        Support::Available | Support::Finalized => Ok(()),
    }
}

/// Precedes a change that needs the level. Says what else changes if it is the first.
pub(crate) async fn announce(cluster: &Cluster, what: &str) -> Result<(), Failure> {
    match support(cluster).await? {
        Support::Outdated => return Err(unsupported(cluster, what)),
        Support::Foreign | Support::Finalized => return Ok(()),
        Support::Available => output::note(&format!("{what} rule out a return to release 0.3.0")),
    }
    if let Some(acls) = count_group_acls(cluster).await {
        output::note(&format!(
            "warning: this also activates {acls} of an earlier release. A group's Deny then stops \
             every token without the groups claim; see `tidelog acl list`"
        ));
    }
    Ok(())
}

/// Warns if the cluster has group ACLs that it ignores.
pub(crate) async fn note_inactive_acls(cluster: &Cluster) -> Result<(), Failure> {
    if matches!(support(cluster).await?, Support::Outdated | Support::Available)
        && let Some(acls) = count_group_acls(cluster).await
    {
        output::note(&format!(
            "warning: the cluster ignores {acls} of an earlier release. Once all nodes are \
             upgraded, adding one again activates all"
        ));
    }
    Ok(())
}

/// Returns `None` without any, also if the cluster has no authorizer.
async fn count_group_acls(cluster: &Cluster) -> Option<String> {
    let acls = describe(cluster, &[AclFilter::default()]).await.ok()?;
    let groups = acls.iter().filter(|acl| acl.principal.is_group()).count();
    (groups > 0).then(|| count(groups as u64, "group ACL"))
}

fn unsupported(cluster: &Cluster, what: &str) -> Failure {
    let message = format!("the broker at {} doesn't support {what}", cluster.server);
    Failure::new(Exit::Failed, message).tip(UPGRADE_TIP)
}
