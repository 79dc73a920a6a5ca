//! Handles InitProducerId. An idempotent producer gets a new id. A transactional producer gets the
//! next epoch of its transactional id, which fences its predecessor (KIP-98).

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use kafka_protocol::messages::{InitProducerIdRequest, InitProducerIdResponse};
use tidelog_coordinator::transaction::{
    TransactionRequest, TransactionResponse, request::InitProducerId,
};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request};
use tidelog_types::{
    ErrorCode, ProducerEpoch, ProducerId, TopicIdPartition,
    acl::{AclOperation, Resource, ResourceType},
    transaction_messages::ProducerIdAndEpoch,
};
use tokio::time::timeout;

use crate::{
    api::{
        broker::Broker,
        pending_reply::{WaitOutcome, park},
        request_context::RequestContext,
        routing::transaction_shard_routing::{call_shard, producer, unexpected, wire_error},
    },
    coordinator::transaction::shard_of,
};

/// The timeout for allocating a new block of producer ids. After it, the client retries.
const ALLOCATE_TIMEOUT: Duration = Duration::from_secs(2);
/// The error for every failed allocation, all of which are transient. It is the only code that all
/// clients retry. Other codes make the Java producer fail, or look for a transaction coordinator
/// although it has no transaction.
const NOT_ALLOCATED: ErrorCode = ErrorCode::CoordinatorLoadInProgress;
/// The first version that knows `PRODUCER_FENCED`.
const FENCED_FROM: i16 = 4;

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: InitProducerIdRequest = request::decode(context.version(), body)?;
    let reject = |code| context.respond(&broker.metrics, &to_wire(broker, &context, Err(code)));
    if let Err(code) = authorize(broker, &context, &request) {
        return Ok(reject(code));
    }
    let expected = match producer(request.producer_id, request.producer_epoch) {
        ProducerIdAndEpoch::NONE => None,
        given if given.id.0 >= 0 && given.epoch.0 >= 0 => Some(given),
        _ => return Ok(reject(ErrorCode::InvalidRequest)),
    };
    let Some(transactional_id) = request.transactional_id.map(|id| id.to_string()) else {
        return Ok(init_idempotent(broker, context));
    };
    let shard = match find_shard(broker, &transactional_id) {
        Ok(shard) => shard,
        Err(code) => return Ok(reject(code)),
    };
    let (broker, timeout_ms) = (Arc::clone(broker), request.transaction_timeout_ms);
    Ok(Handled::Wait(Box::pin(async move {
        let call = allocate_producer_id(&broker).await.map(|unused_producer_id| {
            let init =
                InitProducerId { transactional_id, timeout_ms, expected, unused_producer_id };
            (shard, TransactionRequest::InitProducerId(init))
        });
        call_shard(&Arc::clone(&broker), context.user(), call, move |result| {
            let initialized = result.and_then(|response| match response {
                TransactionResponse::Producer(initialized) => initialized,
                other => Err(unexpected(&other)),
            });
            if initialized == Err(ErrorCode::InvalidTransactionTimeout) {
                let (peer, max_ms) =
                    (context.client_address(), broker.settings.broker.transaction_max_timeout_ms);
                broker.unsupported.on_invalid_transaction_timeout(peer, timeout_ms, max_ms);
            }
            context.encode(&broker.metrics, &to_wire(&broker, &context, initialized))
        })
    })))
}

/// Returns a producer id that no producer has had, or a retriable error.
pub(crate) async fn allocate_producer_id(broker: &Broker) -> Result<ProducerId, ErrorCode> {
    match timeout(ALLOCATE_TIMEOUT, broker.controller.next_producer_id()).await {
        Ok(Ok(Ok(id))) => Ok(id),
        _ => Err(NOT_ALLOCATED),
    }
}

/// Authorizes a producer. An idempotent one needs only Write on some topic (KIP-679), because
/// clients are idempotent by default.
fn authorize(
    broker: &Broker,
    context: &RequestContext,
    request: &InitProducerIdRequest,
) -> Result<(), ErrorCode> {
    if let Some(id) = &request.transactional_id {
        return broker.require(context, AclOperation::Write, Resource::transactional_id(id));
    }
    let is_allowed = broker.is_granted(context, AclOperation::IdempotentWrite, Resource::CLUSTER)
        || broker.authorize_any(context, AclOperation::Write, ResourceType::Topic);
    if is_allowed { Ok(()) } else { Err(ErrorCode::ClusterAuthorizationFailed) }
}

fn init_idempotent(broker: &Arc<Broker>, context: RequestContext) -> Handled {
    let receiver = broker.controller.next_producer_id();
    let broker = Arc::clone(broker);
    park(receiver, Some(ALLOCATE_TIMEOUT), move |allocated| {
        let allocated = first_epoch(allocated);
        // librdkafka retries on any broker that it is connected to, which may be only this one.
        if allocated.is_err() && broker.expired_session_message().is_some() {
            context.note_cut_off()?;
        }
        context.encode(&broker.metrics, &to_wire(&broker, &context, allocated))
    })
}

fn first_epoch(
    allocated: WaitOutcome<Result<ProducerId, ErrorCode>>,
) -> Result<ProducerIdAndEpoch, ErrorCode> {
    let id = allocated.into_result().map_err(|_| NOT_ALLOCATED)?;
    Ok(ProducerIdAndEpoch { id, epoch: ProducerEpoch(0) })
}

fn find_shard(broker: &Broker, transactional_id: &str) -> Result<TopicIdPartition, ErrorCode> {
    let image = broker.image.load();
    if transactional_id.is_empty() {
        return Err(ErrorCode::InvalidRequest);
    }
    // Without the topic, the client sends FindCoordinator, which creates it.
    shard_of(&image, transactional_id).ok_or(ErrorCode::NotCoordinator)
}

fn to_wire(
    broker: &Broker,
    context: &RequestContext,
    initialized: Result<ProducerIdAndEpoch, ErrorCode>,
) -> InitProducerIdResponse {
    let producer = initialized.unwrap_or(ProducerIdAndEpoch::NONE);
    let error_code = initialized.err().map(|code| wire_error(broker, context, code, FENCED_FROM));
    InitProducerIdResponse::default()
        .with_error_code(error_code.unwrap_or_default())
        .with_producer_id(producer.id.0.into())
        .with_producer_epoch(producer.epoch.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_allocation_returns_a_retriable_error() {
        let not_controller = WaitOutcome::Received(Err(ErrorCode::NotController));
        for allocated in [not_controller, WaitOutcome::TimedOut, WaitOutcome::Dropped] {
            assert_eq!(first_epoch(allocated), Err(ErrorCode::CoordinatorLoadInProgress));
        }
        let expected = ProducerIdAndEpoch { id: ProducerId(7), epoch: ProducerEpoch(0) };
        assert_eq!(first_epoch(WaitOutcome::Received(Ok(ProducerId(7)))), Ok(expected));
    }
}
