//! Decompresses batches for log compaction and rewrites them with fewer records, like Kafka's log
//! cleaner.
//!
//! A rewritten batch keeps its offsets, producer fields and compression codec. The delete horizon
//! (the time until which tombstones are retained) replaces the base timestamp, and an attribute bit
//! marks this (KIP-534). The records' timestamp deltas are then relative to the delete horizon.

use std::ops::Range;

use bytes::Bytes;
use tidelog_types::{
    BATCH_HEADER_LEN, BatchHeader, Entry,
    batch_header::{BATCH_OVERHEAD_LEN, field},
};

use crate::{
    batch::{
        compression::{compress, decompress},
        record_iterator::{RecordsError, skip_bytes, skip_headers},
        validation::crc,
    },
    error::Malformed,
    primitive_types::{Reader, Writer},
};

/// The bits of a batch's attributes that hold the compression codec.
const CODEC_BITS: i16 = 0b111;

/// One record's metadata and its byte ranges within a decompressed batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordSpan {
    /// The record's offset relative to the batch's base offset.
    pub offset_delta: i32,
    /// The record's timestamp, in milliseconds since the Unix epoch.
    pub timestamp_ms: i64,
    /// The byte range of the whole record, including its length prefix.
    pub bytes: Range<usize>,
    /// The byte range of the key, or `None` for a null key.
    pub key: Option<Range<usize>>,
    /// Whether the value is non-null. A record with a null value is a tombstone.
    pub has_value: bool,
}

impl RecordSpan {
    /// Returns the byte range of the encoded key, value and headers, which are the same in any
    /// batch. `decompressed` is what [`scan_records`] returned.
    #[must_use]
    pub fn content(&self, decompressed: &[u8]) -> Range<usize> {
        let mut reader = Reader::new(&decompressed[self.bytes.clone()]);
        let intact = "a validated record must decode";
        reader.varint().expect(intact);
        reader.int8().expect(intact);
        reader.varlong().expect(intact);
        reader.varint().expect(intact);
        self.bytes.start + reader.position()..self.bytes.end
    }
}

/// Decompresses a batch and calls `visit` for each record in order. Returns the decompressed bytes
/// that the spans refer to.
///
/// # Errors
/// If the decompressed records exceed `bytes_max` or don't match the batch header.
pub fn scan_records(
    entry: &Entry,
    bytes_max: usize,
    mut visit: impl FnMut(RecordSpan),
) -> Result<Bytes, RecordsError> {
    let header = entry.batch_header();
    let codec = header.compression().ok_or(RecordsError::UnknownCompression)?;
    let decompressed = decompress(codec, &entry.records, bytes_max)?;
    let mut reader = Reader::new(&decompressed);
    let mut min_delta = 0;
    for _ in 0..header.records_count {
        let span = read_span(&header, &mut reader)?;
        // Offsets must ascend and lie within the batch, or the rewritten batch would be invalid.
        if !(min_delta..=header.last_offset_delta).contains(&span.offset_delta) {
            return Err(reader
                .malformed("a record's offset delta is out of order or out of range")
                .into());
        }
        min_delta = span.offset_delta.saturating_add(1);
        visit(span);
    }
    match reader.remaining() {
        0 => Ok(decompressed),
        _ => Err(reader.malformed("bytes follow the last record").into()),
    }
}

/// Rewrites a batch with only the `kept` records, taken from the bytes that [`scan_records`]
/// returned. Sets the delete horizon if `delete_horizon_ms` is given; otherwise an existing horizon
/// is preserved.
#[must_use]
pub fn rewrite(
    entry: &Entry,
    decompressed: &[u8],
    kept: impl IntoIterator<Item = RecordSpan>,
    delete_horizon_ms: Option<i64>,
) -> Entry {
    let before = entry.batch_header();
    let mut header = before;
    if let Some(horizon_ms) = delete_horizon_ms {
        assert!(
            before.delete_horizon_ms().is_none(),
            "the batch already has a delete horizon: {before:?}"
        );
        header.set_delete_horizon(horizon_ms);
    }
    let mut records = Vec::with_capacity(decompressed.len());
    let mut max_timestamp = i64::MIN;
    header.records_count = 0;
    let has_record_time = !header.is_log_append_time() && header.delete_horizon_ms().is_none();
    for span in kept {
        // A removed record's later timestamp must not stay the base, which lookups by time read.
        if header.records_count == 0 && has_record_time {
            header.base_timestamp = header.base_timestamp.min(span.timestamp_ms);
        }
        match header.base_timestamp == before.base_timestamp {
            true => records.raw(&decompressed[span.bytes.clone()]),
            false => put_rebased(&mut records, decompressed, &span, header.base_timestamp),
        }
        max_timestamp = max_timestamp.max(span.timestamp_ms);
        header.records_count += 1;
    }
    if header.records_count == 0 {
        return emptied(&before);
    }
    if !before.is_log_append_time() {
        header.max_timestamp = max_timestamp;
    }
    let codec = before.compression().expect("a decoded batch must have a known codec");
    finish(header, Bytes::from(compress(codec, &records)))
}

