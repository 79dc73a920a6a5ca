//! What the metadata leader plans for the brokers of the cluster.

use tidelog_metadata::{
    ControllerError, ControllerResult, ElectionReason, MetadataImage, RegisterBrokerRequest,
};
use tidelog_peers::{Answer, Heartbeat};
use tidelog_types::{BrokerEpoch, BrokerId, ErrorCode, replication::DamagedReplica};
use tokio::sync::oneshot;
use tracing::{debug, info};

use super::{Reply, RunningLoop};
use crate::lifecycle::{BrokerRequest, milliseconds};

impl RunningLoop {
    /// Plans what a broker asks for. Where this one does not lead, the reply is dropped, and the
    /// broker is told to look for who does.
    pub(super) fn on_broker_request(&mut self, request: BrokerRequest) {
        match request {
            BrokerRequest::OwnProducerIds(block) => {
                self.given.members.as_mut().expect("it asked").got_producer_ids();
                match block {
                    Ok(block) => self.producer_ids.refill(block),
                    Err(code) => self.producer_ids.refuse_all(code),
                }
            }
            _ if self.leading.is_none() => {}
            BrokerRequest::Died(broker_id) => self.on_death(broker_id),
            BrokerRequest::Register { registration, reply } => self.admit(registration, reply),
            BrokerRequest::Heartbeat(heartbeat, reply) => self.hear(heartbeat, reply),
            BrokerRequest::AlterIsr { broker_id, broker_epoch, wishes, silent, reply } => {
                self.alter_isr((broker_id, broker_epoch), &wishes, silent, reply);
            }
            BrokerRequest::ReportLogConflicts { broker_id, broker_epoch, conflicts, reply } => {
                let leading = self.leading.as_ref().expect("who does not lead was sorted out");
                let controller = &leading.controller;
                let planned = controller.report_log_conflicts(broker_id, broker_epoch, &conflicts);
                self.settle(planned, reply, |(), _| Answer::LogConflictsReported);
            }
            BrokerRequest::LogsDescribed { term, replica, response } => {
                self.on_logs_described(term, replica, response);
            }
            BrokerRequest::ProducerIds { broker_id, broker_epoch, reply } => {
                let leading = self.leading.as_ref().expect("who does not lead was sorted out");
                let planned = leading.controller.allocate_producer_ids(broker_id, broker_epoch);
                self.settle(planned, reply, |block, _| Answer::ProducerIds {
                    first: block.first,
                    count: i32::try_from(block.count).expect("a block is small"),
                });
            }
        }
    }

    pub(super) fn admit(
        &mut self,
        registration: Box<RegisterBrokerRequest>,
        reply: oneshot::Sender<Answer>,
    ) {
        if self.must_wait(&registration) {
            let members = self.given.members.as_mut().expect("it was asked by one of them");
            members.arriving.insert(registration.broker_id, (registration, reply));
            return;
        }
        let (leading, members) = (&self.leading, &mut self.given.members);
        let controller = &leading.as_ref().expect("only a leader registers others").controller;
        let members = members.as_mut().expect("it was asked by one of them");
        let now = members.now();
        let sessions = members.sessions.as_mut().expect("a leader has sessions");
        let own = &self.given.registration;
        let planned = sessions.register(controller, &registration, own, now);
        let broker = registration.broker_id;
        match (&planned.response, planned.records.is_empty()) {
            (Ok(_), true) => {}
            (Ok(broker_epoch), false) => info!(%broker, ?broker_epoch, "a broker registers"),
            // It asks again and again, and its own log says so.
            (Err(error), _) => debug!(%broker, %error, "a broker is refused"),
        }
        self.settle(planned, reply, |broker_epoch, index| Answer::Registered {
            broker_epoch,
            index,
        });
    }

