//! Converts a classic group into a consumer group and back, while its members keep consuming.
//!
//! The epoch's record decides the group's kind. A conversion writes the new group, then writes or
//! deletes that record, and then deletes the old group. So it is atomic at any size.

use std::sync::Arc;

use tidelog_types::ErrorCode;

use super::ModernPlanner;
use super::consumer_protocol::{read_assignment, read_subscription, write_assignment};
use crate::group::classic::join_error;
use crate::group::in_memory_change::GroupChange;
use crate::group::member::{Member, to_ms};
use crate::group::subscription::CONSUMER;
use crate::modern_request::{GroupError, Partitions};
use crate::record::modern::{
    ClassicMember, CurrentAssignment, GroupEpoch, MemberSubscription, ModernRecord,
};
use crate::record::{GroupMetadataValue, MemberMetadata};
use crate::request::GroupResponse;

impl ModernPlanner<'_> {
    /// Converts the classic group of this id, if there is one. Its generation becomes the epoch.
    pub(super) fn upgrade(&mut self) -> Result<(), GroupError> {
        assert!(
            !self.group.has_records(),
            "a new group still has records of an earlier group with its id"
        );
        let classic = self.base.group.clone();
        if classic.is_unused() {
            return Ok(());
        }
        if !classic.members.is_empty() && !self.base.settings.migration_policy.allows_upgrade() {
            return Err(self.cannot_upgrade("group.consumer.migration.policy forbids that"));
        }
        if !classic.members.is_empty() && !classic.uses_consumer_protocol() {
            return Err(self.cannot_upgrade("its members are not consumers"));
        }
        // A member that awaits its first JoinGroup response owns nothing, and joins again.
        for member in classic.members.values().filter(|member| !member.is_new) {
            self.convert_member(member, classic.generation_id)?;
        }
        let epoch = GroupEpoch { epoch: classic.generation_id, inputs_hash: 0 };
        self.record(ModernRecord::Epoch(Some(epoch)));
        self.base.fail_pending_syncs(ErrorCode::RebalanceInProgress);
        for (member_id, member) in &classic.members {
            if let Some(id) = member.join {
                let retry = join_error(ErrorCode::RebalanceInProgress, member_id);
                self.base.reply(id, GroupResponse::Join(retry));
            }
            self.base.change(GroupChange::Removed { member_id: member_id.clone() });
        }
        self.base.record(None);
        Ok(())
    }

    /// Converts the group back if only classic members are left. Returns whether it did.
    pub(super) fn downgrade(&mut self) -> bool {
        let (settings, members) = (self.base.settings, self.group.member_count());
        if members != self.group.index.classic_members
            || members > settings.group_size_max
            || !settings.migration_policy.allows_downgrade()
        {
            return false;
        }
        let fits = |it: &GroupMetadataValue| it.encoded_len() <= settings.group_record_bytes_max;
        let Some(value) = self.to_classic().filter(fits) else { return false };
        self.base.record(Some(value));
        self.delete_group();
        self.base.start_sessions();
        assert!(
            self.base.group.is_preparing(),
            "a group downgraded to the classic protocol did not start a rebalance"
        );
        true
    }

    /// Converts a group without members. Its offsets expire when they would have otherwise.
    pub(super) fn convert_empty_group(&mut self) {
        assert!(
            self.group.members.is_empty(),
            "a group with {} members was converted as if it were empty",
            self.group.members.len()
        );
        self.base.record_empty_group(self.group.group_epoch(), self.group.empty_since_ms());
        self.delete_group();
    }

    fn convert_member(&mut self, member: &Member, epoch: i32) -> Result<(), GroupError> {
        let unreadable = |_| self.cannot_upgrade("a member's metadata is not that of a consumer");
        let bytes = member.protocols.first().map(|(_, bytes)| bytes.clone()).unwrap_or_default();
        let subscription = read_subscription(&bytes, self.metadata).map_err(unreadable)?;
        let assignment = read_assignment(&member.assignment, self.metadata).map_err(unreadable)?;
        if assignment.has_user_data {
            return Err(self.cannot_upgrade(
                "its assignor adds user data, which would be lost; librdkafka's cooperative-sticky \
                 is such an assignor",
            ));
        }
        let with_epoch =
            |partitions: &Partitions| partitions.iter().map(|id| (*id, epoch)).collect();
        let current = CurrentAssignment {
            epoch,
            previous_epoch: epoch,
            awaits_release: false,
            assigned: with_epoch(&assignment.partitions),
            // A cooperative member may still be revoking these.
            revoking: with_epoch(&(&subscription.owned - &assignment.partitions)),
        };
        let session_timeout_ms = to_ms(member.session_timeout);
        let converted = MemberSubscription {
            instance_id: member.group_instance_id.clone(),
            client_id: member.client_id.clone(),
            client_host: member.client_host.clone(),
            topics: Arc::new(subscription.topics),
            rebalance_timeout_ms: to_ms(member.rebalance_timeout),
            classic: Some(ClassicMember {
                session_timeout_ms,
                protocols: member.protocols.clone(),
            }),
            ..MemberSubscription::default()
        };
        let member_id = &member.member_id;
        self.set_member(member_id, converted);
        self.record(ModernRecord::Target(member_id.clone(), Some(Arc::new(assignment.partitions))));
        self.record(ModernRecord::Assignment(member_id.clone(), Some(Arc::new(current))));
        self.renew_session(member_id, false);
        Ok(())
    }

    /// Returns the record of a classic group with these members. It names no leader, so a
    /// coordinator that loads it starts a rebalance too.
    fn to_classic(&self) -> Option<GroupMetadataValue> {
        let group = &self.group;
        let mut preferred = group.members.values().next()?.classic.as_ref()?.protocols.iter();
        let (protocol, _) = preferred.find(|(name, _)| group.is_common_protocol(name))?;
        let members = group.members.iter().map(|(member_id, member)| {
            let classic = member.classic.as_ref()?;
            let (_, subscription) = classic.protocols.iter().find(|(name, _)| name == protocol)?;
            Some(MemberMetadata {
                member_id: member_id.clone(),
                group_instance_id: member.instance_id.clone(),
                client_id: member.client_id.clone(),
                client_host: member.client_host.clone(),
                rebalance_timeout_ms: member.rebalance_timeout_ms,
                session_timeout_ms: classic.session_timeout_ms,
                subscription: subscription.clone(),
                assignment: write_assignment(
                    &group.assignment_of(member_id).assigned,
                    self.metadata,
                ),
            })
        });
        Some(GroupMetadataValue {
            protocol_type: CONSUMER.into(),
            // The members that know this generation can still commit before they rejoin.
            generation_id: group.assignments.values().map(|current| current.epoch).max()?,
            protocol_name: Some(protocol.clone()),
            leader: None,
            state_timestamp_ms: Some(self.base.now.wall_ms),
            members: members.collect::<Option<_>>()?,
            notes: None,
        })
    }

    fn cannot_upgrade(&self, reason: &str) -> GroupError {
        let message = format!(
            "The classic group {} can't become a consumer group while it has members: {reason}. \
             Stop them first, or use group.protocol=classic.",
            self.base.group_id
        );
        GroupError::new(ErrorCode::GroupIdNotFound, message)
    }
}
