//! The metadata thread: one owner of the controller and of the committed image.
//!
//! Requests become proposals, committed entries become the image that every handler reads. It
//! neither touches a disk nor waits for another node, but for one thing: a node that is alone
//! publishes here too.

mod alter_isr;
mod best_log_election;
mod broker_membership;
mod broker_requests;
mod controller_handover;
mod election_log;
mod failure_detector;
mod periodic_tasks;
mod producer_ids;
mod publisher;
mod publisher_thread;
mod raft_tick;
mod stepped;

use std::{collections::VecDeque, process, sync::Arc};

use bytes::Bytes;
use crossbeam::{
    channel::{Receiver, never},
    select,
};
use tidelog_metadata::{
    Controller, ControllerConfig, ControllerResult, ElectionReason, LeaderChange, MetadataDelta,
    MetadataImage, MetadataRecord, ProducerIdBlock, RegisterBrokerRequest, cut_records,
    decode_records, encode_records, record::ConfigResource, snapshot,
};
use tidelog_raft::{Event, ProposeError, RaftHandle};
use tidelog_types::{ErrorCode, ProducerId};
use tracing::{debug, error, info};

pub use self::publisher::OnSettings;
use self::{best_log_election::BestLogs, producer_ids::ProducerIds};
pub(crate) use self::{
    broker_membership::{Members, MembersConfig},
    publisher::{Hosted, Publisher},
    publisher_thread::Publishing,
    stepped::SteppedLoop,
};
use crate::{
    config::{NodeSettings, dynamic_config, topic_config::topic_defaults},
    lifecycle::startup_signal::{MetadataLoopError, Starter},
    metadata::controller_handle::{Command, PlanFailure, ReplyTo, Settle},
    metrics::BrokerMetrics,
};

/// Committed entries that are published together at most.
const ENTRIES_A_PUBLICATION: usize = 1024;

/// What the thread is given.
pub(crate) struct MetadataLoop {
    pub raft: RaftHandle,
    pub events: Receiver<Event>,
    pub commands: Receiver<Command>,
    pub metrics: Arc<BrokerMetrics>,
    pub registration: RegisterBrokerRequest,
    pub controller: ControllerConfig,
    /// What this broker was started with.
    pub settings: Arc<NodeSettings>,
    /// How many logs were found on disk.
    pub logs_found: usize,
    /// Told once this broker is registered and leads its partitions, or why it never will.
    pub starter: Arc<Starter>,
    /// The brokers of other nodes; `None` where this node is alone.
    pub members: Option<Members>,
}

/// Runs until the Raft node stops.
pub(crate) fn run_metadata_loop(given: MetadataLoop, publishing: Publishing) {
    let starter = Arc::clone(&given.starter);
    let mut state = RunningLoop::new(given, publishing);
    let ended = state.run();
    state.publishing.finish();
    let Err(error) = ended else { return };
    if let Err(error) = starter.tell(Err(error)) {
        error!(%error, "the metadata log cannot be followed; exiting");
        process::exit(tidelog_journal::error::EXIT_CODE);
    }
}

struct RunningLoop {
    given: MetadataLoop,
    image: Arc<MetadataImage>,
    publishing: Publishing,
    leading: Option<Leading>,
    producer_ids: ProducerIds,
    next_ticket: u64,
}

/// This broker is the metadata leader: it plans, on what it has proposed and not yet seen again.
struct Leading {
    term: u64,
    controller: Controller,
    /// Proposals in flight, oldest first, and who waits for them.
    parked: VecDeque<Parked>,
    best_logs: BestLogs,
}

struct Parked {
    ticket: u64,
    records: Vec<MetadataRecord>,
    replies: Vec<Reply>,
}

/// What the metadata log did not take.
struct NotProposed {
    records: Vec<MetadataRecord>,
    replies: Vec<Reply>,
    error: ProposeError,
}

/// An answer that holds once a proposal is committed.
enum Reply {
    /// To a client, who may use at once what it is told of: it is published first.
    Planned(Settle),
    /// To another broker, which waits for its own image. It is told the index of this one.
    ToBroker(Box<dyn FnOnce(Result<u64, ErrorCode>) + Send>),
    ProducerIds(ProducerIdBlock),
    /// To the log: the proposal changes these leaders.
    Elections(Vec<LeaderChange>),
}

impl RunningLoop {
    fn new(given: MetadataLoop, publishing: Publishing) -> RunningLoop {
        RunningLoop {
            publishing,
            given,
            image: Arc::new(MetadataImage::default()),
            leading: None,
            producer_ids: ProducerIds::default(),
            next_ticket: 0,
        }
    }

