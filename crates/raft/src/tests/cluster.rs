//! Some nodes in one thread: a clock that the test moves, a network that it cuts, and disks that it
//! crashes. Every node has its real log writer and cold worker, stepped in turn. Nodes join later,
//! and are wiped: then they come back under the next id.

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

use super::store::machine;
use crate::{
    Begins, ChannelTransport, Envelope, Event, GroupStatus, ProposeError, RaftConfig, RaftMetrics,
    RaftStatus, Report, Role, Step, SteppedNode, Wanted, WantedMember,
};

/// A state machine that remembers what it was given, in order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Machine {
    pub(super) applied: u64,
    /// Entries with data, and a hash over them all.
    pub(super) count: u64,
    pub(super) hash: u64,
}

/// An entry with data that a machine applied: its index, and the state before and after it.
pub(super) type Applied = (u64, u64, u64);

impl Machine {
    /// What does not depend on entries without data.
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

    pub(super) fn decode(mut bytes: Bytes) -> Machine {
        let (applied, count, hash) = (bytes.get_u64(), bytes.get_u64(), bytes.get_u64());
        Machine { applied, count, hash }
    }
}

/// One node, its machine and its state machine.
pub(super) struct Peer {
    pub(super) fs: MemFileSystem,
    pub(super) config: RaftConfig,
    pub(super) metrics: RaftMetrics,
    /// `None` while it is down.
    pub(super) running: Option<Running>,
    pub(super) machine: Machine,
    /// The term it may plan in, as it was told.
    pub(super) leads: Option<u64>,
    pub(super) dropped: Vec<u64>,
    pub(super) restored: u64,
    /// Whether it answers a wish for a snapshot.
    pub(super) takes_snapshots: bool,
    /// Its owner takes no events for now.
    pub(super) is_owner_busy: bool,
    /// Whatever it asks of its disk takes for ever, and nothing says so.
    pub(super) disk_hangs: bool,
    /// How long its log writer waits for more before it vouches for what it wrote.
    pub(super) vouches_after: Duration,
    vouches_at: Option<Instant>,
    /// What it applied, for whoever compares it with others.
    pub(super) trail: Vec<Applied>,
    /// Its disk is gone: it comes back under another id only.
    is_wiped: bool,
    /// The term in which it was told who is wanted, and which of the wishes.
    told: (u64, u64),
}

pub(super) struct Running {
    pub(super) parts: SteppedNode,
    events: Receiver<Event>,
    outbox: Receiver<Envelope>,
}

impl Running {
    /// Every thread has its turn, and the owner applies what it is told without looking at it.
    pub(super) fn turn(&mut self, now: Instant) {
        while self.parts.step_raft(now) {}
        while self.parts.step_log().expect("a disk that works") == Step::Worked {}
        while self.parts.step_cold().expect("a disk that works") {}
        for event in self.events.try_iter() {
            if let Event::Committed { index, .. } | Event::Restore { index, .. } = event {
                self.parts.handle.applied(index);
            }
        }
        self.outbox.try_iter().for_each(drop);
    }

    /// Messages that are on their way.
    pub(super) fn sent(&self) -> usize {
        self.outbox.len()
    }
}

/// A group of peers with ids from 1 on, and the network between them.
pub(super) struct Cluster {
    pub(super) peers: Vec<Peer>,
    pub(super) now: Instant,
    pub(super) isolated: BTreeSet<u64>,
    /// Links that are cut in one direction: from, to.
    pub(super) cuts: BTreeSet<(u64, u64)>,
    pub(super) snapshots_sent: u64,
    pub(super) loses_snapshots: bool,
    /// Whether the senders of lost snapshots are told, as a transport should.
    pub(super) tells_of_snapshots: bool,
    /// The next message but so many is lost; then this is `None`, and the sender is known.
    pub(super) loses_next: Option<u64>,
    pub(super) lost_from: u64,
    /// Loses, doubles and delays messages.
    pub(super) trouble: Option<StdRng>,
    /// How long each message takes.
    pub(super) latency: Duration,
    delayed: Vec<(Instant, Envelope)>,
    next_ticket: u64,
    tune: Box<dyn Fn(&mut RaftConfig)>,
    /// Who should be in the group; whoever leads is told. Nobody is before anybody joined.
    wanted: Vec<WantedMember>,
    wishes: u64,
    /// Steps since anything was sent.
    quiet: u64,
}

