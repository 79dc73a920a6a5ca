//! Tests firewalls that permanently block connections from some nodes to others. Every partition
//! accepts writes as long as two nodes reach each other.

use std::{
    thread,
    time::{Duration, Instant},
};

use tidelog_testkit::{check_speed, sized};
use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    network_faults::LinkState,
    topics::{NewTopic, wait_until_in_sync},
};

use crate::{
    REPLICAS, options,
    requests::{ONE_ON_EACH, elect_preferred, write_anywhere},
};

const TOPIC: &str = "firewalled";
/// The availability goal: every partition accepts writes again within this time.
const WRITABLE_WITHIN: Duration = Duration::from_secs(5);

/// Blocked links as `(from, to)` pairs of node roles, where role 0 is the controller.
type BlockedLinks = Vec<(usize, usize)>;

#[test]
fn every_partition_takes_writes_under_one_way_cuts() {
    let cluster = start();
    // First block a follower's controller port for both peers, then the active controller's own.
    let ordinary = vec![vec![(0, 1), (2, 1)], vec![(1, 0), (2, 0)]];
    for shape in sized(ordinary, shapes_with_a_working_pair()) {
        let nodes = restore(&cluster);
        for (from, to) in &shape {
            cluster.links().set_one_way(nodes[*from], nodes[*to], LinkState::Firewalled);
        }
        let began = Instant::now();
        write_to_all(&cluster);
        check_speed(&format!("writing under {shape:?}"), began.elapsed(), WRITABLE_WITHIN);
    }
}

#[test]
fn a_controller_that_cannot_reach_a_broker_hands_over_to_a_voter_that_can() {
    let cluster = start();
    let [controller, unreachable, third] = restore(&cluster);
    cluster.links().set_one_way(controller, unreachable, LinkState::Firewalled);
    wait_until("the third node is the controller", CLUSTER_TIMEOUT, || cluster.leader() == third);
    // Topic creation returns once the node that forwarded the request has the new metadata.
    NewTopic::on("later", &[&[unreachable, third]]).create(&cluster[unreachable]);
    write_to_all(&cluster);
}

fn start() -> Cluster {
    let cluster = Cluster::start_linked(3, options().real_timeouts());
    NewTopic::on(TOPIC, &ONE_ON_EACH).create(&cluster[1]);
    cluster
}

/// Writes to all partitions concurrently, because a follower starts to lag only with the first
/// write.
fn write_to_all(cluster: &Cluster) {
    thread::scope(|scope| {
        for partition in 0..ONE_ON_EACH.len() {
            scope.spawn(move || write_anywhere(cluster, TOPIC, partition));
        }
    });
}

/// Opens all links and waits until each node leads its partition. Returns the nodes by their roles.
fn restore(cluster: &Cluster) -> [usize; 3] {
    cluster.numbers().for_each(|node| cluster.links().set_links_of(node, LinkState::Open));
    cluster.wait_for_full_quorum();
    wait_until_in_sync(cluster, TOPIC, REPLICAS);
    elect_preferred(&mut cluster[cluster.leader()].wire(), TOPIC, ONE_ON_EACH.len());
    write_to_all(cluster);
    let controller = cluster.leader();
    [0, 1, 2].map(|role| (controller - 1 + role) % 3 + 1)
}

/// Returns all 36 sets of blocked links that leave two nodes connected in both directions.
fn shapes_with_a_working_pair() -> Vec<BlockedLinks> {
    const LINKS: [(usize, usize); 6] = [(0, 1), (1, 0), (0, 2), (2, 0), (1, 2), (2, 1)];
    let has_pair = |bits: &usize| (0..3).any(|pair| bits >> (2 * pair) & 3 == 0);
    let shape = |bits: usize| (0..6).filter(|n| bits >> n & 1 == 1).map(|n| LINKS[n]).collect();
    (1..64).filter(has_pair).map(shape).collect()
}
