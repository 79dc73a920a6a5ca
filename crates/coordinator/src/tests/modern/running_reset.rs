//! Tests the reset of a group that has members.

use tidelog_types::transaction_messages::TransactionResult;

use super::*;
use crate::record::{NextCommit, ResetMark};
use crate::request::ResetOffsets;
use crate::tests::transactions::producer;

#[test]
fn no_commit_of_a_removed_member_undoes_a_reset_at_the_next_coordinator() {
    let mut test = with_partitions(1);
    let (epoch, _) = test.beat(of_instance("a", 0)).unwrap();
    assert_eq!(test.commit_as("a", epoch, 0), ErrorCode::None);
    assert_eq!(test.mark(reset(1, None)).unwrap().from, Some(Offset(7)));
    let mut test = test.successor(&compacted(&test.log));
    for has_rejoined in [false, true] {
        if has_rejoined {
            assert_eq!(test.beat(of_instance("a", 0)).unwrap().1, [0]);
        }
        for generation_id in [-1, epoch] {
            let late = CommitOffsets { member_id: "a".into(), generation_id, ..commit_of(0, 9) };
            assert_ne!(test.commit(late.clone()), [ErrorCode::None]);
            assert_ne!(test.txn_commit(producer(1, 0), late), ErrorCode::None);
        }
    }
    assert_eq!(test.offsets(GROUP), [(TOPIC.to_owned(), 0, 3)]);
}

#[test]
fn a_group_counts_as_running_until_its_removed_members_have_rejoined_or_timed_out() {
    let delete = || GroupRequest::Delete { group_id: GROUP.to_owned() };
    for has_rejoined in [false, true] {
        let mut test = with_partitions(1);
        test.beat(full("a", 0, &[])).unwrap();
        assert_eq!(test.mark(stopped_reset(1)), Err(ErrorCode::NonEmptyGroup));
        test.mark(reset(2, None)).unwrap();
        assert_eq!(test.mark(stopped_reset(3)).unwrap().next_commit, NextCommit::Awaited);
        let mut test = test.successor(&compacted(&test.log));
        test.pass(Duration::from_secs(5));
        assert_eq!(test.call(delete()), GroupResponse::Delete(ErrorCode::NonEmptyGroup));
        if has_rejoined {
            test.beat(full("a", 0, &[])).unwrap();
            test.beat(full("a", LEAVE_EPOCH, &[])).unwrap();
        } else {
            test.pass(Duration::from_secs(45));
        }
        assert_eq!(test.mark(stopped_reset(4)).unwrap().next_commit, NextCommit::Member);
        assert_eq!(test.call(delete()), GroupResponse::Delete(ErrorCode::None));
    }
}

#[test]
fn two_resets_fence_the_removed_member_but_no_consumer_that_assigns_its_partitions() {
    let mut test = with_partitions(1);
    test.beat(full("removed", 0, &[])).unwrap();
    test.mark(reset(1, None)).unwrap();
    test.mark(reset(2, None)).unwrap();
    let mut test = test.successor(&compacted(&test.log));
    let codes = ["removed", "new", "removed"].map(|id| test.commit_as(id, -1, 0));
    assert_eq!(codes, [ErrorCode::UnknownMemberId, ErrorCode::None, ErrorCode::UnknownMemberId]);
}

#[test]
fn a_removed_consumer_may_assign_its_partitions_after_a_members_commit_or_a_day() {
    for has_committed in [true, false] {
        let mut test = with_partitions(1);
        test.beat(full("a", 0, &[])).unwrap();
        test.mark(reset(1, None)).unwrap();
        if has_committed {
            let (epoch, _) = test.beat(full("a", 0, &[])).unwrap();
            test.commit_as("a", epoch, 0);
            test.beat(full("a", LEAVE_EPOCH, &[])).unwrap();
        } else {
            test.advance(Duration::from_hours(24));
        }
        assert_eq!(test.commit_as("a", -1, 0), ErrorCode::None, "{has_committed}");
    }
}

