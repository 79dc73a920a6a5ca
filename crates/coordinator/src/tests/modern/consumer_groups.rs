//! Tests of a consumer group's heartbeats, static members, patterns and offsets.

use super::*;
use crate::record::modern::ResolvedPattern;

/// Returns a group in which `a`, in epoch 2, must pass partition 1 to `b`, in epoch 3.
fn revoking() -> GroupTest {
    let mut test = with_partitions(2);
    assert_eq!(test.beat(full("a", 0, &[])), Ok((2, vec![0, 1])));
    assert_eq!(test.beat(full("b", 0, &[])), Ok((3, vec![])));
    assert_eq!(test.beat(full("a", 2, &[0, 1])), Ok((2, vec![0])));
    test
}

/// Returns the same group after that.
fn stable() -> GroupTest {
    let mut test = revoking();
    assert_eq!(test.beat(full("a", 2, &[0])), Ok((3, vec![0])));
    assert_eq!(test.beat(full("b", 3, &[])), Ok((3, vec![1])));
    test
}

fn with_pattern(epoch: i32, pattern: &str, topics: &[&str]) -> MemberHeartbeat {
    let topics = topics.iter().copied().map(Arc::from).collect();
    let pattern = Some((pattern.into(), ResolvedPattern { topics, metadata_version: 0 }));
    MemberHeartbeat { topics: None, pattern, ..full("a", epoch, &[]) }
}

#[test]
fn a_member_that_still_revokes_keeps_its_epoch_and_the_partition() {
    let mut test = revoking();
    test.beat(full("c", 0, &[])).unwrap();
    assert_eq!(test.beat(full("a", 2, &[0, 1])), Ok((2, vec![0])));
    assert_eq!(test.beat(MemberHeartbeat { owned: None, ..full("a", 2, &[]) }), Ok((2, vec![0])));
    assert_eq!(test.beat(full("b", 3, &[])), Ok((4, vec![])));
}

#[test]
fn describe_lists_the_partitions_that_are_being_revoked() {
    let group = revoking().consumer_group().unwrap();
    let a = &group.members[0];
    assert_eq!(
        (group.state, numbers(&a.owned), numbers(&a.target)),
        ("Reconciling", vec![0, 1], vec![0])
    );
    assert_eq!(stable().consumer_group().unwrap().state, "Stable");
}

#[test]
fn a_member_counts_as_waiting_for_ten_seconds_at_most() {
    let mut test = revoking();
    for is_waiting in [true, false] {
        let result = test.send_heartbeat(GroupKind::Consumer, full("b", 3, &[])).unwrap();
        assert_eq!(result.is_waiting, is_waiting);
        test.advance(Duration::from_secs(10));
    }
}

#[test]
fn a_member_that_never_revokes_is_removed_at_its_rebalance_timeout() {
    let mut test = revoking();
    test.advance(REBALANCE / 2);
    test.beat(full("a", 2, &[0, 1])).unwrap();
    test.beat(full("b", 3, &[])).unwrap();
    test.advance(REBALANCE / 2);
    assert_eq!(test.beat(full("a", 2, &[0, 1])), Err(ErrorCode::UnknownMemberId));
    assert_eq!(test.beat(full("b", 3, &[])), Ok((4, vec![0, 1])));
}

#[test]
fn a_fenced_member_rejoins_with_epoch_0_and_its_old_id() {
    let mut test = stable();
    assert_eq!(test.beat(full("a", 2, &[0])), Ok((3, vec![0])), "a response was lost");
    for stale in [full("a", 4, &[0]), full("a", 2, &[0, 1])] {
        assert_eq!(test.beat(stale), Err(ErrorCode::FencedMemberEpoch));
    }
    assert_eq!(test.beat(full("a", 0, &[])), Ok((3, vec![0])));
}

