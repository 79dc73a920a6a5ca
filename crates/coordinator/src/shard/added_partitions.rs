//! Decides which partitions were added after a group began to read, and answers OffsetFetch.
//!
//! A missing offset proves nothing, because some clients commit only partitions that had records.
//! So each offset has the topic's partition count at the group's first commit in its
//! [`OffsetNotes`]. Until that commit, the group's assignments provide the count.

use std::cell::{LazyCell, OnceCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tidelog_types::group_config::ReadFromStart;
use tidelog_types::{ErrorCode, Offset, TopicId};

use super::{GroupEntry, GroupShard};
use crate::ClusterMetadata;
use crate::group::offsets;
use crate::record::{GroupRecord, OffsetCommitValue, OffsetNotes};
use crate::request::{FetchOffsets, FetchedOffset, is_same_topic};

/// A group's subscriptions, which one request reads at most once.
#[derive(Default)]
struct CachedSubscriptions {
    common: OnceCell<BTreeSet<String>>,
    any: OnceCell<BTreeSet<String>>,
}

impl GroupShard {
    pub(super) fn fetch_offsets(
        &self,
        request: &FetchOffsets,
    ) -> Result<Vec<FetchedOffset>, ErrorCode> {
        let entry = self.groups.get(request.group_id.as_str());
        let mut fetched = offsets::fetch_named(entry.map(|it| &it.offsets), request);
        if let Some(entry) = entry {
            entry.check_fetch(request)?;
            if request.partitions.is_none() {
                fetched = offsets::fetch_all(&entry.offsets, request);
                let added = entry.added_partitions(&request.group_id, &*self.metadata);
                let fetch =
                    |(topic, index)| offsets::fetch(Some(&entry.offsets), request, topic, index);
                add_in_order(&mut fetched, added.map(fetch));
            }
        }
        let rule = self.metadata.group_config(&request.group_id).consumer_read_from_start;
        if rule != ReadFromStart::None {
            let subscriptions = CachedSubscriptions::default();
            for of_topic in fetched.chunk_by_mut(|a, b| is_same_topic(&a.topic, &b.topic)) {
                let is_held = request.partitions.is_some()
                    && self.metadata.is_held_for(&of_topic[0].topic, &request.group_id);
                for it in of_topic.iter_mut().filter(|it| it.error_code == ErrorCode::None) {
                    if is_held {
                        self.mark_held(it);
                    }
                    if let Some(entry) = entry.filter(|_| it.offset.is_none()) {
                        self.mark_added(entry, request, rule, &subscriptions, it);
                    }
                }
            }
        }
        if let Some(entry) = entry
            && rule == ReadFromStart::NewTopics
            && request.partitions.is_some()
        {
            self.mark_empty(entry, &mut fetched);
        }
        Ok(fetched)
    }

    /// Lets a named group start or resume at the first record held for it.
    fn mark_held(&self, fetched: &mut FetchedOffset) {
        let Some((topic_id, count)) = self.metadata.topic(&fetched.topic) else { return };
        if !(0..count).contains(&fetched.partition) {
            return;
        }
        if ![TopicId::ZERO, topic_id].contains(&fetched.topic_id) {
            // The offset belongs to a deleted topic with the same name.
            fetched.offset = None;
            fetched.metadata.clear();
        }
        fetched.needs_log_start = true;
        fetched.topic_id = topic_id;
    }

    fn mark_added(
        &self,
        entry: &GroupEntry,
        request: &FetchOffsets,
        rule: ReadFromStart,
        subscriptions: &CachedSubscriptions,
        fetched: &mut FetchedOffset,
    ) {
        let Some((topic_id, count)) = self.metadata.topic(&fetched.topic) else { return };
        let Some(first_added) = entry.first_added(&fetched.topic, topic_id, rule, subscriptions)
        else {
            return;
        };
        if fetched.partition >= count {
            fetched.is_unknown = true;
            // A Streams task requests its partition of each input once, even if a smaller topic
            // lacks it so far. That partition will start at 0.
            if entry.streams().is_some() && request.member_id.is_some() {
                fetched.offset = Some(Offset::ZERO);
                fetched.topic_id = topic_id;
            }
        } else if fetched.partition >= first_added {
            fetched.needs_log_start = true;
            fetched.topic_id = topic_id;
        }
    }

    /// Adds its topic's notes to each new offset of one group.
    pub(super) fn add_notes(&self, records: &mut [GroupRecord]) {
        let Some(GroupRecord::OffsetCommit { group_id, .. }) = records.first() else { return };
        let unknown = GroupEntry::default();
        let entry = self.groups.get(group_id).unwrap_or(&unknown);
        let group_id = Arc::clone(group_id);
        let rule = LazyCell::new(|| self.metadata.group_config(&group_id).consumer_read_from_start);
        let subscriptions = CachedSubscriptions::default();
        let mut stored = entry.offsets.cursor();
        for record in records {
            let GroupRecord::OffsetCommit { topic, value: Some(value), .. } = record else {
                continue;
            };
            value.notes = stored.notes(topic).cloned().or_else(|| {
                let (topic_id, count) =
                    self.metadata.topic(topic).filter(|(id, _)| *id == value.topic_id)?;
                let first_added = entry.first_added(topic, topic_id, *rule, &subscriptions);
                Some(entry.new_notes(topic, first_added.unwrap_or(count), value))
            });
        }
    }

    /// Returns the records that give a count to the topics whose offsets have no notes.
    pub(super) fn missing_counts(
        &self,
        group_id: &Arc<str>,
        entry: &GroupEntry,
    ) -> Vec<GroupRecord> {
        let topics = entry.offsets.topics().filter(|topic| entry.offsets.notes(topic).is_none());
        topics.filter_map(|topic| self.recount(group_id, entry, topic, &BTreeSet::new())).collect()
    }

    /// Puts new counts before the tombstones of one group's offsets. A partition that has lost its
    /// offset would otherwise look added, and be read again.
    pub(super) fn with_new_counts(
        &self,
        group_id: &Arc<str>,
        tombstones: Vec<GroupRecord>,
    ) -> Vec<GroupRecord> {
        let mut deleted: BTreeMap<&Arc<str>, BTreeSet<i32>> = BTreeMap::new();
        let keys = Vec::from_iter(tombstones.iter().filter_map(|record| {
            let GroupRecord::OffsetCommit { topic, partition, value, .. } = record else {
                return None;
            };
            assert_eq!(*value, None, "a deletion stores an offset");
            Some((topic, *partition))
        }));
        for of_topic in keys.chunk_by(|a, b| a.0 == b.0) {
            let partitions = of_topic.iter().map(|(_, partition)| *partition);
            deleted.entry(of_topic[0].0).or_default().extend(partitions);
        }
        let entry = &self.groups[group_id];
        let counts =
            deleted.iter().filter_map(|(topic, it)| self.recount(group_id, entry, topic, it));
        let mut records = Vec::from_iter(counts);
        records.extend(tombstones);
        records
    }

    /// Rewrites one remaining offset of a topic, so that no existing partition counts as added.
    fn recount(
        &self,
        group_id: &Arc<str>,
        entry: &GroupEntry,
        topic: &Arc<str>,
        deleted: &BTreeSet<i32>,
    ) -> Option<GroupRecord> {
        let (topic_id, count) = self.metadata.topic(topic)?;
        // A rewrite would supersede a transaction's pending offset in the same partition.
        let (partition, value) = entry.offsets.of_topic(topic, topic_id).find(|(index, _)| {
            !deleted.contains(index) && !entry.offsets.pending.contains(topic, *index)
        })?;
        if value.notes.as_ref().is_some_and(|notes| notes.first_added >= count) {
            return None;
        }
        let notes = Some(entry.new_notes(topic, count, value));
        let value = Some(OffsetCommitValue { notes, ..value.clone() });
        let group_id = group_id.clone();
        Some(GroupRecord::OffsetCommit { group_id, topic: topic.clone(), partition, value })
    }
}

/// Adds offsets to a list that is ordered by topic and partition.
pub(super) fn add_in_order(
    fetched: &mut Vec<FetchedOffset>,
    more: impl Iterator<Item = FetchedOffset>,
) {
    let count = fetched.len();
    fetched.extend(more);
    if fetched.len() > count {
        fetched.sort_by(|a, b| (&a.topic, a.partition).cmp(&(&b.topic, b.partition)));
    }
}

impl GroupEntry {
    /// Returns the added partitions without an offset, in the topics that have offsets.
    pub(super) fn added_partitions<'a>(
        &'a self,
        group_id: &'a str,
        metadata: &'a dyn ClusterMetadata,
    ) -> impl Iterator<Item = (&'a Arc<str>, i32)> {
        let of_topic = move |topic: &'a Arc<str>| {
            let (topic_id, count) = metadata.topic(topic)?;
            let added = self.stored_count(topic, topic_id)?..count;
            let mut unread =
                added.filter(move |index| self.offsets.get(topic, *index).is_none()).peekable();
            unread.peek()?;
            let rule = metadata.group_config(group_id).consumer_read_from_start;
            (rule != ReadFromStart::None).then(|| unread.map(move |index| (topic, index)))
        };
        self.offsets.topics().filter_map(of_topic).flatten()
    }

    /// Returns whether a partition without an offset is one of [`GroupEntry::added_partitions`].
    pub(super) fn is_added(
        &self,
        group_id: &str,
        metadata: &dyn ClusterMetadata,
        topic: &str,
        partition: i32,
    ) -> bool {
        let count = metadata.topic(topic).and_then(|(id, _)| self.stored_count(topic, id));
        count.is_some_and(|count| partition >= count)
            && metadata.group_config(group_id).consumer_read_from_start != ReadFromStart::None
    }

    /// Returns the index from which a topic's partitions are new to the group, if that is known.
    fn first_added(
        &self,
        topic: &str,
        topic_id: TopicId,
        rule: ReadFromStart,
        subscriptions: &CachedSubscriptions,
    ) -> Option<i32> {
        if let Some(count) = self.stored_count(topic, topic_id) {
            return Some(count);
        }
        if self.never_commits_in(topic, topic_id) {
            return None;
        }
        if let Some(count) = self.uncommitted.first_added(topic_id) {
            return Some(count);
        }
        // A classic group's leader may have assigned the topic before this shard knew it.
        let common = || subscriptions.common.get_or_init(|| self.common_topics());
        let is_new = rule == ReadFromStart::NewTopics
            && subscriptions.any.get_or_init(|| self.subscribed_topics()).contains(topic)
            && self.is_new_topic(topic_id, |other| common().contains(other));
        is_new.then_some(0)
    }

    /// Ignores the offsets of a deleted topic with the same name.
    fn stored_count(&self, topic: &str, topic_id: TopicId) -> Option<i32> {
        self.offsets.of_topic(topic, topic_id).next()?;
        Some(self.offsets.notes(topic)?.first_added)
    }

    fn new_notes(
        &self,
        topic: &str,
        first_added: i32,
        value: &OffsetCommitValue,
    ) -> Arc<OffsetNotes> {
        assert!(first_added >= 0, "a topic has {first_added} partitions");
        let is_first_commit = self.offsets.topics().next().is_none();
        let group_since_ms = match (self.offsets.notes(topic), self.uncommitted.since_ms) {
            (Some(notes), _) => notes.group_since_ms,
            (None, Some(assigned_ms)) if is_first_commit => assigned_ms,
            (None, _) => value.commit_timestamp_ms,
        };
        let reset = value.notes.as_ref().and_then(|notes| notes.reset.clone());
        Arc::new(OffsetNotes { first_added, group_since_ms, reset })
    }
}
