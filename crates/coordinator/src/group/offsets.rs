//! A group's offsets, and the OffsetCommit, OffsetFetch and OffsetDelete APIs.

use std::collections::BTreeMap;
use std::iter;
use std::sync::Arc;

use tidelog_types::mirror::OffsetOrigin;
use tidelog_types::transaction_messages::TransactionResult;
use tidelog_types::{ErrorCode, LeaderEpoch, ProducerId, TopicId};

use super::pending_offsets::PendingOffsets;
use super::subscription::Subscription;
use super::{Group, GroupState};
use crate::memory_estimate::{OFFSET_BYTES, RESET_MARK_BYTES, TOPIC_BYTES};
use crate::record::{GroupRecord, OffsetCommitValue, OffsetNotes, ResetMark, STRING_BYTES_MAX};
use crate::request::{
    CommitOffsets, DeleteOffsets, FetchOffsets, FetchedOffset, Now, OffsetToCommit, is_same_topic,
};
use crate::settings::GroupSettings;

/// A group's offsets, by topic and partition.
#[derive(Debug, Clone, Default, Eq)]
pub(crate) struct Offsets {
    committed: BTreeMap<Arc<str>, TopicOffsets>,
    pub(crate) pending: PendingOffsets,
    /// The estimated memory of the committed offsets.
    memory_bytes: usize,
    /// The time of the latest commit that was replayed.
    pub(crate) last_commit_ms: i64,
    /// Whether a replayed commit has replaced another.
    pub(crate) has_recommitted: bool,
    /// Whether a replayed offset had the mark of a reset.
    pub(crate) was_reset: bool,
}

/// A group's committed offsets in one topic. There is at least one.
#[derive(Debug, Clone, Default, Eq)]
struct TopicOffsets {
    partitions: BTreeMap<i32, OffsetCommitValue>,
    /// The notes for the next commit, without a reset. Their `first_added` never falls.
    notes: Option<Arc<OffsetNotes>>,
}

/// Looks up many offsets of a group. It searches for a topic only when the topic changes.
pub(crate) struct OffsetCursor<'a> {
    offsets: &'a Offsets,
    current: Option<(&'a Arc<str>, &'a TopicOffsets)>,
}

impl<'a> OffsetCursor<'a> {
    /// As [`Offsets::get`].
    pub(crate) fn get(&mut self, topic: &str, partition: i32) -> Option<&'a OffsetCommitValue> {
        self.seek(topic)?.partitions.get(&partition)
    }

    /// As [`Offsets::notes`].
    pub(crate) fn notes(&mut self, topic: &str) -> Option<&'a Arc<OffsetNotes>> {
        self.seek(topic)?.notes.as_ref()
    }

    /// Returns the additional memory needed to store or replace one offset.
    fn growth_of(&mut self, topic: &str, partition: i32, value: &OffsetCommitValue) -> usize {
        let Some(TopicOffsets { partitions, .. }) = self.seek(topic) else {
            return TOPIC_BYTES + topic.len() + offset_bytes(value);
        };
        let before = partitions.get(&partition).map_or(0, offset_bytes);
        offset_bytes(value).saturating_sub(before)
    }

    fn seek(&mut self, topic: &str) -> Option<&'a TopicOffsets> {
        if self.current.is_none_or(|(name, _)| **name != *topic) {
            self.current = self.offsets.committed.get_key_value(topic);
        }
        Some(self.current?.1)
    }
}

impl TopicOffsets {
    fn insert(
        &mut self,
        partition: i32,
        mut value: OffsetCommitValue,
    ) -> Option<OffsetCommitValue> {
        if let Some(notes) = &value.notes {
            self.raise_notes(OffsetNotes::clone(notes));
        }
        if value.notes == self.notes {
            value.notes.clone_from(&self.notes); // one allocation for the topic
        }
        self.partitions.insert(partition, value)
    }

