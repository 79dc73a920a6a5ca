//! Simulated producers that behave like librdkafka. Several batches are in flight at
//! once, batches sent after a rejected one are still processed, and requests on an abandoned
//! connection may still arrive.

use std::{collections::VecDeque, iter, sync::Arc, time::Duration};

use rand::{Rng as _, rngs::StdRng};
use tidelog_broker::partition::{
    AppendError,
    purgatory::{ProduceWait, ProduceWaiter},
    rejected_batches::{BatchSequence, RejectedBatches},
};
use tidelog_replica::ClientRetries;
use tidelog_types::{
    Acks, Entry, ErrorCode, LeaderEpoch, Offset, ProducerEpoch, ProducerId, TopicIdPartition, Uuid,
};
use tracing::{debug, info};

use crate::{
    consumer::{leader_partition, node_of_process},
    invariants::ClusterModel,
    libc_overrides,
    node::Node,
    planted_bugs::{self, PlantedBug},
    records::BatchId,
    scenario_config::Mode,
    violation::{Check, ensure},
};

/// The maximum number of batches that a producer has in flight.
const IN_FLIGHT_MAX: usize = 5;
/// How long a producer waits for a response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a probe waits for a response before it reconnects.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// The maximum backoff before a rejected batch is retried.
const RETRY_BACKOFF_MAX_MS: u64 = 20;
/// The maximum network latency of a request, in microseconds.
const LATENCY_MAX_US: u64 = 2500;
/// The percentage of requests whose response is delayed behind an earlier request for another
/// partition.
const DELAYED_PERCENT: u32 = 1;
/// The maximum delay of a response that waits behind another partition's request.
const RESPONSE_DELAY_MAX_MS: u64 = 1000;

/// A producer of one partition.
pub struct Producer {
    id: ProducerId,
    partition: TopicIdPartition,
    is_idempotent: bool,
    /// Whether it writes with `acks=1`. It then sends each batch only once.
    has_leader_acks: bool,
    /// The percentage of steps in which the producer creates a batch.
    batch_rate: u32,
    /// The percentage of requests whose response is delayed.
    delayed_percent: u32,
    request_timeout: Duration,
    epoch: ProducerEpoch,
    /// The record that has sequence 0 in this epoch.
    epoch_start: i32,
    /// The unacknowledged batches, in order.
    batches: VecDeque<Batch>,
    next_record: i32,
    batches_created: usize,
    connection: Option<Connection>,
    /// Idle connections to former leaders, which may become leader again.
    idle_connections: Vec<Connection>,
    /// Abandoned connections whose requests may still reach the broker.
    abandoned: Vec<Connection>,
    /// The newest leader epoch that the producer has seen. Like Kafka's clients, it ignores
    /// metadata with an older epoch.
    leader_epoch: LeaderEpoch,
    /// The last time at which the producer received a response or had no request in flight.
    last_response_at: Duration,
    retry_plan: Option<RetryPlan>,
    /// The end of the retry backoff, before which the producer sends nothing.
    backoff_until: Duration,
}

struct Batch {
    /// How many batches the producer created before this one.
    number: usize,
    record: i32,
    count: i32,
    created_at: Duration,
    is_sent: bool,
}

/// The actions that a producer takes after a rejection, once all in-flight requests have responses.
#[derive(Debug, Clone, Copy, Default)]
struct RetryPlan {
    /// Whether to look up the partition's leader again.
    refreshes_leader: bool,
    /// Whether to bump the producer epoch, because the broker saw a gap in the sequence.
    bumps_epoch: bool,
}

/// A connection to one process.
struct Connection {
    process: Uuid,
    /// The requests without a response, in order.
    requests: VecDeque<Request>,
    /// The arrival time of the last request.
    last_at: Duration,
    /// The broker's record of the batches that it rejected on this connection.
    rejected: RejectedBatches,
}