/// Returns the batch without records. The header still shows the batch's offset and sequence range.
#[must_use]
pub fn emptied(before: &BatchHeader) -> Entry {
    let mut header = BatchHeader {
        records_count: 0,
        attributes: before.attributes & !CODEC_BITS,
        base_timestamp: before.max_timestamp,
        ..*before
    };
    header.clear_delete_horizon();
    finish(header, Bytes::new())
}

/// Joins a header and its records, and sets the length and the checksum.
#[must_use]
pub fn finish(mut header: BatchHeader, records: Bytes) -> Entry {
    let length = BATCH_HEADER_LEN - BATCH_OVERHEAD_LEN + records.len();
    header.length = i32::try_from(length).expect("the batch must be smaller than 2 GiB");
    let mut bytes = header.encode();
    let crc = crc(&bytes, &records);
    bytes[field::CRC..][..4].copy_from_slice(&crc.to_be_bytes());
    Entry { header: bytes, records }
}

/// Parses one record: attributes, timestamp delta, offset delta, key, value and headers.
fn read_span(header: &BatchHeader, reader: &mut Reader<'_>) -> Result<RecordSpan, Malformed> {
    let start = reader.position();
    let length = reader.varint()?;
    let length = usize::try_from(length).map_err(|_| reader.malformed("a length is negative"))?;
    let end = reader.position().saturating_add(length);
    reader.int8()?;
    let timestamp_delta = reader.varlong()?;
    let offset_delta = reader.varint()?;
    let key = skip_bytes(reader)?;
    let has_value = skip_bytes(reader)?.is_some();
    skip_headers(reader)?;
    if reader.position() != end {
        return Err(reader.malformed("a record's length doesn't match its fields"));
    }
    let timestamp_ms = match header.is_log_append_time() {
        true => header.max_timestamp,
        false => header.base_timestamp.saturating_add(timestamp_delta),
    };
    Ok(RecordSpan { offset_delta, timestamp_ms, bytes: start..end, key, has_value })
}

