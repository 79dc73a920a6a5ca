//! Tests that records deleted while a node was down are removed from every disk, and stay deleted
//! under any leader. `topic trim` warns if too few replicas are in sync to promise that.

use std::path::PathBuf;

use tidelog_tests::{
    batch::Batch,
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::{python, run, wait_until},
    interactive_process::InteractiveProcess,
    replica_comparison::{CompareMode, assert_agree, segments},
    status::{run_line, succeed, unwrapped},
    topics::{NewTopic, wait_until_all, wait_until_in_sync},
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
fn a_trim_warns_until_enough_replicas_are_in_sync() {
    let mut cluster = Cluster::start(3, options().keep_leaders());
    NewTopic::on("alone", &[&[1, AWAY]]).create(&cluster[1]);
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

    let address = cluster.bootstrap();
    let trim =
        |topic, before| format!("tidelog topic trim {topic} --before {before} -y -b {address}");
    for (topic, before, expected_code, expected) in [
        ("alone", "end", 0, "warning: partition 0: only the leader is in sync"),
        (TOPIC, "2", 1, "can't be trimmed beyond offset 1 yet"),
        (TOPIC, "end", 0, "warning: partition 0: the leader is new and can't confirm its end"),
    ] {
        let (code, output) = run_line(&trim(topic, before));
        assert!(code == expected_code && unwrapped(&output).contains(expected), "{code}: {output}");
    }

    cluster[AWAY].restart();
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
    let repeated = succeed(&trim(TOPIC, "end"));
    assert!(repeated.contains("deleted 1 record ") && !repeated.contains("warning"), "{repeated}");
}
