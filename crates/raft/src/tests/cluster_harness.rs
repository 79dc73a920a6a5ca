//! A single-threaded test cluster with a manual clock, a network that can be partitioned, and disks
//! that can crash. Each node runs its real log writer and cold worker, stepped in turn. Nodes can
//! join later, and a wiped node rejoins under the next id.

use std::{
    collections::BTreeSet,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use crossbeam::channel::{Receiver, bounded};
use raft::eraftpb::MessageType;
use rand::{Rng as _, rngs::StdRng};
use tidelog_journal::env::mem::MemFileSystem;

use super::storage_harness::new_fs;
use crate::{
    Bootstrap, ChannelTransport, DesiredMember, DesiredMembership, Envelope, GroupStatus,
    ProposeError, RaftConfig, RaftEvent, RaftMetrics, RaftStatus, Role, StepOutcome, SteppedNode,
    TransportReport,
};

/// A state machine that counts and hashes the entries that it applies, in order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct StateMachine {
    pub(super) applied: u64,
    /// The number of applied entries with data.
    pub(super) count: u64,
    pub(super) hash: u64,
}

/// An applied entry with data: its index, and the state hash before and after it.
pub(super) type Applied = (u64, u64, u64);

impl StateMachine {
    /// Returns the part of the state that does not depend on entries without data.
    fn state(&self) -> (u64, u64) {
        (self.count, self.hash)
    }

