//! A transactional producer that writes to all partitions atomically, and reads what other
//! producers commit.

use std::{
    rc::Rc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result};
use kafka_protocol::{
    messages::{AddPartitionsToTxnResponse, EndTxnResponse, InitProducerIdResponse},
    protocol::Request,
};
use tidelog_client::{Client, ClientError, check_code};
use tidelog_types::{ErrorCode, ProducerEpoch, ProducerId};
use tokio::select;

use super::{
    RETRY_BACKOFF, fetch_decoder,
    history::{
        ReadHistory, Reader, RecordId, SendOutcome, SentBatch, Span, Transaction,
        TransactionOutcome, Write,
    },
    record_format::{self, BatchSpec},
    round::RoundContext,
};
use crate::{
    request_builders::{
        self, ADD_PARTITIONS_TO_TXN_VERSION, CoordinatorType, END_TXN_VERSION, FETCH_VERSION,
        INIT_PRODUCER_ID_VERSION, PRODUCE_VERSION, ProducerIdAndEpoch, topic_name,
    },
    run::now_ms,
    shutdown_signal,
};

/// Every nth transaction is aborted on purpose.
const ABORTED_EVERY: usize = 5;
const FETCH_BYTES: i32 = 1 << 20;
/// The backoff after `CONCURRENT_TRANSACTIONS`, while the coordinator is still completing the
/// previous transaction.
const CONCURRENT_TXN_BACKOFF: Duration = Duration::from_millis(2);

/// One producer with its transactional id.
pub(super) struct TransactionalProducer {
    load: Rc<RoundContext>,
    number: u32,
    transactional_id: String,
    coordinator: Option<Client>,
    /// The state of the current producer epoch. `None` before the first transaction and after a
    /// failed one.
    session: Option<EpochSession>,
    /// The number of the next transaction's first record, which is the same in every partition.
    next_number: i64,
    next_due: Instant,
    /// The fetch position of each partition.
    positions: Vec<i64>,
    /// Whether a transaction has failed and none has committed since.
    needs_commit: bool,
    seen: ProducerHistory,
}

/// The sequence number and leader connections of one producer epoch.
struct EpochSession {
    identity: ProducerIdAndEpoch,
    /// The base sequence of the next batch, which is the same in every partition.
    next_sequence: i32,
    /// The connection to each partition's leader, indexed by partition.
    leaders: Vec<Client>,
    /// Whether the epoch must not be reused: a retried EndTxn request may still be in flight, and
    /// would end the epoch's next transaction.
    needs_new_epoch: bool,
}

/// The outcomes of one producer's transactions, and the records that it read in them.
pub(super) struct ProducerHistory {
    /// The sent batches, each with its partition.
    pub sends: Vec<(i32, SentBatch)>,
    /// The records read, indexed by partition.
    pub readings: Vec<ReadHistory>,
    pub transactions: Vec<Transaction>,
}

impl TransactionalProducer {
    pub fn new(load: Rc<RoundContext>, number: u32) -> TransactionalProducer {
        let partitions = usize::try_from(load.args.partitions).unwrap_or(0);
        let readings = vec![ReadHistory::new(Reader::InTransactions(number)); partitions];
        TransactionalProducer {
            number,
            transactional_id: format!("{}-{number}", load.topic),
            coordinator: None,
            session: None,
            next_number: 0,
            next_due: load.first_due(number),
            positions: vec![0; partitions],
            needs_commit: false,
            seen: ProducerHistory { sends: Vec::new(), readings, transactions: Vec::new() },
            load,
        }
    }

    /// Runs transactions one after another until the load ends. After a failure, continues until a
    /// transaction commits.
    pub async fn run(mut self) -> ProducerHistory {
        let mut last_end = self.load.start;
        while self.needs_commit || !self.load.is_ending() {
            let waiting_since = last_end.max(self.next_due);
            let Err(error) = self.wait_and_transact().await else {
                last_end = Instant::now();
                continue;
            };
            self.needs_commit = true;
            self.load.record_retry(&error);
            let waited = waiting_since.elapsed();
            if waited > self.load.args.patience {
                self.give_up(&error.context(format!("no transaction ended for {waited:.1?}")));
                return self.seen;
            }
            tokio::time::sleep(RETRY_BACKOFF).await;
        }
        // Bump the epoch to abort any open transaction, which would hide later records from the
        // final reader.
        if self.session.is_none()
            && let Err(error) = self.new_identity().await
        {
            self.give_up(&error);
        }
        self.seen
    }

    fn give_up(&self, error: &anyhow::Error) {
        self.load.record_problem(format!(
            "transactional id {} gave up: {error:#}",
            self.transactional_id
        ));
    }

    async fn wait_and_transact(&mut self) -> Result<()> {
        select! {
            () = tokio::time::sleep_until(self.next_due.min(self.load.end).into()) => {}
            () = shutdown_signal::requested() => {}
        }
        if self.load.is_ending() && !self.needs_commit {
            return Ok(());
        }
        let mut session = match self.session.take() {
            Some(session) => session,
            None => self.begin_session().await?,
        };
        self.next_due = self.load.due_after(self.next_due);
        self.transact(&mut session).await?;
        self.session = Some(session).filter(|session| !session.needs_new_epoch);
        Ok(())
    }

