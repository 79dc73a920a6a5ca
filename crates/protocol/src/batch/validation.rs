//! Validates a produced batch: its header, its checksum and, unless they are compressed, its
//! records.

mod record_stream;
mod records;
mod timestamps;

use bytes::Bytes;
use tidelog_types::{
    BATCH_HEADER_LEN, BatchHeader, Compression, Entry, ErrorCode, Offset,
    batch_header::{BATCH_CRC_START, BATCH_OVERHEAD_LEN},
};

pub use self::timestamps::needs_timestamp_scan;
pub(crate) use self::{
    record_stream::RecordStream,
    records::{CheckedRecords, check_records, correct},
    timestamps::set_max_timestamp,
};
use crate::{
    batch::{
        compression::{DecompressError, StartError, check_start},
        recompression::validate_records,
        record_iterator::RecordsError,
    },
    produce::RecordError,
};

/// The only supported batch format. KIP-724 removed the older formats.
const MAGIC: i8 = 2;
/// First Produce version that may carry zstd (KIP-110).
const ZSTD_VERSION: i16 = 7;

/// The topic settings and request context against which a batch is validated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchRules {
    /// Largest batch, in bytes. `max.message.bytes`
    pub batch_bytes_max: u64,
    /// Largest segment, in bytes. `segment.bytes`
    pub segment_bytes: u64,
    /// Whether the producer or the broker sets timestamps. `message.timestamp.type`
    pub timestamp_type: TimestampType,
    /// The maximum age of a timestamp. `message.timestamp.before.max.ms`
    pub timestamp_before_max_ms: i64,
    /// The maximum time by which a timestamp may be in the future. `message.timestamp.after.max.ms`
    pub timestamp_after_max_ms: i64,
    /// The current time, in milliseconds since the Unix epoch.
    pub now_ms: i64,
    /// Version of the Produce request.
    pub produce_version: i16,
    /// Whether every record must have a key: the topic is compacted. `cleanup.policy`
    pub needs_keys: bool,
    /// Largest record of a compressed batch, if there is a limit. `max.decompressed.message.bytes`
    pub record_bytes_max: Option<usize>,
}

/// A topic's `message.timestamp.type`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum TimestampType {
    /// The producer's timestamps are kept.
    #[default]
    CreateTime,
    /// The broker sets each batch's timestamp when it appends the batch.
    LogAppendTime,
}

