//! Scenarios in which disks fail, lose writes or damage them, and in which logs are compacted.

use std::{convert::identity, path::PathBuf, time::Duration};

use rand::{Rng as _, seq::IteratorRandom as _};
use tidelog_metadata::Reassignment;
use tidelog_protocol::batch::validation;
use tidelog_types::{BATCH_HEADER_LEN, Entry, Offset};
use tidelog_wal::ReadOutcome;

use super::{WrittenScenario, steps::ms};
use crate::{
    consumer::local_partition,
    disk_damage::partition_directory,
    fault_plan::{FOR_EVER, FaultKind::*},
    planted_bugs::PlantedBug::*,
    scenario_config::{Cleanup, Scenario, TOPIC, Timings},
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
        planted_bugs: &[UnsyncedRecords, UnsyncedNames, UnsyncedMetadata, PutBackUnnoticed],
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
        name: "scrub-of-two-replicas",
        planted_bugs: &[],
        cluster: |plain| plain.placed_on(&[2, 3], &[1, 2]),
        steps: repair_every_replica,
    },
    WrittenScenario {
        name: "move-during-a-repair",
        planted_bugs: &[],
        cluster: |plain| Scenario { min_insync: 2, ..plain.placed_on(&[2, 3], &[1, 2]) },
        steps: remove_the_source_of_a_repair,
    },
    WrittenScenario {
        name: "damage-on-every-replica",
        planted_bugs: &[],
        cluster: identity,
        steps: repair_every_replica,
    },
    WrittenScenario {
        name: "power-loss-during-repairs",
        planted_bugs: &[],
        cluster: identity,
        steps: lose_power_during_repairs,
    },
    WrittenScenario {
        name: "replays-skip-damage-on-every-replica",
        planted_bugs: &[],
        cluster: identity,
        steps: restart_all_with_damage,
    },
    WrittenScenario {
        name: "replays-skip-damaged-transactions",
        planted_bugs: &[],
        cluster: Scenario::with_transactions,
        steps: |world| {
            world.wait_for(Situation::AbortedRecordSkipped);
            restart_all_with_damage(world);
        },
    },
    WrittenScenario {
        name: "damage-in-a-compacted-range",
        planted_bugs: &[],
        cluster: |plain| plain.with_topic(1, Cleanup::Compact),
        steps: copy_a_compacted_log_again,
    },
    WrittenScenario {
        name: "leader-commits-damaged-batches",
        planted_bugs: &[],
        cluster: |plain| plain.with_topic(1, Cleanup::Size).placed_on(&[2, 3], &[1, 2]),
        steps: commit_damaged_batches,
    },
    WrittenScenario {
        name: "damage-before-replication",
        planted_bugs: &[],
        cluster: |plain| Scenario { min_insync: 1, ..two_replicas_with_a_small_cache(plain) },
        steps: |world| {
            let node = block_follower(world);
            damage_next_batch_of(world, node);
            wait_for_takeover(world, node);
        },
    },
    WrittenScenario {
        name: "damage-below-the-minimum-isr",
        planted_bugs: &[],
        cluster: two_replicas_with_a_small_cache,
        steps: |world| {
            world.run_for(ms(100));
            let node = world.leave_follower_behind();
            damage_next_batch_of(world, node);
            wait_for_takeover(world, node);
        },
    },
    WrittenScenario {
        name: "follower-restarts-behind-damage",
        planted_bugs: &[],
        cluster: |plain| Scenario { min_insync: 1, ..two_replicas_with_a_small_cache(plain) },
        steps: restart_follower_behind_damage,
    },
    WrittenScenario {
        name: "damaged-leader-restarts",
        planted_bugs: &[],
        cluster: two_replicas_with_a_small_cache,
        steps: |world| {
            let (leader, node) = (world.leader(), block_follower(world));
            damage_next_batch_of(world, node);
            world.inject(Kill { node: leader, down: ms(500) });
            world.wait_until_out_of_sync(leader);
            world.end_faults();
            world.wait_until_in_sync();
            wait_until_intact(world, &[leader]);
        },
    },
    WrittenScenario {
        name: "power-loss-after-a-checkpoint",
        planted_bugs: &[UnsyncedSegments, SegmentsDamaged, SnapshotGarbled],
        cluster: |plain| Scenario { tail_bytes_max: 64 << 10, ..single_replica(plain) },
        steps: |world| {
            world.run_for(ms(3000));
            world.inject(PowerLoss { node: world.leader(), down: ms(50) });
        },
    },
];

/// With more replicas, a node would copy what it has lost from the others.
fn single_replica(plain: Scenario) -> Scenario {
    Scenario { min_insync: 1, ..plain.placed_on(&[2], &[1, 3]) }
}

