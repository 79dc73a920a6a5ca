//! Links that are refused, slow or silent, and leaders that stand still: nobody is taken for dead
//! who is not, and everything goes on by itself.

use std::{
    thread,
    time::{Duration, Instant},
};

use tidelog_tests::{
    cluster::{Cluster, PATIENCE},
    full_run::check_speed,
    links::Way,
    node::Options,
    programs::wait_until,
    topics::{NewTopic, partitions},
};

use crate::{
    changes::{Changes, change},
    image::common_image,
    partitions::{fenced, wait_until_fenced},
    short_sessions, sized,
};

/// How soon a link that has healed carries everything again.
const BACK_WITHIN: Duration = Duration::from_secs(1);

/// One link is broken though all nodes live: refused, or silent in one direction.
#[test]
fn a_broken_link_to_the_metadata_leader_costs_one_election_at_most() {
    let options = short_sessions().expect_absences();
    let cluster = Cluster::start_linked(3, options);
    NewTopic::new("watched", 3, 1).create(&cluster[1]);
    let broken = [(Way::Refused, Way::Refused), (Way::Open, Way::Silent), (Way::Silent, Way::Open)];
    for (there, back) in broken {
        let (leader, follower) = (cluster.leader(), cluster.follower());
        let third = 6 - leader - follower;
        let (before, epochs) = (term(&cluster, third), leader_epochs(&cluster, third));
        cluster.links().set_one_way(follower, leader, there);
        cluster.links().set_one_way(leader, follower, back);
        while_time_passes(sized(3, 60), || {
            let fenced = fenced(&mut cluster[third].wire());
            assert!(!fenced.contains(&third), "the leader hears it");
            change(&mut cluster[third].wire(), "watched", 1);
        });
        cluster.links().set(leader, follower, Way::Open);
        wait_until_fenced(&cluster, third, &[]);
        let (after, now) = (term(&cluster, third), leader_epochs(&cluster, third));
        assert!(after <= before + 1, "from term {before} to {after}");
        assert_eq!(now[third - 1], epochs[third - 1], "its partition never lost its leader");
    }
    common_image(&cluster);
}

/// Connected, but far apart.
#[test]
fn nodes_that_are_far_apart_find_a_leader_and_keep_it() {
    const FAR: Way = Way::Slow(Duration::from_millis(200));
    let everywhere = |cluster: &Cluster, way| {
        cluster.numbers().for_each(|node| cluster.links().set_around(node, way));
    };
    // From the start, and in a cluster that was quick before.
    for is_far_at_first in [true, false] {
        let mut cluster = Cluster::new_linked(3, Options::default().expect_absences());
        if is_far_at_first {
            everywhere(&cluster, FAR);
        }
        cluster.restart();
        everywhere(&cluster, FAR);
        let changes = Changes::start(&cluster);
        wait_until("a leader lasts", PATIENCE, || {
            let (before, acknowledged) = (term(&cluster, 1), changes.acknowledged());
            while_time_passes(sized(3, 30), || {});
            term(&cluster, 1) == before && changes.acknowledged() > acknowledged
        });
        changes.finish().assert_kept(&common_image(&cluster));
    }
}

/// Connections from before a silence stay stuck; new ones must not wait for them.
#[test]
fn a_node_is_back_soon_after_a_silent_link_has_healed() {
    let cluster = Cluster::start_linked(3, short_sessions().expect_absences());
    for silent in [cluster.follower(), cluster.leader()] {
        let near = silent % 3 + 1;
        cluster.links().set_around(silent, Way::Silent);
        wait_until_fenced(&cluster, near, &[silent]);
        while_time_passes(sized(2, 30), || {});
        cluster.links().set_around(silent, Way::Open);
        let healed = Instant::now();
        wait_until_fenced(&cluster, near, &[]);
        let index = |node: usize| cluster[node].metric("tidelog_raft_commit_index").expect("one");
        let newest = index(near);
        wait_until("it follows again", PATIENCE, || index(silent) >= newest);
        check_speed(&format!("the return of node {silent}"), healed.elapsed(), BACK_WITHIN);
    }
    common_image(&cluster);
}

/// Time in which the metadata leader did not run counts against nobody.
#[test]
fn a_metadata_leader_that_stood_still_fences_nobody() {
    let options = short_sessions().expect_absences();
    let mut cluster = Cluster::start(2, options);
    NewTopic::new("watched", 2, 1).create(&cluster[1]);
    let leader = cluster.leader();
    let other = cluster.follower();
    let before = leader_epochs(&cluster, other);
    for _ in 0..sized(1, 10) {
        cluster[leader].pause();
        while_time_passes(3, || {});
        cluster[leader].resume();
        change(&mut cluster[other].wire(), "watched", 1);
        while_time_passes(2, || assert_eq!(fenced(&mut cluster[leader].wire()), [0; 0]));
    }
    assert_eq!(leader_epochs(&cluster, other), before, "no partition lost its leader");
}

/// What is tested here is that nothing happens in this time; `look` is called again and again.
fn while_time_passes(seconds: u64, mut look: impl FnMut()) {
    let end = Instant::now() + Duration::from_secs(seconds);
    while Instant::now() < end {
        look();
        thread::sleep(Duration::from_millis(50));
    }
}

fn term(cluster: &Cluster, node: usize) -> u64 {
    cluster[node].metric("tidelog_raft_term").expect("a metric") as u64
}

/// Of the partitions on nodes 1, 2 and so on.
fn leader_epochs(cluster: &Cluster, at: usize) -> Vec<i32> {
    let mut partitions = partitions(&cluster[at], "watched").expect("an answer");
    partitions.sort_by_key(|partition| partition.replicas[0]);
    partitions.iter().map(|partition| partition.leader_epoch).collect()
}
