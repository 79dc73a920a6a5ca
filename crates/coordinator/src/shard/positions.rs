//! Reports where groups stand and which offsets a plan replaces, for the check of missed records.

use std::ops::Range;
use std::sync::Arc;

use tidelog_types::mirror::OffsetOrigin;
use tidelog_types::retention_hold::GroupProgress;
use tidelog_types::share_messages::{DeliveryState, ShareSnapshot};
use tidelog_types::transaction_messages::TransactionResult;
use tidelog_types::{LeaderEpoch, Offset, ProducerId, TopicId, TopicIdPartition};

use super::{GroupShard, GroupSummary, Planned};
use crate::group::offsets::OffsetCursor;
use crate::record::{GroupRecord, OffsetCommitValue, modern::ModernRecord};
use crate::state_change_events::Event;

/// The offset of a named group in a partition in which it has no commit.
pub const NO_COMMIT: Offset = Offset(i64::MAX);

/// A group's offset in one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupPosition {
    /// The group id.
    pub group_id: Arc<str>,
    /// The partition.
    pub id: TopicIdPartition,
    /// The committed offset, or that of a share group's first unfinished record.
    pub offset: Offset,
    /// The time of the commit, if there was one.
    pub committed_ms: Option<i64>,
    /// The leader epoch of the last record read, if the commit names one.
    pub leader_epoch: Option<LeaderEpoch>,
    /// The later offsets that a share group has finished, or an open transaction commits.
    pub finished: Vec<Range<Offset>>,
    /// What the group does there.
    pub activity: Activity,
}

/// What a group does at its offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Activity {
    /// No member reads the partition.
    Stopped,
    /// The group's first member joins, and will begin at the offset.
    Joins,
    /// A member owns the partition, or the group is rebalancing.
    Consuming,
    /// A commit replaces the offset with this one.
    Commits(Offset),
    /// The offset expires.
    Expires,
}

/// Looks up the offsets that a plan replaces. It searches for a group only when the group changes.
struct StoredOffsets<'a> {
    shard: &'a GroupShard,
    current: Option<(&'a Arc<str>, OffsetCursor<'a>)>,
}

impl<'a> StoredOffsets<'a> {
    fn of(shard: &'a GroupShard) -> StoredOffsets<'a> {
        StoredOffsets { shard, current: None }
    }

    fn get(
        &mut self,
        group_id: &str,
        topic: &str,
        partition: i32,
    ) -> Option<&'a OffsetCommitValue> {
        if self.current.as_ref().is_none_or(|(id, _)| ***id != *group_id) {
            let found = self.shard.groups.get_key_value(group_id);
            self.current = found.map(|(id, entry)| (id, entry.offsets.cursor()));
        }
        self.current.as_mut()?.1.get(topic, partition)
    }
}

impl GroupSummary<'_> {
    /// Returns the group's position in each partition.
    #[must_use]
    pub fn positions(&self) -> Vec<GroupPosition> {
        let owner_of = self.owners();
        let mut positions = self.stopped_positions();
        for position in &mut positions {
            let TopicIdPartition { topic_id, partition } = position.id;
            let Some(topic) = self.metadata.topic_name(topic_id) else { continue };
            if owner_of(topic, partition).is_some() || (self.members > 0 && self.state != "Stable")
            {
                position.activity = Activity::Consuming;
            }
        }
        positions
    }

    fn stopped_positions(&self) -> Vec<GroupPosition> {
        let group_id: Arc<str> = self.group_id.into();
        if let Some(group) = self.entry.modern().filter(|it| !it.share_states.is_empty()) {
            let states = group.share_states.iter();
            return states.filter_map(|(id, state)| shared(&group_id, *id, state)).collect();
        }
        let positions = self.offsets().filter_map(|(topic, partition, offset)| {
            if let Some(commit) = self.entry.offsets.get(topic, partition) {
                let pending = self.entry.offsets.pending.highest(topic, partition);
                let finished = Vec::from_iter(
                    pending.filter(|to| *to > commit.offset).map(|to| commit.offset..to),
                );
                return Some(GroupPosition { finished, ..committed(&group_id, partition, commit) });
            }
            let id = TopicIdPartition { topic_id: self.metadata.topic(topic)?.0, partition };
            Some(GroupPosition::stopped(&group_id, id, offset))
        });
        positions.collect()
    }
}

