//! The model of one partition's log.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use tidelog_tests::batch;

use super::{batches::SentBatch, topic_settings::RetentionLimit};

/// Number of recent batches per producer that the broker recognizes as duplicates.
const BATCHES_RETAINED: usize = 5;

/// A batch in the log.
#[derive(Debug, Clone)]
pub struct StoredBatch {
    pub base_offset: i64,
    pub sent: SentBatch,
    /// The bytes that a fetch returns, apart from the base offset and leader epoch.
    pub bytes: Bytes,
    /// The timestamp of each record.
    pub timestamps: Vec<i64>,
}

impl StoredBatch {
    /// Creates a stored batch that the broker left unchanged.
    pub fn as_sent(base_offset: i64, sent: SentBatch) -> StoredBatch {
        let (bytes, timestamps) = (sent.bytes.clone(), sent.timestamps.clone());
        StoredBatch { base_offset, sent, bytes, timestamps }
    }

    pub fn next_offset(&self) -> i64 {
        self.base_offset + self.timestamps.len() as i64
    }
}

/// The state that a log keeps for one idempotent producer.
#[derive(Debug, Clone, Default)]
pub struct ProducerState {
    pub epoch: i16,
    /// Base sequence, base offset and record count of the producer's most recent batches.
    pub batches: VecDeque<(i32, i64, usize)>,
}

impl ProducerState {
    pub fn next_sequence(&self) -> i32 {
        self.batches
            .back()
            .map_or(0, |(first, _, count)| first + i32::try_from(*count).expect("few records"))
    }
}

/// One partition's log.
#[derive(Debug, Clone, Default)]
pub struct Log {
    pub log_start_offset: i64,
    /// Batches known to be in the log, including those below the log start offset.
    pub batches: Vec<StoredBatch>,
    /// Batches sent after `batches` that have not been acknowledged. After a broker kill, the log
    /// holds some prefix of them.
    pub unacknowledged: VecDeque<SentBatch>,
    pub producers: BTreeMap<i64, ProducerState>,
}

impl Log {
    pub fn end_offset(&self) -> i64 {
        self.batches.last().map_or(0, StoredBatch::next_offset)
    }

    /// Returns the end offset that the log has if all unacknowledged batches are appended.
    pub fn end_if_all_arrive(&self) -> i64 {
        let records = self.unacknowledged.iter().map(|sent| sent.timestamps.len() as i64);
        self.end_offset() + records.sum::<i64>()
    }

    /// Appends a batch that the broker has confirmed.
    pub fn append(&mut self, stored: StoredBatch) {
        assert_eq!(stored.base_offset, self.end_offset(), "batches follow each other");
        if let Some((id, epoch, base_sequence)) = stored.sent.producer {
            let producer = self.producers.entry(id).or_default();
            if epoch > producer.epoch {
                *producer = ProducerState { epoch, ..ProducerState::default() };
            }
            let batch = (base_sequence, stored.base_offset, stored.timestamps.len());
            producer.batches.push_back(batch);
            if producer.batches.len() > BATCHES_RETAINED {
                producer.batches.pop_front();
            }
        }
        self.batches.push(stored);
    }

    /// Records the log start offset observed after retention with `limit`. Asserts that only whole
    /// batches were deleted, and none that the limit keeps at `now_ms`.
    pub fn apply_retention(&mut self, start_offset: i64, limit: RetentionLimit, now_ms: i64) {
        if start_offset == self.log_start_offset {
            return;
        }
        assert!(start_offset > self.log_start_offset, "a log does not grow in front");
        let first_deleted = self.batches.len() - self.from(self.log_start_offset).len();
        let kept = self.from(start_offset);
        let deleted = &self.batches[first_deleted..self.batches.len() - kept.len()];
        let ends = deleted.last().map(StoredBatch::next_offset);
        assert_eq!(ends, Some(start_offset), "a log starts where a batch does");
        match limit {
            RetentionLimit::Milliseconds(ms) => {
                let newest = deleted.iter().flat_map(|stored| &stored.timestamps).max();
                assert!(
                    newest.is_some_and(|timestamp| *timestamp < now_ms - ms),
                    "{newest:?} is too new to go"
                );
            }
            RetentionLimit::Bytes(bytes) => {
                let left: i64 = kept.iter().map(|stored| stored.bytes.len() as i64).sum();
                assert!(left >= bytes, "{left} bytes are left of {bytes}");
            }
        }
        self.log_start_offset = start_offset;
    }

    /// Returns the batches starting with the one that contains `offset`.
    pub fn from(&self, offset: i64) -> &[StoredBatch] {
        let first = self.batches.partition_point(|stored| stored.next_offset() <= offset);
        &self.batches[first..]
    }

    /// Checks that `records` are whole, unchanged batches, starting with the one that contains
    /// `offset`. Returns the number of batches.
    pub fn check(&self, offset: i64, records: Bytes) -> usize {
        let bytes = records.len();
        let fetched = batch::split(records);
        let fetched_bytes: usize = fetched.iter().map(|(_, batch)| batch.len()).sum();
        assert_eq!(fetched_bytes, bytes, "whole batches");
        let expected = self.from(offset);
        assert!(fetched.len() <= expected.len(), "more batches than there are");
        for ((base_offset, batch), stored) in fetched.iter().zip(expected) {
            assert_eq!(*base_offset, stored.base_offset);
            let known = &stored.bytes;
            let same = batch[8..12] == known[8..12] && batch[16..] == known[16..];
            assert!(same, "the batch at {base_offset} is not what was stored");
        }
        fetched.len()
    }

    /// Returns the timestamp and offset of the first readable record at or after `timestamp`.
    pub fn at_or_after(&self, timestamp: i64) -> Option<(i64, i64)> {
        self.records().find(|(time, _)| *time >= timestamp)
    }

    /// Returns the timestamp and offset of the first readable record with the maximum timestamp.
    pub fn latest(&self) -> Option<(i64, i64)> {
        let latest = self.records().map(|(time, _)| time).max()?;
        self.records().find(|(time, _)| *time == latest)
    }

    fn records(&self) -> impl Iterator<Item = (i64, i64)> {
        let batches = self.batches.iter();
        let records =
            batches.flat_map(|stored| stored.timestamps.iter().copied().zip(stored.base_offset..));
        records.filter(|(_, offset)| *offset >= self.log_start_offset)
    }
}
