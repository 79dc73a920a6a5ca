//! The metadata thread, which owns the controller and the committed metadata image.
//!
//! It turns requests into Raft proposals, and committed entries into the image that handlers read.
//! It never waits for another node. It touches the disk only on a standalone node, where it also
//! publishes the image.

mod alter_isr;
mod auto_balance;
mod best_log_election;
mod broker_lifecycle_requests;
mod broker_membership;
mod controller_handover;
mod decommission;
mod failure_detector;
mod initial_users;
mod leader_change_logging;
mod leader_handover;
mod periodic_tasks;
mod producer_ids;
mod publisher;
mod publisher_thread;
mod raft_tick_tuner;
mod simulated_loop;
mod slow_disks;

use std::{
    collections::VecDeque,
    mem, process,
    sync::{Arc, atomic::Ordering},
};

use bytes::Bytes;
use crossbeam::{
    channel::{Receiver, never},
    select,
};
use tidelog_base::lock;
use tidelog_metadata::{
    AlterScramCredential, AutoBalancer, Controller, ControllerConfig, ControllerResult,
    Decommissions, ElectionReason, LeaderChange, MetadataDelta, MetadataImage, MetadataRecord,
    ProducerIdBlock, RegisterBrokerRequest, ThrottleExpiry, decode_records, encode_records,
    record::ConfigResource, snapshot, split_records,
};
use tidelog_raft::{ProposeError, RaftEvent, RaftHandle};
use tidelog_types::{Clock, ErrorCode, ProducerId};
use tracing::{debug, error, info, warn};

pub use self::publisher::ReconfigureCallback;
use self::{best_log_election::BestLogs, leader_handover::HeldPlan, producer_ids::ProducerIds};
pub(crate) use self::{
    broker_membership::{Members, MembersConfig},
    initial_users::initial_users,
    publisher::{Publisher, PublisherParts, Subscriber, has_broker_settings},
    publisher_thread::PublishMode,
    simulated_loop::SteppedLoop,
};
use crate::{
    common::thread_pulse::Pulse,
    config::{NodeSettings, dynamic_config, topic_defaults::topic_defaults},
    lifecycle::startup_signal::{MetadataLoopError, StartupSignal},
    metadata::controller_handle::{Command, Completion, PlanFailure, ReplyTo},
    metrics::BrokerMetrics,
};

/// The maximum number of committed entries that are published as one image.
const ENTRIES_PER_PUBLICATION: usize = 1024;

/// The inputs of the metadata thread.
pub(crate) struct MetadataLoop {
    pub raft: RaftHandle,
    pub events: Receiver<RaftEvent>,
    pub commands: Receiver<Command>,
    pub clock: Arc<dyn Clock>,
    pub metrics: Arc<BrokerMetrics>,
    pub registration: RegisterBrokerRequest,
    pub controller: ControllerConfig,
    /// The broker's static settings.
    pub settings: Arc<NodeSettings>,
    /// The users to create if the cluster has never had one.
    pub initial_users: Vec<AlterScramCredential>,
    /// The number of partition logs found on disk.
    pub logs_found: usize,
    /// Receives the startup result: success once this broker is registered and leads its
    /// partitions, or a fatal error.
    pub startup: Arc<StartupSignal>,
    /// The state of the other brokers. `None` on a standalone node.
    pub members: Option<Members>,
}

/// Runs the metadata loop until the Raft node stops.
pub(crate) fn run_metadata_loop(inputs: MetadataLoop, publishing: PublishMode) {
    let startup = Arc::clone(&inputs.startup);
    let mut state = RunningLoop::new(inputs, publishing);
    let ended = state.run();
    state.publishing.finish();
    let Err(error) = ended else { return };
    if let Err(error) = startup.send(Err(error)) {
        error!(
            %error,
            "cannot replay the metadata log; exiting. Start the node again: if that fails, its \
             error says what to do"
        );
        process::exit(tidelog_journal::error::EXIT_CODE);
    }
}

struct RunningLoop {
    inputs: MetadataLoop,
    image: Arc<MetadataImage>,
    publishing: PublishMode,
    active: Option<ActiveController>,
    producer_ids: ProducerIds,
    next_ticket: u64,
    next_handover: u64,
}

