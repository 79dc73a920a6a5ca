//! Expiration of committed offsets and empty groups (KIP-211).

use std::sync::Arc;

use super::offsets::{Offsets, tombstone};
use super::subscription::Subscription;
use super::{Group, GroupState};
use crate::record::{GroupRecord, OffsetCommitValue};
use crate::request::Now;
use crate::settings::GroupSettings;

/// The point from which an offset's retention period is measured.
enum RetentionStart {
    /// The group's last state transition, or the commit time if that is unknown.
    SinceState,
    /// The offset's commit time.
    SinceCommit,
    /// The offset does not expire in the group's current state.
    Never,
}

/// Returns tombstones for a group's expired offsets, and for the group itself if nothing else
/// remains. A tombstone would delete a pending offset too, so such a partition doesn't expire.
pub(crate) fn expire(
    settings: &GroupSettings,
    group_id: &Arc<str>,
    group: &Group,
    offsets: &Offsets,
    now: Now,
) -> Vec<GroupRecord> {
    let mut records = Vec::new();
    let subscription = group.subscription();
    for (topic, partition, value) in offsets.iter() {
        let since = match group.retention_start(&subscription) {
            RetentionStart::SinceState => group.state_ms.unwrap_or(value.commit_timestamp_ms),
            RetentionStart::SinceCommit => value.commit_timestamp_ms,
            RetentionStart::Never => break,
        };
        let is_in_use = subscription.has(topic) || offsets.pending.contains(topic, partition);
        if !is_in_use && has_expired(settings, value, since, now) {
            records.push(tombstone(group_id, topic, partition));
        }
    }
    let is_over = group.state == GroupState::Empty && group.pending_members.is_empty();
    let has_no_offsets = records.len() == offsets.len() && offsets.pending.is_empty();
    if is_over && group.is_recorded && has_no_offsets {
        let group_id = group_id.clone();
        records.push(GroupRecord::GroupMetadata { group_id, value: None });
    }
    records
}

impl Group {
    /// Returns when retention starts (KIP-211). In a group that never had members, each offset
    /// expires on its own. An empty group keeps all offsets until it has been empty for the
    /// retention period. An active group keeps the offsets of its subscribed topics.
    fn retention_start(&self, subscription: &Subscription) -> RetentionStart {
        match (self.state, subscription) {
            _ if self.protocol_type.is_none() => RetentionStart::SinceCommit,
            (GroupState::Empty, _) => RetentionStart::SinceState,
            (GroupState::Stable, Subscription::Topics(_)) => RetentionStart::SinceCommit,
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
