//! The on-disk format of a WAL frame: one change to one partition, plus the sequence that was
//! durable when it was written.
//!
//! `docs/internals/formats.md` documents the same layout.
//!
//! A batch has its own CRC over almost all its bytes, which was verified or computed before it
//! reached the WAL. The frame's payload CRC covers only that CRC and the bytes before it. So no
//! byte is checksummed twice, and a byte corrupted in memory along the way is still detected.

use tidelog_journal::{
    chain::COUNT_END,
    checksum::crc32c,
    recovery::{self, Frame},
};
use tidelog_types::{
    BATCH_HEADER_LEN, Entry, LeaderEpoch, Offset, TopicIdPartition, Uuid,
    batch_header::BATCH_CRC_START,
};

/// The exclusive upper limit of valid frame sequences, which no real log reaches. Larger values are
/// rejected: a recovery that accepted one would start a WAL file that the next recovery rejects as
/// impossible.
pub(crate) const SEQUENCE_END: u64 = COUNT_END / 2;
/// The size of a frame header in bytes. The payload follows it.
pub(crate) const FRAME_HEADER_BYTES: usize = 96;

const MAGIC: [u8; 4] = *b"TLFR";
const VERSION: u8 = 2;
const FLAG_GROUP_END: u16 = 1;

mod field_position {
    pub(super) const EPOCH: usize = 8;
    pub(super) const SEQUENCE: usize = 16;
    pub(super) const TOPIC_ID: usize = 24;
    pub(super) const PARTITION: usize = 40;
    pub(super) const LEADER_EPOCH: usize = 44;
    pub(super) const BASE_OFFSET: usize = 48;
    pub(super) const LAST_OFFSET: usize = 56;
    pub(super) const DURABLE_THROUGH: usize = 64;
    pub(super) const PREVIOUS_SEQUENCE: usize = 72;
    pub(super) const PAYLOAD_BYTES: usize = 80;
    pub(super) const HEADER_CRC: usize = 88;
    pub(super) const PAYLOAD_CRC: usize = 92;
}

/// The kind of change that a WAL frame makes to its partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FrameKind {
    /// Appends the batch in its payload.
    Append,
    /// Appends a batch that is stored in an early file. The payload holds its location.
    Early,
    /// Truncates the log to the frame's base offset.
    Truncate,
    /// Truncates the whole log and restarts it at the frame's base offset.
    Reset,
    /// Changes no partition. Written only to record `durable_through`.
    Idle,
}

impl FrameKind {
    /// Returns whether the frame appends a batch. The payload holds either the batch or its
    /// location in an early file (a future segment file that is written directly).
    pub(crate) fn is_append(self) -> bool {
        matches!(self, FrameKind::Append | FrameKind::Early)
    }
}

/// The encoded size of an [`EarlyRecord`].
pub(crate) const EARLY_RECORD_BYTES: usize = 24 + BATCH_HEADER_LEN;

/// The payload of an early frame: the location and header of a batch in an early file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EarlyRecord {
    /// The number of the early file.
    pub(crate) file: u64,
    /// The batch's byte position in the early file.
    pub(crate) position: u64,
    /// The first offset in the early file, which is its segment's base offset.
    pub(crate) base: Offset,
    /// The batch's header. The checksum in it covers the records.
    pub(crate) header: [u8; BATCH_HEADER_LEN],
}

impl EarlyRecord {
    /// Returns a key that distinguishes this early file from earlier files with the same number.
    pub(crate) fn key(&self) -> (u64, Offset) {
        (self.file, self.base)
    }

    fn encode(&self) -> [u8; EARLY_RECORD_BYTES] {
        let mut out = [0; EARLY_RECORD_BYTES];
        out[..8].copy_from_slice(&self.file.to_le_bytes());
        out[8..16].copy_from_slice(&self.position.to_le_bytes());
        out[16..24].copy_from_slice(&self.base.0.to_le_bytes());
        out[24..].copy_from_slice(&self.header);
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<EarlyRecord> {
        let bytes: &[u8; EARLY_RECORD_BYTES] = bytes.try_into().ok()?;
        let number = |position: usize| {
            let mut field = [0; 8];
            field.copy_from_slice(&bytes[position..position + 8]);
            u64::from_le_bytes(field)
        };
        let (_, header) = bytes.split_last_chunk()?;
        let base = Offset(number(16) as i64);
        Some(EarlyRecord { file: number(0), position: number(8), base, header: *header })
    }
}

/// The header of a WAL frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FrameHeader {
    pub(crate) kind: FrameKind,
    /// Whether this is the last frame of a group commit. The next frame then starts on a block
    /// boundary.
    pub(crate) is_group_end: bool,
    /// The epoch of the WAL file. A frame with a different epoch is stale data in a recycled file.
    pub(crate) epoch: u64,
    pub(crate) sequence: u64,
    pub(crate) id: TopicIdPartition,
    pub(crate) leader_epoch: LeaderEpoch,
    pub(crate) base_offset: Offset,
    pub(crate) last_offset: Offset,
    /// The highest sequence known to be synced when this frame was written.
    pub(crate) durable_through: u64,
    /// The sequence of the same partition's previous frame, or 0 if there is none.
    pub(crate) previous_sequence: u64,
    pub(crate) payload_bytes: u32,
}

