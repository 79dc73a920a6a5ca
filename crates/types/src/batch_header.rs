//! The 61-byte header of a v2 record batch: decoding, encoding, and patching of the base offset and
//! leader epoch.

use crate::{LeaderEpoch, Offset, ProducerEpoch, ProducerId};

/// Bytes in a v2 batch header; the records follow.
pub const BATCH_HEADER_LEN: usize = 61;
/// Size of the base offset and length fields, which a batch's length field does not include.
pub const BATCH_OVERHEAD_LEN: usize = 12;
/// Byte position in a batch at which the range covered by its CRC-32C starts.
pub const BATCH_CRC_START: usize = 21;

/// The timestamp of a record that carries none.
pub const NO_TIMESTAMP: i64 = -1;

/// Attribute bit that marks the base timestamp as a delete horizon.
const DELETE_HORIZON_BIT: i16 = 0b100_0000;
/// Attribute bit that marks the batch as part of a transaction (KIP-98).
pub const TRANSACTIONAL_BIT: i16 = 0b1_0000;
/// Attribute bit that marks a control batch, such as a transaction marker.
pub const CONTROL_BIT: i16 = 0b10_0000;

/// Byte position of each field in the batch header.
pub mod field {
    #![allow(missing_docs, reason = "the names are Kafka's own")]
    pub const BASE_OFFSET: usize = 0;
    pub const LENGTH: usize = 8;
    pub const PARTITION_LEADER_EPOCH: usize = 12;
    pub const MAGIC: usize = 16;
    pub const CRC: usize = 17;
    pub const ATTRIBUTES: usize = 21;
    pub const LAST_OFFSET_DELTA: usize = 23;
    pub const BASE_TIMESTAMP: usize = 27;
    pub const MAX_TIMESTAMP: usize = 35;
    pub const PRODUCER_ID: usize = 43;
    pub const PRODUCER_EPOCH: usize = 51;
    pub const BASE_SEQUENCE: usize = 53;
    pub const RECORDS_COUNT: usize = 57;
}

/// How a batch's records are compressed: the low three bits of its attributes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
#[allow(missing_docs, reason = "the names are the codecs' own")]
pub enum Compression {
    None = 0,
    Gzip = 1,
    Snappy = 2,
    Lz4 = 3,
    Zstd = 4,
}

/// A decoded record batch header. Decoding does not validate the fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchHeader {
    /// Offset of the first record.
    pub base_offset: Offset,
    /// Size of the batch in bytes, excluding the base offset and length fields (12 bytes).
    pub length: i32,
    /// Leader epoch in which the batch was appended.
    pub leader_epoch: LeaderEpoch,
    /// Record format version. Only 2 is supported.
    pub magic: i8,
    /// CRC-32C of everything from the attributes on.
    pub crc: u32,
    /// Compression, timestamp type, transactional and control bits.
    pub attributes: i16,
    /// Offset of the last record minus the base offset.
    pub last_offset_delta: i32,
    /// Timestamp of the first record, in milliseconds since 1970.
    pub base_timestamp: i64,
    /// Greatest timestamp of all records, in milliseconds since 1970. Some producers leave it out:
    /// see [`BatchHeader::lacks_max_timestamp`].
    pub max_timestamp: i64,
    /// The idempotent producer, or [`ProducerId::NONE`].
    pub producer_id: ProducerId,
    /// The producer's epoch.
    pub producer_epoch: ProducerEpoch,
    /// Sequence of the first record.
    pub base_sequence: i32,
    /// Number of records.
    pub records_count: i32,
}

impl BatchHeader {
    /// Decodes a header without validating it, so it never fails.
    #[must_use]
    pub fn decode(bytes: &[u8; BATCH_HEADER_LEN]) -> BatchHeader {
        BatchHeader {
            base_offset: Offset(i64::from_be_bytes(read_field(bytes, field::BASE_OFFSET))),
            length: i32::from_be_bytes(read_field(bytes, field::LENGTH)),
            leader_epoch: LeaderEpoch(i32::from_be_bytes(read_field(
                bytes,
                field::PARTITION_LEADER_EPOCH,
            ))),
            magic: i8::from_be_bytes(read_field(bytes, field::MAGIC)),
            crc: u32::from_be_bytes(read_field(bytes, field::CRC)),
            attributes: i16::from_be_bytes(read_field(bytes, field::ATTRIBUTES)),
            last_offset_delta: i32::from_be_bytes(read_field(bytes, field::LAST_OFFSET_DELTA)),
            base_timestamp: i64::from_be_bytes(read_field(bytes, field::BASE_TIMESTAMP)),
            max_timestamp: i64::from_be_bytes(read_field(bytes, field::MAX_TIMESTAMP)),
            producer_id: ProducerId(i64::from_be_bytes(read_field(bytes, field::PRODUCER_ID))),
            producer_epoch: ProducerEpoch(i16::from_be_bytes(read_field(
                bytes,
                field::PRODUCER_EPOCH,
            ))),
            base_sequence: i32::from_be_bytes(read_field(bytes, field::BASE_SEQUENCE)),
            records_count: i32::from_be_bytes(read_field(bytes, field::RECORDS_COUNT)),
        }
    }

