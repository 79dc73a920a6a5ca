//! The network between the nodes: what is sent takes time, gets lost, and arrives too late.
//!
//! Requests travel as over connections: in order, once, and not at all or without an answer where a
//! connection breaks. Raft's messages may come twice, in another order, or never.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::Future,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use tidelog_peers::{Answer, AskError, Courier, Introduction, Peers, Request};
use tidelog_raft::{
    Envelope, RaftHandle, Report,
    eraftpb::{Message, MessageType},
};
use tidelog_types::Uuid;
use tokio::{runtime::Handle, sync::oneshot, task::AbortHandle};

use crate::{lapses, scenario::Timings};

/// After so much silence a connection counts as broken, as in `tidelog_peers`.
const SILENCE_MAX: Duration = Duration::from_secs(1);
/// The same with [`Timings::Short`].
const SHORT_SILENCE_MAX: Duration = Duration::from_millis(300);
/// An attempt to connect to a silent node fails after this part of the silence limit, in percent.
const CONNECT_TIMEOUT_PERCENT: u32 = 70;
/// What was lost on a connection is sent again after so long.
const SENT_AGAIN_AFTER: Duration = Duration::from_millis(20);
/// A machine that is there refuses a connection so quickly.
const REFUSED_AFTER: Duration = Duration::from_millis(2);

/// How bad the network is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Weather {
    /// Raft messages in a thousand that are lost.
    pub lost: u32,
    /// Raft messages in a thousand that come twice.
    pub doubled: u32,
    /// Longest time that a message takes.
    pub latency_max: Duration,
}

/// As in a rack.
pub const FAIR: Weather = Weather { lost: 0, doubled: 0, latency_max: Duration::from_micros(1500) };

/// What a fault keeps from getting through. The numbers are `node.id`s.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Block {
    /// All packets in one direction. Connections break in both, for lack of acknowledgements.
    Packets { from: i32, to: i32 },
    /// The connections that `from` opens to `to`, as by a firewall.
    Connections { from: i32, to: i32 },
    /// A paused process: its machine receives packets, but it acknowledges no frame.
    Process { node: i32 },
}

/// A node that is up, as the network reaches it.
pub struct Place {
    /// Who it says it is.
    pub me: Introduction,
    /// Takes requests.
    pub peers: Peers,
    /// Where they are answered.
    pub runtime: Handle,
    /// Takes Raft's messages.
    pub raft: RaftHandle,
}

/// What is between all nodes, by their Raft ids.
pub struct Network(Mutex<Traffic>);

struct Traffic {
    random: StdRng,
    now: Duration,
    weather: Weather,
    places: BTreeMap<u64, Place>,
    silence_max: Duration,
    /// Since when each block exists, and how many faults cause it.
    blocks: BTreeMap<Block, (Duration, u32)>,
    node_ids: BTreeMap<u64, i32>,
    /// What is on its way, by the time when it arrives.
    packets: BTreeMap<(Duration, u64), Packet>,
    next_number: u64,
    /// When the last request on each way arrives: the next one comes after it.
    last_at: BTreeMap<(u64, u64), Duration>,
    asked: BTreeMap<u64, Asked>,
    /// Who has heard of whom since both are up, and when.
    heard: BTreeMap<(u64, u64), Heard>,
}

/// What a node knows of another one's last sign of life.
#[derive(Debug, Default)]
struct Heard {
    any: SignOfLife,
    /// The last one while the connections in both directions worked.
    mutual: SignOfLife,
    /// Whether it has connected to it.
    has_found: bool,
}

#[derive(Debug, Default)]
struct SignOfLife {
    /// By the receiver's clock.
    at: Option<Instant>,
    /// When a later one arrived that `at` doesn't show yet, in true time.
    arrived_at: Option<Duration>,
}

impl SignOfLife {
    /// The clock is that of the receiver, for it has its turn.
    fn at(&mut self, now: Duration) -> Option<Instant> {
        if let Some(arrived_at) = self.arrived_at.take() {
            self.at = self.at.max(Some(Instant::now() - (now - arrived_at)));
        }
        self.at
    }
}

/// A request that somebody waits for.
struct Asked {
    from: u64,
    to: u64,
    reply: oneshot::Sender<Result<Answer, AskError>>,
    is_for_records: bool,
    /// False while its node tries to connect.
    is_sent: bool,
    under_way: Option<AbortHandle>,
}

