//! Handles OffsetForLeaderEpoch, which returns the end offset of a leader epoch (KIP-101, KIP-320).

use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::messages::{
    OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse,
    offset_for_leader_epoch_request::OffsetForLeaderPartition,
    offset_for_leader_epoch_response::{EpochEndOffset, OffsetForLeaderTopicResult},
};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request};
use tidelog_replica::EpochEnd;
use tidelog_types::{
    ErrorCode, LeaderEpoch,
    acl::{AclOperation, Resource},
};
use tidelog_wal::ReadError;

use crate::{
    api::{broker::Broker, request_context::RequestContext, routing::replica_selector},
    partition::{error_codes, prefetch::prefetching, replica_manager::Topic},
};

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: OffsetForLeaderEpochRequest = request::decode(context.version(), body)?;
    broker.check_topic_items(
        &context,
        request.topics.iter().map(|topic| topic.partitions.len()).sum(),
    )?;
    let topics = broker.replicas.topics();
    let mut results = Vec::with_capacity(request.topics.len());
    // Kafka's followers send this request, with a right on the cluster.
    let may_see_all = broker.is_granted(&context, AclOperation::ClusterAction, Resource::CLUSTER);
    for topic in request.topics {
        let allowed = match may_see_all {
            true => Ok(()),
            false => {
                broker.require(&context, AclOperation::Describe, Resource::topic(&topic.topic))
            }
        };
        let found =
            allowed.and_then(|()| topics.named(&topic.topic).map_err(|error| error.error_code()));
        let mut partitions = Vec::with_capacity(topic.partitions.len());
        for wanted in prefetching(found.ok().map(Arc::as_ref), &topic.partitions, |it| it.partition)
        {
            let entry = EpochEndOffset::default().with_partition(wanted.partition);
            let end = found.and_then(|found| epoch_end(broker, found, wanted));
            partitions.push(match end {
                Ok(end) => {
                    entry.with_leader_epoch(end.leader_epoch.0).with_end_offset(end.end_offset.0)
                }
                Err(code) => entry.with_error_code(context.error(&broker.metrics, code)),
            });
        }
        let result = OffsetForLeaderTopicResult::default();
        results.push(result.with_topic(topic.topic).with_partitions(partitions));
    }
    let response = OffsetForLeaderEpochResponse::default().with_topics(results);
    Ok(context.respond(&broker.metrics, &response))
}

fn epoch_end(
    broker: &Broker,
    topic: &Topic,
    wanted: &OffsetForLeaderPartition,
) -> Result<EpochEnd, ErrorCode> {
    let partition =
        replica_selector::readable(topic, wanted.partition).map_err(|error| error.error_code())?;
    let client_epoch = LeaderEpoch(wanted.current_leader_epoch);
    let view = replica_selector::leader_offsets(broker, partition, client_epoch);
    let view = view.map_err(|error| error.error_code())?;
    if partition.is_end_unknown() {
        return Err(error_codes::read(&ReadError::Suspect));
    }
    let mut end = partition.epoch_end(LeaderEpoch(wanted.leader_epoch));
    if end.leader_epoch == view.leader_epoch {
        // Cap the current epoch at the high watermark: consumers can't have read beyond it.
        end.end_offset = end.end_offset.min(view.high_watermark);
    }
    Ok(end)
}
