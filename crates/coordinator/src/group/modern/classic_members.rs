//! JoinGroup, SyncGroup, Heartbeat and LeaveGroup for the classic members of a consumer group.
//!
//! A member's epoch serves as its generation. JoinGroup is its step of reconciliation, SyncGroup
//! delivers the result, and `REBALANCE_IN_PROGRESS` requests the next step. There is no leader.

use std::sync::Arc;

use tidelog_types::ErrorCode;

use super::consumer_protocol::{read_subscription, write_assignment};
use super::{ModernGroup, ModernPlanner};
use crate::group::classic::{join_error, new_member_id};
use crate::group::member::{protocols_of, to_ms};
use crate::group::subscription::CONSUMER;
use crate::record::STRING_BYTES_MAX;
use crate::record::modern::{ClassicMember, MemberSubscription};
use crate::request::{
    GroupResponse, Heartbeat, JoinGroup, JoinGroupResult, LeaveGroup, LeaveGroupResult,
    LeavingMember, RequestId, SyncGroup, SyncGroupResult,
};
use crate::settings::MigrationPolicy;
use crate::shard::RebalanceCause;

impl ModernPlanner<'_> {
    /// Plans a JoinGroup. An empty consumer group becomes a classic group.
    pub(crate) fn classic_join(&mut self, id: RequestId, request: &JoinGroup) {
        if self.group.members.is_empty() {
            self.convert_empty_group();
            return self.base.join(id, request);
        }
        let member_id = match request.member_id.as_str() {
            "" => new_member_id(request),
            member_id => member_id.into(),
        };
        let joined = self.join_member(&member_id, request).unwrap_or_else(|code| match code {
            ErrorCode::MemberIdRequired => join_error(code, &member_id),
            _ => join_error(code, &request.member_id),
        });
        self.base.reply(id, GroupResponse::Join(joined));
    }

    pub(crate) fn classic_sync(
        &mut self,
        request: &SyncGroup,
    ) -> Result<SyncGroupResult, ErrorCode> {
        let SyncGroup { member_id, group_instance_id, generation_id, .. } = request;
        let (member_id, protocol) =
            self.group.classic_member(member_id, group_instance_id.as_deref(), *generation_id)?;
        if request.protocol_type.as_deref().is_some_and(|name| name != CONSUMER)
            || request.protocol_name.as_deref().is_some_and(|name| name != &*protocol)
        {
            return Err(ErrorCode::InconsistentGroupProtocol);
        }
        self.renew_session(&member_id, false);
        let current = self.group.assignment_of(&member_id);
        Ok(SyncGroupResult {
            error_code: ErrorCode::None,
            protocol_type: Some(CONSUMER.to_owned()),
            protocol_name: Some(protocol.to_string()),
            assignment: write_assignment(&current.assigned, self.metadata),
        })
    }

    pub(crate) fn classic_heartbeat(&mut self, request: &Heartbeat) -> ErrorCode {
        let Heartbeat { member_id, group_instance_id, generation_id, .. } = request;
        let member_id = match self.group.classic_member(
            member_id,
            group_instance_id.as_deref(),
            *generation_id,
        ) {
            Ok((member_id, _)) => member_id,
            Err(code) => return code,
        };
        self.update_target(RebalanceCause::TopicsChanged);
        let must_rejoin = self.group.must_rejoin(&member_id);
        let is_overdue = self.rebalance_deadline(&member_id).is_some();
        self.renew_session(&member_id, must_rejoin || is_overdue);
        if must_rejoin { ErrorCode::RebalanceInProgress } else { ErrorCode::None }
    }

    /// Plans a LeaveGroup. An administrator uses it to remove members of either protocol.
    pub(crate) fn classic_leave(&mut self, request: &LeaveGroup) -> LeaveGroupResult {
        let leave = |LeavingMember { member_id, group_instance_id, .. }: &LeavingMember| {
            let found = match (member_id.as_str(), group_instance_id.as_deref()) {
                ("", Some(id)) => self.group.static_member(id).ok_or(ErrorCode::UnknownMemberId),
                (member_id, instance_id) => self.group.find_member(member_id, instance_id),
            };
            found.map(|member_id| self.remove_member(&member_id)).err().unwrap_or(ErrorCode::None)
        };
        let members = request.members.iter().map(leave).collect();
        self.after_removals(RebalanceCause::MemberLeft);
        LeaveGroupResult { error_code: ErrorCode::None, members }
    }

    /// Adds or updates a member. It plans nothing before its last check.
    fn join_member(
        &mut self,
        member_id: &Arc<str>,
        request: &JoinGroup,
    ) -> Result<JoinGroupResult, ErrorCode> {
        let protocols = protocols_of(request);
        let is_compatible = request.protocol_type == CONSUMER
            && self.base.settings.migration_policy != MigrationPolicy::Disabled
            && protocols.iter().any(|(name, _)| self.group.is_common_protocol(name));
        let preferred = protocols.first().filter(|_| is_compatible).cloned();
        let (protocol, bytes) = preferred.ok_or(ErrorCode::InconsistentGroupProtocol)?;
        let has_no_id = request.member_id.is_empty() && request.group_instance_id.is_none();
        if has_no_id && request.requires_known_member_id {
            return Err(ErrorCode::MemberIdRequired);
        }
        let subscription = read_subscription(&bytes, self.metadata)
            .map_err(|_| ErrorCode::InconsistentGroupProtocol)?;
        self.admit_classic(member_id, request)?;
        let session_timeout_ms = to_ms(request.session_timeout);
        let member = MemberSubscription {
            instance_id: request.group_instance_id.as_deref().map(Arc::from),
            client_id: request.client_id.as_str().into(),
            client_host: request.client_host.as_str().into(),
            topics: Arc::new(subscription.topics),
            rebalance_timeout_ms: to_ms(request.rebalance_timeout),
            classic: Some(ClassicMember { session_timeout_ms, protocols }),
            ..MemberSubscription::default()
        };
        self.set_member(member_id, member);
        self.update_target(RebalanceCause::MemberJoined);
        self.reconcile(member_id, Some(&subscription.owned));
        // The timeout for this JoinGroup ends, and that for the SyncGroup begins.
        self.renew_session(member_id, false);
        self.renew_session(member_id, true);
        let generation_id = self.group.assignment_of(member_id).epoch;
        // This member may have replaced the last static member of the new protocol.
        if self.downgrade() {
            return Ok(join_error(ErrorCode::RebalanceInProgress, member_id));
        }
        Ok(JoinGroupResult {
            generation_id,
            protocol_type: Some(CONSUMER.to_owned()),
            protocol_name: Some(protocol.to_string()),
            ..join_error(ErrorCode::None, member_id)
        })
    }

    fn admit_classic(
        &mut self,
        member_id: &Arc<str>,
        request: &JoinGroup,
    ) -> Result<(), ErrorCode> {
        let is_new = request.member_id.is_empty();
        match request.group_instance_id.as_deref() {
            Some(id) if !is_new => self.group.find_member(member_id, Some(id)).map(drop),
            Some(id) if let Some(holder) = self.group.static_member(id) => {
                self.replace_static_member(&holder, member_id);
                Ok(())
            }
            _ if member_id.len() > STRING_BYTES_MAX => Err(ErrorCode::UnknownMemberId),
            _ => self.check_capacity(member_id).map_err(|error| error.code),
        }
    }
}

