//! The command-line arguments of `tidelog bench`.

use std::{path::PathBuf, time::Duration};

use anyhow::{Result, ensure};
use clap::{Args, Subcommand, ValueEnum};
use serde::{Serialize, Serializer};
use tidelog_base::{parse_duration, parse_timeout};
use tidelog_client::ClientConfig;
use tidelog_types::{Compression, transaction_messages::TransactionVersion};

use crate::{
    command_config::{self, SecurityArgs},
    concurrency_sweep::SweepArgs,
    report::{compare_command::CompareArgs, report_command::ReportArgs},
    run::RunArgs,
    verify::VerifyArgs,
};

/// Benchmarks or verifies a broker.
#[derive(Debug, Clone, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct BenchArgs {
    /// The subcommand, if any.
    #[command(subcommand)]
    pub command: Option<Command>,
    /// The arguments of a single benchmark run, used if no subcommand is given.
    #[command(flatten)]
    pub run: RunArgs,
}

/// The subcommands of `tidelog bench`.
#[derive(Debug, Clone, Subcommand)]
pub enum Command {
    /// Repeat a load with a rising number of clients, each time on a new topic.
    Sweep(Box<SweepArgs>),
    /// Check that a broker keeps what it acknowledged, while you kill it or cut connections.
    Verify(Box<VerifyArgs>),
    /// Show earlier reports as text, HTML or SVG.
    Report(ReportArgs),
    /// Compare two reports: better, worse, or no difference beyond chance.
    Compare(CompareArgs),
}

/// The partition count of a newly created topic, unless `--partitions` is given.
pub(crate) const PARTITIONS: i32 = 4;
const TOPICS_MAX: usize = 100_000;