/// The other partitions push the first one's batches out of the tail cache within the lag limit.
fn two_replicas_with_a_small_cache(plain: Scenario) -> Scenario {
    let cluster = plain.with_topic(3, Cleanup::Keep).placed_on(&[2, 3], &[1, 2]);
    let timings = Timings::Default { is_real_time: true };
    Scenario { tail_bytes_max: 16 << 10, timings, ..cluster }
}

/// Keeps the follower from fetching, and returns it while it is still in the ISR.
fn block_follower(world: &mut Simulation) -> usize {
    let (node, to) = (world.follower(), world.leader());
    // A distant follower's further fetches would still wait when the next batch arrives.
    world.network.make_near();
    world.run_for(ms(100));
    // The firewall only delays responses, so the waiting fetches must end without records.
    world.is_producing = false;
    world.run_for(ms(100));
    world.inject(Firewall { from: Some(node), to, lasts: FOR_EVER });
    world.run_for(ms(600));
    world.is_producing = true;
    world.run_for(ms(50));
    node
}

/// Alone in the ISR, the leader must not acknowledge the batch. The follower must rejoin, although
/// it can fetch nothing.
fn restart_follower_behind_damage(world: &mut Simulation) {
    let (leader, node) = (world.leader(), block_follower(world));
    let next = world.replica(node).log().log_end_offset();
    damage_next_batch_of(world, node);
    world.end_faults();
    world.wait_until("it is found", |world| world.replica(leader).log().damage().is_some());
    world.inject(Kill { node, down: ms(1000) });
    world.wait_until_out_of_sync(node);
    world.run_for(ms(500));
    let committed = world.model.partitions[&world.first_partition(TOPIC)].committed_end;
    ensure!(Check::Durability, committed <= next, "the leader has committed a damaged batch");
    wait_for_takeover(world, node);
}

/// Damages the only copy of the unacknowledged batch that a follower needs next.
fn damage_next_batch_of(world: &mut Simulation, follower: usize) {
    let (leader, next) = (world.leader(), world.replica(follower).log().log_end_offset());
    world.wait_until("the batch is only on the leader's disk", |world| {
        matches!(world.replica(leader).read_for_follower(next, 1), Ok(ReadOutcome::Cold(_)))
    });
    let committed = world.model.partitions[&world.first_partition(TOPIC)].committed_end;
    ensure!(Check::ScenarioSteps, committed <= next, "the batch is already committed");
    let batches = spilled_batches(world, leader, next.plus(1)).expect("it must be spilled");
    let node = &world.nodes[leader];
    // With an odd seed, the damage begins in the last batch that the follower has.
    for (segment, position) in batches.iter().rev().take(1 + node.scenario.seed as usize % 2) {
        node.disk.flip(segment, *position, 0).expect("the position must be in the segment");
        world.model.damage.flip(node.id, segment);
    }
}

/// The follower must replace the damaged leader, so that the producer sends the batch again.
fn wait_for_takeover(world: &mut Simulation, follower: usize) {
    let leader = world.leader();
    world.scrub_every_second();
    world.end_faults();
    world.wait_until("the follower leads", |world| world.leader() == follower);
    wait_until_intact(world, &[leader]);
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
    let node = world.follower();
    world.run_for(ms(100));
    wait_for_segment(world, node);
    world.inject(Kill { node, down: ms(50) });
    damage_last_segment(world, node);
    world.wait_until("the follower is repaired", |world| is_intact(world, node));
}

/// A copied batch could revive a deleted key, so the follower copies the whole log.
fn copy_a_compacted_log_again(world: &mut Simulation) {
    let node = world.follower();
    for node in world.in_sync(TOPIC) {
        world.wait_until("it compacts", |world| world.replica(node).log().holes_below().0 > 0);
    }
    wait_for_segment(world, node);
    // A pass in progress could replace the damaged segment.
    world.inject(Kill { node, down: ms(50) });
    let segment = segments(world, node).next().expect("the replica must have a segment");
    let position = BATCH_HEADER_LEN as u64 - 1;
    world.nodes[node].disk.flip(&segment, position, 0).expect("a segment must have a batch");
    world.model.damage.flip(world.nodes[node].id, &segment);
    world.scrub_every_second();
    world.wait_until("the follower has discarded its log", |world| {
        let replica = local_partition(&world.nodes[node], world.first_partition(TOPIC));
        replica.is_some_and(|it| it.log().truncation_count() > 0)
    });
}

/// Only the scrub finds the damage, and the repairs change neither the leader nor the ISR.
fn repair_every_replica(world: &mut Simulation) {
    let (nodes, id) = (damage_every_replica(world, ms(600)), world.first_partition(TOPIC));
    let before = world.model.state(id).partition_epoch;
    world.is_producing = true;
    world.scrub_every_second();
    wait_until_intact(world, &nodes);
    world.run_for(ms(500));
    let state = world.model.state(id);
    ensure!(Check::ScenarioSteps, state.partition_epoch == before, "the repairs led to {state:?}");
}

