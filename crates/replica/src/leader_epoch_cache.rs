//! The leader epoch cache, which maps each leader epoch to its start offset in a log (KIP-101,
//! KIP-279).

use std::ops::Range;

use tidelog_types::{LeaderEpoch, Offset};

/// The leader epochs that a log's records were written in.
///
/// Invariant: epochs and start offsets are both strictly increasing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LeaderEpochCache {
    entries: Vec<EpochStart>,
}

/// One leader epoch and the offset of its first record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EpochStart {
    /// The leader epoch.
    pub leader_epoch: LeaderEpoch,
    /// The offset of the epoch's first record.
    pub start_offset: Offset,
}

/// A leader epoch and its end offset in this log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EpochEnd {
    /// The largest epoch that is not above the requested one.
    pub leader_epoch: LeaderEpoch,
    /// The offset after the epoch's last record.
    pub end_offset: Offset,
}

impl EpochEnd {
    /// The result for an unknown epoch: epoch −1 and offset −1.
    pub const UNDEFINED: EpochEnd =
        EpochEnd { leader_epoch: LeaderEpoch::NONE, end_offset: Offset(-1) };
}

impl LeaderEpochCache {
    /// Records that `leader_epoch` starts at `start_offset`. Assigning the latest epoch again does
    /// nothing. A previous epoch without records is dropped, because otherwise every restart would
    /// add an entry.
    pub fn assign(&mut self, leader_epoch: LeaderEpoch, start_offset: Offset) {
        assert!(leader_epoch.0 >= 0, "the log has the negative leader epoch {leader_epoch}");
        if let Some(last) = self.entries.last() {
            assert!(
                leader_epoch >= last.leader_epoch,
                "the log's leader epoch decreased from {} to {leader_epoch}",
                last.leader_epoch
            );
            if leader_epoch == last.leader_epoch {
                return;
            }
            assert!(
                start_offset >= last.start_offset,
                "leader epoch {leader_epoch} starts at offset {start_offset}, before the previous \
                 epoch at {}",
                last.start_offset
            );
            if start_offset == last.start_offset {
                self.entries.pop();
            }
        }
        self.entries.reserve_exact(1); // most partitions have one epoch, and few get another
        self.entries.push(EpochStart { leader_epoch, start_offset });
    }

    /// Returns the end offset of the `requested` epoch by Kafka's rules: the largest epoch not
    /// above it, which ends where the next epoch starts, or else at `log_end_offset`.
    #[must_use]
    pub fn end_offset_for(&self, requested: LeaderEpoch, log_end_offset: Offset) -> EpochEnd {
        let Some(latest) = self.entries.last() else { return EpochEnd::UNDEFINED };
        if requested == latest.leader_epoch {
            return EpochEnd { leader_epoch: requested, end_offset: log_end_offset };
        }
        if requested.0 < 0 {
            return EpochEnd::UNDEFINED;
        }
        let above = self.entries.partition_point(|entry| entry.leader_epoch <= requested);
        let Some(higher) = self.entries.get(above) else { return EpochEnd::UNDEFINED };
        let leader_epoch = match above.checked_sub(1) {
            Some(floor) => self.entries[floor].leader_epoch,
            None => requested,
        };
        EpochEnd { leader_epoch, end_offset: higher.start_offset }
    }

    /// The epoch that the record at `offset` was written in.
    #[must_use]
    pub fn epoch_of(&self, offset: Offset) -> Option<LeaderEpoch> {
        let above = self.entries.partition_point(|entry| entry.start_offset <= offset);
        Some(self.entries[above.checked_sub(1)?].leader_epoch)
    }

    /// Returns the log end offset at the last unclean election, or zero if no record precedes one.
    #[must_use]
    pub fn unclean_election_offset(&self) -> Offset {
        let Some(latest) = self.latest() else { return Offset::ZERO };
        match self.entries.partition_point(|entry| latest.is_unclean_since(entry.leader_epoch)) {
            0 => Offset::ZERO,
            first_after => self.entries[first_after].start_offset,
        }
    }

