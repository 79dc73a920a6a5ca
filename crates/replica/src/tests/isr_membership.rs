//! Tests of the leader's high watermark, and of when followers join and leave the ISR.

use std::time::Duration;

use tidelog_types::{
    Acks, BrokerEpoch, BrokerId, ErrorCode, LeaderEpoch, Offset, PartitionEpoch, TopicIdPartition,
    replication_messages::{DurableOffsets, FetchOutcome, FetchPosition, IsrResponse, IsrState},
};

use super::{batch, leader_metadata};
use crate::{AppendRejection, FollowerError, Leadership, Replica};

const ME: BrokerId = BrokerId(1);
const B: BrokerId = BrokerId(2);
const C: BrokerId = BrokerId(3);
const EPOCH: LeaderEpoch = LeaderEpoch(5);
const LAG_MAX: Duration = Duration::from_millis(1500);

/// A leader replica under test, with a manually advanced clock.
struct TestLeader {
    replica: Replica<u64, ()>,
    now: Duration,
    /// The broker epoch used for every follower.
    broker_epoch: i64,
}

impl TestLeader {
    /// Creates a leader in epoch 5 with log end offset 10 and high watermark 4.
    fn new(isr: &[i32], min_insync_replicas: usize) -> TestLeader {
        let mut replica = Replica::default();
        let now = Duration::from_secs(100);
        let before = leader_metadata((4, 1), &[1, 2], &[1, 2, 3], 1);
        let _ = replica.lead(ME, &before, now);
        let _ = replica.on_append(&batch(Offset(0), 4, LeaderEpoch(4)), 1, 0, now);
        let _ = replica.on_durable(Offset(4));
        let mut fixture = TestLeader { replica, now, broker_epoch: 7 };
        fixture.fetch(B, 0, -1).expect("all is well");
        fixture.report_in_epoch(LeaderEpoch(4), B, 4).expect("all is well");
        let _ = fixture.replica.on_append(&batch(Offset(4), 6, LeaderEpoch(4)), 1, 0, now);
        let _ = fixture.replica.on_durable(Offset(10));
        assert_eq!(fixture.high_watermark(), 4);
        fixture.apply_metadata(&leader_metadata((5, 2), isr, &[1, 2, 3], min_insync_replicas));
        fixture
    }

    fn apply_metadata(&mut self, leadership: &Leadership) {
        let _ = self.replica.lead(ME, leadership, self.now);
    }

    fn high_watermark(&self) -> i64 {
        self.replica.high_watermark().0
    }

    fn append(&mut self, count: i32) {
        let batch = batch(self.replica.log_end_offset(), count, self.replica.leader_epoch());
        let _ = self.replica.on_append(&batch, 1, 0, self.now);
    }

    /// Appends a batch and syncs it immediately.
    fn write(&mut self, count: i32) {
        self.append(count);
        let _ = self.replica.on_durable(self.replica.log_end_offset());
    }

    fn fetch(
        &mut self,
        follower: BrokerId,
        from: i64,
        last_epoch: i32,
    ) -> Result<(), FetchOutcome> {
        let position = FetchPosition {
            id: TopicIdPartition::default(),
            leader_epoch: self.replica.leader_epoch(),
            fetch_offset: Offset(from),
            last_fetched_epoch: LeaderEpoch(last_epoch),
        };
        let broker_epoch = BrokerEpoch(self.broker_epoch);
        self.replica.check_position(follower, broker_epoch, &position, Offset::ZERO, self.now)
    }

    fn report(&mut self, follower: BrokerId, durable_end: i64) -> Result<(), FollowerError> {
        self.report_in_epoch(EPOCH, follower, durable_end)
    }

    fn report_in_epoch(
        &mut self,
        leader_epoch: LeaderEpoch,
        follower: BrokerId,
        held: i64,
    ) -> Result<(), FollowerError> {
        let id = TopicIdPartition::default();
        let (durable_end_offset, log_start_offset) = (Offset(held), Offset::ZERO);
        let is_damaged = false;
        let held =
            DurableOffsets { id, leader_epoch, durable_end_offset, log_start_offset, is_damaged };
        let broker_epoch = BrokerEpoch(self.broker_epoch);
        self.replica.on_durable_offsets(follower, broker_epoch, &held, self.now).map(|_| ())
    }

