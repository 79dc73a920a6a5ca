//! Handles Produce: authorizes, validates, verifies a new transaction, recompresses if needed,
//! reserves memory, appends, and waits for acks.
//!
//! Unless it is verified or goes to a pool, a request needs no task, channel or timer, only one
//! counter that its partitions count down.

mod append;
mod decompression;
mod expired_lease;
mod handover;
mod min_isr;
mod reply;
mod transactional;

use std::{
    borrow::Cow,
    collections::VecDeque,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use tidelog_metadata::is_internal_topic;
use tidelog_net::request_handler_trait::{CloseReason, Handled};
use tidelog_protocol::{
    RequestError, TopicRef,
    batch::validation::{self, BatchError},
    leader_hint::CurrentLeader,
    produce::{PartitionRecords, ProduceRequest, ProduceTopicResponse, RecordError},
};
use tidelog_types::{Acks, BatchHeader, ClockReading, Entry, ErrorCode, acl::AclOperation};

pub(crate) use self::decompression::{DecompressionPools, DecompressionUsage};
use self::{append::start_append, decompression::Decompression};
use crate::{
    api::{
        broker::Broker, pending_reply::timeout, reports::expired_on_arrival::ExpiryRule,
        request_context::RequestContext,
    },
    partition::{
        Partition,
        rejected_batches::{BatchSequence, Rejections},
        replica_manager::{LookupError, Topic},
    },
};

/// A batch stays in its request's frame if the rest of the frame is at most the batch's size
/// divided by this, plus [`PINNED_BYTES`]. No memory limit counts that rest.
const PINNED_DIVISOR: usize = 8;
/// Enough for the other fields of a typical request.
const PINNED_BYTES: usize = 96;

/// The longest time that a request waits for overloaded followers before it is appended anyway.
const OVERLOAD_DELAY_MAX: Duration = Duration::from_secs(1);
/// How often such a request checks whether the followers have caught up.
const OVERLOAD_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The partition that a batch is for, or the reason why the producer can't write to it.
type Target<'a> = Result<(&'a Topic, &'a Arc<Partition>), ErrorCode>;

type PlannedPartitions = VecDeque<PlannedPartition>;

/// A Produce request whose batches are authorized, and validated unless they are compressed.
struct ProducePlan {
    acks: Acks,
    timeout_ms: i32,
    /// The response's topics, without their partitions.
    topics: Vec<ProduceTopicResponse>,
    /// The partitions of all topics, in the request's order.
    partitions: PlannedPartitions,
}

struct PlannedPartition {
    /// The topic's position in the request.
    topic_position: usize,
    index: i32,
    /// The batch's position in its producer's sequence.
    sent: Option<BatchSequence>,
    batch: Result<(Arc<Partition>, Entry), BatchFailure>,
    /// Set while the batch must still be decompressed before it is appended.
    decompression: Option<Decompression>,
    is_recompressed: bool,
    /// It is applied after decompression, which may correct the batch's timestamp.
    expiry: ExpiryRule,
}

/// The error code and messages for a rejected batch.
struct BatchFailure {
    code: ErrorCode,
    message: Option<Cow<'static, str>>,
    record_errors: Vec<RecordError>,
    /// Set if the client should retry at this broker.
    current_leader: Option<CurrentLeader>,
}

pub(crate) fn handle(
    broker: &Arc<Broker>,
    mut context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    // Drop the reply's reference to the frame. If the log copies the batches, the next request then
    // reuses the same memory while it is still in the CPU cache.
    context.header.client_id = None;
    let request = ProduceRequest::decode(context.version(), body)?;
    if let Err(code) = transactional::authorize(broker, &context, &request) {
        return Ok(reject_all(broker, context, &request, code));
    }
    let Some(acks) = Acks::from_wire(request.acks) else {
        return Ok(reject_all(broker, context, &request, ErrorCode::InvalidRequiredAcks));
    };
    if request.transactional_id.is_some() {
        context.connection().state.hints.note_transactions();
    }
    if acks != Acks::None && lacks_idempotence(&request) {
        context.connection().state.hints.note_no_idempotence();
        if expired_lease::must_wait(broker, &context, &request) {
            let broker = Arc::clone(broker);
            return Ok(Handled::Wait(Box::pin(async move {
                while expired_lease::must_wait(&broker, &context, &request) {
                    tokio::time::sleep(expired_lease::CHECK_INTERVAL).await;
                }
                plan_and_execute(&broker, context, &request, acks)
            })));
        }
    }
    Ok(plan_and_execute(broker, context, &request, acks))
}

/// A request comes from one producer, so its first batch decides.
fn lacks_idempotence(request: &ProduceRequest) -> bool {
    let mut batches = request.topics().flat_map(|(_, partitions)| partitions);
    batches.find_map(batch_header).is_some_and(|header| header.producer_id.0 < 0)
}

fn plan_and_execute(
    broker: &Arc<Broker>,
    context: RequestContext,
    request: &ProduceRequest,
    acks: Acks,
) -> Handled {
    let mut plan = plan(broker, &context, request, acks);
    match transactional::unverified_producer(request, &plan) {
        Err(code) => reject_all(broker, context, request, code),
        Ok(None) => execute(Arc::clone(broker), context, plan),
        Ok(Some(producer)) => {
            let broker = Arc::clone(broker);
            // The connection reads nothing meanwhile, so no later batch can overtake these.
            Handled::Wait(Box::pin(async move {
                transactional::verify(&broker, context.version(), &producer, &mut plan).await;
                execute(broker, context, plan)
            }))
        }
    }
}

/// Rejects all batches of a user who is over a quota.
pub(crate) fn reject_over_quota(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request = ProduceRequest::decode(context.version(), body)?;
    Ok(reject_all(broker, context, &request, ErrorCode::ThrottlingQuotaExceeded))
}

/// Appends the plan's batches, after a delay if followers are overloaded, a partition is handed
/// over, or an ISR is too small for `acks=1`. The connection reads nothing meanwhile, which slows
/// the producer and keeps its order.
fn execute(broker: Arc<Broker>, context: RequestContext, mut plan: ProducePlan) -> Handled {
    if !plan.has_overloaded_partition(&broker) && plan.paused_for().is_none() && plan.has_min_isr()
    {
        return start_append(broker, context, plan);
    }
    let deadline = Instant::now() + OVERLOAD_DELAY_MAX.min(timeout(plan.timeout_ms) / 2);
    Handled::Wait(Box::pin(async move {
        while plan.has_overloaded_partition(&broker) && Instant::now() < deadline {
            tokio::time::sleep(OVERLOAD_CHECK_INTERVAL).await;
        }
        plan.await_handovers(&broker).await;
        // A follower's shutdown ends its handover by taking the ISR below the minimum.
        let connection = Arc::clone(&context.connection().info);
        let started = context.started();
        if plan.await_min_isr(&connection, started).await == min_isr::AfterWait::Close {
            return Handled::Close(CloseReason::ProduceFailed);
        }
        plan.reject_deposed(&broker);
        start_append(broker, context, plan)
    }))
}

/// Authorizes and validates every batch without changing any partition.
fn plan(
    broker: &Broker,
    context: &RequestContext,
    request: &ProduceRequest,
    acks: Acks,
) -> ProducePlan {
    let topics = broker.replicas.topics();
    let now = broker.clock.read();
    let rejections = &context.connection().state.rejections;
    let mut plan = ProducePlan::empty(request, acks);
    for (topic_position, (topic, partitions)) in request.topics().enumerate() {
        let hosted = broker.authorized_topic(context, AclOperation::Write, &topics, topic);
        for records in partitions {
            if let Ok(hosted) = hosted {
                hosted.counters.produce_requested();
            }
            let target = find(hosted, records.index);
            let (sent, error) = check_earlier_rejection(rejections, topic, target, records);
            let planned = match error {
                Some(code) => PlannedPartition::failed(records.index, BatchFailure::new(code)),
                None => plan_partition(broker, target, records, context, now),
            };
            plan.partitions.push_back(PlannedPartition { topic_position, sent, ..planned });
        }
    }
    broker.metrics.produce.partition_requests.inc_by(plan.partitions.len() as u64);
    plan
}

/// Returns a batch's position in its producer's sequence, and its error code if an earlier batch of
/// that producer was rejected.
fn check_earlier_rejection(
    rejections: &Rejections,
    topic: &TopicRef,
    target: Target<'_>,
    records: &PartitionRecords,
) -> (Option<BatchSequence>, Option<ErrorCode>) {
    let Some(batch) = batch_header(records) else { return (None, None) };
    let sent = rejections.sequence_of(topic, records.index, &batch);
    // A batch for a partition that isn't writable here is rejected anyway, and is then recorded
    // again.
    let may_judge =
        || target.map_or(true, |(_, partition)| partition.ignores_earlier_rejection(&batch));
    (sent, sent.and_then(|sent| rejections.check(&sent, may_judge)))
}

/// Returns the header of a partition's batch, which is not validated yet.
fn batch_header(records: &PartitionRecords) -> Option<BatchHeader> {
    records.records.as_ref()?.first_chunk().map(BatchHeader::decode)
}

fn plan_partition(
    broker: &Broker,
    target: Target<'_>,
    records: &PartitionRecords,
    context: &RequestContext,
    now: ClockReading,
) -> PlannedPartition {
    let index = records.index;
    let (topic, partition) = match target {
        Ok(found) => found,
        Err(code) => return PlannedPartition::failed(index, BatchFailure::new(code)),
    };
    let rules = topic.batch_rules(context.version(), now.wall_ms);
    match validation::validate(records.records.clone().unwrap_or_default(), &rules) {
        Ok(entry) => {
            let decompression =
                Decompression::of(&entry, topic, rules, broker.replicas.validates_compressed());
            let batch = Ok((Arc::clone(partition), detach(entry, context.frame_bytes)));
            let expiry = ExpiryRule::of(&topic.settings, now.expiry_ms);
            PlannedPartition { decompression, expiry, ..PlannedPartition::new(index, batch) }
        }
        Err(error) => PlannedPartition::failed(index, BatchFailure::of(error)),
    }
}

/// Copies a batch out of its frame, unless it fills most of it. The tail cache counts only the
/// batch, and may keep it long after the request's other batches are evicted.
fn detach(mut entry: Entry, frame_bytes: usize) -> Entry {
    if frame_bytes > entry.len() + entry.len() / PINNED_DIVISOR + PINNED_BYTES {
        entry.records = Bytes::copy_from_slice(&entry.records);
    }
    entry
}

/// Looks up a partition, and checks that a producer may write to it.
fn find(topic: Result<&Arc<Topic>, LookupError>, index: i32) -> Target<'_> {
    let topic = topic.map_err(|error| error.error_code())?;
    if is_internal_topic(&topic.name) {
        return Err(ErrorCode::InvalidTopicException);
    }
    let partition = topic.partition_for_client(index).map_err(|error| error.error_code())?;
    Ok((topic, partition))
}

