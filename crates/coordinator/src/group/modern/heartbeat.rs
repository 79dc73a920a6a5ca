//! ConsumerGroupHeartbeat and ShareGroupHeartbeat: members join, report and leave with one request.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tidelog_types::ErrorCode;

use super::{ModernGroup, ModernPlanner};
use crate::assignor::Assignor;
use crate::modern_request::{
    GroupError, GroupKind, HeartbeatResult, JOIN_EPOCH, LEAVE_EPOCH, MemberHeartbeat, Partitions,
    STATIC_LEAVE_EPOCH,
};
use crate::record::STRING_BYTES_MAX;
use crate::record::modern::{CurrentAssignment, MemberSubscription, ModernRecord};
use crate::shard::RebalanceCause;

/// How long after a change of the group its members count as waiting for partitions.
pub(crate) const WAITING_MAX: Duration = Duration::from_secs(10);
/// The number of heartbeats that must fit into a session.
pub(crate) const HEARTBEATS_PER_SESSION: u32 = 3;

/// Runs the checks that don't depend on the group's state.
pub(crate) fn check_heartbeat(
    kind: GroupKind,
    request: &MemberHeartbeat,
) -> Result<(), GroupError> {
    let MemberHeartbeat { member_epoch, instance_id, rack_id, topics, pattern, .. } = request;
    let joins = *member_epoch == JOIN_EPOCH;
    let consumer_joins = joins && kind == GroupKind::Consumer;
    let mut texts = [&request.group_id, &request.member_id, &request.client_id]
        .into_iter()
        .chain(instance_id.iter().chain(rack_id).chain(topics.iter().flatten()))
        .chain(pattern.iter().map(|(pattern, _)| pattern));
    let least_epoch = if instance_id.is_some() { STATIC_LEAVE_EPOCH } else { LEAVE_EPOCH };
    let problems = [
        (request.member_id.trim().is_empty(), "MemberId can't be empty."),
        (request.group_id.trim().is_empty(), "GroupId can't be empty."),
        (instance_id.as_deref() == Some(""), "InstanceId can't be empty."),
        (rack_id.as_deref() == Some(""), "RackId can't be empty."),
        (
            texts.any(|text| text.len() > STRING_BYTES_MAX),
            "An id, topic name or regex in the request has more than 32,767 bytes.",
        ),
        (*member_epoch < least_epoch, "MemberEpoch must be at least -1, or -2 with an InstanceId."),
        (
            joins && topics.is_none() && pattern.is_none(),
            "A joining member must send a subscription.",
        ),
        (
            consumer_joins && request.rebalance_timeout_ms.is_none(),
            "A joining member must send RebalanceTimeoutMs.",
        ),
        (
            consumer_joins && !request.owned.as_ref().is_some_and(Partitions::is_empty),
            "A joining member must send an empty list of TopicPartitions.",
        ),
    ];
    if let Some((_, message)) = problems.into_iter().find(|(applies, _)| *applies) {
        return Err(GroupError::new(ErrorCode::InvalidRequest, message));
    }
    match request.assignor.as_deref().filter(|name| Assignor::named(name).is_none()) {
        Some(name) => Err(GroupError::new(
            ErrorCode::UnsupportedAssignor,
            format!(
                "There is no assignor {name:?}. Set group.remote.assignor to uniform or range."
            ),
        )),
        None => Ok(()),
    }
}

