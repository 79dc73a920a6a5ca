//! Tests a tiered topic in each cloud with stock clients, through failures of nodes and the store.

use std::{collections::BTreeSet, ops::Range, process::Command, thread, time::Duration};

use tidelog_testkit::sized;
use tidelog_tests::{
    alter_configs::{ConfigResource, alter},
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::{bytes_on_disk, kafka_tools, on_path, python, run, tool, wait_until},
    machine::expect_jvms,
    s3_server::S3Server,
    status::run_line,
    store_server::{CloudServer, StoreServer},
    tiered_log::{EARLIEST_LOCAL, STORE_FAILED, TieredLog, list_offset},
    topics::{NewTopic, leader_of, wait_until_in_sync},
};

use crate::quick_groups;

const TOPIC: &str = "tiered";
const DELETED_TOPIC: &str = "deleted";
const PARTITIONS: usize = 3;
/// The committed records of each transaction of `interleaved_transactions.py`. Each has 1 KiB.
const RECORDS: usize = 300;

#[test]
#[ignore = "slow"]
fn clients_read_ten_times_the_local_retention_after_failures_and_the_sweep_then_deletes_it() {
    expect_jvms(1);
    read_after_failures_and_delete(S3Server::start());
}

#[test]
#[ignore = "slow"]
fn clients_read_after_failures_through_azurite() {
    expect_jvms(1);
    read_after_failures_and_delete(CloudServer::azurite());
}

#[test]
#[ignore = "slow"]
fn clients_read_after_failures_through_the_stand_in_for_google() {
    expect_jvms(1);
    read_after_failures_and_delete(CloudServer::google());
}

fn read_after_failures_and_delete(mut store: impl StoreServer) {
    let mut cluster = three_nodes(&store);
    NewTopic::new(TOPIC, PARTITIONS, 3).tiered().create(&cluster[1]);
    let (step, mut written) = (sized(8, 80), 0);
    let mut next_transactions = || {
        written += step;
        written - step..written
    };

    write_during(&mut cluster, next_transactions(), |_| {});
    write_during(&mut cluster, next_transactions(), |cluster| {
        for is_controller in [true, false] {
            let node =
                if is_controller { cluster.leader() } else { leader_of(&cluster[1], TOPIC, 0) };
            cluster[node].kill();
            cluster.restart();
            wait_until_in_sync(cluster, TOPIC, 3);
        }
    });
    wait_until_mostly_remote(&cluster, 2);
    let wiped = leader_of(&cluster[1], TOPIC, 1);
    write_during(&mut cluster, next_transactions(), |cluster| {
        cluster[wiped].kill();
        cluster[wiped].wipe();
        cluster.restart();
        wait_until_in_sync(cluster, TOPIC, 3);
    });

    store.kill();
    write_during(&mut cluster, next_transactions(), |_| {});
    let (bootstrap, count) = (cluster.bootstrap(), (written * RECORDS).to_string());
    let mut kcat = on_path("kcat");
    kcat.args(["-C", "-q", "-b", &bootstrap, "-t", TOPIC, "-o", "beginning", "-c", &count]);
    kcat.args(["-X", "isolation.level=read_committed", "-X", "auto.offset.reset=error"]);
    let reader = thread::spawn(|| run(kcat, ""));
    wait_until("a read fails", CLUSTER_TIMEOUT, || {
        let series = r#"tidelog_remote_failures_total{activity="read",cause="unavailable"}"#;
        cluster.numbers().any(|node| cluster[node].metric(series).is_ok_and(|count| count > 1.0))
    });
    store.restart();
    assert_committed("librdkafka", &reader.join().expect("the reader must not panic"), written);

    wait_until_mostly_remote(&cluster, 10);
    // The wiped node must serve records that it has never had.
    let (code, output) = run_line(&format!("tidelog cluster rebalance --yes -b {bootstrap}"));
    assert_eq!(code, 0, "{output}");
    wait_until("the wiped node leads", CLUSTER_TIMEOUT, || {
        (0..PARTITIONS).any(|partition| leader_of(&cluster[1], TOPIC, partition) == wiped)
    });
    let mut franz = Command::new(tool("go/franz-reader"));
    franz.args([&bootstrap, TOPIC, &count]);
    assert_committed("franz-go", &run(franz, ""), written);
    let java = format!(
        "kafka-console-consumer --bootstrap-server {bootstrap} --topic {TOPIC} --from-beginning \
         --isolation-level read_committed --max-messages {count}"
    );
    assert_committed("Java", &kafka_tools(&[java.replace(' ', "\t")])[0].1, written);

    delete_everything(&cluster, &store);
}

fn three_nodes(store: &impl StoreServer) -> Cluster {
    let options = store
        .configure(quick_groups().quick_tiering())
        // The wiped node waits for its earlier session to expire.
        .set("broker.session.timeout.ms", "10000")
        .set("min.insync.replicas", "2")
        .set("offsets.topic.num.partitions", "1")
        .set("transaction.state.log.num.partitions", "1");
    let lines =
        [STORE_FAILED, "rejected a broker", "has no cluster yet", "with different data director"];
    let options = lines.iter().fold(options, |options, line| options.expect_log(line));
    Cluster::start(3, options.expect_torn_tails().expect_node_failures())
}

