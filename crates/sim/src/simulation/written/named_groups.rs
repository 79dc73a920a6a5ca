//! Scenarios in which retention waits for a Streams group, and the cap or a trim passes it.

use std::ops::Range;

use rand::Rng as _;
use tidelog_broker::partition::purgatory::{ProduceWait, ProduceWaiter};
use tidelog_coordinator::{GroupRequest, GroupResponse, request::CommitOffsets};
use tidelog_metadata::record::ConfigResource;
use tidelog_types::{
    ErrorCode, Offset,
    offset_ranges::{subtract, unite},
    recorded_loss::LossKind,
    streams_messages::{StreamsHeartbeat, Subtopology, Tasks, Topology},
};
use tokio::sync::oneshot::error::TryRecvError;

use super::{WrittenScenario, steps::ms};
use crate::{
    committed_log::CommittedLog,
    consumer::leader_partition,
    consumer_group::{self, OFFSETS_TOPIC},
    fault_plan::FaultKind::*,
    planted_bugs::PlantedBug::*,
    scenario_config::{Cleanup, NAMED_GROUP, RETENTION, Scenario, TOPIC},
    simulation::{CONVERGENCE_TIMEOUT, Simulation},
    violation::{Check, ensure},
};

const MEMBER: &str = "instance";

pub const SCENARIOS: &[WrittenScenario] = &[
    WrittenScenario {
        name: "named-group-lags-through-failovers",
        planted_bugs: &[HoldIgnored],
        cluster: |plain| cluster(plain).placed_on(&[2, 3, 1], &[3, 1, 2]),
        steps: lag_through_failovers,
    },
    WrittenScenario {
        name: "coordinator-dies-after-a-commit-passes-a-loss",
        planted_bugs: &[],
        cluster,
        steps: pass_the_cap,
    },
    WrittenScenario {
        name: "coordinator-without-a-replica-dies-after-such-a-commit",
        planted_bugs: &[],
        cluster: |plain| cluster(plain).placed_on(&[2, 1], &[3, 2, 1]),
        steps: pass_the_cap,
    },
    WrittenScenario {
        name: "trims-of-committed-records-through-restarts",
        planted_bugs: &[CommitOverlooked],
        cluster,
        steps: trim_committed_records,
    },
    WrittenScenario {
        name: "trims-past-a-named-group-through-restarts",
        planted_bugs: &[GroupLossDropped],
        cluster,
        steps: trim_uncommitted_records,
    },
];

/// The role of the node that fails during a trim.
#[derive(Clone, Copy)]
enum Victim {
    Nobody,
    Leader,
    Coordinator,
    Controller,
}

const VICTIMS: [Victim; 4] =
    [Victim::Nobody, Victim::Controller, Victim::Coordinator, Victim::Leader];

/// The controller, the leader and the coordinator are three nodes.
fn cluster(plain: Scenario) -> Scenario {
    let cluster = plain.with_topic(1, Cleanup::Age).placed_on(&[2, 3, 1], &[3, 2, 1]);
    Scenario { has_named_group: true, tail_bytes_max: 64 << 10, ..cluster }
}

fn lag_through_failovers(world: &mut Simulation) {
    for failing in [None, Some(OFFSETS_TOPIC), Some(TOPIC)] {
        world.wait_for_segments();
        let (before, committed) = (world.log().log_start_offset, world.commit_all());
        world.wait_until("retention follows the commit", |it| it.log().log_start_offset > before);
        failing.into_iter().for_each(|topic| world.fail_leader_of(topic));
        world.run_for(3 * RETENTION);
        let (start, lost) = (world.log().log_start_offset, world.recorded_offsets());
        ensure!(Check::HeldRecords, start <= committed, "{committed}..{start} are deleted");
        ensure!(Check::NoFalseLoss, lost.is_empty(), "{lost:?} were committed in time");
        world.wait_until_in_sync();
    }
}

fn pass_the_cap(world: &mut Simulation) {
    world.wait_for_segments();
    let committed = world.commit_all();
    for controller in world.controllers() {
        let topic = ConfigResource::Topic(TOPIC.into());
        controller.broker.set_config(topic, "retention.groups.max.ms", "0");
    }
    world.wait_until("the cap passes the group", |world| world.log().log_start_offset > committed);
    let lost = committed..world.log().log_start_offset;
    world.run_for(ms(20)); // the consumer's refused fetch, and its search for the end
    world.commit_all();
    world.fail_leader_of(OFFSETS_TOPIC);
    world.run_until(Check::GroupLossRecorded, "the loss is recorded", |world| {
        let listed = world.recorded_offsets();
        let is_true = listed.iter().all(|it| it.start >= committed);
        ensure!(Check::NoFalseLoss, is_true, "{listed:?} begin below the commit at {committed}");
        let covers = listed.iter().any(|it| it.start == lost.start && it.end >= lost.end);
        covers.then_some(()).ok_or_else(|| format!("{listed:?} lack {lost:?}"))
    });
}

fn trim_committed_records(world: &mut Simulation) {
    for victim in VICTIMS {
        world.wait_for_records();
        let committed = world.commit_all();
        world.trim(committed, victim, |world| world.check_no_false_loss(&[]));
    }
}

fn trim_uncommitted_records(world: &mut Simulation) {
    let mut lost = Vec::new();
    for victim in VICTIMS {
        let committed = world.commit_all();
        world.wait_for_records();
        let to = world.log().high_watermark;
        lost.push(committed..to);
        world.trim(to, victim, |world| {
            world.check_no_false_loss(&lost);
            let start = world.log().log_start_offset;
            let deleted = lost.iter().map(|it| it.start..it.end.min(start));
            let hidden = subtract(deleted.collect(), &world.recorded_offsets());
            ensure!(Check::GroupLossRecorded, hidden.is_empty(), "{hidden:?} have no entry");
        });
    }
}

