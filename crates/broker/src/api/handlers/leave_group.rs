//! Handles LeaveGroup, by which members leave or an administrator removes them (KIP-345).

use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::messages::{
    LeaveGroupRequest, LeaveGroupResponse, leave_group_request::MemberIdentity,
    leave_group_response::MemberResponse,
};
use tidelog_coordinator::{
    GroupRequest, GroupResponse,
    request::{LeaveGroup, LeaveGroupResult, LeavingMember},
};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request};
use tidelog_types::{ErrorCode, acl::AclOperation};

use crate::api::{
    broker::Broker,
    handlers::group_api_helpers::{check_group, optional, string, unexpected},
    request_context::RequestContext,
    routing::group_shard_routing::{COMMIT_TIMEOUT, GroupCall, ShardResult, call_shards},
};

/// First version in which several members leave together.
const BATCHED_FROM: i16 = 3;

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let mut request: LeaveGroupRequest = request::decode(context.version(), body)?;
    context.check_items(request.members.len())?;
    if context.version() < BATCHED_FROM {
        let single = MemberIdentity::default().with_member_id(request.member_id.clone());
        request.members = vec![single];
    }
    let call = match check_group(broker, &context, AclOperation::Read, &request.group_id) {
        Err(code) => GroupCall::Failed(code),
        Ok(()) => GroupCall::ForGroup(string(&request.group_id), leave(&request)),
    };
    let owner = Arc::clone(broker);
    Ok(call_shards(broker, context.user(), vec![call], Some(COMMIT_TIMEOUT), move |mut results| {
        let left = left(results.pop().expect("the coordinator must return a response"));
        context.encode(&owner.metrics, &respond(&owner, &context, &request, &left))
    }))
}

fn leave(request: &LeaveGroupRequest) -> GroupRequest {
    let member = |member: &MemberIdentity| LeavingMember {
        member_id: string(&member.member_id),
        group_instance_id: optional(member.group_instance_id.as_ref()),
        reason: optional(member.reason.as_ref()),
    };
    let members = request.members.iter().map(member).collect();
    GroupRequest::Leave(LeaveGroup { group_id: string(&request.group_id), members })
}

fn left(result: ShardResult) -> LeaveGroupResult {
    let error_code = match result {
        Ok(GroupResponse::Leave(left)) => return left,
        Ok(other) => unexpected(&other),
        Err(code) => code,
    };
    LeaveGroupResult { error_code, members: Vec::new() }
}

fn respond(
    broker: &Broker,
    context: &RequestContext,
    request: &LeaveGroupRequest,
    left: &LeaveGroupResult,
) -> LeaveGroupResponse {
    let metrics = &broker.metrics;
    let response = LeaveGroupResponse::default();
    if context.version() < BATCHED_FROM {
        let single = left.members.first().copied().unwrap_or(ErrorCode::None);
        let code = if left.error_code == ErrorCode::None { single } else { left.error_code };
        return response.with_error_code(context.error(metrics, code));
    }
    let members = request.members.iter().zip(&left.members).map(|(member, code)| {
        MemberResponse::default()
            .with_member_id(member.member_id.clone())
            .with_group_instance_id(member.group_instance_id.clone())
            .with_error_code(context.error(metrics, *code))
    });
    let members = members.collect();
    response.with_error_code(context.error(metrics, left.error_code)).with_members(members)
}
