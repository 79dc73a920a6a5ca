//! Handles ListGroups, which lists the groups that this broker coordinates.

use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::messages::ListGroupsRequest;
use tidelog_coordinator::{
    GroupRequest, GroupResponse,
    request::{ListGroups, ListedGroup},
};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{
    Outgoing, RequestError,
    group_responses::{self, GroupListing},
    request,
};
use tidelog_types::{ErrorCode, acl::Resource};

use crate::api::{
    broker::Broker,
    handlers::group_api_helpers::{string, unexpected},
    request_context::RequestContext,
    routing::{
        group_shard_routing::{COMMIT_TIMEOUT, GroupCall, ShardResult, call_shards},
        offsets_topic,
    },
};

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
        Ok(context.finish(&owner.metrics, respond(&owner, &context, results)))
    }))
}

fn respond(broker: &Broker, context: &RequestContext, results: Vec<ShardResult>) -> Outgoing {
    let by_shard: Result<Vec<Vec<ListedGroup>>, ErrorCode> =
        results.into_iter().map(listed).collect();
    let (error_code, by_shard) = match by_shard {
        Ok(by_shard) => (0, by_shard),
        Err(code) => (context.error(&broker.metrics, code), Vec::new()),
    };
    let mut groups = Vec::from_iter(by_shard.iter().flatten());
    if error_code == 0 && !broker.may_list(context, Resource::CLUSTER) {
        groups.retain(|group| broker.may_list(context, Resource::group(&group.group_id)));
    }
    group_responses::list_groups(&context.header, error_code, groups.into_iter().map(listing))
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

fn listing(group: &ListedGroup) -> GroupListing<'_> {
    GroupListing {
        group_id: &group.group_id,
        protocol_type: &group.protocol_type,
        state: group.state,
        group_type: group.group_type,
    }
}
