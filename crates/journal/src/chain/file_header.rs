//! The on-disk format of a chain file's header block.
//!
//! The header is in the block's first sector. Another sector holds a *stamp*, written before the
//! file is put to use: the header of an earlier use, or a blank marker. Writing a new header does
//! not touch the stamp, so a block with neither was corrupted rather than torn. A second copy of
//! the header is in the file list ([`super::file_header_backup`]).

use super::BLOCK_BYTES;
use crate::checksum::crc32c;

/// Bytes of a header; the rest of its sector is zeros.
pub const HEADER_BYTES: usize = 64;
/// The position of the stamp in the header block.
pub(super) const STAMP_AT: usize = BLOCK_BYTES as usize / 2;

const MAGIC: [u8; 8] = *b"TIDECHN1";
/// The format version. It is raised whenever the file contents change, because an older release
/// would mistake new contents for a torn tail. Files of version 2 have no group headers, and their
/// header doubles as the stamp. Files of version 3 have no early frames.
const VERSION: u16 = 4;
const OLDEST_VERSION: u16 = 2;
/// An upper bound on file numbers and sequences that no real log reaches.
pub const COUNT_END: u64 = 1 << 62;

/// The header of a chain file, which gives its position in the chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileHeader {
    /// The file's number, which increases by one per file, independent of its slot.
    pub number: u64,
    /// A random value that every record in the file carries.
    pub epoch: u64,
    /// The sequence of the file's first record. It also marks the end of the predecessor.
    pub first_sequence: u64,
    /// Number of the file before, 0 if there is none.
    pub predecessor: u64,
}

/// The reason why a file header is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum HeaderError {
    /// The bytes are neither zeros nor a valid header.
    #[error("the header is damaged")]
    Damaged,
    /// A header of a later version.
    #[error("the header has an unsupported version")]
    Version,
    /// The file belongs to another log.
    #[error("the file belongs to another log")]
    Owner,
    /// The checksum matches, but no log could have written these values.
    #[error("the header has invalid values")]
    Impossible,
}

impl FileHeader {
    /// The header of a file that has never been used.
    pub const BLANK: FileHeader =
        FileHeader { number: 0, epoch: 0, first_sequence: 0, predecessor: 0 };

