//! Tests that a write with `acks=1` waits for all in-sync replicas, and for the minimum ISR.

use kafka_protocol::{error::ResponseError, messages::ProduceRequest};
use tidelog_tests::{
    cluster::Cluster,
    network_faults::LinkState,
    topics::{NewTopic, wait_until_all, wait_until_in_sync},
    wire::{Wire, produce_request},
};

use super::{TOPIC, assert_has_first, numbered_batches};
use crate::options;

const LEADER: usize = 1;
const FOLLOWER: usize = 2;

#[test]
fn a_write_is_acknowledged_only_once_enough_replicas_have_it() {
    let mut cluster = Cluster::start_linked(3, options().keep_leaders());
    NewTopic::on(TOPIC, &[&[LEADER, FOLLOWER]]).set("min.insync.replicas", "2").create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, 2);
    assert!(cluster[FOLLOWER].terminate().success());
    wait_until_all(&cluster, TOPIC, "below its minimum", |it| it.isr == [LEADER]);

    let mut wire = cluster[LEADER].wire();
    send(&mut wire, 0, 200);
    assert_eq!(receive(&mut wire), ResponseError::NotEnoughReplicas.code());
    // The retry waits, and the next write stays behind it.
    send(&mut wire, 0, 60_000);
    send(&mut wire, 1, 60_000);
    cluster[FOLLOWER].restart();
    assert_eq!([receive(&mut wire), receive(&mut wire)], [0, 0]);
    assert_has_first(&cluster, TOPIC, 2);

    cluster.links().set_replication_links_of(LEADER, LinkState::Silent);
    send(&mut wire, 2, 0);
    assert_eq!(receive(&mut wire), ResponseError::RequestTimedOut.code());
}

fn send(wire: &mut Wire, number: usize, timeout_ms: i32) {
    let batch = numbered_batches(TOPIC, number..number + 1).remove(0);
    let request = produce_request(TOPIC, batch, 1).with_timeout_ms(timeout_ms);
    wire.send(&request, 9).expect("a connection");
}

fn receive(wire: &mut Wire) -> i16 {
    let response = wire.receive::<ProduceRequest>(9).expect("a response");
    response.responses[0].partition_responses[0].error_code
}
