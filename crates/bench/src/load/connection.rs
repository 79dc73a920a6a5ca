//! One connection and the client loops on it: requests in flight, answers in order, latencies.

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
use tidelog_client::Wire;
use tokio::time::{Sleep, sleep};

use super::{codec::correlation_id, pacer::Schedule};
use crate::{
    measure::stats::{Stats, Volume, Window},
    report::Operation,
    stop,
};

/// Rounds before other connections get their turn.
const ROUNDS_MAX: usize = 8;
/// Rest of a connection after an error that its client would only ask for again.
const ERROR_PAUSE: Duration = Duration::from_millis(20);

/// One independent client loop: what it asks, and what it makes of the answers.
pub(crate) trait Client: Send {
    /// What it is that it does.
    fn operation(&self) -> Operation;

    /// Whether it has anything to ask, now that the time is up or not.
    fn goes_on(&self, time_is_up: bool) -> bool;

    /// Whether it asks again before it has its answer.
    fn pipelines(&self) -> bool;

    /// Sends a request; gives its ticket, which comes back with the answer.
    fn ask(&mut self, correlation_id: i32, wire: &mut Wire) -> Result<u64>;

    /// Takes an answer. Error codes are noted; what makes no sense is an error and ends the
    /// connection.
    fn take(&mut self, answer: Answer<'_>, stats: &mut Stats) -> Result<Outcome>;

    /// Learns that a request will have no answer.
    fn give_up(&mut self, ticket: u64, stats: &mut Stats);

    /// What is timed beyond the answers, and never ends where one is missing.
    fn leads_to(&self) -> Option<Operation> {
        None
    }

    /// Notes what it leaves undone.
    fn leave(&self, _: &mut Stats) {}
}

/// What has come of a request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Answer<'a> {
    pub ticket: u64,
    /// When the request was meant to be sent.
    pub intended: Instant,
    pub now: Instant,
    /// The response, whose correlation id is right; `None` where none was asked for.
    pub frame: Option<&'a [u8]>,
}

/// What an answer comes to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// It counts.
    Done(Volume),
    /// There was nothing to be had yet: how long that took says nothing of the broker.
    Nothing,
    /// It carries an error code.
    Refused,
}

/// How a connection is used.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Terms {
    pub in_flight_max: usize,
    /// Whether the broker answers at all.
    pub answered: bool,
}

