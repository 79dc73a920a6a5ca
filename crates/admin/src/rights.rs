//! What the user may do with the cluster, a topic or a group: Kafka's authorized operations.

use std::collections::BTreeMap;

use kafka_protocol::messages::{DescribeClusterRequest, DescribeGroupsRequest, MetadataRequest};
use tidelog_client::{
    Cluster, is_authorization_code,
    request_builders::{CoordinatorType, group_id, metadata_of},
};
pub use tidelog_types::acl::AclOperation;

use crate::command_error::Failure;

/// The first version of Metadata with authorized operations.
const METADATA_VERSION: i16 = 8;
/// The first version of DescribeGroups with them. It also has them for a group of another type.
const DESCRIBE_GROUPS_VERSION: i16 = 3;

/// The operations that the user may perform on one resource. Without an authorizer, brokers report
/// all of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Rights(i32);

impl Rights {
    pub const NONE: Rights = Rights(0);
    /// The broker hasn't reported the rights. They allow everything, so that the user can try.
    pub const UNKNOWN: Rights = Rights(i32::MIN);

    /// Takes the bit mask of a response.
    pub fn from_wire(authorized_operations: i32) -> Rights {
        Rights(authorized_operations)
    }

    pub fn allows(&self, operation: AclOperation) -> bool {
        *self == Rights::UNKNOWN || self.0 & (1 << operation.code()) != 0
    }

    /// Returns no right if the user may not even describe the cluster.
    pub async fn on_cluster(cluster: &Cluster) -> Result<Rights, Failure> {
        let Some(version) = cluster.version::<DescribeClusterRequest>(0..=0) else {
            return Ok(Rights::UNKNOWN);
        };
        let request =
            DescribeClusterRequest::default().with_include_cluster_authorized_operations(true);
        let response = cluster.send(&request, version).await?;
        Ok(Rights::of_result(response.error_code, response.cluster_authorized_operations))
    }

    /// Doesn't fail for a topic that doesn't exist: its rights are unknown.
    pub async fn on_topic(cluster: &Cluster, name: &str) -> Result<Rights, Failure> {
        let rights = Rights::on_topics(cluster, &[name.to_owned()]).await?;
        Ok(rights.get(name).copied().unwrap_or(Rights::UNKNOWN))
    }

    /// Returns no entries if the broker is older than Kafka 2.3.
    pub async fn on_topics(
        cluster: &Cluster,
        names: &[String],
    ) -> Result<BTreeMap<String, Rights>, Failure> {
        let versions = METADATA_VERSION..=METADATA_VERSION;
        let Some(version) = cluster.version::<MetadataRequest>(versions) else {
            return Ok(BTreeMap::new());
        };
        let request = metadata_of(Some(names)).with_include_topic_authorized_operations(true);
        let topics = cluster.send(&request, version).await?.topics.into_iter();
        let rights = topics.filter_map(|topic| {
            let rights = Rights::of_result(topic.error_code, topic.topic_authorized_operations);
            Some((topic.name?.to_string(), rights))
        });
        Ok(rights.collect())
    }

    pub async fn on_group(cluster: &mut Cluster, name: &str) -> Result<Rights, Failure> {
        let coordinator = match cluster.coordinator(CoordinatorType::Group, name).await {
            Err(error) if error.is_refusal() => return Ok(Rights::NONE),
            found => found?,
        };
        let request = DescribeGroupsRequest::default()
            .with_groups(vec![group_id(name)])
            .with_include_authorized_operations(true);
        let response = coordinator.call(&request, DESCRIBE_GROUPS_VERSION).await;
        let mut response = response.map_err(|error| Failure::from(&error))?;
        let group = response.groups.pop().unwrap_or_default();
        Ok(Rights::of_result(group.error_code, group.authorized_operations))
    }

    fn of_result(error_code: i16, authorized_operations: i32) -> Rights {
        match error_code {
            0 => Rights(authorized_operations),
            code if is_authorization_code(code) => Rights::NONE,
            _ => Rights::UNKNOWN,
        }
    }
}

#[cfg(test)]
mod tests {
    use tidelog_types::ErrorCode;

    use super::*;

    #[test]
    fn only_rights_that_a_broker_has_reported_forbid_anything() {
        let read = 1 << AclOperation::Read.code();
        for (code, operations, expected) in [
            (ErrorCode::None, read, [true, false]),
            (ErrorCode::None, i32::MIN, [true, true]),
            (ErrorCode::TopicAuthorizationFailed, i32::MIN, [false, false]),
            (ErrorCode::NotCoordinator, 0, [true, true]),
        ] {
            let rights = Rights::of_result(code.code(), operations);
            let allowed = [AclOperation::Read, AclOperation::Write].map(|it| rights.allows(it));
            assert_eq!(allowed, expected, "{code:?}");
        }
    }
}