/// The workload options, except for the number of clients.
#[derive(Debug, Clone, Args, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct LoadArgs {
    /// Brokers to connect to first, separated by commas.
    #[arg(
        long,
        short,
        alias = "bootstrap-server",
        env = "TIDELOG_BOOTSTRAP_SERVERS",
        default_value = "127.0.0.1:9092",
        value_delimiter = ','
    )]
    pub bootstrap_servers: Vec<String>,
    /// TLS and the login.
    #[command(flatten)]
    #[serde(flatten)]
    pub security: SecurityArgs,
    /// How long to wait for a response while the load is set up, and in transactions. For other
    /// Produce requests, see --timeout-ms.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_timeout)]
    #[serde(skip)]
    pub timeout: Duration,
    /// The topic. A load that writes creates it if it is missing, and deletes it afterwards.
    #[arg(long, default_value = "bench")]
    pub topic: String,
    /// Number of topics. With more than one, they are named TOPIC-0, TOPIC-1 and so on.
    #[arg(long, value_name = "N", default_value_t = 1)]
    #[serde(skip_serializing_if = "is_one")]
    pub topics: usize,
    /// The workload that the clients run.
    #[arg(long, value_enum, default_value_t = Mode::Produce)]
    pub mode: Mode,
    /// The client implementation that generates the load.
    #[cfg(feature = "rdkafka")]
    #[arg(long, value_enum, default_value_t = ClientArg::Own)]
    #[serde(skip_serializing_if = "ClientArg::is_own")]
    pub client: ClientArg,
    /// TCP connections, which the clients share. One for each client if not given, and always at
    /// least one to each leader.
    #[arg(long)]
    pub connections: Option<usize>,
    /// Requests in flight on each connection, shared by its clients. A consumer has
    /// one at a time.
    #[arg(long, default_value_t = 5)]
    pub inflight: usize,
    /// Requests per second of all clients together, sent on schedule. Latency then counts from
    /// the scheduled time. Without it, each connection sends as soon as it has room.
    #[arg(long)]
    pub rate: Option<f64>,
    /// How long to measure, such as 30s or 500ms. Reading a topic once may end earlier.
    #[arg(long, default_value = "10s", value_parser = parse_duration)]
    #[serde(serialize_with = "as_seconds")]
    pub duration: Duration,
    /// How long to run before measuring. Reading a topic once has no warm-up.
    #[arg(long, default_value = "1s", value_parser = parse_duration)]
    #[serde(serialize_with = "as_seconds")]
    pub warmup: Duration,
    /// Bytes of each record's value. It is text that compresses about as well as logs.
    #[arg(long, default_value_t = 100)]
    pub message_size: usize,
    /// Records in each batch.
    #[arg(long, default_value_t = 100)]
    pub batch_records: usize,
    /// Partitions that get a batch in each Produce request; at most all that its broker leads.
    #[arg(long, value_name = "N", default_value_t = 1)]
    #[serde(skip_serializing_if = "is_one")]
    pub partitions_per_request: usize,
    /// With --mode produce-consume, start the consumers this long into the measured time, at the
    /// log start offsets, and measure how they drain the backlog.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    #[serde(serialize_with = "as_optional_seconds")]
    pub backlog: Option<Duration>,
    /// The producers' acks setting.
    #[arg(long, value_enum, default_value_t = AcksArg::All)]
    pub acks: AcksArg,
    /// How batches are compressed.
    #[arg(long, value_enum, default_value_t = CompressionArg::None)]
    pub compression: CompressionArg,
    /// Use idempotent producers, as Kafka's clients do by default: the broker drops duplicates.
    #[arg(long)]
    pub idempotent: bool,
    /// The transaction.version for --mode transactions; by default the broker's newest.
    #[arg(long, value_enum, value_name = "VERSION")]
    pub transaction_version: Option<TransactionVersionArg>,
    /// How often each key is used. A key always goes to the same partition; records without keys go
    /// to the partitions in turn.
    #[arg(long, value_enum, default_value_t = KeyDistribution::None)]
    pub key_distribution: KeyDistribution,
    /// Number of different keys.
    #[arg(long, default_value_t = 10_000)]
    pub key_range: u64,
    /// Partitions of each topic; 4 if it is created and this is not given. An existing topic must
    /// have as many.
    #[arg(long)]
    pub partitions: Option<i32>,
    /// Replicas of each partition; -1 for the broker's default. An existing topic must match.
    #[arg(long, default_value_t = -1, allow_hyphen_values = true)]
    pub replication_factor: i16,
    /// Do not delete the topic afterwards.
    #[arg(long)]
    pub keep_topic: bool,
    /// Milliseconds after which the broker times out a Produce request.
    #[arg(long, default_value_t = 30_000)]
    pub timeout_ms: i32,
    /// Maximum bytes of each Fetch response.
    #[arg(long, default_value_t = 4 << 20)]
    pub fetch_bytes: i32,
    /// Check the CRC-32C of each batch that is fetched.
    #[arg(long)]
    pub check_crcs: bool,
    /// When consuming, start over at the end of the topic, until the time is up.
    #[arg(long)]
    pub repeat: bool,
    /// Threads that drive the connections. The report says if they were too few.
    #[arg(long, default_value_t = 1)]
    pub threads: usize,
}

/// Options for monitoring the broker during a run.
#[derive(Debug, Clone, Default, Args)]
pub struct BrokerArgs {
    /// The broker's process on this machine, whose CPU time, memory and writes are reported.
    #[arg(long)]
    pub pid: Option<u32>,
    /// Address of the broker's metrics in Prometheus' text format, such as
    /// http://127.0.0.1:9644/metrics. The report says how far its counters rose.
    #[arg(long, value_name = "URL")]
    pub metrics: Option<String>,
}

/// Options for progress output and report files.
#[derive(Debug, Clone, Default, Args)]
pub struct OutputArgs {
    /// Write the report to this file as JSON.
    #[arg(long, value_name = "FILE")]
    pub report: Option<PathBuf>,
    /// Write an HTML page with charts to this file.
    #[arg(long, value_name = "FILE")]
    pub html: Option<PathBuf>,
    /// Write an SVG chart to this file.
    #[arg(long, value_name = "FILE")]
    pub svg: Option<PathBuf>,
    /// A name for the report, such as "Tidelog, synced".
    #[arg(long, default_value = "")]
    pub label: String,
    /// Do not show progress.
    #[arg(long)]
    pub quiet: bool,
}

impl OutputArgs {
    /// Returns the optional paths of the JSON, HTML and SVG output files.
    pub(crate) fn files(&self) -> [&Option<PathBuf>; 3] {
        [&self.report, &self.html, &self.svg]
    }
}

