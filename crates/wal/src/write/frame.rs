//! The bytes of one frame: what happened to one partition, and what was on disk by then.
//!
//! `docs/formats.md` holds the same table for those who read the bytes.
//!
//! A batch brings a checksum of almost all its bytes, which was compared or computed before it came
//! here. The frame's own covers that checksum and what lies before it, so that no byte is summed
//! twice, and a byte that changed in memory on its way is found too.

use tidelog_journal::{
    chain::COUNT_END,
    checksum::crc32c,
    recovery::{self, Frame},
};
use tidelog_types::{
    BATCH_HEADER_LEN, Entry, LeaderEpoch, Offset, TopicIdPartition, Uuid,
    batch_header::BATCH_CRC_START,
};

/// No log gets there. What claims a sequence from here on is refused: a recovery that believed it
/// would go on in a file that the next one calls impossible.
pub(crate) const SEQUENCE_END: u64 = COUNT_END / 2;
/// Bytes of a frame header; the payload follows.
pub(crate) const FRAME_HEADER_BYTES: usize = 96;

const MAGIC: [u8; 4] = *b"TLFR";
const VERSION: u8 = 2;
const FLAG_GROUP_END: u16 = 1;

mod at {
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

/// What a frame does to its partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FrameKind {
    /// Appends the batch in its payload.
    Append,
    /// Appends a batch that lies in an early file. Its payload says where.
    Early,
    /// Takes back everything from the base offset on.
    Truncate,
    /// Takes everything back and goes on at the base offset.
    Reset,
    /// Nothing: it carries `durable_through`.
    Idle,
}

impl FrameKind {
    /// Whether it adds a batch, wherever that lies.
    pub(crate) fn is_append(self) -> bool {
        matches!(self, FrameKind::Append | FrameKind::Early)
    }
}

/// Bytes of an [`EarlyRecord`].
pub(crate) const EARLY_RECORD_BYTES: usize = 24 + BATCH_HEADER_LEN;

/// Where an early batch lies, and what it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EarlyRecord {
    /// The number of the early file.
    pub(crate) file: u64,
    /// Where the batch begins in it, in bytes.
    pub(crate) position: u64,
    /// The first offset in the file: that of its segment.
    pub(crate) base: Offset,
    /// The batch's header. The checksum in it covers the records.
    pub(crate) header: [u8; BATCH_HEADER_LEN],
}

impl EarlyRecord {
    /// Tells its file from others that had the same number before.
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
        let number = |at: usize| {
            let mut field = [0; 8];
            field.copy_from_slice(&bytes[at..at + 8]);
            u64::from_le_bytes(field)
        };
        let (_, header) = bytes.split_last_chunk()?;
        let base = Offset(number(16) as i64);
        Some(EarlyRecord { file: number(0), position: number(8), base, header: *header })
    }
}

/// A frame without its payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FrameHeader {
    pub(crate) kind: FrameKind,
    /// The next frame, if any, starts on the next block boundary.
    pub(crate) is_group_end: bool,
    /// Epoch of the file: a frame with another one is not a frame.
    pub(crate) epoch: u64,
    pub(crate) sequence: u64,
    pub(crate) id: TopicIdPartition,
    pub(crate) leader_epoch: LeaderEpoch,
    pub(crate) base_offset: Offset,
    pub(crate) last_offset: Offset,
    /// The last sequence that was known synced when this was written.
    pub(crate) durable_through: u64,
    /// Sequence of the same partition's frame before this one, 0 if there was none.
    pub(crate) previous_sequence: u64,
    pub(crate) payload_bytes: u32,
}

impl FrameHeader {
    /// Writes the header. The batch, if it has one, follows it on disk.
    pub(crate) fn encode(&self, batch: Option<&Entry>) -> [u8; FRAME_HEADER_BYTES] {
        let bytes = batch.map_or(0, Entry::len);
        assert!(bytes == self.payload_bytes as usize, "a frame states its payload's length");
        debug_assert!(batch.is_none_or(has_its_crc), "a batch that comes here has its checksum");
        self.encode_with(batch.map_or(&[][..], |entry| &entry.header[..BATCH_CRC_START]))
    }

    /// Writes the header of an early frame, and its payload.
    pub(crate) fn encode_early(
        &self,
        record: &EarlyRecord,
    ) -> ([u8; FRAME_HEADER_BYTES], [u8; EARLY_RECORD_BYTES]) {
        assert!(self.kind == FrameKind::Early, "only an early frame says where its batch lies");
        assert!(self.payload_bytes as usize == EARLY_RECORD_BYTES, "it says that and no more");
        let payload = record.encode();
        (self.encode_with(&payload), payload)
    }