    /// Makes a follower fetch at the given offset and report it as its durable end offset.
    fn match_at(&mut self, follower: BrokerId, durable_end: i64) {
        self.fetch(follower, durable_end, 4).expect("it has the same log");
        self.report(follower, durable_end).expect("it has the same log");
    }

    /// Reports that a caught-up follower has deleted the records below an offset. Returns the
    /// deletions that this completes.
    fn delete(&mut self, follower: BrokerId, below: i64) -> Vec<u64> {
        let offsets = DurableOffsets {
            id: TopicIdPartition::default(),
            leader_epoch: EPOCH,
            durable_end_offset: self.replica.log_end_offset(),
            log_start_offset: Offset(below),
            is_damaged: false,
        };
        let broker_epoch = BrokerEpoch(self.broker_epoch);
        self.replica
            .on_durable_offsets(follower, broker_epoch, &offsets, self.now)
            .expect("it is known")
            .produces
    }

    fn propose_isr(&mut self) -> Option<Vec<i32>> {
        let registered = BrokerEpoch(self.broker_epoch);
        let id = TopicIdPartition::default();
        let times = (self.now, LAG_MAX);
        let (wish, _) = self.replica.propose_isr_change(id, times, &|_| Some(registered));
        Some(wish?.isr.iter().map(|(id, _)| id.0).collect())
    }

    fn respond(&mut self, result: Result<(i32, i32, &[i32]), ErrorCode>) {
        let result = result.map(|(leader_epoch, partition_epoch, isr)| IsrState {
            leader_epoch: LeaderEpoch(leader_epoch),
            partition_epoch: PartitionEpoch(partition_epoch),
            isr: isr.iter().copied().map(BrokerId).collect(),
        });
        let answer = IsrResponse { id: TopicIdPartition::default(), result };
        let _ = self.replica.on_isr_response(&answer, self.now);
    }

    fn advance_ms(&mut self, ms: u64) {
        self.now += Duration::from_millis(ms);
    }
}

#[test]
fn a_slow_followers_backlog_counts_while_it_makes_progress_and_writes_wait_once_it_is_needed() {
    for (silent_seconds, expected_backlog, is_awaited) in
        [(0, Some(2), true), (2, Some(2), false), (5, None, false)]
    {
        let mut fixture = TestLeader::new(&[1, 2], 2);
        fixture.match_at(B, 10);
        fixture.match_at(C, 10);
        (0..3).for_each(|_| fixture.write(1));
        fixture.report(B, 13).unwrap();
        fixture.report(C, 11).unwrap();
        let backlogs = [B, C].map(|id| fixture.replica.track_slow_follower(id));
        assert_eq!((backlogs, fixture.high_watermark()), ([None, Some(2)], 13));

        fixture.advance_ms(2500);
        let now = fixture.now;
        fixture
            .replica
            .update_follower_progress(|_| Some(now - Duration::from_secs(silent_seconds)), now);
        assert_eq!(fixture.propose_isr(), None);
        assert_eq!(fixture.replica.track_slow_follower(C), expected_backlog);
        assert_eq!(fixture.replica.leader().unwrap().waits_for(C), is_awaited);
    }
}

#[test]
fn earlier_small_records_do_not_hide_a_slow_followers_backlog_of_large_ones() {
    let mut fixture = TestLeader::new(&[1, 2], 2);
    fixture.match_at(C, 10);
    fixture.write(9990);
    fixture.report(C, 10_000).unwrap();
    let _ = fixture.replica.on_append(&batch(Offset(10_000), 1, EPOCH), 1 << 20, 0, fixture.now);
    assert_eq!(fixture.replica.track_slow_follower(C), Some(1 << 20));
}