impl ProducePlan {
    /// Returns a plan with the request's topics, and room for its partitions.
    fn empty(request: &ProduceRequest, acks: Acks) -> ProducePlan {
        let topics = request.topics().map(|(topic, partitions)| ProduceTopicResponse {
            topic: topic.detached(),
            partitions: Vec::with_capacity(partitions.len()),
        });
        let count = request.topics().map(|(_, partitions)| partitions.len()).sum();
        let topics = topics.collect();
        let partitions = VecDeque::with_capacity(count);
        ProducePlan { acks, timeout_ms: request.timeout_ms, topics, partitions }
    }

    /// Repeats the check of the lease, which may have expired while the request waited.
    fn reject_deposed(&mut self, broker: &Broker) {
        for planned in &mut self.partitions {
            let Ok((partition, _)) = &planned.batch else { continue };
            if broker.may_be_deposed(partition.id()) {
                planned.reject(BatchFailure::new(ErrorCode::NotLeaderOrFollower));
            }
        }
    }

    fn has_overloaded_partition(&self, broker: &Broker) -> bool {
        let slow = &broker.replicas.isr_watch().slow_broker;
        let slow = slow.if_backlog_is_full(|| broker.clock.elapsed());
        let mut batches = self.partitions.iter().filter_map(|planned| planned.batch.as_ref().ok());
        batches.any(|(partition, _)| {
            partition.is_overloaded() || slow.is_some_and(|id| partition.is_out_for_slow_disk(id))
        })
    }
}

