//! Handles DescribeGroups, which returns the state and members of groups.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        DescribeGroupsRequest, DescribeGroupsResponse, GroupId,
        describe_groups_response::{
            DescribedGroup as WireGroup, DescribedGroupMember as WireMember,
        },
    },
    protocol::StrBytes,
};
use tidelog_coordinator::{
    GroupRequest, GroupResponse,
    request::{DescribedGroup, DescribedMember},
};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request};
use tidelog_types::{
    ErrorCode,
    acl::{AclOperation, Resource},
};

use crate::api::{
    broker::Broker,
    handlers::group_api_helpers::{string, text, unexpected},
    request_context::RequestContext,
    routing::group_shard_routing::{COMMIT_TIMEOUT, GroupCall, ShardResult, call_shards},
};

/// The first version that reports static members (KIP-345).
const INSTANCE_ID_FROM: i16 = 4;
/// The first version in which an unknown group is an error with a message (KIP-1043).
const NOT_FOUND_FROM: i16 = 6;

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: DescribeGroupsRequest = request::decode(context.version(), body)?;
    context.check_items(request.groups.len())?;
    let mut seen = BTreeSet::new();
    let calls = request.groups.iter().map(|group_id| {
        if let Err(code) =
            broker.require(&context, AclOperation::Describe, Resource::group(group_id))
        {
            return GroupCall::Failed(code);
        }
        let describe = GroupRequest::Describe { group_id: string(group_id) };
        // Reject duplicates, because each result may be as large as the whole group.
        match seen.insert(group_id.as_str()) {
            true => GroupCall::ForGroup(string(group_id), describe),
            false => GroupCall::Failed(ErrorCode::InvalidRequest),
        }
    });
    let calls = calls.collect();
    let owner = Arc::clone(broker);
    Ok(call_shards(broker, context.user(), calls, Some(COMMIT_TIMEOUT), move |result| {
        let groups = request.groups.iter().zip(result).map(|(group_id, result)| {
            let group = group_result(&owner, &context, group_id.clone(), result);
            if !request.include_authorized_operations || group.error_code != 0 {
                return group;
            }
            let operations = owner.authorized_operations(&context, Resource::group(group_id));
            group.with_authorized_operations(operations)
        });
        let response = DescribeGroupsResponse::default().with_groups(groups.collect());
        context.encode(&owner.metrics, &response)
    }))
}

fn group_result(
    broker: &Broker,
    context: &RequestContext,
    group_id: GroupId,
    result: ShardResult,
) -> WireGroup {
    let described = match result {
        Ok(GroupResponse::Describe(described)) => described,
        Ok(other) => Err(unexpected(&other)),
        Err(code) => Err(code),
    };
    let group = WireGroup::default().with_group_id(group_id);
    match described {
        Ok(described) => with_description(context.version(), group, described),
        Err(code) => with_error(broker, context, group, code),
    }
}

fn with_description(version: i16, group: WireGroup, described: DescribedGroup) -> WireGroup {
    let members = described.members.into_iter().map(|described| member(version, described));
    group
        .with_group_state(StrBytes::from_static_str(described.state))
        .with_protocol_type(text(described.protocol_type))
        .with_protocol_data(text(described.protocol_name))
        .with_members(members.collect())
}

/// Builds the result for a group that can't be described. Old versions report an unknown group as
/// `Dead`.
fn with_error(
    broker: &Broker,
    context: &RequestContext,
    group: WireGroup,
    code: ErrorCode,
) -> WireGroup {
    let dead = || StrBytes::from_static_str("Dead");
    if code != ErrorCode::GroupIdNotFound {
        return group.with_error_code(context.error(&broker.metrics, code));
    }
    if context.version() < NOT_FOUND_FROM {
        return group.with_group_state(dead());
    }
    let not_found = format!("Group {} not found.", group.group_id.as_str());
    group
        .with_group_state(dead())
        .with_error_code(context.error(&broker.metrics, code))
        .with_error_message(Some(crate::api::request_context::message(not_found)))
}

fn member(version: i16, described: DescribedMember) -> WireMember {
    let instance_id = described.group_instance_id.filter(|_| version >= INSTANCE_ID_FROM);
    WireMember::default()
        .with_member_id(text(described.member_id))
        .with_group_instance_id(instance_id.map(text))
        .with_client_id(text(described.client_id))
        .with_client_host(text(described.client_host))
        .with_member_metadata(described.metadata)
        .with_member_assignment(described.assignment)
}
