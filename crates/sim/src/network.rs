//! The simulated network between nodes, which delays and drops messages.
//!
//! Requests behave as on a TCP connection: they arrive in order and at most once, and a broken
//! connection loses the request or its response. The fetches and reports that a distant follower
//! has in flight together may overtake each other, and one of them may fail alone. Raft messages
//! may be duplicated, reordered or lost.
//! A marker or a verification may also arrive again much later, as if its sender had retried
//! on a new connection.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::Future,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, Instant},
};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use tidelog_peers::{NodeInfo, Peers, Request, Response, RpcError, SimulatedNetwork};
use tidelog_raft::{
    Envelope, RaftHandle, TransportReport,
    eraftpb::{Message, MessageType},
};
use tidelog_types::{ErrorCode, Uuid, backup::PeerBackupRequest};
use tokio::{runtime::Handle, sync::oneshot, task::AbortHandle, time::sleep};

use crate::{
    distant_nodes::{
        OVERTAKING_REQUESTS, RAFT_LOSSES_PER_FAILED_REQUEST, ROUND_TRIP_PER_REQUEST, ROUND_TRIPS,
        note_distant_situation,
    },
    planted_bugs,
    scenario_config::Timings,
    situation_coverage::{Situation, reach},
    slow_links::SlowLinks,
};

/// The silence after which a connection counts as broken, as in `tidelog_peers`.
const SILENCE_MAX: Duration = Duration::from_secs(1);
/// The silence after which a connection counts as broken under [`Timings::Short`].
const SHORT_SILENCE_MAX: Duration = Duration::from_millis(300);
/// An attempt to connect to a silent node fails after this part of the silence limit, in percent.
const CONNECT_TIMEOUT_PERCENT: u32 = 70;
/// The delay before a dropped packet is retransmitted on a connection.
const RETRANSMIT_DELAY: Duration = Duration::from_millis(20);
/// The time that a reachable machine takes to refuse a connection.
const REFUSED_AFTER: Duration = Duration::from_millis(2);
/// The maximum delay of the late copy of a marker or a verification.
const LATE_COPY_DELAY_MAX: Duration = Duration::from_millis(200);
/// The number of requests per thousand to pause for a restore point that a busy node serves late.
const LATE_PAUSES: u32 = 400;
/// The maximum delay of such a request. It exceeds the first timeout of a pause.
const LATE_PAUSE_DELAY_MAX: Duration = Duration::from_millis(45);
/// The id of a request for whose response no node waits.
const NOT_AWAITED: u64 = u64::MAX;

/// The loss rate, duplication rate and latency of the network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NetworkConditions {
    /// The number of Raft messages per thousand that are lost.
    pub lost: u32,
    /// The number of Raft messages per thousand that are duplicated.
    pub doubled: u32,
    /// The number of markers and verifications per thousand that arrive again later.
    pub late_copies: u32,
    /// Longest time that a message takes.
    pub latency_max: Duration,
}

/// The conditions of a healthy network within one rack.
pub const HEALTHY: NetworkConditions = NetworkConditions {
    lost: 0,
    doubled: 0,
    late_copies: 50,
    latency_max: Duration::from_micros(1500),
};

/// The traffic that a fault blocks. The numbers are `node.id`s.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Block {
    /// All packets in one direction. Connections break in both, for lack of acknowledgements.
    Packets { from: i32, to: i32 },
    /// The connections that `from` opens to `to`, as by a firewall.
    Connections { from: i32, to: i32 },
    /// A paused process: its machine receives packets, but it acknowledges no frame.
    Process { node: i32 },
}

/// A running node's attachment to the simulated network.
pub struct NodeEndpoint {
    /// The identity that the node presents to its peers.
    pub me: NodeInfo,
    /// The handler of the node's incoming requests.
    pub peers: Peers,
    /// The runtime on which the node handles requests.
    pub runtime: Handle,
    /// The receiver of the node's incoming Raft messages.
    pub raft: RaftHandle,
}

/// The simulated network that connects all nodes, which it addresses by Raft id.
pub struct Network(Mutex<NetworkState>);

