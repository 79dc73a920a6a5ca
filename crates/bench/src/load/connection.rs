//! One connection shared by client loops: pipelines their requests, matches responses in order, and
//! records latencies.

use std::{
    cell::RefCell,
    collections::VecDeque,
    future::Future,
    io,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use tidelog_client::{Wire, throttle_time};
use tokio::time::{Sleep, sleep};

use super::{pacer::Schedule, response_parser::correlation_id};
use crate::{
    measure::thread_stats::{Stats, Volume, Window},
    report::Operation,
    shutdown_signal,
};

/// The maximum number of send and receive rounds before the connection yields to other tasks.
const ROUNDS_MAX: usize = 8;
/// The backoff after an error response to a non-pipelining client, which would otherwise retry at
/// once.
const ERROR_BACKOFF: Duration = Duration::from_millis(20);

/// One independent client loop, which builds requests and handles their responses.
pub(crate) trait ClientLoop: Send {
    /// Returns the operation that this client performs.
    fn operation(&self) -> Operation;

    /// Returns whether the client has more requests to send, given whether the run's time is up.
    fn has_more_requests(&self, time_is_up: bool) -> bool;

    /// Returns whether the client sends further requests before the previous response arrives.
    fn pipelines(&self) -> bool;

    /// Sends a request, and returns a ticket that is passed back with the response.
    fn send_request(&mut self, correlation_id: i32, wire: &mut Wire) -> Result<u64>;

    /// Handles a response. Error codes are counted in `stats`; a malformed or inconsistent response
    /// returns an error, which closes the connection.
    fn on_response(
        &mut self,
        response: TimedResponse<'_>,
        stats: &mut Stats,
    ) -> Result<ResponseOutcome>;

    /// Returns the `throttle_time_ms` of the response to the request with this ticket.
    fn throttle_time_ms(&self, ticket: u64, frame: &[u8]) -> i32;

    /// Notifies the client that the request with this ticket will never get a response.
    fn on_abandoned(&mut self, ticket: u64, stats: &mut Stats);

    /// Returns the operation, such as a round trip, that is also timed for each request and never
    /// completes if the response is missing.
    fn dependent_operation(&self) -> Option<Operation> {
        None
    }

    /// Records the client's unfinished work when its connection closes.
    fn on_close(&self, _: &mut Stats) {}
}

/// A response, with the ticket and timing of its request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TimedResponse<'a> {
    pub ticket: u64,
    /// The scheduled send time of the request.
    pub intended: Instant,
    pub now: Instant,
    /// The response frame, whose correlation id is already validated. `None` with `acks=0`.
    pub frame: Option<&'a [u8]>,
}

/// How a response is counted in the statistics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResponseOutcome {
    /// The request succeeded and counts towards throughput and latency.
    Done(Volume),
    /// The response had no records, so its latency says nothing about the broker and is not
    /// counted.
    Empty,
    /// The response carries an error code.
    Rejected,
}

/// The pipelining limit and response mode of a connection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ConnectionOptions {
    pub in_flight_max: usize,
    /// Whether the broker sends responses. False with `acks=0`.
    pub expects_responses: bool,
}

/// A future that drives one connection until the measurement window ends.
pub(crate) struct Connection {
    wire: Wire,
    clients: Vec<Box<dyn ClientLoop>>,
    /// The indexes of the clients that may send a request, in round-robin order.
    ready: VecDeque<usize>,
    options: ConnectionOptions,
    schedule: Schedule,
    window: Window,
    stats: Rc<RefCell<Stats>>,
    in_flight: VecDeque<InFlight>,
    next_correlation_id: i32,
    /// The time since which the connection has had both a free in-flight slot and a client ready to
    /// send.
    sendable_since: Instant,
    /// The delay after an error response, or a response's throttle time (KIP-219).
    backoff: Option<Pin<Box<Sleep>>>,
    /// Whether the connection failed before the end of the run.
    is_lost: bool,
}

struct InFlight {
    correlation_id: i32,
    client: usize,
    ticket: u64,
    intended: Instant,
}

