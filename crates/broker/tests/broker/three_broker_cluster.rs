//! Tests of three brokers that communicate over real sockets, each on an in-memory disk.

use std::{
    collections::BTreeSet,
    net::TcpListener,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use prometheus::Registry;
use tidelog_broker::{BrokerIdentity, mirror::Sources, random_uuid, remote_store::RemoteParts};
use tidelog_journal::env::mem::MemFileSystem;
use tidelog_peers::{Formed, NodeInfo, PeerMetrics, Peers};
use tidelog_protocol::kafka_protocol::messages::{
    FindCoordinatorRequest, InitProducerIdRequest, UnregisterBrokerRequest,
};
use tidelog_raft::{Bootstrap, Role};
use tidelog_types::BrokerId;

use crate::{
    harness::{BrokerTest, Member, NoSources, endpoint, text},
    transactional_producer::retry,
};

/// Long timeouts and no leader balancing, so that a stall changes no leader or ISR. A test of a
/// timeout overrides it.
const SETTINGS: &[(&str, &str)] = &[
    ("broker.session.timeout.ms", "600000"),
    ("replica.lag.time.max.ms", "600000"),
    ("raft.sync.timeout.ms", "600000"),
    ("auto.leader.rebalance.enable", "false"),
    ("broker.heartbeat.interval.ms", "100"),
    ("raft.tick.ms", "34"),
    ("default.replication.factor", "1"),
    ("min.insync.replicas", "1"),
];

/// One broker of the cluster, with its peer connections.
pub struct Node {
    pub id: i32,
    pub test: BrokerTest,
    peers: Peers,
}

impl Node {
    fn leads(&self) -> bool {
        self.test.raft.status().role == Role::Leader
    }

    /// Stops the node without a controlled shutdown, as a crash would.
    pub fn kill(&self) {
        self.peers.stop();
        self.test.raft.shutdown().expect("it was running");
    }

    fn alive(&self) -> BTreeSet<i32> {
        self.test.metadata(12).brokers.iter().map(|broker| broker.node_id.0).collect()
    }

    /// Counts the leaderless partitions in a Metadata response.
    fn leaderless(&self) -> usize {
        let metadata = self.test.metadata(12);
        let partitions = metadata.topics.iter().flat_map(|topic| &topic.partitions);
        partitions.filter(|partition| partition.leader_id.0 == -1).count()
    }

    /// Returns the number of leaderless partitions that the metrics report.
    fn leaderless_metric(&self) -> usize {
        self.test.broker.refresh_metrics();
        self.test.metric("tidelog_partitions_without_leader") as usize
    }

    /// Returns the error code and leader that this broker reports for a topic's first partition.
    fn leader(&self, topic: &str) -> (i16, i32) {
        let metadata = self.test.metadata(12);
        let found = metadata.topics.iter().find(|t| t.name.as_ref().is_some_and(|n| **n == *topic));
        let partition = &found.expect("the topic").partitions[0];
        (partition.error_code, partition.leader_id.0)
    }
}

impl Drop for Node {
    /// Stops the heartbeats too. A broker that gives up on its cluster ends the whole process.
    fn drop(&mut self) {
        self.peers.stop();
    }
}

pub fn start_three_nodes() -> Vec<Node> {
    start_three_nodes_with(&[])
}

pub fn start_three_nodes_with(settings: &[(&'static str, &'static str)]) -> Vec<Node> {
    start_three_nodes_with_store(settings, None)
}

pub fn start_three_nodes_with_store(
    settings: &[(&'static str, &'static str)],
    remote: Option<RemoteParts>,
) -> Vec<Node> {
    start_three_nodes_with_sources(settings, remote, Arc::new(NoSources))
}

pub fn start_three_nodes_with_sources(
    settings: &[(&'static str, &'static str)],
    remote: Option<RemoteParts>,
    sources: Arc<dyn Sources>,
) -> Vec<Node> {
    let bind = |_| TcpListener::bind("127.0.0.1:0").expect("a free port");
    let listeners: Vec<TcpListener> = (0..3).map(bind).collect();
    let address = |listener: &TcpListener| listener.local_addr().expect("bound").to_string();
    let seeds: Vec<String> = listeners.iter().map(address).collect();
    let start = |(listener, node_id): (TcpListener, i32)| {
        let (seeds, settings, remote) = (seeds.clone(), settings.to_vec(), remote.clone());
        let sources = Arc::clone(&sources);
        thread::spawn(move || start(listener, node_id, seeds, &settings, remote, sources))
    };
    let starting: Vec<_> = listeners.into_iter().zip(1..).map(start).collect();
    starting.into_iter().map(|node| node.join().expect("a node")).collect()
}

fn start(
    listener: TcpListener,
    node_id: i32,
    seeds: Vec<String>,
    set: &[(&str, &str)],
    remote: Option<RemoteParts>,
    sources: Arc<dyn Sources>,
) -> Node {
    let port = listener.local_addr().expect("bound").port();
    let (directory_id, incarnation_id) = (random_uuid(), random_uuid());
    let raft_id = 100 + u64::try_from(node_id).expect("a small number");
    let me = NodeInfo {
        cluster_id: None,
        node_id: BrokerId(node_id),
        raft_id,
        directory_id,
        incarnation_id,
        address: format!("127.0.0.1:{port}"),
        seeds,
        is_new: true,
        generation: 0,
        version_max: tidelog_peers::PROTOCOL_VERSION,
    };
    let metrics = PeerMetrics::register(&Registry::new()).expect("new names");
    let peers = Peers::start(me, listener, None, metrics).expect("a thread");
    let (cluster_id, begins) = match peers.form(&mut random_uuid).expect("a cluster") {
        Formed::Founded { cluster_id } => (cluster_id, Bootstrap::Founder),
        Formed::Joined { cluster_id } => (cluster_id, Bootstrap::Joiner),
    };
    let client_port = 9091 + u16::try_from(node_id).expect("a small number");
    let endpoints = vec![endpoint("PLAINTEXT", client_port), endpoint("CONTROLLER", port)];
    let node_id = BrokerId(node_id);
    let identity = BrokerIdentity { cluster_id, node_id, directory_id, incarnation_id, endpoints };
    let transport = peers.transport();
    let member = Member {
        identity,
        raft_id,
        begins,
        peers: Some(peers.clone()),
        transport,
        remote,
        sources,
    };
    let node_setting = ("node.id", node_id.to_string());
    let settings = [SETTINGS, set, &[(node_setting.0, node_setting.1.as_str())]].concat();
    let test = BrokerTest::start_as(member, MemFileSystem::new(), &settings);
    Node { id: node_id.0, test, peers }
}

#[track_caller]
pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < Duration::from_secs(45), "{what}: not after 45 s");
        thread::sleep(Duration::from_millis(5));
    }
}