struct Request {
    batch_id: BatchId,
    /// The batch's identity as the broker tracks it for rejections.
    sent: Option<BatchSequence>,
    entry: Entry,
    acks: Acks,
    arrives_at: Duration,
    /// The earliest time of the response. Responses leave in order, and until then one for another
    /// partition is outstanding.
    respond_after: Duration,
    status: RequestStatus,
}

enum RequestStatus {
    InFlight,
    Appended(Arc<ProduceWait>, Offset),
    Rejected(ErrorCode),
}

/// The broker's response for one batch: its base offset, or an error code.
struct BatchResponse {
    batch_id: BatchId,
    outcome: Result<Offset, ErrorCode>,
}

impl Producer {
    /// A producer that writes all the time. Liveness needs less load than safety.
    pub fn new(id: ProducerId, partition: TopicIdPartition, mode: Mode) -> Producer {
        Producer {
            id,
            partition,
            is_idempotent: true,
            has_leader_acks: false,
            batch_rate: if mode == Mode::Safety { 12 } else { 1 },
            delayed_percent: DELAYED_PERCENT,
            request_timeout: REQUEST_TIMEOUT,
            epoch: ProducerEpoch(0),
            epoch_start: 0,
            batches: VecDeque::new(),
            next_record: 0,
            batches_created: 0,
            connection: None,
            idle_connections: Vec::new(),
            abandoned: Vec::new(),
            leader_epoch: LeaderEpoch::NONE,
            last_response_at: Duration::ZERO,
            retry_plan: None,
            backoff_until: Duration::ZERO,
        }
    }

    /// A producer whose retry of a stored batch doubles it. It nearly always has a batch in flight.
    pub fn without_idempotence(id: ProducerId, partition: TopicIdPartition) -> Producer {
        let producer = Producer::new(id, partition, Mode::Safety);
        Producer { is_idempotent: false, batch_rate: 30, delayed_percent: 0, ..producer }
    }

    /// A producer with `acks=1`, without idempotence and without retries.
    pub fn with_leader_acks(id: ProducerId, partition: TopicIdPartition) -> Producer {
        Producer { has_leader_acks: true, ..Producer::without_idempotence(id, partition) }
    }

    /// A new client with one batch. It retries on a new connection until that is acknowledged.
    pub fn probe(id: ProducerId, partition: TopicIdPartition, created_at: Duration) -> Producer {
        Producer {
            batches: [Batch { number: 0, record: 0, count: 1, created_at, is_sent: false }].into(),
            next_record: 1,
            delayed_percent: 0,
            request_timeout: PROBE_TIMEOUT,
            ..Producer::new(id, partition, Mode::Liveness)
        }
    }

    /// Checks that all of the producer's batches are acknowledged.
    ///
    /// # Errors
    /// Names the first unacknowledged record.
    pub fn is_done(&self) -> Result<(), String> {
        let Some(first) = self.batches.front() else { return Ok(()) };
        let (id, partition, record) = (self.id.0, self.partition, first.record);
        Err(format!("producer {id} waits for its record {record} in partition {partition}"))
    }

