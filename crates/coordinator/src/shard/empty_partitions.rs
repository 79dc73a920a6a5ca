//! Remembers the partitions that a group found empty, so that it reads their first records.
//!
//! Some clients commit only partitions that had records. Only a partition's leader knows whether it
//! is empty, so the broker looks that up: during an OffsetFetch, and periodically.
//!
//! A group may never commit in one of its topics, and would read that again at each rebalance. The
//! same lookups detect this, and its client then decides where it starts there.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tidelog_types::{ErrorCode, TopicId, TopicIdPartition, group_config::ReadFromStart};

use super::added_partitions::add_in_order;
use super::{GroupEntry, GroupShard, GroupSummary, Planned};
use crate::ClusterMetadata;
use crate::group::offsets;
use crate::memory_estimate::{EMPTY_PARTITION_BYTES, TOPIC_BYTES};
use crate::record::{GroupRecord, TopicStart};
use crate::request::{FetchOffsets, FetchedOffset, GroupResponse, LogContent, Now, RequestId};

/// How long a stable group may commit in other topics before its first commit in one that has
/// records. This is Kafka's default for `max.poll.interval.ms`.
const FIRST_COMMIT_TIMEOUT_MS: i64 = 5 * 60 * 1_000;

/// A group's [`TopicStart`] records.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct TopicStarts {
    topics: BTreeMap<TopicId, Arc<TopicStart>>,
    memory_bytes: usize,
}

impl TopicStarts {
    pub(super) fn replay(&mut self, topic_id: TopicId, value: Option<&Arc<TopicStart>>) {
        let before = match value {
            Some(value) => self.topics.insert(topic_id, Arc::clone(value)),
            None => self.topics.remove(&topic_id),
        };
        self.memory_bytes += value.map_or(0, |start| memory_bytes(start));
        self.memory_bytes -= before.map_or(0, |start| memory_bytes(&start));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.topics.is_empty()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    pub(super) fn has_lost_offsets(&self, topic_id: TopicId) -> bool {
        self.topics.get(&topic_id).is_some_and(|start| start.has_lost_offsets)
    }

    /// Returns the tombstones for the records of the selected topics.
    pub(super) fn tombstones(
        &self,
        group_id: &Arc<str>,
        selects: impl Fn(TopicId) -> bool,
    ) -> Vec<GroupRecord> {
        let selected = self.topics.keys().filter(|topic_id| selects(**topic_id));
        selected.map(|topic_id| record(group_id, *topic_id, None)).collect()
    }

    fn was_empty(&self, topic_id: TopicId, partition: i32) -> bool {
        self.topics.get(&topic_id).is_some_and(|start| start.empty_partitions.contains(&partition))
    }
}

impl GroupSummary<'_> {
    /// Returns the subscribed partitions without an offset for which the group needs a
    /// [`crate::GroupRequest::ReportLogs`].
    #[must_use]
    pub fn partitions_to_look_up(&self) -> Vec<TopicIdPartition> {
        let GroupSummary { group_id, entry, metadata, members, .. } = *self;
        let mut partitions = Vec::new();
        if members == 0 || !reads_empty_partitions(group_id, &**metadata) {
            return partitions;
        }
        for topic in entry.subscribed_topics() {
            let Some((topic_id, count)) = metadata.topic(&topic) else { continue };
            if entry.never_commits_in(&topic, topic_id) {
                continue;
            }
            let awaits_commit = entry.commits_only_elsewhere(&topic, topic_id);
            for partition in 0..count {
                if entry.offsets.get(&topic, partition).is_none()
                    && (awaits_commit || !entry.starts.was_empty(topic_id, partition))
                {
                    partitions.push(TopicIdPartition { topic_id, partition });
                }
            }
        }
        partitions
    }
}

impl GroupShard {
    /// Marks the subscribed partitions without an offset. One that was empty starts at its log
    /// start, unless the group has never committed. The caller must look up the others.
    pub(super) fn mark_empty(&self, entry: &GroupEntry, fetched: &mut [FetchedOffset]) {
        let subscribed = LazyCell::new(|| entry.subscribed_topics());
        let has_committed = !entry.offsets.is_empty();
        for fetched in fetched {
            let is_missing = fetched.offset.is_none() && fetched.error_code == ErrorCode::None;
            if !is_missing || !subscribed.contains(&*fetched.topic) {
                continue;
            }
            let Some((topic_id, count)) = self.metadata.topic(&fetched.topic) else {
                fetched.is_unknown = true;
                continue;
            };
            if !(0..count).contains(&fetched.partition)
                || entry.never_commits_in(&fetched.topic, topic_id)
            {
                continue;
            }
            fetched.topic_id = topic_id;
            if !entry.starts.was_empty(topic_id, fetched.partition) {
                fetched.may_be_empty = true;
                fetched.starts_if_empty = has_committed;
            } else if has_committed {
                fetched.needs_log_start = true;
            }
        }
    }

