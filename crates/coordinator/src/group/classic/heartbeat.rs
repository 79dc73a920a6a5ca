//! Heartbeat handling: renews a member's session and reports whether the member must rejoin.

use tidelog_types::ErrorCode;

use super::check_group_id;
use crate::group::in_memory_change::GroupChange;
use crate::group::{Group, GroupState};
use crate::request::{Heartbeat, Now};

/// Returns a heartbeat's error code and session renewal. This is the most frequent request, so it
/// does not copy the group.
pub(crate) fn heartbeat(
    group: Option<&Group>,
    request: &Heartbeat,
    now: Now,
) -> (ErrorCode, Option<GroupChange>) {
    match check(group, request) {
        Err(error) => (error, None),
        Ok(group) => (error_code_for(group.state), group.renewal(&request.member_id, now)),
    }
}

fn check<'a>(group: Option<&'a Group>, request: &Heartbeat) -> Result<&'a Group, ErrorCode> {
    check_group_id(&request.group_id)?;
    let group = group.ok_or(ErrorCode::UnknownMemberId)?;
    group.check_member(&request.member_id, request.group_instance_id.as_deref())?;
    if request.generation_id != group.generation_id {
        return Err(ErrorCode::IllegalGeneration);
    }
    Ok(group)
}

fn error_code_for(state: GroupState) -> ErrorCode {
    match state {
        GroupState::Empty => ErrorCode::UnknownMemberId,
        GroupState::PreparingRebalance { .. } => ErrorCode::RebalanceInProgress,
        GroupState::CompletingRebalance | GroupState::Stable => ErrorCode::None,
    }
}