    /// Handles responses and sends batches. New batches are created only if `has_more` is set.
    pub fn step(
        &mut self,
        nodes: &[Node],
        model: &mut ClusterModel,
        random: &mut StdRng,
        has_more: bool,
    ) {
        let (partition, now) = (self.partition, model.time.now);
        // As with Kafka, a retry is only deduplicated while retention keeps the original.
        self.batches
            .retain(|batch| !model.partitions[&partition].has_expired(self.id, batch.record));
        self.abandoned.retain_mut(|old| {
            let is_served = old.serve(nodes, partition, now).is_some();
            is_served && old.requests.iter().any(Request::is_in_flight)
        });
        let Some(connection) = &mut self.connection else {
            return self.find_leader(nodes, random, now);
        };
        let Some(responses) = connection.serve(nodes, partition, now) else {
            return self.disconnect();
        };
        for response in responses {
            self.last_response_at = now;
            self.on_response(response, model);
        }
        let is_idle = self.connection.as_ref().is_none_or(|to| to.requests.is_empty());
        if is_idle {
            self.last_response_at = now;
        } else if now - self.last_response_at > self.request_timeout {
            return self.disconnect();
        }
        if let Some(after) = self.retry_plan {
            if is_idle {
                self.prepare_retry(after, random, now);
            }
            return;
        }
        if now < self.backoff_until {
            return;
        }
        // A broker remembers only a producer's last five batches, acknowledged ones included.
        let number = self.batches_created;
        let has_room =
            self.batches.front().is_none_or(|first| number < first.number + IN_FLIGHT_MAX);
        if has_more && has_room && random.random_range(0..100) < self.batch_rate {
            let (record, count) = (self.next_record, random.random_range(1..=3));
            self.batches.push_back(Batch {
                number,
                record,
                count,
                created_at: now,
                is_sent: false,
            });
            self.batches_created += 1;
            self.next_record += count;
        }
        self.send(model, random, now);
    }

    /// Drops the connection. The producer doesn't know which in-flight batches were or will be
    /// appended.
    pub fn disconnect(&mut self) {
        self.abandoned.extend(self.connection.take());
        self.retry_sent_batches();
    }

    fn retry_sent_batches(&mut self) {
        if self.has_leader_acks {
            self.batches.retain(|batch| !batch.is_sent);
        }
        self.batches.iter_mut().for_each(|batch| batch.is_sent = false);
    }

    /// Looks up the partition's leader in a random node's metadata, and connects to it.
    fn find_leader(&mut self, nodes: &[Node], random: &mut StdRng, now: Duration) {
        if let Some(after) = self.retry_plan {
            self.prepare_retry(after, random, now);
        }
        self.last_response_at = now;
        let queried = &nodes[random.random_range(0..nodes.len())];
        let Some(running) = queried.running.as_ref().filter(|_| !queried.is_paused(now)) else {
            return;
        };
        let image = running.broker.published();
        let Some(topic) = image.topics().get_by_id(self.partition.topic_id) else { return };
        let Some(known) = topic.partition(self.partition.partition) else { return };
        queried.clock.install(now);
        let is_withheld =
            known.leader == Some(queried.id) && running.broker.may_have_stale_leaders(topic.name());
        if is_withheld || known.leader_epoch < self.leader_epoch {
            return;
        }
        self.leader_epoch = known.leader_epoch;
        let leader = nodes.iter().find(|node| Some(node.id) == known.leader);
        let leader = leader.filter(|node| !node.is_paused(now)); // ApiVersions gets no response
        let process = leader.and_then(|node| Some(node.running.as_ref()?.incarnation_id));
        let Some(process) = process else { return };
        let kept = self.idle_connections.iter().position(|kept| kept.process == process);
        self.connection = Some(match kept {
            Some(kept) => self.idle_connections.swap_remove(kept),
            None => Connection::new(process),
        });
    }

    fn on_response(
        &mut self,
        BatchResponse { batch_id, outcome }: BatchResponse,
        model: &mut ClusterModel,
    ) {
        let record = batch_id.record;
        let code = match outcome {
            Ok(base_offset) => {
                model.committed_log(self.partition).acknowledge(base_offset, batch_id);
                return self.batches.retain(|batch| batch.record != record);
            }
            Err(code) => code, // the batch may still end up in the log
        };
        debug!(producer = self.id.0, record, ?code, "a batch is refused");
        let is_first = self.batches.front().is_some_and(|first| first.record == record);
        let after = self.retry_plan.get_or_insert_default();
        match code {
            ErrorCode::NotEnoughReplicas => {}
            code if code.is_retriable() => after.refreshes_leader = true,
            code => {
                let committed_log = &model.partitions[&self.partition];
                ensure!(
                    Check::Idempotence,
                    model.damage.is_any_lossy() || committed_log.has_expired(self.id, record),
                    "{committed_log}: {batch_id:?} is refused, and nothing before it is \
                     missing: {code:?}"
                );
                after.bumps_epoch |= code == ErrorCode::OutOfOrderSequenceNumber && !is_first;
            }
        }
    }