struct NetworkState {
    random: StdRng,
    now: Duration,
    conditions: NetworkConditions,
    /// One of [`ROUND_TRIPS`].
    round_trip: Duration,
    slow_links: SlowLinks,
    endpoints: BTreeMap<u64, NodeEndpoint>,
    silence_max: Duration,
    /// The start time of each block, and the number of faults that cause it.
    blocks: BTreeMap<Block, (Duration, u32)>,
    node_ids: BTreeMap<u64, i32>,
    /// The packets in flight, by arrival time.
    packets: BTreeMap<(Duration, u64), Packet>,
    next_number: u64,
    /// The arrival time of the last request on each link. The next request must not arrive earlier.
    last_arrival: BTreeMap<(u64, u64), Duration>,
    in_flight: BTreeMap<u64, InFlightRequest>,
    /// The last contact for each pair of receiver and sender, since both have been up.
    contacts: BTreeMap<(u64, u64), PeerContact>,
    /// The Raft messages, requests and responses that each node has sent or received.
    message_counts: BTreeMap<u64, u64>,
}

/// The times at which a node last received traffic from one peer.
#[derive(Debug, Default)]
struct PeerContact {
    any: LastSeen,
    /// The last contact while the connections in both directions worked.
    mutual: LastSeen,
    /// Whether the node has connected to the peer.
    has_connected: bool,
}

#[derive(Debug, Default)]
struct LastSeen {
    /// The time of the contact, on the receiver's clock.
    at: Option<Instant>,
    /// The true arrival time of a later contact that `at` doesn't reflect yet.
    arrived_at: Option<Duration>,
}

impl LastSeen {
    /// Returns the time of the last contact. Call it only while the receiver is being stepped,
    /// because it reads the current node's clock.
    fn at(&mut self, now: Duration) -> Option<Instant> {
        if let Some(arrived_at) = self.arrived_at.take() {
            self.at = self.at.max(Some(Instant::now() - (now - arrived_at)));
        }
        self.at
    }
}

/// A request whose sender is waiting for the response.
struct InFlightRequest {
    from: u64,
    to: u64,
    reply: oneshot::Sender<Result<Response, RpcError>>,
    is_replication: bool,
    /// False while the sender is still trying to connect.
    is_sent: bool,
    handler: Option<AbortHandle>,
}

/// A request in transit to a specific process.
struct RequestPacket {
    request_id: u64,
    from: NodeInfo,
    to: u64,
    incarnation_id: Uuid,
    request: Request,
}

enum Packet {
    Raft(Message),
    Request(Box<RequestPacket>),
    Response {
        request_id: u64,
        response: Response,
    },
    /// The sender no longer waits for the response, so its handler is aborted.
    Cancel {
        to: u64,
        handler: AbortHandle,
    },
    Failure {
        request_id: u64,
        error: RpcError,
    },
    /// The process that was handling this request has ended, which resets the connection.
    Reset {
        request_id: u64,
    },
    /// Node `to` gets "connection refused" from `from`, whose process has ended.
    ConnectionRefused {
        to: u64,
        from: u64,
    },
}

impl Network {
    pub fn new(seed: u64, timings: Timings) -> Arc<Network> {
        Arc::new(Network(Mutex::new(NetworkState {
            random: StdRng::seed_from_u64(seed),
            now: Duration::ZERO,
            conditions: HEALTHY,
            round_trip: ROUND_TRIPS[seed as usize % ROUND_TRIPS.len()],
            slow_links: SlowLinks::default(),
            endpoints: BTreeMap::new(),
            silence_max: if timings == Timings::Short { SHORT_SILENCE_MAX } else { SILENCE_MAX },
            blocks: BTreeMap::new(),
            node_ids: BTreeMap::new(),
            packets: BTreeMap::new(),
            next_number: 0,
            last_arrival: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            contacts: BTreeMap::new(),
            message_counts: BTreeMap::new(),
        })))
    }

    /// Attaches a node that has started to the network.
    pub fn join(&self, endpoint: NodeEndpoint) {
        let mut state = self.state();
        let (raft_id, node_id) = (endpoint.me.raft_id, endpoint.me.node_id.0);
        state.node_ids.insert(raft_id, node_id);
        state.endpoints.insert(raft_id, endpoint);
    }

