//! Tests of a share group's members, and of the state that its coordinator stores.

use tidelog_types::share_messages::{
    DeliveryState, ShareSnapshot, ShareStateOperation, ShareStateRequest, StateBatch,
};

use super::*;
use crate::modern_request::ShareOffsetsRequest;
use crate::shard::positions::{Activity, GroupPosition};

impl GroupTest {
    fn share(&mut self, member_id: &str, epoch: i32) -> Result<Vec<i32>, ErrorCode> {
        let request = MemberHeartbeat { owned: None, ..full(member_id, epoch, &[]) };
        Ok(numbers(&self.send_heartbeat(GroupKind::Share, request)?.assignment.unwrap_or_default()))
    }

    fn share_state(
        &mut self,
        partition: i32,
        operation: ShareStateOperation,
    ) -> Result<Option<ShareSnapshot>, ErrorCode> {
        let request =
            ShareStateRequest { group_id: GROUP.into(), partition: id(partition), operation };
        match self.call(GroupRequest::ShareState(request)) {
            GroupResponse::ShareState(result) => result,
            other => panic!("no state: {other:?}"),
        }
    }

    fn load_state(&mut self, partition: i32, epoch: i32) -> Result<ShareSnapshot, ErrorCode> {
        self.share_state(partition, ShareStateOperation::Load(LeaderEpoch(epoch)))
            .map(Option::unwrap)
    }

    fn write_state(&mut self, state: &ShareSnapshot) -> Result<(), ErrorCode> {
        self.share_state(0, ShareStateOperation::Write(state.clone())).map(drop)
    }

    fn reset(&mut self, offset: i64) -> Result<(), ErrorCode> {
        let request = ShareOffsetsRequest::Alter(vec![(id(0), Offset(offset), LeaderEpoch(0))]);
        match self.call(GroupRequest::ShareOffsets(GROUP.into(), request)) {
            GroupResponse::ShareOffsets(result) => result.map(drop).map_err(|error| error.code),
            other => panic!("no offsets: {other:?}"),
        }
    }
}

#[test]
fn partitions_that_are_added_to_a_shared_topic_start_at_0() {
    let mut test = with_partitions(1);
    assert_eq!([test.share("a", 0), test.share("b", 0)], [Ok(vec![0]), Ok(vec![0])]);
    test.set_partitions(2);
    assert_eq!(test.share("b", 3), Ok(vec![1]));
    let starts = [0, 1].map(|partition| test.load_state(partition, 0).unwrap().start_offset);
    assert_eq!(starts, [None, Some(Offset(0))]);
}

#[test]
fn a_write_is_fenced_by_a_later_write_load_or_reset() {
    let mut test = with_partitions(1);
    test.share("a", 0).unwrap();
    let loaded = ShareSnapshot { leader_epoch: LeaderEpoch(3), ..test.load_state(0, 3).unwrap() };
    let (first_offset, state) = (Offset(5), DeliveryState::Archiving);
    let batches =
        vec![StateBatch { first_offset, last_offset: Offset(6), state, delivery_count: 2 }];
    let written =
        ShareSnapshot { snapshot_epoch: 1, start_offset: Some(first_offset), batches, ..loaded };
    assert_eq!([test.write_state(&written), test.write_state(&written)], [Ok(()); 2]);
    assert_eq!(test.write_state(&loaded), Err(ErrorCode::FencedStateEpoch));

    test.restart();
    assert_eq!(test.load_state(0, 2), Err(ErrorCode::FencedLeaderEpoch));
    let reloaded = test.load_state(0, 3).unwrap();
    assert_eq!(reloaded.batches, written.batches);
    assert_eq!(test.write_state(&written), Err(ErrorCode::FencedStateEpoch));

    assert_eq!(test.reset(2), Err(ErrorCode::NonEmptyGroup));
    test.advance(MODERN_SESSION);
    assert_eq!(test.reset(2), Ok(()));
    assert_eq!(test.write_state(&reloaded), Err(ErrorCode::FencedStateEpoch));
    assert_eq!(test.load_state(0, 3).unwrap().start_offset, Some(Offset(2)));
}

#[test]
fn the_leader_epoch_of_the_offsets_outlasts_leaders_that_only_load_them() {
    let mut test = with_partitions(1);
    test.reset(20).unwrap();
    for epoch in [1, 1, 2] {
        assert_eq!(test.load_state(0, epoch).unwrap().leader_epoch, LeaderEpoch(0));
        test.restart();
    }
}

#[test]
fn an_id_belongs_to_one_kind_of_group_until_it_is_deleted() {
    let mut test = with_partitions(1);
    test.reset(0).unwrap();
    assert_eq!(test.beat(full("a", 0, &[])), Err(ErrorCode::GroupIdNotFound));
    assert_eq!(test.join_now(dynamic("")).error_code, ErrorCode::InconsistentGroupProtocol);
    assert_eq!(test.commit_as("", -1, 0), ErrorCode::GroupIdNotFound);
    test.call(GroupRequest::Delete { group_id: GROUP.into() });
    assert_eq!(compacted(&test.log), []);
    assert_eq!(test.commit_as("", -1, 0), ErrorCode::None);
    assert_eq!(test.share("a", 0), Err(ErrorCode::GroupIdNotFound));
}