#[test]
fn a_follower_that_lost_its_disk_counts_as_empty() {
    let mut fixture = TestLeader::new(&[1], 1);
    fixture.match_at(B, 10);
    assert!(fixture.replica.can_expand_isr());
    fixture.broker_epoch += 1; // the follower restarts with an empty disk
    fixture.fetch(B, 0, -1).expect("nothing is a part of every log");
    fixture.report(B, 0).expect("it holds nothing");
    assert_eq!(fixture.propose_isr(), None);

    let mut fixture = TestLeader::new(&[1, 2], 1);
    fixture.match_at(B, 10);
    assert_eq!(fixture.high_watermark(), 10);
    fixture.broker_epoch += 1;
    fixture.fetch(B, 0, -1).expect("nothing is a part of every log");
    fixture.write(5);
    assert_eq!(fixture.high_watermark(), 10, "what it held before is gone");
}

#[test]
fn a_follower_that_fetches_from_a_lower_offset_loses_its_progress() {
    let mut fixture = TestLeader::new(&[1], 1);
    fixture.match_at(B, 10);
    fixture.fetch(B, 3, 4).expect("a part of this log");
    assert_eq!(fixture.propose_isr(), None);
}

#[test]
fn metadata_with_the_same_partition_epoch_keeps_a_pending_isr_change() {
    let mut fixture = TestLeader::new(&[1], 1);
    fixture.match_at(B, 10);
    assert_eq!(fixture.propose_isr(), Some(vec![1, 2]));
    fixture.apply_metadata(&leader_metadata((5, 2), &[1], &[1, 2, 3], 1)); // a setting was changed
    fixture.write(10);
    assert_eq!(fixture.high_watermark(), 10, "the controller may have let 2 in");
    // another change was committed first
    fixture.apply_metadata(&leader_metadata((5, 3), &[1], &[1, 2, 3], 1));
    assert_eq!(fixture.high_watermark(), 10, "2 is still about to join");
    fixture.respond(Err(ErrorCode::InvalidUpdateVersion));
    fixture.report(B, 20).expect("it has caught up");
    assert_eq!((fixture.propose_isr(), fixture.high_watermark()), (Some(vec![1, 2]), 20));
}

#[test]
fn a_follower_joins_under_steady_writes() {
    let mut fixture = TestLeader::new(&[1], 1);
    fixture.fetch(B, 10, 4).expect("it has the same log");
    let mut joins_after = None;
    for round in 1..1000 {
        fixture.write(1);
        // The follower is always one sync behind.
        fixture.report(B, fixture.replica.log_end_offset().0 - 1).expect("it has the same log");
        fixture.advance_ms(1);
        if round % 100 == 0 && fixture.propose_isr().is_some() {
            joins_after = Some(round);
            break;
        }
    }
    assert_eq!(joins_after, Some(200), "seen to be near at the first look, let in at the second");
}

#[test]
fn the_high_watermark_stops_waiting_for_a_joining_follower_that_stalls() {
    for held_later in [None, Some(15)] {
        let mut fixture = TestLeader::new(&[1], 1);
        fixture.match_at(B, 10);
        fixture.write(5);
        assert_eq!(fixture.propose_isr(), None, "it is near, and not at the high watermark");
        fixture.write(5);
        assert_eq!(fixture.high_watermark(), 15);
        held_later.into_iter().for_each(|held| fixture.report(B, held).expect("the same log"));
        fixture.advance_ms(1501);
        assert_eq!(fixture.propose_isr(), None, "{held_later:?}");
        assert_eq!(fixture.high_watermark(), 20, "{held_later:?}");
    }
}

#[test]
fn the_high_watermark_does_not_advance_below_min_isr() {
    let mut fixture = TestLeader::new(&[1], 2);
    assert_eq!(fixture.high_watermark(), 4, "what it knew before");
    let batch = batch(Offset(10), 1, EPOCH);
    let rejected = fixture.replica.check_append(&batch, Acks::All, 0);
    assert_eq!(rejected, Err(AppendRejection::NotEnoughReplicas));
    fixture.write(5);
    fixture.match_at(B, 10);
    assert_eq!(fixture.high_watermark(), 4);
    assert_eq!(fixture.propose_isr(), Some(vec![1, 2]));
    assert_eq!(fixture.high_watermark(), 4, "it is not confirmed");
    fixture.respond(Ok((5, 3, &[1, 2])));
    assert_eq!(fixture.high_watermark(), 10);
}

