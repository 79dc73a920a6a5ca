//! Tests that a replica saves the records that it truncates, and reports only a known loss.

use std::ops::Range;

use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    network_faults::LinkState,
    status::{Finding, run_line, succeed, wait_for_finding, wait_for_findings},
    topics::{NewTopic, partitions, wait_until_all, wait_until_in_sync},
};

use super::{
    TOPIC, assert_has_first, damage_record, flags, numbered_batches, tidelog, write_numbers,
};
use crate::{REPLICAS, options, requests::write_unacknowledged};

const LEADER: usize = 2;
const FOLLOWER: usize = 3;
const COMMITTED: usize = 100;
/// So many records push the first ones out of the leader's memory.
const WRITTEN: usize = 8000;

#[test]
fn a_damaged_leader_that_has_restarted_yields_to_an_intact_replica() {
    let mut cluster = with_damage_that_only_the_leader_has();
    assert!(cluster[LEADER].terminate().success());
    cluster[LEADER].spawn();
    wait_until_all(&cluster, TOPIC, "led again", |it| it.leader == Some(LEADER));
    cluster[FOLLOWER].spawn();
    wait_until_all(&cluster, TOPIC, "taken over", |it| it.leader == Some(FOLLOWER));
    wait_until_in_sync(&cluster, TOPIC, 2);
    write_numbers(&cluster[FOLLOWER], TOPIC, COMMITTED..2 * COMMITTED);
    assert_has_first(&cluster, TOPIC, 2 * COMMITTED);
    assert!(saved_records(&cluster).contains(&format!("orders {} ", WRITTEN - 1)));
}

#[test]
fn an_ordinary_failover_keeps_a_copy_and_raises_no_warning() {
    let mut cluster = Cluster::start_linked(3, options().keep_leaders());
    NewTopic::on(TOPIC, &[&[LEADER, FOLLOWER, 1]]).create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
    write_numbers(&cluster[LEADER], TOPIC, 0..COMMITTED);
    cluster.links().set_replication_links_of(LEADER, LinkState::Silent);
    write_uncommitted(&cluster, COMMITTED..COMMITTED + 1);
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
fn the_loss_of_an_unclean_election_is_recorded_saved_and_cleared() {
    let options = options().keep_leaders().expect_log("truncated acknowledged records");
    let mut cluster = Cluster::start(5, options.expect_log("unclean").expect_log("may have lost"));
    NewTopic::on(TOPIC, &[&[4, 5]]).set("min.insync.replicas", "1").create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, 2);
    assert!(cluster[5].terminate().success());
    write_numbers(&cluster[4], TOPIC, 0..COMMITTED);
    assert!(cluster[4].terminate().success());
    cluster[5].spawn();
    wait_until("node 5 is elected", CLUSTER_TIMEOUT, || {
        let _ = run_line(&format!("tidelog cluster recover --yes {}", flags(&cluster)));
        partitions(&cluster[1], TOPIC).is_ok_and(|all| all[0].leader == Some(5))
    });
    // No leader compares its log with that of a replica that has moved away.
    tidelog(&cluster, "topic move orders -p 0 --to 5,1 --yes");
    cluster[4].restart();
    let truncated = wait_for_finding(&flags(&cluster), "records_truncated");
    let saved = truncated.run_quoted("tidelog wal truncated", "| grep -o 'orders [0-9]* '");
    assert!(saved.lines().eq((0..COMMITTED).map(|number| format!("orders {number} "))));

    // An entry has no id until the controller has stored it.
    let is_stored = |it: &Finding| it.kind == "records_lost" && !it.remedy.ends_with(" ID`");
    let findings = wait_for_findings(&flags(&cluster), |all| all.iter().any(is_stored));
    let lost = findings.into_iter().find(is_stored).expect("it was waited for");
    truncated.run_command("--yes");
    lost.run_command("");
    lost.run_quoted("tidelog loss acknowledge", &format!("--yes {}", flags(&cluster)));
    wait_for_findings(&flags(&cluster), <[_]>::is_empty);
}

/// The follower is down, and the first batch that it lacks is damaged on the leader.
fn with_damage_that_only_the_leader_has() -> Cluster {
    let options = options().small_bounds().keep_leaders().expect_log("damage");
    let mut cluster = Cluster::start(3, options);
    NewTopic::on(TOPIC, &[&[LEADER, FOLLOWER]]).set("min.insync.replicas", "2").create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, 2);
    write_numbers(&cluster[LEADER], TOPIC, 0..COMMITTED);
    assert!(cluster[FOLLOWER].terminate().success());
    write_uncommitted(&cluster, COMMITTED..WRITTEN);
    damage_record(&cluster[LEADER], TOPIC, COMMITTED + 55);
    cluster
}

/// Writes records with `acks=0`, and waits until the leader has synced them.
fn write_uncommitted(cluster: &Cluster, numbers: Range<usize>) {
    let mut wire = cluster[LEADER].wire();
    for batch in numbered_batches(TOPIC, numbers) {
        write_unacknowledged(&mut wire, TOPIC, batch);
    }
    // All partitions share the WAL, so the sync of a later write covers these.
    NewTopic::on("later", &[&[LEADER]]).create(&cluster[LEADER]);
    write_numbers(&cluster[LEADER], "later", 0..1);
    assert_eq!(wire.delete_topic("later").expect("a response"), 0);
}

fn saved_records(cluster: &Cluster) -> String {
    let dir = cluster[LEADER].dir().display();
    succeed(&format!("tidelog wal truncated --records --data-dir {dir} | grep -o 'orders [0-9]* '"))
}
