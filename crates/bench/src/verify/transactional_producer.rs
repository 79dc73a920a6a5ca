//! A transactional producer that writes to all partitions and commits an offset atomically, and
//! reads what other producers commit.

use std::{
    collections::BTreeMap,
    rc::Rc,
    time::{Duration, Instant},
};

use anyhow::Result;
use tidelog_client::check_code;
use tidelog_types::transaction_messages::{TransactionResult, TransactionVersion};
use tokio::{select, task::yield_now};

use super::{
    RETRY_BACKOFF, fetch_decoder,
    history::{
        ReadHistory, Reader, RecordId, SendOutcome, SentBatch, Span, StableOffset, Transaction,
        TransactionOutcome, Write,
    },
    record_format::{self, BatchSpec},
    round::RoundContext,
    schedule::Schedule,
};
use crate::{
    request_builders::{self, FETCH_VERSION, topic_name},
    run::now_ms,
    shutdown_signal,
    transactional_client::{Session, TransactionalClient, TransactionalConfig},
};

const FETCH_BYTES: i32 = 1 << 20;
/// The backoff while the broker is still completing the previous transaction. It is shorter than
/// that of stock clients, so that more requests race with the markers.
const CONCURRENT_BACKOFF: Duration = Duration::from_millis(2);
/// How a producer ends its transactions, in turn. Each producer starts at another index.
const ENDINGS: [Ending; 10] = {
    use Ending::{Abandon, Abort, Commit, Fence};
    [Commit, Commit, Abort, Commit, Fence, Commit, Commit, Abandon, Commit, Commit]
};
/// The number of transactions between two fetches of the group's offset, which is also fetched
/// after each InitProducerId. A fetch waits for the markers, so the next transaction can't race
/// with them.
const TRANSACTIONS_BETWEEN_FETCHES: usize = 3;

/// One transactional id, and the producers that use it one after another.
pub(super) struct TransactionalProducer {
    load: Rc<RoundContext>,
    number: u32,
    client: TransactionalClient,
    /// `None` if the next transaction needs InitProducerId.
    session: Option<Session>,
    /// The number of the next record, which is the same in every partition.
    next_number: i64,
    schedule: Schedule,
    /// The fetch position of each partition.
    positions: Vec<i64>,
    /// Whether the last transaction did not commit.
    needs_commit: bool,
    seen: ProducerHistory,
}

/// How a producer ends a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ending {
    Commit,
    Abort,
    /// A new producer takes over the transactional id. The old one still tries to write and commit.
    Fence,
    /// The producer sends the commit and crashes before the response, so the outcome is unknown.
    Abandon,
}

/// What a producer has observed of its open transaction.
struct OpenTransaction {
    start: Instant,
    first_number: i64,
    /// The base offset of the batch in each partition.
    offsets: BTreeMap<i32, i64>,
    reads: Vec<(i32, Span)>,
    is_fenced: bool,
}

/// The outcomes of one producer's transactions, and the records and offsets that it read.
#[derive(Default)]
pub(super) struct ProducerHistory {
    /// The sent batches, each with its partition.
    pub sends: Vec<(i32, SentBatch)>,
    /// The records read, indexed by partition.
    pub readings: Vec<ReadHistory>,
    pub transactions: Vec<Transaction>,
    pub stable_offsets: Vec<StableOffset>,
}

impl TransactionalProducer {
    pub fn new(
        load: Rc<RoundContext>,
        number: u32,
        version: TransactionVersion,
    ) -> TransactionalProducer {
        let partitions = usize::try_from(load.args.partitions).unwrap_or(0);
        let readings = vec![ReadHistory::new(Reader::InTransactions(number)); partitions];
        let round = Rc::clone(&load);
        let config = TransactionalConfig {
            id: format!("{}-producer-{number}", load.topic),
            topic: load.topic.clone(),
            version,
            concurrent_backoff: CONCURRENT_BACKOFF,
            on_retry: Box::new(move |error| round.record_retry(error)),
        };
        TransactionalProducer {
            number,
            client: TransactionalClient::new(load.brokers.clone(), config),
            session: None,
            next_number: 0,
            schedule: Schedule::new(&load),
            positions: vec![0; partitions],
            needs_commit: false,
            seen: ProducerHistory { readings, ..ProducerHistory::default() },
            load,
        }
    }

