//! The transactional load: producers that commit transactions back to back.

use std::{
    cell::RefCell,
    collections::BTreeSet,
    rc::Rc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use tidelog_client::{ClientConfig, RetryingClient};
use tidelog_protocol::batch::builder::BatchBuilder;
use tidelog_types::transaction_messages::{
    ProducerIdAndEpoch, TransactionResult, TransactionVersion,
};
use tokio::{
    task::{JoinSet, LocalSet, spawn_local},
    time::sleep_until,
};

use super::{
    connection_plan::LoadPlan,
    load_threads::{LoadResult, WorkerChannels, report_intervals, run_workers},
    record_generator::TextGenerator,
    topic_admin::RETRY,
};
use crate::{
    args::{AcksArg, BrokerArgs, KeyDistribution, LoadArgs, Mode},
    measure::thread_stats::{Stats, Volume, Window},
    progress_display::Progress,
    report::Operation,
    run::{now_ms, runtime},
    shutdown_signal,
    transactional_client::{self, Session, TransactionalClient, TransactionalConfig},
};

/// The backoff after `CONCURRENT_TRANSACTIONS`. It is the shortest that Kafka's Java client uses,
/// that of a transaction's first AddPartitionsToTxn.
const CONCURRENT_BACKOFF: Duration = Duration::from_millis(20);
const CLIENT_ID: &str = "tidelog-bench";

/// Rejects the options that don't go with the mode.
///
/// # Errors
/// The error names the flag.
pub(crate) fn check(args: &LoadArgs) -> Result<()> {
    if args.mode != Mode::Transactions {
        let has_version = args.transaction_version.is_some();
        ensure!(!has_version, "--transaction-version needs --mode transactions");
        return Ok(());
    }
    for (is_given, flag, why) in [
        (args.rate.is_some(), "--rate", "commit as fast as they can"),
        (args.connections.is_some(), "--connections", "open their own connections"),
        (args.acks != AcksArg::All, "--acks", "wait for all in-sync replicas"),
        (args.key_distribution != KeyDistribution::None, "--key-distribution", "send no keys"),
    ] {
        ensure!(
            !is_given,
            "{flag} can't be used with --mode transactions, whose producers {why}: leave it out"
        );
    }
    Ok(())
}

/// Runs one transactional producer per client loop. Also returns the connection count: each
/// producer connects to its coordinator and to every leader.
pub(super) fn drive(
    plan: &LoadPlan<'_>,
    broker: &BrokerArgs,
    progress: Progress,
) -> Result<(usize, LoadResult)> {
    let LoadPlan { args, topics, concurrency, .. } = *plan;
    let brokers = brokers(args);
    let versions = transactional_client::versions(&brokers, args.transaction_version);
    let versions = runtime()?.block_on(versions).context("--mode transactions")?;
    let version =
        *versions.last().expect("the list of transaction protocol versions to run is empty");
    let threads = args.threads.min(concurrency);
    let spec = |thread| ThreadSpec {
        args: args.clone(),
        topic: topics.set.first().to_owned(),
        version,
        producers: (thread..concurrency).step_by(threads).collect(),
    };
    let specs = (0..threads).map(spec).collect();
    let leaders: BTreeSet<_> = topics.leaders.iter().map(|leader| &leader.address).collect();
    let connections = concurrency * (leaders.len() + 1);
    Ok((connections, run_workers(specs, run_thread, args, broker, progress)?))
}

/// The producers that one load thread runs.
struct ThreadSpec {
    args: LoadArgs,
    topic: String,
    version: TransactionVersion,
    /// The numbers in the producers' transactional ids.
    producers: Vec<usize>,
}

/// One initialized producer.
struct Producer {
    client: TransactionalClient,
    session: Session,
}

/// The batch that every transaction writes to every partition, still without its producer.
struct BatchTemplate {
    builder: BatchBuilder,
    records: u32,
    value_bytes: u64,
}

fn brokers(args: &LoadArgs) -> RetryingClient {
    let config = ClientConfig { client_id: CLIENT_ID.to_owned(), ..args.client_config() };
    RetryingClient::new(args.bootstrap_servers.clone(), config, RETRY)
}

fn run_thread(spec: ThreadSpec, channels: WorkerChannels) -> Result<()> {
    let (runtime, tasks) = (runtime()?, LocalSet::new());
    let batch = Rc::new(BatchTemplate::new(&spec.args)?);
    let producers = runtime.block_on(init_producers(&spec));
    let Some((producers, window, stats)) = channels.begin(producers)? else { return Ok(()) };
    let stats = Rc::new(RefCell::new(stats));
    tasks.block_on(&runtime, async {
        sleep_until(window.begin.into()).await;
        let reporting = spawn_local(report_intervals(Rc::clone(&stats)));
        let mut running = JoinSet::new();
        for producer in producers {
            running.spawn_local(producer.run(Rc::clone(&batch), window, Rc::clone(&stats)));
        }
        running.join_all().await;
        reporting.abort();
    });
    stats.borrow_mut().finish();
    Ok(())
}

async fn init_producers(spec: &ThreadSpec) -> Result<Vec<Producer>> {
    let (brokers, mut producers) = (brokers(&spec.args), Vec::new());
    for number in &spec.producers {
        let config = TransactionalConfig {
            id: format!("{CLIENT_ID}-{}-{number}", spec.topic),
            topic: spec.topic.clone(),
            version: spec.version,
            concurrent_backoff: CONCURRENT_BACKOFF,
            // A retry is no error. It counts in the transaction's latency.
            on_retry: Box::new(|_| ()),
        };
        let mut client = TransactionalClient::new(brokers.clone(), config);
        let session = client.init().await;
        let session = session.with_context(|| format!("cannot initialize {}", client.id()))?;
        producers.push(Producer { client, session });
    }
    Ok(producers)
}

impl Producer {
    /// Commits transactions until the window ends, or until one fails.
    async fn run(mut self, batch: Rc<BatchTemplate>, window: Window, stats: Rc<RefCell<Stats>>) {
        while Instant::now() < window.end && !shutdown_signal::is_requested() {
            let start = Instant::now();
            if let Err(error) = self.commit(&batch, start, &stats).await {
                let (name, now) = (error.to_string(), Instant::now());
                return stats.borrow_mut().unanswered(Operation::Transaction, &name, start, now);
            }
        }
    }

    async fn commit(
        &mut self,
        batch: &BatchTemplate,
        start: Instant,
        stats: &RefCell<Stats>,
    ) -> Result<()> {
        let build = |_, ProducerIdAndEpoch { id, epoch }, sequence| {
            batch.builder.clone().producer(id, epoch, sequence).build()
        };
        let offsets = self.client.produce(&mut self.session, batch.records, build).await?;
        let end_txn_start = Instant::now();
        self.client.end(&mut self.session, TransactionResult::Commit).await?;
        let (now, mut stats) = (Instant::now(), stats.borrow_mut());
        let mut volume = Volume::default();
        for partition in offsets.into_keys() {
            volume += Volume { records: batch.records.into(), bytes: batch.value_bytes };
            // The partition must also grow by the marker, which is a control record.
            stats.acknowledged(partition, u64::from(batch.records) + 1);
        }
        stats.record_success(Operation::Transaction, start, now, volume);
        stats.record_success(Operation::EndTxn, end_txn_start, now, Volume::default());
        Ok(())
    }
}

impl BatchTemplate {
    fn new(args: &LoadArgs) -> Result<BatchTemplate> {
        let (mut text, now_ms) = (TextGenerator::new(1), now_ms());
        let mut builder =
            BatchBuilder::new(now_ms).transactional().compressed(args.compression.codec());
        for _ in 0..args.batch_records {
            builder.push(now_ms, None, Some(&text.value(args.message_size)));
        }
        let value_bytes = (args.batch_records * args.message_size) as u64;
        Ok(BatchTemplate { builder, records: args.batch_records.try_into()?, value_bytes })
    }
}
