//! Handles WriteTxnMarkers, with which tools abort hanging transactions (KIP-664).
//!
//! Coordinators don't use this API. A marker against a coordinator's decision would break a
//! transaction's atomicity, so the leader only runs its own check for hanging transactions.

use std::{iter, sync::Arc};

use bytes::Bytes;
use kafka_protocol::messages::{
    WriteTxnMarkersRequest, WriteTxnMarkersResponse,
    write_txn_markers_request::WritableTxnMarker,
    write_txn_markers_response::{
        WritableTxnMarkerPartitionResult, WritableTxnMarkerResult, WritableTxnMarkerTopicResult,
    },
};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request};
use tidelog_types::{
    ErrorCode, ProducerEpoch, ProducerId,
    acl::{AclOperation, Resource},
    transaction_messages::ProducerIdAndEpoch,
};

use crate::api::{broker::Broker, request_context::RequestContext};

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: WriteTxnMarkersRequest = request::decode(context.version(), body)?;
    let topics = request.markers.iter().flat_map(|marker| &marker.topics);
    let items: usize = topics.map(|topic| 1 + topic.partition_indexes.len()).sum();
    context.check_items(request.markers.len() + items)?;
    if !broker.is_granted(&context, AclOperation::ClusterAction, Resource::CLUSTER)
        && let Err(code) = broker.require(&context, AclOperation::Alter, Resource::CLUSTER)
    {
        // Without waiting: the audit log records an abandoned request as a possible change.
        return Ok(respond(broker, &context, &request, iter::repeat(code)));
    }
    let broker = Arc::clone(broker);
    Ok(Handled::Wait(Box::pin(async move {
        let mut codes = Vec::new();
        for marker in &request.markers {
            for topic in &marker.topics {
                for &index in &topic.partition_indexes {
                    codes.push(abort(&broker, marker, &topic.name, index).await);
                }
            }
        }
        respond(&broker, &context, &request, codes.into_iter())
    })))
}

/// Responds with one of `codes` for each partition, in request order.
fn respond(
    broker: &Broker,
    context: &RequestContext,
    request: &WriteTxnMarkersRequest,
    mut codes: impl Iterator<Item = ErrorCode>,
) -> Handled {
    let mut response = WriteTxnMarkersResponse::default();
    for marker in &request.markers {
        let mut result = WritableTxnMarkerResult::default().with_producer_id(marker.producer_id);
        for topic in &marker.topics {
            let partitions = topic.partition_indexes.iter().zip(&mut codes).map(|(index, code)| {
                WritableTxnMarkerPartitionResult::default()
                    .with_partition_index(*index)
                    .with_error_code(context.error(&broker.metrics, code))
            });
            let of_topic = WritableTxnMarkerTopicResult::default().with_name(topic.name.clone());
            result.topics.push(of_topic.with_partitions(partitions.collect()));
        }
        response.markers.push(result);
    }
    context.respond(&broker.metrics, &response)
}

async fn abort(broker: &Broker, marker: &WritableTxnMarker, topic: &str, index: i32) -> ErrorCode {
    let is_commit = marker.transaction_result;
    if is_commit {
        return ErrorCode::InvalidRequest;
    }
    let topic = broker.replicas.topics().named(topic).cloned();
    let partition = match topic.and_then(|topic| topic.partition_for_client(index).cloned()) {
        Ok(partition) => partition,
        Err(error) => return error.error_code(),
    };
    let (id, epoch) = (ProducerId(marker.producer_id.0), ProducerEpoch(marker.producer_epoch));
    broker.transactions.abort_for_operator(&partition, ProducerIdAndEpoch { id, epoch }).await
}