    /// Detaches a node whose process has ended, and breaks its connections.
    pub fn leave(&self, raft_id: u64) {
        let mut state = self.state();
        let endpoint = state.endpoints.remove(&raft_id);
        state.in_flight.retain(|_, asked| asked.from != raft_id);
        let broken = state.in_flight.iter().filter(|(_, asked)| asked.to == raft_id);
        let broken: Vec<u64> = broken.map(|(request_id, _)| *request_id).collect();
        for request_id in broken {
            state.post(REFUSED_AFTER, Packet::Reset { request_id });
        }
        state.contacts.retain(|(to, _), _| *to != raft_id);
        let connected = state.contacts.keys().filter(|(_, from)| *from == raft_id);
        for (to, from) in connected.copied().collect::<Vec<_>>() {
            let after = state.latency() + REFUSED_AFTER;
            state.post(after, Packet::ConnectionRefused { to, from });
        }
        drop(state);
        drop(endpoint); // its futures may lock the network when dropped
    }

    pub fn set_conditions(&self, conditions: NetworkConditions) {
        self.state().conditions = conditions;
    }

    /// Makes followers keep several fetches and reports in flight, whatever the seed has chosen.
    pub fn make_distant(&self) {
        self.state().round_trip = ROUND_TRIPS[2];
    }

    /// Makes followers keep one fetch and one report in flight, whatever the seed has chosen.
    pub fn make_near(&self) {
        self.state().round_trip = ROUND_TRIPS[0];
    }

    /// Returns how many fetches, or reports, a follower may have in flight beyond a near one's.
    pub fn extra_in_flight_max(&self) -> usize {
        self.state().round_trip.div_duration_f64(ROUND_TRIP_PER_REQUEST) as usize
    }

