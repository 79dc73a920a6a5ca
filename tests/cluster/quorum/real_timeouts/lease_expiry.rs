//! Tests that a broker whose lease has expired reports it, and keeps serving the partitions that no
//! other broker could lead.

use std::{
    process::Command,
    time::{Duration, Instant},
};

use kafka_protocol::messages::{
    BrokerId, FetchRequest, ListOffsetsRequest, ProduceRequest,
    list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic},
};
use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::{finish, tidelog, wait_until},
    http,
    network_faults::LinkState,
    node::{Node, Options},
    producer_load::{Load, PARTITIONS},
    seeded_random::Random,
    topics::{NewTopic, partitions, partitions_by, wait_until_all},
    wire::{fetch_request, produce_request, topic_name},
};

use crate::partition_requests::{leaders, partition_of, produce, record, wait_until_fenced};

fn readiness(node: &Node) -> (u16, String) {
    http::get(node.admin_port(), "/readyz").expect("a response")
}

fn wait_until_lease_expired(node: &Node) {
    wait_until("it says that its lease expired", CLUSTER_TIMEOUT, || {
        let (status, text) = readiness(node);
        status == 503 && text.starts_with("lease expired")
    });
}

#[test]
fn a_broker_that_is_cut_off_is_not_ready_and_keeps_what_only_it_has() {
    let cluster =
        Cluster::start_linked(3, Options::default().short_sessions().expect_node_failures());
    NewTopic::new("alone", 3, 1).create(&cluster[1]);
    for cut_off in [cluster.follower(), cluster.leader()] {
        let partition = partition_of(&cluster, cut_off, "alone");
        let mut wire = cluster[cut_off].wire();
        let (_, first) = produce(&mut wire, "alone", partition, record("a")).expect("a response");
        cluster.links().set_links_of(cut_off, LinkState::Silent);
        wait_until_lease_expired(&cluster[cut_off]);
        let leader = leaders(&mut wire, "alone")[partition as usize];
        assert_eq!(leader, Some(cut_off), "nobody else could lead it");
        let produced = produce(&mut wire, "alone", partition, record("b")).expect("a response");
        assert_eq!(produced, (0, first + 1));
        cluster.links().set_links_of(cut_off, LinkState::Open);
        wait_until("it is ready again", CLUSTER_TIMEOUT, || cluster[cut_off].is_ready());
        wait_until_fenced(&cluster, cut_off, &[]);
    }
}

/// Clients keep requesting metadata from the broker that they know, even after leadership has
/// moved.
#[test]
fn clients_of_a_broker_that_may_have_been_replaced_look_for_another_one() {
    let mut random = Random::new("clients_of_a_broker_that_may_have_been_replaced");
    let options =
        Options::default().short_sessions().set("min.insync.replicas", "2").expect_node_failures();
    let cluster = Cluster::start_linked(3, options);
    NewTopic::on("alone", &[&[1]]).create(&cluster[1]);
    NewTopic::on("elsewhere", &[&[2, 3]]).create(&cluster[1]);
    let everywhere: &[usize] = &[1, 2, 3];
    NewTopic::on("shared", &[everywhere; PARTITIONS]).create(&cluster[1]);
    wait_until_all(&cluster, "shared", "all are in sync", |partition| partition.isr.len() == 3);
    let mut load = Load::start(&cluster[1].bootstrap(), "shared");
    load.wait_for_more(&mut random);
    let mut wire = cluster[1].wire();
    cluster.links().set_links_of(1, LinkState::Silent);
    let began = Instant::now();
    wait_until("its connections are closed", CLUSTER_TIMEOUT, || {
        partitions_by(&mut wire, "alone").is_err()
    });
    // franz-go gives up on a connection that closes before its first response.
    let mut wire = cluster[1].wire();
    assert_eq!(leaders(&mut wire, "shared"), [None; PARTITIONS]);
    let again = partitions_by(&mut wire, "shared");
    assert!(again.is_err(), "the client must turn to another broker: {again:?}");
    load.wait_for_each(1);
    eprintln!("its clients write again after {:?}", began.elapsed());
    wait_until_lease_expired(&cluster[1]);
    let mut wire = cluster[1].wire();
    assert_eq!(leaders(&mut wire, "elsewhere"), [Some(2)]);
    assert!(partitions_by(&mut wire, "elsewhere").is_err(), "it would miss a change of leader");
    let mut status = Command::new(tidelog());
    status.args(["status", "--bootstrap-servers", &cluster[1].bootstrap()]);
    let text = String::from_utf8(finish(status, "").stdout).expect("text");
    assert!(text.contains("node 1 is not ready: lease expired: "), "{text}");
    let alone = partitions(&cluster[1], "alone").expect("nobody else could lead it");
    assert_eq!(alone[0].leader, Some(1));
    cluster.links().set_links_of(1, LinkState::Open);
    wait_until_all(&cluster, "shared", "all are in sync", |partition| partition.isr.len() == 3);
    load.finish_and_verify(&cluster.bootstrap());
}

