//! Sets `throttle_time_ms` in an encoded response, so that no handler has to.

use crate::{ApiKey, Outgoing, RequestHeader};

/// The size of the correlation id, with which a response header starts.
const CORRELATION_ID_LEN: usize = 4;

/// Raises the response's `throttle_time_ms` to at least `milliseconds`, and returns the new value.
/// A response whose first field is not the throttle time stays as it is.
///
/// The response must be unwritten. It is copied only if it changes.
pub fn raise(response: &mut Outgoing, request: &RequestHeader, milliseconds: i32) -> i32 {
    let RequestHeader { api_key, api_version, .. } = *request;
    if first_version(api_key).is_none_or(|first| api_version < first) {
        return milliseconds;
    }
    let position = CORRELATION_ID_LEN + usize::from(api_key.is_flexible(api_version));
    let Some(current) = response.int32_at(position) else { return milliseconds };
    if current < milliseconds {
        let mut frame = Vec::from(response.to_forwarded());
        frame[position..][..size_of::<i32>()].copy_from_slice(&milliseconds.to_be_bytes());
        *response = Outgoing::from_forwarded(&frame);
    }
    current.max(milliseconds)
}

/// Returns the first version of the API's response that starts with the throttle time. Produce and
/// Fetch are omitted, because their handlers set the field without a copy.
pub(crate) fn first_version(api_key: ApiKey) -> Option<i16> {
    match api_key {
        ApiKey::Produce
        | ApiKey::Fetch
        | ApiKey::ApiVersions
        | ApiKey::SaslHandshake
        | ApiKey::SaslAuthenticate
        | ApiKey::CreateDelegationToken
        | ApiKey::RenewDelegationToken
        | ApiKey::ExpireDelegationToken
        | ApiKey::DescribeDelegationToken
        | ApiKey::DescribeQuorum
        | ApiKey::OffsetDelete
        | ApiKey::WriteTxnMarkers => None,
        ApiKey::DescribeGroups
        | ApiKey::FindCoordinator
        | ApiKey::Heartbeat
        | ApiKey::LeaveGroup
        | ApiKey::ListGroups
        | ApiKey::SyncGroup => Some(1),
        ApiKey::JoinGroup | ApiKey::ListOffsets => Some(2),
        ApiKey::Metadata | ApiKey::OffsetCommit | ApiKey::OffsetFetch => Some(3),
        _ => Some(0),
    }
}
