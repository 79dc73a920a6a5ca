//! The active controller's handling of broker requests: registration, heartbeats and controlled
//! shutdown.

use tidelog_metadata::{
    ControllerError, ControllerResult, ElectionReason, LeaseLimit, MetadataImage,
    RegisterBrokerRequest, is_internal_topic,
};
use tidelog_peers::{Heartbeat, Response};
use tidelog_types::{BrokerEpoch, BrokerId, ErrorCode, replication_messages::DamagedReplica};
use tokio::sync::oneshot;
use tracing::{debug, info};

use super::{OnCommit, RunningLoop};
use crate::lifecycle::{BrokerRequest, milliseconds};

impl RunningLoop {
    /// Handles a broker's request. If this node isn't the active controller, the reply channel is
    /// dropped, and the broker gets `NotLeader`.
    pub(super) fn on_broker_request(&mut self, request: BrokerRequest) {
        match request {
            BrokerRequest::OwnProducerIds(block) => {
                self.inputs
                    .members
                    .as_mut()
                    .expect("this node is not in cluster mode")
                    .on_producer_ids_response();
                match block {
                    Ok(block) => self.producer_ids.refill(block),
                    Err(code) => self.producer_ids.fail_all(code),
                }
            }
            _ if self.active.is_none() => {}
            BrokerRequest::Died(broker_id) => self.on_death(broker_id),
            BrokerRequest::Register { registration, reply } => {
                self.on_register(registration, reply)
            }
            BrokerRequest::Heartbeat(heartbeat, reply) => self.on_heartbeat(heartbeat, reply),
            BrokerRequest::AlterIsr { broker_id, broker_epoch, proposals, silent, reply } => {
                self.alter_isr((broker_id, broker_epoch), &proposals, silent, reply);
            }
            BrokerRequest::ReportLogConflicts { broker_id, broker_epoch, conflicts, reply } => {
                let active = self.active.as_ref().expect("this node is not the active controller");
                let controller = &active.controller;
                let planned = controller.report_log_conflicts(broker_id, broker_epoch, &conflicts);
                self.propose_and_respond(planned, reply, |(), _| Response::LogConflictsReported);
            }
            BrokerRequest::CommitRemoteLogs { leader, changes, reply } => {
                let active = self.active.as_ref().expect("this node is not the active controller");
                let ControllerResult { records, response } =
                    active.controller.commit_remote_logs(leader, &changes);
                let planned = ControllerResult { records, response: Ok(response) };
                self.propose_and_respond(planned, reply, |results, index| {
                    Response::RemoteLogsCommitted { results, index }
                });
            }
            BrokerRequest::LogsDescribed { term, replica, response } => {
                self.on_logs_described(term, replica, response);
            }
            BrokerRequest::HandoverEnded { number, is_confirmed } => {
                self.on_handover_ended(number, is_confirmed);
            }
            BrokerRequest::MovesPlanned { term, plan } => self.on_moves_planned(term, *plan),
            BrokerRequest::ProducerIds { broker_id, broker_epoch, reply } => {
                let active = self.active.as_ref().expect("this node is not the active controller");
                let planned = active.controller.allocate_producer_ids(broker_id, broker_epoch);
                self.propose_and_respond(planned, reply, |block, _| Response::ProducerIds {
                    first: block.first,
                    count: i32::try_from(block.count)
                        .expect("a producer id block's size must fit an i32"),
                });
            }
        }
    }