    pub(super) fn apply(&mut self, index: u64, data: &[u8]) {
        assert!(index > self.applied, "entries come once, in order");
        self.applied = index;
        self.count += 1;
        for byte in data {
            self.hash = (self.hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut bytes = BytesMut::new();
        bytes.put_u64(self.applied);
        bytes.put_u64(self.count);
        bytes.put_u64(self.hash);
        bytes.freeze()
    }

    pub(super) fn decode(mut bytes: Bytes) -> StateMachine {
        let (applied, count, hash) = (bytes.get_u64(), bytes.get_u64(), bytes.get_u64());
        StateMachine { applied, count, hash }
    }
}

/// One test node, with its disk and its state machine.
pub(super) struct Peer {
    pub(super) fs: MemFileSystem,
    pub(super) config: RaftConfig,
    pub(super) metrics: RaftMetrics,
    /// The running node; `None` while it is down.
    pub(super) running: Option<Running>,
    pub(super) machine: StateMachine,
    /// The term in which the node was last reported to be the leader.
    pub(super) leads: Option<u64>,
    pub(super) dropped: Vec<u64>,
    pub(super) restored: u64,
    /// The number of messages that were delivered to the node.
    pub(super) received: u64,
    /// Whether the application responds to snapshot requests.
    pub(super) takes_snapshots: bool,
    /// Whether the application currently leaves events unread.
    pub(super) is_owner_busy: bool,
    /// Whether the node's disk operations hang without an error.
    pub(super) disk_hangs: bool,
    /// How long the log writer waits for another request before it writes a sync marker.
    pub(super) sync_marker_delay: Duration,
    sync_marker_at: Option<Instant>,
    /// The entries that the node applied, for comparison with other nodes.
    pub(super) applied_entries: Vec<Applied>,
    /// Whether the node's disk was wiped. It can return only under a new id.
    is_wiped: bool,
    /// The term and the version of the desired membership that the node was last given.
    desired_sent: (u64, u64),
}

pub(super) struct Running {
    pub(super) parts: SteppedNode,
    events: Receiver<RaftEvent>,
    outbox: Receiver<Envelope>,
}

impl Running {
    /// Steps each of the node's threads, and acknowledges all events as applied without inspecting
    /// them.
    pub(super) fn turn(&mut self, now: Instant) {
        while self.parts.step_raft(now) {}
        while self.parts.step_log().expect("a disk that works") == StepOutcome::Worked {}
        while self.parts.step_cold().expect("a disk that works") {}
        for event in self.events.try_iter() {
            if let RaftEvent::Committed { index, .. } | RaftEvent::Restore { index, .. } = event {
                self.parts.handle.applied(index);
            }
        }
        self.outbox.try_iter().for_each(drop);
    }

    /// Returns the number of outgoing messages that are queued.
    pub(super) fn sent(&self) -> usize {
        self.outbox.len()
    }
}

/// A group of peers with ids from 1 on, and the network between them.
pub(super) struct Cluster {
    pub(super) peers: Vec<Peer>,
    pub(super) now: Instant,
    pub(super) isolated: BTreeSet<u64>,
    /// The links that are down in one direction, as (from, to).
    pub(super) cuts: BTreeSet<(u64, u64)>,
    pub(super) snapshots_sent: u64,
    pub(super) loses_snapshots: bool,
    /// Whether the sender of a lost snapshot is notified, as a transport should do.
    pub(super) reports_lost_snapshots: bool,
    /// Drops one message after this many more deliveries. Then this becomes `None`, and `lost_from`
    /// is the sender.
    pub(super) loses_next: Option<u64>,
    pub(super) lost_from: u64,
    /// If set, messages are randomly lost, duplicated and delayed.
    pub(super) network_faults: Option<StdRng>,
    /// How long each message takes.
    pub(super) latency: Duration,
    delayed: Vec<(Instant, Envelope)>,
    next_ticket: u64,
    tune: Box<dyn Fn(&mut RaftConfig)>,
    /// The desired membership, which is passed to each leader. If empty, none is set.
    desired: Vec<DesiredMember>,
    desired_version: u64,
    /// The number of steps since any message was sent.
    quiet: u64,
}

impl Cluster {
    /// Creates a cluster whose voters are members from the first index on.
    pub(super) fn new(voters: u64, tune: impl Fn(&mut RaftConfig) + 'static) -> Cluster {
        let mut cluster = Cluster::empty(tune);
        let ids: Vec<u64> = (1..=voters).collect();
        ids.iter().for_each(|_| cluster.add(Bootstrap::Voters(ids.clone())));
        cluster
    }

    /// Creates a cluster with only its founder.
    pub(super) fn found(tune: impl Fn(&mut RaftConfig) + 'static) -> Cluster {
        let mut cluster = Cluster::empty(tune);
        cluster.add(Bootstrap::Founder);
        cluster.desired.push(member(1));
        cluster
    }

    /// Returns the same nodes, restarted from copies of their disks as if all had been killed.
    pub(super) fn fork(&self, tune: impl Fn(&mut RaftConfig) + 'static) -> Cluster {
        let mut cluster = Cluster::empty(tune);
        for peer in &self.peers {
            let fs = peer.fs.fork();
            fs.kill();
            cluster.peers.push(Peer::new(peer.config.clone(), fs));
            cluster.start(peer.config.raft_id);
        }
        cluster.desired.clone_from(&self.desired);
        cluster.next_ticket = self.next_ticket;
        cluster
    }

    fn empty(tune: impl Fn(&mut RaftConfig) + 'static) -> Cluster {
        Cluster {
            peers: Vec::new(),
            now: Instant::now(),
            isolated: BTreeSet::new(),
            cuts: BTreeSet::new(),
            snapshots_sent: 0,
            loses_snapshots: false,
            reports_lost_snapshots: true,
            loses_next: None,
            lost_from: 0,
            network_faults: None,
            latency: Duration::ZERO,
            delayed: Vec::new(),
            next_ticket: 0,
            tune: Box::new(tune),
            desired: Vec::new(),
            desired_version: 0,
            quiet: 0,
        }
    }

    fn add(&mut self, begins: Bootstrap) {
        let raft_id = self.peers.len() as u64 + 1;
        let mut config = RaftConfig::sole_voter(raft_id, PathBuf::from("/data/raft/group-0"));
        config.bootstrap = begins;
        config.settings.segment_bytes = 64 << 10;
        (self.tune)(&mut config);
        self.peers.push(Peer::new(config, new_fs()));
        self.start(raft_id);
    }

    /// Adds a new node to the desired membership, and returns its id.
    pub(super) fn join(&mut self) -> u64 {
        self.add(Bootstrap::Joiner);
        let raft_id = self.peers.len() as u64;
        self.update_desired(|members| members.push(member(raft_id)));
        raft_id
    }

    /// Replaces a node's disk with an empty one, and returns the id under which it rejoins.
    pub(super) fn wipe(&mut self, old: u64) -> u64 {
        let peer = self.peer(old);
        (peer.running, peer.is_wiped) = (None, true);
        self.add(Bootstrap::Joiner);
        let raft_id = self.peers.len() as u64;
        self.update_desired(|members| {
            members.retain(|member| member.raft_id != old);
            members.push(DesiredMember { replaces: Some(old), ..member(raft_id) });
        });
        raft_id
    }

    pub(super) fn is_wiped(&self, raft_id: u64) -> bool {
        self.peers[raft_id as usize - 1].is_wiped
    }

    /// Returns the leader with the highest term, if there is one.
    pub(super) fn newest_leader(&self) -> Option<u64> {
        let leaders = self.peers.iter().filter(|peer| peer.may_plan());
        leaders.max_by_key(|peer| peer.leads).map(|peer| peer.config.raft_id)
    }

    /// Changes the desired membership.
    pub(super) fn update_desired(&mut self, change: impl FnOnce(&mut Vec<DesiredMember>)) {
        change(&mut self.desired);
        self.desired_version += 1;
    }

    /// Returns the ids of the desired members.
    pub(super) fn desired_ids(&self) -> Vec<u64> {
        self.desired.iter().map(|member| member.raft_id).collect()
    }

    pub(super) fn may_vote(&self, raft_id: u64) -> bool {
        self.desired.iter().any(|member| member.raft_id == raft_id && member.may_vote)
    }

    /// Returns the membership as the leader sees it.
    pub(super) fn group(&mut self) -> GroupStatus {
        let leader = self.leader();
        self.peer(leader).group()
    }

    pub(super) fn peer(&mut self, raft_id: u64) -> &mut Peer {
        &mut self.peers[raft_id as usize - 1]
    }

    pub(super) fn start(&mut self, raft_id: u64) {
        let now = self.now;
        self.peer(raft_id).start(now);
    }

    /// Crashes a node. `seed` decides which unsynced writes survive.
    pub(super) fn crash(&mut self, raft_id: u64, seed: u64) {
        let peer = self.peer(raft_id);
        peer.running = None;
        peer.fs.crash(seed);
    }

    /// Advances by one millisecond: steps every node and delivers the messages that are due.
    pub(super) fn step(&mut self) {
        self.now += Duration::from_millis(1);
        for peer in &mut self.peers {
            peer.send_desired(&self.desired, self.desired_version);
            peer.step(self.now);
        }
        let mut envelopes = Vec::new();
        for peer in &self.peers {
            let sent = peer.running.iter().flat_map(|running| running.outbox.try_iter());
            envelopes.extend(sent);
        }
        self.quiet = if envelopes.is_empty() { self.quiet + 1 } else { 0 };
        let envelopes = self.apply_network(envelopes);
        envelopes.into_iter().for_each(|envelope| self.deliver(envelope));
    }

    /// Applies latency and network faults to the sent messages, and returns those that are due now.
    fn apply_network(&mut self, envelopes: Vec<Envelope>) -> Vec<Envelope> {
        let due = self.now + self.latency;
        for envelope in envelopes {
            match self.network_faults.as_mut().map_or(99, |rng| rng.random_range(0..100)) {
                0..3 => self.lose(&envelope),
                3..5 => self.delayed.extend([(due, envelope.clone()), (due, envelope)]),
                5..15 => self.delayed.push((due + Duration::from_millis(1), envelope)),
                _ => self.delayed.push((due, envelope)),
            }
        }
        let is_due = |(due, _): &mut (Instant, Envelope)| *due <= self.now;
        self.delayed.extract_if(.., is_due).map(|(_, envelope)| envelope).collect()
    }

    /// Runs one step, then skips ahead to the next tick if the cluster is idle.
    pub(super) fn step_and_skip_idle(&mut self) {
        self.step();
        if self.quiet > 2 {
            let running = self.peers.iter().filter_map(|peer| peer.running.as_ref());
            let ticks = running.map(|running| running.parts.next_tick());
            let next = ticks.chain(self.delayed.iter().map(|(due, _)| *due)).min();
            let next = next.and_then(|next| next.checked_sub(Duration::from_millis(1)));
            self.now = next.map_or(self.now, |next| next.max(self.now));
        }
    }

    /// Advances by this many milliseconds, skipping idle periods.
    pub(super) fn advance(&mut self, milliseconds: u64) {
        let end = self.now + Duration::from_millis(milliseconds);
        while self.now < end {
            self.step_and_skip_idle();
        }
    }

    pub(super) fn run(&mut self, milliseconds: u64) {
        (0..milliseconds).for_each(|_| self.step());
    }

    /// Steps until a condition holds. Panics if it never does.
    pub(super) fn until(&mut self, what: &str, mut holds: impl FnMut(&mut Cluster) -> bool) {
        for _ in 0..30_000 {
            if holds(self) {
                return;
            }
            self.step_and_skip_idle();
        }
        panic!("never: {what}\n{}", self.describe());
    }

    /// The peer that leads and may plan, waiting for one.
    pub(super) fn leader(&mut self) -> u64 {
        let mut found = None;
        self.until("a leader that may plan", |cluster| {
            let reachable = |peer: &&Peer| !cluster.isolated.contains(&peer.config.raft_id);
            let leaders = cluster.peers.iter().filter(reachable).filter(|peer| peer.may_plan());
            found = leaders.max_by_key(|peer| peer.leads).map(|peer| peer.config.raft_id);
            found.is_some()
        });
        found.expect("a leader")
    }

    /// Proposes `count` entries of `bytes` each to the leader, and waits until they are applied.
    pub(super) fn propose(&mut self, count: u64, bytes: usize) {
        let leader = self.leader();
        let dropped = self.peer(leader).dropped.len();
        for _ in 0..count {
            self.next_ticket += 1;
            let data = Bytes::from(vec![self.next_ticket as u8; bytes]);
            let ticket = self.next_ticket;
            while let Err(refused) = self.peer(leader).propose(data.clone(), ticket) {
                assert!(matches!(refused, ProposeError::Full { .. }), "{refused}");
                self.step();
            }
        }
        let last = self.peer(leader).machine.count + count;
        self.until("the proposals are applied by the leader", |cluster| {
            let peer = cluster.peer(leader);
            // A leader drops proposals during a leadership transfer.
            peer.machine.count >= last || peer.handle_is_idle() || peer.dropped.len() > dropped
        });
    }

    /// Waits until every running node has applied all committed entries.
    pub(super) fn converge(&mut self) {
        self.until("everybody has the same state", |cluster| {
            let leader = cluster.leader();
            let status = cluster.peer(leader).status();
            let state = cluster.peer(leader).machine.state();
            let mut up = cluster.peers.iter().filter(|peer| peer.running.is_some());
            let is_applied = status.applied_index == status.commit_index;
            is_applied && up.all(|peer| peer.machine.state() == state)
        });
    }

    /// Waits until every node except `raft_id` has the leader's state.
    pub(super) fn converge_but(&mut self, raft_id: u64) {
        self.until("everybody else has the same state", |cluster| {
            let leader = cluster.leader();
            let state = cluster.peer(leader).machine.state();
            let mut others = cluster.peers.iter().filter(|peer| peer.config.raft_id != raft_id);
            others.all(|peer| peer.machine.state() == state)
        });
    }

    pub(super) fn describe(&self) -> String {
        let tell = |peer: &Peer| {
            let status = peer.running.as_ref().map(|running| running.parts.handle.status());
            let group = peer.running.as_ref().map(|running| running.parts.handle.group());
            format!("{}: {status:?}\n   {group:?}\n   {:?}", peer.config.raft_id, peer.machine)
        };
        self.peers.iter().map(tell).collect::<Vec<String>>().join("\n")
    }

    fn deliver(&mut self, envelope: Envelope) {
        let (from, to) = (envelope.message.from, envelope.message.to);
        let is_snapshot = envelope.message.get_msg_type() == MessageType::MsgSnapshot;
        self.snapshots_sent += u64::from(is_snapshot);
        if is_snapshot && self.loses_snapshots {
            return self.lose(&envelope);
        }
        if self.loses_next == Some(0) {
            (self.loses_next, self.lost_from) = (None, from);
            return self.lose(&envelope);
        }
        self.loses_next = self.loses_next.map(|left| left - 1);
        let is_cut = self.isolated.contains(&from)
            || self.isolated.contains(&to)
            || self.cuts.contains(&(from, to));
        let receiver = self.peer(to).running.as_ref().filter(|_| !is_cut);
        let delivered = receiver.is_some();
        if let Some(running) = receiver {
            running.parts.handle.step(envelope.message);
        }
        self.peer(to).received += u64::from(delivered);
        let Some(sender) = &self.peer(from).running else { return };
        if is_snapshot {
            sender.parts.handle.report(TransportReport::Snapshot { raft_id: to, delivered });
        } else if !delivered {
            sender.parts.handle.report(TransportReport::Unreachable { raft_id: to });
        }
    }

    /// Drops a message. The sender is notified only if the message carried a snapshot.
    fn lose(&mut self, Envelope { message, .. }: &Envelope) {
        let is_snapshot = message.get_msg_type() == MessageType::MsgSnapshot;
        let sender = self.peers[message.from as usize - 1].running.as_ref();
        if let Some(sender) = sender.filter(|_| is_snapshot && self.reports_lost_snapshots) {
            let report = TransportReport::Snapshot { raft_id: message.to, delivered: false };
            sender.parts.handle.report(report);
        }
    }
}

impl Peer {
    fn new(config: RaftConfig, fs: MemFileSystem) -> Peer {
        Peer {
            fs,
            config,
            metrics: super::metrics(),
            running: None,
            machine: StateMachine::default(),
            leads: None,
            dropped: Vec::new(),
            restored: 0,
            received: 0,
            takes_snapshots: true,
            is_owner_busy: false,
            disk_hangs: false,
            sync_marker_delay: Duration::ZERO,
            sync_marker_at: None,
            applied_entries: Vec::new(),
            is_wiped: false,
            desired_sent: (0, 0),
        }
    }

    fn start(&mut self, now: Instant) {
        let (sender, events) = bounded(16);
        let (transport, outbox) = ChannelTransport::new(self.config.group, 1 << 12);
        let fs = Arc::new(self.fs.clone());
        let metrics = self.metrics.clone();
        let parts =
            SteppedNode::open(self.config.clone(), fs, Box::new(transport), sender, metrics, now);
        self.machine = StateMachine::default();
        (self.leads, self.desired_sent) = (None, (0, 0));
        self.running = Some(Running { parts: parts.expect("a readable disk"), events, outbox });
    }

    pub(super) fn status(&self) -> RaftStatus {
        self.running.as_ref().expect("a running peer").parts.handle.status()
    }

    pub(super) fn group(&self) -> GroupStatus {
        self.running.as_ref().expect("a running peer").parts.handle.group()
    }

    /// Whether a change of members is in its log and not applied.
    pub(super) fn is_changing_members(&self) -> bool {
        let running = self.running.as_ref().expect("a running peer");
        running.parts.node.raw.raft.has_pending_conf()
    }

    /// Passes the desired membership to a leader once per term and change, as the application does.
    fn send_desired(&mut self, desired: &[DesiredMember], version: u64) {
        let (Some(term), Some(running)) = (self.leads, &self.running) else { return };
        if !desired.is_empty() && self.desired_sent != (term, version) {
            self.desired_sent = (term, version);
            running
                .parts
                .handle
                .set_desired_members(DesiredMembership { members: desired.to_vec() });
        }
    }

    pub(super) fn may_plan(&self) -> bool {
        self.running.is_some() && self.leads.is_some()
    }

    pub(super) fn propose(&mut self, data: Bytes, ticket: u64) -> Result<(), ProposeError> {
        let term = self.leads.unwrap_or_default();
        let running = self.running.as_ref().expect("a running peer");
        running.parts.handle.propose(term, data, ticket)
    }

    fn handle_is_idle(&self) -> bool {
        let status = self.status();
        status.role != Role::Leader
    }

    /// Steps each of the node's threads, and lets the application handle the events.
    pub(super) fn step(&mut self, now: Instant) {
        let Some(running) = &mut self.running else { return };
        while running.parts.step_raft(now) {}
        let mut written =
            Ok(if self.disk_hangs { StepOutcome::Blocked } else { StepOutcome::Worked });
        while matches!(written, Ok(StepOutcome::Worked)) {
            if !running.parts.node.channels.requests.is_empty() {
                self.sync_marker_at = Some(now + self.sync_marker_delay);
            } else if self.sync_marker_at.is_some_and(|at| now < at) {
                break;
            }
            written = running.parts.step_log();
        }
        let mut read = if self.disk_hangs { Ok(false) } else { running.parts.step_cold() };
        while matches!(read, Ok(true)) {
            read = running.parts.step_cold();
        }
        if written.is_err() || read.is_err() {
            assert!(self.fs.is_off(), "{written:?} {read:?} on a machine that is on");
            self.running = None;
            return;
        }
        running.parts.step_raft(now);
        if self.is_owner_busy {
            return;
        }
        let events: Vec<RaftEvent> = running.events.try_iter().collect();
        events.into_iter().for_each(|event| self.on_event(event));
    }

    fn on_event(&mut self, event: RaftEvent) {
        let Some(running) = &self.running else { return };
        let handle = &running.parts.handle;
        match event {
            RaftEvent::Leader { term } => self.leads = Some(term),
            RaftEvent::Follower { .. } => self.leads = None,
            RaftEvent::Committed { index, data, .. } => {
                let before = self.machine.hash;
                self.machine.apply(index, &data);
                self.applied_entries.push((index, before, self.machine.hash));
                handle.applied(index);
            }
            RaftEvent::Restore { index, data, .. } => {
                self.machine = StateMachine::decode(data);
                assert_eq!(self.machine.applied, index);
                self.restored += 1;
                handle.applied(index);
            }
            RaftEvent::SnapshotRequested { .. } if !self.takes_snapshots => {}
            RaftEvent::SnapshotRequested { index } => {
                // Entries without data change nothing.
                self.machine.applied = self.machine.applied.max(index);
                handle.snapshot(self.machine.applied, self.machine.encode());
            }
            RaftEvent::ProposalDropped { tickets } => {
                self.dropped.extend(tickets);
                handle.resume().expect("room in the queue");
            }
        }
    }
}

/// A member that may vote.
pub(super) fn member(raft_id: u64) -> DesiredMember {
    DesiredMember { raft_id, may_vote: true, replaces: None, rack: None }
}
