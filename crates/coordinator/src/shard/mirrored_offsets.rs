//! Stores, deletes and lists the offsets that groups have at a mirror's source.
//!
//! Each offset has an [`OffsetOrigin`], and a mirror changes only those that it has copied. So a
//! group that has moved early keeps what it commits here.

use std::ops::Bound;
use std::sync::Arc;

use tidelog_types::mirror::{
    LocalOffset, LocalOffsets, MirrorPhase, MirroredOffsets, OffsetOrigin,
};
use tidelog_types::{ErrorCode, ProducerId, TopicIdPartition};

use super::group_entry::records_of;
use super::{GroupEntry, GroupShard, Planned};
use crate::MirroredPartition;
use crate::group::offsets;
use crate::modern_request::GroupKind;
use crate::record::{GroupRecord, OffsetCommitValue};
use crate::request::{CommitOffsets, GroupResponse, Now, RequestId};

/// The number of offsets after which a listing begins no further group.
const LISTED_OFFSETS_MAX: usize = 5_000;
/// The response to a request that is late, or that finds this node's metadata late.
const OUTDATED: GroupResponse =
    GroupResponse::OffsetsMirrored(Err(ErrorCode::CoordinatorLoadInProgress));

impl GroupShard {
    pub(super) fn plan_mirrored_offsets(
        &self,
        id: RequestId,
        MirroredOffsets { group, rounds, is_initial }: &MirroredOffsets,
        now: Now,
    ) -> Planned {
        let entry = self.groups.get(group.group_id.as_str());
        let share_group = self.existing(GroupKind::Share, &group.group_id).ok();
        let is_share_active = group.is_share_group && entry.is_some_and(|it| it.member_count() > 0);
        let (mut changed, mut has_moved) = (Vec::new(), is_share_active);
        for offset in &group.offsets {
            let Some((topic, mirrored)) = self.copied_partition(offset.id, *rounds) else {
                return self.respond(id, OUTDATED);
            };
            let value = entry.and_then(|entry| entry.offsets.get(topic, offset.id.partition));
            let value = value.filter(|it| it.topic_id == offset.id.topic_id);
            let stored = match group.is_share_group {
                true => share_group.as_ref().and_then(|it| it.share_start(offset.id)),
                false => value.map(|it| (it.offset, mirrored.origin_of(it))),
            };
            let is_changed = match stored {
                _ if is_share_active => false,
                None => true,
                Some((own, OffsetOrigin::Mirror)) if *is_initial => own < offset.offset,
                Some((own, OffsetOrigin::Mirror)) => {
                    let is_outdated = |it: &OffsetCommitValue| {
                        it.metadata != offset.metadata || it.origin != OffsetOrigin::Mirror
                    };
                    own != offset.offset || value.is_some_and(is_outdated)
                }
                // No member has used this start offset, which may be a copy without its mark.
                Some((own, OffsetOrigin::Client))
                    if group.is_share_group && own <= offset.offset =>
                {
                    true
                }
                Some(_) => {
                    has_moved = true;
                    false
                }
            };
            changed
                .extend(is_changed.then(|| (topic, offset, mirrored.state.copied_offset_epoch())));
        }
        let (planned, is_stored) = match changed.is_empty() {
            true => (Planned::default(), true),
            false => self.plan_foreign_offsets(group, changed, OffsetOrigin::Mirror, now),
        };
        planned.with_reply(id, GroupResponse::OffsetsMirrored(Ok(has_moved || !is_stored)))
    }

    /// A share group loses its state in the whole topic, as it does through an administrator.
    pub(super) fn plan_mirrored_deletion(
        &self,
        id: RequestId,
        MirroredOffsets { group, rounds, .. }: &MirroredOffsets,
    ) -> Planned {
        let respond = |has_moved| self.respond(id, GroupResponse::OffsetsMirrored(Ok(has_moved)));
        let Some((group_id, entry)) = self.groups.get_key_value(group.group_id.as_str()) else {
            return respond(false);
        };
        if self.local_offsets(group_id, entry).has_moved {
            return respond(true);
        }
        let mut records = Vec::new();
        for offset in &group.offsets {
            let Some((topic, mirrored)) = self.copied_partition(offset.id, *rounds) else {
                return self.respond(id, OUTDATED);
            };
            let partition = offset.id.partition;
            let stored = entry.offsets.get(topic, partition);
            assert!(
                stored.is_none_or(|it| mirrored.origin_of(it) == OffsetOrigin::Mirror),
                "a mirror deletes an offset that it has not copied: {stored:?}"
            );
            records.extend(stored.map(|_| offsets::tombstone(group_id, &topic.into(), partition)));
        }
        let is_deleted = |topic_id| group.offsets.iter().any(|it| it.id.topic_id == topic_id);
        let states = entry.modern.iter().flat_map(|group| group.share_tombstones(is_deleted));
        records.extend(records_of(GroupKind::Share, group_id, states));
        respond(false).with_records(self.with_new_counts(group_id, records))
    }

    pub(super) fn list_mirrored(&self, id: RequestId, after: Option<&str>) -> Planned {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let (mut rest, mut groups) =
            (self.groups.range::<str, _>((from, Bound::Unbounded)), Vec::new());
        let mut count = 0;
        while count < LISTED_OFFSETS_MAX
            && let Some((group_id, entry)) = rest.next()
        {
            let local = self.local_offsets(group_id, entry);
            count += local.offsets.len();
            groups.extend((!local.offsets.is_empty()).then_some(local));
        }
        self.respond(id, GroupResponse::MirroredOffsets(groups, rest.next().is_none()))
    }