#[test]
fn min_isr_is_capped_at_the_number_of_replicas() {
    let mut fixture = TestLeader::new(&[1], 2);
    fixture.apply_metadata(&leader_metadata((5, 3), &[1], &[1], 2));
    assert_eq!(fixture.high_watermark(), 10);
}

#[test]
fn a_follower_that_exceeds_the_lag_limit_leaves_the_isr() {
    let mut fixture = TestLeader::new(&[1, 2, 3], 1);
    fixture.match_at(B, 10);
    fixture.match_at(C, 10);
    fixture.advance_ms(60_000);
    assert_eq!(fixture.propose_isr(), None, "nothing was written: nobody is late");
    fixture.write(5);
    fixture.advance_ms(700);
    fixture.report(B, 15).expect("it has the same log");
    assert_eq!(fixture.propose_isr(), None, "3 is seen to be late");
    fixture.advance_ms(800);
    assert_eq!(fixture.propose_isr(), None);
    assert_eq!(fixture.replica.isr_lag(fixture.now), Some(LAG_MAX), "counted from the append");
    fixture.advance_ms(1);
    assert_eq!(fixture.propose_isr(), Some(vec![1, 2]));
    assert_eq!(fixture.high_watermark(), 10, "the controller may still elect 3");
    fixture.respond(Ok((5, 3, &[1, 2])));
    assert_eq!(fixture.high_watermark(), 15);
}

/// Below `min.insync.replicas` the high watermark doesn't advance, so the stuck follower still
/// appears to have reached it.
#[test]
fn a_stuck_follower_rejoins_only_after_it_has_synced_more() {
    let mut fixture = TestLeader::new(&[1, 2], 2);
    fixture.match_at(B, 10);
    fixture.write(5);
    fixture.write(5);
    fixture.advance_ms(1501);
    assert_eq!(fixture.propose_isr(), Some(vec![1]));
    fixture.respond(Ok((5, 3, &[1])));
    assert_eq!((fixture.propose_isr(), fixture.high_watermark()), (None, 10));
    fixture.report(B, 15).expect("it has the same log");
    assert_eq!(fixture.propose_isr(), Some(vec![1, 2]));
}

#[test]
fn a_silent_follower_leaves_the_isr_even_if_the_log_is_empty() {
    let mut replica: Replica<u64, ()> = Replica::default();
    let now = Duration::from_secs(9);
    let _ = replica.lead(ME, &leader_metadata((0, 0), &[1, 2], &[1, 2], 1), now);
    let mut fixture = TestLeader { replica, now, broker_epoch: 1 };
    assert_eq!(fixture.propose_isr(), None);
    fixture.advance_ms(1501);
    assert_eq!(fixture.propose_isr(), Some(vec![1]));
}

#[test]
fn a_follower_that_is_always_one_sync_behind_stays_in_the_isr() {
    let mut fixture = TestLeader::new(&[1, 2], 1);
    fixture.match_at(B, 10);
    for _ in 0..100 {
        fixture.write(1);
        fixture.advance_ms(700); // a very slow disk
        fixture.report(B, fixture.replica.log_end_offset().0 - 1).expect("it has the same log");
        assert_eq!(fixture.propose_isr(), None);
    }
}

/// A record that arrives just after a sync began is on disk two syncs later.
#[test]
fn steady_syncs_drop_a_follower_only_if_one_takes_longer_than_the_limit() {
    for (sync_ms, stays) in [(450, true), (700, true), (850, true), (1500, true), (1600, false)] {
        let mut fixture = TestLeader::new(&[1, 2], 1);
        fixture.match_at(B, 10);
        let (mut syncing, mut is_dropped) = (10, false);
        for ms in (0..20_000).step_by(50) {
            let received = fixture.replica.log_end_offset().0;
            fixture.write(1);
            if ms % sync_ms == 0 {
                let synced = std::mem::replace(&mut syncing, received);
                fixture.report(B, synced).expect("it has the same log");
                fixture.replica.update_follower_progress(|_| Some(fixture.now), fixture.now);
            }
            is_dropped |= fixture.propose_isr().is_some();
            fixture.advance_ms(50);
        }
        assert_eq!(!is_dropped, stays, "syncs of {sync_ms} ms");
    }
}