#[test]
fn fetching_its_offsets_finds_none_and_is_no_error() {
    let mut test = with_partitions(1);
    test.reset(0).unwrap();
    let response = test.call(GroupRequest::FetchOffsets(fetch_all(GROUP)));
    assert_eq!(response, GroupResponse::FetchOffsets(Ok(Vec::new())));
}

#[test]
fn the_state_outlasts_the_retention_of_offsets_but_not_its_topic() {
    let mut test = with_partitions(1);
    test.reset(4).unwrap();
    test.advance(2 * test.settings.offsets_retention);
    assert_eq!(test.load_state(0, 0).unwrap().start_offset, Some(Offset(4)));
    test.set_partitions(0);
    test.apply_plan(test.shard.plan_reconcile(|_| None));
    assert_eq!(test.load_state(0, 0), Err(ErrorCode::FencedStateEpoch));
}

#[test]
fn a_position_has_the_finished_records_and_ends_with_a_reset_or_its_topic() {
    let mut test = with_partitions(1);
    test.reset(5).unwrap();
    let batch = |at, state| StateBatch {
        first_offset: Offset(at),
        last_offset: Offset(at),
        state,
        delivery_count: 1,
    };
    let batches = vec![batch(5, DeliveryState::Available), batch(6, DeliveryState::Finished)];
    let written = ShareSnapshot { snapshot_epoch: 1, batches, ..test.load_state(0, 0).unwrap() };
    test.write_state(&written).unwrap();
    let mut position = GroupPosition::stopped(&GROUP.into(), id(0), Offset(5));
    position.finished.push(Offset(6)..Offset(7));
    assert_eq!(test.shard.groups().next().unwrap().positions(), [position.clone()]);

    let reset = ShareOffsetsRequest::Alter(vec![(id(0), Offset(9), LeaderEpoch(0))]);
    let planned = test.plan(&GroupRequest::ShareOffsets(GROUP.into(), reset));
    position.activity = Activity::Commits(Offset(9));
    assert_eq!(test.shard.positions_before(&planned), [position]);

    for partitions in [1, 0] {
        test.set_partitions(partitions);
        test.apply_plan(test.shard.plan_reconcile(|_| None));
        assert_eq!(test.load_state(0, 0).is_ok(), partitions == 1);
    }
}

impl GroupTest {
    fn evictable(&self) -> Vec<Arc<str>> {
        let chosen = GroupShard::choose_evictions(&[&self.shard], usize::MAX, self.now);
        chosen.into_iter().map(|evictable| evictable.id).collect()
    }
}

#[test]
fn a_share_group_is_evictable_a_retention_after_its_last_member_or_reset() {
    let mut test = with_partitions(1);
    let retention = test.settings.offsets_retention;
    test.share("a", 0).unwrap();
    test.pass(retention);
    assert_eq!(test.evictable(), [], "it has a member");
    test.share("a", 0).unwrap();
    test.share("a", LEAVE_EPOCH).unwrap();
    test.advance(retention / 2);
    assert_eq!(test.evictable(), []);
    test.reset(3).unwrap();
    test.advance(retention / 2);
    assert_eq!(test.evictable(), []);
    test.advance(retention / 2);
    test.restart();
    assert_eq!(test.evictable(), [GROUP.into()]);

    let (planned, positions) = test.shard.plan_eviction(&test.evictable());
    let lost = GroupPosition::stopped(&GROUP.into(), id(0), Offset(3));
    assert_eq!(positions, [GroupPosition { activity: Activity::Expires, ..lost }]);
    test.apply_plan(planned);
    assert_eq!(test.shard.memory_bytes(), 0);
}

#[test]
fn no_other_type_of_group_is_evictable() {
    let mut test = with_partitions(1);
    test.beat(full("a", 0, &[])).unwrap();
    test.beat(full("a", LEAVE_EPOCH, &[])).unwrap();
    test.pass(test.settings.offsets_retention);
    assert_eq!(test.evictable(), []);
}

#[test]
fn a_rebalance_of_a_consumer_or_share_group_names_the_member_that_caused_it() {
    for kind in [GroupKind::Consumer, GroupKind::Share] {
        let mut test = with_partitions(1);
        for (member_id, epoch) in [("a", 0), ("b", 0), ("a", LEAVE_EPOCH)] {
            test.send_heartbeat(kind, full(member_id, epoch, &[])).unwrap();
            assert_eq!(test.rebalanced_by.as_deref(), Some(member_id), "{kind:?}");
        }
        test.advance(MODERN_SESSION);
        assert_eq!(test.rebalances.last(), Some(&RebalanceCause::SessionExpired));
        assert_eq!(test.rebalanced_by.as_deref(), Some("b"), "{kind:?}");
    }
}