/// A request on its way to one process.
struct Sent {
    ticket: u64,
    from: Introduction,
    to: u64,
    incarnation_id: Uuid,
    request: Request,
}

enum Packet {
    Raft(Message),
    Request(Box<Sent>),
    Answer {
        ticket: u64,
        answer: Answer,
    },
    /// Nobody waits for the answer any more.
    GiveUp {
        to: u64,
        under_way: AbortHandle,
    },
    Failure {
        ticket: u64,
        error: AskError,
    },
    /// The process that had this request has ended.
    Reset {
        ticket: u64,
    },
    /// A node finds nobody where another one was.
    Refusal {
        to: u64,
        from: u64,
    },
}

impl Network {
    pub fn new(seed: u64, timings: Timings) -> Arc<Network> {
        Arc::new(Network(Mutex::new(Traffic {
            random: StdRng::seed_from_u64(seed),
            now: Duration::ZERO,
            weather: FAIR,
            places: BTreeMap::new(),
            silence_max: if timings == Timings::Short { SHORT_SILENCE_MAX } else { SILENCE_MAX },
            blocks: BTreeMap::new(),
            node_ids: BTreeMap::new(),
            packets: BTreeMap::new(),
            next_number: 0,
            last_at: BTreeMap::new(),
            asked: BTreeMap::new(),
            heard: BTreeMap::new(),
        })))
    }

    /// A node is up.
    pub fn join(&self, place: Place) {
        let mut state = self.state();
        let (raft_id, node_id) = (place.me.raft_id, place.me.node_id.0);
        state.node_ids.insert(raft_id, node_id);
        state.places.insert(raft_id, place);
    }

    /// A node's process has ended, and with it its connections.
    pub fn leave(&self, raft_id: u64) {
        let mut state = self.state();
        let place = state.places.remove(&raft_id);
        state.asked.retain(|_, asked| asked.from != raft_id);
        let broken = state.asked.iter().filter(|(_, asked)| asked.to == raft_id);
        let broken: Vec<u64> = broken.map(|(ticket, _)| *ticket).collect();
        for ticket in broken {
            state.post(REFUSED_AFTER, Packet::Reset { ticket });
        }
        state.heard.retain(|(to, _), _| *to != raft_id);
        let connected = state.heard.keys().filter(|(_, from)| *from == raft_id);
        for (to, from) in connected.copied().collect::<Vec<_>>() {
            let after = state.latency() + REFUSED_AFTER;
            state.post(after, Packet::Refusal { to, from });
        }
        drop(state);
        drop(place); // its futures may speak to the network when they end
    }

    pub fn set_weather(&self, weather: Weather) {
        self.state().weather = weather;
    }

    pub fn block(&self, block: Block) {
        let mut state = self.state();
        let now = state.now;
        state.blocks.entry(block).or_insert((now, 0)).1 += 1;
    }

    /// Ends one of the faults that cause a block.
    pub fn unblock(&self, block: Block) {
        let mut state = self.state();
        state.blocks.entry(block).and_modify(|(_, faults)| *faults -= 1);
        state.blocks.retain(|_, (_, faults)| *faults > 0);
    }

    /// Whether two nodes can connect to each other, by their `node.id`s.
    pub fn are_connected(&self, one: i32, other: i32) -> bool {
        self.state().are_connected(one, other)
    }

    /// A node pings the others, and those that receive the ping acknowledge it.
    pub fn ping(&self, from: u64) {
        let mut state = self.state();
        let is_reached = |to: &u64| {
            *to != from && state.way(from, *to).is_some_and(|way| state.silent_since(way).is_none())
        };
        let reached: Vec<u64> = state.places.keys().copied().filter(is_reached).collect();
        for to in reached {
            state.note((from, to));
            state.note((to, from));
        }
    }

    /// Takes what Raft sends.
    pub fn send(&self, Envelope { message, .. }: Envelope) {
        let message = lapses::between_voters(message);
        let mut state = self.state();
        let Weather { lost, doubled, latency_max } = state.weather;
        let is_snapshot = message.get_msg_type() == MessageType::MsgSnapshot;
        if !is_snapshot && state.chance(doubled) {
            let after = state.latency() + latency_max;
            state.post(after, Packet::Raft(message.clone()));
        }
        if state.chance(lost) {
            return state.report_lost(&message);
        }
        let after = state.latency();
        state.post(after, Packet::Raft(message));
    }

