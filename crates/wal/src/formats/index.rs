//! The format of a segment's sparse offset and time index.
//!
//! Pure. Each entry covers an *interval*: adjacent batches totalling at least
//! `index.interval.bytes`. It supports lookups by offset and by timestamp, and holds a checksum
//! over the batches' headers. That checksum is needed because a batch's CRC covers neither its
//! offset nor its leader epoch, and because a lost write can expose older batches that are valid in
//! themselves.

use tidelog_journal::checksum::crc32c;
use tidelog_types::{BATCH_HEADER_LEN, BatchHeader, Offset};

/// The size of an index entry, and of the index file's header.
pub(crate) const ENTRY_BYTES: usize = 32;

const MAGIC: [u8; 4] = *b"TLix";
const VERSION: u16 = 1;
/// The flag in the index header that says every batch header in the segment has a reliable max
/// timestamp. The release that trusted every batch header wrote 0 here.
const HAS_MAX_TIMESTAMPS: u16 = 1;

/// The adjacent batches that one index entry covers. An offset gap left by compaction belongs to
/// the interval of the batch after it, so intervals are contiguous.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct IndexInterval {
    /// The interval's first offset.
    pub(crate) base: Offset,
    /// The interval's end offset (exclusive).
    pub(crate) next: Offset,
    /// The byte position of the interval's first batch in the segment file.
    pub(crate) position: u64,
    /// The total size of the interval's batches.
    pub(crate) bytes: u64,
    /// A chained checksum over the headers of the interval's batches.
    pub(crate) headers_checksum: u32,
    /// The largest timestamp in the segment's batch headers up to the end of this interval.
    pub(crate) max_timestamp: i64,
    /// Whether all batch headers in the interval are known to have a reliable max timestamp. This
    /// is not stored per entry: the index header has one flag for the whole segment.
    pub(crate) has_max_timestamps: bool,
}

impl IndexInterval {
    /// Returns the empty first interval of a segment.
    pub(crate) fn first(base: Offset) -> IndexInterval {
        IndexInterval {
            base,
            next: base,
            position: 0,
            bytes: 0,
            headers_checksum: 0,
            max_timestamp: i64::MIN,
            has_max_timestamps: true,
        }
    }

    /// Returns the empty interval that follows this one.
    pub(crate) fn following(&self) -> IndexInterval {
        IndexInterval {
            base: self.next,
            position: self.end_position(),
            bytes: 0,
            headers_checksum: 0,
            has_max_timestamps: true,
            ..*self
        }
    }

    /// Returns an interval from this empty interval up to the empty interval `end`, with an invalid
    /// checksum so that every read in it fails.
    pub(crate) fn damaged_up_to(&self, end: &IndexInterval) -> IndexInterval {
        assert!(
            self.bytes == 0 && end.bytes == 0,
            "the index entries that mark the start and end of a damaged range must be empty, but \
             cover {} and {} bytes",
            self.bytes,
            end.bytes
        );
        let bytes = end.position - self.position;
        IndexInterval {
            base: self.base,
            position: self.position,
            bytes,
            headers_checksum: !0,
            ..*end
        }
    }

    /// Returns the byte position just after the interval's last batch.
    pub(crate) fn end_position(&self) -> u64 {
        self.position + self.bytes
    }

    /// Extends the interval by the next batch.
    pub(crate) fn add(&mut self, header: &[u8; BATCH_HEADER_LEN], batch_header: &BatchHeader) {
        assert!(
            batch_header.base_offset >= self.next,
            "a batch at offset {} overlaps the index, which ends at {}",
            batch_header.base_offset,
            self.next
        );
        self.next = batch_header.next_offset();
        self.bytes += batch_header.batch_bytes() as u64;
        self.headers_checksum = chain_checksum(self.headers_checksum, header);
        // A batch emptied by compaction keeps its timestamp but has no record with it.
        if batch_header.records_count > 0 {
            self.max_timestamp = self.max_timestamp.max(batch_header.latest_timestamp());
            self.has_max_timestamps &= !batch_header.may_hide_max_timestamp();
        }
    }

    /// Encodes the interval as an index entry. `ordinal` is the entry's zero-based number in the
    /// index.
    pub(crate) fn encode(&self, segment_base: Offset, ordinal: u64) -> [u8; ENTRY_BYTES] {
        let relative = |offset: Offset| (offset.0 - segment_base.0) as u32;
        assert!(
            self.end_position() <= u64::from(u32::MAX),
            "a segment of {} bytes exceeds the 4 GiB that its index can address",
            self.end_position()
        );
        let mut bytes = [0; ENTRY_BYTES];
        bytes[0..4].copy_from_slice(&relative(self.base).to_be_bytes());
        bytes[4..8].copy_from_slice(&relative(self.next).to_be_bytes());
        bytes[8..12].copy_from_slice(&(self.position as u32).to_be_bytes());
        bytes[12..16].copy_from_slice(&(self.bytes as u32).to_be_bytes());
        bytes[16..24].copy_from_slice(&self.max_timestamp.to_be_bytes());
        bytes[24..28].copy_from_slice(&self.headers_checksum.to_be_bytes());
        let checksum = entry_checksum(&bytes, segment_base, ordinal);
        bytes[28..].copy_from_slice(&checksum.to_be_bytes());
        bytes
    }

