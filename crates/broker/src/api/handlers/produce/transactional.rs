//! Authorizes transactional batches, and has the coordinator confirm the first batch that a
//! transaction writes to each partition.

use std::sync::Arc;

use tidelog_protocol::produce::ProduceRequest;
use tidelog_types::{
    ErrorCode,
    acl::{AclOperation, Resource},
    transaction_messages::{ProducerIdAndEpoch, TransactionVersion},
};

use super::{BatchFailure, PlannedPartition, ProducePlan, batch_header};
use crate::{
    api::{broker::Broker, request_context::RequestContext},
    partition::Partition,
    transactions::client_error,
};

/// The first version of Produce whose clients know `TRANSACTION_ABORTABLE`.
const ABORTABLE_FROM: i16 = 11;
/// The first version of Produce that adds its partitions to the transaction (KIP-890).
const ADDS_PARTITIONS_FROM: i16 = 12;

/// The producer of a request's transactional batches.
pub(super) struct TransactionalProducer {
    transactional_id: String,
    producer: ProducerIdAndEpoch,
}

/// Authorizes the request's transactional id, if one of its batches is transactional. Such a batch
/// without an id fails in [`unverified_producer`].
pub(super) fn authorize(
    broker: &Broker,
    context: &RequestContext,
    request: &ProduceRequest,
) -> Result<(), ErrorCode> {
    let Some(id) = &request.transactional_id else { return Ok(()) };
    let partitions = request.topics().flat_map(|(_, partitions)| partitions);
    match partitions.filter_map(batch_header).any(|header| header.is_transactional()) {
        true => broker.require(context, AclOperation::Write, Resource::transactional_id(id)),
        false => Ok(()),
    }
}

/// Returns the producer if one of its transactional batches needs verification. An error applies to
/// the whole request.
pub(super) fn unverified_producer(
    request: &ProduceRequest,
    plan: &ProducePlan,
) -> Result<Option<TransactionalProducer>, ErrorCode> {
    let batches = || plan.partitions.iter().filter_map(transactional_batch);
    let Some((_, producer)) = batches().next() else { return Ok(None) };
    let Some(transactional_id) = &request.transactional_id else {
        return Err(ErrorCode::TransactionalIdAuthorizationFailed);
    };
    if producer.id.0 < 0 || batches().any(|(_, other)| other != producer) {
        return Err(ErrorCode::InvalidProducerIdMapping);
    }
    let is_unverified = batches().any(|(partition, _)| partition.needs_verification(producer));
    Ok(is_unverified.then(|| TransactionalProducer {
        transactional_id: transactional_id.to_string(),
        producer,
    }))
}

/// Verifies the transactional batches, and fails those that the coordinator doesn't confirm.
pub(super) async fn verify(
    broker: &Broker,
    produce_version: i16,
    TransactionalProducer { transactional_id, producer }: &TransactionalProducer,
    plan: &mut ProducePlan,
) {
    let version = match produce_version {
        ..ADDS_PARTITIONS_FROM => TransactionVersion::V1,
        _ => TransactionVersion::V2,
    };
    let batches = plan.partitions.iter().filter_map(transactional_batch);
    let partitions: Vec<_> = batches.map(|(partition, _)| Arc::clone(partition)).collect();
    let results =
        broker.transactions.verify_writes(transactional_id, *producer, version, &partitions).await;
    let verified =
        plan.partitions.iter_mut().filter(|planned| transactional_batch(planned).is_some());
    for (planned, result) in verified.zip(results) {
        if let Err(code) = result {
            planned.reject(failure(client_error(code, produce_version >= ABORTABLE_FROM)));
        }
    }
}

fn transactional_batch(
    planned: &PlannedPartition,
) -> Option<(&Arc<Partition>, ProducerIdAndEpoch)> {
    let (partition, entry) = planned.batch.as_ref().ok()?;
    let header = entry.batch_header();
    let producer = ProducerIdAndEpoch { id: header.producer_id, epoch: header.producer_epoch };
    header.is_transactional().then_some((partition, producer))
}

fn failure(code: ErrorCode) -> BatchFailure {
    let message = match code {
        ErrorCode::NotEnoughReplicas => "the transaction can't be verified right now; retry",
        ErrorCode::InvalidTxnState | ErrorCode::TransactionAbortable => {
            "the partition is not part of an ongoing transaction of this producer"
        }
        _ => return BatchFailure::new(code),
    };
    BatchFailure { message: Some(message.into()), ..BatchFailure::new(code) }
}
