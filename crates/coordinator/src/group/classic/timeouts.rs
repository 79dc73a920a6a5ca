//! Handles a group's expired timers: session, rebalance, sync and pending member timeouts.

use std::sync::Arc;

use crate::group::group_change_planner::PlanBuilder;
use crate::group::in_memory_change::GroupChange;
use crate::group::{GroupState, InitialDelay, Timer};
use crate::shard::RebalanceCause;

impl PlanBuilder<'_> {
    /// Starts every member's session after loading. If the group now exceeds the size limit, also
    /// starts a rebalance, so that members can commit offsets before some are removed.
    pub(crate) fn start_sessions(&mut self) {
        self.change(GroupChange::SessionsBegan { at: self.now.elapsed });
        if self.group.members.len() > self.settings.group_size_max {
            self.begin_rebalance(RebalanceCause::OverCapacity);
        } else if self.group.needs_assignment {
            self.begin_rebalance(RebalanceCause::MemberLeft);
        }
    }

    /// Fires up to `timers_max` expired timers, oldest first.
    pub(crate) fn fire_expired_timers(&mut self, timers_max: usize) {
        for _ in 0..timers_max {
            match self.group.next_due() {
                Some((deadline, timer)) if *deadline <= self.now.elapsed => {
                    self.fire_timer(timer.clone());
                }
                _ => return,
            }
        }
    }

    fn fire_timer(&mut self, timer: Timer) {
        match timer {
            Timer::Rebalance => self.end_wait_for_joins(),
            Timer::Sync => self.end_wait_for_syncs(),
            Timer::PendingMember(member_id) => {
                self.change(GroupChange::PendingMemberRemoved { member_id });
                self.maybe_complete_join();
            }
            Timer::Session(member_id) => {
                self.remove_member(member_id);
                self.rebalance_or_complete(RebalanceCause::SessionExpired);
            }
        }
    }

    fn end_wait_for_joins(&mut self) {
        match self.group.state {
            GroupState::PreparingRebalance { initial: Some(initial) }
                if initial.new_member_added && !initial.remaining.is_zero() =>
            {
                let delay = self.settings.initial_rebalance_delay.min(initial.remaining);
                let remaining = initial.remaining.saturating_sub(initial.delay);
                let next = InitialDelay { delay, remaining, new_member_added: false };
                let deadline = self.after(delay);
                self.change(GroupChange::RebalanceExtended { deadline, initial: Some(next) });
            }
            GroupState::PreparingRebalance { .. } => self.complete_join(),
            GroupState::Empty | GroupState::CompletingRebalance | GroupState::Stable => {
                unreachable!("the join timeout expired outside a rebalance");
            }
        }
    }

    fn end_wait_for_syncs(&mut self) {
        let silent = self.group.members.values().filter(|member| !member.has_synced);
        let silent: Vec<Arc<str>> = silent.map(|member| member.member_id.clone()).collect();
        assert!(
            !silent.is_empty(),
            "the SyncGroup timeout expired although all members have synced"
        );
        silent.into_iter().for_each(|member_id| self.remove_member(member_id));
        self.begin_rebalance(RebalanceCause::SyncExpired);
    }
}