#[test]
fn a_load_may_pass_through_two_owners_of_a_partition() {
    let mut test = with_partitions(2);
    test.beat(full("a", 0, &[])).unwrap();
    let read_before_compaction = test.log.clone();
    let mut test = stable();
    test.beat(full("c", 0, &[])).unwrap();
    test.beat(full("a", 3, &[0])).unwrap();
    // The record in which `a` released partition 1 is gone, and its next one follows that of `b`.
    let log = [read_before_compaction, compacted(&test.log)].concat();
    assert_eq!(test.loaded_from(&log), test.reloaded());
}

#[test]
fn offsets_may_precede_all_records_of_their_group() {
    let mut test = with_partitions(2);
    test.beat(full("a", 0, &[])).unwrap();
    test.commit_as("a", 2, 0);
    test.beat(full("a", LEAVE_EPOCH, &[])).unwrap();
    test.beat(full("b", 0, &[])).unwrap();
    let log = compacted(&test.log);
    assert!(matches!(log[0], Event::Record(GroupRecord::OffsetCommit { .. })));
    assert_eq!(test.loaded_from(&log), test.reloaded());
}

#[test]
fn a_static_member_returns_to_a_full_group_without_a_rebalance() {
    let mut test =
        GroupTest::with(GroupSettings { consumer_group_size_max: 1, ..Default::default() });
    test.set_partitions(2);
    test.beat(of_instance("old", 0)).unwrap();
    assert_eq!(test.beat(of_instance("new", 0)), Err(ErrorCode::UnreleasedInstanceId));
    test.beat(of_instance("old", STATIC_LEAVE_EPOCH)).unwrap();
    assert_eq!(test.beat(full("other", 0, &[])), Err(ErrorCode::GroupMaxSizeReached));
    assert_eq!(test.beat(of_instance("new", 0)), Ok((2, vec![0, 1])));
    assert_eq!(test.beat(of_instance("old", 2)), Err(ErrorCode::FencedInstanceId));
}

#[test]
fn a_static_member_that_returns_with_another_assignor_causes_an_assignment() {
    let mut test = with_partitions(2);
    test.beat(of_instance("old", 0)).unwrap();
    test.beat(of_instance("old", STATIC_LEAVE_EPOCH)).unwrap();
    test.beat(MemberHeartbeat { assignor: Some("range".into()), ..of_instance("new", 0) }).unwrap();
    let group = test.consumer_group().unwrap();
    assert_eq!((group.assignor, group.assignment_epoch), ("range", 3));
}

#[test]
fn dropping_a_pattern_raises_the_group_epoch() {
    let mut test = with_partitions(1);
    assert_eq!(test.beat(with_pattern(0, "o.*", &[TOPIC])), Ok((2, vec![0])));
    assert_eq!(test.beat(with_pattern(2, "", &[])), Ok((3, vec![])));
}

#[test]
fn a_pattern_is_resolved_again_once_after_the_metadata_has_changed() {
    let mut test = with_partitions(0);
    test.beat(with_pattern(0, "o.*", &[])).unwrap();
    test.set_partitions(1);
    let unchanged = MemberHeartbeat { topics: None, ..full("a", 2, &[]) };
    for expected in [Some("o.*"), None] {
        let result = test.send_heartbeat(GroupKind::Consumer, unchanged.clone()).unwrap();
        assert_eq!(result.stale_pattern.as_deref(), expected);
    }
    let resolved = ResolvedPattern { topics: [TOPIC.into()].into(), metadata_version: 1 };
    test.call(GroupRequest::UpdatePattern {
        group_id: GROUP.into(),
        member_id: "a".into(),
        pattern: "o.*".into(),
        resolved,
    });
    assert_eq!(test.beat(unchanged), Ok((3, vec![0])));
}

#[test]
fn a_pattern_is_resolved_again_when_the_member_whose_rights_it_has_is_gone() {
    let leave = full("weak", LEAVE_EPOCH, &[]);
    let unsubscribe = MemberHeartbeat { member_id: "weak".into(), ..with_pattern(3, "", &[]) };
    for last_heartbeat in [leave, unsubscribe] {
        let mut test = with_members_of_different_rights();
        assert!(!test.must_resolve("a"));
        test.beat(last_heartbeat).unwrap();
        assert!(test.must_resolve("a"));
        test.resolve("a", &[TOPIC]);
        test.advance(Duration::from_secs(1));
        assert!(!test.must_resolve("a"));

        test.resolve("weak", &[]); // a late result
        assert!(test.must_resolve("a"));
    }
}

