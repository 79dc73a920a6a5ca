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
fn a_classic_member_of_a_consumer_group_must_give_up_its_partitions_after_a_reset() {
    let mut test = with_partitions(2);
    test.mark(reset(1, None)).unwrap();
    test.beat(full("a", 0, &[])).unwrap();
    assert_eq!(test.join_now(classic_join("b", &[0])).error_code, ErrorCode::UnknownMemberId);
    assert_eq!(test.join_now(classic_join("b", &[])).error_code, ErrorCode::None);
}

#[test]
fn a_member_that_drops_its_id_but_not_its_partitions_is_rejected_for_a_while_after_a_reset() {
    let mut test = with_partitions(1);
    let rebalance_timeout = Duration::from_secs(300);
    let join = |owned| JoinGroup { rebalance_timeout, ..classic_join("", owned) };
    let members = test.stable(1);
    test.mark(reset(1, None)).unwrap();
    let with_old_id = classic_join(&members[0], &[0]);
    assert_eq!(test.join_now(with_old_id).error_code, ErrorCode::UnknownMemberId);
    for (seconds, owned, expected) in [
        (0, &[0][..], ErrorCode::IllegalGeneration),
        (0, &[], ErrorCode::MemberIdRequired),
        (299, &[0], ErrorCode::IllegalGeneration),
        (1, &[0], ErrorCode::MemberIdRequired),
    ] {
        test.pass(Duration::from_secs(seconds));
        let join = JoinGroup { requires_known_member_id: true, ..join(owned) };
        assert_eq!(test.join_now(join).error_code, expected, "{owned:?} after {seconds} s more");
    }
}

/// Builds a reset of partition 0 to offset 3.
fn reset(id: i64, required: Option<i64>) -> GroupRequest {
    let (previewed, requires_unchanged) = (vec![required.map(Offset)], required.is_some());
    GroupRequest::ResetOffsets(ResetOffsets {
        commit: commit_of(0, 3),
        id,
        previewed,
        requires_unchanged,
    })
}

impl GroupTest {
    fn mark(&mut self, request: GroupRequest) -> Result<ResetMark, ErrorCode> {
        let response = self.call(request);
        let GroupResponse::LastReset(reset) = response else { panic!("{response:?}") };
        reset.map(|it| it.partitions[0].mark.clone()).map_err(|error| error.code)
    }
}