impl PlannedPartition {
    fn new(index: i32, batch: Result<(Arc<Partition>, Entry), BatchFailure>) -> PlannedPartition {
        PlannedPartition {
            topic_position: 0,
            index,
            sent: None,
            batch,
            decompression: None,
            is_recompressed: false,
            expiry: ExpiryRule::EXEMPT,
        }
    }

    fn failed(index: i32, failure: BatchFailure) -> PlannedPartition {
        PlannedPartition::new(index, Err(failure))
    }

    /// Fails the batch. An invalid batch keeps its own error.
    fn reject(&mut self, failure: BatchFailure) {
        if self.batch.is_ok() {
            self.batch = Err(failure);
            self.decompression = None;
        }
    }

    fn memory_bytes(&self) -> u64 {
        self.batch.as_ref().map_or(0, |(_, entry)| entry.memory_bytes())
    }
}

impl BatchFailure {
    fn new(code: ErrorCode) -> BatchFailure {
        BatchFailure { code, message: None, record_errors: Vec::new(), current_leader: None }
    }

    fn with_message(self, message: String) -> BatchFailure {
        BatchFailure { message: Some(message.into()), ..self }
    }

    fn of(error: BatchError) -> BatchFailure {
        let failure = BatchFailure::new(error.code()).with_message(error.to_string());
        BatchFailure { record_errors: error.into_record_errors(), ..failure }
    }
}

/// Fails every partition of a request with one error code.
fn reject_all(
    broker: &Arc<Broker>,
    context: RequestContext,
    request: &ProduceRequest,
    code: ErrorCode,
) -> Handled {
    let acks = Acks::from_wire(request.acks).unwrap_or(Acks::Leader);
    let mut plan = ProducePlan::empty(request, acks);
    for (topic_position, (_, partitions)) in request.topics().enumerate() {
        plan.partitions.extend(partitions.iter().map(|records| PlannedPartition {
            topic_position,
            ..PlannedPartition::failed(records.index, BatchFailure::new(code))
        }));
    }
    start_append(Arc::clone(broker), context, plan)
}
