//! Tests of producers that leave a batch's maximum timestamp unset, as sarama before 1.45.1 does.

use bytes::Bytes;
use tidelog_protocol::batch::builder::BatchBuilder;
use tidelog_types::{Compression, ProducerEpoch, ProducerId};

use crate::{
    harness::{BrokerTest, NOW_MS},
    list_offsets::offset_of,
    record_helpers::{Fetch, batches, produce, with_max_timestamp},
};

const HOUR_MS: i64 = 3_600_000;
const CODECS: [Compression; 5] = [
    Compression::None,
    Compression::Gzip,
    Compression::Snappy,
    Compression::Lz4,
    Compression::Zstd,
];

/// Builds a batch whose maximum timestamp is -1.
fn without_max_timestamp(builder: BatchBuilder) -> Bytes {
    with_max_timestamp(&builder.build(), -1)
}

#[test]
fn records_are_found_by_their_timestamp_whatever_the_header_says() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    for (number, codec) in (0..).zip(CODECS) {
        let mut builder = BatchBuilder::new(NOW_MS + number * 100).compressed(codec);
        [0, 50, 20].iter().for_each(|ms| builder.push(NOW_MS + number * 100 + ms, None, None));
        assert_eq!(
            produce(&test, "topic", without_max_timestamp(builder)),
            (0, number * 3),
            "{codec:?}"
        );
    }
    for number in 0..5 {
        let first = NOW_MS + number * 100;
        assert_eq!(offset_of(&test, 7, first), (0, number * 3, first));
        assert_eq!(offset_of(&test, 7, first + 1), (0, number * 3 + 1, first + 50));
    }
    assert_eq!(offset_of(&test, 7, NOW_MS + 451), (0, -1, -1));
    assert_eq!(offset_of(&test, 7, -3), (0, 13, NOW_MS + 450), "the greatest of all");
}

#[test]
fn timestamp_limits_are_checked_against_the_records() {
    let test = BrokerTest::new();
    let bounds = [("message.timestamp.before.max.ms", "3600000")];
    test.create_topic("topic", 1, &bounds);
    for codec in CODECS {
        for (age_ms, code) in [(HOUR_MS, 0), (HOUR_MS + 1, 32), (-HOUR_MS, 0), (-HOUR_MS - 1, 32)] {
            let builder = BatchBuilder::new(NOW_MS).compressed(codec).record(NOW_MS, None, None);
            let batch = without_max_timestamp(builder.record(NOW_MS - age_ms, None, None));
            assert_eq!(produce(&test, "topic", batch).0, code, "{codec:?} {age_ms}");
        }
    }
}

#[test]
fn a_retry_is_detected_by_its_sequence_although_its_header_was_corrected() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    for (number, codec) in (0..).zip(CODECS) {
        let builder = BatchBuilder::new(NOW_MS).compressed(codec);
        let builder = builder.producer(ProducerId(9), ProducerEpoch(0), 2 * number);
        let builder = builder.record(NOW_MS, None, None).record(NOW_MS + 1, None, None);
        for time in ["first", "second"] {
            let sent = produce(&test, "topic", without_max_timestamp(builder.clone()));
            assert_eq!(sent, (0, i64::from(number) * 2), "{codec:?}, sent for the {time} time");
        }
    }
    assert_eq!(batches(&Fetch::default().call(&test)), [0, 2, 4, 6, 8].map(|base| (base, 2)));
}

#[test]
fn a_batch_that_is_too_large_for_memory_is_validated_and_gets_its_max_timestamp() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    let value = vec![0; 64 << 20];
    let builder = BatchBuilder::new(NOW_MS).compressed(Compression::Gzip);
    let builder = builder.record(NOW_MS, None, Some(&value)).record(NOW_MS + 1, None, None);
    assert_eq!(produce(&test, "topic", without_max_timestamp(builder)), (0, 0));
    assert_eq!(offset_of(&test, 7, NOW_MS + 1).1, 0);
    assert_eq!(offset_of(&test, 7, NOW_MS + 2).1, -1);
    let builder = BatchBuilder::new(NOW_MS).compressed(Compression::Gzip);
    let late = builder.record(NOW_MS, None, Some(&value)).record(NOW_MS + HOUR_MS + 1, None, None);
    assert_eq!(produce(&test, "topic", with_max_timestamp(&late.build(), NOW_MS)).0, 32);
}