    /// Returns the records and the error codes for a client's commit.
    pub(super) fn commit_records(
        &self,
        group_id: &Arc<str>,
        request: &CommitOffsets,
        now: Now,
    ) -> (Vec<GroupRecord>, Vec<ErrorCode>) {
        let (mut records, mut codes) = offsets::commit(&self.settings, group_id, request, now);
        // The leader may already accept records, and the cut-over would lower their offsets.
        let awaits_cut_over = |topic: &str, partition| {
            let mirrored = self.metadata.mirrored(topic, partition);
            mirrored.is_some_and(|it| it.is_forced && it.state.phase == MirrorPhase::Promoting)
        };
        records.retain(|record| {
            !matches!(record, GroupRecord::OffsetCommit { topic, partition, .. }
                if awaits_cut_over(topic, *partition))
        });
        if records.len() < codes.len() {
            for (code, offset) in codes.iter_mut().zip(&request.offsets) {
                if awaits_cut_over(&offset.topic, offset.partition) {
                    *code = ErrorCode::CoordinatorLoadInProgress;
                }
            }
        }
        for record in &mut records {
            if let GroupRecord::OffsetCommit { topic, partition, value: Some(value), .. } = record
                && let Some(mirrored) = self.metadata.mirrored(topic, *partition)
            {
                let before =
                    self.groups.get(group_id).and_then(|it| it.offsets.get(topic, *partition));
                let copied = before.and_then(|it| mirrored.origin_of(it).last_copied(it.offset));
                value.origin = match (mirrored.state.cut_over(), copied) {
                    (None, _) => OffsetOrigin::EarlyClient { copied },
                    (_, Some(copied)) if mirrored.rounds > 0 => OffsetOrigin::LateClient { copied },
                    _ => OffsetOrigin::Client,
                };
            }
        }
        self.add_notes(&mut records);
        self.inherit_reset_marks(request, &mut records, now);
        (records, codes)
    }

    /// Returns the record that lowers a group's offset to its partition's cut-over offset.
    pub(super) fn lowered_to_cut_over(
        &self,
        group_id: &Arc<str>,
        (topic, partition, value): (&Arc<str>, i32, &OffsetCommitValue),
    ) -> Option<GroupRecord> {
        let offset = self.metadata.mirrored(topic, partition)?.lowered(value)?;
        assert!(offset < value.offset, "the cut-over offset {offset} would raise {value:?}");
        self.metadata.topic(topic).filter(|(topic_id, _)| *topic_id == value.topic_id)?;
        let (group_id, topic) = (Arc::clone(group_id), Arc::clone(topic));
        let value = Some(OffsetCommitValue { offset, ..value.clone() });
        Some(GroupRecord::OffsetCommit { group_id, topic, partition, value })
    }

    /// Returns those records for the offsets that a producer's transaction is about to commit.
    pub(super) fn lowered_on_commit(&self, producer_id: ProducerId) -> Vec<GroupRecord> {
        let lower = |(group_id, topic, partition): &(Arc<str>, Arc<str>, i32)| {
            let pending = &self.groups.get(group_id)?.offsets.pending;
            let value = pending.winning(producer_id, topic, *partition)?;
            self.lowered_to_cut_over(group_id, (topic, *partition, value))
        };
        self.producers.open_keys(producer_id).filter_map(lower).collect()
    }

    fn local_offsets(&self, group_id: &str, entry: &GroupEntry) -> LocalOffsets {
        let committed = entry.offsets.iter().filter_map(|(topic, partition, value)| {
            let origin = self.metadata.mirrored(topic, partition)?.origin_of(value);
            let id = TopicIdPartition { topic_id: value.topic_id, partition };
            Some(LocalOffset { id, offset: value.offset, origin })
        });
        let share_group = entry.modern().filter(|group| group.kind == GroupKind::Share);
        let starts = share_group.into_iter().flat_map(|group| {
            group.share_offsets().filter_map(|(id, _)| {
                self.metadata.mirrored(self.metadata.topic_name(id.topic_id)?, id.partition)?;
                let (offset, origin) = group.share_start(id)?;
                Some(LocalOffset { id, offset, origin })
            })
        });
        let offsets = Vec::from_iter(committed.chain(starts));
        // A restore also stores a client's offsets, in a topic that counts as promoted.
        let is_own = |it: &LocalOffset| match it.origin {
            OffsetOrigin::Client => self.copied_partition(it.id, u64::MAX).is_some(),
            origin => origin != OffsetOrigin::Mirror,
        };
        // A consumer of an idle topic commits nothing. A share group's first fetch is stored.
        let has_had_members = entry.group.generation_id > 0
            || entry.streams().is_some()
            || entry.modern().is_some_and(|group| group.kind != GroupKind::Share);
        let has_moved = entry.member_count() > 0
            || has_had_members
            || !entry.offsets.pending.is_empty()
            || offsets.iter().any(is_own);
        let (group_id, is_share_group) = (group_id.to_owned(), share_group.is_some());
        LocalOffsets { group_id, is_share_group, has_moved, offsets }
    }

    /// Returns a partition's topic and state, if it is copied and the request's round is current.
    fn copied_partition(
        &self,
        id: TopicIdPartition,
        rounds: u64,
    ) -> Option<(&str, MirroredPartition)> {
        let topic = self.metadata.topic_name(id.topic_id)?;
        let mirrored = self.metadata.mirrored(topic, id.partition)?;
        (mirrored.state.phase == MirrorPhase::Copying && mirrored.rounds <= rounds)
            .then_some((topic, mirrored))
    }
}