    async fn begin_session(&mut self) -> Result<EpochSession> {
        let identity = self.new_identity().await?;
        let (load, mut leaders) = (Rc::clone(&self.load), Vec::new());
        for partition in 0..load.args.partitions {
            let leader = load.brokers.leader(&load.topic, partition).await?;
            leaders.push(Client::connect(leader, load.brokers.config.clone()).await?);
        }
        Ok(EpochSession { identity, next_sequence: 0, leaders, needs_new_epoch: false })
    }

    /// Bumps the producer epoch with InitProducerId, which aborts any transaction that the previous
    /// epoch left open.
    async fn new_identity(&mut self) -> Result<ProducerIdAndEpoch> {
        let timeout_ms = self.load.brokers.config.timeout_ms();
        let request = request_builders::init_producer_id(Some(&self.transactional_id), timeout_ms);
        let code = |response: &InitProducerIdResponse| response.error_code;
        let (response, _) = self.call_coordinator(&request, INIT_PRODUCER_ID_VERSION, code).await?;
        let producer_id = ProducerId(response.producer_id.0);
        Ok(ProducerIdAndEpoch { producer_id, epoch: ProducerEpoch(response.producer_epoch) })
    }

    /// Runs one transaction and records its outcome.
    async fn transact(&mut self, session: &mut EpochSession) -> Result<()> {
        let (start, mut offsets, mut reads) = (Instant::now(), Vec::new(), Vec::new());
        let written = self.write_and_read(session, &mut offsets, &mut reads).await;
        let (end, outcome) = match written {
            Ok(()) => self.end(session).await,
            // No EndTxn request was sent, so the transaction cannot have been committed.
            Err(error) => (TransactionOutcome::Aborted, Err(error)),
        };
        self.record_transaction(end, start, &offsets, reads);
        outcome
    }

    /// Writes to all partitions and only then reads, so that a broker that exposes uncommitted
    /// records would return this transaction's own.
    async fn write_and_read(
        &mut self,
        session: &mut EpochSession,
        offsets: &mut Vec<i64>,
        reads: &mut Vec<(i32, Span)>,
    ) -> Result<()> {
        let (load, topic) = (Rc::clone(&self.load), topic_name(&self.load.topic));
        let who = (self.transactional_id.as_str(), session.identity);
        let request = request_builders::add_partitions_to_txn(who, topic, load.args.partitions);
        self.call_coordinator(&request, ADD_PARTITIONS_TO_TXN_VERSION, first_error).await?;
        for partition in 0..load.args.partitions {
            offsets.push(self.write(session, partition).await?);
        }
        // No overflow: an epoch never lasts for two billion records.
        session.next_sequence += i32::try_from(load.args.batch_records)?;
        for (partition, written) in (0..).zip(offsets.iter()) {
            // Read until a fetch is empty or passes this transaction's own uncommitted records,
            // which is an anomaly.
            while self.read(session, partition, reads).await?
                && self.positions[partition as usize] <= *written
            {}
        }
        Ok(())
    }

    /// Writes one batch to a partition, and returns its base offset.
    async fn write(&self, session: &EpochSession, partition: i32) -> Result<i64> {
        let (load, topic) = (&self.load, topic_name(&self.load.topic));
        let EpochSession { identity, next_sequence: sequence, .. } = *session;
        let first = RecordId { producer: self.number, number: self.next_number };
        let spec = BatchSpec { partition, identity, sequence, first, is_transactional: true };
        let batch =
            record_format::batch(&spec, load.args.batch_records, load.args.message_size, now_ms());
        load.count_batch();
        let timeout_ms = load.brokers.config.timeout_ms();
        let request =
            request_builders::produce(topic, partition, batch, load.args.acks.wire(), timeout_ms)
                .with_transactional_id(Some(request_builders::transactional_id(
                    &self.transactional_id,
                )));
        let leader = &session.leaders[partition as usize];
        let response = leader.call(&request, PRODUCE_VERSION).await?;
        let response =
            response.responses.first().and_then(|topic| topic.partition_responses.first());
        let response = response.context("Produce answers for no partition")?;
        check_code(response.error_code)?;
        Ok(response.base_offset)
    }

    /// Fetches newly committed records from a partition, and returns whether the position advanced.
    async fn read(
        &mut self,
        session: &EpochSession,
        partition: i32,
        reads: &mut Vec<(i32, Span)>,
    ) -> Result<bool> {
        let (load, topic) = (&self.load, topic_name(&self.load.topic));
        let position = &mut self.positions[partition as usize];
        let before = *position;
        let request = request_builders::fetch(topic, [(partition, *position)], FETCH_BYTES)
            .with_isolation_level(1)
            .with_max_wait_ms(0);
        let response = session.leaders[partition as usize].call(&request, FETCH_VERSION).await?;
        check_code(response.error_code)?;
        let reading = &mut self.seen.readings[partition as usize];
        let known = reading.spans.len();
        for fetched in response.responses.iter().flat_map(|topic| &topic.partitions) {
            check_code(fetched.error_code)?;
            *position = fetch_decoder::read(partition, fetched, *position, |offset, value| {
                reading.on_record(offset, value);
            });
        }
        let received = &reading.spans[known..];
        received.iter().for_each(|_| load.count_batch());
        reads.extend(received.iter().map(|span| (partition, *span)));
        Ok(*position > before)
    }

