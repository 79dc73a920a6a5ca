//! Handles StreamsGroupDescribe and StreamsGroupTopologyDescriptionUpdate (KIP-1071).

use std::sync::Arc;

use bytes::Bytes;
use tidelog_coordinator::{GroupRequest, GroupResponse, modern_request::GroupError};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{
    RequestError,
    streams_groups::{
        DescribeRequest, GroupDescription, decode_description_group, encode_description_refusal,
    },
};
use tidelog_types::{
    ErrorCode,
    acl::{AclOperation, Resource},
    streams_messages::DescribedStreamsGroup,
};

use crate::api::{
    broker::Broker,
    handlers::{
        group_api_helpers::unexpected, modern_group_describe::describe_reads,
        streams_heartbeat::authorize_topics,
    },
    request_context::{RequestContext, message},
    routing::group_shard_routing::ShardResult,
};

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request = DescribeRequest::decode(context.version(), &body)?;
    let ids = request.group_ids.iter().map(String::as_str);
    let reads = describe_reads(broker, &context, ids, GroupRequest::DescribeStreams)?;
    if broker.image.load().features().are_streams_groups_off() {
        return Ok(refuse(broker, &context, &request));
    }
    let owner = Arc::clone(broker);
    Ok(reads.send(broker, move |results| {
        let groups = request.group_ids.iter().zip(results).map(|(id, result)| {
            let named = GroupDescription { group_id: id.clone(), ..GroupDescription::default() };
            let operations = || owner.authorized_operations(&context, Resource::group(id));
            match group(&owner, &context, id, result) {
                Ok(group) => {
                    let authorized_operations = request.with_operations.then(operations);
                    GroupDescription { group, authorized_operations, ..named }
                }
                Err(error) => GroupDescription {
                    error_code: context.error(&owner.metrics, error.code),
                    error_message: Some(message(error.message).to_string()),
                    ..named
                },
            }
        });
        let response = request.encode_response(&context.header, &Vec::from_iter(groups));
        Ok(context.finish(&owner.metrics, response))
    }))
}

/// Responds as Kafka does without a plug-in. No heartbeat response asks a client for this request.
pub(crate) fn update_description(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let group_id = decode_description_group(&body)?;
    let denial = broker.require(&context, AclOperation::Read, Resource::group(&group_id)).err();
    let code = context.error(&broker.metrics, denial.unwrap_or(ErrorCode::UnsupportedVersion));
    let response = encode_description_refusal(&context.header, code);
    Ok(context.respond_encoded(&broker.metrics, Ok(response)))
}

fn refuse(broker: &Broker, context: &RequestContext, request: &DescribeRequest) -> Handled {
    let groups = Vec::from_iter(request.group_ids.iter().map(|id| GroupDescription {
        error_code: context.error(&broker.metrics, ErrorCode::UnsupportedVersion),
        group_id: id.clone(),
        ..GroupDescription::default()
    }));
    context.respond_encoded(&broker.metrics, Ok(request.encode_response(&context.header, &groups)))
}

/// As in Kafka, a topic that the client may not describe hides the whole group.
fn group(
    broker: &Broker,
    context: &RequestContext,
    group_id: &str,
    result: ShardResult,
) -> Result<DescribedStreamsGroup, GroupError> {
    let mut group = match result? {
        GroupResponse::DescribeStreams(described) => described?,
        other => Err(unexpected(&other))?,
    };
    authorize_topics(broker, context, &group.topology)?;
    broker.streams_topics.explain(group_id, group.not_ready.as_mut_slice());
    Ok(group)
}
