//! Moves one member towards its target assignment.
//!
//! A consumer first revokes what it must give up, and keeps its epoch meanwhile. Then it enters the
//! target's epoch and gets each partition once no other member owns it.

use std::collections::BTreeSet;
use std::sync::Arc;

use tidelog_types::TopicIdPartition;

use super::{ModernGroup, ModernPlanner};
use crate::modern_request::{GroupKind, Partitions};
use crate::record::modern::{AssignedPartitions, CurrentAssignment, ModernRecord};

impl ModernPlanner<'_> {
    /// Takes the member's next step, and returns whether its usable partitions have changed.
    /// `owned` is what the member reports; without a report, it still owns everything.
    pub(super) fn reconcile(&mut self, member_id: &Arc<str>, owned: Option<&Partitions>) -> bool {
        let current = self.group.assignment_of(member_id);
        let is_done = self.group.is_reconciled(&current) && !self.group.is_assigning();
        if is_done || owns_any(owned, &current.revoking) {
            return false;
        }
        let next = self.group.next_assignment(&current, &self.usable_target(member_id), owned);
        let has_changed = !next.assigned.keys().eq(current.assigned.keys());
        if next != *current {
            self.record(ModernRecord::Assignment(member_id.clone(), Some(Arc::new(next))));
            // A further revocation gets a full timeout.
            self.renew_session(member_id, false);
        }
        has_changed
    }

    /// Returns a member's target. An outdated one is limited to the member's current subscription.
    fn usable_target(&self, member_id: &str) -> Arc<Partitions> {
        let target = self.group.target_of(member_id);
        if !self.group.is_assigning() {
            return target;
        }
        let names = self.group.topics_of(&self.group.members[member_id]);
        let topics: BTreeSet<_> = names.filter_map(|it| Some(self.metadata.topic(it)?.0)).collect();
        Arc::new(target.iter().filter(|id| topics.contains(&id.topic_id)).copied().collect())
    }
}

impl ModernGroup {
    /// Returns whether a member has reached the target assignment.
    pub(super) fn is_reconciled(&self, current: &CurrentAssignment) -> bool {
        current.is_reconciled(self.assignment_epoch())
    }

    /// Returns whether a member other than the one with `current` owns a partition.
    pub(super) fn has_other_owner(
        &self,
        current: &CurrentAssignment,
        id: &TopicIdPartition,
    ) -> bool {
        let is_own = current.assigned.contains_key(id) || current.revoking.contains_key(id);
        self.index.owners.get(id).is_some_and(|owners| *owners > usize::from(is_own))
    }

    /// Returns the next step of a member that has finished any earlier revocation.
    fn next_assignment(
        &self,
        current: &CurrentAssignment,
        target: &Partitions,
        owned: Option<&Partitions>,
    ) -> CurrentAssignment {
        assert!(
            !owns_any(owned, &current.revoking),
            "a partition was released before its member revoked it: {:?}",
            current.revoking
        );
        let (mut assigned, revoking): (AssignedPartitions, AssignedPartitions) = match self.kind {
            GroupKind::Consumer => current.assigned.iter().partition(|(id, _)| target.contains(id)),
            GroupKind::Share => Default::default(),
        };
        if owns_any(owned, &revoking) {
            return CurrentAssignment { assigned, revoking, awaits_release: false, ..*current };
        }
        let epoch = self.assignment_epoch();
        for id in target.iter().filter(|id| !self.has_other_owner(current, id)) {
            assigned.entry(*id).or_insert(epoch);
        }
        assert!(
            assigned.len() <= target.len(),
            "a member has {} partitions, but its target assignment has {}",
            assigned.len(),
            target.len()
        );
        let is_new_epoch = epoch != current.epoch;
        CurrentAssignment {
            epoch,
            previous_epoch: if is_new_epoch { current.epoch } else { current.previous_epoch },
            awaits_release: assigned.len() < target.len(),
            assigned,
            revoking: AssignedPartitions::new(),
        }
    }
}

fn owns_any(owned: Option<&Partitions>, partitions: &AssignedPartitions) -> bool {
    partitions.keys().any(|id| owned.is_none_or(|owned| owned.contains(id)))
}
