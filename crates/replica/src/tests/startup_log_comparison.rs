//! Tests of the startup check, and of followers that have records that their leader lacks.

use std::time::Duration;

use tidelog_types::{
    BrokerEpoch, BrokerId, ErrorCode, LeaderEpoch, Offset,
    replication_messages::{FetchOutcome, FetchPosition, LogSummary},
};

use super::{
    batch,
    follower_log::{ID, diverging, follower, out_of_range, plan},
    leader_metadata,
};
use crate::{FollowerStep, Replica};

const DEADLINE: Duration = Duration::from_secs(3);
const REJECTED: Result<(), FetchOutcome> =
    Err(FetchOutcome::Rejected(ErrorCode::OffsetNotAvailable));

/// Broker 1 of three, restarted with offsets 0 to 20 of epoch 2. It leads in epoch 5.
fn restarted_leader() -> Replica<u64, ()> {
    let mut replica = follower(2, &[(0, 20, 2)]);
    replica.begin_startup_check(DEADLINE);
    lead(&mut replica, 5);
    replica
}

fn lead(replica: &mut Replica<u64, ()>, leader_epoch: i32) {
    let leadership = leader_metadata((leader_epoch, leader_epoch), &[1], &[1, 2, 3], 1);
    let _ = replica.lead(BrokerId(1), &leadership, Duration::ZERO);
}

fn fetch(
    leader: &mut Replica<u64, ()>,
    from: i32,
    last_epoch: i32,
    end: i64,
) -> Result<(), FetchOutcome> {
    let position = FetchPosition {
        id: ID,
        leader_epoch: leader.leader_epoch(),
        fetch_offset: Offset(end),
        last_fetched_epoch: LeaderEpoch(last_epoch),
    };
    leader.check_position(BrokerId(from), BrokerEpoch(1), &position, Offset::ZERO, Duration::ZERO)
}

#[test]
fn a_follower_truncates_below_its_high_watermark_only_after_an_election_with_loss() {
    let conflict = |from| FollowerStep::Conflict { from: Offset(from), high_watermark: Offset(15) };
    for (outcome, protected, accepted) in [
        (
            diverging(1, 15),
            FollowerStep::TruncateTo(Offset(15)),
            FollowerStep::TruncateTo(Offset(15)),
        ),
        (diverging(1, 14), conflict(14), FollowerStep::TruncateTo(Offset(14))),
        (diverging(0, -1), conflict(0), FollowerStep::TruncateFully(Offset(0))),
        (out_of_range(0, 5), conflict(5), FollowerStep::TruncateTo(Offset(5))),
        (
            out_of_range(40, 50),
            FollowerStep::TruncateFully(Offset(40)),
            FollowerStep::TruncateFully(Offset(40)),
        ),
    ] {
        let mut replica = follower(3, &[(0, 20, 1)]);
        let _ = replica.on_fetch_applied(Offset(15));
        let _ = replica.follow(LeaderEpoch(4));
        replica.accept_loss(LeaderEpoch(3));
        assert_eq!(plan(&mut replica, outcome.clone()), protected, "{outcome:?}");
        replica.accept_loss(LeaderEpoch(4));
        assert_eq!(plan(&mut replica, outcome.clone()), accepted, "{outcome:?}");
    }
}

#[test]
fn a_restarted_leader_accepts_appends_once_all_followers_fetched_or_on_timeout() {
    let mut leader = restarted_leader();
    assert_eq!(fetch(&mut leader, 2, 2, 20), Ok(()));
    assert!(leader.is_checking_log(|| Duration::ZERO));
    assert!(!leader.is_checking_log(|| DEADLINE));
    assert_eq!(fetch(&mut leader, 3, 1, 30), Err(diverging(1, 0)), "an older epoch is not ahead");
    assert!(!leader.is_checking_log(|| Duration::ZERO));
}

#[test]
fn a_restarted_leader_stops_for_a_longer_log_until_the_logs_are_compared() {
    let mut leader = restarted_leader();
    assert_eq!(fetch(&mut leader, 2, 2, 21), REJECTED);
    assert!(leader.has_follower_ahead() && leader.is_checking_log(|| DEADLINE * 9));
    lead(&mut leader, 6);
    assert_eq!(fetch(&mut leader, 2, 2, 21), REJECTED, "a new epoch compares nothing");
    let _ = leader.resign();
    let expected = LogSummary {
        log_end_offset: Offset(20),
        epochs: vec![(LeaderEpoch(2), Offset(0))],
        highest_epoch: LeaderEpoch(6),
        ..LogSummary::EMPTY
    };
    assert_eq!(leader.describe_for_election(), expected);
    lead(&mut leader, 8);
    assert_eq!(fetch(&mut leader, 2, 2, 21), Err(diverging(2, 20)));
    assert_eq!(fetch(&mut leader, 3, 3, 25), REJECTED, "this follower was not in the election");
}

#[test]
fn the_startup_check_ends_with_an_append_or_a_matching_leader() {
    let mut appended = restarted_leader();
    let _ = appended.on_append(&batch(Offset(20), 1, LeaderEpoch(5)), 1, 0, Duration::ZERO);
    let mut matched = restarted_leader();
    let _ = matched.follow(LeaderEpoch(6));
    let _ = matched.on_fetch_applied(Offset(20));
    lead(&mut matched, 7);
    for leader in [&mut appended, &mut matched] {
        assert!(!leader.is_checking_log(|| Duration::ZERO));
        assert_eq!(fetch(leader, 2, 2, 30), Err(diverging(2, 20)));
    }
}

#[test]
fn a_restarted_replica_notices_metadata_that_is_older_than_its_log() {
    let mut replica = follower(2, &[(0, 20, 2)]);
    replica.begin_startup_check(DEADLINE);
    let is_ahead = [1, 2, 3].map(|epoch| replica.is_ahead_of_metadata(LeaderEpoch(epoch)));
    assert_eq!(is_ahead, [true, true, false]);
}
