//! Stores the offsets that groups have at a mirror's source.
//!
//! A copied offset has a leader epoch of its own, and only such an offset is overwritten. So a
//! group that has moved early keeps what it commits here.

use tidelog_types::mirror::{MirrorPhase, MirroredOffsets};
use tidelog_types::{ErrorCode, Offset, TopicIdPartition};

use super::{GroupShard, Planned};
use crate::modern_request::GroupKind;
use crate::request::{FetchedOffset, GroupResponse, Now, RequestId};

impl GroupShard {
    pub(super) fn plan_mirrored_offsets(
        &self,
        id: RequestId,
        MirroredOffsets { group, rounds, is_initial }: &MirroredOffsets,
        now: Now,
    ) -> Planned {
        let entry = self.groups.get(group.group_id.as_str());
        let is_share_active = group.is_share_group && entry.is_some_and(|it| it.member_count() > 0);
        let (mut changed, mut has_moved) = (Vec::new(), is_share_active);
        // An offset that no round refreshes expires, because the source no longer has it.
        let refresh_ms =
            i64::try_from(self.settings.offsets_retention.as_millis() / 2).unwrap_or(i64::MAX);
        for offset in &group.offsets {
            let TopicIdPartition { topic_id, partition } = offset.id;
            let topic = self.metadata.topic_name(topic_id).unwrap_or_default();
            let mirrored = self.metadata.mirrored(topic, partition);
            let Some(mirrored) = mirrored
                .filter(|it| it.state.phase == MirrorPhase::Copying && it.rounds <= *rounds)
            else {
                // The request is late, or this node's metadata is.
                let code = ErrorCode::CoordinatorLoadInProgress;
                return self.respond(id, GroupResponse::OffsetsMirrored(Err(code)));
            };
            let epoch = mirrored.state.copied_offset_epoch();
            let stored = entry.and_then(|entry| entry.offsets.get(topic, partition));
            let is_changed = match stored.filter(|it| it.topic_id == topic_id) {
                // A share group's progress has no epoch, so it is only ever raised.
                _ if group.is_share_group => {
                    let own = self.share_start(&group.group_id, offset.id);
                    has_moved |= own > Some(offset.offset);
                    !is_share_active && own < Some(offset.offset)
                }
                None => true,
                Some(own) if own.leader_epoch != epoch => {
                    has_moved = true;
                    false
                }
                Some(copied) if *is_initial => copied.offset < offset.offset,
                Some(copied) => {
                    (copied.offset, &copied.metadata) != (offset.offset, &offset.metadata)
                        || now.wall_ms.saturating_sub(copied.commit_timestamp_ms) >= refresh_ms
                }
            };
            changed.extend(is_changed.then_some((topic, offset, epoch)));
        }
        let (planned, is_stored) = match changed.is_empty() {
            true => (Planned::default(), true),
            false => self.plan_foreign_offsets(group, changed, now),
        };
        planned.with_reply(id, GroupResponse::OffsetsMirrored(Ok(has_moved || !is_stored)))
    }

    /// Lowers the offsets that refer to records which only the source has. A consumer that has
    /// outlived a forced promotion commits such offsets, and its successor would skip new records.
    pub(super) fn capped_at_cut_over(&self, mut offsets: Vec<FetchedOffset>) -> Vec<FetchedOffset> {
        for fetched in &mut offsets {
            if let Some(mirrored) = self.metadata.mirrored(&fetched.topic, fetched.partition)
                && mirrored.state.is_source_epoch(fetched.leader_epoch)
                && let Some(cut_over) = mirrored.state.cut_over()
            {
                fetched.offset = fetched.offset.map(|offset| offset.min(cut_over.offset));
            }
        }
        offsets
    }

    fn share_start(&self, group_id: &str, id: TopicIdPartition) -> Option<Offset> {
        let group = self.existing(GroupKind::Share, group_id).ok()?;
        group.share_offsets().find(|(known, _)| *known == id)?.1.start_offset
    }
}
