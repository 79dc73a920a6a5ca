//! Scenarios of the metadata log, of the controller's decisions, and of groups.

use std::convert::identity;

use tidelog_metadata::record::ConfigResource;

use super::{WrittenScenario, steps::ms};
use crate::{
    fault_plan::{FOR_EVER, FaultKind::*},
    planted_bugs::PlantedBug::*,
    scenario_config::{Cleanup, Scenario, TOPIC},
    simulation::Simulation,
    situation_coverage::Situation,
    violation::{Check, ensure},
};

pub const SCENARIOS: &[WrittenScenario] = &[
    WrittenScenario {
        name: "controller-dies-with-an-entry-that-only-it-has",
        planted_bugs: &[EntriesAcknowledgedTooEarly],
        cluster: identity,
        steps: lose_an_entry_with_its_controller,
    },
    WrittenScenario {
        name: "deposed-controller-meets-a-restarted-voter",
        planted_bugs: &[VotesForAll],
        cluster: identity,
        steps: |world| (0..3).for_each(|_| campaign_in_a_used_term(world)),
    },
    WrittenScenario {
        name: "disk-of-a-voter-is-replaced",
        planted_bugs: &[SameVoterAfterWipe],
        cluster: identity,
        steps: |world| {
            world.run_for(ms(100));
            world.inject(Wipe { node: world.follower(), down: ms(50) });
        },
    },
    WrittenScenario {
        name: "short-pause-of-a-leader",
        planted_bugs: &[FencedTooSoon],
        cluster: |plain| Scenario { is_mild: true, ..plain.in_liveness_mode() },
        steps: |world| {
            world.inject(Pause { node: world.leader(), lasts: ms(950) });
            world.run_for(ms(1500));
        },
    },
    WrittenScenario {
        name: "four-nodes-in-three-racks",
        planted_bugs: &[RacksIgnored],
        cluster: |plain| Scenario { nodes: 4, has_racks: true, ..plain.in_liveness_mode() },
        steps: |_| {},
    },
    WrittenScenario {
        name: "node-without-replicas",
        planted_bugs: &[FreeSpaceHidden],
        cluster: |plain| Scenario {
            nodes: 4,
            auto_balances: true,
            ..plain.with_topic(2, Cleanup::Keep)
        },
        steps: |_| {},
    },
    WrittenScenario {
        name: "groups-through-leader-changes",
        planted_bugs: &[RevocationNotAwaited, AcknowledgementsNotStored],
        cluster: |plain| Scenario { has_modern_groups: true, ..plain.with_topic(3, Cleanup::Keep) },
        steps: |world| {
            world.wait_for(Situation::PartitionRevoked);
            for _ in 0..8 {
                world.run_for(ms(700));
                world.restart(world.leader());
            }
        },
    },
    WrittenScenario {
        name: "replicas-of-a-dead-node-are-rebuilt",
        planted_bugs: &[],
        cluster: |plain| Scenario { nodes: 4, auto_balances: true, ..plain },
        steps: |world| {
            world.inject(Kill { node: world.follower(), down: FOR_EVER });
            world.wait_for(Situation::ReplicaRebuilt);
        },
    },
];

/// A voter acknowledges one entry after the next has been sent to it, and lost. That next entry
/// must not count as committed, because the other two voters go on without it.
fn lose_an_entry_with_its_controller(world: &mut Simulation) {
    let controller = world.controller();
    let [slow, absent] = [1, 2].map(|after| (controller + after) % 3);
    let change_metadata = |world: &mut Simulation, bytes: &str| {
        for controller in world.controllers() {
            let topic = ConfigResource::Topic(TOPIC.to_owned());
            controller.broker.set_config(topic, "max.message.bytes", bytes);
        }
        world.run_for(ms(20));
    };
    world.run_for(ms(200));
    world.inject(SlowDisk { node: slow, takes: ms(60), is_steady: true, lasts: ms(100) });
    change_metadata(world, "1000000");
    world.inject(Isolate { node: absent, except: None, lasts: ms(100) });
    world.inject(Cut { from: controller, to: slow, both: false, lasts: ms(100) });
    change_metadata(world, "2000000");
    world.run_for(ms(50));
    let has_change = |world: &Simulation| {
        world.model.metadata().configs().topic(TOPIC).any(|(_, value)| value == "2000000")
    };
    let was_committed = has_change(world);
    world.inject(Kill { node: controller, down: ms(1500) });
    world.wait_until("the others have fenced it", |world| world.alive() == 2);
    ensure!(Check::SameMetadata, has_change(world) || !was_committed, "a committed change is lost");
}

/// Lets a former controller campaign for its successor's term, which it has missed. The only voter
/// that it reaches has just restarted, so it responds at once.
fn campaign_in_a_used_term(world: &mut Simulation) {
    let former = world.controller();
    world.inject(Isolate { node: former, except: None, lasts: FOR_EVER });
    world.wait_until("only another node is the controller", |world| {
        world.nodes[former].as_controller().is_none() && world.controllers().count() == 1
    });
    let successor = world.controller();
    let voter = (0..3).find(|node| ![former, successor].contains(node));
    world.end_faults();
    world.inject(Isolate { node: successor, except: None, lasts: ms(1000) });
    world.inject(Kill { node: voter.expect("three nodes must vote"), down: ms(1) });
    world.run_for(ms(1200));
    world.wait_until_in_sync();
}
