//! Finds the transaction shards that a client's request addresses, and sends it to them.

use std::time::Duration;

use tidelog_coordinator::transaction::{
    TransactionRequest, TransactionResponse, request::ConnectionNumber,
};
use tidelog_net::request_handler_trait::{CloseReason, Handled};
use tidelog_protocol::Outgoing;
use tidelog_types::{
    ErrorCode, Principal, ProducerEpoch, ProducerId, TopicIdPartition,
    transaction_messages::ProducerIdAndEpoch,
};
use tracing::error;

use super::shard_routing::call_coordinator;
use crate::{
    api::{broker::Broker, request_context::RequestContext},
    coordinator::transaction::shard_of,
};

/// The timeout for a request's records to be committed.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);

/// One part of a client's request: a request for a shard, or an error that is already known.
pub(crate) type TransactionCall = Result<(TopicIdPartition, TransactionRequest), ErrorCode>;

/// A shard's response, or the error code that replaces it.
pub(crate) type ShardResult = Result<TransactionResponse, ErrorCode>;

/// Returns the shard for a request of an initialized producer. Before `__transaction_state` exists,
/// there is no such producer.
pub(crate) fn producers_shard(
    broker: &Broker,
    transactional_id: &str,
) -> Result<TopicIdPartition, ErrorCode> {
    shard_of(&broker.image.load(), transactional_id).ok_or(ErrorCode::InvalidProducerIdMapping)
}

/// Sends the calls to their shards, and passes the results to `finish` in the same order.
pub(crate) fn call_shards<F>(
    broker: &Broker,
    user: Option<Principal>,
    calls: Vec<TransactionCall>,
    finish: F,
) -> Handled
where
    F: FnOnce(Vec<ShardResult>) -> Result<Outgoing, CloseReason> + Send + Unpin + 'static,
{
    let handle = &broker.transaction_coordinator.handle;
    call_coordinator(broker, user, handle, calls.into_iter(), Some(COMMIT_TIMEOUT), finish)
}

/// As [`call_shards`], for a single call.
pub(crate) fn call_shard<F>(
    broker: &Broker,
    user: Option<Principal>,
    call: TransactionCall,
    finish: F,
) -> Handled
where
    F: FnOnce(ShardResult) -> Result<Outgoing, CloseReason> + Send + Unpin + 'static,
{
    call_shards(broker, user, vec![call], |mut results| finish(results.remove(0)))
}

/// Converts a producer's id and epoch from their wire types.
pub(crate) fn producer(id: kafka_protocol::messages::ProducerId, epoch: i16) -> ProducerIdAndEpoch {
    ProducerIdAndEpoch { id: ProducerId(id.0), epoch: ProducerEpoch(epoch) }
}

/// Returns the number of the connection on which a request arrived.
pub(crate) fn connection_number(context: &RequestContext) -> ConnectionNumber {
    ConnectionNumber(context.connection().info.id)
}

/// Counts an error code and returns its wire value. Versions before `fenced_from` don't know
/// `PRODUCER_FENCED` (KIP-588).
pub(crate) fn wire_error(
    broker: &Broker,
    context: &RequestContext,
    code: ErrorCode,
    fenced_from: i16,
) -> i16 {
    let is_too_new = code == ErrorCode::ProducerFenced && context.version() < fenced_from;
    context.error(&broker.metrics, if is_too_new { ErrorCode::InvalidProducerEpoch } else { code })
}

/// Logs that a shard returned the wrong kind of response. That is a bug, but it must not close the
/// client's connection.
pub(crate) fn unexpected(response: &TransactionResponse) -> ErrorCode {
    error!(?response, "the transaction coordinator's response doesn't match its request");
    ErrorCode::UnknownServerError
}
