//! Handles Fetch: reads the partitions, waits if there is too little data, and responds.
//!
//! One state machine does all of this. A round reads the partitions in order, and may pause for
//! those whose batches are on disk. Between rounds the request waits for its partitions to change.
//! An incremental fetch reads only changed partitions, so idle ones cost a long poll nothing.
//!
//! Records reserve memory from the reply budget before they are read. A request that is not next on
//! its connection holds no reservation and never reads from disk.

mod read_access;
mod read_pass;
mod requested_partitions;

use std::{
    mem,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::{Duration, Instant},
};

use bytes::Bytes;
use tidelog_net::{CloseReason, Handled, PendingReply, Reply, ReplyBudget};
use tidelog_protocol::{
    Outgoing, RequestError,
    fetch::{FetchPartition, FetchRequest, FetchResponse, FetchTopicResponse},
};
use tidelog_types::ErrorCode;

use self::{
    read_pass::ReadRound,
    requested_partitions::{FetchScope, WaitRegistration},
};
use crate::{
    api::{
        broker::Broker,
        pending_reply::timeout,
        request_context::RequestContext,
        routing::{leader_hints, replica_selector::ReplicaSelector, silent_brokers},
    },
    metrics::topics::is_fetch_failure,
    partition::{Partition, replica_manager::LookupError},
    remote_store::LoadWait,
};

/// The cap on `max_wait_ms`. A client that requested more gets an empty response and fetches again.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// The minimum time that a fetch waits for reply memory, even with a shorter `max_wait_ms`. An
/// empty response while records are available would make the client retry immediately.
const MEMORY_WAIT: Duration = Duration::from_millis(100);
/// The maximum number of session partitions that a request reads before it is next on its
/// connection. The request doesn't list them, so its response may be thousands of times its size.
const IMPLICIT_PARTITIONS_MAX: usize = 1000;
/// The first version whose clients know `KAFKA_STORAGE_ERROR` (KIP-112). Older clients would fail
/// on it, so they get `NOT_LEADER_OR_FOLLOWER`, as in Kafka.
const STORAGE_ERROR_FROM: i16 = 6;

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request = FetchRequest::decode(context.version(), body)?;
    // kafka-go, and clients without a network thread, read only while the application polls.
    context.connection().info.allow_read_pauses();
    let (scope, wanted) = match FetchScope::of(broker, &context, &request) {
        Ok(found) => found,
        Err(error) => {
            let failed = FetchResponse::failed(error.error_code());
            let outgoing = encode(broker, &context, failed);
            return Ok(Handled::Reply(Reply::Ready(outgoing)));
        }
    };
    let mut fetch = Fetch::new(broker, context, &request, scope, wanted);
    if fetch.scope.implicit_len() > IMPLICIT_PARTITIONS_MAX {
        fetch.is_next = true; // true by the time that the reply is polled
        return Ok(Handled::Reply(Reply::Pending(Box::new(fetch))));
    }
    // If the reply is pending, the connection polls it again with a real waker.
    let polled = fetch.poll(&mut Context::from_waker(Waker::noop()));
    fetch.is_next = true; // true by the time that the reply is polled again
    Ok(match polled {
        Poll::Ready(outgoing) => Handled::Reply(Reply::Ready(outgoing)),
        Poll::Pending => Handled::Reply(Reply::Pending(Box::new(fetch))),
    })
}

/// A Fetch request in progress.
struct Fetch {
    broker: Arc<Broker>,
    context: RequestContext,
    limits: FetchLimits,
    replies: Arc<ReplyBudget>,
    /// The consumer's replica preference, for follower fetching.
    nearby: ReplicaSelector,
    connection_id: u64,
    /// Whether this is the next reply on its connection. Only then may it hold shared reply memory.
    is_next: bool,
    scope: FetchScope,
    targets: Vec<FetchTarget>,
    state: FetchPhase,
    /// When the wait for records ends. `None` once it has passed: the response then has whatever is
    /// available.
    deadline: Option<Instant>,
    /// When the wait for reply memory ends, if that is after `deadline`. `None` once it has passed.
    memory_deadline: Option<Instant>,
    waker: Waker,
}

/// The client's fetch limits, capped by this broker's settings and the client's quota.
#[derive(Debug, Clone, Copy)]
struct FetchLimits {
    min_bytes: usize,
    max_bytes: usize,
    read_committed: bool,
    /// Whether the client is over its quota, and so gets no records.
    is_throttled: bool,
}

