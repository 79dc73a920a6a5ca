//! Scenarios in which disks fail, lose writes or damage them, and in which logs are compacted.

use std::{convert::identity, path::PathBuf};

use tidelog_types::BATCH_HEADER_LEN;

use super::{WrittenScenario, steps::ms};
use crate::{
    consumer::local_partition,
    disk_damage::partition_directory,
    fault_plan::{FOR_EVER, FaultKind::*},
    planted_bugs::PlantedBug::*,
    scenario_config::{Cleanup, Scenario, TOPIC},
    simulation::Simulation,
    situation_coverage::Situation,
    violation::{Check, ensure},
};

pub const SCENARIOS: &[WrittenScenario] = &[
    WrittenScenario {
        name: "power-loss-after-failed-syncs",
        planted_bugs: &[FailedSyncIgnored],
        cluster: single_replica,
        steps: |world| {
            let node = world.leader();
            // A later write repairs the page that it shares with a failed one, so many must fail.
            for _ in 0..300 {
                world.inject(FailedSync { node, after: 1 });
                world.step();
            }
            // The node acknowledges more records, and has not spilled any of them yet.
            world.run_for(ms(100));
            world.inject(PowerLoss { node, down: ms(50) });
        },
    },
    WrittenScenario {
        name: "power-loss-of-all-nodes",
        planted_bugs: &[UnsyncedRecords, UnsyncedNames],
        cluster: single_replica,
        steps: |world| {
            for _ in 0..3 {
                world.run_for(ms(300));
                world.inject(PowerLossOfAll { down: ms(50) });
                world.run_for(ms(1000));
            }
        },
    },
    WrittenScenario {
        name: "compaction",
        planted_bugs: &[LatestValueCompacted, DeletedValueKept],
        cluster: |plain| plain.with_topic(1, Cleanup::Compact),
        steps: |world| {
            world.run_for(ms(3000));
            world.wait_for(Situation::TombstoneRemoved);
        },
    },
    WrittenScenario {
        name: "damage-found-by-a-restart",
        planted_bugs: &[],
        cluster: identity,
        steps: restart_with_a_damaged_segment,
    },
    WrittenScenario {
        name: "follower-restarts-beside-a-damaged-leader",
        planted_bugs: &[],
        cluster: |plain| Scenario { min_insync: 1, ..plain.placed_on(&[2, 3], &[1, 2]) },
        steps: restart_beside_unknown_damage,
    },
    WrittenScenario {
        name: "leader-commits-damaged-batches",
        planted_bugs: &[],
        cluster: |plain| plain.with_topic(1, Cleanup::Size).placed_on(&[2, 3], &[1, 2]),
        steps: commit_damaged_batches,
    },
];

/// With more replicas, a node would copy what it has lost from the others.
fn single_replica(plain: Scenario) -> Scenario {
    Scenario { min_insync: 1, ..plain.placed_on(&[2], &[1, 3]) }
}

/// The model reads committed batches from the leader. If those are damaged, it must get them from a
/// follower that doesn't have the high watermark yet, before retention deletes them.
fn commit_damaged_batches(world: &mut Simulation) {
    let (leader, node) = (world.leader(), world.follower());
    world.run_for(ms(100));
    world.inject(HangingDisk { node, lasts: FOR_EVER });
    world.wait_until("the leader has a batch that the follower can't sync", |world| {
        world.replica(leader).log().log_end_offset()
            > world.replica(node).log().durable_end_offset()
    });
    wait_for_segment(world, leader);
    // The restart empties the tail cache.
    world.inject(Kill { node: leader, down: ms(50) });
    world.wait_until_out_of_sync(leader);
    world.wait_until("it leads again", |world| {
        let id = world.first_partition(TOPIC);
        local_partition(&world.nodes[leader], id).is_some_and(|replica| replica.is_leader())
    });
    damage_last_segment(world, leader);
    world.end_faults();
    world.wait_for(Situation::DamagedBatchesCommitted);
}

/// No consumer reads the damage, so only the replay after the restart can find it.
fn restart_with_a_damaged_segment(world: &mut Simulation) {
    let (node, id) = (world.follower(), world.first_partition(TOPIC));
    world.run_for(ms(100));
    wait_for_segment(world, node);
    world.inject(Kill { node, down: ms(50) });
    damage_last_segment(world, node);
    world.wait_until("the follower has discarded its log", |world| {
        local_partition(&world.nodes[node], id).is_some_and(|it| it.log().truncation_count() > 0)
    });
}

/// The follower has the last intact copy of a batch whose damage the leader doesn't know of.
fn restart_beside_unknown_damage(world: &mut Simulation) {
    let (leader, node) = (world.leader(), world.follower());
    world.run_for(ms(100));
    wait_for_segment(world, leader);
    wait_for_segment(world, node);
    // The restart empties the tail cache.
    world.restart(leader);
    world.wait_until("it leads again", |world| world.leader() == leader);
    world.inject(Kill { node, down: ms(50) });
    damage_last_segment(world, node);
    damage_segment(world, leader, |_| BATCH_HEADER_LEN);
    world.wait_until_out_of_sync(node);
    world.wait_until_in_sync();
    let truncations = world.replica(node).log().truncation_count();
    ensure!(Check::Durability, truncations == 0, "the follower has discarded its log");
}

/// Stops the clients, and waits until the idle node has spilled its replica for the first time.
fn wait_for_segment(world: &mut Simulation, node: usize) {
    (world.is_producing, world.has_consumers) = (false, false);
    world.wait_until("the replica has a segment", |world| last_segment(world, node).is_some());
}

fn last_segment(world: &Simulation, node: usize) -> Option<PathBuf> {
    let directory = partition_directory(world.first_partition(TOPIC));
    world.nodes[node].disk.files().into_iter().rfind(|file| {
        file.starts_with(&directory) && file.extension().is_some_and(|it| it == "log")
    })
}

/// Flips a bit in the last batch that a replica has spilled.
fn damage_last_segment(world: &mut Simulation, node: usize) {
    damage_segment(world, node, |bytes| {
        bytes.iter().rposition(|byte| *byte != 0).expect("the segment must have a batch")
    });
}

fn damage_segment(world: &mut Simulation, node: usize, position_in: fn(&[u8]) -> usize) {
    let segment = last_segment(world, node).expect("the replica must have a segment");
    let node = &world.nodes[node];
    let position = position_in(&node.disk.contents(&segment).expect("a segment must be readable"));
    node.disk.flip(&segment, position as u64, 0).expect("the position must be in the segment");
    world.model.damage.flip(node.id, &segment);
}
