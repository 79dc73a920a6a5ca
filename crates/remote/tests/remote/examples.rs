//! Builds the values that several tests need.

use std::ops::Range;

use tidelog_remote::{Extent, ObjectKind};
use tidelog_types::{
    Offset,
    remote_log::{ObjectId, SweepEpoch},
};

pub fn id(random: u64) -> ObjectId {
    ObjectId { epoch: SweepEpoch(3), random }
}

/// Returns the extent of a chunk whose newest record has the time `ms`.
pub fn chunk(offsets: Range<i64>, bytes: u64, ms: i64) -> Extent {
    Extent {
        kind: ObjectKind::Chunk,
        id: id(offsets.start.unsigned_abs()),
        start: Offset(offsets.start),
        end: Offset(offsets.end),
        bytes,
        max_timestamp_ms: ms,
        newest_ms: ms,
        index: bytes..bytes + 50,
    }
}

/// Returns `bytes` with each bit flipped in turn, truncated to each length, and with one more byte.
pub fn damaged(bytes: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let flipped = (0..bytes.len() * 8).map(|bit| {
        let mut bytes = bytes.to_vec();
        bytes[bit / 8] ^= 1 << (bit % 8);
        bytes
    });
    let truncated = (0..bytes.len()).map(|length| bytes[..length].to_vec());
    flipped.chain(truncated).chain([[bytes, &[0]].concat()])
}

/// Returns an envelope whose checksum matches after `change`.
pub fn resealed(envelope: &[u8], change: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut bytes = envelope[..envelope.len() - 4].to_vec();
    change(&mut bytes);
    let crc = crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, &bytes) as u32;
    bytes.extend(crc.to_be_bytes());
    bytes
}
