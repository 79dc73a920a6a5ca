//! Runs one verification round: creates a topic, runs producers and consumers on it, and rereads it
//! at the end.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    fmt,
    rc::Rc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result};
use kafka_protocol::messages::ApiKey;
use tidelog_client::{AttemptError, RetryingClient};
use tidelog_types::transaction_messages::TransactionVersion;
use tokio::task::{JoinSet, LocalSet};

use super::{
    args::VerifyArgs,
    consumer::Consumer,
    history::{History, PartitionHistory, Reader, SentBatch},
    offset_committer::Committer,
    producer::Producer,
    transactional_producer::TransactionalProducer,
};
use crate::{
    command_config::is_refusal,
    durability_probe,
    report::Storage,
    request_builders::{self, NewTopic},
    shutdown_signal, transactional_client,
};

/// The number of batches at which a round ends early, because its history then takes about a
/// gigabyte.
const BATCHES_MAX: u64 = 10_000_000;
/// Topic settings that disable retention, because deleted records would look lost.
const UNLIMITED_RETENTION: &[(&str, &str)] = &[("retention.ms", "-1"), ("retention.bytes", "-1")];
/// The maximum number of distinct error messages that are counted.
const RETRIED_ERRORS_MAX: usize = 100;
/// The APIs and versions with which consumer groups commit offsets.
const OFFSET_COMMIT_APIS: &[(ApiKey, i16)] = &[
    (ApiKey::FindCoordinator, request_builders::FIND_COORDINATOR_VERSION),
    (ApiKey::OffsetCommit, request_builders::OFFSET_COMMIT_VERSION),
    (ApiKey::OffsetFetch, request_builders::OFFSET_FETCH_VERSION),
];

/// The state shared by all producers and consumers of a round.
pub(super) struct RoundContext {
    pub args: Rc<VerifyArgs>,
    pub brokers: RetryingClient,
    pub topic: String,
    pub start: Instant,
    /// How long each producer sends new batches.
    pub duration: Duration,
    serves_offset_commits: bool,
    batches: Cell<u64>,
    is_over: Cell<bool>,
    errors: RefCell<RoundErrors>,
}

#[derive(Debug, Default)]
struct RoundErrors {
    retried_errors: BTreeMap<String, u64>,
    problems: Vec<String>,
}

/// The result of one verification round.
#[derive(Debug)]
pub(super) struct Round {
    pub topic: String,
    pub history: History,
    /// The broker's durability guarantee for acknowledged records.
    pub storage: Storage,
    /// Whether the broker supports the offset commit APIs.
    pub serves_offset_commits: bool,
    /// The protocols that the transactional producers followed.
    pub transaction_versions: Vec<TransactionVersion>,
    /// The errors that were retried, counted by message.
    pub retried_errors: BTreeMap<String, u64>,
    /// The errors that kept the round from completing.
    pub problems: Vec<String>,
}

/// Creates a topic, produces and consumes, and finally rereads all records.
///
/// # Errors
/// When the topic cannot be created, or the broker lacks a required API.
pub(super) async fn run_round(
    args: &Rc<VerifyArgs>,
    brokers: &RetryingClient,
    topic: String,
    duration: Duration,
) -> Result<Round> {
    let VerifyArgs { partitions, replication_factor, transactions, .. } = **args;
    let mut transaction_versions = match transactions {
        true => transactional_client::versions(brokers, args.transaction_version)
            .await
            .context("--transactions")?,
        false => Vec::new(),
    };
    transaction_versions.truncate(args.concurrency as usize);
    let configs = UNLIMITED_RETENTION;
    let new = NewTopic { name: &topic, partitions, replication_factor, configs };
    brokers.create_topic(new).await?;
    let serves_offset_commits = brokers.serves(OFFSET_COMMIT_APIS).await?;
    // The durability settings are informational, so a failed lookup does not stop the round.
    let storage = brokers.with_retries("DescribeConfigs failed", async |client| {
        // Every failure is retried, as if the new topic had no leader yet.
        durability_probe::probe(client, &brokers.config, &topic, None)
            .await
            .or(Err(AttemptError::NO_LEADER))
    });
    let storage = storage.await.unwrap_or_default();
    let mut load = RoundContext::new(args, brokers.clone(), topic, duration);
    load.serves_offset_commits = serves_offset_commits;
    let load = Rc::new(load);
    let running = produce_and_consume(Rc::clone(&load), &transaction_versions);
    let history = LocalSet::new().run_until(running).await?;
    let RoundErrors { retried_errors, problems } = load.errors.take();
    let topic = load.topic.clone();
    Ok(Round {
        topic,
        history,
        storage,
        serves_offset_commits,
        transaction_versions,
        retried_errors,
        problems,
    })
}

impl RoundContext {
    fn new(
        args: &Rc<VerifyArgs>,
        brokers: RetryingClient,
        topic: String,
        duration: Duration,
    ) -> RoundContext {
        RoundContext {
            args: Rc::clone(args),
            brokers,
            topic,
            start: Instant::now(),
            duration,
            serves_offset_commits: false,
            batches: Cell::new(0),
            is_over: Cell::new(false),
            errors: RefCell::default(),
        }
    }

