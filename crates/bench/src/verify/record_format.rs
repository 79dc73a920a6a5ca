//! Encodes and decodes self-describing records, which carry their partition, producer and record
//! number.

use std::io::Write as _;

use bytes::Bytes;
use tidelog_protocol::batch::builder::BatchBuilder;
use tidelog_types::transaction_messages::ProducerIdAndEpoch;

use super::history::{KEYS, RecordId};

/// The parameters of a batch to build: its partition, producer and first record.
#[derive(Debug, Clone, Copy)]
pub(super) struct BatchSpec {
    pub partition: i32,
    pub identity: ProducerIdAndEpoch,
    /// The base sequence, or -1 if the producer is not idempotent.
    pub sequence: i32,
    /// The first record.
    pub first: RecordId,
    pub is_transactional: bool,
}

/// A batch of `count` records, their values at least `value_bytes` long.
pub(super) fn batch(spec: &BatchSpec, count: u32, value_bytes: usize, now_ms: i64) -> Bytes {
    let ProducerIdAndEpoch { id, epoch } = spec.identity;
    let mut batch = BatchBuilder::new(now_ms).producer(id, epoch, spec.sequence);
    if spec.is_transactional {
        batch = batch.transactional();
    }
    let (mut key, mut text) = (Vec::new(), Vec::new());
    for delta in 0..i64::from(count) {
        let value = RecordId { number: spec.first.number + delta, ..spec.first };
        put_key(&mut key, value);
        put_value(&mut text, spec.partition, value);
        if text.len() < value_bytes {
            text.resize(value_bytes, b'.');
        }
        batch.push(now_ms, Some(&key), Some(&text));
    }
    batch.build()
}

/// Decodes a record's identity. Returns `None` if the verifier did not write the record, or wrote
/// it to another partition.
pub(super) fn read(partition: i32, key: &[u8], value: &[u8]) -> Option<RecordId> {
    let mut numbers = value.split(|byte| *byte == b' ').map(|word| str::from_utf8(word).ok());
    let mut next = || numbers.next()??.parse::<i64>().ok();
    let (of_partition, producer, of_key, sequence) = (next()?, next()?, next()?, next()?);
    let number = sequence.checked_mul(KEYS)?.checked_add(of_key)?;
    let value = RecordId { producer: u32::try_from(producer).ok()?, number };
    let mut expected = Vec::new();
    put_key(&mut expected, value);
    let ours = of_partition == i64::from(partition) && (0..KEYS).contains(&of_key);
    (ours && sequence >= 0 && expected == key).then_some(value)
}

fn put_key(text: &mut Vec<u8>, value: RecordId) {
    text.clear();
    write!(text, "{}-{}", value.producer, value.key()).expect("writing to memory must not fail");
}

fn put_value(text: &mut Vec<u8>, partition: i32, value: RecordId) {
    text.clear();
    let (producer, key, sequence) = (value.producer, value.key(), value.sequence());
    write!(text, "{partition} {producer} {key} {sequence} ")
        .expect("writing to memory must not fail");
}

#[cfg(test)]
mod tests {
    use tidelog_protocol::batch::{record_iterator::Records, validation::split};
    use tidelog_types::{ProducerEpoch, ProducerId};

    use super::*;

    #[test]
    fn own_records_are_recognized_and_foreign_ones_rejected() {
        let identity = ProducerIdAndEpoch { id: ProducerId(9), epoch: ProducerEpoch(0) };
        let first = RecordId { producer: 3, number: 14 };
        let is_transactional = false;
        let place = BatchSpec { partition: 2, identity, sequence: 14, first, is_transactional };
        let entry = split(batch(&place, 20, 50, 0)).next().expect("a batch");
        let records = Records::open(&entry, 10_000).expect("records").keyed();
        let mut expected = first;
        for record in records {
            let record = record.expect("a good record");
            let (key, value) = (record.key.expect("a key"), record.value.expect("a value"));
            assert_eq!(value.len(), 50);
            assert_eq!(read(2, &key, &value), Some(expected));
            assert_eq!(read(1, &key, &value), None, "it was sent to another partition");
            assert_eq!(read(2, b"3-99", &value), None, "it has another key");
            expected.number += 1;
        }
        assert_eq!(expected.number, 34);
        for value in ["", "2 3", "2 3 17 0 ", "2 3 0 -1 ", "x 3 0 0 "] {
            assert_eq!(read(2, b"3-0", value.as_bytes()), None, "{value:?}");
        }
    }
}
