//! Tests that a write with `acks=1` waits for all in-sync replicas, and for the minimum ISR.

use std::{
    io::ErrorKind,
    time::{Duration, Instant},
};

use kafka_protocol::{error::ResponseError, messages::ProduceRequest};
use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    network_faults::LinkState,
    topics::{NewTopic, wait_until_all, wait_until_in_sync},
    wire::{Wire, produce_request},
};

use super::{Batch, TOPIC, assert_has_first, numbered_batches};
use crate::{
    options,
    requests::{connect, elect_preferred, reassign},
};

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
    // A write that times out takes the later ones with it, so that none overtakes its retry.
    send(&mut wire, 0, 500);
    send(&mut wire, 1, 60_000);
    assert_is_closed(&mut wire);
    // The close of this client would wait behind its requests, so they aren't stored either.
    let mut backed_up = cluster[LEADER].wire();
    for _ in 0..500 {
        send(&mut backed_up, 2, 60_000);
    }
    let mut timer = cluster[LEADER].wire();
    send(&mut timer, 2, 2000); // no client gives up within a second
    assert_is_closed(&mut timer);
    // The retry waits, and the next write stays behind it.
    let mut wire = cluster[LEADER].wire();
    send(&mut wire, 0, 60_000);
    send(&mut wire, 1, 60_000);
    cluster[FOLLOWER].restart();
    assert_eq!([receive(&mut wire), receive(&mut wire)], [0, 0]);
    assert_is_closed(&mut backed_up);
    assert_has_first(&cluster, TOPIC, 2);

    cluster.links().set_replication_links_of(LEADER, LinkState::Silent);
    send(&mut wire, 2, 0);
    assert_eq!(receive(&mut wire), ResponseError::RequestTimedOut.code());
}

#[test]
fn a_waiting_write_ends_with_an_election_a_disconnect_or_a_stop_and_is_not_stored() {
    /// A write that waits for its whole limit takes 20 s.
    const WAIT_MAX: Duration = Duration::from_secs(18);
    let mut cluster = Cluster::start(3, options().keep_leaders());
    NewTopic::on(TOPIC, &[&[1, 2, 3]]).set("min.insync.replicas", "3").create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, 3);
    reassign(&mut cluster[1].wire(), TOPIC, &[2, 1, 3]);
    assert!(cluster[3].terminate().success());
    wait_until_in_sync(&cluster, TOPIC, 2);

    let mut wire = cluster[1].wire();
    send(&mut wire, 1, 60_000);
    elect_preferred(&mut cluster[1].wire(), TOPIC, 1);
    assert_eq!(receive(&mut wire), ResponseError::NotLeaderOrFollower.code());

    wait_until_all(&cluster, TOPIC, "led by node 2", |it| it.leader == Some(2));
    let gauge = r#"tidelog_client_connections{software_name="leaver",software_version="1.0"}"#;
    let is_open = || cluster[2].metric(gauge).is_ok_and(|count| count > 0.0);
    let mut wire = connect(&cluster[2], "leaver");
    wait_until("the connection is counted", CLUSTER_TIMEOUT, is_open);
    send(&mut wire, 2, 60_000);
    drop(wire);
    wait_until("the connection is closed", WAIT_MAX, || !is_open());

    let mut wire = connect(&cluster[2], "stayer");
    send(&mut wire, 3, 60_000);
    let sent = Instant::now();
    assert!(cluster[2].terminate().success());
    assert!(sent.elapsed() < WAIT_MAX, "the stop took {:?}", sent.elapsed());
    cluster.restart();
    wait_until_in_sync(&cluster, TOPIC, 3);
    wait_until_all(&cluster, TOPIC, "led by node 1", |it| it.leader == Some(1));
    let mut wire = cluster[1].wire();
    send(&mut wire, 0, 60_000);
    assert_eq!(receive(&mut wire), 0);
    assert_has_first(&cluster, TOPIC, 1);
}

#[test]
fn a_waiting_write_gives_up_the_request_memory_that_other_clients_need() {
    let mut cluster = Cluster::start(3, options().set("queued.max.request.bytes", "524288"));
    NewTopic::on(TOPIC, &[&[LEADER, FOLLOWER]]).set("min.insync.replicas", "2").create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, 2);
    assert!(cluster[FOLLOWER].terminate().success());
    wait_until_all(&cluster, TOPIC, "below its minimum", |it| it.isr == [LEADER]);

    let mut wire = cluster[LEADER].wire();
    let batch = Batch::new(vec![vec![0; 600_000]]).encode().freeze();
    wire.send(&produce_request(TOPIC, batch, 1).with_timeout_ms(60_000), 9).expect("a connection");
    // After its whole wait, the write would get an error instead.
    assert_is_closed(&mut wire);
}

fn send(wire: &mut Wire, number: usize, timeout_ms: i32) {
    let batch = numbered_batches(TOPIC, number..number + 1).remove(0);
    let request = produce_request(TOPIC, batch, 1).with_timeout_ms(timeout_ms);
    wire.send(&request, 9).expect("a connection");
}

fn assert_is_closed(wire: &mut Wire) {
    let error = wire.receive::<ProduceRequest>(9).expect_err("no response");
    let is_closed = matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset);
    assert!(is_closed, "{error}");
}

fn receive(wire: &mut Wire) -> i16 {
    let response = wire.receive::<ProduceRequest>(9).expect("a response");
    response.responses[0].partition_responses[0].error_code
}
