//! `bench verify`: a load that proves that a broker keeps what it acknowledged.
//!
//! Producers write numbered records and retry through everything that happens; consumers read
//! along and commit how far they are; at the end a fresh client reads all of it again. Pure
//! checkers judge what they saw.

mod args;
mod checkers;
mod committer;
mod consumer;
mod fetched;
mod history;
mod load;
mod producer;
mod record;
mod transactional_producer;
mod verdict;

use std::{
    io::{self, Write as _},
    process::ExitCode,
    rc::Rc,
    time::{Duration, Instant},
};

use anyhow::Result;
use tidelog_client::{Brokers, ClientConfig, RetryPolicy};

pub use args::VerifyArgs;
use load::run_round;
pub use verdict::Verdict;

use crate::{
    output,
    run::{now_ms, runtime},
    stop,
};

/// Rest before whatever failed is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(10);
/// What brokers' logs call us.
const CLIENT_ID: &str = "tidelog-bench-verify";

/// Verifies and prints the verdict. The exit code is 0 only if nothing that was acknowledged is
/// lost, repeated or out of order.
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

/// Produces and consumes round after round, each on a topic of its own.
///
/// # Errors
/// When the load could not be run at all.
pub fn verify(args: VerifyArgs) -> Result<Verdict> {
    args.check()?;
    output::check(&[&args.report])?;
    tidelog_net::limits::raise_open_files();
    runtime()?.block_on(run_rounds(&Rc::new(args)))
}

async fn run_rounds(args: &Rc<VerifyArgs>) -> Result<Verdict> {
    let config = ClientConfig {
        client_id: CLIENT_ID.to_owned(),
        connect_timeout: args.request_timeout,
        request_timeout: args.request_timeout,
        ..ClientConfig::default()
    };
    let retry =
        RetryPolicy { timeout: args.patience, backoff: RETRY_PAUSE, is_interruptible: false };
    let brokers = Brokers::new(args.bootstrap_servers.clone(), config, retry);
    let started_ms = now_ms();
    let mut verdict = Verdict::new(args, started_ms);
    let end = Instant::now() + args.duration;
    for number in 1.. {
        let duration = args.round.min(end.saturating_duration_since(Instant::now()));
        let topic = format!("{}-{started_ms:x}-{number}", args.topic);
        let round = match run_round(args, &brokers, topic, duration).await {
            Ok(round) => round,
            Err(error) if number == 1 => return Err(error),
            // What the rounds before it came to is worth more than the error alone.
            Err(error) => {
                verdict.problem(format!("round {number} could not be run: {error:#}"));
                break;
            }
        };
        let line = verdict.add(&round);
        if !args.quiet {
            // Who reads no more still gets an exit code.
            let _ = writeln!(io::stdout().lock(), "round {number}: {line}");
        }
        // Topics with something wrong are evidence.
        if verdict.is_clean_so_far()
            && let Err(error) = brokers.delete_topic(&round.topic).await
        {
            verdict.leave_behind(format!("{}: {:#}", round.topic, anyhow::Error::new(error)));
        }
        if stop::is_asked() {
            let left = end.saturating_duration_since(Instant::now());
            verdict.problem(format!("stopped {:.0} s before its time", left.as_secs_f64()));
        }
        if Instant::now() >= end || !verdict.is_clean_so_far() {
            break;
        }
    }
    Ok(verdict)
}
