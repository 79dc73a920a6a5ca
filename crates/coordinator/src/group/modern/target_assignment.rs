//! Raises the group epoch when an assignor's inputs change, and computes the target assignment.
//!
//! The epoch's record stores a hash of those inputs. So one comparison detects every change, also
//! one whose plan a crash interrupted.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tidelog_types::TopicId;

use super::{AssignmentSchedule, ModernChange, ModernGroup, ModernPlanner};
use crate::assignor::{Assignor, GroupSpec, MemberSpec};
use crate::modern_request::{GroupKind, Partitions};
use crate::record::modern::{
    GroupEpoch, MemberSubscription, ModernRecord, ResolvedPattern, TargetEpoch,
};
use crate::shard::RebalanceCause;

/// The pause between two assignments, for each partition and member. It bounds the share of the
/// coordinator's time that a large group takes while many members join.
const PAUSE_PER_ITEM: Duration = Duration::from_micros(10);
/// How many topics in the members' subscriptions cost an assignor as much as one partition.
const TOPICS_PER_ITEM: usize = 16;
/// The epoch of a new group's first assignment, as in Kafka.
pub(crate) const FIRST_EPOCH: i32 = 2;
/// The target of a member without a record of it.
pub(super) static NO_PARTITIONS: Partitions = Partitions::new();

impl ModernPlanner<'_> {
    /// Updates the group epoch, and runs the assignor if that is needed and due.
    pub(super) fn update_target(&mut self, cause: RebalanceCause) {
        self.update_epoch(cause);
        let is_due = self.base.now.elapsed >= self.group.schedule.next_assignment_at;
        if self.group.is_assigning() && is_due {
            self.assign();
        }
    }

    /// Raises the group epoch if members, subscriptions or topics have changed.
    pub(super) fn update_epoch(&mut self, cause: RebalanceCause) {
        let subscriptions_hash = self.group.index.subscriptions_hash;
        let checked = Some((self.metadata.version(), subscriptions_hash));
        if self.group.schedule.checked == checked {
            return;
        }
        let mut schedule = AssignmentSchedule { checked, ..self.group.schedule };
        let inputs_hash = self.subscribed_topics().fold(subscriptions_hash, |all, (id, count)| {
            all ^ hash([&id.0[..], &count.to_be_bytes()])
        });
        if self.group.epoch.is_none_or(|epoch| epoch.inputs_hash != inputs_hash) {
            let ended = self.group.group_epoch();
            // An overflow is only theoretical. Members with a higher epoch are then reconciled.
            let epoch = ended.wrapping_add(1).max(FIRST_EPOCH);
            self.record(ModernRecord::Epoch(Some(GroupEpoch { epoch, inputs_hash })));
            self.base.note_rebalance_of(ended, cause);
            schedule.epoch_raised_at = self.base.now.elapsed;
        }
        self.change(ModernChange::Schedule(schedule));
    }

    /// Runs the assignor, and stores the targets that have changed.
    pub(super) fn assign(&mut self) {
        assert!(
            self.group.exists(),
            "a target assignment was computed for a group that doesn't exist"
        );
        let group = self.group.clone();
        let mut members: Vec<_> = group.members.iter().collect();
        members.sort_by_key(|(_, member)| (member.instance_id.is_none(), &member.instance_id));
        let spec = self.group_spec(&group, &members);
        if group.kind == GroupKind::Share {
            self.start_new_topics(&spec.topics);
            spec.topics.iter().for_each(|(id, count)| self.create_share_states(*id, *count));
        }
        let targets = preferred_assignor(group.kind, group.members.values()).assign(&spec);
        assert_eq!(
            targets.len(),
            members.len(),
            "the assignor didn't return one assignment for each member"
        );
        let assigned: usize = targets.iter().map(|target| 1 + target.len()).sum();
        let topics = spec.members.iter().map(|it| spec.subscriptions[it.subscription].len());
        let items = assigned + topics.sum::<usize>() / TOPICS_PER_ITEM;
        for (((member_id, _), spec), target) in members.iter().zip(&spec.members).zip(targets) {
            if target != *spec.previous {
                self.record(ModernRecord::Target(Arc::clone(member_id), Some(Arc::new(target))));
            }
        }
        let (epoch, timestamp_ms) = (group.group_epoch(), self.base.now.wall_ms);
        let notes = match group.kind {
            GroupKind::Consumer => self.base.notes(
                &group.subscription(),
                || group.common_topics(),
                |_| self.group.target_partitions().collect(),
            ),
            GroupKind::Share => None,
        };
        self.record(ModernRecord::TargetEpoch(Some(TargetEpoch { epoch, timestamp_ms, notes })));
        let pause = assignment_pause(items);
        let next_assignment_at = self.base.after(pause.min(self.timing.assignment_interval));
        let schedule = AssignmentSchedule { next_assignment_at, ..group.schedule };
        self.change(ModernChange::Schedule(schedule));
    }

    fn group_spec<'g>(
        &self,
        group: &'g ModernGroup,
        members: &[(&'g Arc<str>, &'g Arc<MemberSubscription>)],
    ) -> GroupSpec<'g> {
        let mut topics: Vec<_> = self.subscribed_topics().collect();
        topics.sort_unstable();
        let index_of = |name: &Arc<str>| topics.binary_search(&self.metadata.topic(name)?).ok();
        let (mut subscriptions, mut known) = (Vec::new(), BTreeMap::new());
        let mut by_address = BTreeMap::new();
        let members = members.iter().map(|&(member_id, member)| {
            let add = || {
                let mut indexes: Vec<_> = group.topics_of(member).filter_map(index_of).collect();
                indexes.sort_unstable();
                indexes.dedup();
                subscriptions.push(indexes);
                subscriptions.len() - 1
            };
            // Comparing the names of each member's topics would take longer than the assignor.
            let subscription =
                by_address.entry((Arc::as_ptr(&member.topics), &member.pattern)).or_insert_with(
                    || *known.entry((&member.topics, &member.pattern)).or_insert_with(add),
                );
            let previous = group.targets.get(member_id).map_or(&NO_PARTITIONS, Arc::as_ref);
            MemberSpec { subscription: *subscription, previous }
        });
        let members = members.collect();
        GroupSpec { topics, subscriptions, members }
    }

    fn subscribed_topics(&self) -> impl Iterator<Item = (TopicId, i32)> {
        self.group.index.topics.keys().filter_map(|name| self.metadata.topic(name))
    }
}

