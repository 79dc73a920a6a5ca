//! Handles UnregisterBroker, which removes a broker that is permanently gone (KIP-631).

use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::messages::{UnregisterBrokerRequest, UnregisterBrokerResponse};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request};
use tidelog_types::{BrokerId, ErrorCode};

use crate::api::{
    broker::Broker,
    pending_reply::{DEFAULT_TIMEOUT, park},
    request_context::{RequestContext, message},
};

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: UnregisterBrokerRequest = request::decode(context.version(), body)?;
    let id = BrokerId(request.broker_id.0);
    let receiver = broker.controller_for(&context).unregister_broker(id);
    let broker = Arc::clone(broker);
    Ok(park(receiver, Some(DEFAULT_TIMEOUT), move |planned| {
        let failure = match planned.into_result() {
            Ok(Ok(())) => None,
            Ok(Err(error)) => Some((error.error_code(), error.to_string())),
            Err(code) => Some((code, code.text().to_owned())),
        };
        let code = failure.as_ref().map_or(ErrorCode::None, |(code, _)| *code);
        let response = UnregisterBrokerResponse::default()
            .with_error_code(context.error(&broker.metrics, code))
            .with_error_message(failure.map(|(_, text)| message(text)));
        context.encode(&broker.metrics, &response)
    }))
}
