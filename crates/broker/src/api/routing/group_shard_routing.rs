//! Finds the group shards that a client's request addresses, and sends it to them.

use std::{sync::Arc, time::Duration};

use tidelog_coordinator::{GroupRequest, GroupResponse};
use tidelog_net::request_handler_trait::Handled;
use tidelog_types::{ErrorCode, Principal, TopicIdPartition};
use tokio::time::timeout;

use super::{
    offsets_topic::{self, partition_of},
    read_batches::{ReadBatches, results_of_parts},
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

/// The parts of a client's request that only read groups.
pub(crate) struct GroupReads(ReadBatches<GroupRequest>);

impl GroupReads {
    /// Collects each part's group id and request, or its error. It rejects a repeated group.
    pub(crate) fn of<'a>(
        broker: &Broker,
        reads: impl ExactSizeIterator<Item = Result<(&'a str, GroupRequest), ErrorCode>>,
    ) -> GroupReads {
        GroupReads(ReadBatches::of(offsets_topic::partition_count(&broker.image.load()), reads))
    }

    /// Sends the reads to their shards, and passes the results to `finish` in the parts' order.
    pub(crate) fn send<F, R: Into<Finished>>(self, broker: &Arc<Broker>, finish: F) -> Handled
    where
        F: FnOnce(Vec<ShardResult>) -> R + Send + Unpin + 'static,
    {
        let ReadBatches { batches, parts } = self.0;
        let call = |(shard, reads)| GroupCall::ForPartition(shard, GroupRequest::Reads(reads));
        let calls = batches.into_iter().map(call).collect();
        // A read adds no memory, so no user is charged.
        call_shards(broker, None, calls, Some(COMMIT_TIMEOUT), move |results| {
            finish(results_of_parts(parts, results.into_iter().map(read_responses)).collect())
        })
    }
}

fn read_responses(result: ShardResult) -> Result<Vec<GroupResponse>, ErrorCode> {
    match result? {
        GroupResponse::Reads(responses) => Ok(responses),
        other => unreachable!("reads got the response {other:?}"),
    }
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

#[cfg(test)]
mod tests {
    use tidelog_coordinator::{modern_request::GroupError, partition_for};

    use super::*;
    use crate::api::routing::read_batches::READS_MAX;

    #[test]
    fn reads_reach_each_shard_together_and_keep_their_order() {
        let ids = Vec::from_iter((0..1000).chain([7]).map(|number| format!("group-{number}")));
        let reads = ids.iter().map(|id| Ok((&**id, GroupRequest::DescribeReset(id.clone()))));
        let ReadBatches { batches, parts } = ReadBatches::of(Some(3), reads);
        assert_eq!(batches.len(), 3 * 334_usize.div_ceil(READS_MAX));

        // Shard 0 fails, and the others echo each group's id.
        let echo = |id: &str| {
            GroupResponse::DescribeModern(Err(GroupError::new(ErrorCode::GroupIdNotFound, id)))
        };
        let responses = batches.into_iter().map(|(shard, reads)| {
            let responses = reads.iter().map(|read| match read {
                GroupRequest::DescribeReset(id) if partition_for(id, 3) == shard => echo(id),
                other => panic!("shard {shard} got {other:?}"),
            });
            let responses = GroupResponse::Reads(responses.collect());
            if shard == 0 { Err(ErrorCode::NotCoordinator) } else { Ok(responses) }
        });
        let expected = ids[..1000].iter().map(|id| match partition_for(id, 3) {
            0 => Err(ErrorCode::NotCoordinator),
            _ => Ok(echo(id)),
        });
        let expected = Vec::from_iter(expected.chain([Err(ErrorCode::InvalidRequest)]));
        let results = results_of_parts(parts, responses.map(read_responses));
        assert_eq!(Vec::from_iter(results), expected);
    }
}
