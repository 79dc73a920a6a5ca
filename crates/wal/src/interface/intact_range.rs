//! Tells a caller whether the records that it has read are still in the log.

use std::ops::Range;

use tidelog_types::Offset;

use crate::interface::partition_log::Log;

/// An offset range of a log at one time, with all of its records durable and readable.
#[derive(Debug, Clone, Copy)]
pub struct IntactRange {
    start: Offset,
    end: Offset,
    replacement_count: u64,
    holes_below: Offset,
}

impl Log {
    /// Returns `None` if the log is damaged or removed, or lacks a part of `offsets`.
    #[must_use]
    pub fn intact_range(&self, offsets: Range<Offset>) -> Option<IntactRange> {
        let state = self.inner.state();
        let is_in_log = state.log_start <= offsets.start && offsets.end <= state.durable_end;
        if !is_in_log || state.is_damaged() || self.inner.is_removed() {
            return None;
        }
        Some(IntactRange {
            start: offsets.start,
            end: offsets.end,
            replacement_count: state.replacement_count(),
            holes_below: state.holes_below,
        })
    }
}

impl IntactRange {
    /// Returns the offset after the range.
    #[must_use]
    pub fn end(&self) -> Offset {
        self.end
    }

    /// Returns whether this range begins with `earlier`, which has gained no record since, and
    /// still has the record at `offset`. Compaction may have removed others.
    #[must_use]
    pub fn still_has(&self, earlier: &IntactRange, offset: Offset) -> bool {
        // The cleaner raises `holes_below` before it removes a record.
        self.start == earlier.start
            && self.end >= earlier.end
            && self.replacement_count == earlier.replacement_count
            && offset >= self.holes_below
    }
}
