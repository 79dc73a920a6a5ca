//! DescribeProducers: which idempotent producers a partition remembers (KIP-664), answered once
//! all that they wrote is safe.
//!
//! A connection may ask hundreds of times without reading. So nothing is looked up before the
//! answer is the connection's next, and what waits for a sync counts towards the bound on replies.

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
    ReplyRoom,
    service::{CloseReason, Handled, PendingReply, Reply},
};
use tidelog_protocol::{Outgoing, RequestError, request};
use tidelog_replica::ActiveProducer;
use tidelog_types::{ErrorCode, LeaderEpoch};

use crate::{
    api::{
        broker::Broker, pending_reply::PATIENCE, replica_selector, request_context::RequestContext,
    },
    partition::{
        Partition,
        purgatory::{ProduceWait, ProduceWaiter},
        replica_manager::Topics,
    },
};

/// Producers of one answer; partitions behind them are refused. Each takes 37 bytes.
const PRODUCERS_MAX: usize = 500_000;
/// There are no transactions: no coordinator wrote, and nothing is open.
const NO_COORDINATOR_EPOCH: i32 = -1;
const NO_TRANSACTION: i64 = -1;

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: DescribeProducersRequest = request::decode(context.version(), body)?;
    let items = request.topics.iter().map(|topic| 1 + topic.partition_indexes.len()).sum();
    context.check_items(items)?;
    let connection = &context.connection().info;
    Ok(Handled::Reply(Reply::Pending(Box::new(DescribeProducers {
        broker: Arc::clone(broker),
        deadline: context.started().checked_add(PATIENCE),
        room: ReplyRoom::new(&connection.replies, connection.id),
        context,
        topics: request.topics,
        found: None,
    }))))
}

/// An answer that waits until it is the next, then for room, then until all it tells of is safe.
struct DescribeProducers {
    broker: Arc<Broker>,
    context: RequestContext,
    topics: Vec<TopicRequest>,
    room: ReplyRoom,
    found: Option<Found>,
    deadline: Option<Instant>,
}

/// What the partitions remembered when they were asked, in the order of the request.
struct Found {
    producers: Vec<Vec<ActiveProducer>>,
    /// Tells of each partition whether all that its producers wrote is safe, or why there is
    /// nothing to tell. What Produce waits with.
    wait: Arc<ProduceWait>,
}

impl Found {
    fn bytes(&self) -> u64 {
        let count: usize = self.producers.iter().map(Vec::len).sum();
        (count * size_of::<ActiveProducer>()) as u64
    }

    /// For each partition its producers, or why there is nothing to tell.
    fn outcomes(self) -> impl Iterator<Item = (ErrorCode, Vec<ActiveProducer>)> {
        let Found { producers, wait } = self;
        producers.into_iter().enumerate().map(move |(slot, found)| (wait.outcome(slot), found))
    }
}

impl DescribeProducers {
    fn find(&self) -> Found {
        let topics = self.broker.replicas.topics();
        let partitions = self.topics.iter().map(|topic| topic.partition_indexes.len()).sum();
        let wait = ProduceWait::new(partitions);
        let mut room = PRODUCERS_MAX;
        let wanted = self.topics.iter().flat_map(|topic| {
            let indexes = topic.partition_indexes.iter();
            indexes.map(move |index| (&topic.name, *index))
        });
        let found = wanted.enumerate().map(|(slot, (topic, index))| {
            let waiter = ProduceWaiter { wait: Arc::clone(&wait), slot };
            producers(&topics, topic, index, &mut room, waiter)
        });
        Found { producers: found.collect(), wait }
    }

    fn finish(&mut self) -> Result<Outgoing, CloseReason> {
        let mut outcomes = self.found.take().into_iter().flat_map(Found::outcomes);
        let mut answer = |index| {
            let (code, producers) = outcomes.next().unwrap_or((ErrorCode::RequestTimedOut, vec![]));
            self.answer(index, code, producers)
        };
        let topics = self.topics.iter().map(|topic| {
            let partitions = topic.partition_indexes.iter().map(|index| answer(*index)).collect();
            TopicResponse::default().with_name(topic.name.clone()).with_partitions(partitions)
        });
        let response = DescribeProducersResponse::default().with_topics(topics.collect());
        self.context.encode(&self.broker.metrics, &response)
    }

    fn answer(
        &self,
        index: i32,
        code: ErrorCode,
        producers: Vec<ActiveProducer>,
    ) -> PartitionResponse {
        let answer = PartitionResponse::default().with_partition_index(index);
        if code == ErrorCode::None {
            let told = producers.into_iter().map(told).collect();
            return answer.with_error_message(None).with_active_producers(told);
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
            if let Some(found) = &self.found {
                break found;
            }
            if self.room.take(BYTES_MAX).is_some() {
                let found = self.find();
                self.room.settle(found.bytes());
                self.found = Some(found);
            } else if self.room.wait(context.waker()) {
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

/// The producers that a partition remembers. The waiter is told once all that they wrote is safe,
/// or why there is nothing to tell.
fn producers(
    topics: &Topics,
    topic: &str,
    index: i32,
    room: &mut usize,
    waiter: ProduceWaiter,
) -> Vec<ActiveProducer> {
    match find(topics, topic, index, room) {
        // As in Kafka, any replica responds. A follower doesn't wait for the others.
        Ok((partition, producers)) if !partition.is_led() => {
            waiter.complete(ErrorCode::None);
            producers
        }
        Ok((partition, producers)) => {
            partition.await_safe(LeaderEpoch::NONE, waiter);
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
    room: &mut usize,
) -> Result<(&'a Partition, Vec<ActiveProducer>), ErrorCode> {
    let partition = topics.named(topic).and_then(|topic| replica_selector::readable(topic, index));
    let partition = partition.map_err(|error| error.error_code())?;
    let producers = partition.producers();
    *room = room.checked_sub(producers.len()).ok_or(ErrorCode::PolicyViolation)?;
    Ok((partition, producers))
}

fn told(producer: ActiveProducer) -> ProducerState {
    ProducerState::default()
        .with_producer_id(producer.producer_id.0.into())
        .with_producer_epoch(i32::from(producer.producer_epoch.0))
        .with_last_sequence(producer.last_sequence)
        .with_last_timestamp(producer.last_timestamp)
        .with_coordinator_epoch(NO_COORDINATOR_EPOCH)
        .with_current_txn_start_offset(NO_TRANSACTION)
}
