//! Recompresses produced batches with the topic's codec, and validates compressed records.
//!
//! Decompressing allows the per-record checks of sizes, offset deltas and timestamps, for which the
//! batch header is otherwise trusted. Records are not re-encoded: the decompressed bytes are
//! compressed again unchanged.

use bytes::Bytes;
use tidelog_types::{
    BATCH_HEADER_LEN, Compression, Entry,
    batch_header::{BATCH_OVERHEAD_LEN, field},
};

use crate::{
    batch_validation::{
        BatchError, BatchRules, KeylessRecords, TimestampRange, TimestampType, check_size, crc,
        set_max_timestamp,
    },
    compression::{DecompressError, compress_with_level},
    record_iterator::{Records, RecordsError},
};

/// The bits of a batch's attributes that hold the compression codec.
const CODEC_BITS: i16 = 0b111;

/// The compression codec and level with which a topic stores its batches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoredCodec {
    /// The codec. `compression.type`
    pub codec: Compression,
    /// The codec-specific compression level, or `None` for the default. `compression.*.level`
    pub level: Option<i32>,
}

/// Recompresses a validated batch with another codec. Returns the new batch and the decompressed
/// size of its records. Sequences, offsets and timestamps are unchanged, except that a wrong max
/// timestamp in the header is corrected.
///
/// # Errors
/// [`BatchError::DecompressedTooLarge`] above `decompressed_bytes_max`, or an error for an invalid
/// record. The batch size limits also apply to the recompressed batch.
pub fn recompress(
    entry: &Entry,
    stored: StoredCodec,
    rules: &BatchRules,
    decompressed_bytes_max: usize,
) -> Result<(Entry, usize), BatchError> {
    let batch_header = entry.batch_header();
    assert_ne!(
        batch_header.compression(),
        Some(stored.codec),
        "the batch to recompress already has the topic's codec"
    );
    let mut records = decompress_records(entry, decompressed_bytes_max)?;
    let max_timestamp = check_records(&mut records, rules)?;
    let decompressed = records.into_decompressed();
    let packed = Bytes::from(compress_with_level(stored.codec, stored.level, &decompressed));
    check_size((BATCH_HEADER_LEN + packed.len()) as u64, rules)?;
    let mut header = batch_header;
    header.attributes = batch_header.attributes & !CODEC_BITS | stored.codec as i16;
    header.length = i32::try_from(BATCH_HEADER_LEN - BATCH_OVERHEAD_LEN + packed.len())
        .expect("the batch must be smaller than 2 GiB");
    header.max_timestamp = max_timestamp.unwrap_or(batch_header.max_timestamp);
    let mut header = header.encode();
    let crc = crc(&header, &packed);
    header[field::CRC..][..4].copy_from_slice(&crc.to_be_bytes());
    let recompressed = Entry { header, records: packed };
    assert_eq!(
        recompressed.batch_header().last_offset_delta,
        batch_header.last_offset_delta,
        "recompression changed the last offset delta"
    );
    Ok((recompressed, decompressed.len()))
}

/// Runs the per-record checks on a compressed batch and returns the decompressed size of its
/// records. The records are unchanged, but a wrong max timestamp in the header is corrected.
///
/// # Errors
/// [`BatchError::DecompressedTooLarge`] above `decompressed_bytes_max`, or an error for an invalid
/// record. The batch is then left unchanged.
pub fn validate_compressed(
    entry: &mut Entry,
    rules: &BatchRules,
    decompressed_bytes_max: usize,
) -> Result<usize, BatchError> {
    let mut records = decompress_records(entry, decompressed_bytes_max)?;
    if let Some(max_timestamp) = check_records(&mut records, rules)? {
        set_max_timestamp(entry, max_timestamp);
    }
    Ok(records.into_decompressed().len())
}

fn decompress_records(entry: &Entry, decompressed_bytes_max: usize) -> Result<Records, BatchError> {
    Records::open(entry, decompressed_bytes_max).map_err(|error| match error {
        RecordsError::Decompress(DecompressError::TooLarge { bytes_max }) => {
            BatchError::DecompressedTooLarge { bytes_max }
        }
        other => BatchError::Records(other),
    })
}

