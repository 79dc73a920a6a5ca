//! Scenarios in which retention waits for a Streams group, and then passes it at the cap.

use std::ops::Range;

use rand::Rng as _;
use tidelog_coordinator::{GroupRequest, GroupResponse, request::CommitOffsets};
use tidelog_metadata::record::ConfigResource;
use tidelog_types::{
    ErrorCode, Offset,
    recorded_loss::LossKind,
    streams_messages::{StreamsHeartbeat, Subtopology, Tasks, Topology},
};
use tokio::sync::oneshot::error::TryRecvError;

use super::{WrittenScenario, steps::ms};
use crate::{
    committed_log::CommittedLog,
    consumer_group::{self, OFFSETS_TOPIC},
    fault_plan::FaultKind::*,
    planted_bugs::PlantedBug::*,
    scenario_config::{Cleanup, NAMED_GROUP, RETENTION, Scenario, TOPIC},
    simulation::Simulation,
    violation::{Check, ensure},
};

const MEMBER: &str = "instance";

pub const SCENARIOS: &[WrittenScenario] = &[
    WrittenScenario {
        name: "named-group-lags-through-failovers",
        planted_bugs: &[HoldIgnored, DeletionBackdated],
        cluster: |plain| cluster(plain).placed_on(&[2, 3, 1], &[3, 1, 2]),
        steps: lag_through_failovers,
    },
    WrittenScenario {
        name: "coordinator-dies-after-a-commit-passes-a-loss",
        planted_bugs: &[GroupLossDropped],
        cluster,
        steps: pass_the_cap,
    },
    WrittenScenario {
        name: "coordinator-without-a-replica-dies-after-such-a-commit",
        planted_bugs: &[],
        cluster: |plain| cluster(plain).placed_on(&[2, 1], &[3, 2, 1]),
        steps: pass_the_cap,
    },
];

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

impl Simulation {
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

    /// The seed decides how the node fails.
    fn fail_leader_of(&mut self, topic: &str) {
        let (node, down) = (self.in_sync(topic)[0], ms(self.random.random_range(50..2000)));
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
