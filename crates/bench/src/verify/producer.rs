//! The verifying producer, which retries each batch until it is acknowledged, across broker and
//! connection failures.

use std::{
    collections::VecDeque,
    future::poll_fn,
    rc::Rc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use kafka_protocol::messages::ProduceRequest;
use tidelog_client::{
    AttemptError, ClientConfig, ClientError, Wire, decode_response, encode_request, throttle_time,
};
use tidelog_types::{ErrorCode, transaction_messages::ProducerIdAndEpoch};
use tokio::{select, time::timeout_at};

use super::{
    CLIENT_ID, RETRY_BACKOFF,
    history::{RecordId, SendOutcome, SentBatch},
    record_format::{self, BatchSpec},
    round::RoundContext,
    schedule::Schedule,
};
use crate::{
    request_builders::{self, PRODUCE_VERSION, topic_name},
    run::now_ms,
    shutdown_signal,
};

/// The maximum size of a Produce response.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// One producer, with the outcomes of its batches.
pub(super) struct Producer {
    load: Rc<RoundContext>,
    number: u32,
    partition: i32,
    /// The producer id and epoch, or `None` until they are allocated.
    identity: Option<ProducerIdAndEpoch>,
    next_sequence: i32,
    next_number: i64,
    schedule: Schedule,
    /// The unacknowledged batches, in sequence order.
    pending: VecDeque<PendingBatch>,
    sends: Vec<SentBatch>,
    last_progress: Instant,
}

/// A batch that is not acknowledged yet.
struct PendingBatch {
    first: RecordId,
    batch: Bytes,
    is_retried: bool,
    start: Instant,
    /// The combined outcome of all attempts so far.
    outcome: SendOutcome,
}

/// A Produce request that is awaiting its response.
struct InFlightRequest {
    correlation_id: i32,
    first: RecordId,
    deadline: Instant,
}

/// One connection to the leader, with its in-flight requests.
struct LeaderConnection {
    wire: Wire,
    in_flight: VecDeque<InFlightRequest>,
    next_correlation_id: i32,
    /// The first error code received. After it, no more requests are sent on this connection.
    first_error: Option<i16>,
}

impl Producer {
    pub fn new(load: Rc<RoundContext>, number: u32) -> Producer {
        let partition = i32::try_from(number).unwrap_or(0) % load.args.partitions;
        let (schedule, last_progress) = (Schedule::new(&load), load.start);
        Producer {
            load,
            number,
            partition,
            identity: None,
            next_sequence: 0,
            next_number: 0,
            schedule,
            pending: VecDeque::new(),
            sends: Vec::new(),
            last_progress,
        }
    }

    /// Produces until the load ends and everything is acknowledged.
    pub async fn run(mut self) -> (i32, Vec<SentBatch>) {
        while !self.is_done() {
            let began = Instant::now();
            let Err(error) = self.connect_and_send().await else { break };
            if self.load.record_refusal(format_args!("producer {}", self.number), &error) {
                break;
            }
            self.load.record_retry(&error);
            let waited = self.waiting_since().elapsed();
            if waited > self.load.args.patience {
                let (number, partition, waited) =
                    (self.number, self.partition, waited.as_secs_f64());
                self.load.record_problem(format!(
                    "producer {number} gave up: nothing was acknowledged in partition {partition} \
                     for {waited:.1} s: {error:#}"
                ));
                break;
            }
            // Back off only if this attempt made no progress. A leader that was working until just
            // now usually has a successor already.
            if self.last_progress < began {
                tokio::time::sleep(RETRY_BACKOFF).await;
            }
        }
        self.abandon();
        (self.partition, self.sends)
    }

    fn is_done(&self) -> bool {
        self.pending.is_empty() && self.schedule.is_ending()
    }

    /// Returns the time since which the producer has been waiting for an acknowledgement. Idle
    /// time, which is common at a low rate, does not count.
    fn waiting_since(&self) -> Instant {
        let oldest = self.pending.front().map_or(self.schedule.next_due, |pending| pending.start);
        self.last_progress.max(oldest)
    }

    /// Connects to the leader, resends the pending batches, and then sends new ones. Returns `Ok`
    /// once the producer is done.
    async fn connect_and_send(&mut self) -> Result<()> {
        let load = Rc::clone(&self.load);
        if self.identity.is_none() {
            let idempotent = !load.args.no_idempotence;
            let identity = if idempotent {
                load.brokers.new_identity().await?
            } else {
                ProducerIdAndEpoch::NONE
            };
            (self.identity, self.next_sequence) = (Some(identity), 0);
        }
        let leader = load.brokers.leader(&load.topic, self.partition).await?;
        let config =
            ClientConfig { response_bytes_max: RESPONSE_BYTES_MAX, ..load.brokers.config.clone() };
        let wire = Wire::connect(&leader, &config).await.map_err(AttemptError::from)?;
        if !self.schedule.has_started() {
            self.schedule.start(self.number);
        }
        let in_flight = VecDeque::new();
        let mut session =
            LeaderConnection { wire, in_flight, next_correlation_id: 0, first_error: None };
        for pending in &mut self.pending {
            pending.is_retried = true;
            session.send(&load, self.partition, pending)?;
        }
        let ended = self.send_and_receive(&mut session).await;
        for lost in session.in_flight {
            self.pending_mut(lost.first)?.attempted(SendOutcome::Unknown);
        }
        ended?;
        self.handle_rejection(session.first_error)
    }

    async fn send_and_receive(&mut self, session: &mut LeaderConnection) -> Result<()> {
        loop {
            let until = self.send_due(session)?;
            let Some(oldest) = session.in_flight.front() else {
                match until.filter(|_| session.first_error.is_none()) {
                    Some(due) => select! {
                        () = tokio::time::sleep_until(due.into()) => {}
                        () = shutdown_signal::requested() => {}
                    },
                    None => return Ok(()),
                }
                continue;
            };
            let deadline = oldest.deadline;
            let until = until.map_or(deadline, |due| due.min(deadline));
            match timeout_at(until.into(), session.receive()).await {
                Ok(frames) => {
                    for frame in frames
                        .map_err(ClientError::from)
                        .context("the connection to the broker was lost")?
                    {
                        self.handle_response(session, frame)?;
                    }
                }
                Err(_) => ensure!(Instant::now() < deadline, TIMED_OUT),
            }
        }
    }

    /// Sends the new batches that the rate and the in-flight limit allow. Returns when the next
    /// batch is due, or `None` if nothing more can be sent for now.
    fn send_due(&mut self, session: &mut LeaderConnection) -> Result<Option<Instant>> {
        let load = Rc::clone(&self.load);
        while self.pending.len() < load.args.inflight && session.first_error.is_none() {
            let now = Instant::now();
            if self.schedule.is_ending() {
                return Ok(None);
            }
            if self.schedule.next_due > now {
                return Ok(Some(self.schedule.wake_time()));
            }
            self.schedule.advance();
            load.count_batch();
            let pending = self.next_batch(now);
            session.send(&load, self.partition, &pending)?;
            self.pending.push_back(pending);
        }
        Ok(None)
    }

    fn next_batch(&mut self, now: Instant) -> PendingBatch {
        let args = &self.load.args;
        let identity = self.identity.expect("a connected producer must be initialized");
        let sequence = if identity == ProducerIdAndEpoch::NONE { -1 } else { self.next_sequence };
        let first = RecordId { producer: self.number, number: self.next_number };
        let (partition, is_transactional) = (self.partition, false);
        let spec = BatchSpec { partition, identity, sequence, first, is_transactional };
        let batch = record_format::batch(&spec, args.batch_records, args.message_size, now_ms());
        self.next_number += i64::from(args.batch_records);
        // Sequence numbers wrap from `i32::MAX` to 0.
        let next = i64::from(self.next_sequence) + i64::from(args.batch_records);
        self.next_sequence = (next & i64::from(i32::MAX)) as i32;
        PendingBatch { first, batch, is_retried: false, start: now, outcome: SendOutcome::Fail }
    }

    fn handle_response(&mut self, session: &mut LeaderConnection, frame: Bytes) -> Result<()> {
        let request = session
            .in_flight
            .pop_front()
            .context("the broker sent a response with no request in flight")?;
        // If the response cannot be parsed, the batch may have been written, so the request stays
        // in flight.
        let read = parse_response(frame, request.correlation_id);
        let (code, base_offset, throttle_time) = match read {
            Ok(read) => read,
            Err(error) => {
                session.in_flight.push_front(request);
                return Err(error);
            }
        };
        if !throttle_time.is_zero() {
            // The broker doesn't read the connection for so long (KIP-219).
            self.schedule.next_due = self.schedule.next_due.max(Instant::now() + throttle_time);
            session.in_flight.iter_mut().for_each(|request| request.deadline += throttle_time);
        }
        let outcome = match code {
            0 => SendOutcome::Ok { base_offset: (base_offset >= 0).then_some(base_offset) },
            _ => SendOutcome::of_error(code),
        };
        self.pending_mut(request.first)?.attempted(outcome);
        if let SendOutcome::Ok { .. } = outcome {
            self.last_progress = Instant::now();
            let index = self.pending.iter().position(|pending| pending.first == request.first);
            let pending = index.and_then(|index| self.pending.remove(index));
            self.finish(&pending.expect("an acknowledged batch is not in the pending queue"));
        } else if session.first_error.is_none() {
            session.first_error = Some(code);
        }
        Ok(())
    }

    /// Handles a rejected batch. After a retriable error, the batch is resent on the next
    /// connection. Otherwise the producer restarts with a new producer id, because a sequence gap
    /// would block it forever. It also takes a new producer number, because its abandoned batches
    /// may still be written after the new ones.
    fn handle_rejection(&mut self, error_code: Option<i16>) -> Result<()> {
        let Some(code) = error_code else { return Ok(()) };
        if !ErrorCode::from_wire(code).is_some_and(ErrorCode::is_retriable) {
            self.abandon();
            self.number += self.load.args.concurrency;
            (self.identity, self.next_number) = (None, 0);
        }
        Err(AttemptError::Code(code).into())
    }

    /// Records all pending batches with their current outcomes, and stops retrying them.
    fn abandon(&mut self) {
        for pending in std::mem::take(&mut self.pending) {
            self.finish(&pending);
        }
    }

    fn finish(&mut self, pending: &PendingBatch) {
        self.sends.push(SentBatch {
            producer: self.number,
            number: pending.first.number,
            count: self.load.args.batch_records,
            outcome: pending.outcome,
            is_retried: pending.is_retried,
            start_ns: self.load.nanoseconds(pending.start),
            end_ns: self.load.nanoseconds(Instant::now()),
        });
    }

    fn pending_mut(&mut self, first: RecordId) -> Result<&mut PendingBatch> {
        let mut pending = self.pending.iter_mut();
        pending.find(|pending| pending.first == first).context("a batch got two responses")
    }
}

const TIMED_OUT: &str = "timed out waiting for a response";

impl PendingBatch {
    fn attempted(&mut self, outcome: SendOutcome) {
        self.outcome = self.outcome.then(outcome);
    }
}

impl LeaderConnection {
    fn send(&mut self, load: &RoundContext, partition: i32, pending: &PendingBatch) -> Result<()> {
        let request = request_builders::produce(
            topic_name(&load.topic),
            partition,
            pending.batch.clone(),
            load.args.acks.wire(),
            load.brokers.config.timeout_ms(),
        );
        let correlation_id = self.next_correlation_id;
        self.next_correlation_id = correlation_id.wrapping_add(1);
        self.wire.push(encode_request(&request, PRODUCE_VERSION, correlation_id, CLIENT_ID)?);
        let deadline = Instant::now() + load.args.request_timeout;
        self.in_flight.push_back(InFlightRequest {
            correlation_id,
            first: pending.first,
            deadline,
        });
        Ok(())
    }

    /// Flushes the queued requests and returns the next responses. Cancel-safe.
    async fn receive(&mut self) -> std::io::Result<Vec<Bytes>> {
        poll_fn(|cx| {
            let mut frames = Vec::new();
            let _ = self.wire.poll_flush(cx)?;
            let on_frame = |frame: &[u8]| frames.push(Bytes::copy_from_slice(frame));
            match self.wire.poll_frames(cx, on_frame) {
                std::task::Poll::Pending => std::task::Poll::Pending,
                std::task::Poll::Ready(read) => std::task::Poll::Ready(read.map(|()| frames)),
            }
        })
        .await
    }
}

/// Parses a Produce response, and returns its error code, base offset and throttle time.
fn parse_response(frame: Bytes, expected: i32) -> Result<(i16, i64, Duration)> {
    let correlation_id = frame.first_chunk().map(|id| i32::from_be_bytes(*id));
    ensure!(correlation_id == Some(expected), "a response is missing");
    let response = decode_response::<ProduceRequest>(frame, PRODUCE_VERSION)?;
    let partition = response.responses.first().and_then(|topic| topic.partition_responses.first());
    let partition = partition.context("the Produce response has no partition")?;
    Ok((partition.error_code, partition.base_offset, throttle_time(response.throttle_time_ms)))
}