    /// Decodes an index entry. Returns `None` if its checksum does not match this segment and
    /// ordinal.
    pub(crate) fn decode(
        bytes: &[u8; ENTRY_BYTES],
        segment_base: Offset,
        ordinal: u64,
    ) -> Option<IndexInterval> {
        let word = |position: usize| {
            u32::from_be_bytes([
                bytes[position],
                bytes[position + 1],
                bytes[position + 2],
                bytes[position + 3],
            ])
        };
        if word(28) != entry_checksum(bytes, segment_base, ordinal) {
            return None;
        }
        let max_timestamp = (u64::from(word(16)) << 32 | u64::from(word(20))) as i64;
        Some(IndexInterval {
            base: segment_base.plus(i64::from(word(0))),
            next: segment_base.plus(i64::from(word(4))),
            position: u64::from(word(8)),
            bytes: u64::from(word(12)),
            headers_checksum: word(24),
            max_timestamp,
            has_max_timestamps: false,
        })
    }
}

/// Encodes the index file's header: magic, version, the max timestamps flag, the segment's base
/// offset, and a checksum.
pub(crate) fn file_header(segment_base: Offset, has_max_timestamps: bool) -> [u8; ENTRY_BYTES] {
    let mut bytes = [0; ENTRY_BYTES];
    bytes[..4].copy_from_slice(&MAGIC);
    bytes[4..6].copy_from_slice(&VERSION.to_be_bytes());
    bytes[6..8]
        .copy_from_slice(&(if has_max_timestamps { HAS_MAX_TIMESTAMPS } else { 0 }).to_be_bytes());
    bytes[8..16].copy_from_slice(&segment_base.0.to_be_bytes());
    let checksum = crc32c(&[&bytes[..28]]);
    bytes[28..].copy_from_slice(&checksum.to_be_bytes());
    bytes
}

/// Returns whether the index header is valid but of another format or version. A damaged header
/// returns false, because each entry has its own checksum.
pub(crate) fn is_unknown_format(header: &[u8; ENTRY_BYTES]) -> bool {
    has_valid_checksum(header) && (header[..4] != MAGIC || header[4..6] != VERSION.to_be_bytes())
}

/// Returns whether the index header says that all the segment's batch headers have a reliable max
/// timestamp.
pub(crate) fn has_max_timestamps(header: &[u8; ENTRY_BYTES]) -> bool {
    has_valid_checksum(header) && header[6..8] == HAS_MAX_TIMESTAMPS.to_be_bytes()
}

fn has_valid_checksum(header: &[u8; ENTRY_BYTES]) -> bool {
    crc32c(&[&header[..28]]).to_be_bytes() == header[28..]
}

/// Returns the byte position of entry number `ordinal` in the index file.
pub(crate) fn entry_position(ordinal: u64) -> u64 {
    (ordinal + 1) * ENTRY_BYTES as u64
}

/// Returns the number of complete entries in an index file of this size.
pub(crate) fn entries_in(file_bytes: u64) -> u64 {
    (file_bytes / ENTRY_BYTES as u64).saturating_sub(1)
}

/// Extends a chained checksum by one batch header.
pub(crate) fn chain_checksum(so_far: u32, header: &[u8; BATCH_HEADER_LEN]) -> u32 {
    // Copy into one slice, because checksumming several slices takes a slower path.
    let mut bytes = [0; 4 + BATCH_HEADER_LEN];
    bytes[..4].copy_from_slice(&so_far.to_be_bytes());
    bytes[4..].copy_from_slice(header);
    crc32c(&[&bytes])
}

/// Computes an entry's checksum. It includes the segment's base offset and the entry's ordinal, so
/// a misplaced entry is rejected.
fn entry_checksum(entry: &[u8; ENTRY_BYTES], segment_base: Offset, ordinal: u64) -> u32 {
    crc32c(&[&entry[..28], &segment_base.0.to_be_bytes(), &ordinal.to_be_bytes()])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn interval() -> IndexInterval {
        IndexInterval {
            base: Offset(1007),
            next: Offset(1010),
            position: 70,
            bytes: 4100,
            headers_checksum: 0xdead_beef,
            max_timestamp: -5,
            has_max_timestamps: false,
        }
    }

    #[test]
    fn an_entry_decodes_only_at_its_own_segment_and_ordinal() {
        let bytes = interval().encode(Offset(1000), 3);
        assert_eq!(IndexInterval::decode(&bytes, Offset(1000), 3), Some(interval()));
        assert_eq!(IndexInterval::decode(&bytes, Offset(1000), 4), None);
        assert_eq!(IndexInterval::decode(&bytes, Offset(999), 3), None);
    }

    #[test]
    fn only_a_valid_header_of_another_version_is_an_unknown_format() {
        let ours = file_header(Offset(7), true);
        let mut damaged = ours;
        damaged[5] = 2;
        let mut later = damaged;
        later[28..].copy_from_slice(&crc32c(&[&damaged[..28]]).to_be_bytes());
        assert_eq!(
            [ours, damaged, later].map(|header| is_unknown_format(&header)),
            [false, false, true]
        );
        let released = file_header(Offset(7), false);
        assert_eq!([ours, damaged, released].map(|h| has_max_timestamps(&h)), [true, false, false]);
    }

    #[test]
    fn an_entry_with_any_bit_flipped_is_rejected() {
        let bytes = interval().encode(Offset(1000), 3);
        for bit in 0..ENTRY_BYTES * 8 {
            let mut flipped = bytes;
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(IndexInterval::decode(&flipped, Offset(1000), 3), None, "bit {bit}");
        }
    }
}
