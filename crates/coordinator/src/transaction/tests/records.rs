//! The format of the records, and the handling of damaged ones.

use proptest::prelude::*;

use super::*;
use crate::RecordError;

// Kafka 4.2's `TransactionLogKey` and `TransactionLogValue` wrote these bytes. That release has no
// field for the last epoch, so it was given tag 4 as an unknown tagged field.
const KEY: &str = "000000026964";
const EMPTY: &str = "0001000000000000000700050000ea60000000000000000007d0ffffffffffffffff00";
const ONGOING: &str = "0001000000000000000700050000ea6001030261030000000000000001000262020000000200\
    00000000000007d000000000000003e800";
const ONGOING_VERSION_0: &str = "0000000000000000000700050000ea6001000000020001610000000200000000\
    00000001000162000000010000000200000000000007d000000000000003e8";
const ROTATING: &str = "000100000000000000077fff0000ea600203026103000000000000000100026202000000020\
    000000000000007d000000000000003e80400080000000000000007010800000000000000080202000204027ffe";
const ABORTED: &str = "0001000000000000000700050000ea60050100000000000007d000000000000003e800";

fn from_hex(hex: &str) -> Bytes {
    (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
}

#[test]
fn records_have_kafkas_format() {
    let empty = TransactionMetadata::empty(producer(5), None, TIMEOUT_MS, 2000);
    let partitions = [("a", 0), ("a", 1), ("b", 2)]
        .map(|(topic, partition)| TopicPartition { topic: topic.into(), partition });
    let aborted =
        TransactionMetadata { state: CompleteAbort, start_time_ms: 1000, ..empty.clone() };
    let ongoing =
        TransactionMetadata { state: Ongoing, partitions: partitions.into(), ..aborted.clone() };
    let rotating = TransactionMetadata {
        producer: producer(i16::MAX),
        last_producer: Some(producer(LAST_EPOCH)),
        next_producer_id: Some(ProducerId(UNUSED_ID)),
        state: PrepareCommit,
        version: V2,
        ..ongoing.clone()
    };
    for (value, hex) in [
        (None, None),
        (Some(empty), Some(EMPTY)),
        (Some(ongoing), Some(ONGOING)),
        (Some(rotating), Some(ROTATING)),
        (Some(aborted), Some(ABORTED)),
    ] {
        let record = TransactionRecord { transactional_id: ID.into(), value };
        let (key, value) = (from_hex(KEY), hex.map(from_hex));
        assert_eq!(TransactionRecord::decode(&key, value.as_ref()).as_ref(), Ok(&record));
        assert_eq!(record.encode(), (key, value));
    }
    let decode = |hex| TransactionRecord::decode(&from_hex(KEY), Some(&from_hex(hex))).unwrap();
    assert_eq!(decode(ONGOING_VERSION_0), decode(ONGOING));
}

#[test]
fn damaged_records_are_rejected_with_the_field_at_fault() {
    let (key, value) = (from_hex(KEY), from_hex(ROTATING));
    for length in 0..value.len() {
        let decoded = TransactionRecord::decode(&key, Some(&value.slice(..length)));
        assert!(matches!(decoded, Err(RecordError::Truncated { .. })), "{length}: {decoded:?}");
    }
    for (at, byte, error) in [
        (
            1,
            2,
            RecordError::UnknownVersion { field: "the value of a transaction record", version: 2 },
        ),
        (2, 0xff, RecordError::Invalid { field: "a transaction's producer" }),
        (11, 0, RecordError::Invalid { field: "the next producer id" }),
        (9, 8, RecordError::Invalid { field: "the next producer id" }),
        (65, 9, RecordError::Invalid { field: "a producer epoch" }),
        (16, 6, RecordError::Invalid { field: "a transaction's state" }),
        (16, 4, RecordError::Invalid { field: "a finished transaction with partitions" }),
        (17, 0x7f, RecordError::Truncated { field: "the topics" }),
    ] {
        let mut damaged = value.to_vec();
        damaged[at] = byte;
        assert_eq!(TransactionRecord::decode(&key, Some(&damaged.into())), Err(error));
    }
    let unknown =
        RecordError::UnknownVersion { field: "the key of a transaction record", version: 1 };
    assert_eq!(TransactionRecord::decode(&from_hex("0001"), None), Err(unknown));
}

proptest! {
    /// A damaged record that still decodes must not stop the shard, or keep its id from recovering.
    #[test]
    fn the_shard_survives_damaged_records(
        hex in prop::sample::select(vec![EMPTY, ONGOING, ONGOING_VERSION_0, ROTATING, ABORTED]),
        damage in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
    ) {
        let mut value = from_hex(hex).to_vec();
        for (index, byte) in damage {
            *index.get_mut(&mut value) = byte;
        }
        let Ok(record) = TransactionRecord::decode(&from_hex(KEY), Some(&value.into())) else {
            return Ok(());
        };
        let mut test = ShardTest::new();
        test.append(&record);
        test.fail_over();
        test.advance(TIMEOUT);
        if test.send(init(None)).is_none() {
            test.write_markers();
        }
        prop_assert_eq!(test.describe().state, Empty);
    }
}
