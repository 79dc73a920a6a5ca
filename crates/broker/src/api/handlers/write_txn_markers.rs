//! Handles WriteTxnMarkers, with which tools abort hanging transactions (KIP-664).
//!
//! Coordinators don't use this API. A marker against a coordinator's decision would break a
//! transaction's atomicity, so the leader only runs its own check for hanging transactions.

use std::sync::Arc;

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
    let allowed = match broker.is_granted(&context, AclOperation::ClusterAction, Resource::CLUSTER)
    {
        true => Ok(()),
        false => broker.require(&context, AclOperation::Alter, Resource::CLUSTER),
    };
    let broker = Arc::clone(broker);
    Ok(Handled::Wait(Box::pin(async move {
        let mut response = WriteTxnMarkersResponse::default();
        for marker in &request.markers {
            response.markers.push(write_marker(&broker, &context, allowed, marker).await);
        }
        context.respond(&broker.metrics, &response)
    })))
}

async fn write_marker(
    broker: &Broker,
    context: &RequestContext,
    allowed: Result<(), ErrorCode>,
    marker: &WritableTxnMarker,
) -> WritableTxnMarkerResult {
    let mut result = WritableTxnMarkerResult::default().with_producer_id(marker.producer_id);
    for topic in &marker.topics {
        let mut of_topic = WritableTxnMarkerTopicResult::default().with_name(topic.name.clone());
        for &index in &topic.partition_indexes {
            let code = match allowed {
                Ok(()) => abort(broker, marker, &topic.name, index).await,
                Err(code) => code,
            };
            let partition = WritableTxnMarkerPartitionResult::default().with_partition_index(index);
            of_topic
                .partitions
                .push(partition.with_error_code(context.error(&broker.metrics, code)));
        }
        result.topics.push(of_topic);
    }
    result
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
