//! The memory limit of one coordinator, and the requests that it admits.
//!
//! An *entry* is a group or a transactional id. Up to 90 % of the limit, every request is admitted.
//! Above that, requests draw on a *reserve* of half the limit. Only the growth that requests cause
//! is charged to it, so it remains after a failover, a restart or a lowered limit.
//!
//! Architecture invariant: pure.

use std::{collections::BTreeMap, sync::Arc};

use tidelog_coordinator::MemoryGrowth;
use tidelog_types::Principal;

/// A user's new entries must leave this multiple of the user's charges to other users.
const NEW_ENTRY_FACTOR: usize = 7;
/// A new coordinator starts with an unused reserve. So that failovers can't add memory without end,
/// growth stops at this multiple of the limit, which holds the shards of three full nodes.
const CEILING_FACTOR: usize = 4;
/// The ceiling is at least the node's memory divided by this.
const CEILING_DIVISOR: usize = 4;
/// Idle entries are evicted above this share of the limit. The alert LimitAlmostReached begins at
/// 72 %, so it fires only if eviction doesn't help.
const EVICTION_START_PERCENT: usize = 70;
/// Eviction frees memory down to this share of the limit.
const EVICTION_END_PERCENT: usize = 65;
/// One round evicts at most this share of the limit, which bounds its tombstones.
const EVICTION_ROUND_PERCENT: usize = 25;

/// The memory that a coordinator's shards use, and its limit.
#[derive(Debug, Default)]
pub(crate) struct MemoryBudget {
    /// The estimated memory use of all shards that this broker leads.
    pub used_bytes: usize,
    /// The limit that the node was started with, such as `group.memory.max.bytes`.
    pub static_bytes_max: usize,
    /// The dynamic setting that overrides it.
    pub dynamic_bytes_max: Option<usize>,
    /// The node's memory, or 0 if it is unknown.
    node_bytes: usize,
    /// What entries have taken from the reserve, by entry id.
    charges: BTreeMap<Arc<str>, Charge>,
    charged_by_user: BTreeMap<Principal, usize>,
    charged_bytes: usize,
}

/// The growth of one entry at the expense of the reserve.
#[derive(Debug)]
pub(super) struct Charge {
    /// The partition of the entry's shard.
    pub partition: i32,
    /// The last logged-in user who enlarged the entry.
    pub user: Option<Principal>,
    /// The entry's size before the growth.
    pub from_bytes: usize,
    /// The entry's size when it was last measured.
    pub to_bytes: usize,
}

impl MemoryBudget {
    /// Creates a budget from the coordinator's setting and `node.memory.bytes`.
    pub fn new(bytes_max: i64, node_bytes: i64) -> MemoryBudget {
        let [static_bytes_max, node_bytes] =
            [bytes_max, node_bytes].map(|bytes| usize::try_from(bytes).unwrap_or(0));
        MemoryBudget { static_bytes_max, node_bytes, ..MemoryBudget::default() }
    }

    /// Returns the effective limit.
    pub fn bytes_max(&self) -> usize {
        self.dynamic_bytes_max.unwrap_or(self.static_bytes_max)
    }

    /// Returns whether this many additional bytes would come from the reserve.
    pub fn needs_reserve(&self, bytes: usize) -> bool {
        self.used_bytes.saturating_add(bytes) > self.bytes_max() - self.bytes_max() / 10
    }

    /// Returns how much memory the eviction of idle entries should free now.
    pub fn bytes_to_evict(&self) -> usize {
        let percent = self.bytes_max() / 100;
        if self.used_bytes <= EVICTION_START_PERCENT * percent {
            return 0;
        }
        let excess = self.used_bytes - EVICTION_END_PERCENT * percent;
        excess.min(EVICTION_ROUND_PERCENT * percent)
    }

    /// Returns whether the memory fits that a request adds to the entry `id`.
    pub fn admits(&self, growth: MemoryGrowth, id: &str, user: Option<&Principal>) -> bool {
        if growth.bytes == 0 || growth.is_essential || !self.needs_reserve(growth.bytes) {
            return true;
        }
        let (limit, reserve) = (self.bytes_max(), self.bytes_max() / 2);
        let ceiling = limit.saturating_mul(CEILING_FACTOR).max(self.node_bytes / CEILING_DIVISOR);
        let used = self.used_bytes + growth.bytes;
        let left = reserve.saturating_sub(self.charged_bytes + growth.bytes);
        let left = left.min(ceiling.saturating_sub(used));
        let of_user = user.and_then(|user| self.charged_by_user.get(user)).copied();
        let of_entry = self.charges.get(id).map(Charge::bytes);
        let taken = of_user.max(of_entry).unwrap_or(0) + growth.bytes;
        if growth.adds_entry {
            // The last quarter is for existing entries, however many users there are.
            user.is_some() && taken * NEW_ENTRY_FACTOR + reserve / 4 <= left
        } else {
            used <= limit || taken <= left
        }
    }

