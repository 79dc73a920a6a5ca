//! One process of a copier: a transactional producer that behaves like Java's, with one request in
//! flight.
//!
//! Each transaction copies the next records of some inputs to their outputs, and commits the
//! inputs' offsets. An input is only a count: a record's number decides its key and value.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use rand::{Rng as _, seq::IteratorRandom as _};
use tidelog_broker::TxnOffsetCommit;
use tidelog_coordinator::{
    GroupResponse, partition_for,
    transaction::{
        TransactionRequest, TransactionResponse,
        request::{AddPartitions, ConnectionNumber, EndTxn, InitProducerId},
    },
};
use tidelog_types::{
    ErrorCode, Offset, ProducerId, TopicIdPartition, Uuid,
    transaction_messages::{ProducerIdAndEpoch, TransactionResult, TransactionVersion},
};
use tracing::debug;

use super::{
    ClientContext,
    call::{Call, CallResult, Request, Response},
    late_requests::LateEffect,
    offsets::{self, OffsetFetch, SHARED_INPUT, offsets_partition},
};
use crate::{
    libc_overrides,
    planted_bugs::transactions::early_end_txn_response,
    records::BatchId,
    transactions::{CopierId, STATE_TOPIC, TransactionNumber, model::partition_name},
};

/// The maximum network latency of a request.
const LATENCY_MAX: Duration = Duration::from_micros(2500);
/// The share of requests whose connection breaks, and that arrive late.
const LATE_SHARE: f64 = 0.02;
/// The maximum delay of a late request.
const LATE_DELAY_MAX: Duration = Duration::from_millis(400);
/// The maximum backoff before a retry.
const BACKOFF_MAX: Duration = Duration::from_millis(20);
/// The share of transactions that the application aborts.
const ABORT_SHARE: f64 = 0.2;
/// The share of failed writes after which the producer aborts instead of retrying.
const GIVE_UP_SHARE: f64 = 0.3;

/// A process with a copier's transactional id.
pub struct TransactionalProducer {
    copier: CopierId,
    /// Distinguishes this process from all others.
    number: usize,
    version: TransactionVersion,
    pub timeout: Duration,
    /// `None` until InitProducerId has succeeded.
    producer: Option<ProducerIdAndEpoch>,
    /// The next sequence for each output, in this epoch.
    sequences: BTreeMap<TopicIdPartition, i32>,
    /// The committed offset of each output's input, where it is known.
    positions: BTreeMap<TopicIdPartition, i32>,
    transaction: Option<Transaction>,
    /// The requests to send, in order. The first one may be in flight.
    steps: VecDeque<Step>,
    call: Option<Call>,
    /// The connection to the transaction coordinator.
    connection: Option<(Uuid, ConnectionNumber)>,
    /// The producer sends nothing before this time.
    idle_until: Duration,
    /// When the last transaction that this process committed began.
    pub last_commit_began_at: Option<Duration>,
    /// Set once a newer process has the transactional id.
    pub is_fenced: bool,
}

struct Transaction {
    number: TransactionNumber,
    began_at: Duration,
    /// The offset that each output's input reaches if the transaction commits.
    positions: BTreeMap<TopicIdPartition, i32>,
}

#[derive(Debug, Clone)]
enum Step {
    InitProducerId,
    /// Fetches the offsets of these outputs' inputs.
    OffsetFetch(Vec<TopicIdPartition>, OffsetFetch),
    /// AddPartitionsToTxn or AddOffsetsToTxn.
    Add(Vec<TopicIdPartition>),
    /// Sends a batch, which can't get an offset below `earliest`.
    Produce {
        output: TopicIdPartition,
        batch: BatchId,
        earliest: Offset,
    },
    TxnOffsetCommit(Vec<(i32, Offset)>),
    EndTxn(TransactionResult),
}

impl TransactionalProducer {
    pub fn new(
        copier: CopierId,
        number: usize,
        version: TransactionVersion,
        timeout: Duration,
    ) -> TransactionalProducer {
        TransactionalProducer {
            copier,
            number,
            version,
            timeout,
            producer: None,
            sequences: BTreeMap::new(),
            positions: BTreeMap::new(),
            transaction: None,
            steps: [Step::InitProducerId].into(),
            call: None,
            connection: None,
            idle_until: Duration::ZERO,
            last_commit_began_at: None,
            is_fenced: false,
        }
    }

    /// Handles a response, and sends the next request. Returns whether it has sent one.
    pub fn step(&mut self, context: &mut ClientContext<'_>) -> bool {
        let now = context.model.time.now;
        if self.call.is_some() {
            self.receive(context);
        }
        if self.call.is_some() || self.is_fenced || now < self.idle_until {
            return false;
        }
        if self.steps.is_empty() {
            self.begin(context);
        }
        self.send(context)
    }

