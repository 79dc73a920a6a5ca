//! Tests that killing a node during compaction keeps the newest value of each key, with increasing
//! offsets.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kafka_protocol::messages::{
    OffsetForLeaderEpochRequest,
    offset_for_leader_epoch_request::{OffsetForLeaderPartition, OffsetForLeaderTopic},
};
use tidelog_tests::{
    batch::{self, Batch},
    external_programs::wait_until,
    http,
    node::{Node, Options},
    seeded_random::Random,
    wire::{Wire, topic_name},
};

const TOPIC: &str = "compacted";
/// Topic settings with small segments that are compacted early.
const COMPACTED: [(&str, &str); 4] = [
    ("cleanup.policy", "compact"),
    ("segment.bytes", "65536"),
    ("min.cleanable.dirty.ratio", "0.01"),
    ("file.delete.delay.ms", "100"),
];
const KEYS: u64 = 300;
const TIMEOUT: Duration = Duration::from_secs(60);
const INVALID_RECORD: i16 = 87;

#[test]
fn the_newest_value_of_each_key_survives_kills_while_it_is_compacted() {
    let test = "the_newest_value_of_each_key_survives_kills_while_it_is_compacted";
    kill_while_compacting(options(), 8, Random::new(test));
}

#[test]
#[ignore = "slow"]
fn the_newest_value_of_each_key_survives_power_losses_while_it_is_compacted() {
    let test = "the_newest_value_of_each_key_survives_power_losses_while_it_is_compacted";
    kill_while_compacting(options().power_loss(), 8, Random::new(test));
}

fn options() -> Options {
    Options::default()
        .small_bounds()
        .expect_torn_tails()
        .set("log.cleaner.backoff.ms", "20")
        .set("log.cleaner.dedupe.buffer.size", "1048576")
}

fn kill_while_compacting(options: Options, kills: u32, mut random: Random) {
    let mut node = Node::start(options);
    assert_eq!(node.wire().create_topic(TOPIC, &COMPACTED).expect("a response"), 0);
    // Every acknowledged record, by offset.
    let mut written: BTreeMap<i64, (Vec<u8>, Vec<u8>)> = BTreeMap::new();
    let mut removed = 0;
    for kill in 0..=kills {
        fill(&mut node.wire(), &mut random, &mut written);
        if kill == kills {
            let before = passes(&node);
            wait_until("the log to be compacted", TIMEOUT, || passes(&node) > before);
        } else {
            let before = work(&node);
            let more = random.below(400_000) as f64;
            // Kill the node in the middle of a pass. The log may also be clean by then, which is
            // fine.
            let is_on_its_way = || work(&node) >= before + more || random.below(60) == 0;
            wait_until("compaction to go on", TIMEOUT, is_on_its_way);
            removed += metric(&node, "tidelog_log_cleaner_removed_records_total") as u64;
            node.kill();
            node.restart();
        }
        check(&mut node.wire(), &written);
    }
    assert!(removed > 0, "nothing was compacted before a kill");
    assert!(node.terminate().success());
    node.restart();
    check(&mut node.wire(), &written);
}

/// Produces batches of keyed records, from one to many records each.
fn fill(wire: &mut Wire, random: &mut Random, written: &mut BTreeMap<i64, (Vec<u8>, Vec<u8>)>) {
    for _ in 0..120 {
        let count = 1 + random.index(60);
        let keys: Vec<Vec<u8>> =
            (0..count).map(|_| format!("key-{}", random.below(KEYS)).into_bytes()).collect();
        let values: Vec<Vec<u8>> =
            (0..count).map(|_| format!("{:0100}", random.bits()).into_bytes()).collect();
        let batch = Batch { keys: keys.clone(), ..Batch::new(values.clone()) };
        let (code, base) = wire.produce(TOPIC, batch.encode().freeze()).expect("a response");
        assert_eq!(code, 0);
        written.extend((base..).zip(keys.into_iter().zip(values)));
    }
}

/// Reads the topic from its start, and checks that offsets increase and each key has its newest
/// value.
fn check(wire: &mut Wire, written: &BTreeMap<i64, (Vec<u8>, Vec<u8>)>) {
    let mut newest: BTreeMap<&[u8], i64> = BTreeMap::new();
    for (offset, (key, _)) in written {
        newest.insert(key, *offset);
    }
    let (mut next, mut last) = (0, -1);
    let mut found: BTreeMap<Vec<u8>, i64> = BTreeMap::new();
    let (code, end) = wire.list_offset(TOPIC, -1).expect("a response");
    assert_eq!(code, 0);
    while next < end {
        let fetched = wire.fetch(TOPIC, next, 200_000).expect("a response");
        assert_eq!(fetched.error_code, 0, "a fetch of {next}");
        let batches = batch::split(fetched.records);
        assert!(!batches.is_empty(), "nothing from {next} to {end}");
        for (_, bytes) in batches {
            for (offset, key, value) in batch::records(&bytes) {
                assert!(offset > last, "{offset} behind {last}");
                last = offset;
                let (key, value) = (key.expect("a key"), value.expect("a value"));
                let known = written.get(&offset).expect("it was written");
                assert_eq!((&key, &value), (&known.0, &known.1), "at {offset}");
                found.insert(key, offset);
            }
            let after = batch::next_offset(&bytes);
            assert!(after > next, "{after} behind {next}");
            next = after;
        }
    }
    for (key, offset) in newest {
        let key = String::from_utf8_lossy(key).into_owned();
        assert_eq!(found.get(key.as_bytes()), Some(&offset), "the newest of {key}");
    }
}