/// The state of this node while it is the active controller. It plans against an image that
/// includes its uncommitted proposals.
struct ActiveController {
    term: u64,
    controller: Controller,
    /// The proposals in flight, oldest first, with the replies that wait for them.
    parked: VecDeque<PendingProposal>,
    /// The plans after those, which wait for a handover.
    held: VecDeque<HeldPlan>,
    auto_balancer: AutoBalancer,
    best_logs: BestLogs,
    decommissions: Decommissions,
    throttle_expiry: ThrottleExpiry,
    /// The last metadata index at which no topic could get missing replicas.
    fully_grown_at: Option<u64>,
    /// Whether an earlier controller may have left a reassignment that only waits for its end.
    may_have_waiting_moves: bool,
}

struct PendingProposal {
    ticket: u64,
    records: Vec<MetadataRecord>,
    replies: Vec<OnCommit>,
}

/// A proposal that Raft rejected.
struct NotProposed {
    records: Vec<MetadataRecord>,
    replies: Vec<OnCommit>,
    error: ProposeError,
}

/// An action to take once a proposal is committed.
enum OnCommit {
    /// Completes a client's request. The image is published first, so that the client can use the
    /// result immediately.
    ToClient(Completion),
    /// Responds to another broker with the index of this image. That broker waits for its own image
    /// to reach it.
    ToBroker(Box<dyn FnOnce(Result<u64, ErrorCode>) + Send>),
    ProducerIds(ProducerIdBlock),
    /// Logs the leader changes that the proposal makes.
    Elections(Vec<LeaderChange>),
}

impl RunningLoop {
    fn new(inputs: MetadataLoop, publishing: PublishMode) -> RunningLoop {
        RunningLoop {
            publishing,
            inputs,
            image: Arc::new(MetadataImage::default()),
            active: None,
            producer_ids: ProducerIds::default(),
            next_ticket: 0,
            next_handover: 0,
        }
    }

    fn run(&mut self) -> Result<(), MetadataLoopError> {
        let (events, commands) = (self.inputs.events.clone(), self.inputs.commands.clone());
        let (requests, ticks) = match &self.inputs.members {
            Some(members) => (members.requests.clone(), members.ticks.clone()),
            None => (never(), never()),
        };
        let no_ticks = never();
        loop {
            let ticks = if self.active.is_some() { &ticks } else { &no_ticks };
            select! {
                recv(events) -> event => match event {
                    Ok(event) => self.on_event(event)?,
                    Err(_) if self.inputs.startup.is_sent() => return Ok(()),
                    Err(_) => return Err(MetadataLoopError::Stopped),
                },
                recv(commands) -> command => match command {
                    Ok(command) => self.on_command(command),
                    Err(_) => return Ok(()),
                },
                recv(requests) -> request => match request {
                    Ok(request) => self.on_broker_request(request),
                    Err(_) => return Ok(()),
                },
                recv(ticks) -> _ => self.on_tick(),
                default(Pulse::INTERVAL) => {}
            }
            self.inputs.metrics.metadata_pulse.beat();
        }
    }

    fn on_event(&mut self, event: RaftEvent) -> Result<(), MetadataLoopError> {
        match event {
            RaftEvent::Committed { index, term, data } => {
                return self.on_committed(index, term, data);
            }
            RaftEvent::Leader { term } => self.on_leader(term)?,
            RaftEvent::Follower { leader, term } => {
                self.on_follower(leader);
                let mut brokers = self.image.cluster().brokers();
                if let Some(broker) =
                    leader.and_then(|id| brokers.find(|it| it.raft_id == Some(id)))
                {
                    lock(&self.inputs.metrics.events).record_controller(broker.broker_id, term);
                }
            }
            RaftEvent::Restore { index, data, .. } => self.on_restore(index, &data)?,
            RaftEvent::SnapshotRequested { index } => {
                // Empty entries don't change the image, so the image is also valid at their index.
                let index = self.image.index().max(index);
                self.inputs.raft.snapshot(index, snapshot::encode(&self.image));
            }
            RaftEvent::ProposalDropped { tickets } => self.on_dropped(&tickets),
        }
        Ok(())
    }