    /// Schedules all unacknowledged batches to be resent in order after a backoff.
    fn prepare_retry(&mut self, after: RetryPlan, random: &mut StdRng, now: Duration) {
        self.retry_plan = None;
        self.backoff_until =
            now + Duration::from_millis(random.random_range(0..=RETRY_BACKOFF_MAX_MS));
        self.retry_sent_batches();
        if after.bumps_epoch {
            self.epoch.0 += 1;
            self.epoch_start = self.batches.front().map_or(self.next_record, |first| first.record);
            let (producer, epoch, record) = (self.id.0, self.epoch.0, self.epoch_start);
            info!(producer, epoch, record, "a producer begins a new epoch");
        }
        if after.refreshes_leader {
            self.idle_connections.extend(self.connection.take());
        }
    }

    fn send(&mut self, model: &mut ClusterModel, random: &mut StdRng, now: Duration) {
        let Some(connection) = &mut self.connection else { return };
        for batch in self.batches.iter_mut().filter(|batch| !batch.is_sent) {
            let latency = Duration::from_micros(random.random_range(0..=LATENCY_MAX_US));
            connection.last_at = connection.last_at.max(now + latency);
            let is_held_up = random.random_range(0..100) < self.delayed_percent;
            let held_up_ms =
                if is_held_up { random.random_range(0..=RESPONSE_DELAY_MAX_MS) } else { 0 };
            let batch_id = BatchId { producer: self.id, record: batch.record, count: batch.count };
            let sequence = batch.record - self.epoch_start;
            let timestamp_ms = libc_overrides::date_ms(batch.created_at);
            let entry = match self.is_idempotent {
                true => batch_id.entry(self.epoch, sequence, timestamp_ms),
                false => batch_id.entry_without_producer(timestamp_ms),
            };
            model.committed_log(self.partition).send(batch_id, entry.batch_header());
            let sent = BatchSequence::new(self.partition.partition as u64, &entry.batch_header());
            connection.requests.push_back(Request {
                batch_id,
                sent,
                entry,
                acks: if self.has_leader_acks { Acks::Leader } else { planted_bugs::acks() },
                arrives_at: connection.last_at,
                respond_after: connection.last_at + Duration::from_millis(held_up_ms),
                status: RequestStatus::InFlight,
            });
            batch.is_sent = true;
        }
    }
}

impl Connection {
    fn new(process: Uuid) -> Connection {
        let (requests, rejected) = (VecDeque::new(), RejectedBatches::default());
        Connection { process, requests, last_at: Duration::ZERO, rejected }
    }

    /// Plays the broker's side: returns the responses that are ready, then processes the requests
    /// that have arrived, both in order. Returns `None` if the broker's process has ended.
    fn serve(
        &mut self,
        nodes: &[Node],
        partition: TopicIdPartition,
        now: Duration,
    ) -> Option<Vec<BatchResponse>> {
        let node = node_of_process(nodes, self.process)?;
        if node.is_paused(now) {
            return Some(Vec::new());
        }
        node.clock.install(now);
        self.record_late_rejections();
        if planted_bugs::is_enabled(PlantedBug::AcknowledgedByLeader) {
            self.acknowledge_synced(node, partition);
        }
        let responses = iter::from_fn(|| self.next_response(now)).collect();
        let arrived = self.requests.iter_mut().filter(|request| request.is_in_flight());
        for request in arrived.take_while(|request| request.arrives_at <= now) {
            let batch = request.entry.batch_header();
            let may_judge = || {
                leader_partition(node, partition)
                    .is_none_or(|log| log.ignores_earlier_rejection(&batch))
            };
            let refusal = request.sent.and_then(|sent| self.rejected.check(&sent, may_judge));
            let refusal = refusal.filter(|_| !planted_bugs::is_enabled(PlantedBug::Overtaken));
            let judged = refusal.map_or_else(|| request.try_append(node, partition), Err);
            match judged {
                Ok(Some(appended)) => request.status = appended,
                Ok(None) => break, // no WAL memory: the connection waits
                Err(code) => {
                    request.sent.iter().for_each(|sent| self.rejected.record(sent, code));
                    request.status = RequestStatus::Rejected(code);
                }
            }
        }
        Some(responses)
    }