    /// Ends the transaction: commits it, or aborts it if it is one of every `ABORTED_EVERY`.
    async fn end(&mut self, session: &mut EpochSession) -> (TransactionOutcome, Result<()>) {
        let commits = !(self.seen.transactions.len() + 1).is_multiple_of(ABORTED_EVERY);
        let who = (self.transactional_id.as_str(), session.identity);
        let request = request_builders::end_txn(who, commits);
        let code = |response: &EndTxnResponse| response.error_code;
        let outcome = self.call_coordinator(&request, END_TXN_VERSION, code).await;
        let outcome = outcome.map(|(_, is_repeated)| session.needs_new_epoch = is_repeated);
        let end = match (commits, &outcome) {
            (false, _) => TransactionOutcome::Aborted,
            (true, Ok(())) => TransactionOutcome::Committed,
            (true, Err(_)) => TransactionOutcome::Unknown,
        };
        self.needs_commit &= end != TransactionOutcome::Committed;
        (end, outcome)
    }

    fn record_transaction(
        &mut self,
        end: TransactionOutcome,
        start: Instant,
        offsets: &[i64],
        reads: Vec<(i32, Span)>,
    ) {
        let (number, count) = (self.next_number, self.load.args.batch_records);
        self.next_number += i64::from(count);
        let first = RecordId { producer: self.number, number };
        let [start_ns, end_ns] = [start, Instant::now()].map(|time| self.load.nanoseconds(time));
        let mut writes = Vec::new();
        for partition in 0..self.load.args.partitions {
            let outcome = match end {
                TransactionOutcome::Committed => {
                    SendOutcome::Ok { base_offset: offsets.get(partition as usize).copied() }
                }
                TransactionOutcome::Aborted => SendOutcome::Fail,
                TransactionOutcome::Unknown => SendOutcome::Unknown,
            };
            let (producer, is_retried) = (self.number, false);
            let send = SentBatch { producer, number, count, outcome, is_retried, start_ns, end_ns };
            self.seen.sends.push((partition, send));
            writes.push(Write { partition, first, count });
        }
        self.seen.transactions.push(Transaction { end, writes, reads });
    }

    /// Sends a request to the transaction coordinator, and retries on retriable errors. The request
    /// must be safe to repeat. Also returns whether it may have been delivered more than once.
    async fn call_coordinator<R: Request>(
        &mut self,
        request: &R,
        version: i16,
        code: impl Fn(&R::Response) -> i16,
    ) -> Result<(R::Response, bool)> {
        let (load, start, mut is_repeated) = (Rc::clone(&self.load), Instant::now(), false);
        loop {
            let response = self.call_coordinator_once(request, version).await?;
            let code = response.as_ref().map_or(0, &code);
            let error = match check_code(code).and_then(|()| Ok(response?)) {
                Ok(response) => return Ok((response, is_repeated)),
                Err(error) => error,
            };
            if !error.is_retriable() || start.elapsed() > load.args.patience {
                return Err(error.into());
            }
            if code == ErrorCode::ConcurrentTransactions.code() {
                tokio::time::sleep(CONCURRENT_TXN_BACKOFF).await;
                continue;
            }
            load.record_retry(&error.into());
            (self.coordinator, is_repeated) = (None, true);
            tokio::time::sleep(RETRY_BACKOFF).await;
        }
    }

    /// The outer error means that the coordinator lookup failed, after its own retries.
    async fn call_coordinator_once<R: Request>(
        &mut self,
        request: &R,
        version: i16,
    ) -> Result<Result<R::Response, ClientError>> {
        let brokers = &self.load.brokers;
        let coordinator = match &self.coordinator {
            Some(coordinator) => coordinator,
            None => {
                let found =
                    brokers.coordinator(CoordinatorType::TransactionalId, &self.transactional_id);
                match Client::connect(found.await?, brokers.config.clone()).await {
                    Ok(client) => self.coordinator.insert(client),
                    Err(error) => return Ok(Err(error)),
                }
            }
        };
        Ok(coordinator.call(request, version).await)
    }
}

/// Returns the first per-partition error code of the response, or 0 if there is none.
fn first_error(response: &AddPartitionsToTxnResponse) -> i16 {
    let topics = response.results_by_topic_v3_and_below.iter();
    let mut codes = topics.flat_map(|topic| &topic.results_by_partition);
    codes.find(|of| of.partition_error_code != 0).map_or(0, |of| of.partition_error_code)
}
