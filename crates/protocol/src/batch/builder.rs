//! Builds record batches for internal topics, the load generator and tests.

use std::borrow::Cow;

use bytes::Bytes;
use tidelog_types::{
    BATCH_HEADER_LEN, BatchHeader, Compression, Entry, LeaderEpoch, Offset, ProducerEpoch,
    ProducerId,
    batch_header::{BATCH_OVERHEAD_LEN, CONTROL_BIT, TRANSACTIONAL_BIT, field},
    transaction_messages::{EndTxnMarker, ProducerIdAndEpoch},
};

use crate::{
    batch::{compression::compress, validation::crc},
    primitive_types::Writer,
};
use tidelog_types::batch_header::NO_TIMESTAMP;

use crate::batch::compaction_rewrite::emptied;

/// Builds the control batch that ends a producer's transaction in one partition.
#[must_use]
pub fn marker_batch(producer: ProducerIdAndEpoch, marker: EndTxnMarker, now_ms: i64) -> Entry {
    let mut batch = BatchBuilder::new(now_ms).producer(producer.id, producer.epoch, -1);
    batch.header.attributes |= TRANSACTIONAL_BIT | CONTROL_BIT;
    batch.record(now_ms, Some(&marker.key()), Some(&marker.value())).entry()
}

/// Builds a batch without records that covers this many offsets, like one that compaction has
/// emptied.
#[must_use]
pub fn empty_batch(offsets: i32) -> Entry {
    assert!(offsets > 0, "an empty batch must cover an offset");
    let header = BatchBuilder::new(NO_TIMESTAMP).header;
    emptied(&BatchHeader { last_offset_delta: offsets - 1, ..header })
}

/// A batch under construction.
#[derive(Debug, Clone)]
pub struct BatchBuilder {
    header: BatchHeader,
    compression: Compression,
    records: Vec<u8>,
}

impl BatchBuilder {
    /// Creates an empty batch whose timestamp deltas are relative to `base_timestamp_ms`.
    #[must_use]
    pub fn new(base_timestamp_ms: i64) -> BatchBuilder {
        let header = BatchHeader {
            base_offset: Offset::ZERO,
            length: 0,
            leader_epoch: LeaderEpoch::NONE,
            magic: 2,
            crc: 0,
            attributes: 0,
            last_offset_delta: -1,
            base_timestamp: base_timestamp_ms,
            max_timestamp: base_timestamp_ms,
            producer_id: ProducerId::NONE,
            producer_epoch: ProducerEpoch::NONE,
            base_sequence: -1,
            records_count: 0,
        };
        BatchBuilder { header, compression: Compression::None, records: Vec::new() }
    }

    /// Compresses the records.
    #[must_use]
    pub fn compressed(mut self, compression: Compression) -> BatchBuilder {
        self.compression = compression;
        self
    }

    /// Sets the producer id, epoch and base sequence of an idempotent producer.
    #[must_use]
    pub fn producer(
        mut self,
        producer_id: ProducerId,
        producer_epoch: ProducerEpoch,
        base_sequence: i32,
    ) -> BatchBuilder {
        self.header = BatchHeader { producer_id, producer_epoch, base_sequence, ..self.header };
        self
    }

    /// Makes the batch part of its producer's transaction.
    #[must_use]
    pub fn transactional(mut self) -> BatchBuilder {
        self.header.attributes |= TRANSACTIONAL_BIT;
        self
    }

    /// Appends a record.
    pub fn push(&mut self, timestamp_ms: i64, key: Option<&[u8]>, value: Option<&[u8]>) {
        self.push_with_headers(timestamp_ms, key, value, &[]);
    }

    /// Appends a record with headers, each a name and a value.
    pub fn push_with_headers(
        &mut self,
        timestamp_ms: i64,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: &[(&str, Option<&[u8]>)],
    ) {
        let count = headers.len() as i64;
        let header_bytes = |(name, value): &(&str, Option<&[u8]>)| {
            bytes_len(Some(name.as_bytes())) + bytes_len(*value)
        };
        let headers_bytes = varlong_len(count) + headers.iter().map(header_bytes).sum::<usize>();
        self.begin_record(timestamp_ms, bytes_len(key) + bytes_len(value) + headers_bytes);
        put_bytes(&mut self.records, key);
        put_bytes(&mut self.records, value);
        self.records.put_varlong(count);
        for (name, value) in headers {
            put_bytes(&mut self.records, Some(name.as_bytes()));
            put_bytes(&mut self.records, *value);
        }
    }

