//! The state of one Streams group (KIP-1071), whose coordinator assigns tasks.
//!
//! As in a consumer group, the state is the latest value of each key, so records can be replayed in
//! any order. The maps are persistent, so a copy is cheap.

mod describe;
mod endpoints;
mod heartbeat;
mod offset_validation;
mod planner;
mod reconciliation;
mod request_validation;
mod target_assignment;
mod topic_resolution;

use std::sync::Arc;
use std::time::Duration;

use imbl::{OrdMap, OrdSet};
use tidelog_types::streams_messages::{
    StreamsMember, Subtopology, TaskAssignment, TaskId, TaskOffsets, Topology,
};

pub(crate) use self::planner::StreamsPlanner;
pub(crate) use self::request_validation::check_heartbeat;
use self::{target_assignment::member_hash, topic_resolution::ResolvedTopics};
use super::member_deadlines::{MemberDeadlines, MemberTimeouts};
use super::modern::set;
use crate::memory_estimate::{MODERN_GROUP_BYTES, streams_record_bytes, task_offsets_bytes};
use crate::record::modern::{GroupEpoch, TargetEpoch};
use crate::record::streams::{CurrentTasks, StreamsRecord};

/// The group type and protocol type that ListGroups reports.
pub(crate) const STREAMS: &str = "streams";
/// The epoch of the members that wait for a new group's first assignment.
const UNASSIGNED_EPOCH: i32 = 1;

/// A Streams group. The default value has no records.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct StreamsGroup {
    epoch: Option<GroupEpoch>,
    target_epoch: Option<TargetEpoch>,
    topology: Option<Arc<Topology>>,
    members: OrdMap<Arc<str>, Arc<StreamsMember>>,
    targets: OrdMap<Arc<str>, Arc<TaskAssignment>>,
    assignments: OrdMap<Arc<str>, Arc<CurrentTasks>>,
    /// The ids of the static members, by instance id.
    instances: MemberIndex<Arc<str>>,
    /// The ids of the members that hold each task, in any role.
    holders: MemberIndex<TaskId>,
    /// The hashes of all members, combined by exclusive or.
    members_hash: u64,
    /// The same for the members' endpoints and their tasks.
    endpoints_hash: u64,
    memory_bytes: usize,
    deadlines: MemberDeadlines,
    sessions: OrdMap<Arc<str>, MemberSession>,
    topics: Arc<ResolvedTopics>,
    schedule: StreamsSchedule,
    /// The member that has requested the application's shutdown.
    shutdown_requester: Option<Arc<str>>,
}

/// Pairs of a key and a member id.
type MemberIndex<K> = OrdSet<(K, Arc<str>)>;

/// An in-memory change to a Streams group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum StreamsChange {
    Timeouts(Arc<str>, MemberTimeouts),
    Session(Arc<str>, MemberSession),
    Topics(Arc<ResolvedTopics>),
    Schedule(StreamsSchedule),
    ShutdownRequester(Option<Arc<str>>),
}

/// What the coordinator knows of a member only in memory.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct MemberSession {
    task_offsets: Arc<TaskOffsets>,
    task_end_offsets: Arc<TaskOffsets>,
    /// When the member may get the endpoints again.
    next_endpoints_at: Duration,
}

/// When a group last changed, and when it may run its assignor.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct StreamsSchedule {
    /// The metadata version for which the topics were resolved.
    metadata_version: Option<u64>,
    changed_at: Duration,
    initial_delay_end: Duration,
    next_assignment_at: Duration,
}

impl StreamsGroup {
    /// Returns whether the group is complete. Otherwise its records are the remains of a creation
    /// or deletion that a crash interrupted.
    pub(crate) fn exists(&self) -> bool {
        self.epoch.is_some() && self.topology.is_some()
    }

    pub(crate) fn has_records(&self) -> bool {
        self.memory_bytes > 0
    }

    pub(crate) fn member_count(&self) -> usize {
        self.members.len()
    }

