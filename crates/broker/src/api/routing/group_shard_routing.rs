//! Finds the group shards that a client's request addresses, and sends it to them.

use std::{sync::Arc, time::Duration};

use tidelog_coordinator::{GroupRequest, GroupResponse};
use tidelog_net::request_handler_trait::Handled;
use tidelog_types::{ErrorCode, Principal, TopicIdPartition};
use tokio::time::timeout;

use super::{
    offsets_topic::{self, partition_of},
    shard_routing::{Finished, call_coordinator},
};
use crate::api::broker::Broker;

/// The timeout for a request's records to be committed. JoinGroup and SyncGroup also wait for other
/// members, so the shard's own timers end them instead.
pub(crate) const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);

/// A shard's response, or the error code that replaces it.
pub(crate) type ShardResult = Result<GroupResponse, ErrorCode>;

/// One part of a client's request: a request for a shard, or an error that is already known.
pub(crate) enum GroupCall {
    /// A request for the shard that owns this group.
    ForGroup(String, GroupRequest),
    /// A request for the shard with this partition index.
    ForPartition(i32, GroupRequest),
    /// The request has already failed with this error.
    Failed(ErrorCode),
}

/// Sends the calls to their shards, and passes the results to `finish` in the same order. With a
/// `timeout` of `None`, only the shards' own timers apply.
pub(crate) fn call_shards<F, R: Into<Finished>>(
    broker: &Arc<Broker>,
    user: Option<Principal>,
    calls: Vec<GroupCall>,
    timeout: Option<Duration>,
    finish: F,
) -> Handled
where
    F: FnOnce(Vec<ShardResult>) -> R + Send + Unpin + 'static,
{
    // This image is at least as new as the one that FindCoordinator responded from.
    let image = broker.image.load();
    let topic_id = offsets_topic::find(&image);
    let calls = calls.into_iter().map(|call| {
        let (partition, request) = match call {
            GroupCall::Failed(code) => return Err(code),
            GroupCall::ForPartition(partition, request) => (Some(partition), request),
            GroupCall::ForGroup(group_id, request) => (partition_of(&image, &group_id), request),
        };
        // Without the topic, the client sends FindCoordinator, which creates it.
        let (topic_id, partition) = topic_id.zip(partition).ok_or(ErrorCode::NotCoordinator)?;
        Ok((TopicIdPartition { topic_id, partition }, request))
    });
    call_coordinator(broker, user, &broker.groups.handle, calls, timeout, finish)
}

/// Sends one request to a group's shard, for a handler that has more to do afterwards.
pub(crate) async fn call_group(
    broker: &Broker,
    user: Option<Principal>,
    group_id: &str,
    request: GroupRequest,
) -> ShardResult {
    let image = broker.image.load_full();
    let shard = offsets_topic::find(&image).zip(partition_of(&image, group_id));
    let shard = shard.map(|(topic_id, partition)| TopicIdPartition { topic_id, partition });
    let shard = shard.filter(|it| !broker.may_be_deposed(*it)).ok_or(ErrorCode::NotCoordinator)?;
    let response =
        timeout(COMMIT_TIMEOUT, broker.groups.handle.call_as(user, shard.partition, request));
    response.await.unwrap_or(Err(ErrorCode::CoordinatorNotAvailable))
}
