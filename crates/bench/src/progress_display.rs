//! Displays a run's progress: as a progress bar on a terminal, otherwise as one line per second.

use std::{
    io::{self, IsTerminal as _, Write as _},
    time::Duration,
};

use indicatif::{ProgressBar, ProgressStyle};

use crate::{
    args::{LoadArgs, OutputArgs},
    measure::stats_collector::MergedSecond,
    report::{Second, clients, measured_fraction},
};

const MEBIBYTE: f64 = 1_048_576.0;
const REDRAW_TIME: Duration = Duration::from_millis(200);

/// The progress display of one run.
pub(crate) struct Progress {
    out: ProgressOutput,
    /// The client count as a label, which distinguishes the steps of a sweep.
    clients: String,
    seconds: usize,
    seconds_max: usize,
}

enum ProgressOutput {
    Quiet,
    Lines,
    Terminal(ProgressBar),
}

impl Progress {
    pub fn new(output: &OutputArgs, load: &LoadArgs, concurrency: usize) -> Progress {
        let seconds_max = load.duration.as_secs_f64().ceil() as usize;
        let clients = clients(u32::try_from(concurrency).unwrap_or(u32::MAX));
        let out = match (output.quiet, io::stderr().is_terminal()) {
            (true, _) => ProgressOutput::Quiet,
            (false, false) => ProgressOutput::Lines,
            (false, true) => ProgressOutput::Terminal(bar(seconds_max, &clients)),
        };
        Progress { out, clients, seconds: 0, seconds_max }
    }

    /// Displays newly completed seconds. The last second of a run may be partial.
    pub fn show(&mut self, seconds: &[MergedSecond], measured_seconds: f64) {
        for second in seconds {
            let summary = format_second(second, measured_fraction(self.seconds, measured_seconds));
            self.seconds += 1;
            match &self.out {
                ProgressOutput::Quiet => {}
                ProgressOutput::Terminal(bar) => {
                    bar.set_position(self.seconds as u64);
                    bar.set_message(summary);
                }
                ProgressOutput::Lines => {
                    let Progress { clients, seconds: now, seconds_max: all, .. } = self;
                    // A closed standard error is no reason to end the load.
                    let _ = writeln!(io::stderr(), "{clients:<11} {now:>4}/{all} s  {summary}");
                }
            }
        }
    }
}

impl Drop for Progress {
    /// Clears the progress bar, because the report that follows repeats its information.
    fn drop(&mut self) {
        if let ProgressOutput::Terminal(bar) = &self.out {
            bar.finish_and_clear();
        }
    }
}

fn bar(seconds_max: usize, clients: &str) -> ProgressBar {
    let style = ProgressStyle::with_template("{prefix} {bar:20} {pos}/{len} s  {msg}");
    let bar = ProgressBar::new(seconds_max as u64)
        .with_style(style.expect("the progress bar's template must be valid"))
        .with_prefix(clients.to_owned())
        .with_message("connecting and warming up");
    bar.enable_steady_tick(REDRAW_TIME);
    bar
}

/// Formats one second's rates and latencies, in the same units as the report.
fn format_second(second: &MergedSecond, length_seconds: f64) -> String {
    if second.is_empty() {
        return "no responses".to_owned();
    }
    let told = |(operation, second): (_, &Second)| {
        let Second { p50_ms, p99_ms, errors, .. } = second;
        let [requests, records, bytes] = [second.requests, second.records, second.bytes]
            .map(|count| count as f64 / length_seconds);
        let mebibytes = bytes / MEBIBYTE;
        format!(
            "{operation}: {requests:.0} requests/s, {records:.0} records/s, {mebibytes:.1} MiB/s, \
             p50 {p50_ms:.2} ms, p99 {p99_ms:.2} ms, {errors} errors"
        )
    };
    second.iter().map(told).collect::<Vec<_>>().join("; ")
}
