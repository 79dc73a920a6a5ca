//! Reserves WAL memory for a request's batches, and appends them in order.
//!
//! A request that needs a pool is appended in parts, each as soon as it is decompressed. So it
//! holds little memory, however far its batches expand together.

use std::{future::poll_fn, mem, sync::Arc, time::Duration};

use tidelog_net::request_handler_trait::{CloseReason, Handled};
use tidelog_protocol::{
    leader_hint::CurrentLeader,
    produce::{ProducePartitionResponse, ProduceResponse},
};
use tidelog_replica::{ClientRetries, ProducerError, min_isr_wait::response_timeout};
use tidelog_types::{Acks, Entry, ErrorCode};
use tidelog_wal::{Reservation, ReserveTicket, StorageError};

use super::{
    BatchFailure, PlannedPartition, PlannedPartitions, ProducePlan,
    decompression::{SizeClass, validate_inline},
    reply::ProduceReply,
};
use crate::{
    api::{
        broker::Broker, pending_reply::timeout, request_context::RequestContext,
        routing::silent_brokers::is_librdkafka,
    },
    partition::{
        AppendError, AppendInfo, Partition, error_codes,
        purgatory::{OrderedBatches, ProduceWait, ProduceWaiter},
        rejected_batches::Rejections,
    },
};

/// The least time for decompressing a request, whatever its timeout: the time that clients wait for
/// a response by default.
const DECOMPRESSION_TIMEOUT_MIN: Duration = Duration::from_secs(30);
/// The first version of Produce whose clients retry in order. kafkajs and older versions of sarama
/// can reorder or lose records in a retry.
const ORDERED_RETRIES_FROM: i16 = 8;

/// A request whose batches are being appended.
struct AppendingRequest {
    context: RequestContext,
    acks: Acks,
    timeout: Duration,
    /// The partitions that have no place in the response yet.
    remaining: PlannedPartitions,
    /// The slot in `wait` of the first of them.
    next_slot: usize,
    response: ProduceResponse,
    wait: Arc<ProduceWait>,
}

/// Appends the plan's batches, at once unless they need a pool or memory is short. Until then, the
/// connection reads nothing, so no later batch can overtake them.
pub(super) fn start_append(
    broker: Arc<Broker>,
    context: RequestContext,
    plan: ProducePlan,
) -> Handled {
    let mut request = AppendingRequest {
        wait: wait_for(&plan, &context.connection().state.rejections),
        context,
        acks: plan.acks,
        timeout: timeout(plan.timeout_ms),
        remaining: plan.partitions,
        next_slot: 0,
        response: ProduceResponse { topics: plan.topics, ..ProduceResponse::default() },
    };
    if request.is_abandoned() {
        return drop_abandoned(&broker);
    }
    validate_inline(&mut request.remaining, &broker.decompression);
    if request.next_pool().is_none() && request.try_append_ready(&broker) {
        return request.respond(broker);
    }
    Handled::Wait(Box::pin(request.append_in_parts(broker)))
}

impl AppendingRequest {
    async fn append_in_parts(mut self, broker: Arc<Broker>) -> Handled {
        while !self.remaining.is_empty() {
            let mut rewritten_memory = None;
            if let Some(class) = self.next_pool() {
                let usage = &self.context.connection().state.decompression;
                let slice =
                    broker.decompression.run_slice(class, usage, mem::take(&mut self.remaining));
                let Some((partitions, memory)) = slice.await else {
                    return Handled::Close(CloseReason::ProduceFailed);
                };
                self.remaining = partitions;
                rewritten_memory = Some(memory);
            }
            if self.is_abandoned() {
                return drop_abandoned(&broker);
            }
            if !self.try_append_ready(&broker) {
                let mut ticket = ReserveTicket::default();
                let bytes = self.ready_bytes();
                let reserved =
                    poll_fn(|cx| broker.wal.poll_reserve(&mut ticket, bytes, cx.waker())).await;
                if self.is_abandoned() {
                    return drop_abandoned(&broker);
                }
                self.append_reserved(&broker, reserved);
            }
            drop(rewritten_memory);
            self.reject_rest_if_timed_out();
        }
        self.respond(broker)
    }

    /// Returns whether the client has given up on the response, and so may have sent the batches
    /// again. With `acks=0` it expects none.
    fn is_abandoned(&self) -> bool {
        self.acks != Acks::None && self.context.connection().info.is_abandoned()
    }

    /// With `acks=0` a client sees no error, so it can't retry.
    fn client_retries(&self) -> ClientRetries {
        if self.acks == Acks::None {
            ClientRetries::Unreliable
        } else if self.context.client_software().is_some_and(is_librdkafka) {
            ClientRetries::Unlimited
        } else if self.context.version() >= ORDERED_RETRIES_FROM {
            ClientRetries::InOrder
        } else {
            ClientRetries::Unreliable
        }
    }

    /// Returns the class of the first batch that must still be decompressed.
    fn next_pool(&self) -> Option<SizeClass> {
        self.remaining.iter().find_map(|planned| Some(planned.decompression?.class))
    }

    /// Returns the memory of the batches before that one, which are ready to append.
    fn ready_bytes(&self) -> u64 {
        let ready = self.remaining.iter().take_while(|planned| planned.decompression.is_none());
        ready.map(PlannedPartition::memory_bytes).sum()
    }