#[test]
fn a_removed_member_that_has_forgotten_its_id_is_fenced_for_a_session_timeout() {
    let mut test = with_partitions(1);
    test.stable(1);
    test.mark(reset(1, None)).unwrap();
    for (seconds, expected) in [(44, ErrorCode::UnknownMemberId), (1, ErrorCode::None)] {
        test.advance(Duration::from_secs(seconds));
        assert_eq!(test.commit_as("", -1, 0), expected);
    }
}

#[test]
fn a_classic_group_is_emptied_in_every_state_and_a_retry_changes_nothing() {
    for state in ["PreparingRebalance", "CompletingRebalance", "Stable"] {
        let mut test = with_partitions(1);
        match state {
            "Stable" => drop(test.stable(3)),
            "CompletingRebalance" => drop(test.begin_generation(3)),
            _ => _ = test.join(dynamic("")),
        }
        assert_eq!(test.state(), state);
        let mark = test.mark(reset(1, None)).unwrap();
        assert_eq!((test.state(), test.request_count), ("Empty", test.response_count));
        test.begin_generation(2);
        assert_eq!(test.plan(&reset(1, None)).events, []);
        assert_eq!(test.mark(reset(1, None)), Ok(mark));
    }
}

#[test]
fn a_reset_is_refused_during_a_transaction_and_a_skip_after_progress() {
    let mut test = with_partitions(1);
    test.stable(1);
    assert_eq!(test.txn_commit(producer(1, 0), commit_of(0, 2)), ErrorCode::None);
    assert_eq!(test.mark(reset(1, None)), Err(ErrorCode::ConcurrentTransactions));
    test.end(producer(1, 0), TransactionResult::Commit);
    assert_eq!(test.mark(reset(1, Some(1))), Err(ErrorCode::InvalidRequest));
    assert_eq!(test.state(), "Stable");
    assert_eq!(test.mark(reset(1, Some(2))).map(|it| it.to), Ok(Offset(3)));
}

#[test]
fn the_first_commit_after_a_reset_decides_whether_it_held() {
    for expected in [NextCommit::Member, NextCommit::NonMember] {
        let mut test = with_partitions(1);
        test.mark(reset(1, None)).unwrap();
        let (epoch, _) = test.beat(full("a", 0, &[])).unwrap();
        if expected == NextCommit::Member {
            test.commit_as("a", epoch, 0);
        }
        test.txn_commit(producer(1, 0), commit_of(0, 9));
        test.end(producer(1, 0), TransactionResult::Commit);
        test.restart();
        let described = test.mark(GroupRequest::DescribeReset(GROUP.into()));
        assert_eq!(described.map(|it| it.next_commit), Ok(expected));
    }
}

#[test]
fn a_consumer_that_rejoins_with_its_partitions_loses_them_in_its_first_sync() {
    for (mut test, removed) in groups_after_a_reset() {
        let with_old_id = classic_join(&removed, &[0]);
        assert_eq!(test.join_now(with_old_id).error_code, ErrorCode::UnknownMemberId);
        let (joined, synced) = test.join_provisionally(classic_join("", &[0]));
        assert_eq!(synced.error_code, ErrorCode::IllegalGeneration);
        test.assert_admitted(classic_join(&joined.member_id, &[]));
    }
}

#[test]
fn a_consumer_that_ignores_the_failed_sync_gets_an_empty_assignment() {
    for (mut test, _) in groups_after_a_reset() {
        let (first, _) = test.join_provisionally(classic_join("", &[0]));
        let (second, synced) = test.join_provisionally(classic_join(&first.member_id, &[0]));
        assert_eq!((synced.error_code, &synced.assignment[..]), (ErrorCode::None, &[0; 10][..]));
        test.heartbeat(&second.member_id, second.generation_id);
        test.assert_admitted(classic_join(&second.member_id, &[0]));
    }
}

