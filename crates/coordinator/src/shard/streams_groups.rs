//! Finds the Streams group that a request addresses, and plans the request on it.

use tidelog_types::ErrorCode;
use tidelog_types::streams_messages::StreamsHeartbeat;

use super::{GroupEntry, GroupShard, Planned};
use crate::group::classic::join_error;
use crate::group::streams::{STREAMS, StreamsGroup, StreamsPlanner, check_heartbeat};
use crate::modern_request::GroupError;
use crate::request::{GroupResponse, JoinGroup, Now, RequestId};

impl GroupShard {
    pub(super) fn plan_streams_heartbeat(
        &self,
        id: RequestId,
        request: &StreamsHeartbeat,
        now: Now,
    ) -> Planned {
        let planned = self.try_streams_heartbeat(id, request, now);
        planned.unwrap_or_else(|it| self.respond(id, GroupResponse::StreamsHeartbeat(Err(it))))
    }

    /// Plans a JoinGroup that has passed `check_join`. It replaces a Streams group that is empty.
    pub(super) fn plan_join_of_streams_group(
        &self,
        id: RequestId,
        request: &JoinGroup,
        group: &StreamsGroup,
        now: Now,
    ) -> Planned {
        let error = if group.member_count() > 0 {
            ErrorCode::InconsistentGroupProtocol
        } else if !request.member_id.is_empty() {
            ErrorCode::UnknownMemberId
        } else {
            let mut planner = self.streams_planner(&request.group_id, group, now);
            planner.convert_to_classic();
            planner.base.join(id, request);
            return planner.into_planned().with_reason(request.reason.as_deref());
        };
        self.respond(id, GroupResponse::Join(join_error(error, &request.member_id)))
    }

    pub(super) fn streams_group(&self, group_id: &str) -> Result<&StreamsGroup, GroupError> {
        let group = self.groups.get(group_id).and_then(GroupEntry::streams);
        group.ok_or_else(|| self.group_not_found(STREAMS, group_id))
    }

    pub(super) fn streams_planner(
        &self,
        group_id: &str,
        group: &StreamsGroup,
        now: Now,
    ) -> StreamsPlanner<'_> {
        let base =
            self.plan_builder(&self.intern_group_id(group_id), self.groups.get(group_id), now);
        StreamsPlanner::new(base, &*self.metadata, group.clone())
    }

    /// A free id and an empty classic group count as a group without members. So a member whose
    /// group has expired or was restored gets UNKNOWN_MEMBER_ID, and rejoins.
    fn try_streams_heartbeat(
        &self,
        id: RequestId,
        request: &StreamsHeartbeat,
        now: Now,
    ) -> Result<Planned, GroupError> {
        check_heartbeat(request)?;
        let group_id = request.group_id.as_str();
        let group = match self.groups.get(group_id) {
            Some(entry) if !entry.is_classic() => self.streams_group(group_id)?,
            Some(entry) if !entry.is_empty() => {
                let mut error = self.group_not_found(STREAMS, group_id);
                error.message += " Stop its members, and wait until their sessions have ended.";
                return Err(error);
            }
            _ => &StreamsGroup::default(),
        };
        let mut planner = self.streams_planner(group_id, group, now);
        let response = GroupResponse::StreamsHeartbeat(Ok(planner.heartbeat(request)?));
        Ok(self.with_new_group(planner.into_planned(), group_id).with_reply(id, response))
    }
}