    /// Responds to [`crate::GroupRequest::FetchOffsetsWithStarts`].
    pub(super) fn fetch_with_starts(
        &self,
        request: &FetchOffsets,
    ) -> Result<Vec<FetchedOffset>, ErrorCode> {
        let mut fetched = self.fetch_offsets(request)?;
        if request.partitions.is_none()
            && let Some(entry) = self.groups.get(request.group_id.as_str())
        {
            let empty = entry.empty_partitions(&request.group_id, &*self.metadata);
            let starts = empty.into_iter().map(|(topic, id)| {
                let mut start =
                    offsets::fetch(Some(&entry.offsets), request, &topic.into(), id.partition);
                start.topic_id = id.topic_id;
                start.needs_log_start = start.error_code == ErrorCode::None;
                start
            });
            add_in_order(&mut fetched, starts);
        }
        Ok(fetched)
    }

    /// Stores what the leaders have reported. An empty partition counts even if its members have
    /// left since, because its leader may have been offline.
    pub(super) fn plan_logs(
        &self,
        id: RequestId,
        group_id: &str,
        logs: &[(TopicIdPartition, LogContent)],
        now: Now,
    ) -> Planned {
        let mut planned = self.respond(id, GroupResponse::LogsReported);
        let found = self.groups.get_key_value(group_id).filter(|(_, entry)| entry.has_group());
        let Some((group_id, entry)) = found else { return planned };
        for (topic_id, start) in entry.starts_after(logs, &*self.metadata, now) {
            let stored = entry.starts.topics.get(&topic_id).map(Arc::as_ref);
            if stored != Some(&start)
                && start.encoded_len_max() <= self.settings.group_record_bytes_max
            {
                let before = stored.map_or(0, memory_bytes);
                planned.growth.bytes += memory_bytes(&start).saturating_sub(before);
                planned = planned.with_records(vec![record(group_id, topic_id, Some(start))]);
            }
        }
        planned
    }

    /// Plans that the client decides again where the group starts in these topics, because offsets
    /// in them are deleted.
    pub(super) fn plan_lost_offsets(&self, group_id: &Arc<str>, topics: BTreeSet<&str>) -> Planned {
        let entry = &self.groups[group_id];
        let mut planned = Planned::default();
        for (topic_id, _) in topics.into_iter().filter_map(|topic| self.metadata.topic(topic)) {
            let stored = entry.starts.topics.get(&topic_id);
            let start = TopicStart { has_lost_offsets: true, ..TopicStart::default() };
            let is_needed = match stored {
                Some(stored) => **stored != start,
                None => entry.has_group() && entry.may_be_new(topic_id),
            };
            if is_needed {
                planned.growth.bytes += if stored.is_none() { TOPIC_BYTES } else { 0 };
                planned = planned.with_records(vec![record(group_id, topic_id, Some(start))]);
            }
        }
        planned
    }

    /// Returns the same records for a group's expired offsets, unless the group ends with them.
    pub(super) fn plan_expired_offsets(
        &self,
        group_id: &Arc<str>,
        tombstones: &[GroupRecord],
    ) -> Planned {
        let mut topics = BTreeSet::new();
        for tombstone in tombstones {
            let GroupRecord::OffsetCommit { topic, .. } = tombstone else {
                return Planned::default();
            };
            topics.insert(&**topic);
        }
        self.plan_lost_offsets(group_id, topics)
    }

    /// Returns the tombstones for the records of deleted topics, or of a deleted group.
    pub(super) fn stale_starts(&self, group_id: &Arc<str>, entry: &GroupEntry) -> Vec<GroupRecord> {
        let is_stale = |id| !entry.has_group() || self.metadata.topic_name(id).is_none();
        entry.starts.tombstones(group_id, is_stale)
    }
}

