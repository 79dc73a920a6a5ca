//! Lets the passes over small logs share a checkpoint.
//!
//! A checkpoint lists every partition of the node, so one for each pass would make the cost of
//! compaction quadratic. A pass that needs one therefore waits here, while the run goes on to the
//! next logs.

use std::collections::VecDeque;

use super::pass::CleanerPass;

/// The most that waiting passes may hold, in memory and on disk together. It also bounds the work
/// for which a pass waits, while it delays its log's deletion and repair.
const HELD_BYTES_MAX: u64 = 16 << 20;
/// They hold at most the disk's free space divided by this, which the next pass may need.
const FREE_SPACE_DIVISOR: u64 = 16;

/// The passes of one run that wait for a checkpoint, in the order in which they continue.
#[derive(Default)]
pub(super) struct PostponedPasses {
    /// Their checkpoint is requested.
    released: VecDeque<CleanerPass>,
    /// Their checkpoint is not requested yet.
    waiting: VecDeque<CleanerPass>,
    waiting_bytes: u64,
}

impl PostponedPasses {
    pub(super) fn push(&mut self, pass: CleanerPass) {
        self.waiting_bytes += pass.held_bytes();
        self.waiting.push_back(pass);
    }

    /// Returns whether the caller must request the checkpoint now, and not begin a pass over the
    /// next due log, whose size is `next_bytes`. The waiting passes then continue.
    pub(super) fn release(&mut self, next_bytes: Option<u64>, free_bytes: u64) -> bool {
        let bytes_max = HELD_BYTES_MAX.min(free_bytes / FREE_SPACE_DIVISOR);
        let has_room = next_bytes.is_some_and(|bytes| self.waiting_bytes + bytes < bytes_max);
        if has_room || self.waiting.is_empty() || !self.released.is_empty() {
            return false;
        }
        self.released.append(&mut self.waiting);
        self.waiting_bytes = 0;
        true
    }

    /// Returns the next pass whose checkpoint is requested.
    pub(super) fn pop_released(&mut self) -> Option<CleanerPass> {
        self.released.pop_front()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.released.is_empty() && self.waiting.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &CleanerPass> {
        self.released.iter().chain(&self.waiting)
    }

    pub(super) fn into_passes(self) -> impl Iterator<Item = CleanerPass> {
        self.released.into_iter().chain(self.waiting)
    }
}