    /// The group has read this partition, so it must never count as added again.
    fn remove(&mut self, partition: i32) -> Option<OffsetCommitValue> {
        let removed = self.partitions.remove(&partition)?;
        if let Some(notes) = self.notes.as_deref().cloned() {
            self.raise_notes(OffsetNotes { first_added: partition.saturating_add(1), ..notes });
        }
        Some(removed)
    }

    fn raise_notes(&mut self, notes: OffsetNotes) {
        if self.notes.as_ref().is_none_or(|known| known.first_added < notes.first_added) {
            self.notes = Some(Arc::new(OffsetNotes { reset: None, ..notes }));
        }
    }
}

/// Ignores what is derived from the history of commits.
impl PartialEq for TopicOffsets {
    fn eq(&self, other: &TopicOffsets) -> bool {
        self.partitions == other.partitions
    }
}

/// Ignores the history of commits, which compaction removes.
impl PartialEq for Offsets {
    fn eq(&self, other: &Offsets) -> bool {
        (&self.committed, &self.pending, self.memory_bytes)
            == (&other.committed, &other.pending, other.memory_bytes)
    }
}

impl Offsets {
    /// Applies an offset commit record outside a transaction, or a tombstone.
    pub(crate) fn replay(
        &mut self,
        topic: &Arc<str>,
        partition: i32,
        value: Option<&OffsetCommitValue>,
    ) {
        match value {
            Some(value) => self.replay_commits(topic, iter::once((partition, value))),
            None => self.replay_tombstones(topic, iter::once(partition)),
        }
    }

    /// Applies one or more offset commit records of a topic outside a transaction.
    pub(crate) fn replay_commits<'a>(
        &mut self,
        topic: &Arc<str>,
        commits: impl Iterator<Item = (i32, &'a OffsetCommitValue)> + Clone,
    ) {
        if !self.pending.is_empty() {
            commits.clone().for_each(|(partition, _)| self.pending.supersede(topic, partition));
        }
        self.set_committed(topic, commits);
    }

    /// Applies tombstones of a topic. They delete pending offsets too, as compaction will.
    pub(crate) fn replay_tombstones(
        &mut self,
        topic: &Arc<str>,
        partitions: impl Iterator<Item = i32> + Clone,
    ) {
        if !self.pending.is_empty() {
            partitions.clone().for_each(|partition| self.pending.delete(topic, partition));
        }
        let Some(offsets) = self.committed.get_mut(topic) else { return };
        for partition in partitions {
            self.memory_bytes -= offsets.remove(partition).as_ref().map_or(0, offset_bytes);
        }
        if offsets.partitions.is_empty() {
            self.committed.remove(topic);
            self.memory_bytes -= TOPIC_BYTES + topic.len();
        }
    }

    /// Commits or drops a producer's pending offset for one partition.
    pub(crate) fn end_transaction(
        &mut self,
        producer_id: ProducerId,
        result: TransactionResult,
        topic: &Arc<str>,
        partition: i32,
    ) {
        match result {
            TransactionResult::Abort => self.pending.abort(producer_id, topic, partition),
            TransactionResult::Commit => {
                if let Some(value) = self.pending.commit(producer_id, topic, partition) {
                    self.set_committed(topic, iter::once((partition, &value)));
                }
            }
        }
    }

    fn set_committed<'a>(
        &mut self,
        topic: &Arc<str>,
        commits: impl Iterator<Item = (i32, &'a OffsetCommitValue)>,
    ) {
        let offsets = self.committed.entry(Arc::clone(topic)).or_insert_with(|| {
            self.memory_bytes += TOPIC_BYTES + topic.len();
            TopicOffsets::default()
        });
        for (partition, value) in commits {
            let before = offsets.insert(partition, value.clone());
            self.last_commit_ms = self.last_commit_ms.max(value.commit_timestamp_ms);
            self.was_reset |= value.notes.as_ref().is_some_and(|notes| notes.reset.is_some());
            // The coordinator itself rewrites an offset to change its notes.
            self.has_recommitted |= before.as_ref().is_some_and(|it| {
                it.notes == value.notes || it.commit_timestamp_ms != value.commit_timestamp_ms
            });
            self.memory_bytes += offset_bytes(value);
            self.memory_bytes -= before.as_ref().map_or(0, offset_bytes);
        }
        assert!(!offsets.partitions.is_empty(), "topic {topic:?} was added without an offset");
    }

