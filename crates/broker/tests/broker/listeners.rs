//! Tests of the addresses that clients on different listeners get. The second broker is only in the
//! metadata and never runs.

use std::{sync::Arc, time::Duration};

use prometheus::Registry;
use tidelog_broker::{metadata_events, random_uuid};
use tidelog_coordinator::partition_for;
use tidelog_journal::env::{FileSystem, mem::MemFileSystem};
use tidelog_metadata::{
    Controller, ControllerResult, CreateTopic, MetadataRecord, RegisterBrokerRequest,
    ReplicaAssignment,
    control::features::supported_features,
    encode_records,
    record::{Endpoint, SecurityProtocol},
};
use tidelog_protocol::kafka_protocol::messages::{
    BrokerId as WireBrokerId, DescribeClusterRequest, DescribeTopicPartitionsRequest, FetchRequest,
    FindCoordinatorRequest, MetadataRequest, TopicName,
    describe_topic_partitions_request::TopicRequest,
    fetch_request::{FetchPartition, FetchTopic},
};
use tidelog_raft::{NoTransport, RaftConfig, RaftEvent, RaftMetrics, RaftNode};
use tidelog_types::{BrokerId, Uuid};

use crate::{
    harness::{BrokerTest, text},
    record_helpers::{batch, produce_request},
};

/// Builds a metadata log by planning with a controller and keeping the records.
struct MetadataBuilder {
    controller: Controller,
    records: Vec<MetadataRecord>,
}

impl MetadataBuilder {
    fn replay<T>(&mut self, planned: ControllerResult<T>) -> T {
        self.controller.replay_all(&planned.records);
        self.records.extend(planned.records);
        planned.response
    }

    fn register(&mut self, id: i32, listeners: &[(&str, u16)]) {
        let endpoint = |(listener, port): &(&str, u16)| Endpoint {
            listener: (*listener).to_owned(),
            host: format!("{}-{id}", listener.to_lowercase()),
            port: *port,
            security_protocol: SecurityProtocol::Plaintext,
        };
        let request = RegisterBrokerRequest {
            broker_id: BrokerId(id),
            cluster_id: Uuid([9; 16]),
            incarnation_id: random_uuid(),
            endpoints: listeners.iter().map(endpoint).collect(),
            rack: None,
            directories: Vec::new(),
            features: supported_features(),
            raft_id: 7,
            suspects: Default::default(),
            accepts_loss: false,
            is_cordoned: false,
            only_role: None,
        };
        let planned = self.controller.register_broker(&request, &request);
        self.replay(planned).expect("a valid registration");
    }

    /// Creates a topic with two partitions, led by broker 1 and broker 2.
    fn create(&mut self, name: &str, is_internal: bool) {
        let assignment = |(partition, ids): (i32, [i32; 2])| {
            let broker_ids = ids.map(BrokerId).to_vec();
            ReplicaAssignment { partition, broker_ids }
        };
        let assignments = [(0, [1, 2]), (1, [2, 1])].map(assignment).to_vec();
        let topic = CreateTopic { assignments, is_internal, ..CreateTopic::with_defaults(name) };
        let planned = self.controller.create_topics(&[topic], false, &mut random_uuid);
        assert!(self.replay(planned)[0].result.is_ok());
    }
}

/// Starts broker 1, which has only the PLAINTEXT listener. Broker 2 also has INSIDE.
fn one_of_two() -> BrokerTest {
    let controller = Controller::new(Arc::default());
    let mut builder = MetadataBuilder { controller, records: Vec::new() };
    let planned = builder.controller.bootstrap(Uuid([9; 16]));
    builder.replay(planned);
    builder.register(1, &[("PLAINTEXT", 9092)]);
    builder.register(2, &[("PLAINTEXT", 9092), ("INSIDE", 19092)]);
    builder.create("topic", false);
    builder.create("__consumer_offsets", true);
    let fs = MemFileSystem::new();
    write_log(&fs, &builder.records);
    BrokerTest::start(fs, &[])
}

