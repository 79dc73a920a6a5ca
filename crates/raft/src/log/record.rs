//! The on-disk format of a Raft log record: a 64-byte header, the payload, and zero padding to a
//! multiple of 64.
//!
//! The file's random epoch ties a record to its file, the sequence gives its order, and two
//! checksums protect it. `durable_through` is the highest sequence that was synced when the record
//! was written.

use bytes::{Buf as _, BufMut as _, Bytes};
use protobuf::Message as _;
use raft::eraftpb::{ConfState, Entry, EntryType, HardState};
use tidelog_journal::{
    checksum::crc32c,
    recovery::{FRAME_ALIGN, Frame, frame_bytes},
};

/// Length of a record's header.
const HEADER_BYTES: usize = 64;
/// The first four bytes of a record.
const MAGIC: [u8; 4] = *b"TRL1";
/// The position of the payload's checksum in the header.
const PAYLOAD_CRC_AT: usize = 56;
/// The position of the header's own checksum, which covers all bytes before it.
const HEADER_CRC_AT: usize = 60;
/// Length of an entry's fixed part in an append record.
const ENTRY_HEADER_LEN: usize = 20;

/// The decoded contents of one log record.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Record {
    /// The end of the log at the time when this file was started.
    LogEnd {
        /// The last index.
        index: u64,
        /// The term of the last entry.
        term: u64,
    },
    /// Entries in order. They replace any existing entries from the first one's index on.
    Append(Vec<Entry>),
    /// Term, vote and commit index.
    HardState(HardState),
    /// Records that a snapshot file is durable. If the log does not contain the snapshot's last
    /// entry, the log restarts after it.
    SnapshotMarker {
        /// The last index that the snapshot includes.
        index: u64,
        /// The term of the snapshot's last entry.
        term: u64,
        /// The group's members at that index.
        conf_state: ConfState,
    },
    /// The log begins after this index.
    TruncatePrefix {
        /// The truncated index.
        index: u64,
        /// The term of the entry at the truncated index.
        term: u64,
    },
}

/// The header fields that locate a record in the log, and that say how much of the log was already
/// synced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RecordStamp {
    /// The Raft group.
    pub(crate) group: u32,
    /// The random epoch of the file.
    pub(crate) file_epoch: u64,
    /// The record's sequence number, one higher than that of the previous record.
    pub(crate) sequence: u64,
    /// The highest sequence known to be synced when this record was written.
    pub(crate) durable_through: u64,
}

/// The header of a record that was read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RecordHeader {
    pub(crate) stamp: RecordStamp,
    kind: u8,
    payload_bytes: u32,
}

impl Record {
    fn kind(&self) -> u8 {
        match self {
            Record::Append(_) => 1,
            Record::HardState(_) => 2,
            Record::SnapshotMarker { .. } => 3,
            Record::TruncatePrefix { .. } => 4,
            Record::LogEnd { .. } => 5,
        }
    }

    /// Adds the record to a buffer whose length is a multiple of [`FRAME_ALIGN`].
    pub(crate) fn encode(&self, stamp: RecordStamp, buffer: &mut Vec<u8>) {
        let start = buffer.len();
        assert!(
            start.is_multiple_of(FRAME_ALIGN),
            "Raft record position {start} is not a multiple of {FRAME_ALIGN}"
        );
        buffer.resize(start + HEADER_BYTES, 0);
        self.encode_payload(buffer);
        let payload_at = start + HEADER_BYTES;
        let length = u32::try_from(buffer.len() - payload_at)
            .expect("a Raft record must be smaller than 4 GiB");
        let payload_crc = crc32c(&[&buffer[payload_at..]]);
        let mut header = Vec::with_capacity(HEADER_BYTES);
        header.put_slice(&MAGIC);
        header.put_u32_le(u32::from(self.kind()));
        header.put_u32_le(stamp.group);
        header.put_u32_le(length);
        header.put_u64_le(stamp.file_epoch);
        header.put_u64_le(stamp.sequence);
        header.put_u64_le(stamp.durable_through);
        header.put_u128_le(0);
        assert!(
            header.len() == PAYLOAD_CRC_AT,
            "a Raft record's payload checksum is at byte {}, expected {PAYLOAD_CRC_AT}",
            header.len()
        );
        header.put_u32_le(payload_crc);
        assert!(
            header.len() == HEADER_CRC_AT,
            "a Raft record's header checksum is at byte {}, expected {HEADER_CRC_AT}",
            header.len()
        );
        header.put_u32_le(crc32c(&[&header]));
        buffer[start..payload_at].copy_from_slice(&header);
        buffer.resize(buffer.len().next_multiple_of(FRAME_ALIGN), 0);
    }