/// Validates every record. Returns the max timestamp if the topic uses CreateTime.
fn check_records(records: &mut Records, rules: &BatchRules) -> Result<Option<i64>, BatchError> {
    let is_create_time = rules.timestamp_type == TimestampType::CreateTime;
    let allowed = TimestampRange::from_rules(rules);
    let (mut greatest, mut keyless) = (None, KeylessRecords::default());
    for (delta, record) in (0..).zip(records) {
        let record = record?;
        keyless.observe(delta as i32, &record);
        if record.offset.0 != delta {
            return Err(BatchError::OffsetDelta { delta: record.offset.0, expected: delta });
        }
        if is_create_time {
            allowed.check(record.timestamp_ms)?;
            greatest = greatest.max(Some(record.timestamp_ms));
        }
    }
    if rules.needs_keys {
        keyless.into_result()?;
    }
    Ok(greatest)
}

#[cfg(test)]
mod tests {
    use tidelog_types::{ErrorCode, ProducerEpoch, ProducerId};

    use super::*;
    use crate::{batch_builder::BatchBuilder, batch_validation::validate};

    const NOW_MS: i64 = 1_700_000_000_000;
    const BYTES_MAX: usize = 1 << 20;
    const CODECS: [Compression; 5] = [
        Compression::None,
        Compression::Gzip,
        Compression::Snappy,
        Compression::Lz4,
        Compression::Zstd,
    ];

    fn rules() -> BatchRules {
        BatchRules {
            batch_bytes_max: 1_048_588,
            segment_bytes: 1 << 30,
            timestamp_type: TimestampType::CreateTime,
            timestamp_before_max_ms: 3_600_000,
            timestamp_after_max_ms: 3_600_000,
            now_ms: NOW_MS,
            produce_version: 13,
            needs_keys: false,
        }
    }

    fn builder() -> BatchBuilder {
        let value = b"a value that is worth compressing".repeat(20);
        BatchBuilder::new(NOW_MS)
            .producer(ProducerId(9), ProducerEpoch(1), 40)
            .record(NOW_MS + 7, Some(b"key"), Some(&value))
            .record(NOW_MS, None, Some(&value))
            .record(NOW_MS + 3, Some(b"key"), None)
    }

    fn sent(codec: Compression, rules: &BatchRules) -> Entry {
        validate(builder().compressed(codec).build(), rules).expect("valid")
    }

    fn stored(codec: Compression) -> StoredCodec {
        StoredCodec { codec, level: None }
    }

    fn whole(entry: &Entry) -> Bytes {
        Bytes::from([&entry.header[..], &entry.records].concat())
    }

    #[test]
    fn recompression_between_any_two_codecs_changes_nothing_else() {
        for from in CODECS {
            for to in CODECS.into_iter().filter(|to| *to != from) {
                let (entry, decompressed) =
                    recompress(&sent(from, &rules()), stored(to), &rules(), BYTES_MAX).unwrap();
                assert_eq!(whole(&entry), builder().compressed(to).build(), "{from:?} to {to:?}");
                assert_eq!(decompressed, sent(Compression::None, &rules()).records.len());
            }
        }
    }

    #[test]
    fn a_level_is_used() {
        let mut builder = BatchBuilder::new(NOW_MS);
        let mut word = 7_u32;
        for _ in 0..2000 {
            word = word.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            builder.push(NOW_MS, None, Some(format!("{:03}", word >> 22).as_bytes()));
        }
        let plain = validate(builder.build(), &rules()).unwrap();
        for (codec, quick, thorough) in [(Compression::Gzip, 1, 9), (Compression::Zstd, -50, 19)] {
            let bytes = [quick, thorough].map(|level| {
                let stored = StoredCodec { codec, level: Some(level) };
                recompress(&plain, stored, &rules(), BYTES_MAX).unwrap().0.len()
            });
            assert!(bytes[0] > bytes[1], "{codec:?}: {bytes:?}");
        }
    }

    #[test]
    fn recompression_keeps_the_log_append_time() {
        let rules = BatchRules { timestamp_type: TimestampType::LogAppendTime, ..rules() };
        let entry = sent(Compression::Gzip, &rules);
        let (entry, _) = recompress(&entry, stored(Compression::Zstd), &rules, BYTES_MAX).unwrap();
        let batch_header = entry.batch_header();
        assert!(batch_header.is_log_append_time());
        assert_eq!(batch_header.max_timestamp, NOW_MS);
        assert_eq!(batch_header.crc, crc(&entry.header, &entry.records));
    }