/// The requests wait in the sockets, so the leader reads them before its timers have run.
#[test]
fn a_paused_leader_that_wakes_after_its_replacement_confirms_nothing() {
    let mut cluster = Cluster::start(3, Options::default().short_sessions().expect_node_failures());
    let (paused, next) = (cluster.follower(), cluster.leader());
    let topic = NewTopic::on("shared", &[&[paused, next]]);
    topic.set("min.insync.replicas", "1").create(&cluster[next]);
    wait_until_all(&cluster, "shared", "all are in sync", |partition| partition.isr.len() == 2);
    let mut wires = [(); 3].map(|()| cluster[paused].wire());
    for wire in &mut wires {
        wait_until("the first leader takes a write", CLUSTER_TIMEOUT, || {
            produce(wire, "shared", 0, record("old")).expect("a response").0 == 0
        });
    }
    cluster[paused].pause();
    let mut wire = cluster[next].wire();
    wait_until("the next leader takes a write", CLUSTER_TIMEOUT, || {
        produce(&mut wire, "shared", 0, record("new")).is_ok_and(|(code, _)| code == 0)
    });

    let latest = ListOffsetsPartition::default().with_timestamp(-1).with_current_leader_epoch(-1);
    let topic = ListOffsetsTopic::default().with_name(topic_name("shared"));
    let list_offsets = ListOffsetsRequest::default()
        .with_replica_id(BrokerId(-1))
        .with_topics(vec![topic.with_partitions(vec![latest])]);
    let [lists, fetches, produces] = &mut wires;
    lists.send(&list_offsets, 7).expect("room in the socket");
    fetches.send(&fetch_request("shared", 3, 1 << 20), 11).expect("room in the socket");
    produces.send(&produce_request("shared", record("lost"), 1), 9).expect("room in the socket");
    cluster[paused].resume();
    // The broker may close a connection instead of responding.
    if let Ok(response) = lists.receive::<ListOffsetsRequest>(7) {
        assert_ne!(response.topics[0].partitions[0].error_code, 0, "{response:?}");
    }
    if let Ok(response) = fetches.receive::<FetchRequest>(11) {
        assert_ne!(response.responses[0].partitions[0].error_code, 0, "{response:?}");
    }
    if let Ok(response) = produces.receive::<ProduceRequest>(9) {
        assert_ne!(response.responses[0].partition_responses[0].error_code, 0, "{response:?}");
    }
}

#[test]
fn a_write_that_waits_beyond_the_lease_is_not_acknowledged() {
    let options = Options::default().short_sessions().expect_torn_tails().expect_node_failures();
    let mut cluster = Cluster::start(3, options);
    let topics = [("waiting", "2"), ("writable", "1")];
    for (topic, minimum) in topics {
        NewTopic::on(topic, &[&[1, 2]]).set("min.insync.replicas", minimum).create(&cluster[1]);
        wait_until_all(&cluster, topic, "all are in sync", |partition| partition.isr.len() == 2);
    }
    cluster[2].kill();
    for (topic, _) in topics {
        wait_until_all(&cluster, topic, "only the leader is in sync", |it| it.isr == [1]);
    }
    // The first topic delays the second, whose other replica an operator could elect. The wait
    // ends during the pause, because it is shorter than a session.
    let wait = Duration::from_millis(750);
    let mut request = produce_request("waiting", record("a"), 1).with_timeout_ms(1000);
    request.topic_data.extend(produce_request("writable", record("b"), 1).topic_data);
    let mut wire = cluster[1].wire();
    let sent = Instant::now();
    wire.send(&request, 9).expect("a connection");
    cluster[1].wire().api_versions().expect("a response");
    cluster[1].pause();
    let was_waiting = sent.elapsed() < wait;
    cluster[2].restart();
    wait_until("the partition has no leader", CLUSTER_TIMEOUT, || {
        partitions(&cluster[3], "writable").is_ok_and(|found| found[0].leader.is_none())
    });
    cluster[1].resume();
    // The broker may close the connection instead of responding.
    if was_waiting && let Ok(response) = wire.receive::<ProduceRequest>(9) {
        assert_ne!(response.responses[1].partition_responses[0].error_code, 0, "{response:?}");
    }
}

#[test]
fn an_outage_of_the_metadata_stops_no_partition() {
    let options = Options::default().short_sessions().expect_torn_tails().expect_node_failures();
    let mut cluster = Cluster::start(3, options);
    NewTopic::new("alone", 3, 1).create(&cluster[1]);
    let partition = partition_of(&cluster, 1, "alone");
    let mut wire = cluster[1].wire();
    cluster[2].kill();
    cluster[3].kill();
    wait_until_lease_expired(&cluster[1]);
    let produced = produce(&mut wire, "alone", partition, record("a")).expect("a response");
    assert_eq!(produced, (0, 0));
    cluster.restart();
    let produced = produce(&mut wire, "alone", partition, record("b")).expect("a response");
    assert_eq!(produced, (0, 1));
}
