//! The operator's requests for tiered topics, and the last checks of a run that has them.

use std::{sync::Arc, time::Duration};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::IteratorRandom as _};
use tidelog_broker::partition::purgatory::{ProduceWait, ProduceWaiter};
use tidelog_metadata::record::ConfigResource;
use tidelog_types::{ErrorCode, LeaderEpoch, Offset, TopicIdPartition};
use tracing::info;

use super::Simulation;
use crate::{
    consumer::leader_partition,
    situation_coverage::{Situation, reach},
    tiering::reads::{self, FinalReads},
    violation::{Check, ensure},
};

/// A DeleteRecords request without a response.
pub(super) struct PendingDeletion {
    id: TopicIdPartition,
    below: Offset,
    wait: Arc<ProduceWait>,
}

impl Simulation {
    /// Turns tiering on or off, once it is time.
    pub(super) fn switch_tiering(&self) {
        let Some(plan) = self.scenario.tiering else { return };
        let has_passed = |at: Option<Duration>| at.is_some_and(|at| self.now >= at);
        let has_used_store = self.model.metadata().remote().store().is_some();
        let is_wanted = !(has_used_store && has_passed(plan.disabled_at));
        if is_wanted && !has_passed(plan.enabled_at) {
            return;
        }
        let topics = self.scenario.topics.iter().filter(|topic| self.scenario.tiers(topic));
        for topic in topics.filter(|it| self.model.metadata().is_tiered(it.name) != is_wanted) {
            let resource = ConfigResource::Topic(topic.name.to_owned());
            for controller in self.controllers() {
                let set = |key, value| controller.broker.set_config(resource.clone(), key, value);
                match is_wanted {
                    true => reach(Situation::TieringEnabledLater),
                    false => set("remote.log.delete.on.disable", "true"),
                }
                set("remote.storage.enable", if is_wanted { "true" } else { "false" });
            }
        }
    }

    /// Sends DeleteRecords to a node that serves a partition as its leader. The offset may be in
    /// either tier, and inside a batch.
    pub(super) fn delete_records(&mut self, choice: u64) {
        let random = &mut StdRng::seed_from_u64(choice);
        let ids = self.model.partitions.iter().filter(|(_, log)| !log.is_compacted());
        let Some((&id, _)) = ids.choose(random) else { return };
        let nodes = self.nodes.iter().filter(|node| !node.is_paused(self.now));
        let leaders = nodes.filter_map(|node| {
            node.clock.install(self.now);
            Some((node, leader_partition(node, id)?))
        });
        let Some((node, partition)) = leaders.choose(random) else { return };
        node.clock.install(self.now);
        let Ok(view) = partition.offsets(LeaderEpoch::NONE) else { return };
        let end = view.high_watermark.0;
        let first =
            [view.log_start_offset.0, view.local_start_offset.0, end][random.random_range(0..3)];
        let below = Offset(random.random_range(first.min(end)..=end));
        info!(%id, %below, "an operator deletes records");
        let log = self.model.committed_log(id);
        log.deletable_below = log.deletable_below.max(below);
        let wait = ProduceWait::new(1);
        let waiter = ProduceWaiter { wait: Arc::clone(&wait), slot: 0 };
        if partition.delete_records(Some(below), waiter).is_ok() {
            self.deletions.push(PendingDeletion { id, below, wait });
        }
    }

    /// Checks that DeleteRecords succeeds only once the start has passed its offset.
    pub(super) fn check_deletions(&mut self) {
        let answered = self.deletions.extract_if(.., |it| it.wait.is_complete());
        for PendingDeletion { id, below, .. } in
            answered.filter(|it| it.wait.outcome(0) == ErrorCode::None)
        {
            let Some(log) = self.model.partitions.get(&id) else { continue };
            let start = log.log_start_offset;
            ensure!(
                Check::Retention,
                start >= below,
                "{log}: DeleteRecords below {below} has succeeded, and the log starts at {start}"
            );
            reach(Situation::RecordsDeleted);
        }
    }

    /// Waits until every replica has served both tiers, and the store has no garbage.
    pub(super) fn finish_tiering(&mut self) {
        if self.model.tiering.is_none() {
            return;
        }
        self.run_until(Check::Durability, "no replica lacks a record of its leader", |world| {
            reads::are_starts_aligned(&world.nodes, &world.model)
        });
        // A wrong clock may delay retention by age.
        if self.drift_ppm_max == 0 {
            self.run_until(Check::Convergence, "the local records have expired", |world| {
                reads::are_local_logs_empty(&world.nodes, &world.model)
            });
        }
        let mut final_reads = FinalReads::default();
        let what = "every replica has served the remote log";
        self.run_within(self.transfer_timeout(), Check::RemoteReads, what, |world| {
            final_reads.step(&world.nodes, &world.model)
        });
        self.run_until(Check::Sweep, "the store has only what the cluster needs", |world| {
            let metadata = Arc::clone(world.model.metadata());
            world.model.tiering.iter_mut().try_for_each(|it| it.objects.is_tidy(&metadata))
        });
    }
}
