//! After a restore, the replica with the best log leads, whatever the metadata says.

use std::{
    collections::BTreeSet,
    fs,
    path::Path,
    process::{Command, Output},
    time::UNIX_EPOCH,
};

use bytes::Bytes;
use kafka_protocol::messages::ElectLeadersRequest;
use tidelog_tests::{
    batch::{self, Batch},
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::{files_below, finish, tidelog, wait_until},
    node::{Node, Options},
    status::unwrapped,
    tiered_log::TieredLog,
    topics::{NewTopic, leader_of, partitions, wait_until_in_sync},
};

use crate::{REPLICAS, options};

const TOPIC: &str = "orders";
const ELECTED_WITH_LOSS: &str = "elected the best log; acknowledged records may be lost";
const TRUNCATED: &str = "truncated acknowledged records that the leader lacks; they are kept";
const REPORTED: &str = "asks the controller to elect the replica";

#[test]
fn recover_counts_the_tiered_records_of_a_lost_disk_as_kept() {
    let store = tempfile::tempdir().unwrap();
    let options = options().short_sessions().expect_log("no cluster yet");
    let mut cluster = Cluster::start(3, options.quick_tiering().store_directory(store.path()));
    NewTopic::on(TOPIC, &[&[2]]).tiered().create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, 1);
    TieredLog::new(TOPIC).append_and_offload(&cluster[2], "kept", 100);
    cluster[2].kill();
    cluster[2].wipe();
    cluster[2].change(|options| options.set("node.accept.loss", "true"));
    cluster[2].restart();
    wait_until("the preview names the remote records", CLUSTER_TIMEOUT, || {
        let preview = command(&["cluster", "recover", "--dry-run", "-b", &cluster.bootstrap()]);
        String::from_utf8_lossy(&preview.stdout).contains("the remote store keeps the records")
    });
}

#[test]
fn an_unclean_election_prefers_the_surviving_log_to_empty_replicas() {
    let mut cluster = start(options().expect_log(ELECTED_WITH_LOSS).expect_log("no cluster yet"));
    write(&cluster, 0..10);
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
    // Stop node 3 first, so that its own metadata shows it outside the ISR, as in a backup of a
    // stopped node.
    assert!(cluster[3].terminate().success());
    cluster.kill();
    cluster.forget_votes();
    [1, 2].into_iter().for_each(|node| cluster[node].wipe());
    let data_dir = cluster[3].dir().to_str().expect("a UTF-8 path");
    let done = command(&["raft", "lead-alone", "--yes", "--data-dir", data_dir]);
    assert!(done.status.success(), "{done:?}");
    cluster[3].restart();
    for node in [1, 2] {
        cluster[node].change(|options| options.set("node.accept.loss", "true"));
    }
    cluster.restart();

    let all_unclean = ElectLeadersRequest::default().with_election_type(1);
    let all_unclean = all_unclean.with_topic_partitions(None).with_timeout_ms(60_000);
    let response = cluster[3].wire().call(&all_unclean, 2).expect("a response");
    assert_eq!(response.error_code, 0);
    let known = partitions(&cluster[3], TOPIC).expect("a response");
    assert_eq!(known[0].leader, Some(3), "the response waits for the election");
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
    assert_eq!(read(&cluster), values(0..10));
}

/// Nodes 1 and 2 are a majority, so one of them leads before node 3 starts. Node 3's stored high
/// watermark may be behind its records.
#[test]
fn snapshots_of_different_age_lose_no_record_that_one_of_them_holds() {
    let mut cluster = start(options().expect_log(REPORTED));
    for node in 1..=3 {
        write(&cluster, (node - 1) * 10..node * 10);
        take_snapshot(&mut cluster, node);
    }
    cluster.kill();
    cluster.numbers().for_each(|node| restore_snapshot(&cluster, node));
    start_without_node_3(&mut cluster);
    cluster.restart();
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
    write(&cluster, 30..31);
    assert_eq!(read(&cluster), values(0..31));
}

/// Node 3's high watermark shows that its records were acknowledged, but the other replicas have
/// since acknowledged new records at the same offsets.
#[test]
fn records_that_lose_an_election_are_kept_until_their_topic_is_deleted() {
    let expected = [REPORTED, ELECTED_WITH_LOSS, TRUNCATED];
    let mut cluster = start(expected.iter().fold(options(), |all, line| all.expect_log(line)));
    write(&cluster, 0..10);
    [1, 2].into_iter().for_each(|node| take_snapshot(&mut cluster, node));
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
    write(&cluster, 10..19);
    // The followers learn the high watermark with the next batch.
    write(&cluster, 19..20);
    assert!(cluster[3].terminate().success());
    cluster.kill();
    [1, 2].into_iter().for_each(|node| restore_snapshot(&cluster, node));
    start_without_node_3(&mut cluster);
    write(&cluster, 20..25);
    cluster.restart();
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
    assert_eq!(read(&cluster), values((0..10).chain(20..25)));

    cluster[3].wait_for_log(REPORTED);
    let warning = cluster[3].log().into_iter().find(|line| line.contains(TRUNCATED));
    let warning = warning.expect("a warning");
    assert!(warning.contains("orders-0") && warning.contains("/truncated/"), "{warning}");
    let data_dir = cluster[3].dir().to_str().expect("a UTF-8 path");
    let printed = command(&["wal", "truncated", "--records", "--data-dir", data_dir]).stdout;
    let value = |line: &str| {
        let record: serde_json::Value = serde_json::from_str(line).expect("JSON");
        record["value"].as_str().expect("a value").to_owned()
    };
    let kept: BTreeSet<_> = String::from_utf8_lossy(&printed).lines().map(value).collect();
    assert_eq!(Vec::from_iter(kept), values(10..20));
    let status = command(&["status", "--bootstrap-servers", &cluster[1].bootstrap()]);
    let text = unwrapped(&String::from_utf8_lossy(&status.stdout));
    assert_eq!(status.status.code(), Some(5), "{text}");
    assert!(text.contains("node 3 keeps 1 file") && text.contains("may have lost"), "{text}");

    assert_eq!(cluster[1].wire().delete_topic(TOPIC).expect("a response"), 0);
    wait_until("the copy is deleted", CLUSTER_TIMEOUT, || {
        files_below(&cluster[3].dir().join("truncated")).is_empty()
    });
}

