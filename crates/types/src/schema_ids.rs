//! What the metadata knows about the ids of a schema registry, apart from the registry's topic.

use crate::LeaderEpoch;

/// How far a registry has come with its ids, over all its contexts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct IdBound {
    /// The end of the last gap in the ids, or 0. Each gap ends above all earlier ids.
    pub floor: i32,
    /// The sum of the contexts' highest ids. It falls if any context loses its highest.
    pub sum: i64,
    /// No known id is higher, nor is `floor`.
    pub highest: i32,
}

/// What the metadata says about a registry's topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct IdHistory {
    /// The stored bound, which outlives the topic.
    pub bound: IdBound,
    /// Whether the topic is mirrored, and not promoted yet.
    pub is_mirrored: bool,
    /// The topic's first leader epoch, if a mirror has copied all of it.
    pub copied_epoch: Option<LeaderEpoch>,
}

impl IdBound {
    /// Returns whether `other` knows of an id or a gap that this bound lacks.
    #[must_use]
    pub fn is_behind(self, other: IdBound) -> bool {
        (self.floor, self.sum) < (other.floor, other.sum)
    }

    /// Returns the bound that is behind neither.
    #[must_use]
    pub fn merge(self, other: IdBound) -> IdBound {
        let later = if self.is_behind(other) { other } else { self };
        IdBound { highest: self.highest.max(other.highest), ..later }
    }
}
