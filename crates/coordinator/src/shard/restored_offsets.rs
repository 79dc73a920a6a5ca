//! Reads the offsets of a shard from a restore point, and stores them for the restored topics.

use std::sync::Arc;

use tidelog_types::backup::{RestoredOffset, RestoredOffsets};
use tidelog_types::mirror::OffsetOrigin;
use tidelog_types::{LeaderEpoch, Offset, TopicIdPartition};

use super::{GroupShard, Planned};
use crate::ClusterMetadata;
use crate::group::offsets;
use crate::modern_request::GroupKind;
use crate::record::{GroupRecord, OffsetCommitValue};
use crate::request::{GroupResponse, Now, RequestId};

/// A committed offset, or the start offset of a share group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoredOffset<'a> {
    /// The group id.
    pub group_id: &'a str,
    /// Whether the group is a share group.
    pub is_share_group: bool,
    /// The partition. The topic id is zero if the stored offset has none.
    pub id: TopicIdPartition,
    /// The topic's name, which a share group doesn't store.
    pub topic: &'a str,
    /// The offset of the next record to consume, or `None` for the partition's log start.
    pub offset: Option<Offset>,
    /// The string that the client committed with it.
    pub metadata: &'a str,
}

impl GroupShard {
    /// Returns the offsets of all groups, ordered by group id. `metadata` describes the topics as
    /// they were when the shard was stored.
    pub fn stored_offsets<'a>(
        &'a self,
        metadata: &'a dyn ClusterMetadata,
    ) -> impl Iterator<Item = StoredOffset<'a>> {
        self.groups.iter().flat_map(move |(group_id, entry)| {
            let added = entry.added_partitions(group_id, metadata);
            let added = added.filter_map(move |(topic, partition)| {
                Some((&**topic, TopicIdPartition { topic_id: metadata.topic(topic)?.0, partition }))
            });
            let starts = added.chain(entry.empty_partitions(group_id, metadata));
            let starts = starts.map(move |(topic, id)| {
                let offset = None;
                let is_share_group = false;
                StoredOffset { group_id, is_share_group, id, topic, offset, metadata: "" }
            });
            let committed = entry.offsets.iter().map(|(topic, partition, value)| StoredOffset {
                group_id,
                is_share_group: false,
                id: TopicIdPartition { topic_id: value.topic_id, partition },
                topic,
                offset: Some(value.offset),
                metadata: &value.metadata,
            });
            let shared = entry.modern.iter().flat_map(|group| group.share_offsets());
            committed.chain(starts).chain(shared.filter_map(|(id, state)| {
                let offset = Some(state.start_offset?);
                let is_share_group = true;
                Some(StoredOffset { group_id, is_share_group, id, topic: "", offset, metadata: "" })
            }))
        })
    }

    pub(super) fn plan_restored_offsets(
        &self,
        id: RequestId,
        request: &RestoredOffsets,
        now: Now,
    ) -> Planned {
        let named = request.offsets.iter().filter_map(|it| {
            Some((self.metadata.topic_name(it.id.topic_id)?, it, LeaderEpoch::NONE))
        });
        let (planned, is_stored) =
            self.plan_foreign_offsets(request, named.collect(), OffsetOrigin::Client, now);
        planned.with_reply(id, GroupResponse::OffsetsRestored(is_stored))
    }

    /// Plans to store some of a request's offsets, each with its topic's name and a leader epoch.
    /// Returns false if a group of the other kind has the id.
    pub(super) fn plan_foreign_offsets(
        &self,
        RestoredOffsets { group_id, is_share_group, .. }: &RestoredOffsets,
        offsets: Vec<(&str, &RestoredOffset, LeaderEpoch)>,
        origin: OffsetOrigin,
        now: Now,
    ) -> (Planned, bool) {
        let named = offsets.into_iter();
        if *is_share_group {
            let starts = named.filter_map(|(topic, it, _)| {
                Some((it.id, it.offset, self.metadata.leader_epoch(topic, it.id.partition)?))
            });
            let (starts, group) =
                (Vec::from_iter(starts), self.existing_or_new(GroupKind::Share, group_id));
            let (planned, result) = self.try_plan(group_id, group, now, |planner| {
                planner.set_share_offsets(&starts, origin)
            });
            assert!(result.is_ok() || planned.events.is_empty(), "a refusal must store nothing");
            return (planned, result.is_ok());
        }
        if self.existing(GroupKind::Share, group_id).is_ok() {
            return (Planned::default(), false);
        }
        let interned = self.intern_group_id(group_id);
        let mut records = Vec::from_iter(named.map(|it| to_record(&interned, it, origin, now)));
        self.add_notes(&mut records);
        let present = self.groups.get(group_id.as_str()).map(|entry| &entry.offsets);
        let bytes = offsets::growth_of(present, &records);
        let mut planned = Planned::default().with_records(records);
        planned.growth.bytes = bytes;
        (self.with_new_group(planned, group_id), true)
    }
}

/// The commit time is the present, so that the offset doesn't expire right after the restore.
fn to_record(
    group_id: &Arc<str>,
    (topic, restored, leader_epoch): (&str, &RestoredOffset, LeaderEpoch),
    origin: OffsetOrigin,
    now: Now,
) -> GroupRecord {
    let value = OffsetCommitValue {
        offset: restored.offset,
        leader_epoch,
        metadata: restored.metadata.clone(),
        commit_timestamp_ms: now.wall_ms,
        expire_timestamp_ms: None,
        topic_id: restored.id.topic_id,
        origin,
        notes: None,
    };
    GroupRecord::OffsetCommit {
        group_id: Arc::clone(group_id),
        topic: topic.into(),
        partition: restored.id.partition,
        value: Some(value),
    }
}
