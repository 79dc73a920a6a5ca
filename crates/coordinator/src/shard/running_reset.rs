//! Resets the offsets of a group that has members, and keeps those members from undoing that.
//!
//! One plan removes all members and stores the offsets, so every member fetches them when it
//! rejoins. Each offset gets a [`ResetMark`], which later commits inherit for a day.
//! `provisional_members.rs` handles the members that would rejoin with their old positions.

use std::{mem, sync::Arc};

use tidelog_types::{ErrorCode, Offset};

use super::{GroupEntry, GroupShard, GroupSummary, Planned};
use crate::group::classic::check_group_id;
use crate::group::modern::hash;
use crate::group::offsets;
use crate::modern_request::GroupError;
use crate::record::{GroupRecord, NextCommit, ResetMark};
use crate::request::{
    CommitOffsets, GroupResponse, LastReset, Now, RequestId, ResetOffsets, ResetPartition,
};

/// How long a reset is reported, and how long later commits inherit its mark.
const MARK_RETENTION_MS: i64 = 24 * 60 * 60 * 1000;
/// How long after a reset a commit without a member id may be that of a removed member. This is
/// Kafka's default session timeout, for which the members would have blocked such commits anyway.
const ANONYMOUS_FENCE_MS: i64 = 45_000;
/// How many members of earlier resets stay fenced after another reset.
const EARLIER_MEMBERS_MAX: usize = 1_000;
/// The name of Kafka Streams' assignor in a classic group.
const STREAMS_PROTOCOL: &str = "stream";

impl GroupShard {
    pub(super) fn plan_reset(&self, id: RequestId, request: &ResetOffsets, now: Now) -> Planned {
        let unknown = GroupEntry::default();
        let group_id = self.intern_group_id(&request.commit.group_id);
        let entry = self.groups.get(&group_id).unwrap_or(&unknown);
        // The first attempt's response was lost.
        let repeated = entry.described_reset(Some(request.id), now);
        if !repeated.partitions.is_empty() {
            return self.respond(id, GroupResponse::LastReset(Ok(repeated)));
        }
        let checked = entry.check_reset(request);
        let (records, partitions) =
            match checked.and_then(|()| self.reset_records(&group_id, entry, request, now)) {
                Ok(reset) => reset,
                Err(error) => return self.respond(id, GroupResponse::LastReset(Err(error))),
            };
        let mut planned = self.remove_all_members(&group_id, entry, now);
        planned.growth.bytes += offsets::growth_of(Some(&entry.offsets), &records);
        let response =
            GroupResponse::LastReset(Ok(LastReset { members: 0, partitions, ..repeated }));
        self.with_new_group(planned.with_records(records), &group_id).with_reply(id, response)
    }

    pub(super) fn last_reset(&self, group_id: &str, now: Now) -> LastReset {
        let Some(entry) = self.groups.get(group_id) else { return LastReset::default() };
        let last = entry.reset_partitions().map(|it| it.mark).max_by_key(|it| (it.reset_ms, it.id));
        let id = last.filter(|mark| is_recent(mark, now.wall_ms)).map(|mark| mark.id);
        entry.described_reset(id, now)
    }

    /// Passes the marks of recent resets on to the offsets that replace them.
    pub(super) fn inherit_reset_marks(
        &self,
        request: &CommitOffsets,
        records: &mut [GroupRecord],
        now: Now,
    ) {
        let entry = self.groups.get(request.group_id.as_str());
        let Some(entry) = entry.filter(|entry| entry.offsets.was_reset) else { return };
        let committer =
            if request.generation_id < 0 { NextCommit::NonMember } else { NextCommit::Member };
        for record in records {
            if let GroupRecord::OffsetCommit { topic, partition, value: Some(value), .. } = record
                && let Some(mut mark) = entry.offsets.reset_mark(topic, *partition).cloned()
                && is_recent(&mark, now.wall_ms)
                && let Some(notes) = &mut value.notes
            {
                if mark.next_commit == NextCommit::Awaited && value.offset != mark.to {
                    mark.next_commit = committer;
                }
                Arc::make_mut(notes).reset = Some(mark);
            }
        }
    }

