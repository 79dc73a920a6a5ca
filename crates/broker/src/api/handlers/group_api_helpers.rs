//! Checks, conversions and error handling that the group API handlers share.

use std::time::Duration;

use kafka_protocol::protocol::StrBytes;
use tidelog_coordinator::GroupResponse;
use tidelog_types::{
    ErrorCode, TopicId, TopicIdPartition, Uuid,
    acl::{AclOperation, Resource},
};
use tracing::error;

use crate::api::{broker::Broker, request_context::RequestContext, routing::offsets_topic};

/// Authorizes an operation on a group, and then rejects an empty group id.
pub(crate) fn check_group(
    broker: &Broker,
    context: &RequestContext,
    operation: AclOperation,
    group_id: &str,
) -> Result<(), ErrorCode> {
    broker.require(context, operation, Resource::group(group_id))?;
    if group_id.is_empty() { Err(ErrorCode::InvalidGroupId) } else { Ok(()) }
}

/// As [`check_group`], for a request that creates no group. No group exists before the offsets
/// topic does.
pub(crate) fn check_existing_group(
    broker: &Broker,
    context: &RequestContext,
    operation: AclOperation,
    group_id: &str,
) -> Result<(), ErrorCode> {
    check_group(broker, context, operation, group_id)?;
    offsets_topic::find(&broker.image.load()).map(drop).ok_or(ErrorCode::GroupIdNotFound)
}

pub(crate) fn string(text: &StrBytes) -> String {
    text.as_str().to_owned()
}

pub(crate) fn optional(text: Option<&StrBytes>) -> Option<String> {
    text.map(string)
}

pub(crate) fn text(text: String) -> StrBytes {
    StrBytes::from_string(text)
}

/// Converts milliseconds to a duration. A negative value becomes zero.
pub(crate) fn duration(milliseconds: i32) -> Duration {
    Duration::from_millis(u64::try_from(milliseconds).unwrap_or(0))
}

/// Converts a topic id from its wire type.
pub(crate) fn topic_id(id: uuid::Uuid) -> TopicId {
    Uuid(id.into_bytes())
}

/// Converts a topic's partitions from their wire types.
pub(crate) fn partition_ids(
    id: uuid::Uuid,
    indexes: &[i32],
) -> impl Iterator<Item = TopicIdPartition> {
    indexes.iter().map(move |&partition| TopicIdPartition { topic_id: topic_id(id), partition })
}

/// Logs that a shard returned the wrong kind of response. That is a bug, but it must not close the
/// client's connection.
pub(crate) fn unexpected(said: &GroupResponse) -> ErrorCode {
    error!(response = ?said, "the group coordinator's response doesn't match its request");
    ErrorCode::UnknownServerError
}