#[test]
fn a_lagging_follower_stays_while_it_makes_progress_or_the_leader_is_as_slow() {
    for (progress_until_ms, leader_syncs_ms, is_retrying, leaves_ms) in [
        (0, 0, false, 1600),
        (1000, 0, false, 2600),
        (5000, 0, false, 6100),
        (60_000, 0, false, 30_100),
        (60_000, 0, true, 1600),
        (0, 3000, false, 4000),
    ] {
        let mut fixture = TestLeader::new(&[1, 2], 1);
        fixture.match_at(B, 10);
        fixture.append(5);
        if is_retrying {
            fixture.match_at(B, 10);
        }
        let began = fixture.now;
        let left_ms = (0..60_000).step_by(100).find(|ms: &u64| {
            fixture.now = began + Duration::from_millis(*ms);
            if *ms == leader_syncs_ms {
                let _ = fixture.replica.on_durable(Offset(15));
            }
            let reported_at = fixture.now.min(began + Duration::from_millis(progress_until_ms));
            fixture.replica.update_follower_progress(|_| Some(reported_at), fixture.now);
            fixture.propose_isr().is_some()
        });
        assert_eq!(left_ms, Some(leaves_ms));
    }
}

#[test]
fn a_stuck_follower_does_not_evict_a_healthy_one_with_many_uncommitted_batches() {
    let mut fixture = TestLeader::new(&[1, 2, 3], 1);
    fixture.match_at(B, 10);
    fixture.match_at(C, 10);
    (0..5000).for_each(|_| fixture.write(1));
    fixture.advance_ms(1501);
    fixture.report(B, 5010).expect("it has the same log");
    fixture.write(1);
    assert_eq!(fixture.propose_isr(), Some(vec![1, 2]));
}

#[test]
fn the_controllers_response_decides_whether_a_proposal_is_withdrawn() {
    // Columns: the response, whether broker 2 is then in the maximal ISR, whether the leader
    // proposes again.
    for (answer, counts, proposes_again) in [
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
        let mut fixture = TestLeader::new(&[1], 1);
        fixture.match_at(B, 10);
        assert_eq!(fixture.propose_isr(), Some(vec![1, 2]));
        fixture.respond(answer);
        let leader = fixture.replica.leader().expect("it leads");
        assert_eq!(leader.isr().maximal_contains(B), counts, "{answer:?}");
        assert_eq!(fixture.propose_isr().is_some(), proposes_again, "{answer:?}");
    }
}

#[test]
fn a_deletion_fails_if_the_isr_shrinks_below_its_minimum_meanwhile() {
    let mut replica: crate::Replica<u64, ()> = crate::Replica::default();
    let mut lead = |partition_epoch, isr| {
        let leadership = super::leader_metadata((0, partition_epoch), isr, &[1, 2], 2);
        let wakes = replica.lead(BrokerId(1), &leadership, Duration::ZERO);
        let _ = replica.on_durable_log_start(Offset(6));
        if partition_epoch == 0 {
            assert_eq!(replica.wait_until_deleted(Offset(6), 77), None);
        }
        (wakes.outcome, wakes.produces)
    };
    lead(0, &[1, 2]);
    assert_eq!(lead(1, &[1]), (ErrorCode::NotEnoughReplicas, vec![77]));
}

