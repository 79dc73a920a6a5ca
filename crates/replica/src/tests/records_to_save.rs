//! Tests of which records a replica saves before it truncates, discards or removes its log.

use std::{ops::Range, time::Duration};

use tidelog_types::{
    BatchHeader, BrokerId, LeaderEpoch, Offset,
    replication_messages::{FetchOutcome, FetchedPartition},
};

use super::{
    batch,
    follower_log::{ID, diverging, follower, out_of_range},
    leader_metadata,
};
use crate::{
    Acknowledgement::{self, Committed, Unknown},
    LeaderLogCheck, RecordsToSave, Replica,
};

const EPOCH: LeaderEpoch = LeaderEpoch(4);

fn records(offsets: Range<i64>, acknowledgement: Acknowledgement) -> RecordsToSave {
    RecordsToSave { offsets: Offset(offsets.start)..Offset(offsets.end), acknowledgement }
}

fn saved(replica: &Replica<u64, ()>, outcome: FetchOutcome) -> Option<RecordsToSave> {
    replica.save_before_fetch(&FetchedPartition { id: ID, leader_epoch: EPOCH, outcome }, Offset(0))
}

/// A follower in epoch 4 that has not matched its leader. It has offsets 0 to 40 of epoch 1, and
/// the high watermark 20.
fn returning_follower() -> Replica<u64, ()> {
    let mut replica = follower(1, &[(0, 10, 1), (10, 10, 1), (20, 10, 1), (30, 10, 1)]);
    let _ = replica.on_fetch_applied(Offset(20));
    let _ = replica.follow(EPOCH);
    replica
}

/// A leader of epoch 1 that has synced the first three of four batches. Each has ten records, and
/// no follower has any.
fn leader() -> Replica<u64, ()> {
    let mut replica = Replica::default();
    let now = Duration::ZERO;
    let _ = replica.lead(BrokerId(1), &leader_metadata((1, 1), &[1, 2], &[1, 2], 1), now);
    for _ in 0..4 {
        let _ = replica.on_append(&batch(replica.log_end_offset(), 10, LeaderEpoch(1)), 1, 0, now);
    }
    let _ = replica.on_durable(Offset(30));
    replica
}

#[test]
fn a_follower_saves_what_its_leader_may_lack() {
    for (outcome, ordinary, after_unclean_election) in [
        (diverging(1, 30), Some(records(30..40, Unknown)), Some(records(30..40, Committed))),
        // The follower reports a conflict, and truncates nothing.
        (diverging(1, 10), None, Some(records(10..40, Committed))),
        (diverging(1, 40), None, None),
        // The leader has not compared the logs.
        (out_of_range(50, 60), Some(records(20..40, Unknown)), Some(records(0..40, Committed))),
        (
            FetchOutcome::DISCARD_LOG,
            Some(records(20..40, Unknown)),
            Some(records(0..40, Committed)),
        ),
    ] {
        let mut replica = returning_follower();
        assert_eq!(saved(&replica, outcome.clone()), ordinary, "{outcome:?}");
        replica.accept_loss(EPOCH);
        assert_eq!(saved(&replica, outcome.clone()), after_unclean_election, "{outcome:?}");
    }
    let mut matched = returning_follower();
    let _ = matched.on_fetch_applied(Offset(20));
    assert_eq!(saved(&matched, FetchOutcome::DISCARD_LOG), None, "the leader has all its records");
}

#[test]
fn a_replica_that_has_moved_away_saves_what_may_be_acknowledged_and_nowhere_else() {
    let mut matched = returning_follower();
    let _ = matched.on_fetch_applied(Offset(20));
    let (mut reelected, leadership) = (leader(), leader_metadata((2, 2), &[1, 2], &[1, 2], 1));
    let _ = reelected.lead(BrokerId(1), &leadership, Duration::ZERO);
    for (replica, expected) in [
        (returning_follower(), Some(records(20..40, Unknown))),
        (matched, None),
        (reelected, Some(records(0..40, Unknown))),
        (leader(), None),
    ] {
        assert_eq!(replica.save_before_removal(EPOCH, Offset(0)), expected);
    }
}

#[test]
fn a_removed_replica_that_has_missed_an_unclean_election_saves_its_whole_log() {
    let unclean = LeaderEpoch(EPOCH.0 + LeaderEpoch::UNCLEAN_GAP);
    for replica in [returning_follower(), leader()] {
        let saved = replica.save_before_removal(unclean, Offset(10));
        assert_eq!(saved, Some(records(10..40, Committed)));
    }
    let mut elected = returning_follower();
    let leadership = leader_metadata((unclean.0, 1), &[1], &[1], 1);
    let _ = elected.lead(BrokerId(1), &leadership, Duration::ZERO);
    let _ = elected.on_durable(Offset(40));
    assert_eq!(elected.save_before_removal(unclean, Offset(10)), None);
}

#[test]
fn a_discarded_log_saves_what_the_leader_lacks_or_has_only_placeholders_for() {
    let of_epoch = |base, epoch| BatchHeader {
        records_count: 10,
        ..batch(Offset(base), 10, LeaderEpoch(epoch))
    };
    let (same, later) = (|base| of_epoch(base, 1), |base| of_epoch(base, 3));
    let placeholder = |base| BatchHeader { records_count: 0, max_timestamp: -1, ..same(base) };
    let compacted = |base| BatchHeader { records_count: 0, ..same(base) };
    for (leaders_batches, expected) in [
        (vec![same(0), same(10), same(20), same(30)], vec![]),
        (vec![same(0), compacted(10), same(20), same(30)], vec![]),
        (vec![same(0), same(10), same(20)], vec![records(30..40, Unknown)]),
        (vec![same(0), same(10), later(20), later(30)], vec![records(20..40, Unknown)]),
        (
            vec![placeholder(0), placeholder(10), same(20), later(30)],
            vec![records(0..20, Committed), records(30..40, Unknown)],
        ),
        // The leader has deleted the start of the uncommitted records.
        (vec![same(30)], vec![records(20..40, Unknown)]),
    ] {
        let replica = returning_follower();
        let mut check = LeaderLogCheck::new(replica.fetch_position(ID).unwrap(), false);
        let (first, last) = (leaders_batches[0], leaders_batches[leaders_batches.len() - 1]);
        check.on_response(&out_of_range(first.base_offset.0, last.next_offset().0), &[]);
        let outcome = FetchOutcome::Records {
            high_watermark: Offset::ZERO,
            log_start_offset: Offset::ZERO,
            min_replica_offset: Offset::ZERO,
            last_deleted_epoch: None,
            batches: Vec::new(),
        };
        check.on_response(&outcome, &leaders_batches);
        assert_eq!(replica.save_before_discard(&check, Offset(0)), expected, "{leaders_batches:?}");
    }
}
