//! Tests refused, slow and silent links and paused controllers: no live node is wrongly fenced, and
//! the cluster recovers by itself.

use std::{
    thread,
    time::{Duration, Instant},
};

use tidelog_testkit::{check_speed, sized};
use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    network_faults::LinkState,
    node::Options,
    topics::{NewTopic, partitions},
};

use crate::{
    metadata_comparison::common_image,
    metadata_load::{MetadataLoad, alter_config_repeatedly},
    partition_requests::{fenced, wait_until_fenced},
};

/// Time limit for a node to catch up after its link has healed.
const BACK_WITHIN: Duration = Duration::from_secs(1);

/// All nodes are alive, but one link refuses connections or drops traffic in one direction.
#[test]
fn a_broken_link_to_the_controller_costs_one_election_at_most() {
    let options = Options::default().short_sessions().expect_node_failures();
    let cluster = Cluster::start_linked(3, options);
    NewTopic::new("watched", 3, 1).create(&cluster[1]);
    let broken = [
        (LinkState::Refused, LinkState::Refused),
        (LinkState::Open, LinkState::Silent),
        (LinkState::Silent, LinkState::Open),
    ];
    for (there, back) in broken {
        let (leader, follower) = (cluster.leader(), cluster.follower());
        let third = 6 - leader - follower;
        let (before, epochs) = (term(&cluster, third), leader_epochs(&cluster, third));
        cluster.links().set_one_way(follower, leader, there);
        cluster.links().set_one_way(leader, follower, back);
        repeat_for_seconds(sized(3, 60), || {
            let fenced = fenced(&mut cluster[third].wire());
            assert!(!fenced.contains(&third), "the leader hears it");
            alter_config_repeatedly(&mut cluster[third].wire(), "watched", 1);
        });
        cluster.links().set(leader, follower, LinkState::Open);
        wait_until_fenced(&cluster, third, &[]);
        let (after, now) = (term(&cluster, third), leader_epochs(&cluster, third));
        // On a busy machine, an election can time out while its votes are being synced.
        assert!(after <= before + sized(4, 1), "from term {before} to {after}");
        assert_eq!(now[third - 1], epochs[third - 1], "its partition never lost its leader");
    }
    common_image(&cluster);
}

/// All links work, but with 200 ms of latency.
#[test]
fn nodes_that_are_far_apart_find_a_leader_and_keep_it() {
    const FAR: LinkState = LinkState::Slow(Duration::from_millis(200));
    let everywhere = |cluster: &Cluster, way| {
        cluster.numbers().for_each(|node| cluster.links().set_links_of(node, way));
    };
    // Add the latency before the cluster forms, and then to a cluster that is already running.
    for is_far_at_first in [true, false] {
        let mut cluster =
            Cluster::new_linked(3, Options::default().real_timeouts().expect_node_failures());
        if is_far_at_first {
            everywhere(&cluster, FAR);
        }
        cluster.restart();
        everywhere(&cluster, FAR);
        let changes = MetadataLoad::start(&cluster);
        wait_until("a leader lasts", CLUSTER_TIMEOUT, || {
            let (before, acknowledged) = (term(&cluster, 1), changes.acknowledged());
            repeat_for_seconds(sized(3, 30), || {});
            term(&cluster, 1) == before && changes.acknowledged() > acknowledged
        });
        changes.finish().assert_kept(&common_image(&cluster));
    }
}

/// Connections opened before the outage stay stuck. New connections must not wait for them.
#[test]
fn a_node_is_back_soon_after_a_silent_link_has_healed() {
    let cluster =
        Cluster::start_linked(3, Options::default().short_sessions().expect_node_failures());
    for silent in [cluster.follower(), cluster.leader()] {
        let observer = silent % 3 + 1;
        cluster.links().set_links_of(silent, LinkState::Silent);
        wait_until_fenced(&cluster, observer, &[silent]);
        repeat_for_seconds(sized(2, 30), || {});
        cluster.links().set_links_of(silent, LinkState::Open);
        let healed = Instant::now();
        wait_until_fenced(&cluster, observer, &[]);
        let index = |node: usize| cluster[node].metric("tidelog_raft_commit_index").expect("one");
        let newest = index(observer);
        wait_until("it follows again", CLUSTER_TIMEOUT, || index(silent) >= newest);
        check_speed(&format!("the return of node {silent}"), healed.elapsed(), BACK_WITHIN);
    }
    common_image(&cluster);
}

/// Time during which the controller was paused must not count against broker sessions.
#[test]
fn a_paused_controller_fences_no_broker() {
    let options = Options::default().short_sessions().expect_node_failures();
    let mut cluster = Cluster::start(2, options);
    NewTopic::new("watched", 2, 1).create(&cluster[1]);
    let leader = cluster.leader();
    let other = cluster.follower();
    let before = leader_epochs(&cluster, other);
    for _ in 0..sized(1, 10) {
        cluster[leader].pause();
        repeat_for_seconds(3, || {});
        cluster[leader].resume();
        alter_config_repeatedly(&mut cluster[other].wire(), "watched", 1);
        repeat_for_seconds(2, || assert_eq!(fenced(&mut cluster[leader].wire()), [0; 0]));
    }
    assert_eq!(leader_epochs(&cluster, other), before, "no partition lost its leader");
}

/// Calls `check` repeatedly for `seconds`. Used to assert that nothing happens during that time.
fn repeat_for_seconds(seconds: u64, mut check: impl FnMut()) {
    let end = Instant::now() + Duration::from_secs(seconds);
    while Instant::now() < end {
        check();
        thread::sleep(Duration::from_millis(50));
    }
}

fn term(cluster: &Cluster, node: usize) -> u64 {
    cluster[node].metric("tidelog_raft_term").expect("a metric") as u64
}

/// Returns the leader epochs of the partitions on nodes 1, 2 and so on, as `node` reports them.
fn leader_epochs(cluster: &Cluster, node: usize) -> Vec<i32> {
    let mut partitions = partitions(&cluster[node], "watched").expect("a response");
    partitions.sort_by_key(|partition| partition.replicas[0]);
    partitions.iter().map(|partition| partition.leader_epoch).collect()
}
