//! Raises the group epoch when the assignor's inputs change, and computes the target assignment.
//!
//! As in a consumer group, the epoch's record stores a hash of those inputs.

use std::sync::Arc;

use tidelog_types::streams_messages::{StreamsMember, TaskId};

use super::topic_resolution::{ResolvedTopics, topics_hash};
use super::{StreamsChange, StreamsGroup, StreamsPlanner, StreamsSchedule};
use crate::assignor::sticky::{self, TaskSpec, ThreadSpec};
use crate::group::member_deadlines::millis;
use crate::group::modern::{FIRST_EPOCH, assignment_pause, hash};
use crate::record::modern::{GroupEpoch, TargetEpoch};
use crate::record::streams::StreamsRecord;
use crate::shard::RebalanceCause;

impl StreamsPlanner<'_> {
    /// Raises the group epoch if members, topics or the number of standbys have changed.
    pub(super) fn update_epoch(&mut self, cause: RebalanceCause) {
        self.resolve_topics();
        let standbys = self.config.streams_num_standby_replicas.to_be_bytes();
        // An empty group's epoch stays, so that its offsets' retention doesn't restart.
        let inputs_hash = match self.group.members.is_empty() {
            true => 0,
            false => self.group.members_hash ^ self.group.topics.hash ^ hash([&standbys[..]]),
        };
        if self.group.epoch.is_some_and(|epoch| epoch.inputs_hash == inputs_hash) {
            return;
        }
        let ended = self.group.group_epoch();
        self.base.note_rebalance_of(ended, cause);
        let epoch = ended.wrapping_add(1).max(FIRST_EPOCH);
        self.record(StreamsRecord::Epoch(Some(GroupEpoch { epoch, inputs_hash })));
        let changed_at = self.base.now.elapsed;
        self.change(StreamsChange::Schedule(StreamsSchedule { changed_at, ..self.group.schedule }));
    }

    pub(super) fn assign_if_due(&mut self) {
        let StreamsSchedule { initial_delay_end, next_assignment_at, .. } = self.group.schedule;
        let is_due = self.base.now.elapsed >= initial_delay_end.max(next_assignment_at);
        if is_due && self.group.is_assigning() {
            self.assign();
        }
    }

    /// Runs the assignor, and stores the targets that have changed.
    pub(super) fn assign(&mut self) {
        assert!(self.group.exists(), "tasks were assigned in a group that doesn't exist");
        let group = self.group.clone();
        let threads = Vec::from_iter(group.members.iter().map(|(member_id, member)| ThreadSpec {
            process_id: member.process_id.clone(),
            previous: group.target_of(member_id),
            offsets: group.session_of(member_id).task_offsets,
        }));
        let tasks = group.assignable_tasks();
        let standbys = self.config.streams_num_standby_replicas as usize;
        let targets = sticky::assign(&tasks, &threads, standbys);
        assert_eq!(targets.len(), threads.len(), "the assignor has left out a member");
        for (member_id, target) in group.members.keys().zip(targets) {
            if target != *group.target_of(member_id) {
                self.record(StreamsRecord::Target(member_id.clone(), Some(Arc::new(target))));
            }
        }
        self.record(StreamsRecord::TargetEpoch(Some(TargetEpoch {
            epoch: group.group_epoch(),
            timestamp_ms: self.base.now.wall_ms,
            notes: self.base.notes(
                &group.subscription(),
                || group.common_topics(),
                |it| self.group.target_partitions(it),
            ),
        })));
        let reported: usize = threads.iter().map(|thread| 1 + thread.offsets.len()).sum();
        let pause = assignment_pause(reported + tasks.len() * (1 + standbys));
        let pause = pause.min(millis(self.config.streams_assignment_interval_ms));
        let next_assignment_at = self.base.after(pause);
        let schedule = StreamsSchedule { next_assignment_at, ..group.schedule };
        self.change(StreamsChange::Schedule(schedule));
    }

    /// Resolves the topology again if one of its topics has changed.
    fn resolve_topics(&mut self) {
        let schedule = self.group.schedule;
        let metadata_version = Some(self.metadata.version());
        if schedule.metadata_version == metadata_version {
            return;
        }
        let topology = self.group.topology();
        if topics_hash(topology, self.metadata) != self.group.topics.hash {
            let topics = ResolvedTopics::new(topology, self.metadata);
            self.change(StreamsChange::Topics(Arc::new(topics)));
        }
        self.change(StreamsChange::Schedule(StreamsSchedule { metadata_version, ..schedule }));
    }
}

impl StreamsGroup {
    /// Returns all tasks in order, or none while the group isn't ready.
    fn assignable_tasks(&self) -> Vec<TaskSpec> {
        let counts = self.topics.task_counts.iter().filter(|_| self.topics.not_ready.is_none());
        let tasks = counts.flat_map(|(id, count)| {
            let is_stateful =
                self.subtopology(id).is_some_and(|it| !it.changelog_topics.is_empty());
            let ids =
                (0..*count).map(move |partition| TaskId { subtopology: id.clone(), partition });
            ids.map(move |id| TaskSpec { id, is_stateful })
        });
        tasks.collect()
    }
}

/// Hashes what makes a member's change a rebalance. A static member's id is left out, so that its
/// restart causes none.
pub(super) fn member_hash(member_id: &str, member: &StreamsMember) -> u64 {
    let ids = member.instance_id.as_deref().map_or([member_id, ""], |instance| ["", instance]);
    let location = [&*member.process_id, member.rack_id.as_deref().unwrap_or_default()];
    let tags = member.client_tags.iter().flat_map(|(key, value)| [key.as_str(), value.as_str()]);
    let epoch = member.topology_epoch.to_be_bytes();
    hash(ids.into_iter().chain(location).chain(tags).map(str::as_bytes).chain([&epoch[..]]))
}
