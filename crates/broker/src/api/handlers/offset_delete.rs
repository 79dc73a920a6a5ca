//! Handles OffsetDelete, which deletes a group's committed offsets (KIP-496).

use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::messages::{
    OffsetDeleteRequest, OffsetDeleteResponse,
    offset_delete_response::{OffsetDeleteResponsePartition, OffsetDeleteResponseTopic},
};
use tidelog_coordinator::{GroupRequest, GroupResponse, request::DeleteOffsets};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request};
use tidelog_types::{
    ErrorCode,
    acl::{AclOperation, Resource},
};

use crate::api::{
    broker::Broker,
    handlers::group_api_helpers::{check_group, string, unexpected},
    request_context::RequestContext,
    routing::group_shard_routing::{COMMIT_TIMEOUT, GroupCall, ShardResult, call_shards},
};

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: OffsetDeleteRequest = request::decode(context.version(), body)?;
    context.check_items(request.topics.iter().map(|topic| topic.partitions.len()).sum())?;
    let (call, checked) =
        match check_group(broker, &context, AclOperation::Delete, &request.group_id) {
            Err(code) => (GroupCall::Failed(code), Vec::new()),
            Ok(()) => {
                let checked = check_partitions(broker, &context, &request);
                (
                    GroupCall::ForGroup(string(&request.group_id), delete(&request, &checked)),
                    checked,
                )
            }
        };
    let owner = Arc::clone(broker);
    Ok(call_shards(broker, context.user(), vec![call], Some(COMMIT_TIMEOUT), move |mut results| {
        let deleted = codes(results.pop().expect("the coordinator must return a response"));
        context.encode(&owner.metrics, &respond(&owner, &context, &request, &checked, deleted))
    }))
}

/// Checks that each partition may be read and exists, as in Kafka. Results are in request order.
fn check_partitions(
    broker: &Broker,
    context: &RequestContext,
    request: &OffsetDeleteRequest,
) -> Vec<Result<(), ErrorCode>> {
    let image = broker.image.load();
    let topics = request.topics.iter().flat_map(|topic| {
        let allowed = broker.require(context, AclOperation::Read, Resource::topic(&topic.name));
        let count = image.topics().get(&topic.name).map_or(0, |known| known.partition_count());
        topic.partitions.iter().map(move |partition| {
            allowed?;
            let exists = (0..count).contains(&partition.partition_index);
            if exists { Ok(()) } else { Err(ErrorCode::UnknownTopicOrPartition) }
        })
    });
    topics.collect()
}

fn delete(request: &OffsetDeleteRequest, checked: &[Result<(), ErrorCode>]) -> GroupRequest {
    let partitions = request.topics.iter().flat_map(|topic| {
        let (name, partitions) = (Arc::<str>::from(topic.name.as_str()), topic.partitions.iter());
        partitions.map(move |partition| (Arc::clone(&name), partition.partition_index))
    });
    let partitions = partitions.zip(checked).filter_map(|(named, it)| it.is_ok().then_some(named));
    let (group_id, partitions) = (string(&request.group_id), partitions.collect());
    GroupRequest::DeleteOffsets(DeleteOffsets { group_id, partitions })
}

fn codes(result: ShardResult) -> Result<Vec<ErrorCode>, ErrorCode> {
    match result? {
        GroupResponse::DeleteOffsets(codes) => codes,
        other => Err(unexpected(&other)),
    }
}

fn respond(
    broker: &Broker,
    context: &RequestContext,
    request: &OffsetDeleteRequest,
    checked: &[Result<(), ErrorCode>],
    deleted: Result<Vec<ErrorCode>, ErrorCode>,
) -> OffsetDeleteResponse {
    let response = OffsetDeleteResponse::default();
    let mut codes = match deleted {
        Ok(codes) => codes.into_iter(),
        Err(code) => return response.with_error_code(context.error(&broker.metrics, code)),
    };
    let mut checked = checked.iter();
    let topics = request.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|partition| {
            let code = match checked.next().expect("each partition must have a validation result") {
                Ok(()) => codes.next().unwrap_or(ErrorCode::UnknownTopicOrPartition),
                Err(code) => *code,
            };
            OffsetDeleteResponsePartition::default()
                .with_partition_index(partition.partition_index)
                .with_error_code(context.error(&broker.metrics, code))
        });
        let partitions = partitions.collect();
        let result = OffsetDeleteResponseTopic::default().with_name(topic.name.clone());
        result.with_partitions(partitions)
    });
    response.with_topics(topics.collect())
}
