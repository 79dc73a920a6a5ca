//! Tests that records deleted while a node was down are removed from every disk, and stay deleted
//! under any leader. `topic trim` fails if too few replicas are in sync to promise that.

use std::path::PathBuf;

use tidelog_tests::{
    batch::Batch,
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::{python, run, wait_until},
    interactive_process::InteractiveProcess,
    replica_comparison::{CompareMode, assert_agree, segments},
    status::{run_line, succeed, unwrapped},
    topics::{NewTopic, wait_until_all, wait_until_in_sync},
    wire::fetch_request,
};

use crate::{
    REPLICAS, options,
    requests::{elect_preferred, produce_to, reassign, wait_for_lags, write_unacknowledged},
};

const TOPIC: &str = "shortened";
/// Enough records to fill several segments. The first `DELETED` of them are deleted.
const RECORDS: i64 = 30_000;
const DELETED: i64 = 20_000;
/// The node that is down during the deletion, and becomes leader after it returns.
const AWAY: usize = 3;
const NOT_LEADER_OR_FOLLOWER: i16 = 6;
const EARLIEST: i64 = -2;

#[test]
fn records_deleted_while_a_node_was_down_stay_deleted_under_any_leader() {
    let options = options().small_bounds().set("log.segment.delete.delay.ms", "0");
    let mut cluster = Cluster::start(3, options);
    NewTopic::on(TOPIC, &[&[AWAY, 1, 2]]).create(&cluster[1]);
    let mut produce = python("scripts/produce_bulk.py");
    produce.args(["--bootstrap-server", &cluster.bootstrap(), "--topic", TOPIC]);
    produce.args(["--size", "200", "--records", &RECORDS.to_string()]);
    run(produce, "");
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
    let folder = cluster[1].topic_folder(TOPIC).join("0");
    let logs: Vec<PathBuf> =
        cluster.numbers().map(|node| cluster[node].dir().join(&folder)).collect();
    // The first segment holds only deleted records if the second starts at or below `DELETED`.
    let has_deleted =
        |log: &PathBuf| segments(log).get(1).is_some_and(|(base, _)| *base <= DELETED);
    wait_until("every node has what is deleted later", CLUSTER_TIMEOUT, || {
        logs.iter().all(has_deleted)
    });

    cluster[AWAY].kill();
    wait_until_all(&cluster, TOPIC, "led by another node", |partition| {
        partition.leader.is_some_and(|leader| leader != AWAY) && !partition.isr.contains(&AWAY)
    });
    let mut command = python("tests/cluster/replication/deletion.py");
    command.args([&cluster.bootstrap(), TOPIC]);
    let mut client = InteractiveProcess::start(command);
    assert_eq!(client.request(&format!("delete {DELETED}")), DELETED.to_string());
    let left = format!("{DELETED} {RECORDS}");
    assert_eq!(client.request("read"), left);

    cluster.restart();
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
    wait_until("no node has what was deleted", CLUSTER_TIMEOUT, || !logs.iter().any(has_deleted));
    elect_preferred(&mut cluster[1].wire(), TOPIC, 1);
    wait_until_all(&cluster, TOPIC, "led by who was away", |it| it.leader == Some(AWAY));
    assert_eq!(client.request("read"), left);
    cluster[AWAY].kill();
    assert_eq!(client.request("read"), left);
    client.finish();
    cluster.restart();
    assert_agree(&mut cluster, &[(TOPIC, CompareMode::BytesFrom(DELETED))]);
    assert!(!logs.iter().any(has_deleted), "nothing comes back when nodes stop");
}