    /// Limits the bandwidth of replication on every link, until `ends_at`.
    pub fn limit_bandwidth(&self, bytes_per_second: u64, ends_at: Duration) {
        self.state().slow_links.limit(bytes_per_second, ends_at);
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

    /// Sends a ping from one node to all others. Each node that receives the ping acknowledges it.
    pub fn ping(&self, from: u64) {
        let mut state = self.state();
        let is_reached = |to: &u64| {
            *to != from
                && state.link(from, *to).is_some_and(|way| state.silent_since(way).is_none())
        };
        let reached: Vec<u64> = state.endpoints.keys().copied().filter(is_reached).collect();
        for to in reached {
            state.record_contact((from, to));
            state.record_contact((to, from));
        }
    }

    /// Sends a Raft message, which may be lost, duplicated or delayed.
    pub fn send(&self, Envelope { message, .. }: Envelope) {
        let message = planted_bugs::tamper_raft_message(message);
        let mut state = self.state();
        let NetworkConditions { lost, doubled, latency_max, .. } = state.conditions;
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

    /// Returns the number of requests for which a node awaits a response.
    pub fn in_flight_count(&self, raft_id: u64) -> usize {
        self.state().in_flight.values().filter(|asked| asked.from == raft_id).count()
    }

    /// Returns the number of delivered messages that a node has sent or received, without pings.
    pub fn message_count(&self, raft_id: u64) -> u64 {
        self.state().message_counts.get(&raft_id).copied().unwrap_or(0)
    }

    /// When the next packet arrives.
    pub fn next_at(&self) -> Option<Duration> {
        self.state().packets.keys().next().map(|(at, _)| *at)
    }

    /// Delivers all packets that have arrived by `now`.
    pub fn deliver(self: &Arc<Self>, now: Duration) {
        let mut state = self.state();
        state.now = now;
        state.break_silent_connections();
        while let Some(first) = state.packets.first_entry().filter(|first| first.key().0 <= now) {
            let packet = first.remove();
            let dropped = self.arrive(&mut state, packet);
            // Dropping a request may call into the network, so release the lock first.
            drop(state);
            drop(dropped);
            state = self.state();
        }
    }

    fn arrive(
        self: &Arc<Self>,
        state: &mut NetworkState,
        packet: Packet,
    ) -> Option<InFlightRequest> {
        match packet {
            Packet::Raft(message) => state.deliver_raft_message(message),
            Packet::Request(sent) => self.deliver_request(state, sent),
            Packet::Response { request_id, response } => {
                let asked = state.in_flight.get(&request_id)?;
                if state.is_response_dropped(asked.from, asked.to) {
                    state.post(RETRANSMIT_DELAY, Packet::Response { request_id, response });
                    return None;
                }
                let asked = state.in_flight.remove(&request_id)?;
                state.record_message((asked.to, asked.from));
                let _ = asked.reply.send(Ok(response)); // the sender may have timed out
            }
            Packet::Cancel { to, handler } => {
                if state.endpoints.contains_key(&to) {
                    handler.abort();
                }
            }
            Packet::ConnectionRefused { to, from } => state.refuse(to, from),
            Packet::Reset { request_id } => {
                let asked = state.in_flight.get(&request_id)?;
                if state.is_response_dropped(asked.from, asked.to) {
                    state.post(RETRANSMIT_DELAY, Packet::Reset { request_id });
                    return None;
                }
                let asked = state.in_flight.remove(&request_id)?;
                let _ = asked.reply.send(Err(no_response("the connection was reset")));
            }
            Packet::Failure { request_id, error } => {
                let asked = state.in_flight.remove(&request_id)?;
                let _ = asked.reply.send(Err(error));
            }
        }
        None
    }

    fn deliver_request(self: &Arc<Self>, state: &mut NetworkState, sent: Box<RequestPacket>) {
        let link = (sent.from.raft_id, sent.to);
        let is_awaited = state.in_flight.contains_key(&sent.request_id);
        if state.is_dropped(link.0, link.1) {
            if !is_awaited && !state.is_up(link.0, link.1) {
                return; // the connection broke before the request got through
            }
            state.last_arrival.insert(link, state.now + RETRANSMIT_DELAY);
            return state.post(RETRANSMIT_DELAY, Packet::Request(sent));
        }
        let RequestPacket { request_id, mut from, to, incarnation_id, mut request } = *sent;
        planted_bugs::tiering::remove_fence(&mut from, &mut request);
        let is_same = |endpoint: &&NodeEndpoint| endpoint.me.incarnation_id == incarnation_id;
        let Some(endpoint) = state.endpoints.get(&to).filter(is_same) else { return };
        if !is_awaited && is_replication_request(&request) {
            return;
        }
        planted_bugs::leak_task(&endpoint.runtime);
        let early_response = planted_bugs::transactions::early_marker_response(&request);
        let (peers, runtime) = (endpoint.peers.clone(), endpoint.runtime.clone());
        let (answer, network) = (state.handle(peers, from, request), Arc::clone(self));
        if let Some(response) = early_response {
            state.post(Duration::ZERO, Packet::Response { request_id, response });
        }
        state.record_message(link);
        let answering = runtime.spawn(async move {
            let answer = answer.await;
            network.send_response(request_id, answer);
        });
        if let Some(asked) = state.in_flight.get_mut(&request_id) {
            asked.handler = Some(answering.abort_handle());
        }
    }

    fn send_request(
        self: &Arc<Self>,
        from: NodeInfo,
        to: u64,
        request: Request,
    ) -> PendingResponse {
        let (reply, receiver) = oneshot::channel();
        let mut state = self.state();
        let request_id = state.next_number;
        state.next_number += 1;
        let is_replication = is_replication_request(&request);
        let there = state.endpoints.get(&to).map(|endpoint| endpoint.me.incarnation_id);
        let there = there.filter(|_| state.is_up(from.raft_id, to));
        let is_sent = there.is_some();
        let asked = InFlightRequest {
            from: from.raft_id,
            to,
            reply,
            is_replication,
            is_sent,
            handler: None,
        };
        state.in_flight.insert(request_id, asked);
        match there {
            Some(_) if let Some(response) = planted_bugs::forged_response(&request) => {
                state.post(REFUSED_AFTER, Packet::Response { request_id, response });
            }
            Some(incarnation_id) => {
                let request = planted_bugs::tamper_request(from.raft_id, request);
                let way = (from.raft_id, to);
                let mut at = state.now + state.latency();
                if !(is_replication && state.is_distant() && state.chance(OVERTAKING_REQUESTS)) {
                    at = at.max(state.last_arrival.get(&way).copied().unwrap_or_default());
                    state.last_arrival.insert(way, at);
                }
                let after = at - state.now;
                let sent = RequestPacket { request_id, from, to, incarnation_id, request };
                state.maybe_post_late_copy(&sent);
                state.post(after, Packet::Request(Box::new(sent)));
            }
            None => {
                let error = RpcError::NotSent { why: "the node is unreachable".to_owned() };
                let is_silent =
                    state.link(from.raft_id, to).and_then(|way| state.silent_since(way));
                let timeout = state.silence_max * CONNECT_TIMEOUT_PERCENT / 100;
                let after = if is_silent.is_some() { timeout } else { REFUSED_AFTER };
                state.post(after, Packet::Failure { request_id, error });
            }
        }
        drop(state);
        PendingResponse { network: Arc::clone(self), request_id, receiver }
    }

    fn send_response(&self, request_id: u64, mut response: Response) {
        let mut state = self.state();
        let mut after = state.latency();
        if let Some(asked) = state.in_flight.get(&request_id).filter(|asked| asked.is_replication) {
            let (link, now) = ((asked.from, asked.to), state.now);
            after += state.slow_links.delay(link, &response, now);
            if state.is_distant() {
                let failures = state.conditions.lost / RAFT_LOSSES_PER_FAILED_REQUEST;
                if state.chance(failures) {
                    reach(Situation::PipelinedRequestFailed);
                    let error = no_response("the request timed out");
                    return state.post(after, Packet::Failure { request_id, error });
                }
                note_distant_situation(&response);
                planted_bugs::pipelining::swap_responses(link, &mut response);
            }
        }
        match &response {
            Response::TransactionsFound(_) => reach(Situation::HangingTransactionQuery),
            Response::MarkersWritten(codes)
                if codes.contains(&ErrorCode::TransactionCoordinatorFenced) =>
            {
                reach(Situation::LateMarkerRejected);
            }
            _ => {}
        }
        let response = planted_bugs::tamper_response(response);
        state.post(after, Packet::Response { request_id, response });
    }

    fn cancel(&self, request_id: u64) {
        let mut state = self.state();
        let Some(asked) = state.in_flight.remove(&request_id) else { return };
        if let Some(handler) = asked.handler.filter(|_| asked.is_replication) {
            let after = state.latency();
            state.post(after, Packet::Cancel { to: asked.to, handler });
        }
    }

    fn state(&self) -> MutexGuard<'_, NetworkState> {
        tidelog_base::lock(&self.0)
    }
}

impl NetworkState {
    fn post(&mut self, after: Duration, packet: Packet) {
        let number = self.next_number;
        self.next_number += 1;
        self.packets.insert((self.now + after, number), packet);
    }

