//! Tests of how a follower appends, truncates and reports its durable offsets.

use std::time::Duration;

use tidelog_types::{
    BatchHeader, BrokerEpoch, BrokerId, ErrorCode, LeaderEpoch, Offset, TopicIdPartition,
    replication_messages::{FetchOutcome, FetchPosition, FetchedPartition},
};

use super::{batch, leader_metadata};
use crate::{
    FollowerAppendError, FollowerAppendPlan, FollowerStep, RecoveredLog, Replica, ScannedBatches,
};

pub(super) const ID: TopicIdPartition =
    TopicIdPartition { topic_id: tidelog_types::Uuid::ZERO, partition: 0 };

/// Builds a follower that has replicated and synced the given batches of (base offset, records,
/// leader epoch).
pub(super) fn follower(leader_epoch: i32, batches: &[(i64, i32, i32)]) -> Replica<u64, ()> {
    let mut replica = Replica::default();
    let _ = replica.follow(LeaderEpoch(leader_epoch));
    for (base, count, epoch) in batches {
        replica.on_follower_append(&batch(Offset(*base), *count, LeaderEpoch(*epoch)), None, 0);
    }
    let _ = replica.on_durable(replica.log_end_offset());
    replica
}

pub(super) fn plan(replica: &mut Replica<u64, ()>, outcome: FetchOutcome) -> FollowerStep {
    let fetched = FetchedPartition { id: ID, leader_epoch: replica.leader_epoch(), outcome };
    replica.plan(&fetched, Offset::ZERO)
}

pub(super) fn diverging(epoch: i32, end: i64) -> FetchOutcome {
    FetchOutcome::Diverging { epoch: LeaderEpoch(epoch), end_offset: Offset(end) }
}

#[test]
fn a_follower_reports_no_offsets_until_its_log_matches_the_leaders() {
    let mut replica = follower(3, &[(0, 10, 1), (10, 10, 2)]);
    assert_eq!(replica.durable_offsets(ID), None);
    assert!(replica.on_fetch_applied(Offset(15)));
    assert_eq!(
        replica.durable_offsets(ID).map(|offsets| offsets.durable_end_offset),
        Some(Offset(20))
    );
    assert!(!replica.on_fetch_applied(Offset(15)), "once is enough");
    replica.accept_loss(LeaderEpoch(3));
    assert_eq!(plan(&mut replica, diverging(1, 10)), FollowerStep::TruncateTo(Offset(10)));
    assert_eq!(replica.durable_offsets(ID), None);
}

#[test]
fn a_followers_high_watermark_is_the_leaders_capped_at_its_durable_end() {
    let mut replica = follower(3, &[(0, 10, 1)]);
    replica.on_follower_append(&batch(Offset(10), 10, LeaderEpoch(2)), None, 0);
    let _ = replica.on_fetch_applied(Offset(15));
    assert_eq!(replica.high_watermark(), Offset(10));
    let _ = replica.on_durable(Offset(20));
    assert_eq!(replica.high_watermark(), Offset(15));
    let _ = replica.follow(LeaderEpoch(4));
    let _ = replica.on_fetch_applied(Offset(12));
    assert_eq!(replica.high_watermark(), Offset(12), "a new leader may know less");
}

#[test]
fn truncation_lowers_the_high_watermark_and_removes_leader_epochs() {
    let mut replica = follower(9, &[(0, 10, 1), (10, 10, 2), (20, 10, 5)]);
    let _ = replica.on_fetch_applied(Offset(30));
    replica.accept_loss(LeaderEpoch(9));
    assert_eq!(plan(&mut replica, diverging(1, 12)), FollowerStep::TruncateTo(Offset(10)));
    let _ = replica.on_durable(Offset(30)); // a sync from before the truncation
    assert_eq!(replica.high_watermark(), Offset(10), "a checkpoint may come at any time");
    assert!(!replica.on_truncated(Offset(10), Offset(10)));
    let epochs = replica.leader_epochs().entries();
    assert_eq!(epochs.iter().map(|entry| entry.leader_epoch.0).collect::<Vec<_>>(), [1]);
}