    /// Decodes a header block, and returns the newer of header and stamp. Returns `None` if neither
    /// is readable: the block is damaged, or an earlier release created the file and never used it.
    ///
    /// # Errors
    /// [`HeaderError::Version`] or [`HeaderError::Owner`] if the file belongs to another release or
    /// log, and [`HeaderError::Impossible`] for invalid values.
    pub fn decode_block(
        block: &[u8; BLOCK_BYTES as usize],
        owner: [u8; 4],
    ) -> Result<Option<FileHeader>, HeaderError> {
        let mut newest: Option<FileHeader> = None;
        for at in [0, STAMP_AT] {
            let Some(copy) = block[at..].first_chunk() else { continue };
            match FileHeader::decode(copy, owner) {
                Ok(Some(header)) if newest.is_none_or(|n| n.number < header.number) => {
                    newest = Some(header);
                }
                Ok(_) | Err(HeaderError::Damaged) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(newest)
    }

    /// Returns the start of a new file. Its header is blank too, so that zeros there are damage.
    pub(super) fn encode_unused(owner: [u8; 4]) -> Vec<u8> {
        let blank = FileHeader::BLANK.encode(owner);
        [&blank[..], &[0; STAMP_AT - HEADER_BYTES], &blank].concat()
    }

    /// Encodes the header, with the owner tag and a checksum.
    #[must_use]
    pub fn encode(&self, owner: [u8; 4]) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[0..8].copy_from_slice(&MAGIC);
        bytes[8..10].copy_from_slice(&VERSION.to_le_bytes());
        bytes[12..16].copy_from_slice(&owner);
        bytes[16..24].copy_from_slice(&self.number.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.epoch.to_le_bytes());
        bytes[32..40].copy_from_slice(&self.first_sequence.to_le_bytes());
        bytes[40..48].copy_from_slice(&self.predecessor.to_le_bytes());
        let sum = crc32c(&[&bytes[..60]]);
        bytes[60..64].copy_from_slice(&sum.to_le_bytes());
        bytes
    }

    /// Decodes a header. Returns `None` if the bytes are all zeros.
    ///
    /// # Errors
    /// If the bytes are not a valid header of this owner.
    pub fn decode(
        bytes: &[u8; HEADER_BYTES],
        owner: [u8; 4],
    ) -> Result<Option<FileHeader>, HeaderError> {
        if bytes.iter().all(|byte| *byte == 0) {
            return Ok(None);
        }
        if bytes[0..8] != MAGIC || u32::from_le_bytes(take(bytes, 60)) != crc32c(&[&bytes[..60]]) {
            return Err(HeaderError::Damaged);
        }
        if !(OLDEST_VERSION..=VERSION).contains(&u16::from_le_bytes(take(bytes, 8))) {
            return Err(HeaderError::Version);
        }
        if bytes[12..16] != owner {
            return Err(HeaderError::Owner);
        }
        let header = FileHeader {
            number: u64::from_le_bytes(take(bytes, 16)),
            epoch: u64::from_le_bytes(take(bytes, 24)),
            first_sequence: u64::from_le_bytes(take(bytes, 32)),
            predecessor: u64::from_le_bytes(take(bytes, 40)),
        };
        let is_possible = header == FileHeader::BLANK || header.is_valid();
        if is_possible { Ok(Some(header)) } else { Err(HeaderError::Impossible) }
    }

    /// Returns whether the header's values could occur in a real log.
    pub(super) fn is_valid(&self) -> bool {
        self.predecessor < self.number
            && self.number < COUNT_END
            && (1..COUNT_END).contains(&self.first_sequence)
    }
}

fn take<const N: usize>(bytes: &[u8; HEADER_BYTES], at: usize) -> [u8; N] {
    let mut field = [0; N];
    field.copy_from_slice(&bytes[at..at + N]);
    field
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWNER: [u8; 4] = *b"TEST";
    const HEADER: FileHeader =
        FileHeader { number: 7, epoch: 0x1234_5678, first_sequence: 100, predecessor: 6 };

    fn block(header: &[u8], stamp: &[u8]) -> [u8; BLOCK_BYTES as usize] {
        let mut block = [0; BLOCK_BYTES as usize];
        block[..header.len()].copy_from_slice(header);
        block[STAMP_AT..][..stamp.len()].copy_from_slice(stamp);
        block
    }

    #[test]
    fn the_newer_of_header_and_stamp_wins() {
        let [older, newer] = [3, 7].map(|number| FileHeader { number, predecessor: 2, ..HEADER });
        let blank = FileHeader::BLANK.encode(OWNER);
        let (garbled, nothing) = ([0x55; HEADER_BYTES], [0; HEADER_BYTES]);
        for (header, stamp, expected) in [
            (newer.encode(OWNER), older.encode(OWNER), Some(newer)),
            (newer.encode(OWNER), blank, Some(newer)),
            (garbled, older.encode(OWNER), Some(older)),
            (garbled, blank, Some(FileHeader::BLANK)),
            (nothing, blank, Some(FileHeader::BLANK)),
            (garbled, garbled, None),
            (nothing, nothing, None),
        ] {
            let read = FileHeader::decode_block(&block(&header, &stamp), OWNER);
            assert_eq!(read, Ok(expected), "{header:?} {stamp:?}");
        }
    }

    #[test]
    fn a_flipped_bit_in_a_header_is_seen() {
        let whole = HEADER.encode(OWNER);
        for bit in 0..whole.len() * 8 {
            let mut flipped = whole;
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(FileHeader::decode_block(&block(&flipped, &[]), OWNER), Ok(None), "{bit}");
        }
    }

    #[test]
    fn an_intact_header_with_impossible_values_is_rejected() {
        for header in [
            FileHeader { predecessor: 7, ..HEADER },
            FileHeader { number: u64::MAX, ..HEADER },
            FileHeader { first_sequence: u64::MAX, ..HEADER },
            FileHeader { first_sequence: 0, ..HEADER },
        ] {
            let read = FileHeader::decode_block(&block(&header.encode(OWNER), &[]), OWNER);
            assert_eq!(read, Err(HeaderError::Impossible), "{header:?}");
        }
    }

    #[test]
    fn a_header_of_an_unknown_version_is_rejected() {
        for (version, expected) in [
            (1, Err(HeaderError::Version)),
            (2, Ok(Some(HEADER))),
            (3, Ok(Some(HEADER))),
            (4, Ok(Some(HEADER))),
            (5, Err(HeaderError::Version)),
        ] {
            let mut bytes = HEADER.encode(OWNER);
            bytes[8..10].copy_from_slice(&u16::to_le_bytes(version));
            let sum = crc32c(&[&bytes[..60]]);
            bytes[60..64].copy_from_slice(&sum.to_le_bytes());
            assert_eq!(FileHeader::decode(&bytes, OWNER), expected, "version {version}");
        }
    }

    #[test]
    fn a_file_of_another_log_is_not_taken_for_a_free_one() {
        let block = block(&HEADER.encode(*b"ELSE"), &[]);
        assert_eq!(FileHeader::decode_block(&block, OWNER), Err(HeaderError::Owner));
    }
}
