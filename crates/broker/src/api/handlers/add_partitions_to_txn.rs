//! Handles AddPartitionsToTxn and AddOffsetsToTxn, with which a producer extends its transaction.

use std::{iter, sync::Arc};

use bytes::Bytes;
use kafka_protocol::messages::{
    AddOffsetsToTxnRequest, AddOffsetsToTxnResponse, AddPartitionsToTxnRequest,
    AddPartitionsToTxnResponse,
    add_partitions_to_txn_request::AddPartitionsToTxnTransaction,
    add_partitions_to_txn_response::{
        AddPartitionsToTxnPartitionResult, AddPartitionsToTxnResult, AddPartitionsToTxnTopicResult,
    },
};
use tidelog_coordinator::{
    partition_for,
    transaction::{
        TransactionRequest, TransactionResponse,
        request::{AddPartitions, TopicPartition},
    },
};
use tidelog_metadata::{MetadataImage, is_internal_topic};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request};
use tidelog_types::{
    ErrorCode, TopicId,
    acl::{AclOperation, Resource},
    transaction_messages::TransactionVersion,
};

use crate::api::{
    broker::Broker,
    request_context::RequestContext,
    routing::{
        offsets_topic::OFFSETS_TOPIC,
        transaction_shard_routing::{
            ShardResult, TransactionCall, call_shard, call_shards, connection_number, producer,
            producers_shard, unexpected, wire_error,
        },
    },
};

/// The first version of both APIs that knows `PRODUCER_FENCED`.
const FENCED_FROM: i16 = 2;
/// The first version of AddPartitionsToTxn that batches several transactions. Kafka's partition
/// leaders send it (KIP-890).
const BATCHED_FROM: i16 = 4;

/// A partition with its topic's id, or the reason why it can't be in a transaction.
type Resolved = Result<(TopicPartition, TopicId), ErrorCode>;

pub(crate) fn add_partitions(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let transactions = transactions_of(request::decode(context.version(), body)?, &context);
    let topics = transactions.iter().flat_map(|transaction| &transaction.topics);
    let items: usize = topics.map(|topic| 1 + topic.partitions.len()).sum();
    context.check_items(transactions.len() + items)?;
    if let Some(refusal) = refusal(broker, &context, &transactions) {
        return Ok(context.respond(&broker.metrics, &refusal));
    }
    let resolved: Vec<_> =
        transactions.iter().map(|each| resolve_all(broker, &context, each)).collect();
    let calls = transactions.iter().zip(&resolved);
    let calls = calls.map(|(transaction, resolved)| call(broker, &context, transaction, resolved));
    let (calls, owner) = (calls.collect(), Arc::clone(broker));
    Ok(call_shards(broker, context.user(), calls, move |results| {
        let results = transactions.into_iter().zip(resolved).zip(results);
        let mut results: Vec<_> = results
            .map(|((transaction, resolved), result)| {
                to_wire(&owner, &context, transaction, error_codes(&resolved, result))
            })
            .collect();
        let response = AddPartitionsToTxnResponse::default();
        let response = match context.version() < BATCHED_FROM {
            true => response.with_results_by_topic_v3_and_below(results.remove(0).topic_results),
            false => response.with_results_by_transaction(results),
        };
        context.encode(&owner.metrics, &response)
    }))
}

pub(crate) fn add_offsets(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: AddOffsetsToTxnRequest = request::decode(context.version(), body)?;
    let id = Resource::transactional_id(&request.transactional_id);
    let call = broker.require(&context, AclOperation::Write, id).and_then(|()| {
        broker.require(&context, AclOperation::Read, Resource::group(&request.group_id))?;
        let shard = producers_shard(broker, &request.transactional_id)?;
        let image = broker.image.load();
        // The client then sends FindCoordinator, which creates the topic.
        let topic = image.topics().get(OFFSETS_TOPIC).ok_or(ErrorCode::CoordinatorNotAvailable)?;
        let partition = partition_for(&request.group_id, topic.partition_count());
        let partition = TopicPartition { topic: topic.shared_name(), partition };
        let add = AddPartitions {
            transactional_id: request.transactional_id.to_string(),
            producer: producer(request.producer_id, request.producer_epoch),
            partitions: vec![(partition, topic.topic_id())],
            version: TransactionVersion::V1,
            verify_only: false,
            connection: Some(connection_number(&context)),
        };
        Ok((shard, TransactionRequest::AddPartitions(add)))
    });
    let owner = Arc::clone(broker);
    Ok(call_shard(broker, context.user(), call, move |result| {
        let code = wire_error(&owner, &context, shard_codes(1, result)[0], FENCED_FROM);
        context.encode(&owner.metrics, &AddOffsetsToTxnResponse::default().with_error_code(code))
    }))
}

/// Returns a request's transactions in the form of the batched versions.
fn transactions_of(
    request: AddPartitionsToTxnRequest,
    context: &RequestContext,
) -> Vec<AddPartitionsToTxnTransaction> {
    if context.version() >= BATCHED_FROM {
        return request.transactions;
    }
    let transaction = AddPartitionsToTxnTransaction::default()
        .with_transactional_id(request.v3_and_below_transactional_id)
        .with_producer_id(request.v3_and_below_producer_id)
        .with_producer_epoch(request.v3_and_below_producer_epoch)
        .with_topics(request.v3_and_below_topics);
    vec![transaction]
}

