//! StreamsGroupHeartbeat: members join, report and leave with one request.

use std::sync::Arc;

use tidelog_types::ErrorCode;
use tidelog_types::streams_messages::{
    StreamsHeartbeat, StreamsHeartbeatResult, StreamsMember, StreamsStatus, StreamsStatusCode,
    TaskAssignment, TaskId, TaskOffsets, Topology,
};

use super::request_validation::{invalid_request, invalid_topology};
use super::topic_resolution::ResolvedTopics;
use super::{StreamsChange, StreamsGroup, StreamsPlanner, StreamsSchedule};
use crate::group::member_deadlines::millis;
use crate::group::modern::{HEARTBEATS_PER_SESSION, WAITING_MAX};
use crate::modern_request::{GroupError, JOIN_EPOCH, LEAVE_EPOCH, STATIC_LEAVE_EPOCH};
use crate::record::streams::{CurrentTasks, StreamsRecord};
use crate::record::streams_codec;
use crate::shard::RebalanceCause;

impl StreamsPlanner<'_> {
    /// Plans a heartbeat that has passed `check_heartbeat`. After an error, the caller must drop
    /// the plan.
    pub(crate) fn heartbeat(
        &mut self,
        request: &StreamsHeartbeat,
    ) -> Result<StreamsHeartbeatResult, GroupError> {
        let owned = request.active_tasks.clone().zip(request.standby_tasks.clone());
        let owned = owned.map(|(active, standby)| TaskAssignment { active, standby });
        let (member_id, cause) = match request.member_epoch {
            JOIN_EPOCH => (self.admit(request)?, RebalanceCause::MemberJoined),
            LEAVE_EPOCH | STATIC_LEAVE_EPOCH => return self.leave(request),
            _ => (self.group.check_epoch(request, owned.as_ref())?, RebalanceCause::TopicsChanged),
        };
        self.store_member(&member_id, request)?;
        self.update_epoch(cause);
        self.delete_classic_group();
        self.group.check_owned_tasks(request)?;
        self.store_task_offsets(&member_id, request);
        self.note_shutdown(&member_id, request);
        self.assign_if_due();
        let has_changed = self.reconcile(&member_id, owned.as_ref());
        self.renew_session(&member_id);

        let current = self.group.tasks_of(&member_id);
        // A client reports its tasks after every error, so a lost response shows here.
        let is_behind = request.member_epoch == JOIN_EPOCH
            || owned.is_some_and(|owned| owned != current.assigned.without_epochs());
        let mut result = self.result_for(&member_id, &current);
        result.assignment = (has_changed || is_behind).then(|| current.assigned.without_epochs());
        self.add_endpoints(&member_id, request.endpoint_epoch, &mut result);
        Ok(result)
    }

    /// Makes room for a joining member, and returns its id.
    fn admit(&mut self, request: &StreamsHeartbeat) -> Result<Arc<str>, GroupError> {
        self.store_topology(request.topology.as_ref().expect("a join must have a topology"))?;
        self.note_application_start();
        let member_id: Arc<str> = request.member_id.as_str().into();
        // A member that joins holds nothing, and its process may have changed.
        if self.group.assignments.contains_key(&member_id) {
            self.record(StreamsRecord::Assignment(member_id.clone(), None));
        }
        let size_max = self.base.settings.streams_group_size_max;
        let is_full = self.group.member_count() >= size_max;
        match request.instance_id.as_deref().and_then(|id| self.group.static_member(id)) {
            Some(holder) if holder != member_id => self.replace_member(&holder, &member_id)?,
            None if is_full && !self.group.members.contains_key(&member_id) => {
                return Err(GroupError::group_is_full(super::STREAMS, size_max));
            }
            _ => {}
        }
        Ok(member_id)
    }

    /// Stores the first running member's topology, and compares those of the others with it.
    fn store_topology(&mut self, topology: &Topology) -> Result<(), GroupError> {
        let mut topology = topology.clone();
        topology.subtopologies.sort_by(|a, b| a.id.cmp(&b.id));
        if let Some(stored) = &self.group.topology {
            if topology.epoch < stored.epoch || topology == **stored {
                return Ok(());
            }
            if !self.group.is_stopped() {
                return Err(invalid_request(
                    "The topology or its topics' settings differ from those of the group's running \
                     members. Stop all instances, wait until the group is empty, and start again.",
                ));
            }
            self.remove_members(self.group.members.clone().keys(), RebalanceCause::TopicsChanged);
            assert!(self.group.holders.is_empty(), "a task of a replaced topology is still held");
        }
        let record = StreamsRecord::Topology(Some(Arc::new(topology)));
        let (key, value) = streams_codec::encode(&self.base.group_id, &record);
        let bytes = key.len() + value.map_or(0, |value| value.len());
        let bytes_max = self.base.settings.group_record_bytes_max;
        if bytes > bytes_max {
            return Err(invalid_topology(format!(
                "The topology takes {bytes} bytes, but a group's record holds {bytes_max}. Split \
                 the application, or use group.protocol=classic."
            )));
        }
        self.record(record);
        // The topics' hash can't tell two topologies with the same topics apart.
        let topics = ResolvedTopics::new(self.group.topology(), self.metadata);
        self.change(StreamsChange::Topics(Arc::new(topics)));
        Ok(())
    }

    /// Starts an empty group's initial delay, and ends a shutdown that all members have obeyed.
    fn note_application_start(&mut self) {
        if self.group.shutdown_requester.is_some() && self.group.is_stopped() {
            self.change(StreamsChange::ShutdownRequester(None));
        }
        if self.group.members.is_empty() {
            let delay = millis(self.config.streams_initial_rebalance_delay_ms);
            let initial_delay_end = self.base.after(delay);
            let schedule = StreamsSchedule { initial_delay_end, ..StreamsSchedule::default() };
            self.change(StreamsChange::Schedule(schedule));
        }
    }

    /// Passes a paused static member's target to its new member id.
    fn replace_member(&mut self, old: &Arc<str>, new: &Arc<str>) -> Result<(), GroupError> {
        if !self.group.is_paused(old) {
            return Err(GroupError::unreleased_instance(old));
        }
        let target = self.group.target_of(old);
        self.delete_member(old);
        self.record(StreamsRecord::Target(new.clone(), Some(target)));
        Ok(())
    }

    fn leave(&mut self, request: &StreamsHeartbeat) -> Result<StreamsHeartbeatResult, GroupError> {
        let member_id = self.group.find_member(request)?;
        let epoch = request.member_epoch;
        self.note_shutdown(&member_id, request);
        if epoch == LEAVE_EPOCH {
            self.remove_members([&member_id], RebalanceCause::MemberLeft);
        } else {
            let target = self.group.target_epoch.as_ref().and_then(|it| it.without_added());
            if target.is_some() && self.group.state() == "Stable" {
                self.record(StreamsRecord::TargetEpoch(target));
            }
            let assigned = self.group.tasks_of(&member_id).assigned.clone();
            let paused = CurrentTasks { epoch, assigned, ..CurrentTasks::default() };
            self.record(StreamsRecord::Assignment(member_id.clone(), Some(Arc::new(paused))));
            self.renew_session(&member_id);
        }
        Ok(StreamsHeartbeatResult { member_epoch: epoch, ..StreamsHeartbeatResult::default() })
    }

    /// Stores the request's changes of the member. A join replaces all that was known.
    fn store_member(
        &mut self,
        id: &Arc<str>,
        request: &StreamsHeartbeat,
    ) -> Result<(), GroupError> {
        let stored = self.group.members.get(id).map(Arc::as_ref);
        let known = stored.filter(|_| request.member_epoch != JOIN_EPOCH);
        let member = updated_member(known.cloned().unwrap_or_default(), request);
        if known.is_some_and(|known| known.process_id != member.process_id) {
            return Err(invalid_request("Only a joining member can change its ProcessId."));
        }
        self.base.is_plain_heartbeat = stored == Some(&member);
        if !self.base.is_plain_heartbeat {
            self.record(StreamsRecord::Member(id.clone(), Some(Arc::new(member))));
        }
        Ok(())
    }

    /// Keeps the offsets of existing tasks. A state directory may have others.
    fn store_task_offsets(&mut self, member_id: &Arc<str>, request: &StreamsHeartbeat) {
        let existing = |offsets: &TaskOffsets| {
            let mut offsets = offsets.clone();
            offsets.retain(|task, _| self.group.topics.has_task(task));
            Arc::new(offsets)
        };
        let offsets = request.task_offsets.as_ref().map(existing);
        let end_offsets = request.task_end_offsets.as_ref().map(existing);
        if offsets.is_some() || end_offsets.is_some() {
            let mut session = self.group.session_of(member_id);
            session.task_offsets = offsets.unwrap_or(session.task_offsets);
            session.task_end_offsets = end_offsets.unwrap_or(session.task_end_offsets);
            // Offsets beyond the member's own tasks could grow with members times tasks.
            let count = session.task_offsets.len().max(session.task_end_offsets.len());
            self.base.is_plain_heartbeat &= count <= self.group.tasks_of(member_id).held().count();
            self.change(StreamsChange::Session(member_id.clone(), session));
        }
    }

    fn note_shutdown(&mut self, member_id: &Arc<str>, request: &StreamsHeartbeat) {
        if request.shutdown_application && self.group.shutdown_requester.is_none() {
            self.change(StreamsChange::ShutdownRequester(Some(member_id.clone())));
        }
    }

    /// Returns the response without tasks and endpoints.
    fn result_for(&self, member_id: &str, current: &CurrentTasks) -> StreamsHeartbeatResult {
        let statuses = self.statuses(&self.group.members[member_id]);
        let is_recent = self.base.now.elapsed < self.group.schedule.changed_at + WAITING_MAX;
        let expects_tasks = current.awaits_release || self.group.is_assigning();
        let interval_ms = self.config.streams_session_timeout_ms / HEARTBEATS_PER_SESSION;
        StreamsHeartbeatResult {
            member_epoch: current.epoch,
            interval_max: millis(interval_ms.min(self.config.streams_heartbeat_interval_ms)),
            // The client logs a warning for each response with a status.
            is_waiting: is_recent && expects_tasks && statuses.is_empty(),
            statuses,
            topics_to_create: self.group.topics.missing.clone(),
            ..StreamsHeartbeatResult::default()
        }
    }

    fn statuses(&self, member: &StreamsMember) -> Vec<StreamsStatus> {
        let own = member.topology_epoch;
        let current = self.group.topology().epoch;
        let stale = (own < current).then(|| StreamsStatus {
            code: StreamsStatusCode::StaleTopology,
            detail: format!("The member has topology epoch {own}, but the group has {current}."),
        });
        let is_delayed = self.base.now.elapsed < self.group.schedule.initial_delay_end;
        let delayed = is_delayed.then(|| StreamsStatus {
            code: StreamsStatusCode::AssignmentDelayed,
            detail: "The group waits streams.initial.rebalance.delay.ms for more members.".into(),
        });
        let not_ready = self.group.topics.not_ready.clone();
        [stale, delayed, not_ready, self.group.shutdown()].into_iter().flatten().collect()
    }
}

