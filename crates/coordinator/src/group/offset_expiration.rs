//! Expiration of committed offsets (KIP-211).

use std::sync::Arc;

use tidelog_types::mirror::OffsetOrigin;

use super::offsets::{Offsets, tombstone};
use super::subscription::Subscription;
use super::{Group, GroupState};
use crate::ClusterMetadata;
use crate::record::{GroupRecord, OffsetCommitValue};
use crate::request::Now;
use crate::settings::GroupSettings;

/// The point from which an offset's retention period is measured.
#[derive(Debug, Clone, Copy)]
pub(crate) enum RetentionStart {
    /// The group's last state transition, or the commit time if that is unknown.
    SinceState(Option<i64>),
    /// The offset's commit time, or this time if it is later.
    CommitOrLater(Option<i64>),
    /// The offset does not expire in the group's current state.
    Never,
}

/// Returns tombstones for a group's expired offsets. A tombstone would delete a pending offset too,
/// so such a partition doesn't expire. Neither does a topic whose retention waits for the group.
pub(crate) fn expire(
    settings: &GroupSettings,
    metadata: &dyn ClusterMetadata,
    group_id: &Arc<str>,
    start: RetentionStart,
    subscription: &Subscription,
    offsets: &Offsets,
    now: Now,
) -> Vec<GroupRecord> {
    let mut records = Vec::new();
    for (topic, partition, value) in offsets.iter() {
        let since = match start {
            RetentionStart::SinceState(state_ms) => state_ms.unwrap_or(value.commit_timestamp_ms),
            RetentionStart::CommitOrLater(ms) => {
                value.commit_timestamp_ms.max(ms.unwrap_or(i64::MIN))
            }
            RetentionStart::Never => break,
        };
        // Until the promotion, the mirror deletes a copied offset when the source does.
        let mirrored = metadata.mirrored(topic, partition);
        let copied = mirrored.filter(|it| it.origin_of(value) == OffsetOrigin::Mirror);
        let since = copied.map_or(since, |it| since.max(it.promoted_ms.unwrap_or(i64::MAX)));
        let is_in_use = subscription.has(topic) || offsets.pending.contains(topic, partition);
        if !is_in_use
            && has_expired(settings, value, since, now)
            && !metadata.is_held_for(topic, group_id)
            && !metadata.is_way_back(group_id)
        {
            records.push(tombstone(group_id, topic, partition));
        }
    }
    records
}

impl Group {
    /// Returns when retention starts (KIP-211). In a group that never had members, each offset
    /// expires on its own. An empty group keeps all offsets until it has been empty for the
    /// retention period. An active group keeps the offsets of its subscribed topics.
    pub(crate) fn retention_start(&self, subscription: &Subscription) -> RetentionStart {
        match (self.state, subscription) {
            _ if self.protocol_type.is_none() => RetentionStart::CommitOrLater(None),
            (GroupState::Empty, _) => RetentionStart::SinceState(self.state_ms),
            (GroupState::Stable, Subscription::Topics(_)) => RetentionStart::CommitOrLater(None),
            _ => RetentionStart::Never,
        }
    }
}

fn has_expired(
    settings: &GroupSettings,
    value: &OffsetCommitValue,
    since_ms: i64,
    now: Now,
) -> bool {
    let retention_ms = i64::try_from(settings.offsets_retention.as_millis()).unwrap_or(i64::MAX);
    let until_ms = value.expire_timestamp_ms.unwrap_or(since_ms.saturating_add(retention_ms));
    now.expiry_ms >= until_ms
}
