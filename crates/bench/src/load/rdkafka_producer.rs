//! Produces through librdkafka, to cross-check the results of the built-in client.

use std::{
    collections::BTreeSet,
    rc::Rc,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering},
        mpsc::{Receiver, SyncSender, sync_channel},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum as _;
use rdkafka::{
    ClientConfig, ClientContext,
    message::DeliveryResult,
    producer::{BaseRecord, Producer as _, ProducerContext, ThreadedProducer},
    types::RDKafkaErrorCode,
};
use tidelog_types::ErrorCode;

use super::{
    connection_plan::LoadPlan,
    load_threads::{DRAIN_TIMEOUT, LoadResult, WorkerChannels, run_workers},
    pacer::{Pace, Schedule},
    record_generator::TextGenerator,
};
use crate::{
    args::{BrokerArgs, KeyDistribution, LoadArgs, Mode},
    measure::thread_stats::{Stats, Volume, Window},
    progress_display::Progress,
    report::Operation,
    shutdown_signal,
};

/// librdkafka's `linger.ms`. It should never expire, because a full batch is always enqueued at
/// once.
const LINGER_MS: u32 = 5;
/// An upper bound on the bytes that a record needs besides its value.
const RECORD_OVERHEAD_BYTES: usize = 64;
const REQUEST_OVERHEAD_BYTES: usize = 1024;
/// The timeout of a new producer's initial Metadata request.
const METADATA_TIMEOUT: Duration = Duration::from_secs(10);

/// Rejects options that `--client rdkafka` does not support.
///
/// # Errors
/// The error names the flag and suggests an alternative.
pub(crate) fn check(args: &LoadArgs, concurrency: usize) -> Result<()> {
    let own = "leave it out, or use --client own (the built-in client)";
    ensure!(args.mode == Mode::Produce, "--client rdkafka only produces (--mode produce): {own}");
    ensure!(
        args.client_config().security.is_plaintext(),
        "--command-config can't be used with --client rdkafka, whose build has no TLS \
         and no login: {own}",
    );
    ensure!(
        args.key_distribution == KeyDistribution::None,
        "--key-distribution can't be used with --client rdkafka, which sends no keys: {own}",
    );
    ensure!(
        args.topics == 1 && args.partitions_per_request == 1,
        "--topics or --partitions-per-request can't be used with --client rdkafka, which sends \
         one batch of one topic in each request: {own}",
    );
    ensure!(
        args.connections(concurrency) == concurrency && args.threads == 1,
        "--connections or --threads can't be used with --client rdkafka, which has its own \
         connections and threads: {own}",
    );
    Ok(())
}

