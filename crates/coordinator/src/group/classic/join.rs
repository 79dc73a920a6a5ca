//! JoinGroup: a client asks to become, or to stay, a member.

use std::sync::Arc;
use std::time::Duration;

use tidelog_types::{ErrorCode, Uuid};

use super::check_group_id;
use crate::group::GroupState;
use crate::group::group_change_planner::PlanBuilder;
use crate::group::in_memory_change::{GroupChange, Rejoined, Replaced};
use crate::group::member::{Member, protocols_of};
use crate::record::STRING_BYTES_MAX;
use crate::request::{GroupResponse, JoinGroup, JoinGroupResult, RequestId};
use crate::settings::GroupSettings;
use crate::shard::RebalanceCause;

/// The time for which a new member may wait for its first generation before it is removed.
const NEW_MEMBER_JOIN_TIMEOUT: Duration = Duration::from_secs(300);
/// The maximum number of pending member ids per group.
pub(crate) const PENDING_MEMBERS_MAX: usize = 10_000;
/// The maximum number of protocols per member.
pub(crate) const PROTOCOLS_MAX: usize = 100;
/// The maximum size of a member id's client id or instance id prefix. The rest is random.
const MEMBER_ID_NAME_BYTES_MAX: usize = 255;

/// Builds a JoinGroup error response.
pub(crate) fn join_error(error_code: ErrorCode, member_id: &str) -> JoinGroupResult {
    JoinGroupResult {
        error_code,
        generation_id: -1,
        protocol_type: None,
        protocol_name: None,
        leader: String::new(),
        skip_assignment: false,
        member_id: member_id.to_owned(),
        members: Vec::new(),
    }
}

/// Runs the JoinGroup checks that do not depend on the group's state.
pub(crate) fn check_join(settings: &GroupSettings, request: &JoinGroup) -> Result<(), ErrorCode> {
    check_group_id(&request.group_id)?;
    let allowed = settings.session_timeout_min..=settings.session_timeout_max;
    if !allowed.contains(&request.session_timeout) {
        return Err(ErrorCode::InvalidSessionTimeout);
    }
    let names = request.protocols.iter().map(|(name, _)| name);
    let mut texts = names
        .chain([&request.protocol_type, &request.client_id, &request.client_host])
        .chain(request.group_instance_id.iter());
    let metadata: usize = request.protocols.iter().map(|(_, metadata)| metadata.len()).sum();
    if texts.any(|text| text.len() > STRING_BYTES_MAX)
        || request.protocols.len() > PROTOCOLS_MAX
        || metadata > settings.group_record_bytes_max
    {
        return Err(ErrorCode::InvalidRequest);
    }
    Ok(())
}

