//! Who counts for the high watermark, who joins the in-sync replicas, and who leaves them.

use std::time::Duration;

use tidelog_types::{
    Acks, BrokerEpoch, BrokerId, ErrorCode, LeaderEpoch, Offset, PartitionEpoch, TopicIdPartition,
    replication::{Held, IsrAnswer, IsrState, News, Position},
};

use super::{batch, led};
use crate::{AppendRefusal, FollowerError, Leadership, Replica};

const ME: BrokerId = BrokerId(1);
const B: BrokerId = BrokerId(2);
const C: BrokerId = BrokerId(3);
const EPOCH: LeaderEpoch = LeaderEpoch(5);
const LAG_MAX: Duration = Duration::from_millis(1500);

/// A leader, and a clock that moves when told.
struct Leading {
    replica: Replica<u64, ()>,
    now: Duration,
    /// Each broker's registration.
    registered: i64,
}

impl Leading {
    /// Leads in epoch 5 with a log that ends at 10, of which 4 records were known to be safe.
    fn new(isr: &[i32], min_insync_replicas: usize) -> Leading {
        let mut replica = Replica::default();
        let now = Duration::from_secs(100);
        let before = led((4, 1), &[1, 2], &[1, 2, 3], 1);
        let _ = replica.lead(ME, &before, now);
        let _ = replica.on_append(&batch(Offset(0), 4, LeaderEpoch(4)), 1, 0, now);
        let _ = replica.on_durable(Offset(4));
        let mut leading = Leading { replica, now, registered: 7 };
        leading.read_on(B, 0, -1).expect("all is well");
        leading.hold_in(LeaderEpoch(4), B, 4).expect("all is well");
        let _ = leading.replica.on_append(&batch(Offset(4), 6, LeaderEpoch(4)), 1, 0, now);
        let _ = leading.replica.on_durable(Offset(10));
        assert_eq!(leading.high_watermark(), 4);
        leading.hear(&led((5, 2), isr, &[1, 2, 3], min_insync_replicas));
        leading
    }

    fn hear(&mut self, leadership: &Leadership) {
        let _ = self.replica.lead(ME, leadership, self.now);
    }

    fn high_watermark(&self) -> i64 {
        self.replica.high_watermark().0
    }

    fn append(&mut self, count: i32) {
        let batch = batch(self.replica.log_end_offset(), count, self.replica.leader_epoch());
        let _ = self.replica.on_append(&batch, 1, 0, self.now);
    }

    /// The same, synced at once.
    fn write(&mut self, count: i32) {
        self.append(count);
        let _ = self.replica.on_durable(self.replica.log_end_offset());
    }

    fn read_on(&mut self, follower: BrokerId, from: i64, last_epoch: i32) -> Result<(), News> {
        let position = Position {
            id: TopicIdPartition::default(),
            leader_epoch: self.replica.leader_epoch(),
            fetch_offset: Offset(from),
            last_fetched_epoch: LeaderEpoch(last_epoch),
        };
        let broker_epoch = BrokerEpoch(self.registered);
        self.replica.check_position(follower, broker_epoch, &position, Offset::ZERO, self.now)
    }

    fn hold(&mut self, follower: BrokerId, held: i64) -> Result<(), FollowerError> {
        self.hold_in(EPOCH, follower, held)
    }

    fn hold_in(
        &mut self,
        leader_epoch: LeaderEpoch,
        follower: BrokerId,
        held: i64,
    ) -> Result<(), FollowerError> {
        let id = TopicIdPartition::default();
        let (durable_end_offset, log_start_offset) = (Offset(held), Offset::ZERO);
        let is_damaged = false;
        let held = Held { id, leader_epoch, durable_end_offset, log_start_offset, is_damaged };
        let broker_epoch = BrokerEpoch(self.registered);
        self.replica.on_held(follower, broker_epoch, &held, self.now).map(|_| ())
    }

