//! One broker among others that the test plays: what clients are told as those speak, stop and die.

use std::{
    collections::BTreeSet,
    future::{Future, pending},
    pin::Pin,
    sync::{Arc, Mutex},
    time::Instant,
};

use tidelog_broker::BrokerIdentity;
use tidelog_journal::env::mem::MemFileSystem;
use tidelog_metadata::{
    RegisterBrokerRequest, control::features::supported_features, encode_registration,
    record::Endpoint,
};
use tidelog_peers::{
    Answer, AskError, Courier, Heartbeat, Introduction, PeerMetrics, Peers, Request,
};
use tidelog_protocol::kafka_protocol::{
    messages::{
        CreateTopicsRequest, FindCoordinatorRequest, FindCoordinatorResponse, MetadataRequest,
        MetadataResponse, TopicName,
        create_topics_request::{CreatableReplicaAssignment, CreatableTopic},
        fetch_response::PartitionData,
        metadata_request::MetadataRequestTopic,
    },
    protocol::Request as ClientRequest,
};
use tidelog_raft::{Begins, ChannelTransport};
use tidelog_types::{
    BrokerEpoch, BrokerId, LeaderEpoch, PartitionEpoch, TopicIdPartition, Uuid,
    replication::IsrRequest,
};
use tokio::runtime::{Builder, Runtime};

use crate::{
    cluster::wait_until,
    context::{BrokerTest, Member, decode, endpoint, is_pending, resolve, text},
    records::{Fetch, partition_of},
};

const ME: i32 = 1;
const CLUSTER: Uuid = Uuid([9; 16]);
const NOT_LEADER_OR_FOLLOWER: i16 = 6;
/// Nobody counts as dead or behind before the test says so.
const SETTINGS: &[(&str, &str)] = &[
    ("broker.session.timeout.ms", "60000"),
    ("replica.lag.time.max.ms", "60000"),
    ("replica.selector.class", "org.apache.kafka.common.replica.RackAwareReplicaSelector"),
];

/// The nodes that something comes from, by their Raft ids. They answer nothing.
#[derive(Default)]
struct Speaking(Mutex<BTreeSet<u64>>);

impl Courier for Speaking {
    fn ask(
        &self,
        _: u64,
        _: Request,
    ) -> Pin<Box<dyn Future<Output = Result<Answer, AskError>> + Send>> {
        Box::pin(pending())
    }

    fn is_up(&self, _: u64) -> bool {
        true
    }

    fn heard_at(&self, raft_id: u64) -> Option<Instant> {
        self.0.lock().expect("nobody panics").contains(&raft_id).then(Instant::now)
    }
}

/// The broker, which leads the metadata, and its way to the others.
struct Company {
    test: BrokerTest,
    peers: Peers,
    speaking: Arc<Speaking>,
    /// One thread, so that whoever asked first is answered first.
    runtime: Runtime,
}

impl Company {
    /// Broker 1 among these others. Each is in a rack of its own.
    fn of(others: &[i32]) -> Company {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.expect("a thread");
        let speaking = Arc::new(Speaking::default());
        let courier = Arc::clone(&speaking) as Arc<dyn Courier>;
        let metrics = PeerMetrics::register(&prometheus::Registry::new()).expect("new names");
        let me = introduction(ME);
        let peers = Peers::carried(me.clone(), courier, metrics, runtime.handle().clone());
        let identity = BrokerIdentity {
            cluster_id: CLUSTER,
            node_id: me.node_id,
            directory_id: me.directory_id,
            incarnation_id: me.incarnation_id,
            endpoints: endpoints(ME),
        };
        let (nowhere, _) = ChannelTransport::new(0, 1);
        let member = Member {
            identity,
            raft_id: me.raft_id,
            begins: Begins::Founder,
            peers: Some(peers.clone()),
            transport: Box::new(nowhere),
        };
        let test = BrokerTest::start_as(member, MemFileSystem::new(), SETTINGS);
        let company = Company { test, peers, speaking, runtime };
        others.iter().for_each(|node| company.let_in(*node));
        company
    }

