//! Iterates over the records of a batch.
//!
//! Every produced record passes through here. The parser is inlined into its caller's loop, which
//! then keeps its state in registers and computes no field that it doesn't use.

use std::ops::{Deref, Range};

use bytes::Bytes;
use tidelog_types::{BatchHeader, Compression, Entry, Offset};

use crate::{
    batch::compression::{DecompressError, Decompressor, decompress},
    error::Malformed,
    primitive_types::Reader,
};

/// The decompressed size up to which a [`RecordFinder`] uses its own buffer.
const REUSED_BYTES_MAX: usize = 256 << 10;

/// An error from decompressing or parsing a batch's records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RecordsError {
    /// The header names a codec that does not exist.
    #[error("the records' compression is unknown")]
    UnknownCompression,
    /// The records could not be decompressed.
    #[error(transparent)]
    Decompress(#[from] DecompressError),
    /// A record is malformed.
    #[error("a record is malformed: {0}")]
    Malformed(#[from] Malformed),
}

/// A record's offset and timestamp, and whether it has a key and a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordInfo {
    /// The record's absolute offset.
    pub offset: Offset,
    /// The timestamp in milliseconds since the Unix epoch. With LogAppendTime, this is the batch's
    /// timestamp.
    pub timestamp_ms: i64,
    /// Whether the key is non-null.
    pub has_key: bool,
    /// Whether the value is non-null. A record with a null value is a tombstone.
    pub has_value: bool,
    /// The size without the length prefix.
    pub bytes: usize,
}

/// A record with its key, value and headers, which are slices of the decompressed batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyedRecord {
    /// The record's offset and timestamp.
    pub info: RecordInfo,
    /// The key, or `None` for null.
    pub key: Option<Bytes>,
    /// The value, or `None` for null.
    pub value: Option<Bytes>,
    /// The record headers.
    pub headers: RecordHeaders,
}

/// A record's headers, still in their encoded form.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordHeaders(Bytes);

impl RecordHeaders {
    /// Iterates over header names and values in order. Names may repeat, and values may be null.
    pub fn iter(&self) -> impl Iterator<Item = (Bytes, Option<Bytes>)> {
        const WALKED: &str = "validated record headers must decode";
        let mut reader = Reader::new(&self.0);
        let count = reader.varint().expect(WALKED);
        (0..count).map(move |_| {
            let name = skip_bytes(&mut reader).expect(WALKED).expect(WALKED);
            let value = skip_bytes(&mut reader).expect(WALKED);
            (self.0.slice(name), value.map(|value| self.0.slice(value)))
        })
    }
}

/// The byte ranges of a record's fields within the record. `None` stands for null.
struct FieldRanges {
    key: Option<Range<usize>>,
    value: Option<Range<usize>>,
    headers: Range<usize>,
}

/// An iterator over the records of one batch. Iteration ends after the first error.
#[derive(Debug, Clone)]
pub struct Records<B = Bytes> {
    header: BatchHeader,
    decompressed: B,
    position: usize,
    left: i32,
}

impl Records {
    /// Decompresses a batch's records, up to `bytes_max`, for iteration.
    ///
    /// # Errors
    /// If the records cannot be decompressed within the limit.
    pub fn open(entry: &Entry, bytes_max: usize) -> Result<Records, RecordsError> {
        let header = entry.batch_header();
        let codec = header.compression().ok_or(RecordsError::UnknownCompression)?;
        let decompressed = decompress(codec, &entry.records, bytes_max)?;
        Ok(Records::of_decompressed(header, decompressed))
    }

    /// Returns the decompressed bytes of all records.
    #[must_use]
    pub fn into_decompressed(self) -> Bytes {
        self.decompressed
    }

    /// Iterates over the records with their keys and values. Iteration ends after the first error.
    pub fn keyed(mut self) -> impl Iterator<Item = Result<KeyedRecord, RecordsError>> {
        std::iter::from_fn(move || {
            let read = self.advance()?;
            Some(read.map(|(start, info, ranges)| {
                let slice = |range: Range<usize>| {
                    self.decompressed.slice(start + range.start..start + range.end)
                };
                KeyedRecord {
                    info,
                    key: ranges.key.map(slice),
                    value: ranges.value.map(slice),
                    headers: RecordHeaders(slice(ranges.headers)),
                }
            }))
        })
    }
}

impl<B: Deref<Target = [u8]>> Records<B> {
    pub(crate) fn of_decompressed(header: BatchHeader, decompressed: B) -> Records<B> {
        Records { header, decompressed, position: 0, left: header.records_count }
    }