    /// The latest epoch.
    #[must_use]
    pub fn latest(&self) -> Option<LeaderEpoch> {
        self.entries.last().map(|entry| entry.leader_epoch)
    }

    /// Removes the epochs that start at or after the new log end offset.
    pub fn truncate_from_end(&mut self, log_end_offset: Offset) {
        self.entries.retain(|entry| entry.start_offset < log_end_offset);
    }

    /// Removes the epochs that end at or below the new log start offset, and moves the start of the
    /// first remaining epoch up to it.
    pub fn truncate_from_start(&mut self, log_start_offset: Offset) {
        let above = self.entries.partition_point(|entry| entry.start_offset <= log_start_offset);
        let Some(floor) = above.checked_sub(1) else { return };
        self.entries.drain(..floor);
        self.entries[0].start_offset = log_start_offset;
        assert!(
            self.entries.is_sorted_by(|a, b| a.start_offset < b.start_offset),
            "the leader epoch cache is not sorted by start offset: {:?}",
            self.entries
        );
    }

    /// Adds the epoch of the record before `log_start_offset`, unless the epochs start elsewhere or
    /// with a lower one.
    pub(crate) fn add_last_deleted(&mut self, leader_epoch: LeaderEpoch, log_start_offset: Offset) {
        let deleted = EpochStart { leader_epoch, start_offset: log_start_offset.plus(-1) };
        match self.entries.first_mut() {
            Some(first) if first.start_offset != log_start_offset => {}
            Some(first) if first.leader_epoch < leader_epoch => {}
            Some(first) if first.leader_epoch == leader_epoch => *first = deleted,
            Some(_) | None => self.entries.insert(0, deleted),
        }
    }

    /// Replaces the epochs that start below `end` with those of `older`, which covers that range.
    pub(crate) fn prepend(&mut self, older: &LeaderEpochCache, end: Offset) {
        let mut own = std::mem::replace(self, older.clone());
        self.truncate_from_end(end);
        own.truncate_from_start(end);
        for EpochStart { leader_epoch, start_offset } in own.entries {
            if self.latest().is_none_or(|latest| latest < leader_epoch) {
                self.assign(leader_epoch, start_offset);
            }
        }
    }

    /// Returns the first of `offsets` at which two logs have different epochs.
    #[must_use]
    pub fn diverges_from(
        &self,
        other: &LeaderEpochCache,
        offsets: Range<Offset>,
    ) -> Option<Offset> {
        let starts = self.entries.iter().chain(&other.entries).map(|entry| entry.start_offset);
        let differs =
            |at: &Offset| self.epoch_of(*at).zip(other.epoch_of(*at)).is_some_and(|(a, b)| a != b);
        starts.chain([offsets.start]).filter(|at| offsets.contains(at)).filter(differs).min()
    }

    /// All epochs, oldest first.
    #[must_use]
    pub fn entries(&self) -> &[EpochStart] {
        &self.entries
    }

