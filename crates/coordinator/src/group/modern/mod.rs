//! The state of one consumer group (KIP-848) or share group (KIP-932).
//!
//! The state is the latest value of each key, and indexes that only count. So records can be
//! replayed in any order, as compaction requires. The maps are persistent, so a copy is cheap.

mod classic_members;
mod consumer_protocol;
pub(crate) mod describe;
mod heartbeat;
mod migration;
mod offset_validation;
mod patterns;
mod planner;
mod reconciliation;
mod share_state;
mod target_assignment;

use std::sync::Arc;
use std::time::Duration;

use imbl::OrdMap;
use tidelog_types::{TopicIdPartition, share_messages::ShareSnapshot};

use self::target_assignment::{member_hash, pattern_hash};
pub(crate) use self::{
    consumer_protocol::{
        claims_partitions, classic_partitions, empty_assignment, named_partitions,
    },
    heartbeat::{HEARTBEATS_PER_SESSION, WAITING_MAX, check_heartbeat},
    planner::ModernPlanner,
    target_assignment::{FIRST_EPOCH, assignment_pause, hash},
};
use super::member_deadlines::{MemberDeadlines, MemberTimeouts};
use crate::memory_estimate::{MODERN_GROUP_BYTES, modern_record_bytes};
use crate::modern_request::{GroupKind, Partitions};
use crate::record::modern::{
    CurrentAssignment, GroupEpoch, MemberSubscription, ModernRecord, ResolvedPattern, TargetEpoch,
};

/// A consumer group or a share group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ModernGroup {
    pub(crate) kind: GroupKind,
    epoch: Option<GroupEpoch>,
    target_epoch: Option<TargetEpoch>,
    members: OrdMap<Arc<str>, Arc<MemberSubscription>>,
    targets: OrdMap<Arc<str>, Arc<Partitions>>,
    assignments: OrdMap<Arc<str>, Arc<CurrentAssignment>>,
    patterns: OrdMap<Arc<str>, Arc<ResolvedPattern>>,
    pub(crate) share_states: OrdMap<TopicIdPartition, Arc<ShareSnapshot>>,
    index: GroupIndex,
    deadlines: MemberDeadlines,
    schedule: AssignmentSchedule,
    pattern_checks: OrdMap<Arc<str>, PatternCheck>,
}

/// The counts and sums over a group's records.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct GroupIndex {
    /// The static members, as `(instance id, member id)`.
    instances: Counts<(Arc<str>, Arc<str>)>,
    /// The owners of each partition of a consumer group. A load can pass through a state with two.
    owners: Counts<TopicIdPartition>,
    /// The members and patterns that name each topic.
    topics: Counts<Arc<str>>,
    /// The members that subscribe to each pattern.
    pattern_users: Counts<Arc<str>>,
    /// The classic members that support each protocol.
    classic_protocols: Counts<Arc<str>>,
    classic_members: usize,
    /// The hashes of all members and patterns, combined by exclusive or.
    subscriptions_hash: u64,
    memory_bytes: usize,
}

/// A multiset.
type Counts<K> = OrdMap<K, usize>;

/// An in-memory change to a modern group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ModernChange {
    Timeouts(Arc<str>, MemberTimeouts),
    Schedule(AssignmentSchedule),
    PatternCheck(Arc<str>, PatternCheck),
}

/// When a group last changed, and when it may run its assignor again.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct AssignmentSchedule {
    /// The metadata version and the subscriptions' hash that the group epoch was last checked for.
    checked: Option<(u64, u64)>,
    epoch_raised_at: Duration,
    next_assignment_at: Duration,
}

/// How current a pattern's topics are.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PatternCheck {
    metadata_version: u64,
    /// The member with whose rights they were found. It is unknown after a load.
    resolved_for: Option<Arc<str>>,
    resolved_at: Duration,
    next_check_at: Duration,
}

impl ModernGroup {
    pub(crate) fn new(kind: GroupKind) -> ModernGroup {
        ModernGroup {
            kind,
            epoch: None,
            target_epoch: None,
            members: OrdMap::new(),
            targets: OrdMap::new(),
            assignments: OrdMap::new(),
            patterns: OrdMap::new(),
            share_states: OrdMap::new(),
            index: GroupIndex::default(),
            deadlines: MemberDeadlines::default(),
            schedule: AssignmentSchedule::default(),
            pattern_checks: OrdMap::new(),
        }
    }

    /// Returns whether the group has an epoch. Without one, its records are the remains of a
    /// creation, conversion or deletion that a crash interrupted.
    pub(crate) fn exists(&self) -> bool {
        self.epoch.is_some()
    }

    pub(crate) fn has_records(&self) -> bool {
        self.index.memory_bytes > 0
    }

    pub(crate) fn member_count(&self) -> usize {
        self.members.len()
    }

    pub(crate) fn has_member(&self, member_id: &str) -> bool {
        self.members.contains_key(member_id)
    }