    /// Appends a record whose key, value and headers are encoded already, as in another batch.
    pub fn push_encoded(&mut self, timestamp_ms: i64, content: &[u8]) {
        self.begin_record(timestamp_ms, content.len());
        self.records.raw(content);
    }

    /// Makes room for records of this size.
    pub fn reserve(&mut self, bytes: usize) {
        self.records.reserve(bytes);
    }

    /// Appends what precedes a record's key.
    fn begin_record(&mut self, timestamp_ms: i64, content_bytes: usize) {
        let header = &mut self.header;
        let timestamp_delta = timestamp_ms.wrapping_sub(header.base_timestamp);
        let offset_delta = i64::from(header.records_count);
        let length = 1 + varlong_len(timestamp_delta) + varlong_len(offset_delta) + content_bytes;
        self.records.put_varlong(length as i64);
        self.records.push(0); // record attributes: unused
        self.records.put_varlong(timestamp_delta);
        self.records.put_varlong(offset_delta);
        header.max_timestamp = header.max_timestamp.max(timestamp_ms);
        header.records_count += 1;
        header.last_offset_delta += 1;
    }

    /// Appends a record, as [`BatchBuilder::push`] does.
    #[must_use]
    pub fn record(mut self, timestamp_ms: i64, key: Option<&[u8]>, value: Option<&[u8]>) -> Self {
        self.push(timestamp_ms, key, value);
        self
    }

    /// Returns the batch's current size in bytes, before compression.
    #[must_use]
    pub fn bytes(&self) -> usize {
        BATCH_HEADER_LEN + self.records.len()
    }

    /// Returns an upper bound on the encoded size of a record with this key and value.
    #[must_use]
    pub fn record_bytes_max(key: Option<&[u8]>, value: Option<&[u8]>) -> usize {
        // Length, attributes, timestamp delta, offset delta, key and value lengths, header count.
        const FRAME_BYTES_MAX: usize = 5 + 1 + 10 + 5 + 5 + 5 + 1;
        FRAME_BYTES_MAX + key.map_or(0, <[u8]>::len) + value.map_or(0, <[u8]>::len)
    }

    /// Encodes the batch as a producer would send it.
    #[must_use]
    pub fn build(self) -> Bytes {
        let records = match self.compression {
            Compression::None => Cow::Borrowed(&self.records[..]),
            codec => Cow::Owned(compress(codec, &self.records)),
        };
        Bytes::from([&self.header_for(&records)[..], &records].concat())
    }

    /// Encodes the batch as an entry that can be appended to a log.
    #[must_use]
    pub fn entry(self) -> Entry {
        let records = compress(self.compression, &self.records);
        Entry { header: self.header_for(&records), records: records.into() }
    }

    /// Encodes the header that precedes the compressed records.
    fn header_for(&self, records: &[u8]) -> [u8; BATCH_HEADER_LEN] {
        assert!(self.header.records_count > 0, "cannot build a batch without records");
        let attributes = self.header.attributes | self.compression as i16;
        let length = BATCH_HEADER_LEN - BATCH_OVERHEAD_LEN + records.len();
        let length = i32::try_from(length).expect("the batch must be smaller than 2 GiB");
        let mut header = BatchHeader { attributes, length, ..self.header }.encode();
        let crc = crc(&header, records);
        header[field::CRC..][..4].copy_from_slice(&crc.to_be_bytes());
        header
    }
}

/// Returns how many bytes [`put_bytes`] appends.
fn bytes_len(bytes: Option<&[u8]>) -> usize {
    bytes.map_or(varlong_len(-1), |bytes| varlong_len(bytes.len() as i64) + bytes.len())
}

fn varlong_len(value: i64) -> usize {
    let zigzag = (value << 1) ^ (value >> 63);
    (64 - (zigzag | 1).leading_zeros() as usize).div_ceil(7)
}

fn put_bytes(record: &mut Vec<u8>, bytes: Option<&[u8]>) {
    record.put_varlong(bytes.map_or(-1, |bytes| bytes.len() as i64));
    record.raw(bytes.unwrap_or_default());
}
