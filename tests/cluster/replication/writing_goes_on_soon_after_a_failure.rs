//! How soon writing goes on when the node that leads everything dies, stands still or is cut off.

use std::time::{Duration, Instant};

use tidelog_tests::{
    cluster::{Cluster, PATIENCE},
    full_run::{check_speed, pause_limit},
    links::Way,
    load::PARTITIONS,
    node::{Node, Options},
    programs::wait_until,
    topics::{NewTopic, wait_until_in_sync},
};

use crate::{
    REPLICAS, long_timeouts, options,
    requests::{elect_preferred, write, write_at},
    scene::{Scene, TOPIC},
    sized,
};

/// What librdkafka does by default, where `scripts/produce_bulk.py` would try again sooner. But it
/// remembers for ten seconds that it couldn't reach a node, and here one dies every other second.
const DEFAULTS: [&str; 4] = [
    "reconnect.backoff.ms=100",
    "reconnect.backoff.max.ms=100",
    "retry.backoff.ms=100",
    "retry.backoff.max.ms=1000",
];
/// Each node leads some partition.
const EVERYWHERE: [&[usize]; PARTITIONS] = [&[1, 2, 3], &[2, 3, 1], &[3, 1, 2], &[1, 3, 2]];
const NOT_LEADER_OR_FOLLOWER: i16 = 6;
/// The default silence timeout of 1.5 s, and a second for a machine that does other things too.
const SILENCE_MAX: Duration = Duration::from_millis(2500);

#[test]
fn writing_goes_on_within_a_second_when_the_node_dies_that_leads_metadata_and_partitions() {
    // A crash must be noticed without any timeout.
    let cluster = Cluster::start(3, long_timeouts());
    NewTopic::on(TOPIC, &EVERYWHERE).create(&cluster[1]);
    let settings = DEFAULTS.iter().flat_map(|setting| ["--config", setting]);
    let arguments: Vec<&str> = pause_limit("1").into_iter().chain(settings).collect();
    let mut scene = Scene::start_on(cluster, &arguments);
    for _ in 0..sized(5, 20) {
        scene.wait_until_in_sync();
        let leader = scene.cluster.leader();
        elect_preferred(&mut scene.cluster[leader].wire(), TOPIC, PARTITIONS);
        scene.load.wait_for_each(100);
        scene.cluster[leader].kill();
        scene.load.wait_for_each(100);
        scene.cluster.restart();
    }
    scene.finish(&[]);
}

#[test]
fn others_take_writes_soon_when_a_leader_stands_still() {
    let mut cluster = Cluster::start(3, only_silence_expires());
    NewTopic::on(TOPIC, &EVERYWHERE).create(&cluster[1]);
    for leads_metadata in [false, true] {
        wait_until_in_sync(&cluster, TOPIC, REPLICAS);
        elect_preferred(&mut cluster[1].wire(), TOPIC, PARTITIONS);
        let still = if leads_metadata { cluster.leader() } else { cluster.follower() };
        let partition = still - 1; // it leads the one with its number
        let others: Vec<usize> = cluster.numbers().filter(|node| *node != still).collect();
        cluster[still].pause();
        let began = Instant::now();
        write_at(&cluster, &others, TOPIC, partition);
        let what = format!("the failover (of the controller too: {leads_metadata})");
        check_speed(&what, began.elapsed(), SILENCE_MAX);
        cluster[still].resume();
    }
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
}

#[test]
fn an_isolated_leader_sends_its_clients_away_when_its_lease_expires() {
    let cluster = Cluster::start_linked(3, only_silence_expires());
    NewTopic::on(TOPIC, &EVERYWHERE).create(&cluster[1]);
    for isolated in [cluster.follower(), cluster.leader()] {
        wait_until_in_sync(&cluster, TOPIC, REPLICAS);
        elect_preferred(&mut cluster[isolated].wire(), TOPIC, PARTITIONS);
        let mut wire = cluster[isolated].wire();
        assert_eq!(write(&mut wire, TOPIC, isolated - 1, 1), Some(0));
        cluster.links().set_around(isolated, Way::Silent);
        let began = Instant::now();
        wait_until("it sends clients away", PATIENCE, || refuses(&cluster[isolated], isolated - 1));
        check_speed(&format!("the lease expiry on node {isolated}"), began.elapsed(), SILENCE_MAX);
        cluster.links().set_around(isolated, Way::Open);
    }
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
}

/// The default silence timeout, and a session that outlasts the test.
fn only_silence_expires() -> Options {
    options().set("broker.silence.timeout.ms", "1500").set("broker.session.timeout.ms", "600000")
}

/// Whether a node says that it doesn't lead, or closes the connection.
fn refuses(node: &Node, partition: usize) -> bool {
    let code = write(&mut node.wire(), TOPIC, partition, 1);
    code.is_none_or(|code| code == NOT_LEADER_OR_FOLLOWER)
}
