//! What administrators, metrics and the expiration of offsets see of a modern group.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use imbl::OrdMap;
use tidelog_types::TopicIdPartition;

use super::ModernGroup;
use super::target_assignment::{NO_PARTITIONS, preferred_assignor};
use crate::group::subscription::Subscription;
use crate::modern_request::{DescribedModernMember, GroupKind, Partitions};
use crate::record::modern::{CurrentAssignment, MemberSubscription};
use crate::shard::new_topics::common_topics;

/// What a member without a record of its assignment has.
static NO_ASSIGNMENT: CurrentAssignment = CurrentAssignment {
    epoch: 0,
    previous_epoch: 0,
    awaits_release: false,
    assigned: BTreeMap::new(),
    revoking: BTreeMap::new(),
};

type ByMember<T> = OrdMap<Arc<str>, Arc<T>>;

/// A group at the time of a ConsumerGroupDescribe or ShareGroupDescribe request. It shares the
/// group's maps, so the shard copies no member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ModernGroupSnapshot {
    /// Rises whenever the members, their subscriptions or the topics change.
    pub group_epoch: i32,
    /// The group epoch for which the target assignment was computed.
    pub assignment_epoch: i32,
    kind: GroupKind,
    is_assigning: bool,
    members: ByMember<MemberSubscription>,
    targets: ByMember<Partitions>,
    assignments: ByMember<CurrentAssignment>,
}

impl ModernGroupSnapshot {
    /// Returns `Empty`, `Assigning`, `Reconciling` or `Stable`.
    #[must_use]
    pub fn state(&self) -> &'static str {
        state(self.kind, self.is_assigning, self.assignment_epoch, &self.members, &self.assignments)
    }

    /// Returns the name of the group's assignor.
    #[must_use]
    pub fn assignor(&self) -> &'static str {
        preferred_assignor(self.kind, self.members.values()).name()
    }

    /// Returns the members, ordered by id.
    pub fn members(&self) -> impl Iterator<Item = DescribedModernMember<'_>> {
        self.members.iter().map(|(member_id, subscription)| {
            let current = self.assignments.get(member_id).map_or(&NO_ASSIGNMENT, Arc::as_ref);
            let target = self.targets.get(member_id).map_or(&NO_PARTITIONS, Arc::as_ref);
            let owned = match current.owned().eq(target) {
                true => Cow::Borrowed(target),
                false => Cow::Owned(current.owned().copied().collect()),
            };
            DescribedModernMember {
                member_id,
                member_epoch: current.epoch,
                subscription,
                owned,
                target,
            }
        })
    }
}

impl ModernGroup {
    /// Returns Kafka's name for the group's state.
    pub(crate) fn state(&self) -> &'static str {
        let epoch = self.assignment_epoch();
        state(self.kind, self.is_assigning(), epoch, &self.members, &self.assignments)
    }

    pub(crate) fn snapshot(&self) -> ModernGroupSnapshot {
        ModernGroupSnapshot {
            group_epoch: self.group_epoch(),
            assignment_epoch: self.assignment_epoch(),
            kind: self.kind,
            is_assigning: self.is_assigning(),
            members: self.members.clone(),
            targets: self.targets.clone(),
            assignments: self.assignments.clone(),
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

fn state(
    kind: GroupKind,
    is_assigning: bool,
    assignment_epoch: i32,
    members: &ByMember<MemberSubscription>,
    assignments: &ByMember<CurrentAssignment>,
) -> &'static str {
    let is_reconciled = |member_id: &Arc<str>| {
        let current = assignments.get(member_id).map_or(&NO_ASSIGNMENT, Arc::as_ref);
        current.is_reconciled(assignment_epoch)
    };
    match kind {
        _ if members.is_empty() => "Empty",
        GroupKind::Consumer if is_assigning => "Assigning",
        GroupKind::Consumer if !members.keys().all(is_reconciled) => "Reconciling",
        GroupKind::Consumer | GroupKind::Share => "Stable",
    }
}
