//! Tests that a replica saves the records that it truncates, and reports only a known loss.

use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    network_faults::LinkState,
    status::{Finding, run_line, succeed, wait_for_finding, wait_for_findings},
    topics::{NewTopic, partitions, wait_until_all, wait_until_in_sync},
};

use super::{
    ACKS_ALL, ACKS_LEADER, BATCH_RECORDS, TOPIC, assert_has_first, damage_record, flags, tidelog,
    write_numbers,
};
use crate::{REPLICAS, options};

const LEADER: usize = 2;
const FOLLOWER: usize = 3;
const COMMITTED: usize = 100;
/// So many records push the first ones out of the leader's memory.
const WRITTEN: usize = 8000;

#[test]
fn unreplicated_writes_are_recorded_saved_and_cleared() {
    let mut cluster = with_damage_that_only_the_leader_has();
    cluster[FOLLOWER].restart();
    wait_until_all(&cluster, TOPIC, "taken over", |it| it.leader == Some(FOLLOWER));
    wait_until_in_sync(&cluster, TOPIC, 2);
    // An entry has no id until the controller has stored it.
    let is_stored = |it: &Finding| it.kind == "records_lost" && !it.remedy.ends_with(" ID`");
    let findings = wait_for_findings(&flags(&cluster), |all| all.iter().any(is_stored));
    let lost = findings.into_iter().find(is_stored).expect("it was waited for");
    assert!(lost.text.contains("broker 2 had acknowledged with acks=1"), "{lost:?}");
    let truncated = wait_for_finding(&flags(&cluster), "records_truncated");
    let saved = truncated.run_quoted("tidelog wal truncated", "| grep -o 'orders [0-9]* '");
    let intact = COMMITTED + BATCH_RECORDS..WRITTEN;
    assert!(saved.lines().eq(intact.map(|number| format!("orders {number} "))));

    truncated.run_command("--yes");
    lost.run_command("");
    lost.run_quoted("tidelog loss acknowledge", &format!("--yes {}", flags(&cluster)));
    wait_for_findings(&flags(&cluster), <[_]>::is_empty);
    assert_has_first(&cluster, TOPIC, COMMITTED);
}

#[test]
fn a_damaged_leader_that_has_restarted_yields_to_an_intact_replica() {
    let mut cluster = with_damage_that_only_the_leader_has();
    assert!(cluster[LEADER].terminate().success());
    cluster[LEADER].spawn();
    wait_until_all(&cluster, TOPIC, "led again", |it| it.leader == Some(LEADER));
    cluster[FOLLOWER].spawn();
    wait_until_all(&cluster, TOPIC, "taken over", |it| it.leader == Some(FOLLOWER));
    wait_until_in_sync(&cluster, TOPIC, 2);
    write_numbers(&cluster[FOLLOWER], TOPIC, COMMITTED..2 * COMMITTED, ACKS_ALL);
    assert_has_first(&cluster, TOPIC, 2 * COMMITTED);
    assert!(saved_records(&cluster).contains(&format!("orders {} ", WRITTEN - 1)));
}

#[test]
fn an_ordinary_failover_keeps_a_copy_and_raises_no_warning() {
    let mut cluster = Cluster::start_linked(3, options().keep_leaders());
    NewTopic::on(TOPIC, &[&[LEADER, FOLLOWER, 1]]).create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
    write_numbers(&cluster[LEADER], TOPIC, 0..COMMITTED, ACKS_ALL);
    cluster.links().set_replication_links_of(LEADER, LinkState::Silent);
    write_numbers(&cluster[LEADER], TOPIC, COMMITTED..COMMITTED + 1, ACKS_LEADER);
    cluster[LEADER].kill();
    wait_until_all(&cluster, TOPIC, "taken over", |it| it.leader.is_some_and(|id| id != LEADER));
    cluster.links().set_replication_links_of(LEADER, LinkState::Open);
    cluster[LEADER].restart();
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
    let delete =
        format!("wal truncated --delete --yes --data-dir {}", cluster[LEADER].dir().display());
    succeed(&format!("tidelog {delete}"));
    assert!(saved_records(&cluster).contains(&format!("orders {COMMITTED} ")));
    wait_for_findings(&flags(&cluster), <[_]>::is_empty);
    assert!(!tidelog(&cluster, "loss list").contains(TOPIC));
}

