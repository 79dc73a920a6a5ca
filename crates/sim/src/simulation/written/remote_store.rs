//! Scenarios of tiered storage and of backups.

use std::time::Duration;

use tidelog_metadata::Reassignment;

use super::{WrittenScenario, steps::ms};
use crate::{
    fault_plan::{FOR_EVER, FaultKind::*},
    planted_bugs::PlantedBug::*,
    scenario_config::{Cleanup, Scenario, TOPIC},
    simulation::Simulation,
    situation_coverage::Situation,
    tiering::{
        LocalRetention,
        store::{StoreFault, StoreFaultKind},
    },
};

pub const SCENARIOS: &[WrittenScenario] = &[
    WrittenScenario {
        name: "deposed-leader-uploads",
        planted_bugs: &[CommitNotFenced],
        // With short sweep epochs, the controller would reject the commit for its age.
        cluster: |plain| plain.with_tiering(ms(16_000)),
        steps: |world| {
            let leader = world.leader();
            wait_for_upload(world);
            break_store_for_leader(world, StoreFaultKind::Fails, 100, ms(2500));
            world.run_for(ms(600));
            // The leader still reaches the controller, but gets no metadata.
            world.inject(Firewall { from: None, to: leader, lasts: FOR_EVER });
            world.wait_until_out_of_sync(leader);
            world.run_for(ms(4000));
        },
    },
    WrittenScenario {
        name: "sweep-during-slow-uploads",
        planted_bugs: &[SweepIgnoresEpochs],
        cluster: |plain| plain.with_tiering(ms(1000)),
        steps: |world| {
            wait_for_upload(world);
            break_store_for_leader(world, StoreFaultKind::IsSlow, 30, ms(6000));
            world.run_for(ms(6000));
        },
    },
    WrittenScenario {
        name: "another-cluster-holds-the-prefix",
        planted_bugs: &[SweepIgnoresHolds, DeletedBeforeCommit],
        cluster: |plain| plain.with_tiering(ms(1000)),
        steps: |world| {
            wait_for_upload(world);
            world.inject(ForeignHold { lasts: ms(3000) });
            world.run_for(ms(3000));
        },
    },
    WrittenScenario {
        name: "tiering-off-after-a-move",
        planted_bugs: &[],
        cluster: |plain| {
            let mut cluster = plain.placed_on(&[2, 3], &[1, 2, 3]).with_tiering(ms(1000));
            let plan = cluster.tiering.as_mut().expect("the topic must be tiered");
            plan.local_retention = LocalRetention::Millis(60_000);
            cluster
        },
        steps: |world| {
            wait_for_upload(world);
            let replicas = Some(vec![world.nodes[world.leader()].id, world.nodes[0].id]);
            world.model.reassigned.insert((TOPIC.to_owned(), 0));
            world.request(&Reassignment { topic: TOPIC.into(), partition: 0, replicas });
            world.wait_for(Situation::StartedAtRemoteEnd);
            world.scenario.tiering.iter_mut().for_each(|it| it.disabled_at = Some(world.now));
            world.wait_for(Situation::TieringDisabled);
        },
    },
    WrittenScenario {
        name: "restore-points-during-transactions",
        planted_bugs: &[CutsWithoutPause],
        cluster: |plain| {
            // The controller leads nothing, so that any leader may get the pause late.
            let cluster = plain.with_topic(2, Cleanup::Keep).placed_on(&[2, 3, 1], &[3, 2, 1]);
            cluster.with_transactions().with_points(ms(1500))
        },
        steps: |world| world.run_for(ms(5000)),
    },
    WrittenScenario {
        name: "compaction-during-a-slow-backup",
        planted_bugs: &[CompactedBeyondCut],
        cluster: |plain| Scenario {
            tail_bytes_max: 64 << 10,
            ..plain.with_topic(1, Cleanup::Compact).with_points(ms(5000))
        },
        steps: |world| {
            break_store_for_leader(world, StoreFaultKind::IsSlow, 30, ms(12_000));
            world.run_for(ms(12_000));
        },
    },
    WrittenScenario {
        name: "topic-restore",
        planted_bugs: &[ChangesNotBackedUp, OffsetsNotRestored],
        // The controller sends the group's offsets to another node.
        cluster: |plain| plain.placed_on(&[2, 3, 1], &[3, 2, 1]).with_points(ms(1500)),
        steps: |world| {
            world.run_for(ms(2500));
            world.inject(RestoreTopic);
            world.wait_until("the restore has ended", Simulation::is_restored);
        },
    },
];

fn wait_for_upload(world: &mut Simulation) {
    world.wait_until("the partition has a remote log", |world| {
        let log = world.model.metadata().remote().log(world.first_partition(TOPIC));
        log.is_some_and(|log| log.records.is_some())
    });
}

fn break_store_for_leader(
    world: &mut Simulation,
    kind: StoreFaultKind,
    percent: u32,
    lasts: Duration,
) {
    let node = Some(world.nodes[world.leader()].id);
    world.inject(Store { fault: StoreFault { kind, percent, node }, lasts });
}