impl GroupShard {
    /// Returns the version of the metadata on which the groups' positions depend.
    #[must_use]
    pub fn metadata_version(&self) -> u64 {
        self.metadata.version()
    }

    /// Returns what a group of any type has committed in one partition.
    pub(super) fn progress(&self, group_id: &str, id: TopicIdPartition) -> GroupProgress {
        let mut progress = GroupProgress::default();
        let Some((group_id, entry)) = self.groups.get_key_value(group_id) else { return progress };
        if let Some(group) = entry.modern()
            && let Some(state) = group.share_states.get(&id)
        {
            progress.has_own_commit =
                group.share_start(id).is_some_and(|(_, origin)| origin != OffsetOrigin::Mirror);
            if let Some(position) = shared(group_id, id, state) {
                progress.offset = Some(position.offset);
                progress.finished = position.finished;
            }
            return progress;
        }
        let Some(topic) = self.metadata.topic_name(id.topic_id) else { return progress };
        let pending = &entry.offsets.pending;
        let commit = entry.offsets.get(topic, id.partition);
        if let Some(commit) =
            commit.filter(|it| [TopicId::ZERO, id.topic_id].contains(&it.topic_id))
        {
            progress.offset = Some(pending.lowest(&topic.into(), id.partition, commit.offset));
            let origin = match self.metadata.mirrored(topic, id.partition) {
                Some(mirrored) => mirrored.origin_of(commit),
                None => commit.origin,
            };
            progress.has_own_commit = origin != OffsetOrigin::Mirror;
        }
        progress.is_pending = pending.contains(topic, id.partition);
        progress.has_consumers = entry.member_count() > 0;
        progress
    }

    /// Returns the positions that a plan replaces or deletes, and those from which a group's first
    /// member begins. Call it before the plan is replayed.
    ///
    /// A transaction's advance counts when its offsets arrive, because its producer may delete the
    /// records before the marker gets here. After an abort, the old position is checked again.
    #[must_use]
    pub fn positions_before(&self, planned: &Planned) -> Vec<GroupPosition> {
        let mut positions = Vec::with_capacity(planned.events.len());
        let mut stored = StoredOffsets::of(self);
        for group_id in planned.rebalances.iter().map(|it| &it.group_id) {
            if let Some(entry) = self.groups.get(group_id).filter(|it| it.member_count() == 0) {
                let resumed = self.summary(group_id, entry).stopped_positions().into_iter();
                positions
                    .extend(resumed.map(|it| GroupPosition { activity: Activity::Joins, ..it }));
            }
        }
        for event in &planned.events {
            match event {
                Event::Record(record) => positions.extend(self.replaced_by(&mut stored, record)),
                Event::TxnRecord { record, .. } => {
                    positions
                        .extend(self.replaced_by(&mut stored, record).filter(|it| !it.is_rewind()));
                }
                Event::Marker { producer, marker, .. }
                    if marker.result == TransactionResult::Commit =>
                {
                    positions.extend(
                        self.replaced_by_transaction(producer.id).filter(GroupPosition::is_rewind),
                    );
                }
                _ => {}
            }
        }
        positions
    }

    /// Returns the positions that a plan's offsets move back if their transaction commits.
    pub fn pending_rewinds(&self, planned: &Planned) -> impl Iterator<Item = GroupPosition> {
        let mut stored = StoredOffsets::of(self);
        let replaced = planned.events.iter().filter_map(move |event| match event {
            Event::TxnRecord { record, .. } => self.replaced_by(&mut stored, record),
            _ => None,
        });
        replaced.filter(GroupPosition::is_rewind)
    }

