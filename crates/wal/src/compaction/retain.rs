//! What stays of a batch, and of each of its records.
//!
//! Architecture invariant: pure. The rules are those of Kafka's cleaner: of each key the newest
//! record stays, a tombstone for a while longer; a batch that a producer's state needs, or that
//! ends a segment or begins a leader epoch, stays without its records.

use tidelog_types::{BatchHeader, Offset};

use super::{
    ReplicaProgress,
    keys::{KeyHash, KeyMap},
};

/// What compaction knows while it writes a log anew.
#[derive(Debug)]
pub(crate) struct Retain<'a> {
    /// The newest offsets of the keys below `end`.
    pub(crate) keys: &'a KeyMap,
    /// What is at or above was not looked at.
    pub(crate) end: Offset,
    pub(crate) tombstones: TombstoneRules,
    /// Something in front may hold older records of keys that nobody could read: what deletes them
    /// must stay.
    pub(crate) keeps_tombstones: bool,
}

/// When a pass may remove a tombstone. Fixed when the pass begins.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TombstoneRules {
    /// The time that delete horizons are compared with, in milliseconds since 1970.
    pub(crate) now_ms: i64,
    /// Earlier passes have removed what the tombstones below delete. Only those may go: a follower
    /// that starts to copy during this pass could otherwise get a value and miss its tombstone.
    pub(crate) clean_below: Offset,
    pub(crate) replicas: ReplicaProgress,
    /// `log.cleaner.replica.wait.max.ms`
    pub(crate) replica_wait_ms: i64,
}

/// What a pass does with one record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecordAction {
    Keep,
    /// It is a tombstone past this delete horizon, which a replica still lacks.
    KeepForReplica {
        horizon_ms: i64,
    },
    /// It has no key, or a newer record has its key.
    Remove,
    /// It is a tombstone, and the last record of its key.
    RemoveTombstone,
}

/// One record, as far as it matters here.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Candidate {
    pub(crate) offset: Offset,
    pub(crate) key: Option<KeyHash>,
    pub(crate) has_value: bool,
}

/// What is to be done with a batch before its records are looked at.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sight {
    /// It stays as it is.
    Stays,
    /// It stays as it is, and nobody knows its keys: which of a transaction's records count, only
    /// its end says.
    StaysUnread,
    /// It has no records any more.
    IsEmpty,
    /// Its records are to be looked at.
    Opens,
}

impl Retain<'_> {
    /// What a batch's header says.
    pub(crate) fn sight(&self, batch: &BatchHeader) -> Sight {
        if batch.is_control() || batch.is_transactional() {
            Sight::StaysUnread
        } else if batch.records_count == 0 {
            Sight::IsEmpty
        } else if batch.base_offset >= self.end {
            Sight::Stays
        } else {
            Sight::Opens
        }
    }

    /// Whether a record stays. One without a key is nobody's newest.
    pub(crate) fn action(
        &self,
        record: &Candidate,
        delete_horizon_ms: Option<i64>,
    ) -> RecordAction {
        if record.offset >= self.end {
            return RecordAction::Keep;
        }
        let Some(key) = record.key else { return RecordAction::Remove };
        if self.keys.get(key).is_some_and(|newest| record.offset < newest) {
            return RecordAction::Remove;
        }
        match delete_horizon_ms.filter(|_| !record.has_value && !self.keeps_tombstones) {
            Some(horizon_ms) => self.tombstones.action(record.offset, horizon_ms),
            None => RecordAction::Keep,
        }
    }

    /// Whether a record that stays is a tombstone whose time begins now: what it deletes is gone.
    pub(crate) fn starts_horizon(
        &self,
        record: &Candidate,
        delete_horizon_ms: Option<i64>,
    ) -> bool {
        !record.has_value && record.offset < self.end && delete_horizon_ms.is_none()
    }
}

impl TombstoneRules {
    fn action(&self, offset: Offset, horizon_ms: i64) -> RecordAction {
        if horizon_ms > self.now_ms || offset >= self.clean_below {
            return RecordAction::Keep;
        }
        let has_waited = horizon_ms.saturating_add(self.replica_wait_ms) <= self.now_ms;
        let ReplicaProgress { replicated_below, copied_below } = self.replicas;
        match offset < if has_waited { copied_below } else { replicated_below } {
            true => RecordAction::RemoveTombstone,
            false => RecordAction::KeepForReplica { horizon_ms },
        }
    }
}

impl RecordAction {
    pub(crate) fn keeps(self) -> bool {
        matches!(self, RecordAction::Keep | RecordAction::KeepForReplica { .. })
    }
}

