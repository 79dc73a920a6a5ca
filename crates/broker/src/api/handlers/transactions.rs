//! Handles the transaction APIs. Transactions are unsupported, so every transactional id is
//! unknown.
//!
//! InitProducerId rejects transactional producers. Later requests get the responses that Kafka
//! gives for an unknown producer.

use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::messages::{
    AddOffsetsToTxnRequest, AddOffsetsToTxnResponse, AddPartitionsToTxnRequest,
    AddPartitionsToTxnResponse, DescribeTransactionsRequest, DescribeTransactionsResponse,
    EndTxnRequest, EndTxnResponse, ListTransactionsRequest, ListTransactionsResponse,
    TxnOffsetCommitRequest, TxnOffsetCommitResponse,
    add_partitions_to_txn_request::AddPartitionsToTxnTopic,
    add_partitions_to_txn_response::{
        AddPartitionsToTxnPartitionResult, AddPartitionsToTxnResult, AddPartitionsToTxnTopicResult,
    },
    describe_transactions_response::TransactionState,
    txn_offset_commit_response::{TxnOffsetCommitResponsePartition, TxnOffsetCommitResponseTopic},
};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request};
use tidelog_types::ErrorCode;

use crate::api::{broker::Broker, request_context::RequestContext};

/// The transaction states that clients can filter by.
const STATES: [&str; 8] = [
    "Empty",
    "Ongoing",
    "PrepareCommit",
    "PrepareAbort",
    "CompleteCommit",
    "CompleteAbort",
    "PrepareEpochFence",
    "Dead",
];
/// The first version of AddPartitionsToTxn that batches several transactions (KIP-890).
const BATCHED_FROM: i16 = 4;

pub(crate) fn list(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: ListTransactionsRequest = request::decode(context.version(), body)?;
    let unknown = request.state_filters.into_iter().filter(|state| !STATES.contains(&&**state));
    let response =
        ListTransactionsResponse::default().with_unknown_state_filters(unknown.collect());
    Ok(context.respond(&broker.metrics, &response))
}

pub(crate) fn describe(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: DescribeTransactionsRequest = request::decode(context.version(), body)?;
    context.check_items(request.transactional_ids.len())?;
    let states = request.transactional_ids.into_iter().map(|id| {
        let code = match id.is_empty() {
            true => ErrorCode::InvalidRequest,
            false => ErrorCode::TransactionalIdNotFound,
        };
        let error_code = context.error(&broker.metrics, code);
        TransactionState::default().with_transactional_id(id).with_error_code(error_code)
    });
    let response =
        DescribeTransactionsResponse::default().with_transaction_states(states.collect());
    Ok(context.respond(&broker.metrics, &response))
}

/// Returns the error code for a producer without a known transactional id.
fn unknown_producer(broker: &Broker, context: &RequestContext) -> i16 {
    context.error(&broker.metrics, ErrorCode::InvalidProducerIdMapping)
}

pub(crate) fn add_partitions(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: AddPartitionsToTxnRequest = request::decode(context.version(), body)?;
    let batched = request.transactions.iter().flat_map(|transaction| &transaction.topics);
    let topics = batched.chain(&request.v3_and_below_topics);
    context.check_items(topics.map(|topic| 1 + topic.partitions.len()).sum())?;
    let rejected = |topics: Vec<AddPartitionsToTxnTopic>| reject_topics(broker, &context, topics);
    let response = AddPartitionsToTxnResponse::default();
    let response = if context.version() < BATCHED_FROM {
        response.with_results_by_topic_v3_and_below(rejected(request.v3_and_below_topics))
    } else {
        let results = request.transactions.into_iter().map(|transaction| {
            AddPartitionsToTxnResult::default()
                .with_transactional_id(transaction.transactional_id)
                .with_topic_results(rejected(transaction.topics))
        });
        response.with_results_by_transaction(results.collect())
    };
    Ok(context.respond(&broker.metrics, &response))
}

fn reject_topics(
    broker: &Broker,
    context: &RequestContext,
    topics: Vec<AddPartitionsToTxnTopic>,
) -> Vec<AddPartitionsToTxnTopicResult> {
    let partition = |index| {
        AddPartitionsToTxnPartitionResult::default()
            .with_partition_index(index)
            .with_partition_error_code(unknown_producer(broker, context))
    };
    let topics = topics.into_iter().map(|topic| {
        AddPartitionsToTxnTopicResult::default()
            .with_name(topic.name)
            .with_results_by_partition(topic.partitions.into_iter().map(partition).collect())
    });
    topics.collect()
}

pub(crate) fn add_offsets(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let _: AddOffsetsToTxnRequest = request::decode(context.version(), body)?;
    let code = unknown_producer(broker, &context);
    Ok(context.respond(&broker.metrics, &AddOffsetsToTxnResponse::default().with_error_code(code)))
}

pub(crate) fn commit_offsets(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: TxnOffsetCommitRequest = request::decode(context.version(), body)?;
    context.check_items(request.topics.iter().map(|topic| 1 + topic.partitions.len()).sum())?;
    let topics = request.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|partition| {
            TxnOffsetCommitResponsePartition::default()
                .with_partition_index(partition.partition_index)
                .with_error_code(unknown_producer(broker, &context))
        });
        let partitions = partitions.collect();
        TxnOffsetCommitResponseTopic::default().with_name(topic.name).with_partitions(partitions)
    });
    let response = TxnOffsetCommitResponse::default().with_topics(topics.collect());
    Ok(context.respond(&broker.metrics, &response))
}

pub(crate) fn end(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let _: EndTxnRequest = request::decode(context.version(), body)?;
    let code = unknown_producer(broker, &context);
    Ok(context.respond(&broker.metrics, &EndTxnResponse::default().with_error_code(code)))
}
