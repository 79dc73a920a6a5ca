//! Handles DescribeProducers (KIP-664), which lists a partition's idempotent producers once their
//! writes are committed.
//!
//! A connection may pipeline hundreds of requests without reading. So nothing is looked up until
//! the response is next on its connection, and a waiting response counts against the reply budget.

use std::{
    ops::Range,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Instant,
};

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        DescribeProducersRequest,
        describe_producers_request::TopicRequest,
        describe_producers_response::{PartitionResponse, ProducerState},
    },
    protocol::StrBytes,
};
use tidelog_net::{
    ReplyReservation,
    request_handler_trait::{CloseReason, Handled, PendingReply, Reply},
};
use tidelog_protocol::{Outgoing, RequestError, request, response::encode_by_topic};
use tidelog_replica::ActiveProducer;
use tidelog_types::{
    ErrorCode, LeaderEpoch,
    acl::{AclOperation, Resource},
};

use crate::{
    api::{
        broker::Broker, handlers::metadata::is_valid_name, pending_reply::DEFAULT_TIMEOUT,
        request_context::RequestContext, routing::replica_selector,
    },
    partition::{
        Partition,
        prefetch::prefetching,
        purgatory::{ProduceWait, ProduceWaiter},
        replica_manager::LookupError,
    },
};

/// The maximum number of producers in a response, at 37 bytes each. Partitions beyond it get an
/// error.
const PRODUCERS_MAX: usize = 500_000;
/// The start offset of a producer without an open transaction.
const NO_TRANSACTION: i64 = -1;

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: DescribeProducersRequest = request::decode(context.version(), body)?;
    let items = request.topics.iter().map(|topic| 1 + topic.partition_indexes.len()).sum();
    broker.check_topic_items(&context, items)?;
    let connection = &context.connection().info;
    Ok(Handled::Reply(Reply::Pending(Box::new(DescribeProducers {
        broker: Arc::clone(broker),
        deadline: context.started().checked_add(DEFAULT_TIMEOUT),
        memory: ReplyReservation::new(&connection.replies, connection.id),
        context,
        topics: request.topics,
        snapshot: None,
    }))))
}

/// A pending response. It waits to be next on its connection, then for reply memory, then for the
/// reported writes to be committed.
struct DescribeProducers {
    broker: Arc<Broker>,
    context: RequestContext,
    topics: Vec<TopicRequest>,
    memory: ReplyReservation,
    snapshot: Option<ProducerSnapshot>,
    deadline: Option<Instant>,
}

/// The producers of each partition at the time of the lookup, in request order.
struct ProducerSnapshot {
    producers: Vec<ActiveProducer>,
    /// Each partition's part of `producers`.
    ranges: Vec<Range<usize>>,
    /// Completes each partition once its producers' writes are committed, or with an error. Produce
    /// uses the same kind of wait.
    wait: Arc<ProduceWait>,
}

impl ProducerSnapshot {
    /// Adds the next partition. Completes it once its producers' writes are committed, or with an
    /// error.
    fn add(&mut self, partition: Result<&Arc<Partition>, ErrorCode>, expiry_ms: i64) {
        let waiter = ProduceWaiter { wait: Arc::clone(&self.wait), slot: self.ranges.len() };
        let start = self.producers.len();
        if let Ok(partition) = partition {
            partition.copy_producers(expiry_ms, &mut self.producers);
        }
        match partition {
            Ok(_) if self.producers.len() > PRODUCERS_MAX => {
                self.producers.truncate(start);
                waiter.complete(ErrorCode::PolicyViolation);
            }
            // As in Kafka, any replica responds. A follower doesn't wait for other replicas.
            Ok(partition) if !partition.is_leader() => waiter.complete(ErrorCode::None),
            Ok(partition) => partition.await_committed(LeaderEpoch::NONE, waiter),
            Err(code) => waiter.complete(code),
        }
        self.ranges.push(start..self.producers.len());
    }

    fn bytes(&self) -> u64 {
        (self.producers.len() * size_of::<ActiveProducer>()) as u64
    }