impl GroupEntry {
    /// Returns the partitions that start at their log start only because they were empty, each with
    /// its topic's name.
    pub(super) fn empty_partitions<'a>(
        &self,
        group_id: &str,
        metadata: &'a dyn ClusterMetadata,
    ) -> Vec<(&'a str, TopicIdPartition)> {
        let mut partitions = Vec::new();
        if self.offsets.is_empty() || !reads_empty_partitions(group_id, metadata) {
            return partitions;
        }
        for (&topic_id, start) in &self.starts.topics {
            let Some(topic) = metadata.topic_name(topic_id) else { continue };
            let count = metadata.topic(topic).map_or(0, |(_, count)| count);
            for &partition in start.empty_partitions.range(..count) {
                if self.offsets.get(topic, partition).is_none()
                    && !self.is_added(group_id, metadata, topic, partition)
                {
                    partitions.push((topic, TopicIdPartition { topic_id, partition }));
                }
            }
        }
        partitions
    }

    /// Returns whether the group has shown that it doesn't commit in a topic.
    pub(super) fn never_commits_in(&self, topic: &str, topic_id: TopicId) -> bool {
        self.starts.topics.get(&topic_id).is_some_and(|start| start.is_never_committed)
            && !self.has_committed_in(topic, topic_id)
    }

    /// Returns the new values of the topics that these reports may change.
    fn starts_after(
        &self,
        logs: &[(TopicIdPartition, LogContent)],
        metadata: &dyn ClusterMetadata,
        now: Now,
    ) -> BTreeMap<TopicId, TopicStart> {
        let subscribed = LazyCell::new(|| self.subscribed_topics());
        let is_stable = LazyCell::new(|| self.state() == "Stable");
        let stored = |topic_id| {
            self.starts.topics.get(&topic_id).map(Arc::as_ref).cloned().unwrap_or_default()
        };
        let mut starts = BTreeMap::new();
        let mut unread_topics = BTreeSet::new();
        for &(TopicIdPartition { topic_id, partition }, content) in logs {
            let Some(topic) = metadata.topic_name(topic_id) else { continue };
            if self.never_commits_in(topic, topic_id) {
                continue;
            }
            let was_empty = self.starts.was_empty(topic_id, partition);
            match content {
                LogContent::Empty if was_empty => {}
                LogContent::Empty => {
                    let start = starts.entry(topic_id).or_insert_with(|| stored(topic_id));
                    start.empty_partitions.insert(partition);
                }
                LogContent::Records => {
                    let first_added = self.uncommitted.first_added(topic_id);
                    let is_added = first_added.is_some_and(|first| partition >= first);
                    if (was_empty || is_added)
                        && self.commits_only_elsewhere(topic, topic_id)
                        && subscribed.contains(topic)
                    {
                        unread_topics.insert(topic_id);
                    }
                }
            }
        }
        for topic_id in unread_topics {
            let start = starts.entry(topic_id).or_insert_with(|| stored(topic_id));
            let found_ms = *start.records_found_ms.get_or_insert(now.wall_ms);
            // After a rebalance, the new owner needs time for its first commit.
            let since_ms = found_ms.max(self.uncommitted.assigned_ms.unwrap_or(now.wall_ms));
            let committed_for_ms = self.offsets.last_commit_ms.saturating_sub(since_ms);
            if committed_for_ms > FIRST_COMMIT_TIMEOUT_MS && *is_stable {
                start.is_never_committed = true;
                start.empty_partitions.clear();
            }
        }
        starts
    }

    fn commits_only_elsewhere(&self, topic: &str, topic_id: TopicId) -> bool {
        !self.offsets.is_empty() && !self.has_committed_in(topic, topic_id)
    }

    fn has_committed_in(&self, topic: &str, topic_id: TopicId) -> bool {
        self.offsets.of_topic(topic, topic_id).next().is_some()
    }
}

fn reads_empty_partitions(group_id: &str, metadata: &dyn ClusterMetadata) -> bool {
    metadata.group_config(group_id).consumer_read_from_start == ReadFromStart::NewTopics
}

fn record(group_id: &Arc<str>, topic_id: TopicId, value: Option<TopicStart>) -> GroupRecord {
    GroupRecord::TopicStart { group_id: Arc::clone(group_id), topic_id, value: value.map(Arc::new) }
}

fn memory_bytes(start: &TopicStart) -> usize {
    TOPIC_BYTES + start.empty_partitions.len() * EMPTY_PARTITION_BYTES
}
