//! One round: a topic of its own, producers and consumers on it, and a last reader at the end.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use kafka_protocol::messages::ApiKey;
use tidelog_client::{AttemptError, Brokers};
use tokio::task::{JoinSet, LocalSet};

use super::{
    args::VerifyArgs,
    committer::Committer,
    consumer::Consumer,
    history::{History, PartitionHistory, Reader, Send},
    producer::Producer,
    transactional_producer::TransactionalProducer,
};
use crate::{
    report::Storage,
    requests::{self, NewTopic},
    stop, storage,
};

/// A history of so many batches takes about a gigabyte: the round ends.
const BATCHES_MAX: u64 = 10_000_000;
/// Whatever retention removed would look lost.
const NOTHING_DELETED: &[(&str, &str)] = &[("retention.ms", "-1"), ("retention.bytes", "-1")];
/// Kinds of trouble that are counted each by itself.
const TROUBLES_MAX: usize = 100;
/// The APIs and versions with which consumer groups commit offsets.
const OFFSET_COMMIT_APIS: &[(ApiKey, i16)] = &[
    (ApiKey::FindCoordinator, requests::FIND_COORDINATOR_VERSION),
    (ApiKey::OffsetCommit, requests::OFFSET_COMMIT_VERSION),
    (ApiKey::OffsetFetch, requests::OFFSET_FETCH_VERSION),
];
/// The APIs and versions that transactional producers need.
const TRANSACTION_APIS: &[(ApiKey, i16)] = &[
    (ApiKey::FindCoordinator, requests::FIND_COORDINATOR_VERSION),
    (ApiKey::AddPartitionsToTxn, requests::ADD_PARTITIONS_TO_TXN_VERSION),
    (ApiKey::EndTxn, requests::END_TXN_VERSION),
];

/// What all producers and consumers of a round share.
pub(super) struct Load {
    pub args: Rc<VerifyArgs>,
    pub brokers: Brokers,
    pub topic: String,
    pub start: Instant,
    /// Nothing new is sent from then on.
    pub end: Instant,
    serves_offset_commits: bool,
    batches: Cell<u64>,
    is_over: Cell<bool>,
    notes: RefCell<Notes>,
}

#[derive(Debug, Default)]
struct Notes {
    troubles: BTreeMap<String, u64>,
    problems: Vec<String>,
}

/// What came of a round.
#[derive(Debug)]
pub(super) struct Round {
    pub topic: String,
    pub history: History,
    /// What an acknowledgement meant.
    pub storage: Storage,
    /// Whether the broker serves what groups commit offsets with.
    pub serves_offset_commits: bool,
    /// What was overcome by trying again.
    pub troubles: BTreeMap<String, u64>,
    /// Why the round could not be brought to its end.
    pub problems: Vec<String>,
}

/// Makes a topic, produces, consumes, and reads everything again.
///
/// # Errors
/// When there is no topic to begin with.
pub(super) async fn run_round(
    args: &Rc<VerifyArgs>,
    brokers: &Brokers,
    topic: String,
    duration: Duration,
) -> Result<Round> {
    let VerifyArgs { partitions, replication_factor, transactions, .. } = **args;
    if transactions {
        let served = brokers.serves(TRANSACTION_APIS).await?;
        ensure!(served, "--transactions: this broker has none (no AddPartitionsToTxn, no EndTxn)");
    }
    let configs = NOTHING_DELETED;
    let new = NewTopic { name: &topic, partitions, replication_factor, configs };
    brokers.create_topic(new).await?;
    let serves_offset_commits = brokers.serves(OFFSET_COMMIT_APIS).await?;
    // Nobody needs it to go on.
    let storage = brokers.persist("DescribeConfigs is not answered", async |client| {
        // Every failure is retried, as if the new topic had no leader yet.
        storage::ask(client, &topic, None).await.or(Err(AttemptError::NO_LEADER))
    });
    let storage = storage.await.unwrap_or_default();
    let mut load = Load::new(args, brokers.clone(), topic, duration);
    load.serves_offset_commits = serves_offset_commits;
    let load = Rc::new(load);
    let history = LocalSet::new().run_until(produce_and_consume(Rc::clone(&load))).await?;
    let Notes { troubles, problems } = load.notes.take();
    let topic = load.topic.clone();
    Ok(Round { topic, history, storage, serves_offset_commits, troubles, problems })
}