    pub(super) fn on_register(
        &mut self,
        registration: Box<RegisterBrokerRequest>,
        reply: oneshot::Sender<Response>,
    ) {
        if self.must_wait(&registration) {
            let members = self.inputs.members.as_mut().expect("this node is not in cluster mode");
            members.pending_registrations.insert(registration.broker_id, (registration, reply));
            return;
        }
        let (active, members) = (&self.active, &mut self.inputs.members);
        let controller =
            &active.as_ref().expect("this node is not the active controller").controller;
        let members = members.as_mut().expect("this node is not in cluster mode");
        let now = members.now();
        let sessions =
            members.sessions.as_mut().expect("the active controller must track heartbeats");
        let own = &self.inputs.registration;
        let planned = sessions.register(controller, &registration, own, now);
        if matches!(planned.response, Err(ControllerError::TooManyNodes(_))) {
            self.inputs.metrics.too_many_nodes.record();
        }
        let broker = registration.broker_id;
        match (&planned.response, planned.records.is_empty()) {
            (Ok(_), true) => {}
            (Ok(broker_epoch), false) => {
                info!(node_id = %broker, broker_epoch = broker_epoch.0, "registering a broker")
            }
            // Logged at DEBUG only: the broker keeps retrying, and logs the rejection itself.
            (Err(error), _) => {
                debug!(node_id = %broker, %error, "rejected a broker's registration")
            }
        }
        self.propose_and_respond(planned, reply, |broker_epoch, index| Response::Registered {
            broker_epoch,
            index,
        });
    }

    /// Handles a heartbeat. Unfences a broker once it has caught up to its own registration.
    fn on_heartbeat(&mut self, heartbeat: Heartbeat, reply: oneshot::Sender<Response>) {
        let Heartbeat { broker_id, broker_epoch, metadata_index, wants_shutdown, .. } = heartbeat;
        let controller =
            &self.active.as_ref().expect("this node is not the active controller").controller;
        let members = self.inputs.members.as_ref().expect("this node is not in cluster mode");
        let is_fenced_in =
            |image: &MetadataImage| image.cluster().broker(broker_id).is_some_and(|it| it.fenced);
        let (was_fenced, committed) = (is_fenced_in(controller.image()), is_fenced_in(&self.image));
        let is_self = broker_id == self.inputs.registration.broker_id;
        if wants_shutdown && !is_self && !was_fenced {
            return self.on_shutdown_request(broker_id, broker_epoch, reply);
        }
        // The broker must have applied its own fencing, which proves that metadata reaches it.
        let is_current = committed && members.is_caught_up(broker_id, metadata_index);
        let is_fenced = was_fenced && (wants_shutdown || !is_current);
        let planned = controller.set_fenced(broker_id, broker_epoch, is_fenced);
        if planned.response.is_ok() {
            self.renew_session(&heartbeat);
        }
        if !planned.records.is_empty() {
            info!(node_id = %broker_id, "unfencing a broker");
            let members = self.inputs.members.as_mut().expect("this node is not in cluster mode");
            members.sessions.iter_mut().for_each(|sessions| sessions.on_unfenced(broker_id));
        }
        if planned.response.is_ok() && !was_fenced {
            self.replace_damaged(broker_id, &heartbeat.damaged);
            self.finish_reductions(&heartbeat);
        }
        let is_slow =
            planned.response.is_ok() && (self.on_disk_report(&heartbeat) || heartbeat.is_disk_slow);
        if heartbeat.cannot_write && !was_fenced {
            self.replace_unwritable_leader(broker_id, broker_epoch);
        } else if is_slow && !was_fenced {
            self.replace_slow_broker(&heartbeat);
        } else {
            self.inputs
                .members
                .as_mut()
                .expect("this node is not in cluster mode")
                .liveness
                .cancel_leaving(broker_id);
        }
        let limit = self.lease_limit(broker_id);
        let response = self.heartbeat_response(is_fenced || limit.is_revoked, limit);
        if planned.response.is_ok() && !was_fenced && !committed {
            // Nothing changes for the broker, so its lease doesn't wait for the metadata log.
            let _ = reply.send(response); // the broker may have disconnected
            return;
        }
        self.propose_and_respond(planned, reply, move |(), _| response);
    }