impl FrameHeader {
    /// Encodes the header. On disk it is followed by `batch`, if there is one.
    pub(crate) fn encode(&self, batch: Option<&Entry>) -> [u8; FRAME_HEADER_BYTES] {
        let bytes = batch.map_or(0, Entry::len);
        assert!(
            bytes == self.payload_bytes as usize,
            "a WAL entry's payload has {bytes} bytes, but its header says {}",
            self.payload_bytes
        );
        debug_assert!(
            batch.is_none_or(has_valid_crc),
            "a batch with an invalid checksum reached the WAL writer"
        );
        self.encode_with(batch.map_or(&[][..], |entry| &entry.header[..BATCH_CRC_START]))
    }

    /// Encodes the header and the payload of an early frame.
    pub(crate) fn encode_early(
        &self,
        record: &EarlyRecord,
    ) -> ([u8; FRAME_HEADER_BYTES], [u8; EARLY_RECORD_BYTES]) {
        assert!(
            self.kind == FrameKind::Early,
            "a WAL entry of type {:?} cannot refer to a batch in a segment file",
            self.kind
        );
        assert!(
            self.payload_bytes as usize == EARLY_RECORD_BYTES,
            "a WAL entry's reference to a batch has {} bytes, expected {EARLY_RECORD_BYTES}",
            self.payload_bytes
        );
        let payload = record.encode();
        (self.encode_with(&payload), payload)
    }

    /// Encodes the header. `checksummed` is the part of the payload that the batch's own CRC does
    /// not cover.
    fn encode_with(&self, checksummed: &[u8]) -> [u8; FRAME_HEADER_BYTES] {
        let mut out = [0; FRAME_HEADER_BYTES];
        assert!(
            self.durable_through < self.sequence,
            "WAL entry {} reports entry {} as synced, but only earlier entries can be synced",
            self.sequence,
            self.durable_through
        );
        assert!(
            self.previous_sequence < self.sequence,
            "WAL entry {} names entry {} as its predecessor, but a predecessor must come earlier",
            self.sequence,
            self.previous_sequence
        );
        out[0..4].copy_from_slice(&MAGIC);
        out[4] = VERSION;
        out[5] = kind_number(self.kind);
        let flags = if self.is_group_end { FLAG_GROUP_END } else { 0 };
        put(&mut out, 6, flags.to_le_bytes());
        put(&mut out, field_position::EPOCH, self.epoch.to_le_bytes());
        put(&mut out, field_position::SEQUENCE, self.sequence.to_le_bytes());
        put(&mut out, field_position::TOPIC_ID, self.id.topic_id.0);
        put(&mut out, field_position::PARTITION, self.id.partition.to_le_bytes());
        put(&mut out, field_position::LEADER_EPOCH, self.leader_epoch.0.to_le_bytes());
        put(&mut out, field_position::BASE_OFFSET, self.base_offset.0.to_le_bytes());
        put(&mut out, field_position::LAST_OFFSET, self.last_offset.0.to_le_bytes());
        put(&mut out, field_position::DURABLE_THROUGH, self.durable_through.to_le_bytes());
        put(&mut out, field_position::PREVIOUS_SEQUENCE, self.previous_sequence.to_le_bytes());
        put(&mut out, field_position::PAYLOAD_BYTES, self.payload_bytes.to_le_bytes());
        let header_crc = crc32c(&[&out[..field_position::HEADER_CRC]]).to_le_bytes();
        put(&mut out, field_position::HEADER_CRC, header_crc);
        let payload_crc = crc32c(&[checksummed, &header_crc]);
        put(&mut out, field_position::PAYLOAD_CRC, payload_crc.to_le_bytes());
        out
    }
}

impl Frame for FrameHeader {
    const HEADER_BYTES: usize = FRAME_HEADER_BYTES;
    const MAGIC: [u8; 4] = MAGIC;
    const EPOCH_AT: usize = field_position::EPOCH;
    const SEQUENCE_AT: usize = field_position::SEQUENCE;