    /// Runs transactions one after another until the load ends and the last one has committed.
    pub async fn run(mut self) -> ProducerHistory {
        let mut last_end = self.load.start;
        while self.needs_commit || !self.schedule.is_ending() {
            let waiting_since = last_end.max(self.schedule.next_due);
            let Err(error) = self.wait_and_transact().await else {
                last_end = Instant::now();
                continue;
            };
            if self
                .load
                .record_refusal(format_args!("transactional id {}", self.client.id()), &error)
            {
                return self.seen;
            }
            self.needs_commit = true;
            self.load.record_retry(&error);
            let waited = waiting_since.elapsed();
            if waited > self.load.args.patience {
                self.give_up(&error.context(format!("no transaction ended for {waited:.1?}")));
                return self.seen;
            }
            tokio::time::sleep(RETRY_BACKOFF).await;
        }
        // This also aborts a transaction that a delayed request has opened, which would hide later
        // records from the final reader.
        if let Err(error) = self.begin_session().await {
            self.give_up(&error);
        }
        self.seen
    }

    fn give_up(&self, error: &anyhow::Error) {
        let id = self.client.id();
        self.load.record_problem(format!("transactional id {id} gave up: {error:#}"));
    }

    async fn wait_and_transact(&mut self) -> Result<()> {
        if !self.schedule.has_started() {
            self.session = Some(self.begin_session().await?);
            self.schedule.start(self.number);
        }
        select! {
            () = tokio::time::sleep_until(self.schedule.wake_time().into()) => {}
            () = shutdown_signal::requested() => {}
        }
        if self.schedule.is_ending() && !self.needs_commit {
            return Ok(());
        }
        let turn = self.seen.transactions.len() + self.number as usize;
        let session = match self.session.take() {
            None => self.begin_session().await?,
            Some(session) if turn.is_multiple_of(TRANSACTIONS_BETWEEN_FETCHES) => {
                self.fetch_offset().await.map(|()| session)?
            }
            Some(session) => session,
        };
        self.schedule.advance();
        let session = self.transact(session, ENDINGS[turn % ENDINGS.len()]).await?;
        self.session = session.filter(|_| !self.client.risks_late_requests());
        Ok(())
    }

    /// Initializes a producer and fetches its group's offset, as an application does that restarts.
    async fn begin_session(&mut self) -> Result<Session> {
        let session = self.client.init().await?;
        self.fetch_offset().await.map(|()| session)
    }

    async fn fetch_offset(&mut self) -> Result<()> {
        let offset = self.client.stable_offset().await?;
        let before = RecordId { producer: self.number, number: self.next_number };
        self.seen.stable_offsets.push(StableOffset { before, offset });
        Ok(())
    }

    /// Runs one transaction and records its outcome. Returns the session for the next one, if any.
    async fn transact(&mut self, mut session: Session, ending: Ending) -> Result<Option<Session>> {
        let mut open = OpenTransaction {
            start: Instant::now(),
            first_number: self.next_number,
            offsets: BTreeMap::new(),
            reads: Vec::new(),
            is_fenced: false,
        };
        let (outcome, next) = match self.write_and_read(&mut session, &mut open).await {
            Ok(()) => self.end(session, ending, &mut open).await,
            // No EndTxn request was sent, so the transaction cannot have been committed.
            Err(error) => (TransactionOutcome::Aborted, Err(error)),
        };
        self.needs_commit = outcome != TransactionOutcome::Committed;
        self.record_transaction(open, outcome);
        next
    }

    /// Writes to all partitions and only then reads, so that a broker that exposes uncommitted
    /// records would return this transaction's own.
    async fn write_and_read(
        &mut self,
        session: &mut Session,
        open: &mut OpenTransaction,
    ) -> Result<()> {
        open.offsets = self.write(session).await?;
        self.client.commit_offset(session, self.next_number).await?;
        for (&partition, &written) in &open.offsets {
            // Read until a fetch is empty or passes this transaction's own uncommitted records,
            // which is an anomaly.
            while self.read(partition, &mut open.reads).await?
                && self.positions[partition as usize] <= written
            {}
        }
        Ok(())
    }

