//! LeaveGroup: members leave, or an administrator removes them.

use std::sync::Arc;

use tidelog_types::ErrorCode;

use super::{join_error, sync_error};
use crate::group::GroupState;
use crate::group::group_change_planner::PlanBuilder;
use crate::group::in_memory_change::GroupChange;
use crate::request::{GroupResponse, LeaveGroup, LeaveGroupResult, LeavingMember, RequestId};
use crate::shard::RebalanceCause;

/// Builds the LeaveGroup response for a group that does not exist.
pub(crate) fn leave_unknown_group(request: &LeaveGroup) -> LeaveGroupResult {
    let members = vec![ErrorCode::UnknownMemberId; request.members.len()];
    LeaveGroupResult { error_code: ErrorCode::None, members }
}

impl PlanBuilder<'_> {
    /// Plans a LeaveGroup of a group with a valid id.
    pub(crate) fn leave(&mut self, id: RequestId, request: &LeaveGroup) {
        let leaving = request.members.iter();
        let members: Vec<ErrorCode> =
            leaving.map(|member| self.leave_one(member).err().unwrap_or(ErrorCode::None)).collect();
        let has_anyone_left = members.contains(&ErrorCode::None);
        self.reply(
            id,
            GroupResponse::Leave(LeaveGroupResult { error_code: ErrorCode::None, members }),
        );
        if has_anyone_left && self.group.state != GroupState::Empty {
            self.rebalance_or_complete(RebalanceCause::MemberLeft);
        }
    }

    /// Removes all members, static ones included, and records the empty group.
    pub(crate) fn remove_all_members(&mut self) {
        assert!(!self.group.members.is_empty(), "the classic group has no members to remove");
        for member_id in self.group.members.clone().keys() {
            self.remove_member(member_id.clone());
        }
        self.note_rebalance(RebalanceCause::OffsetsReset);
        self.record_empty();
    }

    /// Removes a member and fails its pending requests with UNKNOWN_MEMBER_ID.
    pub(crate) fn remove_member(&mut self, member_id: Arc<str>) {
        let member =
            self.group.members.get(&member_id).expect("a validated member must be in the group");
        let (join, sync) = (member.join, member.sync);
        if let Some(id) = join {
            let response = join_error(ErrorCode::UnknownMemberId, "");
            self.reply(id, GroupResponse::Join(response));
        }
        if let Some(id) = sync {
            self.reply(id, GroupResponse::Sync(sync_error(ErrorCode::UnknownMemberId)));
        }
        self.change(GroupChange::Removed { member_id });
    }

    /// Removes one leaving member. An administrator may identify a static member by instance id
    /// alone.
    fn leave_one(&mut self, leaving: &LeavingMember) -> Result<(), ErrorCode> {
        let instance_id = leaving.group_instance_id.as_deref();
        if leaving.member_id.is_empty() {
            let owner = instance_id.and_then(|id| self.group.static_members.get(id));
            let owner = owner.ok_or(ErrorCode::UnknownMemberId)?.clone();
            self.remove_member(owner);
        } else if self.group.pending_members.contains_key(leaving.member_id.as_str()) {
            self.change(GroupChange::PendingMemberRemoved {
                member_id: leaving.member_id.as_str().into(),
            });
        } else {
            self.group.check_member(&leaving.member_id, instance_id)?;
            self.remove_member(leaving.member_id.as_str().into());
        }
        Ok(())
    }
}