/// The kind of workload that the clients run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mode {
    /// Send record batches; measure when they are acknowledged.
    Produce,
    /// Read a topic from its start to its end, for at most --duration.
    Consume,
    /// Send record batches while consumers read them.
    ProduceConsume,
    /// Send and read record batches; also measure when a consumer receives each batch.
    RoundTrip,
    /// Send Metadata requests for the topic.
    Metadata,
    /// Commit transactions, each with one batch for every partition; also measure EndTxn.
    Transactions,
}

/// The protocol that a transactional producer follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
pub enum TransactionVersionArg {
    /// The producer adds partitions itself, as librdkafka and Java clients before 4.0 do.
    #[value(name = "1")]
    #[serde(rename = "1")]
    V1,
    /// Leaders add partitions, and every transaction has its own epoch (KIP-890).
    #[value(name = "2")]
    #[serde(rename = "2")]
    V2,
}

impl From<TransactionVersionArg> for TransactionVersion {
    fn from(version: TransactionVersionArg) -> TransactionVersion {
        match version {
            TransactionVersionArg::V1 => TransactionVersion::V1,
            TransactionVersionArg::V2 => TransactionVersion::V2,
        }
    }
}

impl Mode {
    /// Returns whether this mode produces records.
    pub(crate) fn writes(self) -> bool {
        matches!(self, Mode::Produce | Mode::ProduceConsume | Mode::RoundTrip | Mode::Transactions)
    }

    /// Returns whether consumers tail the topic while producers write to it.
    pub(crate) fn consumes_concurrently(self) -> bool {
        matches!(self, Mode::ProduceConsume | Mode::RoundTrip)
    }
}

/// The client implementation that generates the load.
#[cfg(feature = "rdkafka")]
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum ClientArg {
    /// The load tool's built-in client.
    Own,
    /// librdkafka, as a cross-check; it only produces.
    Rdkafka,
}

/// Kafka's `acks`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
pub enum AcksArg {
    /// Every in-sync replica.
    #[value(name = "all", alias = "-1")]
    #[serde(rename = "all")]
    All,
    /// The leader.
    #[value(name = "1")]
    #[serde(rename = "1")]
    Leader,
    /// No acknowledgement: a request counts once it is written to the socket.
    #[value(name = "0")]
    #[serde(rename = "0")]
    None,
}

/// The distribution of record keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum KeyDistribution {
    /// Records have no keys.
    None,
    /// All keys are used equally often.
    Uniform,
    /// The nth key is used n times less often than the first, so partitions differ in size.
    Zipf,
}

/// Kafka's `compression.type`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
#[allow(missing_docs, reason = "the names are the codecs' own")]
pub enum CompressionArg {
    None,
    Gzip,
    Snappy,
    Lz4,
    Zstd,
}

impl LoadArgs {
    /// Returns the configuration of a connection.
    pub(crate) fn client_config(&self) -> ClientConfig {
        let config = self.security.client_config();
        let connect_timeout = config.connect_timeout.min(self.timeout);
        ClientConfig { connect_timeout, request_timeout: self.timeout, ..config }
    }

    /// Returns the warm-up time. It is zero if the topic is read only once, because the warm-up
    /// could consume the whole topic.
    pub(crate) fn warmup(&self) -> Duration {
        if self.reads_once() { Duration::ZERO } else { self.warmup }
    }

    /// Returns whether the run ends when consumers reach the end of the topic.
    pub(crate) fn reads_once(&self) -> bool {
        self.mode == Mode::Consume && !self.repeat
    }

