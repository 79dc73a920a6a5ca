//! Tests of OffsetCommit, OffsetFetch and OffsetDelete.

use super::*;
use crate::request::{DeleteOffsets, FetchedOffset};

#[test]
fn only_current_members_may_commit_to_a_non_empty_group() {
    let mut test = GroupTest::new();
    let members = test.begin_generation(2);
    let illegal = ErrorCode::IllegalGeneration;
    let unknown = ErrorCode::UnknownMemberId;
    let fenced = CommitOffsets {
        group_instance_id: Some("instance".into()),
        ..member_commit(&members[0], 1)
    };
    let cases = |state: ErrorCode| {
        [
            (member_commit(&members[0], 1), state),
            (member_commit(&members[0], 0), illegal),
            (member_commit(&members[0], 2), illegal),
            (member_commit(&members[0], -1), illegal),
            (member_commit("stranger", 1), unknown),
            (member_commit("", 1), unknown),
            (non_member_commit(GROUP, "topic", 0, 1), unknown),
            (fenced.clone(), unknown),
        ]
    };
    for (request, expected) in cases(ErrorCode::RebalanceInProgress) {
        assert_eq!(test.commit(request.clone()), [expected], "completing: {request:?}");
    }
    test.assign(&members, 1);
    for (request, expected) in cases(ErrorCode::None) {
        assert_eq!(test.commit(request.clone()), [expected], "stable: {request:?}");
    }
    test.join(dynamic(&members[0]));
    for (request, expected) in cases(ErrorCode::None) {
        assert_eq!(test.commit(request.clone()), [expected], "preparing: {request:?}");
    }
    test.leave(&[(&members[0], None), (&members[1], None)]);
    assert_eq!(test.commit(non_member_commit(GROUP, "topic", 0, 1)), [ErrorCode::None], "empty");
    assert_eq!(test.commit(member_commit(&members[0], 2)), [unknown], "empty");
    assert_eq!(test.offsets(GROUP), [("topic".into(), 0, 1)]);
}

#[test]
fn a_non_member_commit_creates_the_group() {
    let mut test = GroupTest::new();
    for code in [ErrorCode::GroupIdNotFound, ErrorCode::IllegalGeneration] {
        let member = CommitOffsets { unknown_group: code, ..member_commit("member", 1) };
        assert_eq!(test.commit(member), [code]);
    }
    assert_eq!(test.shard.groups().count(), 0);
    assert_eq!(test.commit(non_member_commit("simple", "topic", 3, 5)), [ErrorCode::None]);
    // Kafka has always allowed the empty group id to commit and fetch offsets.
    assert_eq!(test.commit(non_member_commit("", "topic", 0, 6)), [ErrorCode::None]);
    assert_eq!(test.offsets("simple"), [("topic".into(), 3, 5)]);
    assert_eq!(test.offsets(""), [("topic".into(), 0, 6)]);
    let long = "x".repeat(crate::record::STRING_BYTES_MAX + 1);
    let refused = test.commit(non_member_commit(&long, "topic", 0, 6));
    assert_eq!(refused, [ErrorCode::InvalidGroupId]);
}

#[test]
fn committed_offsets_are_fetched_even_after_a_restart() {
    let mut test = GroupTest::new();
    let mut topic_id = TopicId::ZERO;
    topic_id.0[0] = 9;
    let mut request = non_member_commit(GROUP, "b", 1, 11);
    request.offsets[0].leader_epoch = LeaderEpoch(4);
    request.offsets[0].metadata = "a note".into();
    request.offsets[0].topic_id = topic_id;
    request.offsets.extend(non_member_commit(GROUP, "a", 0, 22).offsets);
    assert_eq!(test.commit(request), [ErrorCode::None, ErrorCode::None]);
    assert_eq!(test.commit(non_member_commit(GROUP, "a", 0, 23)), [ErrorCode::None]);
    let partitions = Some(vec![("b".into(), 1), ("nothing".into(), 0), ("a".into(), 0)]);
    let fetch = GroupRequest::FetchOffsets(FetchOffsets { partitions, ..fetch_all(GROUP) });
    let nothing = FetchedOffset {
        needs_log_start: false,
        is_unknown: false,
        may_be_empty: false,
        starts_if_empty: false,
        topic: "nothing".into(),
        topic_id: TopicId::ZERO,
        partition: 0,
        offset: None,
        leader_epoch: LeaderEpoch::NONE,
        metadata: String::new(),
        error_code: ErrorCode::None,
    };
    let expected = vec![
        FetchedOffset {
            topic: "b".into(),
            topic_id,
            partition: 1,
            offset: Some(Offset(11)),
            leader_epoch: LeaderEpoch(4),
            metadata: "a note".into(),
            ..nothing.clone()
        },
        nothing.clone(),
        FetchedOffset { topic: "a".into(), offset: Some(Offset(23)), ..nothing.clone() },
    ];
    let expected = GroupResponse::FetchOffsets(Ok(expected));
    assert_eq!(test.call(fetch.clone()), expected);
    test.restart();
    assert_eq!(test.call(fetch), expected);
    assert_eq!(test.offsets(GROUP), [("a".into(), 0, 23), ("b".into(), 1, 11)]);
    assert_eq!(test.offsets("nobody"), []);
    let partitions = Some(vec![("nothing".into(), 0)]);
    let of_nobody = FetchOffsets { partitions, ..fetch_all("nobody") };
    let fetched = test.call(GroupRequest::FetchOffsets(of_nobody));
    assert_eq!(fetched, GroupResponse::FetchOffsets(Ok(vec![nothing])));
}