#[test]
fn a_leader_confirms_no_trim_and_no_old_end_until_enough_replicas_are_in_sync() {
    let mut cluster = Cluster::start(3, options().keep_leaders());
    NewTopic::on("alone", &[&[1, AWAY]]).set("min.insync.replicas", "2").create(&cluster[1]);
    NewTopic::on(TOPIC, &[&[1, 2, AWAY]]).set("min.insync.replicas", "3").create(&cluster[1]);
    for (topic, replicas) in [("alone", 2), (TOPIC, REPLICAS)] {
        wait_until_in_sync(&cluster, topic, replicas);
        produce_to(&cluster[1], topic, &Batch::new(vec![b"first".to_vec()]));
    }
    reassign(&mut cluster[1].wire(), TOPIC, &[2, 1, 3]);
    cluster[AWAY].kill();
    wait_until_in_sync(&cluster, "alone", 1);
    wait_until_in_sync(&cluster, TOPIC, 2);
    // The next leader inherits a record above its high watermark.
    let second = Batch::new(vec![b"second".to_vec()]).encode().freeze();
    write_unacknowledged(&mut cluster[1].wire(), TOPIC, second);
    wait_for_lags(&cluster[1], &[(AWAY, 1.0), (2, 0.0)]);
    elect_preferred(&mut cluster[1].wire(), TOPIC, 1);
    wait_until_all(&cluster, TOPIC, "led by node 2", |it| it.leader == Some(2));

    let mut wire = cluster[2].wire();
    let mut fetch = |offset| wire.fetch(TOPIC, offset, 1 << 20).expect("a response").error_code;
    wait_until("node 2 serves", CLUSTER_TIMEOUT, || fetch(0) == 0);
    assert_eq!([fetch(1), fetch(2)], [NOT_LEADER_OR_FOLLOWER, 0]);
    // No response has the old end. One that needs no records doesn't wait, and has no error.
    for (offset, isolation, expected) in
        [(0, 0, (2, 1, 0)), (0, 1, (2, 2, 0)), (1, 0, (2, 1, -1)), (1, 1, (2, 2, -1))]
    {
        let request = fetch_request(TOPIC, offset, 1 << 20).with_isolation_level(isolation);
        let request = request.with_max_wait_ms(30_000).with_min_bytes(0);
        let response = wire.call(&request, 11).expect("a response");
        let fetched = &response.responses[0].partitions[0];
        let found = (fetched.high_watermark, fetched.last_stable_offset, fetched.log_start_offset);
        assert_eq!((fetched.error_code, found), (0, expected), "{offset}, {isolation}");
    }

    let address = cluster.bootstrap();
    let trim =
        |topic, before| format!("tidelog topic trim {topic} --before {before} -y -b {address}");
    // The command first waits 3 s for a new leader's end offset.
    let (code, output) = run_line(&trim(TOPIC, "-1"));
    assert!(code == 1 && unwrapped(&output).contains("repeat the trim"), "{code}: {output}");
    for (topic, leader, timeout) in [("alone", 1, "2s"), (TOPIC, 2, "5s")] {
        let (code, output) = run_line(&format!("{} --timeout {timeout}", trim(topic, "end")));
        assert!(code != 0 && unwrapped(&output).contains("repeat the trim"), "{code}: {output}");
        let start = cluster[leader].wire().list_offset(topic, EARLIEST).expect("a response");
        assert_eq!(start, (0, 1), "the leader frees its disk");
    }
    let (code, output) = run_line(&trim(TOPIC, "2"));
    assert!(code == 1 && unwrapped(&output).contains("beyond offset 1 yet"), "{code}: {output}");

    cluster[AWAY].restart();
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
    let repeated = succeed(&trim(TOPIC, "end"));
    assert!(repeated.contains("deleted 1 record ") && !repeated.contains("warning"), "{repeated}");
}

#[test]
fn a_replica_that_has_missed_a_deleted_batch_detects_its_retry() {
    let mut cluster = Cluster::start(3, options().keep_leaders());
    NewTopic::on(TOPIC, &[&[1, 2, AWAY]]).create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
    reassign(&mut cluster[1].wire(), TOPIC, &[3, 1, 2]);
    let producer_id = cluster[1].wire().init_producer_id().expect("a response");
    cluster[AWAY].kill();
    wait_until_in_sync(&cluster, TOPIC, 2);
    let batch = Batch::new(vec![b"payment".to_vec()]);
    let batch = Batch { producer_id, producer_epoch: 0, base_sequence: 0, ..batch };
    assert_eq!(produce_to(&cluster[1], TOPIC, &batch), 0);
    // The log starts inside this batch, so the replica's log restarts twice.
    produce_to(&cluster[1], TOPIC, &Batch::new(vec![b"deleted".to_vec(), b"kept".to_vec()]));
    succeed(&format!("tidelog topic trim {TOPIC} --before 2 -y -b {}", cluster.bootstrap()));

    cluster[AWAY].restart();
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
    elect_preferred(&mut cluster[1].wire(), TOPIC, 1);
    wait_until_all(&cluster, TOPIC, "led by who was away", |it| it.leader == Some(AWAY));
    assert_eq!(produce_to(&cluster[AWAY], TOPIC, &batch), 0, "the offset of the original");
}

#[test]
fn a_followers_low_disk_ends_the_grace_of_late_records() {
    const FREE_PERCENT: &str = "log.retention.groups.min.free.percent";
    let options = options().keep_leaders().set("log.retention.check.interval.ms", "50");
    let options = options.set(FREE_PERCENT, "0").expect_log("older than retention.ms");
    let mut cluster = Cluster::start(3, options);
    NewTopic::on(TOPIC, &[&[1, AWAY]]).create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, 2);
    produce_to(&cluster[1], TOPIC, &Batch { timestamp_ms: 1, ..Batch::new(vec![b"old".to_vec()]) });
    assert!(cluster[AWAY].terminate().success());
    let mut wire = cluster[1].wire();
    let mut start = || wire.list_offset(TOPIC, EARLIEST).expect("a response");
    assert_eq!(start(), (0, 0));
    cluster[AWAY].change(|options| options.set(FREE_PERCENT, "100"));
    cluster[AWAY].restart();
    wait_until("the leader deletes the record", CLUSTER_TIMEOUT, || start() == (0, 1));
}
