//! Handles ListGroups, which lists the groups that this broker coordinates.

use std::{borrow::Cow, sync::Arc};

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        GroupId, ListGroupsRequest, ListGroupsResponse,
        list_groups_response::ListedGroup as WireGroup,
    },
    protocol::StrBytes,
};
use tidelog_coordinator::{
    GroupRequest, GroupResponse,
    request::{ListGroups, ListedGroup},
};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request};
use tidelog_types::{ErrorCode, acl::Resource};

use crate::api::{
    broker::Broker,
    handlers::group_api_helpers::{string, text, unexpected},
    request_context::RequestContext,
    routing::{
        group_shard_routing::{COMMIT_TIMEOUT, GroupCall, ShardResult, call_shards},
        offsets_topic,
    },
};

/// The first version that reports a group's state (KIP-518).
const STATE_FROM: i16 = 4;
/// The first version that reports a group's type (KIP-848).
const TYPE_FROM: i16 = 5;

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: ListGroupsRequest = request::decode(context.version(), body)?;
    context.check_items(request.states_filter.len() + request.types_filter.len())?;
    let list = ListGroups {
        states: request.states_filter.iter().map(string).collect(),
        types: request.types_filter.iter().map(string).collect(),
    };
    let shards = 0..offsets_topic::partition_count(&broker.image.load()).unwrap_or(0);
    let calls =
        shards.map(|shard| GroupCall::ForPartition(shard, GroupRequest::List(list.clone())));
    let calls = calls.collect();
    let owner = Arc::clone(broker);
    Ok(call_shards(broker, context.user(), calls, Some(COMMIT_TIMEOUT), move |results| {
        context.encode(&owner.metrics, &respond(&owner, &context, results))
    }))
}

fn respond(
    broker: &Broker,
    context: &RequestContext,
    results: Vec<ShardResult>,
) -> ListGroupsResponse {
    let response = ListGroupsResponse::default();
    let groups: Result<Vec<Vec<ListedGroup>>, ErrorCode> =
        results.into_iter().map(listed).collect();
    match groups {
        Ok(groups) => {
            let may_list_all = broker.may_list(context, Resource::CLUSTER);
            let mut listed = Vec::with_capacity(groups.iter().map(Vec::len).sum());
            let visible = groups.into_iter().flatten().filter(|group| {
                may_list_all || broker.may_list(context, Resource::group(&group.group_id))
            });
            listed.extend(visible.map(|group| to_wire(context.version(), group)));
            response.with_groups(listed)
        }
        Err(code) => response.with_error_code(context.error(&broker.metrics, code)),
    }
}

/// Returns one shard's groups. A shard that another broker owns contributes none.
fn listed(result: ShardResult) -> Result<Vec<ListedGroup>, ErrorCode> {
    match result {
        Ok(GroupResponse::List(groups)) => Ok(groups),
        Ok(other) => Err(unexpected(&other)),
        Err(ErrorCode::NotCoordinator) => Ok(Vec::new()),
        Err(code) => Err(code),
    }
}

fn to_wire(version: i16, group: ListedGroup) -> WireGroup {
    let since = |since: i16, word: &'static str| match version >= since {
        true => StrBytes::from_static_str(word),
        false => StrBytes::default(),
    };
    let protocol_type = match group.protocol_type {
        Cow::Borrowed(name) => StrBytes::from_static_str(name),
        Cow::Owned(name) => text(name),
    };
    WireGroup::default()
        .with_group_id(GroupId(text(group.group_id)))
        .with_protocol_type(protocol_type)
        .with_group_state(since(STATE_FROM, group.state))
        .with_group_type(since(TYPE_FROM, group.group_type))
}
