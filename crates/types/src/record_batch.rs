//! `Entry`, a record batch in memory: a header that can be patched, and records that are never
//! copied.

use bytes::Bytes;

use crate::{
    BATCH_HEADER_LEN, BatchHeader, LeaderEpoch, Offset, batch_header::patch_offset_and_epoch,
};

/// Memory overhead of one entry in the write queue, the tail cache and the allocator, in bytes.
/// Measured with batches of one 100-byte record.
const OVERHEAD_BYTES: usize = 256;

/// One record batch. The records are a slice of the buffer that they were read into; the header is
/// a mutable copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The batch's 61 header bytes.
    pub header: [u8; BATCH_HEADER_LEN],
    /// The bytes of the batch after the header.
    pub records: Bytes,
}

impl Entry {
    /// Decodes the batch header.
    #[must_use]
    pub fn batch_header(&self) -> BatchHeader {
        BatchHeader::decode(&self.header)
    }

    /// Bytes of the whole batch.
    #[must_use]
    pub fn len(&self) -> usize {
        BATCH_HEADER_LEN + self.records.len()
    }

    /// Returns the memory charged for the entry while it is queued or cached: the batch size plus
    /// bookkeeping overhead. Without the overhead, small batches would exceed the memory limits
    /// several times over.
    #[must_use]
    pub fn memory_bytes(&self) -> u64 {
        Entry::memory_bytes_of(self.len())
    }

    /// Returns the memory charged for an entry whose batch has `batch_bytes` bytes.
    #[must_use]
    pub fn memory_bytes_of(batch_bytes: usize) -> u64 {
        (batch_bytes + OVERHEAD_BYTES) as u64
    }

    /// Always returns false, because every batch has a header.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        false
    }

    /// Sets the batch's base offset and leader epoch. The CRC stays valid.
    pub fn assign_offset_and_epoch(&mut self, base: Offset, epoch: LeaderEpoch) {
        patch_offset_and_epoch(&mut self.header, base, epoch);
    }
}