#[test]
fn one_member_resolves_a_pattern_again_each_minute() {
    let mut test = with_members_of_different_rights();
    for expected in [[false, false], [false, true]] {
        test.advance(Duration::from_secs(30));
        assert_eq!(["a", "weak"].map(|member_id| test.must_resolve(member_id)), expected);
    }
}

/// Returns a group whose pattern has no topics, because the last member to join may describe none.
fn with_members_of_different_rights() -> GroupTest {
    let mut test = with_partitions(1);
    for (member_id, topics) in [("a", &[TOPIC][..]), ("weak", &[])] {
        let mut join = with_pattern(0, "o.*", topics);
        join.member_id = member_id.into();
        join.pattern.as_mut().unwrap().1.metadata_version = 1;
        test.beat(join).unwrap();
    }
    test
}

impl GroupTest {
    /// Sends a heartbeat without changes, and returns whether it must resolve the member's pattern.
    fn must_resolve(&mut self, member_id: &str) -> bool {
        let members = self.consumer_group().unwrap().members;
        let member = members.iter().find(|member| &*member.member_id == member_id).unwrap();
        let request = MemberHeartbeat { topics: None, ..full(member_id, member.member_epoch, &[]) };
        self.send_heartbeat(GroupKind::Consumer, request).unwrap().stale_pattern.is_some()
    }

    fn resolve(&mut self, member_id: &str, topics: &[&str]) {
        let topics = topics.iter().copied().map(Arc::from).collect();
        self.call(GroupRequest::UpdatePattern {
            group_id: GROUP.into(),
            member_id: member_id.into(),
            pattern: "o.*".into(),
            resolved: ResolvedPattern { topics, metadata_version: 1 },
        });
    }
}

#[test]
fn an_older_epoch_may_commit_only_what_the_member_has_owned_since() {
    use ErrorCode::{None, StaleMemberEpoch, UnknownMemberId};
    let mut test = stable();
    for (member_id, epoch, partition, expected) in [
        ("a", 3, 0, None),
        ("a", 2, 0, None),
        ("a", 2, 1, StaleMemberEpoch),
        ("b", 2, 1, StaleMemberEpoch),
        ("a", 4, 0, StaleMemberEpoch),
        ("", -1, 0, UnknownMemberId),
    ] {
        assert_eq!(test.commit_as(member_id, epoch, partition), expected, "{member_id} {epoch}");
    }
}

#[test]
fn offset_fetch_accepts_the_previous_epoch() {
    let mut test = stable();
    for (member_epoch, expected) in
        [(3, Ok(vec![])), (2, Ok(vec![])), (4, Err(ErrorCode::StaleMemberEpoch))]
    {
        let request =
            FetchOffsets { member_id: Some("a".into()), member_epoch, ..fetch_all(GROUP) };
        assert_eq!(
            test.call(GroupRequest::FetchOffsets(request)),
            GroupResponse::FetchOffsets(expected)
        );
    }
}

#[test]
fn offsets_expire_a_retention_period_after_the_last_member_has_left() {
    let mut test = stable();
    test.commit_as("a", 3, 0);
    let retention = test.settings.offsets_retention;
    test.pass(retention);
    test.advance(retention - MODERN_SESSION);
    assert_eq!(test.offsets(GROUP).len(), 1);
    test.advance(Duration::from_secs(1200));
    assert_eq!((test.shard.memory_bytes(), compacted(&test.log)), (0, vec![]));
}

