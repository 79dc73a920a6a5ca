//! Handles Produce: authorizes, validates, verifies a new transaction, recompresses if needed,
//! reserves memory, appends, and waits for acks.
//!
//! Unless it is verified, a request needs no task, channel or timer, only one counter that its
//! partitions count down.

mod decompression;
mod transactional;

use std::{
    borrow::Cow,
    future::poll_fn,
    sync::Arc,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use bytes::Bytes;
use tidelog_metadata::is_internal_topic;
use tidelog_net::request_handler_trait::{CloseReason, Handled, PendingReply, Reply};
use tidelog_protocol::{
    Outgoing, RequestError, TopicRef,
    batch_validation::{self, BatchError},
    produce::{
        PartitionRecords, ProducePartitionResponse, ProduceRequest, ProduceResponse,
        ProduceTopicResponse, RecordError,
    },
};
use tidelog_types::{Acks, BatchHeader, Entry, ErrorCode, acl::AclOperation};
use tidelog_wal::{Reservation, ReserveTicket, StorageError};

use self::decompression::{Decompression, DecompressionBudget};
use crate::{
    api::{
        broker::Broker,
        leader_hints,
        pending_reply::{extend_for_leader, timeout},
        request_context::RequestContext,
        silent_brokers,
    },
    partition::{
        AppendInfo, Partition, error_codes,
        purgatory::{OrderedBatches, ProduceWait, ProduceWaiter},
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

/// A Produce request whose batches are validated and ready to append.
struct ProducePlan {
    acks: Acks,
    timeout_ms: i32,
    topics: Vec<(TopicRef, Vec<PlannedPartition>)>,
    bytes: u64,
}

impl ProducePlan {
    fn has_overloaded_partition(&self) -> bool {
        let mut batches = self.partitions().filter_map(|planned| planned.batch.as_ref().ok());
        batches.any(|(partition, _)| partition.is_overloaded())
    }

    fn partitions(&self) -> impl Iterator<Item = &PlannedPartition> {
        self.topics.iter().flat_map(|(_, partitions)| partitions)
    }
}

struct PlannedPartition {
    index: i32,
    /// The batch's position in its producer's sequence.
    sent: Option<BatchSequence>,
    batch: Result<(Arc<Partition>, Entry), BatchFailure>,
    /// Set if the batch must be decompressed before it is appended.
    decompression: Option<Decompression>,
}

/// The error code and messages for a rejected batch.
struct BatchFailure {
    code: ErrorCode,
    message: Option<Cow<'static, str>>,
    record_errors: Vec<RecordError>,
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
    let mut plan = plan(broker, &context, &request, acks);
    Ok(match transactional::unverified_producer(&request, &plan) {
        Err(code) => reject_all(broker, context, &request, code),
        Ok(None) => execute(Arc::clone(broker), context, plan),
        Ok(Some(producer)) => {
            let broker = Arc::clone(broker);
            // The connection reads nothing meanwhile, so no later batch can overtake these.
            Handled::Wait(Box::pin(async move {
                transactional::verify(&broker, context.version(), &producer, &mut plan).await;
                execute(broker, context, plan)
            }))
        }
    })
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

/// Appends the plan's batches, after a delay if followers are overloaded. The connection reads
/// nothing meanwhile, which slows the producer and keeps its batches in order.
fn execute(broker: Arc<Broker>, context: RequestContext, plan: ProducePlan) -> Handled {
    if !plan.has_overloaded_partition() {
        return start_append(broker, context, plan);
    }
    let deadline = Instant::now() + OVERLOAD_DELAY_MAX.min(timeout(plan.timeout_ms) / 2);
    Handled::Wait(Box::pin(async move {
        while plan.has_overloaded_partition() && Instant::now() < deadline {
            tokio::time::sleep(OVERLOAD_CHECK_INTERVAL).await;
        }
        start_append(broker, context, plan)
    }))
}

/// Appends the plan's batches, at once unless they need decompression or memory is short.
fn start_append(broker: Arc<Broker>, context: RequestContext, plan: ProducePlan) -> Handled {
    if plan.partitions().any(|planned| planned.decompression.is_some()) {
        return Handled::Wait(Box::pin(decompress_and_append(broker, context, plan)));
    }
    if plan.bytes == 0 {
        return append_all(broker, context, plan, None);
    }
    match broker.wal.try_reserve(plan.bytes) {
        Ok(Some(reservation)) => append_all(broker, context, plan, Some(reservation)),
        Ok(None) => Handled::Wait(Box::pin(reserve_and_append(broker, context, plan))),
        Err(error) => reject_with_storage_error(broker, context, plan, &error),
    }
}

/// Authorizes and validates every batch without changing any partition.
fn plan(
    broker: &Broker,
    context: &RequestContext,
    request: &ProduceRequest,
    acks: Acks,
) -> ProducePlan {
    let topics = broker.replicas.topics();
    let now_ms = broker.clock.wall_ms();
    let timeout_ms = request.timeout_ms;
    let rejections = &context.connection().state.rejections;
    let topics_planned = Vec::with_capacity(request.topics().len());
    let mut plan = ProducePlan { acks, timeout_ms, topics: topics_planned, bytes: 0 };
    for (topic, partitions) in request.topics() {
        let hosted = broker.authorized_topic(context, AclOperation::Write, &topics, topic);
        let mut planned = Vec::with_capacity(partitions.len());
        for records in partitions {
            let target = find(hosted, records.index);
            let (sent, error) = check_earlier_rejection(rejections, topic, target, records);
            let one = match error {
                Some(code) => PlannedPartition::failed(records.index, BatchFailure::new(code)),
                None => plan_partition(broker, target, records, context, now_ms),
            };
            let one = PlannedPartition { sent, ..one };
            plan.bytes += one.memory_bytes();
            planned.push(one);
        }
        plan.topics.push((topic.detached(), planned));
    }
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
    now_ms: i64,
) -> PlannedPartition {
    let index = records.index;
    let (topic, partition) = match target {
        Ok(found) => found,
        Err(code) => return PlannedPartition::failed(index, BatchFailure::new(code)),
    };
    let rules = topic.batch_rules(context.version(), now_ms);
    match batch_validation::validate(records.records.clone().unwrap_or_default(), &rules) {
        Ok(entry) => {
            let decompression =
                Decompression::of(&entry, topic, rules, broker.replicas.validates_compressed());
            let batch = Ok((Arc::clone(partition), detach(entry, context.frame_bytes)));
            PlannedPartition { index, sent: None, batch, decompression }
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

/// Decompresses the batches on the recompressor, then appends as usual. Keeps the recompressor's
/// permit until WAL memory is reserved.
async fn decompress_and_append(
    broker: Arc<Broker>,
    context: RequestContext,
    mut plan: ProducePlan,
) -> Handled {
    let mut budget = DecompressionBudget::for_frame(context.frame_bytes);
    let decompressed = broker.recompressor.run(move || {
        decompress_all(&mut plan, &mut budget);
        plan
    });
    let Some((plan, _permit)) = decompressed.await else {
        return Handled::Close(CloseReason::ProduceFailed); // the recompressor thread has exited
    };
    let is_recompressed = |p: &&PlannedPartition| {
        p.batch.is_ok() && p.decompression.is_some_and(|decompression| decompression.recompresses())
    };
    let count = plan.partitions().filter(is_recompressed).count();
    broker.metrics.produce.recompressed.inc_by(count as u64);
    if plan.bytes == 0 {
        return append_all(broker, context, plan, None);
    }
    reserve_and_append(broker, context, plan).await
}

/// Decompresses the batches one at a time, so that only one is in memory in decompressed form.
fn decompress_all(plan: &mut ProducePlan, budget: &mut DecompressionBudget) {
    let partitions = plan.topics.iter_mut().flat_map(|(_, partitions)| partitions);
    for planned in partitions {
        if let (Some(decompression), Ok((_, entry))) = (planned.decompression, &mut planned.batch)
            && let Err(error) = decompression.apply(entry, budget)
        {
            planned.batch = Err(BatchFailure::of(error));
        }
    }
    plan.bytes = plan.partitions().map(PlannedPartition::memory_bytes).sum();
}

/// Waits for WAL queue memory, then appends. The connection reads nothing meanwhile.
async fn reserve_and_append(
    broker: Arc<Broker>,
    context: RequestContext,
    plan: ProducePlan,
) -> Handled {
    let mut ticket = ReserveTicket::default();
    let reserved =
        poll_fn(|context| broker.wal.poll_reserve(&mut ticket, plan.bytes, context.waker()));
    match reserved.await {
        Ok(reservation) => append_all(broker, context, plan, Some(reservation)),
        Err(error) => reject_with_storage_error(broker, context, plan, &error),
    }
}

/// Appends every valid batch, and responds or parks the response. `reservation` must be set if
/// there is any valid batch.
fn append_all(
    broker: Arc<Broker>,
    context: RequestContext,
    plan: ProducePlan,
    reservation: Option<Reservation>,
) -> Handled {
    let wait = wait_for(&plan, &context.connection().state.rejections);
    let (acks, timeout_ms) = (plan.acks, plan.timeout_ms);
    let response = match reservation {
        Some(reservation) => broker.wal.append_together(reservation, |reservation| {
            append_batches(&broker, plan, &wait, Some(reservation))
        }),
        None => append_batches(&broker, plan, &wait, None),
    };
    let deadline = match acks {
        Acks::All => context.started().checked_add(timeout(timeout_ms)),
        Acks::None | Acks::Leader => None,
    };
    respond(ProduceReply { broker, context, response, wait, deadline }, acks)
}

fn append_batches(
    broker: &Broker,
    plan: ProducePlan,
    wait: &Arc<ProduceWait>,
    mut reservation: Option<&mut Reservation>,
) -> ProduceResponse {
    let mut topics = Vec::with_capacity(plan.topics.len());
    let mut slot = 0;
    for (topic, planned) in plan.topics {
        let mut partitions = Vec::with_capacity(planned.len());
        for PlannedPartition { index, batch, .. } in planned {
            let waiter = ProduceWaiter { wait: Arc::clone(wait), slot };
            let placed = batch.and_then(|(partition, entry)| {
                let reservation =
                    reservation.as_mut().expect("an append must have reserved WAL space");
                append(broker, &partition, entry, plan.acks, waiter, reservation)
            });
            partitions.push(placed.map_or_else(
                |failure| failed(index, failure, wait, slot),
                |placed| appended(index, placed),
            ));
            slot += 1;
        }
        topics.push(ProduceTopicResponse { topic, partitions });
    }
    ProduceResponse { topics, ..ProduceResponse::default() }
}

fn wait_for(plan: &ProducePlan, rejections: &Arc<Rejections>) -> Arc<ProduceWait> {
    if !plan.partitions().any(|planned| planned.sent.is_some()) {
        return ProduceWait::new(plan.partitions().count());
    }
    let sent = plan.partitions().map(|planned| planned.sent).collect();
    ProduceWait::ordered(OrderedBatches { rejections: Arc::clone(rejections), sent })
}

fn append(
    broker: &Broker,
    partition: &Partition,
    entry: Entry,
    acks: Acks,
    waiter: ProduceWaiter,
    reservation: &mut Reservation,
) -> Result<AppendInfo, BatchFailure> {
    let (bytes, records) = (entry.len() as u64, entry.batch_header().records_count);
    let placed = partition.append(entry, acks, Some(waiter), reservation);
    let placed = placed
        .map_err(|error| BatchFailure::new(error.error_code()).with_message(error.to_string()))?;
    if placed.duplicate {
        broker.metrics.produce.duplicates.inc();
    } else {
        let records = u64::try_from(records).unwrap_or(0);
        broker.metrics.produce.bytes.inc_by(bytes);
        broker.metrics.produce.records.inc_by(records);
        partition.count_produced(bytes, records);
    }
    Ok(placed)
}

fn appended(index: i32, placed: AppendInfo) -> ProducePartitionResponse {
    ProducePartitionResponse {
        base_offset: placed.base_offset,
        log_append_time_ms: placed.log_append_time_ms,
        log_start_offset: placed.log_start_offset,
        ..ProducePartitionResponse::failed(index, ErrorCode::None)
    }
}

fn failed(
    index: i32,
    failure: BatchFailure,
    wait: &Arc<ProduceWait>,
    slot: usize,
) -> ProducePartitionResponse {
    ProduceWaiter { wait: Arc::clone(wait), slot }.complete(failure.code);
    let response = ProducePartitionResponse::failed(index, failure.code);
    let BatchFailure { message, record_errors, .. } = failure;
    ProducePartitionResponse { error_message: message, record_errors, ..response }
}

fn respond(mut reply: ProduceReply, acks: Acks) -> Handled {
    if acks == Acks::None {
        return reply.close_on_error();
    }
    if reply.wait.is_complete() {
        return Handled::Reply(Reply::Ready(reply.finish()));
    }
    Handled::Reply(Reply::Pending(Box::new(reply)))
}

/// A Produce response that waits only for its partitions to acknowledge the batches.
struct ProduceReply {
    broker: Arc<Broker>,
    context: RequestContext,
    response: ProduceResponse,
    wait: Arc<ProduceWait>,
    deadline: Option<Instant>,
}

impl ProduceReply {
    /// Fills in each partition's outcome and encodes the response.
    fn finish(&mut self) -> Outgoing {
        let metrics = &self.broker.metrics;
        let partitions = self.response.topics.iter_mut().flat_map(|topic| &mut topic.partitions);
        for (slot, partition) in partitions.enumerate() {
            let code = self.wait.outcome(slot);
            self.context.error(metrics, code);
            if code != ErrorCode::None && partition.error_code == ErrorCode::None {
                // The appended batch may still be committed later. The client retries.
                *partition = ProducePartitionResponse::failed(partition.index, code);
            }
        }
        self.count_errors_by_topic();
        leader_hints::hint_produce(&self.broker, &self.context, &mut self.response);
        silent_brokers::hint_produce(&self.broker, &self.context, &mut self.response);
        self.response.throttle_time_ms = self.context.throttle_produce();
        let RequestContext { header, .. } = &self.context;
        let outgoing = self.response.encode(header.api_version, header.correlation_id);
        self.context.finish(metrics, outgoing)
    }

    /// Returns whether some batch waits only for this broker's sync.
    fn awaits_only_a_sync(&self) -> bool {
        let topics = self.broker.replicas.topics();
        let batches = self.response.topics.iter();
        let batches = batches.flat_map(|it| it.partitions.iter().map(|batch| (&it.topic, batch)));
        let mut pending = batches.enumerate().filter(|(slot, _)| self.wait.is_pending(*slot));
        pending.any(|(_, (topic, batch))| {
            let partition = topics.find(topic).and_then(|topic| topic.partition(batch.index));
            partition.is_ok_and(|partition| partition.have_followers_synced(batch.base_offset))
        })
    }

    fn count_errors_by_topic(&self) {
        for ProduceTopicResponse { topic, partitions } in &self.response.topics {
            let errors = partitions.iter().filter(|it| it.error_code != ErrorCode::None).count();
            if errors > 0
                && let Ok(topic) = self.broker.replicas.topics().find(topic)
            {
                topic.counters.produce_failed(errors as u64);
            }
        }
    }

    /// With acks=0 there is no response, so closing the connection is the only way to signal an
    /// error.
    fn close_on_error(&mut self) -> Handled {
        self.finish();
        let mut partitions = self.response.topics.iter().flat_map(|topic| &topic.partitions);
        match partitions.all(|partition| partition.error_code == ErrorCode::None) {
            true => Handled::NoReply,
            false => Handled::Close(CloseReason::ProduceFailed),
        }
    }
}

impl PendingReply for ProduceReply {
    fn poll_reply(&mut self, context: &mut Context<'_>) -> Poll<Result<Outgoing, CloseReason>> {
        match self.wait.poll(context) {
            Poll::Ready(()) => Poll::Ready(Ok(self.finish())),
            Poll::Pending => Poll::Pending,
        }
    }

    fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    fn expire(&mut self) -> Poll<Result<Outgoing, CloseReason>> {
        self.deadline = extend_for_leader(self.context.started(), || self.awaits_only_a_sync());
        if self.deadline.is_some() { Poll::Pending } else { Poll::Ready(Ok(self.finish())) }
    }
}

impl PlannedPartition {
    fn failed(index: i32, failure: BatchFailure) -> PlannedPartition {
        PlannedPartition { index, sent: None, batch: Err(failure), decompression: None }
    }

    fn memory_bytes(&self) -> u64 {
        self.batch.as_ref().map_or(0, |(_, entry)| entry.memory_bytes())
    }
}

impl BatchFailure {
    fn new(code: ErrorCode) -> BatchFailure {
        BatchFailure { code, message: None, record_errors: Vec::new() }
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
    let topics = request.topics().map(|(topic, partitions)| {
        let rejected = |records: &PartitionRecords| {
            PlannedPartition::failed(records.index, BatchFailure::new(code))
        };
        (topic.clone(), partitions.iter().map(rejected).collect())
    });
    let acks = Acks::from_wire(request.acks).unwrap_or(Acks::Leader);
    let topics = topics.collect();
    let plan = ProducePlan { acks, timeout_ms: 0, topics, bytes: 0 };
    append_all(Arc::clone(broker), context, plan, None)
}

/// Fails every valid batch with the storage error. Invalid batches keep their own errors.
fn reject_with_storage_error(
    broker: Arc<Broker>,
    context: RequestContext,
    mut plan: ProducePlan,
    error: &StorageError,
) -> Handled {
    for planned in plan.topics.iter_mut().flat_map(|(_, partitions)| partitions) {
        if planned.batch.is_ok() {
            planned.batch =
                Err(BatchFailure::new(error_codes::storage(error)).with_message(error.to_string()));
        }
    }
    append_all(broker, context, plan, None)
}