/// The leader's repair waits for the follower, whose replica an operator tries to remove.
fn remove_the_source_of_a_repair(world: &mut Simulation) {
    let nodes = damage_every_replica(world, ms(600));
    let (leader, follower) = (world.leader(), world.follower());
    world.inject(Kill { node: follower, down: ms(8000) });
    world.wait_until_out_of_sync(follower);
    world.scrub_every_second();
    world.wait_until("the damage is found", |world| world.replica(leader).log().damage().is_some());
    world.run_for(ms(500)); // for a heartbeat
    let replicas = Some(vec![world.nodes[leader].id]);
    world.request(&Reassignment { topic: TOPIC.into(), partition: 0, replicas });
    wait_until_intact(world, &nodes);
}

/// Each node loses power a few disk calls after it has begun to write a repaired segment.
fn lose_power_during_repairs(world: &mut Simulation) {
    let nodes = damage_every_replica(world, ms(600));
    world.scrub_every_second();
    let is_rewriting = |world: &Simulation, node: usize| {
        let (files, id) = (world.nodes[node].disk.files(), world.first_partition(TOPIC));
        let mut own = files.iter().filter(|file| file.starts_with(partition_directory(id)));
        own.any(|file| file.extension().is_some_and(|it| it == "cleaned"))
    };
    let mut spared = nodes.clone();
    while !spared.is_empty() {
        world.wait_until("a repair runs", |world| spared.iter().any(|it| is_rewriting(world, *it)));
        for node in Vec::from_iter(spared.extract_if(.., |node| is_rewriting(world, *node))) {
            let calls = world.random.random_range(1..24);
            world.inject(PowerLossAt { node, calls, down: ms(50) });
        }
    }
    wait_until_intact(world, &nodes);
}

/// The replays skip the damage, so even the leader must rebuild its state after its repair.
fn restart_all_with_damage(world: &mut Simulation) {
    let nodes = damage_every_replica(world, ms(100));
    world.scrub_every_second(); // for damage that a snapshot covers
    world.run_for(ms(20));
    world.inject(PowerLossOfAll { down: ms(50) });
    wait_until_intact(world, &nodes);
    world.is_producing = true;
    world.run_for(ms(500));
}

/// Produces for a while, and flips a bit in another batch on each replica. Returns their nodes.
fn damage_every_replica(world: &mut Simulation, produces_for: Duration) -> Vec<usize> {
    world.run_for(produces_for);
    let (nodes, id) = (world.in_sync(TOPIC), world.first_partition(TOPIC));
    (world.is_producing, world.has_consumers) = (false, false);
    let end = world.model.partitions[&id].committed_end;
    world.wait_until("all have spilled", |world| {
        nodes.iter().all(|it| spilled_batches(world, *it, end).is_some())
    });
    for (turn, &node) in nodes.iter().enumerate() {
        let batches = spilled_batches(world, node, end).expect("they must stay in the segments");
        let own = batches.iter().skip(turn).step_by(nodes.len()).choose(&mut world.random);
        let ((segment, position), node) = (own.expect("each needs a batch"), &world.nodes[node]);
        node.disk.flip(segment, *position, 0).expect("the position must be in the segment");
        world.model.damage.flip(node.id, segment);
    }
    nodes
}

/// Returns the segment and the last position of each batch that starts below `end`, once all are
/// spilled.
fn spilled_batches(world: &Simulation, node: usize, end: Offset) -> Option<Vec<(PathBuf, u64)>> {
    let (disk, mut found) = (&world.nodes[node].disk, Vec::new());
    for segment in segments(world, node) {
        let mut position = 0;
        for batch in validation::split(disk.contents(&segment).ok()?.into()) {
            position += batch.len() as u64;
            found.push((segment.clone(), position - 1));
            if batch.batch_header().next_offset() >= end {
                return Some(found);
            }
        }
    }
    None
}

fn wait_until_intact(world: &mut Simulation, nodes: &[usize]) {
    for node in nodes {
        world.wait_until("a replica is repaired", |world| is_intact(world, *node));
    }
}

/// Returns whether a running node has only intact segments, and knows that.
fn is_intact(world: &Simulation, node: usize) -> bool {
    let is_valid = |it: Entry| validation::crc(&it.header, &it.records) == it.batch_header().crc;
    let contents = segments(world, node).map(|it| world.nodes[node].disk.contents(it));
    let replica = local_partition(&world.nodes[node], world.first_partition(TOPIC));
    replica.is_some_and(|replica| replica.log().damage().is_none())
        && contents.flatten().all(|bytes| validation::split(bytes.into()).all(is_valid))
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
    segments(world, node).next_back()
}

fn segments(world: &Simulation, node: usize) -> impl DoubleEndedIterator<Item = PathBuf> {
    let directory = partition_directory(world.first_partition(TOPIC));
    world.nodes[node].disk.files().into_iter().filter(move |file| {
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