    fn read(bytes: &[u8]) -> Option<FrameHeader> {
        let bytes: &[u8; FRAME_HEADER_BYTES] = bytes.try_into().ok()?;
        if bytes[0..4] != MAGIC || bytes[4] != VERSION {
            return None;
        }
        if u32_at(bytes, field_position::HEADER_CRC)
            != crc32c(&[&bytes[..field_position::HEADER_CRC]])
        {
            return None;
        }
        let header = FrameHeader {
            kind: kind_of(bytes[5])?,
            is_group_end: u16::from_le_bytes(take(bytes, 6)) & FLAG_GROUP_END != 0,
            epoch: u64_at(bytes, field_position::EPOCH),
            sequence: u64_at(bytes, field_position::SEQUENCE),
            id: TopicIdPartition {
                topic_id: Uuid(take(bytes, field_position::TOPIC_ID)),
                partition: i32::from_le_bytes(take(bytes, field_position::PARTITION)),
            },
            leader_epoch: LeaderEpoch(i32::from_le_bytes(take(
                bytes,
                field_position::LEADER_EPOCH,
            ))),
            base_offset: Offset(i64::from_le_bytes(take(bytes, field_position::BASE_OFFSET))),
            last_offset: Offset(i64::from_le_bytes(take(bytes, field_position::LAST_OFFSET))),
            durable_through: u64_at(bytes, field_position::DURABLE_THROUGH),
            previous_sequence: u64_at(bytes, field_position::PREVIOUS_SEQUENCE),
            payload_bytes: u32_at(bytes, field_position::PAYLOAD_BYTES),
        };
        // Check the writer's invariants: `durable_through` is below the frame's own sequence, and
        // an append has a valid, non-empty offset range.
        let is_possible = header.sequence < SEQUENCE_END
            && header.durable_through < header.sequence
            && header.base_offset >= Offset::ZERO
            && (!header.kind.is_append()
                || (header.base_offset..Offset(i64::MAX)).contains(&header.last_offset));
        is_possible.then_some(header)
    }

    /// Verifies the payload's CRC. It includes the header's CRC, so a payload is valid only with
    /// its own header. Frames without a batch have no payload to verify.
    fn is_intact(header: &[u8], payload: &[u8]) -> bool {
        let header_crc = &header[field_position::HEADER_CRC..field_position::PAYLOAD_CRC];
        let matches_crc = |checksummed: &[u8]| {
            header[field_position::PAYLOAD_CRC..]
                == crc32c(&[checksummed, header_crc]).to_le_bytes()
        };
        match kind_of(header[5]) {
            Some(FrameKind::Append) => {
                let parts = payload.split_at_checked(BATCH_CRC_START);
                parts.is_some_and(|(checksummed, rest)| {
                    matches_crc(checksummed) && checksummed.ends_with(&batch_crc(&[rest]))
                })
            }
            Some(FrameKind::Early) => matches_crc(payload),
            _ => true,
        }
    }

    fn sequence(&self) -> u64 {
        self.sequence
    }

    fn durable_through(&self) -> u64 {
        self.durable_through
    }

    fn payload_bytes(&self) -> usize {
        self.payload_bytes as usize
    }
}

/// Computes a batch's CRC over the bytes after the CRC field, in the byte order of the batch
/// header.
fn batch_crc(rest: &[&[u8]]) -> [u8; 4] {
    crc32c(rest).to_be_bytes()
}

fn has_valid_crc(entry: &Entry) -> bool {
    let (checksummed, rest) = entry.header.split_at(BATCH_CRC_START);
    checksummed.ends_with(&batch_crc(&[rest, &entry.records]))
}

/// Returns the size of a frame with this payload size, including padding.
pub(crate) fn frame_bytes(payload_bytes: usize) -> usize {
    recovery::frame_bytes::<FrameHeader>(payload_bytes)
}

fn kind_number(kind: FrameKind) -> u8 {
    match kind {
        FrameKind::Append => 1,
        FrameKind::Truncate => 2,
        FrameKind::Reset => 3,
        FrameKind::Idle => 4,
        FrameKind::Early => 5,
    }
}

fn kind_of(number: u8) -> Option<FrameKind> {
    match number {
        1 => Some(FrameKind::Append),
        2 => Some(FrameKind::Truncate),
        3 => Some(FrameKind::Reset),
        4 => Some(FrameKind::Idle),
        5 => Some(FrameKind::Early),
        _ => None,
    }
}

fn u64_at(bytes: &[u8; FRAME_HEADER_BYTES], position: usize) -> u64 {
    u64::from_le_bytes(take(bytes, position))
}

fn u32_at(bytes: &[u8; FRAME_HEADER_BYTES], position: usize) -> u32 {
    u32::from_le_bytes(take(bytes, position))
}