    /// A follower that has everything up to here.
    fn match_at(&mut self, follower: BrokerId, held: i64) {
        self.read_on(follower, held, 4).expect("it has the same log");
        self.hold(follower, held).expect("it has the same log");
    }

    /// A follower that has everything deletes what is below; returns whose waits that ends.
    fn delete(&mut self, follower: BrokerId, below: i64) -> Vec<u64> {
        let held = Held {
            id: TopicIdPartition::default(),
            leader_epoch: EPOCH,
            durable_end_offset: self.replica.log_end_offset(),
            log_start_offset: Offset(below),
            is_damaged: false,
        };
        let broker_epoch = BrokerEpoch(self.registered);
        self.replica.on_held(follower, broker_epoch, &held, self.now).expect("it is known").produces
    }

    fn wish(&mut self) -> Option<Vec<i32>> {
        let registered = BrokerEpoch(self.registered);
        let id = TopicIdPartition::default();
        let times = (self.now, LAG_MAX);
        let (wish, _) = self.replica.isr_wish(id, times, &|_| Some(registered));
        Some(wish?.isr.iter().map(|(id, _)| id.0).collect())
    }

    fn answer(&mut self, result: Result<(i32, i32, &[i32]), ErrorCode>) {
        let result = result.map(|(leader_epoch, partition_epoch, isr)| IsrState {
            leader_epoch: LeaderEpoch(leader_epoch),
            partition_epoch: PartitionEpoch(partition_epoch),
            isr: isr.iter().copied().map(BrokerId).collect(),
        });
        let answer = IsrAnswer { id: TopicIdPartition::default(), result };
        let _ = self.replica.on_isr_answer(&answer, self.now);
    }

    fn pass(&mut self, ms: u64) {
        self.now += Duration::from_millis(ms);
    }
}

#[test]
fn a_follower_that_lost_its_disk_counts_as_empty() {
    let mut leading = Leading::new(&[1], 1);
    leading.match_at(B, 10);
    assert!(leading.replica.has_joiner());
    leading.registered += 1; // another process, with nothing
    leading.read_on(B, 0, -1).expect("nothing is a part of every log");
    leading.hold(B, 0).expect("it holds nothing");
    assert_eq!(leading.wish(), None);

    let mut leading = Leading::new(&[1, 2], 1);
    leading.match_at(B, 10);
    assert_eq!(leading.high_watermark(), 10);
    leading.registered += 1;
    leading.read_on(B, 0, -1).expect("nothing is a part of every log");
    leading.write(5);
    assert_eq!(leading.high_watermark(), 10, "what it held before is gone");
}

#[test]
fn a_follower_that_copies_anew_counts_as_what_it_has() {
    let mut leading = Leading::new(&[1], 1);
    leading.match_at(B, 10);
    leading.read_on(B, 3, 4).expect("a part of this log");
    assert_eq!(leading.wish(), None);
}

#[test]
fn news_that_is_no_newer_leaves_a_change_under_way_alone() {
    let mut leading = Leading::new(&[1], 1);
    leading.match_at(B, 10);
    assert_eq!(leading.wish(), Some(vec![1, 2]));
    leading.hear(&led((5, 2), &[1], &[1, 2, 3], 1)); // a setting was changed
    leading.write(10);
    assert_eq!(leading.high_watermark(), 10, "the controller may have let 2 in");
    leading.hear(&led((5, 3), &[1], &[1, 2, 3], 1)); // somebody else was quicker
    assert_eq!(leading.high_watermark(), 10, "2 is still about to join");
    leading.answer(Err(ErrorCode::InvalidUpdateVersion));
    leading.hold(B, 20).expect("it has caught up");
    assert_eq!((leading.wish(), leading.high_watermark()), (Some(vec![1, 2]), 20));
}

