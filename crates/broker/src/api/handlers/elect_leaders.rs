//! Handles ElectLeaders, for preferred (KIP-183) and unclean (KIP-460) elections.

use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        ElectLeadersRequest, ElectLeadersResponse, TopicName,
        elect_leaders_request::TopicPartitions,
        elect_leaders_response::{PartitionResult, ReplicaElectionResult},
    },
    protocol::StrBytes,
};
use tidelog_metadata::{ControllerError, Election};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request};
use tidelog_types::ErrorCode;

use crate::{
    api::{
        broker::Broker,
        pending_reply::park,
        request_context::{RequestContext, message},
    },
    metadata::controller_handle::ElectionResult,
};

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: ElectLeadersRequest = request::decode(context.version(), body)?;
    let wanted = request.topic_partitions.iter().flatten();
    context.check_items(wanted.map(|topic| 1 + topic.partitions.len()).sum())?;
    let election = match request.election_type {
        0 => Election::Preferred,
        1 => Election::Unclean,
        _ => {
            let requested = request.topic_partitions.as_deref().unwrap_or_default();
            let code = context.error(&broker.metrics, ErrorCode::InvalidRequest);
            let response = error_response(context.version(), requested, code);
            return Ok(context.respond(&broker.metrics, &response));
        }
    };
    let requested = request.topic_partitions.clone().unwrap_or_default();
    let partitions = request.topic_partitions.map(|topics| {
        let named = topics.iter().flat_map(|topic| {
            topic.partitions.iter().map(|partition| (topic.topic.to_string(), *partition))
        });
        named.collect::<Vec<_>>()
    });
    // A request for all partitions reports only those that needed an election.
    let is_for_all = partitions.is_none();
    let receiver = broker.controller_for(&context).elect_leaders(partitions, election);
    let (broker, wait) = (Arc::clone(broker), broker.controller_timeout(request.timeout_ms));
    Ok(park(receiver, Some(wait), move |elected| {
        let mut response = ElectLeadersResponse::default();
        match elected.into_result() {
            Ok(mut elected) => {
                let is_needed = |one: &ElectionResult| {
                    !is_for_all || one.result != Err(ControllerError::ElectionNotNeeded)
                };
                elected.retain(is_needed);
                let topics = elected.chunk_by(|one, next| one.topic == next.topic);
                response.replica_election_results =
                    topics.map(|elected| topic_result(&broker, &context, elected)).collect();
            }
            Err(code) => {
                let code = context.error(&broker.metrics, code);
                response = error_response(context.version(), &requested, code);
            }
        }
        context.encode(&broker.metrics, &response)
    }))
}

/// Builds an error response. Version 0 has no top-level error code, so each partition gets the
/// code.
pub(crate) fn error_response(
    version: i16,
    requested: &[TopicPartitions],
    code: i16,
) -> ElectLeadersResponse {
    let results = requested.iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|partition| {
            PartitionResult::default().with_partition_id(*partition).with_error_code(code)
        });
        ReplicaElectionResult::default()
            .with_topic(topic.topic.clone())
            .with_partition_result(partitions.collect())
    });
    let response = ElectLeadersResponse::default().with_replica_election_results(results.collect());
    response.with_error_code(if version == 0 { 0 } else { code })
}

/// Converts the election results of one topic.
fn topic_result(
    broker: &Broker,
    context: &RequestContext,
    elected: &[ElectionResult],
) -> ReplicaElectionResult {
    let partitions = elected.iter().map(|elected| {
        let (code, text) = match &elected.result {
            Ok(()) => (ErrorCode::None, None),
            Err(error) => (error.error_code(), Some(message(error.to_string()))),
        };
        PartitionResult::default()
            .with_partition_id(elected.partition)
            .with_error_code(context.error(&broker.metrics, code))
            .with_error_message(text)
    });
    let partitions = partitions.collect();
    let topic = TopicName(StrBytes::from_string(elected[0].topic.clone()));
    ReplicaElectionResult::default().with_topic(topic).with_partition_result(partitions)
}