    /// Returns the estimated memory used by the offsets.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.memory_bytes + self.pending.memory_bytes()
    }

    pub(crate) fn cursor(&self) -> OffsetCursor<'_> {
        OffsetCursor { offsets: self, current: None }
    }

    /// Returns whether there are neither committed nor pending offsets.
    pub(crate) fn is_empty(&self) -> bool {
        self.committed.is_empty() && self.pending.is_empty()
    }

    /// Returns the number of committed offsets.
    pub(crate) fn len(&self) -> usize {
        self.committed.values().map(|topic| topic.partitions.len()).sum()
    }

    pub(crate) fn get(&self, topic: &str, partition: i32) -> Option<&OffsetCommitValue> {
        self.cursor().get(topic, partition)
    }

    /// Returns a topic's notes, unless all its offsets were stored without them.
    pub(crate) fn notes(&self, topic: &str) -> Option<&Arc<OffsetNotes>> {
        self.cursor().notes(topic)
    }

    pub(crate) fn reset_mark(&self, topic: &str, partition: i32) -> Option<&ResetMark> {
        self.get(topic, partition)?.notes.as_ref()?.reset.as_ref()
    }

    /// Iterates over the topics with committed offsets.
    pub(crate) fn topics(&self) -> impl Iterator<Item = &Arc<str>> {
        self.committed.keys()
    }

    /// Iterates over the committed offsets in the topic with this name and id.
    pub(crate) fn of_topic(
        &self,
        topic: &str,
        topic_id: TopicId,
    ) -> impl Iterator<Item = (i32, &OffsetCommitValue)> {
        let all = self.committed.get(topic).into_iter().flat_map(|it| &it.partitions);
        all.filter(move |(_, it)| it.topic_id == topic_id).map(|(index, it)| (*index, it))
    }

    /// Iterates over the committed offsets, ordered by topic and partition.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Arc<str>, i32, &OffsetCommitValue)> {
        self.committed.iter().flat_map(|(topic, TopicOffsets { partitions, .. })| {
            partitions.iter().map(move |(partition, value)| (topic, *partition, value))
        })
    }

    /// Iterates over the partitions that have a committed or a pending offset.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = (&Arc<str>, i32)> {
        self.iter().chain(self.only_pending()).map(|(topic, partition, _)| (topic, partition))
    }

    fn only_pending(&self) -> impl Iterator<Item = (&Arc<str>, i32, &OffsetCommitValue)> {
        self.pending.iter().filter(|(topic, partition, _)| self.get(topic, *partition).is_none())
    }

    /// Returns the records that delete the offsets of deleted topics and fill in missing topic ids.
    /// An offset that was stored without a topic id is assigned to the topic that now has its name.
    pub(crate) fn reconcile(
        &self,
        group_id: &Arc<str>,
        topic_id_of: impl Fn(&str) -> Option<TopicId>,
    ) -> Vec<GroupRecord> {
        let mut records = Vec::new();
        for (topic, TopicOffsets { partitions, .. }) in &self.committed {
            let current = topic_id_of(topic);
            let differing = partitions.iter().filter(|(_, value)| Some(value.topic_id) != current);
            records.extend(differing.map(|(partition, value)| {
                let adopted = current.filter(|_| value.topic_id.is_zero());
                GroupRecord::OffsetCommit {
                    group_id: Arc::clone(group_id),
                    topic: Arc::clone(topic),
                    partition: *partition,
                    value: adopted.map(|topic_id| OffsetCommitValue { topic_id, ..value.clone() }),
                }
            }));
        }
        // The shard is reconciled before it accepts a request, so a partition's pending offsets
        // have the topic id of its committed offset, and the tombstones above delete them too.
        let deleted = self.only_pending();
        let deleted =
            deleted.filter(|(topic, _, value)| topic_id_of(topic) != Some(value.topic_id));
        records.extend(deleted.map(|(topic, partition, _)| tombstone(group_id, topic, partition)));
        records
    }
}

