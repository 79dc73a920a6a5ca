//! The handle through which handlers send requests to the controller on the metadata thread.

use std::sync::{Arc, OnceLock};

use crossbeam::channel::{Sender, TrySendError};
use tidelog_metadata::{
    AlterClientQuota, AlterConfigs, AlterScramCredential, Controller, ControllerError,
    ControllerResult, CreatePartitions, CreatePartitionsResult, CreateTopic, CreateTopicResult,
    DeleteTopicResult, Election, FeatureUpdate, MetadataRecord, Reassignment, ScramResults,
    StoreState, TopicReference, control::acls::AclResults,
};
use tidelog_security::sasl::scram::generate_salt_secret;
use tidelog_types::{
    BrokerId, ErrorCode, ProducerId, Uuid, acl::Acl, acl_filter::AclFilter,
    remote_log::RemoteLogChange, scram_credential::ImportedUser,
};
use tokio::sync::oneshot;

use crate::{
    common::random_uuid,
    metadata::queue_byte_limit::{QueueLimiter, QueuePermit},
};

/// Capacity of the metadata thread's command queue. Further requests get a retriable error.
pub(crate) const COMMANDS_MAX: usize = 1024;
/// The maximum number of topics, settings and other items in all queued requests. A client that
/// disconnects leaves its request in the queue, and may reconnect and send more.
const ITEMS_MAX: usize = 200_000;

/// The sender for a response. An error applies to the whole request.
pub(crate) type ReplyTo<T> = oneshot::Sender<Result<T, ErrorCode>>;

/// Sends a response, unless the client has disconnected.
pub(crate) fn send_reply<T>(reply: ReplyTo<T>, response: Result<T, ErrorCode>) {
    let _ = reply.send(response);
}

/// A command from a handler to the metadata thread.
pub(crate) enum Command {
    Plan(Box<dyn ControllerOperation>),
    /// A plan whose response waits until the partitions that it changes have leaders.
    ElectBestLogs(Box<dyn ControllerOperation>),
    NextProducerId {
        reply: ReplyTo<ProducerId>,
    },
}

/// A request that the controller plans, with its response type erased.
pub(crate) trait ControllerOperation: Send {
    /// Returns the records to propose, and the callback that receives the outcome of the proposal.
    fn plan(self: Box<Self>, controller: &Controller) -> (Vec<MetadataRecord>, Completion);

    /// Fails the request without planning it.
    fn reject(self: Box<Self>, code: ErrorCode);
}

/// Completes a request: with the planned response once its records are committed, else with the
/// error.
pub(crate) type Completion = Box<dyn FnOnce(Result<(), PlanFailure>) + Send>;

/// The reason why a request doesn't get its planned response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PlanFailure {
    /// The request's records never reached the metadata log.
    NotProposed(ErrorCode),
    /// The controller stepped down after proposing the records. The next controller may still
    /// commit them.
    LeadershipLost,
    /// The elections that the plan started have not finished yet. They continue.
    ElectionsPending,
}

/// Receives the failure of a request's plan. The code that decides on a retry needs it, because it
/// can't inspect the handler's encoded response.
pub(crate) type FailureSlot = Arc<OnceLock<PlanFailure>>;

