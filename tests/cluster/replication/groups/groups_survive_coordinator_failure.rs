//! Tests that consumer groups survive the failure of their coordinator.

use std::process::Command;

use tidelog_testkit::sized;
use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    cluster_under_load::OFFSETS_TOPIC,
    external_programs::{java, python, wait_until},
    groups::{commit, committed, coordinator, group_coordinated_by},
    interactive_process::InteractiveProcess,
    replica_comparison::{CompareMode, assert_agree},
    seeded_random::Random,
    topics::{NewTopic, wait_until_in_sync},
};

use crate::{REPLICAS, options};

const TOPIC: &str = "work";

#[test]
fn librdkafka_members_at_three_nodes_share_their_work_while_any_node_dies() {
    share_work_while_nodes_die(python("tests/cluster/replication/groups/members.py"), sized(3, 20));
}

#[test]
fn java_members_at_three_nodes_share_their_work_while_any_node_dies() {
    share_work_while_nodes_die(java("java", "clients.Members"), sized(3, 20));
}

/// FindCoordinator must not return a dead node: librdkafka waits a minute before it looks up an
/// unreachable coordinator again.
#[test]
fn find_coordinator_does_not_return_a_dead_node() {
    let mut cluster = Cluster::start(3, options());
    let _ = group_coordinated_by(&mut cluster[1].wire(), 1); // creates the offsets topic
    for (victim, queried) in [(1, 2), (2, 3), (3, 1)] {
        wait_until_in_sync(&cluster, OFFSETS_TOPIC, REPLICAS);
        let mut wire = cluster[queried].wire();
        let group = group_coordinated_by(&mut wire, victim);
        cluster[victim].kill();
        let found = coordinator(&mut wire, &group);
        assert!(found.is_some_and(|node| node != victim), "{found:?} after the death of {victim}");
        cluster.restart();
    }
}

#[test]
fn a_follower_takes_over_with_the_offsets_of_its_standby_shard_and_all_later_ones() {
    let mut cluster = Cluster::start(3, options());
    NewTopic::new(TOPIC, 1, REPLICAS).create(&cluster[1]);
    let mut wire = cluster[1].wire();
    let group = group_coordinated_by(&mut wire, 1);
    wait_until_in_sync(&cluster, OFFSETS_TOPIC, REPLICAS);
    let mut commit_offset = |offset| {
        let is_committed = || commit(&mut wire, &group, TOPIC, offset).expect("a response") == 0;
        wait_until("the offset is committed", CLUSTER_TIMEOUT, is_committed);
    };
    commit_offset(7);
    for follower in [2, 3] {
        wait_until("a standby shard has the offset", CLUSTER_TIMEOUT, || {
            cluster[follower].metric("tidelog_group_standby_memory_bytes").expect("a gauge") > 0.0
        });
    }
    commit_offset(8);
    cluster[1].kill();
    let mut found = None;
    wait_until("a follower takes over", CLUSTER_TIMEOUT, || {
        found = (2..=3).find_map(|node| committed(&mut cluster[node].wire(), &group, TOPIC));
        found.is_some()
    });
    assert_eq!(found, Some(8));
    cluster.restart();
}

fn share_work_while_nodes_die(program: Command, deaths: usize) {
    let mut random = Random::new("members_at_three_nodes_share_their_work");
    let mut cluster = Cluster::start(3, options());
    NewTopic::new(TOPIC, 6, REPLICAS).create(&cluster[1]);
    let mut members = Members::start(program, &cluster);
    members.await_stable();
    let first = random.index(3);
    for round in 0..deaths {
        for topic in [TOPIC, OFFSETS_TOPIC] {
            wait_until_in_sync(&cluster, topic, REPLICAS);
        }
        // Each node is killed once, including the group's coordinator.
        let victim = 1 + (first + round) % 3;
        cluster[victim].kill();
        members.await_stable();
        cluster.restart();
    }
    members.await_stable();
    members.finish();
    assert_agree(&mut cluster, &[(TOPIC, CompareMode::Bytes), (OFFSETS_TOPIC, CompareMode::Bytes)]);
}

/// A client process that runs the group's members: `members.py` or `Members.java`.
struct Members(InteractiveProcess);

impl Members {
    fn start(mut program: Command, cluster: &Cluster) -> Members {
        program.arg(TOPIC).args(cluster.numbers().map(|node| cluster[node].bootstrap()));
        Members(InteractiveProcess::start(program))
    }

    /// Waits until the members own all partitions and make progress in each.
    fn await_stable(&mut self) {
        assert_eq!(self.0.request(""), "settled");
    }

    fn finish(self) {
        let verdict = self.0.finish();
        assert!(verdict.starts_with("all good: "), "{verdict}");
        eprintln!("records of each partition: {verdict}");
    }
}
