//! Authorizes, executes and audits the requests of `tidelog loss`.

use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::messages::DescribeClusterResponse;
use tidelog_net::request_handler_trait::Handled;
use tidelog_peers::Request;
use tidelog_protocol::loss_tagged_field::{IDS_MAX, ListedLoss, LossRequest, TAG, decode, encode};
use tidelog_types::{
    ErrorCode,
    acl::{AclOperation, Resource},
};
use tracing::info;

use super::{
    broker::Broker,
    loss_recorder::unknown_id,
    loss_report::describe,
    pending_reply::respond_with,
    request_context::{RequestContext, message},
};
use crate::common::{Rejection, rejection};

/// The size of a request that is not decoded any more.
const REQUEST_BYTES_MAX: usize = 32 * IDS_MAX;

/// Responds to a DescribeCluster request that carries a [`LossRequest`].
pub(super) fn respond(broker: Arc<Broker>, context: RequestContext, request: Bytes) -> Handled {
    respond_with(async move {
        let mut response = DescribeClusterResponse::default();
        // In a task of its own, so that the audit log has the change even if the client leaves.
        let executed = tokio::spawn(execute(Arc::clone(&broker), context.clone(), request));
        match executed.await.unwrap_or_else(|_| Err(rejection(ErrorCode::RequestTimedOut))) {
            Ok(losses) => response.unknown_tagged_fields = [(TAG, encode(&losses))].into(),
            Err((code, text)) => {
                response.error_code = context.error(&broker.metrics, code);
                response.error_message = Some(message(text));
            }
        }
        context.encode(&broker.metrics, &response)
    })
}

async fn execute(
    broker: Arc<Broker>,
    context: RequestContext,
    encoded: Bytes,
) -> Result<Vec<ListedLoss>, Rejection> {
    let request = Some(&encoded[..]).filter(|it| it.len() < REQUEST_BYTES_MAX).and_then(decode);
    let operation = match request {
        Some(LossRequest::List) => AclOperation::Describe,
        Some(LossRequest::Acknowledge(_)) => AclOperation::Alter,
        None => {
            let text = "the request is too large, or needs a later release on this node";
            return Err((ErrorCode::InvalidRequest, text.to_owned()));
        }
    };
    broker.require(&context, operation, Resource::CLUSTER).map_err(rejection)?;
    let listed = Vec::from_iter(broker.listed_losses(&context).into_iter().map(|it| it.1));
    let Some(LossRequest::Acknowledge(ids)) = request else { return Ok(listed) };
    // A hidden entry has no id.
    let find = |id: &String| {
        listed.iter().find(|it| it.id.as_ref() == Some(id)).cloned().ok_or_else(|| unknown_id(id))
    };
    let named = ids.iter().map(find).collect::<Result<Vec<_>, _>>()?;
    let result = broker.losses.commit(Request::AcknowledgeLosses(ids.clone())).await;
    let code = result.as_ref().map_or_else(|(code, _)| *code, |()| ErrorCode::None);
    let (principal, address) = (&context.principal, context.client_address().ip());
    for (id, loss) in ids.iter().zip(&named) {
        let (kind, detail) = (&loss.kind, describe(loss));
        let change = format!("acknowledge the loss {id} ({kind}): {detail}");
        broker.audit.change(principal, address, "DescribeCluster", &change, Some(code));
        if result.is_ok() {
            info!(principal = principal.as_str(), kind, detail, "a loss was acknowledged");
        }
    }
    result.map(|()| named)
}
