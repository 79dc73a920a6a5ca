//! Tests that `wal accept-loss` gives up no record that another replica has.

use std::fs;

use tidelog_tests::{
    cluster::Cluster,
    status::{Finding, run_line, succeed, wait_for_finding, wait_for_findings},
    topics::{NewTopic, wait_until_all, wait_until_in_sync},
};

use super::{
    BATCH_RECORDS, TOPIC, assert_has_first, damage_record, flags, read_numbers, tidelog,
    write_numbers,
};
use crate::{REPLICAS, options};

const SINGLE: &str = "scratch";
const WRITTEN: usize = 5000;

#[test]
fn accepting_a_loss_spares_the_topics_that_have_other_replicas() {
    let options = options().small_bounds().keep_leaders().expect_log("damage");
    let mut cluster = Cluster::start(3, options.expect_log("loss"));
    NewTopic::on(TOPIC, &[&[3, 1, 2]]).create(&cluster[1]);
    NewTopic::on(SINGLE, &[&[3]]).create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
    for topic in [SINGLE, TOPIC] {
        write_numbers(&cluster[3], topic, 0..WRITTEN);
        damage_record(&cluster[3], topic, 155);
    }
    assert_ne!(cluster[3].wire().fetch(SINGLE, 155, 1).expect("a response").error_code, 0);
    let finding = wait_for_finding(&flags(&cluster), "partition_damaged");
    assert!(finding.command.ends_with(" scratch-0"), "{finding:?}");
    assert!(cluster[3].terminate().success());
    finding.run_command("--yes");
    let without_operands = accept_loss(&cluster, "");
    assert!(without_operands.contains("they have other replicas: orders-0"), "{without_operands}");
    cluster[3].restart();

    assert_node_3_has(&cluster, WRITTEN);
    assert_eq!(read_numbers(&cluster, SINGLE).len(), WRITTEN - BATCH_RECORDS);
    let lost = wait_for_finding(&flags(&cluster), "records_lost");
    assert!(lost.text.contains("scratch-0") && !lost.text.contains(TOPIC), "{lost:?}");
    wait_for_findings(&flags(&cluster), |all| all.iter().all(|it| it.kind != "partition_damaged"));
}

#[test]
fn a_follower_that_has_lost_its_wal_copies_its_records_again() {
    let options = options().two_directories().keep_leaders().expect_log("damage");
    let mut cluster = Cluster::start(3, options.expect_log("lost").expect_log("missing"));
    NewTopic::on(TOPIC, &[&[1, 2, 3]]).create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
    write_numbers(&cluster[1], TOPIC, 0..1000);
    cluster[3].kill();
    fs::remove_dir_all(cluster[3].wal_files_dir()).expect("the node's wal.dir");
    accept_loss(&cluster, "--lost-wal-dir");
    accept_loss(&cluster, "");
    cluster[3].restart();
    assert_node_3_has(&cluster, 1000);
    assert_eq!(cluster[3].wire().list_offset(TOPIC, -1).expect("a response"), (0, 1000));
    assert_eq!(run_line(&format!("tidelog status --wait 1m {}", flags(&cluster))).0, 0);
}

#[test]
fn unnoticed_damage_is_not_given_up_with_that_of_all_replicas() {
    let options = options().small_bounds().keep_leaders().expect_log("damage");
    let mut cluster = Cluster::start(3, options.expect_log("loss"));
    NewTopic::on(TOPIC, &[&[3, 2]]).create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, 2);
    write_numbers(&cluster[3], TOPIC, 0..2 * WRITTEN);
    damage_record(&cluster[2], TOPIC, 155);
    damage_record(&cluster[3], TOPIC, 155);
    damage_record(&cluster[3], TOPIC, 3155);
    assert_ne!(cluster[3].wire().fetch(TOPIC, 155, 1).expect("a response").error_code, 0);
    let operands = format!("{} orders-0", cluster[3].dir().display());
    let advises_node_3 = |finding: &Finding| finding.command.ends_with(&operands);
    let found = wait_for_findings(&flags(&cluster), |all| all.iter().any(advises_node_3));
    let advice = found.into_iter().find(advises_node_3).expect("it was waited for");
    assert!(cluster[3].terminate().success());
    let (code, text) = run_line(&format!("{} --yes", advice.command));
    assert!(code == 1 && text.contains("Nothing was given up"), "{text}");
    cluster[3].spawn();
    cluster[3].wait_for_log("repaired a segment");
    wait_for_findings(&flags(&cluster), |all| all.iter().any(advises_node_3));
    assert!(cluster[3].terminate().success());
    let accepted = succeed(&format!("{} --yes", advice.command));
    assert!(accepted.contains("100 to 199") && !accepted.contains("3100 to"), "{accepted}");
}

fn accept_loss(cluster: &Cluster, more: &str) -> String {
    let dir = cluster[3].dir().display();
    succeed(&format!("tidelog wal accept-loss --yes --data-dir {dir} {more}"))
}

fn assert_node_3_has(cluster: &Cluster, count: usize) {
    wait_until_in_sync(cluster, TOPIC, REPLICAS);
    tidelog(cluster, "topic move orders -p 0 --leader 3 --yes");
    wait_until_all(cluster, TOPIC, "led by node 3", |it| it.leader == Some(3));
    assert_has_first(cluster, TOPIC, count);
}
