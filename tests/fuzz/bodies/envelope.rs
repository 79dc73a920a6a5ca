//! Seals the fuzzer's bytes as an object of the remote store, because it can't compute checksums.

use tidelog_remote::{Extent, ObjectKind};
use tidelog_types::{
    Offset,
    remote_log::{ObjectId, SweepEpoch},
};

pub const ID: ObjectId = ObjectId { epoch: SweepEpoch(0), random: 0 };

/// Returns an envelope of version 1 for the object [`ID`].
pub fn seal(magic: &[u8; 4], body: &[u8]) -> Vec<u8> {
    let mut sealed = [magic, &[0, 1][..], &[0; 12], body].concat();
    sealed.extend(crc32c(&sealed));
    sealed
}

pub fn crc32c(bytes: &[u8]) -> [u8; 4] {
    (crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, bytes) as u32).to_be_bytes()
}

/// Reads the big-endian number at `position`, or 0 if `bytes` are too short.
pub fn number_at(bytes: &[u8], position: usize) -> i64 {
    let field = bytes.get(position..).and_then(<[u8]>::first_chunk);
    field.map_or(0, |field| i64::from_be_bytes(*field))
}

/// Returns the extent with which a manifest would list the object [`ID`].
pub fn extent(kind: ObjectKind, start: i64, end: i64, index_position: u64) -> Extent {
    Extent {
        kind,
        id: ID,
        start: Offset(start),
        end: Offset(end),
        bytes: 0,
        max_timestamp_ms: 0,
        newest_ms: 0,
        index: index_position..u64::MAX,
    }
}
