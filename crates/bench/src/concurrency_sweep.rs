//! `tidelog bench sweep`: runs a workload at increasing concurrency, each step on a new topic.

use std::process::ExitCode;

use anyhow::{Result, ensure};
use clap::Args;

use crate::{
    args::{BrokerArgs, LoadArgs, Mode, OutputArgs},
    report::Report,
    report_output,
    run::{measure_steps, now_ms},
};

fn parse_step(text: &str) -> Result<usize, String> {
    text.parse()
        .map_err(|_| "expected numbers of clients, separated by commas, such as 1,8,32".to_owned())
}

/// The arguments of `tidelog bench sweep`.
#[derive(Debug, Clone, Args)]
pub struct SweepArgs {
    /// The number of concurrent clients in each step of the sweep, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "1,8,16,32,64,128,256,512",
        value_parser = parse_step)]
    pub concurrency: Vec<usize>,
    /// The workload options.
    #[command(flatten)]
    pub load: LoadArgs,
    /// Options for monitoring the broker.
    #[command(flatten)]
    pub broker: BrokerArgs,
    /// Options for progress output and report files.
    #[command(flatten)]
    pub output: OutputArgs,
}

/// Runs a sweep, prints its report and writes the requested files.
///
/// # Errors
/// When the first step could not be run at all.
pub fn run(args: &SweepArgs) -> Result<ExitCode> {
    report_output::finish(&measure(args)?, &args.output)
}

/// Runs a sweep and returns its report. Each step that produces uses its own topic.
///
/// # Errors
/// When the first step could not be run. If a later step cannot be run, the failure is recorded as
/// a problem of that run, and no further steps run.
pub fn measure(args: &SweepArgs) -> Result<Report> {
    ensure!(!args.concurrency.is_empty(), "--concurrency: at least one step is needed");
    let (name, started_ms) = (&args.load.topic, now_ms());
    let topic = |concurrency| match args.load.mode {
        Mode::Consume => name.clone(),
        _ => format!("{name}-{started_ms}-{concurrency}"),
    };
    measure_steps(&args.load, &args.broker, &args.output, &args.concurrency, topic)
}
