//! How a handler asks the metadata thread: one bounded queue, one answer each.

use std::sync::{Arc, OnceLock};

use crossbeam::channel::{Sender, TrySendError};
use tidelog_metadata::{
    AlterConfigs, Controller, ControllerError, ControllerResult, CreatePartitions,
    CreatePartitionsResult, CreateTopic, CreateTopicResult, DeleteTopicResult, Election,
    FeatureUpdate, MetadataRecord, Reassignment, TopicReference,
};
use tidelog_types::{BrokerId, ErrorCode, ProducerId, Uuid};
use tokio::sync::oneshot;

use crate::{
    common::random_uuid,
    metadata::queue_limit::{Place, WaitingRoom},
};

/// Requests that may wait for the metadata thread; more are told to ask again.
pub(crate) const COMMANDS_MAX: usize = 1024;
/// Topics, settings and other things that they may be about together: a client that has gone leaves
/// what it asked for, and comes again.
const ITEMS_MAX: usize = 200_000;

/// Where an answer goes. An error is of the request as a whole.
pub(crate) type ReplyTo<T> = oneshot::Sender<Result<T, ErrorCode>>;

/// Answers, if the client has not gone.
pub(crate) fn tell<T>(reply: ReplyTo<T>, answer: Result<T, ErrorCode>) {
    let _ = reply.send(answer);
}

/// What a handler asks of the metadata thread.
pub(crate) enum Command {
    Plan(Box<dyn Planning>),
    /// A plan whose response waits until the partitions that it changes have leaders.
    ElectBestLogs(Box<dyn Planning>),
    NextProducerId {
        reply: ReplyTo<ProducerId>,
    },
}

/// A request that the controller plans, whatever its answer is made of.
pub(crate) trait Planning: Send {
    /// The records to propose, and who is to be told what became of them.
    fn plan(self: Box<Self>, controller: &Controller) -> (Vec<MetadataRecord>, Settle);

    /// Answers without planning.
    fn refuse(self: Box<Self>, code: ErrorCode);
}

/// Answers a plan: as planned once its records are committed, else with the error.
pub(crate) type Settle = Box<dyn FnOnce(Result<(), PlanFailure>) + Send>;

/// Why a request is not answered as planned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PlanFailure {
    /// Its records never reached the metadata log.
    NotProposed(ErrorCode),
    /// The controller stepped down after proposing them. The next one may still commit them.
    LeadershipLost,
    /// The elections that the plan started have not ended yet. They go on.
    ElectionsPending,
}

/// Receives the failure of a request's plan. The handler's response is opaque to the code that
/// decides about a retry.
pub(crate) type FailureSlot = Arc<OnceLock<PlanFailure>>;

impl PlanFailure {
    /// What the client gets if the request is not retried.
    pub fn error_code(self) -> ErrorCode {
        match self {
            PlanFailure::NotProposed(code) => code,
            PlanFailure::ElectionsPending => ErrorCode::RequestTimedOut,
            PlanFailure::LeadershipLost => ErrorCode::NotController,
        }
    }

    fn report(self, slot: Option<&FailureSlot>) -> ErrorCode {
        if let Some(slot) = slot {
            slot.get_or_init(|| self);
        }
        self.error_code()
    }
}

/// One request: how it is planned, and where its answer goes.
struct Asking<T, P> {
    plan: P,
    reply: ReplyTo<T>,
    failure_slot: Option<FailureSlot>,
    _place: Option<Place>,
}

impl<T, P> Planning for Asking<T, P>
where
    T: Send + 'static,
    P: FnOnce(&Controller) -> ControllerResult<T> + Send,
{
    fn plan(self: Box<Self>, controller: &Controller) -> (Vec<MetadataRecord>, Settle) {
        let Asking { plan, reply, failure_slot, _place } = *self;
        let ControllerResult { records, response } = plan(controller);
        let report = move |failure: PlanFailure| failure.report(failure_slot.as_ref());
        (records, Box::new(move |settled| tell(reply, settled.map(|()| response).map_err(report))))
    }

    fn refuse(self: Box<Self>, code: ErrorCode) {
        tell(self.reply, Err(PlanFailure::NotProposed(code).report(self.failure_slot.as_ref())));
    }
}

