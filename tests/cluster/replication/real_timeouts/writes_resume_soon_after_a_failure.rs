//! Tests how soon writes resume when a partition leader or the controller is killed, paused or
//! isolated.

use std::time::{Duration, Instant};

use tidelog_testkit::{check_speed, sized};
use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    cluster_under_load::{Scenario, TOPIC},
    external_programs::wait_until,
    network_faults::LinkState,
    node::{Node, Options},
    producer_load::{PARTITIONS, pause_limit},
    topics::{NewTopic, wait_until_in_sync},
};

use crate::{
    REPLICAS, options,
    requests::{elect_preferred, write, write_at},
};

/// librdkafka's default backoffs, which `scripts/produce_bulk.py` would otherwise shorten. The
/// maximum reconnect backoff is lowered from its default of ten seconds, because a node dies every
/// other second here.
const DEFAULTS: [&str; 4] = [
    "reconnect.backoff.ms=100",
    "reconnect.backoff.max.ms=100",
    "retry.backoff.ms=100",
    "retry.backoff.max.ms=1000",
];
/// Replica assignments in which each node leads at least one partition.
const EVERYWHERE: [&[usize]; PARTITIONS] = [&[1, 2, 3], &[2, 3, 1], &[3, 1, 2], &[1, 3, 2]];
const NOT_LEADER_OR_FOLLOWER: i16 = 6;
/// Time limit for a failover: the default silence timeout of 1.5 s, plus a second for a busy
/// machine.
const SILENCE_MAX: Duration = Duration::from_millis(2500);

#[test]
fn writes_resume_within_a_second_when_a_controller_that_leads_partitions_dies() {
    // A crash must be noticed without any timeout.
    let cluster = Cluster::start(3, options());
    NewTopic::on(TOPIC, &EVERYWHERE).create(&cluster[1]);
    let settings = DEFAULTS.iter().flat_map(|setting| ["--config", setting]);
    let arguments: Vec<&str> = pause_limit("1").into_iter().chain(settings).collect();
    let mut scenario = Scenario::start_on(cluster, &arguments);
    for _ in 0..sized(5, 20) {
        scenario.wait_until_in_sync();
        let leader = scenario.cluster.leader();
        elect_preferred(&mut scenario.cluster[leader].wire(), TOPIC, PARTITIONS);
        scenario.load.wait_for_each(100);
        scenario.cluster[leader].kill();
        scenario.load.wait_for_each(100);
        scenario.cluster.restart();
    }
    scenario.finish(&[]);
}

#[test]
fn other_nodes_accept_writes_soon_when_a_leader_is_paused() {
    let mut cluster = Cluster::start(3, only_silence_expires());
    NewTopic::on(TOPIC, &EVERYWHERE).create(&cluster[1]);
    for leads_metadata in [false, true] {
        wait_until_in_sync(&cluster, TOPIC, REPLICAS);
        elect_preferred(&mut cluster[1].wire(), TOPIC, PARTITIONS);
        let paused = if leads_metadata { cluster.leader() } else { cluster.follower() };
        let partition = paused - 1; // node n leads partition n - 1
        let others: Vec<usize> = cluster.numbers().filter(|node| *node != paused).collect();
        cluster[paused].pause();
        let began = Instant::now();
        write_at(&cluster, &others, TOPIC, partition);
        let what = format!("the failover (of the controller too: {leads_metadata})");
        check_speed(&what, began.elapsed(), SILENCE_MAX);
        cluster[paused].resume();
    }
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
}

#[test]
fn an_isolated_leader_rejects_its_clients_when_its_lease_expires() {
    let cluster = Cluster::start_linked(3, only_silence_expires());
    NewTopic::on(TOPIC, &EVERYWHERE).create(&cluster[1]);
    for isolated in [cluster.follower(), cluster.leader()] {
        wait_until_in_sync(&cluster, TOPIC, REPLICAS);
        elect_preferred(&mut cluster[isolated].wire(), TOPIC, PARTITIONS);
        let mut wire = cluster[isolated].wire();
        assert_eq!(write(&mut wire, TOPIC, isolated - 1, 1), Some(0));
        cluster.links().set_links_of(isolated, LinkState::Silent);
        let began = Instant::now();
        wait_until("it sends clients away", CLUSTER_TIMEOUT, || {
            rejects_writes(&cluster[isolated], isolated - 1)
        });
        check_speed(&format!("the lease expiry on node {isolated}"), began.elapsed(), SILENCE_MAX);
        cluster.links().set_links_of(isolated, LinkState::Open);
    }
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
}

/// The default silence timeout, and a session that outlasts the test.
fn only_silence_expires() -> Options {
    options()
        .real_timeouts()
        .set("broker.silence.timeout.ms", "1500")
        .set("broker.session.timeout.ms", "600000")
}

/// Returns whether a node rejects a write with `NOT_LEADER_OR_FOLLOWER` or closes the connection.
fn rejects_writes(node: &Node, partition: usize) -> bool {
    let code = write(&mut node.wire(), TOPIC, partition, -1);
    code.is_none_or(|code| code == NOT_LEADER_OR_FOLLOWER)
}