/// Returns the response for a producer that may not use its transactional id, or for a client that
/// sends a broker's version without ClusterAction.
fn refusal(
    broker: &Broker,
    context: &RequestContext,
    transactions: &[AddPartitionsToTxnTransaction],
) -> Option<AddPartitionsToTxnResponse> {
    let response = AddPartitionsToTxnResponse::default();
    if context.version() >= BATCHED_FROM {
        let code = broker.require(context, AclOperation::ClusterAction, Resource::CLUSTER).err()?;
        return Some(response.with_error_code(context.error(&broker.metrics, code)));
    }
    let transaction = &transactions[0];
    let id = Resource::transactional_id(&transaction.transactional_id);
    let code = broker.require(context, AclOperation::Write, id).err()?;
    let refused = to_wire(broker, context, transaction.clone(), iter::repeat(code));
    Some(response.with_results_by_topic_v3_and_below(refused.topic_results))
}

fn resolve_all(
    broker: &Broker,
    context: &RequestContext,
    transaction: &AddPartitionsToTxnTransaction,
) -> Vec<Resolved> {
    let image = broker.image.load();
    let mut resolved = Vec::new();
    for topic in &transaction.topics {
        let allowed = match context.version() {
            BATCHED_FROM.. => Ok(()),
            _ => broker.require(context, AclOperation::Write, Resource::topic(&topic.name)),
        };
        let partitions = topic.partitions.iter();
        if let Some(known) = image.topics().get(&topic.name).filter(|_| allowed.is_ok()) {
            broker.note_if_mirrored(known.topic_id());
        }
        resolved.extend(
            partitions.map(|index| allowed.and_then(|()| resolve(&image, &topic.name, *index))),
        );
    }
    resolved
}

fn resolve(image: &MetadataImage, name: &str, partition: i32) -> Resolved {
    if is_internal_topic(name) {
        return Err(ErrorCode::TopicAuthorizationFailed); // Kafka's code for this
    }
    let topic = image.topics().get(name).filter(|topic| topic.partition(partition).is_some());
    // Clients retry this code, so an early producer waits for a mirrored topic's promotion.
    let topic = topic.filter(|topic| !image.mirrors().is_mirrored(topic.topic_id()));
    let topic = topic.ok_or(ErrorCode::UnknownTopicOrPartition)?;
    Ok((TopicPartition { topic: topic.shared_name(), partition }, topic.topic_id()))
}

/// Builds the shard's request. One invalid partition keeps all others from being added.
fn call(
    broker: &Broker,
    context: &RequestContext,
    transaction: &AddPartitionsToTxnTransaction,
    resolved: &[Resolved],
) -> TransactionCall {
    let partitions: Result<Vec<_>, _> = resolved.iter().cloned().collect();
    let is_from_producer = context.version() < BATCHED_FROM;
    let add = AddPartitions {
        transactional_id: transaction.transactional_id.to_string(),
        producer: producer(transaction.producer_id, transaction.producer_epoch),
        partitions: partitions.map_err(|_| ErrorCode::OperationNotAttempted)?,
        version: match is_from_producer || transaction.verify_only {
            true => TransactionVersion::V1,
            false => TransactionVersion::V2,
        },
        verify_only: transaction.verify_only,
        connection: is_from_producer.then(|| connection_number(context)),
    };
    Ok((producers_shard(broker, &add.transactional_id)?, TransactionRequest::AddPartitions(add)))
}

/// Returns the error code of each partition of a transaction, in request order.
fn error_codes(resolved: &[Resolved], result: ShardResult) -> Vec<ErrorCode> {
    let codes = resolved.iter().zip(shard_codes(resolved.len(), result));
    codes.map(|(resolved, code)| resolved.as_ref().err().copied().unwrap_or(code)).collect()
}

fn shard_codes(partitions: usize, result: ShardResult) -> Vec<ErrorCode> {
    match result {
        Ok(TransactionResponse::Added(results)) => {
            results.into_iter().map(|result| result.err().unwrap_or(ErrorCode::None)).collect()
        }
        Ok(other) => vec![unexpected(&other); partitions],
        Err(code) => vec![code; partitions],
    }
}

fn to_wire(
    broker: &Broker,
    context: &RequestContext,
    transaction: AddPartitionsToTxnTransaction,
    codes: impl IntoIterator<Item = ErrorCode>,
) -> AddPartitionsToTxnResult {
    let mut codes = codes.into_iter();
    let topics = transaction.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.into_iter().zip(&mut codes).map(|(index, code)| {
            AddPartitionsToTxnPartitionResult::default()
                .with_partition_index(index)
                .with_partition_error_code(wire_error(broker, context, code, FENCED_FROM))
        });
        AddPartitionsToTxnTopicResult::default()
            .with_name(topic.name)
            .with_results_by_partition(partitions.collect())
    });
    AddPartitionsToTxnResult::default()
        .with_transactional_id(transaction.transactional_id)
        .with_topic_results(topics.collect())
}
