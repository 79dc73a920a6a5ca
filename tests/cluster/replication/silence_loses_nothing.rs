//! Leaders that nobody hears, or that hear nobody, while clients still reach them.

use std::io;

use bytes::Bytes;
use kafka_protocol::messages::ProduceRequest;
use tidelog_tests::{
    batch::Batch,
    cluster::{Cluster, PATIENCE},
    programs::wait_until,
    replicas::Common,
    seed::Random,
    topics::{NewTopic, leader_of, wait_until_in_sync},
    wire::{Wire, produce_request},
};

use crate::{
    REPLICAS,
    faults::{Silence, heal, isolate},
    scene::Scene,
    short_sessions, sized,
};

#[test]
fn an_isolated_leader_acknowledges_nothing_and_clients_move_on() {
    // A stopped node keeps its connections. By default, librdkafka leaves it only after a minute,
    // and Java after half a minute.
    let impatient = ["--config", "socket.timeout.ms=2000"];
    let scene = Scene::start(Cluster::start_linked(3, short_sessions()), &impatient);
    let mut scene = scene.with_java_at_full_size(&["request.timeout.ms=2000"]);
    let mut written = Vec::new();
    let mut all = vec![Silence::CutOff, Silence::Stopped, Silence::Mute, Silence::Deaf];
    // Two of them in an ordinary run, chosen by chance.
    let mut random = Random::new("an_isolated_leader_acknowledges_nothing");
    for _ in 0..sized(2, 0) {
        all.remove(random.index(all.len()));
    }
    for round in 0..sized(1, 5) {
        for silence in all.iter().copied() {
            scene.wait_until_in_sync();
            let leader = scene.leader_of(0);
            let topic = format!("{silence:?}-{round}");
            let others = scene.cluster.numbers().filter(|node| *node != leader);
            let replicas: Vec<usize> = [leader].into_iter().chain(others).collect();
            NewTopic::on(&topic, &[&replicas]).create(&scene.cluster[leader]);
            wait_until_in_sync(&scene.cluster, &topic, REPLICAS);
            let mut wire = scene.cluster[leader].wire();
            assert_eq!(wire.produce(&topic, record("before")).expect("an answer"), (0, 0));
            isolate(&mut scene.cluster, leader, silence);
            send(&mut wire, &topic).expect("its kernel takes it");
            let other = &scene.cluster[leader % 3 + 1];
            wait_until(&format!("{silence:?}: another node leads"), PATIENCE, || {
                leader_of(other, &topic, 0) != leader
            });
            // Each partition, so also those that it led.
            scene.wait_for_each(100);
            heal(&mut scene.cluster, leader, silence);
            // Whatever it says, or that it closes the connection.
            let answer = receive(&mut wire);
            assert!(!matches!(answer, Ok(0)), "{silence:?}: acknowledged alone");
            eprintln!("{silence:?}: node {leader} answered {answer:?}");
            written.push(topic);
        }
    }
    let written: Vec<_> = written.iter().map(|topic| (topic.as_str(), Common::Bytes)).collect();
    scene.finish(&written);
}

fn record(value: &str) -> Bytes {
    Batch::new(vec![value.as_bytes().to_vec()]).encode().freeze()
}

const PRODUCE_VERSION: i16 = 9;

fn send(wire: &mut Wire, topic: &str) -> io::Result<()> {
    let request = produce_request(topic, record("alone"), -1).with_timeout_ms(10_000);
    wire.send(&request, PRODUCE_VERSION)
}

/// The error code.
fn receive(wire: &mut Wire) -> io::Result<i16> {
    let answer = wire.receive::<ProduceRequest>(PRODUCE_VERSION)?;
    Ok(answer.responses[0].partition_responses[0].error_code)
}
