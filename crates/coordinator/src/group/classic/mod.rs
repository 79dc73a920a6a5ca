//! The classic group membership protocol: JoinGroup, SyncGroup, Heartbeat and LeaveGroup.

pub(crate) mod describe;
mod heartbeat;
mod join;
mod leave;
mod rebalance;
mod sync;
mod timeouts;

use tidelog_types::ErrorCode;

use super::Group;
use super::in_memory_change::GroupChange;
use crate::record::STRING_BYTES_MAX;
use crate::request::Now;

pub(crate) use heartbeat::heartbeat;
#[cfg(test)]
pub(crate) use join::{PENDING_MEMBERS_MAX, PROTOCOLS_MAX};
pub(crate) use join::{check_join, join_error, new_member_id};
pub(crate) use leave::leave_unknown_group;
pub(crate) use sync::sync_error;

/// Rejects a group id that is empty or too long for a record.
pub(crate) fn check_group_id(group_id: &str) -> Result<(), ErrorCode> {
    if group_id.is_empty() || group_id.len() > STRING_BYTES_MAX {
        return Err(ErrorCode::InvalidGroupId);
    }
    Ok(())
}

impl Group {
    /// Checks that a member exists and is not fenced. An instance id has one member at a time
    /// (KIP-345).
    pub(crate) fn check_member(
        &self,
        member_id: &str,
        group_instance_id: Option<&str>,
    ) -> Result<(), ErrorCode> {
        if let Some(instance_id) = group_instance_id {
            match self.static_members.get(instance_id) {
                None => return Err(ErrorCode::UnknownMemberId),
                Some(owner) if **owner != *member_id => return Err(ErrorCode::FencedInstanceId),
                Some(_) => {}
            }
        }
        if !self.members.contains_key(member_id) {
            return Err(ErrorCode::UnknownMemberId);
        }
        Ok(())
    }

    /// Returns the change that extends a member's session. Returns `None` while the member has a
    /// pending JoinGroup or SyncGroup, which keeps it alive anyway.
    pub(crate) fn renewal(&self, member_id: &str, now: Now) -> Option<GroupChange> {
        let member = self.members.get(member_id)?;
        if member.join.is_some() || member.sync.is_some() {
            return None;
        }
        let until = now.elapsed + member.session_timeout;
        Some(GroupChange::SessionRenewed { member_id: member.member_id.clone(), until })
    }
}
