//! Tests of one real broker among fake peers: what clients see as those peers stop or die.

use std::{
    collections::BTreeSet,
    future::{Future, pending},
    pin::Pin,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use tidelog_broker::BrokerIdentity;
use tidelog_journal::env::mem::MemFileSystem;
use tidelog_metadata::{
    RegisterBrokerRequest, control::features::supported_features, encode_registration,
    record::Endpoint,
};
use tidelog_peers::{
    Heartbeat, NodeInfo, PeerMetrics, Peers, Request, Response, RpcError, SimulatedNetwork,
};
use tidelog_protocol::kafka_protocol::{
    messages::{
        FindCoordinatorRequest, FindCoordinatorResponse, MetadataRequest, MetadataResponse,
        TopicName,
        create_topics_request::{CreatableReplicaAssignment, CreatableTopic},
        fetch_response::PartitionData,
        metadata_request::MetadataRequestTopic,
    },
    protocol::Request as ClientRequest,
};
use tidelog_raft::{Bootstrap, ChannelTransport};
use tidelog_types::{
    BrokerEpoch, BrokerId, LeaderEpoch, PartitionEpoch, TopicIdPartition, Uuid,
    replication_messages::IsrRequest,
};
use tokio::runtime::{Builder, Runtime};

use crate::{
    harness::{BrokerTest, Member, NoSources, decode, endpoint, is_pending, resolve, text},
    record_helpers::{Fetch, partition_of},
    three_broker_cluster::wait_until,
};

const ME: i32 = 1;
const CLUSTER: Uuid = Uuid([9; 16]);
const NOT_LEADER_OR_FOLLOWER: i16 = 6;
/// How long the broker delays a response for the election of new leaders.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// Long timeouts, so that no broker counts as dead or lagging until the test makes it so.
const SETTINGS: &[(&str, &str)] = &[
    ("broker.session.timeout.ms", "600000"),
    ("replica.lag.time.max.ms", "600000"),
    ("raft.sync.timeout.ms", "600000"),
    ("replica.selector.class", "org.apache.kafka.common.replica.RackAwareReplicaSelector"),
];

/// A fake transport with the Raft ids of the nodes that appear alive. It never responds to
/// requests.
#[derive(Default)]
struct LiveNodes(Mutex<BTreeSet<u64>>);

impl SimulatedNetwork for LiveNodes {
    fn send(
        &self,
        _: u64,
        _: Request,
    ) -> Pin<Box<dyn Future<Output = Result<Response, RpcError>> + Send>> {
        Box::pin(pending())
    }

    fn is_up(&self, _: u64) -> bool {
        true
    }

    fn last_received_at(&self, raft_id: u64) -> Option<Instant> {
        self.0.lock().expect("nobody panics").contains(&raft_id).then(Instant::now)
    }
}

/// A test fixture: one real broker, which is the controller, and its fake peers.
struct FakeCluster {
    test: BrokerTest,
    peers: Peers,
    live_nodes: Arc<LiveNodes>,
    /// A single-threaded runtime, so that requests are handled in the order sent.
    runtime: Runtime,
}

impl FakeCluster {
    /// Starts broker 1 with these fake peers. Each broker is in its own rack.
    fn with_peers(others: &[i32]) -> FakeCluster {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.expect("a thread");
        let live_nodes = Arc::new(LiveNodes::default());
        let courier = Arc::clone(&live_nodes) as Arc<dyn SimulatedNetwork>;
        let metrics = PeerMetrics::register(&prometheus::Registry::new()).expect("new names");
        let me = introduction(ME);
        let peers = Peers::simulated(me.clone(), courier, metrics, runtime.handle().clone());
        let identity = BrokerIdentity {
            cluster_id: CLUSTER,
            node_id: me.node_id,
            directory_id: me.directory_id,
            incarnation_id: me.incarnation_id,
            endpoints: endpoints(ME),
        };
        let (nowhere, _) = ChannelTransport::new(0, 1);
        let member = Member {
            remote: None,
            sources: Arc::new(NoSources),
            identity,
            raft_id: me.raft_id,
            begins: Bootstrap::Founder,
            peers: Some(peers.clone()),
            transport: Box::new(nowhere),
        };
        let test = BrokerTest::start_as(member, MemFileSystem::new(), SETTINGS);
        let cluster = FakeCluster { test, peers, live_nodes, runtime };
        others.iter().for_each(|node| cluster.add_peer(*node));
        cluster
    }

    fn send_from(&self, from: i32, request: Request) -> Response {
        self.runtime.block_on(self.peers.handle_request(introduction(from), request))
    }

    fn register(&self, node: i32) -> BrokerEpoch {
        let me = introduction(node);
        let registration = RegisterBrokerRequest {
            broker_id: me.node_id,
            cluster_id: CLUSTER,
            incarnation_id: me.incarnation_id,
            endpoints: endpoints(node),
            rack: Some(rack(node)),
            directories: vec![me.directory_id],
            features: supported_features(),
            raft_id: me.raft_id,
            suspects: BTreeSet::new(),
            accepts_loss: false,
            is_cordoned: false,
            only_role: None,
        };
        match self.send_from(node, Request::Register(encode_registration(&registration))) {
            Response::Registered { broker_epoch, .. } => broker_epoch,
            other => panic!("{other:?}"),
        }
    }

    fn add_peer(&self, node: i32) {
        self.heartbeat(node, false);
        wait_until("its connection counts", || self.peers.set_reachable(raft_id(node), true));
        let is_listed = || {
            let brokers = self.test.metadata(12).brokers;
            brokers.iter().any(|broker| broker.node_id.0 == node)
        };
        wait_until("clients hear of it", is_listed);
    }

    /// Sends a heartbeat from a fake broker.
    fn heartbeat(&self, node: i32, wants_shutdown: bool) {
        let heartbeat = Heartbeat {
            broker_id: BrokerId(node),
            broker_epoch: self.register(node), // returns the existing epoch if already registered
            metadata_index: u64::MAX,
            wants_shutdown,
            cannot_write: false,
            is_disk_slow: false,
            disk: None,
            replaying: Vec::new(),
            successors_behind: Vec::new(),
            damaged: Vec::new(),
            broken_links: None,
        };
        let answer = self.send_from(node, Request::Heartbeat(heartbeat));
        assert!(matches!(answer, Response::Heartbeat { is_fenced: false, .. }), "{answer:?}");
    }

    fn create(&self, name: &str, replicas: &[i32]) -> Uuid {
        let assignment = CreatableReplicaAssignment::default()
            .with_partition_index(0)
            .with_broker_ids(replicas.iter().map(|id| (*id).into()).collect());
        let topic = CreatableTopic::default()
            .with_name(TopicName(text(name)))
            .with_num_partitions(-1)
            .with_replication_factor(-1)
            .with_assignments(vec![assignment]);
        self.test.create(&topic)
    }

    /// Sends a request between the death of node 2 and the election of new leaders. Returns the
    /// response, which must wait for that election, or `None` if a stall has outlasted the wait.
    fn call_while_2_dies<R: ClientRequest>(
        &self,
        version: i16,
        request: &R,
    ) -> Option<R::Response> {
        self.create("orphaned", &[2, 3]);
        self.create("led", &[3]);
        // No election happens until the controller knows whether node 3 is alive.
        self.peers.set_reachable(raft_id(2), false);
        let sent_at = Instant::now();
        let mut pending = self.test.send(version, request);
        assert_eq!(
            leader(&self.test.call(12, &metadata_request("led"))),
            3,
            "nobody else has to wait"
        );
        let has_waited = is_pending(&mut pending);
        self.live_nodes.0.lock().expect("nobody panics").insert(raft_id(3));
        let answer = resolve(pending).expect("the connection stays").expect("a response");
        (sent_at.elapsed() < ELECTION_TIMEOUT).then(|| {
            assert!(has_waited, "the broker responded before it had replaced the dead leader");
            decode::<R>(version, answer)
        })
    }

    /// Returns the ISR of a topic's partition from a Metadata response.
    fn isr(&self, topic: &str) -> Vec<i32> {
        let answer = self.test.call(12, &metadata_request(topic));
        answer.topics[0].partitions[0].isr_nodes.iter().map(|id| id.0).collect()
    }

    /// Fetches a partition from offset 0, as a consumer in the rack of broker `near`.
    fn fetch(&self, topic: &str, near: i32) -> PartitionData {
        let request = Fetch { topic, ..Fetch::default() }.request();
        partition_of(self.test.call(12, &request.with_rack_id(text(&rack(near)))))
    }
}

fn raft_id(node: i32) -> u64 {
    100 + u64::from(node.unsigned_abs())
}

fn rack(node: i32) -> String {
    format!("rack-{node}")
}

fn introduction(node: i32) -> NodeInfo {
    let id = Uuid([u8::try_from(node).expect("a small number"); 16]);
    NodeInfo {
        cluster_id: Some(CLUSTER),
        node_id: BrokerId(node),
        raft_id: raft_id(node),
        directory_id: id,
        incarnation_id: id,
        address: format!("nowhere:{node}"),
        seeds: Vec::new(),
        is_new: false,
        generation: 0,
        version_max: tidelog_peers::PROTOCOL_VERSION,
    }
}

fn endpoints(node: i32) -> Vec<Endpoint> {
    let port = u16::try_from(node).expect("a small number");
    vec![endpoint("PLAINTEXT", 9000 + port), endpoint("CONTROLLER", 19000 + port)]
}

fn metadata_request(topic: &str) -> MetadataRequest {
    let topic = MetadataRequestTopic::default().with_name(Some(TopicName(text(topic))));
    MetadataRequest::default().with_topics(Some(vec![topic]))
}

fn leader(answer: &MetadataResponse) -> i32 {
    answer.topics[0].partitions[0].leader_id.0
}

#[test]
fn clients_get_the_new_leader_and_only_librdkafka_still_gets_the_dead_broker() {
    for (software, listed) in [
        ("librdkafka 2.12.1", &[1, 2, 3][..]),
        ("confluent-kafka-python 2.12.1-rdkafka-2.12.1", &[1, 2, 3]),
        ("kafka-python 2.2.15", &[1, 3]),
    ] {
        wait_until("an election ends in time", || {
            let cluster = FakeCluster::with_peers(&[2, 3]);
            cluster.test.software.set(software.into()).expect("not named before");
            let brokers = |answer: MetadataResponse| -> BTreeSet<i32> {
                answer.brokers.iter().map(|broker| broker.node_id.0).collect()
            };
            let Some(answer) = cluster.call_while_2_dies(12, &metadata_request("orphaned")) else {
                return false;
            };
            assert_eq!(leader(&answer), 3);
            assert_eq!(Vec::from_iter(brokers(answer)), listed, "{software}");
            let no_topics = MetadataRequest::default().with_topics(Some(Vec::new()));
            assert_eq!(brokers(cluster.test.call(12, &no_topics)), [1, 3].into(), "{software}");
            true
        });
    }
}

#[test]
fn find_coordinator_after_a_broker_death_returns_the_next_coordinator() {
    let about =
        |group: &str| FindCoordinatorRequest::default().with_coordinator_keys(vec![text(group)]);
    let node = |found: FindCoordinatorResponse| found.coordinators[0].node_id.0;
    wait_until("an election ends in time", || {
        let cluster = FakeCluster::with_peers(&[2, 3]);
        let mut groups = (0..).map(|number| format!("group-{number}"));
        let group = groups.find(|group| node(cluster.test.call(4, &about(group))) == 2);
        let next = cluster.call_while_2_dies(4, &about(&group.expect("there are many"))).map(node);
        assert!(matches!(next, None | Some(1 | 3)), "{next:?}");
        next.is_some()
    });
}

#[test]
fn a_leader_sends_consumers_only_to_a_replica_in_sync() {
    let cluster = FakeCluster::with_peers(&[2]);
    cluster.create("topic", &[ME, 2]);
    let sent_to = || cluster.fetch("topic", 2).preferred_read_replica.0;
    assert_eq!(sent_to(), 2);
    cluster.heartbeat(2, true); // broker 2 leaves the ISR but stays alive
    wait_until("one is in sync", || cluster.isr("topic") == [ME]);
    assert_eq!(sent_to(), -1);
}

#[test]
fn a_follower_serves_consumers_only_while_it_is_in_sync() {
    let cluster = FakeCluster::with_peers(&[2, 3]);
    let topic_id = cluster.create("topic", &[2, 3, ME]);
    let code = || cluster.fetch("topic", ME).error_code;
    assert_eq!(code(), 0);
    let [two, three] = [2, 3].map(|node| (BrokerId(node), cluster.register(node)));
    let proposal = IsrRequest {
        id: TopicIdPartition { topic_id, partition: 0 },
        leader_epoch: LeaderEpoch(0),
        partition_epoch: PartitionEpoch(0),
        isr: vec![two, three],
    };
    let ((broker_id, broker_epoch), proposals) = (two, vec![proposal]);
    let altered = cluster
        .send_from(2, Request::AlterIsr { broker_id, broker_epoch, proposals, silent: Vec::new() });
    assert!(matches!(altered, Response::IsrAltered { .. }), "{altered:?}");
    wait_until("two are in sync", || cluster.isr("topic") == [2, 3]);
    assert_eq!(code(), NOT_LEADER_OR_FOLLOWER);
}
