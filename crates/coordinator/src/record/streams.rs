//! The records of Streams groups. `streams_codec.rs` has their formats.

use std::collections::BTreeMap;
use std::sync::Arc;

use tidelog_types::streams_messages::{StreamsMember, TaskAssignment, TaskId, Tasks, Topology};

use super::modern::{GroupEpoch, TargetEpoch};

/// One key of a Streams group and its value. `None` is a tombstone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StreamsRecord {
    /// The group's epoch. The group exists for as long as this record does.
    Epoch(Option<GroupEpoch>),
    /// The topology of the first member, with its subtopologies ordered by id.
    Topology(Option<Arc<Topology>>),
    /// A member, by its id. The member exists for as long as this record does.
    Member(Arc<str>, Option<Arc<StreamsMember>>),
    /// The epoch of the target assignment, which follows the members' targets in the log.
    TargetEpoch(Option<TargetEpoch>),
    /// A member's part of the target assignment.
    Target(Arc<str>, Option<Arc<TaskAssignment>>),
    /// The tasks that a member has now.
    Assignment(Arc<str>, Option<Arc<CurrentTasks>>),
}

/// A member's epoch and tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CurrentTasks {
    /// The member's epoch.
    pub epoch: i32,
    /// The epoch that the member still sends if it missed a response.
    pub previous_epoch: i32,
    /// Whether another member still blocks a part of this member's target.
    pub awaits_release: bool,
    /// The tasks that the member may use.
    pub assigned: HeldTasks,
    /// The tasks that the member must give up, and holds until it confirms that.
    pub revoking: HeldTasks,
}

/// Tasks by role.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HeldTasks {
    /// The active tasks, each with the epoch in which the member got it.
    pub active: BTreeMap<TaskId, i32>,
    /// The standby tasks.
    pub standby: Tasks,
}

impl CurrentTasks {
    /// Returns the tasks that the member holds in any role. One that is being demoted comes twice.
    pub(crate) fn held(&self) -> impl Iterator<Item = &TaskId> {
        self.assigned.iter().chain(self.revoking.iter())
    }

    /// Returns the epoch since which the member has been the task's active owner.
    pub(crate) fn active_since(&self, task: &TaskId) -> Option<i32> {
        self.assigned.active.get(task).or(self.revoking.active.get(task)).copied()
    }
}

impl HeldTasks {
    pub(crate) fn iter(&self) -> impl Iterator<Item = &TaskId> {
        self.active.keys().chain(&self.standby)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.active.is_empty() && self.standby.is_empty()
    }

    pub(crate) fn contains(&self, task: &TaskId) -> bool {
        self.active.contains_key(task) || self.standby.contains(task)
    }

    pub(crate) fn without_epochs(&self) -> TaskAssignment {
        let active = self.active.keys().cloned().collect();
        TaskAssignment { active, standby: self.standby.clone() }
    }
}
