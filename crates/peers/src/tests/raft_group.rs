//! Tests that three new nodes on loopback form one metadata Raft group, which survives the loss of
//! its leader.

use std::{
    future::Future,
    net::TcpListener,
    pin::Pin,
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use crossbeam::channel::{Receiver, bounded};
use prometheus::Registry;
use tempfile::TempDir;
use tidelog_base::lock;
use tidelog_journal::env::os_file_system::StdFileSystem;
use tidelog_peers::{
    Formed, KnownPeer, NodeInfo, PeerMetrics, PeerService, Peers, Request, Response,
};
use tidelog_raft::{
    Bootstrap, DesiredMember, DesiredMembership, RaftConfig, RaftEvent, RaftHandle, RaftMetrics,
    RaftNode, Role,
};
use tidelog_testkit::check_speed;
use tidelog_types::{BrokerId, Uuid};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Gives an election timeout of half a second, as in a cluster on busy machines.
const TICK_MS: u64 = 34;

fn eventually(what: &str, mut condition: impl FnMut() -> bool) -> Duration {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < TEST_TIMEOUT, "never: {what}");
        thread::sleep(Duration::from_millis(2));
    }
    began.elapsed()
}

struct Node {
    peers: Peers,
    raft: RaftHandle,
    /// The state machine: everything that was committed.
    numbers: Arc<Mutex<Vec<u32>>>,
    _dir: TempDir,
}

struct NotLeaderService;

impl PeerService for NotLeaderService {
    fn handle(&self, _: &NodeInfo, _: Request) -> Pin<Box<dyn Future<Output = Response> + Send>> {
        Box::pin(async { Response::NotLeader { leader: None } })
    }
}

impl Node {
    fn start(number: u8, listener: TcpListener, seeds: Vec<String>) -> Node {
        let address = listener.local_addr().expect("a bound socket").to_string();
        let raft_id = 100 + u64::from(number);
        let me = NodeInfo {
            cluster_id: None,
            node_id: BrokerId(i32::from(number)),
            raft_id,
            directory_id: Uuid([number; 16]),
            incarnation_id: Uuid([number; 16]),
            address,
            seeds,
            is_new: true,
            generation: 0,
            version_max: tidelog_peers::PROTOCOL_VERSION,
        };
        let metrics = PeerMetrics::register(&Registry::new()).expect("new names");
        let peers = Peers::start(me, listener, None, metrics).expect("a thread");
        let begins = match peers.form(&mut || Uuid([9; 16])).expect("a cluster") {
            Formed::Founded { .. } => Bootstrap::Founder,
            Formed::Joined { .. } => Bootstrap::Joiner,
        };
        let dir = TempDir::new().expect("a directory");
        let mut config = RaftConfig::sole_voter(raft_id, dir.path().join("group-0"));
        config.bootstrap = begins;
        config.settings.tick_ms = TICK_MS;
        let (sender, events) = bounded(1024);
        let metrics = RaftMetrics::register(&Registry::new()).expect("new names");
        let fs = Arc::new(StdFileSystem);
        let raft = RaftNode::start(config, fs, peers.transport(), sender, metrics);
        let raft = raft.expect("an empty directory");
        peers.attach(raft.clone(), Arc::new(NotLeaderService), peers.runtime());
        let numbers = Arc::new(Mutex::new(Vec::new()));
        let (owner, state) = (raft.clone(), Arc::clone(&numbers));
        thread::spawn(move || apply(&events, &owner, &state));
        Node { peers, raft, numbers, _dir: dir }
    }

    fn leads(&self) -> bool {
        self.raft.status().role == Role::Leader
    }

    fn numbers(&self) -> Vec<u32> {
        lock(&self.numbers).clone()
    }

    fn stop(&self) {
        self.raft.shutdown().expect("no thread panicked");
        self.peers.stop();
    }
}