    pub(crate) fn member_ids(&self) -> impl Iterator<Item = &Arc<str>> {
        self.members.keys()
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        if self.has_records() { MODERN_GROUP_BYTES + self.index.memory_bytes } else { 0 }
    }

    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        self.deadlines.earliest()
    }

    /// Returns the tombstones of all records. The first one ends the group.
    pub(crate) fn tombstones(&self) -> impl Iterator<Item = ModernRecord> {
        use ModernRecord as R;
        let epochs = [
            self.epoch.map(|_| R::Epoch(None)),
            self.target_epoch.as_ref().map(|_| R::TargetEpoch(None)),
        ];
        (epochs.into_iter().flatten())
            .chain(self.members.keys().map(|id| R::Member(id.clone(), None)))
            .chain(self.targets.keys().map(|id| R::Target(id.clone(), None)))
            .chain(self.assignments.keys().map(|id| R::Assignment(id.clone(), None)))
            .chain(self.patterns.keys().map(|pattern| R::Pattern(pattern.clone(), None)))
            .chain(self.share_states.keys().map(|id| R::ShareState(*id, None)))
    }

    pub(crate) fn replay(&mut self, record: &ModernRecord) {
        use {ModernRecord as R, std::mem::replace};
        let replaced = match record {
            R::Epoch(value) => R::Epoch(replace(&mut self.epoch, *value)),
            R::TargetEpoch(value) => R::TargetEpoch(replace(&mut self.target_epoch, value.clone())),
            R::Member(id, value) => R::Member(id.clone(), set(&mut self.members, id, value)),
            R::Target(id, value) => R::Target(id.clone(), set(&mut self.targets, id, value)),
            R::Assignment(id, value) => {
                R::Assignment(id.clone(), set(&mut self.assignments, id, value))
            }
            R::Pattern(id, value) => R::Pattern(id.clone(), set(&mut self.patterns, id, value)),
            R::ShareState(id, value) => R::ShareState(*id, set(&mut self.share_states, id, value)),
        };
        self.index.add(self.kind, record, 1);
        self.index.add(self.kind, &replaced, -1);
        match record {
            R::Member(member_id, None) => self.deadlines.set(member_id, None),
            R::Pattern(pattern, None) => drop(self.pattern_checks.remove(pattern)),
            _ => {}
        }
    }

    pub(crate) fn apply(&mut self, change: &ModernChange) {
        match change {
            ModernChange::Timeouts(member_id, timeouts) => {
                assert!(
                    self.members.contains_key(member_id),
                    "a timeout was set for the unknown group member {member_id:?}"
                );
                self.deadlines.set(member_id, Some(*timeouts));
            }
            ModernChange::Schedule(schedule) => self.schedule = *schedule,
            ModernChange::PatternCheck(pattern, check) => {
                assert!(
                    self.patterns.contains_key(pattern),
                    "the group has no subscription regex {pattern:?}"
                );
                self.pattern_checks.insert(pattern.clone(), check.clone());
            }
        }
    }

    fn group_epoch(&self) -> i32 {
        self.epoch.unwrap_or_default().epoch
    }

    fn assignment_epoch(&self) -> i32 {
        self.target_epoch.as_ref().map_or(0, |it| it.epoch)
    }

    /// Returns whether the target assignment is older than the group's members or topics.
    fn is_assigning(&self) -> bool {
        self.assignment_epoch() != self.group_epoch()
    }

    fn assignment_of(&self, member_id: &str) -> Arc<CurrentAssignment> {
        self.assignments.get(member_id).cloned().unwrap_or_default()
    }

    fn target_of(&self, member_id: &str) -> Arc<Partitions> {
        self.targets.get(member_id).cloned().unwrap_or_default()
    }

    /// Returns the id of the member with this instance id.
    fn static_member(&self, instance_id: &str) -> Option<Arc<str>> {
        let first: (Arc<str>, Arc<str>) = (instance_id.into(), Arc::default());
        let ((found, member_id), _) = self.index.instances.range(first..).next()?;
        (**found == *instance_id).then(|| member_id.clone())
    }
}

impl GroupIndex {
    /// Counts a record with a `sign` of 1, and discounts it with -1.
    fn add(&mut self, kind: GroupKind, record: &ModernRecord, sign: isize) {
        add(&mut self.memory_bytes, sign * modern_record_bytes(record).cast_signed());
        match record {
            ModernRecord::Member(member_id, Some(member)) => {
                let instance = member.instance_id.clone().map(|id| (id, member_id.clone()));
                count(&mut self.instances, &instance, sign);
                count(&mut self.topics, member.topics.iter(), sign);
                count(&mut self.pattern_users, &member.pattern, sign);
                if let Some(classic) = &member.classic {
                    let names = classic.protocols.iter().map(|(name, _)| name);
                    count(&mut self.classic_protocols, names, sign);
                    add(&mut self.classic_members, sign);
                }
                self.subscriptions_hash ^= member_hash(member_id, member);
            }
            ModernRecord::Pattern(pattern, Some(resolved)) => {
                count(&mut self.topics, &resolved.topics, sign);
                self.subscriptions_hash ^= pattern_hash(pattern, resolved);
            }
            ModernRecord::Assignment(_, Some(assignment)) if kind == GroupKind::Consumer => {
                count(&mut self.owners, assignment.owned(), sign);
            }
            _ => {}
        }
    }
}

/// Inserts or removes a value, and returns the previous one.
pub(super) fn set<K: Ord + Clone, V: Clone>(
    map: &mut OrdMap<K, V>,
    key: &K,
    value: &Option<V>,
) -> Option<V> {
    match value {
        Some(value) => map.insert(key.clone(), value.clone()),
        None => map.remove(key),
    }
}

fn count<'a, K: Ord + Clone + 'a>(
    counts: &mut Counts<K>,
    keys: impl IntoIterator<Item = &'a K>,
    sign: isize,
) {
    for key in keys {
        let mut count = counts.get(key).copied().unwrap_or(0);
        add(&mut count, sign);
        set(counts, key, &(count > 0).then_some(count));
    }
}

fn add(sum: &mut usize, amount: isize) {
    *sum = sum.checked_add_signed(amount).expect("a group's counter must not become negative");
}
