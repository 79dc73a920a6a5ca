//! Handles InitProducerId for idempotent producers (KIP-98). Transactions are not supported.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use kafka_protocol::messages::{
    InitProducerIdRequest, InitProducerIdResponse, ProducerId as WireProducerId,
};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request};
use tidelog_types::{ErrorCode, ProducerId};

use crate::api::{
    broker::Broker,
    pending_reply::{WaitOutcome, park},
    request_context::RequestContext,
};

/// The timeout for allocating a new block of producer ids. After it, the client retries.
const ALLOCATE_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: InitProducerIdRequest = request::decode(context.version(), body)?;
    if request.transactional_id.is_some() {
        broker.unsupported.on_transactional_request(context.client_address());
    }
    if !is_valid(&request) {
        let response = to_response(broker, &context, Err(ErrorCode::InvalidRequest));
        return Ok(context.respond(&broker.metrics, &response));
    }
    let receiver = broker.controller.next_producer_id();
    let broker = Arc::clone(broker);
    Ok(park(receiver, Some(ALLOCATE_TIMEOUT), move |allocated| {
        let allocated = outcome(allocated);
        // librdkafka retries on any broker that it is connected to, which may be only this one.
        if allocated.is_err() && broker.expired_session_message().is_some() {
            context.note_cut_off()?;
        }
        context.encode(&broker.metrics, &to_response(&broker, &context, allocated))
    }))
}

/// Maps every allocation failure, all of which are transient, to `COORDINATOR_LOAD_IN_PROGRESS`.
/// That is the only code that all clients retry. Other codes make the Java producer fail, or look
/// for a transaction coordinator although it has no transaction.
fn outcome(allocated: WaitOutcome<Result<ProducerId, ErrorCode>>) -> Result<ProducerId, ErrorCode> {
    match allocated {
        WaitOutcome::Received(Ok(id)) => Ok(id),
        WaitOutcome::Received(Err(_)) | WaitOutcome::TimedOut | WaitOutcome::Dropped => {
            Err(ErrorCode::CoordinatorLoadInProgress)
        }
    }
}

/// Returns whether the request has no transactional id, and has either both a producer id and an
/// epoch or neither.
fn is_valid(request: &InitProducerIdRequest) -> bool {
    let (id, epoch) = (request.producer_id.0, request.producer_epoch);
    request.transactional_id.is_none() && ((id == -1 && epoch == -1) || (id >= 0 && epoch >= 0))
}

fn to_response(
    broker: &Broker,
    context: &RequestContext,
    allocated: Result<ProducerId, ErrorCode>,
) -> InitProducerIdResponse {
    let response = InitProducerIdResponse::default();
    match allocated {
        Ok(id) => response.with_producer_id(WireProducerId(id.0)).with_producer_epoch(0),
        Err(code) => response
            .with_error_code(context.error(&broker.metrics, code))
            .with_producer_id(WireProducerId(ProducerId::NONE.0))
            .with_producer_epoch(-1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_allocation_returns_a_retriable_error() {
        let not_controller = WaitOutcome::Received(Err(ErrorCode::NotController));
        for allocated in [not_controller, WaitOutcome::TimedOut, WaitOutcome::Dropped] {
            assert_eq!(outcome(allocated), Err(ErrorCode::CoordinatorLoadInProgress));
        }
        assert_eq!(outcome(WaitOutcome::Received(Ok(ProducerId(7)))), Ok(ProducerId(7)));
    }
}