fn offset_bytes(value: &OffsetCommitValue) -> usize {
    let mark = value.notes.as_ref().filter(|notes| notes.reset.is_some());
    OFFSET_BYTES + value.metadata.len() + mark.map_or(0, |it| RESET_MARK_BYTES + it.encoded_len())
}

/// Builds the tombstone for a group's offset in one partition.
pub(crate) fn tombstone(group_id: &Arc<str>, topic: &Arc<str>, partition: i32) -> GroupRecord {
    let (group_id, topic) = (group_id.clone(), topic.clone());
    GroupRecord::OffsetCommit { group_id, topic, partition, value: None }
}

/// Checks whether a client may commit offsets to a group. A non-member may commit only if the group
/// has no members, and its first commit creates the group.
pub(crate) fn check_commit(
    group: Option<&Group>,
    request: &CommitOffsets,
) -> Result<(), ErrorCode> {
    if request.group_id.len() > STRING_BYTES_MAX {
        return Err(ErrorCode::InvalidGroupId);
    }
    let is_non_member = request.generation_id < 0;
    let Some(group) = group else {
        return if is_non_member { Ok(()) } else { Err(request.unknown_group) };
    };
    if is_non_member && group.state == GroupState::Empty {
        return Ok(());
    }
    if is_non_member && request.member_id.is_empty() && request.group_instance_id.is_none() {
        return Err(ErrorCode::UnknownMemberId);
    }
    group.check_member(&request.member_id, request.group_instance_id.as_deref())?;
    if request.generation_id != group.generation_id {
        return Err(ErrorCode::IllegalGeneration);
    }
    if group.state == GroupState::CompletingRebalance {
        return Err(ErrorCode::RebalanceInProgress);
    }
    Ok(())
}

/// Returns the records for a validated commit, and an error code for each offset.
pub(crate) fn commit(
    settings: &GroupSettings,
    group_id: &Arc<str>,
    request: &CommitOffsets,
    now: Now,
) -> (Vec<GroupRecord>, Vec<ErrorCode>) {
    let mut records = Vec::with_capacity(request.offsets.len());
    let mut codes = Vec::with_capacity(request.offsets.len());
    for offset in &request.offsets {
        if !metadata_fits(settings, offset) {
            codes.push(ErrorCode::OffsetMetadataTooLarge);
            continue;
        }
        records.push(GroupRecord::OffsetCommit {
            group_id: group_id.clone(),
            topic: offset.topic.clone(),
            partition: offset.partition,
            value: Some(to_record(request, offset, now)),
        });
        codes.push(ErrorCode::None);
    }
    (records, codes)
}

/// Returns an upper bound on the memory that a commit's records add to a group's offsets.
pub(crate) fn growth_of(offsets: Option<&Offsets>, records: &[GroupRecord]) -> usize {
    let none = Offsets::default();
    let mut offsets = offsets.unwrap_or(&none).cursor();
    let growth = records.iter().map(|record| match record {
        GroupRecord::OffsetCommit { topic, partition, value: Some(value), .. } => {
            offsets.growth_of(topic, *partition, value)
        }
        _ => 0,
    });
    growth.sum()
}

/// Checks the size of an offset's metadata. Like Kafka, counts UTF-16 code units.
fn metadata_fits(settings: &GroupSettings, offset: &OffsetToCommit) -> bool {
    offset.metadata.len() <= STRING_BYTES_MAX
        && offset.metadata.encode_utf16().count() <= settings.offset_metadata_chars_max
}

