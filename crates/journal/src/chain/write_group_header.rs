//! The header of each write group, which holds copies of all frame headers of the previous group.
//!
//! A frame's header identifies its partition and the position of the next frame. With a copy in the
//! next group, losing one block never hides which partitions' frames were in it, and a frame
//! survives a flipped bit in its header. The copies omit the magic bytes, so that a scan never
//! mistakes one for a frame. Files of version 2 have no group headers.

use super::ChainFile;
use crate::{checksum::crc32c, recovery::FRAME_ALIGN};

const MAGIC: [u8; 4] = *b"TLGH";
/// The size of the fixed part that precedes the copies.
const HEAD_BYTES: usize = 32;
const CRC_AT: usize = 24;

/// Copies of one group's frame headers, in order, and the position of its first frame.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GroupCopy {
    /// The byte position of the first frame. The epoch in the headers identifies the file.
    pub position: u64,
    /// The concatenated headers, each as returned by [`header_to_copy`].
    pub headers: Vec<u8>,
}

impl GroupCopy {
    /// Returns the encoded size of this group header.
    pub(super) fn bytes(&self) -> u64 {
        match self.headers.len() {
            0 => 0,
            headers => bytes_with(headers),
        }
    }

    /// Appends the encoded group header for a file with this epoch to `out`.
    pub(super) fn encode(&self, epoch: u64, out: &mut Vec<u8>) {
        if self.headers.is_empty() {
            return;
        }
        assert!(
            self.position.is_multiple_of(FRAME_ALIGN as u64),
            "write position {} is not a multiple of {FRAME_ALIGN}",
            self.position
        );
        let (start, length) = (out.len(), self.headers.len() as u32);
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&length.to_le_bytes());
        out.extend_from_slice(&epoch.to_le_bytes());
        out.extend_from_slice(&self.position.to_le_bytes());
        let sum = crc32c(&[&out[start..]]);
        out.extend_from_slice(&sum.to_le_bytes());
        out.extend_from_slice(&[0; HEAD_BYTES - CRC_AT - 4]);
        out.extend_from_slice(&self.headers);
        out.resize(start + self.bytes() as usize, 0);
    }

    /// Reads the group header at `position` of a file. Returns `None` if there is none.
    pub(crate) fn read(file: &ChainFile, position: u64) -> Option<GroupCopy> {
        let head = file.read(position, HEAD_BYTES).ok()?;
        let length = GroupCopy::bytes_at(&head, file.header.epoch)? as usize - HEAD_BYTES;
        // The copies are not verified here, because each has its own checksum.
        let headers = file.read(position + HEAD_BYTES as u64, length).ok()?;
        let mut position = [0; 8];
        position.copy_from_slice(&head[16..24]);
        Some(GroupCopy { position: u64::from_le_bytes(position), headers })
    }

    /// Returns the size of the group header that begins with `head`, or `None` if it is not one.
    pub(crate) fn bytes_at(head: &[u8], epoch: u64) -> Option<u64> {
        let head = head.get(..HEAD_BYTES)?;
        let is_one = head.starts_with(&MAGIC)
            && head[8..16] == epoch.to_le_bytes()
            && head[CRC_AT..CRC_AT + 4] == crc32c(&[&head[..CRC_AT]]).to_le_bytes();
        let mut length = [0; 4];
        length.copy_from_slice(&head[4..8]);
        is_one.then(|| bytes_with(u32::from_le_bytes(length) as usize))
    }
}

/// Returns the part of a frame header that is copied: everything but the magic.
#[must_use]
pub fn header_to_copy(header: &[u8]) -> &[u8] {
    &header[MAGIC.len()..]
}

fn bytes_with(headers: usize) -> u64 {
    (HEAD_BYTES + headers).next_multiple_of(FRAME_ALIGN) as u64
}
