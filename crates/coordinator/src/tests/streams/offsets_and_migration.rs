//! The offsets of Streams groups, and the change from and to the classic protocol.

use super::*;
use crate::modern_request::GroupKind;
use crate::request::DeleteOffsets;
use crate::shard::positions::Activity;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

#[test]
fn an_older_epoch_commits_only_the_tasks_that_the_member_has_kept() {
    let mut test = StreamsTest::running();
    test.expect_steps(&[("b", 0, "", 3, Some("")), ("a", 2, "0", 3, Some("0"))]);
    test.expect_steps(&[("b", 3, "", 3, Some("1"))]);
    test.fail_over();
    for (member_id, epoch, partition, code) in [
        ("a", 2, 0, ErrorCode::None),
        ("a", 2, 1, ErrorCode::StaleMemberEpoch),
        ("a", 4, 0, ErrorCode::StaleMemberEpoch),
        ("b", 2, 1, ErrorCode::StaleMemberEpoch),
        ("b", 3, 1, ErrorCode::None),
        ("", -1, 0, ErrorCode::UnknownMemberId),
    ] {
        assert_eq!(test.group.commit(input_commit(member_id, epoch, partition)), [code]);
    }
}

#[test]
fn offsets_stay_while_the_group_runs_and_expire_a_retention_after_it_stopped() {
    let mut test = StreamsTest::running();
    for _ in 0..2 {
        test.group.commit(input_commit("a", 2, 0));
    }
    let delete = DeleteOffsets { group_id: GROUP.into(), partitions: vec![("in".into(), 0)] };
    let refused = GroupResponse::DeleteOffsets(Ok(vec![ErrorCode::GroupSubscribedToTopic]));
    assert_eq!(test.group.call(GroupRequest::DeleteOffsets(delete)), refused);
    for activity in [Activity::Consuming, Activity::Stopped] {
        let summary = test.group.shard.groups().next().unwrap();
        assert_eq!(summary.positions()[0].activity, activity);
        assert_eq!(Vec::from_iter(summary.first_needed_offsets()), [("in", 0, Offset(7))]);
        test.group.advance(STREAMS_SESSION);
    }
    test.group.advance(6 * DAY);
    test.alter(|it| it.set_topics("log"));
    test.fail_over();
    assert_eq!(test.group.offsets(GROUP).len(), 1);
    test.group.advance(2 * DAY);
    assert_eq!((test.group.shard.memory_bytes(), compacted(&test.group.log)), (0, vec![]));
}

#[test]
fn an_added_partition_starts_at_its_first_record() {
    for commits in [false, true] {
        let mut test = StreamsTest::running();
        if commits {
            test.group.commit(input_commit("a", 2, 0));
        }
        test.alter(|it| it.set_topics("in=3"));
        test.expect_steps(&[("a", 2, "01", 2, Some(""))]);
        test.alter(|it| it.set_topics("log=3"));
        test.expect_steps(&[("a", 2, "", 4, Some("012"))]);
        let partitions = Some(vec![("in".into(), 1), ("in".into(), 2)]);
        let fetch = GroupRequest::FetchOffsets(FetchOffsets { partitions, ..fetch_all(GROUP) });
        let GroupResponse::FetchOffsets(Ok(fetched)) = test.group.call(fetch) else { panic!() };
        assert_eq!([fetched[0].needs_log_start, fetched[1].needs_log_start], [false, true]);
    }
}

#[test]
fn a_reset_removes_the_members_and_fences_their_late_commits() {
    let mut test = StreamsTest::running();
    test.reset_offsets();
    test.fail_over();
    assert_eq!(test.beat("a", 2, "01"), Err(ErrorCode::UnknownMemberId));
    assert_eq!(test.group.commit(input_commit("a", -1, 0)), [ErrorCode::UnknownMemberId]);
    test.expect_steps(&[("a", 0, "", 4, Some("01"))]);
    assert_eq!(test.group.commit(input_commit("a", 2, 0)), [ErrorCode::StaleMemberEpoch]);
}

#[test]
fn only_an_empty_group_changes_its_protocol_and_every_prefix_keeps_the_offsets() {
    let mut test = StreamsTest::new("in=2", "in");
    test.group.commit(input_commit("", -1, 0));
    for _ in 0..2 {
        let join = test.group.join(dynamic(""));
        let member_id = test.group.joined_later(join).member_id;
        assert_eq!(test.beat("a", 0, ""), Err(ErrorCode::GroupIdNotFound));
        test.group.leave(&[(&member_id, None)]);
        assert_eq!(test.beat("a", 2, "01"), Err(ErrorCode::UnknownMemberId));
        test.expect_steps(&[("a", 0, "", 2, Some("01"))]);
        let refused = test.group.join_now(dynamic(""));
        assert_eq!(refused.error_code, ErrorCode::InconsistentGroupProtocol);
        test.beat("a", LEAVE_EPOCH, "").unwrap();
    }
    let log = test.group.log.clone();
    for end in 1..=log.len() {
        test.group.log = log[..end].to_vec();
        test.fail_over();
        assert_eq!(test.group.offsets(GROUP), [("in".to_owned(), 0, 7)]);
        assert_eq!(test.group.describe().is_ok(), test.describe().state.is_empty());
        test.group.advance(STREAMS_SESSION);
        test.group.call(GroupRequest::Delete { group_id: GROUP.into() });
        assert_eq!(compacted(&test.group.log), [], "after {end} records");
    }
}

#[test]
fn a_streams_group_never_shares_its_id_with_a_consumer_group_or_share_group() {
    let join = Box::new(modern::full("m", 0, &[]));
    for kind in [GroupKind::Consumer, GroupKind::Share] {
        let request = GroupRequest::MemberHeartbeat(kind, join.clone());
        assert_eq!(StreamsTest::running().group.plan(&request).events, []);
        let mut test = StreamsTest::new("in=2", "in");
        test.group.call(request);
        assert_eq!(test.beat("a", 0, ""), Err(ErrorCode::GroupIdNotFound));
        // Release 0.3.0 ignores a Streams group's records, so a log can have both.
        let own = compacted(&test.group.log);
        test.load([StreamsTest::running().group.log, own.clone()].concat());
        assert_eq!(compacted(&test.group.log), own);
    }
}

#[test]
fn a_member_fetches_offsets_only_in_an_epoch_that_it_has_reached() {
    let mut test = StreamsTest::running();
    for (id, member_epoch, expected) in [
        ("a", 1, Ok(vec![])),
        ("a", 2, Ok(vec![])),
        ("a", 3, Err(ErrorCode::StaleMemberEpoch)),
        ("b", 2, Err(ErrorCode::UnknownMemberId)),
    ] {
        let request = FetchOffsets { member_id: Some(id.into()), member_epoch, ..fetch_all(GROUP) };
        let response = test.group.call(GroupRequest::FetchOffsets(request));
        assert_eq!(response, GroupResponse::FetchOffsets(expected), "{id} {member_epoch}");
    }
}