    fn encode_payload(&self, buffer: &mut Vec<u8>) {
        match self {
            Record::Append(entries) => encode_entries(entries, buffer),
            Record::HardState(state) => {
                buffer.put_u64_le(state.term);
                buffer.put_u64_le(state.vote);
                buffer.put_u64_le(state.commit);
            }
            Record::SnapshotMarker { index, term, conf_state } => {
                buffer.put_u64_le(*index);
                buffer.put_u64_le(*term);
                let written = conf_state.write_to_vec(buffer);
                assert!(written.is_ok(), "cannot encode a Raft record in memory: {written:?}");
            }
            Record::TruncatePrefix { index, term } | Record::LogEnd { index, term } => {
                buffer.put_u64_le(*index);
                buffer.put_u64_le(*term);
            }
        }
    }

    /// Decodes a record's payload. Returns `None` if the checksums match but the payload is
    /// invalid: an unknown kind from a newer version, or a bug in the writer.
    pub(crate) fn decode(header: &RecordHeader, mut payload: Bytes) -> Option<Record> {
        if header.kind == 1 {
            return decode_entries(payload).map(Record::Append);
        }
        let (first, second) = (payload.try_get_u64_le().ok()?, payload.try_get_u64_le().ok()?);
        let record = match header.kind {
            2 => {
                let commit = payload.try_get_u64_le().ok()?;
                Record::HardState(HardState {
                    term: first,
                    vote: second,
                    commit,
                    ..HardState::new()
                })
            }
            3 => {
                let conf_state = ConfState::parse_from_carllerche_bytes(&payload).ok()?;
                payload.clear();
                Record::SnapshotMarker { index: first, term: second, conf_state }
            }
            4 => Record::TruncatePrefix { index: first, term: second },
            5 => Record::LogEnd { index: first, term: second },
            _ => return None,
        };
        payload.is_empty().then_some(record)
    }
}

impl RecordHeader {
    /// Parses the record at the start of `bytes` into header and payload. Returns `None` if there
    /// is no intact record. The caller must check group, epoch and sequence.
    pub(crate) fn parse_intact(bytes: &Bytes) -> Option<(RecordHeader, Bytes)> {
        let header = bytes.get(..HEADER_BYTES)?;
        let found = RecordHeader::read(header)?;
        let payload_end = HEADER_BYTES + found.payload_bytes();
        let payload = bytes.get(HEADER_BYTES..payload_end)?;
        let is_whole = RecordHeader::is_intact(header, payload);
        is_whole.then(|| (found, bytes.slice(HEADER_BYTES..payload_end)))
    }

    /// Returns the size of header, payload and padding, in bytes.
    pub(crate) fn bytes_in_file(&self) -> usize {
        frame_bytes::<RecordHeader>(self.payload_bytes())
    }
}

impl Frame for RecordHeader {
    const HEADER_BYTES: usize = HEADER_BYTES;
    const MAGIC: [u8; 4] = MAGIC;
    const EPOCH_AT: usize = 16;
    const SEQUENCE_AT: usize = 24;

    fn read(header: &[u8]) -> Option<RecordHeader> {
        // Check the magic first, because most candidate positions hold only zeros.
        if !header.starts_with(&MAGIC)
            || field(header, HEADER_CRC_AT) != crc32c(&[&header[..HEADER_CRC_AT]])
        {
            return None;
        }
        let wide =
            |at: usize| u64::from(field(header, at)) | u64::from(field(header, at + 4)) << 32;
        let stamp = RecordStamp {
            group: field(header, 8),
            file_epoch: wide(Self::EPOCH_AT),
            sequence: wide(Self::SEQUENCE_AT),
            durable_through: wide(32),
        };
        let kind = u8::try_from(field(header, 4)).ok()?;
        Some(RecordHeader { stamp, kind, payload_bytes: field(header, 12) })
    }

    fn is_intact(header: &[u8], payload: &[u8]) -> bool {
        field(header, PAYLOAD_CRC_AT) == crc32c(&[payload])
    }

    fn sequence(&self) -> u64 {
        self.stamp.sequence
    }

    fn durable_through(&self) -> u64 {
        self.stamp.durable_through
    }

    fn payload_bytes(&self) -> usize {
        self.payload_bytes as usize
    }
}

fn field(header: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]])
}

/// Bytes that an append record of these entries takes, header and padding included.
pub(crate) fn append_bytes(entries: &[Entry]) -> u64 {
    let payload: usize = entries.iter().map(entry_payload_bytes).sum();
    frame_bytes::<RecordHeader>(16 + payload) as u64
}

/// Bytes that one entry takes in an append record.
pub(crate) fn entry_payload_bytes(entry: &Entry) -> usize {
    ENTRY_HEADER_LEN + entry.data.len() + entry.context.len()
}

fn encode_entries(entries: &[Entry], buffer: &mut Vec<u8>) {
    assert!(!entries.is_empty(), "an append to the Raft log must have at least one entry");
    buffer.put_u64_le(entries[0].index);
    buffer.put_u64_le(entries.len() as u64);
    for (expected, entry) in (entries[0].index..).zip(entries) {
        assert!(
            entry.index == expected,
            "a Raft entry has index {}, expected {expected}",
            entry.index
        );
        let length = |bytes: &Bytes| {
            u32::try_from(bytes.len()).expect("a Raft entry must be smaller than 4 GiB")
        };
        buffer.put_u64_le(entry.term);
        buffer.put_u32_le(entry.entry_type as u32);
        buffer.put_u32_le(length(&entry.data));
        buffer.put_u32_le(length(&entry.context));
        buffer.put_slice(&entry.data);
        buffer.put_slice(&entry.context);
    }
}