fn to_record(request: &CommitOffsets, offset: &OffsetToCommit, now: Now) -> OffsetCommitValue {
    let expire = request.retention.map(|retention| {
        let retention_ms = i64::try_from(retention.as_millis()).unwrap_or(i64::MAX);
        now.wall_ms.saturating_add(retention_ms)
    });
    OffsetCommitValue {
        offset: offset.offset,
        leader_epoch: offset.leader_epoch,
        metadata: offset.metadata.clone(),
        commit_timestamp_ms: now.wall_ms,
        expire_timestamp_ms: expire,
        topic_id: offset.topic_id,
        origin: OffsetOrigin::Client,
        notes: None,
    }
}

/// Returns a group's committed offset in one partition. An unknown group has none.
pub(crate) fn fetch(
    offsets: Option<&Offsets>,
    request: &FetchOffsets,
    topic: &Arc<str>,
    partition: i32,
) -> FetchedOffset {
    let value = offsets.and_then(|offsets| offsets.get(topic, partition));
    fetch_value(offsets, request, topic, partition, value)
}

/// As [`fetch`], for each partition that the request names.
pub(crate) fn fetch_named(offsets: Option<&Offsets>, request: &FetchOffsets) -> Vec<FetchedOffset> {
    let named = request.partitions.as_deref().unwrap_or_default();
    let mut fetched = Vec::with_capacity(named.len());
    for of_topic in named.chunk_by(|a, b| is_same_topic(&a.0, &b.0)) {
        let committed = offsets.and_then(|offsets| offsets.committed.get(&of_topic[0].0));
        fetched.extend(of_topic.iter().map(|(topic, partition)| {
            let value = committed.and_then(|committed| committed.partitions.get(partition));
            fetch_value(offsets, request, topic, *partition, value)
        }));
    }
    fetched
}

/// Returns all committed offsets of a group, ordered by topic and partition.
pub(crate) fn fetch_all(offsets: &Offsets, request: &FetchOffsets) -> Vec<FetchedOffset> {
    let mut fetched = Vec::with_capacity(offsets.len());
    for (topic, partition, value) in offsets.iter() {
        fetched.push(fetch_value(Some(offsets), request, topic, partition, Some(value)));
    }
    fetched
}

fn fetch_value(
    offsets: Option<&Offsets>,
    request: &FetchOffsets,
    topic: &Arc<str>,
    partition: i32,
    value: Option<&OffsetCommitValue>,
) -> FetchedOffset {
    let is_unstable =
        request.require_stable && offsets.is_some_and(|it| it.pending.contains(topic, partition));
    let value = value.filter(|_| !is_unstable);
    FetchedOffset {
        topic: Arc::clone(topic),
        topic_id: value.map_or(TopicId::ZERO, |value| value.topic_id),
        partition,
        offset: value.map(|value| value.offset),
        leader_epoch: value.map_or(LeaderEpoch::NONE, |value| value.leader_epoch),
        metadata: value.map(|value| value.metadata.clone()).unwrap_or_default(),
        error_code: if is_unstable { ErrorCode::UnstableOffsetCommit } else { ErrorCode::None },
        needs_log_start: false,
        is_unknown: false,
        may_be_empty: false,
        starts_if_empty: false,
    }
}

/// Returns the tombstones for a validated OffsetDelete, and an error code for each partition.
pub(crate) fn delete(
    group_id: &Arc<str>,
    subscription: &Subscription,
    offsets: &Offsets,
    request: &DeleteOffsets,
) -> (Vec<GroupRecord>, Vec<ErrorCode>) {
    let mut records = Vec::with_capacity(request.partitions.len());
    let mut codes = Vec::with_capacity(request.partitions.len());
    let mut stored = offsets.cursor();
    for (topic, partition) in &request.partitions {
        if subscription.has(topic) {
            codes.push(ErrorCode::GroupSubscribedToTopic);
            continue;
        }
        // OffsetFetch shows an offset for an added partition too.
        let is_added = stored.notes(topic).is_some_and(|notes| *partition >= notes.first_added);
        if is_added
            || stored.get(topic, *partition).is_some()
            || offsets.pending.contains(topic, *partition)
        {
            records.push(tombstone(group_id, topic, *partition));
        }
        codes.push(ErrorCode::None);
    }
    (records, codes)
}