fn start(options: Options) -> Cluster {
    let cluster = Cluster::start(3, options.small_bounds().real_timeouts().keep_leaders());
    NewTopic::on(TOPIC, &[&[1, 2, 3]]).create(&cluster[1]);
    cluster
}

fn start_without_node_3(cluster: &mut Cluster) {
    [1, 2].into_iter().for_each(|node| cluster[node].spawn());
    [1, 2].into_iter().for_each(|node| cluster[node].wait_until_ready());
    wait_until_in_sync(cluster, TOPIC, 2);
}

/// Copies the directory of a running node, once it has every record.
fn take_snapshot(cluster: &mut Cluster, node: usize) {
    wait_until_in_sync(cluster, TOPIC, REPLICAS);
    cluster[node].pause();
    copy(cluster[node].dir(), &cluster.scratch_path(&format!("snapshot-{node}")));
    cluster[node].resume();
}

/// Restores a snapshot so that the node doesn't detect a copy. The node keeps its current metadata
/// log, because a busy machine can fence a node between snapshots, and only the records should
/// differ.
fn restore_snapshot(cluster: &Cluster, node: usize) {
    let (dir, snapshot) = (cluster[node].dir(), cluster.scratch_path(&format!("snapshot-{node}")));
    fs::remove_dir_all(snapshot.join("raft")).expect("a metadata log");
    copy(&dir.join("raft"), &snapshot.join("raft"));
    cluster[node].wipe();
    copy(&snapshot, dir);
    let marker = dir.join("original");
    let created = fs::metadata(&marker).and_then(|file| file.created()).expect("a creation time");
    let made_ns = created.duration_since(UNIX_EPOCH).expect("after 1970").as_nanos();
    fs::write(marker, format!("made_ns={made_ns}\n")).expect("a file");
}

fn copy(from: &Path, to: &Path) {
    let mut cp = Command::new("cp");
    cp.arg("-a").arg(from).arg(to);
    assert!(finish(cp, "").status.success());
}

fn command(arguments: &[&str]) -> Output {
    let mut command = Command::new(tidelog());
    command.args(arguments);
    finish(command, "")
}

fn values(numbers: impl Iterator<Item = usize>) -> Vec<String> {
    numbers.map(|number| format!("record {number}")).collect()
}

fn leader(cluster: &Cluster) -> &Node {
    &cluster[leader_of(&cluster[1], TOPIC, 0)]
}

/// Writes one batch with `acks=all`. A retry can store it twice, which [`read`] allows for.
fn write(cluster: &Cluster, numbers: impl Iterator<Item = usize>) {
    let batch =
        Batch::new(values(numbers).into_iter().map(String::into_bytes).collect()).encode().freeze();
    wait_until("the batch is acknowledged", CLUSTER_TIMEOUT, || {
        leader(cluster).wire().produce(TOPIC, batch.clone()).is_ok_and(|(code, _)| code == 0)
    });
}

/// Reads the values up to the high watermark, dropping duplicates from retries.
fn read(cluster: &Cluster) -> Vec<String> {
    let (mut batches, mut offset) = (Vec::new(), 0);
    wait_until("the leader serves its whole log", CLUSTER_TIMEOUT, || {
        let mut wire = leader(cluster).wire();
        let is_settled = wire.list_offset(TOPIC, -1).is_ok_and(|(code, _)| code == 0);
        // A response may end with a segment, before the records that are only in memory.
        let fetched = wire.fetch(TOPIC, offset, 1 << 20).expect("a response");
        batches.extend(batch::split(fetched.records));
        offset = batches.last().map_or(0, |(_, batch)| batch::next_offset(batch));
        is_settled && fetched.error_code == 0 && offset >= fetched.high_watermark
    });
    let values_of = |(_, batch): &(i64, Bytes)| -> Vec<String> {
        let records = batch::records(batch).into_iter();
        records
            .map(|(_, _, value)| String::from_utf8(value.expect("a value")).expect("text"))
            .collect()
    };
    let mut values: Vec<_> = batches.iter().map(values_of).collect();
    values.dedup();
    values.concat()
}
