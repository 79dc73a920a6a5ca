//! Builds a plan for one group by applying changes to a copy of the group.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tidelog_types::{TopicId, TopicIdPartition};

use super::Group;
use super::in_memory_change::GroupChange;
use super::subscription::{CONSUMER, Subscription};
use crate::ClusterMetadata;
use crate::memory_estimate::MemoryGrowth;
use crate::rebalance_member::RebalanceMember;
use crate::record::{AssignmentNotes, GroupMetadataValue, GroupRecord};
use crate::request::{GroupResponse, Now, RequestId};
use crate::settings::GroupSettings;
use crate::shard::{GroupShard, Planned, Rebalance, RebalanceCause};
use crate::state_change_events::{Event, ShardChange, Volatile};

/// A plan under construction for one group. Each planned event is applied at once to a copy of the
/// group.
pub(crate) struct PlanBuilder<'a> {
    /// The shard before the plan.
    shard: &'a GroupShard,
    pub(crate) settings: &'a GroupSettings,
    pub(crate) now: Now,
    pub(crate) group_id: Arc<str>,
    pub(crate) group: Group,
    /// Whether the request is a heartbeat that adds no member data. A full shard still accepts it.
    pub(crate) is_plain_heartbeat: bool,
    /// The memory of the group before planning.
    initial_bytes: usize,
    /// The member to which the plan's next rebalance is attributed.
    changed_member: Option<RebalanceMember>,
    planned: Planned,
}

impl<'a> PlanBuilder<'a> {
    pub(crate) fn new(
        shard: &'a GroupShard,
        settings: &'a GroupSettings,
        now: Now,
        group_id: Arc<str>,
        group: Group,
    ) -> PlanBuilder<'a> {
        let initial_bytes = group.memory_bytes();
        let planned = Planned::default();
        Self {
            shard,
            settings,
            now,
            group_id,
            group,
            is_plain_heartbeat: false,
            initial_bytes,
            changed_member: None,
            planned,
        }
    }

    /// Returns the finished plan, to be replayed on the real group.
    pub(crate) fn into_planned(self) -> Planned {
        let PlanBuilder { group, initial_bytes, planned, .. } = self;
        let bytes = group.memory_bytes().saturating_sub(initial_bytes);
        let growth = MemoryGrowth { bytes, ..MemoryGrowth::default() };
        Planned { growth, ..planned }
    }

    /// As [`PlanBuilder::into_planned`], with the memory of another type of group of the same id.
    pub(crate) fn into_planned_with(self, bytes_before: usize, bytes_after: usize) -> Planned {
        let is_plain_heartbeat = self.is_plain_heartbeat;
        let mut planned = self.into_planned();
        let bytes = planned.growth.bytes + bytes_after;
        planned.growth.bytes = bytes.saturating_sub(bytes_before);
        planned.growth.is_essential = is_plain_heartbeat && bytes <= 2 * bytes_before;
        planned
    }

    pub(crate) fn change(&mut self, change: GroupChange) {
        match &change {
            GroupChange::Joined { member, .. } => {
                self.note_stored_member(RebalanceMember::classic(member));
            }
            GroupChange::Rejoined(rejoined) => {
                let member = &self.group.members[&rejoined.member_id];
                self.note_stored_member(RebalanceMember::classic(member));
            }
            GroupChange::Removed { member_id } => {
                self.note_removed_member(RebalanceMember::classic(&self.group.members[member_id]));
            }
            _ => {}
        }
        self.group.apply(&change);
        self.planned.events.push(volatile(&self.group_id, change));
    }

    pub(crate) fn record(&mut self, mut value: Option<GroupMetadataValue>) {
        self.group.replay(value.as_ref());
        if let Some(value) = &mut value {
            let notes = self.notes(
                &self.group.subscription(),
                || self.group.common_topics(),
                |it| self.group.assigned_partitions(it),
            );
            let room = self.settings.group_record_bytes_max.saturating_sub(value.encoded_len());
            value.notes = notes.filter(|notes| notes.encoded_len() <= room);
        }
        let group_id = self.group_id.clone();
        self.planned.events.push(Event::Record(GroupRecord::GroupMetadata { group_id, value }));
    }

    /// Returns the notes for a new assignment of any type of group, if a record can hold them.
    pub(crate) fn notes(
        &self,
        subscription: &Subscription,
        common: impl FnOnce() -> BTreeSet<String>,
        assigned: impl FnOnce(&dyn ClusterMetadata) -> Vec<TopicIdPartition>,
    ) -> Option<Arc<AssignmentNotes>> {
        let now_ms = self.now.wall_ms;
        let notes =
            self.shard.assignment_notes(&self.group_id, subscription, common, assigned, now_ms);
        notes.filter(|notes| notes.encoded_len() <= self.settings.group_record_bytes_max)
    }

    /// Returns whether a topic is recent enough to be new to this share group.
    pub(crate) fn is_recent_topic(&self, topic_id: TopicId) -> bool {
        self.shard.is_recent_for_share_group(&self.group_id, topic_id, self.now.wall_ms)
    }

    /// Records the classic group that replaces an empty group of another type.
    pub(crate) fn record_empty_group(&mut self, generation_id: i32, empty_since_ms: Option<i64>) {
        self.record(Some(GroupMetadataValue {
            protocol_type: CONSUMER.into(),
            generation_id,
            protocol_name: None,
            leader: None,
            state_timestamp_ms: empty_since_ms,
            members: Vec::new(),
            notes: None,
        }));
    }

    /// Adds an event that doesn't concern the classic group.
    pub(crate) fn push(&mut self, event: Event) {
        self.planned.events.push(event);
    }

    pub(crate) fn reply(&mut self, id: RequestId, response: GroupResponse) {
        self.planned.replies.push((id, response));
    }

    /// Attributes the next rebalance to a new or changed member. It takes precedence over the
    /// members that the plan has removed or converted for it.
    pub(crate) fn note_stored_member(&mut self, member: RebalanceMember) {
        self.changed_member = Some(member);
    }

    /// Attributes the next rebalance to a removed member, unless the plan has changed another.
    pub(crate) fn note_removed_member(&mut self, member: RebalanceMember) {
        if self.changed_member.is_none() {
            self.changed_member = Some(member);
        }
    }

    /// Adds the cause of a new rebalance to the plan, for metrics and logs.
    pub(crate) fn note_rebalance(&mut self, cause: RebalanceCause) {
        self.note_rebalance_of(self.group.generation_id, cause);
    }

    /// As [`PlanBuilder::note_rebalance`], with the generation or group epoch that ends.
    pub(crate) fn note_rebalance_of(&mut self, generation_id: i32, cause: RebalanceCause) {
        let group_id = self.group_id.clone();
        let changed_member = self.changed_member.take();
        // A reset removes all members, and none of them has caused that.
        let member = if cause == RebalanceCause::OffsetsReset { None } else { changed_member };
        self.planned.rebalances.push(Rebalance {
            group_id,
            generation_id,
            cause,
            member,
            reason: None,
        });
    }

    /// Returns the deadline that is `duration` from now.
    pub(crate) fn after(&self, duration: Duration) -> Duration {
        self.now.elapsed.saturating_add(duration)
    }
}

/// Wraps a group change in a shard event.
pub(crate) fn volatile(group_id: &Arc<str>, change: GroupChange) -> Event {
    Event::Volatile(Volatile(ShardChange::Group { group_id: group_id.clone(), change }))
}
