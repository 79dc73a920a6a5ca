//! Tests that a node's failure and return take a few metadata log entries, not several per
//! partition.

use tidelog_tests::{
    cluster::Cluster,
    topics::{NewTopic, wait_until_all, wait_until_in_sync},
};

use crate::{REPLICAS, options};

const TOPIC: &str = "many";
const PARTITIONS: usize = 300;
/// Entries allowed for a node failure: the change itself, plus margin for an election and a voter
/// change.
const FAILURE_ENTRIES_MAX: f64 = 10.0;
/// Entries allowed for a node's return. Partitions catch up as the follower opens them, so each
/// leader proposes ISR changes several times.
const RETURN_ENTRIES_MAX: f64 = 100.0;

#[test]
fn a_death_and_a_return_take_few_entries_of_the_metadata_log() {
    let mut cluster = Cluster::start(3, options());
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
    assert!(of_death <= FAILURE_ENTRIES_MAX && of_return <= RETURN_ENTRIES_MAX);
}
