//! Tests that a deleted topic and a lost cluster return, as librdkafka has seen them before.

use std::thread;

use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::{on_path, python, run, wait_until},
    status::run_line,
    store_server::{CloudServer, StoreServer},
    tiered_log::{EARLIEST_LOCAL, STORE_FAILED, list_offset},
    topics::{NewTopic, leader_of, wait_until_in_sync},
};

use crate::quick_groups;

const TOPIC: &str = "orders";
/// Prints a record's partition, offset, timestamp and value.
const FORMAT: [&str; 2] = ["-f", "%p %o %T %s\n"];

#[test]
#[ignore = "slow"]
fn three_nodes_tier_back_up_and_restore_through_azurite() {
    restore_after_a_kill_and_an_outage(CloudServer::azurite());
}

#[test]
#[ignore = "slow"]
fn three_nodes_tier_back_up_and_restore_through_the_stand_in_for_google() {
    restore_after_a_kill_and_an_outage(CloudServer::google());
}

fn restore_after_a_kill_and_an_outage(mut store: impl StoreServer) {
    let options = store
        .configure(quick_groups().quick_tiering())
        .set("backup.enable", "true")
        .set("backup.interval.ms", "1000")
        .set("offsets.topic.num.partitions", "1")
        .set("transaction.state.log.num.partitions", "1")
        .expect_log(STORE_FAILED);
    let options = options.expect_torn_tails().expect_node_failures();
    let mut source = Cluster::start(3, options.clone());
    NewTopic::new(TOPIC, 3, 3).tiered().create(&source[1]);
    NewTopic::new("local", 3, 3).create(&source[1]);
    let write_both =
        |cluster: &Cluster, range| [TOPIC, "local"].map(|it| write(cluster, it, range));
    let read_both = |cluster: &Cluster| [TOPIC, "local"].map(|it| read(cluster, &["-C", "-t", it]));

    write_both(&source, ["0", "4"]);
    let controller = source.leader();
    source[controller].kill();
    store.kill();
    write_both(&source, ["4", "8"]);
    source.restart();
    wait_until("a request to the store fails", CLUSTER_TIMEOUT, || {
        source.numbers().any(|node| source[node].log_text().contains(STORE_FAILED))
    });
    store.restart();
    wait_until("records leave the leader's disk", CLUSTER_TIMEOUT, || {
        list_offset(&source[leader_of(&source[1], TOPIC, 0)], TOPIC, 0, EARLIEST_LOCAL) > Some(0)
    });
    let all = read_both(&source);
    assert_eq!(all.each_ref().map(Vec::len), [2400, 2400]);
    let create = format!("tidelog backup create -b {}", source.bootstrap());
    wait_until("a restore point is complete", CLUSTER_TIMEOUT, || run_line(&create).0 == 0);
    tidelog(&source.bootstrap(), "backup verify");
    drop(source);

    let keys = store.keys();
    let prefix = keys.iter().find_map(|key| key.strip_prefix("cluster/")?.split_once("/logs/"));
    let target = Cluster::start(3, options);
    let restore = format!("backup restore --from {} --at now --yes", prefix.expect("a log").0);
    tidelog(&target.bootstrap(), &restore);
    assert!(read_both(&target) == all, "the records differ");
    write_both(&target, ["8", "9"]);
    assert_eq!(read_both(&target).each_ref().map(Vec::len), [2700, 2700]);
}

