//! Finds the records that Redpanda's registry has written and then ignored.
//!
//! Its keys have `seq`, the offset for which a node has planned the record. A record that has lost
//! the race for that offset stays in the log.

use serde_json::Value;

use crate::state::StoredRecord;

/// Sees the records of other writers, in order.
#[derive(Default)]
pub(crate) struct RaceFilter {
    last_winner: Option<i64>,
}

impl RaceFilter {
    /// A tombstone always counts, because it repeats the key of the record that it removes.
    pub fn has_lost(&mut self, record: &StoredRecord) -> bool {
        let Some(seq) = seq_of(&record.key).filter(|_| record.value.is_some()) else {
            return false;
        };
        // A copy without the holes of compaction has lower offsets. There a repeat shows the loser.
        let has_lost = seq < record.offset || self.last_winner == Some(seq);
        if !has_lost {
            self.last_winner = Some(seq);
        }
        has_lost
    }
}

pub(crate) fn seq_of(key: &[u8]) -> Option<i64> {
    serde_json::from_slice::<Value>(key).ok()?.get("seq")?.as_i64()
}
