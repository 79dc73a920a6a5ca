//! Holds a plan back from Raft until the leaders whose epochs it ends have finished their writes.
//!
//! The controller plans on top of a held plan, as it does on top of an uncommitted one. So later
//! plans queue behind it, and fail with it; their senders retry. A plan fails if a leader doesn't
//! confirm its successors. The peer protocol lets a leader reject one that lacks acknowledged
//! records, which matters while a cluster is upgraded.

use std::{
    collections::VecDeque,
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use tidelog_metadata::{
    ElectionReason, Handover, Handovers, MetadataRecord, PlanTiming, record::PartitionRegistration,
};
use tidelog_peers::{Peers, Request, Response};
use tidelog_replica::write_pause::finish_writes_timeout;
use tidelog_types::{BrokerId, ErrorCode};
use tracing::info;

use super::{OnCommit, RunningLoop, periodic_tasks::LastRebalance};
use crate::{
    lifecycle::{BrokerRequest, Cluster},
    metadata::controller_handle::PlanFailure,
};

/// The number of held plans at which none waits any longer. Raft's queue is twice as long.
const HELD_MAX: usize = 4096;
/// How much longer the controller waits for a leader's response than the leader for its followers.
const RESPONSE_MARGIN: Duration = Duration::from_millis(250);

/// A plan that the controller has replayed, but not submitted to Raft yet.
pub(super) struct HeldPlan {
    records: Vec<MetadataRecord>,
    replies: Vec<OnCommit>,
    /// The handover that the plan still waits for.
    handover: Option<AwaitedHandover>,
}

#[derive(Debug, Clone, Copy)]
struct AwaitedHandover {
    number: u64,
    /// Whether the plan could lose records without the leaders' responses.
    needs_confirmation: bool,
}

impl RunningLoop {
    /// Submits a plan to Raft, now or after the handovers that it must wait for.
    pub(super) fn submit_or_hold(
        &mut self,
        records: Vec<MetadataRecord>,
        replies: Vec<OnCommit>,
        cause: Option<ElectionReason>,
    ) {
        let timing = self.timing_of(&records, cause);
        let active = self.active.as_ref().expect("this node is not the active controller");
        let cannot_wait = timing == PlanTiming::Failover || active.held.len() >= HELD_MAX;
        let handover = match timing {
            PlanTiming::AfterHandover(handovers) => {
                let is_disk_slow = cause == Some(ElectionReason::SlowDisk);
                self.begin_handover(handovers, is_disk_slow)
            }
            PlanTiming::Failover | PlanTiming::InOrder => None,
        };
        let active = self.active.as_mut().expect("this node is not the active controller");
        if handover.is_none() && active.held.is_empty() {
            self.submit(records, replies);
            return;
        }
        active.controller.replay_all(&records);
        active.held.push_back(HeldPlan { records, replies, handover });
        if cannot_wait {
            // A failover that fails with an unconfirmed election is planned again at the next tick.
            let is_unconfirmed =
                |plan: &HeldPlan| plan.handover.is_some_and(|it| it.needs_confirmation);
            let first_unconfirmed = active.held.iter().position(is_unconfirmed);
            active.held.iter_mut().for_each(|plan| plan.handover = None);
            if let Some(index) = first_unconfirmed {
                self.fail_held_from(index);
            }
            self.release_held();
        }
    }

    /// Submits or fails the plan of a handover.
    pub(super) fn on_handover_ended(&mut self, number: u64, is_confirmed: bool) {
        let active = self.active.as_mut().expect("this node is not the active controller");
        let is_awaited = |plan: &HeldPlan| plan.handover.is_some_and(|it| it.number == number);
        let Some(index) = active.held.iter().position(is_awaited) else { return };
        active.held[index].handover = None;
        if !is_confirmed {
            self.fail_held_from(index);
        }
        self.release_held();
    }

    /// Fails plans that never reached Raft, and the requests for producer ids that may wait for
    /// them. Paused leaders resume by themselves.
    pub(super) fn fail_held(&mut self, held: VecDeque<HeldPlan>) {
        let code = ErrorCode::NotController;
        let replies = held.into_iter().flat_map(|plan| plan.replies);
        replies.for_each(|reply| reply.fail(PlanFailure::NotProposed(code)));
        self.producer_ids.fail_all(code);
    }

    fn timing_of(&self, records: &[MetadataRecord], cause: Option<ElectionReason>) -> PlanTiming {
        let active = self.active.as_ref().expect("this node is not the active controller");
        let still_works = |id, state: &PartitionRegistration| match (cause, &self.inputs.members) {
            (Some(ElectionReason::SlowDisk), Some(members)) => {
                members.slow_disks.can_finish_writes(id, members.now())
            }
            (Some(ElectionReason::Damaged), _) => state.leader == Some(id),
            _ => false,
        };
        active.controller.image().plan_timing(records, still_works)
    }

    /// Returns `None` on a standalone node.
    fn begin_handover(
        &mut self,
        handovers: Handovers,
        is_disk_slow: bool,
    ) -> Option<AwaitedHandover> {
        let cluster = Arc::clone(&self.inputs.members.as_ref()?.cluster);
        let number = self.next_handover;
        self.next_handover += 1;
        let needs_confirmation = handovers.values().any(|it| !it.successors.is_empty());
        cluster.peers.runtime().spawn(hand_over(cluster, number, handovers, is_disk_slow));
        Some(AwaitedHandover { number, needs_confirmation })
    }

    /// Fails a held plan and those after it. The caller must then call `release_held`.
    fn fail_held_from(&mut self, index: usize) {
        let active = self.active.as_mut().expect("this node is not the active controller");
        active.may_have_waiting_moves = true;
        for plan in active.held.split_off(index) {
            self.fail_plan(plan.replies);
        }
        // The plan may have balanced other partitions too, which need not wait for the interval.
        self.inputs.members.iter_mut().for_each(|it| it.last_rebalance = LastRebalance::default());
    }

    fn fail_plan(&mut self, replies: Vec<OnCommit>) {
        let code = ErrorCode::NotController;
        if replies.iter().any(|reply| matches!(reply, OnCommit::ProducerIds(_))) {
            self.producer_ids.fail_all(code);
        }
        replies.into_iter().for_each(|reply| reply.fail(PlanFailure::NotProposed(code)));
    }

    /// Submits the held plans up to the first one that still waits.
    fn release_held(&mut self) {
        let active = self.active.as_mut().expect("this node is not the active controller");
        let mut held = mem::take(&mut active.held);
        self.reset_controller(); // `submit` replays each plan that Raft accepts
        while let Some(plan) = held.pop_front_if(|plan| plan.handover.is_none()) {
            if !self.submit(plan.records, plan.replies) {
                return self.fail_held(held);
            }
        }
        let active = self.active.as_mut().expect("this node is not the active controller");
        assert!(active.held.is_empty(), "a plan has overtaken the held plans");
        held.iter().for_each(|plan| active.controller.replay_all(&plan.records));
        active.held = held;
    }
}

/// Asks all leaders at once to finish their writes, and reports the end to the metadata thread.
async fn hand_over(cluster: Arc<Cluster>, number: u64, handovers: Handovers, is_disk_slow: bool) {
    let peers = &cluster.peers;
    let requests = handovers
        .into_iter()
        .map(|(leader, handover)| finish_writes(peers, leader, handover, is_disk_slow));
    let is_confirmed = !join_all(requests).await.contains(&false);
    cluster.send(BrokerRequest::HandoverEnded { number, is_confirmed }).await;
}

/// Asks one leader to finish its writes. Returns whether its successors may be elected.
async fn finish_writes(
    peers: &Peers,
    node_id: BrokerId,
    Handover { epochs, successors }: Handover,
    is_disk_slow: bool,
) -> bool {
    let deadline = Instant::now() + finish_writes_timeout(is_disk_slow) + RESPONSE_MARGIN;
    // A leader with a slow disk is replaced at the deadline, whatever its successors lack.
    let needs_confirmation = !is_disk_slow && !successors.is_empty();
    let request = Request::FinishWrites { epochs, is_disk_slow, successors };
    let why = match peers.send(node_id, request, deadline).await {
        Ok(Response::WritesFinished) => return true,
        Ok(Response::SuccessorsBehind(_)) => return false,
        Ok(Response::Rejected { message, .. }) => message,
        _ if needs_confirmation => return false,
        Ok(other) => format!("unexpected response: {other:?}"),
        Err(error) => error.to_string(),
    };
    info!(
        %node_id, why,
        "a leader did not finish its writes before a planned election: producers without \
         idempotence may store them twice"
    );
    true
}
