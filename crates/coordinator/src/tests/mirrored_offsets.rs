//! Tests of the offsets that a mirror copies from its source.

use tidelog_types::TopicIdPartition;
use tidelog_types::backup::{RestoredOffset, RestoredOffsets};
use tidelog_types::group_config::GroupConfig;
use tidelog_types::mirror::{CutOver, MirrorPhase, MirroredOffsets, OffsetOrigin, PartitionMirror};
use tidelog_types::transaction_messages::{ProducerIdAndEpoch, TransactionResult};
use tidelog_types::{ProducerEpoch, ProducerId};

use super::*;
use crate::modern_request::ShareOffsetsRequest;
use crate::record::OffsetCommitValue;
use crate::{ClusterMetadata, MirroredPartition};

const TOPIC: &str = "orders";
const TOPIC_ID: TopicId = Uuid([9; 16]);
const RETENTION: Duration = Duration::from_secs(7 * 24 * 3_600);
const HOUR: Duration = Duration::from_secs(3_600);
const COPYING: MirroredPartition = MirroredPartition {
    state: PartitionMirror { first_epoch: LeaderEpoch(1000), phase: MirrorPhase::Copying },
    rounds: 5,
    promoted_ms: None,
    is_forced: false,
};

/// A cluster whose only partition is mirrored.
impl ClusterMetadata for MirroredPartition {
    fn version(&self) -> u64 {
        self.rounds
    }

    fn topic(&self, name: &str) -> Option<(TopicId, i32)> {
        (name == TOPIC).then_some((TOPIC_ID, 1))
    }

    fn topic_name(&self, topic_id: TopicId) -> Option<&str> {
        (topic_id == TOPIC_ID).then_some(TOPIC)
    }

    fn leader_epoch(&self, _: &str, _: i32) -> Option<LeaderEpoch> {
        Some(self.state.first_epoch)
    }

    fn mirrored(&self, _: &str, _: i32) -> Option<MirroredPartition> {
        Some(*self)
    }

    fn group_config(&self, _: &str) -> GroupConfig {
        GroupConfig::default()
    }
}

fn copying() -> GroupTest {
    let mut test = GroupTest::new();
    test.shard.set_metadata(Arc::new(COPYING));
    test
}

fn promote(test: &mut GroupTest) {
    let state = PartitionMirror { phase: MirrorPhase::Promoting, ..COPYING.state };
    let promoted_ms = Some(test.now.wall_ms);
    test.shard.set_metadata(Arc::new(MirroredPartition { state, promoted_ms, ..COPYING }));
}

/// Completes a forced promotion at offset 100.
fn force(test: &mut GroupTest) {
    let cut_over = CutOver { offset: Offset(100), leader_epoch: COPYING.state.first_epoch };
    let state = PartitionMirror { phase: MirrorPhase::Promoted(cut_over), ..COPYING.state };
    let promoted_ms = Some(test.now.wall_ms);
    test.shard.set_metadata(Arc::new(MirroredPartition {
        state,
        promoted_ms,
        is_forced: true,
        ..COPYING
    }));
}

fn commit_of(offset: i64) -> CommitOffsets {
    let mut commit = non_member_commit(GROUP, TOPIC, 0, offset);
    commit.offsets[0].topic_id = TOPIC_ID;
    commit
}

fn round(offset: i64) -> MirroredOffsets {
    let id = TopicIdPartition { topic_id: TOPIC_ID, partition: 0 };
    let offsets = vec![RestoredOffset { id, offset: Offset(offset), metadata: String::new() }];
    let group = RestoredOffsets { group_id: GROUP.into(), is_share_group: false, offsets };
    MirroredOffsets { group, rounds: COPYING.rounds, is_initial: false }
}

/// Returns whether the group has moved.
fn store(test: &mut GroupTest, offsets: MirroredOffsets) -> Result<bool, ErrorCode> {
    match test.call(GroupRequest::MirrorOffsets(offsets)) {
        GroupResponse::OffsetsMirrored(result) => result,
        other => panic!("not mirrored: {other:?}"),
    }
}

fn listed(test: &mut GroupTest) -> Vec<(i64, OffsetOrigin)> {
    let planned = test.plan(&GroupRequest::ListMirroredOffsets(None));
    let [(_, GroupResponse::MirroredOffsets(groups, true))] = &planned.replies[..] else {
        panic!("{planned:?}")
    };
    groups.iter().flat_map(|it| &it.offsets).map(|it| (it.offset.0, it.origin)).collect()
}