/// Bytes that compaction has read and written.
fn work(node: &Node) -> f64 {
    let bytes = ["read", "written"].map(|how| format!("tidelog_log_cleaner_{how}_bytes_total"));
    bytes.iter().map(|name| metric(node, name)).sum()
}

fn passes(node: &Node) -> f64 {
    metric(node, "tidelog_log_cleaner_passes_total")
}

fn metric(node: &Node, name: &str) -> f64 {
    let (_, metrics) = http::get(node.admin_port(), "/metrics").expect("a response");
    let line = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.expect("a metric of this name").parse().expect("a number")
}

/// Each restart begins a new leader epoch, and every key is overwritten in each epoch.
#[test]
fn the_end_offset_of_a_leader_epoch_is_known_after_all_its_records_are_compacted() {
    let mut node = Node::start(options());
    assert_eq!(node.wire().create_topic(TOPIC, &COMPACTED).expect("a response"), 0);
    let mut ends = Vec::new();
    for _ in 0..3 {
        let epoch = node.wire().leader_epoch(TOPIC).expect("a response");
        let mut end = 0;
        while end < (ends.len() as i64 + 1) * 3_000 {
            end = write_every_key(&mut node.wire());
        }
        ends.push((epoch, end));
        node.kill();
        node.restart();
    }
    // Records recovered from the WAL may go into one large segment, which rolls only after more
    // writes.
    for _ in 0..6 {
        write_every_key(&mut node.wire());
    }
    let is_gone = || first_offset(&mut node.wire()) >= ends[1].1;
    wait_until("the records of two epochs to go", TIMEOUT, is_gone);
    let epoch_ends = |node: &Node| -> Vec<_> {
        ends.iter().map(|(epoch, _)| epoch_end(&mut node.wire(), *epoch)).collect()
    };
    assert_eq!(epoch_ends(&node), ends);
    node.kill();
    node.restart();
    assert_eq!(epoch_ends(&node), ends, "after a kill");
    assert!(node.terminate().success());
    node.restart();
    assert_eq!(epoch_ends(&node), ends, "after a clean stop");
}

/// Writes one batch with every key, and returns the next offset.
fn write_every_key(wire: &mut Wire) -> i64 {
    let keys: Vec<Vec<u8>> = (0..KEYS).map(|key| key.to_be_bytes().to_vec()).collect();
    let batch = Batch { keys: keys.clone(), ..Batch::new(vec![vec![7; 100]; keys.len()]) };
    let (code, base) = wire.produce(TOPIC, batch.encode().freeze()).expect("a response");
    assert_eq!(code, 0);
    base + KEYS as i64
}

fn first_offset(wire: &mut Wire) -> i64 {
    let fetched = wire.fetch(TOPIC, 0, 1_000_000).expect("a response");
    let mut batches = batch::split(fetched.records).into_iter();
    batches.find_map(|(_, bytes)| Some(batch::records(&bytes).first()?.0)).unwrap_or(0)
}

/// Sends OffsetForLeaderEpoch. Returns the greatest epoch up to `epoch` that had records, and its
/// end offset.
fn epoch_end(wire: &mut Wire, epoch: i32) -> (i32, i64) {
    let partition = OffsetForLeaderPartition::default().with_leader_epoch(epoch);
    let topic = OffsetForLeaderTopic::default()
        .with_topic(topic_name(TOPIC))
        .with_partitions(vec![partition.with_current_leader_epoch(-1)]);
    let request = OffsetForLeaderEpochRequest::default().with_topics(vec![topic]);
    let response = wire.call(&request, 4).expect("a response");
    let partition_result = &response.topics[0].partitions[0];
    assert_eq!(partition_result.error_code, 0);
    (partition_result.leader_epoch, partition_result.end_offset)
}

#[test]
fn compacted_topics_reject_records_without_a_key() {
    let node = Node::start(Options::default());
    let mut wire = node.wire();
    let policy = |policy| [("cleanup.policy", policy)];
    for (topic, policy, code) in [
        ("deleted", policy("delete"), 0),
        ("compacted", policy("compact"), INVALID_RECORD),
        ("both", policy("compact,delete"), INVALID_RECORD),
    ] {
        assert_eq!(wire.create_topic(topic, &policy).expect("a response"), 0, "{topic}");
        let keyless: Bytes = Batch::new(vec![b"x".to_vec()]).encode().freeze();
        assert_eq!(wire.produce(topic, keyless).expect("a response").0, code, "{topic}");
        let keyed = Batch { keys: vec![Vec::new()], ..Batch::new(vec![b"x".to_vec()]) };
        assert_eq!(wire.produce(topic, keyed.encode().freeze()).expect("a response").0, 0);
    }
}
