//! `bench verify`: a workload that checks that a broker never loses an acknowledged record.
//!
//! Producers write numbered records and retry through all failures. Consumers tail the partitions
//! and commit their offsets. At the end a new client rereads everything, and pure checkers validate
//! the recorded history.

mod args;
mod checkers;
mod consumer;
mod fetch_decoder;
mod history;
mod offset_committer;
mod producer;
mod record_format;
mod round;
mod schedule;
mod transactional_producer;
mod verdict;

use std::{
    io::{self, Write as _},
    process::ExitCode,
    rc::Rc,
    time::{Duration, Instant},
};

use anyhow::Result;
use tidelog_client::{ClientConfig, RetryPolicy, RetryingClient};

pub use args::VerifyArgs;
use round::run_round;
pub use verdict::Verdict;

use crate::{
    report_output,
    run::{now_ms, runtime},
    shutdown_signal,
};

/// The backoff before a failed request is retried.
const RETRY_BACKOFF: Duration = Duration::from_millis(10);
/// The client id that the verifier sends, which appears in broker logs.
const CLIENT_ID: &str = "tidelog-bench-verify";

/// Runs the verification and prints the verdict. The exit code is 0 only if no acknowledged record
/// is lost, duplicated or out of order.
///
/// # Errors
/// When the load could not be run at all.
pub fn run(args: VerifyArgs) -> Result<ExitCode> {
    let report = args.report.clone();
    let verdict = verify(args)?;
    if let Some(path) = report {
        verdict.write_report(&path)?;
    }
    write!(io::stdout().lock(), "{verdict}")?;
    Ok(if verdict.is_clean() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Runs rounds of producing and consuming, each on a new topic, and returns the verdict.
///
/// # Errors
/// When the load could not be run at all.
pub fn verify(args: VerifyArgs) -> Result<Verdict> {
    args.check()?;
    report_output::check(&[&args.report])?;
    tidelog_base::open_files::raise_open_files();
    runtime()?.block_on(run_rounds(&Rc::new(args)))
}

async fn run_rounds(args: &Rc<VerifyArgs>) -> Result<Verdict> {
    let config = ClientConfig {
        client_id: CLIENT_ID.to_owned(),
        connect_timeout: args.request_timeout,
        request_timeout: args.request_timeout,
        ..args.security.client_config()
    };
    let retry =
        RetryPolicy { timeout: args.patience, backoff: RETRY_BACKOFF, is_interruptible: false };
    let brokers = RetryingClient::new(args.bootstrap_servers.clone(), config, retry);
    let started_ms = now_ms();
    let mut verdict = Verdict::new(args, started_ms);
    let end = Instant::now() + args.duration;
    // Two runs that start in the same millisecond must not share a topic.
    let run_id = format!("{started_ms:x}{:08x}", rand::random::<u32>());
    for number in 1.. {
        let duration = args.round.min(end.saturating_duration_since(Instant::now()));
        let topic = format!("{}-{run_id}-{number}", args.topic);
        let round = match run_round(args, &brokers, topic, duration).await {
            Ok(round) => round,
            Err(error) if number == 1 => return Err(error),
            // Keep the earlier rounds' results instead of returning only the error.
            Err(error) => {
                verdict.record_problem(format!("round {number} could not be run: {error:#}"));
                break;
            }
        };
        let line = verdict.add(&round);
        if !args.quiet {
            // Ignore write errors: the exit code still matters if standard output is closed.
            let _ = writeln!(io::stdout().lock(), "round {number}: {line}");
        }
        // Keep a topic with anomalies as evidence.
        if verdict.is_clean_so_far()
            && let Err(error) = brokers.delete_topic(&round.topic).await
        {
            verdict.record_undeleted_topic(format!(
                "{}: {:#}",
                round.topic,
                anyhow::Error::new(error)
            ));
        }
        if shutdown_signal::is_requested() {
            let left = end.saturating_duration_since(Instant::now());
            verdict.record_problem(format!("stopped {:.0} s early", left.as_secs_f64()));
        }
        if Instant::now() >= end || !verdict.is_clean_so_far() {
            break;
        }
    }
    Ok(verdict)
}
