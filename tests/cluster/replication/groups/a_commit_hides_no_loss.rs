//! Tests that a named group's loss is recorded although nodes stop right after the commit that
//! passes it, and that a deletion waits for the group's coordinator and transactions.

use std::{fs, os::unix::fs::symlink, time::Duration};

use kafka_protocol::messages::{
    DeleteRecordsRequest, InitProducerIdRequest, TxnOffsetCommitRequest,
    delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic},
    txn_offset_commit_request::{TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic},
};
use tidelog_tests::{
    batch::Batch,
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    groups::{commit_request, committed, group_coordinated_by, group_id},
    mirror::Commands,
    network_faults::LinkState,
    node::{Node, Options},
    small_disk::SmallDisk,
    status::wait_for_findings,
    tiered_log::{TieredLog, list_offset},
    topics::NewTopic,
    wire::{text, topic_name},
};

use crate::options;

const EARLIEST: i64 = -2;
const REQUEST_TIMED_OUT: i16 = 7;
const KAFKA_STORAGE_ERROR: i16 = 56;
const MIB: u64 = 1 << 20;

/// Three nodes, of which the first is the group's coordinator.
struct GroupTest {
    cluster: Cluster,
    commands: Commands,
    group: String,
}

#[test]
fn deleted_records_are_reported_after_a_commit_without_a_quorum_and_a_crash_of_all_nodes() {
    let mut test = GroupTest::start();
    for (topic, node) in [("local", 1), ("remote", 2), ("grown", 2)] {
        NewTopic::on(topic, &[&[node]])
            .set("retention.groups", &test.group)
            .create(&test.cluster[1]);
        test.commit(topic, 1, 0);
    }
    test.commands.succeed(&[
        "tidelog topic alter grown --partitions 2 --yes",
        "tidelog topic move grown --partition=1 --to=2 --yes",
        "seq 9 | tidelog produce grown --partition 1",
        "seq 9 | tidelog produce local",
        "seq 9 | tidelog produce remote",
        "tidelog topic trim grown --partition 1 --before 5 --yes",
        "tidelog topic trim remote --before 5 --yes",
        "tidelog topic trim local --before 9 --yes",
    ]);
    test.cluster[2].kill();
    test.cluster[3].kill();
    for (topic, partitions) in [("local", 1), ("remote", 1), ("grown", 2)] {
        test.commit(topic, partitions, 9);
    }
    test.cluster[1].kill();
    test.cluster.restart();
    test.wait_for_losses(&[
        "9 offsets of local-0",
        "5 offsets of remote-0",
        "5 offsets of grown-1",
    ]);
}

#[test]
fn an_invalid_offset_is_reported_although_the_next_commit_has_replaced_it() {
    let mut test = GroupTest::start();
    NewTopic::on("t", &[&[2, 3]]).set("retention.groups", &test.group).create(&test.cluster[1]);
    test.commands.succeed(&["seq 2 | tidelog produce t"]);
    test.cluster[3].kill();
    test.commands.succeed(&["seq 3 | tidelog produce t"]);
    test.commit("t", 1, 5);
    test.cluster[2].kill();
    test.cluster[3].spawn();
    test.commands.wait_for("tidelog cluster recover t --yes", |it| it.contains("has a new leader"));
    test.commands.succeed(&["seq 7 | tidelog produce t"]);
    test.commit("t", 1, 9);
    test.wait_for_losses(&["has cut the log at offset 2"]);
}

#[test]
fn a_transaction_that_moves_a_named_group_back_holds_its_records_at_once() {
    let test = GroupTest::start();
    let (cluster, mut log) = (&test.cluster, TieredLog::new("t"));
    let topic = NewTopic::on("t", &[&[2]]).set("retention.groups", &test.group);
    topic.set("segment.bytes", "65536").set("retention.bytes", "98304").create(&cluster[2]);
    NewTopic::on("timer", &[&[2]]).set("retention.ms", "300").create(&cluster[2]);
    let rewind = test.transactional_commit("t", 64);
    log.append(&cluster[2], "read", 160);
    test.commit("t", 1, 160);
    wait_for_start(&cluster[2], "t", 64);

    cluster.links().set_one_way(1, 2, LinkState::Slow(Duration::from_millis(500)));
    wait_until("the offset is pending", CLUSTER_TIMEOUT, || {
        cluster[1].wire().call(&rewind, 5).unwrap().topics[0].partitions[0].error_code == 0
    });
    log.append(&cluster[2], "more", 96);
    TieredLog::new("timer").append(&cluster[2], "tick", 1);
    wait_for_start(&cluster[2], "timer", 32);
    assert_eq!(list_offset(&cluster[2], "t", 0, EARLIEST), Some(64));
}

