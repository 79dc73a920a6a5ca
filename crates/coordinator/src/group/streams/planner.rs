//! Builds a plan for one Streams group on a copy of it: removes members, and runs their timeouts.

use std::sync::Arc;
use std::time::Duration;

use tidelog_types::group_config::GroupConfig;

use super::{StreamsChange, StreamsGroup};
use crate::cluster_metadata::ClusterMetadata;
use crate::group::group_change_planner::PlanBuilder;
use crate::group::member::from_ms;
use crate::group::member_deadlines::{MemberTimeouts, millis};
use crate::rebalance_member::RebalanceMember;
use crate::record::{GroupRecord, streams::StreamsRecord};
use crate::shard::{Planned, RebalanceCause};
use crate::state_change_events::{Event, ShardChange, Volatile};

/// A plan under construction for a Streams group.
pub(crate) struct StreamsPlanner<'a> {
    /// Collects the plan, and holds the classic group of the same id for conversions.
    pub(crate) base: PlanBuilder<'a>,
    pub(super) metadata: &'a dyn ClusterMetadata,
    pub(super) config: GroupConfig,
    pub(super) group: StreamsGroup,
    initial_bytes: usize,
}

impl<'a> StreamsPlanner<'a> {
    pub(crate) fn new(
        base: PlanBuilder<'a>,
        metadata: &'a dyn ClusterMetadata,
        group: StreamsGroup,
    ) -> StreamsPlanner<'a> {
        let config = metadata.group_config(&base.group_id);
        StreamsPlanner { base, metadata, config, initial_bytes: group.memory_bytes(), group }
    }

    pub(crate) fn into_planned(self) -> Planned {
        self.base.into_planned_with(self.initial_bytes, self.group.memory_bytes())
    }

    /// Removes what an interrupted plan left behind, and starts every member's timeouts.
    pub(crate) fn finish_loading(&mut self) {
        self.delete_classic_group();
        let StreamsGroup { members, targets, assignments, .. } = self.group.clone();
        members.keys().for_each(|member_id| self.renew_session(member_id));
        let named = targets.keys().chain(assignments.keys());
        let removed = named.filter(|member_id| !members.contains_key(*member_id));
        self.remove_members(removed, RebalanceCause::TopicsChanged);
    }

    /// Removes up to `members_max` members whose timeouts have expired.
    pub(crate) fn expire_members(&mut self, members_max: usize) {
        let (expired, cause) = self.group.deadlines.expired(self.base.now.elapsed, members_max);
        self.remove_members(&expired, cause);
    }

    /// Removes all members, static ones included.
    pub(crate) fn remove_all_members(&mut self) {
        self.remove_members(self.group.members.clone().keys(), RebalanceCause::OffsetsReset);
        assert!(self.group.holders.is_empty(), "a task is held in an empty group");
    }

    /// Replaces the group with a classic one. Its offsets expire when they would have otherwise.
    pub(crate) fn convert_to_classic(&mut self) {
        assert!(self.group.members.is_empty(), "a Streams group with members became classic");
        self.base.record_empty_group(self.group.group_epoch(), self.group.empty_since_ms());
        self.delete_group();
    }

    /// Deletes the empty classic group that this group has replaced, if there is one.
    pub(super) fn delete_classic_group(&mut self) {
        assert!(self.group.exists(), "a classic group was deleted before its successor existed");
        if !self.base.group.is_unused() {
            self.base.record(None);
        }
    }

    /// Removes members, and starts the rebalance. The next heartbeat runs the assignor, because a
    /// plan without a request can't be rejected for its size.
    pub(super) fn remove_members<'m>(
        &mut self,
        member_ids: impl IntoIterator<Item = &'m Arc<str>>,
        cause: RebalanceCause,
    ) {
        member_ids.into_iter().for_each(|member_id| self.delete_member(member_id));
        self.update_epoch(cause);
        if self.group.members.is_empty() && self.group.is_assigning() {
            self.assign();
        }
    }

    pub(super) fn delete_member(&mut self, member_id: &Arc<str>) {
        self.record(StreamsRecord::Member(member_id.clone(), None));
        self.record(StreamsRecord::Target(member_id.clone(), None));
        self.record(StreamsRecord::Assignment(member_id.clone(), None));
    }

    /// Restarts a member's session. A running rebalance timeout continues.
    pub(super) fn renew_session(&mut self, member_id: &Arc<str>) {
        self.set_timeouts(member_id, self.group.deadlines.rebalance(member_id));
    }

    /// Restarts a member's session. A revocation must end by `deadline`, or gets a full timeout.
    pub(super) fn set_timeouts(&mut self, member_id: &Arc<str>, deadline: Option<Duration>) {
        let timeout = from_ms(self.group.members[member_id].rebalance_timeout_ms);
        let is_revoking = !self.group.tasks_of(member_id).revoking.is_empty();
        let timeouts = MemberTimeouts {
            session: self.base.after(millis(self.config.streams_session_timeout_ms)),
            rebalance: is_revoking.then(|| deadline.unwrap_or(self.base.after(timeout))),
        };
        self.change(StreamsChange::Timeouts(member_id.clone(), timeouts));
    }

    pub(super) fn record(&mut self, record: StreamsRecord) {
        if let StreamsRecord::Member(member_id, stored) = &record {
            if let Some(member) = stored {
                self.base.note_stored_member(RebalanceMember::streams(member_id, member));
            } else if let Some(member) = self.group.members.get(member_id) {
                self.base.note_removed_member(RebalanceMember::streams(member_id, member));
            }
        }
        self.group.replay(&record);
        let group_id = self.base.group_id.clone();
        self.base.push(Event::Record(GroupRecord::Streams { group_id, record }));
    }

    pub(super) fn change(&mut self, change: StreamsChange) {
        assert!(self.group.has_records(), "the shard drops changes of a group without records");
        self.group.apply(&change);
        let group_id = self.base.group_id.clone();
        self.base.push(Event::Volatile(Volatile(ShardChange::Streams { group_id, change })));
    }

    pub(crate) fn delete_group(&mut self) {
        self.group.tombstones().into_iter().for_each(|tombstone| self.record(tombstone));
        assert!(!self.group.has_records(), "a deleted Streams group has records left");
    }
}