    fn reset_records(
        &self,
        group_id: &Arc<str>,
        entry: &GroupEntry,
        request: &ResetOffsets,
        now: Now,
    ) -> Result<(Vec<GroupRecord>, Vec<ResetPartition>), GroupError> {
        let (mut records, codes) = self.commit_records(group_id, &request.commit, now);
        if let Some(code) = codes.into_iter().find(|code| *code != ErrorCode::None) {
            return Err(code.into());
        }
        assert_eq!(records.len(), request.previewed.len(), "a reset must store all its offsets");
        let (mut partitions, mut removed) = (Vec::new(), entry.removed_members());
        // No client of a stopped group has a position with which it could undo the reset.
        let is_stopped = request.requires_stopped && !entry.awaits_removed_members(now);
        let next_commit = if is_stopped { NextCommit::Member } else { NextCommit::Awaited };
        for (record, previewed) in records.iter_mut().zip(&request.previewed) {
            let GroupRecord::OffsetCommit { topic, partition, value: Some(value), .. } = record
            else {
                unreachable!("a commit stores only offsets")
            };
            // For an added partition, only the preview has the log start offset.
            let committed = entry.offsets.get(topic, *partition).map(|it| it.offset);
            let from = committed.or(*previewed).filter(|from| *from >= Offset::ZERO);
            if request.requires_unchanged && from != *previewed {
                let message = format!(
                    "its offset in {topic}-{partition} has changed since the preview, so it may \
                     not be stuck any more. Nothing was changed"
                );
                return Err(GroupError::new(ErrorCode::InvalidRequest, message));
            }
            let mark = ResetMark {
                id: request.id,
                reset_ms: now.wall_ms,
                from,
                to: value.offset,
                next_commit,
                removed: Some(mem::take(&mut removed).into()),
            };
            // The notes are missing until this shard's metadata has the topic.
            let notes = value.notes.as_mut().ok_or(ErrorCode::CoordinatorLoadInProgress)?;
            Arc::make_mut(notes).reset = Some(mark.clone());
            partitions.push(ResetPartition { topic: topic.clone(), partition: *partition, mark });
        }
        Ok((records, partitions))
    }

    fn remove_all_members(&self, group_id: &Arc<str>, entry: &GroupEntry, now: Now) -> Planned {
        if entry.member_count() == 0 {
            return Planned::default();
        }
        if let Some(group) = entry.modern() {
            let mut planner = self.modern_planner(group_id, group.clone(), now);
            planner.remove_all_members();
            return planner.into_planned();
        }
        if let Some(group) = entry.streams() {
            let mut planner = self.streams_planner(group_id, group, now);
            planner.remove_all_members();
            return planner.into_planned();
        }
        let mut builder = self.plan_builder(group_id, Some(entry), now);
        builder.remove_all_members();
        builder.into_planned()
    }
}

impl GroupSummary<'_> {
    /// Returns a partition in which a client that is no member has overwritten a recent reset.
    #[must_use]
    pub fn overwritten_reset(&self, now_ms: i64) -> Option<ResetPartition> {
        let mut partitions = self.entry.offsets.was_reset.then(|| self.entry.reset_partitions())?;
        partitions
            .find(|it| it.mark.next_commit == NextCommit::NonMember && is_recent(&it.mark, now_ms))
    }
}

impl GroupEntry {
    /// Returns whether a commit is that of a member which a reset has removed. Java's consumer then
    /// sends its member id with epoch -1, which an empty group would accept. So does librdkafka's
    /// with `assign()`, which was never a member. A removed consumer keeps its id if it turns to
    /// `assign()` later, so a member's commit in the partition ends the fence, as does a day.
    ///
    /// aiokafka forgets its member id first, and then commits before it rejoins.
    pub(super) fn is_fenced_by_reset(&self, request: &CommitOffsets, now: Now) -> bool {
        let offsets = request.offsets.iter();
        let mut marks = offsets.filter_map(|it| self.offsets.reset_mark(&it.topic, it.partition));
        let is_awaiting_member = self.offsets.was_reset
            && request.generation_id < 0
            && marks.any(|it| it.next_commit != NextCommit::Member && is_recent(it, now.wall_ms));
        if !is_awaiting_member {
            return false;
        }
        if !request.member_id.is_empty() {
            return self.has_removed(&request.member_id);
        }
        self.reset_partitions().any(|it| it.mark.has_just_removed_members(now))
    }

