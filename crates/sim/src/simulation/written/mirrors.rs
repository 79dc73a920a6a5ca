//! Scenarios of mirrors.

use std::time::Duration;

use tidelog_types::LeaderEpoch;

use super::{WrittenScenario, steps::ms};
use crate::{
    consumer::local_partition,
    fault_plan::{FOR_EVER, FaultKind::*},
    mirror::{DELETE_RETENTION_MS, KEYED, MirrorModel, OUTPUT, SourceEvent},
    planted_bugs::PlantedBug::*,
    scenario_config::Scenario,
    simulation::Simulation,
    situation_coverage::{Situation, has_reached},
};

/// A time after which the source may remove a tombstone that it has compacted.
const TOMBSTONE_EXPIRY: Duration = ms(DELETE_RETENTION_MS as u64 + 100);

pub const SCENARIOS: &[WrittenScenario] = &[
    WrittenScenario {
        name: "forced-promotion-while-the-source-is-in-use",
        planted_bugs: &[
            LateFetchAppended,
            CopiedTransactionAborted,
            CopyDeletedEarly,
            OldBatchTakenForTruncation,
            CutOverNotReported,
            CutOverNotApplied,
        ],
        cluster: Scenario::with_mirror,
        steps: |world| {
            start_copy(world);
            force_promotion(world);
            world.run_for(ms(1000));
        },
    },
    WrittenScenario {
        name: "planned-promotion-during-an-outage",
        planted_bugs: &[PromotedWithoutSource, EarlyCommitOverwritten],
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
        name: "rounds-reach-a-coordinator-on-another-node",
        planted_bugs: &[OffsetAheadOfCopy],
        cluster: |plain| plain.placed_on(&[2, 3], &[2, 3]).with_mirror(),
        steps: |world| {
            start_copy(world);
            // The operator starts a cycle at least every 2 s.
            world.run_for(ms(2500));
            request_promotion(world);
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
    WrittenScenario {
        name: "forced-promotion-with-input-but-no-output",
        planted_bugs: &[OutputNotAwaited],
        cluster: Scenario::with_mirror,
        steps: |world| {
            start_copy(world);
            mirror(world).fail_fetches_of(OUTPUT);
            world.run_for(ms(1500));
            stop_source_clients(world);
            // The operator starts a cycle at least every 2 s.
            world.run_for(ms(3000));
            force_promotion(world);
        },
    },
    WrittenScenario {
        name: "source-compacts-during-an-outage",
        planted_bugs: &[],
        cluster: Scenario::with_mirror,
        steps: compact_once_during_an_outage,
    },
    WrittenScenario {
        name: "source-removes-an-uncopied-tombstone",
        planted_bugs: &[],
        cluster: Scenario::with_mirror,
        steps: remove_a_tombstone_during_an_outage,
    },
    WrittenScenario {
        name: "source-creates-a-topic-again",
        planted_bugs: &[],
        cluster: Scenario::with_mirror,
        steps: |world| {
            copy_through(world, &[SourceEvent::Recreate], &[Situation::StoppedByRecreation]);
        },
    },
    WrittenScenario {
        name: "source-loses-copied-records",
        planted_bugs: &[],
        cluster: Scenario::with_mirror,
        steps: |world| {
            copy_through(world, &[SourceEvent::Truncate], &[Situation::StoppedByTruncation]);
        },
    },
    WrittenScenario {
        name: "source-deletes-uncopied-records",
        planted_bugs: &[],
        cluster: Scenario::with_mirror,
        steps: |world| {
            let events = [SourceEvent::Trim, SourceEvent::Trim, SourceEvent::Outage];
            copy_through(world, &events, &[Situation::CopiedBelowSourceStart]);
        },
    },
    WrittenScenario {
        name: "source-deletes-an-uncopied-marker",
        planted_bugs: &[],
        cluster: Scenario::with_mirror,
        steps: |world| {
            start_copy(world);
            let is_aborted = |_: &Simulation| has_reached(Situation::AbortedInSourceGap);
            // A response that is in flight may still bring the marker.
            world.repeat_until("the copy aborts a transaction", is_aborted, delete_uncopied_marker);
            force_promotion(world);
        },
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
    request_promotion(world);
}

/// The copy is late and has gaps, so the promotion needs a comparison. One pass removes no
/// tombstone, so both logs are equal.
fn compact_once_during_an_outage(world: &mut Simulation) {
    start_copy(world);
    mirror(world).set_source_events(&[]);
    mirror(world).interrupt_source(FOR_EVER);
    world.run_for(TOMBSTONE_EXPIRY * 2);
    stop_source_clients(world);
    compact_source(world);
    mirror(world).interrupt_source(Duration::ZERO);
    world.wait_for(Situation::MirrorVerified);
}

/// The copy keeps a deleted key, which the comparison must find.
fn remove_a_tombstone_during_an_outage(world: &mut Simulation) {
    start_copy(world);
    mirror(world).set_source_events(&[]);
    stop_source_clients(world);
    mirror(world).interrupt_source(FOR_EVER);
    let is_deleted = |world: &Simulation| world.mirror.iter().any(MirrorModel::lacks_a_tombstone);
    world.repeat_until("the source has deleted a copied key", is_deleted, |world| {
        mirror(world).promote(Duration::MAX, false);
        world.run_for(ms(300));
        stop_source_clients(world);
    });
    compact_source(world);
    world.run_for(TOMBSTONE_EXPIRY);
    compact_source(world);
    mirror(world).interrupt_source(Duration::ZERO);
    world.wait_for(Situation::MirrorDiffers);
}

fn delete_uncopied_marker(world: &mut Simulation) {
    mirror(world).promote(Duration::MAX, false);
    world.wait_until("the copy has an open transaction", |world| {
        let leader = &world.nodes[world.in_sync(OUTPUT)[0]];
        let replica = local_partition(leader, world.first_partition(OUTPUT));
        replica.is_some_and(|it| !it.open_transactions().is_empty())
    });
    mirror(world).interrupt_source(FOR_EVER);
    world.run_for(ms(300));
    stop_source_clients(world);
    mirror(world).delete_source_records(OUTPUT);
    mirror(world).interrupt_source(Duration::ZERO);
    world.run_for(ms(2500));
}

/// Lets these events happen at the source until they have led to all these situations.
fn copy_through(world: &mut Simulation, events: &[SourceEvent], situations: &[Situation]) {
    start_copy(world);
    mirror(world).set_source_events(events);
    situations.iter().for_each(|situation| world.wait_for(*situation));
    force_promotion(world);
}

/// Waits until the mirror copies a source whose only event is compaction.
fn start_copy(world: &mut Simulation) {
    mirror(world).set_source_events(&[SourceEvent::Compact]);
    mirror(world).promote(Duration::MAX, false);
    world.wait_until("the mirror has its topics", |world| {
        world.model.metadata().mirrors().topics().count() >= 3
    });
    world.run_for(ms(700));
}

/// The clients stop for a planned promotion, and get the time to end their transactions.
fn stop_source_clients(world: &mut Simulation) {
    request_promotion(world);
    world.run_for(ms(500));
}

fn request_promotion(world: &mut Simulation) {
    let now = world.now;
    mirror(world).promote(now, false);
}

fn force_promotion(world: &mut Simulation) {
    let now = world.now;
    mirror(world).promote(now, true);
}

fn compact_source(world: &mut Simulation) {
    let now = world.now;
    mirror(world).compact_source(now);
}

fn mirror(world: &mut Simulation) -> &mut MirrorModel {
    world.mirror.as_mut().expect("the scenario must have a mirror")
}