    /// Rejects invalid or conflicting options.
    ///
    /// # Errors
    /// The error names the flag and the values that it accepts.
    pub(crate) fn check(&self, concurrency: usize) -> Result<()> {
        let positive = [
            ("--concurrency", concurrency),
            ("--connections", self.connections(concurrency)),
            ("--inflight", self.inflight),
            ("--batch-records", self.batch_records),
            ("--partitions-per-request", self.partitions_per_request),
            ("--topics", self.topics),
            ("--threads", self.threads),
        ];
        for (flag, value) in positive {
            ensure!(value > 0, "{flag} 0: at least 1 is needed");
        }
        ensure!(
            self.connections(concurrency) <= concurrency,
            "--connections {}: there are only {concurrency} clients to use them (--concurrency), \
             and each uses one",
            self.connections(concurrency),
        );
        if let Some(rate) = self.rate {
            let is_valid = rate.is_finite() && rate > 0.0;
            ensure!(is_valid, "--rate {rate}: expected requests per second, more than 0");
        }
        ensure!(self.key_range > 0, "--key-range 0: at least 1 is needed");
        ensure!(
            !(self.acks == AcksArg::None && self.idempotent),
            "--acks 0 with --idempotent: an idempotent producer needs acknowledgements",
        );
        ensure!(
            !(self.acks == AcksArg::None && self.mode == Mode::RoundTrip),
            "--acks 0 with --mode round-trip: this mode needs the offsets in Produce responses",
        );
        ensure!(!self.duration.is_zero(), "--duration 0: there is nothing to measure");
        self.check_shape()?;
        command_config::check_servers(&self.bootstrap_servers)?;
        crate::load::transactions::check(self)?;
        #[cfg(feature = "rdkafka")]
        if !self.client.is_own() {
            crate::load::rdkafka_producer::check(self, concurrency)?;
        }
        Ok(())
    }

    /// Rejects `--topics`, `--partitions-per-request` and `--backlog` where they don't apply.
    fn check_shape(&self) -> Result<()> {
        let has_one_topic = matches!(self.mode, Mode::Metadata | Mode::Transactions);
        ensure!(
            self.topics == 1 || !has_one_topic,
            "--topics can't be used with --mode metadata or transactions, which use one topic: \
             leave it out",
        );
        ensure!(self.topics <= TOPICS_MAX, "--topics {}: at most {TOPICS_MAX}", self.topics);
        if self.partitions_per_request > 1 {
            ensure!(
                self.mode.writes() && !has_one_topic,
                "--partitions-per-request needs --mode produce, produce-consume or round-trip",
            );
            ensure!(
                self.key_distribution == KeyDistribution::None,
                "--partitions-per-request can't be used with --key-distribution, because keys \
                 choose the partitions: leave one out",
            );
        }
        if let Some(backlog) = self.backlog {
            ensure!(self.mode == Mode::ProduceConsume, "--backlog needs --mode produce-consume");
            ensure!(
                self.acks != AcksArg::None,
                "--acks 0 with --backlog: measuring a backlog needs the offsets in Produce \
                 responses",
            );
            ensure!(
                backlog < self.duration,
                "--backlog must be shorter than --duration, which includes the time to drain it",
            );
        }
        Ok(())
    }

    /// Returns the names of the topics of a run on `topic`.
    pub(crate) fn topic_names(&self, topic: &str) -> Vec<String> {
        match self.topics {
            1 => vec![topic.to_owned()],
            count => (0..count).map(|number| format!("{topic}-{number}")).collect(),
        }
    }

    pub(crate) fn connections(&self, concurrency: usize) -> usize {
        self.connections.unwrap_or(concurrency)
    }
}

#[cfg(feature = "rdkafka")]
impl ClientArg {
    /// Returns whether this is the built-in client, which is implied if a report names no client.
    pub(crate) fn is_own(&self) -> bool {
        *self == ClientArg::Own
    }
}

impl AcksArg {
    /// Returns the value of the `acks` field in a Produce request.
    #[must_use]
    pub fn wire(self) -> i16 {
        match self {
            AcksArg::All => -1,
            AcksArg::Leader => 1,
            AcksArg::None => 0,
        }
    }
}

impl CompressionArg {
    /// Returns the codec to set in a batch's attributes.
    #[must_use]
    pub fn codec(self) -> Compression {
        match self {
            CompressionArg::None => Compression::None,
            CompressionArg::Gzip => Compression::Gzip,
            CompressionArg::Snappy => Compression::Snappy,
            CompressionArg::Lz4 => Compression::Lz4,
            CompressionArg::Zstd => Compression::Zstd,
        }
    }
}

fn as_seconds<S: Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&format_args!("{}s", duration.as_secs_f64()))
}

fn as_optional_seconds<S: Serializer>(
    duration: &Option<Duration>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    match duration {
        Some(duration) => as_seconds(duration, serializer),
        None => serializer.serialize_none(),
    }
}

/// Reports omit such a default, so that they remain comparable with reports from before the flag.
fn is_one(count: &usize) -> bool {
    *count == 1
}
