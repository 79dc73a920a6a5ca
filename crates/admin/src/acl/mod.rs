//! Lists ACLs, with DescribeAcls.

use std::collections::BTreeSet;

use kafka_protocol::messages::DescribeAclsResponse;
use serde::Serialize;
use tidelog_client::Cluster;
use tidelog_protocol::acl_messages::{self, InvalidAclField};
use tidelog_types::{ErrorCode, acl::Acl, acl_filter::AclFilter};

use crate::command_error::{Exit, Failure};

/// The version of the three ACL APIs. It is the first with tagged fields.
pub const ACLS_VERSION: i16 = 2;

/// An ACL in a list.
#[derive(Debug, Serialize)]
pub struct AclRow {
    pub principal: String,
    pub permission: &'static str,
    pub operation: &'static str,
    pub resource_type: &'static str,
    pub resource: String,
    pub pattern: &'static str,
    pub host: String,
}

/// Fails unless a response's error code is zero.
pub fn check(code: i16, what: &str, message: Option<&str>) -> Result<(), Failure> {
    let failure = Failure::from_code(code, what, message);
    match ErrorCode::from_wire(code) {
        Some(ErrorCode::None) => Ok(()),
        Some(ErrorCode::SecurityDisabled) => Err(failure.tip(
            "start every node with \
             authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        )),
        _ => Err(failure),
    }
}

/// Returns all ACLs, or `None` if the broker has no authorizer.
pub(crate) async fn all(cluster: &Cluster) -> Result<Option<Vec<AclRow>>, Failure> {
    let request = acl_messages::to_describe_request(&AclFilter::default());
    let response = cluster.send(&request, ACLS_VERSION).await?;
    if response.error_code == ErrorCode::SecurityDisabled.code() {
        return Ok(None);
    }
    Ok(Some(BTreeSet::from_iter(acls_of(&response)?).iter().map(AclRow::from).collect()))
}

/// Returns the ACLs that match any filter, sorted.
pub async fn describe(cluster: &Cluster, filters: &[AclFilter]) -> Result<Vec<Acl>, Failure> {
    let mut acls = BTreeSet::new();
    for filter in filters {
        let request = acl_messages::to_describe_request(filter);
        acls.extend(acls_of(&cluster.send(&request, ACLS_VERSION).await?)?);
    }
    Ok(acls.into_iter().collect())
}

fn acls_of(response: &DescribeAclsResponse) -> Result<Vec<Acl>, Failure> {
    check(response.error_code, "cannot list ACLs", response.error_message.as_deref())?;
    let unknown = |error: InvalidAclField| {
        Failure::new(Exit::Failed, format!("the broker has an unknown kind of ACL: {error}"))
    };
    acl_messages::from_resources(&response.resources).map_err(unknown)
}

impl From<&Acl> for AclRow {
    fn from(acl: &Acl) -> AclRow {
        AclRow {
            principal: acl.principal.as_str().to_owned(),
            permission: acl.permission.name(),
            operation: acl.operation.name(),
            resource_type: acl.resource_type.name(),
            resource: acl.resource_name.clone(),
            pattern: acl.pattern_type.name(),
            host: acl.host.clone(),
        }
    }
}
