//! Dispatches the `bench` subcommands, runs a workload at each concurrency, and builds the report.

use std::{
    collections::BTreeMap,
    io::{self, Write as _},
    process::ExitCode,
    time::{SystemTime, UNIX_EPOCH},
};

use anyhow::Result;
use clap::{Args, Parser};
use serde_json::Value;
use tidelog_base::open_files::raise_open_files;
use tokio::runtime::{Builder, Runtime};

use crate::{
    args::{BenchArgs, BrokerArgs, Command, LoadArgs, OutputArgs, PARTITIONS},
    command_config, concurrency_sweep,
    load::{self, topic_admin},
    measure::machine_info,
    progress_display::Progress,
    report::{Report, Run, SCHEMA, compare_command, report_command},
    report_output, shutdown_signal, verify,
};

/// The report setting that holds the topic's actual partition count, regardless of the flag's
/// value.
const PARTITIONS_FLAG: &str = "partitions";

/// The arguments of a single benchmark run.
#[derive(Debug, Clone, Args)]
pub struct RunArgs {
    /// Concurrent clients. Each cycles through the partitions on its own.
    #[arg(long, default_value_t = 1, value_parser = parse_concurrency)]
    pub concurrency: usize,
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

/// Runs the command given on the command line. The exit code is 0 only if every request succeeded
/// and no inconsistency was found.
///
/// # Errors
/// When the workload could not be run at all.
pub fn run(args: BenchArgs) -> Result<ExitCode> {
    if !matches!(args.command, Some(Command::Report(_) | Command::Compare(_))) {
        // Ignore write errors: standard error may already be closed.
        shutdown_signal::listen(|| {
            drop(writeln!(io::stderr(), "stopping; press Ctrl-C again to exit immediately"))
        })?;
    }
    let ended = match args.command {
        Some(Command::Sweep(sweep)) => concurrency_sweep::run(&sweep),
        Some(Command::Verify(args)) => verify::run(*args),
        Some(Command::Report(args)) => report_command::run(&args),
        Some(Command::Compare(args)) => compare_command::run(&args),
        None => {
            measure(&args.run).and_then(|report| report_output::finish(&report, &args.run.output))
        }
    };
    ended.map_err(command_config::explain_close)
}

/// Runs one workload and returns its report.
///
/// # Errors
/// When the load could not be run at all.
pub fn measure(args: &RunArgs) -> Result<Report> {
    let topic = |_| args.load.topic.clone();
    measure_steps(&args.load, &args.broker, &args.output, &[args.concurrency], topic)
}

/// Runs a workload at each concurrency in turn, on the topic that `topic` names for that step.
///
/// # Errors
/// When the first step could not be run. If a later step cannot be run, the failure is recorded as
/// a problem of that run, and no further steps run.
pub(crate) fn measure_steps(
    load: &LoadArgs,
    broker: &BrokerArgs,
    output: &OutputArgs,
    steps: &[usize],
    topic: impl Fn(usize) -> String,
) -> Result<Report> {
    raise_open_files();
    steps.iter().try_for_each(|concurrency| load.check(*concurrency))?;
    report_output::check(&output.files())?;
    let features = runtime()?.block_on(async {
        let client = topic_admin::connect(load).await?;
        anyhow::Ok(topic_admin::features(&client).await?)
    })?;
    let started_ms = now_ms();
    let (mut runs, mut storage) = (Vec::new(), None);
    for &concurrency in steps {
        let progress = Progress::new(output, load, concurrency);
        match load::measure(load, concurrency, &topic(concurrency), broker, progress) {
            Ok((run, run_storage)) => {
                runs.push(run);
                storage.get_or_insert(run_storage);
            }
            Err(error) if runs.is_empty() => return Err(error),
            Err(error) => {
                runs.push(failed_run(concurrency, &error));
                break;
            }
        }
        if shutdown_signal::is_requested() {
            break;
        }
    }
    let mut settings = settings(load);
    let steps: Vec<String> = steps.iter().map(usize::to_string).collect();
    settings.insert("concurrency".to_owned(), steps.join(","));
    settings.insert(PARTITIONS_FLAG.to_owned(), runs[0].partitions.to_string());
    Ok(Report {
        schema: SCHEMA,
        label: output.label.clone(),
        storage,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        started_ms,
        settings,
        machine: machine_info::describe(),
        features,
        runs,
    })
}

/// Builds a placeholder for a step that could not be run, so that the earlier steps' results are
/// still reported.
fn failed_run(concurrency: usize, error: &anyhow::Error) -> Run {
    Run {
        concurrency: u32::try_from(concurrency).unwrap_or(u32::MAX),
        problems: vec![format!("the sweep ended here: {error:#}")],
        ..Run::default()
    }
}

/// Parses a single concurrency. Rejects a list, with a hint to use `sweep`.
fn parse_concurrency(text: &str) -> Result<usize, String> {
    if text.contains(',') {
        return Err(format!("expected one number; use `sweep --concurrency {text}` for several"));
    }
    text.parse().map_err(|_| "expected a whole number".to_owned())
}

/// Returns the default workload settings.
pub(crate) fn default_settings() -> BTreeMap<String, String> {
    #[derive(Parser)]
    struct Defaults {
        #[command(flatten)]
        load: LoadArgs,
    }
    let mut settings = settings(&Defaults::parse_from(["bench"]).load);
    settings.insert(PARTITIONS_FLAG.to_owned(), PARTITIONS.to_string());
    settings
}

/// Returns the workload's flags and their values, in command-line form.
fn settings(load: &LoadArgs) -> BTreeMap<String, String> {
    let text = |value: &Value| match value {
        Value::Null => None,
        Value::String(text) => Some(text.clone()),
        Value::Array(values) => {
            Some(values.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(","))
        }
        other => Some(other.to_string()),
    };
    let flags = serde_json::to_value(load).expect("the flags must serialize to JSON");
    let flags = flags.as_object().expect("the flags must serialize to a JSON object");
    flags.iter().filter_map(|(name, value)| Some((name.clone(), text(value)?))).collect()
}

pub(crate) fn runtime() -> Result<Runtime> {
    Ok(Builder::new_current_thread().enable_all().build()?)
}

pub(crate) fn now_ms() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}
