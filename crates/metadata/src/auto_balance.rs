//! Decides when the controller moves replicas by itself: off decommissioned brokers and, with
//! `auto.balance.enable`, off brokers that are gone and onto those with less than their share.
//!
//! Every move is an ordinary reassignment, which removes a replica only after the new ones are in
//! sync. Only the active controller has this state, and no record stores it. A new controller plans
//! again from the image, and restarts the timers.

mod move_planning;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tidelog_balancer::{Goal, Placement, SkipReason, Skipped};
use tidelog_types::BrokerId;

pub use self::move_planning::{DiskUsage, MovePlan, PlanningJob};
use self::move_planning::{PlannedMove, PlanningRules};
use crate::{
    Controller, ControllerResult, MetadataImage, MetadataRecord, record::PartitionRegistration,
};

/// No move starts while its target is copying this many partitions.
const COPIES_PER_BROKER_MAX: usize = 32;
/// The maximum number of moves that one round starts.
const STARTS_MAX: usize = 1000;
/// The time between two rounds. A round may read every partition, so each one adds to it.
const ROUND_INTERVAL: Duration = Duration::from_millis(250);
const ROUND_INTERVAL_PER_PARTITION: Duration = Duration::from_micros(10);
/// The number of rounds from one plan to the next, unless a broker's state changes.
const ROUNDS_PER_PLAN: u32 = 4;
/// The time from one plan to the next if the metadata doesn't change. Sizes still do.
const IDLE_PLAN_INTERVAL: Duration = Duration::from_secs(60);
/// How long no broker may have come or gone before balancing starts.
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// How long a required move waits for a target that is down.
const TARGET_TIMEOUT: Duration = Duration::from_secs(10);

/// The settings of automatic balancing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AutoBalanceSettings {
    /// `auto.balance.enable`
    pub is_enabled: bool,
    /// How long a broker is down before it counts as gone. It also caps the other waits.
    /// `auto.balance.rebuild.delay.ms`
    pub rebuild_delay: Duration,
}

/// The automatic moves of one controller term.
#[derive(Debug, Default)]
pub struct AutoBalancer {
    next_round_at: Duration,
    /// Since when each broker that has replicas has been fenced or unregistered.
    down_since: BTreeMap<BrokerId, Duration>,
    /// The rules that `queue` was planned by, and since when they have held.
    rules: Option<(PlanningRules, Duration)>,
    /// The planned moves that have not started yet, at most one for each partition.
    queue: Vec<PlannedMove>,
    is_planning: bool,
    last_plan: Option<LastPlan>,
    last_skip_reason: Option<SkipReason>,
}

#[derive(Debug, Clone, Copy)]
struct LastPlan {
    at: Duration,
    /// The committed metadata index at that time. `None` if the plan must be repeated in any case.
    index: Option<u64>,
}

/// Which brokers have replicas, and which are copying some.
struct Survey {
    holders: BTreeSet<BrokerId>,
    copies: BTreeMap<BrokerId, usize>,
    has_reassignments: bool,
}

impl AutoBalancer {
    /// Whether it is time for [`AutoBalancer::run_round`].
    #[must_use]
    pub fn is_due(&self, now: Duration) -> bool {
        now >= self.next_round_at
    }

    /// Returns the records that start the next queued moves, and a job if it is time to plan. The
    /// caller passes the job's result to [`AutoBalancer::on_plan`]. `index` is that of the
    /// committed metadata.
    pub fn run_round(
        &mut self,
        controller: &Controller,
        index: u64,
        settings: AutoBalanceSettings,
        now: Duration,
    ) -> ControllerResult<Option<PlanningJob>> {
        let image = controller.image();
        self.next_round_at = now + round_interval(image);
        if !settings.is_enabled && image.draining_brokers().next().is_none() {
            let AutoBalancer { next_round_at, is_planning, .. } = *self;
            *self = AutoBalancer { next_round_at, is_planning, ..AutoBalancer::default() };
            return ControllerResult::unchanged(None);
        }
        let survey = Survey::of(image);
        self.track_down_brokers(image, &survey, now);
        let rules = self.current_rules(image, settings, now);
        if self.rules.as_ref().is_none_or(|(known, _)| *known != rules) {
            (self.rules, self.last_plan) = (Some((rules.clone(), now)), None);
            self.queue.clear();
        }
        if !self.queue.is_empty() {
            let records = self.start_moves(controller, survey.copies);
            return ControllerResult { records, response: None };
        }
        let goal = self.goal(&survey, settings, now);
        let job = goal.filter(|_| self.is_plan_due(image, index, now)).map(|goal| {
            (self.is_planning, self.last_plan) =
                (true, Some(LastPlan { at: now, index: Some(index) }));
            PlanningJob::new(image.clone(), rules, goal)
        });
        ControllerResult::unchanged(job)
    }

    /// Queues a plan's moves, unless a broker's state has changed since its job began. Returns the
    /// partitions that can't move, but only once for as long as the reason stays the same.
    pub fn on_plan(&mut self, plan: MovePlan) -> Vec<Skipped> {
        self.is_planning = false;
        if self.rules.as_ref().is_none_or(|(rules, _)| *rules != plan.rules) {
            return Vec::new();
        }
        if let Some(last_plan) = &mut self.last_plan
            && (plan.lacks_sizes || !plan.moves.is_empty())
        {
            last_plan.index = None;
        }
        self.queue = plan.moves;
        let reason = plan.skipped.first().map(|skipped| skipped.reason);
        let is_known = std::mem::replace(&mut self.last_skip_reason, reason) == reason;
        if is_known { Vec::new() } else { plan.skipped }
    }

