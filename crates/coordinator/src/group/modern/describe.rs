//! What administrators, metrics and the expiration of offsets see of a modern group.

use std::{collections::BTreeSet, sync::Arc};

use tidelog_types::TopicIdPartition;

use super::ModernGroup;
use crate::group::subscription::Subscription;
use crate::modern_request::{DescribedModernGroup, DescribedModernMember, GroupKind};
use crate::shard::new_topics::common_topics;

impl ModernGroup {
    /// Returns Kafka's name for the group's state.
    pub(crate) fn state(&self) -> &'static str {
        let is_reconciled = |member_id: &_| self.is_reconciled(&self.assignment_of(member_id));
        match self.kind {
            _ if self.members.is_empty() => "Empty",
            GroupKind::Consumer if self.is_assigning() => "Assigning",
            GroupKind::Consumer if !self.members.keys().all(|id| is_reconciled(id)) => {
                "Reconciling"
            }
            GroupKind::Consumer | GroupKind::Share => "Stable",
        }
    }

    pub(crate) fn described(&self) -> DescribedModernGroup {
        let members = self.members.iter().map(|(member_id, subscription)| {
            let current = self.assignment_of(member_id);
            let target = self.target_of(member_id);
            let owned = match current.owned().eq(target.iter()) {
                true => Arc::clone(&target),
                false => Arc::new(current.owned().copied().collect()),
            };
            DescribedModernMember {
                member_id: member_id.clone(),
                member_epoch: current.epoch,
                subscription: subscription.clone(),
                owned,
                target,
            }
        });
        DescribedModernGroup {
            state: self.state(),
            group_epoch: self.group_epoch(),
            assignment_epoch: self.assignment_epoch(),
            assignor: self.assignor().name(),
            members: members.collect(),
        }
    }

    /// Returns each owned partition, with the index of its member.
    pub(crate) fn owned_partitions(&self) -> impl Iterator<Item = (TopicIdPartition, usize)> {
        let assignments = self.assignments.values().enumerate();
        assignments.flat_map(|(index, assignment)| assignment.owned().map(move |id| (*id, index)))
    }

    /// Returns the partitions of the target assignment.
    pub(crate) fn target_partitions(&self) -> impl Iterator<Item = TopicIdPartition> {
        self.targets.values().flat_map(|target| target.iter().copied())
    }

    /// Returns the union of the members' subscriptions.
    pub(crate) fn subscription(&self) -> Subscription {
        Subscription::Topics(self.index.topics.keys().map(ToString::to_string).collect())
    }

    /// Returns the topics that all members subscribe to.
    pub(crate) fn common_topics(&self) -> BTreeSet<String> {
        let subscriptions = self.members.values().map(|it| self.topics_of(it).collect());
        common_topics::<&Arc<str>>(subscriptions).into_iter().map(ToString::to_string).collect()
    }

    /// Returns when the last member left, which caused the last assignment.
    pub(crate) fn empty_since_ms(&self) -> Option<i64> {
        self.members.is_empty().then_some(self.target_epoch.as_ref()?.timestamp_ms)
    }
}