#[test]
fn a_deletion_completes_once_all_isr_members_have_deleted_the_records() {
    let mut fixture = TestLeader::new(&[1, 2, 3], 1);
    fixture.match_at(B, 10);
    fixture.match_at(C, 10);
    assert_eq!(fixture.replica.wait_until_deleted(Offset(6), 77), None);
    assert_eq!(fixture.replica.wait_until_deleted(Offset(8), 88), None);
    assert_eq!(fixture.delete(B, 9), []);
    assert_eq!(fixture.delete(C, 6), [], "the leader still has them");
    assert_eq!(fixture.replica.on_durable_log_start(Offset(9)).produces, [77]);
    assert_eq!(fixture.replica.wait_until_deleted(Offset(6), 66), Some(66));
    // A lagging follower delays the deletion only until it leaves the ISR.
    fixture.write(1);
    assert_eq!(fixture.propose_isr(), None, "3 is seen to be late");
    fixture.advance_ms(1501);
    fixture.delete(B, 9);
    assert_eq!(fixture.propose_isr(), Some(vec![1, 2]));
    let state =
        IsrState { leader_epoch: EPOCH, partition_epoch: PartitionEpoch(3), isr: vec![ME, B] };
    let response = IsrResponse { id: TopicIdPartition::default(), result: Ok(state) };
    assert_eq!(fixture.replica.on_isr_response(&response, fixture.now).produces, [88]);
}

#[test]
fn an_isr_response_from_an_earlier_leader_epoch_is_ignored() {
    let mut fixture = TestLeader::new(&[1], 1);
    fixture.match_at(B, 10);
    assert_eq!(fixture.propose_isr(), Some(vec![1, 2]));
    fixture.apply_metadata(&leader_metadata((6, 4), &[1, 2], &[1, 2, 3], 1));
    fixture.respond(Err(ErrorCode::IneligibleReplica));
    fixture.write(5);
    assert_eq!(fixture.high_watermark(), 10);
}

#[test]
fn an_invalid_follower_request_is_rejected_and_changes_nothing() {
    let mut fixture = TestLeader::new(&[1, 2], 1);
    assert_eq!(fixture.report(B, 10), Err(FollowerError::NoPosition { follower: B }));
    assert_eq!(fixture.fetch(B, 10, 5), Ok(()), "an epoch without records");
    let end = FetchOutcome::Diverging { epoch: LeaderEpoch(4), end_offset: Offset(10) };
    assert_eq!(fixture.fetch(B, 12, 4), Err(end));
    let range =
        FetchOutcome::OutOfRange { log_start_offset: Offset(0), log_end_offset: Offset(10) };
    assert_eq!(fixture.fetch(B, 12, -1), Err(range));
    let past =
        FollowerError::BeyondLogEnd { follower: B, held: Offset(11), log_end_offset: Offset(10) };
    assert_eq!(fixture.report(B, 11), Err(past));
    let non_replica = BrokerId(9);
    assert_eq!(
        fixture.report(non_replica, 3),
        Err(FollowerError::NotAFollower { follower: non_replica })
    );
    fixture.broker_epoch -= 1;
    assert_eq!(fixture.report(B, 10).unwrap_err().error_code(), ErrorCode::StaleBrokerEpoch);
    let old = fixture.report_in_epoch(LeaderEpoch(4), B, 10).unwrap_err();
    assert_eq!(old.error_code(), ErrorCode::FencedLeaderEpoch);
    assert_eq!(fixture.high_watermark(), 4);
}

#[test]
fn a_new_leader_reports_the_latest_offset_once_its_epoch_start_is_committed() {
    let mut fixture = TestLeader::new(&[1, 2], 1);
    assert!(!fixture.replica.is_high_watermark_current());
    fixture.match_at(B, 10);
    assert!(fixture.replica.is_high_watermark_current());
}

/// A consumer that is redirected to a follower that lacks its fetch offset would bounce between the
/// replicas.
#[test]
fn a_follower_can_be_read_only_from_its_own_log_start() {
    let mut fixture = TestLeader::new(&[1, 2], 1);
    fixture.fetch(B, 10, 4).expect("the logs match");
    let held = DurableOffsets {
        id: TopicIdPartition::default(),
        leader_epoch: EPOCH,
        durable_end_offset: Offset(10),
        log_start_offset: Offset(3),
        is_damaged: false,
    };
    let held = fixture.replica.on_durable_offsets(
        B,
        BrokerEpoch(fixture.broker_epoch),
        &held,
        fixture.now,
    );
    assert!(held.is_ok());
    let readable = fixture.replica.leader().expect("it leads").readable_followers().next();
    assert_eq!(readable, Some((B, Offset(3)..=Offset(10))));
}
