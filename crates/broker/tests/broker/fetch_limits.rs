//! Tests of the Fetch size limits: the first batch is always returned, and later ones only if they
//! fit (KIP-74).

use std::time::{Duration, Instant};

use tidelog_net::ReplyReservation;
use tidelog_protocol::{
    extensions::problem_kinds::ProblemKind,
    kafka_protocol::messages::{
        FetchRequest, TopicName,
        fetch_request::{FetchPartition, FetchTopic},
    },
};

use crate::{
    harness::{BrokerTest, REPLY_BYTES_MAX, is_pending, text},
    record_helpers::{batch, batches, produce},
    tiered_storage::backups,
};

/// Three topics: one with its batches on disk, one with them in memory, and an empty one.
const TOPICS: [&str; 3] = ["cold", "hot", "empty"];
/// The number of batches in each non-empty topic.
const BATCHES: i64 = 4;

fn value() -> String {
    "x".repeat(10_000)
}

/// Returns the size of each batch.
fn batch_bytes() -> i32 {
    batch(&[&value()]).len() as i32
}

fn setup() -> BrokerTest {
    let test = BrokerTest::new();
    for topic in TOPICS {
        test.create_topic(topic, 1, &[]);
    }
    let fill = |test: &BrokerTest, topic| {
        (0..BATCHES).for_each(|at| assert_eq!(produce(test, topic, batch(&[&value()])), (0, at)));
    };
    fill(&test, "cold");
    let test = test.restart(); // a clean stop leaves everything in segments
    fill(&test, "hot");
    test
}

/// Returns a broker with these topics' batches on disk.
fn setup_cold(topics: &[&str]) -> BrokerTest {
    let test = BrokerTest::new();
    for topic in topics {
        test.create_topic(topic, 1, &[]);
        (0..BATCHES).for_each(|at| assert_eq!(produce(&test, topic, batch(&[&value()])), (0, at)));
    }
    test.restart()
}

/// Builds a request for each (topic, offset, partition byte limit).
fn request(max_bytes: i32, wanted: &[(&str, i64, i32)]) -> FetchRequest {
    let topics = wanted.iter().map(|(topic, offset, partition_max_bytes)| {
        let partition = FetchPartition::default()
            .with_fetch_offset(*offset)
            .with_partition_max_bytes(*partition_max_bytes);
        FetchTopic::default().with_topic(TopicName(text(topic))).with_partitions(vec![partition])
    });
    FetchRequest::default()
        .with_min_bytes(1)
        .with_max_bytes(max_bytes)
        .with_topics(topics.collect())
}

/// Fetches each (topic, offset, partition byte limit), and returns the number of batches for each.
fn fetch(test: &BrokerTest, max_bytes: i32, wanted: &[(&str, i64, i32)]) -> Vec<usize> {
    let response = test.call(12, &request(max_bytes, wanted));
    let found = response.responses.iter().zip(wanted).map(|(topic, (_, offset, _))| {
        let data = &topic.partitions[0];
        assert_eq!(data.error_code, 0);
        let offsets: Vec<i64> = batches(data).into_iter().map(|(at, _)| at).collect();
        let expected: Vec<i64> = (*offset..).take(offsets.len()).collect();
        assert_eq!(offsets, expected, "whole batches from the offset on");
        offsets.len()
    });
    found.collect()
}

#[test]
fn the_first_partition_with_records_returns_a_batch_and_the_others_what_fits() {
    let test = setup();
    let one = batch_bytes();
    let much = 1 << 20;
    let end = BATCHES;
    for (max_bytes, wanted, expected) in [
        // The first batch, on disk or in memory, is returned whole under any response limit.
        (0, &[("cold", 0, much), ("hot", 0, much)][..], &[1, 0][..]),
        (1, &[("hot", 0, much), ("cold", 0, much)], &[1, 0]),
        (-1, &[("hot", 0, much), ("cold", 0, much)], &[1, 0]),
        (one - 1, &[("cold", 0, much), ("hot", 0, much)], &[1, 0]),
        (one, &[("cold", 0, much), ("hot", 0, much)], &[1, 0]),
        // The first batch is also returned whole under any partition limit.
        (much, &[("cold", 0, 0), ("hot", 0, much)], &[1, 4]),
        (much, &[("hot", 0, -1), ("cold", 0, much)], &[1, 4]),
        (much, &[("cold", 0, one - 1), ("hot", 0, one - 1)], &[1, 0]),
        // A partition without records doesn't count as the first.
        (1, &[("empty", 0, much), ("cold", end, much), ("hot", 0, much)], &[0, 0, 1]),
        (1, &[("hot", end, much), ("empty", 0, much), ("cold", 3, much)], &[0, 0, 1]),
        // Later batches are returned whole, as many as fit into both limits.
        (2 * one - 1, &[("hot", 0, much), ("cold", 0, much)], &[1, 0]),
        (2 * one, &[("hot", 0, one), ("cold", 0, much)], &[1, 1]),
        (2 * one, &[("cold", 0, 1), ("hot", 0, one)], &[1, 1]),
        (3 * one, &[("cold", 0, 2 * one), ("hot", 0, much)], &[2, 1]),
        (much, &[("cold", 1, 2 * one + 1), ("hot", 2, 2 * one)], &[2, 2]),
        (much, &[("hot", 0, 2 * one - 1), ("cold", 0, 2 * one - 1)], &[1, 1]),
        // A first batch that exceeds the response limit leaves nothing for other partitions.
        (one / 2, &[("hot", 0, 1), ("cold", 0, 1), ("empty", 0, 1)], &[1, 0, 0]),
        // After a batch that doesn't fit, a smaller one could still fit; here none does.
        (one + 1, &[("cold", 3, much), ("hot", 3, much)], &[1, 0]),
    ] {
        assert_eq!(fetch(&test, max_bytes, wanted), expected, "{max_bytes} {wanted:?}");
    }
}

