//! Scenarios in which leaders change by plan or by a crash, while producers without
//! idempotence write.

use std::{sync::Arc, time::Duration};

use tidelog_metadata::Reassignment;
use tidelog_types::BrokerId;

use super::{WrittenScenario, steps::ms};
use crate::{
    fault_plan::FaultKind::*,
    liveness,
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
                world.move_to(&replicas.map(BrokerId));
            }
            let node = world.leader();
            world.inject(Decommission { node });
            world.wait_until_out_of_sync(node);
            world.run_for(ms(100));
        },
    },
    WrittenScenario {
        name: "leader-stops-while-its-followers-lag",
        planted_bugs: &[],
        cluster: |plain| plain.with_default_timings().with_leader_acks(),
        steps: |world| {
            let node = world.leader();
            world.let_followers_lag(ms(3000));
            world.inject(RollingRestart { node, down: ms(50) });
            world.wait_until_out_of_sync(node);
            world.wait_until_in_sync();
        },
    },
    WrittenScenario {
        name: "leader-moves-away-while-its-followers-lag",
        planted_bugs: &[],
        cluster: |plain| plain.with_default_timings().with_leader_acks(),
        steps: |world| {
            world.let_followers_lag(ms(3000));
            world.move_to(&[3, 1].map(BrokerId));
        },
    },
    WrittenScenario {
        name: "followers-receive-one-response-for-seconds",
        planted_bugs: &[],
        cluster: |plain| plain.with_default_timings().with_leader_acks(),
        steps: |world| {
            let before = Arc::clone(world.model.metadata());
            world.inject(SlowLinks { bytes_per_second: 2_000, lasts: ms(8000) });
            world.run_for(ms(8000));
            liveness::check_leaders_unchanged(&before, world.model.metadata());
        },
    },
    WrittenScenario {
        name: "leader-dies-while-its-followers-lag",
        planted_bugs: &[AcknowledgedByLeader],
        cluster: |plain| plain.with_leader_acks(),
        steps: |world| {
            world.let_followers_lag(ms(500));
            world.restart(world.leader());
        },
    },
];

impl Simulation {
    /// Slows the links down for this time, and waits until the followers lack records.
    fn let_followers_lag(&mut self, lasts: Duration) {
        self.inject(SlowLinks { bytes_per_second: 10_000, lasts });
        self.run_for(ms(300));
    }

    fn move_to(&mut self, replicas: &[BrokerId]) {
        self.run_for(ms(100));
        let id = self.first_partition(TOPIC);
        self.model.reassigned.insert((TOPIC.to_owned(), 0));
        let wanted =
            Reassignment { topic: TOPIC.into(), partition: 0, replicas: Some(replicas.into()) };
        // A client repeats a request whose handover the leader has rejected.
        self.repeat_until(
            "the move has ended",
            |world| world.model.state(id).replicas == replicas,
            |world| {
                world.request(&wanted);
                world.run_for(ms(1000));
            },
        );
    }
}
