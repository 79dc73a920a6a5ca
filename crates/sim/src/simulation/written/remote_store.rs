//! Scenarios of tiered storage and of backups.

use std::time::Duration;

use tidelog_metadata::Reassignment;
use tidelog_remote::{Extent, keys};

use super::{WrittenScenario, steps::ms};
use crate::{
    backups::BackupModel,
    fault_plan::{FOR_EVER, FaultKind::*},
    planted_bugs::PlantedBug::*,
    scenario_config::{Cleanup, Scenario, TEMPORARY_TOPIC, TOPIC},
    simulation::Simulation,
    situation_coverage::Situation,
    tiering::{
        LocalRetention, reads,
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
        planted_bugs: &[
            SweepIgnoresHolds,
            DeletedBeforeCommit,
            SweepSkipsManifests,
            WrongRangeRead,
            WrongTokenClaimed,
        ],
        cluster: |plain| plain.with_tiering(ms(1000)),
        steps: |world| {
            wait_for_upload(world);
            world.inject(ForeignHold { lasts: ms(3000) });
            world.wait_for(Situation::ObjectHeld);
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
        name: "damaged-chunk-is-replaced",
        planted_bugs: &[ReplacementNotStored],
        cluster: |plain| {
            let mut cluster = plain.placed_on(&[2, 3], &[1, 2, 3]).with_tiering(ms(1000));
            let plan = cluster.tiering.as_mut().expect("the topic must be tiered");
            plan.local_retention = LocalRetention::Bytes(1 << 30);
            cluster
        },
        steps: replace_a_damaged_chunk,
    },
    WrittenScenario {
        name: "elected-replica-lacks-uploaded-records",
        planted_bugs: &[],
        cluster: |plain| plain.with_losses().with_tiering(ms(1000)),
        steps: |world| {
            wait_for_upload(world);
            let follower = world.leave_follower_behind();
            world.wait_until("the store has records that the follower lacks", |world| {
                let log = world.model.metadata().remote().log(world.first_partition(TOPIC));
                log.is_some_and(|log| log.end() > world.replica(follower).log().log_end_offset())
            });
            world.inject(Kill { node: world.leader(), down: FOR_EVER });
            world.wait_for(Situation::StoreWon);
        },
    },
    WrittenScenario {
        name: "consumer-starts-during-a-store-outage",
        planted_bugs: &[],
        cluster: |plain| plain.with_tiering(ms(1000)),
        steps: |world| {
            world.has_consumers = false;
            world.wait_until("the first records are only in the store", |world| {
                (0..world.nodes.len()).all(|it| world.replica(it).log().log_start_offset().0 > 0)
            });
            let fault = StoreFault { kind: StoreFaultKind::Fails, percent: 100, node: None };
            world.inject(Store { fault, lasts: FOR_EVER });
            world.has_consumers = true;
            world.wait_for(Situation::RemoteReadFailed);
        },
    },
    WrittenScenario {
        name: "aborted-records-in-the-store",
        planted_bugs: &[],
        cluster: |plain| plain.with_transactions().with_tiering(ms(1000)),
        steps: |world| world.wait_for(Situation::AbortsReadFromStore),
    },
    WrittenScenario {
        name: "fork-over-a-slow-link-that-flips-bits",
        planted_bugs: &[ForkSkipsChunks],
        cluster: |plain| plain.with_topic(2, Cleanup::Keep).with_tiering(ms(1000)),
        steps: |world| {
            world.inject(SlowStoreLink { bytes_per_second: 2 << 20 });
            wait_for_upload(world);
            break_store_for_leader(world, StoreFaultKind::FlipsBit, 30, FOR_EVER);
            break_store_for_leader(world, StoreFaultKind::Fails, 10, FOR_EVER);
            world.inject(ForeignClaim);
            world.wait_for(Situation::ForkFinished);
            world.wait_for(Situation::StoreResponseFlipped);
        },
    },
    WrittenScenario {
        name: "records-are-deleted-after-tiering-is-enabled",
        planted_bugs: &[],
        cluster: |plain| {
            let mut cluster = plain.with_topic(1, Cleanup::Age).with_tiering(ms(1000));
            let plan = cluster.tiering.as_mut().expect("the topic must be tiered");
            plan.enabled_at = Some(ms(500));
            cluster
        },
        steps: |world| {
            world.wait_for(Situation::RemoteRetention);
            world.inject(DeleteRecords { choice: world.scenario.seed });
            world.wait_for(Situation::RecordsDeleted);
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
        planted_bugs: &[
            ChangesNotBackedUp,
            OffsetsNotRestored,
            OffsetBeyondRestoredEnd,
            ServedBeforeLoad,
            PackNotStored,
            PointNotStored,
            PacksDeletedBeforePoint,
        ],
        // The controller sends the group's offsets to another node.
        cluster: |plain| plain.placed_on(&[2, 3, 1], &[3, 2, 1]).with_points(ms(1500)),
        steps: |world| {
            world.run_for(ms(2500));
            world.inject(RestoreTopic);
            world.wait_until("the restore has ended", Simulation::is_restored);
        },
    },
    WrittenScenario {
        name: "restore-of-a-deleted-tiered-topic",
        planted_bugs: &[],
        cluster: |plain| plain.with_temporary_topic().with_points(ms(1500)).with_tiering(ms(1500)),
        steps: restore_a_deleted_topic,
    },
    WrittenScenario {
        name: "restore-of-an-expired-point",
        planted_bugs: &[],
        cluster: |plain| plain.with_points(ms(1500)),
        steps: restore_an_expired_point,
    },
];

/// A new replica's read finds the damage, and the leader still has those records.
fn replace_a_damaged_chunk(world: &mut Simulation) {
    wait_for_upload(world);
    let id = world.first_partition(TOPIC);
    let first_chunk = |world: &Simulation| -> Extent {
        let tiering = world.model.tiering.as_ref().expect("the topic must be tiered");
        tiering.logs[&id].chunks[0].clone()
    };
    let damaged = first_chunk(world);
    let state = world.model.metadata().remote().store().expect("the cluster must have a prefix");
    world.store().damage(keys::object(&state.prefix, id, damaged.kind, damaged.id));
    let replicas = Some(vec![world.nodes[world.leader()].id, world.nodes[0].id]);
    world.model.reassigned.insert((TOPIC.to_owned(), 0));
    world.request(&Reassignment { topic: TOPIC.into(), partition: 0, replicas });
    world.wait_for(Situation::StartedAtRemoteEnd);
    let is_repaired = |world: &Simulation| {
        first_chunk(world) != damaged && world.model.metadata().losses().next().is_none()
    };
    world.repeat_until("the chunk is replaced and read back", is_repaired, |world| {
        world.nodes[0].clock.install(world.now);
        reads::read(&world.nodes[0], &world.replica(0), damaged.start, &world.model);
        world.run_for(ms(100));
    });
}

fn restore_a_deleted_topic(world: &mut Simulation) {
    let id = world.first_partition(TEMPORARY_TOPIC);
    world.wait_until("a point has the topic's remote log", |world| {
        let contents = world.backups.as_ref().and_then(BackupModel::last_complete);
        contents.and_then(|it| it.point.partition(id)?.copy.remote?.records).is_some()
    });
    world.inject(DeleteTopic);
    world.wait_for(Situation::TopicDeleted);
    world.inject(RestoreTopic);
    world.wait_until("the deleted topic is restored", |world| {
        let restore = world.model.metadata().backup().last_restore();
        let topic = restore.and_then(|it| it.source.topic.as_ref());
        world.is_restored() && topic.is_some_and(|(topic_id, _)| *topic_id == id.topic_id)
    });
}

/// The point expires after the operator has chosen it, so the first restore must give up.
fn restore_an_expired_point(world: &mut Simulation) {
    let id = world.first_partition(TOPIC);
    world.wait_until("a point has the topic", |world| {
        let contents = world.backups.as_ref().and_then(BackupModel::last_complete);
        contents.is_some_and(|it| it.point.partition(id).is_some())
    });
    let planned =
        world.backups.as_mut().and_then(|it| it.plan_topic_restore(world.model.metadata()));
    let (source, _) = planned.expect("a complete point must exist");
    let key = keys::restore_point(&source.prefix, source.point);
    world.wait_until("the point has expired", |world| world.store().object(&key).is_none());
    world.controllers().for_each(|it| it.broker.begin_restore(source.clone()));
    world.wait_until("the restore has begun", |world| {
        world.model.metadata().backup().last_restore().is_some()
    });
    world.inject(RestoreTopic);
    world.wait_for(Situation::RestoreBegunAgain);
}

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
