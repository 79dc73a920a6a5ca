//! Tests of the conversions between classic groups and consumer groups.

use super::*;
use crate::MigrationPolicy;

/// Makes a classic group whose only member has this assignment, and returns the member's id.
fn classic_group(test: &mut GroupTest, join: JoinGroup, assignment: Bytes) -> String {
    let joining = test.join(join);
    let member_id = test.joined_later(joining).member_id;
    let assignments = vec![(member_id.clone(), assignment)];
    test.sync_now(SyncGroup { assignments, protocol_type: None, ..follower(&member_id, 1) });
    member_id
}

/// Returns a group with the classic member that has partition 0, and `new` with partition 1.
fn mixed_group() -> (GroupTest, String) {
    let mut test = with_partitions(2);
    let old = classic_group(&mut test, classic_join("", &[]), classic_assignment(&[0, 1]));
    assert_eq!(test.beat(full("new", 0, &[])), Ok((2, vec![])));
    // A cooperative member rejoins once to learn what it must revoke, and once after that.
    for (owned, generation, released) in [(&[0, 1][..], 1, vec![]), (&[0], 2, vec![1])] {
        assert_eq!(test.heartbeat(&old, 1), ErrorCode::RebalanceInProgress);
        assert_eq!(test.commit_as(&old, 1, 1), ErrorCode::None);
        assert_eq!(test.join_now(classic_join(&old, owned)).generation_id, generation);
        assert_eq!(test.sync_now(follower(&old, generation)).assignment, classic_assignment(&[0]));
        assert_eq!(test.beat(full("new", 2, &[])), Ok((2, released)));
    }
    assert_eq!(test.heartbeat(&old, 2), ErrorCode::None);
    (test, old)
}

#[test]
fn converting_back_starts_a_rebalance_even_on_the_next_coordinator() {
    let (mut test, old) = mixed_group();
    let before = test.log.len();
    test.beat(full("new", LEAVE_EPOCH, &[])).unwrap();
    let successors = (before + 1..=test.log.len()).map(|end| test.successor(&test.log[..end]));
    for mut test in successors.collect::<Vec<_>>().into_iter().chain([test]) {
        assert_eq!((test.state(), test.consumer_group()), ("PreparingRebalance", None));
        assert_eq!(test.commit_as(&old, 2, 0), ErrorCode::None);
        assert_eq!(test.join_now(classic_join(&old, &[0])).leader, old);
    }
}

#[test]
fn a_crash_during_a_conversion_leaves_the_classic_member_its_partitions() {
    let mut test = with_partitions(2);
    classic_group(&mut test, classic_join("", &[]), classic_assignment(&[0, 1]));
    test.beat(full("new", 0, &[])).unwrap();
    for end in 1..=test.log.len() {
        let (_, assigned) = test.successor(&test.log[..end]).beat(full("other", 0, &[])).unwrap();
        assert_eq!(assigned, [0; 0], "{end} records");
    }
}

#[test]
fn an_unreadable_classic_subscription_is_refused_and_changes_nothing() {
    let (mut test, _) = mixed_group();
    let before = test.shard.clone();
    let join = JoinGroup { protocols: protocols(&["range"]), ..dynamic("") };
    assert_eq!(test.join_now(join).error_code, ErrorCode::InconsistentGroupProtocol);
    assert_eq!(test.shard, before);
}

#[test]
fn a_group_that_would_lose_something_is_not_converted() {
    use MigrationPolicy::{Bidirectional, Downgrade};
    let (join, plain) = (|| classic_join("", &[]), || classic_assignment(&[0]));
    let with_user_data = [&[0, 0][..], &classic_partitions(&[0]), &[0, 0, 0, 1, 7]].concat();
    for (migration_policy, join, assignment) in [
        (Downgrade, join(), plain()),
        (Bidirectional, JoinGroup { protocol_type: "connect".into(), ..join() }, plain()),
        (Bidirectional, join(), with_user_data.into()),
    ] {
        let mut test = GroupTest::with(GroupSettings { migration_policy, ..Default::default() });
        classic_group(&mut test, join, assignment);
        assert_eq!(test.beat(full("new", 0, &[])), Err(ErrorCode::GroupIdNotFound));
        assert_eq!(test.state(), "Stable");
    }
}

#[test]
fn an_empty_consumer_group_becomes_a_classic_one_in_a_later_generation() {
    let mut test = with_partitions(1);
    let (epoch, _) = test.beat(full("new", 0, &[])).unwrap();
    test.beat(full("new", LEAVE_EPOCH, &[])).unwrap();
    let joining = test.join(classic_join("", &[]));
    assert_eq!(test.consumer_group(), None);
    assert!(test.joined_later(joining).generation_id > epoch);
}
