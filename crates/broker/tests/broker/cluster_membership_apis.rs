//! Tests of the controller's APIs for cluster membership: changing voters and unregistering
//! brokers.

use std::{sync::Arc, time::Duration};

use prometheus::Registry;
use tidelog_broker::metadata_events;
use tidelog_journal::env::mem::MemFileSystem;
use tidelog_metadata::{
    Controller, ControllerResult, CreateTopic, MetadataRecord, RegisterBrokerRequest,
    ReplicaAssignment, control::features::supported_features, encode_records,
};
use tidelog_protocol::kafka_protocol::messages::{
    AddRaftVoterRequest, BrokerId as WireBrokerId, DescribeClusterRequest, DescribeQuorumRequest,
    RemoveRaftVoterRequest, TopicName, UnregisterBrokerRequest, describe_quorum_request,
    describe_quorum_response::PartitionData,
};
use tidelog_raft::{NoTransport, RaftConfig, RaftEvent, RaftMetrics, RaftNode};
use tidelog_types::{BrokerId, Uuid};

use crate::{
    harness::{BrokerTest, endpoint, text},
    three_broker_cluster::{Node, start_three_nodes, wait_until},
};

const NONE: i16 = 0;
const INVALID_REQUEST: i16 = 42;
const BROKER_ID_NOT_REGISTERED: i16 = 102;
const INCONSISTENT_CLUSTER_ID: i16 = 104;
const DUPLICATE_VOTER: i16 = 126;
const VOTER_NOT_FOUND: i16 = 127;

/// The cluster id and directory id of every [`BrokerTest`], which is broker 1.
const CLUSTER: Uuid = Uuid([9; 16]);
const OWN_DIRECTORY: Uuid = Uuid([8; 16]);
/// The timeout for any Raft event.
const TIMEOUT: Duration = Duration::from_secs(20);

fn directory(broker_id: i32) -> Uuid {
    if broker_id == 1 { OWN_DIRECTORY } else { Uuid([100 + broker_id as u8; 16]) }
}

fn registration(broker_id: i32) -> RegisterBrokerRequest {
    RegisterBrokerRequest {
        broker_id: BrokerId(broker_id),
        cluster_id: CLUSTER,
        incarnation_id: Uuid([50 + broker_id as u8; 16]),
        endpoints: vec![endpoint("PLAINTEXT", 9091 + broker_id as u16)],
        rack: None,
        directories: vec![directory(broker_id)],
        features: supported_features(),
        raft_id: 6 + broker_id as u64,
        suspects: Default::default(),
        accepts_loss: false,
        is_cordoned: false,
        only_role: None,
    }
}

/// Builds the metadata log that an earlier controller left behind.
struct MetadataBuilder {
    controller: Controller,
    entries: Vec<Vec<MetadataRecord>>,
}

impl MetadataBuilder {
    fn replay<T>(&mut self, planned: ControllerResult<T>) -> T {
        self.controller.replay_all(&planned.records);
        self.entries.push(planned.records);
        planned.response
    }

    fn set_fenced(&mut self, broker_id: i32, fenced: bool) {
        let broker_id = BrokerId(broker_id);
        let known = self.controller.image().cluster().broker(broker_id).expect("a broker");
        let planned = self.controller.set_fenced(broker_id, known.broker_epoch, fenced);
        self.replay(planned).expect("its present registration");
    }

    /// Returns a disk whose metadata log holds all recorded entries.
    fn disk(self) -> MemFileSystem {
        let fs = MemFileSystem::new();
        let (events, receiver) = metadata_events();
        let metrics = RaftMetrics::register(&Registry::new()).expect("new names");
        let config = RaftConfig::sole_voter(7, "/data/raft/group-0".into());
        let shared = Arc::new(fs.clone());
        let raft = RaftNode::start(config, shared, Box::new(NoTransport), events, metrics);
        let raft = raft.expect("a node");
        let next = || receiver.recv_timeout(TIMEOUT).expect("the node goes on");
        let term = loop {
            if let RaftEvent::Leader { term } = next() {
                break term;
            }
        };
        for records in self.entries.iter().filter(|records| !records.is_empty()) {
            raft.propose(term, encode_records(records), 0).expect("it leads");
            let RaftEvent::Committed { index, .. } = next() else { panic!("it lost its office") };
            raft.applied(index);
        }
        raft.shutdown().expect("a clean stop");
        fs
    }
}