#[test]
fn the_disk_reads_after_the_first_start_together() {
    let topics = ["a", "b", "c", "d", "e"];
    let test = setup_cold(&topics);
    let mut handled = test.send(12, &request(50 << 20, &topics.map(|topic| (topic, 0, 1 << 20))));
    let planned = || test.metric("tidelog_wal_tail_misses_total") as usize;
    let before = planned();
    while is_pending(&mut handled) {
        assert!([1, topics.len()].contains(&(planned() - before)), "{}", planned() - before);
    }
    assert_eq!(planned() - before, topics.len());
}

#[test]
fn overlapping_disk_reads_fill_the_response_in_order_and_stop_when_it_is_full() {
    let topics = ["a", "b", "c", "d", "e"];
    let test = setup_cold(&topics);
    let (one, much) = (batch_bytes(), 1 << 20);
    for (max_bytes, offset, partition_max_bytes, expected, disk_reads) in [
        (much, 0, much, [4, 4, 4, 4, 4], 5),
        (10 * one, 0, much, [4, 4, 2, 0, 0], 3),
        (5 * one + 1, 0, much, [4, 1, 0, 0, 0], 3),
        (7 * one, 0, 2 * one, [2, 2, 2, 1, 0], 4),
        // Each read returns less than it has reserved.
        (5 * one, 3, much, [1, 1, 1, 1, 1], 5),
    ] {
        let before = test.metric("tidelog_wal_cold_reads_total");
        let wanted = topics.map(|topic| (topic, offset, partition_max_bytes));
        assert_eq!(fetch(&test, max_bytes, &wanted), expected, "{max_bytes}");
        let reads = test.metric("tidelog_wal_cold_reads_total") - before;
        assert_eq!(reads as usize, disk_reads, "{max_bytes}");
    }
}

#[test]
fn fetch_max_bytes_of_the_broker_limits_a_response() {
    let test = BrokerTest::with(&[("fetch.max.bytes", "25000")]);
    test.create_topic("hot", 1, &[]);
    (0..3).for_each(|at| assert_eq!(produce(&test, "hot", batch(&[&value()])), (0, at)));
    assert_eq!(fetch(&test, i32::MAX, &[("hot", 0, i32::MAX)]), [2]);
    let test = BrokerTest::with(&[("fetch.max.bytes", "1024")]);
    test.create_topic("hot", 1, &[]);
    (0..3).for_each(|at| assert_eq!(produce(&test, "hot", batch(&[&value()])), (0, at)));
    assert_eq!(fetch(&test, i32::MAX, &[("hot", 0, i32::MAX)]), [1]);
}

#[test]
fn the_free_reply_memory_limits_a_response() {
    let test = BrokerTest::with(&[("wal.file.bytes", "16777216")]);
    test.create_topic("large", 1, &[("max.message.bytes", "6000000")]);
    let large = "x".repeat(900_000);
    (0..8).for_each(|at| assert_eq!(produce(&test, "large", batch(&[&large])), (0, at)));
    let larger = "x".repeat(5_000_000);
    (8..10).for_each(|at| assert_eq!(produce(&test, "large", batch(&[&larger])), (0, at)));
    let wanted = |offset| [("large", offset, 1 << 25)];
    assert_eq!(fetch(&test, 1 << 25, &wanted(0)), [9], "a quarter of 64 MiB");
    let mut others = ReplyReservation::new(&test.replies, 2);
    others.resize(REPLY_BYTES_MAX - (12 << 20));
    assert_eq!(fetch(&test, 1 << 25, &wanted(0)), [3], "a quarter of what is left");
    assert_eq!(fetch(&test, 1 << 25, &wanted(8)), [1], "the first one however large");
    others.resize(REPLY_BYTES_MAX - (1 << 20));
    assert_eq!(fetch(&test, 1 << 25, &wanted(8)), [1]);
    assert_eq!(test.replies.used(), REPLY_BYTES_MAX - (1 << 20), "all of it was given back");
    others.resize(REPLY_BYTES_MAX);
    let start = Instant::now();
    assert_eq!(fetch(&test, 1 << 25, &wanted(0)), [0], "there is no room, and none comes");
    assert!(start.elapsed() >= Duration::from_millis(100), "or the client would ask at once again");
    drop(others);
    assert_eq!(fetch(&test, 1 << 25, &wanted(8)), [2]);
}