    /// Encodes the header. The inverse of [`BatchHeader::decode`].
    #[must_use]
    pub fn encode(&self) -> [u8; BATCH_HEADER_LEN] {
        let mut bytes = [0; BATCH_HEADER_LEN];
        write_field(&mut bytes, field::BASE_OFFSET, self.base_offset.0.to_be_bytes());
        write_field(&mut bytes, field::LENGTH, self.length.to_be_bytes());
        write_field(&mut bytes, field::PARTITION_LEADER_EPOCH, self.leader_epoch.0.to_be_bytes());
        write_field(&mut bytes, field::MAGIC, self.magic.to_be_bytes());
        write_field(&mut bytes, field::CRC, self.crc.to_be_bytes());
        write_field(&mut bytes, field::ATTRIBUTES, self.attributes.to_be_bytes());
        write_field(&mut bytes, field::LAST_OFFSET_DELTA, self.last_offset_delta.to_be_bytes());
        write_field(&mut bytes, field::BASE_TIMESTAMP, self.base_timestamp.to_be_bytes());
        write_field(&mut bytes, field::MAX_TIMESTAMP, self.max_timestamp.to_be_bytes());
        write_field(&mut bytes, field::PRODUCER_ID, self.producer_id.0.to_be_bytes());
        write_field(&mut bytes, field::PRODUCER_EPOCH, self.producer_epoch.0.to_be_bytes());
        write_field(&mut bytes, field::BASE_SEQUENCE, self.base_sequence.to_be_bytes());
        write_field(&mut bytes, field::RECORDS_COUNT, self.records_count.to_be_bytes());
        bytes
    }

    /// Bytes of the whole batch, header included. At least [`BATCH_OVERHEAD_LEN`] for a length
    /// that is not negative.
    #[must_use]
    pub fn batch_bytes(&self) -> i64 {
        i64::from(self.length) + BATCH_OVERHEAD_LEN as i64
    }

    /// Offset of the last record.
    #[must_use]
    pub fn last_offset(&self) -> Offset {
        self.base_offset.plus(i64::from(self.last_offset_delta))
    }

    /// Returns the offset of the first record after this batch.
    #[must_use]
    pub fn next_offset(&self) -> Offset {
        self.last_offset().plus(1)
    }

    /// Sequence of the last record; sequences wrap from `i32::MAX` to 0.
    #[must_use]
    pub fn last_sequence(&self) -> i32 {
        let last = i64::from(self.base_sequence) + i64::from(self.last_offset_delta);
        (last & i64::from(i32::MAX)) as i32
    }

    /// Returns the compression codec, or `None` if the codec id is unknown.
    #[must_use]
    pub fn compression(&self) -> Option<Compression> {
        match self.attributes & 0b111 {
            0 => Some(Compression::None),
            1 => Some(Compression::Gzip),
            2 => Some(Compression::Snappy),
            3 => Some(Compression::Lz4),
            4 => Some(Compression::Zstd),
            _ => None,
        }
    }

    /// Whether the timestamps are the broker's (LogAppendTime).
    #[must_use]
    pub fn is_log_append_time(&self) -> bool {
        self.attributes & 0b1000 != 0
    }

    /// Returns whether the max timestamp is unset, or earlier than the first record's timestamp.
    #[must_use]
    pub fn lacks_max_timestamp(&self) -> bool {
        let BatchHeader { base_timestamp, max_timestamp, .. } = *self;
        // LogAppendTime timestamps are always correct, and a delete horizon is not a record
        // timestamp.
        let is_create_time = !self.is_log_append_time() && self.delete_horizon_ms().is_none();
        let is_missing = max_timestamp == NO_TIMESTAMP && base_timestamp != NO_TIMESTAMP;
        is_create_time && (is_missing || max_timestamp < base_timestamp)
    }

    /// Returns whether a record in the batch may have a later timestamp than
    /// [`BatchHeader::latest_timestamp`].
    #[must_use]
    pub fn may_hide_max_timestamp(&self) -> bool {
        self.records_count > 1 && self.lacks_max_timestamp()
    }

    /// Returns the latest record timestamp in the header: the max timestamp, or the first record's
    /// timestamp if the producer did not set the max.
    #[must_use]
    pub fn latest_timestamp(&self) -> i64 {
        match self.lacks_max_timestamp() {
            true => self.max_timestamp.max(self.base_timestamp),
            false => self.max_timestamp,
        }
    }

    /// Whether the batch belongs to a transaction.
    #[must_use]
    pub fn is_transactional(&self) -> bool {
        self.attributes & TRANSACTIONAL_BIT != 0
    }