impl PlanFailure {
    /// Returns the error code that the client gets if the request is not retried.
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

/// A queued request: its planning function and its reply channel.
struct QueuedOperation<T, P> {
    plan: P,
    reply: ReplyTo<T>,
    failure_slot: Option<FailureSlot>,
    _permit: Option<QueuePermit>,
}

impl<T, P> ControllerOperation for QueuedOperation<T, P>
where
    T: Send + 'static,
    P: FnOnce(&Controller) -> ControllerResult<T> + Send,
{
    fn plan(self: Box<Self>, controller: &Controller) -> (Vec<MetadataRecord>, Completion) {
        let QueuedOperation { plan, reply, failure_slot, _permit } = *self;
        let ControllerResult { records, response } = plan(controller);
        let report = move |failure: PlanFailure| failure.report(failure_slot.as_ref());
        (
            records,
            Box::new(move |outcome| send_reply(reply, outcome.map(|()| response).map_err(report))),
        )
    }

    fn reject(self: Box<Self>, code: ErrorCode) {
        send_reply(
            self.reply,
            Err(PlanFailure::NotProposed(code).report(self.failure_slot.as_ref())),
        );
    }
}

impl Command {
    /// Fails the command without executing it.
    pub fn reject(self, code: ErrorCode) {
        match self {
            Command::Plan(operation) | Command::ElectBestLogs(operation) => operation.reject(code),
            Command::NextProducerId { reply } => send_reply(reply, Err(code)),
        }
    }
}

/// Takes an operation that decides topics' settings, and queues it now or later.
type SettingsHook = Arc<dyn Fn(Box<dyn ControllerOperation>) + Send + Sync>;

/// A handle for sending commands to the metadata thread.
#[derive(Clone)]
pub(crate) struct ControllerHandle {
    commands: Sender<Command>,
    limiter: Arc<QueueLimiter>,
    /// If set, every request fails with this error code instead of being executed.
    forced_error: Option<ErrorCode>,
    failure_slot: Option<FailureSlot>,
    /// Receives the number of partitions that each plan creates or deletes.
    mutation_counter: Option<Arc<dyn Fn(usize) + Send + Sync>>,
    obeys_topic_policy: bool,
    settings_hook: Option<SettingsHook>,
}

/// The result of a leader election for one partition.
#[derive(Debug)]
pub(crate) struct ElectionResult {
    pub topic: String,
    pub partition: i32,
    pub result: Result<(), ControllerError>,
}

/// The receiver for the response to a [`ControllerHandle`] request.
pub(crate) type ResponseReceiver<T> = oneshot::Receiver<Result<T, ErrorCode>>;

impl ControllerHandle {
    pub fn new(commands: Sender<Command>) -> ControllerHandle {
        ControllerHandle {
            commands,
            limiter: QueueLimiter::new(ITEMS_MAX),
            forced_error: None,
            failure_slot: None,
            mutation_counter: None,
            obeys_topic_policy: true,
            settings_hook: None,
        }
    }

    /// Returns a handle that fails every request with `code`, so that a handler builds its API's
    /// own error response.
    pub fn failing_with(&self, code: ErrorCode) -> ControllerHandle {
        ControllerHandle { forced_error: Some(code), ..self.clone() }
    }

    /// Returns a handle for one request, which reports in `slot` why its plan failed.
    pub fn reporting_to(&self, slot: &FailureSlot) -> ControllerHandle {
        ControllerHandle { failure_slot: Some(Arc::clone(slot)), ..self.clone() }
    }

    /// Returns a handle that reports how many partitions each of its plans creates or deletes.
    pub fn counting_mutations(
        &self,
        counter: impl Fn(usize) + Send + Sync + 'static,
    ) -> ControllerHandle {
        ControllerHandle { mutation_counter: Some(Arc::new(counter)), ..self.clone() }
    }

    /// Returns a handle whose requests `topic.policy` doesn't apply to.
    pub fn without_topic_policy(&self) -> ControllerHandle {
        ControllerHandle { obeys_topic_policy: false, settings_hook: None, ..self.clone() }
    }

    /// Returns a handle that passes its creations of topics and changes of settings to `hook`.
    pub fn with_settings_hook(&self, hook: SettingsHook) -> ControllerHandle {
        ControllerHandle { settings_hook: Some(hook), ..self.clone() }
    }

    /// With `now_ms`, the ids hold that time, so that groups can recognize the topics as new.
    pub fn create_topics(
        &self,
        topics: Vec<CreateTopic>,
        validate_only: bool,
        now_ms: Option<i64>,
    ) -> ResponseReceiver<Vec<CreateTopicResult>> {
        let items =
            topics.iter().map(|topic| 1 + topic.assignments.len() + topic.configs.len()).sum();
        self.plan_as(Self::send_settings, items, move |controller| {
            let mut new_id =
                || now_ms.map_or_else(random_uuid, |ms| random_uuid().with_creation_time(ms));
            controller.create_topics(&topics, validate_only, &mut new_id)
        })
    }

    pub fn delete_topics(
        &self,
        references: Vec<TopicReference>,
    ) -> ResponseReceiver<Vec<DeleteTopicResult>> {
        let items = references.len();
        self.plan(items, move |controller| controller.delete_topics(&references))
    }

    pub fn create_partitions(
        &self,
        topics: Vec<CreatePartitions>,
        validate_only: bool,
    ) -> ResponseReceiver<Vec<CreatePartitionsResult>> {
        let items = topics.iter().map(|t| 1 + t.assignments.as_ref().map_or(0, Vec::len)).sum();
        self.plan(items, move |controller| controller.create_partitions(&topics, validate_only))
    }