    /// Adds to an entry's charge.
    pub(super) fn charge(&mut self, id: Arc<str>, mut charge: Charge) {
        if let Some(earlier) = self.charges.remove(&id) {
            self.charged_bytes -= earlier.bytes();
            if let Some(user) = &earlier.user {
                let total = self.charged_by_user.get_mut(user);
                *total.expect("a charged user must have a total") -= earlier.bytes();
            }
            charge.from_bytes = charge.from_bytes.min(earlier.from_bytes);
            charge.user = charge.user.or(earlier.user);
        }
        if charge.bytes() > 0 {
            self.charged_bytes += charge.bytes();
            if let Some(user) = &charge.user {
                *self.charged_by_user.entry(user.clone()).or_default() += charge.bytes();
            }
            self.charges.insert(id, charge);
        }
    }

    /// Returns to the reserve what entries have released. `entry_bytes` looks up an entry's size by
    /// its partition and id.
    pub fn refund(&mut self, entry_bytes: impl Fn(i32, &str) -> usize) {
        if !self.needs_reserve(0) {
            self.charges.clear();
        }
        self.charged_by_user.clear();
        self.charged_bytes = 0;
        for (id, charge) in std::mem::take(&mut self.charges) {
            let to_bytes = entry_bytes(charge.partition, &id);
            self.charge(id, Charge { to_bytes, ..charge });
        }
    }
}

impl Charge {
    fn bytes(&self) -> usize {
        self.to_bytes.saturating_sub(self.from_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a budget of 1,000 bytes whose shards have loaded `used_bytes`.
    fn loaded(used_bytes: usize) -> MemoryBudget {
        MemoryBudget { used_bytes, ..MemoryBudget::new(1000, -1) }
    }

    /// Adds single bytes to the `existing` entry, or else as new entries. Returns how many fit.
    fn fill(memory: &mut MemoryBudget, user: Option<&str>, existing: Option<&str>) -> usize {
        let (user, before) = (user.map(Principal::user), memory.used_bytes);
        let growth = MemoryGrowth { bytes: 1, adds_entry: existing.is_none(), is_essential: false };
        loop {
            let added = memory.used_bytes - before;
            let id = existing.map_or(memory.used_bytes.to_string(), str::to_owned);
            if !memory.admits(growth, &id, user.as_ref()) {
                return added;
            }
            if memory.needs_reserve(1) {
                let (user, from_bytes) = (user.clone(), existing.map_or(0, |_| added));
                let charge = Charge { partition: 0, user, from_bytes, to_bytes: from_bytes + 1 };
                memory.charge(id.into(), charge);
            }
            memory.used_bytes += 1;
        }
    }

    #[test]
    fn existing_entries_have_the_same_reserve_after_a_failover_up_to_the_ceiling() {
        for (used_bytes, expected) in [
            (0, [900, 250, 125]),
            (1350, [0, 250, 125]),
            (2700, [0, 250, 125]),
            (3900, [0, 50, 25]),
            (4000, [0, 0, 0]),
        ] {
            let mut memory = loaded(used_bytes);
            let added = [None, Some("g"), Some("h")].map(|id| fill(&mut memory, None, id));
            assert_eq!(added, expected, "{used_bytes}");
        }
        let mut large_node = MemoryBudget { node_bytes: 1 << 20, ..loaded(9000) };
        assert_eq!(fill(&mut large_node, None, Some("g")), 250);
    }

    #[test]
    fn a_user_leaves_room_for_the_new_and_existing_entries_of_others() {
        let mut memory = loaded(0);
        for (user, existing, expected) in [
            ("a", None, 946),
            ("a", Some("a1"), 204),
            ("a", Some("a2"), 0),
            ("b", None, 15),
            ("b", Some("b1"), 110),
        ] {
            assert_eq!(fill(&mut memory, Some(user), existing), expected, "{user} {existing:?}");
        }
    }

    #[test]
    fn the_new_entries_of_many_users_leave_room_for_existing_ones() {
        let mut memory = loaded(900);
        for user in 0..100 {
            fill(&mut memory, Some(&user.to_string()), None);
        }
        assert_eq!(fill(&mut memory, None, Some("g")), 66);
    }

    #[test]
    fn eviction_begins_at_70_percent_and_frees_a_bounded_amount() {
        for (used_bytes, expected) in [(700, 0), (701, 51), (900, 250), (3000, 250)] {
            assert_eq!(loaded(used_bytes).bytes_to_evict(), expected, "{used_bytes}");
        }
    }

    #[test]
    fn released_memory_returns_to_the_reserve() {
        for (used_bytes, entry_bytes, expected) in [(1150, 250, 0), (950, 50, 200), (900, 250, 250)]
        {
            let mut memory = loaded(900);
            fill(&mut memory, Some("a"), Some("g"));
            memory.used_bytes = used_bytes;
            memory.refund(|_, _| entry_bytes);
            assert_eq!(fill(&mut memory, Some("a"), Some("h")), expected, "{used_bytes}");
        }
    }
}