#[test]
fn a_leader_epoch_begins_with_its_first_batch_and_a_hole_belongs_to_the_one_before() {
    // Compaction removed offsets 10 to 14. They must have been in epoch 1, because compaction keeps
    // each epoch's first batch.
    let mut replica = follower(2, &[(0, 10, 1), (15, 1, 2)]);
    let now = Duration::ZERO;
    let _ = replica.lead(BrokerId(1), &leader_metadata((3, 0), &[1], &[1, 2], 1), now);
    let position = |fetch_offset, last_epoch| FetchPosition {
        id: ID,
        leader_epoch: LeaderEpoch(3),
        fetch_offset: Offset(fetch_offset),
        last_fetched_epoch: LeaderEpoch(last_epoch),
    };
    for (from, last_epoch, expected) in
        [(10, 1, Ok(())), (13, 1, Ok(())), (16, 1, Err(diverging(1, 15))), (12, 2, Ok(()))]
    {
        let (follower, broker_epoch) = (BrokerId(2), BrokerEpoch(1));
        let position = position(from, last_epoch);
        let checked = replica.check_position(follower, broker_epoch, &position, Offset::ZERO, now);
        assert_eq!(checked, expected, "{from} {last_epoch}");
    }
}

#[test]
fn an_emptied_log_accepts_an_older_leader_epoch() {
    let mut replica = follower(8, &[(0, 10, 7)]);
    let _ = replica.on_log_start(Offset(10));
    replica.on_follower_append(&batch(Offset(10), 1, LeaderEpoch(6)), None, 0);
    assert_eq!(replica.leader_epochs().epoch_of(Offset(10)), Some(LeaderEpoch(6)));
}

#[test]
fn invalid_batches_are_rejected_and_existing_ones_are_skipped() {
    let replica = follower(5, &[(0, 10, 1), (10, 10, 3)]);
    let invalid_offsets = |base, delta, end| {
        let (base_offset, end) = (Offset(base), Offset(end));
        Err(FollowerAppendError::InvalidOffsets { base_offset, last_offset_delta: delta, end })
    };
    let epoch = |base, found, least| {
        let (base_offset, found, least) = (Offset(base), LeaderEpoch(found), LeaderEpoch(least));
        Err(FollowerAppendError::LeaderEpoch { base_offset, found, least, most: LeaderEpoch(5) })
    };
    let planned_as = |skip, restart_at: Option<i64>| {
        Ok(FollowerAppendPlan { skip, restart_at: restart_at.map(Offset) })
    };
    for (batches, leader_log_start, expected) in [
        (&[(20, 5, 3), (40, 5, 5)][..], 0, planned_as(0, None)),
        (&[(10, 10, 3), (20, 1, 4)], 0, planned_as(1, None)),
        (&[(15, 10, 3)], 0, invalid_offsets(15, 9, 20)),
        (&[(15, 10, 3)], 20, planned_as(0, Some(15))), // the leader's log starts inside the batch
        (&[(20, 5, 3), (24, 5, 3)], 0, invalid_offsets(24, 4, 25)),
        (&[(20, 0, 3)], 0, invalid_offsets(20, -1, 20)),
        (&[(i64::MAX, 1, 3)], 0, invalid_offsets(i64::MAX, 0, 20)),
        (&[(-5, 1, 3)], 0, invalid_offsets(-5, 0, 20)),
        (&[(20, 5, 2)], 0, epoch(20, 2, 3)),
        (&[(20, 5, 4), (25, 5, 6)], 0, epoch(25, 6, 4)),
    ] {
        let header = |(base, count, epoch): &(i64, i32, i32)| {
            batch(Offset(*base), *count, LeaderEpoch(*epoch))
        };
        let headers: Vec<BatchHeader> = batches.iter().map(header).collect();
        let planned =
            replica.plan_follower_append(&headers, Offset::ZERO, Offset(leader_log_start));
        assert_eq!(planned, expected, "{batches:?}");
    }
}

