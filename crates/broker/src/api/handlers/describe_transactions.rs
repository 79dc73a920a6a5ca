//! Handles DescribeTransactions, which reports the state of transactional ids (KIP-664).

use std::{collections::HashSet, sync::Arc};

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        DescribeTransactionsRequest, TopicName,
        describe_transactions_response::{TopicData, TransactionState as WireState},
    },
    protocol::StrBytes,
};
use tidelog_coordinator::transaction::{
    TransactionRequest, TransactionResponse, request::TransactionDescription,
};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request, response::encode_each};
use tidelog_types::{
    ErrorCode, TopicIdPartition,
    acl::{AclOperation, Resource},
};

use crate::{
    api::{
        broker::Broker,
        request_context::RequestContext,
        routing::{
            read_batches::{ReadBatches, results_of_parts},
            transaction_shard_routing::{call_shards, unexpected},
        },
    },
    coordinator::transaction::TRANSACTION_STATE_TOPIC,
};

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: DescribeTransactionsRequest = request::decode(context.version(), body)?;
    let mut ids = request.transactional_ids;
    context.check_items(ids.len())?;
    // A description can be large, so a request must not multiply it.
    let mut seen = HashSet::with_capacity(ids.len());
    ids.retain(|id| seen.insert(id.clone()));
    let image = broker.image.load();
    let topic = image.topics().get(TRANSACTION_STATE_TOPIC);
    let reads = ids.iter().map(|id| {
        broker.require(&context, AclOperation::Describe, Resource::transactional_id(id))?;
        if id.is_empty() {
            return Err(ErrorCode::InvalidRequest);
        }
        topic.ok_or(ErrorCode::TransactionalIdNotFound)?;
        Ok((id.as_str(), id.as_str().to_owned()))
    });
    let ReadBatches { batches, parts } =
        ReadBatches::of(topic.map(|it| it.partition_count()), reads);
    let calls = batches.into_iter().map(|(partition, ids)| {
        let topic_id = topic.ok_or(ErrorCode::TransactionalIdNotFound)?.topic_id();
        Ok((TopicIdPartition { topic_id, partition }, TransactionRequest::Describe(ids)))
    });
    let (calls, owner) = (calls.collect(), Arc::clone(broker));
    Ok(call_shards(broker, context.user(), calls, move |results| {
        let batches = results.into_iter().map(|result| match result? {
            TransactionResponse::Described(described) => Ok(described),
            other => Err(unexpected(&other)),
        });
        let states = ids.into_iter().zip(results_of_parts(parts, batches)).map(|(id, result)| {
            let state = match result.flatten() {
                Ok(description) => {
                    let mut state = to_wire(&description);
                    state.topics.retain(|it| owner.may_list(&context, Resource::topic(&it.topic)));
                    state
                }
                Err(code) => {
                    WireState::default().with_error_code(context.error(&owner.metrics, code))
                }
            };
            state.with_transactional_id(id)
        });
        context.finish_encoded(&owner.metrics, encode_each(&context.header, states, |it, _| it))
    }))
}

fn to_wire(description: &TransactionDescription) -> WireState {
    let topics = description.partitions.chunk_by(|a, b| a.topic == b.topic).map(|partitions| {
        TopicData::default()
            .with_topic(TopicName(StrBytes::from_string(String::from(&*partitions[0].topic))))
            .with_partitions(partitions.iter().map(|it| it.partition).collect())
    });
    WireState::default()
        .with_transaction_state(StrBytes::from_static_str(description.state.name()))
        .with_transaction_timeout_ms(description.timeout_ms)
        .with_transaction_start_time_ms(description.start_time_ms)
        .with_producer_id(description.producer.id.0.into())
        .with_producer_epoch(description.producer.epoch.0)
        .with_topics(topics.collect())
}