    /// Parses the next record. Returns its start position, metadata and field ranges.
    #[inline(always)]
    fn advance(&mut self) -> Option<Result<(usize, RecordInfo, FieldRanges), RecordsError>> {
        if self.left > 0 {
            let read = self.read();
            self.left = if read.is_ok() { self.left - 1 } else { 0 };
            self.position = if read.is_ok() { self.position } else { self.decompressed.len() };
            return Some(read.map_err(RecordsError::from));
        }
        let position = std::mem::replace(&mut self.position, self.decompressed.len());
        let reason = "bytes follow the last record";
        (position < self.decompressed.len()).then_some(Err(Malformed { reason, position }.into()))
    }

    #[inline(always)]
    fn read(&mut self) -> Result<(usize, RecordInfo, FieldRanges), Malformed> {
        assert!(
            self.position <= self.decompressed.len(),
            "read position {} is beyond the batch's {} bytes",
            self.position,
            self.decompressed.len()
        );
        let mut reader = Reader::new(&self.decompressed[self.position..]);
        let length = reader.varint()?;
        let length =
            usize::try_from(length).map_err(|_| reader.malformed("a length is negative"))?;
        let record = reader.take(length)?;
        self.position += reader.position();
        let (info, ranges) = read_record(&self.header, record)?;
        Ok((self.position - length, info, ranges))
    }
}

impl<B: Deref<Target = [u8]>> Iterator for Records<B> {
    type Item = Result<RecordInfo, RecordsError>;

    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        let read = self.advance()?;
        Some(read.map(|(_, info, _)| info))
    }
}

/// Finds records by timestamp. It reuses a buffer and a decoder, whose setup takes longer than
/// decompressing a small batch.
#[derive(Default)]
pub struct RecordFinder {
    decompressor: Decompressor,
}

impl RecordFinder {
    /// Finds the first record with an offset of at least `from` and a timestamp of at least
    /// `timestamp_ms`, for ListOffsets.
    ///
    /// # Errors
    /// If decompression fails, or a malformed record precedes the match.
    pub fn first_at_or_after(
        &mut self,
        entry: &Entry,
        from: Offset,
        timestamp_ms: i64,
        bytes_max: usize,
    ) -> Result<Option<RecordInfo>, RecordsError> {
        self.scan(entry, bytes_max, |records| {
            for record in records {
                let record = record?;
                if record.offset >= from && record.timestamp_ms >= timestamp_ms {
                    return Ok(Some(record));
                }
            }
            Ok(None)
        })
    }

    /// Finds the record with the max timestamp among those at or after offset `from`. On a tie, the
    /// first record wins (KIP-734).
    ///
    /// # Errors
    /// If decompression fails or a record is malformed.
    pub fn with_max_timestamp(
        &mut self,
        entry: &Entry,
        from: Offset,
        bytes_max: usize,
    ) -> Result<Option<RecordInfo>, RecordsError> {
        self.scan(entry, bytes_max, |records| {
            let mut greatest: Option<RecordInfo> = None;
            for record in records {
                let record = record?;
                let is_later = |than: RecordInfo| record.timestamp_ms > than.timestamp_ms;
                if record.offset >= from && greatest.is_none_or(is_later) {
                    greatest = Some(record);
                }
            }
            Ok(greatest)
        })
    }

    fn scan<T>(
        &mut self,
        entry: &Entry,
        bytes_max: usize,
        scan: impl FnOnce(Records<&[u8]>) -> Result<T, RecordsError>,
    ) -> Result<T, RecordsError> {
        let header = entry.batch_header();
        let codec = header.compression().ok_or(RecordsError::UnknownCompression)?;
        // Records usually expand several times, and a failed attempt would be wasted.
        let is_small = entry.records.len() <= REUSED_BYTES_MAX / 8;
        let reused_bytes = bytes_max.min(REUSED_BYTES_MAX);
        if codec != Compression::None
            && is_small
            && let Ok(records) = self.decompressor.decompress(codec, &entry.records, reused_bytes)
        {
            return scan(Records::of_decompressed(header, records));
        }
        let records = decompress(codec, &entry.records, bytes_max)?;
        scan(Records::of_decompressed(header, &records[..]))
    }
}

