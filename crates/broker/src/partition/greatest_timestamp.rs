//! A partition's record with the greatest timestamp, kept until the searched records change.
//!
//! Monitoring tools request it for all partitions. The newest records of a busy partition are in
//! the tail cache, but the search of an idle one would open and read a segment each time.

use std::sync::Mutex;

use tidelog_base::lock;
use tidelog_types::Offset;
use tidelog_wal::IntactRange;

use super::timestamp_search::TimestampAndOffset;

/// The result of a partition's last search for the greatest timestamp, and the range that it read.
#[derive(Debug, Default)]
pub(super) struct GreatestTimestamp(Mutex<Option<(IntactRange, TimestampAndOffset)>>);

impl GreatestTimestamp {
    /// Returns the record with the greatest timestamp in `range`, if it is known. The removal of
    /// any other record doesn't change it.
    pub(super) fn get(&self, range: &IntactRange) -> Option<TimestampAndOffset> {
        let (searched, record) = (*lock(&self.0))?;
        range.still_has(&searched, Offset(record.offset)).then_some(record)
    }

    /// Stores a search's result. The caller took `searched` before the search began.
    pub(super) fn set(&self, searched: IntactRange, record: TimestampAndOffset) {
        *lock(&self.0) = Some((searched, record));
    }
}
