//! Handles DescribeTopicPartitions, which describes topics in pages with a cursor (KIP-966).

use std::{collections::BTreeSet, ops::Bound, sync::Arc};

use bytes::Bytes;
use kafka_protocol::messages::DescribeTopicPartitionsRequest;
use tidelog_metadata::{MetadataImage, image::TopicImage};
use tidelog_net::request_handler_trait::{CloseReason, Handled};
use tidelog_protocol::{
    RequestError,
    metadata_responses::{TopicMetadata, describe_topic_partitions},
    request,
};
use tidelog_types::{
    ErrorCode,
    acl::{AclOperation, Resource},
};

use crate::api::{
    broker::Broker,
    handlers::metadata::is_valid_name,
    request_context::RequestContext,
    routing::{partition_metadata::describe_topic, reachable_brokers::ReachableBrokers},
};

/// The maximum number of partitions in a response. Kafka's `max.request.partition.size.limit`
const PARTITIONS_MAX: i32 = 2000;

/// One page of the response, while it is being filled.
struct Page<'a> {
    broker: &'a Broker,
    context: &'a RequestContext,
    image: &'a MetadataImage,
    reachable: ReachableBrokers<'a>,
    topics: Vec<TopicMetadata<'a>>,
    /// The number of partitions that still fit.
    remaining: i32,
    next_cursor: Option<(&'a str, i32)>,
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
        context.error(&broker.metrics, topic.error_code);
    }
    let encoded = describe_topic_partitions(&context.header, &page.topics, page.next_cursor);
    Ok(context.respond_encoded(&broker.metrics, Ok(encoded)))
}

/// The page is full.
struct Full;

impl<'a> Page<'a> {
    fn add_named(&mut self, name: &'a str, first: i32) -> Result<(), Full> {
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
        self.topics.push(TopicMetadata::failed(code, Some(name), None));
        Ok(())
    }

    /// Adds a topic's partitions from `first` on, until the page is full.
    fn add(&mut self, topic: &'a TopicImage, first: i32) -> Result<(), Full> {
        if self.remaining == 0 {
            return self.end_at(topic.name(), 0);
        }
        let skipped = usize::try_from(first).expect("the cursor's partition must not be negative");
        let remaining = usize::try_from(self.remaining)
            .expect("the remaining partition limit must not be negative");
        let indexes = skipped..skipped + remaining;
        let mut described = describe_topic(self.image, &self.reachable, topic, indexes);
        let added =
            i32::try_from(described.partitions.len()).expect("the partition count must fit an i32");
        self.remaining -= added;
        described.authorized_operations =
            Some(self.broker.authorized_operations(self.context, Resource::topic(topic.name())));
        self.topics.push(described);
        match first.saturating_add(added) {
            next if next < topic.partition_count() => self.end_at(topic.name(), next),
            _ => Ok(()),
        }
    }

    /// Ends the page with a cursor that points to this partition.
    fn end_at(&mut self, topic: &'a str, partition: i32) -> Result<(), Full> {
        self.next_cursor = Some((topic, partition));
        Err(Full)
    }
}