    /// Passes a request to its handler. Without a delay, all cuts would be almost simultaneous.
    fn handle(
        &mut self,
        peers: Peers,
        from: NodeInfo,
        request: Request,
    ) -> Pin<Box<dyn Future<Output = Response> + Send>> {
        if !matches!(request, Request::Backup(PeerBackupRequest::Pause { .. })) {
            return Box::pin(peers.handle_request(from, request));
        }
        let is_late = self.chance(LATE_PAUSES);
        let delay = is_late.then(|| self.random.random_range(Duration::ZERO..LATE_PAUSE_DELAY_MAX));
        Box::pin(async move {
            if let Some(delay) = delay {
                sleep(delay).await;
            }
            let resume = planted_bugs::backups::early_resume(&request);
            let response = peers.handle_request(from.clone(), request).await;
            if let Some(resume) = resume {
                peers.handle_request(from, resume).await;
            }
            response
        })
    }

    fn maybe_post_late_copy(&mut self, sent: &RequestPacket) {
        if !matches!(sent.request, Request::WriteMarkers(_) | Request::Verify(_))
            || !self.chance(self.conditions.late_copies)
        {
            return;
        }
        let request = planted_bugs::transactions::tamper_late_copy(sent.request.clone());
        let from = sent.from.clone();
        let copy = RequestPacket { request_id: NOT_AWAITED, from, request, ..*sent };
        let after = self.random.random_range(Duration::ZERO..=LATE_COPY_DELAY_MAX);
        self.post(after, Packet::Request(Box::new(copy)));
    }

