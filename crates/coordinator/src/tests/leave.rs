//! Tests of LeaveGroup.

use super::*;
use crate::Rebalance;

fn left(members: &[ErrorCode]) -> LeaveGroupResult {
    LeaveGroupResult { error_code: ErrorCode::None, members: members.to_vec() }
}

#[test]
fn each_leaving_member_gets_its_own_error_code() {
    let mut test = GroupTest::new();
    let ids = ["", "", "one", "two"].map(|instance_id| {
        let request = if instance_id.is_empty() { dynamic("") } else { static_join(instance_id) };
        test.join(request)
    });
    let [first, second, one, two] = ids.map(|id| test.joined_later(id).member_id);
    let issued = test.join_now(JoinGroup { requires_known_member_id: true, ..dynamic("") });
    let cases: [(&str, Option<&str>, ErrorCode); 10] = [
        ("stranger", None, ErrorCode::UnknownMemberId),
        ("", None, ErrorCode::UnknownMemberId),
        ("", Some("three"), ErrorCode::UnknownMemberId),
        (&two, Some("one"), ErrorCode::FencedInstanceId),
        (&first, Some("one"), ErrorCode::FencedInstanceId),
        (&first, None, ErrorCode::None),
        (&first, None, ErrorCode::UnknownMemberId),
        (&one, Some("one"), ErrorCode::None),
        ("", Some("two"), ErrorCode::None),
        (&issued.member_id, None, ErrorCode::None),
    ];
    let members: Vec<_> = cases.iter().map(|(member, instance, _)| (*member, *instance)).collect();
    let codes: Vec<_> = cases.iter().map(|(_, _, code)| *code).collect();
    assert_eq!(test.leave(&members), left(&codes));
    let remaining = test.describe().unwrap().members;
    assert_eq!(remaining.iter().map(|one| &*one.member_id).collect::<Vec<_>>(), [&second]);
    assert_eq!(test.state(), "PreparingRebalance");
    assert_eq!(test.rebalances, [RebalanceCause::MemberJoined, RebalanceCause::MemberLeft]);
}

#[test]
fn leaving_an_unknown_group_fails() {
    let mut test = GroupTest::new();
    let unknown = ErrorCode::UnknownMemberId;
    assert_eq!(test.leave(&[("a", None), ("b", None)]), left(&[unknown, unknown]));
    let nowhere = GroupRequest::Leave(LeaveGroup { group_id: String::new(), members: vec![] });
    let refused = LeaveGroupResult { error_code: ErrorCode::InvalidGroupId, members: vec![] };
    assert_eq!(test.call(nowhere), GroupResponse::Leave(refused));
}

#[test]
fn the_pending_requests_of_a_leaving_member_fail() {
    let mut test = GroupTest::new();
    let members = test.begin_generation(2);
    let sync = test.sync(follower(&members[1], 1));
    test.leave(&[(&members[1], None)]);
    assert_eq!(test.synced(sync).error_code, ErrorCode::UnknownMemberId);
    test.join(static_join("instance"));
    let joining = test.join(dynamic(&members[0]));
    assert_eq!(test.joined(joining).generation_id, 2);
    let id = test.join(JoinGroup { protocols: protocols(&["range", "b"]), ..dynamic(&members[0]) });
    assert!(test.waits(id));
    test.leave(&[(&members[0], None)]);
    assert_eq!(test.joined(id).error_code, ErrorCode::UnknownMemberId);
}

#[test]
fn a_rebalance_does_not_wait_for_a_member_that_left() {
    let mut test = GroupTest::new();
    let members = test.stable(2);
    let id = test.join(dynamic(&members[0]));
    assert!(test.waits(id));
    test.leave(&[(&members[1], None)]);
    assert_eq!(test.joined(id).generation_id, 2);
}

#[test]
fn the_last_leave_empties_the_group_and_bumps_the_generation() {
    let mut test = GroupTest::new();
    let members = test.stable(1);
    assert_eq!(test.leave(&[(&members[0], None)]), left(&[ErrorCode::None]));
    let empty = DescribedGroup {
        state: "Empty",
        protocol_type: "consumer".into(),
        protocol_name: "".into(),
        members: vec![],
    };
    assert_eq!(test.describe(), Ok(empty.clone()));
    test.restart();
    assert_eq!(test.describe(), Ok(empty));
    let id = test.join(dynamic(""));
    assert_eq!(test.joined_later(id).generation_id, 3);
}

#[test]
fn the_group_becomes_empty_if_all_leave_during_the_initial_delay() {
    let mut test = GroupTest::new();
    let issued = test.join_now(JoinGroup { requires_known_member_id: true, ..dynamic("") });
    let id = test.join(dynamic(&issued.member_id));
    test.leave(&[(&issued.member_id, None)]);
    assert_eq!(test.joined(id).error_code, ErrorCode::UnknownMemberId);
    assert_eq!(test.state(), "PreparingRebalance");
    test.advance(INITIAL_DELAY);
    assert_eq!(test.state(), "Empty");
}

#[test]
fn a_rebalance_reports_the_reason_of_the_triggering_client() {
    let mut test = GroupTest::new();
    let members = test.stable(1);
    let leaving = LeavingMember {
        member_id: members[0].clone(),
        group_instance_id: None,
        reason: Some("the consumer is being closed".to_owned()),
    };
    let leave = LeaveGroup { group_id: GROUP.into(), members: vec![leaving] };
    let join = JoinGroup { reason: Some("é".repeat(200)), ..dynamic("") };
    let within_bounds = "é".repeat(127);
    for (request, cause, reason) in [
        (GroupRequest::Leave(leave), RebalanceCause::MemberLeft, "the consumer is being closed"),
        (GroupRequest::Join(join), RebalanceCause::MemberJoined, &within_bounds),
    ] {
        let reason = Some(reason.to_owned());
        let rebalances = test.plan(&request).rebalances;
        let member = rebalances[0].member.clone();
        let is_existing = *member.as_ref().unwrap().member_id == *members[0];
        assert_eq!(is_existing, cause == RebalanceCause::MemberLeft);
        let expected =
            Rebalance { group_id: GROUP.into(), generation_id: 1, cause, member, reason };
        assert_eq!(rebalances, [expected]);
    }
}
