//! Handles EndTxn, which commits or aborts a transaction.
//!
//! The producer gets its response once the decision is on all in-sync replicas. The coordinator
//! writes the markers afterwards.

use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::messages::{EndTxnRequest, EndTxnResponse};
use tidelog_coordinator::transaction::{TransactionRequest, TransactionResponse, request::EndTxn};
use tidelog_net::request_handler_trait::{CloseReason, Handled};
use tidelog_protocol::{RequestError, request};
use tidelog_types::{
    ErrorCode,
    acl::{AclOperation, Resource},
    transaction_messages::{TransactionResult, TransactionVersion},
};

use crate::api::{
    broker::Broker,
    handlers::init_producer_id::allocate_producer_id,
    request_context::RequestContext,
    routing::transaction_shard_routing::{
        call_shard, connection_number, producer, producers_shard, unexpected, wire_error,
    },
};

/// The first version that knows `PRODUCER_FENCED`.
const FENCED_FROM: i16 = 2;
/// The first version of transaction version 2. Its response has the producer's next epoch.
const V2_FROM: i16 = 5;

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: EndTxnRequest = request::decode(context.version(), body)?;
    let id = Resource::transactional_id(&request.transactional_id);
    if let Err(code) = broker.require(&context, AclOperation::Write, id) {
        return Ok(send(broker, context, Err(code)));
    }
    let end = EndTxn {
        transactional_id: request.transactional_id.to_string(),
        producer: producer(request.producer_id, request.producer_epoch),
        result: match request.committed {
            true => TransactionResult::Commit,
            false => TransactionResult::Abort,
        },
        version: match context.version() >= V2_FROM {
            true => TransactionVersion::V2,
            false => TransactionVersion::V1,
        },
        connection: Some(connection_number(&context)),
        unused_producer_id: None,
    };
    if !EndTxn::may_rotate(end.producer, end.version) {
        return Ok(send(broker, context, Ok(end)));
    }
    let broker = Arc::clone(broker);
    Ok(Handled::Wait(Box::pin(async move {
        let allocated = allocate_producer_id(&broker).await;
        send(&broker, context, allocated.map(|id| EndTxn { unused_producer_id: Some(id), ..end }))
    })))
}

fn send(broker: &Arc<Broker>, context: RequestContext, end: Result<EndTxn, ErrorCode>) -> Handled {
    let call = end.and_then(|end| {
        Ok((producers_shard(broker, &end.transactional_id)?, TransactionRequest::EndTxn(end)))
    });
    let owner = Arc::clone(broker);
    call_shard(broker, context.user(), call, move |result| {
        let next = match result {
            Ok(TransactionResponse::Producer(next)) => next,
            Ok(TransactionResponse::StaleConnection) => return Err(CloseReason::Superseded),
            Ok(other) => Err(unexpected(&other)),
            Err(code) => Err(code),
        };
        let response = EndTxnResponse::default();
        let response = match next {
            Ok(next) if context.version() >= V2_FROM => {
                response.with_producer_id(next.id.0.into()).with_producer_epoch(next.epoch.0)
            }
            Ok(_) => response,
            Err(code) => response.with_error_code(wire_error(&owner, &context, code, FENCED_FROM)),
        };
        context.encode(&owner.metrics, &response)
    })
}