#[test]
fn unconfirmed_records_that_end_at_the_leaders_start_restart_the_log() {
    let step = |replica: &mut Replica<u64, ()>, log_start, leader_start, epoch: Option<i32>| {
        let outcome = FetchOutcome::Records {
            high_watermark: Offset(20),
            log_start_offset: Offset(leader_start),
            min_replica_offset: Offset::ZERO,
            last_deleted_epoch: epoch.map(LeaderEpoch),
            batches: Vec::new(),
        };
        let fetched = FetchedPartition { id: ID, leader_epoch: LeaderEpoch(5), outcome };
        replica.plan(&fetched, Offset(log_start))
    };
    let unmatched_at = |high_watermark| {
        let mut replica = follower(4, &[(0, 10, 1), (10, 10, 3)]);
        let _ = replica.on_fetch_applied(Offset(high_watermark));
        let _ = replica.follow(LeaderEpoch(5));
        replica
    };
    let (append, restart) = (FollowerStep::Append, FollowerStep::Restart(Offset(20)));
    let mut replica = unmatched_at(10);
    assert_eq!(step(&mut replica, 0, 20, None), restart);
    assert_eq!(step(&mut replica, 0, 20, Some(4)), restart);
    assert_eq!(step(&mut replica, 0, 20, Some(3)), append, "the leader had the same last record");
    assert_eq!(step(&mut replica, 0, 19, None), append, "the leader has compared the last batch");
    assert_eq!(step(&mut replica, 20, 20, None), append, "the log has no records");
    let _ = replica.on_fetch_applied(Offset(10));
    assert_eq!(step(&mut replica, 0, 20, None), append, "it was compared before the deletion");

    let mut tiered = unmatched_at(10);
    let _ = tiered.set_remote_start(Some(Offset::ZERO), Offset::ZERO);
    assert_eq!(step(&mut tiered, 0, 20, None), append, "the leader has the remote log's epochs");

    let mut committed = unmatched_at(20);
    assert_eq!(step(&mut committed, 0, 20, None), append);
    committed.accept_loss(LeaderEpoch(5));
    assert_eq!(step(&mut committed, 0, 20, None), restart, "after an unclean election");
}

#[test]
fn a_replica_knows_the_leader_epoch_of_its_last_deleted_record() {
    let mut replica = follower(4, &[(0, 10, 1), (10, 10, 3), (20, 10, 4)]);
    for (log_start, epoch) in [(10, 1), (10, 1), (11, 3), (20, 3), (30, 4)] {
        let _ = replica.on_log_start(Offset(log_start));
        assert_eq!(replica.epoch_before(Offset(log_start)), Some(LeaderEpoch(epoch)));
    }
    assert_eq!(replica.epoch_before(Offset(20)), None);
    replica.on_reset(Offset(30), Offset(30));
    assert_eq!(replica.epoch_before(Offset(30)), None);
}

/// Builds a leader with offsets 0 to 30, whose batches of epoch 2 at offsets 10 to 20 are
/// unreadable.
fn damaged_leader() -> Replica<u64, ()> {
    let found = RecoveredLog { log_end_offset: Offset(30), ..RecoveredLog::default() };
    let mut replica = Replica::restore(found);
    let batches =
        [(0, 1), (20, 4)].map(|(base, epoch)| batch(Offset(base), 10, LeaderEpoch(epoch)));
    let damaged_below = Some(Offset(20));
    let found = ScannedBatches {
        batches: &batches,
        markers: &super::NO_MARKERS,
        holes_below: Offset::ZERO,
        damaged_below,
    };
    assert_eq!(replica.replay_all(found, Offset::ZERO, 0), damaged_below);
    let _ =
        replica.lead(BrokerId(1), &leader_metadata((5, 0), &[1, 2], &[1, 2], 1), Duration::ZERO);
    replica
}