#[test]
fn a_consumer_that_hides_its_partitions_gets_empty_assignments_until_it_sends_a_heartbeat() {
    let join = |id: &str| JoinGroup { hides_kept_partitions: true, ..classic_join(id, &[]) };
    for (mut test, _) in groups_after_a_reset() {
        let (discarded, _) = test.join_provisionally(join(""));
        let (joined, synced) = test.join_provisionally(join(&discarded.member_id));
        assert_eq!((synced.error_code, &synced.assignment[..]), (ErrorCode::None, &[0; 10][..]));
        let code = test.heartbeat(&joined.member_id, joined.generation_id);
        assert_eq!(code, ErrorCode::RebalanceInProgress);
        test.assert_admitted(join(&joined.member_id));
    }
}

#[test]
fn only_the_rebalance_timeout_after_a_reset_has_provisional_members() {
    let mut test = with_partitions(1);
    let rebalance_timeout = Duration::from_secs(300);
    let join = |owned| JoinGroup { rebalance_timeout, ..classic_join("", owned) };
    test.mark(reset(1, None)).unwrap();
    for (seconds, owned, expected) in [
        (0, &[0][..], ErrorCode::None),
        (0, &[], ErrorCode::MemberIdRequired),
        (299, &[0], ErrorCode::None),
        (1, &[0], ErrorCode::MemberIdRequired),
    ] {
        test.pass(Duration::from_secs(seconds));
        let join = JoinGroup { requires_known_member_id: true, ..join(owned) };
        assert_eq!(test.join_now(join).error_code, expected, "{owned:?} after {seconds} s more");
    }
}

/// Returns an empty classic group and a consumer group with a member, each at its next coordinator
/// and with the id of the classic member that its reset has removed.
fn groups_after_a_reset() -> [(GroupTest, String); 2] {
    [false, true].map(|is_consumer_group| {
        let mut test = with_partitions(1);
        let removed = test.stable(1).remove(0);
        test.mark(reset(1, None)).unwrap();
        let mut test = test.successor(&compacted(&test.log));
        if is_consumer_group {
            test.beat(full("a", 0, &[])).unwrap();
        }
        (test, removed)
    })
}

/// Builds a reset of partition 0 to offset 3.
fn reset(id: i64, required: Option<i64>) -> GroupRequest {
    let (previewed, requires_unchanged) = (vec![required.map(Offset)], required.is_some());
    GroupRequest::ResetOffsets(ResetOffsets {
        commit: commit_of(0, 3),
        id,
        previewed,
        requires_unchanged,
        requires_stopped: false,
    })
}

fn stopped_reset(id: i64) -> GroupRequest {
    let GroupRequest::ResetOffsets(reset) = reset(id, None) else { unreachable!() };
    GroupRequest::ResetOffsets(ResetOffsets { requires_stopped: true, ..reset })
}

impl GroupTest {
    /// Joins and syncs, and checks that this neither changes the group nor lets the client commit.
    fn join_provisionally(&mut self, join: JoinGroup) -> (JoinGroupResult, SyncGroupResult) {
        assert_eq!(self.plan(&GroupRequest::Join(join.clone())).events, []);
        let joined = self.join_now(join);
        assert_eq!((joined.error_code, joined.leader.as_str()), (ErrorCode::None, ""));
        let synced = self.sync_now(follower(&joined.member_id, joined.generation_id));
        let code = self.commit_as(&joined.member_id, joined.generation_id, 0);
        assert_eq!(code, ErrorCode::UnknownMemberId);
        (joined, synced)
    }

    /// Checks that the client gets a member id with which it joins the group.
    fn assert_admitted(&mut self, join: JoinGroup) {
        let issued = self.join_now(JoinGroup { requires_known_member_id: true, ..join.clone() });
        assert_eq!(issued.error_code, ErrorCode::MemberIdRequired);
        let join = GroupRequest::Join(JoinGroup { member_id: issued.member_id, ..join });
        assert_eq!(self.plan(&join).rebalances.len(), 1);
    }

    fn mark(&mut self, request: GroupRequest) -> Result<ResetMark, ErrorCode> {
        let response = self.call(request);
        let GroupResponse::LastReset(reset) = response else { panic!("{response:?}") };
        reset.map(|it| it.partitions[0].mark.clone()).map_err(|error| error.code)
    }
}
