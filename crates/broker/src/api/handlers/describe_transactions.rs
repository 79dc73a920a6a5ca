//! Handles DescribeTransactions, which reports the state of transactional ids (KIP-664).

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        DescribeTransactionsRequest, DescribeTransactionsResponse, TopicName,
        describe_transactions_response::{TopicData, TransactionState as WireState},
    },
    protocol::StrBytes,
};
use tidelog_coordinator::transaction::{
    TransactionRequest, TransactionResponse, request::TransactionDescription,
};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request};
use tidelog_types::{
    ErrorCode,
    acl::{AclOperation, Resource},
};

use crate::{
    api::{
        broker::Broker,
        request_context::RequestContext,
        routing::transaction_shard_routing::{call_shards, unexpected},
    },
    coordinator::transaction::shard_of,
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
    let mut seen = BTreeSet::new();
    ids.retain(|id| seen.insert(id.clone()));
    let image = broker.image.load();
    let calls = ids.iter().map(|id| {
        broker.require(&context, AclOperation::Describe, Resource::transactional_id(id))?;
        if id.is_empty() {
            return Err(ErrorCode::InvalidRequest);
        }
        let shard = shard_of(&image, id).ok_or(ErrorCode::TransactionalIdNotFound)?;
        Ok((shard, TransactionRequest::Describe { transactional_id: id.to_string() }))
    });
    let (calls, owner) = (calls.collect(), Arc::clone(broker));
    Ok(call_shards(broker, context.user(), calls, move |results| {
        let states = ids.into_iter().zip(results).map(|(id, result)| {
            let described = result.and_then(|response| match response {
                TransactionResponse::Described(described) => described,
                other => Err(unexpected(&other)),
            });
            let state = match described {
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
        let response =
            DescribeTransactionsResponse::default().with_transaction_states(states.collect());
        context.encode(&owner.metrics, &response)
    }))
}

fn to_wire(description: &TransactionDescription) -> WireState {
    let topics = description.partitions.chunk_by(|a, b| a.topic == b.topic).map(|partitions| {
        TopicData::default()
            .with_topic(TopicName(StrBytes::from_string(partitions[0].topic.to_string())))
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