/// Translates the workload options into a librdkafka configuration.
fn config(args: &LoadArgs) -> ClientConfig {
    let compression =
        args.compression.to_possible_value().expect("every compression type must have a name");
    let batch_bytes = args.batch_records * (args.message_size + RECORD_OVERHEAD_BYTES);
    let request_bytes = (batch_bytes + REQUEST_OVERHEAD_BYTES).to_string();
    let settings = [
        ("client.id", "tidelog-bench".to_owned()),
        ("bootstrap.servers", args.bootstrap_servers.join(",")),
        ("acks", args.acks.wire().to_string()),
        ("request.timeout.ms", args.timeout_ms.to_string()),
        ("enable.idempotence", args.idempotent.to_string()),
        ("max.in.flight.requests.per.connection", args.inflight.to_string()),
        ("compression.type", compression.get_name().to_owned()),
        ("batch.num.messages", args.batch_records.to_string()),
        ("batch.size", request_bytes.clone()),
        ("message.max.bytes", request_bytes),
        ("linger.ms", LINGER_MS.to_string()),
        // No queue limit is needed: the in-flight limit already bounds the queue.
        ("queue.buffering.max.messages", "0".to_owned()),
    ];
    settings.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// Runs one librdkafka producer per client loop. Also returns the connection count: each producer
/// connects to every leader.
pub(super) fn drive(
    plan: &LoadPlan<'_>,
    broker: &BrokerArgs,
    progress: Progress,
) -> Result<(usize, LoadResult)> {
    let LoadPlan { args, topics, concurrency, .. } = *plan;
    let mut text = TextGenerator::new(1);
    let load = Arc::new(Workload {
        args: args.clone(),
        topic: topics.set.first().to_owned(),
        partitions: topics.leaders.iter().map(|leader| leader.partition).collect(),
        values: (0..args.batch_records).map(|_| text.value(args.message_size)).collect(),
    });
    let pace = args.rate.map(|rate| Pace { rate, connections: concurrency });
    let spec = |index| ProducerSpec { load: Arc::clone(&load), pace, index };
    let specs = (0..concurrency).map(spec).collect();
    let leaders: BTreeSet<_> = topics.leaders.iter().map(|leader| &leader.address).collect();
    Ok((concurrency * leaders.len(), run_workers(specs, run_producer, args, broker, progress)?))
}

/// The topic, partitions and record values shared by all producers.
struct Workload {
    args: LoadArgs,
    topic: String,
    partitions: Vec<i32>,
    values: Vec<Vec<u8>>,
}

/// The parameters of a producer to create.
struct ProducerSpec {
    load: Arc<Workload>,
    pace: Option<Pace>,
    index: usize,
}

/// One full batch of records for one partition, which librdkafka sends as one request.
struct Request {
    partition: i32,
    intended: Instant,
    /// The number of records that have no delivery report yet.
    undelivered: AtomicUsize,
    error: OnceLock<RDKafkaErrorCode>,
}

/// Receives librdkafka's delivery reports, and forwards each completed request with its completion
/// time.
struct Deliveries(SyncSender<(Arc<Request>, Instant)>);

impl ClientContext for Deliveries {}

impl ProducerContext for Deliveries {
    type DeliveryOpaque = Arc<Request>;

    fn delivery(&self, result: &DeliveryResult<'_>, request: Arc<Request>) {
        if let Err((error, _)) = result {
            let code = error.rdkafka_error_code().unwrap_or(RDKafkaErrorCode::Fail);
            request.error.get_or_init(|| code);
        }
        if request.undelivered.fetch_sub(1, Ordering::AcqRel) == 1 {
            // The receiver is gone once the drain timeout has expired.
            let _ = self.0.send((request, Instant::now()));
        }
    }
}

/// An independent producer.
struct Producer {
    load: Arc<Workload>,
    client: ThreadedProducer<Deliveries>,
    delivered: Receiver<(Arc<Request>, Instant)>,
    /// The index of the next partition to write to.
    next_partition: usize,
    in_flight: Vec<Arc<Request>>,
    /// The time since which an in-flight slot has been free.
    sendable_since: Instant,
}

fn run_producer(spec: ProducerSpec, channels: WorkerChannels) -> Result<()> {
    let created = Producer::new(&spec);
    let Some((mut producer, window, mut stats)) = channels.begin(created)? else { return Ok(()) };
    stats.count_all_threads();
    thread::sleep(window.begin.saturating_duration_since(Instant::now()));
    producer.sendable_since = window.begin;
    let schedule = match spec.pace {
        None => Schedule::closed_loop(window),
        Some(pace) => Schedule::open_loop(window, pace, spec.index, Rc::default()),
    };
    producer.produce(schedule, window, &mut stats)?;
    stats.finish();
    Ok(())
}

impl Producer {
    /// Creates the producer and connects it, so that the first request does not pay for the
    /// connection.
    fn new(spec: &ProducerSpec) -> Result<Producer> {
        let ProducerSpec { load, index, .. } = spec;
        let (sender, delivered) = sync_channel(load.args.inflight);
        let client: ThreadedProducer<_> = config(&load.args)
            .create_with_context(Deliveries(sender))
            .context("librdkafka rejected the producer configuration")?;
        let connected = client.client().fetch_metadata(Some(&load.topic), METADATA_TIMEOUT);
        connected.context("librdkafka cannot fetch the topic's metadata")?;
        Ok(Producer {
            load: Arc::clone(load),
            client,
            delivered,
            next_partition: index % load.partitions.len(),
            in_flight: Vec::new(),
            sendable_since: Instant::now(),
        })
    }

    /// Sends each request when it is due and an in-flight slot is free, until the time is up and
    /// all requests are delivered.
    fn produce(&mut self, mut schedule: Schedule, window: Window, stats: &mut Stats) -> Result<()> {
        let deadline = window.end + DRAIN_TIMEOUT;
        loop {
            let now = Instant::now();
            stats.roll_intervals(now);
            let next = schedule.next_time(now);
            let all_sent = next >= window.end || shutdown_signal::is_requested();
            let all_done = all_sent && self.in_flight.is_empty() && schedule.has_passed(now);
            if now >= deadline || all_done {
                break;
            }
            let may_send = !all_sent && self.in_flight.len() < self.load.args.inflight;
            if may_send && next <= now {
                self.send(next)?;
                if schedule.advance() {
                    stats.record_send_delay(
                        next,
                        now.saturating_duration_since(next.max(self.sendable_since)),
                    );
                }
                continue;
            }
            let until = stats.interval_end().unwrap_or(deadline);
            let until = if may_send { until.min(next) } else { until };
            if let Ok(delivered) = self.delivered.recv_timeout(until.saturating_duration_since(now))
            {
                self.on_delivered(&delivered, stats);
            }
        }
        self.count_incomplete(&schedule, stats);
        Ok(())
    }

    /// Counts the requests that were not sent or got no response.
    fn count_incomplete(&self, schedule: &Schedule, stats: &mut Stats) {
        let now = Instant::now();
        let unanswered = self.in_flight.iter().map(|request| ("NO_ANSWER", request.intended));
        for (name, intended) in
            schedule.unsent(now).map(|time| ("NOT_SENT", time)).chain(unanswered)
        {
            stats.unanswered(Operation::Produce, name, intended, now);
        }
    }

    fn send(&mut self, intended: Instant) -> Result<()> {
        let partition = self.load.partitions[self.next_partition];
        self.next_partition = (self.next_partition + 1) % self.load.partitions.len();
        let undelivered = AtomicUsize::new(self.load.values.len());
        let request = Request { partition, intended, undelivered, error: OnceLock::new() };
        let request = Arc::new(request);
        for value in &self.load.values {
            let record = BaseRecord::with_opaque_to(&self.load.topic, Arc::clone(&request));
            let record: BaseRecord<'_, (), _, _> = record.partition(partition).payload(value);
            let sent = self.client.send(record).map_err(|(error, _)| error);
            sent.context("librdkafka cannot enqueue a record")?;
        }
        self.in_flight.push(request);
        Ok(())
    }

    fn on_delivered(&mut self, (request, now): &(Arc<Request>, Instant), stats: &mut Stats) {
        if self.in_flight.len() == self.load.args.inflight {
            self.sendable_since = *now;
        }
        self.in_flight.retain(|sent| !Arc::ptr_eq(sent, request));
        if let Some(error) = request.error.get() {
            stats.failed_by(Operation::Produce, error_name(*error));
            return;
        }
        let records = self.load.values.len() as u64;
        let volume = Volume { records, bytes: records * self.load.args.message_size as u64 };
        stats.acknowledged(request.partition, records);
        stats.record_success(Operation::Produce, request.intended, *now, volume);
    }
}

/// Returns Kafka's name for a broker error, or librdkafka's description for a client-side error.
fn error_name(error: RDKafkaErrorCode) -> String {
    let broker_error = i16::try_from(error as i32).ok().and_then(ErrorCode::from_wire);
    broker_error.map_or_else(|| error.to_string(), ErrorCode::name)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        load: LoadArgs,
    }

    fn load(flags: &str) -> LoadArgs {
        Cli::parse_from(["bench", "--client", "rdkafka"].into_iter().chain(flags.split(' '))).load
    }

    #[test]
    fn flags_become_settings_that_librdkafka_knows() {
        let cases = [
            ("--bootstrap-servers a:1,b:2", "bootstrap.servers", "a:1,b:2"),
            ("--acks all", "acks", "-1"),
            ("--acks 1", "acks", "1"),
            ("--acks 0", "acks", "0"),
            ("--timeout-ms 700", "request.timeout.ms", "700"),
            ("--idempotent", "enable.idempotence", "true"),
            ("--acks all", "enable.idempotence", "false"),
            ("--inflight 3", "max.in.flight.requests.per.connection", "3"),
            ("--compression none", "compression.type", "none"),
            ("--compression gzip", "compression.type", "gzip"),
            ("--compression snappy", "compression.type", "snappy"),
            ("--compression lz4", "compression.type", "lz4"),
            ("--compression zstd", "compression.type", "zstd"),
            ("--batch-records 7", "batch.num.messages", "7"),
            // 20 records of 100,000 bytes, plus 64 bytes of overhead per record and 1,024 per
            // request.
            ("--batch-records 20 --message-size 100000", "batch.size", "2002304"),
            ("--batch-records 20 --message-size 100000", "message.max.bytes", "2002304"),
        ];
        for (flags, name, value) in cases {
            let config = config(&load(flags));
            assert_eq!(config.get(name), Some(value), "{name} by {flags}");
            config.create_native_config().unwrap_or_else(|error| panic!("{flags}: {error}"));
        }
    }

    #[test]
    fn options_unsupported_with_librdkafka_are_rejected() {
        let refused = [
            "--mode consume",
            "--mode metadata",
            "--mode round-trip",
            "--key-distribution zipf",
            "--connections 2",
            "--threads 2",
            "--topics 2",
            "--partitions-per-request 2",
        ];
        for flags in refused {
            let error = load(flags).check(4).expect_err(flags).to_string();
            let (flag, _) = flags.split_once(' ').expect("a flag and its value");
            assert!(error.contains(flag) && error.contains("--client own"), "{flags}: {error}");
        }
        load("--connections 4").check(4).expect("as many as there are producers");
    }

    #[test]
    fn tls_is_rejected_with_librdkafka() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let authority = tidelog_security::tls::CertificateAuthority::generate("ca").unwrap();
        let pem = authority.certificate_pem().replace('\n', "\\n");
        std::fs::write(&file, format!("security.protocol=ssl\nssl.ca.pem={pem}")).unwrap();
        let flags = format!("--command-config {}", file.path().display());
        let error = load(&flags).check(1).unwrap_err().to_string();
        assert!(error.contains("has no TLS") && error.contains("--client own"), "{error}");
    }

    #[test]
    fn broker_errors_have_kafkas_names() {
        let told = RDKafkaErrorCode::NotEnoughReplicas;
        assert_eq!(error_name(told), "NOT_ENOUGH_REPLICAS");
        let own = error_name(RDKafkaErrorCode::MessageTimedOut);
        assert_eq!(own, "MessageTimedOut (Local: Message timed out)");
    }
}