fn apply(events: &Receiver<RaftEvent>, raft: &RaftHandle, state: &Mutex<Vec<u32>>) {
    let number = |bytes: &[u8]| u32::from_le_bytes(bytes.try_into().expect("four bytes"));
    let mut applied = 0;
    for event in events {
        let mut numbers = lock(state);
        match event {
            RaftEvent::Committed { index, data, .. } => {
                // Skip duplicates: the test proposes a number again if it does not see the commit.
                if numbers.last() < Some(&number(&data)) {
                    numbers.push(number(&data));
                }
                applied = index;
                raft.applied(index);
            }
            RaftEvent::Restore { index, data, .. } => {
                *numbers = data.chunks(4).map(number).collect();
                applied = index;
                raft.applied(index);
            }
            RaftEvent::SnapshotRequested { index } => {
                // Entries without data change nothing.
                applied = applied.max(index);
                let bytes: Vec<u8> = numbers.iter().flat_map(|n| n.to_le_bytes()).collect();
                raft.snapshot(applied, bytes.into());
            }
            RaftEvent::ProposalDropped { .. } => raft.resume().expect("room"),
            RaftEvent::Leader { .. } | RaftEvent::Follower { .. } => {}
        }
    }
}

/// Proposes a number until a leader commits it, as a client would.
fn commit(nodes: &[&Node], number: u32) {
    eventually("it is committed", || {
        if let Some(leader) = nodes.iter().find(|node| node.leads()) {
            let data = Bytes::copy_from_slice(&number.to_le_bytes());
            let term = leader.raft.status().term;
            if leader.raft.propose(term, data, 0).is_ok() {
                let deadline = Instant::now() + Duration::from_secs(2);
                while leader.leads() && Instant::now() < deadline {
                    if leader.numbers().contains(&number) {
                        return true;
                    }
                    thread::yield_now();
                }
            }
        }
        false
    });
}

#[test]
fn three_new_nodes_become_one_group_that_outlives_its_leader() {
    let listeners = [1, 2, 3].map(|_| TcpListener::bind("127.0.0.1:0").expect("a free port"));
    let addresses = listeners.each_ref().map(|l| l.local_addr().expect("bound").to_string());
    let mut number = 0;
    let starting = listeners.map(|listener| {
        number += 1;
        let (number, seeds) = (number, addresses.to_vec());
        thread::spawn(move || Node::start(number, listener, seeds))
    });
    let nodes = starting.map(|node| node.join().expect("no panic"));
    eventually("the founder leads", || nodes[0].leads());
    let all: Vec<&Node> = nodes.iter().collect();
    (0..20).for_each(|number| commit(&all, number));
    let member = |raft_id| DesiredMember { raft_id, may_vote: true, replaces: None, rack: None };
    let wanted = DesiredMembership { members: [101, 102, 103].map(member).to_vec() };
    eventually("all vote", || {
        // Each new leader needs the desired membership again.
        nodes
            .iter()
            .filter(|node| node.leads())
            .for_each(|node| node.raft.set_desired_members(wanted.clone()));
        nodes.iter().all(|node| node.raft.group().voters == [101, 102, 103])
    });
    (20..40).for_each(|number| commit(&all, number));
    let expected: Vec<u32> = (0..40).collect();
    for node in &nodes {
        eventually("everybody has everything", || node.numbers() == expected);
        node.peers.set_members(
            (0..3)
                .map(|place| KnownPeer {
                    raft_id: 101 + place as u64,
                    node_id: BrokerId(1 + place as i32),
                    address: addresses[place].clone(),
                })
                .collect(),
        );
    }
    let mut leader = 0;
    eventually("somebody leads", || {
        nodes.iter().position(Node::leads).inspect(|place| leader = *place).is_some()
    });
    nodes[leader].stop();
    let rest: Vec<&Node> = (0..3).filter(|place| *place != leader).map(|p| &nodes[p]).collect();
    let took = eventually("another one leads", || rest.iter().any(|node| node.leads()));
    check_speed("the election", took, Duration::from_secs(5));
    commit(&rest, 40);
    for node in rest {
        eventually("both have it", || node.numbers().last() == Some(&40));
        node.stop();
    }
}