    /// Completes the requests whose batches the leader has synced, whatever its followers have.
    fn acknowledge_synced(&mut self, node: &Node, partition: TopicIdPartition) {
        let Some(leader) = leader_partition(node, partition) else { return };
        for request in &mut self.requests {
            if let RequestStatus::Appended(wait, base_offset) = &mut request.status
                && *base_offset < leader.log().durable_end_offset()
            {
                *wait = ProduceWait::new(1);
                ProduceWaiter { wait: Arc::clone(wait), slot: 0 }.complete(ErrorCode::None);
            }
        }
    }

    /// Records appended batches that failed later. The log may be truncated, and this broker may
    /// become leader again before the next batch arrives.
    fn record_late_rejections(&mut self) {
        for request in &mut self.requests {
            let RequestStatus::Appended(wait, _) = &request.status else { continue };
            let code = wait.outcome(0);
            if wait.is_complete() && code != ErrorCode::None {
                request.status = RequestStatus::Rejected(code);
                request.sent.iter().for_each(|sent| self.rejected.record(sent, code));
            }
        }
    }

    /// Returns the response to the oldest request, once its outcome is known and its delay has
    /// passed.
    fn next_response(&mut self, now: Duration) -> Option<BatchResponse> {
        let is_in_turn = |first: &mut Request| first.respond_after <= now && first.is_complete();
        let Request { batch_id, status, .. } = self.requests.pop_front_if(is_in_turn)?;
        let outcome = match status {
            RequestStatus::Appended(_, base_offset) => Ok(base_offset),
            RequestStatus::Rejected(code) => Err(code),
            RequestStatus::InFlight => unreachable!("a completed request is still in flight"),
        };
        Some(BatchResponse { batch_id, outcome })
    }
}

impl Request {
    fn is_in_flight(&self) -> bool {
        matches!(self.status, RequestStatus::InFlight)
    }

    fn is_complete(&self) -> bool {
        match &self.status {
            RequestStatus::InFlight => false,
            RequestStatus::Appended(wait, _) => wait.is_complete(),
            RequestStatus::Rejected(_) => true,
        }
    }

    fn try_append(
        &self,
        node: &Node,
        partition: TopicIdPartition,
    ) -> Result<Option<RequestStatus>, ErrorCode> {
        self.append(node, partition).map_err(|error| error.error_code())
    }

    fn append(
        &self,
        node: &Node,
        partition: TopicIdPartition,
    ) -> Result<Option<RequestStatus>, AppendError> {
        let running = node.running.as_ref().expect("the simulated node must be running");
        let partition = leader_partition(node, partition).ok_or(AppendError::NotLeader)?;
        let bytes = self.entry.memory_bytes();
        let Some(mut reservation) = running.wal.wal().try_reserve(bytes)? else {
            return Ok(None);
        };
        let wait = ProduceWait::new(1);
        let waiter = ProduceWaiter { wait: Arc::clone(&wait), slot: 0 };
        let entry = self.entry.clone();
        // The planted bug needs both of the broker's protections to be off.
        let retries = match planted_bugs::is_enabled(PlantedBug::Overtaken) {
            true => ClientRetries::Unreliable,
            false => ClientRetries::InOrder,
        };
        let placed = partition.append_from_client(
            entry,
            self.acks,
            retries,
            Some(waiter),
            &mut reservation,
        )?;
        Ok(Some(RequestStatus::Appended(wait, placed.base_offset)))
    }
}
