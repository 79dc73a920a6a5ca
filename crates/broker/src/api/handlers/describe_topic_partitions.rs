//! Handles DescribeTopicPartitions, which describes topics in pages with a cursor (KIP-966).

use std::{collections::BTreeSet, ops::Bound, sync::Arc};

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse, TopicName,
        describe_topic_partitions_response::{
            Cursor, DescribeTopicPartitionsResponsePartition as PartitionResponse,
            DescribeTopicPartitionsResponseTopic as TopicResponse,
        },
    },
    protocol::StrBytes,
};
use tidelog_metadata::{
    MetadataImage, image::TopicImage, is_internal_topic, record::PartitionRegistration,
};
use tidelog_net::request_handler_trait::{CloseReason, Handled};
use tidelog_protocol::{RequestError, request};
use tidelog_types::{
    ErrorCode,
    acl::{AclOperation, Resource},
};

use crate::api::{
    broker::Broker,
    handlers::metadata::{is_valid_name, uuid},
    request_context::RequestContext,
    routing::{
        partition_metadata::{PartitionState, wire_ids},
        reachable_brokers::ReachableBrokers,
    },
};

/// The maximum number of partitions in a response. Kafka's `max.request.partition.size.limit`
const PARTITIONS_MAX: i32 = 2000;

/// One page of the response, while it is being filled.
struct Page<'a> {
    broker: &'a Broker,
    context: &'a RequestContext,
    image: &'a MetadataImage,
    reachable: ReachableBrokers<'a>,
    topics: Vec<TopicResponse>,
    /// The number of partitions that still fit.
    remaining: i32,
    next_cursor: Option<Cursor>,
}

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: DescribeTopicPartitionsRequest = request::decode(context.version(), body)?;
    broker.check_topic_items(&context, request.topics.len())?;
    let (from, first_partition) = match &request.cursor {
        None => ("", 0),
        Some(cursor) => (cursor.topic_name.as_str(), cursor.partition_index),
    };
    if first_partition < 0 {
        // The response has no top-level error code, so close the connection.
        return Ok(Handled::Close(CloseReason::Malformed));
    }
    let image = broker.image.load();
    let mut page = Page {
        broker,
        context: &context,
        image: &image,
        reachable: ReachableBrokers::of(&image, context.listener()),
        topics: Vec::new(),
        remaining: request.response_partition_limit.clamp(1, PARTITIONS_MAX),
        next_cursor: None,
    };
    let first = |name: &str| if name == from { first_partition } else { 0 };
    if request.topics.is_empty() {
        let topics = image.topics().iter_from(from);
        let mut topics = topics.filter(|it| broker.may_list(&context, Resource::topic(it.name())));
        let _ = topics.try_for_each(|topic| page.add(topic, first(topic.name())));
    } else {
        let mut names: BTreeSet<&str> = request.topics.iter().map(|t| t.name.as_str()).collect();
        names.extend(request.cursor.as_ref().map(|_| from));
        let from_there = (Bound::Included(from), Bound::Unbounded);
        let mut names = names.range::<str, _>(from_there);
        let _ = names.try_for_each(|name| page.add_named(name, first(name)));
    }
    for topic in &page.topics {
        let code =
            ErrorCode::from_wire(topic.error_code).expect("the topic's error code must be known");
        context.error(&broker.metrics, code);
    }
    let response = DescribeTopicPartitionsResponse::default()
        .with_topics(page.topics)
        .with_next_cursor(page.next_cursor);
    Ok(context.respond(&broker.metrics, &response))
}

/// The page is full.
struct Full;

impl Page<'_> {
    fn add_named(&mut self, name: &str, first: i32) -> Result<(), Full> {
        let allowed =
            self.broker.require(self.context, AclOperation::Describe, Resource::topic(name));
        let code = match allowed.map(|()| self.image.topics().get(name)) {
            Ok(Some(topic)) => return self.add(topic, first),
            Ok(None) if is_valid_name(name) => ErrorCode::UnknownTopicOrPartition,
            Ok(None) => ErrorCode::InvalidTopicException,
            Err(code) => code,
        };
        if self.remaining == 0 {
            return self.end_at(name, 0);
        }
        let failed =
            TopicResponse::default().with_error_code(code.code()).with_name(Some(topic_name(name)));
        self.topics.push(failed);
        Ok(())
    }

    /// Adds a topic's partitions from `first` on, until the page is full.
    fn add(&mut self, topic: &TopicImage, first: i32) -> Result<(), Full> {
        if self.remaining == 0 {
            return self.end_at(topic.name(), 0);
        }
        let skipped = usize::try_from(first).expect("the cursor's partition must not be negative");
        let remaining = usize::try_from(self.remaining)
            .expect("the remaining partition limit must not be negative");
        let partitions: Vec<_> = topic
            .partitions()
            .skip(skipped)
            .take(remaining)
            .map(|(index, registration)| self.partition(index, registration))
            .collect();
        let added = i32::try_from(partitions.len()).expect("the partition count must fit an i32");
        self.remaining -= added;
        let operations =
            self.broker.authorized_operations(self.context, Resource::topic(topic.name()));
        let described = TopicResponse::default()
            .with_name(Some(topic_name(topic.name())))
            .with_topic_id(uuid(topic.topic_id()))
            .with_is_internal(is_internal_topic(topic.name()))
            .with_topic_authorized_operations(operations)
            .with_partitions(partitions);
        self.topics.push(described);
        match first.saturating_add(added) {
            next if next < topic.partition_count() => self.end_at(topic.name(), next),
            _ => Ok(()),
        }
    }

    fn partition(&self, index: i32, registration: &PartitionRegistration) -> PartitionResponse {
        let state = PartitionState::of(self.image, &self.reachable, registration);
        // Kafka lists the last known ELR only while the partition has no leader.
        let last_known_elr = registration.leader.map_or(&registration.last_known_elr[..], |_| &[]);
        PartitionResponse::default()
            .with_error_code(state.code.code())
            .with_partition_index(index)
            .with_leader_id(state.leader)
            .with_leader_epoch(registration.leader_epoch.0)
            .with_replica_nodes(wire_ids(&registration.replicas))
            .with_isr_nodes(wire_ids(&registration.isr))
            .with_eligible_leader_replicas(Some(wire_ids(&registration.elr)))
            .with_last_known_elr(Some(wire_ids(last_known_elr)))
            .with_offline_replicas(state.offline)
    }

    /// Ends the page with a cursor that points to this partition.
    fn end_at(&mut self, topic: &str, partition: i32) -> Result<(), Full> {
        let cursor = Cursor::default().with_topic_name(topic_name(topic));
        self.next_cursor = Some(cursor.with_partition_index(partition));
        Err(Full)
    }
}

fn topic_name(name: &str) -> TopicName {
    TopicName(StrBytes::from_string(name.to_owned()))
}