    fn latency(&mut self) -> Duration {
        let most = self.conditions.latency_max.as_micros() as u64;
        Duration::from_micros(self.random.random_range(most / 10..=most))
    }

    /// Returns whether followers keep several fetches and reports in flight.
    fn is_distant(&self) -> bool {
        self.round_trip > ROUND_TRIPS[0]
    }

    fn chance(&mut self, in_a_thousand: u32) -> bool {
        in_a_thousand > 0 && self.random.random_range(0..1000) < in_a_thousand
    }

    fn deliver_raft_message(&mut self, message: Message) {
        let (from, to) = (message.from, message.to);
        let is_cut = self.is_dropped(from, to) || !self.is_up(from, to);
        let Some(endpoint) = self.endpoints.get(&message.to).filter(|_| !is_cut) else {
            return self.report_lost(&message);
        };
        if message.get_msg_type() == MessageType::MsgSnapshot {
            let report = TransportReport::Snapshot { raft_id: message.to, delivered: true };
            self.endpoints.get(&message.from).iter().for_each(|sender| sender.raft.report(report));
        }
        let link = (message.from, message.to);
        endpoint.raft.step(message);
        self.record_message(link);
    }

    /// Node `to` tries to reconnect to `from`, whose process has ended.
    fn refuse(&mut self, to: u64, from: u64) {
        if self.endpoints.contains_key(&from) {
            return; // the process has restarted
        }
        if self.is_dropped(to, from) || self.is_response_dropped(to, from) {
            return self.post(self.silence_max, Packet::ConnectionRefused { to, from });
        }
        let heard = self.contacts.get_mut(&(to, from));
        if heard.is_some_and(|heard| std::mem::take(&mut heard.has_connected)) {
            self.endpoints[&to].peers.set_reachable(from, false);
        }
    }

    /// Records that a Raft message, a request or a response has arrived.
    fn record_message(&mut self, (from, to): (u64, u64)) {
        for raft_id in [from, to] {
            *self.message_counts.entry(raft_id).or_default() += 1;
        }
        self.record_contact((from, to));
    }

    /// Records that node `to` received traffic from node `from`.
    fn record_contact(&mut self, (from, to): (u64, u64)) {
        let is_mutual = self.link(from, to).is_some_and(|(from, to)| self.are_connected(from, to));
        let heard = self.contacts.entry((to, from)).or_default();
        heard.any.arrived_at = Some(self.now);
        if is_mutual {
            heard.mutual.arrived_at = Some(self.now);
        }
        if !heard.has_connected
            && let Some(endpoint) = self.endpoints.get(&to)
        {
            heard.has_connected = endpoint.peers.set_reachable(from, true);
        }
    }

    /// Reports a lost Raft message to its sender, as the real transport would.
    fn report_lost(&self, message: &Message) {
        let Some(sender) = self.endpoints.get(&message.from) else { return };
        let raft_id = message.to;
        sender.raft.report(match message.get_msg_type() {
            MessageType::MsgSnapshot => TransportReport::Snapshot { raft_id, delivered: false },
            _ => TransportReport::Unreachable { raft_id },
        });
    }

    /// Returns whether frames from `from` to `to` are dropped on connections that `from` opened.
    /// `is_response_dropped` covers the responses.
    fn is_dropped(&self, from: u64, to: u64) -> bool {
        self.link(from, to).is_some_and(|(from, to)| {
            self.has_any([Block::Packets { from, to }, Block::Connections { from, to }])
        })
    }

    /// Returns whether frames that `to` sends back on connections opened by `from` are dropped.
    fn is_response_dropped(&self, from: u64, to: u64) -> bool {
        self.link(from, to).is_some_and(|(from, to)| {
            self.has_any([Block::Packets { from: to, to: from }, Block::Connections { from, to }])
        })
    }

