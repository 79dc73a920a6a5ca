//! Decides which batches and records compaction retains.
//!
//! Architecture invariant: pure. The rules are those of Kafka's cleaner. The newest record of each
//! key is kept, and a tombstone is kept until its delete horizon. A batch is kept as an empty batch
//! if the producer state needs it, if it ends a segment, or if it starts a leader epoch.
//!
//! Markers differ from Kafka's: an abort marker always stays, and no marker is ever emptied.

use tidelog_types::{BatchHeader, Offset, transaction_messages::TransactionResult};

use super::{
    offset_map::{KeyHash, OffsetMap},
    transactions::{AbortedRanges, TransactionBatches},
};
use crate::common::compaction::ReplicaProgress;

/// The inputs that decide which records compaction retains while it rewrites a log.
#[derive(Debug)]
pub(crate) struct RecordFilter<'a> {
    /// The newest offsets of the keys below `end`.
    pub(crate) keys: &'a OffsetMap,
    /// The end of the range that the offset map covers. Records at or above it are always kept.
    pub(crate) end: Offset,
    pub(crate) tombstones: TombstoneRules,
    /// Whether all tombstones must be kept, because an earlier unreadable batch may hold older
    /// records of their keys.
    pub(crate) keeps_tombstones: bool,
}

/// The conditions under which a compaction pass may remove a tombstone or a commit marker, fixed
/// when the pass begins.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TombstoneRules {
    /// The time that delete horizons are compared with, in milliseconds since 1970.
    pub(crate) now_ms: i64,
    /// The first dirty offset. Only tombstones below it may be removed, because earlier passes have
    /// removed the records they delete. Otherwise a follower that starts replicating during this
    /// pass could fetch a value and miss its tombstone.
    pub(crate) clean_below: Offset,
    pub(crate) replicas: ReplicaProgress,
    /// Milliseconds that a tombstone is retained past its delete horizon for a lagging replica.
    /// `log.cleaner.replica.wait.max.ms`
    pub(crate) replica_wait_ms: i64,
}

/// The decision of a compaction pass about one record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecordAction {
    Keep,
    /// Keeps a tombstone that is past this delete horizon, because a replica has not fetched it
    /// yet.
    KeepForReplica {
        horizon_ms: i64,
    },
    /// Removes a record that has no key, or whose key has a newer record.
    Remove,
    /// Removes an expired tombstone, which is the last record of its key.
    RemoveTombstone,
}

/// The fields of a record that decide whether compaction keeps it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RecordInfo {
    pub(crate) offset: Offset,
    pub(crate) key: Option<KeyHash>,
    pub(crate) has_value: bool,
}

/// A compaction pass's action for a batch, decided from the batch header alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BatchAction {
    /// Keeps the batch unchanged.
    Keep,
    /// The batch is a control batch. Its key is no record key.
    IsMarker,
    /// Removes all records without reading their keys, because their transaction was aborted.
    IsAborted,
    /// The batch has no records left.
    IsEmpty,
    /// Decompresses the batch and filters its records one by one.
    FilterRecords,
}

/// The decision of a compaction pass about a transaction marker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MarkerAction {
    Keep,
    /// Gives a commit marker its delete horizon, because its transaction has no batch left.
    StartHorizon,
    /// Treats a commit marker like a tombstone with this delete horizon.
    Expire {
        horizon_ms: i64,
    },
}

impl MarkerAction {
    /// An abort marker always stays. Fetches go on listing its transaction, and a client that never
    /// sees the marker drops the producer's later records too.
    ///
    /// A commit marker expires only if its batches were gone before the pass began. Otherwise a
    /// follower that starts replicating during the pass could fetch a batch and miss the marker.
    pub(crate) fn of(
        result: TransactionResult,
        batches: TransactionBatches,
        delete_horizon_ms: Option<i64>,
    ) -> MarkerAction {
        match (result, batches, delete_horizon_ms) {
            (TransactionResult::Abort, ..) | (_, TransactionBatches::Retained, _) => {
                MarkerAction::Keep
            }
            (_, _, None) => MarkerAction::StartHorizon,
            // Another replica has set this horizon.
            (_, TransactionBatches::Removed, Some(_)) => MarkerAction::Keep,
            (_, TransactionBatches::Absent, Some(horizon_ms)) => {
                MarkerAction::Expire { horizon_ms }
            }
        }
    }
}