    fn replaced_by(
        &self,
        stored: &mut StoredOffsets<'_>,
        record: &GroupRecord,
    ) -> Option<GroupPosition> {
        match record {
            GroupRecord::OffsetCommit { group_id, topic, partition, value: Some(new) } => {
                self.replaced_by_commit(stored, group_id, topic, *partition, new)
            }
            GroupRecord::OffsetCommit { group_id, topic, partition, value: None } => {
                let before = stored.get(group_id, topic, *partition)?;
                let activity = Activity::Expires;
                Some(GroupPosition { activity, ..committed(group_id, *partition, before) })
            }
            GroupRecord::Modern { group_id, record: ModernRecord::ShareState(id, new), .. } => {
                let before = self.groups.get(group_id)?.modern()?.share_states.get(id)?;
                let to = new.as_ref()?.start_offset.filter(|to| Some(*to) != before.start_offset);
                let activity = Activity::Commits(to?);
                Some(GroupPosition { activity, ..shared(group_id, *id, before)? })
            }
            _ => None,
        }
    }

    fn replaced_by_transaction(&self, id: ProducerId) -> impl Iterator<Item = GroupPosition> {
        let mut stored = StoredOffsets::of(self);
        self.producers.open_keys(id).filter_map(move |(group_id, topic, partition)| {
            let new = self.groups.get(group_id)?.offsets.pending.winning(id, topic, *partition)?;
            self.replaced_by_commit(&mut stored, group_id, topic, *partition, new)
        })
    }

    fn replaced_by_commit(
        &self,
        stored: &mut StoredOffsets<'_>,
        group_id: &Arc<str>,
        topic: &Arc<str>,
        partition: i32,
        new: &OffsetCommitValue,
    ) -> Option<GroupPosition> {
        let activity = Activity::Commits(new.offset);
        let Some(before) = stored.get(group_id, topic, partition) else {
            let entry = self.groups.get(group_id);
            let is_added =
                entry.is_some_and(|it| it.is_added(group_id, &*self.metadata, topic, partition));
            let offset = match is_added {
                true => Offset::ZERO,
                false => self.metadata.is_held_for(topic, group_id).then_some(NO_COMMIT)?,
            };
            let id = TopicIdPartition { topic_id: new.topic_id, partition };
            return Some(GroupPosition {
                activity,
                ..GroupPosition::stopped(group_id, id, offset)
            });
        };
        let is_rewrite =
            (before.offset, before.commit_timestamp_ms) == (new.offset, new.commit_timestamp_ms);
        (!is_rewrite).then(|| GroupPosition { activity, ..committed(group_id, partition, before) })
    }
}

impl GroupPosition {
    /// Returns whether a commit replaces a higher one.
    #[must_use]
    pub fn is_rewind(&self) -> bool {
        self.offset != NO_COMMIT
            && matches!(self.activity, Activity::Commits(to) if to < self.offset)
    }

    /// Returns the position of a stopped group without a commit.
    #[must_use]
    pub fn stopped(group_id: &Arc<str>, id: TopicIdPartition, offset: Offset) -> GroupPosition {
        GroupPosition {
            group_id: Arc::clone(group_id),
            id,
            offset,
            committed_ms: None,
            leader_epoch: None,
            finished: Vec::new(),
            activity: Activity::Stopped,
        }
    }
}

fn committed(group_id: &Arc<str>, partition: i32, commit: &OffsetCommitValue) -> GroupPosition {
    let id = TopicIdPartition { topic_id: commit.topic_id, partition };
    let committed_ms = Some(commit.commit_timestamp_ms);
    let leader_epoch = Some(commit.leader_epoch).filter(|it| it.0 >= 0);
    let stopped = GroupPosition::stopped(group_id, id, commit.offset);
    GroupPosition { committed_ms, leader_epoch, ..stopped }
}

fn shared(group: &Arc<str>, id: TopicIdPartition, state: &ShareSnapshot) -> Option<GroupPosition> {
    let finished = state.batches.iter().filter(|it| it.state == DeliveryState::Finished);
    let finished = finished.map(|it| it.first_offset..it.last_offset.plus(1)).collect();
    Some(GroupPosition { finished, ..GroupPosition::stopped(group, id, state.start_offset?) })
}