    /// Returns the batch with its header altered so that it contradicts the records.
    fn with_altered_header(
        entry: &Entry,
        alter: impl FnOnce(&mut tidelog_types::BatchHeader),
    ) -> Entry {
        let mut batch_header = entry.batch_header();
        alter(&mut batch_header);
        Entry { header: batch_header.encode(), records: entry.records.clone() }
    }

    #[test]
    fn records_without_a_key_are_found_in_every_codec() {
        let rules = BatchRules { needs_keys: true, ..rules() };
        let expected = BatchError::NoKeys { indexes: vec![1], count: 1 };
        for codec in CODECS.into_iter().filter(|codec| *codec != Compression::None) {
            let mut entry = sent(codec, &rules);
            assert_eq!(validate_compressed(&mut entry, &rules, BYTES_MAX), Err(expected.clone()));
            let rejected = recompress(&entry, stored(Compression::None), &rules, BYTES_MAX);
            assert_eq!(rejected, Err(expected.clone()), "{codec:?}");
            let decompressed = sent(Compression::None, &self::rules()).records.len();
            assert_eq!(
                validate_compressed(&mut entry, &self::rules(), BYTES_MAX),
                Ok(decompressed)
            );
            let too_large = validate_compressed(&mut entry, &rules, decompressed - 1);
            assert_eq!(
                too_large,
                Err(BatchError::DecompressedTooLarge { bytes_max: decompressed - 1 })
            );
        }
    }

    #[test]
    fn a_wrong_max_timestamp_is_corrected() {
        for wrong in [-1, 0, NOW_MS + 1007, i64::MAX] {
            let sent = sent(Compression::Lz4, &rules());
            let mut entry =
                with_altered_header(&sent, |batch_header| batch_header.max_timestamp = wrong);
            let plain = recompress(&entry, stored(Compression::None), &rules(), BYTES_MAX);
            assert_eq!(whole(&plain.unwrap().0), builder().build(), "{wrong}");
            assert!(validate_compressed(&mut entry, &rules(), BYTES_MAX).is_ok(), "{wrong}");
            assert_eq!(whole(&entry), whole(&sent), "{wrong}");
        }
    }

    #[test]
    fn errors_that_only_decompression_reveals_are_rejected() {
        let entry = sent(Compression::Gzip, &rules());
        let decompressed = sent(Compression::None, &rules()).records.len();
        let bytes = BATCH_HEADER_LEN + decompressed;
        let early = BatchBuilder::new(NOW_MS).compressed(Compression::Gzip);
        let early = early.record(NOW_MS, None, None).record(0, None, None).build();
        let mut deltas = sent(Compression::None, &rules());
        let mut records = deltas.records.to_vec();
        let delta = records.iter().position(|byte| *byte == 14).expect("7 ms") + 1;
        assert_eq!(records[delta], 0, "the first record's offset delta");
        records[delta] = 2;
        deltas.records = records.into();
        let batch_bytes_max = bytes as u64 - 1;
        let cases = [
            (entry.clone(), rules(), decompressed - 1, ErrorCode::MessageTooLarge),
            (
                entry.clone(),
                BatchRules { batch_bytes_max, ..rules() },
                BYTES_MAX,
                ErrorCode::MessageTooLarge,
            ),
            (
                entry.clone(),
                BatchRules { segment_bytes: batch_bytes_max, ..rules() },
                BYTES_MAX,
                ErrorCode::RecordListTooLarge,
            ),
            (validate(early, &rules()).unwrap(), rules(), BYTES_MAX, ErrorCode::InvalidTimestamp),
            (
                with_altered_header(&entry, |batch_header| batch_header.records_count = 2),
                rules(),
                BYTES_MAX,
                ErrorCode::InvalidRecord,
            ),
            (
                with_altered_header(&entry, |batch_header| batch_header.records_count = 4),
                rules(),
                BYTES_MAX,
                ErrorCode::InvalidRecord,
            ),
        ];
        for (number, (entry, rules, decompressed_max, code)) in cases.into_iter().enumerate() {
            let outcome = recompress(&entry, stored(Compression::None), &rules, decompressed_max);
            assert_eq!(outcome.map_err(|error| error.code()), Err(code), "case {number}");
        }
        let outcome = recompress(&deltas, stored(Compression::Gzip), &rules(), BYTES_MAX);
        assert_eq!(outcome, Err(BatchError::OffsetDelta { delta: 1, expected: 0 }));
    }
}