    /// Makes the producer send nothing before this time.
    pub fn stall(&mut self, until: Duration) {
        self.idle_until = until;
    }

    /// Closes the connection of the request in flight, which may still take effect.
    pub fn disconnect(&mut self, context: &mut ClientContext<'_>) {
        let Some(call) = self.call.take() else { return };
        let effect = match (&self.steps[0], &self.transaction) {
            (Step::Produce { output, earliest, .. }, _) => LateEffect::Batch(*output, *earliest),
            (Step::TxnOffsetCommit(_) | Step::EndTxn(_), Some(transaction))
                if self.version == TransactionVersion::V1 =>
            {
                LateEffect::NextTransaction(transaction.number)
            }
            _ => LateEffect::None,
        };
        self.connection = None;
        context.shared.late_requests.push(call, effect, context.model);
    }

    /// Plans the next transaction, or first an OffsetFetch if it needs one.
    fn begin(&mut self, context: &mut ClientContext<'_>) {
        let all: Vec<TopicIdPartition> = context.model.partitions.keys().copied().collect();
        if all.iter().any(|output| !self.positions.contains_key(output)) {
            let since = context.model.transactions.offsets.revision();
            let fetch = OffsetFetch { since, require_stable: true };
            return self.steps.push_back(Step::OffsetFetch(all, fetch));
        }
        let count = context.random.random_range(1..=all.len());
        let outputs = all.into_iter().choose_multiple(context.random, count);
        let is_v1 = self.version == TransactionVersion::V1;
        let mut positions = BTreeMap::new();
        let mut offsets = vec![(SHARED_INPUT, Offset(context.shared.next_number()))];
        for output in outputs {
            let mut record = self.positions[&output];
            let earliest = context.model.partitions[&output].committed_end;
            self.steps.extend(is_v1.then(|| Step::Add(vec![output])));
            for _ in 0..context.random.random_range(1..=2) {
                let count = context.random.random_range(1..=3);
                let batch = BatchId { producer: self.copier.author(), record, count };
                self.steps.push_back(Step::Produce { output, batch, earliest });
                record += count;
            }
            positions.insert(output, record);
            offsets.push((context.shared.input(self.copier, output), Offset(record.into())));
        }
        let group = offsets_partition(context.model.metadata());
        self.steps.extend(is_v1.then(|| Step::Add(vec![group])));
        self.steps.push_back(Step::TxnOffsetCommit(offsets));
        let mut result = TransactionResult::Commit;
        if context.random.random_bool(ABORT_SHARE) {
            // Only version 2 can abort a transaction that has no partition yet.
            self.steps.truncate(context.random.random_range(is_v1.into()..=self.steps.len()));
            result = TransactionResult::Abort;
        }
        self.steps.push_back(Step::EndTxn(result));
        let producer = self.producer.expect("the producer must have completed InitProducerId");
        let number = context.model.transactions.clients.begin(self.copier, producer, self.version);
        self.transaction =
            Some(Transaction { number, began_at: context.model.time.now, positions });
    }

    fn send(&mut self, context: &mut ClientContext<'_>) -> bool {
        let Some(destination) = self.destination(context) else {
            self.abort();
            return false;
        };
        let Some(process) = context.leader_of(destination) else { return false };
        let request = self.request(process, context);
        let ends_in_v1 =
            self.version == TransactionVersion::V1 && matches!(self.steps[0], Step::EndTxn(_));
        let is_delayed = ends_in_v1 && std::mem::take(&mut context.shared.delays_end_txn);
        let is_late = is_delayed || context.has_faults && context.random.random_bool(LATE_SHARE);
        let delay = context.delay_up_to(if is_late { LATE_DELAY_MAX } else { LATENCY_MAX });
        self.call = Some(Call::new(process, request, context.model.time.now + delay));
        if is_late {
            self.disconnect(context);
            self.on_error(ErrorCode::NetworkException, context);
        }
        true
    }

    /// Returns the partition whose leader gets the next request, unless the transaction must abort:
    /// its topic was deleted, or retention may have deleted a batch that it would send again.
    fn destination(&self, context: &ClientContext<'_>) -> Option<TopicIdPartition> {
        let metadata = context.model.metadata();
        let exists = |id: &TopicIdPartition| metadata.topics().partition(*id).is_some();
        match &self.steps[0] {
            Step::Produce { output, earliest, .. } => {
                let log = context.model.partitions.get(output)?;
                (log.log_start_offset <= *earliest).then_some(*output)
            }
            Step::OffsetFetch(..) | Step::TxnOffsetCommit(_) => Some(offsets_partition(metadata)),
            Step::Add(partitions) if !partitions.iter().all(exists) => None,
            Step::InitProducerId | Step::Add(_) | Step::EndTxn(_) => {
                let topic = metadata.topics().get(STATE_TOPIC).expect("the topic must exist");
                let id = self.copier.transactional_id();
                let partition = partition_for(&id, topic.partition_count());
                Some(TopicIdPartition { topic_id: topic.topic_id(), partition })
            }
        }
    }

