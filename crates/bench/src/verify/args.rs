//! The command-line arguments of `bench verify`.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use anyhow::{Result, ensure};
use clap::Args;
use tidelog_base::{parse_duration, parse_timeout};

use crate::{
    args::{AcksArg, TransactionVersionArg},
    command_config::{self, SecurityArgs},
};

/// Produces and consumes while a broker fails, and checks that each acknowledged record is there,
/// once and in order.
#[derive(Debug, Clone, Args)]
pub struct VerifyArgs {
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
    pub security: SecurityArgs,
    /// Prefix of the topic names. The test creates them, and deletes those that pass.
    #[arg(long, default_value = "bench-verify")]
    pub topic: String,
    /// Producers, each with its own connection. They are spread over the partitions.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..))]
    pub concurrency: u32,
    /// Consumers that read all partitions during the load.
    #[arg(long, default_value_t = 1)]
    pub consumers: u32,
    /// Partitions of each topic.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(i32).range(1..))]
    pub partitions: i32,
    /// Replicas of each partition; -1 for the broker's default.
    #[arg(long, default_value_t = -1, allow_hyphen_values = true)]
    pub replication_factor: i16,
    /// Minimum bytes of each record's value.
    #[arg(long, default_value_t = 100)]
    pub message_size: usize,
    /// Records in each request, which has one batch.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..))]
    pub batch_records: u32,
    /// Requests that each producer keeps in flight.
    #[arg(long, default_value_t = 5)]
    pub inflight: usize,
    /// Requests per second of all producers. Without it, each sends as soon as it has room.
    #[arg(long)]
    pub rate: Option<f64>,
    /// How long to produce, such as 30s or 10m.
    #[arg(long, default_value = "30s", value_parser = parse_duration)]
    pub duration: Duration,
    /// How long to write to one topic before it is checked and the next one begins.
    #[arg(long, default_value = "1m", value_parser = parse_duration)]
    pub round: Duration,
    /// The producers' acks setting.
    #[arg(long, value_enum, default_value_t = AcksArg::All)]
    pub acks: AcksArg,
    /// Produce without producer ids. Retries may then write batches twice or out of order; this is
    /// counted and is not a failure.
    #[arg(long)]
    pub no_idempotence: bool,
    /// Write in transactions, each with a batch for every partition and a group's offset. Most are
    /// committed; the others are aborted, fenced or abandoned. `--rate` then counts transactions.
    #[arg(long, conflicts_with_all = ["no_idempotence", "inflight"])]
    pub transactions: bool,
    /// The protocol of all transactions. Without it, the producers take turns among those that the
    /// broker has.
    #[arg(long, value_enum, value_name = "VERSION", requires = "transactions")]
    pub transaction_version: Option<TransactionVersionArg>,
    /// How long the broker may fail to respond before the test fails.
    #[arg(long, default_value = "1m", value_parser = parse_duration)]
    pub patience: Duration,
    /// How long to wait for a response before the connection is closed.
    #[arg(long, visible_alias = "timeout", value_name = "DURATION")]
    #[arg(default_value = "10s", value_parser = parse_timeout)]
    pub request_timeout: Duration,
    /// Write a report to this file as JSON.
    #[arg(long)]
    pub report: Option<PathBuf>,
    /// A name for the report.
    #[arg(long, default_value = "")]
    pub label: String,
    /// Print only the verdict.
    #[arg(long)]
    pub quiet: bool,
}

/// The number of recent batches per producer that a broker remembers for deduplication (KIP-98).
const IDEMPOTENT_IN_FLIGHT_MAX: usize = 5;

impl VerifyArgs {
    /// Validates combinations of flags.
    ///
    /// # Errors
    /// When flags contradict each other.
    pub fn check(&self) -> Result<()> {
        command_config::check_servers(&self.bootstrap_servers)?;
        let partitions = u32::try_from(self.partitions)?;
        ensure!(
            self.transactions || self.concurrency >= partitions,
            "--concurrency {}: each of the {partitions} partitions needs at least one producer",
            self.concurrency
        );
        ensure!(
            self.acks != AcksArg::None,
            "--acks 0: there would be no acknowledgements to verify; use --acks all"
        );
        ensure!(
            !self.transactions || self.acks == AcksArg::All,
            "--acks 1: transactions need --acks all"
        );
        ensure!(self.rate.is_none_or(|rate| rate > 0.0), "--rate: must be positive");
        ensure!(self.inflight > 0, "--inflight: must be positive");
        ensure!(
            self.no_idempotence || self.inflight <= IDEMPOTENT_IN_FLIGHT_MAX,
            "--inflight {}: an idempotent producer can have at most {IDEMPOTENT_IN_FLIGHT_MAX} \
             requests in flight; use --no-idempotence for more",
            self.inflight
        );
        ensure!(
            self.no_idempotence || self.acks == AcksArg::All,
            "--acks 1: an idempotent producer needs --acks all; or add --no-idempotence"
        );
        Ok(())
    }

    /// Returns the minimum number of producer connections.
    pub(super) fn connections(&self) -> u32 {
        // A transactional producer connects to two coordinators, and to at least one leader.
        let each = if self.transactions { 3 } else { 1 };
        self.concurrency * each
    }

    /// Returns the flags and their values in command-line form, for the report.
    pub(super) fn settings(&self) -> BTreeMap<String, String> {
        let seconds = |time: Duration| format!("{}s", time.as_secs_f64());
        let rate = self.rate.map_or_else(|| "none".to_owned(), |rate| rate.to_string());
        let settings = [
            ("mode", "verify".to_owned()),
            ("bootstrap-servers", self.bootstrap_servers.join(",")),
            ("concurrency", self.concurrency.to_string()),
            ("consumers", self.consumers.to_string()),
            ("partitions", self.partitions.to_string()),
            ("replication-factor", self.replication_factor.to_string()),
            ("message-size", self.message_size.to_string()),
            ("batch-records", self.batch_records.to_string()),
            ("inflight", if self.transactions { 1 } else { self.inflight }.to_string()),
            ("rate", rate),
            ("duration", seconds(self.duration)),
            ("round", seconds(self.round)),
            ("acks", self.acks.wire().to_string()),
            ("idempotent", (!self.no_idempotence).to_string()),
            ("transactions", self.transactions.to_string()),
            ("patience", seconds(self.patience)),
        ];
        let command_config = self.security.path().map(|path| ("command-config", path.to_owned()));
        settings
            .into_iter()
            .chain(command_config)
            .map(|(name, value)| (name.to_owned(), value))
            .collect()
    }
}
