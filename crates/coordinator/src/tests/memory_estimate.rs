//! Tests of the memory estimate on which the group memory limit relies.
//!
//! The harness checks in every test that no plan adds more memory than it declared, and that
//! removed groups leave none behind.

use super::*;
use crate::MemoryGrowth;

impl GroupTest {
    /// Returns the memory that a request would add, without applying it.
    fn growth(&self, request: GroupRequest) -> MemoryGrowth {
        self.plan(&request).growth
    }
}

/// Builds a JoinGroup with `bytes` bytes of protocol metadata.
fn join_with_metadata(member_id: &str, bytes: usize) -> GroupRequest {
    let protocols = vec![("range".to_owned(), Bytes::from(vec![7; bytes]))];
    GroupRequest::Join(JoinGroup { protocols, ..dynamic(member_id) })
}

#[test]
fn client_supplied_bytes_are_counted_and_released() {
    let mut test = GroupTest::new();
    let id = test.send(join_with_metadata("", 100_000));
    let joined = test.joined_later(id);
    assert!((100_000..110_000).contains(&test.shard.memory_bytes()));
    let mut commit = non_member_commit("simple", "topic", 0, 1);
    commit.offsets[0].metadata = "m".repeat(4_000);
    assert_eq!(test.commit(commit), [ErrorCode::None]);
    assert!((104_000..114_000).contains(&test.shard.memory_bytes()));
    assert_eq!(test.commit(non_member_commit("simple", "topic", 0, 2)), [ErrorCode::None]);
    test.leave(&[(&joined.member_id, None)]);
    assert!(test.shard.memory_bytes() < 10_000);
    for group_id in ["simple", GROUP] {
        test.call(GroupRequest::Delete { group_id: group_id.into() });
    }
    assert_eq!(test.shard.memory_bytes(), 0);
}

#[test]
fn growth_counts_only_added_bytes_and_flags_only_new_groups() {
    let mut test = GroupTest::new();
    let member_id = test.stable(1).remove(0);
    assert_eq!(test.commit(member_commit(&member_id, 1)), [ErrorCode::None]);
    let same = GroupRequest::Join(dynamic(&member_id));
    assert_eq!(test.growth(same), MemoryGrowth::default());
    let more = test.growth(join_with_metadata(&member_id, 5_000));
    assert!(!more.adds_entry && (4_900..5_100).contains(&more.bytes), "{more:?}");
    let commit = |request| GroupRequest::CommitOffsets(request);
    assert_eq!(test.growth(commit(member_commit(&member_id, 1))), MemoryGrowth::default());
    let elsewhere = non_member_commit(GROUP, "elsewhere", 0, 1);
    let elsewhere = CommitOffsets { generation_id: 1, member_id, ..elsewhere };
    let elsewhere = test.growth(commit(elsewhere));
    assert!(!elsewhere.adds_entry && elsewhere.bytes > 0, "{elsewhere:?}");
    let pending_join = JoinGroup { requires_known_member_id: true, ..dynamic("") };
    for (newcomer, is_group) in [
        (join_with_metadata("", 1), false),
        (GroupRequest::Join(pending_join), false),
        (commit(non_member_commit("another", "topic", 0, 1)), true),
    ] {
        let growth = test.growth(newcomer);
        assert!(growth.adds_entry == is_group && growth.bytes > 0, "{growth:?}");
    }
    assert_eq!(test.growth(GroupRequest::Join(dynamic("nobody"))), MemoryGrowth::default());
}