    fn track_down_brokers(&mut self, image: &MetadataImage, survey: &Survey, now: Duration) {
        let is_down = |id: &BrokerId| image.cluster().broker(*id).is_none_or(|it| it.fenced);
        let down: Vec<_> = survey.holders.iter().copied().filter(is_down).collect();
        // If half of the cluster is down, the cause is more likely a network or a power supply than
        // lost disks, and the rest may not have the room. The timers start once that is over.
        let missing = down.iter().filter(|id| image.placement(**id) != Placement::Draining);
        let alive = image.cluster().alive().filter(|node| image.serves_clients(node));
        let is_outage = missing.count() >= alive.count();
        let since = |id| self.down_since.get(&id).copied().filter(|_| !is_outage).unwrap_or(now);
        self.down_since = down.into_iter().map(|id| (id, since(id))).collect();
    }

    fn current_rules(
        &self,
        image: &MetadataImage,
        settings: AutoBalanceSettings,
        now: Duration,
    ) -> PlanningRules {
        let down_for = |time: Duration| {
            self.down_since
                .iter()
                .filter(move |(_, since)| now - **since >= time)
                .map(|(id, _)| *id)
        };
        let gone = down_for(settings.rebuild_delay).filter(|_| settings.is_enabled);
        let active =
            image.cluster().brokers().filter(|it| it.is_active() && image.serves_clients(it));
        PlanningRules {
            active: active.map(|it| (it.broker_id, image.placement(it.broker_id))).collect(),
            leaving: image.draining_brokers().chain(gone).collect(),
            unresponsive: down_for(TARGET_TIMEOUT.min(settings.rebuild_delay)).collect(),
            may_balance: settings.is_enabled,
        }
    }

    /// Returns what to plan for. Balancing waits until nothing else happens in the cluster.
    fn goal(&self, survey: &Survey, settings: AutoBalanceSettings, now: Duration) -> Option<Goal> {
        let (rules, since) = self.rules.as_ref()?;
        if !rules.leaving.is_disjoint(&survey.holders) {
            return Some(Goal::Required);
        }
        let is_settled = now - *since >= SETTLE_TIME.min(settings.rebuild_delay);
        let is_quiet = self.down_since.is_empty() && !survey.has_reassignments;
        (rules.may_balance && is_settled && is_quiet).then_some(Goal::Balanced)
    }

    fn is_plan_due(&self, image: &MetadataImage, index: u64, now: Duration) -> bool {
        let has_waited = |last_plan: LastPlan| match last_plan.index == Some(index) {
            true => now - last_plan.at >= IDLE_PLAN_INTERVAL,
            false => now - last_plan.at >= round_interval(image) * ROUNDS_PER_PLAN,
        };
        !self.is_planning && self.last_plan.is_none_or(has_waited)
    }

    /// Starts the queued moves whose targets have room for another copy. Drops those whose
    /// partitions have been reassigned or deleted since they were planned.
    fn start_moves(
        &mut self,
        controller: &Controller,
        mut copies: BTreeMap<BrokerId, usize>,
    ) -> Vec<MetadataRecord> {
        let mut starts = Vec::new();
        self.queue.retain(|planned| {
            let is_busy = |id| copies.get(&id).is_some_and(|count| *count >= COPIES_PER_BROKER_MAX);
            if starts.len() == STARTS_MAX || planned.new_replicas().any(is_busy) {
                return true;
            }
            if planned.is_current(controller.image()) {
                planned.new_replicas().for_each(|id| *copies.entry(id).or_default() += 1);
                starts.push(planned.reassignment());
            }
            false
        });
        // A move that is rejected leaves its partition as it is, for the next plan.
        controller.start_automatic_moves(&starts).records
    }
}

impl Survey {
    fn of(image: &MetadataImage) -> Survey {
        let holders = image.topics().replica_counts().map(|(id, _)| id).collect();
        let has_reassignments = image.topics().has_reassignments();
        let mut survey = Survey { holders, copies: BTreeMap::new(), has_reassignments };
        let topics = image.topics().iter().take_while(|_| has_reassignments);
        for (_, state) in topics.flat_map(|topic| topic.partitions()) {
            // Nothing is copied from an offline partition, so it must not hold up others.
            for id in copying(state).filter(|_| state.leader.is_some()) {
                *survey.copies.entry(id).or_default() += 1;
            }
        }
        survey
    }
}

/// Returns the replicas that a reassignment adds and that are not in sync yet.
fn copying(state: &PartitionRegistration) -> impl Iterator<Item = BrokerId> {
    state.adding_replicas.iter().copied().filter(|id| state.is_copying_to(*id))
}

fn round_interval(image: &MetadataImage) -> Duration {
    let partitions = u32::try_from(image.topics().partition_count()).unwrap_or(u32::MAX);
    ROUND_INTERVAL + ROUND_INTERVAL_PER_PARTITION * partitions
}