struct FetchTarget {
    partition: Result<Arc<Partition>, LookupError>,
    request: FetchPartition,
    /// Whether the partition existed when the request arrived but doesn't any more.
    is_gone: bool,
}

impl FetchTarget {
    /// Returns whether the partition doesn't exist for this client, and didn't when the request
    /// arrived.
    fn is_unknown(&self) -> bool {
        use LookupError::{Duplicate, Unauthorized, Unknown, UnknownId};
        !self.is_gone
            && matches!(self.partition, Err(Unknown | UnknownId | Duplicate | Unauthorized))
    }
}

enum FetchPhase {
    /// The next round is about to start.
    Idle,
    Reading(ReadRound),
    /// Waits for new records, and for any loads from the remote store.
    Waiting(WaitRegistration, Option<LoadWait>),
    Done,
}

impl Fetch {
    fn new(
        broker: &Arc<Broker>,
        context: RequestContext,
        request: &FetchRequest,
        scope: FetchScope,
        targets: Vec<FetchTarget>,
    ) -> Fetch {
        let fetch_max_bytes = broker.settings.broker.fetch_max_bytes;
        let limits = FetchLimits::of(request, fetch_max_bytes);
        let wait = timeout(request.max_wait_ms).min(WAIT_MAX);
        let deadline = context.started().checked_add(wait).filter(|_| !wait.is_zero());
        let memory_deadline =
            context.started().checked_add(MEMORY_WAIT).filter(|_| wait < MEMORY_WAIT);
        let connection = &context.connection().info;
        Fetch {
            limits,
            replies: Arc::clone(&connection.replies),
            nearby: ReplicaSelector::of(broker, &context, request),
            connection_id: connection.id,
            broker: Arc::clone(broker),
            context,
            is_next: false,
            scope,
            targets,
            state: FetchPhase::Idle,
            deadline,
            memory_deadline,
            waker: Waker::noop().clone(),
        }
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Outgoing> {
        self.waker.clone_from(context.waker());
        loop {
            match mem::replace(&mut self.state, FetchPhase::Done) {
                FetchPhase::Idle => match self.scope.begin_round(&self.broker, &self.context) {
                    Ok(wanted) => {
                        self.targets = wanted.unwrap_or_else(|| mem::take(&mut self.targets));
                        // Other fetches may have used up the quota while this one waited.
                        self.limits.restrict(self.context.fetch_allowance());
                        let round =
                            ReadRound::new(&self.replies, self.connection_id, self.targets.len());
                        self.state = FetchPhase::Reading(round);
                    }
                    Err(_) => return Poll::Ready(self.encode(self.scope.superseded_response())),
                },
                FetchPhase::Reading(mut round) => {
                    if self.read(&mut round, context).is_pending() {
                        // Only the next reply may keep its round, because a round holds shared
                        // reply memory.
                        self.state = if self.is_next {
                            FetchPhase::Reading(round)
                        } else {
                            FetchPhase::Idle
                        };
                        return Poll::Pending;
                    }
                    self.broker.metrics.fetch.partition_reads.inc_by(round.responses.len() as u64);
                    if self.can_respond(&round) {
                        return Poll::Ready(self.finish(round));
                    }
                    let missing = self.limits.min_bytes.saturating_sub(round.bytes) as u64;
                    let wait = self.scope.wait(&mut self.targets, &round, missing);
                    let waiting = |wait| FetchPhase::Waiting(wait, round.remote_loads.take());
                    self.state = wait.map_or(FetchPhase::Idle, waiting);
                }
                FetchPhase::Waiting(wait, loads) => {
                    let has_loaded = loads.as_ref().is_some_and(|it| it.poll(context).is_ready());
                    if !has_loaded && self.scope.poll(&wait, context).is_pending() {
                        self.state = FetchPhase::Waiting(wait, loads);
                        return Poll::Pending;
                    }
                    self.state = FetchPhase::Idle;
                }
                FetchPhase::Done => unreachable!("a completed response must not be polled again"),
            }
        }
    }

    /// Waiting can't fill a response that a limit has cut short, so that one needs no `min_bytes`.
    /// An empty one still waits, or its client would retry in a tight loop.
    fn can_respond(&self, round: &ReadRound) -> bool {
        self.deadline.is_none()
            || round.is_urgent
            || round.bytes >= self.limits.min_bytes
            || (round.has_more && round.bytes > 0)
            || self.scope.are_all_unknown(&self.targets)
    }

    fn finish(&self, mut round: ReadRound) -> Outgoing {
        round.withhold_unconfirmed_ends(self.deadline.is_none(), self.limits.read_committed);
        self.broker.metrics.fetch.partition_requests.inc_by(round.responses.len() as u64);
        let response = self.scope.response(&self.broker, &self.targets, round);
        let Ok(mut response) = response else {
            return self.encode(self.scope.superseded_response());
        };
        let in_session = || self.scope.session_partition();
        silent_brokers::hint_fetch(&self.broker, &self.context, &mut response, in_session);
        self.encode(response)
    }

    fn encode(&self, response: FetchResponse) -> Outgoing {
        encode(&self.broker, &self.context, response)
    }
}

impl PendingReply for Fetch {
    fn poll_reply(&mut self, context: &mut Context<'_>) -> Poll<Result<Outgoing, CloseReason>> {
        self.poll(context).map(Ok)
    }

