//! The settings and messages by which retention waits for the groups that a topic names.

use std::ops::Range;

use crate::{Offset, TopicIdPartition, TopicSettings, offset_ranges::subtract};

/// The key of the setting that names the groups.
pub const RETENTION_GROUPS: &str = "retention.groups";
/// The most groups that a topic names. Each is reported for every partition.
pub(crate) const GROUPS_MAX: usize = 32;
/// The longest id of such a group.
pub(crate) const GROUP_ID_BYTES_MAX: usize = 255;

/// Retention is reported as blocked by a record that is dated more than this ahead. It is the
/// default of `message.timestamp.after.max.ms`.
pub const FUTURE_DATE_MIN_MS: i64 = 3_600_000;

/// The limits beyond which retention deletes a partition's oldest records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetentionLimits {
    /// Milliseconds that records are retained; negative means forever. `retention.ms`
    pub retention_ms: i64,
    /// The bytes to retain; negative means no limit. `retention.bytes`
    pub retention_bytes: i64,
}

/// How far a hold may extend a topic's retention.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HoldCap {
    /// `retention.groups.max.ms`
    pub extra_ms: i64,
    /// `retention.groups.max.factor`
    pub bytes_factor: i64,
}

/// The records of one partition that wait for groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hold {
    /// The first offset that a group may need.
    pub from: Offset,
    /// How long they wait at most.
    pub cap: HoldCap,
}

/// What a node reports to the leader of a partition whose topic names groups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HoldReport {
    /// The partition.
    pub id: TopicIdPartition,
    /// What the sender knows.
    pub fact: HoldFact,
}

/// A fact that decides how much of a partition is held.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HoldFact {
    /// A named group has offsets in the topic.
    Group {
        /// The group id.
        group_id: String,
        /// The first offset that it needs, if it has one in this partition.
        offset: Option<Offset>,
    },
    /// A replica has less than `log.retention.groups.min.free.percent` of its disk left.
    DiskLow,
    /// A named group moves back to this offset. Its older reports may still be in flight.
    Rewind(Offset),
}

/// What a named group has committed in one partition. Its coordinator has replicated all of it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GroupProgress {
    /// The lowest offset that it can have after its open transactions, if it has one.
    pub offset: Option<Offset>,
    /// The later offsets that a share group has finished.
    pub finished: Vec<Range<Offset>>,
    /// Whether an open transaction may still change the offset.
    pub is_pending: bool,
    /// Whether it has members that apply `auto.offset.reset` when their position is deleted.
    pub has_consumers: bool,
    /// Whether a client has stored the offset in this cluster, and no mirror has copied it.
    pub has_own_commit: bool,
}

/// Splits a value of [`RETENTION_GROUPS`].
pub fn group_ids(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|id| !id.is_empty())
}

impl GroupProgress {
    /// Returns those of these offsets that the group has not committed.
    #[must_use]
    pub fn uncommitted(&self, offsets: Range<Offset>) -> Vec<Range<Offset>> {
        let from = self.offset.unwrap_or(Offset::ZERO).max(offsets.start);
        subtract(vec![from..offsets.end], &self.finished)
    }
}

impl RetentionLimits {
    /// Returns whether any limit is set.
    #[must_use]
    pub fn is_limited(self) -> bool {
        self.retention_ms >= 0 || self.retention_bytes >= 0
    }

    /// Returns the limits for a segment or a chunk that ends at `end`.
    #[must_use]
    pub fn up_to(self, end: Offset, hold: Option<Hold>) -> RetentionLimits {
        hold.filter(|hold| end > hold.from).map_or(self, |hold| self.extended_by(hold.cap))
    }

    fn extended_by(self, cap: HoldCap) -> RetentionLimits {
        assert!(cap.extra_ms >= 0 && cap.bytes_factor >= 1, "{cap:?} would shorten the retention");
        let RetentionLimits { retention_ms: ms, retention_bytes: bytes } = self;
        RetentionLimits {
            retention_ms: if ms < 0 { ms } else { ms.saturating_add(cap.extra_ms) },
            retention_bytes: if bytes < 0 { bytes } else { bytes.saturating_mul(cap.bytes_factor) },
        }
    }
}

impl TopicSettings {
    /// Returns the groups for which retention waits.
    pub fn holding_groups(&self) -> impl Iterator<Item = &str> {
        group_ids(&self.retention_groups)
    }

    /// Returns the cap of the hold, if the topic names any group.
    #[must_use]
    pub fn hold_cap(&self) -> Option<HoldCap> {
        self.holding_groups().next().map(|_| HoldCap {
            extra_ms: self.retention_groups_max_ms,
            bytes_factor: self.retention_groups_max_factor.into(),
        })
    }

    /// Returns the limits for records that no named group needs.
    #[must_use]
    pub fn retention(&self) -> RetentionLimits {
        let TopicSettings { retention_ms, retention_bytes, .. } = *self;
        match self.has_delete_policy() {
            true => RetentionLimits { retention_ms, retention_bytes },
            false => RetentionLimits { retention_ms: -1, retention_bytes: -1 },
        }
    }

    /// Returns the limits for all records, also those that a named group needs.
    #[must_use]
    pub fn retention_at_cap(&self) -> RetentionLimits {
        self.hold_cap().map_or(self.retention(), |cap| self.retention().extended_by(cap))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cap_extends_only_the_limits_that_a_topic_has() {
        for (overrides, (retention_ms, retention_bytes)) in [
            ("", (15, 40)),
            ("retention.groups=,", (10, 10)),
            ("retention.ms=-1 retention.bytes=-1", (-1, -1)),
            ("cleanup.policy=compact", (-1, -1)),
            ("retention.groups.max.ms=9223372036854775807", (i64::MAX, 40)),
        ] {
            let base = "retention.groups=a retention.groups.max.ms=5 retention.ms=10";
            let text = format!("{base} retention.bytes=10 {overrides}");
            let pairs = text.split(' ').filter_map(|pair| pair.split_once('='));
            let settings = TopicSettings::default().with_overrides(pairs).unwrap();
            let expected = RetentionLimits { retention_ms, retention_bytes };
            assert_eq!(settings.retention_at_cap(), expected, "{overrides}");
        }
    }

    #[test]
    fn a_topic_names_a_bounded_number_of_groups() {
        let lists = ["a,".repeat(32), "a".repeat(255), "a,".repeat(33), "a".repeat(256)];
        let accepted = lists.map(|list| TopicSettings::check(RETENTION_GROUPS, &list).is_ok());
        assert_eq!(accepted, [true, true, false, false]);
    }
}