impl Command {
    /// Answers without doing it.
    pub fn refuse(self, code: ErrorCode) {
        match self {
            Command::Plan(planning) | Command::ElectBestLogs(planning) => planning.refuse(code),
            Command::NextProducerId { reply } => tell(reply, Err(code)),
        }
    }
}

/// The way to the metadata thread.
#[derive(Clone)]
pub(crate) struct ControllerHandle {
    commands: Sender<Command>,
    room: Arc<WaitingRoom>,
    /// What every request is told instead of being carried out.
    refusal: Option<ErrorCode>,
    failure_slot: Option<FailureSlot>,
}

/// What became of a partition that was to get another leader.
#[derive(Debug)]
pub(crate) struct Elected {
    pub topic: String,
    pub partition: i32,
    pub result: Result<(), ControllerError>,
}

/// What [`ControllerHandle`] gives back at once.
pub(crate) type Asked<T> = oneshot::Receiver<Result<T, ErrorCode>>;

impl ControllerHandle {
    pub fn new(commands: Sender<Command>) -> ControllerHandle {
        ControllerHandle {
            commands,
            room: WaitingRoom::new(ITEMS_MAX),
            refusal: None,
            failure_slot: None,
        }
    }

    /// A handle that refuses everything with a code, so that a handler says so in its API's words.
    pub fn refusing(&self, code: ErrorCode) -> ControllerHandle {
        ControllerHandle { refusal: Some(code), ..self.clone() }
    }

    /// A handle for one request, which reports in `slot` why its plan failed.
    pub fn reporting_to(&self, slot: &FailureSlot) -> ControllerHandle {
        ControllerHandle { failure_slot: Some(Arc::clone(slot)), ..self.clone() }
    }

    pub fn create_topics(
        &self,
        topics: Vec<CreateTopic>,
        validate_only: bool,
    ) -> Asked<Vec<CreateTopicResult>> {
        let items =
            topics.iter().map(|topic| 1 + topic.assignments.len() + topic.configs.len()).sum();
        self.plan(items, move |controller| {
            controller.create_topics(&topics, validate_only, &mut random_uuid)
        })
    }

    pub fn delete_topics(&self, references: Vec<TopicReference>) -> Asked<Vec<DeleteTopicResult>> {
        let items = references.len();
        self.plan(items, move |controller| controller.delete_topics(&references))
    }

    pub fn create_partitions(
        &self,
        topics: Vec<CreatePartitions>,
        validate_only: bool,
    ) -> Asked<Vec<CreatePartitionsResult>> {
        let items = topics.iter().map(|t| 1 + t.assignments.as_ref().map_or(0, Vec::len)).sum();
        self.plan(items, move |controller| controller.create_partitions(&topics, validate_only))
    }

    /// Has partitions move to other brokers.
    pub fn alter_reassignments(
        &self,
        wanted: Vec<Reassignment>,
        may_change_factor: bool,
    ) -> Asked<Vec<Result<(), ControllerError>>> {
        let items = wanted.iter().map(|it| 1 + it.replicas.as_ref().map_or(0, Vec::len)).sum();
        self.plan(items, move |controller| {
            controller.alter_reassignments(&wanted, may_change_factor)
        })
    }

    /// Has other replicas lead: of these partitions, or of all.
    pub fn elect_leaders(
        &self,
        partitions: Option<Vec<(String, i32)>>,
        election: Election,
    ) -> Asked<Vec<Elected>> {
        let items = partitions.as_ref().map_or(1, Vec::len);
        let command = match election {
            Election::Preferred => Command::Plan,
            Election::Unclean => Command::ElectBestLogs,
        };
        self.plan_as(command, items, move |controller| {
            let partitions = partitions.unwrap_or_else(|| {
                let topics = controller.image().topics().iter();
                let all = topics.flat_map(|topic| {
                    (0..topic.partition_count()).map(|number| (topic.name().to_owned(), number))
                });
                all.collect()
            });
            let ControllerResult { records, response } =
                controller.elect_leaders(&partitions, election);
            let elected = partitions.into_iter().zip(response);
            let elected =
                elected.map(|((topic, partition), result)| Elected { topic, partition, result });
            ControllerResult { records, response: elected.collect() }
        })
    }