/// Returns the disk of a standalone node that has stored only these levels and records.
pub fn disk_with(levels: &[(&str, i16)], records: Vec<MetadataRecord>) -> MemFileSystem {
    let level =
        |&(name, level): &(&str, i16)| MetadataRecord::FeatureLevel { name: name.into(), level };
    let first = levels.iter().map(level).chain([MetadataRecord::Cluster { cluster_id: CLUSTER }]);
    let controller = Controller::new(Arc::default());
    MetadataBuilder { controller, entries: vec![first.collect(), records] }.disk()
}

/// Starts broker 1 as the controller of a cluster in which broker 2 is alive and 3 and 4 are
/// fenced. Broker 3 has the only replica of a partition.
fn controller_of_four() -> BrokerTest {
    let mut builder =
        MetadataBuilder { controller: Controller::new(Arc::default()), entries: Vec::new() };
    let planned = builder.controller.bootstrap(CLUSTER);
    builder.replay(planned);
    for broker_id in 1..=4 {
        let planned =
            builder.controller.register_broker(&registration(broker_id), &registration(1));
        builder.replay(planned).expect("a valid registration");
    }
    (2..=3).for_each(|broker_id| builder.set_fenced(broker_id, false));
    let assignments = vec![ReplicaAssignment { partition: 0, broker_ids: vec![BrokerId(3)] }];
    let topic = CreateTopic { assignments, ..CreateTopic::with_defaults("needed") };
    let planned = builder.controller.create_topics(&[topic], false, &mut || Uuid([3; 16]));
    builder.replay(planned).remove(0).result.expect("a valid topic");
    builder.set_fenced(3, true);
    BrokerTest::start(builder.disk(), &[])
}

/// The error code and message of a response.
type ErrorAndMessage = (i16, Option<String>);

fn add(
    test: &BrokerTest,
    broker_id: i32,
    directory_id: Uuid,
    cluster_id: Option<&str>,
) -> ErrorAndMessage {
    let request = AddRaftVoterRequest::default()
        .with_cluster_id(cluster_id.map(text))
        .with_timeout_ms(10_000)
        .with_voter_id(broker_id)
        .with_voter_directory_id(uuid::Uuid::from_bytes(directory_id.0));
    let response = test.call(0, &request);
    (response.error_code, response.error_message.map(|text| text.to_string()))
}

fn remove(
    test: &BrokerTest,
    broker_id: i32,
    directory_id: Uuid,
    cluster_id: Option<&str>,
) -> ErrorAndMessage {
    let request = RemoveRaftVoterRequest::default()
        .with_cluster_id(cluster_id.map(text))
        .with_voter_id(broker_id)
        .with_voter_directory_id(uuid::Uuid::from_bytes(directory_id.0));
    let response = test.call(0, &request);
    (response.error_code, response.error_message.map(|text| text.to_string()))
}

#[test]
fn a_voter_change_applies_once_and_survives_a_restart() {
    let test = controller_of_four();
    let added = |broker_id| add(&test, broker_id, directory(broker_id), None).0;
    let removed = |broker_id| remove(&test, broker_id, directory(broker_id), None).0;
    assert_eq!(added(1), DUPLICATE_VOTER, "it votes");
    assert_eq!(added(2), NONE, "it may, and waits for its place");
    assert_eq!([removed(2), removed(2)], [NONE, VOTER_NOT_FOUND]);
    assert_eq!([added(2), removed(2)], [NONE, NONE]);
    assert_eq!([removed(3), removed(4)], [NONE, NONE], "fenced or not");
    assert_eq!(removed(1), INVALID_REQUEST, "nobody would be left");
    let test = test.restart();
    assert_eq!(remove(&test, 2, directory(2), None).0, VOTER_NOT_FOUND);
    assert_eq!(add(&test, 2, directory(2), None), (NONE, None));
    assert_eq!(remove(&test, 1, directory(1), None), (NONE, None), "broker 2 may vote");
}

