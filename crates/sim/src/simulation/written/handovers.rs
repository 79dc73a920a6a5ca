//! Scenarios in which leaders change by plan, while producers without idempotence write.

use tidelog_metadata::Reassignment;
use tidelog_types::BrokerId;

use super::{WrittenScenario, steps::ms};
use crate::{
    fault_plan::FaultKind::*,
    planted_bugs::PlantedBug::*,
    scenario_config::{Scenario, TOPIC},
    simulation::Simulation,
};

pub const SCENARIOS: &[WrittenScenario] = &[
    WrittenScenario {
        name: "leader-restarts-and-leads-again",
        planted_bugs: &[WritesNotFinished],
        cluster: |plain| Scenario { has_idempotence: false, ..plain },
        steps: |world| {
            let node = world.leader();
            world.run_for(ms(100));
            world.inject(Leave { node, down: ms(50) });
            world.wait_until_out_of_sync(node);
            world.wait_until("the preferred replica leads", |world| world.leader() == node);
            world.run_for(ms(100));
        },
    },
    WrittenScenario {
        name: "replicas-move-and-their-leader-is-removed",
        planted_bugs: &[WritesNotFinished],
        cluster: |plain| Scenario {
            nodes: 4,
            decommissions: true,
            has_idempotence: false,
            ..plain
        },
        steps: |world| {
            // The first move ends the leader epoch, but keeps the leader.
            for replicas in [[2, 3, 4], [4, 3, 1]] {
                world.move_to(replicas.map(BrokerId));
            }
            let node = world.leader();
            world.inject(Decommission { node });
            world.wait_until_out_of_sync(node);
            world.run_for(ms(100));
        },
    },
];

impl Simulation {
    fn move_to(&mut self, replicas: [BrokerId; 3]) {
        self.run_for(ms(100));
        let id = self.first_partition(TOPIC);
        self.request(&Reassignment {
            topic: TOPIC.into(),
            partition: 0,
            replicas: Some(replicas.into()),
        });
        self.wait_until("the move has ended", |world| world.model.state(id).replicas == replicas);
    }
}