    pub(crate) fn member_ids(&self) -> impl Iterator<Item = &Arc<str>> {
        self.members.keys()
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        if self.has_records() { MODERN_GROUP_BYTES + self.memory_bytes } else { 0 }
    }

    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        self.deadlines.earliest()
    }

    /// Returns the tombstones of all records. The first one ends the group.
    pub(crate) fn tombstones(&self) -> Vec<StreamsRecord> {
        use StreamsRecord as R;
        let mut records = vec![R::Epoch(None), R::TargetEpoch(None), R::Topology(None)];
        records.extend(self.members.keys().map(|id| R::Member(id.clone(), None)));
        records.extend(self.targets.keys().map(|id| R::Target(id.clone(), None)));
        records.extend(self.assignments.keys().map(|id| R::Assignment(id.clone(), None)));
        records
    }

    pub(crate) fn replay(&mut self, record: &StreamsRecord) {
        use {StreamsRecord as R, std::mem::replace};
        let replaced = match record {
            R::Epoch(value) => R::Epoch(replace(&mut self.epoch, *value)),
            R::Topology(value) => R::Topology(replace(&mut self.topology, value.clone())),
            R::Member(id, value) => R::Member(id.clone(), self.set_member(id, value)),
            R::TargetEpoch(value) => R::TargetEpoch(replace(&mut self.target_epoch, value.clone())),
            R::Target(id, value) => R::Target(id.clone(), set(&mut self.targets, id, value)),
            R::Assignment(id, value) => R::Assignment(id.clone(), self.set_assignment(id, value)),
        };
        self.memory_bytes += streams_record_bytes(record);
        self.memory_bytes -= streams_record_bytes(&replaced);
    }

    pub(crate) fn apply(&mut self, change: &StreamsChange) {
        if let StreamsChange::Timeouts(id, _) | StreamsChange::Session(id, _) = change {
            assert!(self.members.contains_key(id), "the unknown member {id:?} got a session");
        }
        match change {
            StreamsChange::Timeouts(id, timeouts) => self.deadlines.set(id, Some(*timeouts)),
            StreamsChange::Session(id, session) => self.set_session(id, &Some(session.clone())),
            StreamsChange::Topics(topics) => self.topics = topics.clone(),
            StreamsChange::Schedule(schedule) => self.schedule = *schedule,
            StreamsChange::ShutdownRequester(id) => self.shutdown_requester = id.clone(),
        }
    }

    fn set_member(
        &mut self,
        id: &Arc<str>,
        member: &Option<Arc<StreamsMember>>,
    ) -> Option<Arc<StreamsMember>> {
        self.endpoints_hash ^= self.endpoint_hash(id);
        let before = set(&mut self.members, id, member);
        self.endpoints_hash ^= self.endpoint_hash(id);
        before.iter().chain(member).for_each(|it| self.members_hash ^= member_hash(id, it));
        let [old, new] = [&before, member].map(|it| it.iter().flat_map(|it| &it.instance_id));
        reindex(&mut self.instances, id, old, new);
        if member.is_none() {
            self.deadlines.set(id, None);
            self.set_session(id, &None);
        }
        before
    }

    fn set_assignment(
        &mut self,
        id: &Arc<str>,
        current: &Option<Arc<CurrentTasks>>,
    ) -> Option<Arc<CurrentTasks>> {
        self.endpoints_hash ^= self.endpoint_hash(id);
        let before = set(&mut self.assignments, id, current);
        self.endpoints_hash ^= self.endpoint_hash(id);
        let [old, new] = [&before, current].map(|it| it.iter().flat_map(|it| it.held()));
        reindex(&mut self.holders, id, old, new);
        before
    }

    fn set_session(&mut self, id: &Arc<str>, session: &Option<MemberSession>) {
        let bytes = |it: &MemberSession| {
            task_offsets_bytes(&it.task_offsets) + task_offsets_bytes(&it.task_end_offsets)
        };
        self.memory_bytes += session.as_ref().map_or(0, bytes);
        self.memory_bytes -= set(&mut self.sessions, id, session).as_ref().map_or(0, bytes);
    }

    fn topology(&self) -> &Topology {
        self.topology.as_deref().expect("a Streams group must have a topology")
    }

    fn subtopology(&self, id: &str) -> Option<&Subtopology> {
        let all = &self.topology().subtopologies;
        all.binary_search_by(|it| (*it.id).cmp(id)).ok().map(|index| &all[index])
    }

    fn group_epoch(&self) -> i32 {
        self.epoch.map_or(0, |it| it.epoch)
    }

    fn assignment_epoch(&self) -> i32 {
        self.target_epoch.as_ref().map_or(UNASSIGNED_EPOCH, |it| it.epoch)
    }

    /// Returns whether the target assignment is older than the assignor's inputs.
    fn is_assigning(&self) -> bool {
        self.assignment_epoch() != self.group_epoch()
    }

    fn tasks_of(&self, member_id: &str) -> Arc<CurrentTasks> {
        self.assignments.get(member_id).cloned().unwrap_or_default()
    }

    fn target_of(&self, member_id: &str) -> Arc<TaskAssignment> {
        self.targets.get(member_id).cloned().unwrap_or_default()
    }

    fn session_of(&self, member_id: &str) -> MemberSession {
        self.sessions.get(member_id).cloned().unwrap_or_default()
    }

    /// Returns the id of the member with this instance id.
    fn static_member(&self, instance_id: &str) -> Option<Arc<str>> {
        members_under(&self.instances, instance_id.into()).next().cloned()
    }
}

fn members_under<K: Ord + Clone>(
    index: &MemberIndex<K>,
    key: K,
) -> impl Iterator<Item = &Arc<str>> {
    let first: (K, Arc<str>) = (key.clone(), Arc::default());
    index.range(first..).take_while(move |(found, _)| *found == key).map(|(_, id)| id)
}

/// Replaces a member's keys in an index.
fn reindex<'a, K: Ord + Clone + 'a>(
    index: &mut MemberIndex<K>,
    member_id: &Arc<str>,
    old: impl Iterator<Item = &'a K>,
    new: impl Iterator<Item = &'a K>,
) {
    for key in old {
        index.remove(&(key.clone(), member_id.clone()));
    }
    index.extend(new.map(|key| (key.clone(), member_id.clone())));
}
