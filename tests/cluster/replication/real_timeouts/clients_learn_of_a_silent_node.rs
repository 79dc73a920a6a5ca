//! Tests what the surviving nodes tell clients about a silent node. `scripts/compare silence` tests
//! what stock clients then do.

use kafka_protocol::messages::{
    BrokerId, FetchRequest, FetchResponse, MetadataRequest, ProduceRequest,
};
use tidelog_tests::{
    alter_configs::{ConfigResource, alter},
    batch::Batch,
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    node::Node,
    topics::{NewTopic, partitions, wait_until_in_sync},
    wire::{Wire, encode, fetch_request, produce_request, text},
};

use crate::{
    options,
    requests::{api_versions, connect},
};

const TOPIC: &str = "healthy";
const SINGLE: &str = "unreplicated";
const NOT_LEADER_OR_FOLLOWER: i16 = 6;
const REBOOTSTRAP_REQUIRED: i16 = 129;
const JAVA: &str = "apache-kafka-java";

#[test]
fn known_clients_get_one_hint_on_each_older_connection() {
    let mut cluster = Cluster::start(3, options().real_timeouts());
    NewTopic::on(TOPIC, &[&[1, 2]]).create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, 2);
    let [mut producer, mut consumer, mut transactional, mut told_nothing] =
        ["librdkafka"; 4].map(|name| connect(&cluster[1], name));
    let with_id = record_for(TOPIC).with_transactional_id(Some(text("id").into()));
    transactional.call(&with_id, 10).expect("a response");
    let [mut java, mut sarama] = [JAVA, "sarama"].map(|name| connect(&cluster[1], name));
    let fetch = fetch_by_id(&mut java);
    consumer.call(&fetch, 16).expect("a response");
    let end = java.list_offset(TOPIC, -1).expect("a response").1;
    let mut at_end = fetch.clone().with_session_epoch(0);
    at_end.topics[0].partitions[0].fetch_offset = end;
    let session = java.call(&at_end, 16).expect("a response");
    let mut in_session = |epoch| {
        let idle = FetchRequest::default().with_session_id(session.session_id);
        java.call(&idle.with_session_epoch(epoch).with_max_bytes(1 << 20), 16).expect("a response")
    };
    assert!(in_session(1).responses.is_empty());

    cluster[3].pause();
    wait_until("node 3 is fenced", CLUSTER_TIMEOUT, || !lists_node_3(&mut cluster[1].wire()));
    assert_eq!([&mut consumer, &mut producer].map(lists_node_3), [false, true]);
    assert_eq!(error_codes(&in_session(2)), [NOT_LEADER_OR_FOLLOWER]);
    assert!(in_session(3).responses.is_empty());

    let moved = [(3, i32::from(cluster[1].port()))];
    let epoch = partitions(&cluster[1], TOPIC).expect("a response")[0].leader_epoch;
    let no_hint = (BrokerId(-1), -1, Vec::new());
    assert_eq!(produce(&mut producer, TOPIC), (BrokerId(1), epoch, vec![(3, 0)]));
    assert_eq!(produce(&mut producer, TOPIC), no_hint);
    assert_eq!(produce(&mut transactional, TOPIC), no_hint);
    let response = consumer.call(&fetch, 16).expect("a response");
    assert_eq!(
        Vec::from_iter(response.node_endpoints.iter().map(|it| (it.node_id.0, it.port))),
        moved
    );
    assert!(has_records(&response) && has_records(&in_session(4)));
    let codes = [("librdkafka", 3), ("librdkafka", 2), (JAVA, 3)]
        .map(|(software, intended)| connect_as_if_to(&cluster[1], software, intended));
    assert_eq!(codes, [0, REBOOTSTRAP_REQUIRED, REBOOTSTRAP_REQUIRED]);

    for unhinted in [&mut consumer, &mut sarama, &mut connect(&cluster[1], JAVA)] {
        let response = unhinted.call(&fetch, 16).expect("a response");
        assert!(has_records(&response) && response.node_endpoints.is_empty(), "{response:?}");
    }
    let key = "broker.silence.hints.enable";
    assert_eq!(alter(&mut cluster[1].wire(), ConfigResource::EveryNode, key, Some("false")), 0);
    assert_eq!(produce(&mut told_nothing, TOPIC), no_hint);
    cluster[3].resume();
}