    /// `vouched` is the part of the payload that no checksum in it covers.
    fn encode_with(&self, vouched: &[u8]) -> [u8; FRAME_HEADER_BYTES] {
        let mut out = [0; FRAME_HEADER_BYTES];
        assert!(self.durable_through < self.sequence, "a frame vouches for those before it");
        assert!(self.previous_sequence < self.sequence, "a link points back");
        out[0..4].copy_from_slice(&MAGIC);
        out[4] = VERSION;
        out[5] = kind_number(self.kind);
        let flags = if self.is_group_end { FLAG_GROUP_END } else { 0 };
        put(&mut out, 6, flags.to_le_bytes());
        put(&mut out, at::EPOCH, self.epoch.to_le_bytes());
        put(&mut out, at::SEQUENCE, self.sequence.to_le_bytes());
        put(&mut out, at::TOPIC_ID, self.id.topic_id.0);
        put(&mut out, at::PARTITION, self.id.partition.to_le_bytes());
        put(&mut out, at::LEADER_EPOCH, self.leader_epoch.0.to_le_bytes());
        put(&mut out, at::BASE_OFFSET, self.base_offset.0.to_le_bytes());
        put(&mut out, at::LAST_OFFSET, self.last_offset.0.to_le_bytes());
        put(&mut out, at::DURABLE_THROUGH, self.durable_through.to_le_bytes());
        put(&mut out, at::PREVIOUS_SEQUENCE, self.previous_sequence.to_le_bytes());
        put(&mut out, at::PAYLOAD_BYTES, self.payload_bytes.to_le_bytes());
        let header_crc = crc32c(&[&out[..at::HEADER_CRC]]).to_le_bytes();
        put(&mut out, at::HEADER_CRC, header_crc);
        let payload_crc = crc32c(&[vouched, &header_crc]);
        put(&mut out, at::PAYLOAD_CRC, payload_crc.to_le_bytes());
        out
    }
}

impl Frame for FrameHeader {
    const HEADER_BYTES: usize = FRAME_HEADER_BYTES;
    const MAGIC: [u8; 4] = MAGIC;
    const EPOCH_AT: usize = at::EPOCH;
    const SEQUENCE_AT: usize = at::SEQUENCE;

    fn read(bytes: &[u8]) -> Option<FrameHeader> {
        let bytes: &[u8; FRAME_HEADER_BYTES] = bytes.try_into().ok()?;
        if bytes[0..4] != MAGIC || bytes[4] != VERSION {
            return None;
        }
        if u32_at(bytes, at::HEADER_CRC) != crc32c(&[&bytes[..at::HEADER_CRC]]) {
            return None;
        }
        let header = FrameHeader {
            kind: kind_of(bytes[5])?,
            is_group_end: u16::from_le_bytes(take(bytes, 6)) & FLAG_GROUP_END != 0,
            epoch: u64_at(bytes, at::EPOCH),
            sequence: u64_at(bytes, at::SEQUENCE),
            id: TopicIdPartition {
                topic_id: Uuid(take(bytes, at::TOPIC_ID)),
                partition: i32::from_le_bytes(take(bytes, at::PARTITION)),
            },
            leader_epoch: LeaderEpoch(i32::from_le_bytes(take(bytes, at::LEADER_EPOCH))),
            base_offset: Offset(i64::from_le_bytes(take(bytes, at::BASE_OFFSET))),
            last_offset: Offset(i64::from_le_bytes(take(bytes, at::LAST_OFFSET))),
            durable_through: u64_at(bytes, at::DURABLE_THROUGH),
            previous_sequence: u64_at(bytes, at::PREVIOUS_SEQUENCE),
            payload_bytes: u32_at(bytes, at::PAYLOAD_BYTES),
        };
        // As they were written: a frame vouches for those before it, and a batch holds something.
        let is_possible = header.sequence < SEQUENCE_END
            && header.durable_through < header.sequence
            && header.base_offset >= Offset::ZERO
            && (!header.kind.is_append()
                || (header.base_offset..Offset(i64::MAX)).contains(&header.last_offset));
        is_possible.then_some(header)
    }