fn offset(test: &mut GroupTest) -> Option<i64> {
    test.offsets(GROUP).first().map(|(_, _, offset)| *offset)
}

#[test]
fn a_late_round_changes_nothing_and_an_initial_offset_lowers_none() {
    let (mut test, late) = (copying(), Err(ErrorCode::CoordinatorLoadInProgress));
    let initial = |offset| MirroredOffsets { is_initial: true, ..round(offset) };
    for (request, response, expected) in [
        (initial(2), Ok(false), 2),
        (round(8), Ok(false), 8),
        (initial(2), Ok(false), 8),
        (MirroredOffsets { rounds: COPYING.rounds - 1, ..round(6) }, late, 8),
        (round(4), Ok(false), 4),
    ] {
        assert_eq!((store(&mut test, request), offset(&mut test)), (response, Some(expected)));
    }
    assert_eq!(test.plan(&GroupRequest::MirrorOffsets(round(4))).events, []);
    promote(&mut test);
    assert_eq!((store(&mut test, round(9)), offset(&mut test)), (late, Some(4)));
}

#[test]
fn a_copied_offset_follows_the_source_downwards_and_into_deletion() {
    for is_share_group in [false, true] {
        let mut test = copying();
        let request = |offset| {
            let mut request = round(offset);
            request.group.is_share_group = is_share_group;
            request
        };
        for offset in [5, 3] {
            assert_eq!(store(&mut test, request(offset)), Ok(false));
            assert_eq!(listed(&mut test), [(offset, OffsetOrigin::Mirror)]);
        }
        test.call(GroupRequest::DeleteMirroredOffsets(request(3)));
        assert_eq!(listed(&mut test), []);
    }
}

#[test]
fn an_unmarked_offset_with_the_epoch_of_copies_was_copied_by_an_earlier_release() {
    let (mut test, early) = (copying(), OffsetOrigin::EarlyClient { copied: Some(Offset(2)) });
    for (origin, leader_epoch, expected) in [
        (OffsetOrigin::Client, 999, (9, OffsetOrigin::Mirror)),
        (OffsetOrigin::Client, 1000, (4, OffsetOrigin::Client)),
        (early, 999, (4, early)),
    ] {
        let value = OffsetCommitValue {
            notes: None,
            offset: Offset(4),
            leader_epoch: LeaderEpoch(leader_epoch),
            metadata: String::new(),
            commit_timestamp_ms: START_MS,
            expire_timestamp_ms: None,
            topic_id: TOPIC_ID,
            origin,
        };
        let (group_id, topic, value) = (GROUP.into(), TOPIC.into(), Some(value));
        let (key, value) =
            GroupRecord::OffsetCommit { group_id, topic, partition: 0, value }.encode();
        test.shard.load(&GroupRecord::decode(&key, value.as_ref()).unwrap());
        for request in
            [GroupRequest::MirrorOffsets(round(9)), GroupRequest::DeleteMirroredOffsets(round(9))]
        {
            let is_deleted =
                matches!(request, GroupRequest::DeleteMirroredOffsets(_)) && expected.0 == 9;
            let planned = test.plan(&request);
            planned.events.iter().for_each(|event| test.shard.replay(event));
            assert_eq!(listed(&mut test), Vec::from_iter((!is_deleted).then_some(expected)));
        }
    }
}

#[test]
fn without_rounds_a_copied_offset_expires_only_a_retention_after_the_promotion() {
    let mut test = copying();
    assert_eq!(store(&mut test, round(4)), Ok(false));
    test.advance(2 * RETENTION);
    promote(&mut test);
    test.advance(RETENTION - HOUR);
    assert_eq!(offset(&mut test), Some(4));
    test.advance(2 * HOUR);
    assert_eq!(offset(&mut test), None);
}

#[test]
fn an_offset_that_was_pending_at_a_forced_promotion_is_lowered_by_its_marker() {
    let producer = ProducerIdAndEpoch { id: ProducerId(1), epoch: ProducerEpoch(0) };
    for (sent, result, expected) in [
        (150, TransactionResult::Commit, Some(100)),
        (90, TransactionResult::Commit, Some(90)),
        (150, TransactionResult::Abort, None),
    ] {
        let mut test = copying();
        assert_eq!(test.txn_commit(producer, commit_of(sent)), ErrorCode::None);
        force(&mut test);
        test.end(producer, result);
        assert_eq!(offset(&mut test), expected);
    }
}

