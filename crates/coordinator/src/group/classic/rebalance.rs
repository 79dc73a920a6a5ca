//! Rebalances: starting one, completing the join phase, and choosing the next generation's leader.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tidelog_types::ErrorCode;

use super::sync_error;
use crate::group::group_change_planner::PlanBuilder;
use crate::group::in_memory_change::{Generation, GroupChange};
use crate::group::member::Member;
use crate::group::{Group, GroupState, InitialDelay};
use crate::record::GroupMetadataValue;
use crate::request::{GroupResponse, JoinGroupResult, JoinedMember, RequestId};
use crate::shard::RebalanceCause;

/// The minimum extension of a rebalance that no member has joined. It prevents a busy loop when the
/// members' rebalance timeout is zero.
const REBALANCE_EXTENSION_MIN: Duration = Duration::from_secs(1);

impl PlanBuilder<'_> {
    /// Starts a rebalance after a membership change, or tries to complete the one in progress.
    pub(crate) fn rebalance_or_complete(&mut self, cause: RebalanceCause) {
        if self.group.is_preparing() {
            self.maybe_complete_join();
        } else {
            self.begin_rebalance(cause);
        }
    }

    /// Starts a rebalance, so all members must rejoin. An empty group first waits the initial delay
    /// for more members.
    pub(crate) fn begin_rebalance(&mut self, cause: RebalanceCause) {
        self.note_rebalance(cause);
        if self.group.state == GroupState::CompletingRebalance {
            self.fail_pending_syncs(ErrorCode::RebalanceInProgress);
        }
        let timeout = self.group.rebalance_timeout();
        let initial = (self.group.state == GroupState::Empty).then(|| self.initial_delay(timeout));
        let deadline = self.after(initial.map_or(timeout, |initial| initial.delay));
        self.change(GroupChange::RebalanceBegan { at_ms: self.now.wall_ms, deadline, initial });
        self.maybe_complete_join();
    }

    /// Completes the join phase if all members have joined. An initial delay always runs to its
    /// end.
    pub(crate) fn maybe_complete_join(&mut self) {
        let is_waiting = self.group.state == GroupState::PreparingRebalance { initial: None };
        if is_waiting && self.group.has_all_members_joined() {
            self.complete_join();
        }
    }

    /// Starts the next generation with the members that have joined. Dynamic members that have not
    /// are removed. Static members stay, because they may return.
    pub(crate) fn complete_join(&mut self) {
        assert!(
            self.group.is_preparing(),
            "JoinGroup completed outside the PreparingRebalance state"
        );
        self.remove_absent_members();
        if self.group.members.is_empty() {
            self.record_empty();
        } else if self.group.joins_waiting() == 0 {
            let deadline = self.after(self.group.rebalance_timeout().max(REBALANCE_EXTENSION_MIN));
            self.change(GroupChange::RebalanceExtended { deadline, initial: None });
        } else {
            self.begin_generation();
        }
    }

    /// Fails all pending SyncGroup requests with `error`.
    pub(crate) fn fail_pending_syncs(&mut self, error: ErrorCode) {
        for (_, id) in self.group.waiting_to_sync() {
            self.reply(id, GroupResponse::Sync(sync_error(error)));
        }
        self.change(GroupChange::SyncsCompleted { at: self.now.elapsed });
    }

    fn initial_delay(&self, timeout: Duration) -> InitialDelay {
        let delay = self.settings.initial_rebalance_delay;
        InitialDelay { delay, remaining: timeout.saturating_sub(delay), new_member_added: false }
    }

    fn remove_absent_members(&mut self) {
        let is_absent =
            |member: &&Arc<Member>| member.join.is_none() && member.group_instance_id.is_none();
        let absent = self.group.members.values().filter(is_absent);
        for member_id in absent.map(|member| member.member_id.clone()).collect::<Vec<_>>() {
            self.change(GroupChange::Removed { member_id });
        }
    }

    pub(super) fn record_empty(&mut self) {
        let value = GroupMetadataValue {
            protocol_type: self.group.protocol_type.clone().unwrap_or_default(),
            generation_id: self.group.next_generation_id(),
            protocol_name: None,
            leader: None,
            state_timestamp_ms: Some(self.now.wall_ms),
            members: Vec::new(),
            notes: None,
        };
        self.record(Some(value));
    }

    fn begin_generation(&mut self) {
        let waiting = self.group.waiting_to_join();
        let timeout = self.group.rebalance_timeout();
        self.change(GroupChange::GenerationBegan(Generation {
            generation_id: self.group.next_generation_id(),
            protocol_name: self.group.most_voted_protocol(),
            leader: self.group.next_leader(),
            at: self.now.elapsed,
            at_ms: self.now.wall_ms,
            deadline: self.after(timeout),
        }));
        for (member_id, id) in waiting {
            let joined = self.group.join_result(&member_id);
            self.reply(id, GroupResponse::Join(joined));
        }
    }
}