impl StreamsGroup {
    pub(super) fn shutdown(&self) -> Option<StreamsStatus> {
        self.shutdown_requester.as_ref().map(|id| StreamsStatus {
            code: StreamsStatusCode::ShutdownApplication,
            detail: format!("Member {id} has requested the application's shutdown. See its log."),
        })
    }

    /// Returns whether the group has no members but static ones that have left.
    pub(super) fn is_stopped(&self) -> bool {
        self.members.keys().all(|id| self.is_paused(id))
    }

    fn is_paused(&self, member_id: &str) -> bool {
        self.tasks_of(member_id).epoch == STATIC_LEAVE_EPOCH
    }

    /// Returns the id of a member that exists and still holds its instance id.
    fn find_member(&self, request: &StreamsHeartbeat) -> Result<Arc<str>, GroupError> {
        let StreamsHeartbeat { group_id, member_id, .. } = request;
        let found = match &request.instance_id {
            Some(instance_id) => self.static_member(instance_id),
            None => self.members.get_key_value(member_id.as_str()).map(|(id, _)| id.clone()),
        };
        match found {
            Some(found) if *found == **member_id => Ok(found),
            Some(holder) => Err(GroupError::new(
                ErrorCode::FencedInstanceId,
                format!("Member {holder} has taken over this group.instance.id."),
            )),
            None => Err(GroupError::new(
                ErrorCode::UnknownMemberId,
                format!("Member {member_id} is not a member of group {group_id}."),
            )),
        }
    }