    /// Builds a cache from stored entries. Returns `None` unless epochs and offsets are strictly
    /// increasing.
    pub(crate) fn from_entries(entries: Vec<EpochStart>) -> Option<LeaderEpochCache> {
        let rises = |a: &EpochStart, b: &EpochStart| {
            a.leader_epoch < b.leader_epoch && a.start_offset < b.start_offset
        };
        let starts_right = entries.first().is_none_or(|e| e.leader_epoch.0 >= 0);
        (starts_right && entries.is_sorted_by(rises)).then_some(LeaderEpochCache { entries })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn cache(entries: &[(i32, i64)]) -> LeaderEpochCache {
        let mut cache = LeaderEpochCache::default();
        for (epoch, start) in entries {
            cache.assign(LeaderEpoch(*epoch), Offset(*start));
        }
        cache
    }

    fn entries(cache: &LeaderEpochCache) -> Vec<(i32, i64)> {
        cache.entries().iter().map(|e| (e.leader_epoch.0, e.start_offset.0)).collect()
    }

    #[test]
    fn an_epoch_without_records_leaves_no_trace() {
        for (assigned, cached) in [
            (&[(0, 0), (1, 0), (2, 0)][..], &[(2, 0)][..]),
            (&[(0, 0), (1, 5), (1, 7)], &[(0, 0), (1, 5)]),
            (&[(0, 0), (3, 5), (4, 5), (9, 8)], &[(0, 0), (4, 5), (9, 8)]),
        ] {
            assert_eq!(entries(&cache(assigned)), cached);
        }
    }

    #[test]
    fn an_epoch_ends_where_the_next_one_starts() {
        let cache = cache(&[(2, 10), (4, 20), (7, 30)]);
        let end =
            |epoch, end| EpochEnd { leader_epoch: LeaderEpoch(epoch), end_offset: Offset(end) };
        for (requested, expected) in [
            (-1, EpochEnd::UNDEFINED),
            (0, end(0, 10)),
            (2, end(2, 20)),
            (3, end(2, 20)),
            (4, end(4, 30)),
            (6, end(4, 30)),
            (7, end(7, 99)),
            (8, EpochEnd::UNDEFINED),
        ] {
            let found = cache.end_offset_for(LeaderEpoch(requested), Offset(99));
            assert_eq!(found, expected, "{requested}");
        }
        let nothing = LeaderEpochCache::default();
        assert_eq!(nothing.end_offset_for(LeaderEpoch(0), Offset(0)), EpochEnd::UNDEFINED);
    }

    /// A random operation on the log and its epoch cache.
    #[derive(Debug, Clone)]
    enum Operation {
        Elect(i32),
        Append(usize),
        TruncateFromEnd(prop::sample::Index),
        TruncateFromStart(prop::sample::Index),
    }

    fn operation() -> impl Strategy<Value = Operation> {
        prop_oneof![
            2 => (1..3_i32).prop_map(Operation::Elect),
            4 => (1..5_usize).prop_map(Operation::Append),
            1 => any::<prop::sample::Index>().prop_map(Operation::TruncateFromEnd),
            1 => any::<prop::sample::Index>().prop_map(Operation::TruncateFromStart),
        ]
    }

    proptest! {
        /// Compares the cache with a model that stores the epoch of every record.
        #[test]
        fn the_cache_agrees_with_the_epochs_in_the_log(
            steps in prop::collection::vec(operation(), 1..60)
        ) {
            let (mut cache, mut log, mut start, mut epoch) =
                (LeaderEpochCache::default(), Vec::new(), 0_usize, 0);
            for step in steps {
                match step {
                    Operation::Elect(more) => epoch += more,
                    Operation::Append(count) => {
                        cache.assign(LeaderEpoch(epoch), Offset(log.len() as i64));
                        log.extend(std::iter::repeat_n(epoch, count));
                    }
                    Operation::TruncateFromEnd(place) => {
                        log.truncate(start + place.index(log.len() - start + 1));
                        cache.truncate_from_end(Offset(log.len() as i64));
                    }
                    Operation::TruncateFromStart(place) => {
                        start += place.index(log.len() - start + 1);
                        cache.truncate_from_start(Offset(start as i64));
                    }
                }
                for (offset, epoch) in log.iter().enumerate().skip(start) {
                    let found = cache.epoch_of(Offset(offset as i64));
                    prop_assert_eq!(found, Some(LeaderEpoch(*epoch)), "{}", offset);
                    let end = log.iter().rposition(|other| other == epoch).unwrap() + 1;
                    let found = cache.end_offset_for(LeaderEpoch(*epoch), Offset(log.len() as i64));
                    prop_assert_eq!(found.end_offset, Offset(end as i64));
                }
                let stored = cache.entries().to_vec();
                prop_assert_eq!(LeaderEpochCache::from_entries(stored), Some(cache.clone()));
            }
        }
    }
}
