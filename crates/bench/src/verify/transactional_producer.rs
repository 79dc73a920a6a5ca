//! A producer that writes to all partitions at once or to none, and reads what others commit
//! meanwhile.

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
    RETRY_PAUSE, fetched,
    history::{End, Outcome, Reader, Reading, Send, Span, Transaction, Value, Write},
    load::Load,
    record::{self, BatchPlace},
};
use crate::{
    requests::{
        self, ADD_PARTITIONS_TO_TXN_VERSION, Coordinated, END_TXN_VERSION, FETCH_VERSION,
        INIT_PRODUCER_ID_VERSION, Identity, PRODUCE_VERSION, topic_name,
    },
    run::now_ms,
    stop,
};

/// One transaction in so many is aborted.
const ABORTED_EVERY: usize = 5;
const FETCH_BYTES: i32 = 1 << 20;
/// While the last transaction is still being written down.
const CONCURRENT_PAUSE: Duration = Duration::from_millis(2);

/// One producer with its transactional id.
pub(super) struct TransactionalProducer {
    load: Rc<Load>,
    number: u32,
    transactional_id: String,
    coordinator: Option<Client>,
    /// `None` until there is one, and once a transaction went wrong.
    session: Option<Session>,
    /// Of the next transaction's first record, the same in each partition.
    next_number: i64,
    next_due: Instant,
    /// How far it has read, by partition.
    positions: Vec<i64>,
    /// A transaction went wrong, and none was committed since.
    owes_one: bool,
    seen: Seen,
}

/// What one epoch of a producer id needs.
struct Session {
    identity: Identity,
    /// Of the next batch, the same in each partition.
    next_sequence: i32,
    /// By partition.
    leaders: Vec<Client>,
    /// A request to end a transaction may still be on its way, and would end the next one of this
    /// epoch.
    is_spent: bool,
}

/// What became of a producer's transactions, and what it was given in them.
pub(super) struct Seen {
    /// By partition.
    pub sends: Vec<(i32, Send)>,
    /// One for each partition.
    pub readings: Vec<Reading>,
    pub transactions: Vec<Transaction>,
}

impl TransactionalProducer {
    pub fn new(load: Rc<Load>, number: u32) -> TransactionalProducer {
        let partitions = usize::try_from(load.args.partitions).unwrap_or(0);
        let readings = vec![Reading::new(Reader::InTransactions(number)); partitions];
        TransactionalProducer {
            number,
            transactional_id: format!("{}-{number}", load.topic),
            coordinator: None,
            session: None,
            next_number: 0,
            next_due: load.first_due(number),
            positions: vec![0; partitions],
            owes_one: false,
            seen: Seen { sends: Vec::new(), readings, transactions: Vec::new() },
            load,
        }
    }

