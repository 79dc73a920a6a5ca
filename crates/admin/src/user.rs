//! Lists SCRAM users with their mechanisms, and the super users.

use std::collections::BTreeSet;

use kafka_protocol::messages::{
    DescribeUserScramCredentialsRequest, describe_user_scram_credentials_request::UserName,
    describe_user_scram_credentials_response::DescribeUserScramCredentialsResult,
};
use serde::Serialize;
use tidelog_client::{Cluster, request_builders::server_of};
use tidelog_types::{ErrorCode, acl::AclOperation, scram_credential::ScramMechanism};

use crate::{command_error::Failure, config::requests::describe_node, rights::Rights};

/// The only version of both SCRAM APIs.
pub const VERSION: i16 = 0;

/// A user who has a stored password.
#[derive(Debug, Serialize)]
pub struct UserRow {
    pub name: String,
    pub mechanisms: Vec<&'static str>,
    /// `None` if [`super_users`] are unknown.
    pub super_user: Option<bool>,
}

/// Returns the users, sorted by name.
pub async fn listed(cluster: &mut Cluster) -> Result<Vec<UserRow>, Failure> {
    let users = describe(cluster, None).await?;
    let super_users = super_users(cluster).await;
    let mut rows = Vec::from_iter(users.iter().map(|user| {
        let name = user.user.to_string();
        UserRow {
            super_user: super_users.as_ref().map(|all| all.contains(&format!("User:{name}"))),
            mechanisms: mechanisms(user).into_iter().map(ScramMechanism::name).collect(),
            name,
        }
    }));
    rows.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(rows)
}

/// Returns the principals in one node's `super.users`. They are unknown if the user lacks
/// DescribeConfigs on the cluster, and Apache Kafka hides them.
pub async fn super_users(cluster: &mut Cluster) -> Option<Vec<String>> {
    // Brokers would record a refusal.
    if !Rights::on_cluster(cluster).await.ok()?.allows(AclOperation::DescribeConfigs) {
        return None;
    }
    cluster.refresh(Some(&[])).await.ok()?;
    let ids = cluster.metadata.brokers.iter().map(|broker| broker.node_id);
    // The bootstrap broker is known to respond.
    let id = ids
        .filter(|id| cluster.can_reach(*id))
        .min_by_key(|id| server_of(&cluster.metadata, *id).as_ref() != Some(&cluster.server))?;
    let settings = describe_node(cluster, id.0).await.ok()?;
    let principals = settings.get("super.users")?.current.value.as_ref()?.split(';').map(str::trim);
    Some(principals.filter(|principal| !principal.is_empty()).map(str::to_owned).collect())
}

/// Describes one user, or all.
pub async fn describe(
    cluster: &Cluster,
    name: Option<&str>,
) -> Result<Vec<DescribeUserScramCredentialsResult>, Failure> {
    let user = |name: &str| vec![UserName::default().with_name(name.to_owned().into())];
    let request = DescribeUserScramCredentialsRequest::default().with_users(name.map(user));
    let response = cluster.send(&request, VERSION).await?;
    let of_users = response.results.iter().map(|it| (it.error_code, &it.error_message));
    for (code, text) in [(response.error_code, &response.error_message)].into_iter().chain(of_users)
    {
        if code != 0 && code != ErrorCode::ResourceNotFound.code() {
            return Err(Failure::from_code(code, "cannot read the users", text.as_deref()));
        }
    }
    Ok(response.results)
}

pub fn mechanisms(user: &DescribeUserScramCredentialsResult) -> BTreeSet<ScramMechanism> {
    user.credential_infos.iter().filter_map(|it| ScramMechanism::from_code(it.mechanism)).collect()
}
