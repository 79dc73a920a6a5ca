//! Fuzzes one partition's produced records: header validation, decompression and record iteration.

use bytes::Bytes;
use tidelog_protocol::batch::{
    compression::Decompressor,
    record_iterator::{RecordFinder, Records},
    validation::{self, BatchRules, TimestampType, validate},
};
use tidelog_types::{BATCH_HEADER_LEN, Entry, Offset};

use super::{counting_allocator::peak_of, input::Input};

/// The maximum decompressed size of a batch's records.
const OPENED_BYTES_MAX: usize = 1 << 20;
/// The memory limit for decompression. It allows for output buffer doubling and codec state.
const OPENED_MEMORY_MAX: usize = 4 * OPENED_BYTES_MAX + (1 << 20);
const JUDGE_MEMORY_MAX: usize = 64 << 10;
const LENGTH_AT: usize = 8;
const CRC_AT: usize = 17;
const NOW_MS: i64 = 1_700_000_000_000;

/// Runs one input: flags, then the batch. Bit 0 selects `LogAppendTime`. Bit 1 limits record
/// timestamps. Bits 2 and 3 repair the batch's length and checksum first.
pub fn run(data: &[u8]) {
    let mut input = Input(data);
    let flags = input.byte();
    let rules = BatchRules {
        batch_bytes_max: 1 << 20,
        segment_bytes: 1 << 30,
        timestamp_type: match flags & 1 {
            0 => TimestampType::CreateTime,
            _ => TimestampType::LogAppendTime,
        },
        timestamp_before_max_ms: if flags & 2 == 0 { i64::MAX } else { 3_600_000 },
        timestamp_after_max_ms: if flags & 2 == 0 { i64::MAX } else { 3_600_000 },
        now_ms: NOW_MS,
        produce_version: i16::from(input.byte() % 14),
        needs_keys: flags & 64 != 0,
        record_bytes_max: None,
    };
    let mut batch = input.rest().to_vec();
    if batch.len() >= BATCH_HEADER_LEN {
        mend(&mut batch, flags);
        walk(&entry(&batch));
    }
    let records = Bytes::from(batch);
    let (judged, peak) = peak_of(|| validate(records, &rules));
    // Correcting offset deltas copies the records.
    let bound = JUDGE_MEMORY_MAX + 8 * data.len();
    assert!(peak <= bound, "{peak} bytes to judge a batch: {judged:?}");
    if let Ok(entry) = judged {
        let facts = entry.batch_header();
        assert_eq!(entry.len() as i64, facts.batch_bytes());
        assert_eq!(validation::crc(&entry.header, &entry.records), facts.crc);
        walk(&entry);
    }
}

fn mend(batch: &mut [u8], flags: u8) {
    if flags & 4 != 0 {
        let length = (batch.len() - LENGTH_AT - 4) as i32;
        batch[LENGTH_AT..LENGTH_AT + 4].copy_from_slice(&length.to_be_bytes());
    }
    if flags & 8 != 0 {
        let Entry { header, records } = entry(batch);
        batch[CRC_AT..CRC_AT + 4]
            .copy_from_slice(&validation::crc(&header, &records).to_be_bytes());
    }
}

fn entry(batch: &[u8]) -> Entry {
    let (header, records) = batch.split_first_chunk().expect("a whole header");
    Entry { header: *header, records: Bytes::copy_from_slice(records) }
}

fn walk(entry: &Entry) {
    let (opened, peak) = peak_of(|| Records::open(entry, OPENED_BYTES_MAX));
    assert!(peak <= OPENED_MEMORY_MAX, "{peak} bytes to open {}", entry.len());
    if let Some(codec) = entry.batch_header().compression()
        && let Ok(fast) =
            Decompressor::default().decompress(codec, &entry.records, OPENED_BYTES_MAX)
    {
        assert_eq!(opened.clone().map(Records::into_decompressed).as_deref(), Ok(fast));
    }
    let Ok(records) = opened else { return };
    let count = records.take_while(Result::is_ok).count();
    assert!(count <= entry.batch_header().records_count.max(0) as usize, "{count} records");
    let answers = peak_of(|| {
        let mut finder = RecordFinder::default();
        let first = finder.first_at_or_after(entry, Offset::ZERO, NOW_MS, OPENED_BYTES_MAX);
        (first, finder.with_max_timestamp(entry, Offset::ZERO, OPENED_BYTES_MAX))
    });
    assert!(answers.1 <= OPENED_MEMORY_MAX, "{} bytes to search", answers.1);
}