impl ModernGroup {
    /// Returns whether all classic members support a protocol. A conversion back needs one.
    pub(super) fn is_common_protocol(&self, name: &str) -> bool {
        self.index.classic_protocols.get(name).copied().unwrap_or(0) == self.index.classic_members
    }

    /// Returns the id and the preferred protocol of a classic member in this generation.
    fn classic_member(
        &self,
        member_id: &str,
        instance_id: Option<&str>,
        generation_id: i32,
    ) -> Result<(Arc<str>, Arc<str>), ErrorCode> {
        let member_id = self.find_member(member_id, instance_id)?;
        let classic =
            self.members[&member_id].classic.as_ref().ok_or(ErrorCode::UnknownMemberId)?;
        if self.assignment_of(&member_id).epoch != generation_id {
            return Err(ErrorCode::IllegalGeneration);
        }
        Ok((member_id, classic.protocols[0].0.clone()))
    }

    /// Returns whether a member has a step to take. One that waits for partitions rejoins only when
    /// all of them are free, because an eager member stops consuming for each JoinGroup.
    fn must_rejoin(&self, member_id: &str) -> bool {
        let current = self.assignment_of(member_id);
        if current.awaits_release && current.epoch == self.assignment_epoch() {
            return !self.target_of(member_id).iter().any(|id| self.has_other_owner(&current, id));
        }
        !self.is_reconciled(&current)
    }
}