impl ModernPlanner<'_> {
    /// Plans a heartbeat that has passed [`check_heartbeat`]. After an error, the caller must drop
    /// the plan.
    pub(crate) fn heartbeat(
        &mut self,
        request: &MemberHeartbeat,
    ) -> Result<HeartbeatResult, GroupError> {
        let (member_id, cause) = match request.member_epoch {
            JOIN_EPOCH => (self.admit(request)?, RebalanceCause::MemberJoined),
            LEAVE_EPOCH | STATIC_LEAVE_EPOCH => return self.leave(request),
            _ if request.topics.is_some() || request.pattern.is_some() => {
                (self.group.check_epoch(request)?, RebalanceCause::MemberRejoined)
            }
            _ => (self.group.check_epoch(request)?, RebalanceCause::TopicsChanged),
        };
        if let Some((pattern, resolved)) = request.pattern.as_ref().filter(|it| !it.0.is_empty()) {
            self.store_pattern(member_id.clone(), pattern.as_str().into(), resolved);
        }
        let may_be_behind = self.group.may_have_missed_response(&member_id, request);
        let member = self.group.updated_member(request);
        self.base.is_plain_heartbeat =
            self.group.members.get(&member_id).is_some_and(|known| **known == member);
        self.set_member(&member_id, member);
        self.update_target(cause);
        let has_changed = self.reconcile(&member_id, request.owned.as_ref());
        let current = self.group.assignment_of(&member_id);
        self.renew_session(&member_id, !current.revoking.is_empty());
        let is_recent = self.base.now.elapsed < self.group.schedule.epoch_raised_at + WAITING_MAX;
        let interval_max = self.timing.session_timeout / HEARTBEATS_PER_SESSION;
        Ok(HeartbeatResult {
            member_epoch: current.epoch,
            assignment: (has_changed || may_be_behind)
                .then(|| current.assigned.keys().copied().collect()),
            interval_max: interval_max.min(self.timing.heartbeat_interval),
            is_waiting: is_recent && (current.awaits_release || self.group.is_assigning()),
            stale_pattern: self.begin_pattern_check(&member_id),
        })
    }

    /// Makes room for a joining member, and returns its id.
    fn admit(&mut self, request: &MemberHeartbeat) -> Result<Arc<str>, GroupError> {
        if !self.group.exists() && self.group.kind == GroupKind::Consumer {
            self.upgrade()?;
        }
        let member_id: Arc<str> = request.member_id.as_str().into();
        match request.instance_id.as_deref().and_then(|id| self.group.static_member(id)) {
            None => self.check_capacity(&member_id)?,
            Some(holder) if holder == member_id => {}
            Some(holder) => {
                // A static member of the classic protocol stops without leaving.
                let has_left = self.group.assignment_of(&holder).epoch == STATIC_LEAVE_EPOCH;
                if !has_left && self.group.members[&holder].classic.is_none() {
                    return Err(GroupError::unreleased_instance(&holder));
                }
                self.replace_static_member(&holder, &member_id);
            }
        }
        Ok(member_id)
    }

    fn leave(&mut self, request: &MemberHeartbeat) -> Result<HeartbeatResult, GroupError> {
        let MemberHeartbeat { member_id, instance_id, member_epoch, .. } = request;
        let member_id = self.group.find_member(member_id, instance_id.as_deref())?;
        if *member_epoch == LEAVE_EPOCH {
            self.remove_member(&member_id);
            self.after_removals(RebalanceCause::MemberLeft);
        } else {
            let target = self.group.target_epoch.as_ref().and_then(|it| it.without_added());
            if target.is_some() && self.group.state() == "Stable" {
                self.record(ModernRecord::TargetEpoch(target));
            }
            let assigned = self.group.assignment_of(&member_id).assigned.clone();
            let kept = CurrentAssignment { epoch: *member_epoch, assigned, ..Default::default() };
            self.record(ModernRecord::Assignment(member_id.clone(), Some(Arc::new(kept))));
            self.renew_session(&member_id, false);
        }
        Ok(HeartbeatResult { member_epoch: *member_epoch, ..HeartbeatResult::default() })
    }
}

impl ModernGroup {
    /// Returns the id of a member that sends its current epoch. The previous epoch passes too if
    /// the member owns nothing that it shouldn't, because a response may have been lost.
    fn check_epoch(&self, request: &MemberHeartbeat) -> Result<Arc<str>, GroupError> {
        let member_id = self.find_member(&request.member_id, request.instance_id.as_deref())?;
        let (current, sent) = (self.assignment_of(&member_id), request.member_epoch);
        let owns_only_assigned = || match &request.owned {
            Some(owned) => owned.iter().all(|id| current.assigned.contains_key(id)),
            None => self.kind == GroupKind::Share,
        };
        if sent == current.epoch || sent == current.previous_epoch && owns_only_assigned() {
            return Ok(member_id);
        }
        let message = format!(
            "The member has epoch {}, not {sent}. It must give up its partitions and rejoin.",
            current.epoch
        );
        Err(GroupError::new(ErrorCode::FencedMemberEpoch, message))
    }

    /// Returns whether a member sends an earlier epoch, or all fields, as it does after an error.
    ///
    /// Only such a member gets an unchanged assignment again. If Java 4.4 receives one while it
    /// applies the first, it may never apply another, and its later partitions stay unread.
    fn may_have_missed_response(&self, member_id: &str, request: &MemberHeartbeat) -> bool {
        let has_all_fields = (request.topics.is_some() || request.pattern.is_some())
            && (request.rebalance_timeout_ms.is_some() || self.kind == GroupKind::Share);
        has_all_fields || request.member_epoch != self.assignment_of(member_id).epoch
    }

    /// Returns another member's copy of these topics, if the first member has the same. Members
    /// usually do, and the assignor then needn't compare their names.
    fn shared(&self, topics: BTreeSet<Arc<str>>) -> Arc<BTreeSet<Arc<str>>> {
        match self.members.get_min() {
            Some((_, first)) if *first.topics == topics => Arc::clone(&first.topics),
            _ => Arc::new(topics),
        }
    }

    /// Returns the member with the request's changes. A join replaces all that was known.
    fn updated_member(&self, request: &MemberHeartbeat) -> MemberSubscription {
        let known = self.members.get(request.member_id.as_str());
        let known = known.filter(|_| request.member_epoch != JOIN_EPOCH);
        let known = known.map(|known| MemberSubscription::clone(known)).unwrap_or_default();
        let text = |text: &Option<String>| text.as_deref().map(Arc::from);
        let names = |topics: &Vec<String>| topics.iter().map(|it| it.as_str().into()).collect();
        let pattern = request.pattern.as_ref().map(|(pattern, _)| Arc::from(pattern.as_str()));
        MemberSubscription {
            instance_id: text(&request.instance_id).or(known.instance_id),
            rack_id: text(&request.rack_id).or(known.rack_id),
            client_id: request.client_id.as_str().into(),
            client_host: request.client_host.as_str().into(),
            topics: request.topics.as_ref().map(names).map_or(known.topics, |it| self.shared(it)),
            pattern: pattern.or(known.pattern).filter(|pattern| !pattern.is_empty()),
            rebalance_timeout_ms: request
                .rebalance_timeout_ms
                .unwrap_or(known.rebalance_timeout_ms),
            assignor: text(&request.assignor).or(known.assignor),
            classic: None,
        }
    }
}
