//! Handles JoinGroup. The response waits until the rebalance admits the member.

use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::{
    messages::{JoinGroupRequest, JoinGroupResponse, join_group_response::JoinGroupResponseMember},
    protocol::StrBytes,
};
use tidelog_coordinator::{
    GroupRequest, GroupResponse,
    request::{JoinGroup, JoinGroupResult, JoinedMember},
};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request};
use tidelog_types::acl::AclOperation;

use crate::{
    api::{
        broker::Broker,
        handlers::group_api_helpers::{check_group, duration, optional, string, text, unexpected},
        request_context::RequestContext,
        routing::group_shard_routing::{GroupCall, ShardResult, call_shards},
    },
    common::random_uuid,
};

/// The first version with a rebalance timeout. Earlier versions use the session timeout.
const REBALANCE_TIMEOUT_FROM: i16 = 1;
/// The first version whose clients rejoin with the member id that they are given (KIP-394).
const KNOWN_MEMBER_ID_FROM: i16 = 4;
/// The first version whose response has the protocol type and a nullable protocol name (KIP-559).
const PROTOCOL_TYPE_FROM: i16 = 7;
/// The first version in which the group leader can be told to skip the assignment (KIP-814).
const SKIP_ASSIGNMENT_FROM: i16 = 9;

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: JoinGroupRequest = request::decode(context.version(), body)?;
    context.check_items(request.protocols.len())?;
    let member_id = request.member_id.clone();
    let call = match check_group(broker, &context, AclOperation::Read, &request.group_id) {
        Err(code) => GroupCall::Failed(code),
        Ok(()) => {
            let join = join(&context, request);
            GroupCall::ForGroup(join.group_id.clone(), GroupRequest::Join(join))
        }
    };
    let owner = Arc::clone(broker);
    Ok(call_shards(broker, context.user(), vec![call], None, move |mut results| {
        let joined =
            joined(results.pop().expect("the coordinator must return a response"), &member_id);
        context.encode(&owner.metrics, &respond(&owner, &context, joined))
    }))
}

fn join(context: &RequestContext, request: JoinGroupRequest) -> JoinGroup {
    let version = context.version();
    let rebalance_timeout_ms = match version {
        REBALANCE_TIMEOUT_FROM.. => request.rebalance_timeout_ms,
        _ => request.session_timeout_ms,
    };
    let software = context.client_software().unwrap_or_default();
    let protocols = request.protocols.into_iter().map(|p| (string(&p.name), p.metadata));
    JoinGroup {
        group_id: string(&request.group_id),
        member_id: string(&request.member_id),
        group_instance_id: optional(request.group_instance_id.as_ref()),
        client_id: optional(context.header.client_id.as_ref()).unwrap_or_default(),
        client_host: format!("/{}", context.client_address().ip()),
        new_member: random_uuid(),
        session_timeout: duration(request.session_timeout_ms),
        rebalance_timeout: duration(rebalance_timeout_ms),
        protocol_type: string(&request.protocol_type),
        protocols: protocols.collect(),
        requires_known_member_id: version >= KNOWN_MEMBER_ID_FROM,
        supports_skipping_assignment: version >= SKIP_ASSIGNMENT_FROM,
        // Once kafka-python 3 has begun to rejoin, only an assignment takes partitions from it.
        hides_kept_partitions: software.starts_with("kafka-python"),
        reason: optional(request.reason.as_ref()),
    }
}

fn joined(result: ShardResult, member_id: &str) -> JoinGroupResult {
    let code = match result {
        Ok(GroupResponse::Join(joined)) => return joined,
        Ok(other) => unexpected(&other),
        Err(code) => code,
    };
    JoinGroupResult {
        error_code: code,
        generation_id: -1,
        protocol_type: None,
        protocol_name: None,
        leader: String::new(),
        skip_assignment: false,
        member_id: member_id.to_owned(),
        members: Vec::new(),
    }
}

fn respond(
    broker: &Broker,
    context: &RequestContext,
    joined: JoinGroupResult,
) -> JoinGroupResponse {
    let version = context.version();
    let if_supported =
        |since: i16, value: Option<String>| value.filter(|_| version >= since).map(text);
    // Before version 7 the protocol name isn't nullable, so an empty string stands for none.
    let none = (version < PROTOCOL_TYPE_FROM).then(StrBytes::default);
    JoinGroupResponse::default()
        .with_error_code(context.error(&broker.metrics, joined.error_code))
        .with_generation_id(joined.generation_id)
        .with_protocol_type(if_supported(PROTOCOL_TYPE_FROM, joined.protocol_type))
        .with_protocol_name(joined.protocol_name.map(text).or(none))
        .with_leader(text(joined.leader))
        .with_skip_assignment(joined.skip_assignment && version >= SKIP_ASSIGNMENT_FROM)
        .with_member_id(text(joined.member_id))
        .with_members(joined.members.into_iter().map(|m| member(version, m)).collect())
}

/// The first version that reports static members (KIP-345).
const INSTANCE_ID_FROM: i16 = 5;

fn member(version: i16, joined: JoinedMember) -> JoinGroupResponseMember {
    let instance_id = joined.group_instance_id.filter(|_| version >= INSTANCE_ID_FROM);
    JoinGroupResponseMember::default()
        .with_member_id(text(joined.member_id))
        .with_group_instance_id(instance_id.map(text))
        .with_metadata(joined.metadata)
}