    /// Starts or cancels partition reassignments.
    pub fn alter_reassignments(
        &self,
        reassignments: Vec<Reassignment>,
        may_change_factor: bool,
        validate_only: bool,
    ) -> ResponseReceiver<Vec<Result<(), ControllerError>>> {
        let items =
            reassignments.iter().map(|it| 1 + it.replicas.as_ref().map_or(0, Vec::len)).sum();
        self.plan(items, move |controller| {
            let planned = controller.alter_reassignments(&reassignments, may_change_factor);
            if validate_only { ControllerResult::unchanged(planned.response) } else { planned }
        })
    }

    /// Elects leaders for the given partitions, or for all partitions if `None`.
    pub fn elect_leaders(
        &self,
        partitions: Option<Vec<(String, i32)>>,
        election: Election,
    ) -> ResponseReceiver<Vec<ElectionResult>> {
        let items = partitions.as_ref().map_or(1, Vec::len);
        let send = match election {
            Election::Preferred => Self::send_plan,
            Election::Unclean => Self::send_unclean_election,
        };
        self.plan_as(send, items, move |controller| {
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
            let elected = elected.map(|((topic, partition), result)| ElectionResult {
                topic,
                partition,
                result,
            });
            ControllerResult { records, response: elected.collect() }
        })
    }

    pub fn alter_configs(
        &self,
        alterations: Vec<AlterConfigs>,
        validate_only: bool,
    ) -> ResponseReceiver<Vec<Result<(), ControllerError>>> {
        let items = alterations.iter().map(|alterations| 1 + alterations.alteration.len()).sum();
        self.plan_as(Self::send_settings, items, move |controller| {
            controller.alter_configs(&alterations, validate_only)
        })
    }

    pub fn create_acls(&self, acls: Vec<Acl>) -> ResponseReceiver<AclResults<()>> {
        self.plan(acls.len(), move |controller| controller.create_acls(&acls))
    }

    pub fn delete_acls(&self, filters: Vec<AclFilter>) -> ResponseReceiver<AclResults<Vec<Acl>>> {
        self.plan(filters.len(), move |controller| controller.delete_acls(&filters))
    }

    pub fn alter_client_quotas(
        &self,
        entries: Vec<AlterClientQuota>,
        validate_only: bool,
    ) -> ResponseReceiver<Vec<Result<(), ControllerError>>> {
        let items = entries.iter().map(|entry| 1 + entry.changes.len()).sum();
        self.plan(items, move |controller| controller.alter_client_quotas(&entries, validate_only))
    }

    pub fn update_features(
        &self,
        updates: Vec<FeatureUpdate>,
        validate_only: bool,
    ) -> ResponseReceiver<Result<(), ControllerError>> {
        let items = updates.len();
        self.plan(items, move |controller| controller.update_features(&updates, validate_only))
    }

    pub fn alter_scram_credentials(
        &self,
        alterations: Vec<AlterScramCredential>,
    ) -> ResponseReceiver<ScramResults> {
        self.plan(alterations.len(), move |controller| {
            controller.alter_scram_credentials(&alterations, generate_salt_secret())
        })
    }

    pub fn import_scram_users(&self, users: Vec<ImportedUser>) -> ResponseReceiver<ScramResults> {
        self.plan(users.len(), move |it| it.import_scram_users(&users, generate_salt_secret()))
    }

    /// Removes the registration of a broker that is permanently gone.
    pub fn unregister_broker(
        &self,
        broker_id: BrokerId,
    ) -> ResponseReceiver<Result<(), ControllerError>> {
        self.plan(1, move |controller| controller.unregister_broker(broker_id))
    }

    /// Adds a broker's node to the metadata voters, or removes it.
    pub fn set_voter(
        &self,
        broker_id: BrokerId,
        directory_id: Uuid,
        may_vote: bool,
    ) -> ResponseReceiver<Result<(), ControllerError>> {
        self.plan(1, move |controller| match may_vote {
            true => controller.add_voter(broker_id, directory_id),
            false => controller.remove_voter(broker_id, directory_id),
        })
    }

    pub fn commit_remote_logs(
        &self,
        leader: BrokerId,
        changes: Vec<RemoteLogChange>,
    ) -> ResponseReceiver<Vec<Result<(), ErrorCode>>> {
        self.plan(changes.len(), move |controller| controller.commit_remote_logs(leader, &changes))
    }

    /// Replaces the state of the remote store. Responds with false if it is no longer `expected`.
    pub fn replace_store_state(
        &self,
        expected: Option<StoreState>,
        next: StoreState,
    ) -> ResponseReceiver<bool> {
        self.plan(1, move |controller| controller.replace_store_state(expected.as_ref(), next))
    }

    pub fn next_producer_id(&self) -> ResponseReceiver<ProducerId> {
        let (reply, receiver) = oneshot::channel();
        self.send(Command::NextProducerId { reply });
        receiver
    }

