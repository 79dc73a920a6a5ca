//! Handles SyncGroup: the group leader sends all assignments, and each member receives its own.

use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::messages::{SyncGroupRequest, SyncGroupResponse};
use tidelog_coordinator::{
    GroupRequest, GroupResponse,
    request::{SyncGroup, SyncGroupResult},
};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request};
use tidelog_types::{ErrorCode, acl::AclOperation};

use crate::api::{
    broker::Broker,
    handlers::group_api_helpers::{check_group, optional, string, text, unexpected},
    request_context::RequestContext,
    routing::group_shard_routing::{GroupCall, ShardResult, call_shards},
};

/// The first version with the protocol type and name in the request and the response (KIP-559).
const PROTOCOL_FROM: i16 = 5;

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: SyncGroupRequest = request::decode(context.version(), body)?;
    context.check_items(request.assignments.len())?;
    let call = match check(broker, &context, &request) {
        Err(code) => GroupCall::Failed(code),
        Ok(()) => GroupCall::ForGroup(string(&request.group_id), GroupRequest::Sync(sync(request))),
    };
    let owner = Arc::clone(broker);
    Ok(call_shards(broker, context.user(), vec![call], None, move |mut results| {
        let synced = synced(results.pop().expect("the coordinator must return a response"));
        context.encode(&owner.metrics, &respond(&owner, &context, synced))
    }))
}

fn check(
    broker: &Broker,
    context: &RequestContext,
    request: &SyncGroupRequest,
) -> Result<(), ErrorCode> {
    let knows_protocol = request.protocol_type.is_some() && request.protocol_name.is_some();
    if context.version() >= PROTOCOL_FROM && !knows_protocol {
        return Err(ErrorCode::InconsistentGroupProtocol);
    }
    check_group(broker, context, AclOperation::Read, &request.group_id)
}

fn sync(request: SyncGroupRequest) -> SyncGroup {
    let assignments = request.assignments.into_iter();
    SyncGroup {
        group_id: string(&request.group_id),
        generation_id: request.generation_id,
        member_id: string(&request.member_id),
        group_instance_id: optional(request.group_instance_id.as_ref()),
        protocol_type: optional(request.protocol_type.as_ref()),
        protocol_name: optional(request.protocol_name.as_ref()),
        assignments: assignments.map(|a| (string(&a.member_id), a.assignment)).collect(),
    }
}

fn synced(result: ShardResult) -> SyncGroupResult {
    let error_code = match result {
        Ok(GroupResponse::Sync(synced)) => return synced,
        Ok(other) => unexpected(&other),
        // The pending generation was lost with the previous coordinator, so the members must
        // rejoin.
        Err(ErrorCode::CoordinatorLoadInProgress) => ErrorCode::RebalanceInProgress,
        Err(code) => code,
    };
    SyncGroupResult {
        error_code,
        protocol_type: None,
        protocol_name: None,
        assignment: Bytes::new(),
    }
}

fn respond(
    broker: &Broker,
    context: &RequestContext,
    synced: SyncGroupResult,
) -> SyncGroupResponse {
    let if_supported =
        |value: Option<String>| value.filter(|_| context.version() >= PROTOCOL_FROM).map(text);
    SyncGroupResponse::default()
        .with_error_code(context.error(&broker.metrics, synced.error_code))
        .with_protocol_type(if_supported(synced.protocol_type))
        .with_protocol_name(if_supported(synced.protocol_name))
        .with_assignment(synced.assignment)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The Java client treats any unexpected SyncGroup error code as fatal.
    #[test]
    fn a_member_rejoins_if_its_coordinator_is_loading() {
        for (code, expected) in [
            (ErrorCode::CoordinatorLoadInProgress, ErrorCode::RebalanceInProgress),
            (ErrorCode::NotCoordinator, ErrorCode::NotCoordinator),
            (ErrorCode::CoordinatorNotAvailable, ErrorCode::CoordinatorNotAvailable),
        ] {
            assert_eq!(synced(Err(code)).error_code, expected);
        }
    }
}
