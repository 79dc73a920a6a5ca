//! Log offsets, and the leader, partition and broker epochs used for fencing.

use std::fmt;

/// A record's offset in a partition's log. Not a byte position or a Raft index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Offset(pub i64);

impl Offset {
    /// The first offset of every log.
    pub const ZERO: Offset = Offset(0);

    /// The offset `count` records later.
    #[must_use]
    pub fn plus(self, count: i64) -> Offset {
        Offset(self.0 + count)
    }
}

impl fmt::Display for Offset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A partition's leader epoch, stored in each batch (KIP-101). It is bumped at every leader change
/// and every restart of the leader's broker, and never decreases for one topic id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct LeaderEpoch(pub i32);

impl LeaderEpoch {
    /// The wire value for an unknown leader epoch.
    pub const NONE: LeaderEpoch = LeaderEpoch(-1);

    /// The number of epochs that an unclean election skips. The gap marks the election in the log,
    /// for every later leader (ADR 36).
    pub const UNCLEAN_GAP: i32 = 10_000;

    /// The least number of epochs that a forced recovery, a restore and a mirror skip.
    pub const JUMP: i32 = 1_000_000;

    /// A restored topic's own epochs begin at a multiple of this number. That marks the end of the
    /// restored batches in the log, for every later leader (ADR 45).
    pub const RESTORE_STEP: i32 = 10_000_000;

    /// Returns the epoch at which the last restore up to this epoch began, if there was one.
    #[must_use]
    pub fn last_restore(self) -> Option<LeaderEpoch> {
        let first = self.0 - self.0 % LeaderEpoch::RESTORE_STEP;
        (first > 0).then_some(LeaderEpoch(first))
    }

    /// Returns the lowest epoch from this one on at which a restored topic can begin.
    #[must_use]
    pub fn next_restore(self) -> Option<LeaderEpoch> {
        let first = LeaderEpoch(self.0.checked_add(LeaderEpoch::RESTORE_STEP - 1)?);
        first.last_restore()
    }

    /// Returns whether an unclean election may lie between `earlier` and this epoch.
    #[must_use]
    pub fn is_unclean_since(self, earlier: LeaderEpoch) -> bool {
        self.0.saturating_sub(earlier.0) >= LeaderEpoch::UNCLEAN_GAP
    }
}

impl fmt::Display for LeaderEpoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The version of a partition's state in the metadata, bumped at every change (KIP-497).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct PartitionEpoch(pub i32);

/// Identifies one registration of one broker process (KIP-631).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct BrokerEpoch(pub i64);
