//! Builds a plan for one modern group on a copy of it: adds, replaces and removes members, and runs
//! their timeouts.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use tidelog_types::ErrorCode;

use super::{ModernChange, ModernGroup};
use crate::cluster_metadata::ClusterMetadata;
use crate::group::group_change_planner::PlanBuilder;
use crate::group::member::from_ms;
use crate::group::member_deadlines::{MemberDeadlines, MemberTimeouts, millis};
use crate::modern_request::{GroupError, GroupKind};
use crate::rebalance_member::RebalanceMember;
use crate::record::GroupRecord;
use crate::record::modern::{MemberSubscription, ModernRecord};
use crate::shard::{Planned, RebalanceCause};
use crate::state_change_events::{Event, ShardChange, Volatile};

/// A plan under construction for a modern group.
pub(crate) struct ModernPlanner<'a> {
    /// Collects the plan, and holds the classic group of the same id for conversions.
    pub(crate) base: PlanBuilder<'a>,
    pub(super) metadata: &'a dyn ClusterMetadata,
    /// The copy. Its timeouts are only those that this plan sets.
    pub(super) group: ModernGroup,
    /// The timeouts from before the plan. A heartbeat only reads them, so it copies no node.
    earlier_deadlines: MemberDeadlines,
    pub(super) timing: GroupTiming,
    initial_bytes: usize,
}

/// The settings of a group that apply to its kind.
pub(super) struct GroupTiming {
    pub(super) session_timeout: Duration,
    pub(super) heartbeat_interval: Duration,
    pub(super) assignment_interval: Duration,
}