#[test]
fn a_follower_joins_under_steady_writes() {
    let mut leading = Leading::new(&[1], 1);
    leading.read_on(B, 10, 4).expect("it has the same log");
    let mut joins_after = None;
    for round in 1..1000 {
        leading.write(1);
        // Always one sync late.
        leading.hold(B, leading.replica.log_end_offset().0 - 1).expect("it has the same log");
        leading.pass(1);
        if round % 100 == 0 && leading.wish().is_some() {
            joins_after = Some(round);
            break;
        }
    }
    assert_eq!(joins_after, Some(200), "seen to be near at the first look, let in at the second");
}

#[test]
fn the_high_watermark_stops_waiting_for_who_stops_before_it_joined() {
    for held_later in [None, Some(15)] {
        let mut leading = Leading::new(&[1], 1);
        leading.match_at(B, 10);
        leading.write(5);
        assert_eq!(leading.wish(), None, "it is near, and not at the high watermark");
        leading.write(5);
        assert_eq!(leading.high_watermark(), 15);
        held_later.into_iter().for_each(|held| leading.hold(B, held).expect("the same log"));
        leading.pass(1501);
        assert_eq!(leading.wish(), None, "{held_later:?}");
        assert_eq!(leading.high_watermark(), 20, "{held_later:?}");
    }
}

#[test]
fn too_few_in_sync_stop_the_high_watermark_from_the_first_moment() {
    let mut leading = Leading::new(&[1], 2);
    assert_eq!(leading.high_watermark(), 4, "what it knew before");
    let batch = batch(Offset(10), 1, EPOCH);
    let refused = leading.replica.check_append(&batch, Acks::All, 0);
    assert_eq!(refused, Err(AppendRefusal::NotEnoughReplicas));
    leading.write(5);
    leading.match_at(B, 10);
    assert_eq!(leading.high_watermark(), 4);
    assert_eq!(leading.wish(), Some(vec![1, 2]));
    assert_eq!(leading.high_watermark(), 4, "it is not confirmed");
    leading.answer(Ok((5, 3, &[1, 2])));
    assert_eq!(leading.high_watermark(), 10);
}

#[test]
fn one_replica_is_enough_where_there_is_no_other() {
    let mut leading = Leading::new(&[1], 2);
    leading.hear(&led((5, 3), &[1], &[1], 2));
    assert_eq!(leading.high_watermark(), 10);
}

#[test]
fn a_member_that_is_not_caught_up_for_the_longest_lag_leaves() {
    let mut leading = Leading::new(&[1, 2, 3], 1);
    leading.match_at(B, 10);
    leading.match_at(C, 10);
    leading.pass(60_000);
    assert_eq!(leading.wish(), None, "nothing was written: nobody is late");
    leading.write(5);
    leading.pass(700);
    leading.hold(B, 15).expect("it has the same log");
    assert_eq!(leading.wish(), None, "3 is seen to be late");
    leading.pass(800);
    assert_eq!(leading.wish(), None);
    assert_eq!(leading.replica.isr_lag(leading.now), Some(LAG_MAX), "counted from the append");
    leading.pass(1);
    assert_eq!(leading.wish(), Some(vec![1, 2]));
    assert_eq!(leading.high_watermark(), 10, "the controller may still elect 3");
    leading.answer(Ok((5, 3, &[1, 2])));
    assert_eq!(leading.high_watermark(), 15);
}

/// Below the minimum the high watermark stands, so the follower is still at it.
#[test]
fn a_stuck_follower_rejoins_only_after_it_has_synced_more() {
    let mut leading = Leading::new(&[1, 2], 2);
    leading.match_at(B, 10);
    leading.write(5);
    leading.write(5);
    leading.pass(1501);
    assert_eq!(leading.wish(), Some(vec![1]));
    leading.answer(Ok((5, 3, &[1])));
    assert_eq!((leading.wish(), leading.high_watermark()), (None, 10));
    leading.hold(B, 15).expect("it has the same log");
    assert_eq!(leading.wish(), Some(vec![1, 2]));
}

