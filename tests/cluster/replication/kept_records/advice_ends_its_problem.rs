//! Runs what `status` prints, and checks that the problem ends and that other topics stay whole.

use std::{fs, os::unix::fs::symlink};

use tidelog_tests::{
    cluster::Cluster,
    node::{Options, STANDARD_AUTHORIZER},
    small_disk::SmallDisk,
    status::{wait_for_finding, wait_for_findings, wait_until_fixed},
    topics::{NewTopic, wait_until_all, wait_until_in_sync},
};

use super::{TOPIC, assert_has_first, flags, read_numbers, tidelog, write_numbers};
use crate::{REPLICAS, options, requests::reassign};

const MIB: u64 = 1 << 20;
/// The number of records in the healthy topic.
const KEPT: usize = 100;

#[test]
fn a_forgotten_throttle_is_named_and_removed() {
    let mut cluster = with_healthy_topic(Cluster::start(3, options().keep_leaders()), &[1, 2, 3]);
    let topic = NewTopic::on("slow", &[&[1, 2, 3]]);
    topic.set("leader.replication.throttled.replicas", "*").create(&cluster[1]);
    wait_until_in_sync(&cluster, "slow", REPLICAS);
    tidelog(&cluster, "config set leader.replication.throttled.rate=1000 --yes");
    assert!(cluster[3].terminate().success());
    write_numbers(&cluster[1], "slow", 0..5000);
    cluster[3].spawn();
    let found = wait_for_findings(&flags(&cluster), |all| {
        all.iter().any(|it| it.remedy.starts_with("a replication throttle limits"))
    });
    let finding = found.iter().find(|it| it.kind == "under_replicated").expect("the finding");
    finding.run_command("--yes");
    wait_until_in_sync(&cluster, "slow", REPLICAS);
    assert_is_healthy(&cluster);
}

#[test]
fn a_move_to_a_lost_node_is_cancelled_and_the_node_is_removed() {
    let mut cluster = with_healthy_topic(Cluster::start(4, options()), &[1, 2, 4]);
    NewTopic::on("moved", &[&[1, 2]]).create(&cluster[1]);
    cluster[4].kill();
    wait_until_all(&cluster, TOPIC, "without node 4", |it| it.isr.len() == 2);
    reassign(&mut cluster[1].wire(), "moved", &[1, 4]);
    wait_for_finding(&flags(&cluster), "move_stalled").run_command("--yes");
    wait_until_fixed(&flags(&cluster), "move_stalled");
    let down = wait_for_finding(&flags(&cluster), "node_down");
    down.run_quoted("tidelog cluster remove", &format!("--yes {}", flags(&cluster)));
    assert_is_healthy(&cluster);
}

#[test]
fn observed_acls_are_enforced() {
    let options = Options::default().set("authorizer.class.name", STANDARD_AUTHORIZER);
    let options = options.set("super.users", "User:ANONYMOUS").set("authorizer.mode", "observe");
    let cluster = with_healthy_topic(Cluster::start(1, options.expect_log("observe")), &[1]);
    wait_for_finding(&flags(&cluster), "acls_not_enforced").run_command("--yes");
    wait_until_fixed(&flags(&cluster), "acls_not_enforced");
    assert_has_first(&cluster, TOPIC, KEPT);
}

#[test]
fn a_group_that_has_jumped_over_records_is_reset_to_the_rest() {
    let options = options().set("group.check.interval.ms", "200").expect_log("deleted");
    // The host's disk may be nearly full.
    let options = options.set("log.retention.groups.min.free.percent", "0");
    let cluster = with_healthy_topic(Cluster::start(1, options), &[1]);
    NewTopic::on("read", &[&[1]]).set("retention.groups", "g").create(&cluster[1]);
    write_numbers(&cluster[1], "read", 0..10);
    tidelog(&cluster, "consume read --group g --max 2");
    tidelog(&cluster, "topic trim read --before 5 --yes");
    let finding = wait_for_finding(&flags(&cluster), "deleted_unread");
    finding.run_command("--yes");
    finding.run_quoted("tidelog loss acknowledge", &format!("--yes {}", flags(&cluster)));
    assert_is_healthy(&cluster);
    let rest = tidelog(&cluster, "consume read --group g");
    assert!(rest.starts_with("read 5 ") && rest.contains("read 9 "), "{rest}");
}

#[test]
#[cfg_attr(feature = "no-mounts", ignore = "needs the right to mount")]
fn a_disk_that_is_almost_full_gets_advice_that_frees_space() {
    let disk = SmallDisk::mount(400 * MIB);
    let options = options().small_bounds().set("log.retention.check.interval.ms", "100");
    let mut cluster = Cluster::new(1, options);
    let data = disk.path().join("data");
    fs::create_dir(&data).expect("room for a directory");
    symlink(data, cluster[1].dir()).expect("a place of the test's own");
    cluster.restart();
    let cluster = with_healthy_topic(cluster, &[1]);
    NewTopic::on("bulky", &[&[1]]).set("file.delete.delay.ms", "0").create(&cluster[1]);
    write_numbers(&cluster[1], "bulky", 0..50_000);
    let _ballast = disk.fill(15 * MIB);
    wait_for_finding(&flags(&cluster), "disk_almost_full").run_command("--yes");
    assert_is_healthy(&cluster);
    let newer_half = read_numbers(&cluster, "bulky");
    assert!(newer_half[0] <= 26_000 && newer_half.iter().copied().eq(newer_half[0]..50_000));
}

fn with_healthy_topic(cluster: Cluster, replicas: &[usize]) -> Cluster {
    NewTopic::on(TOPIC, &[replicas]).create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, replicas.len());
    write_numbers(&cluster[1], TOPIC, 0..KEPT);
    cluster
}

fn assert_is_healthy(cluster: &Cluster) {
    wait_for_findings(&flags(cluster), <[_]>::is_empty);
    assert_has_first(cluster, TOPIC, KEPT);
}