    fn ask(&self, from: i32, request: Request) -> Answer {
        self.runtime.block_on(self.peers.hear(introduction(from), request))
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
        };
        match self.ask(node, Request::Register(encode_registration(&registration))) {
            Answer::Registered { broker_epoch, .. } => broker_epoch,
            other => panic!("{other:?}"),
        }
    }

    fn let_in(&self, node: i32) {
        self.say(node, false);
        wait_until("its connection counts", || self.peers.find(raft_id(node), true));
        let is_told = || {
            let brokers = self.test.metadata(12).brokers;
            brokers.iter().any(|broker| broker.node_id.0 == node)
        };
        wait_until("clients hear of it", is_told);
    }

    /// A broker sends a heartbeat.
    fn say(&self, node: i32, wants_shutdown: bool) {
        let heartbeat = Heartbeat {
            broker_id: BrokerId(node),
            broker_epoch: self.register(node), // the one that it has, if it has one
            metadata_index: u64::MAX,
            wants_shutdown,
            cannot_write: false,
            is_disk_slow: false,
            damaged: Vec::new(),
            broken_links: None,
        };
        let answer = self.ask(node, Request::Heartbeat(heartbeat));
        assert!(matches!(answer, Answer::Heartbeat { is_fenced: false, .. }), "{answer:?}");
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
        let request = CreateTopicsRequest::default().with_topics(vec![topic]);
        let response = self.test.call(7, &request.with_timeout_ms(10_000));
        let created = &response.topics[0];
        assert_eq!(created.error_code, 0, "{:?}", created.error_message);
        Uuid(created.topic_id.into_bytes())
    }

    /// Asks between the death of node 2 and the election of those who lead instead, of which the
    /// answer has to tell.
    fn ask_as_2_dies<R: ClientRequest>(&self, version: i16, request: &R) -> R::Response {
        self.create("orphaned", &[2, 3]);
        self.create("led", &[3]);
        // Nobody takes over before it is known whether node 3 lives.
        self.peers.find(raft_id(2), false);
        let mut asked = self.test.send(version, request);
        assert_eq!(leader(&self.test.call(12, &about("led"))), 3, "nobody else has to wait");
        assert!(is_pending(&mut asked), "it would hear of the dead leader");
        self.speaking.0.lock().expect("nobody panics").insert(raft_id(3));
        let answer = resolve(asked).expect("the connection stays").expect("an answer");
        decode::<R>(version, answer)
    }

    /// Who is in sync in a topic's partition, as clients are told.
    fn isr(&self, topic: &str) -> Vec<i32> {
        let answer = self.test.call(12, &about(topic));
        answer.topics[0].partitions[0].isr_nodes.iter().map(|id| id.0).collect()
    }

    /// What a consumer in this broker's rack is told of a partition's beginning.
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

fn introduction(node: i32) -> Introduction {
    let id = Uuid([u8::try_from(node).expect("a small number"); 16]);
    Introduction {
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

fn about(topic: &str) -> MetadataRequest {
    let topic = MetadataRequestTopic::default().with_name(Some(TopicName(text(topic))));
    MetadataRequest::default().with_topics(Some(vec![topic]))
}

fn leader(answer: &MetadataResponse) -> i32 {
    answer.topics[0].partitions[0].leader_id.0
}

#[test]
fn clients_learn_of_a_dead_leaders_successor_and_only_librdkafka_still_of_the_dead() {
    for (software, listed) in [
        ("librdkafka 2.12.1", &[1, 2, 3][..]),
        ("confluent-kafka-python 2.12.1-rdkafka-2.12.1", &[1, 2, 3]),
        ("kafka-python 2.2.15", &[1, 3]),
    ] {
        let company = Company::of(&[2, 3]);
        company.test.software.set(software.into()).expect("not named before");
        let brokers = |answer: MetadataResponse| -> BTreeSet<i32> {
            answer.brokers.iter().map(|broker| broker.node_id.0).collect()
        };
        let answer = company.ask_as_2_dies(12, &about("orphaned"));
        assert_eq!(leader(&answer), 3);
        assert_eq!(Vec::from_iter(brokers(answer)), listed, "{software}");
        let no_topics = MetadataRequest::default().with_topics(Some(Vec::new()));
        assert_eq!(brokers(company.test.call(12, &no_topics)), [1, 3].into(), "{software}");
    }
}

#[test]
fn whoever_asks_for_a_group_after_a_death_hears_of_its_next_coordinator() {
    let company = Company::of(&[2, 3]);
    let about =
        |group: &str| FindCoordinatorRequest::default().with_coordinator_keys(vec![text(group)]);
    let node = |found: FindCoordinatorResponse| found.coordinators[0].node_id.0;
    let mut groups = (0..).map(|number| format!("group-{number}"));
    let group = groups.find(|group| node(company.test.call(4, &about(group))) == 2);
    let next = node(company.ask_as_2_dies(4, &about(&group.expect("there are many"))));
    assert!([1, 3].contains(&next), "{next}");
}

#[test]
fn a_leader_sends_consumers_only_to_a_replica_in_sync() {
    let company = Company::of(&[2]);
    company.create("topic", &[ME, 2]);
    let sent_to = || company.fetch("topic", 2).preferred_read_replica.0;
    assert_eq!(sent_to(), 2);
    company.say(2, true); // it leaves the ISR, and is alive until it may go
    wait_until("one is in sync", || company.isr("topic") == [ME]);
    assert_eq!(sent_to(), -1);
}

#[test]
fn a_follower_serves_consumers_only_while_it_is_in_sync() {
    let company = Company::of(&[2, 3]);
    let topic_id = company.create("topic", &[2, 3, ME]);
    let code = || company.fetch("topic", ME).error_code;
    assert_eq!(code(), 0);
    let [two, three] = [2, 3].map(|node| (BrokerId(node), company.register(node)));
    let wish = IsrRequest {
        id: TopicIdPartition { topic_id, partition: 0 },
        leader_epoch: LeaderEpoch(0),
        partition_epoch: PartitionEpoch(0),
        isr: vec![two, three],
    };
    let ((broker_id, broker_epoch), wishes) = (two, vec![wish]);
    let altered =
        company.ask(2, Request::AlterIsr { broker_id, broker_epoch, wishes, silent: Vec::new() });
    assert!(matches!(altered, Answer::IsrAltered { .. }), "{altered:?}");
    wait_until("two are in sync", || company.isr("topic") == [2, 3]);
    assert_eq!(code(), NOT_LEADER_OR_FOLLOWER);
}