#[test]
fn the_offset_of_a_transaction_that_stays_open_hides_no_loss() {
    let test = GroupTest::start();
    NewTopic::on("t", &[&[2]]).set("retention.groups", &test.group).create(&test.cluster[1]);
    test.commit("t", 1, 0);
    let advance = test.transactional_commit("t", 9);
    test.commands.succeed(&["seq 9 | tidelog produce t", "tidelog topic trim t --before 2 --yes"]);
    wait_until("the offset is pending", CLUSTER_TIMEOUT, || {
        test.cluster[1].wire().call(&advance, 5).unwrap().topics[0].partitions[0].error_code == 0
    });
    test.commands.succeed(&["tidelog topic trim t --before 9 --yes"]);
    test.wait_for_losses(&["9 offsets of t-0"]);
}

#[test]
fn a_trim_waits_for_the_coordinator_and_then_records_the_loss() {
    let mut test = GroupTest::start();
    NewTopic::on("t", &[&[2]]).set("retention.groups", &test.group).create(&test.cluster[1]);
    test.commands.succeed(&["seq 9 | tidelog produce t"]);
    test.commit("t", 1, 3);
    test.cluster[1].kill();
    let response = test.cluster[2].wire().call(&brief_trim("t", 5), 2).expect("a response");
    assert_eq!(response.topics[0].partitions[0].error_code, REQUEST_TIMED_OUT);
    assert_eq!(list_offset(&test.cluster[2], "t", 0, EARLIEST), Some(0));
    let flags = format!("-b {}", test.cluster[2].bootstrap());
    wait_for_findings(&flags, |findings| {
        findings.iter().any(|finding| finding.text.contains("wait for the coordinator of a group"))
    });
    test.cluster[1].restart();
    wait_until("the trim takes effect", CLUSTER_TIMEOUT, || {
        list_offset(&test.cluster[2], "t", 0, EARLIEST) == Some(5)
    });
    test.wait_for_losses(&["2 offsets of t-0"]);
}

#[test]
#[cfg_attr(feature = "no-mounts", ignore = "needs the right to mount")]
fn a_full_disk_is_trimmed_without_the_coordinator() {
    let disk = SmallDisk::mount(256 * MIB);
    let mut cluster = Cluster::new(3, group_options().small_bounds().expect_log("ERROR"));
    fs::create_dir(disk.path().join("data")).unwrap();
    symlink(disk.path().join("data"), cluster[2].dir()).unwrap();
    cluster.restart();
    let mut test = GroupTest::on(cluster);
    NewTopic::on("t", &[&[2]]).set("retention.groups", &test.group).create(&test.cluster[1]);
    test.commands.succeed(&["seq 9 | tidelog produce t"]);
    test.cluster[1].kill();
    disk.fill_last_blocks(&disk.fill(0));
    let mut wire = test.cluster[2].wire();
    wait_until("the disk is full", CLUSTER_TIMEOUT, || {
        let batch = Batch::new(vec![vec![0; 500_000]]).encode().freeze();
        wire.produce("t", batch).expect("a response").0 == KAFKA_STORAGE_ERROR
    });
    wire.call(&brief_trim("t", 5), 2).expect("a response");
    wait_until("the trim takes effect", CLUSTER_TIMEOUT, || {
        list_offset(&test.cluster[2], "t", 0, EARLIEST) == Some(5)
    });
    test.commands = Commands(test.cluster[2].bootstrap());
    test.wait_for_losses(&["5 offsets of t-0"]);
}