    fn are_connected(&self, one: i32, other: i32) -> bool {
        [(one, other), (other, one)].into_iter().all(|way| self.silent_since(way).is_none())
    }

    fn has_any(&self, blocks: [Block; 2]) -> bool {
        blocks.iter().any(|block| self.blocks.contains_key(block))
    }

    /// Returns the time since which connections from one `node.id` to another get no
    /// acknowledgements.
    fn silent_since(&self, (from, to): (i32, i32)) -> Option<Duration> {
        let blocks = [
            Block::Packets { from, to },
            Block::Packets { from: to, to: from },
            Block::Connections { from, to },
            Block::Process { node: to },
        ];
        blocks.iter().filter_map(|block| Some(self.blocks.get(block)?.0)).min()
    }

    fn link(&self, from: u64, to: u64) -> Option<(i32, i32)> {
        Some((*self.node_ids.get(&from)?, *self.node_ids.get(&to)?))
    }

    /// Returns whether `from` considers its connections to `to` open.
    fn is_up(&self, from: u64, to: u64) -> bool {
        let Some(way) = self.link(from, to) else { return false };
        match self.silent_since(way) {
            Some(since) => self.now - since <= self.silence_max,
            None => self.endpoints.contains_key(&to),
        }
    }

    fn break_silent_connections(&mut self) {
        if self.blocks.is_empty() {
            return;
        }
        let is_broken =
            |asked: &InFlightRequest| asked.is_sent && !self.is_up(asked.from, asked.to);
        let broken: BTreeSet<u64> = self
            .in_flight
            .iter()
            .filter(|(_, asked)| is_broken(asked))
            .map(|(request_id, _)| *request_id)
            .collect();
        for request_id in broken {
            let error = no_response("the connection broke");
            self.post(Duration::ZERO, Packet::Failure { request_id, error });
        }
    }
}

/// Returns whether this is a replication request, whose handler is aborted once the sender stops
/// waiting.
fn is_replication_request(request: &Request) -> bool {
    matches!(request, Request::Fetch(_) | Request::Repair(_) | Request::DurableOffsets { .. })
}

fn no_response(why: &str) -> RpcError {
    RpcError::NoResponse { why: why.to_owned() }
}

/// The pending response to a request. Dropping it cancels the request.
struct PendingResponse {
    network: Arc<Network>,
    request_id: u64,
    receiver: oneshot::Receiver<Result<Response, RpcError>>,
}

impl PendingResponse {
    async fn wait(mut self) -> Result<Response, RpcError> {
        let answered = (&mut self.receiver).await;
        answered.unwrap_or_else(|_| Err(no_response("this node has stopped")))
    }
}

impl Drop for PendingResponse {
    fn drop(&mut self) {
        self.network.cancel(self.request_id);
    }
}

/// One node's transport to its peers over the simulated network.
pub struct SimTransport {
    pub network: Arc<Network>,
    pub me: NodeInfo,
}

impl SimulatedNetwork for SimTransport {
    fn send(
        &self,
        raft_id: u64,
        request: Request,
    ) -> Pin<Box<dyn Future<Output = Result<Response, RpcError>> + Send>> {
        let answering = self.network.send_request(self.me.clone(), raft_id, request);
        Box::pin(answering.wait())
    }

    fn is_up(&self, raft_id: u64) -> bool {
        self.network.state().is_up(self.me.raft_id, raft_id)
    }

    fn last_received_at(&self, raft_id: u64) -> Option<Instant> {
        let NetworkState { contacts, now, .. } = &mut *self.network.state();
        contacts.get_mut(&(self.me.raft_id, raft_id))?.any.at(*now)
    }

    fn is_inbound_up(&self, raft_id: u64) -> bool {
        let state = self.network.state();
        state.endpoints.contains_key(&raft_id) && state.is_up(raft_id, self.me.raft_id)
    }

    fn pipelined_round_trip(&self) -> Option<Duration> {
        Some(self.network.state().round_trip)
    }

    fn exchanged_at(&self, raft_id: u64) -> Option<Instant> {
        let NetworkState { contacts, now, .. } = &mut *self.network.state();
        contacts.get_mut(&(self.me.raft_id, raft_id))?.mutual.at(*now)
    }
}
