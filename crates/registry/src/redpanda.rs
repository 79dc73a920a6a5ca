//! Finds the records that Redpanda's registry has written and then ignored.
//!
//! Its keys have `seq`, the offset for which a node has planned the record. A record that has lost
//! the race for that offset stays in the log.

use serde_json::Value;

use crate::state::StoredRecord;

/// Sees the records of other writers, in order.
#[derive(Default)]
pub(crate) struct RaceFilter {
    last_winner: Option<Winner>,
}

#[derive(Clone, Copy)]
struct Winner {
    seq: i64,
    offset: i64,
}

impl RaceFilter {
    /// A tombstone always counts, because it repeats the key of the record that it removes.
    pub fn has_lost(&mut self, record: &StoredRecord) -> bool {
        if record.value.is_none() {
            return false;
        }
        let Some(seq) = seq_of(&record.key) else { return false };
        let has_lost = self.last_winner.is_some_and(|winner| {
            // A copy may have other offsets. There only a repeat shows the loser.
            let has_original_offsets = winner.seq == winner.offset;
            seq == winner.seq || (has_original_offsets && seq < record.offset)
        });
        if !has_lost {
            self.last_winner = Some(Winner { seq, offset: record.offset });
        }
        has_lost
    }
}

pub(crate) fn seq_of(key: &[u8]) -> Option<i64> {
    serde_json::from_slice::<Value>(key).ok()?.get("seq")?.as_i64()
}

#[test]
fn a_copy_at_other_offsets_has_the_same_losers() {
    for first_offset in [0, 10, 20] {
        let mut filter = RaceFilter::default();
        let losers = (first_offset..).zip([10, 11, 11, 13]).map(|(offset, seq)| {
            let key = format!(r#"{{"seq":{seq}}}"#).into();
            let value = Some("{}".into());
            filter.has_lost(&StoredRecord { offset, timestamp_ms: 1, key, value, user: None })
        });
        assert_eq!(Vec::from_iter(losers), [false, false, true, false], "{first_offset}");
    }
}
