//! Handles DescribeGroups, which returns the state and members of groups.

use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::messages::DescribeGroupsRequest;
use tidelog_coordinator::{GroupRequest, GroupResponse, request::DescribedMember};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{
    RequestError,
    group_responses::{self, DESCRIBE_MESSAGE_FROM, GroupDescription, MemberDescription},
    request,
};
use tidelog_types::{
    ErrorCode,
    acl::{AclOperation, Resource},
};

use crate::api::{
    broker::Broker,
    handlers::group_api_helpers::{string, unexpected},
    request_context::{RequestContext, message},
    routing::group_shard_routing::{GroupReads, ShardResult},
};

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: DescribeGroupsRequest = request::decode(context.version(), body)?;
    context.check_items(request.groups.len())?;
    let reads = request.groups.iter().map(|group_id| {
        broker.require(&context, AclOperation::Describe, Resource::group(group_id))?;
        Ok((group_id.as_str(), GroupRequest::Describe { group_id: string(group_id) }))
    });
    let reads = GroupReads::of(broker, reads);
    let owner = Arc::clone(broker);
    Ok(reads.send(broker, move |results| {
        let groups = request.groups.iter().zip(&results).map(|(group_id, result)| {
            let mut group = group_result(&owner, &context, group_id, result);
            if request.include_authorized_operations && group.error_code == 0 {
                let operations = owner.authorized_operations(&context, Resource::group(group_id));
                group.authorized_operations = Some(operations);
            }
            group
        });
        let response = group_responses::describe_groups(&context.header, groups);
        Ok(context.finish(&owner.metrics, response))
    }))
}

fn group_result<'a>(
    broker: &Broker,
    context: &RequestContext,
    group_id: &'a str,
    result: &'a ShardResult,
) -> GroupDescription<'a> {
    let group = GroupDescription { group_id, ..GroupDescription::default() };
    match result {
        Ok(GroupResponse::Describe(Ok(described))) => GroupDescription {
            state: described.state,
            protocol_type: described.protocol_type.as_deref().unwrap_or_default(),
            protocol_name: described.protocol_name.as_deref().unwrap_or_default(),
            members: described.members().map(member).collect(),
            ..group
        },
        Ok(GroupResponse::Describe(Err(code))) | Err(code) => {
            with_error(broker, context, group, *code)
        }
        Ok(other) => with_error(broker, context, group, unexpected(other)),
    }
}

/// Builds the result for a group that can't be described. Old versions report an unknown group as
/// `Dead`.
fn with_error<'a>(
    broker: &Broker,
    context: &RequestContext,
    mut group: GroupDescription<'a>,
    code: ErrorCode,
) -> GroupDescription<'a> {
    if code == ErrorCode::GroupIdNotFound {
        group.state = "Dead";
        if context.version() < DESCRIBE_MESSAGE_FROM {
            return group;
        }
        let not_found = message(format!("Group {} not found.", group.group_id));
        group.error_message = Some(not_found.to_string());
    }
    group.error_code = context.error(&broker.metrics, code);
    group
}

fn member(described: DescribedMember<'_>) -> MemberDescription<'_> {
    MemberDescription {
        member_id: described.member_id,
        instance_id: described.group_instance_id,
        client_id: described.client_id,
        client_host: described.client_host,
        metadata: described.metadata,
        assignment: described.assignment,
    }
}
