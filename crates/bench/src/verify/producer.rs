//! A producer that does not rest until each of its batches is acknowledged, however often the
//! broker or the connection goes away.

use std::{collections::VecDeque, future::poll_fn, rc::Rc, time::Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use bytes::Bytes;
use kafka_protocol::messages::ProduceRequest;
use tidelog_client::{Wire, decode_response, encode_request};
use tidelog_types::ErrorCode;
use tokio::{select, time::timeout_at};

use super::{
    CLIENT_ID, RETRY_PAUSE,
    history::{Outcome, Send, Value},
    load::Load,
    record::{self, BatchPlace},
};
use crate::{
    requests::{self, Identity, PRODUCE_VERSION, topic_name},
    run::now_ms,
    stop,
};

/// No answer to a Produce request is longer.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// One producer, and what became of its batches.
pub(super) struct Producer {
    load: Rc<Load>,
    number: u32,
    partition: i32,
    /// `None` until there is one.
    identity: Option<Identity>,
    next_sequence: i32,
    next_number: i64,
    next_due: Instant,
    /// In the order of their sequences.
    pending: VecDeque<Pending>,
    sends: Vec<Send>,
    last_progress: Instant,
}

/// A batch that is not acknowledged yet.
struct Pending {
    first: Value,
    batch: Bytes,
    is_retried: bool,
    start: Instant,
    /// What the attempts so far come to.
    outcome: Outcome,
}

/// A request without an answer.
struct Unanswered {
    correlation_id: i32,
    first: Value,
    deadline: Instant,
}

/// One connection's requests.
struct Session {
    wire: Wire,
    unanswered: VecDeque<Unanswered>,
    next_correlation_id: i32,
    /// The first refusal. After it nothing more is sent here.
    refused: Option<i16>,
}

impl Producer {
    pub fn new(load: Rc<Load>, number: u32) -> Producer {
        let partition = i32::try_from(number).unwrap_or(0) % load.args.partitions;
        let (next_due, last_progress) = (load.first_due(number), load.start);
        Producer {
            load,
            number,
            partition,
            identity: None,
            next_sequence: 0,
            next_number: 0,
            next_due,
            pending: VecDeque::new(),
            sends: Vec::new(),
            last_progress,
        }
    }

    /// Produces until the load ends and everything is acknowledged.
    pub async fn run(mut self) -> (i32, Vec<Send>) {
        while !self.is_done() {
            let began = Instant::now();
            let Err(error) = self.connect_and_send().await else { break };
            self.load.trouble(&error);
            let waited = self.waiting_since().elapsed();
            if waited > self.load.args.patience {
                let (number, partition, waited) =
                    (self.number, self.partition, waited.as_secs_f64());
                self.load.problem(format!(
                    "producer {number} gave up: nothing was acknowledged in partition {partition} \
                     for {waited:.1} s: {error:#}"
                ));
                break;
            }
            // A leader that was at work until now has mostly got a successor.
            if self.last_progress < began {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
        self.abandon();
        (self.partition, self.sends)
    }

    fn is_done(&self) -> bool {
        self.pending.is_empty() && self.load.is_ending()
    }

    /// Since when there has been something to acknowledge: at a low rate there mostly is nothing.
    fn waiting_since(&self) -> Instant {
        let oldest = self.pending.front().map_or(self.next_due, |pending| pending.start);
        self.last_progress.max(oldest)
    }

    /// Sends over one connection, first what had no good answer on the last one. `Ok` once there is
    /// nothing more to do.
    async fn connect_and_send(&mut self) -> Result<()> {
        let load = Rc::clone(&self.load);
        if self.identity.is_none() {
            let idempotent = !load.args.no_idempotence;
            let identity =
                if idempotent { load.brokers.new_identity().await? } else { Identity::NONE };
            (self.identity, self.next_sequence) = (Some(identity), 0);
        }
        let leader = load.brokers.leader(&load.topic, self.partition).await?;
        let connecting = Wire::connect(leader, RESPONSE_BYTES_MAX);
        let deadline = Instant::now() + load.args.request_timeout;
        let wire = timeout_at(deadline.into(), connecting).await.context(TIMED_OUT)??;
        let unanswered = VecDeque::new();
        let mut session = Session { wire, unanswered, next_correlation_id: 0, refused: None };
        for pending in &mut self.pending {
            pending.is_retried = true;
            session.send(&load, self.partition, pending)?;
        }
        let ended = self.send_and_receive(&mut session).await;
        for lost in session.unanswered {
            self.pending_mut(lost.first)?.attempted(Outcome::Unknown);
        }
        ended?;
        self.judge_refusal(session.refused)
    }

    async fn send_and_receive(&mut self, session: &mut Session) -> Result<()> {
        loop {
            let until = self.send_due(session)?;
            let Some(oldest) = session.unanswered.front() else {
                match until.filter(|_| session.refused.is_none()) {
                    Some(due) => select! {
                        () = tokio::time::sleep_until(due.into()) => {}
                        () = stop::asked() => {}
                    },
                    None => return Ok(()),
                }
                continue;
            };
            let deadline = oldest.deadline;
            let until = until.map_or(deadline, |due| due.min(deadline));
            match timeout_at(until.into(), session.receive()).await {
                Ok(frames) => {
                    for frame in frames.context("the connection is lost")? {
                        self.take_answer(session, frame)?;
                    }
                }
                Err(_) => ensure!(Instant::now() < deadline, TIMED_OUT),
            }
        }
    }

    /// Sends new batches as far as the load allows. Says when the next one is due, `None` where
    /// nothing more will be until there are answers.
    fn send_due(&mut self, session: &mut Session) -> Result<Option<Instant>> {
        let load = Rc::clone(&self.load);
        while self.pending.len() < load.args.inflight && session.refused.is_none() {
            let now = Instant::now();
            if load.is_ending() {
                return Ok(None);
            }
            if self.next_due > now {
                return Ok(Some(self.next_due.min(load.end)));
            }
            self.next_due = load.due_after(self.next_due);
            load.count_batch();
            let pending = self.next_batch(now);
            session.send(&load, self.partition, &pending)?;
            self.pending.push_back(pending);
        }
        Ok(None)
    }

    fn next_batch(&mut self, now: Instant) -> Pending {
        let args = &self.load.args;
        let identity = self.identity.expect("a connection comes after an identity");
        let sequence = if identity == Identity::NONE { -1 } else { self.next_sequence };
        let first = Value { producer: self.number, number: self.next_number };
        let (partition, is_transactional) = (self.partition, false);
        let place = BatchPlace { partition, identity, sequence, first, is_transactional };
        let batch = record::batch(&place, args.batch_records, args.message_size, now_ms());
        self.next_number += i64::from(args.batch_records);
        // Sequences wrap from the greatest to 0.
        let next = i64::from(self.next_sequence) + i64::from(args.batch_records);
        self.next_sequence = (next & i64::from(i32::MAX)) as i32;
        Pending { first, batch, is_retried: false, start: now, outcome: Outcome::Fail }
    }

    fn take_answer(&mut self, session: &mut Session, frame: Bytes) -> Result<()> {
        let asked = session.unanswered.pop_front().context("an answer that nobody asked for")?;
        // Whatever the answer says, as long as it cannot be read the batch may be written.
        let read = read_answer(frame, asked.correlation_id);
        let (code, base_offset) = match read {
            Ok(read) => read,
            Err(error) => {
                session.unanswered.push_front(asked);
                return Err(error);
            }
        };
        let outcome = match code {
            0 => Outcome::Ok { base_offset: (base_offset >= 0).then_some(base_offset) },
            _ => Outcome::of_error(code),
        };
        self.pending_mut(asked.first)?.attempted(outcome);
        if let Outcome::Ok { .. } = outcome {
            self.last_progress = Instant::now();
            let place = self.pending.iter().position(|pending| pending.first == asked.first);
            let pending = place.and_then(|place| self.pending.remove(place));
            self.finish(&pending.expect("it was there a line ago"));
        } else if session.refused.is_none() {
            session.refused = Some(code);
        }
        Ok(())
    }

    /// What a retriable error refused goes out again on the next connection. Else the producer
    /// begins anew: a gap in its sequences would stop it for ever. It does so by another name, as
    /// what it leaves may still be written, behind what it sends from now on.
    fn judge_refusal(&mut self, refused: Option<i16>) -> Result<()> {
        let Some(code) = refused else { return Ok(()) };
        let known = ErrorCode::from_wire(code);
        if !known.is_some_and(ErrorCode::is_retriable) {
            self.abandon();
            self.number += self.load.args.concurrency;
            (self.identity, self.next_number) = (None, 0);
        }
        Err(anyhow!(known.map_or_else(|| format!("error code {code}"), ErrorCode::name)))
    }

    /// Leaves what is pending as it is.
    fn abandon(&mut self) {
        for pending in std::mem::take(&mut self.pending) {
            self.finish(&pending);
        }
    }

    fn finish(&mut self, pending: &Pending) {
        self.sends.push(Send {
            producer: self.number,
            number: pending.first.number,
            count: self.load.args.batch_records,
            outcome: pending.outcome,
            is_retried: pending.is_retried,
            start_ns: self.load.nanoseconds(pending.start),
            end_ns: self.load.nanoseconds(Instant::now()),
        });
    }

    fn pending_mut(&mut self, first: Value) -> Result<&mut Pending> {
        let mut pending = self.pending.iter_mut();
        pending.find(|pending| pending.first == first).context("a batch that is answered twice")
    }
}

const TIMED_OUT: &str = "no answer in time";

impl Pending {
    fn attempted(&mut self, outcome: Outcome) {
        self.outcome = self.outcome.then(outcome);
    }
}

impl Session {
    fn send(&mut self, load: &Load, partition: i32, pending: &Pending) -> Result<()> {
        let request = requests::produce(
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
        self.unanswered.push_back(Unanswered { correlation_id, first: pending.first, deadline });
        Ok(())
    }

    /// Sends what waits and gives the next answers. Loses nothing when it is dropped.
    async fn receive(&mut self) -> std::io::Result<Vec<Bytes>> {
        poll_fn(|cx| {
            let mut frames = Vec::new();
            let _ = self.wire.poll_flush(cx)?;
            let on_frame = |frame: &[u8]| frames.push(Bytes::copy_from_slice(frame));
            match self.wire.poll_frames(cx, on_frame) {
                std::task::Poll::Pending => std::task::Poll::Pending,
                std::task::Poll::Ready(read) => std::task::Poll::Ready(read.map(|_| frames)),
            }
        })
        .await
    }
}

/// Error code and base offset.
fn read_answer(frame: Bytes, expected: i32) -> Result<(i16, i64)> {
    let correlation_id = frame.first_chunk().map(|id| i32::from_be_bytes(*id));
    ensure!(correlation_id == Some(expected), "an answer is missing");
    let answer = decode_response::<ProduceRequest>(frame, PRODUCE_VERSION)?;
    let partition = answer.responses.first().and_then(|topic| topic.partition_responses.first());
    let partition = partition.context("Produce answers for no partition")?;
    Ok((partition.error_code, partition.base_offset))
}