    /// Queues a request to be planned. `items` is its size for the queue limit.
    pub fn plan<T: Send + 'static>(
        &self,
        items: usize,
        planning: impl FnOnce(&Controller) -> ControllerResult<T> + Send + 'static,
    ) -> ResponseReceiver<T> {
        self.plan_as(Self::send_plan, items, planning)
    }

    fn plan_as<T: Send + 'static>(
        &self,
        send: fn(&Self, Box<dyn ControllerOperation>),
        items: usize,
        planning: impl FnOnce(&Controller) -> ControllerResult<T> + Send + 'static,
    ) -> ResponseReceiver<T> {
        let counter = self.mutation_counter.clone();
        let obeys_policy = self.obeys_topic_policy;
        let plan = move |controller: &Controller| {
            let planned = match obeys_policy {
                true => planning(controller),
                false => planning(&controller.without_topic_policy()),
            };
            if let Some(counter) = counter {
                counter(planned.records.iter().map(|it| mutated_partitions(controller, it)).sum());
            }
            planned
        };
        let permit = self.limiter.try_acquire(items);
        let is_admitted = permit.is_some();
        let (operation, receiver) = new_operation(plan, permit, self.failure_slot.clone());
        match is_admitted {
            true => send(self, operation),
            false => operation.reject(ErrorCode::RequestTimedOut),
        }
        receiver
    }

    /// Queues an operation that the queue's limit has admitted.
    pub fn send_plan(&self, operation: Box<dyn ControllerOperation>) {
        self.send(Command::Plan(operation));
    }

    fn send_settings(&self, operation: Box<dyn ControllerOperation>) {
        match &self.settings_hook {
            Some(hook) if self.forced_error.is_none() => hook(operation),
            _ => self.send_plan(operation),
        }
    }

    fn send_unclean_election(&self, operation: Box<dyn ControllerOperation>) {
        self.send(Command::ElectBestLogs(operation));
    }

    fn send(&self, command: Command) {
        if let Some(code) = self.forced_error {
            return command.reject(code);
        }
        match self.commands.try_send(command) {
            Ok(()) => {}
            Err(TrySendError::Full(command)) => command.reject(ErrorCode::RequestTimedOut),
            Err(TrySendError::Disconnected(command)) => command.reject(ErrorCode::NotController),
        }
    }
}

/// Returns the number of partitions that a planned record creates or deletes.
fn mutated_partitions(controller: &Controller, record: &MetadataRecord) -> usize {
    match record {
        MetadataRecord::Partition { .. } => 1,
        MetadataRecord::RemoveTopic { topic_id } => {
            controller.image().topics().get_by_id(*topic_id).map_or(0, |it| it.partitions().len())
        }
        _ => 0,
    }
}

/// Creates a planning command and the receiver for its response.
#[cfg(test)]
pub(crate) fn plan<T: Send + 'static>(
    plan: impl FnOnce(&Controller) -> ControllerResult<T> + Send + 'static,
) -> (Command, ResponseReceiver<T>) {
    let (planning, receiver) = new_operation(plan, None, None);
    (Command::Plan(planning), receiver)
}

fn new_operation<T: Send + 'static>(
    plan: impl FnOnce(&Controller) -> ControllerResult<T> + Send + 'static,
    permit: Option<QueuePermit>,
    failure_slot: Option<FailureSlot>,
) -> (Box<dyn ControllerOperation>, ResponseReceiver<T>) {
    let (reply, receiver) = oneshot::channel();
    (Box::new(QueuedOperation { plan, reply, failure_slot, _permit: permit }), receiver)
}

#[cfg(test)]
mod tests {
    use crossbeam::channel::bounded;

    use super::*;

    #[test]
    fn queued_requests_of_disconnected_clients_are_bounded() {
        let (commands, queue) = bounded(COMMANDS_MAX);
        let handle = ControllerHandle::new(commands);
        let send = |count| {
            let topics = vec![CreateTopic::with_defaults("t"); count];
            let mut receiver = handle.create_topics(topics, true, None);
            receiver.try_recv().map(|response| response.map(|_| ()))
        };
        // Each of these clients disconnects before it gets a response.
        assert!(send(100_000).is_err() && send(100_000).is_err(), "they wait");
        assert_eq!(send(1), Ok(Err(ErrorCode::RequestTimedOut)));
        queue.recv().expect("a command").reject(ErrorCode::NotController);
        assert!(send(100_000).is_err(), "there is room again");
        assert_eq!(queue.len(), 2);
    }
}
