//! The records that producers write. A producer and a record number decide key and value, so the
//! checks need no copy of them.

use tidelog_protocol::batch::builder::BatchBuilder;
use tidelog_types::{Entry, ProducerEpoch, ProducerId, transaction_messages::ProducerIdAndEpoch};

/// Records between a key's value and its tombstone. An outage often separates the two.
const TOMBSTONE_DISTANCE: i32 = 41;
/// Keys of a producer that are overwritten again and again.
const HOT_KEYS: i32 = 8;

/// Identifies a batch by its producer and the range of that producer's records in it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchId {
    pub producer: ProducerId,
    pub record: i32,
    pub count: i32,
}

/// One record of a producer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Record {
    producer: ProducerId,
    number: i32,
}

/// A record's key. No two producers share one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key(ProducerId, i32);

impl BatchId {
    /// The record at this offset delta.
    pub fn record(self, delta: i32) -> Record {
        Record { producer: self.producer, number: self.record + delta }
    }

    /// Encodes the batch as the producer sends it.
    pub fn entry(self, epoch: ProducerEpoch, sequence: i32, timestamp_ms: i64) -> Entry {
        let batch = BatchBuilder::new(timestamp_ms).producer(self.producer, epoch, sequence);
        self.fill(batch, timestamp_ms)
    }

    /// Encodes the batch as a producer without idempotence sends it.
    pub fn entry_without_producer(self, timestamp_ms: i64) -> Entry {
        self.fill(BatchBuilder::new(timestamp_ms), timestamp_ms)
    }

    /// Encodes the batch as a transactional producer sends it, under the id that it has now.
    pub fn transactional_entry(
        self,
        ProducerIdAndEpoch { id, epoch }: ProducerIdAndEpoch,
        sequence: i32,
        timestamp_ms: i64,
    ) -> Entry {
        let batch = BatchBuilder::new(timestamp_ms).producer(id, epoch, sequence);
        self.fill(batch.transactional(), timestamp_ms)
    }

    fn fill(self, mut batch: BatchBuilder, timestamp_ms: i64) -> Entry {
        for record in (0..self.count).map(|delta| self.record(delta)) {
            batch.push(timestamp_ms, Some(&record.key().bytes()), record.value().as_deref());
        }
        batch.entry()
    }
}

impl Record {
    /// One record in four sets a key that is never set again, and a later record deletes half of
    /// these keys. The others overwrite the hot keys.
    pub fn key(self) -> Key {
        let number = match self.number % 4 {
            0 => self.number,
            _ if self.is_tombstone() => self.number - TOMBSTONE_DISTANCE,
            _ => -1 - self.number % HOT_KEYS,
        };
        Key(self.producer, number)
    }

    pub fn is_tombstone(self) -> bool {
        self.number >= TOMBSTONE_DISTANCE && (self.number - TOMBSTONE_DISTANCE) % 8 == 0
    }

    pub fn value(self) -> Option<Vec<u8>> {
        if self.is_tombstone() {
            return None;
        }
        let mut value = format!("{}/{}", self.producer.0, self.number).into_bytes();
        value.resize(40 + self.number as usize % 200, b'-');
        Some(value)
    }
}

impl Key {
    pub fn bytes(self) -> Vec<u8> {
        format!("{}:{}", self.0.0, self.1).into_bytes()
    }
}