    /// How many requests a node waits for.
    pub fn asked_by(&self, raft_id: u64) -> usize {
        self.state().asked.values().filter(|asked| asked.from == raft_id).count()
    }

    /// When the next packet arrives.
    pub fn next_at(&self) -> Option<Duration> {
        self.state().packets.keys().next().map(|(at, _)| *at)
    }

    /// Delivers whatever has arrived by now.
    pub fn deliver(self: &Arc<Self>, now: Duration) {
        let mut state = self.state();
        state.now = now;
        state.break_silent_connections();
        while let Some(first) = state.packets.first_entry().filter(|first| first.key().0 <= now) {
            let packet = first.remove();
            let dropped = self.arrive(&mut state, packet);
            // What is dropped may speak to the network.
            drop(state);
            drop(dropped);
            state = self.state();
        }
    }

    fn arrive(self: &Arc<Self>, state: &mut Traffic, packet: Packet) -> Option<Asked> {
        match packet {
            Packet::Raft(message) => state.hand_over(message),
            Packet::Request(sent) => self.hear(state, sent),
            Packet::Answer { ticket, answer } => {
                let asked = state.asked.get(&ticket)?;
                if state.is_response_dropped(asked.from, asked.to) {
                    state.post(SENT_AGAIN_AFTER, Packet::Answer { ticket, answer });
                    return None;
                }
                let asked = state.asked.remove(&ticket)?;
                state.note((asked.to, asked.from));
                let _ = asked.reply.send(Ok(answer)); // it may have given up
            }
            Packet::GiveUp { to, under_way } => {
                if state.places.contains_key(&to) {
                    under_way.abort();
                }
            }
            Packet::Refusal { to, from } => state.refuse(to, from),
            Packet::Reset { ticket } => {
                let asked = state.asked.get(&ticket)?;
                if state.is_response_dropped(asked.from, asked.to) {
                    state.post(SENT_AGAIN_AFTER, Packet::Reset { ticket });
                    return None;
                }
                let asked = state.asked.remove(&ticket)?;
                let _ = asked.reply.send(Err(no_answer("the connection was reset")));
            }
            Packet::Failure { ticket, error } => {
                let asked = state.asked.remove(&ticket)?;
                let _ = asked.reply.send(Err(error));
            }
        }
        None
    }

    fn hear(self: &Arc<Self>, state: &mut Traffic, sent: Box<Sent>) {
        let way = (sent.from.raft_id, sent.to);
        let is_asked = state.asked.contains_key(&sent.ticket);
        if state.is_dropped(way.0, way.1) {
            if !is_asked && !state.is_up(way.0, way.1) {
                return; // the connection broke before the request got through
            }
            state.last_at.insert(way, state.now + SENT_AGAIN_AFTER);
            return state.post(SENT_AGAIN_AFTER, Packet::Request(sent));
        }
        let Sent { ticket, from, to, incarnation_id, request } = *sent;
        let is_same = |place: &&Place| place.me.incarnation_id == incarnation_id;
        let Some(place) = state.places.get(&to).filter(is_same) else { return };
        if !is_asked && is_for_records(&request) {
            return;
        }
        let (answer, network) = (place.peers.hear(from, request), Arc::clone(self));
        let runtime = place.runtime.clone();
        state.note(way);
        let answering = runtime.spawn(async move {
            let answer = answer.await;
            network.answer(ticket, answer);
        });
        if let Some(asked) = state.asked.get_mut(&ticket) {
            asked.under_way = Some(answering.abort_handle());
        }
    }

