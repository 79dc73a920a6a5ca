//! Finds the consumer group or share group that a request addresses, and plans the request on it.

use std::sync::Arc;

use tidelog_types::share_messages::ShareStateRequest;
use tidelog_types::{ErrorCode, Offset};

use super::group_entry::{GroupEntry, records_of};
use super::{GroupShard, Planned};
use crate::group::classic::{check_group_id, check_join, join_error, sync_error};
use crate::group::modern::{ModernGroup, ModernPlanner, check_heartbeat};
use crate::modern_request::{
    GroupError, GroupKind, JOIN_EPOCH, MemberHeartbeat, ShareOffsetsRequest,
};
use crate::record::GroupRecord;
use crate::request::{GroupRequest, GroupResponse, Now, RequestId};

impl GroupShard {
    pub(super) fn plan_member_heartbeat(
        &self,
        id: RequestId,
        kind: GroupKind,
        request: &MemberHeartbeat,
        now: Now,
    ) -> Planned {
        let group = check_heartbeat(kind, request).and_then(|()| match request.member_epoch {
            JOIN_EPOCH => self.existing_or_new(kind, &request.group_id),
            // The group may have expired or become classic. With this code, the client rejoins.
            _ => self.existing(kind, &request.group_id).or(Err(ErrorCode::UnknownMemberId.into())),
        });
        let (planned, result) =
            self.try_plan(&request.group_id, group, now, |planner| planner.heartbeat(request));
        planned.with_reply(id, GroupResponse::MemberHeartbeat(result))
    }

    /// Plans a request of the classic protocol if it addresses a modern group.
    pub(super) fn plan_classic_member(
        &self,
        id: RequestId,
        request: &GroupRequest,
        now: Now,
    ) -> Option<Planned> {
        let planner_of = |group_id: &str| {
            let group = self.groups.get(group_id)?.modern()?;
            // For all but JoinGroup, the empty classic group responds in a share group's place.
            let is_consumer = group.kind == GroupKind::Consumer;
            is_consumer.then(|| self.modern_planner(group_id, group.clone(), now))
        };
        let (response, planner) = match request {
            GroupRequest::Join(join) if self.existing(GroupKind::Share, &join.group_id).is_ok() => {
                let refused = join_error(ErrorCode::InconsistentGroupProtocol, &join.member_id);
                return Some(self.respond(id, GroupResponse::Join(refused)));
            }
            GroupRequest::Join(join) => {
                let mut planner = planner_of(&join.group_id)?;
                check_join(&self.settings, join).ok()?;
                planner.classic_join(id, join);
                return Some(planner.into_planned().with_reason(join.reason.as_deref()));
            }
            GroupRequest::Sync(sync) => {
                let mut planner = planner_of(&sync.group_id)?;
                (
                    GroupResponse::Sync(planner.classic_sync(sync).unwrap_or_else(sync_error)),
                    planner,
                )
            }
            GroupRequest::Heartbeat(heartbeat) => {
                let mut planner = planner_of(&heartbeat.group_id)?;
                (GroupResponse::Heartbeat(planner.classic_heartbeat(heartbeat)), planner)
            }
            GroupRequest::Leave(leave) => {
                let mut planner = planner_of(&leave.group_id)?;
                (GroupResponse::Leave(planner.classic_leave(leave)), planner)
            }
            _ => return None,
        };
        Some(planner.into_planned().with_reply(id, response))
    }

    pub(super) fn plan_share_state(
        &self,
        id: RequestId,
        request: &ShareStateRequest,
        now: Now,
        log_offset: Offset,
    ) -> Planned {
        let group = self.existing(GroupKind::Share, &request.group_id);
        let group = group.or(Err(ErrorCode::FencedStateEpoch));
        let (planned, result) =
            self.try_plan(&request.group_id, group, now, |it| it.share_state(request, log_offset));
        planned.with_reply(id, GroupResponse::ShareState(result))
    }

    pub(super) fn plan_share_offsets(
        &self,
        id: RequestId,
        group_id: &str,
        request: &ShareOffsetsRequest,
        now: Now,
    ) -> Planned {
        let group = match request {
            ShareOffsetsRequest::Alter(_) => self.existing_or_new(GroupKind::Share, group_id),
            _ => self.existing(GroupKind::Share, group_id),
        };
        let (planned, result) = self.try_plan(group_id, group, now, |it| it.share_offsets(request));
        planned.with_reply(id, GroupResponse::ShareOffsets(result))
    }

    /// Returns the tombstones for a share group's progress in deleted topics.
    pub(super) fn stale_share_states(
        &self,
        group_id: &Arc<str>,
        entry: &GroupEntry,
    ) -> Vec<GroupRecord> {
        let is_deleted = |topic_id| self.metadata.topic_name(topic_id).is_none();
        let stale = entry.modern.iter().flat_map(|group| group.share_tombstones(is_deleted));
        records_of(GroupKind::Share, group_id, stale)
    }

    /// Runs `plan` on a group. After an error, the returned plan is empty.
    pub(super) fn try_plan<T, E>(
        &self,
        group_id: &str,
        group: Result<ModernGroup, E>,
        now: Now,
        plan: impl FnOnce(&mut ModernPlanner<'_>) -> Result<T, E>,
    ) -> (Planned, Result<T, E>) {
        let mut planned = Planned::default();
        let result = group.and_then(|group| {
            let mut planner = self.modern_planner(group_id, group, now);
            let result = plan(&mut planner)?;
            planned = self.with_new_group(planner.into_planned(), group_id);
            Ok(result)
        });
        (planned, result)
    }

    pub(super) fn modern_planner(
        &self,
        group_id: &str,
        group: ModernGroup,
        now: Now,
    ) -> ModernPlanner<'_> {
        let entry = self.groups.get(group_id);
        let base = self.plan_builder(&self.intern_group_id(group_id), entry, now);
        ModernPlanner::new(base, &*self.metadata, group)
    }

    /// Returns a copy of the group, if it exists and is of this kind.
    pub(super) fn existing(&self, kind: GroupKind, id: &str) -> Result<ModernGroup, GroupError> {
        self.find(kind, id).cloned()
    }

    /// Returns the group, if it exists and is of this kind.
    pub(super) fn find(&self, kind: GroupKind, id: &str) -> Result<&ModernGroup, GroupError> {
        let group = self.groups.get(id).and_then(GroupEntry::modern).filter(|it| it.kind == kind);
        group.ok_or_else(|| self.group_not_found(kind.name(), id))
    }

    /// Returns the error for an id that has no group of the `wanted` type.
    pub(super) fn group_not_found(&self, wanted: &str, id: &str) -> GroupError {
        let message = match self.groups.get(id).map(GroupEntry::group_type) {
            Some(found) => format!("Group {id} is not a {wanted} group, but a {found} group."),
            None => format!("Group {id} not found."),
        };
        GroupError::new(ErrorCode::GroupIdNotFound, message)
    }

    /// As [`GroupShard::existing`], but a free id gets a new group. So does the id of a classic
    /// group that may become a consumer group.
    pub(super) fn existing_or_new(
        &self,
        kind: GroupKind,
        id: &str,
    ) -> Result<ModernGroup, GroupError> {
        check_group_id(id)?;
        match self.groups.get(id) {
            Some(entry) if !entry.is_classic() || kind == GroupKind::Share => {
                self.existing(kind, id)
            }
            _ => Ok(ModernGroup::new(kind)),
        }
    }
}
