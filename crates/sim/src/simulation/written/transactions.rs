//! Scenarios with transactions, and with the unclean elections that lose some of their records.

use std::{sync::mpsc, time::Duration};

use tidelog_types::Offset;
use tidelog_wal::{ColdRead, ReadOutcome};

use super::{WrittenScenario, steps::ms};
use crate::{
    consumer::READ_BYTES,
    fault_plan::{FOR_EVER, FaultKind::*},
    network::{HEALTHY, NetworkConditions},
    planted_bugs::PlantedBug::*,
    scenario_config::{COMPACTED, Cleanup, Scenario, TOPIC},
    simulation::Simulation,
    situation_coverage::{Situation, has_reached},
    violation::{Check, ensure},
};

pub const SCENARIOS: &[WrittenScenario] = &[
    WrittenScenario {
        name: "producers-stall-beyond-their-timeout",
        planted_bugs: &[VerificationAlwaysAgrees, OppositeMarker],
        cluster: |plain| plain.with_topic(3, Cleanup::Keep).with_transactions(),
        steps: |world| {
            world.wait_for(Situation::CommittedInV2);
            world.is_producing = false;
            for _ in 0..4 {
                stall_in_a_transaction(world, ms(4500));
                world.run_for(ms(4800));
            }
        },
    },
    WrittenScenario {
        name: "markers-arrive-twice",
        planted_bugs: &[
            LateMarkerAccepted,
            EndTxnAnsweredEarly,
            MarkerAcknowledgedEarly,
            MarkersRetriedForEver,
            UnstableRecordsRead,
            PendingOffsetsIgnored,
            TransactionalOffsetsDropped,
        ],
        cluster: Scenario::with_transactions,
        steps: |world| {
            let weather = NetworkConditions { late_copies: 1000, ..HEALTHY };
            world.inject(Storm { weather, lasts: ms(1500) });
            world.run_for(ms(1500));
        },
    },
    WrittenScenario {
        name: "restart-with-transactions-in-the-snapshot",
        planted_bugs: &[ForgottenTransactions, ForgottenAborts],
        cluster: |plain| Scenario { tail_bytes_max: 64 << 10, ..plain.with_transactions() },
        steps: |world| {
            let node = world.follower();
            world.wait_for(Situation::AbortedRecordSkipped);
            stall_in_a_transaction(world, ms(3500));
            let end = world.replica(node).log().log_end_offset();
            world.wait_until("the follower has a newer snapshot", |world| {
                let described = world.replica(node).log().describe();
                described.is_ok_and(|it| it.snapshot.is_some_and(|it| it.end_offset > end))
            });
            world.restart(node);
            // The consumer seeks back to the aborted records from time to time.
            world.is_producing = false;
            world.run_for(ms(10_000));
        },
    },
    WrittenScenario {
        name: "new-leader-inherits-a-transaction",
        planted_bugs: &[DeposedCoordinatorTrusted],
        cluster: Scenario::with_transactions,
        steps: |world| {
            stall_in_a_transaction(world, ms(1500));
            world.restart(world.leader());
            world.wait_for(Situation::HangingTransactionQuery);
        },
    },
    WrittenScenario {
        name: "follower-misses-markers-of-a-compacted-topic",
        planted_bugs: &[AbsentReplicaIgnored],
        cluster: |mut plain| {
            plain.topics.push(COMPACTED);
            plain.with_transactions()
        },
        steps: |world| {
            for _ in 0..3 {
                world.run_for(ms(200));
                world.inject(Kill { node: world.follower(), down: ms(400) });
                world.run_for(ms(400));
                world.wait_until_in_sync();
            }
            world.wait_for(Situation::MarkerRemoved);
        },
    },
    WrittenScenario {
        name: "new-records-take-lost-offsets",
        planted_bugs: &[ShareEpochIgnored, CommittedAfterLoss],
        cluster: Scenario::with_losses,
        steps: |world| {
            world.wait_for(Situation::AcknowledgementConfirmed);
            let follower = world.leave_follower_behind();
            world.run_for(ms(1000));
            let (node, lost_end) =
                (world.leader(), world.replica(world.leader()).log().log_end_offset());
            world.inject(Kill { node, down: FOR_EVER });
            world.modern_groups.iter_mut().for_each(|it| it.stall_share_consumers(Duration::MAX));
            world.wait_until("the new leader has passed the lost offsets", |world| {
                world.replica(follower).log().log_end_offset() > lost_end.plus(20)
            });
            let now = world.now;
            world.modern_groups.iter_mut().for_each(|it| it.stall_share_consumers(now));
        },
    },
    WrittenScenario {
        name: "truncation-overtakes-a-disk-read",
        planted_bugs: &[],
        cluster: |plain| Scenario { tail_bytes_max: 64 << 10, ..plain.with_losses() },
        steps: truncate_during_a_disk_read,
    },
    WrittenScenario {
        name: "copiers-crash-and-run-out-of-epochs",
        planted_bugs: &[ProducerEpochReused],
        cluster: |plain| {
            let mut cluster = plain.with_transactions();
            let plan = cluster.transactions.as_mut().expect("the cluster must have transactions");
            plan.has_steady_clients = false;
            plan.starts_exhausted.fill(true);
            cluster
        },
        steps: |world| {
            world.is_producing = false;
            world.wait_for(Situation::ZombieFenced);
            world.wait_for(Situation::ProducerIdRotated);
            world.wait_for(Situation::LateBatchRejected);
        },
    },
    WrittenScenario {
        name: "end-txn-arrives-in-the-next-transaction",
        planted_bugs: &[],
        cluster: Scenario::with_transactions,
        steps: |world| {
            let is_rejected = |_: &Simulation| has_reached(Situation::LateEndTxnRejected);
            world.repeat_until("a late EndTxn is rejected", is_rejected, |world| {
                world.transaction_clients.iter_mut().for_each(|it| it.delay_next_end_txn());
                world.run_for(ms(100));
            });
        },
    },
    WrittenScenario {
        name: "transaction-outlasts-the-retention",
        planted_bugs: &[],
        cluster: |plain| Scenario {
            tail_bytes_max: 64 << 10,
            ..plain.with_topic(1, Cleanup::Age).with_transactions()
        },
        steps: |world| {
            stall_in_a_transaction(world, FOR_EVER);
            world.wait_for(Situation::RetentionPassedTransaction);
        },
    },
    WrittenScenario {
        name: "coordinators-lose-records",
        planted_bugs: &[],
        cluster: |plain| {
            plain.with_topic(3, Cleanup::Keep).with_losses().placed_on(&[2, 3], &[2, 3])
        },
        steps: |world| {
            world.wait_for(Situation::AcknowledgementConfirmed);
            world.inject(LoseRecords { choice: 0, lag: ms(1000), down: FOR_EVER });
            world.wait_for(Situation::TransactionStateLost);
            world.wait_for(Situation::OffsetsLost);
        },
    },
];