    /// Returns whether a reset has just removed the members, and none has rejoined since. The group
    /// only looks empty: its consumers are running.
    pub(super) fn awaits_removed_members(&self, now: Now) -> bool {
        if !self.offsets.was_reset || self.member_count() > 0 {
            return false;
        }
        self.reset_partitions().any(|ResetPartition { mark, .. }| {
            mark.has_just_removed_members(now)
                && mark.next_commit != NextCommit::Member
                && self.uncommitted.assigned_ms <= Some(mark.reset_ms)
        })
    }

    /// Returns whether a reset has removed a member with this id.
    pub(super) fn has_removed(&self, member_id: &str) -> bool {
        let hash = id_hash(member_id);
        self.reset_partitions().any(|it| it.mark.removed.is_none_or(|ids| ids.contains(&hash)))
    }

    pub(super) fn was_reset_after(&self, time_ms: i64) -> bool {
        self.offsets.was_reset && self.reset_partitions().any(|it| it.mark.reset_ms > time_ms)
    }

    /// Returns the hashes of the members' ids, and of those that earlier resets have removed.
    fn removed_members(&self) -> Vec<u32> {
        let modern = self.modern().into_iter().flat_map(|it| it.member_ids());
        let streams = self.streams().into_iter().flat_map(|it| it.member_ids());
        let members = self.group.members.keys().chain(modern).chain(streams);
        let earlier = self.reset_partitions().filter_map(|it| it.mark.removed);
        let earlier = earlier.flat_map(|it| it.to_vec()).take(EARLIER_MEMBERS_MAX);
        members.map(|id| id_hash(id)).chain(earlier).collect()
    }

    pub(super) fn reset_partitions(&self) -> impl Iterator<Item = ResetPartition> {
        self.offsets.iter().filter_map(|(topic, partition, value)| {
            let mark = value.notes.as_ref()?.reset.clone()?;
            Some(ResetPartition { topic: topic.clone(), partition, mark })
        })
    }

    fn check_reset(&self, request: &ResetOffsets) -> Result<(), GroupError> {
        check_group_id(&request.commit.group_id)?;
        if request.requires_stopped && self.member_count() > 0 {
            return Err(GroupError::new(ErrorCode::NonEmptyGroup, "it has members again"));
        }
        if self.protected_topics().is_err() {
            let message = "its members don't commit offsets. Stop them first";
            return Err(GroupError::new(ErrorCode::InvalidRequest, message));
        }
        if !self.offsets.pending.is_empty() {
            let message = "an open transaction has offsets for it. `tidelog transaction list` \
                           shows the open ones";
            return Err(GroupError::new(ErrorCode::ConcurrentTransactions, message));
        }
        Ok(())
    }

    fn described_reset(&self, id: Option<i64>, now: Now) -> LastReset {
        LastReset {
            members: self.member_count(),
            awaits_members: self.awaits_removed_members(now),
            is_streams: self.streams().is_some()
                || self.group.protocol_name.as_deref() == Some(STREAMS_PROTOCOL),
            partitions: self.reset_partitions().filter(|it| Some(it.mark.id) == id).collect(),
        }
    }
}

impl ResetMark {
    fn has_just_removed_members(&self, now: Now) -> bool {
        self.removed.as_ref().is_some_and(|ids| !ids.is_empty())
            && now.wall_ms < self.reset_ms + ANONYMOUS_FENCE_MS
    }
}

fn is_recent(mark: &ResetMark, now_ms: i64) -> bool {
    now_ms.saturating_sub(mark.reset_ms) < MARK_RETENTION_MS
}

fn id_hash(member_id: &str) -> u32 {
    hash([member_id.as_bytes()]) as u32
}
