//! Moves one member towards its target assignment.
//!
//! A member first revokes what it must give up, and keeps its epoch meanwhile. Then it enters the
//! target's epoch, and gets each task once that is safe:
//! - A task has one active owner in the group.
//! - A process holds a task once, in any role, because its threads share a state directory.
//!
//! A member's own task changes its role in place, so that its state stays open.

use std::sync::Arc;

use tidelog_types::streams_messages::{TaskAssignment, TaskId};

use super::{StreamsGroup, StreamsPlanner, members_under};
use crate::record::streams::{CurrentTasks, HeldTasks, StreamsRecord};

impl StreamsPlanner<'_> {
    /// Takes the member's next step, and returns whether its usable tasks have changed. `owned` is
    /// what the member reports; without a report, it still holds everything.
    pub(super) fn reconcile(
        &mut self,
        member_id: &Arc<str>,
        owned: Option<&TaskAssignment>,
    ) -> bool {
        let current = self.group.tasks_of(member_id);
        if self.group.is_reconciled(&current) || is_revoking(&current, owned) {
            return false;
        }
        let target = self.group.target_of(member_id);
        let mut next = revoke(&current, &target);
        if !is_revoking(&next, owned) {
            next = self.group.grant(member_id, next, &target);
        }
        assert!(
            next.assigned.standby.iter().all(|task| !next.assigned.active.contains_key(task)),
            "member {member_id:?} got a task in two roles: {next:?}"
        );
        let has_changed = next.assigned != current.assigned;
        if next != *current {
            self.record(StreamsRecord::Assignment(member_id.clone(), Some(Arc::new(next))));
            self.set_timeouts(member_id, None);
        }
        has_changed
    }
}

impl StreamsGroup {
    /// Returns whether a member has reached the target assignment.
    pub(super) fn is_reconciled(&self, current: &CurrentTasks) -> bool {
        let is_pending = current.awaits_release || !current.revoking.is_empty();
        current.epoch == self.assignment_epoch() && !is_pending
    }

    /// Moves a member that has finished revoking into the target's epoch, with the free tasks.
    fn grant(&self, member_id: &str, kept: CurrentTasks, target: &TaskAssignment) -> CurrentTasks {
        let epoch = self.assignment_epoch();
        let mut assigned = kept.assigned;
        let process_id = &self.members[member_id].process_id;
        let is_neighbour = |other: &Arc<str>| self.members[other].process_id == *process_id;
        let other_holders = |task: &TaskId| {
            members_under(&self.holders, task.clone()).filter(move |other| ***other != *member_id)
        };
        for task in &target.active {
            let is_owner = |other: &Arc<str>| self.assignments[other].active_since(task).is_some();
            if !assigned.active.contains_key(task)
                && !other_holders(task).any(|other| is_owner(other) || is_neighbour(other))
            {
                assigned.standby.remove(task);
                assigned.active.insert(task.clone(), epoch);
            }
        }
        for task in &target.standby {
            if !assigned.contains(task) && !other_holders(task).any(is_neighbour) {
                assigned.standby.insert(task.clone());
            }
        }
        assert!(
            assigned.active.keys().all(|task| target.active.contains(task)),
            "member {member_id:?} entered epoch {epoch} with a task outside its target"
        );
        CurrentTasks {
            epoch,
            previous_epoch: if epoch == kept.epoch { kept.previous_epoch } else { kept.epoch },
            awaits_release: assigned.without_epochs() != *target,
            assigned,
            revoking: HeldTasks::default(),
        }
    }
}

/// Marks the tasks outside the target as revoking. A demoted task becomes a standby at once, and a
/// standby that awaits its promotion stays.
fn revoke(current: &CurrentTasks, target: &TaskAssignment) -> CurrentTasks {
    let mut assigned = current.assigned.clone();
    let is_targeted = |task: &TaskId| target.standby.contains(task) || target.active.contains(task);
    let revoking = HeldTasks {
        active: assigned.active.extract_if(.., |task, _| !target.active.contains(task)).collect(),
        standby: assigned.standby.extract_if(.., |task| !is_targeted(task)).collect(),
    };
    assigned.standby.extend(revoking.active.keys().filter(|task| is_targeted(task)).cloned());
    CurrentTasks { assigned, revoking, awaits_release: false, ..*current }
}

/// Returns whether a member still holds a task that it must give up. It may report the task in an
/// earlier role, if it has missed a response.
fn is_revoking(current: &CurrentTasks, owned: Option<&TaskAssignment>) -> bool {
    let Some(owned) = owned else { return !current.revoking.is_empty() };
    current.revoking.iter().any(|task| {
        owned.active.contains(task)
            || owned.standby.contains(task) && !current.assigned.standby.contains(task)
    })
}