/// Writes a metadata log with these records, as an earlier controller would have.
fn write_log(fs: &MemFileSystem, records: &[MetadataRecord]) {
    let (events, committed) = metadata_events();
    let next = || committed.recv_timeout(Duration::from_secs(20)).expect("an event");
    let metrics = RaftMetrics::register(&Registry::new()).expect("new names");
    let config = RaftConfig::sole_voter(7, "/data/raft/group-0".into());
    let shared: Arc<dyn FileSystem> = Arc::new(fs.clone());
    let raft = RaftNode::start(config, shared, Box::new(NoTransport), events, metrics);
    let raft = raft.expect("a node");
    let term = loop {
        if let RaftEvent::Leader { term } = next() {
            break term;
        }
    };
    raft.propose(term, encode_records(records), 1).expect("room");
    while !matches!(next(), RaftEvent::Committed { .. }) {}
    raft.shutdown().expect("a clean stop");
}

/// Formats a Metadata response: the brokers, the controller, and each partition's leader, replicas
/// and offline replicas.
fn metadata(test: &BrokerTest, listener: &str, version: i16) -> Vec<String> {
    let every = (version == 0).then(Vec::new);
    let request = MetadataRequest::default().with_topics(every);
    let response = test.call_by(listener, version, &request);
    let brokers =
        response.brokers.iter().map(|b| format!("{} {}:{}", b.node_id.0, &*b.host, b.port));
    let is_ours = |name: &Option<TopicName>| name.as_ref().is_some_and(|name| **name == *"topic");
    let topic = response.topics.iter().find(|topic| is_ours(&topic.name)).expect("the topic");
    let ids = |ids: &[WireBrokerId]| ids.iter().map(|id| id.0).collect::<Vec<_>>();
    let partitions = topic.partitions.iter().map(|p| {
        let (replicas, offline) = (ids(&p.replica_nodes), ids(&p.offline_replicas));
        format!(
            "error {} leader {} of {replicas:?} without {offline:?}",
            p.error_code, p.leader_id.0
        )
    });
    let controller = format!("controller {}", response.controller_id.0);
    brokers.chain([controller]).chain(partitions).collect()
}

#[test]
fn metadata_names_the_brokers_and_leaders_that_the_listener_reaches() {
    let test = one_of_two();
    for (listener, version, expected) in [
        (
            "PLAINTEXT",
            12,
            &[
                "1 localhost:9092",
                "2 plaintext-2:9092",
                "controller 1",
                "error 0 leader 1 of [1, 2] without []",
                "error 0 leader 2 of [2, 1] without []",
            ][..],
        ),
        (
            "INSIDE",
            6,
            &[
                "2 inside-2:19092",
                "controller 2",
                "error 72 leader -1 of [1, 2] without [1]",
                "error 0 leader 2 of [2, 1] without [1]",
            ],
        ),
        (
            "INSIDE",
            5,
            &[
                "2 inside-2:19092",
                "controller 2",
                "error 5 leader -1 of [1, 2] without [1]",
                "error 0 leader 2 of [2, 1] without [1]",
            ],
        ),
        // Version 0 has no fields for the controller or for offline replicas.
        (
            "INSIDE",
            0,
            &[
                "2 inside-2:19092",
                "controller -1",
                "error 5 leader -1 of [2] without []",
                "error 9 leader 2 of [2] without []",
            ],
        ),
        (
            "OUTSIDE",
            12,
            &[
                "controller -1",
                "error 72 leader -1 of [1, 2] without [1, 2]",
                "error 72 leader -1 of [2, 1] without [2, 1]",
            ],
        ),
    ] {
        assert_eq!(metadata(&test, listener, version), expected, "{listener} v{version}");
    }
}

