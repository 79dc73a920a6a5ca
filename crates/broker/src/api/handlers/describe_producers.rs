//! Handles DescribeProducers (KIP-664), which lists a partition's idempotent producers once their
//! writes are committed.
//!
//! A connection may pipeline hundreds of requests without reading. So nothing is looked up until
//! the response is next on its connection, and a waiting response counts against the reply budget.

use std::{
    sync::Arc,
    task::{Context, Poll, ready},
    time::Instant,
};

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        DescribeProducersRequest, DescribeProducersResponse,
        describe_producers_request::TopicRequest,
        describe_producers_response::{PartitionResponse, ProducerState, TopicResponse},
    },
    protocol::StrBytes,
};
use tidelog_net::{
    ReplyReservation,
    request_handler_trait::{CloseReason, Handled, PendingReply, Reply},
};
use tidelog_protocol::{Outgoing, RequestError, request};
use tidelog_replica::ActiveProducer;
use tidelog_types::{
    ErrorCode, LeaderEpoch,
    acl::{AclOperation, Resource},
};

use crate::{
    api::{
        broker::Broker, pending_reply::DEFAULT_TIMEOUT, request_context::RequestContext,
        routing::replica_selector,
    },
    partition::{
        Partition,
        purgatory::{ProduceWait, ProduceWaiter},
        replica_manager::Topics,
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
    producers: Vec<Vec<ActiveProducer>>,
    /// Completes each partition once its producers' writes are committed, or with an error. Produce
    /// uses the same kind of wait.
    wait: Arc<ProduceWait>,
}

impl ProducerSnapshot {
    fn bytes(&self) -> u64 {
        let count: usize = self.producers.iter().map(Vec::len).sum();
        (count * size_of::<ActiveProducer>()) as u64
    }

    /// Returns each partition's error code and producers.
    fn outcomes(self) -> impl Iterator<Item = (ErrorCode, Vec<ActiveProducer>)> {
        let ProducerSnapshot { producers, wait } = self;
        producers.into_iter().enumerate().map(move |(slot, found)| (wait.outcome(slot), found))
    }
}

impl DescribeProducers {
    fn find(&self) -> ProducerSnapshot {
        let topics = self.broker.replicas.topics();
        let partitions = self.topics.iter().map(|topic| topic.partition_indexes.len()).sum();
        let wait = ProduceWait::new(partitions);
        let mut producers_left = PRODUCERS_MAX;
        let mut found = Vec::with_capacity(partitions);
        for topic in &self.topics {
            let allowed = self.broker.require(
                &self.context,
                AclOperation::Read,
                Resource::topic(&topic.name),
            );
            for index in &topic.partition_indexes {
                let waiter = ProduceWaiter { wait: Arc::clone(&wait), slot: found.len() };
                let partition =
                    allowed.and_then(|()| find(&topics, &topic.name, *index, &mut producers_left));
                found.push(producers(partition, waiter));
            }
        }
        ProducerSnapshot { producers: found, wait }
    }

    fn finish(&mut self) -> Result<Outgoing, CloseReason> {
        let mut outcomes = self.snapshot.take().into_iter().flat_map(ProducerSnapshot::outcomes);
        let mut respond_for = |index| {
            let (code, producers) = outcomes.next().unwrap_or((ErrorCode::RequestTimedOut, vec![]));
            self.partition_response(index, code, producers)
        };
        let topics = self.topics.iter().map(|topic| {
            let partitions =
                topic.partition_indexes.iter().map(|index| respond_for(*index)).collect();
            TopicResponse::default().with_name(topic.name.clone()).with_partitions(partitions)
        });
        let response = DescribeProducersResponse::default().with_topics(topics.collect());
        self.context.encode(&self.broker.metrics, &response)
    }

    fn partition_response(
        &self,
        index: i32,
        code: ErrorCode,
        producers: Vec<ActiveProducer>,
    ) -> PartitionResponse {
        let answer = PartitionResponse::default().with_partition_index(index);
        if code == ErrorCode::None {
            let states = producers.into_iter().map(to_wire).collect();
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

/// Returns a partition's producers. Completes the waiter once their writes are committed, or with
/// an error.
fn producers(
    found: Result<(&Partition, Vec<ActiveProducer>), ErrorCode>,
    waiter: ProduceWaiter,
) -> Vec<ActiveProducer> {
    match found {
        // As in Kafka, any replica responds. A follower doesn't wait for other replicas.
        Ok((partition, producers)) if !partition.is_leader() => {
            waiter.complete(ErrorCode::None);
            producers
        }
        Ok((partition, producers)) => {
            partition.await_committed(LeaderEpoch::NONE, waiter);
            producers
        }
        Err(code) => {
            waiter.complete(code);
            Vec::new()
        }
    }
}

fn find<'a>(
    topics: &'a Topics,
    topic: &str,
    index: i32,
    producers_left: &mut usize,
) -> Result<(&'a Partition, Vec<ActiveProducer>), ErrorCode> {
    let partition = topics.named(topic).and_then(|topic| replica_selector::readable(topic, index));
    let partition = partition.map_err(|error| error.error_code())?;
    let producers = partition.producers();
    *producers_left =
        producers_left.checked_sub(producers.len()).ok_or(ErrorCode::PolicyViolation)?;
    Ok((partition, producers))
}

fn to_wire(producer: ActiveProducer) -> ProducerState {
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
