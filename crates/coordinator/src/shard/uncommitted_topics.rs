//! Counts a group's assigned partitions in the topics in which it has never committed.

use std::collections::BTreeMap;

use tidelog_types::TopicId;

use super::group_entry::{GroupEntry, TypedGroup};
use crate::ClusterMetadata;
use crate::group::modern::named_partitions;
use crate::group::subscription::Subscription;

/// A group's counts. The memory estimate of its members' subscriptions covers them.
#[derive(Debug, Clone, Default, Eq)]
pub(super) struct UncommittedTopics {
    /// The time of the first known assignment, in milliseconds since the epoch.
    pub(super) since_ms: Option<i64>,
    topics: BTreeMap<TopicId, AssignedCounts>,
    /// The counts of a shard that is loading, and so has no metadata yet.
    loaded: BTreeMap<AssignedTopic, AssignedCounts>,
}

/// How many of a topic's partitions are old or were assigned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct AssignedCounts {
    /// The count before the current assignment. It follows `current`, or a group that never commits
    /// would read an added partition again after each rebalance.
    previous: i32,
    current: i32,
}

/// A topic in a stored assignment.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum AssignedTopic {
    Name(String),
    Id(TopicId),
}

/// Compaction removes earlier assignments, so the comparison of shards ignores the counts.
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

    /// A Streams group may have more tasks than one of its topics has partitions (`count`).
    fn loaded_counts(&self, name: &str, id: TopicId, count: i32) -> Option<AssignedCounts> {
        let by_name = || self.loaded.get(&AssignedTopic::Name(name.to_owned()));
        let it = self.loaded.get(&AssignedTopic::Id(id)).or_else(by_name)?;
        Some(AssignedCounts { previous: it.previous.min(count), current: it.current.min(count) })
    }
}

impl GroupEntry {
    /// Notes that the group has a new assignment, or has lost its last member.
    pub(super) fn on_assignment(
        &mut self,
        group_id: &str,
        metadata: &dyn ClusterMetadata,
        time_ms: Option<i64>,
    ) {
        let since_ms = self.uncommitted.since_ms.or(time_ms);
        let empty = UncommittedTopics { since_ms, ..UncommittedTopics::default() };
        let before = std::mem::replace(&mut self.uncommitted, empty);
        if metadata.version() == 0 {
            self.uncommitted.loaded = self.counts_without_metadata(&before);
        } else if self.member_count() > 0 {
            self.uncommitted.topics = self.counts(&before, group_id, metadata);
        }
    }

    /// Counts a member's target during loading. A static member's restart stores it again, so after
    /// compaction it follows its assignment. Its partitions must not look added.
    pub(super) fn on_loaded_target(&mut self) {
        if self.is_classic() {
            return;
        }
        for (topic, count) in self.stored_counts() {
            if count > self.uncommitted.loaded.get(&topic).map_or(0, |counts| counts.current) {
                self.uncommitted.loaded.insert(topic, unchanged(count));
            }
        }
    }

    fn counts(
        &self,
        before: &UncommittedTopics,
        group_id: &str,
        metadata: &dyn ClusterMetadata,
    ) -> BTreeMap<TopicId, AssignedCounts> {
        let mut topics = BTreeMap::new();
        let Ok(Subscription::Topics(subscribed)) = self.protected_topics() else { return topics };
        let rule = metadata.group_config(group_id).consumer_read_from_start;
        for name in subscribed.iter().filter(|name| self.offsets.notes(name).is_none()) {
            let Some((id, count)) = metadata.topic(name) else { continue };
            let counts = match before.topics.get(&id) {
                Some(counts) => unchanged(counts.current),
                None if self.is_new_topic(id, rule) => unchanged(0),
                None => before.loaded_counts(name, id, count).unwrap_or(unchanged(count)),
            };
            topics.insert(id, counts);
        }
        if topics.is_empty() {
            return topics;
        }
        for id in self.assigned_partitions(metadata) {
            if let Some(counts) = topics.get_mut(&id.topic_id) {
                counts.current = counts.current.max(id.partition.saturating_add(1));
            }
        }
        topics
    }

    /// The first assignment of a topic shows how many partitions it had then.
    fn counts_without_metadata(
        &self,
        before: &UncommittedTopics,
    ) -> BTreeMap<AssignedTopic, AssignedCounts> {
        let counts = self.stored_counts().into_iter().filter_map(|(topic, count)| {
            let previous = before.loaded.get(&topic).map_or(count, |counts| counts.current);
            let counts = AssignedCounts { previous, current: previous.max(count) };
            (previous > 0).then_some((topic, counts))
        });
        counts.collect()
    }

    /// Returns each topic's count in the stored assignment, or 0 if a Streams group isn't ready.
    fn stored_counts(&self) -> BTreeMap<AssignedTopic, i32> {
        let mut counts = BTreeMap::new();
        let mut add = |topic, index: i32| {
            let count = counts.entry(topic).or_default();
            *count = index.saturating_add(1).max(*count);
        };
        // Compaction may have removed a part of an outdated target.
        match self.typed() {
            TypedGroup::Modern(group) if !group.is_assigning() => {
                for id in group.target_partitions() {
                    add(AssignedTopic::Id(id.topic_id), id.partition);
                }
            }
            TypedGroup::Streams(group) if !group.is_assigning() => {
                for (name, task) in group.highest_tasks() {
                    add(AssignedTopic::Name(name.to_owned()), task.unwrap_or(-1));
                }
            }
            TypedGroup::Classic(group) if group.uses_consumer_protocol() => {
                let protocol = group.protocol_name.as_deref().unwrap_or_default();
                (group.members.values())
                    .flat_map(|it| named_partitions(&it.metadata(protocol), &it.assignment))
                    .filter(|(name, _)| self.offsets.notes(name).is_none())
                    .filter_map(|(name, indexes)| Some((name, *indexes.iter().max()?)))
                    .for_each(|(name, index)| add(AssignedTopic::Name(name), index));
            }
            _ => {}
        }
        counts
    }
}

fn unchanged(count: i32) -> AssignedCounts {
    AssignedCounts { previous: count, current: count }
}