#[test]
fn admin_apis_report_the_brokers_that_the_listener_reaches() {
    let test = one_of_two();
    for (listener, expected) in [
        ("PLAINTEXT", (&["localhost:9092", "plaintext-2:9092"][..], 1, [1, 2])),
        ("INSIDE", (&["inside-2:19092"], 2, [-1, 2])),
        ("OUTSIDE", (&[], -1, [-1, -1])),
    ] {
        let cluster = test.call_by(listener, 1, &DescribeClusterRequest::default());
        let brokers = cluster.brokers.iter().map(|b| format!("{}:{}", &*b.host, b.port));
        let brokers: Vec<String> = brokers.collect();
        let asked = TopicRequest::default().with_name(TopicName(text("topic")));
        let request = DescribeTopicPartitionsRequest::default().with_topics(vec![asked]);
        let topics = test.call_by(listener, 0, &request).topics;
        let leaders = [0, 1].map(|index| topics[0].partitions[index].leader_id.0);
        let brokers: Vec<&str> = brokers.iter().map(String::as_str).collect();
        assert_eq!((&*brokers, cluster.controller_id.0, leaders), expected, "{listener}");
    }
}

#[test]
fn a_coordinator_is_available_only_on_listeners_that_reach_it() {
    let test = one_of_two();
    let coordinator = |listener: &str, group: &str| {
        let request = FindCoordinatorRequest::default().with_coordinator_keys(vec![text(group)]);
        let found = test.call_by(listener, 4, &request).coordinators.remove(0);
        (found.error_code, found.node_id.0, format!("{}:{}", &*found.host, found.port))
    };
    let result = |code, id, address: &str| (code, id, address.to_owned());
    let groups = ["a", "b"];
    assert_eq!(groups.map(|group| partition_for(group, 2)), [1, 0], "one for each broker");
    for (listener, expected) in [
        ("PLAINTEXT", [result(0, 2, "plaintext-2:9092"), result(0, 1, "localhost:9092")]),
        ("INSIDE", [result(0, 2, "inside-2:19092"), result(15, -1, ":-1")]),
        ("OUTSIDE", [result(15, -1, ":-1"), result(15, -1, ":-1")]),
    ] {
        assert_eq!(groups.map(|group| coordinator(listener, group)), expected, "{listener}");
    }
}

#[test]
fn a_leader_hint_has_the_listeners_address_or_is_omitted() {
    let test = one_of_two();
    let topic_id = test.metadata(12).topics.iter().map(|topic| topic.topic_id).max();
    for (listener, leader, address) in [
        ("PLAINTEXT", 2, Some("plaintext-2:9092")),
        ("INSIDE", 2, Some("inside-2:19092")),
        ("OUTSIDE", -1, None),
    ] {
        let request = produce_request("topic", -1, &[(1, batch(&["value"]))]);
        let produced = test.call_by(listener, 10, &request);
        let partition = &produced.responses[0].partition_responses[0];
        let endpoints = produced.node_endpoints.iter().map(|e| format!("{}:{}", &*e.host, e.port));
        let actual = (partition.error_code, partition.current_leader.leader_id.0);
        assert_eq!(actual, (6, leader), "{listener}");
        assert!(endpoints.eq(address.map(str::to_owned)), "{listener}");

        let partition = FetchPartition::default().with_partition(1).with_partition_max_bytes(1);
        let topic = FetchTopic::default().with_partitions(vec![partition]);
        let topic = topic.with_topic_id(topic_id.expect("a topic"));
        let request = FetchRequest::default().with_max_bytes(1).with_topics(vec![topic]);
        let fetched = test.call_by(listener, 16, &request);
        let partition = &fetched.responses[0].partitions[0];
        let endpoints = fetched.node_endpoints.iter().map(|e| format!("{}:{}", &*e.host, e.port));
        let actual = (partition.error_code, partition.current_leader.leader_id.0);
        assert_eq!(actual, (6, leader), "{listener}");
        assert!(endpoints.eq(address.map(str::to_owned)), "{listener}");
    }
}