    fn request(&mut self, process: Uuid, context: &mut ClientContext<'_>) -> Request {
        let (copier, version) = (self.copier, self.version);
        let transactional_id = copier.transactional_id();
        let producer = self.producer.unwrap_or(ProducerIdAndEpoch::NONE);
        let to_coordinator = |request| Request::Coordinator(copier, request);
        match self.steps[0].clone() {
            Step::InitProducerId => {
                to_coordinator(TransactionRequest::InitProducerId(InitProducerId {
                    transactional_id,
                    timeout_ms: self.timeout.as_millis() as i32,
                    expected: self.producer,
                    unused_producer_id: ProducerId(context.shared.next_number()),
                }))
            }
            Step::OffsetFetch(outputs, fetch) => {
                let inputs = outputs.iter().map(|output| context.shared.input(copier, *output));
                Request::Group(fetch.request(&inputs.collect::<Vec<_>>()))
            }
            Step::Add(partitions) => {
                let named = |id| (partition_name(id, context.model.metadata()), id.topic_id);
                to_coordinator(TransactionRequest::AddPartitions(AddPartitions {
                    transactional_id,
                    producer,
                    partitions: partitions.into_iter().map(named).collect(),
                    version,
                    verify_only: false,
                    connection: Some(self.connect(process, context)),
                }))
            }
            Step::Produce { output, batch, .. } => self.produce(output, batch, context),
            Step::TxnOffsetCommit(offsets) => {
                let (metadata, note) = (context.model.metadata(), self.current().0.to_string());
                Request::TxnOffsetCommit(TxnOffsetCommit {
                    transactional_id,
                    producer,
                    version,
                    commit: offsets::commit(&offsets, &note, metadata),
                })
            }
            Step::EndTxn(result) => {
                if result == TransactionResult::Commit {
                    context.model.transactions.clients.request_commit(self.current());
                }
                to_coordinator(TransactionRequest::EndTxn(EndTxn {
                    transactional_id,
                    producer,
                    result,
                    version,
                    connection: Some(self.connect(process, context)),
                    unused_producer_id: Some(ProducerId(context.shared.next_number())),
                }))
            }
        }
    }

    fn produce(
        &self,
        output: TopicIdPartition,
        batch: BatchId,
        context: &mut ClientContext<'_>,
    ) -> Request {
        let transaction =
            self.transaction.as_ref().expect("the producer must have an open transaction");
        let producer = self.producer.expect("the producer must have completed InitProducerId");
        let sequence = self.sequences.get(&output).copied().unwrap_or(0);
        let timestamp_ms = libc_overrides::date_ms(transaction.began_at);
        let entry = batch.transactional_entry(producer, sequence, timestamp_ms);
        context.model.committed_log(output).send(batch, entry.batch_header());
        context.model.transactions.send(output, &entry.batch_header(), transaction.number, batch);
        Request::Produce(self.copier, self.version, output, entry)
    }

    /// Returns the number of the connection to this coordinator, and opens one if necessary.
    fn connect(&mut self, process: Uuid, context: &mut ClientContext<'_>) -> ConnectionNumber {
        self.connection.take_if(|(connected, _)| *connected != process);
        let open = || (process, ConnectionNumber(context.shared.next_number() as u64));
        self.connection.get_or_insert_with(open).1
    }

    fn receive(&mut self, context: &mut ClientContext<'_>) {
        let (call, now) =
            (self.call.as_mut().expect("a request must be in flight"), context.model.time.now);
        let mut result = call.poll(context.nodes, now);
        if let (Step::EndTxn(_), Some(producer), None) = (&self.steps[0], self.producer, &result)
            && call.is_delivered()
        {
            result =
                early_end_txn_response(producer, context.model).map(Response::Coordinator).map(Ok);
        }
        let outcome = match result {
            Some(result) => {
                let call = self.call.take().expect("a request must be in flight");
                self.on_response(&call, result, context)
            }
            None if call.is_overdue(now) => {
                self.disconnect(context);
                Err(ErrorCode::RequestTimedOut)
            }
            None => return,
        };
        match outcome {
            Ok(()) => drop(self.steps.pop_front()),
            Err(code) => self.on_error(code, context),
        }
    }