/// The reason why a produced batch is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    /// The records don't contain a complete batch.
    #[error("the request contains no complete record batch")]
    NoBatch,
    /// There is more than one batch, or trailing bytes follow the first.
    #[error("a partition's records must be exactly one batch")]
    MoreThanOneBatch,
    /// The length is smaller than a header.
    #[error("the batch header has an invalid length of {length} bytes")]
    LengthTooSmall {
        /// The length in the batch header.
        length: i32,
    },
    /// The batch has an unsupported format version.
    #[error("message format (magic) {magic} is not supported; expected {MAGIC}")]
    Magic {
        /// The magic byte in the batch header.
        magic: i8,
    },
    /// zstd from a client too old for it, or a codec that does not exist.
    #[error("compression {codec} is not allowed in Produce version {produce_version}")]
    Compression {
        /// The codec's number.
        codec: i16,
        /// The request's version.
        produce_version: i16,
    },
    /// The compressed records start with bytes that no Kafka client could decompress.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The base offset is not 0. The broker assigns offsets, not the producer.
    #[error("the batch starts at offset {base_offset}, expected 0")]
    BaseOffset {
        /// The base offset in the batch header.
        base_offset: i64,
    },
    /// Over `max.message.bytes`.
    #[error("the batch is {bytes} bytes, max.message.bytes is {bytes_max}")]
    TooLarge {
        /// The size of the whole batch.
        bytes: u64,
        /// The topic's limit.
        bytes_max: u64,
    },
    /// Over `segment.bytes`.
    #[error("the batch is {bytes} bytes, segment.bytes is {bytes_max}")]
    LargerThanSegment {
        /// The size of the whole batch.
        bytes: u64,
        /// The topic's limit.
        bytes_max: u64,
    },
    /// The checksum doesn't match the batch's bytes.
    #[error("the batch is corrupt: stored CRC {stated:#010x}, computed CRC {computed:#010x}")]
    Crc {
        /// The CRC in the batch header.
        stated: u32,
        /// The CRC computed from the batch's bytes.
        computed: u32,
    },
    /// Number of records and last offset delta contradict each other, or there is no record.
    #[error("record count {records_count} doesn't match last offset delta {last_offset_delta}")]
    Count {
        /// The record count in the batch header.
        records_count: i32,
        /// The last offset delta in the batch header.
        last_offset_delta: i32,
    },
    /// The batch is a control batch, which only coordinators may write.
    #[error("a producer may not write control batches")]
    Control,
    /// An idempotent producer's batch without a sequence.
    #[error("an idempotent batch has the invalid base sequence {base_sequence}")]
    Sequence {
        /// The base sequence in the batch header.
        base_sequence: i32,
    },
    /// The producer set the LogAppendTime attribute, which only the broker may set.
    #[error("a producer may not set the LogAppendTime bit")]
    TimestampType,
    /// A timestamp lies outside the topic's bounds.
    #[error("timestamp {timestamp_ms} is outside the allowed range {earliest_ms} to {latest_ms}")]
    Timestamp {
        /// The out-of-range timestamp.
        timestamp_ms: i64,
        /// The earliest allowed timestamp.
        earliest_ms: i64,
        /// The latest allowed timestamp.
        latest_ms: i64,
        /// The batch's first invalid records.
        records: Vec<RecordError>,
    },
    /// The decompressed records exceed the limit: a decompression bomb, or a batch that the
    /// producer should split.
    #[error("the batch's records take more than {bytes_max} bytes uncompressed")]
    DecompressedTooLarge {
        /// The limit in bytes.
        bytes_max: usize,
    },
    /// Over `max.decompressed.message.bytes`.
    #[error("a record is {bytes} bytes, max.decompressed.message.bytes is {bytes_max}")]
    RecordTooLarge {
        /// The size of the decompressed record.
        bytes: usize,
        /// The topic's limit.
        bytes_max: usize,
    },
    /// The offset deltas of compressed records are not their indexes.
    #[error("the records' offset deltas don't count up from 0; upgrade the producer's library")]
    OffsetDeltas,
    /// The topic is compacted, but some records have no key.
    #[error("a compacted topic requires keys, but the batch has {count} record(s) without a key")]
    NoKeys {
        /// The first keyless records.
        records: Vec<RecordError>,
        /// The total number of keyless records.
        count: usize,
    },
    /// The records can't be decompressed, are malformed or don't match the header.
    #[error(transparent)]
    Records(RecordsError),
}

impl From<RecordsError> for BatchError {
    fn from(error: RecordsError) -> BatchError {
        match error {
            RecordsError::Decompress(DecompressError::TooLarge { bytes_max }) => {
                BatchError::DecompressedTooLarge { bytes_max }
            }
            other => BatchError::Records(other),
        }
    }
}

impl BatchError {
    /// Returns the error code for the Produce response.
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        match self {
            // Kafka has no more specific error code for these.
            BatchError::Start(_)
            | BatchError::OffsetDeltas
            | BatchError::Records(RecordsError::Decompress(_)) => ErrorCode::UnknownServerError,
            BatchError::NoBatch
            | BatchError::MoreThanOneBatch
            | BatchError::Magic { .. }
            | BatchError::BaseOffset { .. }
            | BatchError::Count { .. }
            | BatchError::Control
            | BatchError::Sequence { .. }
            | BatchError::NoKeys { .. }
            | BatchError::RecordTooLarge { .. }
            | BatchError::Records(_) => ErrorCode::InvalidRecord,
            BatchError::LengthTooSmall { .. } | BatchError::Crc { .. } => ErrorCode::CorruptMessage,
            BatchError::Compression { .. } => ErrorCode::UnsupportedCompressionType,
            BatchError::TooLarge { .. } | BatchError::DecompressedTooLarge { .. } => {
                ErrorCode::MessageTooLarge
            }
            BatchError::LargerThanSegment { .. } => ErrorCode::RecordListTooLarge,
            BatchError::TimestampType | BatchError::Timestamp { .. } => ErrorCode::InvalidTimestamp,
        }
    }

    /// Returns the records that the Produce response names as the cause (KIP-467).
    #[must_use]
    pub fn into_record_errors(self) -> Vec<RecordError> {
        match self {
            BatchError::NoKeys { records, .. } | BatchError::Timestamp { records, .. } => records,
            _ => Vec::new(),
        }
    }
}

