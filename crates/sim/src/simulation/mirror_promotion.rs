//! The end of a run with a mirror: its promotion, and the last checks of the copy.

use std::time::Duration;

use rand::Rng as _;
use tidelog_coordinator::GroupResponse;

use super::Simulation;
use crate::{
    backups::replica_reads::ReplicaReads,
    fault_plan::FaultKind,
    mirror::{GROUP, MirrorModel, fetch_offsets},
    scenario_config::Mode,
    situation_coverage::{Situation, reach},
    violation::Check,
};

impl Simulation {
    /// Steps the mirror's source and checks. A promotion is short, so it brings its own fault.
    pub(super) fn step_mirror(&mut self) {
        let has_begun =
            self.mirror.as_mut().is_some_and(|mirror| mirror.step(&mut self.nodes, &self.model));
        let has_random_faults =
            self.scenario.mode == Mode::Safety && self.scenario.placement.is_none();
        if has_begun && has_random_faults && self.random.random() {
            reach(Situation::FaultInPromotion);
            let node = self.random.random_range(0..self.nodes.len());
            let down = Duration::from_millis(self.random.random_range(10..1500));
            let fault = match self.random.random_range(0..3) {
                0 => FaultKind::PowerLossOfController { down },
                1 => FaultKind::PowerLoss { node, down },
                _ => FaultKind::Isolate { node, except: None, lasts: down },
            };
            self.inject(fault);
        }
    }

    pub(super) fn finish_mirror(&mut self) {
        let Some(mirror) = &self.mirror else { return };
        mirror.heal();
        self.run_until(Check::MirrorProgress, "the mirror is promoted", |world| {
            let mut mirror = world.mirror.iter_mut();
            mirror.try_for_each(|it| it.finish_promotion(world.model.metadata(), world.now))
        });
        self.run_until(Check::FirstWrite, "new producers have written", |world| {
            world.mirror.iter_mut().try_for_each(|it| it.write_first(&world.nodes, world.now))
        });
        self.run_until(Check::GroupRewound, "the early consumer has read that", |world| {
            world.mirror.iter().try_for_each(MirrorModel::echo_epoch)
        });
        let mut reads = ReplicaReads::default();
        self.run_until(Check::Convergence, "all replicas of the copy are read", |world| {
            let mut mirror = world.mirror.iter();
            mirror.try_for_each(|it| it.read_replicas(&mut reads, &mut world.nodes, &world.model))
        });
        self.check_mirrored_group();
    }

    /// Asks all nodes for the group's offsets. Only the coordinator responds with them.
    fn check_mirrored_group(&mut self) {
        let mut pending = Vec::new();
        self.run_until(Check::Convergence, "the mirrored group's offsets are read", |world| {
            let running = world.nodes.iter().filter_map(|node| node.running.as_ref());
            let sent =
                running.filter_map(|it| it.broker.send_group_request(GROUP, fetch_offsets(GROUP)));
            pending.extend(sent);
            let offsets = pending.iter_mut().find_map(|response| match response.try_recv() {
                Ok(Ok(GroupResponse::FetchOffsets(Ok(offsets)))) => Some(offsets),
                _ => None,
            });
            let offsets = offsets.ok_or("the coordinator doesn't respond")?;
            world.mirror.iter().for_each(|it| it.check_promotion(world.model.metadata(), &offsets));
            Ok(())
        });
    }
}
