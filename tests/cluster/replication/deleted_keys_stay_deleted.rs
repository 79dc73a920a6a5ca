//! Tests a replica that is down for longer than `delete.retention.ms`. Keys and committed offsets
//! deleted in the meantime must not reappear when it becomes leader.

use kafka_protocol::messages::DeleteGroupsRequest;
use tidelog_tests::{
    batch::{self, Batch, Record},
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    groups::{commit, committed, coordinator, group_id},
    node::{Node, Options},
    topics::{NewTopic, leader_of, partitions, wait_until_all, wait_until_in_sync},
};

use crate::{
    REPLICAS, options,
    requests::{elect_preferred, produce_to},
};

const TOPIC: &str = "compacted";
const OFFSETS: &str = "__consumer_offsets";
/// Used both as a record key and as a group id, like `KEPT`.
const DELETED: &str = "deleted";
const KEPT: &str = "kept";
const DISCARDED: &str = "discarded a replica that may have missed tombstones";

#[test]
fn tombstones_wait_for_an_absent_replica() {
    let (mut cluster, away) = delete_while_a_replica_is_away(options());
    let leader = &cluster[leader(&cluster, TOPIC)];
    wait_until("a tombstone has waited for a second", CLUSTER_TIMEOUT, || {
        write_more(&cluster);
        leader.metric("tidelog_log_cleaner_tombstone_wait_seconds").expect("a metric") > 0.0
    });
    assert!([TOPIC, OFFSETS].iter().all(|topic| has_tombstones(&cluster, topic)));
    assert_deleted_when_it_leads(&mut cluster, away);
    assert!(!cluster[away].log_text().contains(DISCARDED), "it only had to catch up");
    write_until_tombstones_are_gone(&cluster);
}

#[test]
fn a_replica_that_missed_removed_tombstones_copies_the_log_again() {
    let options = options().set("log.cleaner.replica.wait.max.ms", "0");
    let (mut cluster, away) = delete_while_a_replica_is_away(options);
    write_until_tombstones_are_gone(&cluster);
    // Kill all nodes, so that the tombstone removal is recorded only on the other replicas' disks.
    cluster.kill();
    let others = || (1..=3).filter(|node| *node != away);
    others().for_each(|node| cluster[node].spawn());
    others().for_each(|node| cluster[node].wait_until_ready());
    // The other replica may lead now, and may not have compacted its log yet.
    write_until_tombstones_are_gone(&cluster);
    assert_deleted_when_it_leads(&mut cluster, away);
    assert_eq!(cluster[away].log_text().matches(DISCARDED).count(), 2, "once for each topic");
}

/// Deletes a key and a group while one replica is down. Returns the cluster and that node, which is
/// the preferred leader of both topics.
fn delete_while_a_replica_is_away(options: Options) -> (Cluster, usize) {
    let settings = [
        ("log.cleaner.delete.retention.ms", "0"),
        ("log.cleaner.min.cleanable.ratio", "0"),
        ("log.cleaner.backoff.ms", "20"),
        ("log.segment.bytes", "1024"),
        ("offsets.topic.segment.bytes", "1024"),
        ("offsets.topic.num.partitions", "1"),
    ];
    let options = settings.iter().fold(options, |options, (key, value)| options.set(key, value));
    let mut cluster = Cluster::start(3, options);
    NewTopic::new("consumed", 1, REPLICAS).create(&cluster[1]);
    wait_until("the offsets topic exists", CLUSTER_TIMEOUT, || {
        coordinator(&mut cluster[1].wire(), KEPT).is_some()
    });
    wait_until_in_sync(&cluster, OFFSETS, REPLICAS);
    let replicas = partitions(&cluster[1], OFFSETS).expect("a response").remove(0).replicas;
    NewTopic::on(TOPIC, &[&replicas]).set("cleanup.policy", "compact").create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
    write(&cluster, DELETED);

    let away = replicas[0];
    cluster[away].kill();
    for topic in [TOPIC, OFFSETS] {
        wait_until_all(&cluster, topic, "led by another node", |partition| {
            partition.leader.is_some_and(|leader| leader != away) && !partition.isr.contains(&away)
        });
    }
    write(&cluster, KEPT);
    let tombstone = Batch { are_tombstones: true, ..keyed(DELETED) };
    produce_to(&cluster[leader(&cluster, TOPIC)], TOPIC, &tombstone);
    let request = DeleteGroupsRequest::default().with_groups_names(vec![group_id(DELETED)]);
    let response = cluster[leader(&cluster, OFFSETS)].wire().call(&request, 2);
    assert_eq!(response.expect("a response").results[0].error_code, 0);
    (cluster, away)
}