    /// The header's CRC is part of the payload's, so that a payload cannot be found under another
    /// header. Frames without a batch say everything in their header.
    fn is_whole(header: &[u8], payload: &[u8]) -> bool {
        let header_crc = &header[at::HEADER_CRC..at::PAYLOAD_CRC];
        let is_vouched = |vouched: &[u8]| {
            header[at::PAYLOAD_CRC..] == crc32c(&[vouched, header_crc]).to_le_bytes()
        };
        match kind_of(header[5]) {
            Some(FrameKind::Append) => {
                let parts = payload.split_at_checked(BATCH_CRC_START);
                parts.is_some_and(|(vouched, rest)| {
                    is_vouched(vouched) && vouched.ends_with(&batch_crc(&[rest]))
                })
            }
            Some(FrameKind::Early) => is_vouched(payload),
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

/// The checksum of what follows it in a batch, as it stands there.
fn batch_crc(rest: &[&[u8]]) -> [u8; 4] {
    crc32c(rest).to_be_bytes()
}

fn has_its_crc(entry: &Entry) -> bool {
    let (vouched, rest) = entry.header.split_at(BATCH_CRC_START);
    vouched.ends_with(&batch_crc(&[rest, &entry.records]))
}

/// Bytes of a frame with a payload of this many bytes, padding included.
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

fn u64_at(bytes: &[u8; FRAME_HEADER_BYTES], at: usize) -> u64 {
    u64::from_le_bytes(take(bytes, at))
}

fn u32_at(bytes: &[u8; FRAME_HEADER_BYTES], at: usize) -> u32 {
    u32::from_le_bytes(take(bytes, at))
}

fn take<const N: usize>(bytes: &[u8; FRAME_HEADER_BYTES], at: usize) -> [u8; N] {
    let mut field = [0; N];
    field.copy_from_slice(&bytes[at..at + N]);
    field
}

fn put<const N: usize>(bytes: &mut [u8; FRAME_HEADER_BYTES], at: usize, field: [u8; N]) {
    bytes[at..at + N].copy_from_slice(&field);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::support::batch;

    /// 99 bytes.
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
    fn a_frame_reads_back() {
        let bytes = header().encode(Some(&entry()));
        assert_eq!(FrameHeader::read(&bytes), Some(header()));
        assert!(FrameHeader::is_whole(&bytes, &payload()));
        assert_eq!(frame_bytes(payload().len()), 256);
    }

    #[test]
    fn a_flipped_bit_anywhere_in_a_payload_is_seen() {
        let header = header().encode(Some(&entry()));
        for bit in 0..payload().len() * 8 {
            let mut flipped = payload();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(!FrameHeader::is_whole(&header, &flipped), "bit {bit}");
        }
        assert!(!FrameHeader::is_whole(&header, &payload()[..20]));
        assert!(!FrameHeader::is_whole(&header, &[]));
    }

    #[test]
    fn a_frame_of_another_version_is_not_a_frame() {
        for (version, is_frame) in [(1, false), (2, true), (3, false)] {
            let mut bytes = header().encode(Some(&entry()));
            bytes[4] = version;
            let header_crc = crc32c(&[&bytes[..at::HEADER_CRC]]).to_le_bytes();
            put(&mut bytes, at::HEADER_CRC, header_crc);
            assert_eq!(FrameHeader::read(&bytes).is_some(), is_frame, "version {version}");
        }
    }

    #[test]
    fn a_header_that_cannot_be_is_no_frame_though_its_checksum_is_right() {
        let whole = header().encode(Some(&entry()));
        let (sequence, last) = (header().sequence, SEQUENCE_END - 1);
        let cases = [
            (at::SEQUENCE, last, true),
            (at::SEQUENCE, SEQUENCE_END, false),
            (at::DURABLE_THROUGH, sequence - 1, true),
            (at::DURABLE_THROUGH, sequence, false),
            (at::BASE_OFFSET, 109, true),
            (at::BASE_OFFSET, 110, false),
            (at::BASE_OFFSET, u64::MAX, false),
            (at::LAST_OFFSET, i64::MAX as u64, false),
        ];
        for (place, number, is_frame) in cases {
            let mut bytes = whole;
            bytes[place..place + 8].copy_from_slice(&number.to_le_bytes());
            let crc = crc32c(&[&bytes[..at::HEADER_CRC]]);
            bytes[at::HEADER_CRC..at::HEADER_CRC + 4].copy_from_slice(&crc.to_le_bytes());
            assert_eq!(FrameHeader::read(&bytes).is_some(), is_frame, "{number} at {place}");
        }
    }

    #[test]
    fn a_flipped_bit_anywhere_in_a_header_is_seen() {
        let bytes = header().encode(Some(&entry()));
        for bit in 0..FRAME_HEADER_BYTES * 8 {
            let mut flipped = bytes;
            flipped[bit / 8] ^= 1 << (bit % 8);
            let is_seen = FrameHeader::read(&flipped).is_none()
                || !FrameHeader::is_whole(&flipped, &payload());
            assert!(is_seen, "bit {bit}");
        }
    }
}