    fn deadline(&self) -> Option<Instant> {
        self.deadline.or(self.memory_deadline)
    }

    fn expire(&mut self) -> Poll<Result<Outgoing, CloseReason>> {
        if self.deadline.take().is_none() {
            self.memory_deadline = None;
        }
        if matches!(self.state, FetchPhase::Waiting(..)) {
            self.state = FetchPhase::Idle;
        }
        let waker = self.waker.clone();
        self.poll(&mut Context::from_waker(&waker)).map(Ok)
    }

    fn on_shutdown(&mut self) {
        self.deadline = self.deadline.map(|_| self.context.started());
        self.memory_deadline = None;
    }
}

impl FetchLimits {
    fn of(request: &FetchRequest, fetch_max_bytes: i32) -> FetchLimits {
        let bytes = |count: i32| usize::try_from(count).unwrap_or(0);
        let max_bytes = bytes(request.max_bytes).min(bytes(fetch_max_bytes));
        let min_bytes = bytes(request.min_bytes).min(max_bytes);
        let read_committed = request.read_committed;
        FetchLimits { min_bytes, max_bytes, read_committed, is_throttled: false }
    }

    /// Lowers the limits to what the client's quota allows, if it has one.
    fn restrict(&mut self, allowance: Option<usize>) {
        let Some(allowance) = allowance else { return };
        self.max_bytes = self.max_bytes.min(allowance);
        self.min_bytes = self.min_bytes.min(allowance);
        self.is_throttled |= allowance == 0;
    }
}

fn encode(broker: &Broker, context: &RequestContext, mut response: FetchResponse) -> Outgoing {
    context.error(&broker.metrics, response.error_code);
    let mut bytes = 0;
    for partition in response.topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
        partition.error_code = code_for_version(context.version(), partition.error_code);
        context.error(&broker.metrics, partition.error_code);
        bytes += partition.records.len() as u64;
    }
    broker.metrics.fetch.bytes.inc_by(bytes);
    count_errors_by_topic(broker, &response);
    response.throttle_time_ms = context.throttle_fetch(bytes);
    leader_hints::hint_fetch(broker, context, &mut response);
    let outgoing = response.encode(context.version(), context.header.correlation_id);
    context.finish(&broker.metrics, outgoing)
}

fn count_errors_by_topic(broker: &Broker, response: &FetchResponse) {
    for FetchTopicResponse { topic, partitions } in &response.topics {
        let errors = partitions.iter().filter(|it| it.error_code != ErrorCode::None).count();
        if errors > 0
            && let Ok(topic) = broker.replicas.topics().find(topic)
        {
            let failures = partitions.iter().filter(|it| is_fetch_failure(it.error_code)).count();
            topic.counters.fetch_failed(errors as u64, failures as u64);
            broker.metrics.fetch.failures.inc_by(failures as u64);
        }
    }
}

/// Maps an error code to one that a client of this version understands.
fn code_for_version(version: i16, code: ErrorCode) -> ErrorCode {
    match code {
        ErrorCode::KafkaStorageError if version < STORAGE_ERROR_FROM => {
            ErrorCode::NotLeaderOrFollower
        }
        code => code,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_clients_get_not_leader_instead_of_a_storage_error() {
        use ErrorCode::{KafkaStorageError, NotLeaderOrFollower, OffsetOutOfRange};
        for (version, code, expected) in [
            (5, KafkaStorageError, NotLeaderOrFollower),
            (6, KafkaStorageError, KafkaStorageError),
            (5, OffsetOutOfRange, OffsetOutOfRange),
        ] {
            assert_eq!(code_for_version(version, code), expected, "v{version}");
        }
    }
}