impl Simulation {
    /// Repeats DeleteRecords until the log starts at `to`, and checks the cluster after each step.
    /// The seed decides when the victim fails: before, during or just after the deletion.
    fn trim(&mut self, to: Offset, victim: Victim, check: impl Fn(&Simulation)) {
        let id = self.first_partition(TOPIC);
        let log = self.model.committed_log(id);
        log.deletable_below = log.deletable_below.max(to);
        let mut fails_at = Some(self.now + ms(self.random.random_range(0..40)));
        let mut sends_at = self.now + ms(10);
        let end = self.now + CONVERGENCE_TIMEOUT;
        while fails_at.is_some() || self.log().log_start_offset < to {
            ensure!(Check::ScenarioSteps, self.now < end, "the log doesn't start at {to}");
            if fails_at.take_if(|at| *at <= self.now).is_some() {
                match victim {
                    Victim::Nobody => {}
                    Victim::Leader => self.fail_leader_of(TOPIC),
                    Victim::Coordinator => self.fail_leader_of(OFFSETS_TOPIC),
                    Victim::Controller => self.fail(self.controller()),
                }
            }
            if sends_at <= self.now {
                sends_at = self.now + ms(500);
                self.send_trim(to);
            }
            self.step();
            check(self);
        }
        // The coordinator's periodic check must not add anything either.
        self.run_for(ms(2500));
        self.wait_until_in_sync();
        check(self);
    }

    fn send_trim(&self, to: Offset) {
        for node in self.nodes.iter().filter(|node| !node.is_paused(self.now)) {
            node.clock.install(self.now);
            if let Some(partition) = leader_partition(node, self.first_partition(TOPIC)) {
                let waiter = ProduceWaiter { wait: ProduceWait::new(1), slot: 0 };
                let _ = partition.delete_records(Some(to), waiter); // the caller repeats it
            }
        }
    }

    fn check_no_false_loss(&self, lost: &[Range<Offset>]) {
        let invented = subtract(self.recorded_offsets(), &unite(lost.to_vec()));
        ensure!(Check::NoFalseLoss, invented.is_empty(), "{invented:?} were committed in time");
    }

    fn wait_for_records(&mut self) {
        let before = self.log().high_watermark;
        self.wait_until("the log has new records", |world| world.log().high_watermark > before);
    }

    fn log(&self) -> &CommittedLog {
        &self.model.partitions[&self.first_partition(TOPIC)]
    }

    /// Returns the offsets of all entries that would page for a group.
    fn recorded_offsets(&self) -> Vec<Range<Offset>> {
        let kinds = [LossKind::DeletedUnread, LossKind::OffsetInvalid];
        let losses =
            self.model.metadata().losses().filter(|it| kinds.contains(&it.report.key.kind));
        losses.flat_map(|it| it.report.offsets.clone()).collect()
    }

    fn fail_leader_of(&mut self, topic: &str) {
        self.fail(self.in_sync(topic)[0]);
    }

    /// The seed decides how the node fails.
    fn fail(&mut self, node: usize) {
        let down = ms(self.random.random_range(50..2000));
        let faults = [Kill { node, down }, PowerLoss { node, down }, SilentDeath { node, down }];
        let fault = faults[self.random.random_range(0..faults.len())];
        self.inject(fault);
    }

    fn wait_for_segments(&mut self) {
        self.wait_until("the log has several segments", |world| {
            world.replica(world.leader()).log().size_bytes() > 64 << 10
        });
    }

    /// Joins the named group, and commits the high watermark.
    fn commit_all(&mut self) -> Offset {
        let offset = self.log().high_watermark;
        self.run_until(Check::ScenarioSteps, "the named group has committed", |world| {
            let joined = world.call_coordinator(join());
            let Some(GroupResponse::StreamsHeartbeat(Ok(member))) = joined else {
                return Err(format!("{joined:?}"));
            };
            let commit = CommitOffsets {
                group_id: NAMED_GROUP.into(),
                generation_id: member.member_epoch,
                member_id: MEMBER.into(),
                offsets: vec![consumer_group::offset(offset.0, world.model.metadata())],
                allows_member_epoch: true,
                unknown_group: ErrorCode::GroupIdNotFound,
                group_instance_id: None,
                retention: None,
            };
            match world.call_coordinator(GroupRequest::CommitOffsets(commit)) {
                Some(GroupResponse::CommitOffsets(codes)) if codes == [ErrorCode::None] => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
        offset
    }

    fn call_coordinator(&mut self, request: GroupRequest) -> Option<GroupResponse> {
        let node = &self.nodes[*self.in_sync(OFFSETS_TOPIC).first()?];
        node.clock.install(self.now);
        let mut response =
            node.running.as_ref()?.broker.send_group_request(NAMED_GROUP, request)?;
        let end = self.now + ms(2000);
        loop {
            match response.try_recv() {
                Err(TryRecvError::Empty) if self.now < end => self.step(),
                result => return result.ok()?.ok(),
            }
        }
    }
}

fn join() -> GroupRequest {
    let source =
        Subtopology { id: "0".into(), source_topics: vec![TOPIC.into()], ..Default::default() };
    GroupRequest::StreamsHeartbeat(Box::new(StreamsHeartbeat {
        group_id: NAMED_GROUP.into(),
        member_id: MEMBER.into(),
        process_id: Some(MEMBER.into()),
        rebalance_timeout_ms: Some(60_000),
        topology: Some(Topology { epoch: 0, subtopologies: vec![source] }),
        active_tasks: Some(Tasks::new()),
        standby_tasks: Some(Tasks::new()),
        warmup_tasks: Some(Tasks::new()),
        ..StreamsHeartbeat::default()
    }))
}
