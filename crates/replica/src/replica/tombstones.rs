//! Which tombstones the other replicas still need, and which follower has missed one.
//!
//! A follower whose log ends below a removed tombstone may still have the value that it deleted, so
//! it must start over. Its new copy is below that tombstone too, for a long time. That is safe
//! while no more tombstones are removed ahead of it, so the leader keeps them for each such copy.

use std::time::Duration;

use tidelog_types::{BrokerId, Offset};

use super::{Replica, Role};

impl<P, F> Replica<P, F> {
    /// Every assigned replica has all records below this offset on its disk.
    #[must_use]
    pub fn min_replica_offset(&self) -> Offset {
        match &self.role {
            Role::Rests => Offset::ZERO,
            Role::Follows(follower) => follower.min_replica_offset,
            Role::Leads(leader) => {
                leader.followers().map(|(_, held)| held).fold(self.high_watermark, Offset::min)
            }
        }
    }

    /// The leader has reported its [`Replica::min_replica_offset`].
    pub fn on_min_replica_offset(&mut self, offset: Offset) {
        if let Role::Follows(follower) = &mut self.role {
            follower.min_replica_offset = offset;
        }
    }

    /// The lowest offset of the followers that are copying the whole log. No tombstone at or above
    /// it may be removed, however long it has waited.
    #[must_use]
    pub fn min_full_copy_offset(&self, now: Duration) -> Option<Offset> {
        self.leader()?.full_copies(now).map(|(_, held)| held).min()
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
            && self
                .leader()
                .is_none_or(|leader| leader.full_copies(now).all(|(id, _)| id != follower))
    }
}

#[cfg(test)]
mod tests {
    use tidelog_types::{
        BrokerEpoch, LeaderEpoch, TopicIdPartition,
        replication::{Held, Position},
    };

    use super::*;
    use crate::{
        progress::FULL_COPY_STALL_MAX,
        tests::{batch, led},
    };

    const FOLLOWER: BrokerId = BrokerId(2);
    const EPOCH: LeaderEpoch = LeaderEpoch(0);
    /// The leader's log lacks tombstones below this offset.
    const REMOVED_BELOW: Offset = Offset(50);

    /// A leader with 100 records, and one follower that is out of sync.
    struct Test {
        replica: Replica<u64, ()>,
        now: Duration,
        broker_epoch: BrokerEpoch,
    }

    impl Test {
        fn new() -> Test {
            let (mut replica, now) = (Replica::default(), Duration::ZERO);
            let _ = replica.lead(BrokerId(1), &led((0, 0), &[1], &[1, 2], 1), now);
            let _ = replica.on_append(&batch(Offset::ZERO, 100, EPOCH), 1, 0, now);
            let _ = replica.on_durable(Offset(100));
            Test { replica, now, broker_epoch: BrokerEpoch(1) }
        }

        /// The follower opens a fetch session at this offset, and reports it as synced.
        fn fetch(&mut self, offset: i64) {
            let position = Position {
                id: TopicIdPartition::default(),
                leader_epoch: EPOCH,
                fetch_offset: Offset(offset),
                last_fetched_epoch: if offset == 0 { LeaderEpoch::NONE } else { EPOCH },
            };
            let Test { replica, now, broker_epoch } = self;
            replica.check_position(FOLLOWER, *broker_epoch, &position, Offset::ZERO, *now).unwrap();
            let held = Held {
                id: position.id,
                leader_epoch: EPOCH,
                durable_end_offset: Offset(offset),
                log_start_offset: Offset::ZERO,
                is_damaged: false,
            };
            let _ = replica.on_held(FOLLOWER, *broker_epoch, &held, *now).unwrap();
        }

        /// Whether the follower must discard its log, and from where tombstones stay for its copy.
        fn verdict(&self, offset: i64) -> (bool, Option<i64>) {
            let Test { replica, now, .. } = self;
            let discards =
                replica.has_missed_tombstones(FOLLOWER, Offset(offset), REMOVED_BELOW, *now);
            (discards, replica.min_full_copy_offset(*now).map(|offset| offset.0))
        }
    }

    #[test]
    fn a_follower_below_a_removed_tombstone_copies_the_log_again_once() {
        let mut test = Test::new();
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
    fn a_full_copy_that_stalls_or_restarts_holds_no_tombstone_and_starts_over() {
        let stall = |test: &mut Test| test.now += FULL_COPY_STALL_MAX + Duration::from_secs(1);
        let restart = |test: &mut Test| test.broker_epoch = BrokerEpoch(2);
        for interrupt in [stall, restart] {
            let mut test = Test::new();
            test.fetch(0);
            test.fetch(20);
            interrupt(&mut test);
            test.fetch(21);
            assert_eq!(test.verdict(21), (true, None));
        }
    }
}