    /// Returns the time until which the batch's tombstones must be kept, in milliseconds since
    /// 1970, if compaction has set one (KIP-534). It is stored in the base timestamp field.
    #[must_use]
    pub fn delete_horizon_ms(&self) -> Option<i64> {
        (self.attributes & DELETE_HORIZON_BIT != 0).then_some(self.base_timestamp)
    }

    /// Sets the delete horizon. The records' timestamp deltas are then relative to the horizon.
    pub fn set_delete_horizon(&mut self, horizon_ms: i64) {
        self.attributes |= DELETE_HORIZON_BIT;
        self.base_timestamp = horizon_ms;
    }

    /// Clears the delete horizon flag and leaves the base timestamp unchanged.
    pub fn clear_delete_horizon(&mut self) {
        self.attributes &= !DELETE_HORIZON_BIT;
    }

    /// Returns whether this is a control batch, such as a transaction marker.
    #[must_use]
    pub fn is_control(&self) -> bool {
        self.attributes & CONTROL_BIT != 0
    }

    /// Returns whether this batch only stands for lost records, as `tidelog wal accept-loss` writes
    /// it. A batch that compaction has emptied keeps its timestamp.
    #[must_use]
    pub fn is_placeholder(&self) -> bool {
        self.records_count == 0 && self.max_timestamp == NO_TIMESTAMP && self.producer_id.0 < 0
    }
}

/// Sets the base offset and leader epoch in an encoded header. The CRC covers neither field, so it
/// stays valid.
pub fn patch_offset_and_epoch(
    header: &mut [u8; BATCH_HEADER_LEN],
    base: Offset,
    epoch: LeaderEpoch,
) {
    write_field(header, field::BASE_OFFSET, base.0.to_be_bytes());
    write_field(header, field::PARTITION_LEADER_EPOCH, epoch.0.to_be_bytes());
}

fn read_field<const N: usize>(bytes: &[u8; BATCH_HEADER_LEN], position: usize) -> [u8; N] {
    *bytes[position..].first_chunk().expect("a field must lie within the batch header")
}

fn write_field<const N: usize>(
    bytes: &mut [u8; BATCH_HEADER_LEN],
    position: usize,
    field: [u8; N],
) {
    bytes[position..position + N].copy_from_slice(&field);
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_sequence_wraps_to_zero_after_the_greatest() {
        let mut header = BatchHeader::decode(&[0; BATCH_HEADER_LEN]);
        for (base_sequence, last_offset_delta, last) in
            [(0, 0, 0), (5, 9, 14), (i32::MAX, 0, i32::MAX), (i32::MAX, 1, 0), (i32::MAX - 1, 3, 1)]
        {
            header.base_sequence = base_sequence;
            header.last_offset_delta = last_offset_delta;
            assert_eq!(header.last_sequence(), last, "{base_sequence} + {last_offset_delta}");
        }
    }

    #[test]
    fn latest_timestamp_falls_back_to_the_base_timestamp() {
        let header = BatchHeader::decode(&[0; BATCH_HEADER_LEN]);
        for (base_timestamp, max_timestamp, attributes, lacks, latest) in [
            (5000, 5000, 0, false, 5000),
            (5000, 7000, 0, false, 7000),
            (5000, -1, 0, true, 5000),
            (5000, 0, 0, true, 5000),
            (5000, 4999, 0, true, 5000),
            (-1, -1, 0, false, -1), // no record has a timestamp
            (-1, 7000, 0, false, 7000),
            (-9, -1, 0, true, -1),
            (5000, 4000, 0b1000, false, 4000),     // LogAppendTime
            (9999, 4000, 0b100_0000, false, 4000), // a delete horizon
        ] {
            let header = BatchHeader { base_timestamp, max_timestamp, attributes, ..header };
            let actual = (header.lacks_max_timestamp(), header.latest_timestamp());
            assert_eq!(actual, (lacks, latest), "{base_timestamp} {max_timestamp} {attributes:b}");
            let hides = [1, 2].map(|records_count| BatchHeader { records_count, ..header });
            assert_eq!(hides.map(|header| header.may_hide_max_timestamp()), [false, lacks]);
        }
    }

    proptest! {
        #[test]
        fn every_header_round_trips(bytes: Vec<u8>) {
            let mut header = [0; BATCH_HEADER_LEN];
            let len = bytes.len().min(BATCH_HEADER_LEN);
            header[..len].copy_from_slice(&bytes[..len]);
            prop_assert_eq!(BatchHeader::decode(&header).encode(), header);
        }

        #[test]
        fn patching_changes_only_the_base_offset_and_leader_epoch(base: i64, epoch: i32) {
            let mut header = [7; BATCH_HEADER_LEN];
            let mut expected = BatchHeader::decode(&header);
            patch_offset_and_epoch(&mut header, Offset(base), LeaderEpoch(epoch));
            expected.base_offset = Offset(base);
            expected.leader_epoch = LeaderEpoch(epoch);
            prop_assert_eq!(BatchHeader::decode(&header), expected);
        }
    }
}