/// Returns the batches of each topic, for a minimum that no response reaches. `None` if it waits.
fn fetch_backlog(test: &BrokerTest, request: FetchRequest) -> Option<Vec<usize>> {
    let wait = Duration::from_secs(2);
    let request = request.with_min_bytes(i32::MAX).with_max_wait_ms(wait.as_millis() as i32);
    let start = Instant::now();
    let response = test.call(12, &request);
    let counts = response.responses.iter().map(|topic| batches(&topic.partitions[0]).len());
    (start.elapsed() < wait).then(|| counts.collect())
}

#[test]
fn a_response_that_a_limit_has_cut_short_does_not_wait_for_min_bytes() {
    let test = setup();
    let (one, much) = (batch_bytes(), 1 << 20);
    for (max_bytes, wanted, expected) in [
        (much, &[("hot", 0, 2 * one + 1)][..], &[2][..]),
        (much, &[("cold", 0, 2 * one + 1)], &[2]),
        (2 * one + 1, &[("hot", 0, much)], &[2]),
        (2 * one + 1, &[("cold", 0, much)], &[2]),
        // The first partition is read to its end, and no batch of the second fits.
        (one + 1, &[("cold", 3, much), ("hot", 3, much)], &[1, 0]),
        (one + 1, &[("hot", 3, much), ("cold", 3, much)], &[1, 0]),
        (much, &[("hot", 3, much), ("cold", 3, 0)], &[1, 0]),
    ] {
        for isolation_level in [0, 1] {
            let request = request(max_bytes, wanted).with_isolation_level(isolation_level);
            let found = fetch_backlog(&test, request);
            assert_eq!(found.as_deref(), Some(expected), "{max_bytes} {wanted:?}");
        }
    }
    let all = request(much, &[("cold", 0, much), ("hot", 0, much)]);
    assert_eq!(fetch_backlog(&test, all), None, "nothing is left out");
}

#[test]
fn a_response_that_the_reply_memory_has_cut_short_does_not_wait_for_min_bytes() {
    let test = BrokerTest::new();
    test.create_topic("large", 1, &[]);
    let large = "x".repeat(600_000);
    (0..2).for_each(|at| assert_eq!(produce(&test, "large", batch(&[&large])), (0, at)));
    let mut others = ReplyReservation::new(&test.replies, 2);
    others.resize(REPLY_BYTES_MAX - (1 << 20));
    assert_eq!(fetch_backlog(&test, request(1 << 25, &[("large", 0, 1 << 25)])), Some(vec![1]));
}

#[test]
fn a_response_of_many_partitions_takes_only_its_share_of_the_reply_memory() {
    let test = BrokerTest::new();
    let topics = ["a", "b", "c", "d"];
    for topic in topics {
        test.create_topic(topic, 1, &[]);
        assert_eq!(produce(&test, topic, batch(&[&"x".repeat(900_000)])), (0, 0));
    }
    let mut others = ReplyReservation::new(&test.replies, 2);
    others.resize(REPLY_BYTES_MAX - (8 << 20));
    assert_eq!(fetch(&test, 1 << 25, &topics.map(|topic| (topic, 0, 1 << 20))), [1, 1, 0, 0]);
}

#[test]
fn a_consumer_that_keeps_up_does_not_wait_for_the_memory_of_large_responses() {
    let test = BrokerTest::new();
    for topic in ["a", "b"] {
        test.create_topic(topic, 1, &[]);
        (0..8).for_each(|at| assert_eq!(produce(&test, topic, batch(&[&value()])), (0, at)));
    }
    let mut others = ReplyReservation::new(&test.replies, 2);
    others.resize(REPLY_BYTES_MAX);
    let from = |a, b| fetch(&test, 1 << 20, &[("a", a, 1 << 20), ("b", b, 1 << 20)]);
    assert_eq!(from(7, 6), [1, 2]);
    assert_eq!(from(4, 4), [4, 0], "both together are too large");
    let problems = || backups::problems(&test, ProblemKind::LimitReached);
    assert_eq!(problems(), [""; 0]);
    assert_eq!(from(0, 8), [0, 0], "a backlog");
    assert_eq!(
        problems(),
        ["the node rejects fetches, which get no records (queued.max.response.bytes)"]
    );
    others.resize(REPLY_BYTES_MAX + REPLY_BYTES_MAX / 8);
    assert_eq!(from(7, 6), [0, 0], "the reserve has a limit too");
}
