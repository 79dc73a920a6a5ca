//! Tests of the offsets that a shard reports to retention, to backups and to the search for losses.

use tidelog_types::backup::{RestoredOffset, RestoredOffsets};
use tidelog_types::transaction_messages::TransactionResult::{Abort, Commit};
use tidelog_types::transaction_messages::TransactionVersion::V1;

use super::*;
use crate::shard::positions::{Activity, GroupPosition};
use crate::tests::transactions::producer;

#[test]
fn a_partition_is_consumed_only_while_a_member_owns_it() {
    let mut test = with_partitions(1);
    test.commit(commit_of(0, 5));
    test.beat(full("a", 0, &[])).unwrap();
    assert_eq!(activities(&test), [Activity::Consuming]);
    test.beat(full("a", LEAVE_EPOCH, &[])).unwrap();
    assert_eq!(activities(&test), [Activity::Stopped]);
    test.join(classic_join("", &[]));
    assert_eq!(activities(&test), [Activity::Consuming]);
}

#[test]
fn a_plan_names_the_position_that_it_replaces_or_resumes() {
    let mut test = with_partitions(2);
    let mut commit = commit_of(0, 5);
    commit.offsets[0].leader_epoch = LeaderEpoch(0);
    test.commit(commit);
    test.set_partitions(3);
    let stopped = |partition, at| GroupPosition::stopped(&GROUP.into(), id(partition), Offset(at));
    let committed = |activity| GroupPosition {
        committed_ms: Some(START_MS),
        leader_epoch: Some(LeaderEpoch(0)),
        activity,
        ..stopped(0, 5)
    };
    let activity = Activity::Commits(Offset(9));
    let commit = |partition| GroupRequest::CommitOffsets(commit_of(partition, 9));
    for (request, expected) in [
        (commit(0), vec![committed(activity)]),
        (commit(1), vec![]),
        (commit(2), vec![GroupPosition { activity, ..stopped(2, 0) }]),
        (GroupRequest::Delete { group_id: GROUP.into() }, vec![committed(Activity::Expires)]),
        (
            GroupRequest::Join(dynamic("")),
            vec![
                committed(Activity::Joins),
                GroupPosition { activity: Activity::Joins, ..stopped(2, 0) },
            ],
        ),
    ] {
        assert_eq!(test.shard.positions_before(&test.plan(&request)), expected, "{request:?}");
    }
    let rewind = committed(Activity::Commits(Offset(3)));
    for (to, result, expected) in
        [(9, Commit, vec![]), (3, Commit, vec![rewind]), (3, Abort, vec![])]
    {
        test.txn_commit(producer(1, 0), commit_of(0, to));
        let marker = GroupRequest::WriteMarker(test.marker(producer(1, 0), result, V1));
        assert_eq!(test.shard.positions_before(&test.plan(&marker)), expected);
    }
}

#[test]
fn a_restored_offset_holds_back_retention_and_is_in_the_next_backup() {
    let mut test = with_partitions(1);
    let offsets = vec![RestoredOffset { id: id(0), offset: Offset(5), metadata: "note".into() }];
    let group = RestoredOffsets { group_id: GROUP.into(), is_share_group: false, offsets };
    assert_eq!(
        test.call(GroupRequest::RestoreOffsets(group)),
        GroupResponse::OffsetsRestored(true)
    );
    let needed = test.shard.groups().flat_map(|it| it.first_needed_offsets());
    assert_eq!(Vec::from_iter(needed), [(TOPIC, 0, Offset(5))]);
    let stored = test.shard.stored_offsets(&OneTopic(2)).map(|it| (it.id, it.offset, it.metadata));
    assert_eq!(Vec::from_iter(stored), [(id(0), Some(Offset(5)), "note"), (id(1), None, "")]);
}

#[test]
fn an_open_transaction_holds_back_retention_only_if_it_moves_the_group_back() {
    for (pending, expected) in [(3, 3), (9, 5)] {
        let mut test = with_partitions(1);
        test.commit(commit_of(0, 5));
        test.txn_commit(producer(1, 0), commit_of(0, pending));
        let needed = test.shard.groups().flat_map(|it| it.first_needed_offsets());
        assert_eq!(Vec::from_iter(needed), [(TOPIC, 0, Offset(expected))]);
    }
}

fn activities(test: &GroupTest) -> Vec<Activity> {
    test.shard.groups().flat_map(|it| it.positions()).map(|it| it.activity).collect()
}
