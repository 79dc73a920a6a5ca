//! Handles StreamsGroupHeartbeat (KIP-1071).

use std::{mem, sync::Arc};

use bytes::Bytes;
use tidelog_base::lock;
use tidelog_coordinator::{GroupRequest, GroupResponse, modern_request::GroupError};
use tidelog_metadata::is_internal_topic;
use tidelog_net::request_handler_trait::{CloseReason, Handled};
use tidelog_protocol::{
    Outgoing, RequestError,
    streams_groups::{HeartbeatResponse, decode_heartbeat},
};
use tidelog_types::{
    ErrorCode,
    acl::{AclOperation, Resource},
    streams_messages::{StreamsHeartbeat, StreamsHeartbeatResult, StreamsStatusCode, Topology},
};

use crate::{
    api::{
        broker::Broker,
        handlers::{group_api_helpers::unexpected, metadata::is_valid_name},
        pending_reply::ready,
        request_context::{RequestContext, message},
        routing::group_shard_routing::{COMMIT_TIMEOUT, GroupCall, call_shards},
        streams_topics,
    },
    config::group_config::{group_config, group_defaults},
};

/// The largest request that is decoded. A larger one gets an error, because a client would send it
/// again after a closed connection.
const REQUEST_BYTES_MAX: usize = 1 << 20;

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    if let Err(error) = admit(broker, body.len()) {
        return Ok(ready(fail(broker, &context, error)));
    }
    let heartbeat = StreamsHeartbeat {
        client_id: context.header.client_id.as_deref().unwrap_or_default().to_owned(),
        client_host: format!("/{}", context.client_address().ip()),
        ..decode_heartbeat(&body)?
    };
    if let Err(error) = authorize(broker, &context, &heartbeat) {
        return Ok(ready(fail(broker, &context, error)));
    }
    Ok(send(broker, context, heartbeat))
}

fn admit(broker: &Broker, request_bytes: usize) -> Result<(), GroupError> {
    if !broker.settings.broker.group_rebalance_protocols.has_streams()
        || broker.image.load().features().are_streams_groups_off()
    {
        return Err(ErrorCode::UnsupportedVersion.into()); // the client has its own message
    }
    if request_bytes > REQUEST_BYTES_MAX {
        let text = format!(
            "The heartbeat has {request_bytes} bytes, and the limit is {REQUEST_BYTES_MAX}. Split \
             the topology into several applications."
        );
        return Err(GroupError::new(ErrorCode::InvalidRequest, text));
    }
    Ok(())
}

fn authorize(
    broker: &Broker,
    context: &RequestContext,
    heartbeat: &StreamsHeartbeat,
) -> Result<(), GroupError> {
    broker.require(context, AclOperation::Read, Resource::group(&heartbeat.group_id))?;
    let Some(topology) = &heartbeat.topology else { return Ok(()) };
    topology.topics().try_for_each(check_topic_name)?;
    Ok(authorize_topics(broker, context, topology)?)
}

fn check_topic_name(name: &str) -> Result<(), GroupError> {
    let fault = match name {
        _ if is_internal_topic(name) => "one of the broker's own topics",
        _ if !is_valid_name(name) => "not a valid topic name",
        _ => return Ok(()),
    };
    let text = format!("The topology uses '{name}', which is {fault}.");
    Err(GroupError::new(ErrorCode::StreamsInvalidTopology, text))
}

pub(super) fn authorize_topics(
    broker: &Broker,
    context: &RequestContext,
    topology: &Topology,
) -> Result<(), ErrorCode> {
    let mut topics = topology.topics().map(Resource::topic);
    topics.try_for_each(|topic| broker.require(context, AclOperation::Describe, topic))
}

fn send(broker: &Arc<Broker>, context: RequestContext, heartbeat: StreamsHeartbeat) -> Handled {
    let group_id = heartbeat.group_id.clone();
    let member_id = heartbeat.member_id.clone();
    let request = GroupRequest::StreamsHeartbeat(Box::new(heartbeat));
    let call = GroupCall::ForGroup(group_id.clone(), request);
    let owner = Arc::clone(broker);
    call_shards(broker, context.user(), vec![call], Some(COMMIT_TIMEOUT), move |mut results| {
        let mut result = match results.pop().expect("the coordinator must return a response") {
            Ok(GroupResponse::StreamsHeartbeat(Ok(result))) => result,
            Ok(GroupResponse::StreamsHeartbeat(Err(error))) => {
                return fail(&owner, &context, error);
            }
            Ok(other) => return fail(&owner, &context, unexpected(&other).into()),
            Err(code) => return fail(&owner, &context, code.into()),
        };
        let missing = mem::take(&mut result.topics_to_create);
        streams_topics::create(&owner, &context, &group_id, missing);
        let response = HeartbeatResponse { member_id, ..response(&owner, &group_id, result) };
        Ok(context.finish(&owner.metrics, response.encode(&context.header)))
    })
}

fn response(
    broker: &Broker,
    group_id: &str,
    mut result: StreamsHeartbeatResult,
) -> HeartbeatResponse {
    let has_failed = broker.streams_topics.explain(group_id, &mut result.statuses);
    let is_waiting = result.is_waiting && !has_failed;
    let paced = lock(&broker.heartbeat_pacer).next_interval(broker.clock.elapsed(), is_waiting);
    // An application fails once a source topic has been missing for two intervals.
    let lacks_source =
        result.statuses.iter().any(|it| it.code == StreamsStatusCode::MissingSourceTopics);
    let defaults = group_defaults(&broker.settings.broker);
    let config = group_config(&defaults, &broker.image.load(), group_id);
    HeartbeatResponse {
        interval: if lacks_source { result.interval_max } else { paced.min(result.interval_max) },
        task_offset_interval_ms: config.streams_task_offset_interval_ms,
        recovery_lag: Some(config.streams_acceptable_recovery_lag),
        result,
        ..HeartbeatResponse::default()
    }
}

fn fail(
    broker: &Broker,
    context: &RequestContext,
    error: GroupError,
) -> Result<Outgoing, CloseReason> {
    let has_details = error.message != error.code.text();
    let response = HeartbeatResponse {
        error_code: context.error(&broker.metrics, error.code),
        error_message: has_details.then(|| message(error.message).to_string()),
        ..HeartbeatResponse::default()
    };
    Ok(context.finish(&broker.metrics, response.encode(&context.header)))
}