    /// Writes the next batch to every partition, and returns the base offsets.
    async fn write(&mut self, session: &mut Session) -> Result<BTreeMap<i32, i64>> {
        let (load, count) = (&self.load, self.load.args.batch_records);
        let first = RecordId { producer: self.number, number: self.next_number };
        self.next_number += i64::from(count);
        let build = |partition, identity, sequence| {
            load.count_batch();
            let spec = BatchSpec { partition, identity, sequence, first, is_transactional: true };
            record_format::batch(&spec, count, load.args.message_size, now_ms())
        };
        self.client.produce(session, count, build).await
    }

    /// Fetches newly committed records from a partition, and returns whether the position advanced.
    async fn read(&mut self, partition: i32, reads: &mut Vec<(i32, Span)>) -> Result<bool> {
        let (load, topic) = (&self.load, topic_name(&self.load.topic));
        let position = &mut self.positions[partition as usize];
        let before = *position;
        let request = request_builders::fetch(topic, [(partition, *position)], FETCH_BYTES)
            .with_isolation_level(1)
            .with_max_wait_ms(0);
        let response = self.client.leader(partition).await?.call(&request, FETCH_VERSION).await?;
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

    /// Ends the transaction. Returns its outcome, and the session for the next one.
    async fn end(
        &mut self,
        mut session: Session,
        ending: Ending,
        open: &mut OpenTransaction,
    ) -> (TransactionOutcome, Result<Option<Session>>) {
        use TransactionOutcome::{Aborted, Committed, Unknown};
        match ending {
            Ending::Commit => {
                let ended = self.client.end(&mut session, TransactionResult::Commit).await;
                (if ended.is_ok() { Committed } else { Unknown }, ended.map(|()| Some(session)))
            }
            Ending::Abort => {
                let ended = self.client.end(&mut session, TransactionResult::Abort).await;
                (Aborted, ended.map(|()| Some(session)))
            }
            Ending::Fence => {
                let successor = match self.client.init().await {
                    Ok(successor) => successor,
                    Err(error) => return (Aborted, Err(error)),
                };
                open.is_fenced = true;
                // The write must fail. If it does not, readers must still not see its records.
                drop(self.write(&mut session).await);
                let ended = self.client.end(&mut session, TransactionResult::Commit).await;
                (if ended.is_ok() { Committed } else { Aborted }, Ok(Some(successor)))
            }
            Ending::Abandon => {
                // The first poll queues the request, and the connection sends it regardless.
                select! {
                    biased;
                    _ = self.client.end(&mut session, TransactionResult::Commit) => {}
                    () = yield_now() => {}
                }
                (Unknown, Ok(None))
            }
        }
    }

    fn record_transaction(&mut self, open: OpenTransaction, end: TransactionOutcome) {
        let OpenTransaction { start, first_number: number, offsets, reads, is_fenced } = open;
        let count =
            u32::try_from(self.next_number - number).expect("the record count must fit in u32");
        let first = RecordId { producer: self.number, number };
        let [start_ns, end_ns] = [start, Instant::now()].map(|time| self.load.nanoseconds(time));
        let mut writes = Vec::new();
        for partition in 0..self.load.args.partitions {
            let outcome = match end {
                TransactionOutcome::Committed if !is_fenced => {
                    SendOutcome::Ok { base_offset: offsets.get(&partition).copied() }
                }
                TransactionOutcome::Committed | TransactionOutcome::Aborted => SendOutcome::Fail,
                TransactionOutcome::Unknown => SendOutcome::Unknown,
            };
            let (producer, is_retried) = (self.number, false);
            let send = SentBatch { producer, number, count, outcome, is_retried, start_ns, end_ns };
            self.seen.sends.push((partition, send));
            writes.push(Write { partition, first, count });
        }
        self.seen.transactions.push(Transaction { end, is_fenced, writes, reads });
    }
}
