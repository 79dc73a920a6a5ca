//! What a shard stores under one group id, and the rules that depend on the group's kind.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tidelog_types::{ErrorCode, TopicIdPartition};

use self::TypedGroup::{Classic, Modern, Streams};
use super::empty_partitions::TopicStarts;
use super::uncommitted_topics::UncommittedTopics;
use crate::ClusterMetadata;
use crate::group::modern::ModernGroup;
use crate::group::offset_expiration::{self, RetentionStart};
use crate::group::offsets::{self, Offsets, tombstone};
use crate::group::streams::{STREAMS, StreamsGroup};
use crate::group::subscription::Subscription;
use crate::group::{Group, GroupState};
use crate::modern_request::GroupKind;
use crate::record::{GroupRecord, modern::ModernRecord};
use crate::request::{CommitOffsets, FetchOffsets, ListGroups, ListedGroup, Now};
use crate::settings::GroupSettings;

/// A group and its offsets, which are created and removed together.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct GroupEntry {
    /// The classic group. It is unused while a group of another type exists.
    pub(super) group: Group,
    /// At most one group of each kind. Once the shard is loaded, there is at most one in all.
    pub(super) modern: Vec<ModernGroup>,
    /// Set for as long as a Streams group has records.
    pub(super) streams: Option<Box<StreamsGroup>>,
    pub(super) offsets: Offsets,
    pub(super) uncommitted: UncommittedTopics,
    pub(super) starts: TopicStarts,
}