/// Validates one partition's records from a Produce request and prepares them for the log. All
/// changes that affect the checksum happen here, so assigning offsets later doesn't need a new
/// checksum.
///
/// Of compressed records, only the first bytes are checked: even a small batch could occupy the
/// thread for long. The caller decides on which thread [`validate_records`] gets such a batch.
///
/// # Errors
/// If the batch is rejected. [`BatchError::code`] gives the error code.
pub fn validate(records: Bytes, rules: &BatchRules) -> Result<Entry, BatchError> {
    let batch_header = check_framing(&records)?;
    check_compression(&batch_header, rules)?;
    if batch_header.base_offset != Offset::ZERO {
        return Err(BatchError::BaseOffset { base_offset: batch_header.base_offset.0 });
    }
    check_size(records.len() as u64, rules)?;
    check_crc(&records, batch_header.crc)?;
    check_contents(&batch_header)?;
    if let Some(codec) = batch_header.compression() {
        check_start(codec, &records[BATCH_HEADER_LEN..])?;
    }
    let mut header = [0; BATCH_HEADER_LEN];
    header.copy_from_slice(&records[..BATCH_HEADER_LEN]);
    let mut entry = Entry { header, records: records.slice(BATCH_HEADER_LEN..) };
    assert_eq!(
        entry.len() as i64,
        batch_header.batch_bytes(),
        "the batch size differs from the length in the batch header"
    );
    match rules.timestamp_type {
        TimestampType::CreateTime => timestamps::keep_create_time(&mut entry)?,
        TimestampType::LogAppendTime => timestamps::set_log_append_time(&mut entry, rules.now_ms)?,
    }
    if batch_header.compression() == Some(Compression::None) {
        validate_records(&mut entry, None, rules, records.len())?;
    }
    Ok(entry)
}

/// Splits a slice of a log into its batches. Stops at the first bytes that are not a complete
/// batch.
pub fn split(mut piece: Bytes) -> impl Iterator<Item = Entry> {
    std::iter::from_fn(move || {
        let header = *piece.first_chunk::<BATCH_HEADER_LEN>()?;
        let bytes = usize::try_from(BatchHeader::decode(&header).batch_bytes()).ok()?;
        if !(BATCH_HEADER_LEN..=piece.len()).contains(&bytes) {
            return None;
        }
        let batch = piece.split_to(bytes);
        Some(Entry { header, records: batch.slice(BATCH_HEADER_LEN..) })
    })
}

/// Computes a batch's CRC-32C as Kafka does, over everything from the attributes on.
#[must_use]
pub fn crc(header: &[u8; BATCH_HEADER_LEN], records: &[u8]) -> u32 {
    let mut digest = crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc32Iscsi);
    digest.update(&header[BATCH_CRC_START..]);
    digest.update(records);
    digest.finalize() as u32
}

/// Checks that the bytes are exactly one complete batch of the supported format.
fn check_framing(records: &Bytes) -> Result<BatchHeader, BatchError> {
    let header = records.first_chunk::<BATCH_HEADER_LEN>().ok_or(BatchError::NoBatch)?;
    let batch_header = BatchHeader::decode(header);
    if batch_header.magic != MAGIC {
        return Err(BatchError::Magic { magic: batch_header.magic });
    }
    if batch_header.length < (BATCH_HEADER_LEN - BATCH_OVERHEAD_LEN) as i32 {
        return Err(BatchError::LengthTooSmall { length: batch_header.length });
    }
    match batch_header.batch_bytes().cmp(&(records.len() as i64)) {
        std::cmp::Ordering::Greater => Err(BatchError::NoBatch),
        std::cmp::Ordering::Less => Err(BatchError::MoreThanOneBatch),
        std::cmp::Ordering::Equal => Ok(batch_header),
    }
}

fn check_compression(batch_header: &BatchHeader, rules: &BatchRules) -> Result<(), BatchError> {
    let produce_version = rules.produce_version;
    match batch_header.compression() {
        Some(Compression::Zstd) if produce_version < ZSTD_VERSION => {}
        None => {}
        Some(_) => return Ok(()),
    }
    Err(BatchError::Compression { codec: batch_header.attributes & 0b111, produce_version })
}

pub(crate) fn check_size(bytes: u64, rules: &BatchRules) -> Result<(), BatchError> {
    if bytes > rules.batch_bytes_max {
        return Err(BatchError::TooLarge { bytes, bytes_max: rules.batch_bytes_max });
    }
    if bytes > rules.segment_bytes {
        return Err(BatchError::LargerThanSegment { bytes, bytes_max: rules.segment_bytes });
    }
    Ok(())
}