    /// Returns each partition's error code and producers.
    fn outcomes(&self) -> impl Iterator<Item = (ErrorCode, &[ActiveProducer])> {
        let ranges = self.ranges.iter().cloned().enumerate();
        ranges.map(|(slot, range)| (self.wait.outcome(slot), &self.producers[range]))
    }
}

impl DescribeProducers {
    fn find(&self) -> ProducerSnapshot {
        let topics = self.broker.replicas.topics();
        let partitions = self.topics.iter().map(|topic| topic.partition_indexes.len()).sum();
        let expiry_ms = self.broker.clock.expiry_ms();
        let mut snapshot = ProducerSnapshot {
            producers: Vec::new(),
            ranges: Vec::with_capacity(partitions),
            wait: ProduceWait::new(partitions),
        };
        for requested in &self.topics {
            let name = requested.name.as_str();
            let allowed =
                self.broker.require(&self.context, AclOperation::Read, Resource::topic(name));
            let topic = allowed.and_then(|()| match topics.named(name) {
                Ok(topic) => Ok(topic.as_ref()),
                Err(_) if !is_valid_name(name) => Err(ErrorCode::InvalidTopicException),
                Err(error) => Err(error.error_code()),
            });
            for index in prefetching(topic.ok(), &requested.partition_indexes, |index| *index) {
                let partition = topic.and_then(|topic| {
                    replica_selector::readable(topic, *index).map_err(LookupError::error_code)
                });
                snapshot.add(partition, expiry_ms);
            }
        }
        snapshot.producers.shrink_to_fit();
        snapshot
    }

    fn finish(&mut self) -> Result<Outgoing, CloseReason> {
        let snapshot = self.snapshot.take();
        let mut outcomes = snapshot.iter().flat_map(ProducerSnapshot::outcomes);
        let topics =
            self.topics.iter().map(|topic| (topic.name.as_str(), &topic.partition_indexes[..]));
        let encoded = encode_by_topic(&self.context.header, topics, |index| {
            let (code, producers) = outcomes.next().unwrap_or((ErrorCode::RequestTimedOut, &[]));
            self.partition_response(*index, code, producers)
        });
        self.context.finish_encoded(&self.broker.metrics, encoded)
    }

    fn partition_response(
        &self,
        index: i32,
        code: ErrorCode,
        producers: &[ActiveProducer],
    ) -> PartitionResponse {
        let answer = PartitionResponse::default().with_partition_index(index);
        if code == ErrorCode::None {
            let states = producers.iter().map(to_wire).collect();
            return answer.with_error_message(None).with_active_producers(states);
        }
        answer
            .with_error_code(self.context.error(&self.broker.metrics, code))
            .with_error_message(Some(StrBytes::from_static_str(code.text())))
    }
}

impl PendingReply for DescribeProducers {
    fn poll_reply(&mut self, context: &mut Context<'_>) -> Poll<Result<Outgoing, CloseReason>> {
        const BYTES_MAX: u64 = (PRODUCERS_MAX * size_of::<ActiveProducer>()) as u64;
        let found = loop {
            if let Some(found) = &self.snapshot {
                break found;
            }
            if self.memory.reserve(BYTES_MAX).is_some() {
                let found = self.find();
                self.memory.resize(found.bytes());
                self.snapshot = Some(found);
            } else if self.memory.wait(context.waker()) {
                return Poll::Pending;
            }
        };
        ready!(found.wait.poll(context));
        Poll::Ready(self.finish())
    }

    fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    fn expire(&mut self) -> Poll<Result<Outgoing, CloseReason>> {
        Poll::Ready(self.finish())
    }
}

fn to_wire(producer: &ActiveProducer) -> ProducerState {
    ProducerState::default()
        .with_producer_id(producer.producer_id.0.into())
        .with_producer_epoch(i32::from(producer.producer_epoch.0))
        .with_last_sequence(producer.last_sequence)
        .with_last_timestamp(producer.last_timestamp)
        .with_coordinator_epoch(producer.coordinator_epoch.0)
        .with_current_txn_start_offset(
            producer.transaction_start.map_or(NO_TRANSACTION, |offset| offset.0),
        )
}