#[test]
fn offset_metadata_is_limited_per_offset_in_utf16_units() {
    let mut test = GroupTest::new();
    let mut request = non_member_commit(GROUP, "topic", 0, 1);
    // Each emoji is two UTF-16 code units.
    let texts = ["x".repeat(4_096), "x".repeat(4_097), "😀".repeat(2_048), "😀".repeat(2_049)];
    request.offsets = (0..)
        .zip(texts)
        .map(|(partition, metadata)| OffsetToCommit {
            metadata,
            partition,
            ..request.offsets[0].clone()
        })
        .collect();
    let (fits, large) = (ErrorCode::None, ErrorCode::OffsetMetadataTooLarge);
    assert_eq!(test.commit(request), [fits, large, fits, large]);
    assert_eq!(test.offsets(GROUP), [("topic".into(), 0, 1), ("topic".into(), 2, 1)]);
}

#[test]
fn only_offsets_of_unsubscribed_topics_can_be_deleted() {
    let delete = |group_id: &str, topic: &str| {
        GroupRequest::DeleteOffsets(DeleteOffsets {
            group_id: group_id.into(),
            partitions: vec![(topic.into(), 0), (topic.into(), 9)],
        })
    };
    let deleted = |code| GroupResponse::DeleteOffsets(Ok(vec![code, code]));
    let refused = |code| GroupResponse::DeleteOffsets(Err(code));
    let mut test = GroupTest::new();
    assert_eq!(test.call(delete("", "topic")), refused(ErrorCode::InvalidGroupId));
    assert_eq!(test.call(delete("nobody", "topic")), refused(ErrorCode::GroupIdNotFound));
    let subscribed = vec![("range".into(), subscription(&["mine"]))];
    let id = test.join(JoinGroup { protocols: subscribed, ..dynamic("") });
    let member_id = test.joined_later(id).member_id;
    test.assign(std::slice::from_ref(&member_id), 1);
    let mut request = member_commit(&member_id, 1);
    request.offsets =
        ["mine", "other"].map(|topic| non_member_commit("", topic, 0, 1).offsets.remove(0)).into();
    test.commit(request);
    assert_eq!(test.call(delete(GROUP, "mine")), deleted(ErrorCode::GroupSubscribedToTopic));
    assert_eq!(test.call(delete(GROUP, "other")), deleted(ErrorCode::None));
    assert_eq!(test.offsets(GROUP), [("mine".into(), 0, 1)]);
    test.restart();
    assert_eq!(test.call(delete(GROUP, "mine")), deleted(ErrorCode::GroupSubscribedToTopic));
    test.leave(&[(&member_id, None)]);
    assert_eq!(test.call(delete(GROUP, "mine")), deleted(ErrorCode::None));
    assert_eq!(test.offsets(GROUP), []);
}

#[test]
fn offsets_cannot_be_deleted_if_the_subscription_is_unknown() {
    for (protocol_type, expected) in [
        ("connect", GroupResponse::DeleteOffsets(Err(ErrorCode::NonEmptyGroup))),
        // This consumer's subscription cannot be parsed.
        ("consumer", GroupResponse::DeleteOffsets(Ok(vec![ErrorCode::GroupSubscribedToTopic]))),
    ] {
        let mut test = GroupTest::new();
        test.commit(non_member_commit(GROUP, "topic", 0, 1));
        let id = test.join(JoinGroup { protocol_type: protocol_type.into(), ..dynamic("") });
        test.joined_later(id);
        let partitions = vec![("topic".into(), 0)];
        let request = DeleteOffsets { group_id: GROUP.into(), partitions };
        assert_eq!(test.call(GroupRequest::DeleteOffsets(request)), expected);
    }
}

#[test]
fn offsets_of_deleted_topics_are_removed_but_not_those_of_recreated_ones() {
    let [old, new] = [1, 2].map(|byte| Uuid([byte; 16]));
    let mut test = GroupTest::new();
    for (group_id, topic, partition, topic_id) in [
        ("a", "gone", 0, old),
        ("a", "gone", 1, TopicId::ZERO),
        ("b", "again", 0, old),
        ("b", "again", 1, new),
        ("c", "again", 0, new),
    ] {
        let mut request = non_member_commit(group_id, topic, partition, 1);
        request.offsets[0].topic_id = topic_id;
        test.commit(request);
    }
    test.apply_plan(test.shard.plan_reconcile(|topic| (topic == "again").then_some(new)));
    test.restart();
    assert_eq!(test.offsets("b"), [("again".into(), 1, 1)]);
    assert_eq!(test.offsets("c"), [("again".into(), 0, 1)]);
    assert_eq!(test.shard.groups().map(|group| group.group_id).collect::<Vec<_>>(), ["b", "c"]);
}

#[test]
fn an_offset_without_a_topic_id_gets_the_current_one_and_goes_with_that_topic() {
    let [old, new] = [1, 2].map(|byte| Uuid([byte; 16]));
    let mut test = GroupTest::new();
    test.commit(non_member_commit(GROUP, "topic", 0, 7));
    test.apply_plan(test.shard.plan_reconcile(|_| Some(old)));
    test.restart();
    assert_eq!(test.offsets(GROUP), [("topic".into(), 0, 7)]);
    assert_eq!(test.shard.plan_reconcile(|_| Some(old)), Planned::default(), "written once");
    test.apply_plan(test.shard.plan_reconcile(|_| Some(new)));
    assert_eq!(test.offsets(GROUP), []);
}
