//! Tests that retention keeps what a group of `retention.groups` has not read, until a cap or a low
//! disk ends that.

use std::{
    fs,
    os::unix::fs::symlink,
    time::{Duration, Instant},
};

use kafka_protocol::messages::DeleteGroupsRequest;
use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    groups::{commit, committed, group_coordinated_by, group_id},
    mirror::Commands,
    network_faults::LinkState,
    node::{Node, Options},
    small_disk::SmallDisk,
    status::{wait_for_finding, wait_until_fixed},
    tiered_log::{TieredLog, list_offset},
    topics::{NewTopic, leader_of, wait_until_all, wait_until_in_sync},
};

use super::a_commit_hides_no_loss::wait_for_checks;
use crate::{REPLICAS, options, requests::elect_preferred};

const EARLIEST: i64 = -2;
const MIN_FREE_PERCENT: &str = "log.retention.groups.min.free.percent";
const MIB: u64 = 1 << 20;
/// The size of a little under three batches of a [`TieredLog`]. Each fills one segment.
const RETENTION_BYTES: &str = "98304";
const BATCH_RECORDS: i64 = 32;

#[test]
fn a_stopped_group_reads_every_record_after_its_leader_and_its_coordinator_were_killed() {
    let store = tempfile::tempdir().unwrap();
    let options = few_shards().quick_tiering().store_directory(store.path()).keep_leaders();
    let mut cluster = Cluster::start(3, options);
    let group = group_coordinated_by(&mut cluster[1].wire(), 1);
    let held = |name| held_topic(name, &group).set("retention.groups.max.factor", "100");
    held("timed").set("retention.ms", "1000").create(&cluster[1]);
    held("sized").set("retention.bytes", RETENTION_BYTES).create(&cluster[1]);
    held("tiered").tiered().set("retention.ms", "1000").create(&cluster[1]);
    let mut logs = ["tiered", "timed", "sized"].map(|topic| (topic, TieredLog::new(topic)));
    logs[0].1.append_and_offload(&cluster[1], "remote", 320);
    for (topic, log) in &mut logs {
        commit_anywhere(&cluster, &group, topic, 0);
        log.append(&cluster[1], "first", 320);
    }

    cluster[1].kill();
    for (topic, log) in &mut logs {
        wait_until_all(&cluster, topic, "led by another node", |it| it.leader > Some(1));
        log.append(&cluster[leader_of(&cluster[2], topic, 0)], "second", 320);
    }
    // This topic becomes empty after three times the others' retention.
    NewTopic::on("timer", &[&[2, 3]]).set("retention.ms", "3000").create(&cluster[2]);
    TieredLog::new("timer").append(&cluster[2], "tick", 1);
    cluster.restart();
    wait_for_start(&cluster[2], "timer", BATCH_RECORDS);

    for (topic, log) in &logs {
        log.verify(&cluster[leader_of(&cluster[2], topic, 0)]);
        wait_until_in_sync(&cluster, topic, REPLICAS);
        elect_preferred(&mut cluster[1].wire(), topic, 1);
        log.verify(&cluster[1]);
        let read = if *topic == "tiered" { log.end() } else { 2 * BATCH_RECORDS + 1 };
        commit_anywhere(&cluster, &group, topic, read);
    }
    wait_for_start(&cluster[1], "tiered", logs[0].1.end());
    wait_for_start(&cluster[1], "timed", 2 * BATCH_RECORDS);
    wait_for_start(&cluster[1], "sized", 2 * BATCH_RECORDS);
}

#[test]
fn a_group_that_moves_back_holds_its_records_at_once() {
    let options = few_shards().set("log.retention.check.interval.ms", "100");
    let cluster = Cluster::start_linked(3, options);
    let group = group_coordinated_by(&mut cluster[1].wire(), 2);
    NewTopic::on("timer", &[&[1, 2]]).set("retention.ms", "300").create(&cluster[1]);
    let mut logs = ["rewound", "deleted"].map(|topic| (topic, TieredLog::new(topic)));
    for (topic, log) in &mut logs {
        held_topic(topic, &group).set("retention.bytes", RETENTION_BYTES).create(&cluster[1]);
        log.append(&cluster[1], "read", 160);
        commit_anywhere(&cluster, &group, topic, log.end());
    }
    let expect_starts = || {
        wait_for_start(&cluster[1], "rewound", 2 * BATCH_RECORDS);
        wait_for_start(&cluster[1], "deleted", 2 * BATCH_RECORDS);
    };
    expect_starts();

    // The coordinator's reports now take much longer than the writes and retention.
    cluster.links().set_one_way(2, 1, LinkState::Slow(Duration::from_millis(500)));
    cluster.links().set_replication_links_of(2, LinkState::Open);
    for (topic, log) in &mut logs {
        if *topic == "deleted" {
            let request = DeleteGroupsRequest::default().with_groups_names(vec![group_id(&group)]);
            assert_eq!(cluster[2].wire().call(&request, 2).unwrap().results[0].error_code, 0);
        }
        commit_anywhere(&cluster, &group, topic, 2 * BATCH_RECORDS);
        log.append(&cluster[1], "more", 96);
    }
    TieredLog::new("timer").append(&cluster[1], "tick", 1);
    wait_for_start(&cluster[1], "timer", BATCH_RECORDS);
    expect_starts();
}