#[test]
fn a_new_coordinator_knows_the_log_start_of_an_offline_partition() {
    let mut test = GroupTest::start();
    NewTopic::on("t", &[&[2]]).set("retention.groups", &test.group).create(&test.cluster[1]);
    test.commit("t", 1, 0);
    test.commands.succeed(&[
        "tidelog topic move __consumer_offsets --partition=0 --to=1,3 --yes",
        "seq 9 | tidelog produce t",
        "tidelog topic trim t --before 5 --yes",
    ]);
    wait_for_checks(&test.cluster[3]);
    test.cluster[2].kill();
    test.commands
        .succeed(&["tidelog topic move __consumer_offsets --partition=0 --leader=3 --yes"]);
    wait_until("node 3 raises the offset", CLUSTER_TIMEOUT, || {
        committed(&mut test.cluster[3].wire(), &test.group, "t") == Some(5)
    });
}

impl GroupTest {
    fn start() -> GroupTest {
        GroupTest::on(Cluster::start_linked(3, group_options()))
    }

    fn on(cluster: Cluster) -> GroupTest {
        NewTopic::on("__consumer_offsets", &[&[1]]).create(&cluster[1]);
        let group = group_coordinated_by(&mut cluster[1].wire(), 1);
        GroupTest { commands: Commands(cluster[1].bootstrap()), cluster, group }
    }

    fn commit(&self, topic: &str, partitions: i32, offset: i64) {
        let request = commit_request(&self.group, topic, partitions, offset);
        wait_until("the coordinator takes a commit", CLUSTER_TIMEOUT, || {
            let response = self.cluster[1].wire().call(&request, 8).expect("a response");
            response.topics[0].partitions.iter().all(|it| it.error_code == 0)
        });
    }

    /// Returns a new producer's request.
    fn transactional_commit(&self, topic: &str, offset: i64) -> TxnOffsetCommitRequest {
        NewTopic::on("__transaction_state", &[&[1]]).create(&self.cluster[1]);
        let init = InitProducerIdRequest::default()
            .with_transactional_id(Some(text("id").into()))
            .with_transaction_timeout_ms(600_000);
        let mut request = TxnOffsetCommitRequest::default();
        wait_until("the producer has an id", CLUSTER_TIMEOUT, || {
            let it = self.cluster[1].wire().call(&init, 4).expect("a response");
            (request.producer_id, request.producer_epoch) = (it.producer_id, it.producer_epoch);
            it.error_code == 0
        });
        let partition = TxnOffsetCommitRequestPartition::default().with_committed_offset(offset);
        let topic = TxnOffsetCommitRequestTopic::default().with_name(topic_name(topic));
        request
            .with_transactional_id(text("id").into())
            .with_group_id(group_id(&self.group))
            .with_topics(vec![topic.with_partitions(vec![partition])])
    }

    fn wait_for_losses(&self, details: &[&str]) {
        let has_all = |list: &str| details.iter().all(|it| list.contains(it));
        self.commands.wait_for("tidelog loss list -o json", has_all);
    }
}

fn group_options() -> Options {
    options()
        .set("min.insync.replicas", "1")
        .set("offsets.topic.replication.factor", "1")
        .set("transaction.state.log.replication.factor", "1")
        .set("transaction.state.log.min.isr", "1")
        .set("log.retention.groups.min.free.percent", "0")
        .set("log.retention.check.interval.ms", "100")
        .expect_log("WARN")
}

/// Returns a request with a short timeout.
fn brief_trim(topic: &str, before: i64) -> DeleteRecordsRequest {
    let partition = DeleteRecordsPartition::default().with_offset(before);
    let topic = DeleteRecordsTopic::default().with_name(topic_name(topic));
    let topics = vec![topic.with_partitions(vec![partition])];
    DeleteRecordsRequest::default().with_topics(topics).with_timeout_ms(500)
}

/// Waits for two checks, since one may have begun already.
pub(super) fn wait_for_checks(node: &Node) {
    let checks = || node.metric("tidelog_group_unread_checks_total").expect("a metric");
    let before = checks();
    wait_until("the groups are checked", CLUSTER_TIMEOUT, || checks() > before + 1.0);
}

fn wait_for_start(leader: &Node, topic: &str, start: i64) {
    wait_until("retention", CLUSTER_TIMEOUT, || {
        list_offset(leader, topic, 0, EARLIEST) == Some(start)
    });
}