#[test]
fn a_member_that_never_says_anything_leaves_though_the_log_is_empty() {
    let mut replica: Replica<u64, ()> = Replica::default();
    let now = Duration::from_secs(9);
    let _ = replica.lead(ME, &led((0, 0), &[1, 2], &[1, 2], 1), now);
    let mut leading = Leading { replica, now, registered: 1 };
    assert_eq!(leading.wish(), None);
    leading.pass(1501);
    assert_eq!(leading.wish(), Some(vec![1]));
}

#[test]
fn a_member_that_is_always_one_sync_late_stays() {
    let mut leading = Leading::new(&[1, 2], 1);
    leading.match_at(B, 10);
    for _ in 0..100 {
        leading.write(1);
        leading.pass(700); // a very slow disk
        leading.hold(B, leading.replica.log_end_offset().0 - 1).expect("it has the same log");
        assert_eq!(leading.wish(), None);
    }
}

/// A record that arrives just after a sync began is on disk two syncs later.
#[test]
fn steady_syncs_drop_a_follower_only_if_records_wait_longer_than_the_limit() {
    for (sync_ms, stays) in [(450, true), (700, true), (850, false), (1200, false)] {
        let mut leading = Leading::new(&[1, 2], 1);
        leading.match_at(B, 10);
        let (mut syncing, mut is_dropped) = (10, false);
        for ms in (0..20_000).step_by(50) {
            let received = leading.replica.log_end_offset().0;
            leading.write(1);
            if ms % sync_ms == 0 {
                let synced = std::mem::replace(&mut syncing, received);
                leading.hold(B, synced).expect("it has the same log");
            }
            is_dropped |= leading.wish().is_some();
            leading.pass(50);
        }
        assert_eq!(!is_dropped, stays, "syncs of {sync_ms} ms");
    }
}

#[test]
fn a_stuck_follower_does_not_take_a_healthy_one_with_it_behind_many_batches() {
    let mut leading = Leading::new(&[1, 2, 3], 1);
    leading.match_at(B, 10);
    leading.match_at(C, 10);
    (0..5000).for_each(|_| leading.write(1));
    leading.pass(1501);
    leading.hold(B, 5010).expect("it has the same log");
    leading.write(1);
    assert_eq!(leading.wish(), Some(vec![1, 2]));
}

#[test]
fn what_the_controller_answers_decides_whether_a_change_is_off() {
    // The answer; whether 2 counts as a member then; whether the controller is asked again.
    for (answer, counts, asks_again) in [
        (Err(ErrorCode::IneligibleReplica), false, true),
        (Err(ErrorCode::OperationNotAttempted), false, true),
        (Err(ErrorCode::InvalidUpdateVersion), true, false),
        (Err(ErrorCode::FencedLeaderEpoch), true, false),
        (Err(ErrorCode::NotController), true, true),
        (Err(ErrorCode::UnknownServerError), true, true),
        (Ok((5, 3, &[1, 2][..])), true, false),
        (Ok((5, 2, &[1, 2])), true, false),
        (Ok((5, 3, &[1])), false, true),
    ] {
        let mut leading = Leading::new(&[1], 1);
        leading.match_at(B, 10);
        assert_eq!(leading.wish(), Some(vec![1, 2]));
        leading.answer(answer);
        let leader = leading.replica.leader().expect("it leads");
        assert_eq!(leader.isr().may_have(B), counts, "{answer:?}");
        assert_eq!(leading.wish().is_some(), asks_again, "{answer:?}");
    }
}