impl Load {
    fn new(args: &Rc<VerifyArgs>, brokers: Brokers, topic: String, duration: Duration) -> Load {
        let start = Instant::now();
        Load {
            args: Rc::clone(args),
            brokers,
            topic,
            start,
            end: start + duration,
            serves_offset_commits: false,
            batches: Cell::new(0),
            is_over: Cell::new(false),
            notes: RefCell::default(),
        }
    }

    /// When a producer's first request is due.
    pub fn first_due(&self, producer: u32) -> Instant {
        self.start + self.args.rate.map_or(Duration::ZERO, |rate| interval(rate, producer))
    }

    /// When the next one is.
    pub fn due_after(&self, due: Instant) -> Instant {
        due + self.args.rate.map_or(Duration::ZERO, |rate| interval(rate, self.args.concurrency))
    }

    /// A moment, in nanoseconds since the load began.
    pub fn nanoseconds(&self, time: Instant) -> u64 {
        let elapsed = time.saturating_duration_since(self.start);
        u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX)
    }

    pub fn count_batch(&self) {
        self.batches.update(|batches| batches + 1);
    }

    /// Whether nothing new is to be sent: the time is up, or more would not fit into memory.
    pub fn is_ending(&self) -> bool {
        Instant::now() >= self.end || self.batches.get() >= BATCHES_MAX || stop::is_asked()
    }

    /// Whether all is sent and acknowledged.
    pub fn is_over(&self) -> bool {
        self.is_over.get()
    }

    /// Notes what is going to be tried again.
    pub fn trouble(&self, error: &anyhow::Error) {
        let troubles = &mut self.notes.borrow_mut().troubles;
        let name = error.to_string();
        if troubles.len() < TROUBLES_MAX || troubles.contains_key(&name) {
            *troubles.entry(name).or_default() += 1;
        }
    }

    /// Notes what will not be.
    pub fn problem(&self, problem: String) {
        self.notes.borrow_mut().problems.push(problem);
    }
}

async fn produce_and_consume(load: Rc<Load>) -> Result<History> {
    let (mut consumers, mut committers) = (JoinSet::new(), JoinSet::new());
    for partition in 0..load.args.partitions {
        for number in 0..load.args.consumers {
            let consumer = Consumer::new(Rc::clone(&load), partition, Reader::Along(number));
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
        true => transact(&load, &mut history).await?,
        false => produce(&load, &mut history).await?,
    }
    load.is_over.set(true);
    while let Some(ended) = consumers.join_next().await {
        let (partition, reading) = ended.context("a consumer failed")?;
        history.partitions.entry(partition).or_default().readings.push(reading);
    }
    while let Some(ended) = committers.join_next().await {
        let (partition, offsets) = ended.context("a consumer's commits failed")?;
        history.partitions.entry(partition).or_default().groups.push(offsets);
    }
    read_again(&load, &mut history).await?;
    Ok(history)
}

async fn produce(load: &Rc<Load>, history: &mut History) -> Result<()> {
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

async fn transact(load: &Rc<Load>, history: &mut History) -> Result<()> {
    let mut producers = JoinSet::new();
    for number in 0..load.args.concurrency {
        producers.spawn_local(TransactionalProducer::new(Rc::clone(load), number).run());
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
    }
    Ok(())
}

/// Fresh readers, one for each partition.
async fn read_again(load: &Rc<Load>, history: &mut History) -> Result<()> {
    let mut readers = JoinSet::new();
    for (&partition, seen) in &history.partitions {
        let reader = Consumer::new(Rc::clone(load), partition, Reader::Last);
        readers.spawn_local(reader.read_all(acknowledged_end(seen)));
    }
    while let Some(ended) = readers.join_next().await {
        match ended.context("a reader failed")? {
            Ok((partition, reading)) => {
                history.partitions.entry(partition).or_default().readings.push(reading);
            }
            Err(error) => load.problem(format!("cannot read everything again: {error:#}")),
        }
    }
    Ok(())
}

/// The offset after the last acknowledged record.
fn acknowledged_end(seen: &PartitionHistory) -> i64 {
    let acknowledged = seen.sends.iter().filter_map(Send::acknowledged);
    acknowledged.map(|span| span.end()).max().unwrap_or(0)
}

fn interval(rate: f64, requests: u32) -> Duration {
    Duration::from_secs_f64(f64::from(requests) / rate)
}