    /// Records that a broker is alive, its metadata index, and which of its links are down.
    fn renew_session(&mut self, heartbeat: &Heartbeat) {
        let Heartbeat { broker_id, metadata_index, cannot_write, .. } = *heartbeat;
        let controller =
            &mut self.active.as_mut().expect("this node is not the active controller").controller;
        controller
            .reachability_mut()
            .report(broker_id, heartbeat.broken_links.clone().unwrap_or_default());
        // Elections ignore the other topics' replicas, which the broker is only verifying.
        let mut replaying = heartbeat.replaying.clone();
        replaying.retain(|id| {
            let topic = controller.image().topics().get_by_id(id.topic_id);
            topic.is_some_and(|topic| is_internal_topic(topic.name()))
        });
        controller.reachability_mut().report_replaying(broker_id, replaying);
        controller.report_cannot_write(broker_id, cannot_write);
        let members = self.inputs.members.as_mut().expect("this node is not in cluster mode");
        let now = members.now();
        let sessions =
            members.sessions.as_mut().expect("the active controller must track heartbeats");
        sessions.on_heartbeat(broker_id, now);
        // A broker that can't write hands over what it can and keeps serving the rest, so its lag
        // doesn't count.
        let is_behind = metadata_index < self.image.index() && !cannot_write;
        sessions.on_metadata_lag(broker_id, is_behind.then_some(metadata_index));
    }

    fn lease_limit(&self, broker_id: BrokerId) -> LeaseLimit {
        let members = self.inputs.members.as_ref().expect("this node is not in cluster mode");
        let sessions =
            members.sessions.as_ref().expect("the active controller must track heartbeats");
        sessions.lease_limit(broker_id, self.image.cluster(), members.quorum_age())
    }

    /// Builds the response to a heartbeat, from which the broker computes its lease.
    fn heartbeat_response(&mut self, is_fenced: bool, limit: LeaseLimit) -> Response {
        let members = self.inputs.members.as_mut().expect("this node is not in cluster mode");
        let now = members.now();
        let paused = members
            .sessions
            .as_mut()
            .expect("the active controller must track heartbeats")
            .unconfirmed_for(now);
        Response::Heartbeat {
            is_fenced,
            silence_timeout_ms: milliseconds(members.silence_max(&self.image)),
            quorum_age_ms: milliseconds(members.quorum_age().max(paused).max(limit.shortened_by)),
            index: self.image.index(),
            slow_broker: members.slow_disks.slow_broker(),
        }
    }

    /// Moves leadership away from a broker's damaged replicas, which then replicate from scratch.
    fn replace_damaged(&mut self, broker_id: BrokerId, damaged: &[DamagedReplica]) {
        let controller =
            &mut self.active.as_mut().expect("this node is not the active controller").controller;
        controller.damaged_mut().report(broker_id, damaged);
        let planned = controller.replace_damaged(broker_id, controller.damaged());
        if !planned.records.is_empty() {
            let partitions = planned.response;
            info!(
                node_id = %broker_id, partitions,
                "removing damaged replicas from leadership and from the ISR"
            );
            self.propose_for(Some(ElectionReason::Damaged), planned.records, Vec::new());
        }
    }

    /// Ends the reductions whose logs a broker has verified.
    fn finish_reductions(&mut self, heartbeat: &Heartbeat) {
        if heartbeat.metadata_index < self.image.index() {
            return; // the broker may not know of a reduction yet
        }
        let controller =
            &self.active.as_ref().expect("this node is not the active controller").controller;
        let records =
            controller.finish_reductions(heartbeat.broker_id, &self.image, &heartbeat.replaying);
        if !records.is_empty() {
            self.propose(records, Vec::new());
        }
    }

    /// Moves leadership away from a broker that can't write to its disk.
    fn replace_unwritable_leader(&mut self, broker_id: BrokerId, broker_epoch: BrokerEpoch) {
        if !self.are_successors_alive(broker_id) {
            return; // the next heartbeat tries again
        }
        let controller =
            &self.active.as_ref().expect("this node is not the active controller").controller;
        let records = controller.hand_over_leaders(broker_id, broker_epoch).records;
        if !records.is_empty() {
            info!(
                node_id = %broker_id,
                "a broker can't write to its disk: moving its partition leaderships to other \
                 brokers"
            );
            self.propose_for(Some(ElectionReason::CannotWrite), records, Vec::new());
        }
    }

