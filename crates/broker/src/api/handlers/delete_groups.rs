//! Handles DeleteGroups, which deletes empty groups and their offsets (KIP-229).

use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::messages::{
    DeleteGroupsRequest, DeleteGroupsResponse, delete_groups_response::DeletableGroupResult,
};
use tidelog_coordinator::{GroupRequest, GroupResponse};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, newest_responses, request};
use tidelog_types::{
    ErrorCode,
    acl::{AclOperation, Resource},
};

use crate::api::{
    broker::Broker,
    handlers::group_api_helpers::{string, unexpected},
    request_context::RequestContext,
    routing::group_shard_routing::{COMMIT_TIMEOUT, GroupCall, ShardResult, call_shards},
};

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: DeleteGroupsRequest = request::decode(context.version(), body)?;
    context.check_items(request.groups_names.len())?;
    let calls = request.groups_names.iter().map(|group_id| {
        if let Err(code) = broker.require(&context, AclOperation::Delete, Resource::group(group_id))
        {
            return GroupCall::Failed(code);
        }
        let delete = GroupRequest::Delete { group_id: string(group_id) };
        GroupCall::ForGroup(string(group_id), delete)
    });
    let calls = calls.collect();
    let owner = Arc::clone(broker);
    Ok(call_shards(broker, context.user(), calls, Some(COMMIT_TIMEOUT), move |result| {
        let results = request.groups_names.iter().zip(result).map(|(group_id, result)| {
            let code = code(result);
            if code == ErrorCode::None {
                owner.unread.end_notes(group_id, None);
            }
            DeletableGroupResult::default()
                .with_group_id(group_id.clone())
                .with_error_code(context.error(&owner.metrics, code))
        });
        let response = DeleteGroupsResponse::default().with_results(results.collect());
        announce_deletions(&owner, &response);
        let encoded = newest_responses::delete_groups(&context.header, &response);
        context.finish_encoded(&owner.metrics, encoded)
    }))
}

/// Any of the deleted groups may be a share group whose state a partition's leader still holds.
fn announce_deletions(broker: &Broker, response: &DeleteGroupsResponse) {
    let deleted = response.results.iter().filter(|it| it.error_code == 0);
    let deleted: Vec<String> = deleted.map(|it| string(&it.group_id)).collect();
    let shares = Arc::clone(&broker.shares);
    tokio::spawn(async move {
        for group_id in deleted {
            shares.announce_reset(&group_id).await;
        }
    });
}

fn code(result: ShardResult) -> ErrorCode {
    match result {
        Ok(GroupResponse::Delete(code)) => code,
        Ok(other) => unexpected(&other),
        Err(code) => code,
    }
}
