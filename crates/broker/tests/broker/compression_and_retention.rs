//! Tests of the effect of topic settings on clients: compression and retention.

use std::{
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use tidelog_protocol::{
    batch::builder::BatchBuilder,
    kafka_protocol::messages::{
        BrokerId, ListOffsetsRequest, TopicName,
        list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic},
    },
};
use tidelog_types::{BatchHeader, Compression, ProducerEpoch, ProducerId};

use crate::{
    harness::{BrokerTest, NOW_MS, resolve, text},
    record_helpers::{Fetch, batch, batches, first, partition_of, produce, produce_request},
};

const CODECS: [(&str, Compression); 5] = [
    ("uncompressed", Compression::None),
    ("gzip", Compression::Gzip),
    ("snappy", Compression::Snappy),
    ("lz4", Compression::Lz4),
    ("zstd", Compression::Zstd),
];

fn compressed(codec: Compression, base_sequence: i32) -> Bytes {
    let value = b"much the same again and again ".repeat(10);
    let producer = (ProducerId(5), ProducerEpoch(0), base_sequence);
    let builder = BatchBuilder::new(NOW_MS).producer(producer.0, producer.1, producer.2);
    builder.record(NOW_MS, None, Some(&value)).record(NOW_MS, None, None).compressed(codec).build()
}

/// Returns a batch without its base offset and leader epoch, which the broker assigns.
fn without_offset_and_epoch(batch: &[u8]) -> Vec<u8> {
    [&batch[8..12], &batch[16..]].concat()
}

#[test]
fn a_topic_stores_its_own_codec_whatever_was_sent() {
    let test = BrokerTest::new();
    for (name, stored) in CODECS {
        test.create_topic(name, 1, &[("compression.type", name)]);
        for (number, (_, sent)) in (0..).zip(CODECS) {
            let produced = produce(&test, name, compressed(sent, 2 * number));
            assert_eq!(produced, (0, 2 * i64::from(number)), "{sent:?} to {name}");
            let fetch = Fetch { topic: name, offset: 2 * i64::from(number), ..Fetch::default() };
            let fetched = fetch.call(&test).records.unwrap_or_default();
            let expected = compressed(stored, 2 * number);
            assert_eq!(
                without_offset_and_epoch(&fetched),
                without_offset_and_epoch(&expected),
                "{sent:?} to {name}"
            );
        }
    }
}

#[test]
fn every_fetch_version_reads_a_topic_stored_in_zstd() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[("compression.type", "zstd")]);
    assert_eq!(produce(&test, "topic", compressed(Compression::Zstd, 0)), (0, 0));
    let [old, new] =
        [4, 10].map(|version| partition_of(test.call(version, &Fetch::default().request())));
    assert_eq!((old.error_code, &old.records), (0, &new.records));
    assert!(old.records.is_some_and(|records| !records.is_empty()));
}

#[test]
fn recompressed_batches_keep_their_order_and_sequences() {
    let test = BrokerTest::new();
    test.create_topic("topic", 2, &[("compression.type", "zstd")]);
    let sent = |sequence| produce(&test, "topic", compressed(Compression::Gzip, sequence));
    assert_eq!([sent(0), sent(2), sent(4)], [(0, 0), (0, 2), (0, 4)]);
    assert_eq!(sent(2), (0, 2), "a duplicate is known by its sequence");
    assert_eq!(sent(8).0, 45);
    let parts = [(0, compressed(Compression::Lz4, 6)), (9, batch(&["x"])), (1, batch(&["y"]))];
    let response = test.call(9, &produce_request("topic", -1, &parts));
    let results = &response.responses[0].partition_responses;
    let results: Vec<_> = results.iter().map(|a| (a.index, a.error_code, a.base_offset)).collect();
    assert_eq!(results, [(0, 0, 6), (9, 3, -1), (1, 0, 0)]);
    let silent = test.send(9, &produce_request("topic", 0, &[(1, batch(&["z"]))]));
    assert_eq!(resolve(silent), Ok(None));
    let fetch = Fetch::default().call(&test);
    assert_eq!(batches(&fetch), [(0, 2), (2, 2), (4, 2), (6, 2)]);
}

#[test]
fn a_decompression_bomb_is_rejected_if_it_must_be_recompressed() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[("compression.type", "lz4"), ("max.message.bytes", "100000")]);
    assert!(bomb(1 << 24).len() < 5000);
    let response = test.call(9, &produce_request("topic", -1, &[(0, bomb(1 << 24))]));
    let answer = first(&response);
    assert_eq!(answer.error_code, 10);
    let message = answer.error_message.as_deref();
    assert_eq!(message, Some("the batch's records take more than 1600000 bytes uncompressed"));
    assert_eq!(produce(&test, "topic", bomb(1 << 20)), (0, 0), "an honest one may grow as well");
}

#[test]
fn a_batch_is_stored_however_far_its_request_expands() {
    let test = BrokerTest::new();
    let sizes = [9, 1 << 20, 9, 17 << 20, 15 << 20, 15 << 20, 15 << 20, 15 << 20, 15 << 20, 9];
    let parts = sizes.map(|bytes| (0, bomb(bytes)));
    for (key, value) in [("compression.type", "lz4"), ("cleanup.policy", "compact")] {
        test.create_topic(value, 1, &[(key, value)]);
        // Recompressing that much takes long on a busy machine.
        let request = produce_request(value, -1, &parts).with_timeout_ms(i32::MAX);
        let results = &test.call(9, &request).responses[0].partition_responses;
        let offsets: Vec<_> = results.iter().map(|result| result.base_offset).collect();
        assert_eq!(offsets, [0, 1, 2, -1, 3, 4, 5, 6, 7, 8], "{value}");
        assert_eq!(results[3].error_code, 10, "only this batch exceeds its own limit");
    }
}