    /// Advances a broker's controlled shutdown. Moves its leaderships until no more can move, and
    /// then fences it so that it may exit.
    fn on_shutdown_request(
        &mut self,
        broker_id: BrokerId,
        broker_epoch: BrokerEpoch,
        reply: oneshot::Sender<Response>,
    ) {
        let members = self.inputs.members.as_mut().expect("this node is not in cluster mode");
        let now = members.now();
        members
            .sessions
            .as_mut()
            .expect("the active controller must track heartbeats")
            .on_heartbeat(broker_id, now);
        let limit = self.lease_limit(broker_id);
        let (keep_running, may_exit) =
            (self.heartbeat_response(false, limit), self.heartbeat_response(true, limit));
        // A broker stops at once if this request times out, so no response waits for a handover.
        let active = self.active.as_ref().expect("this node is not the active controller");
        let has_held_plans = !active.held.is_empty();
        if !self.are_successors_alive(broker_id) || has_held_plans {
            let _ = reply.send(keep_running); // the broker may have disconnected
            return;
        }
        let controller =
            &self.active.as_ref().expect("this node is not the active controller").controller;
        let planned = controller.begin_shutdown(broker_id, broker_epoch);
        if planned.response.is_err() {
            return self.propose_and_respond(planned, reply, |_, _| keep_running);
        }
        if !planned.records.is_empty() {
            self.propose(planned.records, Vec::new());
            let _ = reply.send(keep_running);
            return;
        }
        info!(node_id = %broker_id, "fencing a broker at the end of its controlled shutdown");
        let planned = controller.set_fenced(broker_id, broker_epoch, true);
        self.propose_and_respond(planned, reply, |(), _| may_exit);
    }

    /// Runs the active controller's periodic checks.
    pub(super) fn on_tick(&mut self) {
        // Handle queued heartbeats first, so that no broker is fenced only because this thread was
        // busy.
        while let Some(request) =
            self.inputs.members.as_ref().and_then(|m| m.requests.try_recv().ok())
        {
            self.on_broker_request(request);
        }
        if self.active.is_none() {
            return;
        }
        self.fence_dead();
        self.retry_registrations();
        self.advance_elections();
        self.adapt_tick_length();
        self.run_periodic_tasks();
        self.finish_decommissions();
        self.expire_reassignment_throttle();
        self.create_initial_users();
        self.hand_over_to_better_controller();
    }

    /// Adapts the Raft tick length to the round-trip time of the slowest voter.
    fn adapt_tick_length(&mut self) {
        let members = self.inputs.members.as_mut().expect("this node is not in cluster mode");
        let now = members.now();
        if !members.tick_tuner.is_due(now) {
            return;
        }
        let Some(slowest) = members.slowest_voter() else { return };
        let current = members.tick(&self.image);
        let Some(tick_ms) = members.tick_tuner.better_tick(current, slowest) else { return };
        let controller =
            &self.active.as_ref().expect("this node is not the active controller").controller;
        let records = controller.set_tick_length(tick_ms).records;
        if !records.is_empty() {
            info!(
                tick_ms,
                ?slowest,
                "adjusting the election timeout to the round-trip time between the nodes"
            );
            self.propose(records, Vec::new());
        }
    }

    /// Proposes a plan for another broker, and responds once it is committed. `to_response`
    /// receives the index of the resulting image.
    fn propose_and_respond<T: Send + 'static>(
        &mut self,
        planned: ControllerResult<Result<T, ControllerError>>,
        reply: oneshot::Sender<Response>,
        to_response: impl FnOnce(T, u64) -> Response + Send + 'static,
    ) {
        let ControllerResult { records, response } = planned;
        self.propose(records, vec![OnCommit::to_broker(response, reply, to_response)]);
    }
}

impl OnCommit {
    /// Sends a plan's response to the broker that requested it, once the plan is committed.
    pub(super) fn to_broker<T: Send + 'static>(
        response: Result<T, ControllerError>,
        reply: oneshot::Sender<Response>,
        to_response: impl FnOnce(T, u64) -> Response + Send + 'static,
    ) -> OnCommit {
        let complete = move |committed: Result<u64, ErrorCode>| {
            // If the reply is dropped, the broker retries on the current controller.
            let Ok(index) = committed else { return };
            let to_response = match response {
                Ok(response) => to_response(response, index),
                Err(error) => {
                    Response::Rejected { code: error.error_code(), message: error.to_string() }
                }
            };
            let _ = reply.send(to_response); // the broker may have disconnected
        };
        OnCommit::ToBroker(Box::new(complete))
    }
}