    fn ask(self: &Arc<Self>, from: Introduction, to: u64, request: Request) -> Answering {
        let (reply, answered) = oneshot::channel();
        let mut state = self.state();
        let ticket = state.next_number;
        state.next_number += 1;
        let is_for_records = is_for_records(&request);
        let there = state.places.get(&to).map(|place| place.me.incarnation_id);
        let there = there.filter(|_| state.is_up(from.raft_id, to));
        let is_sent = there.is_some();
        let asked =
            Asked { from: from.raft_id, to, reply, is_for_records, is_sent, under_way: None };
        state.asked.insert(ticket, asked);
        match there {
            Some(_) if let Some(answer) = lapses::answer_at_once(&request) => {
                state.post(REFUSED_AFTER, Packet::Answer { ticket, answer });
            }
            Some(incarnation_id) => {
                let request = lapses::on_the_way(from.raft_id, request);
                let way = (from.raft_id, to);
                let at = state.now + state.latency();
                let at = at.max(state.last_at.get(&way).copied().unwrap_or_default());
                state.last_at.insert(way, at);
                let after = at - state.now;
                let sent = Sent { ticket, from, to, incarnation_id, request };
                state.post(after, Packet::Request(Box::new(sent)));
            }
            None => {
                let error = AskError::NotAsked { why: "it can't be reached".to_owned() };
                let is_silent = state.way(from.raft_id, to).and_then(|way| state.silent_since(way));
                let timeout = state.silence_max * CONNECT_TIMEOUT_PERCENT / 100;
                let after = if is_silent.is_some() { timeout } else { REFUSED_AFTER };
                state.post(after, Packet::Failure { ticket, error });
            }
        }
        drop(state);
        Answering { network: Arc::clone(self), ticket, answered }
    }

    fn answer(&self, ticket: u64, answer: Answer) {
        let mut state = self.state();
        let after = state.latency();
        let answer = lapses::on_the_way_back(answer);
        state.post(after, Packet::Answer { ticket, answer });
    }

    fn give_up(&self, ticket: u64) {
        let mut state = self.state();
        let Some(asked) = state.asked.remove(&ticket) else { return };
        if let Some(under_way) = asked.under_way.filter(|_| asked.is_for_records) {
            let after = state.latency();
            state.post(after, Packet::GiveUp { to: asked.to, under_way });
        }
    }

    fn state(&self) -> MutexGuard<'_, Traffic> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Traffic {
    fn post(&mut self, after: Duration, packet: Packet) {
        let number = self.next_number;
        self.next_number += 1;
        self.packets.insert((self.now + after, number), packet);
    }

    fn latency(&mut self) -> Duration {
        let most = self.weather.latency_max.as_micros() as u64;
        Duration::from_micros(self.random.random_range(most / 10..=most))
    }

    fn chance(&mut self, in_a_thousand: u32) -> bool {
        in_a_thousand > 0 && self.random.random_range(0..1000) < in_a_thousand
    }

    fn hand_over(&mut self, message: Message) {
        let (from, to) = (message.from, message.to);
        let is_cut = self.is_dropped(from, to) || !self.is_up(from, to);
        let Some(place) = self.places.get(&message.to).filter(|_| !is_cut) else {
            return self.report_lost(&message);
        };
        if message.get_msg_type() == MessageType::MsgSnapshot {
            let report = Report::Snapshot { raft_id: message.to, delivered: true };
            self.places.get(&message.from).iter().for_each(|sender| sender.raft.report(report));
        }
        let way = (message.from, message.to);
        place.raft.step(message);
        self.note(way);
    }

    /// Node `to` tries to reconnect to `from`, whose process has ended.
    fn refuse(&mut self, to: u64, from: u64) {
        if self.places.contains_key(&from) {
            return; // it is back
        }
        if self.is_dropped(to, from) || self.is_response_dropped(to, from) {
            return self.post(self.silence_max, Packet::Refusal { to, from });
        }
        let heard = self.heard.get_mut(&(to, from));
        if heard.is_some_and(|heard| std::mem::take(&mut heard.has_found)) {
            self.places[&to].peers.find(from, false);
        }
    }

    /// Something came from one node to another.
    fn note(&mut self, (from, to): (u64, u64)) {
        let is_mutual = self.way(from, to).is_some_and(|(from, to)| self.are_connected(from, to));
        let heard = self.heard.entry((to, from)).or_default();
        heard.any.arrived_at = Some(self.now);
        if is_mutual {
            heard.mutual.arrived_at = Some(self.now);
        }
        if !heard.has_found
            && let Some(place) = self.places.get(&to)
        {
            heard.has_found = place.peers.find(from, true);
        }
    }

    /// The sender's transport notices that a message is lost.
    fn report_lost(&self, message: &Message) {
        let Some(sender) = self.places.get(&message.from) else { return };
        let raft_id = message.to;
        sender.raft.report(match message.get_msg_type() {
            MessageType::MsgSnapshot => Report::Snapshot { raft_id, delivered: false },
            _ => Report::Unreachable { raft_id },
        });
    }