/// Decodes the entries of an append record as zero-copy slices of the payload.
fn decode_entries(mut payload: Bytes) -> Option<Vec<Entry>> {
    let first = payload.try_get_u64_le().ok()?;
    let count = payload.try_get_u64_le().ok()?;
    let most = (payload.len() / ENTRY_HEADER_LEN) as u64;
    if count == 0 || count > most || first == 0 {
        return None;
    }
    let mut entries = Vec::with_capacity(count as usize);
    for index in (first..).take(count as usize) {
        entries.push(decode_entry(index, &mut payload)?);
    }
    payload.is_empty().then_some(entries)
}

fn decode_entry(index: u64, payload: &mut Bytes) -> Option<Entry> {
    let term = payload.try_get_u64_le().ok()?;
    let entry_type = match payload.try_get_u32_le().ok()? {
        0 => EntryType::EntryNormal,
        1 => EntryType::EntryConfChange,
        2 => EntryType::EntryConfChangeV2,
        _ => return None,
    };
    let data_len = payload.try_get_u32_le().ok()? as usize;
    let context_len = payload.try_get_u32_le().ok()? as usize;
    if payload.len() < data_len.checked_add(context_len)? {
        return None;
    }
    let (data, context) = (payload.split_to(data_len), payload.split_to(context_len));
    Some(Entry { entry_type, term, index, data, context, ..Entry::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn examples() -> Vec<Record> {
        let entry = |index, data: &'static [u8], context: &'static [u8]| Entry {
            index,
            term: 3,
            data: data.into(),
            context: context.into(),
            ..Entry::default()
        };
        let mut change = entry(9, b"change", b"why");
        change.entry_type = EntryType::EntryConfChangeV2;
        vec![
            Record::LogEnd { index: 6, term: 2 },
            Record::Append(vec![entry(7, b"", b""), entry(8, &[1; 200], b""), change]),
            Record::HardState(HardState { term: 3, vote: 2, commit: 8, ..HardState::new() }),
            Record::SnapshotMarker {
                index: 8,
                term: 3,
                conf_state: ConfState { voters: vec![1, 2, 3], ..ConfState::default() },
            },
            Record::TruncatePrefix { index: 4, term: 1 },
        ]
    }

    fn stamp(sequence: u64) -> RecordStamp {
        RecordStamp { group: 0, file_epoch: 0xfeed, sequence, durable_through: sequence - 1 }
    }

    #[test]
    fn every_record_reads_back_as_written() {
        for (sequence, record) in (1..).zip(examples()) {
            let mut buffer = Vec::new();
            record.encode(stamp(sequence), &mut buffer);
            let bytes = Bytes::from(buffer.clone());
            let (header, payload) = RecordHeader::parse_intact(&bytes).expect("a record");
            assert_eq!(header.stamp, stamp(sequence));
            assert_eq!(header.bytes_in_file(), buffer.len());
            assert_eq!(Record::decode(&header, payload), Some(record));
        }
    }

    #[test]
    fn the_size_of_an_append_is_known_before_it_is_written() {
        let Record::Append(entries) = &examples()[1] else { panic!("the second example") };
        let mut buffer = Vec::new();
        Record::Append(entries.clone()).encode(stamp(1), &mut buffer);
        assert_eq!(append_bytes(entries), buffer.len() as u64);
    }

    #[test]
    fn no_flipped_bit_reads_as_a_record() {
        for record in examples() {
            let mut buffer = Vec::new();
            record.encode(stamp(1), &mut buffer);
            let bytes = Bytes::from(buffer.clone());
            let (_, payload) = RecordHeader::parse_intact(&bytes).expect("a record");
            for bit in 0..(HEADER_BYTES + payload.len()) * 8 {
                let mut flipped = buffer.clone();
                flipped[bit / 8] ^= 1 << (bit % 8);
                let read = RecordHeader::parse_intact(&Bytes::from(flipped));
                assert!(read.is_none(), "bit {bit}");
            }
        }
    }

    #[test]
    fn truncated_or_unknown_payloads_do_not_decode() {
        let good = examples();
        let mut buffer = Vec::new();
        good[1].encode(stamp(1), &mut buffer);
        let (header, payload) = RecordHeader::parse_intact(&Bytes::from(buffer)).expect("a record");
        for length in 0..payload.len() {
            let short = payload.slice(..length);
            assert_eq!(Record::decode(&header, short), None, "{length} bytes");
        }
        let unknown = RecordHeader { kind: 99, ..header };
        assert_eq!(Record::decode(&unknown, payload), None);
    }
}
