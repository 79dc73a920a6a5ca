//! Decides which of a remote log's oldest records retention deletes.

use tidelog_types::{
    Offset,
    retention_hold::{FUTURE_DATE_MIN_MS, Hold, RetentionLimits},
};

use crate::Extent;

/// A topic's retention settings at one instant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retention {
    /// `retention.ms`; negative means forever.
    pub retention_ms: i64,
    /// `retention.bytes`; negative means no limit.
    pub retention_bytes: i64,
    /// The current time, in milliseconds since 1970.
    pub now_ms: i64,
    /// The records that wait for groups.
    pub hold: Option<Hold>,
}

impl Retention {
    /// Returns the retention for an extent that ends at `end`: that of the cap if it is held.
    #[must_use]
    pub fn up_to(&self, end: Offset) -> Retention {
        let Retention { retention_ms, retention_bytes, now_ms, hold } = *self;
        let RetentionLimits { retention_ms, retention_bytes } =
            RetentionLimits { retention_ms, retention_bytes }.up_to(end, hold);
        Retention { retention_ms, retention_bytes, now_ms, hold: None }
    }

    /// Returns whether records of this time have expired.
    #[must_use]
    pub fn is_expired(&self, newest_ms: i64) -> bool {
        self.retention_ms >= 0 && self.now_ms.saturating_sub(newest_ms) > self.retention_ms
    }

    /// Returns whether records of this time could keep later ones from expiring for a long time.
    #[must_use]
    pub fn is_future(&self, newest_ms: i64) -> bool {
        self.retention_ms >= 0 && newest_ms > self.now_ms.saturating_add(FUTURE_DATE_MIN_MS)
    }

    /// Returns the end of the expired extents that stay only because earlier ones have a future
    /// date. `extents` are those that retention has kept.
    #[must_use]
    pub fn blocked_below(&self, extents: &[Extent]) -> Option<Offset> {
        if !self.is_future(extents.first()?.newest_ms) {
            return None;
        }
        let mut below = None;
        for extent in extents {
            if self.up_to(extent.end).is_expired(extent.newest_ms) {
                below = Some(extent.end);
            } else if !self.is_future(extent.newest_ms) {
                break;
            }
        }
        below
    }

    /// Returns whether a partition of this size is above its limit.
    #[must_use]
    pub fn is_exceeded_by(&self, bytes: u64) -> bool {
        u64::try_from(self.retention_bytes).is_ok_and(|limit| bytes > limit)
    }

    /// Returns the start of the remote log without its deletable extents, or `None` if all stay.
    ///
    /// As in Kafka, an extent goes if it has expired, or if the partition still has
    /// `retention.bytes` without it. `pending_bytes` are those above the remote end, so no byte
    /// counts twice.
    #[must_use]
    pub fn new_start(&self, extents: &[Extent], pending_bytes: u64) -> Option<Offset> {
        let mut bytes = extents.iter().map(|extent| extent.bytes).sum::<u64>() + pending_bytes;
        let mut deleted_end = None;
        for extent in extents {
            bytes -= extent.bytes;
            let retention = self.up_to(extent.end);
            let is_deletable =
                retention.is_expired(extent.newest_ms) || retention.is_exceeded_by(bytes + 1);
            if !is_deletable {
                // The start also passes a gap between the deleted extents and this one.
                return deleted_end.is_some().then_some(extent.start);
            }
            deleted_end = Some(extent.end);
        }
        deleted_end
    }
}
