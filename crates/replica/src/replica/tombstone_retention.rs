//! Tombstone retention for lagging replicas, and detection of followers that have missed a removed
//! tombstone.
//!
//! A follower whose log ends below a removed tombstone may still have the deleted value, so it must
//! replicate the log from the start. That full copy also stays below the tombstone's offset for a
//! long time. This is safe as long as no more tombstones are removed ahead of the copy, so the
//! leader retains them.

use std::time::Duration;

use tidelog_types::{BrokerId, Offset};

use super::{Replica, Role};

impl<P, F> Replica<P, F> {
    /// Returns the offset below which every assigned replica has synced all records.
    #[must_use]
    pub fn min_replica_offset(&self) -> Offset {
        match &self.role {
            Role::Inactive | Role::Elected(_) => Offset::ZERO,
            Role::Follower(follower) => follower.min_replica_offset,
            Role::Leader(leader) => leader
                .followers()
                .map(|(_, durable_end)| durable_end)
                .fold(self.high_watermark, Offset::min),
        }
    }

    /// Stores the [`Replica::min_replica_offset`] that the leader reported.
    pub fn on_min_replica_offset(&mut self, offset: Offset) {
        if let Role::Follower(follower) = &mut self.role {
            follower.min_replica_offset = offset;
        }
    }

    /// Returns the lowest durable end offset among the followers that are replicating the whole
    /// log. No tombstone at or above it may be removed, regardless of its age.
    #[must_use]
    pub fn min_full_copy_offset(&self, now: Duration) -> Option<Offset> {
        self.leader()?.full_copies(now).map(|(_, durable_end)| durable_end).min()
    }

    /// Records that a follower may have received the records below `end_offset`.
    pub fn on_sent(&mut self, follower: BrokerId, end_offset: Offset) {
        if let Role::Leader(leader) = &mut self.role
            && let Some(progress) = leader.progress_mut(follower)
        {
            progress.on_sent(end_offset);
        }
    }

    /// Records the Raft id of a follower's data directory. A new id ends the follower's full copy.
    pub fn on_follower_directory(&mut self, follower: BrokerId, raft_id: Option<u64>) {
        if let Role::Leader(leader) = &mut self.role
            && let Some(progress) = leader.progress_mut(follower)
        {
            progress.on_directory(raft_id);
        }
    }

    /// Whether a follower that fetches from this offset must discard its log, because the leader's
    /// log lacks tombstones below `tombstones_removed_below`.
    #[must_use]
    pub fn has_missed_tombstones(
        &self,
        follower: BrokerId,
        fetch_offset: Offset,
        tombstones_removed_below: Offset,
        now: Duration,
    ) -> bool {
        fetch_offset < tombstones_removed_below
            && !self.follows_source_gaps(follower, fetch_offset)
            && self
                .leader()
                .is_none_or(|leader| leader.full_copies(now).all(|(id, _)| id != follower))
    }
}

#[cfg(test)]
mod tests {
    use tidelog_types::{
        BrokerEpoch, LeaderEpoch, TopicIdPartition,
        mirror::{MirrorPhase, PartitionMirror},
        replication_messages::{DurableOffsets, FetchPosition},
    };

    use super::*;
    use crate::{
        follower_progress::FULL_COPY_STALL_MAX,
        tests::{batch, leader_metadata},
    };

    const FOLLOWER: BrokerId = BrokerId(2);
    const EPOCH: LeaderEpoch = LeaderEpoch(0);
    /// The leader's log lacks tombstones below this offset.
    const REMOVED_BELOW: Offset = Offset(50);

    /// A leader with 100 records, and one follower that is out of sync.
    struct Fixture {
        replica: Replica<u64, ()>,
        now: Duration,
        broker_epoch: BrokerEpoch,
    }

    impl Fixture {
        fn new() -> Fixture {
            let (mut replica, now) = (Replica::default(), Duration::ZERO);
            let _ = replica.lead(BrokerId(1), &leader_metadata((0, 0), &[1], &[1, 2], 1), now);
            let _ = replica.on_append(&batch(Offset::ZERO, 100, EPOCH), 1, 0, now);
            let _ = replica.on_durable(Offset(100));
            Fixture { replica, now, broker_epoch: BrokerEpoch(1) }
        }