#[test]
fn a_leader_that_has_stopped_without_a_successor_records_its_loss_after_its_start() {
    let options = options().keep_leaders().expect_log("truncated acknowledged records");
    let mut cluster = Cluster::start(5, options);
    // The first three nodes are the voters.
    NewTopic::on(TOPIC, &[&[4, 5]]).create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, 2);
    write_numbers(&cluster[4], TOPIC, 0..COMMITTED, ACKS_ALL);
    assert!(cluster[5].terminate().success());
    write_numbers(&cluster[4], TOPIC, COMMITTED..2 * COMMITTED, ACKS_LEADER);
    assert!(cluster[4].terminate().success());
    cluster[5].spawn();
    wait_until_all(&cluster, TOPIC, "taken over", |it| it.leader == Some(5));
    write_numbers(&cluster[5], TOPIC, 0..1, ACKS_LEADER);
    cluster[4].restart();
    let lost = wait_for_finding(&flags(&cluster), "records_lost");
    assert!(lost.text.contains("broker 4 had acknowledged with acks=1"), "{lost:?}");
}

#[test]
fn a_replica_that_was_moved_after_an_unclean_election_saves_its_log() {
    let options = options().keep_leaders().expect_log("truncated acknowledged records");
    let mut cluster = Cluster::start(5, options.expect_log("unclean").expect_log("may have lost"));
    NewTopic::on(TOPIC, &[&[4, 5]]).set("min.insync.replicas", "1").create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, 2);
    assert!(cluster[5].terminate().success());
    write_numbers(&cluster[4], TOPIC, 0..COMMITTED, ACKS_ALL);
    assert!(cluster[4].terminate().success());
    cluster[5].spawn();
    wait_until("node 5 is elected", CLUSTER_TIMEOUT, || {
        let _ = run_line(&format!("tidelog cluster recover --yes {}", flags(&cluster)));
        partitions(&cluster[1], TOPIC).is_ok_and(|all| all[0].leader == Some(5))
    });
    tidelog(&cluster, "topic move orders -p 0 --to 5,1 --yes");
    cluster[4].restart();
    let truncated = wait_for_finding(&flags(&cluster), "records_truncated");
    let saved = truncated.run_quoted("tidelog wal truncated", "| grep -o 'orders [0-9]* '");
    assert!(saved.lines().eq((0..COMMITTED).map(|number| format!("orders {number} "))));
}

/// The follower is down, and the first batch that it lacks is damaged on the leader.
fn with_damage_that_only_the_leader_has() -> Cluster {
    let options = options().small_bounds().keep_leaders().expect_log("damage");
    let mut cluster = Cluster::start(3, options.expect_log("truncated acknowledged records"));
    NewTopic::on(TOPIC, &[&[LEADER, FOLLOWER]]).create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, 2);
    write_numbers(&cluster[LEADER], TOPIC, 0..COMMITTED, ACKS_ALL);
    assert!(cluster[FOLLOWER].terminate().success());
    write_numbers(&cluster[LEADER], TOPIC, COMMITTED..WRITTEN, ACKS_LEADER);
    damage_record(&cluster[LEADER], TOPIC, COMMITTED + 55);
    cluster
}

fn saved_records(cluster: &Cluster) -> String {
    let dir = cluster[LEADER].dir().display();
    succeed(&format!("tidelog wal truncated --records --data-dir {dir} | grep -o 'orders [0-9]* '"))
}
