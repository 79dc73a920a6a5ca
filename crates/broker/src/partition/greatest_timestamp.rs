//! A partition's record with the greatest timestamp, kept until the searched records change.
//!
//! Monitoring tools request it for all partitions, again and again. Each search then covers only
//! the new records, which are usually in the tail cache.

use std::{hint::black_box, sync::Mutex};

use tidelog_base::lock;
use tidelog_types::Offset;
use tidelog_wal::IntactRange;

use super::timestamp_search::TimestampAndOffset;

/// The result of a partition's last search for the greatest timestamp, and the range that it read.
#[derive(Debug, Default)]
pub(super) struct GreatestTimestamp(Mutex<Option<(IntactRange, TimestampAndOffset)>>);

impl GreatestTimestamp {
    /// Returns the offset up to which `range` was searched, and the record with the greatest
    /// timestamp below it. The removal of any other record doesn't change that.
    pub(super) fn get(&self, range: &IntactRange) -> Option<(Offset, TimestampAndOffset)> {
        let (searched, record) = (*lock(&self.0))?;
        range.still_has(&searched, Offset(record.offset)).then_some((searched.end(), record))
    }

    /// Loads the result into the processor's cache.
    pub(super) fn prefetch(&self) {
        black_box(self.0.is_poisoned());
    }

    /// Stores a search's result. The caller took `searched` before the search began.
    pub(super) fn set(&self, searched: IntactRange, record: TimestampAndOffset) {
        *lock(&self.0) = Some((searched, record));
    }
}
