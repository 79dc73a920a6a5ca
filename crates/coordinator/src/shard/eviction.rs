//! Chooses the idle share groups that make room when memory is short (ADR 80).
//!
//! Other groups expire with their offsets. While there is room, a share group stays, as in Kafka.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::group_entry::GroupEntry;
use super::positions::{Activity, GroupPosition};
use super::{GroupShard, Planned};
use crate::Now;
use crate::eviction::{Evictable, take_bytes};
use crate::modern_request::GroupKind;

impl GroupShard {
    /// Chooses share groups of these shards that together free `bytes`, if there are enough. The
    /// longest idle ones come first. A group that any topic names is never chosen.
    #[must_use]
    pub fn choose_evictions(shards: &[&GroupShard], bytes: usize, now: Now) -> Vec<Evictable> {
        // All serving shards have the same metadata.
        let named = shards.first().map_or_else(BTreeSet::new, |it| it.metadata.named_groups());
        let mut candidates = Vec::new();
        for (shard_index, shard) in shards.iter().enumerate() {
            let retention = shard.settings.offsets_retention;
            let retention_ms = i64::try_from(retention.as_millis()).unwrap_or(i64::MAX);
            for (group_id, entry) in &shard.groups {
                let Some(since_ms) = shard.share_group_idle_since_ms(entry) else { continue };
                let idle_ms = now.expiry_ms.saturating_sub(since_ms);
                if idle_ms >= retention_ms && !named.contains(&**group_id) {
                    let (_, bytes) = shard.memory_of(group_id).expect("the group must exist");
                    let id = Arc::clone(group_id);
                    candidates.push((since_ms, Evictable { shard_index, id, bytes }));
                }
            }
        }
        candidates.sort_by_key(|(since_ms, _)| *since_ms);
        take_bytes(candidates.into_iter().map(|(_, evictable)| evictable), bytes)
    }

    /// Plans the deletion of groups that [`GroupShard::choose_evictions`] has just chosen. Also
    /// returns the positions that they lose.
    #[must_use]
    pub fn plan_eviction(&self, group_ids: &[Arc<str>]) -> (Planned, Vec<GroupPosition>) {
        let mut records = Vec::new();
        let mut positions = Vec::new();
        for group_id in group_ids {
            let entry = &self.groups[group_id];
            records.extend(entry.delete(group_id).expect("an evicted group must have no members"));
            for position in self.summary(group_id, entry).positions() {
                positions.push(GroupPosition { activity: Activity::Expires, ..position });
            }
        }
        (Planned::default().with_records(records), positions)
    }

    /// Returns when a share group lost its last member, or was reset. Returns `None` for any other
    /// group, and for one that reads a mirrored topic, because its members may be at the source.
    fn share_group_idle_since_ms(&self, entry: &GroupEntry) -> Option<i64> {
        let group = entry.modern()?;
        if group.kind != GroupKind::Share || !entry.is_empty() {
            return None;
        }
        let mut since_ms = group.empty_since_ms()?;
        for id in group.share_states.keys() {
            let Some(topic) = self.metadata.topic_name(id.topic_id) else { continue };
            if let Some(mirrored) = self.metadata.mirrored(topic, id.partition) {
                since_ms = since_ms.max(mirrored.promoted_ms?);
            }
        }
        Some(since_ms)
    }
}