impl Connection {
    pub fn new(
        wire: Wire,
        clients: Vec<Box<dyn ClientLoop>>,
        options: ConnectionOptions,
        schedule: Schedule,
        window: Window,
        stats: Rc<RefCell<Stats>>,
    ) -> Connection {
        Connection {
            wire,
            ready: (0..clients.len()).collect(),
            clients,
            options,
            schedule,
            window,
            stats,
            in_flight: VecDeque::new(),
            next_correlation_id: 0,
            sendable_since: window.begin,
            backoff: None,
            is_lost: false,
        }
    }

    /// Sends the requests that are due and handles the responses that have arrived.
    fn advance(&mut self, cx: &mut Context<'_>) -> Result<Poll<()>> {
        self.schedule.register(cx);
        for _ in 0..ROUNDS_MAX {
            let now = Instant::now();
            if !self.is_backing_off(cx) {
                self.send_due(now)?;
            }
            let flushed = self.wire.poll_flush(cx).map_err(connection_lost)?.is_ready();
            if !self.options.expects_responses && flushed && !self.in_flight.is_empty() {
                self.complete_without_acks()?;
                continue;
            }
            let all_sent = self.schedule.is_over() && self.schedule.has_passed(now);
            let nothing_to_send = self.ready.is_empty() || all_sent;
            if self.in_flight.is_empty() && nothing_to_send {
                return Ok(Poll::Ready(()));
            }
            if !self.receive(cx)? {
                return Ok(Poll::Pending);
            }
        }
        cx.waker().wake_by_ref();
        Ok(Poll::Pending)
    }

    fn is_backing_off(&mut self, cx: &mut Context<'_>) -> bool {
        let Some(backoff) = &mut self.backoff else { return false };
        if backoff.as_mut().poll(cx).is_pending() {
            return true;
        }
        (self.backoff, self.sendable_since) = (None, Instant::now());
        false
    }

    /// Fills the free in-flight slots with due requests, taking the clients round-robin.
    fn send_due(&mut self, now: Instant) -> Result<()> {
        while self.in_flight.len() < self.options.in_flight_max
            && let Some(&client) = self.ready.front()
            && let Some(intended) = self.schedule.due(now)
        {
            self.ready.pop_front();
            let sender = &mut self.clients[client];
            if !sender
                .has_more_requests(intended >= self.window.end || shutdown_signal::is_requested())
            {
                continue;
            }
            let correlation_id = self.next_correlation_id;
            self.next_correlation_id = correlation_id.wrapping_add(1);
            let ticket = sender.send_request(correlation_id, &mut self.wire)?;
            if sender.pipelines() {
                self.ready.push_back(client);
            }
            if self.schedule.advance() {
                let late = now.saturating_duration_since(intended.max(self.sendable_since));
                self.stats.borrow_mut().record_send_delay(intended, late);
            }
            self.in_flight.push_back(InFlight { correlation_id, client, ticket, intended });
        }
        Ok(())
    }

    /// Handles the available responses, and returns whether anything was received.
    fn receive(&mut self, cx: &mut Context<'_>) -> Result<bool> {
        let was_blocked =
            self.in_flight.len() >= self.options.in_flight_max || self.ready.is_empty();
        let Connection { wire, clients, ready, in_flight, stats, .. } = self;
        let mut stats = stats.borrow_mut();
        let (mut outcome, mut backoff, mut received) = (Ok(()), Duration::ZERO, None);
        let polled = wire.poll_frames(cx, |frame| {
            if outcome.is_ok() {
                let now = *received.get_or_insert_with(Instant::now);
                outcome =
                    handle_response(frame, now, clients, in_flight, &mut stats).map(|handled| {
                        if !clients[handled.client].pipelines() {
                            ready.push_back(handled.client);
                        }
                        backoff = backoff.max(handled.backoff);
                    });
            }
        });
        outcome?;
        if was_blocked && let Some(received) = received {
            self.sendable_since = received;
        }
        if !backoff.is_zero() {
            self.backoff = Some(Box::pin(sleep(backoff)));
        }
        match polled {
            Poll::Pending => Ok(false),
            Poll::Ready(Ok(())) => Ok(true),
            Poll::Ready(Err(error)) => Err(connection_lost(error)),
        }
    }