/// Appends a copy of a record with its timestamp delta rebased to `base_timestamp`.
fn put_rebased(out: &mut Vec<u8>, decompressed: &[u8], span: &RecordSpan, base_timestamp: i64) {
    let mut reader = Reader::new(&decompressed[span.bytes.clone()]);
    let intact = "a validated record must decode";
    reader.varint().expect(intact);
    let attributes = reader.int8().expect(intact);
    reader.varlong().expect(intact);
    let rest = reader.remaining();
    let rest = reader.take(rest).expect(intact);
    let mut moved = Vec::with_capacity(rest.len() + 11);
    moved.push(attributes as u8);
    moved.put_varlong(span.timestamp_ms.wrapping_sub(base_timestamp));
    moved.raw(rest);
    out.put_varlong(moved.len() as i64);
    out.raw(&moved);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tidelog_types::{Compression, LeaderEpoch, Offset, ProducerEpoch, ProducerId};

    use super::*;
    use crate::batch::{builder::BatchBuilder, record_iterator::Records};

    const BYTES_MAX: usize = 1 << 20;
    const HORIZON_MS: i64 = 1_700_086_400_000;

    fn entry(codec: Compression) -> Entry {
        let batch = BatchBuilder::new(1_700_000_000_007)
            .producer(ProducerId(9), ProducerEpoch(3), 40)
            .record(1_700_000_000_007, Some(b"a"), Some(b"1"))
            .record(1_700_000_000_000, Some(b""), None)
            .record(1_700_000_000_003, None, Some(b"3"))
            .record(1_700_000_000_005, Some(b"a"), Some(b"4"))
            .compressed(codec)
            .build();
        let header = *batch.first_chunk().unwrap();
        let mut entry = Entry { header, records: batch.slice(BATCH_HEADER_LEN..) };
        entry.assign_offset_and_epoch(Offset(100), LeaderEpoch(7));
        entry
    }

    fn spans(entry: &Entry) -> (Bytes, Vec<RecordSpan>) {
        let mut places = Vec::new();
        let decompressed = scan_records(entry, BYTES_MAX, |span| places.push(span)).unwrap();
        (decompressed, places)
    }

    fn rewrite_keeping(entry: &Entry, keep: &[usize], horizon: Option<i64>) -> Entry {
        let (decompressed, record_spans) = spans(entry);
        rewrite(
            entry,
            &decompressed,
            keep.iter().map(|index| record_spans[*index].clone()),
            horizon,
        )
    }

    /// Returns each record's offset, timestamp and key, as a consumer would decode them.
    fn read(entry: &Entry) -> Vec<(i64, i64, Option<Vec<u8>>)> {
        let infos = Records::open(entry, BYTES_MAX).unwrap();
        let infos: Vec<_> = infos.map(|record| record.unwrap()).collect();
        let (decompressed, record_spans) = spans(entry);
        let key = |span: &RecordSpan| span.key.clone().map(|key| decompressed[key].to_vec());
        let records = infos.iter().zip(&record_spans);
        records.map(|(infos, p)| (infos.offset.0, infos.timestamp_ms, key(p))).collect()
    }

    const CODECS: [Compression; 5] = [
        Compression::None,
        Compression::Gzip,
        Compression::Snappy,
        Compression::Lz4,
        Compression::Zstd,
    ];

    #[test]
    fn retained_records_are_unchanged_in_every_codec() {
        for codec in CODECS {
            let whole = entry(codec);
            let all = read(&whole);
            for keep in [&[0, 1, 2, 3][..], &[1], &[0, 3], &[3]] {
                for horizon in [None, Some(HORIZON_MS), Some(0)] {
                    let left = rewrite_keeping(&whole, keep, horizon);
                    let expected: Vec<_> = keep.iter().map(|index| all[*index].clone()).collect();
                    assert_eq!(read(&left), expected, "{codec:?} {keep:?} {horizon:?}");
                    let header = left.batch_header();
                    let max_timestamp = expected.iter().map(|record| record.1).max().unwrap();
                    assert_eq!(header.max_timestamp, max_timestamp);
                    assert_eq!(header.latest_timestamp(), max_timestamp, "{keep:?}");
                    assert_eq!(header.delete_horizon_ms(), horizon);
                    assert_eq!(header.crc, crc(&left.header, &left.records));
                    assert_eq!(header.compression(), Some(codec));
                    assert_eq!(header.batch_bytes() as usize, left.len());
                    let before = whole.batch_header();
                    let same = |h: &BatchHeader| {
                        (h.base_offset, h.last_offset_delta, h.leader_epoch, h.last_sequence())
                    };
                    assert_eq!(same(&header), same(&before));
                }
            }
        }
    }

    #[test]
    fn a_horizon_that_is_set_stays_through_later_rewrites() {
        let once = rewrite_keeping(&entry(Compression::Lz4), &[0, 1, 3], Some(HORIZON_MS));
        let twice = rewrite_keeping(&once, &[1, 2], None);
        assert_eq!(twice.batch_header().delete_horizon_ms(), Some(HORIZON_MS));
        assert_eq!(read(&twice), read(&once)[1..]);
    }

    #[test]
    fn an_emptied_batch_keeps_its_offsets_and_its_producer() {
        for codec in CODECS {
            let whole = entry(codec);
            let left = rewrite_keeping(&whole, &[], Some(HORIZON_MS));
            let (before, header) = (whole.batch_header(), left.batch_header());
            assert_eq!((left.len(), header.records_count), (BATCH_HEADER_LEN, 0));
            assert_eq!((header.next_offset(), header.last_sequence()), (Offset(104), 43));
            assert_eq!(header.producer_id, before.producer_id);
            assert_eq!(header.max_timestamp, before.max_timestamp);
            assert_eq!(
                (header.compression(), header.delete_horizon_ms()),
                (Some(Compression::None), None)
            );
            assert_eq!(header.crc, crc(&left.header, &left.records));
            assert_eq!(read(&left), []);
        }
    }

    #[test]
    fn a_rewrite_keeps_the_log_append_time() {
        let mut stamped = entry(Compression::None);
        let mut header = stamped.batch_header();
        header.attributes |= 0b1000;
        header.max_timestamp = 1_700_000_009_000;
        stamped = finish(header, stamped.records);
        let left = rewrite_keeping(&stamped, &[1], Some(HORIZON_MS));
        assert_eq!(read(&left), [(101, 1_700_000_009_000, Some(Vec::new()))]);
    }

    #[test]
    fn records_with_invalid_offset_deltas_are_rejected() {
        let good = entry(Compression::None);
        let mut records = good.records.to_vec();
        let second = 1 + records[0] as usize / 2;
        assert_eq!(records[second + 3], 2, "the second record's offset delta, 1");
        for wrong in [0, 8, 1] {
            records[second + 3] = wrong;
            let entry = finish(good.batch_header(), Bytes::from(records.clone()));
            assert!(scan_records(&entry, BYTES_MAX, |_| ()).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_batch_over_the_decompression_limit_is_rejected() {
        let decompressed = spans(&entry(Compression::Zstd)).0.len();
        assert!(scan_records(&entry(Compression::Zstd), decompressed, |_| ()).is_ok());
        assert!(scan_records(&entry(Compression::Zstd), decompressed - 1, |_| ()).is_err());
    }

    proptest! {
        #[test]
        fn no_records_panic(noise: Vec<u8>, count: i32) {
            let mut header = entry(Compression::None).batch_header();
            header.records_count = count;
            let _ = scan_records(&finish(header, noise.into()), BYTES_MAX, |_| ());
        }
    }
}