    fn on_leader(&mut self, term: u64) -> Result<(), MetadataLoopError> {
        debug!(term, "became the active controller");
        self.inputs.metrics.is_controller.set(1);
        let image = Arc::clone(&self.image);
        let controller = Controller::with_config(image, self.inputs.controller.clone());
        let me = self.inputs.registration.broker_id;
        lock(&self.inputs.metrics.events).record_controller(me, term);
        let best_logs = BestLogs::new(&self.image, me, self.inputs.members.as_ref());
        self.active = Some(ActiveController {
            term,
            controller,
            parked: VecDeque::new(),
            held: VecDeque::new(),
            auto_balancer: AutoBalancer::default(),
            best_logs,
            decommissions: Decommissions::default(),
            throttle_expiry: ThrottleExpiry::default(),
            fully_grown_at: None,
            may_have_waiting_moves: true,
        });
        self.bootstrap()?;
        // An empty plan upgrades the metadata, so that all other plans see the result.
        self.submit(Vec::new(), Vec::new());
        // Before the registration, so that the users exist when the node becomes ready.
        self.create_initial_users();
        self.register()?;
        if let Some(members) = &mut self.inputs.members {
            members.on_activated(term, &self.image);
            self.fence_dead();
        }
        Ok(())
    }

    /// Writes a new cluster's first records: its feature levels, then its id.
    fn bootstrap(&mut self) -> Result<(), MetadataLoopError> {
        let controller =
            &self.active.as_ref().expect("this node is not the active controller").controller;
        let planned = controller.bootstrap(self.inputs.registration.cluster_id);
        if planned.records.is_empty() {
            return Ok(());
        }
        if self.inputs.logs_found > 0 {
            let count = self.inputs.logs_found;
            return Err(MetadataLoopError::LogsWithoutMetadata { count });
        }
        let seeds = self.inputs.settings.broker.seeds().map_or(0, |seeds| seeds.len());
        let found = self.inputs.members.as_ref().map(|it| it.cluster.peers.nodes_behind_seeds());
        let seeds = seeds.max(found.unwrap_or(0));
        if let Some(members) = &self.inputs.members {
            members.cluster.founding_seeds.store(seeds, Ordering::Relaxed);
        }
        info!(cluster_id = %self.inputs.registration.cluster_id, "created a new cluster");
        self.propose(planned.records, Vec::new());
        Ok(())
    }

    /// Registers this broker with the local controller. Every start is a new incarnation, so that
    /// each partition gets a new leader epoch before it is served.
    fn register(&mut self) -> Result<(), MetadataLoopError> {
        let controller =
            &self.active.as_ref().expect("this node is not the active controller").controller;
        let ControllerResult { records, response } =
            controller.register_broker(&self.inputs.registration, &self.inputs.registration);
        response?;
        self.propose(records, Vec::new());
        Ok(())
    }

    fn on_follower(&mut self, leader: Option<u64>) {
        self.inputs.metrics.is_controller.set(0);
        if let Some(members) = &mut self.inputs.members {
            members.on_resigned(leader);
        }
        if let Some(active) = self.active.take() {
            info!(term = active.term, "no longer the active controller");
            active.parked.into_iter().for_each(|parked| parked.fail(PlanFailure::LeadershipLost));
            self.fail_held(active.held);
        }
        self.producer_ids.fail_all(ErrorCode::NotController);
    }

    /// Handles proposals that Raft dropped. Later proposals were planned on top of them and fail
    /// too; earlier ones stay.
    fn on_dropped(&mut self, tickets: &[u64]) {
        let Some(active) = &mut self.active else { return };
        // Raft may report a proposal that already failed along with an earlier one, even after new
        // proposals.
        let is_dropped = |parked: &PendingProposal| tickets.contains(&parked.ticket);
        let Some(kept) = active.parked.iter().position(is_dropped) else { return };
        let discarded = active.parked.split_off(kept);
        let held = mem::take(&mut active.held);
        self.reset_controller();
        let dropped = PlanFailure::NotProposed(ErrorCode::NotController);
        discarded.into_iter().for_each(|parked| parked.fail(dropped));
        self.fail_held(held);
        if let Err(error) = self.inputs.raft.resume() {
            error!(%error,
                "cannot resume appending to the metadata log: metadata changes will keep failing"
            );
        }
    }