    /// Converts an instant to nanoseconds since the load began.
    pub fn nanoseconds(&self, time: Instant) -> u64 {
        let elapsed = time.saturating_duration_since(self.start);
        u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX)
    }

    pub fn count_batch(&self) {
        self.batches.update(|batches| batches + 1);
    }

    /// Returns whether the history is at its memory limit, or a stop was requested.
    pub fn ends_early(&self) -> bool {
        self.batches.get() >= BATCHES_MAX || shutdown_signal::is_requested()
    }

    /// Returns whether all producers have finished.
    pub fn is_over(&self) -> bool {
        self.is_over.get()
    }

    /// Counts an error that will be retried.
    pub fn record_retry(&self, error: &anyhow::Error) {
        let retried_errors = &mut self.errors.borrow_mut().retried_errors;
        let name = error.to_string();
        if retried_errors.len() < RETRIED_ERRORS_MAX || retried_errors.contains_key(&name) {
            *retried_errors.entry(name).or_default() += 1;
        }
    }

    /// Records a missing right or a failed login as a problem, and returns whether `error` is one.
    /// Retrying would not help.
    pub fn record_refusal(&self, client: fmt::Arguments<'_>, error: &anyhow::Error) -> bool {
        let is_refusal = is_refusal(error);
        if is_refusal {
            self.record_problem(format!("{client} was refused: {error:#}"));
        }
        is_refusal
    }

    /// Records an unrecoverable error, which fails the verification.
    pub fn record_problem(&self, problem: String) {
        self.errors.borrow_mut().problems.push(problem);
    }
}

async fn produce_and_consume(
    load: Rc<RoundContext>,
    versions: &[TransactionVersion],
) -> Result<History> {
    let (mut consumers, mut committers) = (JoinSet::new(), JoinSet::new());
    for partition in 0..load.args.partitions {
        for number in 0..load.args.consumers {
            let consumer = Consumer::new(Rc::clone(&load), partition, Reader::Tailing(number));
            if load.serves_offset_commits {
                let progress = consumer.progress();
                let committer = Committer::new(Rc::clone(&load), partition, number, progress);
                committers.spawn_local(committer.run());
            }
            consumers.spawn_local(consumer.follow());
        }
    }
    let idempotent = !load.args.no_idempotence;
    let mut history = History { idempotent, ..History::default() };
    match load.args.transactions {
        true => transact(&load, versions, &mut history).await?,
        false => produce(&load, &mut history).await?,
    }
    load.is_over.set(true);
    while let Some(ended) = consumers.join_next().await {
        let (partition, reading) = ended.context("a consumer failed")?;
        history.partitions.entry(partition).or_default().readings.push(reading);
    }
    while let Some(ended) = committers.join_next().await {
        let (partition, offsets) = ended.context("a consumer's offset commits failed")?;
        history.partitions.entry(partition).or_default().groups.push(offsets);
    }
    read_again(&load, &mut history).await?;
    Ok(history)
}

async fn produce(load: &Rc<RoundContext>, history: &mut History) -> Result<()> {
    let mut producers = JoinSet::new();
    for number in 0..load.args.concurrency {
        producers.spawn_local(Producer::new(Rc::clone(load), number).run());
    }
    while let Some(ended) = producers.join_next().await {
        let (partition, mut sends) = ended.context("a producer failed")?;
        history.partitions.entry(partition).or_default().sends.append(&mut sends);
    }
    Ok(())
}

async fn transact(
    load: &Rc<RoundContext>,
    versions: &[TransactionVersion],
    history: &mut History,
) -> Result<()> {
    let mut producers = JoinSet::new();
    for (number, version) in (0..load.args.concurrency).zip(versions.iter().cycle()) {
        producers.spawn_local(TransactionalProducer::new(Rc::clone(load), number, *version).run());
    }
    while let Some(ended) = producers.join_next().await {
        let mut seen = ended.context("a producer failed")?;
        for (partition, send) in seen.sends {
            history.partitions.entry(partition).or_default().sends.push(send);
        }
        for (partition, reading) in (0..).zip(seen.readings) {
            history.partitions.entry(partition).or_default().readings.push(reading);
        }
        history.transactions.append(&mut seen.transactions);
        history.stable_offsets.append(&mut seen.stable_offsets);
    }
    Ok(())
}

/// Rereads every partition from the start, each with a new consumer.
async fn read_again(load: &Rc<RoundContext>, history: &mut History) -> Result<()> {
    let mut readers = JoinSet::new();
    for (&partition, seen) in &history.partitions {
        let reader = Consumer::new(Rc::clone(load), partition, Reader::Final);
        readers.spawn_local(reader.read_all(acknowledged_end(seen)));
    }
    while let Some(ended) = readers.join_next().await {
        match ended.context("a reader failed")? {
            Ok((partition, reading)) => {
                history.partitions.entry(partition).or_default().readings.push(reading);
            }
            Err(error) => {
                load.record_problem(format!("the final read of the topic failed: {error:#}"))
            }
        }
    }
    Ok(())
}

/// The offset after the last acknowledged record.
fn acknowledged_end(seen: &PartitionHistory) -> i64 {
    let acknowledged = seen.sends.iter().filter_map(SentBatch::acknowledged);
    acknowledged.map(|span| span.end()).max().unwrap_or(0)
}