    /// Writes one transaction after the other until the load ends, and the last one is committed or
    /// was to be aborted.
    pub async fn run(mut self) -> Seen {
        let mut last_end = self.load.start;
        while self.owes_one || !self.load.is_ending() {
            let waiting_since = last_end.max(self.next_due);
            let Err(error) = self.wait_and_transact().await else {
                last_end = Instant::now();
                continue;
            };
            self.owes_one = true;
            self.load.trouble(&error);
            let waited = waiting_since.elapsed();
            if waited > self.load.args.patience {
                self.give_up(&error.context(format!("no transaction ended for {waited:.1?}")));
                return self.seen;
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        // One that is left open would hide from the last reader what comes after it.
        if self.session.is_none()
            && let Err(error) = self.new_identity().await
        {
            self.give_up(&error);
        }
        self.seen
    }

    fn give_up(&self, error: &anyhow::Error) {
        self.load.problem(format!("transactional id {} gave up: {error:#}", self.transactional_id));
    }

    async fn wait_and_transact(&mut self) -> Result<()> {
        select! {
            () = tokio::time::sleep_until(self.next_due.min(self.load.end).into()) => {}
            () = stop::asked() => {}
        }
        if self.load.is_ending() && !self.owes_one {
            return Ok(());
        }
        let mut session = match self.session.take() {
            Some(session) => session,
            None => self.begin_session().await?,
        };
        self.next_due = self.load.due_after(self.next_due);
        self.transact(&mut session).await?;
        self.session = Some(session).filter(|session| !session.is_spent);
        Ok(())
    }

    async fn begin_session(&mut self) -> Result<Session> {
        let identity = self.new_identity().await?;
        let (load, mut leaders) = (Rc::clone(&self.load), Vec::new());
        for partition in 0..load.args.partitions {
            let leader = load.brokers.leader(&load.topic, partition).await?;
            leaders.push(Client::connect(leader, load.brokers.config.clone()).await?);
        }
        Ok(Session { identity, next_sequence: 0, leaders, is_spent: false })
    }

    /// The next epoch: what the last one has left open is aborted.
    async fn new_identity(&mut self) -> Result<Identity> {
        let timeout_ms = self.load.brokers.config.timeout_ms();
        let request = requests::init_producer_id(Some(&self.transactional_id), timeout_ms);
        let code = |given: &InitProducerIdResponse| given.error_code;
        let (given, _) = self.ask_coordinator(&request, INIT_PRODUCER_ID_VERSION, code).await?;
        let producer_id = ProducerId(given.producer_id.0);
        Ok(Identity { producer_id, epoch: ProducerEpoch(given.producer_epoch) })
    }

    /// One transaction, and what became of it.
    async fn transact(&mut self, session: &mut Session) -> Result<()> {
        let (start, mut offsets, mut reads) = (Instant::now(), Vec::new(), Vec::new());
        let written = self.write_and_read(session, &mut offsets, &mut reads).await;
        let (end, outcome) = match written {
            Ok(()) => self.end(session).await,
            // Nobody has asked for its end, so nobody can have committed it.
            Err(error) => (End::Aborted, Err(error)),
        };
        self.note(end, start, &offsets, reads);
        outcome
    }

    /// Reads only once it has written everywhere, so that it would be given its own records if
    /// anybody were.
    async fn write_and_read(
        &mut self,
        session: &mut Session,
        offsets: &mut Vec<i64>,
        reads: &mut Vec<(i32, Span)>,
    ) -> Result<()> {
        let (load, topic) = (Rc::clone(&self.load), topic_name(&self.load.topic));
        let who = (self.transactional_id.as_str(), session.identity);
        let request = requests::add_partitions_to_txn(who, topic, load.args.partitions);
        self.ask_coordinator(&request, ADD_PARTITIONS_TO_TXN_VERSION, first_error).await?;
        for partition in 0..load.args.partitions {
            offsets.push(self.write(session, partition).await?);
        }
        // No session lasts for two billion records.
        session.next_sequence += i32::try_from(load.args.batch_records)?;
        for (partition, written) in (0..).zip(offsets.iter()) {
            // Until nothing comes, or what must not.
            while self.read(session, partition, reads).await?
                && self.positions[partition as usize] <= *written
            {}
        }
        Ok(())
    }

    /// Returns the offset of the first record.
    async fn write(&self, session: &Session, partition: i32) -> Result<i64> {
        let (load, topic) = (&self.load, topic_name(&self.load.topic));
        let Session { identity, next_sequence: sequence, .. } = *session;
        let first = Value { producer: self.number, number: self.next_number };
        let place = BatchPlace { partition, identity, sequence, first, is_transactional: true };
        let batch =
            record::batch(&place, load.args.batch_records, load.args.message_size, now_ms());
        load.count_batch();
        let timeout_ms = load.brokers.config.timeout_ms();
        let request = requests::produce(topic, partition, batch, load.args.acks.wire(), timeout_ms)
            .with_transactional_id(Some(requests::transactional_id(&self.transactional_id)));
        let leader = &session.leaders[partition as usize];
        let answer = leader.call(&request, PRODUCE_VERSION).await?;
        let answer = answer.responses.first().and_then(|topic| topic.partition_responses.first());
        let answer = answer.context("Produce answers for no partition")?;
        check_code(answer.error_code)?;
        Ok(answer.base_offset)
    }

    /// Reads what others have committed since. Says whether there was anything.
    async fn read(
        &mut self,
        session: &Session,
        partition: i32,
        reads: &mut Vec<(i32, Span)>,
    ) -> Result<bool> {
        let (load, topic) = (&self.load, topic_name(&self.load.topic));
        let position = &mut self.positions[partition as usize];
        let before = *position;
        let request = requests::fetch(topic, [(partition, *position)], FETCH_BYTES)
            .with_isolation_level(1)
            .with_max_wait_ms(0);
        let answer = session.leaders[partition as usize].call(&request, FETCH_VERSION).await?;
        check_code(answer.error_code)?;
        let reading = &mut self.seen.readings[partition as usize];
        let known = reading.spans.len();
        for fetched in answer.responses.iter().flat_map(|topic| &topic.partitions) {
            check_code(fetched.error_code)?;
            *position = fetched::read(partition, fetched, *position, |offset, value| {
                reading.given(offset, value);
            });
        }
        let given = &reading.spans[known..];
        given.iter().for_each(|_| load.count_batch());
        reads.extend(given.iter().map(|span| (partition, *span)));
        Ok(*position > before)
    }

    /// Commits, or aborts now and then.
    async fn end(&mut self, session: &mut Session) -> (End, Result<()>) {
        let commits = !(self.seen.transactions.len() + 1).is_multiple_of(ABORTED_EVERY);
        let who = (self.transactional_id.as_str(), session.identity);
        let request = requests::end_txn(who, commits);
        let code = |answer: &EndTxnResponse| answer.error_code;
        let outcome = self.ask_coordinator(&request, END_TXN_VERSION, code).await;
        let outcome = outcome.map(|(_, is_repeated)| session.is_spent = is_repeated);
        let end = match (commits, &outcome) {
            (false, _) => End::Aborted,
            (true, Ok(())) => End::Committed,
            (true, Err(_)) => End::Unknown,
        };
        self.owes_one &= end != End::Committed;
        (end, outcome)
    }

    fn note(&mut self, end: End, start: Instant, offsets: &[i64], reads: Vec<(i32, Span)>) {
        let (number, count) = (self.next_number, self.load.args.batch_records);
        self.next_number += i64::from(count);
        let first = Value { producer: self.number, number };
        let [start_ns, end_ns] = [start, Instant::now()].map(|time| self.load.nanoseconds(time));
        let mut writes = Vec::new();
        for partition in 0..self.load.args.partitions {
            let outcome = match end {
                End::Committed => {
                    Outcome::Ok { base_offset: offsets.get(partition as usize).copied() }
                }
                End::Aborted => Outcome::Fail,
                End::Unknown => Outcome::Unknown,
            };
            let (producer, is_retried) = (self.number, false);
            let send = Send { producer, number, count, outcome, is_retried, start_ns, end_ns };
            self.seen.sends.push((partition, send));
            writes.push(Write { partition, first, count });
        }
        self.seen.transactions.push(Transaction { end, writes, reads });
    }

    /// Asks until there is an answer that does not pass. Each of these requests may come twice;
    /// says whether it may have.
    async fn ask_coordinator<R: Request>(
        &mut self,
        request: &R,
        version: i16,
        code: impl Fn(&R::Response) -> i16,
    ) -> Result<(R::Response, bool)> {
        let (load, start, mut is_repeated) = (Rc::clone(&self.load), Instant::now(), false);
        loop {
            let answer = self.ask_once(request, version).await?;
            let code = answer.as_ref().map_or(0, &code);
            let error = match check_code(code).and_then(|()| Ok(answer?)) {
                Ok(answer) => return Ok((answer, is_repeated)),
                Err(error) => error,
            };
            if !error.is_retriable() || start.elapsed() > load.args.patience {
                return Err(error.into());
            }
            if code == ErrorCode::ConcurrentTransactions.code() {
                tokio::time::sleep(CONCURRENT_PAUSE).await;
                continue;
            }
            load.trouble(&error.into());
            (self.coordinator, is_repeated) = (None, true);
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// The outer error means that the coordinator lookup failed, after its own retries.
    async fn ask_once<R: Request>(
        &mut self,
        request: &R,
        version: i16,
    ) -> Result<Result<R::Response, ClientError>> {
        let brokers = &self.load.brokers;
        let coordinator = match &self.coordinator {
            Some(coordinator) => coordinator,
            None => {
                let found =
                    brokers.coordinator(Coordinated::TransactionalId, &self.transactional_id);
                match Client::connect(found.await?, brokers.config.clone()).await {
                    Ok(client) => self.coordinator.insert(client),
                    Err(error) => return Ok(Err(error)),
                }
            }
        };
        Ok(coordinator.call(request, version).await)
    }
}

/// Each partition has an answer of its own.
fn first_error(answer: &AddPartitionsToTxnResponse) -> i16 {
    let topics = answer.results_by_topic_v3_and_below.iter();
    let mut codes = topics.flat_map(|topic| &topic.results_by_partition);
    codes.find(|of| of.partition_error_code != 0).map_or(0, |of| of.partition_error_code)
}