/// Writes these transactions, and injects a fault once they have begun.
fn write_during(
    cluster: &mut Cluster,
    transactions: Range<usize>,
    fault: impl FnOnce(&mut Cluster),
) {
    let mut writer = python("tests/clients/python/interleaved_transactions.py");
    writer.args([&cluster.bootstrap(), TOPIC]);
    writer.args([transactions.start, transactions.end].map(|number| number.to_string()));
    let before = offset(cluster, 0, -1);
    let writer = thread::spawn(|| run(writer, ""));
    wait_until("the writer has begun", CLUSTER_TIMEOUT, || offset(cluster, 0, -1) > before);
    fault(cluster);
    writer.join().expect("the writer must not panic");
}

fn offset(cluster: &Cluster, partition: usize, timestamp: i64) -> i64 {
    let mut offset = None;
    wait_until("the leader responds", CLUSTER_TIMEOUT, || {
        let leader = &cluster[leader_of(&cluster[1], TOPIC, partition)];
        offset = list_offset(leader, TOPIC, partition as i32, timestamp);
        offset.is_some()
    });
    offset.expect("it was waited for")
}

/// Waits until the topic has `factor` times as many records as each node's segments.
fn wait_until_mostly_remote(cluster: &Cluster, factor: i64) {
    let ends: Vec<i64> = (0..PARTITIONS).map(|partition| offset(cluster, partition, -1)).collect();
    for (partition, end) in ends.iter().enumerate() {
        wait_until("the leader deletes uploaded records", CLUSTER_TIMEOUT, || {
            (end - offset(cluster, partition, EARLIEST_LOCAL)) * factor <= *end
        });
        assert_eq!(offset(cluster, partition, -2), 0, "the log still starts at its first record");
    }
    let (folder, bytes) = (cluster[1].topic_folder(TOPIC), ends.iter().sum::<i64>() * 1024);
    wait_until("the followers delete uploaded records", CLUSTER_TIMEOUT, || {
        let local = |node: usize| bytes_on_disk(&cluster[node].dir().join(&folder)) as i64;
        cluster.numbers().all(|node| local(node) * factor <= bytes)
    });
}

/// Asserts that a client has printed each committed record once, and in its partition's order.
fn assert_committed(client: &str, output: &str, transactions: usize) {
    let mut read = [const { Vec::new() }; PARTITIONS];
    for line in output.lines().map(str::trim_end).filter(|line| !line.is_empty()) {
        let numbers = line.strip_prefix("committed ").and_then(|it| it.split_once('.'));
        let (transaction, record) = numbers.unwrap_or_else(|| panic!("{client} read {line:?}"));
        let number = transaction.parse::<usize>().expect("a number") * RECORDS
            + record.parse::<usize>().expect("a number");
        read[number % PARTITIONS].push(number);
    }
    for (partition, read) in read.iter().enumerate() {
        let expected = (partition..transactions * RECORDS).step_by(PARTITIONS);
        let wrong = (0..).zip(expected.clone()).find(|(at, number)| read.get(*at) != Some(number));
        assert_eq!((wrong, read.len()), (None, expected.len()), "{client}, partition {partition}");
    }
}

/// Lets retention empty the topic, deletes another one, and waits until the sweep has removed both.
fn delete_everything(cluster: &Cluster, store: &impl StoreServer) {
    NewTopic::on(DELETED_TOPIC, &[&[1, 2, 3]]).tiered().create(&cluster[1]);
    let leader = &cluster[leader_of(&cluster[1], DELETED_TOPIC, 0)];
    TieredLog::new(DELETED_TOPIC).append_and_offload(leader, "deleted", 100);
    let folders = || {
        let keys = store.keys();
        let names = keys.iter().filter_map(|key| key.split_once("/logs/")?.1.split_once('/'));
        names.map(|(folder, _)| folder.to_owned()).collect::<BTreeSet<_>>()
    };
    assert_eq!(folders().len(), PARTITIONS + 1);

    let mut wire = cluster[1].wire();
    assert_eq!(wire.delete_topic(DELETED_TOPIC).expect("a response"), 0);
    assert_eq!(alter(&mut wire, ConfigResource::Topic(TOPIC), "retention.ms", Some("1")), 0);
    for partition in 0..PARTITIONS {
        wait_until("retention empties the partition", CLUSTER_TIMEOUT, || {
            offset(cluster, partition, -2) == offset(cluster, partition, -1)
        });
    }
    assert_eq!(alter(&mut wire, ConfigResource::EveryNode, "backup.retention.ms", Some("2000")), 0);
    wait_until("the sweep deletes all objects", 2 * CLUSTER_TIMEOUT, || {
        thread::sleep(Duration::from_millis(200)); // each listing starts a process
        folders().is_empty()
    });
}
