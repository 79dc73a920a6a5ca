//! The reference model of a partition that random histories are compared with, and their random
//! number generator.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use tidelog_journal::checksum::crc32c;
use tidelog_types::{Entry, Offset};

pub(super) const PARTITIONS: usize = 3;

/// A small xorshift generator, so that a history is fully determined by its seed.
pub(super) struct Random(u64);

impl Random {
    pub(super) fn new(seed: u64) -> Random {
        let mut random = Random(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1);
        for _ in 0..4 {
            random.next();
        }
        random
    }

    pub(super) fn next(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0.wrapping_mul(0x2545_F491_4F6C_DD1D) >> 16
    }

    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound.max(1)
    }

    pub(super) fn percent(&mut self, chance: u64) -> bool {
        self.below(100) < chance
    }
}

/// The kind of fault that a history injects in addition to crashes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FaultMode {
    None,
    /// Flips bits in WAL frames that are provably synced.
    FlipWal,
    /// Flips bits in segments, indexes and snapshots.
    FlipSegments,
    /// Damages one of the two checkpoint copies, which must be harmless.
    DamageCheckpoint,
    /// The disk is full now and then.
    DiskFull,
    /// The process runs out of file descriptors now and then.
    FewDescriptors,
    /// Runs with page-cache durability, so appends are acknowledged without a sync.
    PageCache,
}

#[derive(Debug, Clone)]
pub(super) enum Operation {
    Append { sequence: u64, entry: Entry },
    Truncate { sequence: u64, to: Offset },
    Reset { sequence: u64, start: Offset },
    HighWatermark(Offset),
}

/// The operations applied to one partition.
#[derive(Debug, Default)]
pub(super) struct Model {
    pub(super) operations: Vec<Operation>,
    pub(super) exists: bool,
    /// The highest log start offset that was reported as durable.
    pub(super) acknowledged_log_start: Arc<Mutex<Offset>>,
}

/// The state that a partition must have according to the model.
#[derive(Debug, Default)]
pub(super) struct Expected {
    pub(super) batches: Vec<Entry>,
    pub(super) end: Offset,
    pub(super) high_watermark: Offset,
}

impl Model {
    pub(super) fn expected(&self) -> Expected {
        let mut expected = Expected::default();
        for operation in &self.operations {
            match operation {
                Operation::Append { entry, .. } => {
                    expected.end = entry.batch_header().next_offset();
                    expected.batches.push(entry.clone());
                }
                Operation::Truncate { to, .. } => {
                    expected.batches.retain(|batch| batch.batch_header().base_offset < *to);
                    expected.end = *to;
                    expected.high_watermark = expected.high_watermark.min(*to);
                }
                Operation::Reset { start, .. } => {
                    expected.batches.clear();
                    expected.end = *start;
                    expected.high_watermark = *start;
                }
                Operation::HighWatermark(offset) => {
                    expected.high_watermark = expected.high_watermark.max(*offset);
                }
            }
        }
        expected
    }

    pub(super) fn forget_above(&mut self, kept: u64) {
        self.operations.retain(|operation| match operation {
            Operation::Append { sequence, .. }
            | Operation::Truncate { sequence, .. }
            | Operation::Reset { sequence, .. } => *sequence <= kept,
            Operation::HighWatermark(_) => true,
        });
    }

    pub(super) fn has_frame_between(&self, above: u64, through: u64) -> bool {
        self.operations.iter().any(|operation| match operation {
            Operation::Append { sequence, .. }
            | Operation::Truncate { sequence, .. }
            | Operation::Reset { sequence, .. } => *sequence > above && *sequence <= through,
            Operation::HighWatermark(_) => false,
        })
    }
}

/// Returns a stand-in for a partition's producer state, which depends on every batch below
/// `end_offset`.
pub(super) fn state_of(batches: &[Entry], end_offset: Offset) -> Bytes {
    let below = batches.iter().filter(|batch| batch.batch_header().base_offset < end_offset);
    let parts: Vec<&[u8]> = below.map(|batch| &batch.header[..]).collect();
    Bytes::copy_from_slice(&crc32c(&[&parts.concat()]).to_le_bytes())
}
