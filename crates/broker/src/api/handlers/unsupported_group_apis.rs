//! Handles the describe and offset APIs of consumer (KIP-848), share (KIP-932) and Streams
//! (KIP-1071) groups. No such groups exist, so clients fall back to classic groups.

use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse,
        DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponse,
        DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsResponse, GroupId,
        ShareGroupDescribeRequest, ShareGroupDescribeResponse,
        consumer_group_describe_response as consumer,
        describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestTopic,
        describe_share_group_offsets_response::{
            DescribeShareGroupOffsetsResponseGroup, DescribeShareGroupOffsetsResponsePartition,
            DescribeShareGroupOffsetsResponseTopic,
        },
        share_group_describe_response as share,
    },
    protocol::StrBytes,
};
use tidelog_net::request_handler_trait::{Handled, Reply};
use tidelog_protocol::{
    RequestError, request,
    streams_groups::{self, GroupError},
};
use tidelog_types::{
    ErrorCode,
    acl::{AclOperation, Resource},
};

use crate::api::{
    broker::Broker,
    handlers::{group_api_helpers::check_group, metadata::uuid},
    request_context::{RequestContext, message},
};

/// The wire value for an unknown start offset.
const NO_OFFSET: i64 = -1;

/// Returns the error code and message for an operation on a group of this kind, which can't exist.
fn group_error(
    broker: &Broker,
    context: &RequestContext,
    operation: AclOperation,
    kind: &str,
    id: &GroupId,
) -> (ErrorCode, StrBytes) {
    let (code, text) = match check_group(broker, context, operation, id) {
        Err(code) => (code, code.text().to_owned()),
        Ok(()) => (ErrorCode::GroupIdNotFound, format!("{kind} group {} not found.", id.as_str())),
    };
    context.error(&broker.metrics, code);
    (code, message(text))
}

pub(crate) fn describe_consumer_groups(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: ConsumerGroupDescribeRequest = request::decode(context.version(), body)?;
    context.check_items(request.group_ids.len())?;
    let groups = request.group_ids.into_iter().map(|group_id| {
        let (code, text) =
            group_error(broker, &context, AclOperation::Describe, "Consumer", &group_id);
        let group = consumer::DescribedGroup::default().with_group_id(group_id);
        group.with_error_code(code.code()).with_error_message(Some(text))
    });
    let response = ConsumerGroupDescribeResponse::default().with_groups(groups.collect());
    Ok(context.respond(&broker.metrics, &response))
}

pub(crate) fn describe_share_groups(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: ShareGroupDescribeRequest = request::decode(context.version(), body)?;
    context.check_items(request.group_ids.len())?;
    let groups = request.group_ids.into_iter().map(|group_id| {
        let (code, text) =
            group_error(broker, &context, AclOperation::Describe, "Share", &group_id);
        let group = share::DescribedGroup::default().with_group_id(group_id);
        group.with_error_code(code.code()).with_error_message(Some(text))
    });
    let response = ShareGroupDescribeResponse::default().with_groups(groups.collect());
    Ok(context.respond(&broker.metrics, &response))
}

pub(crate) fn describe_streams_groups(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let group_ids = streams_groups::decode(context.version(), body)?;
    context.check_items(group_ids.len())?;
    let groups = group_ids.into_iter().map(|group_id| {
        let (error_code, text) =
            group_error(broker, &context, AclOperation::Describe, "Streams", &group_id);
        GroupError { group_id, error_code, error_message: text.to_string() }
    });
    let outgoing = streams_groups::encode(&context.header, &groups.collect::<Vec<_>>());
    Ok(Handled::Reply(Reply::Ready(context.finish(&broker.metrics, outgoing))))
}

/// Handles DescribeShareGroupOffsets. As in Kafka, a group that doesn't exist is reported as having
/// no offsets.
pub(crate) fn describe_share_offsets(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: DescribeShareGroupOffsetsRequest = request::decode(context.version(), body)?;
    let topics = request.groups.iter().flat_map(|group| group.topics.iter().flatten());
    let items: usize = topics.map(|topic| 1 + topic.partitions.len()).sum();
    context.check_items(request.groups.len() + items)?;
    let groups = request.groups.into_iter().map(|group| {
        let allowed =
            broker.require(&context, AclOperation::Describe, Resource::group(&group.group_id));
        let result = DescribeShareGroupOffsetsResponseGroup::default()
            .with_group_id(group.group_id)
            .with_error_message(None);
        if let Err(code) = allowed {
            return result.with_error_code(context.error(&broker.metrics, code));
        }
        let topics = group.topics.into_iter().flatten();
        result.with_topics(topics.map(|topic| no_share_offsets(broker, &context, topic)).collect())
    });
    let response = DescribeShareGroupOffsetsResponse::default().with_groups(groups.collect());
    Ok(context.respond(&broker.metrics, &response))
}

fn no_share_offsets(
    broker: &Broker,
    context: &RequestContext,
    topic: DescribeShareGroupOffsetsRequestTopic,
) -> DescribeShareGroupOffsetsResponseTopic {
    let allowed =
        broker.require(context, AclOperation::Describe, Resource::topic(&topic.topic_name));
    let partitions = topic.partitions.into_iter().map(|index| {
        DescribeShareGroupOffsetsResponsePartition::default()
            .with_partition_index(index)
            .with_start_offset(NO_OFFSET)
            .with_error_code(allowed.err().map_or(0, |code| context.error(&broker.metrics, code)))
            .with_error_message(None)
    });
    let image = broker.image.load();
    let known = image.topics().get(&topic.topic_name).filter(|_| allowed.is_ok());
    DescribeShareGroupOffsetsResponseTopic::default()
        .with_topic_id(known.map_or_else(uuid::Uuid::nil, |topic| uuid(topic.topic_id())))
        .with_topic_name(topic.topic_name)
        .with_partitions(partitions.collect())
}

pub(crate) fn delete_share_offsets(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: DeleteShareGroupOffsetsRequest = request::decode(context.version(), body)?;
    let (code, text) =
        group_error(broker, &context, AclOperation::Delete, "Share", &request.group_id);
    let response = DeleteShareGroupOffsetsResponse::default()
        .with_error_code(code.code())
        .with_error_message(Some(text));
    Ok(context.respond(&broker.metrics, &response))
}
