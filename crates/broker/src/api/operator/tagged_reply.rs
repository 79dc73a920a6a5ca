//! Responds to the operators' requests that travel in a tagged field of DescribeCluster.

use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::messages::DescribeClusterResponse;
use tidelog_net::request_handler_trait::Handled;
use tidelog_types::ErrorCode;

use crate::{
    api::{
        broker::Broker,
        pending_reply::respond_with,
        request_context::{RequestContext, message},
    },
    common::{Rejection, rejection},
};

/// Responds with the result of `work` in the field `tag`. The work has a task of its own, so that
/// the audit log has its change even if the client leaves.
pub(crate) fn respond_in_field(
    broker: Arc<Broker>,
    context: RequestContext,
    tag: i32,
    work: impl Future<Output = Result<Bytes, Rejection>> + Send + 'static,
) -> Handled {
    let work = Box::pin(work);
    respond_with(async move {
        let mut response = DescribeClusterResponse::default();
        match tokio::spawn(work)
            .await
            .unwrap_or_else(|_| Err(rejection(ErrorCode::RequestTimedOut)))
        {
            Ok(field) => response.unknown_tagged_fields = [(tag, field)].into(),
            Err(Rejection { code, message: text }) => {
                response.error_code = context.error(&broker.metrics, code);
                response.error_message = Some(message(text));
            }
        }
        context.encode(&broker.metrics, &response)
    })
}