    /// A broker that is alive and knows of its own registration may lead.
    fn hear(&mut self, heartbeat: Heartbeat, reply: oneshot::Sender<Answer>) {
        let Heartbeat { broker_id, broker_epoch, metadata_index, wants_shutdown, .. } = heartbeat;
        let controller = &self.leading.as_ref().expect("only a leader listens").controller;
        let members = self.given.members.as_ref().expect("it was asked by one of them");
        let is_fenced_in =
            |image: &MetadataImage| image.cluster().broker(broker_id).is_some_and(|it| it.fenced);
        let (was_fenced, committed) = (is_fenced_in(controller.image()), is_fenced_in(&self.image));
        let is_self = broker_id == self.given.registration.broker_id;
        if wants_shutdown && !is_self && !was_fenced {
            return self.let_go(broker_id, broker_epoch, reply);
        }
        // It must have seen its fencing, which proves that metadata reaches it.
        let is_current = committed && members.knows_itself(broker_id, metadata_index);
        let is_fenced = was_fenced && (wants_shutdown || !is_current);
        let planned = controller.set_fenced(broker_id, broker_epoch, is_fenced);
        if planned.response.is_ok() {
            self.renew_session(&heartbeat);
        }
        if !planned.records.is_empty() {
            info!(%broker_id, "a broker may lead");
        }
        if planned.response.is_ok() && !was_fenced {
            self.replace_damaged(broker_id, &heartbeat.damaged);
        }
        if heartbeat.cannot_write && !was_fenced {
            self.relieve(broker_id, broker_epoch);
        } else if heartbeat.is_disk_slow && !was_fenced && planned.response.is_ok() {
            self.replace_slow_leader(broker_id);
        } else {
            self.given.members.as_mut().expect("as above").signs.stays(broker_id);
        }
        let response = self.heartbeat_response(is_fenced);
        if planned.response.is_ok() && !was_fenced && !committed {
            // Nothing changes for the broker, so its lease doesn't wait for the metadata log.
            let _ = reply.send(response); // it may have gone
            return;
        }
        self.settle(planned, reply, move |(), _| response);
    }

    /// Notes that a broker is alive, how far its metadata is, and which of its links are down.
    fn renew_session(&mut self, heartbeat: &Heartbeat) {
        let Heartbeat { broker_id, metadata_index, cannot_write, .. } = *heartbeat;
        let controller = &mut self.leading.as_mut().expect("only a leader listens").controller;
        controller.reachability_mut().report(broker_id, heartbeat.broken_links.clone());
        let members = self.given.members.as_mut().expect("it was asked by one of them");
        let now = members.now();
        let sessions = members.sessions.as_mut().expect("a leader has sessions");
        sessions.on_heartbeat(broker_id, now);
        // A broker that can't write hands over what it can, and keeps serving the rest.
        let is_behind = metadata_index < self.image.index() && !cannot_write;
        sessions.on_metadata_lag(broker_id, is_behind.then_some(metadata_index));
    }

    /// The response to a heartbeat, from which the broker computes its lease.
    fn heartbeat_response(&mut self, is_fenced: bool) -> Answer {
        let members = self.given.members.as_mut().expect("it was asked by one of them");
        let now = members.now();
        let paused = members.sessions.as_mut().expect("a leader has sessions").unconfirmed_for(now);
        Answer::Heartbeat {
            is_fenced,
            silence_timeout_ms: milliseconds(members.silence_max(&self.image)),
            quorum_age_ms: milliseconds(members.quorum_age().max(paused)),
            index: self.image.index(),
        }
    }

    /// Others lead what a broker can't read back, and it copies that anew.
    fn replace_damaged(&mut self, broker_id: BrokerId, damaged: &[DamagedReplica]) {
        let members = self.given.members.as_mut().expect("it was asked by one of them");
        members.damaged.hear(broker_id, damaged);
        let controller = &self.leading.as_ref().expect("only a leader moves others").controller;
        let planned = controller.replace_damaged(broker_id, &members.damaged);
        if !planned.records.is_empty() {
            let partitions = planned.response;
            info!(%broker_id, partitions, "others take the place of damaged replicas");
            self.propose_for(Some(ElectionReason::Damaged), planned.records, Vec::new());
        }
    }

    /// Others lead what a broker leads that can write nothing.
    fn relieve(&mut self, broker_id: BrokerId, broker_epoch: BrokerEpoch) {
        if !self.knows_who_lives(broker_id) {
            return; // the next heartbeat asks again
        }
        let controller = &self.leading.as_ref().expect("only a leader moves others").controller;
        let records = controller.hand_over_leaders(broker_id, broker_epoch).records;
        if !records.is_empty() {
            info!(%broker_id, "a broker's disk takes nothing: others lead what it led");
            self.propose_for(Some(ElectionReason::CannotWrite), records, Vec::new());
        }
    }