#[test]
fn a_leaderless_partition_of_any_topic_leaves_hints_to_idempotent_producers() {
    let mut cluster = with_an_only_replica_on_node_3();
    NewTopic::on(TOPIC, &[&[1, 2]]).create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, 2);
    let [mut plain, mut idempotent] = ["librdkafka"; 2].map(|name| connect(&cluster[1], name));
    let producer_id = idempotent.init_producer_id().expect("a response");
    let batch =
        Batch { producer_id, producer_epoch: 0, base_sequence: 0, ..Batch::new(vec![vec![1]]) };

    cluster[3].pause();
    wait_until("node 3 is fenced", CLUSTER_TIMEOUT, || !lists_node_3(&mut cluster[1].wire()));
    assert_eq!(produce(&mut plain, TOPIC), (BrokerId(-1), -1, Vec::new()));
    let response = idempotent.call(&produce_request(TOPIC, batch.encode().freeze(), -1), 10);
    let ports = response.expect("a response").node_endpoints.into_iter().map(|it| it.port);
    assert_eq!(Vec::from_iter(ports), [i32::from(cluster[1].port())]);
    cluster[3].resume();
}

#[test]
fn an_only_replica_appends_its_backlog_once_it_leads_again() {
    let mut cluster = with_an_only_replica_on_node_3();
    let mut producer = connect(&cluster[3], "librdkafka");
    cluster[3].pause();
    producer.send(&record_for(SINGLE), 10).expect("sent");
    wait_until("node 3 is fenced", CLUSTER_TIMEOUT, || !lists_node_3(&mut cluster[1].wire()));
    cluster[3].resume();
    let response = producer.receive::<ProduceRequest>(10).expect("a response");
    assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
    // In the old epoch, the fence would race with the acknowledgement.
    let stored = producer.fetch(SINGLE, 0, 1 << 20).expect("a response").records;
    assert_ne!(stored[12..16], [0; 4], "the batch's leader epoch");
}

#[test]
fn a_crash_or_a_shutdown_causes_no_hint() {
    let mut cluster = Cluster::start(3, options().real_timeouts());
    NewTopic::on(TOPIC, &[&[1, 2]]).create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, 2);
    let mut java = connect(&cluster[1], JAVA);
    let fetch = fetch_by_id(&mut java);
    for end in [Node::kill, |node: &mut Node| assert!(node.terminate().success())] {
        end(&mut cluster[3]);
        wait_until("node 3 is fenced", CLUSTER_TIMEOUT, || !lists_node_3(&mut java));
        assert_eq!(error_codes(&java.call(&fetch, 16).expect("a response")), [0]);
        cluster[3].restart();
        wait_until("node 3 is unfenced", CLUSTER_TIMEOUT, || lists_node_3(&mut java));
    }
}

fn with_an_only_replica_on_node_3() -> Cluster {
    let cluster = Cluster::start(3, options().real_timeouts());
    NewTopic::on(SINGLE, &[&[3]]).create(&cluster[1]);
    wait_until_in_sync(&cluster, SINGLE, 1);
    cluster
}

/// Returns the error code for a client that names the `intended` node in ApiVersions 5.
fn connect_as_if_to(node: &Node, software: &str, intended: i32) -> i16 {
    let mut wire = node.wire();
    let metadata = wire.call(&MetadataRequest::default(), 12).expect("a response");
    let cluster_id = metadata.cluster_id.expect("an id");
    let mut frame = encode(&api_versions(software), 4, 2);
    frame[3] = 5; // the version
    frame.pop(); // the tag section
    frame.push(u8::try_from(cluster_id.len() + 1).expect("a short id"));
    frame.extend([cluster_id.as_bytes(), &intended.to_be_bytes(), &[0]].concat());
    wire.send_frame(&frame).expect("sent");
    let response = wire.receive_frame().expect("a response");
    i16::from_be_bytes([response[4], response[5]])
}

fn lists_node_3(wire: &mut Wire) -> bool {
    let response = wire.call(&MetadataRequest::default().with_topics(None), 12);
    response.expect("a response").brokers.iter().any(|broker| broker.node_id == BrokerId(3))
}

fn fetch_by_id(wire: &mut Wire) -> FetchRequest {
    let mut fetch = fetch_request(TOPIC, 0, 1 << 20);
    fetch.topics[0].topic_id = wire.topic_id(TOPIC).expect("a response");
    fetch
}

fn record_for(topic: &str) -> ProduceRequest {
    produce_request(topic, Batch::new(vec![b"a record".to_vec()]).encode().freeze(), -1)
}

/// Writes a record, and returns the leader, its epoch and the endpoints that the response names.
fn produce(wire: &mut Wire, topic: &str) -> (BrokerId, i32, Vec<(i32, i32)>) {
    let response = wire.call(&record_for(topic), 10).expect("a response");
    let written = &response.responses[0].partition_responses[0];
    assert_eq!(written.error_code, 0);
    let endpoints = response.node_endpoints.iter().map(|it| (it.node_id.0, it.port));
    (written.current_leader.leader_id, written.current_leader.leader_epoch, endpoints.collect())
}

fn error_codes(response: &FetchResponse) -> Vec<i16> {
    response.responses.iter().flat_map(|topic| &topic.partitions).map(|it| it.error_code).collect()
}

fn has_records(response: &FetchResponse) -> bool {
    response.responses[0].partitions[0].records.as_ref().is_some_and(|it| !it.is_empty())
}
