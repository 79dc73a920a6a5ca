//! Scenarios in which followers lag or diverge, and leaders change.

use std::convert::identity;

use super::{WrittenScenario, steps::ms};
use crate::{
    fault_plan::{FOR_EVER, FaultKind::*},
    network::{HEALTHY, NetworkConditions},
    planted_bugs::PlantedBug::*,
    scenario_config::{Cleanup, Scenario, TOPIC},
    situation_coverage::Situation,
    violation::{Check, ensure},
};

pub const SCENARIOS: &[WrittenScenario] = &[
    WrittenScenario {
        name: "follower-with-a-slow-disk",
        planted_bugs: &[
            ReceivedIsHeld,
            AcknowledgedByLeader,
            AcknowledgedAtOnce,
            ReadTooEarly,
            HighWatermarkTooHigh,
        ],
        cluster: identity,
        steps: |world| {
            let (node, lasts) = (world.follower(), ms(1000));
            world.inject(SlowDisk { node, takes: ms(30), is_steady: true, lasts });
            world.run_for(lasts);
        },
    },
    WrittenScenario {
        name: "syncs-exceed-the-lag-limit",
        planted_bugs: &[],
        cluster: |plain| plain.with_topic(3, Cleanup::Keep).in_liveness_mode(),
        steps: |world| {
            let node = world.follower();
            // The limit is 1.5 s.
            for takes in [ms(1510), ms(1980)] {
                world.inject(SlowDisk { node, takes, is_steady: true, lasts: FOR_EVER });
                world.run_for(ms(8000));
                world.end_faults();
                world.wait_until_in_sync();
            }
            world.wait_for(Situation::WriteWithSlowDisk);
        },
    },
    WrittenScenario {
        name: "last-in-sync-replica-dies",
        planted_bugs: &[ElectedOutsideIsr],
        cluster: |plain| Scenario { min_insync: 1, ..plain.placed_on(&[2, 3], &[1, 3]) },
        steps: |world| {
            world.leave_follower_behind();
            world.inject(Kill { node: world.leader(), down: FOR_EVER });
            // An unclean election would wait for the leader for a few seconds.
            world.run_for(ms(8000));
        },
    },
    WrittenScenario {
        name: "last-in-sync-replica-is-isolated-and-replaced",
        planted_bugs: &[],
        cluster: Scenario::with_losses,
        steps: |world| {
            let (node, follower) = (world.leader(), world.leave_follower_behind());
            world.inject(Isolate { node, except: None, lasts: FOR_EVER });
            world.wait_until("the follower leads", |world| world.in_sync(TOPIC) == [follower]);
            // The check of leases allows two leaders for 3 s.
            world.run_for(ms(4000));
        },
    },
    WrittenScenario {
        name: "isolated-leader-returns",
        planted_bugs: &[EpochsNotCompared, NothingCut],
        cluster: identity,
        steps: |world| {
            let node = world.leader();
            world.run_for(ms(100));
            world.inject(Isolate { node, except: None, lasts: FOR_EVER });
            world.wait_until_out_of_sync(node);
            // The producers time out, and their new leader writes beyond the former one's end.
            world.run_for(ms(2500));
        },
    },
    WrittenScenario {
        name: "distant-leader-is-isolated-and-returns",
        planted_bugs: &[ResponsesOutOfOrder],
        cluster: identity,
        steps: |world| {
            world.network.make_distant();
            world.network.set_conditions(NetworkConditions { lost: 100, ..HEALTHY });
            world.wait_for(Situation::PipelinedRequestFailed);
            world.wait_for(Situation::ReportOvertaken);
            world.network.set_conditions(HEALTHY);
            world.wait_until_in_sync();
            let node = world.leader();
            world.inject(Isolate { node, except: None, lasts: FOR_EVER });
            world.wait_until_out_of_sync(node);
            world.run_for(ms(2500));
            world.end_faults();
            world.wait_until_in_sync();
        },
    },
    WrittenScenario {
        name: "controller-cannot-connect-to-a-leader",
        planted_bugs: &[],
        cluster: |plain| Scenario { nodes: 5, ..plain.placed_on(&[4, 5], &[1, 2, 3]) },
        steps: |world| {
            // The follower keeps fetching, and the leader's heartbeats get their responses.
            let (controller, leader) = (world.controller(), world.leader());
            world.run_for(ms(100 * (world.scenario.seed % 5)));
            world.inject(Firewall { from: Some(controller), to: leader, lasts: FOR_EVER });
            world.wait_until_out_of_sync(leader);
            let broker = &world.nodes[leader].running.as_ref().expect("it must run").broker;
            world.nodes[leader].clock.install(world.now);
            let has_stopped = broker.may_have_stale_leaders(TOPIC);
            ensure!(Check::Lease, has_stopped, "the leader is fenced, and still serves clients");
        },
    },
    WrittenScenario {
        name: "one-of-two-lagging-followers-returns",
        planted_bugs: &[IsrShrunkAlone, IsrJoinedTooEarly],
        cluster: |plain| Scenario {
            nodes: 5,
            min_insync: 1,
            ..plain.placed_on(&[2, 3, 4], &[1, 5, 4])
        },
        steps: |world| {
            world.leave_follower_behind();
            let node = world.follower();
            world.inject(Kill { node, down: ms(50) });
            world.wait_until_out_of_sync(node);
            world.wait_until("it is back", |world| world.in_sync(TOPIC).contains(&node));
        },
    },
    WrittenScenario {
        name: "isr-falls-below-its-minimum",
        planted_bugs: &[Overtaken],
        cluster: |plain| Scenario { min_insync: 3, ..plain.with_topic(3, Cleanup::Keep) },
        steps: |world| {
            // The ISR must recover between two batches that a producer sends together.
            for _ in 0..20 {
                world.restart(world.follower());
            }
        },
    },
    WrittenScenario {
        name: "leader-restarts-before-it-acknowledges",
        planted_bugs: &[ForgottenProducers],
        cluster: |plain| plain.placed_on(&[2, 3], &[1, 3]),
        steps: |world| {
            world.run_for(ms(200));
            // The leader stores batches that the producers will send again.
            let nodes = world.in_sync(TOPIC);
            world.inject(HangingDisk { node: world.follower(), lasts: ms(200) });
            world.run_for(ms(100));
            nodes.into_iter().for_each(|node| world.inject(Kill { node, down: ms(50) }));
        },
    },
];