impl ModernGroup {
    /// Returns the topics that a member subscribes to, by name or by pattern.
    pub(super) fn topics_of<'a>(
        &'a self,
        member: &'a MemberSubscription,
    ) -> impl Iterator<Item = &'a Arc<str>> {
        let resolved = member.pattern.as_ref().and_then(|pattern| self.patterns.get(pattern));
        member.topics.iter().chain(resolved.into_iter().flat_map(|it| &it.topics))
    }
}

/// Returns the assignor that most members name.
pub(super) fn preferred_assignor<'a>(
    kind: GroupKind,
    members: impl Iterator<Item = &'a Arc<MemberSubscription>>,
) -> Assignor {
    if kind == GroupKind::Share {
        return Assignor::Simple;
    }
    let (mut range, mut uniform) = (0, 0);
    for name in members.filter_map(|member| member.assignor.as_deref()) {
        range += usize::from(name == Assignor::Range.name());
        uniform += usize::from(name == Assignor::Uniform.name());
    }
    if range > uniform { Assignor::Range } else { Assignor::Uniform }
}

pub(crate) fn assignment_pause(items: usize) -> Duration {
    PAUSE_PER_ITEM * u32::try_from(items).unwrap_or(u32::MAX)
}

/// Hashes what an assignor knows of a member. A static member's id is left out, so that its restart
/// causes no rebalance.
pub(super) fn member_hash(member_id: &str, member: &MemberSubscription) -> u64 {
    let dynamic_id = member.instance_id.is_none().then_some(member_id);
    let optional = [&member.instance_id, &member.pattern, &member.assignor].map(Option::as_deref);
    let fields = optional.into_iter().chain([dynamic_id]).map(Option::unwrap_or_default);
    hash(fields.chain(member.topics.iter().map(Arc::as_ref)).map(str::as_bytes))
}

pub(super) fn pattern_hash(pattern: &Arc<str>, resolved: &ResolvedPattern) -> u64 {
    hash([pattern].into_iter().chain(&resolved.topics).map(|text| text.as_bytes()))
}

/// FNV-1a, with a shift after each step so that high bits affect low ones. The result is stored, so
/// the standard library's hasher, which may change, won't do.
pub(crate) fn hash<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> u64 {
    let bytes = parts.into_iter().flat_map(|part| part.iter().chain(&[0xff; 2]));
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        let hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        hash ^ (hash >> 29)
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_stored_hash_is_the_same_in_every_release() {
        assert_eq!(super::hash([&b"orders"[..]]), 0xd91c_17b3_7aaf_05a1);
    }
}