#[test]
fn a_backfill_waits_from_its_arrival_until_the_cap() {
    let store = tempfile::tempdir().unwrap();
    let options = few_shards().quick_tiering().store_directory(store.path());
    let node = Node::start(options.expect_log("unread"));
    let commands = Commands(node.bootstrap());
    // With a longer retention, the record would stay for that long even without the group.
    let held = "--partitions 1 -c retention.ms=100 -c retention.groups=g \
                -c retention.groups.max.ms=3100";
    for (topic, flags) in [("local", ""), ("tiered", "-c remote.storage.enable=true")] {
        commands.succeed(&[&format!("tidelog topic create {topic} {held} {flags}")]);
        let (began, record) = (Instant::now(), r#"{"value":"old","timestamp":1}"#);
        commands.succeed(&[&format!("echo '{record}' | tidelog produce {topic} --input json")]);
        wait_for_start(&node, topic, 1);
        assert!(began.elapsed().as_secs() >= 3, "{topic} has waited {:?}", began.elapsed());
    }
}

#[test]
fn at_the_cap_writes_go_on_and_the_loss_is_counted() {
    exceed_caps("300000", &[("sized", 20, 12), ("timed", 3, 0)]);
    // Only retention's own runs start the upload of less than a chunk.
    exceed_caps("100", &[("tiered", 5, 0)]);
}

/// Each case has a topic, and the numbers of batches that are written and that remain.
fn exceed_caps(check_interval_ms: &str, cases: &[(&'static str, i64, i64)]) {
    let store = tempfile::tempdir().expect("a temporary directory");
    let options =
        few_shards().quick_tiering().set("log.retention.check.interval.ms", check_interval_ms);
    let cluster = Cluster::start(3, options.store_directory(store.path()).expect_log("unread"));
    let group = group_coordinated_by(&mut cluster[1].wire(), 2);
    let timed = |name| {
        held_topic(name, &group).set("retention.ms", "500").set("retention.groups.max.ms", "500")
    };
    timed("timed").create(&cluster[1]);
    timed("tiered").tiered().create(&cluster[1]);
    held_topic("sized", &group).set("retention.bytes", RETENTION_BYTES).create(&cluster[1]);
    for &(topic, batches, kept) in cases {
        commit_anywhere(&cluster, &group, topic, 0);
        TieredLog::new(topic).append(&cluster[1], "a", (batches * BATCH_RECORDS) as usize);
        let lost = (batches - kept) * BATCH_RECORDS;
        wait_for_start(&cluster[1], topic, lost);
        wait_for_loss(&cluster, lost);
    }
}

#[test]
#[cfg_attr(feature = "no-mounts", ignore = "needs the right to mount")]
fn a_follower_with_a_nearly_full_disk_warns_and_then_ends_only_the_large_hold() {
    let disk = SmallDisk::mount(1024 * MIB);
    let mut cluster = Cluster::new(3, few_shards().small_bounds().expect_log("unread"));
    cluster[3].change(|options| options.set(MIN_FREE_PERCENT, "15"));
    fs::create_dir(disk.path().join("data")).unwrap();
    symlink(disk.path().join("data"), cluster[3].dir()).unwrap();
    cluster.restart();
    let group = group_coordinated_by(&mut cluster[1].wire(), 2);
    let flags = format!("-b {}", cluster.bootstrap());
    let logs = [("small", RETENTION_BYTES, 320), ("large", "2000000", 2560)].map(
        |(name, bytes, count)| {
            held_topic(name, &group).set("retention.bytes", bytes).create(&cluster[1]);
            commit_anywhere(&cluster, &group, name, 0);
            let mut log = TieredLog::new(name);
            log.append(&cluster[1], "held", count);
            log
        },
    );

    let ballast = disk.fill(220 * MIB);
    wait_for_finding(&flags, "hold_ends_soon");
    logs[1].verify(&cluster[1]);
    fs::remove_file(ballast).unwrap();
    let ballast = disk.fill(120 * MIB);
    wait_for_finding(&flags, "hold_suspended");
    assert!(wait_for_finding(&flags, "deleted_unread").text.contains("offsets of large-0"));
    logs[0].verify(&cluster[1]);
    fs::remove_file(ballast).unwrap();
    wait_until_fixed(&flags, "hold_suspended");
}

#[test]
fn a_misspelled_group_holds_and_shows_in_status_and_in_previews() {
    let node = Node::start(few_shards());
    let commands = Commands(node.bootstrap());
    commands.succeed(&[
        "tidelog topic create t -c retention.ms=1 -c retention.groups=biling",
        "seq 5 | tidelog produce t",
    ]);
    let finding = wait_for_finding(&format!("-b {}", node.bootstrap()), "hold_without_offset");
    assert!(finding.text.contains("group \"biling\" in topic t"), "{finding:?}");
    commands.check("tidelog topic trim t --before 2 --yes", 0, "loses up to 2 unread records");
    wait_for_start(&node, "t", 2);
    for change in ["--unset retention.groups", "-c retention.groups.max.ms=1h"] {
        commands.check(&format!("tidelog topic alter t {change} --dry-run"), 0, "holds for biling");
    }
    commands.succeed(&[
        "tidelog consume t --group billing --max 1",
        "tidelog topic alter t -c retention.groups=billing --yes",
    ]);
    wait_until_fixed(&format!("-b {}", node.bootstrap()), "hold_without_offset");
    commands.check("tidelog consume t --group billing", 0, "4\n5\n");
}

#[test]
fn a_partition_without_a_leader_gets_its_last_known_log_start() {
    let mut cluster = Cluster::start(3, few_shards());
    let group = group_coordinated_by(&mut cluster[1].wire(), 1);
    NewTopic::on("t", &[&[3]]).set("retention.groups", &group).create(&cluster[1]);
    commit_anywhere(&cluster, &group, "t", 0);
    Commands(cluster.bootstrap())
        .succeed(&["seq 9 | tidelog produce t", "tidelog topic trim t --before 4 --yes"]);
    wait_for_checks(&cluster[1]);
    cluster[3].kill();
    assert_eq!(committed(&mut cluster[1].wire(), &group, "t"), Some(4));
}

/// The host's disk may be nearly full.
fn few_shards() -> Options {
    options()
        .set(MIN_FREE_PERCENT, "0")
        .set("group.check.interval.ms", "200")
        .set("offsets.topic.num.partitions", "3")
}

fn held_topic(name: &str, group: &str) -> NewTopic {
    NewTopic::on(name, &[&[1, 2, 3]]).set("retention.groups", group).set("segment.bytes", "65536")
}

fn commit_anywhere(cluster: &Cluster, group: &str, topic: &str, offset: i64) {
    wait_until("the coordinator takes a commit", CLUSTER_TIMEOUT, || {
        let commits = |node: usize| commit(&mut cluster[node].wire(), group, topic, offset);
        cluster.numbers().map(commits).any(|code| code.is_ok_and(|code| code == 0))
    });
}

fn wait_for_start(leader: &Node, topic: &str, expected: i64) {
    wait_until(&format!("{topic} starts at {expected}"), CLUSTER_TIMEOUT, || {
        let start = list_offset(leader, topic, 0, EARLIEST);
        assert!(start <= Some(expected), "{topic} starts at {start:?}, not at {expected}");
        start == Some(expected)
    });
}

fn wait_for_loss(cluster: &Cluster, count: i64) {
    let has_count = |list: &str| list.contains(&format!("\"count\": {count},"));
    Commands(cluster.bootstrap()).wait_for("tidelog loss list -o json", has_count);
}

mod real_timeouts {
    use super::*;

    #[test]
    fn a_leader_that_was_paused_during_a_rewind_keeps_the_records() {
        let options = few_shards().short_sessions().set("log.retention.check.interval.ms", "100");
        let mut cluster = Cluster::start(3, options.expect_log("WARN"));
        let group = group_coordinated_by(&mut cluster[1].wire(), 1);
        let topic = |name, node, ms| NewTopic::on(name, &[&[node]]).set("retention.ms", ms);
        topic("rewound", 3, "13000").set("retention.groups", &group).create(&cluster[3]);
        topic("read", 3, "1").set("retention.groups", &group).create(&cluster[3]);
        topic("unheld", 3, "13000").create(&cluster[3]);
        topic("timer", 1, "13000").create(&cluster[1]);
        for name in ["rewound", "read"] {
            TieredLog::new(name).append(&cluster[3], "a", 1);
            commit_anywhere(&cluster, &group, name, BATCH_RECORDS);
        }
        TieredLog::new("unheld").append(&cluster[3], "a", 1);
        TieredLog::new("timer").append(&cluster[1], "tick", 1);
        wait_for_start(&cluster[3], "read", BATCH_RECORDS); // the leader has both offsets

        cluster[3].pause();
        commit_anywhere(&cluster, &group, "rewound", 0);
        wait_for_start(&cluster[1], "timer", BATCH_RECORDS);
        cluster[3].resume();
        wait_for_start(&cluster[3], "unheld", BATCH_RECORDS);
        wait_for_start(&cluster[3], "rewound", 0);
    }
}