#[test]
fn a_clients_commits_keep_the_last_copied_offset_also_with_a_retention_time() {
    for retention in [None, Some(HOUR)] {
        let (mut test, copied) = (copying(), Offset(4));
        assert_eq!(store(&mut test, round(copied.0)), Ok(false));
        let commit = |test: &mut GroupTest, offset| {
            let planned = test.plan(&GroupRequest::CommitOffsets(CommitOffsets {
                retention,
                ..commit_of(offset)
            }));
            let [Event::Record(record)] = &planned.events[..] else { panic!("{planned:?}") };
            let (key, value) = record.encode();
            test.shard.load(&GroupRecord::decode(&key, value.as_ref()).unwrap());
            listed(test)
        };
        assert_eq!(commit(&mut test, 5), [(5, OffsetOrigin::EarlyClient { copied: Some(copied) })]);
        force(&mut test);
        assert_eq!(commit(&mut test, 6), [(6, OffsetOrigin::LateClient { copied })]);
    }
}

#[test]
fn a_group_that_has_had_members_keeps_its_copied_offsets() {
    let mut test = copying();
    assert_eq!(store(&mut test, round(4)), Ok(false));
    let member = test.stable(1).remove(0);
    test.leave(&[(&member, None)]);
    test.call(GroupRequest::DeleteMirroredOffsets(round(4)));
    assert_eq!(offset(&mut test), Some(4));
}

#[test]
fn an_offset_in_a_restored_copy_does_not_make_a_group_a_moved_one() {
    let mut test = copying();
    force(&mut test);
    test.commit(commit_of(4));
    let planned = test.plan(&GroupRequest::ListMirroredOffsets(None));
    let [(_, GroupResponse::MirroredOffsets(groups, _))] = &planned.replies[..] else {
        panic!("{planned:?}")
    };
    assert_eq!((groups[0].offsets[0].origin, groups[0].has_moved), (OffsetOrigin::Client, false));
}

#[test]
fn a_commit_waits_for_the_cut_over_of_a_forced_promotion() {
    let mut test = copying();
    let state = PartitionMirror { phase: MirrorPhase::Promoting, ..COPYING.state };
    test.shard.set_metadata(Arc::new(MirroredPartition { state, is_forced: true, ..COPYING }));
    assert_eq!(test.commit(commit_of(101)), [ErrorCode::CoordinatorLoadInProgress]);
    force(&mut test);
    assert_eq!(
        (test.commit(commit_of(101)), offset(&mut test)),
        (vec![ErrorCode::None], Some(101))
    );
}

#[test]
fn a_share_group_of_a_mirrored_topic_is_evictable_only_a_retention_after_the_promotion() {
    let mut test = copying();
    let id = TopicIdPartition { topic_id: TOPIC_ID, partition: 0 };
    let offsets = vec![(id, Offset(3), LeaderEpoch(0))];
    test.call(GroupRequest::ShareOffsets(GROUP.into(), ShareOffsetsRequest::Alter(offsets)));
    let evictable =
        |test: &GroupTest| GroupShard::choose_evictions(&[&test.shard], 1, test.now).len();
    test.pass(RETENTION);
    assert_eq!(evictable(&test), 0);
    promote(&mut test);
    assert_eq!(evictable(&test), 0);
    test.pass(RETENTION);
    assert_eq!(evictable(&test), 1);
}

#[test]
fn a_leader_learns_whether_an_offset_is_the_groups_own_commit() {
    let id = TopicIdPartition { topic_id: TOPIC_ID, partition: 0 };
    for is_share_group in [false, true] {
        let mut test = copying();
        let has_own_commit =
            |test: &mut GroupTest| match test.call(GroupRequest::Progress(GROUP.into(), id)) {
                GroupResponse::Progress(progress) => progress.has_own_commit,
                other => panic!("no progress: {other:?}"),
            };
        assert!(!has_own_commit(&mut test));
        let mut copied = round(3);
        copied.group.is_share_group = is_share_group;
        assert_eq!(store(&mut test, copied), Ok(false));
        assert!(!has_own_commit(&mut test));
        if is_share_group {
            let reset = ShareOffsetsRequest::Alter(vec![(id, Offset(5), LeaderEpoch(0))]);
            test.call(GroupRequest::ShareOffsets(GROUP.into(), reset));
        } else {
            test.commit(commit_of(5));
        }
        assert!(has_own_commit(&mut test));
    }
}