        /// The follower opens a fetch session at this offset, and reports it as synced.
        fn fetch(&mut self, offset: i64) {
            let position = FetchPosition {
                id: TopicIdPartition::default(),
                leader_epoch: EPOCH,
                fetch_offset: Offset(offset),
                last_fetched_epoch: if offset == 0 { LeaderEpoch::NONE } else { EPOCH },
            };
            let Fixture { replica, now, broker_epoch } = self;
            replica.check_position(FOLLOWER, *broker_epoch, &position, Offset::ZERO, *now).unwrap();
            let offsets = DurableOffsets {
                id: position.id,
                leader_epoch: EPOCH,
                durable_end_offset: Offset(offset),
                log_start_offset: Offset::ZERO,
                is_damaged: false,
            };
            let _ = replica.on_durable_offsets(FOLLOWER, *broker_epoch, &offsets, *now).unwrap();
        }

        /// Returns whether the follower must discard its log, and the offset from which the leader
        /// retains tombstones for its full copy.
        fn verdict(&self, offset: i64) -> (bool, Option<i64>) {
            let Fixture { replica, now, .. } = self;
            let discards =
                replica.has_missed_tombstones(FOLLOWER, Offset(offset), REMOVED_BELOW, *now);
            (discards, replica.min_full_copy_offset(*now).map(|offset| offset.0))
        }
    }

    #[test]
    fn a_follower_below_a_removed_tombstone_copies_the_log_again_once() {
        let mut test = Fixture::new();
        assert_eq!(test.replica.min_replica_offset(), Offset::ZERO, "it has not reported yet");
        for (offset, expected) in [
            (50, (false, None)),
            (49, (true, None)),
            (0, (false, Some(0))),
            (20, (false, Some(20))),
            (49, (false, Some(49))),
            (100, (false, None)),
        ] {
            test.now += FULL_COPY_STALL_MAX;
            test.fetch(offset);
            assert_eq!(test.verdict(offset), expected, "at {offset}");
            assert_eq!(test.replica.min_replica_offset(), Offset(offset));
        }
    }

    #[test]
    fn the_gaps_of_a_mirrored_log_restart_only_a_follower_that_lacks_committed_records() {
        let mirror = PartitionMirror { first_epoch: EPOCH, phase: MirrorPhase::Copying };
        for (first_fetch, offset, discards) in [(99, 99, true), (100, 100, false), (0, 100, false)]
        {
            let mut test = Fixture::new();
            test.replica.set_mirror(mirror);
            test.fetch(first_fetch);
            test.fetch(offset);
            let after_gap = (&batch(Offset(200), 1, EPOCH), None);
            let _ = test.replica.on_mirrored_append(after_gap, 1, 0, test.now);
            if first_fetch == 0 {
                // The full copy has reached the old end, but the follower is not in sync yet.
                let _ = test.replica.on_durable(Offset(201));
            }
            let Fixture { replica, now, .. } = &test;
            let missed = replica.has_missed_tombstones(FOLLOWER, Offset(offset), Offset(200), *now);
            assert_eq!(missed, discards, "from {first_fetch}");
        }
    }

    #[test]
    fn a_stalled_full_copy_retains_no_tombstones_and_starts_over() {
        for broker_epoch in [1, 2].map(BrokerEpoch) {
            let mut test = Fixture::new();
            test.fetch(0);
            test.replica.on_sent(FOLLOWER, Offset(30));
            test.fetch(20);
            test.now += FULL_COPY_STALL_MAX + Duration::from_secs(1);
            test.broker_epoch = broker_epoch;
            test.fetch(21);
            assert_eq!(test.verdict(21), (true, None));
        }
    }

    #[test]
    fn a_restarted_follower_continues_its_copy_only_with_the_log_that_it_had() {
        for (synced, offset, raft_id, continues) in [
            (20, 20, 7, true),
            (20, 30, 7, true),
            (20, 20, 8, false),
            (20, 19, 7, false),
            (20, 31, 7, false),
            (0, 10, 7, false),
        ] {
            let mut test = Fixture::new();
            test.replica.on_follower_directory(FOLLOWER, Some(7));
            test.fetch(0);
            test.fetch(synced);
            test.replica.on_sent(FOLLOWER, Offset(30));
            test.broker_epoch = BrokerEpoch(2);
            test.replica.on_follower_directory(FOLLOWER, Some(raft_id));
            test.fetch(offset);
            assert_eq!(test.verdict(offset), (!continues, continues.then_some(offset)), "{offset}");
        }
    }
}
