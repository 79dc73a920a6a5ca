//! Runs loads, one concurrency after the other, and reports what they came to.

use std::{
    collections::BTreeMap,
    io::{self, Write as _},
    process::ExitCode,
    time::{SystemTime, UNIX_EPOCH},
};

use anyhow::Result;
use clap::{Args, Parser};
use serde_json::Value;
use tidelog_net::limits::raise_open_files;
use tokio::runtime::{Builder, Runtime};

use crate::{
    args::{BenchArgs, BrokerArgs, Command, LoadArgs, OutputArgs, PARTITIONS},
    load,
    measure::machine,
    output,
    progress::Progress,
    report::{Report, Run, SCHEMA, compare, show},
    stop, sweep, verify,
};

/// What the topic had is told under its name, whatever was asked for.
const PARTITIONS_FLAG: &str = "partitions";

/// One load.
#[derive(Debug, Clone, Args)]
pub struct RunArgs {
    /// Independent client loops. Each goes through the partitions by itself.
    #[arg(long, default_value_t = 1, value_parser = parse_concurrency)]
    pub concurrency: usize,
    /// What they do.
    #[command(flatten)]
    pub load: LoadArgs,
    /// The broker's side.
    #[command(flatten)]
    pub broker: BrokerArgs,
    /// What is shown and written.
    #[command(flatten)]
    pub output: OutputArgs,
}

/// Does what the command line asks. The exit code is 0 only if every request was answered without
/// an error and everything adds up.
///
/// # Errors
/// When the load could not be run at all.
pub fn run(args: BenchArgs) -> Result<ExitCode> {
    if !matches!(args.command, Some(Command::Report(_) | Command::Compare(_))) {
        // Nobody may be reading any more.
        stop::listen(|| drop(writeln!(io::stderr(), "stopping; once more ends it at once")))?;
    }
    match args.command {
        Some(Command::Sweep(sweep)) => sweep::run(&sweep),
        Some(Command::Verify(args)) => verify::run(*args),
        Some(Command::Report(args)) => show::run(&args),
        Some(Command::Compare(args)) => compare::run(&args),
        None => output::finish(&measure(&args.run)?, &args.run.output),
    }
}

/// Runs one load and says what came of it.
///
/// # Errors
/// When the load could not be run at all.
pub fn measure(args: &RunArgs) -> Result<Report> {
    let topic = |_| args.load.topic.clone();
    measure_steps(&args.load, &args.broker, &args.output, &[args.concurrency], topic)
}

/// Runs a load at one concurrency after the other, each on its topic.
///
/// # Errors
/// When the first could not be run at all. Where a later one could not, that is a problem of its
/// run, and the last.
pub(crate) fn measure_steps(
    load: &LoadArgs,
    broker: &BrokerArgs,
    output: &OutputArgs,
    steps: &[usize],
    topic: impl Fn(usize) -> String,
) -> Result<Report> {
    raise_open_files();
    steps.iter().try_for_each(|concurrency| load.check(*concurrency))?;
    output::check(&output.files())?;
    let features = runtime()?.block_on(load::topic::features(&load.bootstrap_servers))?;
    let started_ms = now_ms();
    let (mut runs, mut storage) = (Vec::new(), None);
    for &concurrency in steps {
        let progress = Progress::new(output, load, concurrency);
        match load::measure(load, concurrency, &topic(concurrency), broker, progress) {
            Ok((run, kept)) => {
                runs.push(run);
                storage.get_or_insert(kept);
            }
            Err(error) if runs.is_empty() => return Err(error),
            Err(error) => {
                runs.push(never_run(concurrency, &error));
                break;
            }
        }
        if stop::is_asked() {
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
        machine: machine::this(),
        features,
        runs,
    })
}

/// What the steps before it came to is worth more than the error alone.
fn never_run(concurrency: usize, error: &anyhow::Error) -> Run {
    Run {
        concurrency: u32::try_from(concurrency).unwrap_or(u32::MAX),
        problems: vec![format!("the sweep ended here: {error:#}")],
        ..Run::default()
    }
}

/// Refuses several numbers with a word about who takes them.
fn parse_concurrency(text: &str) -> Result<usize, String> {
    if text.contains(',') {
        return Err(format!("one load has one; `sweep --concurrency {text}` tries each"));
    }
    text.parse().map_err(|_| "expected a whole number".to_owned())
}

/// What a load's settings are where the command line says nothing.
pub(crate) fn usual_settings() -> BTreeMap<String, String> {
    #[derive(Parser)]
    struct Nothing {
        #[command(flatten)]
        load: LoadArgs,
    }
    let mut settings = settings(&Nothing::parse_from(["bench"]).load);
    settings.insert(PARTITIONS_FLAG.to_owned(), PARTITIONS.to_string());
    settings
}

/// The load's flags with their values, as the command line would give them.
fn settings(load: &LoadArgs) -> BTreeMap<String, String> {
    let text = |value: &Value| match value {
        Value::Null => None,
        Value::String(text) => Some(text.clone()),
        Value::Array(values) => {
            Some(values.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(","))
        }
        other => Some(other.to_string()),
    };
    let flags = serde_json::to_value(load).expect("flags have names and plain values");
    let flags = flags.as_object().expect("flags have names");
    flags.iter().filter_map(|(name, value)| Some((name.clone(), text(value)?))).collect()
}

pub(crate) fn runtime() -> Result<Runtime> {
    Ok(Builder::new_current_thread().enable_all().build()?)
}

pub(crate) fn now_ms() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}