    pub fn alter_configs(
        &self,
        wanted: Vec<AlterConfigs>,
        validate_only: bool,
    ) -> Asked<Vec<Result<(), ControllerError>>> {
        let items = wanted.iter().map(|wanted| 1 + wanted.alteration.len()).sum();
        self.plan(items, move |controller| controller.alter_configs(&wanted, validate_only))
    }

    pub fn update_features(
        &self,
        updates: Vec<FeatureUpdate>,
        validate_only: bool,
    ) -> Asked<Result<(), ControllerError>> {
        let items = updates.len();
        self.plan(items, move |controller| controller.update_features(&updates, validate_only))
    }

    /// Forgets a broker that will not come back.
    pub fn unregister_broker(&self, broker_id: BrokerId) -> Asked<Result<(), ControllerError>> {
        self.plan(1, move |controller| controller.unregister_broker(broker_id))
    }

    /// Lets a broker's node vote on the metadata, or keeps it from it.
    pub fn set_voter(
        &self,
        broker_id: BrokerId,
        directory_id: Uuid,
        may_vote: bool,
    ) -> Asked<Result<(), ControllerError>> {
        self.plan(1, move |controller| match may_vote {
            true => controller.add_voter(broker_id, directory_id),
            false => controller.remove_voter(broker_id, directory_id),
        })
    }

    pub fn next_producer_id(&self) -> Asked<ProducerId> {
        let (reply, asked) = oneshot::channel();
        self.send(Command::NextProducerId { reply });
        asked
    }

    /// Asks for a plan that is about so many things.
    fn plan<T: Send + 'static>(
        &self,
        items: usize,
        planning: impl FnOnce(&Controller) -> ControllerResult<T> + Send + 'static,
    ) -> Asked<T> {
        self.plan_as(Command::Plan, items, planning)
    }

    fn plan_as<T: Send + 'static>(
        &self,
        command: fn(Box<dyn Planning>) -> Command,
        items: usize,
        planning: impl FnOnce(&Controller) -> ControllerResult<T> + Send + 'static,
    ) -> Asked<T> {
        let place = self.room.enter(items);
        let is_let_in = place.is_some();
        let (planning, asked) = asking(planning, place, self.failure_slot.clone());
        let command = command(planning);
        match is_let_in {
            true => self.send(command),
            false => command.refuse(ErrorCode::RequestTimedOut),
        }
        asked
    }

    fn send(&self, command: Command) {
        if let Some(code) = self.refusal {
            return command.refuse(code);
        }
        match self.commands.try_send(command) {
            Ok(()) => {}
            Err(TrySendError::Full(command)) => command.refuse(ErrorCode::RequestTimedOut),
            Err(TrySendError::Disconnected(command)) => command.refuse(ErrorCode::NotController),
        }
    }
}

/// The command that has the controller plan something, and where the answer will be.
#[cfg(test)]
pub(crate) fn plan<T: Send + 'static>(
    plan: impl FnOnce(&Controller) -> ControllerResult<T> + Send + 'static,
) -> (Command, Asked<T>) {
    let (planning, asked) = asking(plan, None, None);
    (Command::Plan(planning), asked)
}

fn asking<T: Send + 'static>(
    plan: impl FnOnce(&Controller) -> ControllerResult<T> + Send + 'static,
    place: Option<Place>,
    failure_slot: Option<FailureSlot>,
) -> (Box<dyn Planning>, Asked<T>) {
    let (reply, asked) = oneshot::channel();
    (Box::new(Asking { plan, reply, failure_slot, _place: place }), asked)
}

#[cfg(test)]
mod tests {
    use crossbeam::channel::bounded;

    use super::*;

    #[test]
    fn what_clients_that_have_gone_left_behind_is_bounded() {
        let (commands, queue) = bounded(COMMANDS_MAX);
        let handle = ControllerHandle::new(commands);
        let ask = |count| {
            let topics = vec![CreateTopic::with_defaults("t"); count];
            let mut asked = handle.create_topics(topics, true);
            asked.try_recv().map(|answer| answer.map(|_| ()))
        };
        // Each of these clients has gone before it is answered.
        assert!(ask(100_000).is_err() && ask(100_000).is_err(), "they wait");
        assert_eq!(ask(1), Ok(Err(ErrorCode::RequestTimedOut)));
        queue.recv().expect("a command").refuse(ErrorCode::NotController);
        assert!(ask(100_000).is_err(), "there is room again");
        assert_eq!(queue.len(), 2);
    }
}
