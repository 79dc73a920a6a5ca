//! Stores a share group's progress for the partition leaders, and resets it for administrators.

use std::sync::Arc;

use tidelog_types::mirror::OffsetOrigin;
use tidelog_types::share_messages::{ShareSnapshot, ShareStateOperation, ShareStateRequest};
use tidelog_types::{ErrorCode, LeaderEpoch, Offset, TopicId, TopicIdPartition};

use super::{ModernGroup, ModernPlanner};
use crate::modern_request::{GroupError, GroupKind, ShareOffset, ShareOffsetsRequest};
use crate::record::modern::ModernRecord;
use crate::shard::RebalanceCause;

/// The state epoch of a state that no leader has loaded.
const NOT_LOADED: i32 = -1;
/// The same for a state that a mirror has copied.
const COPIED: i32 = -2;

impl ModernPlanner<'_> {
    /// Plans a leader's load or write, and returns the state for a load. `log_offset` is that of
    /// the plan's first record. It makes a state epoch unique, even if the group was deleted since.
    pub(crate) fn share_state(
        &mut self,
        request: &ShareStateRequest,
        log_offset: Offset,
    ) -> Result<Option<ShareSnapshot>, ErrorCode> {
        let stored = self.group.share_states.get(&request.partition);
        let stored = stored.ok_or(ErrorCode::FencedStateEpoch)?;
        match &request.operation {
            ShareStateOperation::Load(epoch) if *epoch < stored.leader_epoch => {
                Err(ErrorCode::FencedLeaderEpoch)
            }
            ShareStateOperation::Load(_) => {
                // The leader may fail before it has stored the state that fits its log. Its
                // successor then still needs the earlier epoch.
                let loaded = ShareSnapshot {
                    state_epoch: log_offset.0 as i32 & i32::MAX,
                    snapshot_epoch: 0,
                    ..ShareSnapshot::clone(stored)
                };
                self.store(request.partition, loaded.clone());
                Ok(Some(loaded))
            }
            ShareStateOperation::AnnounceReset => Err(ErrorCode::InvalidRequest),
            ShareStateOperation::Write(written) if !written.is_well_formed() => {
                Err(ErrorCode::InvalidRequest)
            }
            // A write that timed out may arrive after a later one.
            ShareStateOperation::Write(written)
                if written.state_epoch != stored.state_epoch
                    || written.snapshot_epoch.wrapping_sub(stored.snapshot_epoch) < 0 =>
            {
                Err(ErrorCode::FencedStateEpoch)
            }
            ShareStateOperation::Write(written) if *written == **stored => Ok(None),
            ShareStateOperation::Write(written) => {
                self.store(request.partition, written.clone());
                Ok(None)
            }
        }
    }

    /// Plans an administrator's request, and returns the offsets from before it.
    pub(crate) fn share_offsets(
        &mut self,
        request: &ShareOffsetsRequest,
    ) -> Result<Vec<(TopicIdPartition, ShareOffset)>, GroupError> {
        let before = self.group.share_offsets().collect();
        match request {
            ShareOffsetsRequest::Describe => {}
            _ if !self.group.members.is_empty() => {
                let message = "The group has members. Stop them before you change its offsets.";
                return Err(GroupError::new(ErrorCode::NonEmptyGroup, message));
            }
            ShareOffsetsRequest::Alter(offsets) => {
                self.set_share_offsets(offsets, OffsetOrigin::Client)?;
                // The assignment's timestamp says since when the group is idle.
                self.assign();
            }
            ShareOffsetsRequest::Delete(topics) => {
                let deleted = self.group.share_tombstones(|topic_id| topics.contains(&topic_id));
                deleted.into_iter().for_each(|tombstone| self.record(tombstone));
            }
        }
        Ok(before)
    }

    /// Plans new start offsets, each with the leader epoch of the log that it refers to.
    pub(crate) fn set_share_offsets(
        &mut self,
        offsets: &[(TopicIdPartition, Offset, LeaderEpoch)],
        origin: OffsetOrigin,
    ) -> Result<(), GroupError> {
        let state_epoch = if origin == OffsetOrigin::Mirror { COPIED } else { NOT_LOADED };
        self.after_removals(RebalanceCause::TopicsChanged);
        for (id, start_offset, leader_epoch) in offsets {
            let name = self.metadata.topic_name(id.topic_id);
            let topic = name.and_then(|name| self.metadata.topic(name));
            let (_, count) = topic.ok_or(ErrorCode::UnknownTopicOrPartition)?;
            self.create_share_states(id.topic_id, count);
            let state = initial_state(Some(*start_offset));
            self.store(*id, ShareSnapshot { state_epoch, leader_epoch: *leader_epoch, ..state });
        }
        Ok(())
    }

    /// Starts the recent topics without states at offset 0, if all members also subscribe to a
    /// topic that the group has begun to read.
    pub(super) fn start_new_topics(&mut self, topics: &[(TopicId, i32)]) {
        let mut recent = Vec::from_iter(topics.iter().map(|(topic_id, _)| *topic_id));
        recent.retain(|topic_id| {
            self.group.states_of(*topic_id).next().is_none() && self.base.is_recent_topic(*topic_id)
        });
        let has_begun = |name: &String| {
            let Some((topic_id, _)) = self.metadata.topic(name) else { return false };
            self.group.states_of(topic_id).any(|state| state.start_offset.is_some())
        };
        if recent.is_empty() || !self.group.common_topics().iter().any(has_begun) {
            return;
        }
        // The topic's other partitions then count as added.
        for topic_id in recent {
            let id = TopicIdPartition { topic_id, partition: 0 };
            self.store(id, initial_state(Some(Offset::ZERO)));
        }
    }

    /// Creates the missing states of a topic. Partitions that were added to a topic that the group
    /// already reads start at offset 0, or their first records would be skipped.
    pub(super) fn create_share_states(&mut self, topic_id: TopicId, partition_count: i32) {
        let id = |partition| TopicIdPartition { topic_id, partition };
        let states = self.group.share_states.clone();
        let highest = states.range(id(0)..=id(i32::MAX)).next_back().map(|(it, _)| it.partition);
        // After a crash in between, the rest must get the same start. So added partitions are
        // created upwards, and the others downwards.
        let first_added = highest.map_or(partition_count, |highest| highest.saturating_add(1));
        if !states.contains_key(&id(0)) {
            let lower = (0..first_added.min(partition_count)).rev().map(id);
            let missing = lower.filter(|id| !states.contains_key(id));
            missing.for_each(|id| self.store(id, initial_state(None)));
        }
        for partition in first_added..partition_count {
            self.store(id(partition), initial_state(Some(Offset::ZERO)));
        }
    }

    fn store(&mut self, id: TopicIdPartition, state: ShareSnapshot) {
        assert_eq!(
            self.group.kind,
            GroupKind::Share,
            "share partition state was written for another type of group"
        );
        assert!(state.is_well_formed(), "invalid share partition state: {state:?}");
        self.record(ModernRecord::ShareState(id, Some(Arc::new(state))));
    }
}

