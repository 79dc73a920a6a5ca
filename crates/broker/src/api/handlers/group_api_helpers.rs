//! Conversions and error handling that the group API handlers share.

use std::time::Duration;

use kafka_protocol::protocol::StrBytes;
use tidelog_coordinator::GroupResponse;
use tidelog_types::{ErrorCode, TopicId, Uuid};
use tracing::error;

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

/// Logs that a shard returned the wrong kind of response. That is a bug, but it must not close the
/// client's connection.
pub(crate) fn unexpected(said: &GroupResponse) -> ErrorCode {
    error!(?said, "a group answered another question");
    ErrorCode::UnknownServerError
}
