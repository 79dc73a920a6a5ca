//! Counts a broker's share sessions and their memory, in total and for each user.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use prometheus::IntGauge;
use tidelog_base::{LastRejection, lock};
use tidelog_types::Principal;

/// When one kind of new work is refused.
#[derive(Clone, Copy)]
pub(super) struct Threshold {
    /// The part of the limit that all users together may fill.
    percent: u64,
    /// A user may hold this multiple of what it leaves free for the others.
    free_multiple: u64,
}

/// Partitions are refused first, so that a client still gets a session in which it learns why.
pub(super) const PARTITIONS: Threshold = Threshold { percent: 85, free_multiple: 2 };
pub(super) const SESSIONS: Threshold = Threshold { percent: 90, free_multiple: 3 };
pub(super) const WHOLE_LIMIT: Threshold = Threshold { percent: 100, free_multiple: 3 };

/// One limit and its use. Clients that have not logged in may use all of it.
pub(crate) struct Budget {
    pub setting: &'static str,
    pub last_rejection: LastRejection,
    max: u64,
    gauge: Option<IntGauge>,
    usage: Mutex<Usage>,
}

#[derive(Default)]
struct Usage {
    /// Acknowledgements split ranges and are never refused, so a user can exceed its part. That
    /// excess is left out here, or it would lock the other users out.
    total: u64,
    by_user: BTreeMap<Principal, u64>,
}

/// An amount that counts against a budget until this is dropped.
pub(super) struct Charge {
    budget: Arc<Budget>,
    user: Option<Principal>,
    amount: u64,
}

impl Budget {
    pub(super) fn new(setting: &'static str, max: u64, gauge: Option<IntGauge>) -> Arc<Budget> {
        let (last_rejection, usage) = Default::default();
        Arc::new(Budget { setting, last_rejection, max, gauge, usage })
    }

    /// Returns the use, and the use at which the largest user's new work is refused.
    pub(super) fn usage(&self, threshold: Threshold) -> (u64, u64) {
        let usage = lock(&self.usage);
        let own = usage.by_user.values().max().copied();
        (usage.total, self.ceiling(threshold, usage.total, own))
    }

    /// Returns whether the user may take `added` more, and records a rejection. A user that holds
    /// nothing may take the last unit.
    pub(super) fn admits(&self, user: Option<&Principal>, added: usize, kind: Threshold) -> bool {
        let usage = lock(&self.usage);
        let own = user.map(|user| usage.by_user.get(user).copied().unwrap_or(0));
        let own = own.filter(|own| *own > 0 || added > 1);
        let fits = usage.total + added as u64 <= self.ceiling(kind, usage.total, own);
        if !fits {
            self.last_rejection.record();
        }
        fits
    }

    pub(super) fn charge(self: &Arc<Self>, user: Option<&Principal>, amount: usize) -> Charge {
        let mut charge = Charge { budget: Arc::clone(self), user: user.cloned(), amount: 0 };
        charge.set(amount);
        charge
    }

    /// Returns the message for a client that was refused.
    pub(super) fn refusal(&self) -> String {
        format!(
            "The broker has reached {}, or this user has reached the per-user part of that limit. \
             Raise the setting, or run fewer share consumers on fewer partitions.",
            self.setting
        )
    }

    /// Returns the total up to which a user that holds `own` of `total` may grow.
    fn ceiling(&self, threshold: Threshold, total: u64, own: Option<u64>) -> u64 {
        let of_all = self.max.saturating_mul(threshold.percent) / 100;
        let Some(own) = own else { return of_all };
        let left_by_others = self.max.saturating_sub(total.saturating_sub(own));
        of_all.min(self.max - left_by_others.div_ceil(threshold.free_multiple + 1))
    }
}

impl Charge {
    pub fn set(&mut self, amount: usize) {
        let (budget, mut before, mut after) = (&self.budget, self.amount, amount as u64);
        if before == after {
            return;
        }
        self.amount = after;
        budget.gauge.iter().for_each(|it| it.add(after.cast_signed() - before.cast_signed()));
        let mut usage = lock(&budget.usage);
        if let Some(user) = &self.user {
            let held = usage.by_user.remove(user).unwrap_or(0);
            let holds = held - before + after;
            if holds > 0 {
                usage.by_user.insert(user.clone(), holds);
            }
            let part = budget.ceiling(WHOLE_LIMIT, 0, Some(0)).max(1);
            (before, after) = (held.min(part), holds.min(part));
        }
        usage.total = usage.total - before + after;
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_beyond_its_part_leaves_room_for_the_others() {
        let budget = Budget::new("limit", 1000, None);
        let [a, b] = ["a", "b"].map(Principal::user);
        let charge = budget.charge(Some(&a), 5000);
        assert!(!budget.admits(Some(&a), 1, WHOLE_LIMIT));
        assert_eq!([100, 101].map(|it| budget.admits(Some(&b), it, PARTITIONS)), [true, false]);
        drop(charge);
        assert_eq!(budget.usage(PARTITIONS), (0, 850));
    }
}