/// Stops all copiers for this time, while a transaction is open in the leader's log.
fn stall_in_a_transaction(world: &mut Simulation, time: Duration) {
    let stall = |world: &mut Simulation, time| {
        let until = world.now + time;
        world.transaction_clients.iter_mut().for_each(|clients| clients.stall(until));
    };
    let is_open =
        |world: &Simulation| !world.replica(world.leader()).open_transactions().is_empty();
    loop {
        world.wait_until("a transaction is open", is_open);
        stall(world, time);
        // An EndTxn that is in flight still takes effect.
        world.run_for(ms(50));
        if is_open(world) {
            return;
        }
        stall(world, Duration::ZERO);
    }
}

/// A fetch lists its aborted transactions before it reads. So it must not get the records that have
/// replaced the lost ones since.
fn truncate_during_a_disk_read(world: &mut Simulation) {
    let (node, follower) = (world.leader(), world.leave_follower_behind());
    let lost_from = world.replica(follower).log().log_end_offset();
    world.wait_until("the records that the follower lacks are in a segment", |world| {
        plan_disk_read(world, node, lost_from).is_some()
    });
    world.inject(Isolate { node, except: None, lasts: FOR_EVER });
    world.wait_until("the follower leads", |world| world.in_sync(TOPIC) == [follower]);
    let read = plan_disk_read(world, node, lost_from).expect("the read was just possible");
    world.end_faults();
    world.wait_until_in_sync();
    world.wait_until("other records have replaced them there", |world| {
        plan_disk_read(world, node, lost_from).is_some()
    });
    let (sender, receiver) = mpsc::sync_channel(1);
    let done = move |result: Result<_, _>| drop(sender.send(result.map(drop)));
    let replica = world.replica(node);
    replica.log().send_cold(read, Box::new(done)).expect("the reader's queue must have room");
    world.run_for(ms(100));
    let result = receiver.try_recv().expect("the reader must have run");
    ensure!(Check::ReadCommitted, result.is_err(), "a read from before a truncation got records");
}

/// Plans a read of a replica from this offset on, if the offset is only in a segment.
fn plan_disk_read(world: &Simulation, node: usize, from: Offset) -> Option<ColdRead> {
    let replica = world.replica(node);
    match replica.log().read(from, replica.log().durable_end_offset(), READ_BYTES, true) {
        Ok(ReadOutcome::Cold(read)) => Some(read),
        _ => None,
    }
}