fn check(
    leader: &mut Replica<u64, ()>,
    fetch_offset: i64,
    last_epoch: i32,
) -> Result<(), FetchOutcome> {
    let position = FetchPosition {
        id: ID,
        leader_epoch: leader.leader_epoch(),
        fetch_offset: Offset(fetch_offset),
        last_fetched_epoch: LeaderEpoch(last_epoch),
    };
    let (follower, broker_epoch) = (BrokerId(2), BrokerEpoch(1));
    leader.check_position(follower, broker_epoch, &position, Offset::ZERO, Duration::ZERO)
}

#[test]
fn no_follower_truncates_records_that_a_damaged_leader_may_have_lost() {
    let rejected = Err(FetchOutcome::Rejected(ErrorCode::KafkaStorageError));
    for (fetch_offset, last_epoch, expected) in [
        (20, 2, rejected.clone()),
        (15, 1, rejected.clone()),
        (10, 1, Ok(())),
        (25, 4, Ok(())),
        (35, 4, Err(diverging(4, 30))), // after the damaged range
    ] {
        let checked = check(&mut damaged_leader(), fetch_offset, last_epoch);
        assert_eq!(checked, expected, "{fetch_offset} {last_epoch}");
    }
}

#[test]
fn a_suspect_leader_rejects_all_fetches_and_never_shrinks_the_isr() {
    let mut leader = damaged_leader();
    leader.mark_damaged_below(Some(Offset(i64::MAX)));
    for (fetch_offset, last_epoch) in [(30, 4), (35, 4), (0, -1)] {
        let checked = check(&mut leader, fetch_offset, last_epoch);
        assert_eq!(checked, Err(FetchOutcome::Rejected(ErrorCode::KafkaStorageError)));
    }
    let (late, lag_max) = (Duration::from_secs(60), Duration::from_secs(1));
    let (request, _) = leader.propose_isr_change(ID, (late, lag_max), &|_| Some(BrokerEpoch(1)));
    assert_eq!(request, None);
}

#[test]
fn a_fully_truncated_log_keeps_no_leader_epochs() {
    let mut replica = follower(8, &[(0, 10, 7)]);
    let _ = replica.on_fetch_applied(Offset(10));
    assert_eq!(plan(&mut replica, out_of_range(40, 50)), FollowerStep::TruncateFully(Offset(40)));
    replica.on_reset(Offset(40), Offset(10));
    assert_eq!(replica.leader_epochs().entries(), []);
    // An unclean election may have ended the epochs of the old log.
    replica.on_follower_append(&batch(Offset(40), 1, LeaderEpoch(6)), None, 0);
    assert_eq!(replica.leader_epochs().epoch_of(Offset(40)), Some(LeaderEpoch(6)));
}

pub(super) fn out_of_range(log_start: i64, log_end: i64) -> FetchOutcome {
    FetchOutcome::OutOfRange {
        log_start_offset: Offset(log_start),
        log_end_offset: Offset(log_end),
    }
}

#[test]
fn a_lossy_truncation_undoes_compaction_only_below_the_end_of_the_compacted_offsets() {
    let mut replica = follower(3, &[(0, 20, 1)]);
    for expected in [[false; 3], [true, false, false]] {
        let undoes = |to| replica.may_undo_compaction(Offset(to), Offset(0)..Offset(10));
        assert_eq!([9, 10, 11].map(undoes), expected);
        replica.accept_loss(LeaderEpoch(3));
    }
}

#[test]
fn a_follower_deletes_up_to_the_leaders_log_start_but_not_beyond_its_durable_end() {
    let mut replica = follower(3, &[(0, 10, 1)]);
    replica.on_follower_append(&batch(Offset(10), 10, LeaderEpoch(1)), None, 0);
    for (leader_start, expected) in [(5, 5), (15, 10)] {
        replica.on_leader_log_start(Offset(leader_start));
        assert_eq!(replica.log_start_to_follow(), Offset(expected));
    }
}