#[test]
fn a_deletion_is_over_once_nobody_in_sync_has_the_records() {
    let mut leading = Leading::new(&[1, 2, 3], 1);
    leading.match_at(B, 10);
    leading.match_at(C, 10);
    assert_eq!(leading.replica.wait_until_deleted(Offset(6), 77), None);
    assert_eq!(leading.replica.wait_until_deleted(Offset(8), 88), None);
    assert_eq!(leading.delete(B, 9), []);
    assert_eq!(leading.delete(C, 6), [], "the leader still has them");
    assert_eq!(leading.replica.on_durable_log_start(Offset(9)).produces, [77]);
    assert_eq!(leading.replica.wait_until_deleted(Offset(6), 66), Some(66));
    // Who is late doesn't hold it up for longer than it is in sync.
    leading.write(1);
    assert_eq!(leading.wish(), None, "3 is seen to be late");
    leading.pass(1501);
    leading.delete(B, 9);
    assert_eq!(leading.wish(), Some(vec![1, 2]));
    let state =
        IsrState { leader_epoch: EPOCH, partition_epoch: PartitionEpoch(3), isr: vec![ME, B] };
    let answer = IsrAnswer { id: TopicIdPartition::default(), result: Ok(state) };
    assert_eq!(leading.replica.on_isr_answer(&answer, leading.now).produces, [88]);
}

#[test]
fn an_answer_from_before_an_election_says_nothing() {
    let mut leading = Leading::new(&[1], 1);
    leading.match_at(B, 10);
    assert_eq!(leading.wish(), Some(vec![1, 2]));
    leading.hear(&led((6, 4), &[1, 2], &[1, 2, 3], 1));
    leading.answer(Err(ErrorCode::IneligibleReplica));
    leading.write(5);
    assert_eq!(leading.high_watermark(), 10);
}

#[test]
fn a_followers_mistake_is_told_and_changes_nothing() {
    let mut leading = Leading::new(&[1, 2], 1);
    assert_eq!(leading.hold(B, 10), Err(FollowerError::NoPosition { follower: B }));
    assert_eq!(leading.read_on(B, 10, 5), Ok(()), "an epoch without records");
    let end = News::Diverging { epoch: LeaderEpoch(4), end_offset: Offset(10) };
    assert_eq!(leading.read_on(B, 12, 4), Err(end));
    let range = News::OutOfRange { log_start_offset: Offset(0), log_end_offset: Offset(10) };
    assert_eq!(leading.read_on(B, 12, -1), Err(range));
    let past =
        FollowerError::PastTheEnd { follower: B, held: Offset(11), log_end_offset: Offset(10) };
    assert_eq!(leading.hold(B, 11), Err(past));
    let stranger = BrokerId(9);
    assert_eq!(leading.hold(stranger, 3), Err(FollowerError::NotAFollower { follower: stranger }));
    leading.registered -= 1;
    assert_eq!(leading.hold(B, 10).unwrap_err().error_code(), ErrorCode::StaleBrokerEpoch);
    let old = leading.hold_in(LeaderEpoch(4), B, 10).unwrap_err();
    assert_eq!(old.error_code(), ErrorCode::FencedLeaderEpoch);
    assert_eq!(leading.high_watermark(), 4);
}

#[test]
fn after_an_election_latest_is_told_once_the_epochs_start_is_reached() {
    let mut leading = Leading::new(&[1, 2], 1);
    assert!(!leading.replica.is_high_watermark_settled());
    leading.match_at(B, 10);
    assert!(leading.replica.is_high_watermark_settled());
}

/// A consumer that is sent to a follower without its position would go back and forth.
#[test]
fn a_follower_can_be_read_only_from_its_own_log_start() {
    let mut leading = Leading::new(&[1, 2], 1);
    leading.read_on(B, 10, 4).expect("the logs match");
    let held = Held {
        id: TopicIdPartition::default(),
        leader_epoch: EPOCH,
        durable_end_offset: Offset(10),
        log_start_offset: Offset(3),
        is_damaged: false,
    };
    let held = leading.replica.on_held(B, BrokerEpoch(leading.registered), &held, leading.now);
    assert!(held.is_ok());
    let readable = leading.replica.leader().expect("it leads").whole_followers().next();
    assert_eq!(readable, Some((B, Offset(3)..=Offset(10))));
}
