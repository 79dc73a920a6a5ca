//! What a damaged replica knows about other copies, and when it stops relying on a range repair.

use std::{fmt, time::Duration};

use tidelog_types::{BrokerId, Offset};

/// How long a range repair may take before the controller replaces the replica.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(60);
/// The same for a repair whose attempts fail.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(2);

/// What other replicas have of some damaged records. The later variants take precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum OtherCopies {
    /// All have responded, and none has a record below this offset.
    NoneBelow(Offset),
    /// This replica may have them.
    Possible(BrokerId),
    /// This replica has some.
    On(BrokerId),
    /// The remote log has some.
    InStore,
}

/// Decides when a damaged replica falls back to leaving the ISR and copying its whole log.
#[derive(Debug, Clone, Copy)]
pub struct RepairDeadline {
    expires_at: Duration,
    failing_since: Option<Duration>,
}

impl OtherCopies {
    /// The result without another replica.
    pub const NONE: OtherCopies = OtherCopies::NoneBelow(Offset(i64::MAX));

    /// Combines two results.
    #[must_use]
    pub fn and(self, other: OtherCopies) -> OtherCopies {
        if self.are_lost() && other.are_lost() { self.min(other) } else { self.max(other) }
    }

    /// Returns whether no replica has the records.
    #[must_use]
    pub fn are_lost(self) -> bool {
        matches!(self, OtherCopies::NoneBelow(_))
    }
}

impl fmt::Display for OtherCopies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            OtherCopies::NoneBelow(_) => write!(f, "no other replica has the records"),
            OtherCopies::Possible(id) => write!(f, "node {id} may have the records"),
            OtherCopies::InStore => write!(f, "the remote store has records that are damaged here"),
            OtherCopies::On(id) => write!(f, "node {id} has records that are damaged here"),
        }
    }
}

impl RepairDeadline {
    /// Starts the time for damage that was just found.
    #[must_use]
    pub fn new(now: Duration) -> RepairDeadline {
        RepairDeadline { expires_at: now + REPAIR_TIMEOUT, failing_since: None }
    }

    /// Records an attempt that has repaired nothing.
    pub fn on_failure(&mut self, now: Duration) {
        if now >= *self.failing_since.get_or_insert(now) + FAILURE_TIMEOUT {
            self.expires_at = Duration::ZERO;
        }
    }

    /// Returns whether the controller may replace the replica. The range repair continues.
    #[must_use]
    pub fn has_expired(&self, now: Duration) -> bool {
        now >= self.expires_at
    }
}

#[cfg(test)]
mod tests {
    use super::{OtherCopies::*, *};

    #[test]
    fn records_are_lost_only_where_every_replica_lacks_them() {
        let (short, long) = (NoneBelow(Offset(5)), NoneBelow(Offset(9)));
        let (silent, intact) = (Possible(BrokerId(3)), On(BrokerId(2)));
        for (weaker, stronger) in [(long, short), (short, silent), (silent, intact)] {
            assert_eq!([weaker.and(stronger), stronger.and(weaker)], [stronger; 2]);
        }
    }

    #[test]
    fn a_replica_is_replaced_once_its_repair_keeps_failing_or_is_slow() {
        for (failures, now, expected) in
            [(&[][..], 59, false), (&[], 60, true), (&[5, 6], 30, false), (&[5, 7], 7, true)]
        {
            let mut deadline = RepairDeadline::new(Duration::ZERO);
            failures.iter().for_each(|at| deadline.on_failure(Duration::from_secs(*at)));
            assert_eq!(deadline.has_expired(Duration::from_secs(now)), expected, "{failures:?}");
        }
    }
}