    /// Makes the controller forget all plans that are neither committed nor in flight.
    fn reset_controller(&mut self) {
        let active = self.active.as_mut().expect("this node is not the active controller");
        let image = Arc::clone(&self.image);
        let reachability = active.controller.reachability().clone();
        let damaged = active.controller.damaged().clone();
        active.controller = Controller::with_config(image, self.inputs.controller.clone());
        *active.controller.reachability_mut() = reachability;
        *active.controller.damaged_mut() = damaged;
        active.parked.iter().for_each(|parked| active.controller.replay_all(&parked.records));
    }

    /// Applies a committed entry and any that are ready after it, publishes once, and then
    /// responds.
    fn on_committed(
        &mut self,
        index: u64,
        term: u64,
        data: Bytes,
    ) -> Result<(), MetadataLoopError> {
        let (mut last, mut replies, mut next) = (index, Vec::new(), None);
        let mut records = decode(index, &data)?;
        replies.append(&mut self.take_parked(term));
        for _ in 1..ENTRIES_PER_PUBLICATION {
            match self.inputs.events.try_recv() {
                Ok(RaftEvent::Committed { index, term, data }) => {
                    records.append(&mut decode(index, &data)?);
                    replies.append(&mut self.take_parked(term));
                    last = index;
                }
                Ok(event) => {
                    next = Some(event);
                    break;
                }
                Err(_) => break,
            }
        }
        let (image, delta) = self.image.apply(&records, last);
        self.on_new_image(image, delta, replies);
        self.inputs.raft.applied(last);
        next.map_or(Ok(()), |event| self.on_event(event))
    }

    fn on_restore(&mut self, index: u64, data: &Bytes) -> Result<(), MetadataLoopError> {
        let decoded = snapshot::decode(data);
        let image = decoded.map_err(|source| MetadataLoopError::Undecodable { index, source })?;
        info!(index, topics = image.topics().len(), "loaded the metadata from a snapshot");
        let delta = MetadataDelta::between(&self.image, &image);
        self.on_new_image(image, delta, Vec::new());
        self.inputs.raft.applied(index);
        Ok(())
    }

    /// Returns the replies of the oldest pending proposal, if an entry of `term` is that proposal.
    fn take_parked(&mut self, term: u64) -> Vec<OnCommit> {
        let Some(active) = self.active.as_mut().filter(|active| active.term == term) else {
            return Vec::new();
        };
        let parked = active.parked.pop_front();
        parked.expect("the active controller must have proposed each entry of its term").replies
    }

    fn on_new_image(&mut self, image: MetadataImage, delta: MetadataDelta, replies: Vec<OnCommit>) {
        self.image = Arc::new(image);
        self.update_controller_settings(&delta);
        if let Some(members) = &mut self.inputs.members {
            members.apply_delta(&self.image, &delta);
        }
        let planned = self.run_commit_actions(replies);
        if let Some(active) = &mut self.active {
            active.best_logs.apply_delta(&self.image, &delta);
        }
        self.publishing.publish(Arc::clone(&self.image), delta, planned);
        // A standalone node opens its logs only after it has registered.
        if self.inputs.startup.is_sent() {
            self.advance_elections();
        }
    }

    /// Updates the controller's topic defaults and limits if a broker setting has changed.
    fn update_controller_settings(&mut self, delta: &MetadataDelta) {
        if !delta.configs.iter().any(|changed| matches!(changed, ConfigResource::Broker(_))) {
            return;
        }
        let me = self.inputs.registration.broker_id;
        let settings = dynamic_config::effective(&self.inputs.settings, &self.image, me);
        self.inputs.controller.topic_defaults = topic_defaults(&settings);
        self.inputs.controller.limits = settings.cluster_limits();
        if let Some(active) = &mut self.active {
            active.controller.set_limits(self.inputs.controller.limits);
            active.controller.set_topic_defaults(self.inputs.controller.topic_defaults.clone());
        }
    }