#[cfg(test)]
mod tests {
    use tidelog_types::BATCH_HEADER_LEN;

    use super::*;

    const NOW_MS: i64 = 1000;
    const RULES: TombstoneRules = TombstoneRules {
        now_ms: NOW_MS,
        clean_below: Offset(25),
        replicas: ReplicaProgress::ALONE,
        replica_wait_ms: 100,
    };

    /// Knows that `a` was last seen at 10 and `b` at 20.
    fn keys() -> KeyMap {
        let mut keys = KeyMap::new(0, [3, 4]);
        keys.put(keys.hash(b"a"), Offset(10));
        keys.put(keys.hash(b"b"), Offset(20));
        keys
    }

    fn retain(keys: &KeyMap, keeps_tombstones: bool) -> Retain<'_> {
        Retain { keys, end: Offset(30), tombstones: RULES, keeps_tombstones }
    }

    #[test]
    fn the_newest_record_of_a_key_stays_and_a_tombstone_until_its_time() {
        let keys = keys();
        let [a, c] = [Some(keys.hash(b"a")), Some(keys.hash(b"c"))];
        for (offset, key, has_value, horizon_ms, stays) in [
            (9, a, true, None, false),
            (10, a, true, None, true),
            (12, a, true, None, true), // what was unknown to the map is newer
            (5, c, true, None, true),
            (5, None, true, None, false),
            (30, None, true, None, true), // nobody looked there
            (10, a, false, None, true),
            (10, a, false, Some(NOW_MS + 1), true),
            (10, a, false, Some(NOW_MS), false),
            (9, a, false, None, false),
            (10, a, true, Some(NOW_MS), true),
            (31, a, false, Some(0), true),
        ] {
            let record = Candidate { offset: Offset(offset), key, has_value };
            let found = retain(&keys, false).action(&record, horizon_ms).keeps();
            assert_eq!(found, stays, "{record:?} {horizon_ms:?}");
        }
        let tombstone = Candidate { offset: Offset(10), key: a, has_value: false };
        assert!(
            retain(&keys, true).action(&tombstone, Some(0)).keeps(),
            "older ones may be in front"
        );
    }

    #[test]
    fn a_tombstone_waits_for_every_replica_for_a_limited_time() {
        use RecordAction::{Keep, KeepForReplica, RemoveTombstone};
        for (offset, horizon_ms, replicated_below, copied_below, expected) in [
            (10, NOW_MS, 11, 11, RemoveTombstone),
            (10, NOW_MS, 10, 99, KeepForReplica { horizon_ms: NOW_MS }),
            (10, NOW_MS - 99, 10, 99, KeepForReplica { horizon_ms: NOW_MS - 99 }),
            (10, NOW_MS - 100, 10, 99, RemoveTombstone),
            (10, 0, 10, 10, KeepForReplica { horizon_ms: 0 }), // a copy is making progress
            (25, 0, 99, 99, Keep),                             // another replica set this horizon
        ] {
            let [replicated_below, copied_below] = [replicated_below, copied_below].map(Offset);
            let replicas = ReplicaProgress { replicated_below, copied_below };
            let action = TombstoneRules { replicas, ..RULES }.action(Offset(offset), horizon_ms);
            assert_eq!(action, expected, "{offset} {horizon_ms} {replicas:?}");
        }
    }

    #[test]
    fn only_a_tombstone_that_was_looked_at_and_has_no_time_gets_one() {
        let keys = keys();
        for (offset, has_value, horizon_ms, starts) in [
            (10, false, None, true),
            (10, true, None, false),
            (10, false, Some(9), false),
            (30, false, None, false),
        ] {
            let record =
                Candidate { offset: Offset(offset), key: Some(keys.hash(b"a")), has_value };
            assert_eq!(retain(&keys, false).starts_horizon(&record, horizon_ms), starts);
        }
    }

    #[test]
    fn transactions_are_left_alone() {
        let keys = keys();
        let plain = BatchHeader {
            base_offset: Offset(5),
            records_count: 1,
            ..BatchHeader::decode(&[0; BATCH_HEADER_LEN])
        };
        for (batch, sight) in [
            (plain, Sight::Opens),
            (BatchHeader { base_offset: Offset(30), ..plain }, Sight::Stays),
            (BatchHeader { records_count: 0, ..plain }, Sight::IsEmpty),
            (BatchHeader { attributes: 0x10, ..plain }, Sight::StaysUnread),
            (BatchHeader { attributes: 0x30, ..plain }, Sight::StaysUnread),
        ] {
            assert_eq!(retain(&keys, false).sight(&batch), sight, "{batch:?}");
        }
    }
}