    /// Appends the ready batches. Returns false if they must wait for memory.
    fn try_append_ready(&mut self, broker: &Broker) -> bool {
        match self.ready_bytes() {
            0 => self.append_ready(broker, None),
            bytes => match broker.wal.try_reserve(bytes).transpose() {
                Some(reserved) => self.append_reserved(broker, reserved),
                None => return false,
            },
        }
        true
    }

    fn append_reserved(&mut self, broker: &Broker, reserved: Result<Reservation, StorageError>) {
        match reserved {
            Ok(reservation) => {
                broker.wal.append_together(reservation, |it| self.append_ready(broker, Some(it)))
            }
            Err(error) => {
                self.reject_rest(error_codes::storage(&error), &error.to_string());
                self.append_ready(broker, None);
            }
        }
    }

    /// `reservation` must be set if one of the ready batches is valid.
    fn append_ready(&mut self, broker: &Broker, mut reservation: Option<&mut Reservation>) {
        while let Some(planned) = self.remaining.pop_front_if(|it| it.decompression.is_none()) {
            let index = planned.index;
            let slot = self.next_slot;
            let waiter = ProduceWaiter { wait: Arc::clone(&self.wait), slot };
            if planned.is_recompressed {
                broker.metrics.produce.recompressed.inc();
            }
            let placed = planned.batch.and_then(|(partition, entry)| {
                let reservation =
                    reservation.as_mut().expect("an append must have reserved WAL space");
                let timestamp_ms = entry.batch_header().latest_timestamp();
                let placed = append(
                    broker,
                    &partition,
                    entry,
                    self.acks,
                    self.client_retries(),
                    waiter,
                    reservation,
                )?;
                if let Some(age_ms) = planned.expiry.expired_age_ms(timestamp_ms)
                    && !placed.duplicate
                {
                    broker.count_expired_batch(&self.context, partition.id().topic_id, age_ms);
                }
                Ok(placed)
            });
            self.response.topics[planned.topic_position].partitions.push(match placed {
                Ok(placed) => appended(index, placed),
                Err(failure) => failed(index, failure, &self.wait, slot),
            });
            self.next_slot += 1;
        }
    }

    /// Ends the work for a client that no longer waits. With `acks=0` it would not resend the rest.
    fn reject_rest_if_timed_out(&mut self) {
        let timeout = self.timeout.max(DECOMPRESSION_TIMEOUT_MIN);
        if self.acks != Acks::None && self.context.started().elapsed() > timeout {
            let message = "the request timed out before this batch was decompressed; retry";
            self.reject_rest(ErrorCode::RequestTimedOut, message);
        }
    }

    fn reject_rest(&mut self, code: ErrorCode, message: &str) {
        for planned in &mut self.remaining {
            planned.reject(BatchFailure::new(code).with_message(message.to_owned()));
        }
    }

    fn respond(self, broker: Arc<Broker>) -> Handled {
        let AppendingRequest { context, acks, timeout, remaining, response, wait, .. } = self;
        assert!(remaining.is_empty(), "a Produce response would lack a partition");
        let deadline = match acks {
            Acks::All => context.started().checked_add(timeout),
            Acks::Leader => {
                let started = context.started();
                started.checked_add(response_timeout(timeout, started.elapsed()))
            }
            Acks::None => None,
        };
        ProduceReply { broker, context, response, wait, deadline }.respond(acks)
    }
}

/// The connection stays, because its other requests still count.
fn drop_abandoned(broker: &Broker) -> Handled {
    broker.metrics.produce.abandoned.inc();
    Handled::NoReply
}

fn wait_for(plan: &ProducePlan, rejections: &Arc<Rejections>) -> Arc<ProduceWait> {
    if !plan.partitions.iter().any(|planned| planned.sent.is_some()) {
        return ProduceWait::new(plan.partitions.len());
    }
    let sent = plan.partitions.iter().map(|planned| planned.sent).collect();
    ProduceWait::ordered(OrderedBatches { rejections: Arc::clone(rejections), sent })
}

fn append(
    broker: &Broker,
    partition: &Partition,
    entry: Entry,
    acks: Acks,
    retries: ClientRetries,
    waiter: ProduceWaiter,
    reservation: &mut Reservation,
) -> Result<AppendInfo, BatchFailure> {
    let bytes = entry.len() as u64;
    let records = entry.batch_header().records_count;
    let placed = partition.append_from_client(entry, acks, retries, Some(waiter), reservation);
    let placed = placed.map_err(|error| append_failure(broker, &error))?;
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

fn append_failure(broker: &Broker, error: &AppendError) -> BatchFailure {
    let mut failure = BatchFailure::new(error.error_code()).with_message(error.to_string());
    // Without this hint, franz-go waits up to five seconds for new metadata before it retries.
    if let AppendError::Producer(ProducerError::MayHaveOvertaken { leader_epoch, .. }) = *error {
        let leader_id = broker.identity.node_id;
        failure.current_leader = Some(CurrentLeader { leader_id, leader_epoch });
    }
    failure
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
    let BatchFailure { message, record_errors, current_leader, .. } = failure;
    ProducePartitionResponse { error_message: message, record_errors, current_leader, ..response }
}