    /// Returns the id of a member that sends its current epoch. The previous epoch passes too if
    /// the member holds nothing that it shouldn't, because a response may have been lost.
    fn check_epoch(
        &self,
        request: &StreamsHeartbeat,
        owned: Option<&TaskAssignment>,
    ) -> Result<Arc<str>, GroupError> {
        let member_id = self.find_member(request)?;
        let current = self.tasks_of(&member_id);
        let sent = request.member_epoch;
        let is_assigned = |owned: &TaskAssignment| {
            owned.active.iter().all(|task| current.assigned.active.contains_key(task))
                && owned.standby.iter().all(|task| current.assigned.contains(task))
        };
        if sent == current.epoch || sent == current.previous_epoch && owned.is_some_and(is_assigned)
        {
            return Ok(member_id);
        }
        // Kafka's protocol tests compare this text.
        let message = format!(
            "The streams group member has a {} member epoch ({sent}) than the one known by the \
             group coordinator ({}). The member must abandon all its partitions and rejoin.",
            if sent > current.epoch { "greater" } else { "smaller" },
            current.epoch
        );
        Err(GroupError::new(ErrorCode::FencedMemberEpoch, message))
    }

    /// Rejects a task that doesn't exist, unless the member got it before its topic was replaced.
    fn check_owned_tasks(&self, request: &StreamsHeartbeat) -> Result<(), GroupError> {
        let current = self.tasks_of(&request.member_id);
        let is_held =
            |task: &TaskId| current.assigned.contains(task) || current.revoking.contains(task);
        let lists = [&request.active_tasks, &request.standby_tasks, &request.warmup_tasks];
        let mut owned = lists.into_iter().flatten().flatten();
        match owned.find(|task| !self.topics.has_task(task) && !is_held(task)) {
            Some(task) if self.topics.not_ready.is_none() => Err(invalid_request(format!(
                "The member reports task {:.100}_{}, which the topology doesn't have.",
                task.subtopology, task.partition
            ))),
            _ => Ok(()),
        }
    }
}

fn updated_member(known: StreamsMember, request: &StreamsHeartbeat) -> StreamsMember {
    let shared = |text: &Option<String>| text.as_deref().map(Arc::from);
    let mut client_tags = request.client_tags.clone().unwrap_or(known.client_tags);
    client_tags.sort_unstable();
    StreamsMember {
        instance_id: shared(&request.instance_id).or(known.instance_id),
        rack_id: shared(&request.rack_id).or(known.rack_id),
        process_id: shared(&request.process_id).unwrap_or(known.process_id),
        client_id: request.client_id.as_str().into(),
        client_host: request.client_host.as_str().into(),
        rebalance_timeout_ms: request.rebalance_timeout_ms.unwrap_or(known.rebalance_timeout_ms),
        topology_epoch: request.topology.as_ref().map_or(known.topology_epoch, |it| it.epoch),
        endpoint: request.endpoint.clone().or(known.endpoint),
        client_tags,
    }
}