    /// Moves leadership from a broker with a slow disk to brokers that report no disk problem.
    fn replace_slow_leader(&mut self, broker_id: BrokerId) {
        if !self.knows_who_lives(broker_id) {
            return; // the next heartbeat tries again
        }
        let signs = &self.given.members.as_ref().expect("only a cluster has heartbeats").signs;
        let brokers = self.image.cluster().alive().map(|broker| broker.broker_id);
        let healthy: Vec<_> = brokers.filter(|id| !signs.is_leaving(*id)).collect();
        let controller = &self.leading.as_ref().expect("only the controller plans").controller;
        let records = controller.replace_slow_leader(broker_id, &healthy);
        if !records.is_empty() {
            self.propose_for(Some(ElectionReason::SlowDisk), records, Vec::new());
        }
    }

    /// A broker that stops hands over what others can lead, until nobody is left who could. Then it
    /// is fenced, and may go.
    fn let_go(
        &mut self,
        broker_id: BrokerId,
        broker_epoch: BrokerEpoch,
        reply: oneshot::Sender<Answer>,
    ) {
        let members = self.given.members.as_mut().expect("it was asked by one of them");
        let now = members.now();
        members.sessions.as_mut().expect("a leader has sessions").on_heartbeat(broker_id, now);
        let (stay, go) = (self.heartbeat_response(false), self.heartbeat_response(true));
        if !self.knows_who_lives(broker_id) {
            let later = ControllerResult::unchanged(Ok(()));
            return self.settle(later, reply, |(), _| stay);
        }
        let controller = &self.leading.as_ref().expect("only a leader lets others go").controller;
        let planned = controller.begin_shutdown(broker_id, broker_epoch);
        if planned.response.is_err() || !planned.records.is_empty() {
            return self.settle(planned, reply, |_, _| stay);
        }
        info!(%broker_id, "a broker stops");
        let planned = controller.set_fenced(broker_id, broker_epoch, true);
        self.settle(planned, reply, |(), _| go);
    }

    /// Looks after the cluster, from time to time.
    pub(super) fn watch_members(&mut self) {
        // Whoever is silent only because this thread was busy is alive.
        while let Some(request) =
            self.given.members.as_ref().and_then(|m| m.requests.try_recv().ok())
        {
            self.on_broker_request(request);
        }
        if self.leading.is_none() {
            return;
        }
        self.fence_dead();
        self.admit_arriving();
        self.advance_elections();
        self.adapt_elections();
        self.do_chores();
        self.hand_over_to_better_controller();
    }

    /// Gives Raft's ticks the length that the slowest voter needs.
    fn adapt_elections(&mut self) {
        let members = self.given.members.as_mut().expect("only they are watched");
        let now = members.now();
        if !members.pace.is_due(now) {
            return;
        }
        let Some(slowest) = members.slowest_voter() else { return };
        let present = members.tick(&self.image);
        let Some(tick_ms) = members.pace.better_tick(present, slowest) else { return };
        let controller = &self.leading.as_ref().expect("only a leader sets it").controller;
        let records = controller.set_tick_length(tick_ms).records;
        if !records.is_empty() {
            info!(tick_ms, ?slowest, "elections follow the round trips between the nodes");
            self.propose(records, Vec::new());
        }
    }

    /// Proposes a plan for another broker, and answers it once that is committed. `answer` is given
    /// the index at which it is.
    fn settle<T: Send + 'static>(
        &mut self,
        planned: ControllerResult<Result<T, ControllerError>>,
        reply: oneshot::Sender<Answer>,
        answer: impl FnOnce(T, u64) -> Answer + Send + 'static,
    ) {
        let ControllerResult { records, response } = planned;
        self.propose(records, vec![Reply::to_broker(response, reply, answer)]);
    }
}

impl Reply {
    /// Sends a plan's response to the broker that requested it, once the plan is committed.
    pub(super) fn to_broker<T: Send + 'static>(
        response: Result<T, ControllerError>,
        reply: oneshot::Sender<Answer>,
        answer: impl FnOnce(T, u64) -> Answer + Send + 'static,
    ) -> Reply {
        let settle = move |settled: Result<u64, ErrorCode>| {
            // Without an answer the broker asks whoever leads by then.
            let Ok(index) = settled else { return };
            let answer = match response {
                Ok(response) => answer(response, index),
                Err(error) => {
                    Answer::Refused { code: error.error_code(), message: error.to_string() }
                }
            };
            let _ = reply.send(answer); // it may have gone
        };
        Reply::ToBroker(Box::new(settle))
    }
}
