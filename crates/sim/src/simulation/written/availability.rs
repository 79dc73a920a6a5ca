//! Scenarios in which new clients must be able to write although a fault never ends.

use super::{WrittenScenario, steps::ms};
use crate::{
    fault_plan::{
        FOR_EVER,
        FaultKind::{self, *},
    },
    planted_bugs::PlantedBug::*,
    scenario_config::Scenario,
    simulation::Simulation,
    tiering::store::{StoreFault, StoreFaultKind},
};

pub const SCENARIOS: &[WrittenScenario] = &[
    WrittenScenario {
        name: "follower-dies-for-good",
        planted_bugs: &[FencedBrokerKeptInIsr, TasksLeaked, OffsetCommitLost],
        cluster: Scenario::in_liveness_mode,
        steps: |world| write_despite(world, Kill { node: world.follower(), down: FOR_EVER }),
    },
    WrittenScenario {
        name: "rack-of-a-leader-dies-for-good",
        planted_bugs: &[SilenceIgnored],
        cluster: |plain| Scenario { has_racks: true, ..plain.in_liveness_mode() },
        steps: |world| {
            let rack = world.scenario.rack(world.leader()).expect("the nodes must have racks");
            write_despite(world, RackOutage { rack, down: FOR_EVER });
        },
    },
    WrittenScenario {
        name: "leader-stays-isolated",
        planted_bugs: &[LeaseIgnored],
        cluster: Scenario::in_liveness_mode,
        steps: |world| {
            write_despite(world, Isolate { node: world.leader(), except: None, lasts: FOR_EVER });
            // The former leader may serve beside its successor for 3 s.
            world.run_for(ms(2000));
        },
    },
    WrittenScenario {
        name: "disk-of-a-leader-hangs-for-good",
        planted_bugs: &[],
        cluster: Scenario::in_liveness_mode,
        steps: |world| write_despite(world, HangingDisk { node: world.leader(), lasts: FOR_EVER }),
    },
    WrittenScenario {
        name: "disk-of-a-leader-stays-full",
        planted_bugs: &[],
        cluster: Scenario::in_liveness_mode,
        steps: |world| write_despite(world, FullDisk { node: world.leader(), lasts: FOR_EVER }),
    },
    WrittenScenario {
        name: "store-fails-for-good",
        planted_bugs: &[],
        cluster: |plain| plain.in_liveness_mode().with_tiering(ms(1000)),
        steps: |world| {
            let fault = StoreFault { kind: StoreFaultKind::Fails, percent: 100, node: None };
            write_despite(world, Store { fault, lasts: FOR_EVER });
        },
    },
];

fn write_despite(world: &mut Simulation, fault: FaultKind) {
    world.inject(fault);
    world.wait_for(fault.lasting().expect("the fault must never end"));
}
