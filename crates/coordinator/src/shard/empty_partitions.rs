//! Remembers the partitions that a group found empty, so that it reads their first records.
//!
//! Some clients commit only partitions that had records. Only a partition's leader knows whether it
//! is empty, so the handler of OffsetFetch looks that up, and reports it before it responds.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tidelog_types::{ErrorCode, TopicId, TopicIdPartition};

use super::{GroupEntry, GroupShard, Planned};
use crate::memory_estimate::{EMPTY_PARTITION_BYTES, TOPIC_BYTES};
use crate::record::{GroupRecord, TopicStart};
use crate::request::{FetchedOffset, GroupResponse, RequestId};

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

impl GroupShard {
    /// Marks the subscribed partitions without an offset. One that was empty starts at its log
    /// start, unless the group has never committed. The caller must look up the others.
    pub(super) fn mark_empty(&self, entry: &GroupEntry, fetched: &mut [FetchedOffset]) {
        let subscribed = LazyCell::new(|| entry.subscribed_topics());
        for fetched in fetched {
            let is_missing = fetched.offset.is_none() && fetched.error_code == ErrorCode::None;
            if !is_missing || !subscribed.contains(&fetched.topic) {
                continue;
            }
            let Some((topic_id, count)) = self.metadata.topic(&fetched.topic) else {
                fetched.is_unknown = true;
                continue;
            };
            if !(0..count).contains(&fetched.partition) {
                continue;
            }
            fetched.topic_id = topic_id;
            if !entry.starts.was_empty(topic_id, fetched.partition) {
                fetched.may_be_empty = true;
            } else if !entry.offsets.is_empty() {
                fetched.needs_log_start = true;
            }
        }
    }

    /// Stores that these partitions are empty, as far as the group still subscribes to them.
    pub(super) fn plan_empty_partitions(
        &self,
        id: RequestId,
        group_id: &str,
        partitions: &[TopicIdPartition],
    ) -> Planned {
        let mut planned = self.respond(id, GroupResponse::EmptyPartitionsStored);
        let Some((group_id, entry)) = self.groups.get_key_value(group_id) else { return planned };
        let subscribed = entry.subscribed_topics();
        let mut changed: BTreeMap<TopicId, TopicStart> = BTreeMap::new();
        for &TopicIdPartition { topic_id, partition } in partitions {
            let name = self.metadata.topic_name(topic_id);
            if name.is_some_and(|name| subscribed.contains(name))
                && !entry.starts.was_empty(topic_id, partition)
            {
                let stored = entry.starts.topics.get(&topic_id).map(Arc::as_ref);
                let start = changed.entry(topic_id);
                let start = start.or_insert_with(|| stored.cloned().unwrap_or_default());
                start.empty_partitions.insert(partition);
            }
        }
        changed.retain(|_, start| start.encoded_len_max() <= self.settings.group_record_bytes_max);
        for (topic_id, start) in changed {
            let before = entry.starts.topics.get(&topic_id).map_or(0, |it| memory_bytes(it));
            planned.growth.bytes += memory_bytes(&start) - before;
            planned = planned.with_records(vec![record(group_id, topic_id, Some(start))]);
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
            let start = TopicStart { has_lost_offsets: true, empty_partitions: BTreeSet::new() };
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

fn record(group_id: &Arc<str>, topic_id: TopicId, value: Option<TopicStart>) -> GroupRecord {
    GroupRecord::TopicStart { group_id: Arc::clone(group_id), topic_id, value: value.map(Arc::new) }
}

fn memory_bytes(start: &TopicStart) -> usize {
    TOPIC_BYTES + start.empty_partitions.len() * EMPTY_PARTITION_BYTES
}
