//! Counts a group's assigned partitions in the topics in which it has never committed.
//!
//! Each assignment's record has the counts, so the next coordinator needs no earlier record.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tidelog_types::{TopicId, TopicIdPartition, group_config::ReadFromStart};

use super::{GroupShard, GroupSummary, group_entry::GroupEntry};
use crate::ClusterMetadata;
use crate::group::modern::named_partitions;
use crate::group::subscription::Subscription;
use crate::record::{AssignedCounts, AssignmentNotes, modern::TargetEpoch};

/// A group's counts. The memory estimate of its members' subscriptions covers them.
#[derive(Debug, Clone, Default, Eq)]
pub(super) struct UncommittedTopics {
    /// The time of the first known assignment, in milliseconds since the epoch.
    pub(super) since_ms: Option<i64>,
    /// The time of the latest assignment.
    pub(super) assigned_ms: Option<i64>,
    topics: BTreeMap<TopicId, AssignedCounts>,
}

/// Some assignments have no notes, so the comparison of shards ignores the counts.
impl PartialEq for UncommittedTopics {
    fn eq(&self, _: &UncommittedTopics) -> bool {
        true
    }
}

impl UncommittedTopics {
    /// Returns the index from which no earlier assignment had a topic's partitions.
    pub(super) fn first_added(&self, topic_id: TopicId) -> Option<i32> {
        self.topics.get(&topic_id).map(|counts| counts.previous)
    }
}

impl TargetEpoch {
    /// Returns this assignment without added partitions, if it has any. A static member restarts
    /// without a new assignment, and would otherwise read them from the start each time.
    pub(crate) fn without_added(&self) -> Option<TargetEpoch> {
        let mut notes = self.notes.clone()?;
        Arc::make_mut(&mut notes).topics.values_mut().for_each(|it| *it = unchanged(it.current));
        Some(TargetEpoch { notes: Some(notes), ..*self }).filter(|it| it != self)
    }
}

impl<'a> GroupSummary<'a> {
    /// Returns the topic and the index of each partition that is assigned to a member.
    pub fn assigned_partitions(&self) -> impl Iterator<Item = (&'a str, i32)> + use<'a> {
        let GroupSummary { entry, metadata, .. } = *self;
        let assigned = entry.assigned_partitions(&**metadata).into_iter();
        assigned.filter_map(|id| Some((metadata.topic_name(id.topic_id)?, id.partition)))
    }

    /// Returns the topics that any member is known to subscribe to.
    #[must_use]
    pub fn subscribed_topics(&self) -> BTreeSet<String> {
        self.entry.subscribed_topics()
    }

    /// Returns the time of the latest assignment, in milliseconds since the epoch.
    #[must_use]
    pub fn assigned_ms(&self) -> Option<i64> {
        self.entry.uncommitted.assigned_ms
    }
}

impl GroupShard {
    /// Returns the notes for a group's next assignment, if it needs any. `common` returns the
    /// topics that all members subscribe to.
    pub(crate) fn assignment_notes(
        &self,
        group_id: &str,
        subscription: &Subscription,
        common: impl FnOnce() -> BTreeSet<String>,
        assigned: impl FnOnce(&dyn ClusterMetadata) -> Vec<TopicIdPartition>,
        now_ms: i64,
    ) -> Option<Arc<AssignmentNotes>> {
        let unknown = GroupEntry::default();
        let entry = self.groups.get(group_id).unwrap_or(&unknown);
        let topics = entry.next_counts(group_id, &*self.metadata, subscription, common, assigned);
        let since_ms = entry.uncommitted.since_ms.unwrap_or(now_ms);
        (!topics.is_empty()).then(|| Arc::new(AssignmentNotes { since_ms, topics }))
    }

    /// Notes that a group has a new assignment, or has lost its last member.
    pub(super) fn on_assignment(
        &mut self,
        group_id: &str,
        time_ms: Option<i64>,
        notes: Option<&AssignmentNotes>,
    ) {
        let Some(entry) = self.groups.get_mut(group_id) else { return };
        entry.uncommitted.assigned_ms = time_ms;
        if let Some(AssignmentNotes { since_ms, topics }) = notes.cloned() {
            entry.uncommitted.since_ms = Some(since_ms);
            entry.uncommitted.topics = topics;
        } else {
            entry.uncommitted.since_ms = entry.uncommitted.since_ms.or(time_ms);
            entry.count_in_memory(group_id, &*self.metadata);
        }
    }
}

impl GroupEntry {
    /// Counts a loaded assignment that was stored without notes.
    pub(super) fn on_first_metadata(&mut self, group_id: &str, metadata: &dyn ClusterMetadata) {
        if self.uncommitted.topics.is_empty() && self.member_count() > 0 {
            self.uncommitted.topics = self.classic_counts(metadata);
            self.count_in_memory(group_id, metadata);
        }
    }

    fn count_in_memory(&mut self, group_id: &str, metadata: &dyn ClusterMetadata) {
        let subscription = self.protected_topics().unwrap_or(Subscription::Unknown);
        let common = || self.common_topics();
        self.uncommitted.topics =
            self.next_counts(group_id, metadata, &subscription, common, |it| {
                self.assigned_partitions(it)
            });
    }

    fn next_counts(
        &self,
        group_id: &str,
        metadata: &dyn ClusterMetadata,
        subscription: &Subscription,
        common: impl FnOnce() -> BTreeSet<String>,
        assigned: impl FnOnce(&dyn ClusterMetadata) -> Vec<TopicIdPartition>,
    ) -> BTreeMap<TopicId, AssignedCounts> {
        let mut topics = BTreeMap::new();
        let Subscription::Topics(subscribed) = subscription else { return topics };
        let rule = metadata.group_config(group_id).consumer_read_from_start;
        let common = LazyCell::new(common);
        let is_new = |id| {
            rule == ReadFromStart::NewTopics
                && self.is_new_topic(id, |other| common.contains(other))
        };
        for name in subscribed.iter().filter(|name| self.offsets.notes(name).is_none()) {
            let Some((id, count)) = metadata.topic(name) else { continue };
            let previous = match self.uncommitted.topics.get(&id) {
                Some(counts) => counts.current,
                None if is_new(id) => 0,
                None => count,
            };
            topics.insert(id, unchanged(previous));
        }
        // A group that commits keeps its counts until its first commit in each topic.
        if topics.is_empty() || !self.offsets.is_empty() {
            return topics;
        }
        for id in assigned(metadata) {
            if let Some(counts) = topics.get_mut(&id.topic_id) {
                counts.current = counts.current.max(id.partition.saturating_add(1));
            }
        }
        topics
    }

    /// Returns the counts that a classic assignment shows. Those of the other types prove nothing,
    /// because they span several records, of which some may be deleted already.
    fn classic_counts(&self, metadata: &dyn ClusterMetadata) -> BTreeMap<TopicId, AssignedCounts> {
        let mut topics = BTreeMap::new();
        let protocol = self.group.protocol_name.as_deref().unwrap_or_default();
        for member in self.group.members.values().filter(|_| self.is_classic()) {
            let named = named_partitions(&member.metadata(protocol), &member.assignment);
            for (name, indexes) in named {
                let Some((id, count)) = metadata.topic(&name) else { continue };
                for index in indexes.into_iter().filter(|index| (0..count).contains(index)) {
                    let counts = topics.entry(id).or_insert(unchanged(0));
                    *counts = unchanged(counts.current.max(index + 1));
                }
            }
        }
        topics
    }
}

fn unchanged(count: i32) -> AssignedCounts {
    AssignedCounts { previous: count, current: count }
}