#[test]
fn a_deleted_topic_returns_with_its_offsets_and_its_groups_through_failures() {
    let store = tempfile::tempdir().unwrap();
    let options = quick_groups()
        .store_directory(store.path())
        .set("backup.enable", "true")
        .set("backup.interval.ms", "1000")
        .set("offsets.topic.num.partitions", "1")
        .set("transaction.state.log.num.partitions", "1")
        .expect_log(STORE_FAILED);
    let mut cluster = Cluster::start(3, options.expect_torn_tails().expect_node_failures());
    NewTopic::new(TOPIC, 3, 3).set("retention.ms", "123456789").create(&cluster[1]);

    write(&cluster, TOPIC, ["0", "2"]);
    let consumed = read(&cluster, &["-G", "billing", "-o", "stored", TOPIC]);
    assert_eq!(consumed.len(), 600);
    let leader = leader_of(&cluster[1], TOPIC, 0);
    cluster[leader].kill();
    cluster.restart();
    wait_until_in_sync(&cluster, TOPIC, 3);
    write(&cluster, TOPIC, ["2", "4"]);
    let all = read(&cluster, &["-C", "-t", TOPIC]);
    assert_eq!(all.len(), 1200);

    tidelog(&cluster.bootstrap(), "backup create");
    tidelog(&cluster.bootstrap(), &format!("topic delete {TOPIC} --yes"));
    write(&cluster, TOPIC, ["9", "9"]); // its producers create the name again
    wait_until("the name exists again", CLUSTER_TIMEOUT, || exists(&cluster, TOPIC));
    tidelog(&cluster.bootstrap(), "backup create");

    let bootstrap = cluster.bootstrap();
    let restore = format!("topic restore {TOPIC} --as restored --yes --timeout 2m");
    let restore = thread::spawn(move || tidelog(&bootstrap, &restore));
    wait_until("the restore has begun", CLUSTER_TIMEOUT, || exists(&cluster, "restored"));
    let controller = cluster.leader();
    cluster[controller].kill();
    cluster.restart();
    restore.join().unwrap();

    wait_until_in_sync(&cluster, "restored", 3);
    assert!(read(&cluster, &["-C", "-t", "restored"]) == all, "the records differ");
    let mut continued = read(&cluster, &["-G", "billing", "-o", "stored", "restored"]);
    continued.extend(consumed);
    continued.sort_unstable();
    assert!(continued == all, "the group has read {} of {}", continued.len(), all.len());
    assert!(tidelog(&cluster.bootstrap(), "topic describe restored -o json").contains("123456789"));
    write(&cluster, "restored", ["4", "5"]);
    assert_eq!(read(&cluster, &["-C", "-t", "restored"]).len(), 1500);
}

/// Writes a range of transactions with 300 committed records each, between aborted ones.
fn write(cluster: &Cluster, topic: &str, range: [&str; 2]) {
    let mut writer = python("tests/clients/python/interleaved_transactions.py");
    writer.args([&cluster.bootstrap(), topic]).args(range);
    run(writer, "");
}

/// Returns the committed records, sorted. It first waits for the markers of all transactions.
fn read(cluster: &Cluster, arguments: &[&str]) -> Vec<String> {
    let topic = arguments.last().expect("a topic");
    let kcat = |isolation: &str, arguments: &[&str]| {
        let mut kcat = on_path("kcat");
        kcat.args(["-q", "-b", &cluster.bootstrap(), "-X", "auto.offset.reset=earliest"]);
        kcat.args(["-X", &format!("isolation.level={isolation}")]).args(arguments);
        let mut lines = Vec::from_iter(run(kcat, "").lines().map(|it| it.trim_end().to_owned()));
        lines.sort_unstable();
        lines
    };
    let committed = |isolation| {
        let lines = kcat(isolation, &["-e", "-C", "-t", topic]);
        lines.iter().filter(|line| line.starts_with("committed")).count()
    };
    wait_until("no transaction is open", CLUSTER_TIMEOUT, || {
        committed("read_committed") == committed("read_uncommitted")
    });
    kcat("read_committed", &[&["-e"], &FORMAT[..], arguments].concat())
}

fn exists(cluster: &Cluster, topic: &str) -> bool {
    tidelog(&cluster.bootstrap(), "topic list").contains(topic)
}

fn tidelog(bootstrap: &str, arguments: &str) -> String {
    let (exit, output) = run_line(&format!("tidelog {arguments} -b {bootstrap}"));
    assert_eq!(exit, 0, "{arguments}: {output}");
    output
}