#[test]
fn a_voter_change_with_a_wrong_id_is_rejected() {
    let test = controller_of_four();
    let (own, other) = (CLUSTER.to_string(), Uuid([1; 16]).to_string());
    let wrong_cluster = format!("This is cluster {own}, not {other}.");
    let wrong_directory = format!("Broker 2 has directory id {}, not {own}.", directory(2));
    let unknown = "Broker 9 is not registered.";
    for (broker_id, directory_id, cluster_id, code, expected) in [
        (2, directory(2), other.as_str(), INCONSISTENT_CLUSTER_ID, wrong_cluster.as_str()),
        (2, CLUSTER, &own, VOTER_NOT_FOUND, &wrong_directory),
        (9, directory(9), &own, VOTER_NOT_FOUND, unknown),
    ] {
        let expected = (code, Some(expected.to_owned()));
        assert_eq!(add(&test, broker_id, directory_id, Some(cluster_id)), expected);
        assert_eq!(remove(&test, broker_id, directory_id, Some(cluster_id)), expected);
    }
    assert_eq!(remove(&test, 2, directory(2), Some(&own)), (NONE, None));
}

#[test]
fn a_broker_can_be_unregistered_once_it_is_fenced_and_has_no_sole_replica() {
    let test = controller_of_four();
    let unregister = |broker_id| {
        let request = UnregisterBrokerRequest::default().with_broker_id(WireBrokerId(broker_id));
        let response = test.call(0, &request);
        (response.error_code, response.error_message.map(|text| text.to_string()))
    };
    let registered = || -> Vec<i32> {
        let request = DescribeClusterRequest::default().with_include_fenced_brokers(true);
        let mut brokers = test.call(2, &request).brokers;
        brokers.sort_by_key(|broker| broker.broker_id.0);
        brokers.iter().map(|broker| broker.broker_id.0).collect()
    };
    for (broker_id, code, words) in [
        (9, BROKER_ID_NOT_REGISTERED, "Broker 9 is not registered."),
        (2, INVALID_REQUEST, "Broker 2 is alive."),
        (3, INVALID_REQUEST, "Broker 3 has the only replica of needed-0."),
    ] {
        let (actual, why) = unregister(broker_id);
        assert_eq!(actual, code, "{broker_id}");
        assert!(why.as_ref().is_some_and(|why| why.starts_with(words)), "{why:?}");
    }
    assert_eq!(registered(), [1, 2, 3, 4]);
    assert_eq!(unregister(4), (NONE, None));
    assert_eq!(registered(), [1, 2, 3]);
    assert_eq!(unregister(4).0, BROKER_ID_NOT_REGISTERED);
}

/// Returns this broker's DescribeQuorum result for the metadata log, which is empty while there is
/// no leader.
fn quorum(node: &Node) -> PartitionData {
    let topic = describe_quorum_request::TopicData::default()
        .with_topic_name(TopicName(text("__cluster_metadata")))
        .with_partitions(vec![describe_quorum_request::PartitionData::default()]);
    let request = DescribeQuorumRequest::default().with_topics(vec![topic]);
    let response = node.test.call(2, &request);
    let listeners = response.nodes.iter().flat_map(|node| &node.listeners);
    assert!(listeners.into_iter().all(|listener| listener.name.as_str() == "CONTROLLER"));
    let partitions = response.topics.into_iter().flat_map(|topic| topic.partitions);
    partitions.into_iter().next().unwrap_or_default()
}

fn voters(node: &Node) -> Vec<i32> {
    quorum(node).current_voters.iter().map(|voter| voter.replica_id.0).collect()
}

#[test]
fn every_broker_can_describe_and_change_the_voters() {
    let nodes = start_three_nodes();
    let all_vote = || nodes.iter().all(|node| voters(node) == [1, 2, 3]);
    wait_until("three vote", all_vote);
    let described = quorum(&nodes[0]);
    let leader =
        described.current_voters.iter().find(|voter| voter.replica_id == described.leader_id);
    let leader = leader.expect("a voter leads");
    let (leader, directory) = (leader.replica_id.0, Uuid(leader.replica_directory_id.into_bytes()));
    let other =
        &nodes.iter().zip(1..).find(|(_, id)| *id != leader).expect("there are three").0.test;

    assert_eq!(remove(other, leader, directory, None), (NONE, None));
    wait_until("another one leads", || {
        let described = nodes.iter().map(quorum).collect::<Vec<_>>();
        described.iter().all(|described| {
            let observes =
                described.observers.iter().any(|observer| observer.replica_id.0 == leader);
            observes && described.leader_id.0 != leader
        })
    });
    assert_eq!(remove(other, leader, directory, None).0, VOTER_NOT_FOUND);
    assert_eq!(add(other, leader, directory, None), (NONE, None));
    wait_until("three vote again", all_vote);
    assert_eq!(add(other, leader, directory, None).0, DUPLICATE_VOTER);
}