#[test]
fn decompression_ends_after_the_requests_timeout_unless_the_client_would_not_resend() {
    let mut test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    test.request_age = Duration::from_secs(31);
    let parts = [(0, bomb(9)), (0, bomb(3 << 20))];
    let request = |acks| produce_request("topic", acks, &parts).with_timeout_ms(1000);
    let results = &test.call(9, &request(1)).responses[0].partition_responses;
    assert_eq!([results[0].error_code, results[1].error_code], [0, 7]);
    assert_eq!(resolve(test.send(9, &request(0))), Ok(None));
    test.request_age = Duration::ZERO;
    assert_eq!(produce(&test, "topic", bomb(9)), (0, 3));
}

/// Builds a tiny batch that decompresses to about `bytes`.
fn bomb(bytes: usize) -> Bytes {
    let builder = BatchBuilder::new(NOW_MS).compressed(Compression::Zstd);
    builder.record(NOW_MS, Some(b"key"), Some(&vec![0; bytes])).build()
}

#[test]
fn the_size_limit_applies_to_the_uncompressed_batch_if_stored_uncompressed() {
    let test = BrokerTest::new();
    let configs = [("compression.type", "uncompressed"), ("max.message.bytes", "400")];
    test.create_topic("topic", 1, &configs);
    let batch = compressed(Compression::Gzip, 0);
    assert!(batch.len() < 200 && compressed(Compression::None, 0).len() <= 400);
    assert_eq!(produce(&test, "topic", batch), (0, 0));
    let value = [b'a'; 350];
    let builder = BatchBuilder::new(NOW_MS).compressed(Compression::Gzip);
    let batch = builder.record(NOW_MS, None, Some(&value)).build();
    assert_eq!(produce(&test, "topic", batch).0, 10);
}

#[test]
fn log_append_time_survives_recompression() {
    let test = BrokerTest::new();
    let configs = [("compression.type", "zstd"), ("message.timestamp.type", "LogAppendTime")];
    test.create_topic("topic", 1, &configs);
    let response =
        test.call(9, &produce_request("topic", -1, &[(0, compressed(Compression::Snappy, 0))]));
    assert_eq!(first(&response).log_append_time_ms, NOW_MS);
    let fetched = Fetch::default().call(&test).records.unwrap_or_default();
    let header = BatchHeader::decode(fetched.first_chunk().expect("a batch"));
    assert_eq!((header.is_log_append_time(), header.max_timestamp), (true, NOW_MS));
}

/// Returns the log start offset.
fn earliest(test: &BrokerTest) -> i64 {
    let wanted = ListOffsetsPartition::default().with_timestamp(-2);
    let topic = ListOffsetsTopic::default().with_name(TopicName(text("topic")));
    let request = ListOffsetsRequest::default()
        .with_replica_id(BrokerId(-1))
        .with_topics(vec![topic.with_partitions(vec![wanted])]);
    test.call(7, &request).topics[0].partitions[0].offset
}

fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while !condition() {
        assert!(Instant::now() < deadline, "{what}");
        thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn records_older_than_the_retention_time_are_deleted_permanently() {
    let test = BrokerTest::with(&[("log.retention.check.interval.ms", "10")]);
    test.create_topic("topic", 1, &[("retention.ms", "60000")]);
    assert_eq!(produce(&test, "topic", batch(&["a", "b", "c"])), (0, 0));
    test.advance_ms(60_000);
    let searched = || test.metric("tidelog_log_retention_last_run_timestamp_seconds");
    until("a search", || searched() >= (NOW_MS + 60_000) as f64 / 1000.0);
    assert_eq!(earliest(&test), 0, "a minute is kept");
    test.advance_ms(1);
    until("old records go", || earliest(&test) == 3);
    assert_eq!(Fetch::default().call(&test).error_code, 1);
    let young = BatchBuilder::new(NOW_MS + 60_001).record(NOW_MS + 60_001, None, None).build();
    assert_eq!(produce(&test, "topic", young), (0, 3));
    let test = test.restart();
    assert_eq!(earliest(&test), 3);
    assert_eq!(batches(&Fetch { offset: 3, ..Fetch::default() }.call(&test)), [(3, 1)]);
}

#[test]
fn a_standalone_node_deletes_nothing_for_an_hour_after_its_clock_jumps_forward() {
    const MONTH_MS: i64 = 30 * 86_400_000;
    let test = BrokerTest::with(&[("log.retention.check.interval.ms", "10")]);
    test.create_topic("topic", 1, &[]);
    produce(&test, "topic", batch(&["a"]));
    test.jump_ms(MONTH_MS);
    test.advance_ms(60_000);
    let searched = || test.metric("tidelog_log_retention_last_run_timestamp_seconds");
    until("a search", || searched() >= (NOW_MS / 1000 + 50) as f64);
    assert_eq!(earliest(&test), 0);
    assert!(test.metric("tidelog_clock_skew_seconds") > 29.0 * 86_400.0);
    test.advance_ms(3_600_000);
    until("old records go", || earliest(&test) == 1);
}

#[test]
fn the_brokers_retention_applies_to_a_topic_without_its_own() {
    let settings = [("log.retention.check.interval.ms", "10"), ("log.retention.minutes", "2")];
    let test = BrokerTest::with(&settings);
    test.create_topic("topic", 1, &[]);
    produce(&test, "topic", batch(&["a"]));
    test.advance_ms(120_001);
    until("old records go", || earliest(&test) == 1);
}
