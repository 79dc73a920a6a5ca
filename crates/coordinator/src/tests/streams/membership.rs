//! Members join, hand over tasks, pause, expire and learn each other's endpoints.

use super::*;

#[test]
fn a_task_changes_its_role_in_place_and_moves_after_its_revocation() {
    let mut test = StreamsTest::running();
    test.alter(|it| it.config.streams_num_standby_replicas = 1);
    test.expect_steps(&[
        ("b", 0, "", 3, Some("/0")),
        ("a", 2, "01", 2, Some("0/1")),
        ("b", 3, "/0", 3, None),
        ("a", 2, "0/1", 3, None),
        ("b", 3, "/0", 3, Some("1/0")),
        ("a", LEAVE_EPOCH, "", LEAVE_EPOCH, None),
        ("b", 3, "1/0", 4, Some("01")),
    ]);
}

#[test]
fn a_lost_response_is_repeated_and_a_wrong_report_is_refused() {
    let mut test = StreamsTest::running();
    assert!(test.beat("b", 0, "").unwrap().is_waiting);
    test.expect_steps(&[("a", 2, "01", 2, Some("0")); 2]);
    test.expect_steps(&[("a", 2, "0", 3, None); 2]);
    test.expect_steps(&[("b", 3, "", 3, Some("1")); 2]);
    for (member_id, epoch, owned, error) in [
        ("a", 2, "01", ErrorCode::FencedMemberEpoch),
        ("a", 4, "0", ErrorCode::FencedMemberEpoch),
        ("a", 3, "0/2", ErrorCode::InvalidRequest),
        ("c", 3, "", ErrorCode::UnknownMemberId),
    ] {
        assert_eq!(test.beat(member_id, epoch, owned), Err(error));
    }
}

#[test]
fn a_member_that_does_not_revoke_in_time_is_removed() {
    let mut test = StreamsTest::running();
    test.beat("b", 0, "").unwrap();
    for _ in 0..2 {
        test.expect_steps(&[("a", 2, "01", 2, Some("0"))]);
        test.group.advance(Duration::from_secs(10));
    }
    assert_eq!(test.group.rebalances.last(), Some(&RebalanceCause::RevocationExpired));
    assert_eq!(test.group.rebalanced_by.as_deref(), Some("a"));
    test.expect_steps(&[("b", 3, "", 4, Some("01"))]);
}

#[test]
fn an_empty_group_waits_for_more_members_up_to_its_size() {
    let mut test = StreamsTest::new("in=2", "in");
    test.group = GroupTest::with(GroupSettings { streams_group_size_max: 2, ..Default::default() });
    test.alter(|it| it.config.streams_initial_rebalance_delay_ms = 3_000);
    for member_id in ["a", "b", "b"] {
        let joined = test.beat(member_id, 0, "").unwrap();
        assert_eq!(codes(&joined), [StreamsStatusCode::AssignmentDelayed]);
    }
    assert_eq!(test.beat("c", 0, ""), Err(ErrorCode::GroupMaxSizeReached));
    test.group.advance(INITIAL_DELAY);
    test.expect_steps(&[("a", 1, "", 3, Some("0")), ("b", 1, "", 3, Some("1"))]);
}

#[test]
fn a_static_member_returns_without_a_rebalance_unless_its_process_is_new() {
    let mut test = StreamsTest::new("in=2", "in");
    for (member_id, epoch, expected) in [
        ("a1", 0, Ok((2, Some(tasks("01"))))),
        ("a2", 0, Err(ErrorCode::UnreleasedInstanceId)),
        ("a1", STATIC_LEAVE_EPOCH, Ok((STATIC_LEAVE_EPOCH, None))),
        ("a2", 0, Ok((2, Some(tasks("01"))))),
        ("a1", 2, Err(ErrorCode::FencedInstanceId)),
        ("a2", STATIC_LEAVE_EPOCH, Ok((STATIC_LEAVE_EPOCH, None))),
        ("b1", 0, Ok((3, Some(tasks("01"))))),
    ] {
        let instance_id = Some("instance".into());
        let result =
            test.send(StreamsHeartbeat { instance_id, ..test.request(member_id, epoch, "") });
        assert_eq!(
            result.map(|it| (it.member_epoch, it.assignment)).map_err(|it| it.code),
            expected
        );
        test.fail_over();
    }
}

#[test]
fn a_shutdown_lasts_until_all_members_have_left_or_paused() {
    for leave_epoch in [LEAVE_EPOCH, STATIC_LEAVE_EPOCH] {
        let mut test = StreamsTest::running();
        for epoch in [0, leave_epoch] {
            let mut request = test.request("b", epoch, "");
            (request.instance_id, request.shutdown_application) = (Some("b".into()), epoch < 0);
            test.send(request).unwrap();
        }
        assert_eq!(
            codes(&test.beat("a", 0, "").unwrap()),
            [StreamsStatusCode::ShutdownApplication]
        );
        let described = |test: &mut StreamsTest| {
            let response = test.group.call(GroupRequest::DescribeStreams(GROUP.into()));
            let GroupResponse::DescribeStreams(Ok(group)) = response else {
                panic!("{response:?}")
            };
            group.not_ready.map(|it| it.code)
        };
        assert_eq!(described(&mut test), Some(StreamsStatusCode::ShutdownApplication));
        test.beat("a", LEAVE_EPOCH, "").unwrap();
        assert_eq!(described(&mut test), None);
        assert_eq!(codes(&test.beat("c", 0, "").unwrap()), []);
    }
}

#[test]
fn endpoints_are_sent_when_they_change_also_across_a_failover() {
    let mut test = StreamsTest::new("in=2 small=1", "in small");
    let endpoint = UserEndpoint { host: "a".into(), port: 50_000 };
    let join = StreamsHeartbeat { endpoint: Some(endpoint.clone()), ..test.request("a", 0, "") };
    let StreamsHeartbeatResult { endpoint_epoch, endpoints, .. } = test.send(join).unwrap();
    let map = |partitions: Vec<i32>| {
        let active = [("in".into(), partitions), ("small".into(), vec![0])].into();
        Some(vec![EndpointPartitions { endpoint: endpoint.clone(), active, standby: [].into() }])
    };
    assert_eq!(endpoints, map(vec![0, 1]));
    for (topics, expected) in [("", None), ("in=3", map(vec![0, 1, 2]))] {
        test.alter(|it| it.set_topics(topics));
        test.fail_over();
        let result = test.send(StreamsHeartbeat { endpoint_epoch, ..test.request("a", 2, "01") });
        assert_eq!(result.unwrap().endpoints, expected);
    }
}

#[test]
fn a_rebalance_continues_at_the_memory_limit_but_a_join_does_not() {
    let mut test = StreamsTest::running();
    test.expect_steps(&[("b", 0, "", 3, Some("")), ("a", 2, "0", 3, Some("0"))]);
    for (member_id, epoch, is_essential) in [("b", 3, true), ("c", 0, false)] {
        let request = GroupRequest::StreamsHeartbeat(Box::new(test.request(member_id, epoch, "")));
        let growth = test.group.plan(&request).growth;
        assert_eq!((growth.bytes > 0, growth.is_essential), (true, is_essential));
    }
}