/// The group that an id stands for.
pub(super) enum TypedGroup<'a> {
    Classic(&'a Group),
    Modern(&'a ModernGroup),
    Streams(&'a StreamsGroup),
}

impl GroupEntry {
    pub(super) fn typed(&self) -> TypedGroup<'_> {
        self.modern().map(Modern).or(self.streams().map(Streams)).unwrap_or(Classic(&self.group))
    }

    pub(super) fn is_classic(&self) -> bool {
        matches!(self.typed(), Classic(_))
    }

    /// Returns the Streams group, unless the log also has a modern group with its id.
    pub(super) fn streams(&self) -> Option<&StreamsGroup> {
        self.streams.as_deref().filter(|group| group.exists() && self.modern().is_none())
    }

    pub(super) fn with_streams(&mut self, change: impl FnOnce(&mut StreamsGroup)) {
        change(self.streams.get_or_insert_default().as_mut());
        self.streams.take_if(|group| !group.has_records());
    }

    /// Returns the consumer group or share group of this id, if it is one.
    pub(super) fn modern(&self) -> Option<&ModernGroup> {
        self.modern.iter().find(|group| group.exists())
    }

    /// Changes the modern group of this kind, which is kept for as long as it has records.
    pub(super) fn with_modern(&mut self, kind: GroupKind, change: impl FnOnce(&mut ModernGroup)) {
        let index = self.modern.iter().position(|group| group.kind == kind).unwrap_or_else(|| {
            self.modern.reserve_exact(1);
            self.modern.push(ModernGroup::new(kind));
            self.modern.len() - 1
        });
        change(&mut self.modern[index]);
        self.modern.retain(ModernGroup::has_records);
    }

    pub(super) fn is_unused(&self) -> bool {
        !self.has_group() && self.offsets.is_empty() && self.starts.is_empty()
    }

    /// Returns whether a group of any type has this id. A non-member's commit creates none.
    pub(super) fn has_group(&self) -> bool {
        !self.group.is_unused() || !self.modern.is_empty() || self.streams.is_some()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let modern: usize = self.modern.iter().map(ModernGroup::memory_bytes).sum();
        let streams = self.streams.as_deref().map_or(0, StreamsGroup::memory_bytes);
        let offsets = self.offsets.memory_bytes() + self.starts.memory_bytes();
        self.group.memory_bytes() + modern + streams + offsets
    }

    pub(super) fn next_deadline(&self) -> Option<Duration> {
        match self.typed() {
            Modern(group) => group.next_deadline(),
            Streams(group) => group.next_deadline(),
            Classic(group) => group.next_due().map(|(deadline, _)| *deadline),
        }
    }

    pub(super) fn state(&self) -> &'static str {
        match self.typed() {
            Classic(group) => group.state.name(),
            Modern(group) => group.state(),
            Streams(group) => group.state(),
        }
    }

    pub(super) fn group_type(&self) -> &'static str {
        match self.typed() {
            Classic(_) => "classic",
            Modern(group) => group.kind.name(),
            Streams(_) => STREAMS,
        }
    }

    pub(super) fn member_count(&self) -> usize {
        match self.typed() {
            Classic(group) => group.members.len(),
            Modern(group) => group.member_count(),
            Streams(group) => group.member_count(),
        }
    }

    /// Returns the group's ListGroups entry if it matches the request's state and type filters.
    pub(super) fn listed(&self, group_id: &Arc<str>, request: &ListGroups) -> Option<ListedGroup> {
        let (state, group_type) = (self.state(), self.group_type());
        let matches = |filter: &[String], value: &str| {
            filter.is_empty() || filter.iter().any(|word| word.trim().eq_ignore_ascii_case(value))
        };
        (matches(&request.states, state) && matches(&request.types, group_type)).then(|| {
            let protocol_type = match self.group.protocol_type.as_deref() {
                _ if !self.is_classic() => group_type.into(),
                Some("consumer") => "consumer".into(), // the usual one needs no copy
                other => other.unwrap_or_default().to_owned().into(),
            };
            ListedGroup { group_id: Arc::clone(group_id), protocol_type, state, group_type }
        })
    }

    /// Returns the partitions of the group's newest assignment.
    pub(super) fn assigned_partitions(
        &self,
        metadata: &dyn ClusterMetadata,
    ) -> Vec<TopicIdPartition> {
        match self.typed() {
            Modern(group) => group.target_partitions().collect(),
            Streams(group) => group.target_partitions(metadata),
            Classic(group) => group.assigned_partitions(metadata),
        }
    }

    /// Checks a member's OffsetFetch. Unlike in Kafka, an earlier epoch passes, because some
    /// clients take the error for a missing offset and skip records. So does a member that a reset
    /// has removed, because Java's consumer would pass the error to the application.
    pub(super) fn check_fetch(&self, request: &FetchOffsets) -> Result<(), ErrorCode> {
        let epoch = request.member_epoch;
        let Some(id) = request.member_id.as_deref().filter(|_| epoch >= 0) else { return Ok(()) };
        let checked = match self.typed() {
            Modern(group) if group.kind == GroupKind::Consumer => group.check_fetch(id, epoch),
            Streams(group) => group.check_fetch(id, epoch),
            Classic(_) | Modern(_) => Ok(()), // monitoring tools also fetch for share groups
        };
        match checked {
            Err(ErrorCode::UnknownMemberId) if self.reset_partitions().next().is_some() => Ok(()),
            checked => checked,
        }
    }

    /// Checks whether a client may commit offsets to a group, which need not exist.
    pub(super) fn check_commit(
        entry: Option<&GroupEntry>,
        request: &CommitOffsets,
        now: Now,
    ) -> Result<(), ErrorCode> {
        if entry.is_some_and(|entry| entry.is_fenced_by_reset(request, now)) {
            return Err(ErrorCode::UnknownMemberId);
        }
        match entry.map(GroupEntry::typed) {
            Some(Classic(group)) => offsets::check_commit(Some(group), request),
            Some(Modern(group)) => group.check_commit(request),
            Some(Streams(group)) => group.check_commit(request),
            None => offsets::check_commit(None, request),
        }
    }

    /// Checks whether a transaction may commit offsets to a group. Producers from before KIP-447
    /// name no member, and any group accepts them. A rebalance rejects nothing: the next owner of a
    /// partition waits for its pending offset.
    pub(super) fn check_txn_commit(
        entry: Option<&GroupEntry>,
        request: &CommitOffsets,
        now: Now,
    ) -> Result<(), ErrorCode> {
        let names_no_member = request.generation_id < 0
            && request.member_id.is_empty()
            && request.group_instance_id.is_none();
        match GroupEntry::check_commit(entry, request, now) {
            Err(ErrorCode::UnknownMemberId) if names_no_member => Ok(()),
            Err(ErrorCode::RebalanceInProgress) => Ok(()),
            checked => checked,
        }
    }

    /// Returns the topics whose offsets OffsetDelete must keep. A classic group with members must
    /// use the consumer protocol, so that its subscriptions are known.
    pub(super) fn protected_topics(&self) -> Result<Subscription, ErrorCode> {
        match self.typed() {
            Modern(group) => group.check_has_offsets().map(|()| group.subscription()),
            Streams(group) => Ok(group.subscription()),
            Classic(group) if self.is_empty() || group.uses_consumer_protocol() => {
                Ok(group.subscription())
            }
            Classic(_) => Err(ErrorCode::NonEmptyGroup),
        }
    }

    /// Returns the topics that any member is known to subscribe to. A share group has none here.
    pub(super) fn subscribed_topics(&self) -> BTreeSet<String> {
        match self.protected_topics() {
            Ok(Subscription::Topics(topics)) => topics,
            Ok(Subscription::Unknown | Subscription::NotConsumerGroup) | Err(_) => BTreeSet::new(),
        }
    }

    /// Returns the topics that all members subscribe to.
    pub(super) fn common_topics(&self) -> BTreeSet<String> {
        match self.typed() {
            Classic(group) => group.common_topics(),
            Modern(group) => group.common_topics(),
            Streams(group) => group.common_topics(),
        }
    }

    /// Returns the tombstones that delete an empty group and its offsets, pending ones included.
    /// The group's tombstones come last, so a crash midway still leaves a valid group.
    pub(super) fn delete(&self, group_id: &Arc<str>) -> Result<Vec<GroupRecord>, ErrorCode> {
        if !self.is_empty() {
            return Err(ErrorCode::NonEmptyGroup);
        }
        let offsets = self.offsets.partitions();
        let offsets = offsets.map(|(topic, partition)| tombstone(group_id, topic, partition));
        Ok(offsets.chain(self.group_tombstones(group_id)).collect())
    }

    /// Returns the tombstones of the expired offsets, and of the group if nothing else remains. A
    /// share group's progress never expires, as in Kafka.
    pub(super) fn expire(
        &self,
        settings: &GroupSettings,
        metadata: &dyn ClusterMetadata,
        group_id: &Arc<str>,
        now: Now,
    ) -> Vec<GroupRecord> {
        let (start, subscription, may_end) = match self.typed() {
            Modern(group) => (
                RetentionStart::CommitOrLater(group.empty_since_ms()),
                group.subscription(),
                group.share_offsets().next().is_none(),
            ),
            Streams(group) => {
                (RetentionStart::CommitOrLater(group.empty_since_ms()), group.subscription(), true)
            }
            Classic(_) => {
                let subscription = self.group.subscription();
                let may_end = self.group.is_recorded && self.group.pending_members.is_empty();
                (self.group.retention_start(&subscription), subscription, may_end)
            }
        };
        let offsets = &self.offsets;
        let mut records = offset_expiration::expire(
            settings,
            metadata,
            group_id,
            start,
            &subscription,
            offsets,
            now,
        );
        let has_no_offsets = records.len() == offsets.len() && offsets.pending.is_empty();
        if may_end && self.is_empty() && has_no_offsets {
            records.extend(self.group_tombstones(group_id));
        }
        records
    }

    pub(super) fn is_empty(&self) -> bool {
        self.member_count() == 0 && self.group.state == GroupState::Empty
    }

    fn group_tombstones(&self, group_id: &Arc<str>) -> Vec<GroupRecord> {
        let mut tombstones = self.starts.tombstones(group_id, |_| true);
        tombstones.extend(match self.typed() {
            Modern(group) => records_of(group.kind, group_id, group.tombstones()),
            Streams(group) => {
                let complete = |record| GroupRecord::Streams { group_id: group_id.clone(), record };
                group.tombstones().into_iter().map(complete).collect()
            }
            Classic(_) => {
                vec![GroupRecord::GroupMetadata { group_id: group_id.clone(), value: None }]
            }
        });
        tombstones
    }
}

/// Adds the group's kind and id to its records.
pub(super) fn records_of(
    kind: GroupKind,
    group_id: &Arc<str>,
    records: impl IntoIterator<Item = ModernRecord>,
) -> Vec<GroupRecord> {
    let complete = |record| GroupRecord::Modern { kind, group_id: group_id.clone(), record };
    records.into_iter().map(complete).collect()
}