impl RecordFilter<'_> {
    /// Decides from a batch's header how the batch is handled.
    pub(crate) fn batch_action(&self, batch: &BatchHeader, aborts: &AbortedRanges) -> BatchAction {
        if batch.is_control() {
            BatchAction::IsMarker
        } else if batch.records_count == 0 {
            BatchAction::IsEmpty
        } else if batch.base_offset >= self.end {
            BatchAction::Keep
        } else if aborts.contains(batch) {
            BatchAction::IsAborted
        } else {
            BatchAction::FilterRecords
        }
    }

    /// Decides whether a record is kept. A record without a key is removed.
    pub(crate) fn action(
        &self,
        record: &RecordInfo,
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

    /// Returns whether a retained record is a tombstone that needs a delete horizon now, because
    /// this pass has removed the records it deletes.
    pub(crate) fn starts_horizon(
        &self,
        record: &RecordInfo,
        delete_horizon_ms: Option<i64>,
    ) -> bool {
        !record.has_value && record.offset < self.end && delete_horizon_ms.is_none()
    }
}

impl TombstoneRules {
    pub(crate) fn action(&self, offset: Offset, horizon_ms: i64) -> RecordAction {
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
        replicas: ReplicaProgress::NO_OTHER_REPLICAS,
        replica_wait_ms: 100,
    };

    /// Returns an offset map with key `a` at offset 10 and key `b` at offset 20.
    fn keys() -> OffsetMap {
        let mut keys = OffsetMap::new(0, [3, 4]);
        keys.put(keys.hash(b"a"), Offset(10));
        keys.put(keys.hash(b"b"), Offset(20));
        keys
    }

    fn retain(keys: &OffsetMap, keeps_tombstones: bool) -> RecordFilter<'_> {
        RecordFilter { keys, end: Offset(30), tombstones: RULES, keeps_tombstones }
    }

    #[test]
    fn the_newest_record_of_a_key_is_kept_and_a_tombstone_until_its_horizon() {
        let keys = keys();
        let [a, c] = [Some(keys.hash(b"a")), Some(keys.hash(b"c"))];
        for (offset, key, has_value, horizon_ms, stays) in [
            (9, a, true, None, false),
            (10, a, true, None, true),
            (12, a, true, None, true), // newer than the offset in the map
            (5, c, true, None, true),
            (5, None, true, None, false),
            (30, None, true, None, true), // beyond the end of the offset map
            (10, a, false, None, true),
            (10, a, false, Some(NOW_MS + 1), true),
            (10, a, false, Some(NOW_MS), false),
            (9, a, false, None, false),
            (10, a, true, Some(NOW_MS), true),
            (31, a, false, Some(0), true),
        ] {
            let record = RecordInfo { offset: Offset(offset), key, has_value };
            let found = retain(&keys, false).action(&record, horizon_ms).keeps();
            assert_eq!(found, stays, "{record:?} {horizon_ms:?}");
        }
        let tombstone = RecordInfo { offset: Offset(10), key: a, has_value: false };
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
            (10, 0, 10, 10, KeepForReplica { horizon_ms: 0 }), // a full re-fetch is in progress
            (25, 0, 99, 99, Keep),                             // another replica set this horizon
        ] {
            let [replicated_below, copied_below] = [replicated_below, copied_below].map(Offset);
            let replicas = ReplicaProgress { replicated_below, copied_below };
            let action = TombstoneRules { replicas, ..RULES }.action(Offset(offset), horizon_ms);
            assert_eq!(action, expected, "{offset} {horizon_ms} {replicas:?}");
        }
    }

    #[test]
    fn only_a_mapped_tombstone_without_a_delete_horizon_gets_one() {
        let keys = keys();
        for (offset, has_value, horizon_ms, starts) in [
            (10, false, None, true),
            (10, true, None, false),
            (10, false, Some(9), false),
            (30, false, None, false),
        ] {
            let record =
                RecordInfo { offset: Offset(offset), key: Some(keys.hash(b"a")), has_value };
            assert_eq!(retain(&keys, false).starts_horizon(&record, horizon_ms), starts);
        }
    }

    #[test]
    fn the_header_decides_whether_the_records_are_read() {
        let keys = keys();
        let plain = BatchHeader {
            base_offset: Offset(5),
            records_count: 1,
            ..BatchHeader::decode(&[0; BATCH_HEADER_LEN])
        };
        for (batch, expected) in [
            (plain, BatchAction::FilterRecords),
            (BatchHeader { base_offset: Offset(30), ..plain }, BatchAction::Keep),
            (BatchHeader { records_count: 0, ..plain }, BatchAction::IsEmpty),
            (BatchHeader { attributes: 0x10, ..plain }, BatchAction::FilterRecords),
            (BatchHeader { attributes: 0x30, ..plain }, BatchAction::IsMarker),
        ] {
            assert_eq!(
                retain(&keys, false).batch_action(&batch, &AbortedRanges::default()),
                expected,
                "{batch:?}"
            );
        }
    }
}
