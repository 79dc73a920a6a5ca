//! The session and rebalance timeouts of the members of consumer, share and Streams groups.

use std::sync::Arc;
use std::time::Duration;

use imbl::{OrdMap, OrdSet};

use super::modern::set;
use crate::shard::RebalanceCause;

/// The timeouts of a group's members. A copy is cheap.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct MemberDeadlines {
    timeouts: OrdMap<Arc<str>, MemberTimeouts>,
    /// Each member's earliest timeout.
    ordered: OrdSet<(Duration, Arc<str>)>,
}

/// The times at which a member is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MemberTimeouts {
    pub(crate) session: Duration,
    /// Set while the member must revoke something, or a classic member must join or sync.
    pub(crate) rebalance: Option<Duration>,
}

impl MemberDeadlines {
    pub(crate) fn earliest(&self) -> Option<Duration> {
        self.ordered.get_min().map(|(deadline, _)| *deadline)
    }

    pub(crate) fn has(&self, member_id: &str) -> bool {
        self.timeouts.contains_key(member_id)
    }

    /// Returns the end of a member's rebalance timeout, if that is running.
    pub(crate) fn rebalance(&self, member_id: &str) -> Option<Duration> {
        self.timeouts.get(member_id)?.rebalance
    }

    /// Returns up to `count_max` members whose timeouts have expired, and the cause to report.
    pub(crate) fn expired(
        &self,
        now: Duration,
        count_max: usize,
    ) -> (Vec<Arc<str>>, RebalanceCause) {
        let expired = self.ordered.iter().take_while(|(deadline, _)| *deadline <= now);
        let member_ids = Vec::from_iter(expired.take(count_max).map(|(_, id)| id.clone()));
        match member_ids.iter().any(|id| self.timeouts[id].session <= now) {
            true => (member_ids, RebalanceCause::SessionExpired),
            false => (member_ids, RebalanceCause::RevocationExpired),
        }
    }

    pub(crate) fn set(&mut self, member_id: &Arc<str>, timeouts: Option<MemberTimeouts>) {
        let earliest = |it: MemberTimeouts| {
            (it.session.min(it.rebalance.unwrap_or(Duration::MAX)), member_id.clone())
        };
        let before = set(&mut self.timeouts, member_id, &timeouts);
        if before == timeouts {
            return;
        }
        if let Some(before) = before {
            assert!(
                self.ordered.remove(&earliest(before)).is_some(),
                "a group member's timeout is missing from the timeout index"
            );
        }
        self.ordered.extend(timeouts.map(earliest));
    }
}

pub(super) fn millis(setting_ms: u32) -> Duration {
    Duration::from_millis(setting_ms.into())
}
