//! Validates the records of produced batches, and recompresses them with the topic's codec.
//!
//! The decompressed bytes are compressed again unchanged, unless they need a correction.

use bytes::Bytes;
use tidelog_types::{BATCH_HEADER_LEN, Compression, Entry};

use crate::batch::{
    compaction_rewrite::finish,
    compression::{Decompressor, FastPathMiss, compress_with_level, decompressing},
    record_iterator::{Records, RecordsError},
    validation::{
        BatchError, BatchRules, CheckedRecords, RecordStream, TimestampType, check_records,
        check_size, correct, set_max_timestamp,
    },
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

/// Validates a batch's records, and stores them with `stored` if that is another codec.
///
/// It corrects the faults that Kafka accepts: a wrong max timestamp, wrong lengths of compressed
/// records that keep their codec, and wrong offset deltas of all other records.
///
/// # Errors
/// [`BatchError::DecompressedTooLarge`] above `decompressed_bytes_max`, or an error for an invalid
/// record. The batch size limits also apply to a rewritten batch. The batch is then left unchanged.
pub fn validate_records(
    entry: &mut Entry,
    stored: Option<StoredCodec>,
    rules: &BatchRules,
    decompressed_bytes_max: usize,
) -> Result<(), BatchError> {
    let mut header = entry.batch_header();
    let decompressed = Records::open(entry, decompressed_bytes_max)?.into_decompressed();
    let sent = header.compression().expect("a batch that decompresses has a known codec");
    let stored = stored.unwrap_or(StoredCodec { codec: sent, level: None });
    let record_bytes_max = rules.record_bytes_max.filter(|_| sent != Compression::None);
    let rules = &BatchRules { record_bytes_max, ..*rules };
    let stays_compressed = sent != Compression::None && stored.codec == sent;
    let checked = check_records(Records::of_decompressed(header, &decompressed[..]), rules);
    let corrected = match &checked {
        Ok(checked) if checked.are_numbered => None,
        Ok(_) if stays_compressed => return Err(BatchError::OffsetDeltas),
        Err(BatchError::Records(_)) if stays_compressed => correct(&decompressed).ok(),
        Ok(_) => Some(correct(&decompressed).expect("validated records must decode")),
        Err(_) => None,
    };
    let corrected = corrected.map(Bytes::from);
    let checked = match &corrected {
        Some(bytes) => check_records(Records::of_decompressed(header, &bytes[..]), rules),
        None => checked,
    }?;
    if rules.timestamp_type == TimestampType::CreateTime {
        header.max_timestamp = checked.max_timestamp;
    }
    if corrected.is_none() && stored.codec == sent {
        set_max_timestamp(entry, header.max_timestamp);
        return Ok(());
    }
    let records = corrected.as_ref().unwrap_or(&decompressed);
    let packed = Bytes::from(compress_with_level(stored.codec, stored.level, records));
    check_size((BATCH_HEADER_LEN + packed.len()) as u64, rules)?;
    header.attributes = header.attributes & !CODEC_BITS | stored.codec as i16;
    *entry = finish(header, packed);
    Ok(())
}

/// Validates a compressed batch of up to `bytes_max` in a reused buffer, and corrects only its max
/// timestamp.
///
/// # Errors
/// If [`validate_records`] must decide. The batch is then left unchanged.
pub fn validate_usual_batch(
    entry: &mut Entry,
    rules: &BatchRules,
    decompressor: &mut Decompressor,
    bytes_max: usize,
) -> Result<(), FastPathMiss> {
    let header = entry.batch_header();
    let codec = header.compression().ok_or(FastPathMiss::Unusual)?;
    let records = decompressor.decompress(codec, &entry.records, bytes_max)?;
    let checked = check_records(Records::of_decompressed(header, records), rules);
    checked.and_then(|it| keep_records(entry, &it, rules)).map_err(|_| FastPathMiss::Unusual)
}

/// Validates a compressed batch without keeping its records in memory, and corrects only its max
/// timestamp.
///
/// # Errors
/// [`BatchError::DecompressedTooLarge`] above `bytes_max`, or an error for an invalid record.
pub fn validate_large_batch(
    entry: &mut Entry,
    rules: &BatchRules,
    bytes_max: usize,
) -> Result<(), BatchError> {
    let header = entry.batch_header();
    let codec = header.compression().ok_or(RecordsError::UnknownCompression)?;
    let input = decompressing(codec, &entry.records).map_err(RecordsError::from)?;
    let checked = check_records(RecordStream::new(header, codec, input, bytes_max), rules)?;
    keep_records(entry, &checked, rules)
}

/// Accepts a batch whose compressed records are stored as they are.
fn keep_records(
    entry: &mut Entry,
    checked: &CheckedRecords,
    rules: &BatchRules,
) -> Result<(), BatchError> {
    if !checked.are_numbered {
        return Err(BatchError::OffsetDeltas);
    }
    if rules.timestamp_type == TimestampType::CreateTime {
        set_max_timestamp(entry, checked.max_timestamp);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tidelog_types::{ErrorCode, ProducerEpoch, ProducerId};

    use super::*;
    use crate::batch::{
        builder::BatchBuilder,
        compression::compress,
        validation::{crc, validate},
    };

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
            record_bytes_max: None,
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

    fn recompress(
        entry: &Entry,
        stored: StoredCodec,
        rules: &BatchRules,
        bytes_max: usize,
    ) -> Result<Entry, BatchError> {
        let mut entry = entry.clone();
        validate_records(&mut entry, Some(stored), rules, bytes_max).map(|()| entry)
    }

    fn whole(entry: &Entry) -> Bytes {
        Bytes::from([&entry.header[..], &entry.records].concat())
    }

    #[test]
    fn recompression_between_any_two_codecs_changes_nothing_else() {
        for from in CODECS {
            for to in CODECS.into_iter().filter(|to| *to != from) {
                let entry =
                    recompress(&sent(from, &rules()), stored(to), &rules(), BYTES_MAX).unwrap();
                assert_eq!(whole(&entry), builder().compressed(to).build(), "{from:?} to {to:?}");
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
                recompress(&plain, stored, &rules(), BYTES_MAX).unwrap().len()
            });
            assert!(bytes[0] > bytes[1], "{codec:?}: {bytes:?}");
        }
    }

    #[test]
    fn recompression_keeps_the_log_append_time() {
        let rules = BatchRules { timestamp_type: TimestampType::LogAppendTime, ..rules() };
        let entry = sent(Compression::Gzip, &rules);
        let entry = recompress(&entry, stored(Compression::Zstd), &rules, BYTES_MAX).unwrap();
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
    fn the_limit_on_a_record_applies_only_to_compressed_batches() {
        let too_large = Err(BatchError::RecordTooLarge { bytes: 670, bytes_max: 669 });
        for (bytes_max, expected) in [(670, Ok(())), (669, too_large)] {
            let rules = BatchRules { record_bytes_max: Some(bytes_max), ..rules() };
            assert!(validate(builder().build(), &rules).is_ok());
            let mut entry = sent(Compression::Zstd, &rules);
            assert_eq!(validate_records(&mut entry, None, &rules, BYTES_MAX), expected);
            assert_eq!(validate_large_batch(&mut entry, &rules, BYTES_MAX), expected);
        }
    }

    #[test]
    fn records_without_a_key_are_found_in_every_codec() {
        let rules = BatchRules { needs_keys: true, ..rules() };
        let expected = validate(builder().build(), &rules).unwrap_err();
        assert!(matches!(expected, BatchError::NoKeys { count: 1, .. }), "{expected:?}");
        for codec in CODECS.into_iter().filter(|codec| *codec != Compression::None) {
            let mut entry = sent(codec, &rules);
            assert_eq!(
                validate_records(&mut entry, None, &rules, BYTES_MAX),
                Err(expected.clone())
            );
            let rejected = recompress(&entry, stored(Compression::None), &rules, BYTES_MAX);
            assert_eq!(rejected, Err(expected.clone()), "{codec:?}");
            let decompressed = sent(Compression::None, &self::rules()).records.len();
            assert_eq!(validate_records(&mut entry, None, &self::rules(), decompressed), Ok(()));
            let too_large = validate_records(&mut entry, None, &rules, decompressed - 1);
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
            assert_eq!(whole(&plain.unwrap()), builder().build(), "{wrong}");
            assert!(validate_records(&mut entry, None, &rules(), BYTES_MAX).is_ok(), "{wrong}");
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
    }

    #[test]
    fn the_faults_that_kafka_accepts_are_corrected() {
        let records = sent(Compression::None, &rules()).records;
        let delta = records.iter().position(|byte| *byte == 14).expect("7 ms") + 1;
        assert_eq!(records[delta], 0, "the first record's offset delta");
        let (plain, gzip, lz4) = (Compression::None, Compression::Gzip, Compression::Lz4);
        for (position, from, to, error) in [
            (delta, plain, plain, None),
            (delta, gzip, lz4, None),
            (delta, lz4, lz4, Some(ErrorCode::UnknownServerError)),
            (0, plain, plain, Some(ErrorCode::InvalidRecord)), // the record's length
            (0, gzip, lz4, Some(ErrorCode::InvalidRecord)),
            (0, lz4, lz4, None),
        ] {
            let mut wrong = records.to_vec();
            wrong[position] ^= 2;
            let entry = finish(sent(from, &rules()).batch_header(), compress(from, &wrong).into());
            let outcome = recompress(&entry, stored(to), &rules(), BYTES_MAX);
            let outcome = outcome.map(|entry| whole(&entry)).map_err(|error| error.code());
            let expected = error.map_or(Ok(builder().compressed(to).build()), Err);
            assert_eq!(outcome, expected, "{position} {from:?} {to:?}");
        }
    }
}