/// Parses one record: attributes, timestamp delta, offset delta, key, value and headers.
#[inline(always)]
fn read_record(
    header: &BatchHeader,
    record: &[u8],
) -> Result<(RecordInfo, FieldRanges), Malformed> {
    let mut reader = Reader::new(record);
    reader.int8()?;
    let timestamp_delta = reader.varlong()?;
    let offset_delta = reader.varint()?;
    let key = skip_bytes(&mut reader)?;
    let value = skip_bytes(&mut reader)?;
    let headers_start = reader.position();
    skip_headers(&mut reader)?;
    if reader.remaining() > 0 {
        return Err(reader.malformed("a record has extra bytes after its last field"));
    }
    let timestamp_ms = match header.is_log_append_time() {
        true => header.max_timestamp,
        false => header.base_timestamp.saturating_add(timestamp_delta),
    };
    let offset = Offset(header.base_offset.0.saturating_add(i64::from(offset_delta)));
    let (has_key, has_value) = (key.is_some(), value.is_some());
    let headers = headers_start..reader.position();
    Ok((
        RecordInfo { offset, timestamp_ms, has_key, has_value, bytes: record.len() },
        FieldRanges { key, value, headers },
    ))
}

/// Skips a field with a varint length prefix. Returns its byte range, or `None` for null. As in
/// Kafka, any negative length means null.
#[inline(always)]
pub(crate) fn skip_bytes(reader: &mut Reader<'_>) -> Result<Option<Range<usize>>, Malformed> {
    usize::try_from(reader.varint()?).ok().map(|length| reader.range(length)).transpose()
}