    /// Runs the actions that don't need a published image, and returns the client completions that
    /// do.
    fn run_commit_actions(&mut self, replies: Vec<OnCommit>) -> Vec<Completion> {
        let mut completions = Vec::new();
        for reply in replies {
            match reply {
                OnCommit::ToClient(complete) => completions.push(complete),
                OnCommit::ToBroker(complete) => complete(Ok(self.image.index())),
                OnCommit::ProducerIds(block) => self.producer_ids.refill(block),
                OnCommit::Elections(changes) => leader_change_logging::log_elections(&changes),
            }
        }
        completions
    }

    fn on_command(&mut self, command: Command) {
        match (command, &self.active) {
            (Command::NextProducerId { reply }, _) => self.next_producer_id(reply),
            (Command::Plan(operation) | Command::ElectBestLogs(operation), None) => {
                operation.reject(ErrorCode::NotController);
            }
            (Command::ElectBestLogs(operation), Some(_)) => self.start_elections(operation),
            (Command::Plan(operation), Some(active)) => {
                let (records, completion) = operation.plan(&active.controller);
                self.propose(records, vec![OnCommit::ToClient(completion)]);
            }
        }
    }

    fn next_producer_id(&mut self, reply: ReplyTo<ProducerId>) {
        if !self.producer_ids.allocate(reply, self.image.producer_ids().next()) {
            return;
        }
        let me = self.inputs.registration.broker_id;
        let Some(active) = &self.active else {
            let registered = self.image.cluster().broker(me);
            match (&mut self.inputs.members, registered) {
                (Some(members), Some(registered)) => {
                    members.request_producer_ids(registered.broker_epoch);
                }
                _ => self.producer_ids.fail_all(ErrorCode::NotController),
            }
            return;
        };
        let registered = active.controller.image().cluster().broker(me);
        let planned = registered
            .map(|registered| active.controller.allocate_producer_ids(me, registered.broker_epoch));
        match planned {
            Some(ControllerResult { records, response: Ok(block) }) => {
                self.propose(records, vec![OnCommit::ProducerIds(block)]);
            }
            Some(ControllerResult { response: Err(error), .. }) => {
                self.producer_ids.fail_all(error.error_code());
            }
            None => self.producer_ids.fail_all(ErrorCode::NotController),
        }
    }

    /// Proposes a plan's records, and parks its replies until they are committed. A plan without
    /// records waits for all earlier proposals, which it may have seen.
    fn propose(&mut self, records: Vec<MetadataRecord>, replies: Vec<OnCommit>) {
        self.propose_for(None, records, replies);
    }

    /// Like `propose`, with an explicit `cause` for leader changes whose records don't show the
    /// reason.
    fn propose_for(
        &mut self,
        cause: Option<ElectionReason>,
        records: Vec<MetadataRecord>,
        mut replies: Vec<OnCommit>,
    ) {
        let active = self.active.as_mut().expect("this node is not the active controller");
        // A standalone node holds no elections.
        if self.inputs.members.is_some() {
            let changes = active.controller.image().leader_changes(&records, cause);
            replies.extend((!changes.is_empty()).then_some(OnCommit::Elections(changes)));
        }
        self.submit_or_hold(records, replies, cause);
    }

    /// Submits a plan to Raft. Returns false, and fails the replies, if Raft rejects any of it.
    fn submit(&mut self, mut records: Vec<MetadataRecord>, replies: Vec<OnCommit>) -> bool {
        let active = self.active.as_mut().expect("this node is not the active controller");
        // Raft may have dropped the first attempt, and no record may overtake the upgrade.
        let upgrade = active.controller.upgrade_metadata();
        if !upgrade.is_empty() {
            log_upgrade(&upgrade);
            records.splice(..0, upgrade);
        }
        if records.is_empty() {
            if let Some(parked) = active.parked.back_mut() {
                parked.replies.extend(replies);
            } else {
                let planned = self.run_commit_actions(replies);
                self.publishing.complete_after(&self.image, planned);
            }
            return true;
        }
        let proposed = match self.propose_entry(records, replies) {
            Err(NotProposed { records, replies, error: ProposeError::TooLarge { limit, .. } }) => {
                self.propose_in_pieces(records, replies, limit)
            }
            proposed => proposed,
        };
        let Err(NotProposed { replies, error, .. }) = proposed else { return true };
        self.fail_replies(replies, &error);
        false
    }