/// A connection that works until the window ends.
pub(crate) struct Connection {
    wire: Wire,
    clients: Vec<Box<dyn Client>>,
    /// Clients that may ask, in the order of their turns.
    ready: VecDeque<usize>,
    terms: Terms,
    schedule: Schedule,
    window: Window,
    stats: Rc<RefCell<Stats>>,
    in_flight: VecDeque<InFlight>,
    next_correlation_id: i32,
    /// Since when there has been room for another request in flight, and a client to send it.
    room_since: Instant,
    rest: Option<Pin<Box<Sleep>>>,
    /// Whether it has ended before its time.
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
        clients: Vec<Box<dyn Client>>,
        terms: Terms,
        schedule: Schedule,
        window: Window,
        stats: Rc<RefCell<Stats>>,
    ) -> Connection {
        Connection {
            wire,
            ready: (0..clients.len()).collect(),
            clients,
            terms,
            schedule,
            window,
            stats,
            in_flight: VecDeque::new(),
            next_correlation_id: 0,
            room_since: window.begin,
            rest: None,
            is_lost: false,
        }
    }

    /// Sends what may be sent and takes the answers that have come.
    fn advance(&mut self, cx: &mut Context<'_>) -> Result<Poll<()>> {
        self.schedule.register(cx);
        for _ in 0..ROUNDS_MAX {
            let now = Instant::now();
            if !self.rests(cx) {
                self.ask(now)?;
            }
            let flushed = self.wire.poll_flush(cx).map_err(gone)?.is_ready();
            if !self.terms.answered && flushed && !self.in_flight.is_empty() {
                self.take_for_granted()?;
                continue;
            }
            let all_sent = self.schedule.is_over() && self.schedule.has_passed(now);
            let nothing_to_ask = self.ready.is_empty() || all_sent;
            if self.in_flight.is_empty() && nothing_to_ask {
                return Ok(Poll::Ready(()));
            }
            if !self.receive(cx)? {
                return Ok(Poll::Pending);
            }
        }
        cx.waker().wake_by_ref();
        Ok(Poll::Pending)
    }

    fn rests(&mut self, cx: &mut Context<'_>) -> bool {
        let Some(rest) = &mut self.rest else { return false };
        if rest.as_mut().poll(cx).is_pending() {
            return true;
        }
        (self.rest, self.room_since) = (None, Instant::now());
        false
    }

    /// Deals the free places in flight to the clients in turn.
    fn ask(&mut self, now: Instant) -> Result<()> {
        while self.in_flight.len() < self.terms.in_flight_max
            && let Some(&client) = self.ready.front()
            && let Some(intended) = self.schedule.due(now)
        {
            self.ready.pop_front();
            let asking = &mut self.clients[client];
            if !asking.goes_on(intended >= self.window.end || stop::is_asked()) {
                continue;
            }
            let correlation_id = self.next_correlation_id;
            self.next_correlation_id = correlation_id.wrapping_add(1);
            let ticket = asking.ask(correlation_id, &mut self.wire)?;
            if asking.pipelines() {
                self.ready.push_back(client);
            }
            if self.schedule.advance() {
                let late = now.saturating_duration_since(intended.max(self.room_since));
                self.stats.borrow_mut().late(intended, late);
            }
            self.in_flight.push_back(InFlight { correlation_id, client, ticket, intended });
        }
        Ok(())
    }

    /// Says whether anything was there to be received.
    fn receive(&mut self, cx: &mut Context<'_>) -> Result<bool> {
        let was_blocked = self.in_flight.len() >= self.terms.in_flight_max || self.ready.is_empty();
        let Connection { wire, clients, ready, in_flight, stats, .. } = self;
        let mut stats = stats.borrow_mut();
        let (mut outcome, mut refused, mut received) = (Ok(()), false, None);
        let polled = wire.poll_frames(cx, |frame| {
            if outcome.is_ok() {
                let now = *received.get_or_insert_with(Instant::now);
                outcome = take_answer(frame, now, clients, in_flight, &mut stats).map(|taken| {
                    if !clients[taken.client].pipelines() {
                        ready.push_back(taken.client);
                        refused |= taken.refused;
                    }
                });
            }
        });
        outcome?;
        if was_blocked && let Some(received) = received {
            self.room_since = received;
        }
        if refused {
            self.rest = Some(Box::pin(sleep(ERROR_PAUSE)));
        }
        match polled {
            Poll::Pending => Ok(false),
            Poll::Ready(Ok(_)) => Ok(true),
            Poll::Ready(Err(error)) => Err(gone(error)),
        }
    }

    /// Without acknowledgements a request is done once the kernel has it.
    fn take_for_granted(&mut self) -> Result<()> {
        let now = Instant::now();
        let mut stats = self.stats.borrow_mut();
        for sent in self.in_flight.drain(..) {
            let client = &mut self.clients[sent.client];
            let InFlight { ticket, intended, .. } = sent;
            let answer = Answer { ticket, intended, now, frame: None };
            if let Outcome::Done(volume) = client.take(answer, &mut stats)? {
                stats.answered(client.operation(), sent.intended, now, volume);
            }
        }
        Ok(())
    }

    /// Counts what will have no answer.
    fn give_up(&mut self) {
        let (now, mut stats) = (Instant::now(), self.stats.borrow_mut());
        for InFlight { client, ticket, intended, .. } in self.in_flight.drain(..) {
            let client = &mut self.clients[client];
            client.give_up(ticket, &mut stats);
            count_unanswered(&**client, "NO_ANSWER", intended, now, &mut stats);
        }
    }

    fn operation(&self) -> Operation {
        self.clients[0].operation()
    }
}

fn count_unanswered(
    client: &dyn Client,
    name: &str,
    intended: Instant,
    now: Instant,
    stats: &mut Stats,
) {
    stats.unanswered(client.operation(), name, intended, now);
    if let Some(operation) = client.leads_to() {
        stats.waited(operation, intended, now);
    }
}

struct Taken {
    client: usize,
    refused: bool,
}

fn take_answer(
    frame: &[u8],
    now: Instant,
    clients: &mut [Box<dyn Client>],
    in_flight: &mut VecDeque<InFlight>,
    stats: &mut Stats,
) -> Result<Taken> {
    let id = correlation_id(frame)?;
    let asked = in_flight.pop_front().context("an answer nobody asked for")?;
    let expected = asked.correlation_id;
    ensure!(id == expected, "an answer to request {id} where {expected} was next");
    let client = &mut clients[asked.client];
    let InFlight { ticket, intended, .. } = asked;
    let outcome = client.take(Answer { ticket, intended, now, frame: Some(frame) }, stats)?;
    if let Outcome::Done(volume) = outcome {
        stats.answered(client.operation(), asked.intended, now, volume);
    }
    Ok(Taken { client: asked.client, refused: outcome == Outcome::Refused })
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
                    connection.give_up();
                }
            }
        }
        // What it was still to send waits until the end, as whoever wanted to send it would.
        connection.schedule.register(cx);
        if connection.schedule.has_passed(Instant::now()) { Poll::Ready(()) } else { Poll::Pending }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.give_up();
        self.clients.iter().for_each(|client| client.leave(&mut self.stats.borrow_mut()));
        // Clients that have all they wanted leave the rest of the schedule to nobody.
        if !self.clients.iter().any(|client| client.goes_on(stop::is_asked())) {
            return;
        }
        let (now, mut stats) = (Instant::now(), self.stats.borrow_mut());
        for intended in self.schedule.left(now) {
            count_unanswered(&*self.clients[0], "NOT_SENT", intended, now, &mut stats);
        }
    }
}

fn gone(error: io::Error) -> anyhow::Error {
    anyhow::Error::new(error).context("the connection to the broker is gone")
}