pub fn voters(node: &Node) -> usize {
    node.test.raft.group().voters.len()
}

#[test]
fn every_broker_accepts_every_request() {
    let nodes = start_three_nodes();
    wait_until("three are there", || nodes.iter().all(|node| node.alive().len() == 3));
    let mut producer_ids = BTreeSet::new();
    for (node, name) in nodes.iter().zip(["a", "b", "c"]) {
        node.test.create_topic(name, 3, &[("retention.ms", "1000")]);
        assert_eq!(node.leader(name).0, 0, "it can be used at once where it was created");
        // These requests wait only 2 s for the controller.
        retry(|| (node.test.metadata_of(&format!("{name}-by-asking")), ()));
        let request = FindCoordinatorRequest::default().with_coordinator_keys(vec![text("group")]);
        retry(|| (node.test.call(4, &request).coordinators[0].error_code, ()));
        let request = InitProducerIdRequest::default().with_transactional_id(None);
        let producer_id = retry(|| {
            let given = node.test.call(4, &request);
            (given.error_code, given.producer_id.0)
        });
        assert!(producer_ids.insert(producer_id), "an id was given twice");
    }
    let unregister = UnregisterBrokerRequest::default().with_broker_id(7.into());
    for node in &nodes {
        let refused = node.test.call(0, &unregister).error_message.expect("a reason");
        assert_eq!(refused.as_str(), "Broker 7 is not registered.");
    }
    let topics = |node: &Node| node.test.metadata(12).topics;
    wait_until("all know the same", || nodes.iter().all(|n| topics(n) == topics(&nodes[0])));
}

#[test]
fn the_cluster_recovers_quickly_from_the_death_of_the_controller() {
    let mut nodes = start_three_nodes();
    wait_until("three vote", || nodes.iter().all(|node| voters(node) == 3));
    let led: Vec<String> = (0..3).map(|number| format!("topic-{number}")).collect();
    for name in &led {
        nodes[0].test.create_topic(name, 1, &[]);
    }
    nodes[0].test.create_topic("on-all", 3, &[]);
    let mut leader = None;
    wait_until("a node leads", || {
        leader = nodes.iter().position(Node::leads);
        leader.is_some()
    });
    let leader = leader.expect("it was just found");
    let dead = nodes.remove(leader);
    dead.kill();
    for (node, name) in nodes.iter().zip(["after", "later"]) {
        node.test.create_topic(name, 1, &[]);
    }
    let dead_id = i32::try_from(leader).expect("a small number") + 1;
    wait_until("it is fenced", || nodes.iter().all(|node| !node.alive().contains(&dead_id)));
    for name in &led {
        let (code, leader) = nodes[0].leader(name);
        assert_ne!(leader, dead_id);
        assert_eq!(code != 0, leader == -1, "whoever has no leader says so");
    }
    wait_until("all count the partitions without a leader", || {
        nodes
            .iter()
            .all(|node| node.leaderless() > 0 && node.leaderless_metric() == node.leaderless())
    });
}
