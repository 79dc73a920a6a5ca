//! The active controller's periodic tasks: adding and moving replicas, and rebalancing leaders.

use std::time::Duration;

use tidelog_metadata::{MetadataImage, MetadataRecord, MoveScope};
use tracing::info;

use super::{Members, RunningLoop};

/// The maximum number of leader changes in one step, because clients must discover each new leader.
const MOVES_MAX: usize = 1000;
/// How long a broker counts as not working after it was replaced as an isolated leader.
const ISOLATION_LASTS: Duration = Duration::from_secs(1);

/// The time of the last leader rebalance.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LastRebalance {
    at: Duration,
}

impl RunningLoop {
    /// Adds replicas to under-replicated internal and early topics, starts automatic moves, and
    /// restores preferred leaders.
    pub(super) fn run_periodic_tasks(&mut self) {
        self.grow_topics();
        self.finish_waiting_moves();
        self.move_replicas();
        self.balance_leaders();
        self.inputs.members.iter_mut().for_each(|it| it.review_voting_brokers(&self.image));
    }

    /// Adds missing replicas. The check reads whole topics, so it runs only after a change.
    fn grow_topics(&mut self) {
        let index = Some(self.image.index());
        let active = self.active.as_ref().expect("this node is not the active controller");
        if active.fully_grown_at == index {
            return;
        }
        let ticket = self.next_ticket;
        let grown = active.controller.grow_internal_topics().records;
        if !grown.is_empty() {
            let partitions = grown.len();
            info!(partitions, "adding replicas to internal topics");
            self.propose(grown, Vec::new());
        }
        self.grow_early_topics();
        let active = self.active.as_mut().expect("this node is not the active controller");
        // A proposal that fails or is dropped leaves the index as it is.
        if active.parked.is_empty() && active.held.is_empty() && self.next_ticket == ticket {
            active.fully_grown_at = index;
        }
    }

    fn grow_early_topics(&mut self) {
        let controller =
            &self.active.as_ref().expect("this node is not the active controller").controller;
        let records = controller.grow_early_topics().records;
        let is_change = |record: &&_| matches!(record, MetadataRecord::PartitionChange(_));
        if let partitions @ 1.. = records.iter().filter(is_change).count() {
            info!(partitions, "adding replicas to topics with the default replication factor");
        }
        if !records.is_empty() {
            self.propose(records, Vec::new());
        }
    }

    /// Ends the moves whose successor is ready. It reads all topics only while a move may wait.
    fn finish_waiting_moves(&mut self) {
        let active = self.active.as_mut().expect("this node is not the active controller");
        let scope = match active.may_have_waiting_moves {
            true => MoveScope::AllTopics,
            false => MoveScope::InternalTopics,
        };
        let records = active.controller.finish_waiting_moves(scope);
        // A plan can fail, so only an empty one shows that nothing is left.
        active.may_have_waiting_moves = !records.is_empty();
        if !records.is_empty() {
            self.propose(records, Vec::new());
        }
    }

    fn balance_leaders(&mut self) {
        let settings = &self.inputs.settings.broker;
        let interval = u64::try_from(settings.leader_imbalance_check_interval_seconds);
        let interval =
            Duration::from_secs(interval.expect("a configured interval must be positive"));
        let members = self.inputs.members.as_mut().expect("this node is not in cluster mode");
        let now = members.now();
        members.observe_stability(&self.image, now);
        let is_due = now.saturating_sub(members.last_rebalance.at) >= interval;
        if !settings.auto_leader_rebalance_enable || !is_due {
            return;
        }
        let controller =
            &self.active.as_ref().expect("this node is not the active controller").controller;
        if !controller.reachability().is_complete(members.me, self.image.cluster()) {
            return; // a new controller doesn't know yet which preferred leaders are unreachable
        }
        let percent = settings.leader_imbalance_per_broker_percentage.unsigned_abs();
        let delay = Duration::from_millis(settings.auto_leader_rebalance_delay_ms.unsigned_abs());
        let is_stable = |id| members.stability.is_stable(id, delay, now);
        let planned =
            controller.balance_leaders(percent, MOVES_MAX, controller.damaged(), is_stable);
        if planned.response < MOVES_MAX {
            members.last_rebalance.at = now; // otherwise the next tick moves the rest
        }
        if !planned.records.is_empty() {
            info!(partitions = planned.response, "moving leadership back to preferred leaders");
            self.propose(planned.records, Vec::new());
        }
    }
}

impl Members {
    /// Records which brokers work. One that loses its leaderships because of its disk or its links
    /// stays unfenced, but doesn't work.
    fn observe_stability(&mut self, image: &MetadataImage, now: Duration) {
        let is_impaired = |id| {
            let isolated_at = self.isolated_at.get(&id);
            self.liveness.is_leaving(id)
                || isolated_at.is_some_and(|at| now.saturating_sub(*at) < ISOLATION_LASTS)
        };
        self.stability.observe(image.cluster(), is_impaired, now);
    }
}