    /// Completes the in-flight requests for `acks=0`, where a request is done once it is written to
    /// the socket.
    fn complete_without_acks(&mut self) -> Result<()> {
        let now = Instant::now();
        let mut stats = self.stats.borrow_mut();
        for sent in self.in_flight.drain(..) {
            let client = &mut self.clients[sent.client];
            let InFlight { ticket, intended, .. } = sent;
            let response = TimedResponse { ticket, intended, now, frame: None };
            if let ResponseOutcome::Done(volume) = client.on_response(response, &mut stats)? {
                stats.record_success(client.operation(), sent.intended, now, volume);
            }
        }
        Ok(())
    }

    /// Counts all in-flight requests as unanswered.
    fn abandon_in_flight(&mut self) {
        let (now, mut stats) = (Instant::now(), self.stats.borrow_mut());
        for InFlight { client, ticket, intended, .. } in self.in_flight.drain(..) {
            let client = &mut self.clients[client];
            client.on_abandoned(ticket, &mut stats);
            count_unanswered(&**client, "NO_ANSWER", intended, now, &mut stats);
        }
    }

    fn operation(&self) -> Operation {
        self.clients[0].operation()
    }
}

fn count_unanswered(
    client: &dyn ClientLoop,
    name: &str,
    intended: Instant,
    now: Instant,
    stats: &mut Stats,
) {
    stats.unanswered(client.operation(), name, intended, now);
    if let Some(operation) = client.dependent_operation() {
        stats.record_latency(operation, intended, now);
    }
}

struct HandledResponse {
    client: usize,
    /// How long the connection must send nothing.
    backoff: Duration,
}

fn handle_response(
    frame: &[u8],
    now: Instant,
    clients: &mut [Box<dyn ClientLoop>],
    in_flight: &mut VecDeque<InFlight>,
    stats: &mut Stats,
) -> Result<HandledResponse> {
    let id = correlation_id(frame)?;
    let request =
        in_flight.pop_front().context("the broker sent a response with no request in flight")?;
    let expected = request.correlation_id;
    ensure!(id == expected, "the response has correlation id {id}; expected {expected}");
    let client = &mut clients[request.client];
    let InFlight { ticket, intended, .. } = request;
    let outcome =
        client.on_response(TimedResponse { ticket, intended, now, frame: Some(frame) }, stats)?;
    if let ResponseOutcome::Done(volume) = outcome {
        stats.record_success(client.operation(), request.intended, now, volume);
    }
    let mut backoff = throttle_time(client.throttle_time_ms(ticket, frame));
    if !backoff.is_zero() {
        stats.throttled();
    } else if outcome == ResponseOutcome::Rejected && !client.pipelines() {
        backoff = ERROR_BACKOFF;
    }
    Ok(HandledResponse { client: request.client, backoff })
}

impl Future for Connection {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let connection = self.get_mut();
        if !connection.is_lost {
            match connection.advance(cx) {
                Ok(polled) => return polled,
                Err(error) => {
                    connection.is_lost = true;
                    let name = format!("{error:#}");
                    connection.stats.borrow_mut().failed_by(connection.operation(), name);
                    connection.abandon_in_flight();
                }
            }
        }
        // After a failure, the unsent requests stay pending until the run ends, so that their
        // latency reflects what a real client would see.
        connection.schedule.register(cx);
        if connection.schedule.has_passed(Instant::now()) { Poll::Ready(()) } else { Poll::Pending }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.abandon_in_flight();
        self.clients.iter().for_each(|client| client.on_close(&mut self.stats.borrow_mut()));
        // If all clients have finished their work, the remaining scheduled requests do not count as
        // unsent.
        if !self
            .clients
            .iter()
            .any(|client| client.has_more_requests(shutdown_signal::is_requested()))
        {
            return;
        }
        let (now, mut stats) = (Instant::now(), self.stats.borrow_mut());
        for intended in self.schedule.unsent(now) {
            count_unanswered(&*self.clients[0], "NOT_SENT", intended, now, &mut stats);
        }
    }
}

fn connection_lost(error: io::Error) -> anyhow::Error {
    anyhow::Error::new(error).context("the connection to the broker was lost")
}
