//! Handles StreamsGroupDescribe (KIP-1071). No such groups exist, so it finds none.

use std::sync::Arc;

use bytes::Bytes;
use tidelog_net::request_handler_trait::{Handled, Reply};
use tidelog_protocol::{
    RequestError,
    streams_groups::{self, GroupError},
};
use tidelog_types::{ErrorCode, acl::AclOperation};

use crate::api::{
    broker::Broker,
    handlers::group_api_helpers::check_group,
    request_context::{RequestContext, message},
};

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let group_ids = streams_groups::decode(context.version(), body)?;
    context.check_items(group_ids.len())?;
    let groups = group_ids.into_iter().map(|group_id| {
        let (error_code, text) =
            match check_group(broker, &context, AclOperation::Describe, &group_id) {
                Err(code) => (code, code.text().to_owned()),
                Ok(()) => {
                    (ErrorCode::GroupIdNotFound, format!("Streams group {} not found.", *group_id))
                }
            };
        context.error(&broker.metrics, error_code);
        GroupError { group_id, error_code, error_message: message(text).to_string() }
    });
    let outgoing = streams_groups::encode(&context.header, &groups.collect::<Vec<_>>());
    Ok(Handled::Reply(Reply::Ready(context.finish(&broker.metrics, outgoing))))
}