    fn on_response(
        &mut self,
        call: &Call,
        result: CallResult,
        context: &mut ClientContext<'_>,
    ) -> Result<(), ErrorCode> {
        match (self.steps[0].clone(), result?) {
            (step, Response::Coordinator(TransactionResponse::Producer(producer))) => {
                self.set_producer(producer?, context);
                self.end_transaction(&step, context);
            }
            (Step::EndTxn(_), Response::Coordinator(TransactionResponse::StaleConnection)) => {
                self.connection = None;
                return Err(ErrorCode::NetworkException);
            }
            (Step::Add(_), Response::Coordinator(TransactionResponse::Added(results))) => {
                results.into_iter().try_for_each(|result| result.map(drop))?;
            }
            (Step::Produce { output, batch, .. }, Response::Produced(base_offset)) => {
                *self.sequences.entry(output).or_default() += batch.count;
                let log = context.model.partitions.get_mut(&output);
                log.into_iter().for_each(|log| log.acknowledge(base_offset, batch));
            }
            (Step::TxnOffsetCommit(_), Response::Group(GroupResponse::CommitOffsets(codes))) => {
                codes.into_iter().find(|code| *code != ErrorCode::None).map_or(Ok(()), Err)?;
            }
            (Step::OffsetFetch(outputs, fetch), response) => {
                let offsets = fetch.check(call, Ok(response), context);
                for (output, found) in outputs.iter().zip(offsets.ok_or(ErrorCode::NotCoordinator)?)
                {
                    if found.error_code != ErrorCode::None {
                        return Err(found.error_code);
                    }
                    self.positions.insert(*output, found.offset.map_or(0, |it| it.0 as i32));
                }
            }
            (step, response) => unreachable!("{step:?} got the response {response:?}"),
        }
        Ok(())
    }

    fn set_producer(&mut self, producer: ProducerIdAndEpoch, context: &mut ClientContext<'_>) {
        if self.producer.replace(producer) != Some(producer) {
            context.model.transactions.clients.on_new_epoch(self.number, producer);
            self.sequences.clear();
        }
    }

    /// Forgets the transaction after a successful EndTxn or InitProducerId.
    fn end_transaction(&mut self, step: &Step, context: &mut ClientContext<'_>) {
        let transaction = self.transaction.take();
        let (Step::EndTxn(result), Some(transaction)) = (step, transaction) else {
            return self.positions.clear(); // a commit without a response may have succeeded
        };
        context.model.transactions.on_end_txn_response(transaction.number, *result);
        if *result == TransactionResult::Commit {
            self.positions.extend(transaction.positions);
            self.last_commit_began_at = Some(transaction.began_at);
        }
        if context.random.random_bool(0.2) {
            self.positions.clear(); // as after a rebalance
        }
        if context.random.random() {
            self.idle(context.shared.idle_max, context);
        }
    }

    fn on_error(&mut self, code: ErrorCode, context: &mut ClientContext<'_>) {
        let (copier, process) = (self.copier.0, self.number);
        debug!(copier, process, producer = ?self.producer, step = ?self.steps[0], ?code, "failed");
        self.idle(BACKOFF_MAX, context);
        match &mut self.steps[0] {
            Step::OffsetFetch(_, fetch) => {
                fetch.since = context.model.transactions.offsets.revision();
            }
            Step::InitProducerId | Step::EndTxn(_) if code.is_retriable() => {}
            Step::InitProducerId => self.is_fenced = true,
            Step::EndTxn(_) => self.steps = [Step::InitProducerId].into(),
            Step::Add(_) | Step::Produce { .. } | Step::TxnOffsetCommit(_) => {
                let give_up_share = if context.shared.is_steady { 0.0 } else { GIVE_UP_SHARE };
                if !code.is_retriable() || context.random.random_bool(give_up_share) {
                    self.abort();
                }
            }
        }
    }

    /// Aborts after a failed write. In version 1 the producer then bumps its epoch, because the
    /// write may have used a sequence (KIP-360).
    fn abort(&mut self) {
        self.steps = [Step::EndTxn(TransactionResult::Abort)].into();
        if self.version == TransactionVersion::V1 {
            self.steps.push_back(Step::InitProducerId);
        }
    }

    fn idle(&mut self, max: Duration, context: &mut ClientContext<'_>) {
        let until = context.model.time.now + context.delay_up_to(max);
        self.idle_until = self.idle_until.max(until);
    }

    fn current(&self) -> TransactionNumber {
        self.transaction.as_ref().expect("the producer must have an open transaction").number
    }
}
