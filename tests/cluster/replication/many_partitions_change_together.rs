//! The death and the return of a node take a few entries of the metadata log, not some for each of
//! its partitions.

use tidelog_tests::{
    cluster::Cluster,
    topics::{NewTopic, wait_until_all, wait_until_in_sync},
};

use crate::{REPLICAS, long_timeouts};

const TOPIC: &str = "many";
const PARTITIONS: usize = 300;
/// The change itself, and room for an election and a new set of voters.
const ENTRIES_OF_A_DEATH_MAX: f64 = 10.0;
/// Partitions get in sync as their follower opens them, so a leader asks several times.
const ENTRIES_OF_A_RETURN_MAX: f64 = 100.0;

#[test]
fn a_death_and_a_return_take_few_entries_of_the_metadata_log() {
    let mut cluster =
        Cluster::start(3, long_timeouts().set("auto.leader.rebalance.enable", "false"));
    NewTopic::new(TOPIC, PARTITIONS, REPLICAS).create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
    let entries = |cluster: &Cluster| cluster[1].metric("tidelog_raft_commit_index").expect("one");
    let before = entries(&cluster);
    cluster[3].kill();
    wait_until_all(&cluster, TOPIC, "led by others", |partition| {
        partition.leader.is_some_and(|leader| leader != 3)
    });
    let dead = entries(&cluster);
    cluster.restart();
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
    let (of_death, of_return) = (dead - before, entries(&cluster) - dead);
    eprintln!("entries: {of_death} for the death, {of_return} for the return");
    assert!(of_death <= ENTRIES_OF_A_DEATH_MAX && of_return <= ENTRIES_OF_A_RETURN_MAX);
}