#[test]
fn an_invalid_heartbeat_creates_nothing() {
    use ErrorCode::{InvalidRequest, UnknownMemberId, UnsupportedAssignor};
    let (mut test, join) = (with_partitions(1), || full("a", 0, &[]));
    for (request, expected) in [
        (full("", 0, &[]), InvalidRequest),
        (full(&"a".repeat(40_000), 0, &[]), InvalidRequest),
        (full("a", 0, &[0]), InvalidRequest),
        (full("a", STATIC_LEAVE_EPOCH, &[]), InvalidRequest),
        (MemberHeartbeat { topics: None, ..join() }, InvalidRequest),
        (MemberHeartbeat { assignor: Some("sticky".into()), ..join() }, UnsupportedAssignor),
        (full("a", 2, &[]), UnknownMemberId),
    ] {
        assert_eq!(test.beat(request), Err(expected));
    }
    assert_eq!(test.log, []);
}

#[test]
fn a_rebalance_continues_at_the_memory_limit_but_a_join_does_not() {
    let mut test = revoking();
    test.beat(full("a", 2, &[0])).unwrap();
    for (heartbeat, is_essential) in [(full("b", 3, &[]), true), (full("c", 0, &[]), false)] {
        let request = GroupRequest::MemberHeartbeat(GroupKind::Consumer, Box::new(heartbeat));
        let growth = test.plan(&request).growth;
        assert_eq!((growth.bytes > 0, growth.is_essential), (true, is_essential));
    }
}

#[test]
fn a_member_loses_a_topic_that_it_has_dropped_before_the_next_assignment_is_due() {
    let mut test = with_partitions(1_000);
    test.beat(full("a", 0, &[])).unwrap();
    let dropped = MemberHeartbeat { topics: Some(vec!["other".into()]), ..full("a", 2, &[]) };
    assert_eq!(test.beat(dropped), Ok((2, vec![])));
}

#[test]
fn a_plain_heartbeat_gets_the_assignment_only_when_that_has_changed() {
    let mut test = revoking();
    test.beat(full("a", 2, &[0])).unwrap();
    for expected in [Some([id(1)].into()), None] {
        let plain = MemberHeartbeat { topics: None, owned: None, ..full("b", 3, &[]) };
        assert_eq!(test.send_heartbeat(GroupKind::Consumer, plain).unwrap().assignment, expected);
    }
}

#[test]
fn an_unchanged_assignment_is_repeated_only_after_a_lost_response() {
    let mut test = with_partitions(1);
    assert_eq!(test.beat(full("a", 0, &[])), Ok((2, vec![0])));
    assert_eq!(test.beat(full("b", 0, &[])), Ok((3, vec![])));
    let brief = |epoch| MemberHeartbeat { rebalance_timeout_ms: None, ..full("a", epoch, &[0]) };
    for (case, request, is_repeated) in [
        ("a new epoch", MemberHeartbeat { topics: None, ..brief(2) }, false),
        ("the previous epoch", MemberHeartbeat { topics: None, ..brief(2) }, true),
        ("only a subscription", brief(3), false),
        ("all fields", full("a", 3, &[0]), true),
    ] {
        let result = test.send_heartbeat(GroupKind::Consumer, request).unwrap();
        let expected = is_repeated.then(|| [id(0)].into());
        assert_eq!((result.member_epoch, result.assignment), (3, expected), "{case}");
    }
}

#[test]
fn an_assignment_lists_each_partition_under_its_own_topic() {
    let other = TopicIdPartition { topic_id: Uuid([10; 16]), partition: 5 };
    let listed = crate::modern_request::by_topic(&[id(0), id(1), other]);
    assert_eq!(listed, [(TOPIC_ID, vec![0, 1]), (other.topic_id, vec![5])]);
}

#[test]
fn members_with_the_same_topics_share_one_copy_of_them() {
    let mut test = with_partitions(3);
    for member_id in ["b", "c", "a"] {
        test.beat(full(member_id, 0, &[])).unwrap();
    }
    let members = test.consumer_group().unwrap().members;
    let addresses = Vec::from_iter(members.iter().map(|it| Arc::as_ptr(&it.subscription.topics)));
    assert_eq!(addresses, [addresses[0]; 3]);
}