fn assert_deleted_when_it_leads(cluster: &mut Cluster, node: usize) {
    cluster.restart();
    for topic in [TOPIC, OFFSETS] {
        wait_until_in_sync(cluster, topic, REPLICAS);
        elect_preferred(&mut cluster[node].wire(), topic, 1);
        wait_until_all(cluster, topic, "led by the returned node", |it| it.leader == Some(node));
    }
    let records = read(&cluster[node], TOPIC);
    let has_value = |name: &str| {
        let newest = records.iter().rfind(|(_, key, _)| key.as_deref() == Some(name.as_bytes()));
        newest.is_some_and(|(.., value)| value.is_some())
    };
    assert_eq!([DELETED, KEPT].map(has_value), [false, true]);
    let mut wire = cluster[node].wire();
    wait_until("the groups are loaded", CLUSTER_TIMEOUT, || {
        committed(&mut wire, KEPT, "consumed").is_some()
    });
    let offsets = [DELETED, KEPT].map(|group| committed(&mut wire, group, "consumed"));
    assert_eq!(offsets, [Some(-1), Some(7)]);
}

fn write_until_tombstones_are_gone(cluster: &Cluster) {
    wait_until("compaction removes the tombstones", CLUSTER_TIMEOUT, || {
        write_more(cluster);
        ![TOPIC, OFFSETS].iter().any(|topic| has_tombstones(cluster, topic))
    });
}

/// Appends to both logs, so that compaction has dirty records to clean.
fn write_more(cluster: &Cluster) {
    (0..5).for_each(|_| write(cluster, KEPT));
}

/// Writes a value for this key, and commits an offset for the group of the same name.
fn write(cluster: &Cluster, name: &str) {
    produce_to(&cluster[leader(cluster, TOPIC)], TOPIC, &keyed(name));
    wait_until("an offset is committed", CLUSTER_TIMEOUT, || {
        let mut wire = cluster[leader(cluster, OFFSETS)].wire();
        commit(&mut wire, name, "consumed", 7).is_ok_and(|code| code == 0)
    });
}

fn keyed(key: &str) -> Batch {
    Batch { keys: vec![key.into()], ..Batch::new(vec![vec![0; 100]]) }
}

fn leader(cluster: &Cluster, topic: &str) -> usize {
    let running = cluster.numbers().find(|node| cluster[*node].is_running());
    leader_of(&cluster[running.expect("a node runs")], topic, 0)
}

fn has_tombstones(cluster: &Cluster, topic: &str) -> bool {
    read(&cluster[leader(cluster, topic)], topic).iter().any(|(.., value)| value.is_none())
}

/// Reads all records of a topic's first partition.
fn read(leader: &Node, topic: &str) -> Vec<Record> {
    let (mut wire, mut offset, mut records) = (leader.wire(), 0, Vec::new());
    wait_until("the log is read to its end", CLUSTER_TIMEOUT, || {
        let fetched = wire.fetch(topic, offset, 1 << 20).expect("a response");
        for (_, batch) in batch::split(fetched.records) {
            records.extend(batch::records(&batch));
            offset = batch::next_offset(&batch);
        }
        fetched.error_code == 0 && offset >= fetched.high_watermark
    });
    records
}
