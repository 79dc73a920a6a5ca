//! Scenarios of mirrors.

use std::time::Duration;

use tidelog_types::LeaderEpoch;

use super::{WrittenScenario, steps::ms};
use crate::{
    consumer::local_partition,
    fault_plan::{FOR_EVER, FaultKind::*},
    mirror::{KEYED, MirrorModel},
    planted_bugs::PlantedBug::*,
    scenario_config::Scenario,
    simulation::Simulation,
};

pub const SCENARIOS: &[WrittenScenario] = &[
    WrittenScenario {
        name: "forced-promotion-while-the-source-is-in-use",
        planted_bugs: &[LateFetchAppended, CopiedTransactionAborted],
        cluster: Scenario::with_mirror,
        steps: |world| {
            start_copy(world);
            let now = world.now;
            mirror(world).promote(now, true);
            world.run_for(ms(1000));
        },
    },
    WrittenScenario {
        name: "planned-promotion-during-an-outage",
        planted_bugs: &[PromotedWithoutSource],
        cluster: Scenario::with_mirror,
        steps: |world| {
            start_copy(world);
            let now = world.now;
            mirror(world).interrupt_source(now + ms(1500));
            mirror(world).promote(now + ms(500), false);
            world.run_for(ms(1500));
        },
    },
    WrittenScenario {
        name: "promotion-after-the-source-has-deleted-a-topic",
        planted_bugs: &[],
        cluster: Scenario::with_mirror,
        steps: |world| {
            start_copy(world);
            let now = world.now;
            mirror(world).delete_source_topic(KEYED);
            mirror(world).promote(now + ms(500), false);
            world.run_for(ms(1000));
        },
    },
    WrittenScenario {
        name: "eligible-follower-meets-uncommitted-gaps",
        planted_bugs: &[SourceGapTakenForTombstone],
        cluster: |plain| plain.placed_on(&[2, 3], &[1, 3]).with_mirror(),
        steps: lose_follower_before_gaps_commit,
    },
];

/// A new leader must not take the source's gaps for tombstones that a follower in the ELR has
/// missed. That follower would discard its log, and could still be elected.
fn lose_follower_before_gaps_commit(world: &mut Simulation) {
    start_copy(world);
    // The source compacts records that the mirror has not copied yet.
    let until = world.now + ms(2000);
    mirror(world).interrupt_source(until);
    world.run_to(until - ms(10));
    let [leader, follower] = world.in_sync(KEYED)[..] else { panic!("two must be in sync") };
    let id = world.first_partition(KEYED);
    world.inject(SlowDisk { node: follower, takes: ms(500), is_steady: true, lasts: FOR_EVER });
    world.wait_until("the leader has gaps above its high watermark", |world| {
        local_partition(&world.nodes[leader], id).is_some_and(|replica| {
            let (log, view) = (replica.log(), replica.local_offsets(LeaderEpoch::NONE));
            view.is_ok_and(|view| view.high_watermark < log.tombstones_removed_below())
                && log.durable_end_offset() == log.log_end_offset()
        })
    });
    world.inject(PowerLoss { node: follower, down: FOR_EVER });
    world.wait_until("the follower is in the ELR", |world| !world.model.state(id).elr.is_empty());
    let epoch = world.model.state(id).leader_epoch;
    world.inject(Kill { node: leader, down: ms(50) });
    world.wait_until("the leader has a new epoch", |world| {
        world.model.state(id).leader_epoch > epoch && world.in_sync(KEYED) == [leader]
    });
    world.end_faults();
    world.wait_until_in_sync();
    let now = world.now;
    mirror(world).promote(now, false);
}

/// Waits until the mirror copies a source whose only event is compaction.
fn start_copy(world: &mut Simulation) {
    mirror(world).only_compact_source();
    mirror(world).promote(Duration::MAX, false);
    world.wait_until("the mirror has its topics", |world| {
        world.model.metadata().mirrors().topics().count() >= 3
    });
    world.run_for(ms(700));
}

fn mirror(world: &mut Simulation) -> &mut MirrorModel {
    world.mirror.as_mut().expect("the scenario must have a mirror")
}
