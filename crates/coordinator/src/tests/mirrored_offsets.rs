//! Tests of the offsets that a mirror copies from its source.

use tidelog_types::TopicIdPartition;
use tidelog_types::backup::{RestoredOffset, RestoredOffsets};
use tidelog_types::group_config::GroupConfig;
use tidelog_types::mirror::{MirrorPhase, MirroredOffsets, PartitionMirror};

use super::*;
use crate::{ClusterMetadata, MirroredPartition};

const TOPIC: &str = "orders";
const TOPIC_ID: TopicId = Uuid([9; 16]);
const RETENTION: Duration = Duration::from_secs(7 * 24 * 3_600);
const HOUR: Duration = Duration::from_secs(3_600);
const COPYING: MirroredPartition = MirroredPartition {
    state: PartitionMirror { first_epoch: LeaderEpoch(1000), phase: MirrorPhase::Copying },
    rounds: 5,
    last_round_ms: Some(START_MS),
    promoted_ms: None,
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
    let (last_round_ms, promoted_ms) = (None, Some(test.now.wall_ms));
    test.shard.set_metadata(Arc::new(MirroredPartition {
        state,
        last_round_ms,
        promoted_ms,
        ..COPYING
    }));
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
fn the_start_offset_of_a_share_group_is_only_raised() {
    let mut test = copying();
    for (offset, has_moved, is_written) in [(5, false, true), (5, false, false), (3, true, false)] {
        let (mut request, records) = (round(offset), test.log.len());
        request.group.is_share_group = true;
        assert_eq!(store(&mut test, request), Ok(has_moved));
        assert_eq!(test.log.len() > records, is_written, "at {offset}");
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
fn a_copied_offset_expires_once_the_rounds_no_longer_have_it() {
    for (is_at_source, expected) in [(true, Some(4)), (false, None)] {
        let mut test = copying();
        for day in 0..10 {
            if day == 0 || is_at_source {
                assert_eq!(store(&mut test, round(4)), Ok(false));
            }
            let last_round_ms = Some(test.now.wall_ms);
            test.shard.set_metadata(Arc::new(MirroredPartition { last_round_ms, ..COPYING }));
            test.advance(24 * HOUR);
        }
        assert_eq!(offset(&mut test), expected);
    }
}
