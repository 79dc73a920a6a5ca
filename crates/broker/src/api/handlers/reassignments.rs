//! Handles AlterPartitionReassignments and ListPartitionReassignments (KIP-455).

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse,
        ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse, TopicName,
        alter_partition_reassignments_request::ReassignablePartition,
        alter_partition_reassignments_response::{
            ReassignablePartitionResponse, ReassignableTopicResponse,
        },
        list_partition_reassignments_response::{
            OngoingPartitionReassignment, OngoingTopicReassignment,
        },
    },
    protocol::StrBytes,
};
use tidelog_metadata::{
    ControllerError, Reassignment, image::TopicImage, record::PartitionRegistration,
};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request};
use tidelog_types::{BrokerId, ErrorCode};

use crate::api::{
    broker::Broker,
    pending_reply::park,
    request_context::{RequestContext, message},
    routing::partition_metadata::wire_ids,
};

/// The first version with `allow_replication_factor_change` in the request and the response
/// (KIP-860).
const FACTOR_CHANGE_FROM: i16 = 1;

pub(crate) fn alter(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: AlterPartitionReassignmentsRequest = request::decode(context.version(), body)?;
    context.check_items(request.topics.iter().map(|topic| 1 + topic.partitions.len()).sum())?;
    let wanted: Vec<Reassignment> = request
        .topics
        .iter()
        .flat_map(|topic| {
            topic.partitions.iter().map(|partition| to_reassignment(&topic.name, partition))
        })
        .collect();
    let may_change_factor = request.allow_replication_factor_change;
    let controller = broker.controller_for(&context);
    let validate_only = request.unknown_tagged_fields.contains_key(&request::VALIDATE_MOVES_TAG);
    let receiver = controller.alter_reassignments(wanted, may_change_factor, validate_only);
    let (broker, wait) = (Arc::clone(broker), broker.controller_timeout(request.timeout_ms));
    Ok(park(receiver, Some(wait), move |planned| {
        let mut response = AlterPartitionReassignmentsResponse::default().with_error_message(None);
        match planned.into_result() {
            Ok(outcomes) => {
                let mut outcomes = outcomes.into_iter();
                let topics = request.topics.into_iter().map(|topic| {
                    let planned = topic.partitions.iter().zip(&mut outcomes);
                    let partitions = planned.map(|(p, outcome)| {
                        partition_response(&broker, &context, p.partition_index, outcome)
                    });
                    let partitions = partitions.collect();
                    ReassignableTopicResponse::default()
                        .with_name(topic.name)
                        .with_partitions(partitions)
                });
                response.responses = topics.collect();
            }
            Err(code) => {
                response.error_code = context.error(&broker.metrics, code);
                response.error_message = Some(message(code.text().to_owned()));
            }
        }
        if context.version() >= FACTOR_CHANGE_FROM {
            response.allow_replication_factor_change = may_change_factor;
        }
        context.encode(&broker.metrics, &response)
    }))
}

fn to_reassignment(topic: &TopicName, partition: &ReassignablePartition) -> Reassignment {
    let replicas = partition.replicas.as_ref();
    Reassignment {
        topic: topic.to_string(),
        partition: partition.partition_index,
        replicas: replicas.map(|ids| ids.iter().map(|id| BrokerId(id.0)).collect()),
    }
}

fn partition_response(
    broker: &Broker,
    context: &RequestContext,
    partition: i32,
    outcome: Result<(), ControllerError>,
) -> ReassignablePartitionResponse {
    let (code, text) = match outcome {
        Ok(()) => (ErrorCode::None, None),
        Err(error) => (error.error_code(), Some(message(error.to_string()))),
    };
    ReassignablePartitionResponse::default()
        .with_partition_index(partition)
        .with_error_code(context.error(&broker.metrics, code))
        .with_error_message(text)
}

pub(crate) fn list(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: ListPartitionReassignmentsRequest = request::decode(context.version(), body)?;
    let wanted = request.topics.iter().flatten();
    broker
        .check_topic_items(&context, wanted.map(|topic| 1 + topic.partition_indexes.len()).sum())?;
    let image = broker.image.load();
    let topics = match &request.topics {
        None => image.topics().iter().filter_map(|topic| ongoing(topic, |_| true)).collect(),
        Some(wanted) => {
            let topics = wanted.iter().filter_map(|wanted| {
                let topic = image.topics().get(&wanted.name)?;
                let indexes: BTreeSet<i32> = wanted.partition_indexes.iter().copied().collect();
                ongoing(topic, |index| indexes.contains(&index))
            });
            topics.collect()
        }
    };
    let response =
        ListPartitionReassignmentsResponse::default().with_error_message(None).with_topics(topics);
    Ok(context.respond(&broker.metrics, &response))
}

/// Returns a topic's ongoing reassignments, if it has any.
fn ongoing(
    topic: &TopicImage,
    is_wanted: impl Fn(i32) -> bool,
) -> Option<OngoingTopicReassignment> {
    let moves = |partition: &PartitionRegistration| {
        !partition.adding_replicas.is_empty() || !partition.removing_replicas.is_empty()
    };
    let moving = topic.partitions().filter(|(index, found)| moves(found) && is_wanted(*index));
    let partitions: Vec<_> = moving
        .map(|(index, partition)| {
            OngoingPartitionReassignment::default()
                .with_partition_index(index)
                .with_replicas(wire_ids(&partition.replicas))
                .with_adding_replicas(wire_ids(&partition.adding_replicas))
                .with_removing_replicas(wire_ids(&partition.removing_replicas))
        })
        .collect();
    let name = TopicName(StrBytes::from_string(topic.name().to_owned()));
    let topic = OngoingTopicReassignment::default().with_name(name);
    (!partitions.is_empty()).then(|| topic.with_partitions(partitions))
}