impl ModernGroup {
    pub(crate) fn share_offsets(&self) -> impl Iterator<Item = (TopicIdPartition, ShareOffset)> {
        self.share_states.iter().map(|(id, state)| {
            let (start_offset, finished_count) = (state.start_offset, state.finished_count());
            (*id, ShareOffset { start_offset, finished_count })
        })
    }

    /// Returns a partition's start offset and what has written it, unless the state is an initial
    /// one. A reset here has the origin `Client`, and so has a copy that lacks its mark.
    pub(crate) fn share_start(&self, id: TopicIdPartition) -> Option<(Offset, OffsetOrigin)> {
        let state = self.share_states.get(&id)?;
        match (state.start_offset?, state.state_epoch) {
            (offset, COPIED) => Some((offset, OffsetOrigin::Mirror)),
            (Offset::ZERO, NOT_LOADED) => None,
            (offset, NOT_LOADED) => Some((offset, OffsetOrigin::Client)),
            (offset, _) => Some((offset, OffsetOrigin::EarlyClient { copied: None })),
        }
    }

    /// Returns the tombstones for the states of the selected topics.
    pub(crate) fn share_tombstones(&self, selects: impl Fn(TopicId) -> bool) -> Vec<ModernRecord> {
        let selected = self.share_states.keys().filter(|id| selects(id.topic_id));
        selected.map(|id| ModernRecord::ShareState(*id, None)).collect()
    }

    fn states_of(&self, topic_id: TopicId) -> impl Iterator<Item = &ShareSnapshot> {
        let id = |partition| TopicIdPartition { topic_id, partition };
        self.share_states.range(id(0)..=id(i32::MAX)).map(|(_, state)| &**state)
    }
}

fn initial_state(start_offset: Option<Offset>) -> ShareSnapshot {
    ShareSnapshot {
        state_epoch: NOT_LOADED,
        snapshot_epoch: 0,
        leader_epoch: LeaderEpoch::NONE,
        start_offset,
        batches: Vec::new(),
    }
}