impl Cluster {
    /// Voters that are there from the first index on.
    pub(super) fn new(voters: u64, tune: impl Fn(&mut RaftConfig) + 'static) -> Cluster {
        let mut cluster = Cluster::empty(tune);
        let ids: Vec<u64> = (1..=voters).collect();
        ids.iter().for_each(|_| cluster.add(Begins::Together(ids.clone())));
        cluster
    }

    /// A founder, alone.
    pub(super) fn found(tune: impl Fn(&mut RaftConfig) + 'static) -> Cluster {
        let mut cluster = Cluster::empty(tune);
        cluster.add(Begins::Founder);
        cluster.wanted.push(member(1));
        cluster
    }

    /// The same nodes, started again from a copy of their disks after somebody killed them all.
    pub(super) fn fork(&self, tune: impl Fn(&mut RaftConfig) + 'static) -> Cluster {
        let mut cluster = Cluster::empty(tune);
        for peer in &self.peers {
            let fs = peer.fs.fork();
            fs.kill();
            cluster.peers.push(Peer::new(peer.config.clone(), fs));
            cluster.start(peer.config.raft_id);
        }
        cluster.wanted.clone_from(&self.wanted);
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
            tells_of_snapshots: true,
            loses_next: None,
            lost_from: 0,
            trouble: None,
            latency: Duration::ZERO,
            delayed: Vec::new(),
            next_ticket: 0,
            tune: Box::new(tune),
            wanted: Vec::new(),
            wishes: 0,
            quiet: 0,
        }
    }

    fn add(&mut self, begins: Begins) {
        let raft_id = self.peers.len() as u64 + 1;
        let mut config = RaftConfig::sole_voter(raft_id, PathBuf::from("/data/raft/group-0"));
        config.begins = begins;
        config.settings.segment_bytes = 64 << 10;
        (self.tune)(&mut config);
        self.peers.push(Peer::new(config, machine()));
        self.start(raft_id);
    }

    /// A new node that is to become a member; returns its id.
    pub(super) fn join(&mut self) -> u64 {
        self.add(Begins::Joiner);
        let raft_id = self.peers.len() as u64;
        self.want(|members| members.push(member(raft_id)));
        raft_id
    }

    /// The node's disk is replaced by an empty one; returns the id under which it joins again.
    pub(super) fn wipe(&mut self, old: u64) -> u64 {
        let peer = self.peer(old);
        (peer.running, peer.is_wiped) = (None, true);
        self.add(Begins::Joiner);
        let raft_id = self.peers.len() as u64;
        self.want(|members| {
            members.retain(|member| member.raft_id != old);
            members.push(WantedMember { replaces: Some(old), ..member(raft_id) });
        });
        raft_id
    }

    pub(super) fn is_wiped(&self, raft_id: u64) -> bool {
        self.peers[raft_id as usize - 1].is_wiped
    }

    /// Whoever leads in the highest term, if anybody does.
    pub(super) fn newest_leader(&self) -> Option<u64> {
        let leaders = self.peers.iter().filter(|peer| peer.may_plan());
        leaders.max_by_key(|peer| peer.leads).map(|peer| peer.config.raft_id)
    }

    /// Changes who is wanted.
    pub(super) fn want(&mut self, change: impl FnOnce(&mut Vec<WantedMember>)) {
        change(&mut self.wanted);
        self.wishes += 1;
    }

    /// Ids of everybody who is wanted.
    pub(super) fn wanted(&self) -> Vec<u64> {
        self.wanted.iter().map(|member| member.raft_id).collect()
    }

    pub(super) fn may_vote(&self, raft_id: u64) -> bool {
        self.wanted.iter().any(|member| member.raft_id == raft_id && member.may_vote)
    }

    /// The members as the leader has them.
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

    /// The process dies; what was written and not synced is on the disk or not, as `seed` says.
    pub(super) fn crash(&mut self, raft_id: u64, seed: u64) {
        let peer = self.peer(raft_id);
        peer.running = None;
        peer.fs.crash(seed);
    }

    /// One millisecond: everybody works, and what was sent arrives.
    pub(super) fn step(&mut self) {
        self.now += Duration::from_millis(1);
        for peer in &mut self.peers {
            peer.tell_wanted(&self.wanted, self.wishes);
            peer.step(self.now);
        }
        let mut envelopes = Vec::new();
        for peer in &self.peers {
            let sent = peer.running.iter().flat_map(|running| running.outbox.try_iter());
            envelopes.extend(sent);
        }
        self.quiet = if envelopes.is_empty() { self.quiet + 1 } else { 0 };
        let envelopes = self.upset(envelopes);
        envelopes.into_iter().for_each(|envelope| self.deliver(envelope));
    }

    /// What arrives in this millisecond, after what the network made of what was sent.
    fn upset(&mut self, envelopes: Vec<Envelope>) -> Vec<Envelope> {
        let due = self.now + self.latency;
        for envelope in envelopes {
            match self.trouble.as_mut().map_or(99, |rng| rng.random_range(0..100)) {
                0..3 => self.lose(&envelope),
                3..5 => self.delayed.extend([(due, envelope.clone()), (due, envelope)]),
                5..15 => self.delayed.push((due + Duration::from_millis(1), envelope)),
                _ => self.delayed.push((due, envelope)),
            }
        }
        let is_due = |(due, _): &mut (Instant, Envelope)| *due <= self.now;
        self.delayed.extract_if(.., is_due).map(|(_, envelope)| envelope).collect()
    }

    /// One step, and on to the next tick where nothing would happen before it.
    pub(super) fn leap(&mut self) {
        self.step();
        if self.quiet > 2 {
            let running = self.peers.iter().filter_map(|peer| peer.running.as_ref());
            let ticks = running.map(|running| running.parts.next_tick());
            let next = ticks.chain(self.delayed.iter().map(|(due, _)| *due)).min();
            let next = next.and_then(|next| next.checked_sub(Duration::from_millis(1)));
            self.now = next.map_or(self.now, |next| next.max(self.now));
        }
    }

    /// Leaps over so much time.
    pub(super) fn pass(&mut self, milliseconds: u64) {
        let end = self.now + Duration::from_millis(milliseconds);
        while self.now < end {
            self.leap();
        }
    }

    pub(super) fn run(&mut self, milliseconds: u64) {
        (0..milliseconds).for_each(|_| self.step());
    }

    /// Steps until something holds.
    pub(super) fn until(&mut self, what: &str, mut holds: impl FnMut(&mut Cluster) -> bool) {
        for _ in 0..30_000 {
            if holds(self) {
                return;
            }
            self.leap();
        }
        panic!("never: {what}\n{}", self.tell());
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

    /// Proposes `count` entries of `bytes` to the leader, and waits for their commitment.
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
            // A leader that hands over drops what comes meanwhile.
            peer.machine.count >= last || peer.handle_is_idle() || peer.dropped.len() > dropped
        });
    }

    /// Everybody up has applied the same, and all of it.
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

    /// Everybody but one has applied the same.
    pub(super) fn converge_but(&mut self, raft_id: u64) {
        self.until("everybody else has the same state", |cluster| {
            let leader = cluster.leader();
            let state = cluster.peer(leader).machine.state();
            let mut others = cluster.peers.iter().filter(|peer| peer.config.raft_id != raft_id);
            others.all(|peer| peer.machine.state() == state)
        });
    }

    pub(super) fn tell(&self) -> String {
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
        let Some(sender) = &self.peer(from).running else { return };
        if is_snapshot {
            sender.parts.handle.report(Report::Snapshot { raft_id: to, delivered });
        } else if !delivered {
            sender.parts.handle.report(Report::Unreachable { raft_id: to });
        }
    }

    /// A message gets lost. Nobody is told, unless it has a snapshot.
    fn lose(&mut self, Envelope { message, .. }: &Envelope) {
        let is_snapshot = message.get_msg_type() == MessageType::MsgSnapshot;
        let sender = self.peers[message.from as usize - 1].running.as_ref();
        if let Some(sender) = sender.filter(|_| is_snapshot && self.tells_of_snapshots) {
            let report = Report::Snapshot { raft_id: message.to, delivered: false };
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
            machine: Machine::default(),
            leads: None,
            dropped: Vec::new(),
            restored: 0,
            takes_snapshots: true,
            is_owner_busy: false,
            disk_hangs: false,
            vouches_after: Duration::ZERO,
            vouches_at: None,
            trail: Vec::new(),
            is_wiped: false,
            told: (0, 0),
        }
    }

    fn start(&mut self, now: Instant) {
        let (sender, events) = bounded(16);
        let (transport, outbox) = ChannelTransport::new(self.config.group, 1 << 12);
        let fs = Arc::new(self.fs.clone());
        let metrics = self.metrics.clone();
        let parts =
            SteppedNode::open(self.config.clone(), fs, Box::new(transport), sender, metrics, now);
        self.machine = Machine::default();
        (self.leads, self.told) = (None, (0, 0));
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

    /// As an owner does: each new leader is told, and told again after each change.
    fn tell_wanted(&mut self, wanted: &[WantedMember], wishes: u64) {
        let (Some(term), Some(running)) = (self.leads, &self.running) else { return };
        if !wanted.is_empty() && self.told != (term, wishes) {
            self.told = (term, wishes);
            running.parts.handle.want(Wanted { members: wanted.to_vec() });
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

    /// Every thread has its turn, and the owner takes what it is told.
    pub(super) fn step(&mut self, now: Instant) {
        let Some(running) = &mut self.running else { return };
        while running.parts.step_raft(now) {}
        let mut written = Ok(if self.disk_hangs { Step::Blocked } else { Step::Worked });
        while matches!(written, Ok(Step::Worked)) {
            if !running.parts.node.links.requests.is_empty() {
                self.vouches_at = Some(now + self.vouches_after);
            } else if self.vouches_at.is_some_and(|at| now < at) {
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
        let events: Vec<Event> = running.events.try_iter().collect();
        events.into_iter().for_each(|event| self.on_event(event));
    }

    fn on_event(&mut self, event: Event) {
        let Some(running) = &self.running else { return };
        let handle = &running.parts.handle;
        match event {
            Event::Leader { term } => self.leads = Some(term),
            Event::Follower { .. } => self.leads = None,
            Event::Committed { index, data, .. } => {
                let before = self.machine.hash;
                self.machine.apply(index, &data);
                self.trail.push((index, before, self.machine.hash));
                handle.applied(index);
            }
            Event::Restore { index, data, .. } => {
                self.machine = Machine::decode(data);
                assert_eq!(self.machine.applied, index);
                self.restored += 1;
                handle.applied(index);
            }
            Event::SnapshotWanted { .. } if !self.takes_snapshots => {}
            Event::SnapshotWanted { index } => {
                // Entries without data change nothing.
                self.machine.applied = self.machine.applied.max(index);
                handle.snapshot(self.machine.applied, self.machine.encode());
            }
            Event::ProposalDropped { tickets } => {
                self.dropped.extend(tickets);
                handle.resume().expect("room in the queue");
            }
        }
    }
}

/// A member that may vote.
pub(super) fn member(raft_id: u64) -> WantedMember {
    WantedMember { raft_id, may_vote: true, replaces: None, rack: None }
}