    fn propose_entry(
        &mut self,
        records: Vec<MetadataRecord>,
        replies: Vec<OnCommit>,
    ) -> Result<(), NotProposed> {
        let active = self.active.as_mut().expect("this node is not the active controller");
        let ticket = self.next_ticket;
        self.next_ticket += 1;
        match self.inputs.raft.propose(active.term, encode_records(&records), ticket) {
            Ok(()) => {
                active.controller.replay_all(&records);
                active.parked.push_back(PendingProposal { ticket, records, replies });
                Ok(())
            }
            Err(error) => Err(NotProposed { records, replies, error }),
        }
    }

    /// Splits a proposal that is too large, as when a broker with very many partitions joins or
    /// leaves. Each piece is valid on its own.
    fn propose_in_pieces(
        &mut self,
        records: Vec<MetadataRecord>,
        replies: Vec<OnCommit>,
        bytes_max: u64,
    ) -> Result<(), NotProposed> {
        let mut pieces = split_records(records, usize::try_from(bytes_max).unwrap_or(usize::MAX));
        let last = pieces.pop().expect("a metadata change must have a record");
        for piece in pieces {
            if let Err(rejected) = self.propose_entry(piece, Vec::new()) {
                return Err(NotProposed { replies, ..rejected });
            }
        }
        self.propose_entry(last, replies)
    }

    fn fail_replies(&mut self, replies: Vec<OnCommit>, error: &ProposeError) {
        // After a change of controller, the new one plans the same change again, so no error is
        // logged.
        let is_deposed = matches!(error, ProposeError::NotLeader { .. });
        if !is_deposed && replies.iter().all(|reply| matches!(reply, OnCommit::Elections(_))) {
            error!(%error, "cannot append a broker state change to the metadata log");
        }
        let code = propose_error_code(error);
        if replies.iter().any(|reply| matches!(reply, OnCommit::ProducerIds(_))) {
            self.producer_ids.fail_all(code);
        }
        replies.into_iter().for_each(|reply| reply.fail(PlanFailure::NotProposed(code)));
    }
}

impl PendingProposal {
    fn fail(self, failure: PlanFailure) {
        self.replies.into_iter().for_each(|reply| reply.fail(failure));
    }
}

impl OnCommit {
    fn fail(self, failure: PlanFailure) {
        match self {
            OnCommit::ToClient(complete) => complete(Err(failure)),
            OnCommit::ToBroker(complete) => complete(Err(failure.error_code())),
            OnCommit::ProducerIds(_) => {} // `ProducerIds` fails its own waiters
            OnCommit::Elections(_) => {}
        }
    }
}

fn log_upgrade(records: &[MetadataRecord]) {
    info!("upgrading the cluster's metadata");
    let acls = records.iter().filter(|record| record.adds_inactive_group_acl()).count();
    if acls > 0 {
        warn!(
            acls,
            "renaming the principals of group ACLs that have never applied to InactiveGroup:NAME, \
             so that they stay without effect. Add those that should apply again as Group:NAME"
        );
    }
}

fn decode(index: u64, data: &Bytes) -> Result<Vec<MetadataRecord>, MetadataLoopError> {
    decode_records(data).map_err(|source| MetadataLoopError::Undecodable { index, source })
}

/// Returns the error code for an admin request whose metadata records couldn't be proposed.
fn propose_error_code(error: &ProposeError) -> ErrorCode {
    match error {
        ProposeError::NotLeader { .. } => ErrorCode::NotController,
        ProposeError::TooLarge { .. } => ErrorCode::PolicyViolation,
        ProposeError::Full { .. } | ProposeError::Stopped => ErrorCode::RequestTimedOut,
    }
}

#[cfg(test)]
mod tests;