fn take<const N: usize>(bytes: &[u8; FRAME_HEADER_BYTES], position: usize) -> [u8; N] {
    let mut field = [0; N];
    field.copy_from_slice(&bytes[position..position + N]);
    field
}

fn put<const N: usize>(bytes: &mut [u8; FRAME_HEADER_BYTES], position: usize, field: [u8; N]) {
    bytes[position..position + N].copy_from_slice(&field);
}

/// Builds an idle frame, which only records the durable sequence.
pub(crate) fn idle_frame(epoch: u64, sequence: u64, durable_through: u64) -> FrameHeader {
    FrameHeader {
        kind: FrameKind::Idle,
        is_group_end: true,
        epoch,
        sequence,
        id: TopicIdPartition::default(),
        leader_epoch: LeaderEpoch::NONE,
        base_offset: Offset::ZERO,
        last_offset: Offset::ZERO,
        durable_through,
        previous_sequence: 0,
        payload_bytes: 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::support::batch;

    /// Returns a batch of 99 bytes.
    fn entry() -> Entry {
        batch(Offset(100), 10, 38, 0x0706_0504_0302_0100)
    }

    fn payload() -> Vec<u8> {
        let entry = entry();
        [&entry.header[..], &entry.records].concat()
    }

    fn header() -> FrameHeader {
        FrameHeader {
            kind: FrameKind::Append,
            is_group_end: true,
            epoch: 0x1234_5678_9abc_def0,
            sequence: 77,
            id: TopicIdPartition { topic_id: Uuid([9; 16]), partition: 3 },
            leader_epoch: LeaderEpoch(5),
            base_offset: Offset(100),
            last_offset: Offset(109),
            durable_through: 76,
            previous_sequence: 70,
            payload_bytes: 99,
        }
    }

    #[test]
    fn a_frame_round_trips() {
        let bytes = header().encode(Some(&entry()));
        assert_eq!(FrameHeader::read(&bytes), Some(header()));
        assert!(FrameHeader::is_intact(&bytes, &payload()));
        assert_eq!(frame_bytes(payload().len()), 256);
    }

    #[test]
    fn a_flipped_bit_anywhere_in_a_payload_is_detected() {
        let header = header().encode(Some(&entry()));
        for bit in 0..payload().len() * 8 {
            let mut flipped = payload();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(!FrameHeader::is_intact(&header, &flipped), "bit {bit}");
        }
        assert!(!FrameHeader::is_intact(&header, &payload()[..20]));
        assert!(!FrameHeader::is_intact(&header, &[]));
    }

    #[test]
    fn a_frame_of_another_version_is_rejected() {
        for (version, is_frame) in [(1, false), (2, true), (3, false)] {
            let mut bytes = header().encode(Some(&entry()));
            bytes[4] = version;
            let header_crc = crc32c(&[&bytes[..field_position::HEADER_CRC]]).to_le_bytes();
            put(&mut bytes, field_position::HEADER_CRC, header_crc);
            assert_eq!(FrameHeader::read(&bytes).is_some(), is_frame, "version {version}");
        }
    }

    #[test]
    fn an_impossible_header_is_rejected_despite_a_valid_checksum() {
        let whole = header().encode(Some(&entry()));
        let (sequence, last) = (header().sequence, SEQUENCE_END - 1);
        let cases = [
            (field_position::SEQUENCE, last, true),
            (field_position::SEQUENCE, SEQUENCE_END, false),
            (field_position::DURABLE_THROUGH, sequence - 1, true),
            (field_position::DURABLE_THROUGH, sequence, false),
            (field_position::BASE_OFFSET, 109, true),
            (field_position::BASE_OFFSET, 110, false),
            (field_position::BASE_OFFSET, u64::MAX, false),
            (field_position::LAST_OFFSET, i64::MAX as u64, false),
        ];
        for (position, number, is_frame) in cases {
            let mut bytes = whole;
            bytes[position..position + 8].copy_from_slice(&number.to_le_bytes());
            let crc = crc32c(&[&bytes[..field_position::HEADER_CRC]]);
            bytes[field_position::HEADER_CRC..field_position::HEADER_CRC + 4]
                .copy_from_slice(&crc.to_le_bytes());
            assert_eq!(FrameHeader::read(&bytes).is_some(), is_frame, "{number} at {position}");
        }
    }

    #[test]
    fn a_flipped_bit_anywhere_in_a_header_is_detected() {
        let bytes = header().encode(Some(&entry()));
        for bit in 0..FRAME_HEADER_BYTES * 8 {
            let mut flipped = bytes;
            flipped[bit / 8] ^= 1 << (bit % 8);
            let is_seen = FrameHeader::read(&flipped).is_none()
                || !FrameHeader::is_intact(&flipped, &payload());
            assert!(is_seen, "bit {bit}");
        }
    }
}
