//! Lists SCRAM users and their mechanisms.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::messages::{
    DescribeUserScramCredentialsRequest, describe_user_scram_credentials_request::UserName,
    describe_user_scram_credentials_response::DescribeUserScramCredentialsResult,
};
use serde_json::{Value, json};
use tidelog_client::Cluster;
use tidelog_types::{ErrorCode, scram_credential::ScramMechanism};

use crate::command_error::Failure;

/// The only version of both SCRAM APIs.
pub const VERSION: i16 = 0;

/// Returns the names of each user's mechanisms.
pub async fn listed(cluster: &Cluster) -> Result<BTreeMap<String, Vec<&'static str>>, Failure> {
    let users = describe(cluster, None).await?;
    let names = |user| mechanisms(user).into_iter().map(ScramMechanism::name).collect();
    Ok(users.iter().map(|it| (it.user.to_string(), names(it))).collect())
}

pub fn to_json(users: &BTreeMap<String, Vec<&str>>) -> Value {
    users.iter().map(|(name, names)| json!({ "name": name, "mechanisms": names })).collect()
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
