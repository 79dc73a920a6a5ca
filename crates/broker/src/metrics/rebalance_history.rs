//! The last rebalances of the groups that this node has coordinated. They are only in memory.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use tidelog_coordinator::{GroupSummary, Rebalance, RebalanceCause};
use tidelog_protocol::extensions::group_reset::{PastRebalance, PastRebalanceMember};

/// How many rebalances of one group are kept.
const REBALANCES_PER_GROUP: usize = 5;
/// The memory for all groups. The group with the oldest last rebalance is forgotten first.
const HISTORY_BYTES_MAX: usize = 2 << 20;
/// The overhead of one rebalance in bytes, with its share of its group's entries.
const REBALANCE_BYTES: usize = 256;
/// The length at which a client's text is truncated.
const TEXT_BYTES_MAX: usize = 255;
/// The most groups that a node reports as too large.
const OVERSIZED_MAX: usize = 20;

/// The recent rebalances of groups, and the groups that can't finish one.
#[derive(Debug, Default)]
pub(crate) struct RebalanceHistory {
    groups: BTreeMap<Arc<str>, GroupHistory>,
    /// The groups by their [`GroupHistory::last_number`].
    by_recency: BTreeMap<u64, Arc<str>>,
    next_number: u64,
    bytes: usize,
    /// The groups whose assignment didn't fit into a record, and that are still rebalancing.
    oversized: BTreeSet<Arc<str>>,
}

#[derive(Debug, Default)]
struct GroupHistory {
    /// The number of the group's last rebalance among those of all groups.
    last_number: u64,
    /// The newest comes first.
    rebalances: VecDeque<PastRebalance>,
}

impl RebalanceHistory {
    /// Adds a rebalance that begins at `time_ms`.
    pub fn add(&mut self, rebalance: &Rebalance, time_ms: i64) {
        let group_id = &rebalance.group_id;
        if rebalance.cause == RebalanceCause::AssignmentTooLarge
            && self.oversized.len() < OVERSIZED_MAX
        {
            self.oversized.insert(Arc::clone(group_id));
        }

        let mut history = self.remove(group_id).unwrap_or_default();
        history.rebalances.truncate(REBALANCES_PER_GROUP - 1);
        history.rebalances.push_front(to_past(rebalance, time_ms));
        history.last_number = self.next_number;
        self.next_number += 1;
        self.bytes += history.bytes(group_id);
        self.by_recency.insert(history.last_number, Arc::clone(group_id));
        self.groups.insert(Arc::clone(group_id), history);

        while self.bytes > HISTORY_BYTES_MAX {
            let (_, oldest) = self.by_recency.pop_first().expect("only groups use memory");
            self.remove(&oldest);
        }
    }

    /// Returns a group's last rebalances, the newest first.
    pub fn of_group(&self, group_id: &str) -> Vec<PastRebalance> {
        match self.groups.get(group_id) {
            Some(history) => history.rebalances.iter().cloned().collect(),
            None => Vec::new(),
        }
    }

    /// Returns the groups that rebalance again and again, because their record is too large.
    pub fn oversized(&self) -> impl Iterator<Item = &str> {
        self.oversized.iter().map(|group_id| &**group_id)
    }

    /// Keeps only the oversized groups that are still rebalancing. `groups` are all of this node.
    pub fn update_oversized(&mut self, groups: &[GroupSummary<'_>]) {
        self.oversized.retain(|group_id| {
            let group = groups.iter().find(|group| group.group_id == &**group_id);
            group.is_some_and(|it| matches!(it.state, "PreparingRebalance" | "CompletingRebalance"))
        });
    }

    fn remove(&mut self, group_id: &str) -> Option<GroupHistory> {
        let history = self.groups.remove(group_id)?;
        self.by_recency.remove(&history.last_number);
        self.bytes -= history.bytes(group_id);
        Some(history)
    }
}

impl GroupHistory {
    fn bytes(&self, group_id: &str) -> usize {
        let mut bytes = group_id.len();
        for rebalance in &self.rebalances {
            bytes += REBALANCE_BYTES + rebalance.reason.as_ref().map_or(0, String::len);
            if let Some(member) = &rebalance.member {
                bytes += member.id.len() + member.client_id.len() + member.host.len();
            }
        }
        bytes
    }
}

fn to_past(rebalance: &Rebalance, time_ms: i64) -> PastRebalance {
    let truncated = |text: &str| text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned();
    let member = rebalance.member.as_ref().map(|member| PastRebalanceMember {
        id: truncated(&member.member_id),
        client_id: truncated(&member.client_id),
        host: truncated(member.client_host.trim_start_matches('/')),
    });
    let cause = rebalance.cause.name().to_owned();
    PastRebalance { time_ms, cause, member, reason: rebalance.reason.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_history_keeps_the_last_rebalances_of_the_groups_that_rebalanced_last() {
        let rebalance = |group_id: &str| Rebalance {
            group_id: group_id.into(),
            generation_id: 1,
            cause: RebalanceCause::TopicsChanged,
            member: None,
            reason: None,
        };
        let mut history = RebalanceHistory::default();
        history.add(&rebalance("quiet"), 0);
        for time_ms in 1..=100 {
            history.add(&rebalance("busy"), time_ms);
            history.add(&rebalance(&format!("{time_ms:030000}")), time_ms);
        }
        let times = history.of_group("busy").into_iter().map(|past| past.time_ms);
        assert_eq!(Vec::from_iter(times), [100, 99, 98, 97, 96]);
        assert_eq!(history.of_group("quiet"), []);
        assert!(history.bytes <= HISTORY_BYTES_MAX);
        assert_eq!(history.by_recency.len(), history.groups.len());
    }
}
