//! A pack: an object of a backup, with record batches and nothing else.
//!
//! It has no index. A restore point has the position and the checksum of each of its parts.

use bytes::Bytes;
use tidelog_types::{backup::PackRange, remote_log::ObjectId};

use crate::{
    FormatError,
    encoding::{check, crc32c},
};

/// Builds a pack without copying its parts.
#[derive(Debug)]
pub struct PackBuilder {
    id: ObjectId,
    blocks: Vec<Bytes>,
    bytes: u64,
}

impl PackBuilder {
    /// Starts the object `id`.
    #[must_use]
    pub fn new(id: ObjectId) -> PackBuilder {
        PackBuilder { id, blocks: Vec::new(), bytes: 0 }
    }

    /// Returns the pack's size so far.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Adds blocks that are read together.
    pub fn add(&mut self, blocks: Vec<Bytes>) -> PackRange {
        let (position, crc) = (self.bytes, crc32c(blocks.iter().map(|block| &block[..])));
        self.bytes += blocks.iter().map(|block| block.len() as u64).sum::<u64>();
        self.blocks.extend(blocks);
        PackRange { pack: self.id, position, bytes: self.bytes - position, crc }
    }

    /// Returns the object's id and contents.
    #[must_use]
    pub fn finish(self) -> (ObjectId, Vec<Bytes>) {
        (self.id, self.blocks)
    }
}

/// Verifies the bytes that were read at `range`.
///
/// # Errors
/// If they are damaged.
pub fn verify(range: &PackRange, bytes: &[u8]) -> Result<(), FormatError> {
    check(bytes.len() as u64 == range.bytes, "it is too short")?;
    check(crc32c([bytes]) == range.crc, "a checksum doesn't match")
}
