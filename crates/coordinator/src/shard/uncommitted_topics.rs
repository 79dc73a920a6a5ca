//! Counts a group's assigned partitions in the topics in which it has never committed.

use std::collections::BTreeMap;

use tidelog_types::TopicId;

use super::GroupEntry;
use crate::ClusterMetadata;
use crate::group::modern::named_partitions;
use crate::group::subscription::Subscription;

/// It takes less memory than the members' subscriptions, whose estimate covers it.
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
    /// Before the current assignment. A group that never commits would otherwise read an added
    /// partition again after each rebalance.
    previous: i32,
    current: i32,
}

/// A topic in a stored assignment.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum AssignedTopic {
    Name(String),
    Id(TopicId),
}

/// Compaction removes earlier assignments, so this is no difference between two shards.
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

    fn loaded_counts(&self, name: &str, id: TopicId) -> Option<AssignedCounts> {
        let by_name = || self.loaded.get(&AssignedTopic::Name(name.to_owned()));
        self.loaded.get(&AssignedTopic::Id(id)).or_else(by_name).copied()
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

    fn counts(
        &self,
        before: &UncommittedTopics,
        group_id: &str,
        metadata: &dyn ClusterMetadata,
    ) -> BTreeMap<TopicId, AssignedCounts> {
        let mut topics = BTreeMap::new();
        let Ok(Subscription::Topics(subscribed)) = self.protected_topics() else { return topics };
        let rule = metadata.group_config(group_id).consumer_read_from_start;
        let unchanged = |count| AssignedCounts { previous: count, current: count };
        for name in subscribed.iter().filter(|name| self.offsets.notes(name).is_none()) {
            let Some((id, count)) = metadata.topic(name) else { continue };
            let counts = match before.topics.get(&id) {
                Some(counts) => unchanged(counts.current),
                None if self.is_new_topic(id, rule) => unchanged(0),
                None => before.loaded_counts(name, id).unwrap_or(unchanged(count)),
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
        let mut assigned: BTreeMap<AssignedTopic, i32> = BTreeMap::new();
        for (topic, index) in self.stored_indexes() {
            let count = assigned.entry(topic).or_default();
            *count = index.saturating_add(1).max(*count);
        }
        let counts = assigned.into_iter().map(|(topic, count)| {
            let previous = before.loaded.get(&topic).map_or(count, |counts| counts.current);
            (topic, AssignedCounts { previous, current: previous.max(count) })
        });
        counts.collect()
    }

    /// Returns assigned partitions, among which is the highest of each topic.
    fn stored_indexes(&self) -> Vec<(AssignedTopic, i32)> {
        if let Some(group) = self.modern() {
            // Compaction may have removed a part of an outdated target.
            let targets = group.target_partitions().filter(|_| !group.is_assigning());
            return targets.map(|id| (AssignedTopic::Id(id.topic_id), id.partition)).collect();
        }
        let protocol = self.group.protocol_name.as_deref().unwrap_or_default();
        let members = self.group.members.values().filter(|_| self.group.uses_consumer_protocol());
        members
            .flat_map(|it| named_partitions(&it.metadata(protocol), &it.assignment))
            .filter(|(name, _)| self.offsets.notes(name).is_none())
            .filter_map(|(name, indexes)| Some((AssignedTopic::Name(name), *indexes.iter().max()?)))
            .collect()
    }
}