    /// Whether the frames are dropped that `from` sends on its connections to `to`.
    fn is_dropped(&self, from: u64, to: u64) -> bool {
        self.way(from, to).is_some_and(|(from, to)| {
            self.has_any([Block::Packets { from, to }, Block::Connections { from, to }])
        })
    }

    /// Whether the frames are dropped that `to` sends back on these connections.
    fn is_response_dropped(&self, from: u64, to: u64) -> bool {
        self.way(from, to).is_some_and(|(from, to)| {
            self.has_any([Block::Packets { from: to, to: from }, Block::Connections { from, to }])
        })
    }

    fn are_connected(&self, one: i32, other: i32) -> bool {
        [(one, other), (other, one)].into_iter().all(|way| self.silent_since(way).is_none())
    }

    fn has_any(&self, blocks: [Block; 2]) -> bool {
        blocks.iter().any(|block| self.blocks.contains_key(block))
    }

    /// Since when the connections from one `node.id` to another get no acknowledgements.
    fn silent_since(&self, (from, to): (i32, i32)) -> Option<Duration> {
        let blocks = [
            Block::Packets { from, to },
            Block::Packets { from: to, to: from },
            Block::Connections { from, to },
            Block::Process { node: to },
        ];
        blocks.iter().filter_map(|block| Some(self.blocks.get(block)?.0)).min()
    }

    fn way(&self, from: u64, to: u64) -> Option<(i32, i32)> {
        Some((*self.node_ids.get(&from)?, *self.node_ids.get(&to)?))
    }

    /// Whether the connections from one node to another are open, as far as the first one knows.
    fn is_up(&self, from: u64, to: u64) -> bool {
        let Some(way) = self.way(from, to) else { return false };
        match self.silent_since(way) {
            Some(since) => self.now - since <= self.silence_max,
            None => self.places.contains_key(&to),
        }
    }

    fn break_silent_connections(&mut self) {
        if self.blocks.is_empty() {
            return;
        }
        let is_broken = |asked: &Asked| asked.is_sent && !self.is_up(asked.from, asked.to);
        let broken: BTreeSet<u64> = self
            .asked
            .iter()
            .filter(|(_, asked)| is_broken(asked))
            .map(|(ticket, _)| *ticket)
            .collect();
        for ticket in broken {
            let error = no_answer("the connection broke");
            self.post(Duration::ZERO, Packet::Failure { ticket, error });
        }
    }
}

/// Whether the other node stops answering when nobody waits any more.
fn is_for_records(request: &Request) -> bool {
    matches!(request, Request::Fetch(_) | Request::Held { .. })
}

fn no_answer(why: &str) -> AskError {
    AskError::NoAnswer { why: why.to_owned() }
}

/// Waits for an answer. Whoever drops it has given up.
struct Answering {
    network: Arc<Network>,
    ticket: u64,
    answered: oneshot::Receiver<Result<Answer, AskError>>,
}

impl Answering {
    async fn wait(mut self) -> Result<Answer, AskError> {
        let answered = (&mut self.answered).await;
        answered.unwrap_or_else(|_| Err(no_answer("this node has stopped")))
    }
}

impl Drop for Answering {
    fn drop(&mut self) {
        self.network.give_up(self.ticket);
    }
}

/// One node's way to the others.
pub struct Line {
    pub network: Arc<Network>,
    pub me: Introduction,
}

impl Courier for Line {
    fn ask(
        &self,
        raft_id: u64,
        request: Request,
    ) -> Pin<Box<dyn Future<Output = Result<Answer, AskError>> + Send>> {
        let answering = self.network.ask(self.me.clone(), raft_id, request);
        Box::pin(answering.wait())
    }

    fn is_up(&self, raft_id: u64) -> bool {
        self.network.state().is_up(self.me.raft_id, raft_id)
    }

    fn heard_at(&self, raft_id: u64) -> Option<Instant> {
        let Traffic { heard, now, .. } = &mut *self.network.state();
        heard.get_mut(&(self.me.raft_id, raft_id))?.any.at(*now)
    }

    fn is_reached_by(&self, raft_id: u64) -> bool {
        let state = self.network.state();
        state.places.contains_key(&raft_id) && state.is_up(raft_id, self.me.raft_id)
    }

    fn exchanged_at(&self, raft_id: u64) -> Option<Instant> {
        let Traffic { heard, now, .. } = &mut *self.network.state();
        heard.get_mut(&(self.me.raft_id, raft_id))?.mutual.at(*now)
    }
}
