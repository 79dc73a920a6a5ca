//! Handles TxnOffsetCommit.

use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::messages::{
    TxnOffsetCommitRequest, TxnOffsetCommitResponse,
    txn_offset_commit_response::{TxnOffsetCommitResponsePartition, TxnOffsetCommitResponseTopic},
};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request};
use tidelog_types::ErrorCode;

use crate::api::{broker::Broker, request_context::RequestContext};

pub(crate) fn handle(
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
                .with_error_code(
                    context.error(&broker.metrics, ErrorCode::InvalidProducerIdMapping),
                )
        });
        let partitions = partitions.collect();
        TxnOffsetCommitResponseTopic::default().with_name(topic.name).with_partitions(partitions)
    });
    let response = TxnOffsetCommitResponse::default().with_topics(topics.collect());
    Ok(context.respond(&broker.metrics, &response))
}