#[inline(always)]
pub(crate) fn skip_headers(reader: &mut Reader<'_>) -> Result<(), Malformed> {
    let count = reader.varint()?;
    // Each header takes at least two bytes: its key length and its value length.
    let possible = 0..=reader.remaining() / 2;
    if !usize::try_from(count).is_ok_and(|count| possible.contains(&count)) {
        return Err(reader.malformed("a record's header count exceeds the remaining bytes"));
    }
    for _ in 0..count {
        if skip_bytes(reader)?.is_none() {
            return Err(reader.malformed("a header has no key"));
        }
        skip_bytes(reader)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tidelog_types::BATCH_HEADER_LEN;

    use super::*;
    use crate::batch::builder::BatchBuilder;

    const BYTES_MAX: usize = 1 << 20;

    fn entry(batch: &Bytes) -> Entry {
        let header = *batch.first_chunk::<BATCH_HEADER_LEN>().unwrap();
        let mut entry = Entry { header, records: batch.slice(BATCH_HEADER_LEN..) };
        entry.assign_offset_and_epoch(Offset(100), tidelog_types::LeaderEpoch(1));
        entry
    }

    fn batch(compression: Compression, timestamps: &[i64]) -> Entry {
        let mut builder = BatchBuilder::new(1000).compressed(compression);
        for timestamp in timestamps {
            builder.push(*timestamp, None, Some(b"value"));
        }
        entry(&builder.build())
    }

    fn raw(records: &[u8], count: i32) -> Entry {
        let mut entry = batch(Compression::None, &[1000]);
        let mut batch_header = entry.batch_header();
        batch_header.records_count = count;
        entry.header = batch_header.encode();
        entry.records = Bytes::copy_from_slice(records);
        entry
    }

    #[test]
    fn every_record_is_decoded_with_its_offset_and_timestamp() {
        let builder = BatchBuilder::new(1000)
            .record(1000, Some(b"k"), Some(b"v"))
            .record(990, None, Some(b""))
            .record(2000, Some(b""), None);
        let info = |offset, timestamp_ms, has_key, has_value, bytes| RecordInfo {
            bytes,
            offset: Offset(offset),
            timestamp_ms,
            has_key,
            has_value,
        };
        let expected = vec![
            info(100, 1000, true, true, 8),
            info(101, 990, false, true, 6),
            info(102, 2000, true, false, 7),
        ];
        let codecs = [Compression::None, Compression::Gzip, Compression::Snappy];
        for codec in codecs.into_iter().chain([Compression::Lz4, Compression::Zstd]) {
            let entry = entry(&builder.clone().compressed(codec).build());
            let walked = Records::open(&entry, BYTES_MAX).unwrap().collect::<Result<Vec<_>, _>>();
            assert_eq!(walked, Ok(expected.clone()), "{codec:?}");
            let keyed = Records::open(&entry, BYTES_MAX).unwrap().keyed();
            let decoded = keyed.map(|record| record.map(|r| (r.info.offset.0, r.key, r.value)));
            let own = Bytes::from_static;
            let expected = vec![
                (100, Some(own(b"k")), Some(own(b"v"))),
                (101, None, Some(own(b""))),
                (102, Some(own(b"")), None),
            ];
            assert_eq!(decoded.collect::<Result<Vec<_>, _>>(), Ok(expected), "{codec:?}");
        }
    }

    #[test]
    fn headers_keep_their_order_their_repeats_and_their_nulls() {
        let headers = [("b", Some(&b"1"[..])), ("a", None), ("b", Some(&b""[..]))];
        let mut builder = BatchBuilder::new(1000);
        builder.push_with_headers(1000, Some(b"k"), None, &headers);
        builder.push(1000, None, Some(b"v"));
        let records = Records::open(&entry(&builder.build()), BYTES_MAX).unwrap().keyed();
        let decoded: Vec<Vec<_>> = records.map(|r| r.unwrap().headers.iter().collect()).collect();
        let own = |(name, value): (&str, Option<&[u8]>)| {
            (Bytes::copy_from_slice(name.as_bytes()), value.map(Bytes::copy_from_slice))
        };
        assert_eq!(decoded, [headers.map(own).to_vec(), Vec::new()]);
    }

    #[test]
    fn timestamp_lookups_return_the_first_matching_record() {
        let entry = batch(Compression::Lz4, &[1000, 1005, 1002, 1009, 1009, 1001]);
        for (from, timestamp_ms, offset) in [
            (0, 0, Some(100)),
            (0, 1000, Some(100)),
            (0, 1001, Some(101)),
            (0, 1006, Some(103)),
            (0, 1010, None),
            (101, 0, Some(101)),
            (103, 1001, Some(103)),
            (104, 1009, Some(104)),
            (105, 1009, None),
        ] {
            let found = RecordFinder::default()
                .first_at_or_after(&entry, Offset(from), timestamp_ms, BYTES_MAX)
                .unwrap();
            assert_eq!(found.map(|record| record.offset.0), offset, "{from} {timestamp_ms}");
        }
        for (from, expected) in [
            (0, Some((103, 1009))),
            (104, Some((104, 1009))),
            (105, Some((105, 1001))),
            (106, None),
        ] {
            let greatest = RecordFinder::default()
                .with_max_timestamp(&entry, Offset(from), BYTES_MAX)
                .unwrap();
            let greatest = greatest.map(|record| (record.offset.0, record.timestamp_ms));
            assert_eq!(greatest, expected, "{from}");
        }
    }

    #[test]
    fn on_a_log_append_time_topic_every_record_has_the_batchs_time() {
        let mut entry = batch(Compression::None, &[1000, 1005]);
        let mut batch_header = entry.batch_header();
        batch_header.attributes |= 0b1000;
        batch_header.max_timestamp = 7777;
        entry.header = batch_header.encode();
        let walked = Records::open(&entry, BYTES_MAX).unwrap();
        assert!(walked.map(|record| record.unwrap().timestamp_ms).eq([7777, 7777]));
    }

    #[test]
    fn malformed_records_end_the_iteration_with_one_error() {
        // One record: length 6, attributes, deltas 0 and 0, no key, no value, no headers.
        let valid = [12, 0, 0, 0, 1, 1, 0];
        let cases: [(&[u8], i32, usize); 10] = [
            (&valid, 1, 0),
            (&valid, 2, 1),                                      // too few
            (&[valid, valid].concat(), 1, 1),                    // too many
            (&valid[..6], 1, 1),                                 // truncated
            (&[14, 0, 0, 0, 1, 1, 0, 0], 1, 1),                  // longer than its fields
            (&[11, 0, 0, 0, 1, 1, 0], 1, 1),                     // negative length
            (&[12, 0, 0, 0, 5, 1, 0], 1, 0),                     // key of length -3
            (&[0xff, 0xff, 0xff, 0xff, 0x0f], 1, 1),             // huge length
            (&[12, 0, 0, 0, 1, 1, 2], 1, 1),                     // missing headers
            (&[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x0f], 1, 1), // unterminated varint
        ];
        for (records, count, errors) in cases {
            let walked: Vec<_> = Records::open(&raw(records, count), BYTES_MAX).unwrap().collect();
            let found = walked.iter().filter(|record| record.is_err()).count();
            assert_eq!(found, errors, "{records:?}: {walked:?}");
        }
    }

    proptest! {
        #[test]
        fn no_records_panic_or_loop(noise: Vec<u8>, count: i32) {
            let entry = raw(&noise, count);
            let walked = Records::open(&entry, BYTES_MAX).unwrap().count();
            prop_assert!(walked <= noise.len() + 1);
        }
    }
}
