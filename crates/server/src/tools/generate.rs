//! `tidelog generate`, which prints the files that other programs need to work with Tidelog.

use std::io::{self, Write as _};

use clap::Subcommand;

use crate::tools::completions::{self, Shell};

const ALERTS: &str = include_str!("../../../../docs/operations/alerts.yml");
const DASHBOARD: &str = include_str!("../../../../docs/operations/dashboard.json");
const KAFKA_METRICS: &str = include_str!("../../../../docs/operations/kafka-metrics.yml");
const SYSTEMD_UNIT: &str = include_str!("../../../../docs/operations/deploy/tidelog.service");
const COPY_BACK_UNIT: &str =
    include_str!("../../../../docs/operations/deploy/tidelog-copy-back@.service");

/// The subcommands of `tidelog generate`.
#[derive(Debug, Clone, Copy, Subcommand)]
pub enum GenerateCommand {
    /// Prints the alert rules for Prometheus.
    Alerts,
    /// Prints the dashboard for Grafana.
    Dashboard,
    /// Prints recording rules for Prometheus that provide Kafka's metric names.
    KafkaMetrics,
    /// Prints a systemd unit that runs a node with /etc/tidelog/tidelog.toml.
    Systemd,
    /// Prints the systemd unit tidelog-copy-back@.service, which runs `tidelog mirror copy-back`.
    SystemdCopyBack,
    /// Prints the script with which a shell completes commands and flags.
    Completions {
        /// The shell that will load the script
        shell: Shell,
    },
}

/// Prints the file to standard output.
///
/// # Errors
/// If the write fails, unless the reader has closed the pipe.
pub fn run(command: GenerateCommand) -> io::Result<()> {
    let content = match command {
        GenerateCommand::Alerts => ALERTS,
        GenerateCommand::Dashboard => DASHBOARD,
        GenerateCommand::KafkaMetrics => KAFKA_METRICS,
        GenerateCommand::Systemd => SYSTEMD_UNIT,
        GenerateCommand::SystemdCopyBack => COPY_BACK_UNIT,
        GenerateCommand::Completions { shell } => &completions::script(shell),
    };
    let mut out = io::stdout().lock();
    match out.write_all(content.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        written => written,
    }
}
