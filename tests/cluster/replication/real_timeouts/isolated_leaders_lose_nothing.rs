//! Tests leaders that are isolated from their peers, in one or both directions, while clients still
//! reach them.

use std::io;

use bytes::Bytes;
use kafka_protocol::messages::ProduceRequest;
use tidelog_testkit::sized;
use tidelog_tests::{
    batch::Batch,
    cluster::{CLUSTER_TIMEOUT, Cluster},
    cluster_under_load::Scenario,
    external_programs::wait_until,
    replica_comparison::CompareMode,
    seeded_random::Random,
    topics::{NewTopic, leader_of, wait_until_in_sync},
    wire::{Wire, produce_request},
};

use crate::{
    REPLICAS,
    faults::{Isolation, heal, isolate},
    options,
};

#[test]
fn an_isolated_leader_acknowledges_nothing_and_clients_move_on() {
    // A paused node keeps its connections open. By default, librdkafka gives up on it only after a
    // minute, and Java after half a minute.
    let short_timeout = ["--config", "socket.timeout.ms=2000"];
    let scenario = Scenario::start(
        Cluster::start_linked(3, options().short_sessions().keep_leaders()),
        &short_timeout,
    );
    let mut scenario = scenario.with_java_at_full_size(&["request.timeout.ms=2000"]);
    let mut written = Vec::new();
    let mut all = vec![
        Isolation::Partitioned,
        Isolation::Paused,
        Isolation::OutboundDropped,
        Isolation::InboundDropped,
    ];
    // A default run tests two kinds of isolation, chosen at random.
    let mut random = Random::new("an_isolated_leader_acknowledges_nothing");
    for _ in 0..sized(2, 0) {
        all.remove(random.index(all.len()));
    }
    for round in 0..sized(1, 5) {
        for isolation in all.iter().copied() {
            scenario.wait_until_in_sync();
            let leader = scenario.leader_of(0);
            let topic = format!("{isolation:?}-{round}");
            let others = scenario.cluster.numbers().filter(|node| *node != leader);
            let replicas: Vec<usize> = [leader].into_iter().chain(others).collect();
            NewTopic::on(&topic, &[&replicas]).create(&scenario.cluster[leader]);
            wait_until_in_sync(&scenario.cluster, &topic, REPLICAS);
            let mut wire = scenario.cluster[leader].wire();
            assert_eq!(wire.produce(&topic, record("before")).expect("a response"), (0, 0));
            isolate(&mut scenario.cluster, leader, isolation);
            send(&mut wire, &topic).expect("its kernel takes it");
            let other = &scenario.cluster[leader % 3 + 1];
            wait_until(&format!("{isolation:?}: another node leads"), CLUSTER_TIMEOUT, || {
                leader_of(other, &topic, 0) != leader
            });
            // Wait for progress in every partition, including those that the isolated node led.
            scenario.wait_for_each(100);
            heal(&mut scenario.cluster, leader, isolation);
            // Any error or a closed connection is acceptable, but not an acknowledgement.
            let response = receive(&mut wire);
            assert!(!matches!(response, Ok(0)), "{isolation:?}: acknowledged alone");
            eprintln!("{isolation:?}: node {leader} answered {response:?}");
            written.push(topic);
        }
    }
    let written: Vec<_> =
        written.iter().map(|topic| (topic.as_str(), CompareMode::Bytes)).collect();
    scenario.finish(&written);
}

fn record(value: &str) -> Bytes {
    Batch::new(vec![value.as_bytes().to_vec()]).encode().freeze()
}

const PRODUCE_VERSION: i16 = 9;

fn send(wire: &mut Wire, topic: &str) -> io::Result<()> {
    let request = produce_request(topic, record("alone"), -1).with_timeout_ms(10_000);
    wire.send(&request, PRODUCE_VERSION)
}

/// Receives a produce response and returns its error code.
fn receive(wire: &mut Wire) -> io::Result<i16> {
    let response = wire.receive::<ProduceRequest>(PRODUCE_VERSION)?;
    Ok(response.responses[0].partition_responses[0].error_code)
}