fn check_crc(batch: &[u8], stated: u32) -> Result<(), BatchError> {
    let computed = crc_fast::crc32_iscsi(&batch[BATCH_CRC_START..]);
    if computed == stated { Ok(()) } else { Err(BatchError::Crc { stated, computed }) }
}

/// Checks that the header's fields are consistent and allowed for a producer.
fn check_contents(batch_header: &BatchHeader) -> Result<(), BatchError> {
    let BatchHeader { records_count, last_offset_delta, base_sequence, .. } = *batch_header;
    if records_count < 1 || records_count - 1 != last_offset_delta {
        return Err(BatchError::Count { records_count, last_offset_delta });
    }
    if batch_header.is_control() {
        return Err(BatchError::Control);
    }
    if batch_header.producer_id.0 >= 0 && base_sequence < 0 {
        return Err(BatchError::Sequence { base_sequence });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tidelog_types::{ProducerEpoch, ProducerId, batch_header::field};

    use super::*;
    use crate::batch::builder::BatchBuilder;

    pub(crate) const NOW_MS: i64 = 1_700_000_000_000;
    pub(crate) const HOUR_MS: i64 = 3_600_000;

    pub(crate) fn rules() -> BatchRules {
        BatchRules {
            batch_bytes_max: 1_048_588,
            segment_bytes: 1 << 30,
            timestamp_type: TimestampType::CreateTime,
            timestamp_before_max_ms: i64::MAX,
            timestamp_after_max_ms: HOUR_MS,
            now_ms: NOW_MS,
            produce_version: 13,
            needs_keys: false,
            record_bytes_max: None,
        }
    }

    pub(crate) fn builder() -> BatchBuilder {
        BatchBuilder::new(NOW_MS).record(NOW_MS, Some(b"key"), Some(b"value")).record(
            NOW_MS + 5,
            None,
            Some(b"other"),
        )
    }

    /// Returns the default test batch with an altered header and a recomputed checksum.
    pub(crate) fn altered(change: impl FnOnce(&mut BatchHeader)) -> Bytes {
        changed(builder(), change)
    }

    /// Returns the given batch with an altered header and a recomputed checksum.
    pub(crate) fn changed(batch: BatchBuilder, change: impl FnOnce(&mut BatchHeader)) -> Bytes {
        let batch = batch.build();
        let mut batch_header = BatchHeader::decode(batch.first_chunk().unwrap());
        change(&mut batch_header);
        let mut header = batch_header.encode();
        let records = &batch[BATCH_HEADER_LEN..];
        let crc = crc(&header, records);
        header[field::CRC..][..4].copy_from_slice(&crc.to_be_bytes());
        [&header[..], records].concat().into()
    }

    #[test]
    fn a_valid_batch_is_accepted_unchanged() {
        let batch = builder().build();
        let entry = validate(batch.clone(), &rules()).unwrap();
        assert_eq!([&entry.header[..], &entry.records].concat(), batch);
        assert_eq!(entry.records.as_ptr(), batch[BATCH_HEADER_LEN..].as_ptr());
    }

    #[test]
    fn a_compacted_topic_rejects_records_without_a_key() {
        let rules = BatchRules { needs_keys: true, ..rules() };
        let keyed = BatchBuilder::new(NOW_MS).record(NOW_MS, Some(b""), None).build();
        assert!(validate(keyed, &rules).is_ok());
        let rejected = validate(builder().build(), &rules).unwrap_err();
        assert!(matches!(rejected, BatchError::NoKeys { count: 1, .. }), "{rejected:?}");
        assert_eq!(rejected.code(), ErrorCode::InvalidRecord);
        let compressed = builder().compressed(Compression::Gzip).build();
        assert!(validate(compressed, &rules).is_ok(), "it is opened by somebody else");
    }

    #[test]
    fn an_invalid_batch_is_rejected_with_the_right_error_code() {
        let batch = builder().build();
        let twice = Bytes::from(batch.repeat(2));
        let mut corrupted = batch.to_vec();
        corrupted[70] ^= 1;
        let length = batch.len() as i32 - 12;
        let cases = [
            (Bytes::new(), ErrorCode::InvalidRecord),
            (batch.slice(..60), ErrorCode::InvalidRecord),
            (batch.slice(..batch.len() - 1), ErrorCode::InvalidRecord),
            (twice, ErrorCode::InvalidRecord),
            (corrupted.into(), ErrorCode::CorruptMessage),
            (altered(|h| h.magic = 1), ErrorCode::InvalidRecord),
            (altered(|h| h.magic = 3), ErrorCode::InvalidRecord),
            (altered(|h| h.length = 48), ErrorCode::CorruptMessage),
            (altered(|h| h.length = -1), ErrorCode::CorruptMessage),
            (altered(|h| h.length = i32::MAX), ErrorCode::InvalidRecord),
            (altered(|h| h.length = length + 1), ErrorCode::InvalidRecord),
            (altered(|h| h.length = length - 1), ErrorCode::InvalidRecord),
            (altered(|h| h.base_offset = Offset(1)), ErrorCode::InvalidRecord),
            (altered(|h| h.attributes = 5), ErrorCode::UnsupportedCompressionType),
            (altered(|h| h.attributes = 7), ErrorCode::UnsupportedCompressionType),
            (altered(|h| h.attributes = 0b10_0000), ErrorCode::InvalidRecord),
            // claims LZ4, but is uncompressed
            (altered(|h| h.attributes = 3), ErrorCode::UnknownServerError),
            (altered(|h| h.records_count = 0), ErrorCode::InvalidRecord),
            (altered(|h| h.records_count = 3), ErrorCode::InvalidRecord),
            (altered(|h| h.records_count = i32::MIN), ErrorCode::InvalidRecord),
            (altered(|h| h.last_offset_delta = -1), ErrorCode::InvalidRecord),
            (altered(|h| h.last_offset_delta = i32::MAX), ErrorCode::InvalidRecord),
            (altered(|h| h.producer_id = ProducerId(0)), ErrorCode::InvalidRecord),
            (
                builder().record(NOW_MS + HOUR_MS + 1, None, None).build(),
                ErrorCode::InvalidTimestamp,
            ),
        ];
        for (number, (records, code)) in cases.into_iter().enumerate() {
            let rejected = validate(records, &rules()).map_err(|error| error.code());
            assert_eq!(rejected, Err(code), "case {number}");
        }
    }

    #[test]
    fn a_producer_without_id_may_send_any_sequence() {
        // aiokafka sends 0, others -1.
        for base_sequence in [-1, 0] {
            let batch = altered(|header| header.base_sequence = base_sequence);
            assert!(validate(batch, &rules()).is_ok(), "{base_sequence}");
        }
        let idempotent = builder().producer(ProducerId(7), ProducerEpoch(0), 0).build();
        assert!(validate(idempotent, &rules()).is_ok());
    }

    #[test]
    fn batch_size_is_limited_by_max_message_bytes_and_segment_bytes() {
        let batch = builder().build();
        let bytes = batch.len() as u64;
        let rejected = |batch_bytes_max, segment_bytes| {
            let rules = BatchRules { batch_bytes_max, segment_bytes, ..rules() };
            validate(batch.clone(), &rules).err().map(|error| error.code())
        };
        assert_eq!(rejected(bytes, bytes), None);
        assert_eq!(rejected(bytes - 1, bytes - 1), Some(ErrorCode::MessageTooLarge));
        assert_eq!(rejected(bytes, bytes - 1), Some(ErrorCode::RecordListTooLarge));
    }

    #[test]
    fn zstd_needs_version_7() {
        let batch = builder().compressed(Compression::Zstd).build();
        for (produce_version, allowed) in [(3, false), (6, false), (7, true), (13, true)] {
            let rules = BatchRules { produce_version, ..rules() };
            assert_eq!(validate(batch.clone(), &rules).is_ok(), allowed, "{produce_version}");
        }
    }

    #[test]
    fn the_checksum_is_crc_32c() {
        assert_eq!(crc_fast::crc32_iscsi(b"123456789"), 0xe306_9283);
    }

    proptest! {
        #[test]
        fn no_bytes_panic_and_any_flipped_bit_is_seen(
            noise: Vec<u8>,
            position in 0_usize..1000,
            bit in 0..8,
        ) {
            let _ = validate(noise.into(), &rules());
            let mut batch = builder().build().to_vec();
            let position = position % batch.len();
            batch[position] ^= 1_u8 << bit;
            // The broker overwrites the leader epoch, and the checksum doesn't cover it.
            let is_unchecked = (field::PARTITION_LEADER_EPOCH..field::MAGIC).contains(&position);
            prop_assert_eq!(validate(batch.into(), &rules()).is_ok(), is_unchecked);
        }
    }
}