impl<'a> ModernPlanner<'a> {
    pub(crate) fn new(
        base: PlanBuilder<'a>,
        metadata: &'a dyn ClusterMetadata,
        mut group: ModernGroup,
    ) -> ModernPlanner<'a> {
        let config = metadata.group_config(&base.group_id);
        let milliseconds = match group.kind {
            GroupKind::Consumer => [
                config.consumer_session_timeout_ms,
                config.consumer_heartbeat_interval_ms,
                config.consumer_assignment_interval_ms,
            ],
            GroupKind::Share => [
                config.share_session_timeout_ms,
                config.share_heartbeat_interval_ms,
                config.share_assignment_interval_ms,
            ],
        };
        let [session_timeout, heartbeat_interval, assignment_interval] = milliseconds.map(millis);
        let timing = GroupTiming { session_timeout, heartbeat_interval, assignment_interval };
        let earlier_deadlines = mem::take(&mut group.deadlines);
        let initial_bytes = group.memory_bytes();
        ModernPlanner { base, metadata, group, earlier_deadlines, timing, initial_bytes }
    }

    pub(crate) fn into_planned(self) -> Planned {
        self.base.into_planned_with(self.initial_bytes, self.group.memory_bytes())
    }

    /// Removes what an interrupted plan left behind, and starts every member's timeouts.
    pub(crate) fn finish_loading(&mut self) {
        if !self.group.exists() {
            return self.delete_group();
        }
        if self.base.group.is_recorded {
            self.base.record(None);
        }
        let loaded = self.group.clone();
        for member_id in loaded.targets.keys().chain(loaded.assignments.keys()) {
            if !loaded.members.contains_key(member_id) {
                self.remove_member(member_id);
            }
        }
        for member_id in loaded.members.keys() {
            self.renew_session(member_id, !loaded.assignment_of(member_id).revoking.is_empty());
        }
        self.after_removals(RebalanceCause::TopicsChanged);
    }

    /// Removes up to `members_max` members whose timeouts have expired.
    pub(crate) fn expire_members(&mut self, members_max: usize) {
        let (expired, cause) = self.earlier_deadlines.expired(self.base.now.elapsed, members_max);
        expired.iter().for_each(|member_id| self.remove_member(member_id));
        self.after_removals(cause);
    }

    /// Removes all members, static ones included.
    pub(crate) fn remove_all_members(&mut self) {
        self.group.members.clone().keys().for_each(|member_id| self.remove_member(member_id));
        self.after_removals(RebalanceCause::OffsetsReset);
        assert!(self.group.assignments.is_empty(), "a partition is owned in an empty group");
    }

    pub(super) fn record(&mut self, record: ModernRecord) {
        if let ModernRecord::Member(member_id, stored) = &record {
            if let Some(member) = stored {
                self.base.note_stored_member(RebalanceMember::modern(member_id, member));
            } else if let Some(member) = self.group.members.get(member_id) {
                self.base.note_removed_member(RebalanceMember::modern(member_id, member));
                self.earlier_deadlines.set(member_id, None);
            }
        }
        self.group.replay(&record);
        let (kind, group_id) = (self.group.kind, self.base.group_id.clone());
        self.base.push(Event::Record(GroupRecord::Modern { kind, group_id, record }));
    }

    pub(super) fn change(&mut self, change: ModernChange) {
        self.group.apply(&change);
        let (kind, group_id) = (self.group.kind, self.base.group_id.clone());
        self.base.push(Event::Volatile(Volatile(ShardChange::Modern { kind, group_id, change })));
    }

    pub(super) fn delete_group(&mut self) {
        self.group.clone().tombstones().for_each(|tombstone| self.record(tombstone));
        assert!(!self.group.has_records(), "a deleted group has records without tombstones");
    }

    /// Rejects a new member of a full group.
    pub(super) fn check_capacity(&self, member_id: &str) -> Result<(), GroupError> {
        let (kind, settings) = (self.group.kind, self.base.settings);
        let size_max = match kind {
            GroupKind::Consumer => settings.consumer_group_size_max,
            GroupKind::Share => settings.share_group_size_max,
        };
        if self.group.member_count() < size_max || self.group.members.contains_key(member_id) {
            return Ok(());
        }
        Err(GroupError::group_is_full(kind.name(), size_max))
    }

    /// Stores a member's subscription if it has changed.
    pub(super) fn set_member(&mut self, member_id: &Arc<str>, member: MemberSubscription) {
        if self.group.members.get(member_id).is_none_or(|known| **known != member) {
            self.record(ModernRecord::Member(member_id.clone(), Some(Arc::new(member))));
            self.remove_unused_patterns();
        }
    }

    /// Passes a static member's partitions to its new member id. The caller then adds the member.
    pub(super) fn replace_static_member(&mut self, old: &Arc<str>, new: &Arc<str>) {
        let (target, assignment) = (self.group.target_of(old), self.group.assignment_of(old));
        self.remove_member(old);
        self.remove_member(new);
        self.record(ModernRecord::Target(new.clone(), Some(target)));
        self.record(ModernRecord::Assignment(new.clone(), Some(assignment)));
    }

    pub(super) fn remove_member(&mut self, member_id: &Arc<str>) {
        if self.group.members.contains_key(member_id) {
            self.record(ModernRecord::Member(member_id.clone(), None));
        }
        if self.group.targets.contains_key(member_id) {
            self.record(ModernRecord::Target(member_id.clone(), None));
        }
        if self.group.assignments.contains_key(member_id) {
            self.record(ModernRecord::Assignment(member_id.clone(), None));
        }
    }

    /// Starts the rebalance that removed members call for. The next heartbeat runs the assignor,
    /// because a plan without a request can't be rejected for its size.
    pub(super) fn after_removals(&mut self, cause: RebalanceCause) {
        if self.downgrade() {
            return;
        }
        self.remove_unused_patterns();
        self.update_epoch(cause);
        if self.group.members.is_empty() && self.group.is_assigning() {
            self.assign();
        }
    }

    /// Returns the end of a member's rebalance timeout, if that is running.
    pub(super) fn rebalance_deadline(&self, member_id: &str) -> Option<Duration> {
        match self.group.deadlines.has(member_id) {
            true => self.group.deadlines.rebalance(member_id),
            false => self.earlier_deadlines.rebalance(member_id),
        }
    }

    /// Restarts a member's session. Its rebalance timeout runs for as long as it `must_act`.
    pub(super) fn renew_session(&mut self, member_id: &Arc<str>, must_act: bool) {
        let member = &self.group.members[member_id];
        let own = member.classic.as_ref().map(|classic| from_ms(classic.session_timeout_ms));
        let session = self.base.after(own.unwrap_or(self.timing.session_timeout));
        let running = self.rebalance_deadline(member_id);
        let rebalance = running.unwrap_or(self.base.after(from_ms(member.rebalance_timeout_ms)));
        let timeouts = MemberTimeouts { session, rebalance: must_act.then_some(rebalance) };
        self.change(ModernChange::Timeouts(member_id.clone(), timeouts));
    }
}

impl ModernGroup {
    /// Returns the id of a member that exists and still holds its instance id.
    pub(super) fn find_member(
        &self,
        member_id: &str,
        instance_id: Option<&str>,
    ) -> Result<Arc<str>, ErrorCode> {
        let found = match instance_id {
            Some(instance_id) => self.static_member(instance_id),
            None => self.members.get_key_value(member_id).map(|(id, _)| id.clone()),
        };
        let found = found.ok_or(ErrorCode::UnknownMemberId)?;
        if *found == *member_id { Ok(found) } else { Err(ErrorCode::FencedInstanceId) }
    }
}
