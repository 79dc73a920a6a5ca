//! Handles Heartbeat, which keeps a group member alive and tells it about rebalances.

use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::messages::{HeartbeatRequest, HeartbeatResponse};
use tidelog_coordinator::{GroupRequest, GroupResponse, request::Heartbeat};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request};
use tidelog_types::{ErrorCode, acl::AclOperation};

use crate::api::{
    broker::Broker,
    handlers::group_api_helpers::{check_group, optional, string, unexpected},
    request_context::RequestContext,
    routing::group_shard_routing::{COMMIT_TIMEOUT, GroupCall, ShardResult, call_shards},
};

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: HeartbeatRequest = request::decode(context.version(), body)?;
    let call = match check_group(broker, &context, AclOperation::Read, &request.group_id) {
        Err(code) => GroupCall::Failed(code),
        Ok(()) => GroupCall::ForGroup(string(&request.group_id), heartbeat(&request)),
    };
    let owner = Arc::clone(broker);
    Ok(call_shards(broker, context.user(), vec![call], Some(COMMIT_TIMEOUT), move |mut results| {
        let code = code(results.pop().expect("the coordinator must return a response"));
        let response = HeartbeatResponse::default();
        let error_code = context.error(&owner.metrics, code);
        context.encode(&owner.metrics, &response.with_error_code(error_code))
    }))
}

fn heartbeat(request: &HeartbeatRequest) -> GroupRequest {
    GroupRequest::Heartbeat(Heartbeat {
        group_id: string(&request.group_id),
        generation_id: request.generation_id,
        member_id: string(&request.member_id),
        group_instance_id: optional(request.group_instance_id.as_ref()),
    })
}

/// Returns the heartbeat's error code. A loading coordinator is not an error, because the member is
/// still alive.
fn code(result: ShardResult) -> ErrorCode {
    match result {
        Ok(GroupResponse::Heartbeat(code)) => code,
        Ok(other) => unexpected(&other),
        Err(ErrorCode::CoordinatorLoadInProgress) => ErrorCode::None,
        Err(code) => code,
    }
}
