//! SyncGroup: the leader submits the assignment, and each member receives its part.

use std::collections::BTreeMap;

use bytes::Bytes;
use tidelog_types::ErrorCode;

use super::check_group_id;
use crate::group::group_change_planner::PlanBuilder;
use crate::group::in_memory_change::GroupChange;
use crate::group::member::Member;
use crate::group::{Group, GroupState};
use crate::request::{GroupResponse, RequestId, SyncGroup, SyncGroupResult};
use crate::shard::RebalanceCause;

/// Builds a SyncGroup error response.
pub(crate) fn sync_error(error_code: ErrorCode) -> SyncGroupResult {
    SyncGroupResult {
        error_code,
        protocol_type: None,
        protocol_name: None,
        assignment: Bytes::new(),
    }
}

impl PlanBuilder<'_> {
    /// Plans a SyncGroup.
    pub(crate) fn sync(&mut self, id: RequestId, request: &SyncGroup) {
        if let Err(error) = self.group.check_sync(request) {
            return self.reply(id, GroupResponse::Sync(sync_error(error)));
        }
        if self.group.state == GroupState::Stable {
            return self.send_assignment(id, request);
        }
        self.await_assignment(id, request);
        if self.group.is_led_by(&request.member_id) {
            self.assign(request);
        }
    }

    fn send_assignment(&mut self, id: RequestId, request: &SyncGroup) {
        let member = self
            .group
            .members
            .get(request.member_id.as_str())
            .expect("a validated member must be in the group");
        let (member_id, has_synced) = (member.member_id.clone(), member.has_synced);
        let synced = self.group.sync_result(member);
        self.reply(id, GroupResponse::Sync(synced));
        if !has_synced {
            self.change(GroupChange::Synced { member_id });
        }
    }

    fn await_assignment(&mut self, id: RequestId, request: &SyncGroup) {
        let member = self
            .group
            .members
            .get(request.member_id.as_str())
            .expect("a validated member must be in the group");
        let (member_id, superseded) = (member.member_id.clone(), member.sync);
        if let Some(superseded) = superseded {
            let response = sync_error(ErrorCode::RebalanceInProgress);
            self.reply(superseded, GroupResponse::Sync(response));
        }
        self.change(GroupChange::SyncAwaited { member_id, sync: id });
    }

    /// Records the leader's assignment and responds to all pending SyncGroup requests.
    fn assign(&mut self, request: &SyncGroup) {
        let assignments = request
            .assignments
            .iter()
            .map(|(member_id, assignments)| (member_id.as_str(), assignments));
        let assignments: BTreeMap<&str, &Bytes> = assignments.collect();
        // Copy the bytes so that the request frame can be freed.
        let assignment_of = |member: &Member| {
            assignments
                .get(&*member.member_id)
                .map(|assignments| Bytes::copy_from_slice(assignments))
                .unwrap_or_default()
        };
        let value = self.group.to_record(assignment_of, Some(self.now.wall_ms));
        if value.encoded_len() > self.settings.group_record_bytes_max {
            self.fail_pending_syncs(ErrorCode::UnknownServerError);
            return self.begin_rebalance(RebalanceCause::AssignmentTooLarge);
        }
        self.record(Some(value));
        for (member_id, id) in self.group.waiting_to_sync() {
            let synced = self.group.sync_result(&self.group.members[&member_id]);
            self.reply(id, GroupResponse::Sync(synced));
        }
        self.change(GroupChange::SyncsCompleted { at: self.now.elapsed });
    }
}

impl Group {
    fn check_sync(&self, request: &SyncGroup) -> Result<(), ErrorCode> {
        check_group_id(&request.group_id)?;
        self.check_member(&request.member_id, request.group_instance_id.as_deref())?;
        if request.generation_id != self.generation_id {
            return Err(ErrorCode::IllegalGeneration);
        }
        let differs = |requested: &Option<String>, actual: Option<&str>| {
            requested
                .as_deref()
                .is_some_and(|requested| actual.is_some_and(|actual| actual != requested))
        };
        if differs(&request.protocol_type, self.protocol_type.as_deref())
            || differs(&request.protocol_name, self.protocol_name.as_deref())
        {
            return Err(ErrorCode::InconsistentGroupProtocol);
        }
        match self.state {
            GroupState::Empty => Err(ErrorCode::UnknownMemberId),
            GroupState::PreparingRebalance { .. } => Err(ErrorCode::RebalanceInProgress),
            GroupState::CompletingRebalance | GroupState::Stable => Ok(()),
        }
    }

    fn sync_result(&self, member: &Member) -> SyncGroupResult {
        SyncGroupResult {
            error_code: ErrorCode::None,
            protocol_type: self.protocol_type.as_deref().map(str::to_owned),
            protocol_name: self.protocol_name.as_deref().map(str::to_owned),
            assignment: member.assignment.clone(),
        }
    }
}