impl Group {
    /// Builds a member's JoinGroup response for this generation. Only the leader gets the member
    /// list.
    pub(crate) fn join_result(&self, member_id: &str) -> JoinGroupResult {
        let leads = self.is_led_by(member_id);
        JoinGroupResult {
            error_code: ErrorCode::None,
            generation_id: self.generation_id,
            protocol_type: self.protocol_type.as_deref().map(str::to_owned),
            protocol_name: self.protocol_name.as_deref().map(str::to_owned),
            leader: self.leader.as_deref().unwrap_or_default().to_owned(),
            skip_assignment: false,
            member_id: member_id.to_owned(),
            members: if leads { self.joined_members() } else { Vec::new() },
        }
    }

    /// Builds the group's metadata record with the given assignments.
    pub(crate) fn to_record(
        &self,
        assignment_of: impl Fn(&Member) -> Bytes,
        state_timestamp_ms: Option<i64>,
    ) -> GroupMetadataValue {
        let protocol_name =
            self.protocol_name.clone().expect("a group generation must have a protocol");
        let record = |member: &Arc<Member>| member.to_record(&protocol_name, assignment_of(member));
        GroupMetadataValue {
            protocol_type: self
                .protocol_type
                .clone()
                .expect("a group with members must have a protocol type"),
            generation_id: self.generation_id,
            leader: self.leader.clone(),
            state_timestamp_ms,
            members: self.members.values().map(record).collect(),
            protocol_name: Some(protocol_name),
            notes: None,
        }
    }

    fn joined_members(&self) -> Vec<JoinedMember> {
        let protocol_name =
            self.protocol_name.as_deref().expect("a group generation must have a protocol");
        let joined = |member: &Arc<Member>| JoinedMember {
            member_id: member.member_id.as_ref().to_owned(),
            group_instance_id: member.group_instance_id.as_deref().map(str::to_owned),
            metadata: member.metadata(protocol_name),
        };
        self.members.values().map(joined).collect()
    }

    fn waiting_to_join(&self) -> Vec<(Arc<str>, RequestId)> {
        let members = self.members.values();
        members.filter_map(|member| Some((member.member_id.clone(), member.join?))).collect()
    }

    /// Returns the members with a pending SyncGroup, and their request ids.
    pub(crate) fn waiting_to_sync(&self) -> Vec<(Arc<str>, RequestId)> {
        let members = self.members.values();
        members.filter_map(|member| Some((member.member_id.clone(), member.sync?))).collect()
    }

    /// Chooses the next leader: the current one if it has rejoined, otherwise any member that has.
    fn next_leader(&self) -> Arc<str> {
        let joins = |member: &&Arc<Member>| member.join.is_some();
        let present = self.leader.as_ref().and_then(|leader| self.members.get(leader));
        let leader = present.filter(joins).or_else(|| self.members.values().find(joins));
        leader
            .expect("a new group generation must have a member to be its leader")
            .member_id
            .clone()
    }

    /// Returns the next generation id. It wraps to 0 on overflow, which is only theoretical.
    fn next_generation_id(&self) -> i32 {
        self.generation_id.checked_add(1).unwrap_or(0)
    }
}