    fn run(&mut self) -> Result<(), MetadataLoopError> {
        let (events, commands) = (self.given.events.clone(), self.given.commands.clone());
        let (requests, ticks) = match &self.given.members {
            Some(members) => (members.requests.clone(), members.ticks.clone()),
            None => (never(), never()),
        };
        loop {
            select! {
                recv(events) -> event => match event {
                    Ok(event) => self.on_event(event)?,
                    Err(_) if self.given.starter.is_told() => return Ok(()),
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
                recv(ticks) -> _ => self.watch_members(),
            }
        }
    }

    fn on_event(&mut self, event: Event) -> Result<(), MetadataLoopError> {
        match event {
            Event::Committed { index, term, data } => return self.on_committed(index, term, data),
            Event::Leader { term } => self.on_leader(term)?,
            Event::Follower { leader, .. } => self.on_follower(leader),
            Event::Restore { index, data, .. } => self.on_restore(index, &data)?,
            Event::SnapshotWanted { index } => {
                // Entries without data change nothing, so the image is as new as the index.
                let index = self.image.index().max(index);
                self.given.raft.snapshot(index, snapshot::encode(&self.image));
            }
            Event::ProposalDropped { tickets } => self.on_dropped(&tickets),
        }
        Ok(())
    }

    fn on_leader(&mut self, term: u64) -> Result<(), MetadataLoopError> {
        debug!(term, "leads the metadata");
        self.given.metrics.is_controller.set(1);
        let image = Arc::clone(&self.image);
        let controller = Controller::with_config(image, self.given.controller.clone());
        let me = self.given.registration.broker_id;
        let best_logs = BestLogs::new(&self.image, me, self.given.members.as_ref());
        self.leading = Some(Leading { term, controller, parked: VecDeque::new(), best_logs });
        self.bootstrap()?;
        self.register()?;
        if let Some(members) = &mut self.given.members {
            members.begin_to_lead(term, &self.image);
            self.fence_dead();
        }
        Ok(())
    }

    /// Writes a new cluster's first records: its features, then its id.
    fn bootstrap(&mut self) -> Result<(), MetadataLoopError> {
        let controller = &self.leading.as_ref().expect("only a leader bootstraps").controller;
        let mut planned = controller.bootstrap(self.given.registration.cluster_id);
        if planned.records.is_empty() {
            return Ok(());
        }
        if self.given.logs_found > 0 {
            let count = self.given.logs_found;
            return Err(MetadataLoopError::LogsWithoutMetadata { count });
        }
        let seeds = self.given.settings.broker.seeds().map_or(0, |seeds| seeds.len());
        planned.records.extend(controller.store_cluster_defaults(seeds));
        info!(cluster_id = %self.given.registration.cluster_id, "created a new cluster");
        self.propose(planned.records, Vec::new());
        Ok(())
    }

    /// Every start is a new incarnation, so that each partition gets a new leader epoch before it
    /// is served.
    fn register(&mut self) -> Result<(), MetadataLoopError> {
        let controller = &self.leading.as_ref().expect("only a leader registers").controller;
        let ControllerResult { records, response } =
            controller.register_broker(&self.given.registration, &self.given.registration);
        response?;
        self.propose(records, Vec::new());
        Ok(())
    }

    fn on_follower(&mut self, leader: Option<u64>) {
        self.given.metrics.is_controller.set(0);
        if let Some(members) = &mut self.given.members {
            members.end_to_lead(leader);
        }
        if let Some(leading) = self.leading.take() {
            info!(term = leading.term, "no longer leads the metadata");
            leading.parked.into_iter().for_each(|parked| parked.fail(PlanFailure::LeadershipLost));
        }
        self.producer_ids.refuse_all(ErrorCode::NotController);
    }

    /// What was planned on top of a dropped proposal is void too; what came before it stays.
    fn on_dropped(&mut self, tickets: &[u64]) {
        let Some(leading) = &mut self.leading else { return };
        // Those that were voided with an earlier one come back later, after new proposals.
        let is_dropped = |parked: &Parked| tickets.contains(&parked.ticket);
        let Some(kept) = leading.parked.iter().position(is_dropped) else { return };
        let void = leading.parked.split_off(kept);
        let image = Arc::clone(&self.image);
        let reachability = leading.controller.reachability().clone();
        leading.controller = Controller::with_config(image, self.given.controller.clone());
        *leading.controller.reachability_mut() = reachability;
        leading.parked.iter().for_each(|parked| leading.controller.replay_all(&parked.records));
        let dropped = PlanFailure::NotProposed(ErrorCode::NotController);
        void.into_iter().for_each(|parked| parked.fail(dropped));
        self.producer_ids.refuse_all(ErrorCode::NotController);
        if let Err(error) = self.given.raft.resume() {
            error!(%error, "changes of metadata are still dropped");
        }
    }

    /// Applies an entry and all that are ready behind it, publishes once, then answers.
    fn on_committed(
        &mut self,
        index: u64,
        term: u64,
        data: Bytes,
    ) -> Result<(), MetadataLoopError> {
        let (mut last, mut replies, mut next) = (index, Vec::new(), None);
        let mut records = decode(index, &data)?;
        replies.append(&mut self.take_parked(term));
        for _ in 1..ENTRIES_A_PUBLICATION {
            match self.given.events.try_recv() {
                Ok(Event::Committed { index, term, data }) => {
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
        self.follow(image, delta, replies);
        self.given.raft.applied(last);
        next.map_or(Ok(()), |event| self.on_event(event))
    }

    fn on_restore(&mut self, index: u64, data: &Bytes) -> Result<(), MetadataLoopError> {
        let decoded = snapshot::decode(data);
        let image = decoded.map_err(|source| MetadataLoopError::Undecodable { index, source })?;
        info!(index, topics = image.topics().len(), "loaded the metadata from a snapshot");
        let delta = MetadataDelta::between(&self.image, &image);
        self.follow(image, delta, Vec::new());
        self.given.raft.applied(index);
        Ok(())
    }

    /// Who waits for the oldest proposal, if this committed entry is that proposal.
    fn take_parked(&mut self, term: u64) -> Vec<Reply> {
        let Some(leading) = self.leading.as_mut().filter(|leading| leading.term == term) else {
            return Vec::new();
        };
        let parked = leading.parked.pop_front();
        parked.expect("an entry of this leader's term was proposed here").replies
    }

    fn follow(&mut self, image: MetadataImage, delta: MetadataDelta, replies: Vec<Reply>) {
        self.image = Arc::new(image);
        self.follow_defaults(&delta);
        if let Some(members) = &mut self.given.members {
            members.follow(&self.image, &delta);
        }
        let planned = self.answer_brokers(replies);
        if let Some(leading) = &mut self.leading {
            leading.best_logs.follow(&self.image, &delta);
        }
        self.publishing.publish(Arc::clone(&self.image), delta, planned);
        // A node that runs alone has opened its logs only once it has registered.
        if self.given.starter.is_told() {
            self.advance_elections();
        }
    }

    /// What holds for a topic that was given no settings may have been changed.
    fn follow_defaults(&mut self, delta: &MetadataDelta) {
        if !delta.configs.iter().any(|changed| matches!(changed, ConfigResource::Broker(_))) {
            return;
        }
        let me = self.given.registration.broker_id;
        let settings = dynamic_config::effective(&self.given.settings, &self.image, me);
        self.given.controller.topic_defaults = topic_defaults(&settings);
        if let Some(leading) = &mut self.leading {
            leading.controller.set_topic_defaults(self.given.controller.topic_defaults.clone());
        }
    }

    /// Answers all who need not wait until the image is published, and returns the others.
    fn answer_brokers(&mut self, replies: Vec<Reply>) -> Vec<Settle> {
        let mut planned = Vec::new();
        for reply in replies {
            match reply {
                Reply::Planned(settle) => planned.push(settle),
                Reply::ToBroker(settle) => settle(Ok(self.image.index())),
                Reply::ProducerIds(block) => self.producer_ids.refill(block),
                Reply::Elections(changes) => election_log::log_elections(&changes),
            }
        }
        planned
    }

    fn on_command(&mut self, command: Command) {
        match (command, &self.leading) {
            (Command::NextProducerId { reply }, _) => self.next_producer_id(reply),
            (Command::Plan(planning) | Command::ElectBestLogs(planning), None) => {
                planning.refuse(ErrorCode::NotController);
            }
            (Command::ElectBestLogs(planning), Some(_)) => self.start_elections(planning),
            (Command::Plan(planning), Some(leading)) => {
                let (records, settle) = planning.plan(&leading.controller);
                self.propose(records, vec![Reply::Planned(settle)]);
            }
        }
    }

    fn next_producer_id(&mut self, reply: ReplyTo<ProducerId>) {
        if !self.producer_ids.ask(reply) {
            return;
        }
        let me = self.given.registration.broker_id;
        let Some(leading) = &self.leading else {
            let registered = self.image.cluster().broker(me);
            match (&mut self.given.members, registered) {
                (Some(members), Some(registered)) => {
                    members.ask_for_producer_ids(registered.broker_epoch);
                }
                _ => self.producer_ids.refuse_all(ErrorCode::NotController),
            }
            return;
        };
        let registered = leading.controller.image().cluster().broker(me);
        let planned = registered.map(|registered| {
            leading.controller.allocate_producer_ids(me, registered.broker_epoch)
        });
        match planned {
            Some(ControllerResult { records, response: Ok(block) }) => {
                self.propose(records, vec![Reply::ProducerIds(block)]);
            }
            Some(ControllerResult { response: Err(error), .. }) => {
                self.producer_ids.refuse_all(error.error_code());
            }
            None => self.producer_ids.refuse_all(ErrorCode::NotController),
        }
    }

    /// Proposes a plan's records and parks its replies until they are committed. A plan without
    /// records waits for all that it could have seen.
    fn propose(&mut self, records: Vec<MetadataRecord>, replies: Vec<Reply>) {
        self.propose_for(None, records, replies);
    }

    /// Proposes a plan whose records don't show why it changes leaders: `cause` says it.
    fn propose_for(
        &mut self,
        cause: Option<ElectionReason>,
        records: Vec<MetadataRecord>,
        mut replies: Vec<Reply>,
    ) {
        let leading = self.leading.as_mut().expect("only a leader plans");
        // A node that is alone holds no elections.
        if self.given.members.is_some() {
            let changes = leading.controller.image().leader_changes(&records, cause);
            replies.extend((!changes.is_empty()).then_some(Reply::Elections(changes)));
        }
        if records.is_empty() {
            if let Some(parked) = leading.parked.back_mut() {
                return parked.replies.extend(replies);
            }
            let planned = self.answer_brokers(replies);
            return self.publishing.answer(&self.image, planned);
        }
        match self.propose_entry(records, replies) {
            Ok(()) => {}
            Err(NotProposed { records, replies, error: ProposeError::TooLarge { limit, .. } }) => {
                self.propose_in_pieces(records, replies, limit);
            }
            Err(NotProposed { replies, error, .. }) => self.refuse(replies, &error),
        }
    }

    fn propose_entry(
        &mut self,
        records: Vec<MetadataRecord>,
        replies: Vec<Reply>,
    ) -> Result<(), NotProposed> {
        let leading = self.leading.as_mut().expect("only a leader plans");
        let ticket = self.next_ticket;
        self.next_ticket += 1;
        match self.given.raft.propose(leading.term, encode_records(&records), ticket) {
            Ok(()) => {
                leading.controller.replay_all(&records);
                leading.parked.push_back(Parked { ticket, records, replies });
                Ok(())
            }
            Err(error) => Err(NotProposed { records, replies, error }),
        }
    }

    /// A broker that has very many partitions came or went. Each piece is lawful by itself.
    fn propose_in_pieces(
        &mut self,
        records: Vec<MetadataRecord>,
        replies: Vec<Reply>,
        bytes_max: u64,
    ) {
        let mut pieces = cut_records(records, usize::try_from(bytes_max).unwrap_or(usize::MAX));
        let last = pieces.pop().expect("there are records");
        for piece in pieces {
            if let Err(NotProposed { error, .. }) = self.propose_entry(piece, Vec::new()) {
                return self.refuse(replies, &error);
            }
        }
        if let Err(refused) = self.propose_entry(last, replies) {
            self.refuse(refused.replies, &refused.error);
        }
    }

    fn refuse(&mut self, replies: Vec<Reply>, error: &ProposeError) {
        // After a handover the next controller plans the same change again.
        let is_deposed = matches!(error, ProposeError::NotLeader { .. });
        if !is_deposed && replies.iter().all(|reply| matches!(reply, Reply::Elections(_))) {
            error!(%error, "the metadata log does not take a change of brokers");
        }
        let code = propose_error_code(error);
        if replies.iter().any(|reply| matches!(reply, Reply::ProducerIds(_))) {
            self.producer_ids.refuse_all(code);
        }
        replies.into_iter().for_each(|reply| reply.fail(PlanFailure::NotProposed(code)));
    }
}

impl Parked {
    fn fail(self, failure: PlanFailure) {
        self.replies.into_iter().for_each(|reply| reply.fail(failure));
    }
}

impl Reply {
    fn fail(self, failure: PlanFailure) {
        match self {
            Reply::Planned(settle) => settle(Err(failure)),
            Reply::ToBroker(settle) => settle(Err(failure.error_code())),
            Reply::ProducerIds(_) => {} // whoever waits for one is told by the block's owner
            Reply::Elections(_) => {}
        }
    }
}

fn decode(index: u64, data: &Bytes) -> Result<Vec<MetadataRecord>, MetadataLoopError> {
    decode_records(data).map_err(|source| MetadataLoopError::Undecodable { index, source })
}

/// What an administrator is told when metadata cannot be changed here and now.
fn propose_error_code(error: &ProposeError) -> ErrorCode {
    match error {
        ProposeError::NotLeader { .. } => ErrorCode::NotController,
        ProposeError::TooLarge { .. } => ErrorCode::PolicyViolation,
        ProposeError::Full { .. } | ProposeError::Stopped => ErrorCode::RequestTimedOut,
    }
}

#[cfg(test)]
mod tests;