impl PlanBuilder<'_> {
    /// Plans a JoinGroup that has passed [`check_join`].
    pub(crate) fn join(&mut self, id: RequestId, request: &JoinGroup) {
        if !self.has_capacity_for(&request.member_id) {
            self.reject_join(id, ErrorCode::GroupMaxSizeReached, "");
            self.remove_excess_member(&request.member_id);
        } else if !self.supports_protocols(request) {
            self.reject_join(id, ErrorCode::InconsistentGroupProtocol, &request.member_id);
        } else if request.member_id.is_empty() {
            self.join_unknown(id, request);
        } else if self.group.pending_members.contains_key(request.member_id.as_str()) {
            self.join_pending_member(id, request);
        } else {
            self.join_again(id, request);
        }
    }

    fn reject_join(&mut self, id: RequestId, error: ErrorCode, member_id: &str) {
        self.reply(id, GroupResponse::Join(join_error(error, member_id)));
    }

    /// Returns whether the size limit admits this member. During a rebalance only members that have
    /// rejoined count, so the last to arrive are rejected.
    fn has_capacity_for(&self, member_id: &str) -> bool {
        let member = self.group.members.get(member_id);
        let size_max = self.settings.group_size_max;
        match self.group.state {
            GroupState::Empty => true,
            GroupState::PreparingRebalance { .. } => {
                member.is_some_and(|member| member.join.is_some())
                    || self.group.joins_waiting() < size_max
            }
            GroupState::CompletingRebalance | GroupState::Stable => {
                member.is_some() || self.group.members.len() < size_max
            }
        }
    }

    fn remove_excess_member(&mut self, member_id: &str) {
        if let Some((member_id, _)) = self.group.pending_members.get_key_value(member_id) {
            self.change(GroupChange::PendingMemberRemoved { member_id: member_id.clone() });
        } else if let Some((member_id, _)) = self.group.members.get_key_value(member_id) {
            self.change(GroupChange::Removed { member_id: member_id.clone() });
        }
        self.maybe_complete_join();
    }

    fn supports_protocols(&self, request: &JoinGroup) -> bool {
        let names = request.protocols.iter().map(|(name, _)| name.as_str());
        self.group.supports_protocols(&request.protocol_type, names)
    }

    fn join_unknown(&mut self, id: RequestId, request: &JoinGroup) {
        let instance_id = request.group_instance_id.as_deref();
        let known = instance_id.and_then(|id| self.group.static_members.get(id)).cloned();
        if let Some(member_id) = known {
            self.replace_static_member(id, request, &member_id);
        } else if request.requires_known_member_id && instance_id.is_none() {
            self.issue_member_id(id, request);
        } else {
            self.add_member(id, request, new_member_id(request));
        }
    }

    fn issue_member_id(&mut self, id: RequestId, request: &JoinGroup) {
        if self.group.pending_members.len() >= PENDING_MEMBERS_MAX {
            return self.reject_join(id, ErrorCode::GroupMaxSizeReached, "");
        }
        let member_id = new_member_id(request);
        let until = self.after(request.session_timeout);
        self.reject_join(id, ErrorCode::MemberIdRequired, &member_id);
        self.change(GroupChange::PendingMemberAdded { member_id, until });
    }

    /// Adds a pending member. Only dynamic members are pending, so an instance id is rejected.
    fn join_pending_member(&mut self, id: RequestId, request: &JoinGroup) {
        if request.group_instance_id.is_some() {
            return self.reject_join(id, ErrorCode::UnknownMemberId, &request.member_id);
        }
        self.add_member(id, request, request.member_id.as_str().into());
    }

    fn add_member(&mut self, id: RequestId, request: &JoinGroup, member_id: Arc<str>) {
        let deadline = self.after(NEW_MEMBER_JOIN_TIMEOUT);
        let member = Arc::new(Member::joining(member_id, request, id, deadline));
        let protocol_type = request.protocol_type.as_str().into();
        self.change(GroupChange::Joined { member, protocol_type });
        self.rebalance_or_complete(RebalanceCause::MemberJoined);
    }

    fn join_again(&mut self, id: RequestId, request: &JoinGroup) {
        let instance_id = request.group_instance_id.as_deref();
        if let Err(error) = self.group.check_member(&request.member_id, instance_id) {
            return self.reject_join(id, error, &request.member_id);
        }
        let member = self
            .group
            .members
            .get(request.member_id.as_str())
            .expect("a validated member must be in the group");
        let needs_rebalance = match self.group.state {
            GroupState::Empty | GroupState::PreparingRebalance { .. } => true,
            GroupState::CompletingRebalance => !member.matches_protocols(request),
            // The leader rejoins to reassign (say, after a topic change) even with unchanged
            // metadata.
            GroupState::Stable => {
                self.group.is_led_by(&request.member_id) || !member.matches_protocols(request)
            }
        };
        if !needs_rebalance {
            let joined = self.group.join_result(&request.member_id);
            return self.reply(id, GroupResponse::Join(joined));
        }
        self.fail_superseded_join(&request.member_id);
        self.update_member(request.member_id.as_str().into(), request, Some(id));
        self.rebalance_or_complete(RebalanceCause::MemberRejoined);
    }

    /// Fails a member's earlier pending JoinGroup, which the client abandoned when it retried.
    fn fail_superseded_join(&mut self, member_id: &str) {
        let waiting = self.group.members.get(member_id).and_then(|member| member.join);
        if let Some(id) = waiting {
            self.reject_join(id, ErrorCode::RebalanceInProgress, member_id);
        }
    }

    fn update_member(&mut self, member_id: Arc<str>, request: &JoinGroup, join: Option<RequestId>) {
        self.change(GroupChange::Rejoined(Rejoined {
            member_id,
            protocols: protocols_of(request),
            session_timeout: request.session_timeout,
            rebalance_timeout: request.rebalance_timeout,
            join,
        }));
    }

    /// Handles the restart of a static member. The old member id is fenced and the new one replaces
    /// it. In a stable group, it keeps the assignment without a rebalance (KIP-345).
    fn replace_static_member(&mut self, id: RequestId, request: &JoinGroup, old: &Arc<str>) {
        self.fence_waiting(old);
        let new = new_member_id(request);
        let old_leader = self.group.leader.clone();
        self.change(GroupChange::Replaced(Replaced {
            old_member_id: old.clone(),
            member_id: new.clone(),
            client_id: request.client_id.as_str().into(),
            client_host: request.client_host.as_str().into(),
            session_deadline: self.after(request.session_timeout),
        }));
        if self.group.state != GroupState::Stable {
            self.update_member(new, request, Some(id));
            return self.rebalance_after_replacement();
        }
        self.update_member(new.clone(), request, None);
        let state_ms = self.group.state_ms;
        let value = self.group.to_record(|member| member.assignment.clone(), state_ms);
        if self.group.protocol_name == Some(self.group.most_voted_protocol())
            && value.encoded_len() <= self.settings.group_record_bytes_max
        {
            let joined = self.replacement_join_result(request, &new, old_leader.as_deref());
            self.reply(id, GroupResponse::Join(joined));
            self.record(Some(value));
        } else {
            self.update_member(new, request, Some(id));
            self.begin_rebalance(RebalanceCause::StaticMemberReplaced);
        }
    }

    fn fence_waiting(&mut self, member_id: &Arc<str>) {
        let member =
            self.group.members.get(member_id).expect("a group.instance.id must belong to a member");
        let (join, sync) = (member.join, member.sync);
        if let Some(id) = join {
            self.reject_join(id, ErrorCode::FencedInstanceId, member_id);
        }
        if let Some(id) = sync {
            let response = super::sync_error(ErrorCode::FencedInstanceId);
            self.reply(id, GroupResponse::Sync(response));
        }
    }

    /// Continues after a static member was replaced in mid-rebalance. If the leader may already be
    /// assigning to the old member id, the rebalance restarts.
    fn rebalance_after_replacement(&mut self) {
        if self.group.state == GroupState::CompletingRebalance {
            self.begin_rebalance(RebalanceCause::StaticMemberReplaced);
        } else {
            self.maybe_complete_join();
        }
    }

    /// Builds the JoinGroup response for a static member replaced without a rebalance. A leader
    /// that does not support `skip_assignment` is given the old leader id, so that it does not
    /// assign.
    fn replacement_join_result(
        &self,
        request: &JoinGroup,
        member_id: &str,
        old_leader: Option<&str>,
    ) -> JoinGroupResult {
        let mut joined = self.group.join_result(member_id);
        if request.supports_skipping_assignment {
            joined.skip_assignment = self.group.is_led_by(member_id);
        } else {
            joined.leader = old_leader.unwrap_or_default().to_owned();
            joined.members.clear();
        }
        joined
    }
}

/// Generates a member id from the instance id or client id, followed by a random UUID.
pub(crate) fn new_member_id(request: &JoinGroup) -> Arc<str> {
    let name = request.group_instance_id.as_deref().unwrap_or(&request.client_id);
    let name = &name[..name.floor_char_boundary(MEMBER_ID_NAME_BYTES_MAX)];
    format!("{name}-{}", format_uuid(request.new_member)).into()
}

/// Formats a UUID like Java's `UUID.toString`.
fn format_uuid(uuid: Uuid) -> String {
    let number = u128::from_be_bytes(uuid.0);
    let group = |shift: u32, digits: u32| (number >> shift) & ((1 << (4 * digits)) - 1);
    format!(
        "{:08x}-{:04x}-{:04x}-{:04x}-{:012x}",
        group(96, 8),
        group(80, 4),
        group(64, 4),
        group(48, 4),
        group(0, 12),
    )
}
