//! Tells while a load runs how it goes: in place on a terminal, else a line a second.

use std::{
    io::{self, IsTerminal as _, Write as _},
    time::Duration,
};

use indicatif::{ProgressBar, ProgressStyle};

use crate::{
    args::{LoadArgs, OutputArgs},
    measure::collect::SecondOfAll,
    report::{Second, clients, part_of_second},
};

const MEBIBYTE: f64 = 1_048_576.0;
const REDRAW_TIME: Duration = Duration::from_millis(200);

/// Where a load's progress is shown.
pub(crate) struct Progress {
    out: Out,
    /// Who loads: a sweep has several steps.
    clients: String,
    seconds: usize,
    seconds_max: usize,
}

enum Out {
    Nowhere,
    Lines,
    Terminal(ProgressBar),
}

impl Progress {
    pub fn new(output: &OutputArgs, load: &LoadArgs, concurrency: usize) -> Progress {
        let seconds_max = load.duration.as_secs_f64().ceil() as usize;
        let clients = clients(u32::try_from(concurrency).unwrap_or(u32::MAX));
        let out = match (output.quiet, io::stderr().is_terminal()) {
            (true, _) => Out::Nowhere,
            (false, false) => Out::Lines,
            (false, true) => Out::Terminal(bar(seconds_max, &clients)),
        };
        Progress { out, clients, seconds: 0, seconds_max }
    }

    /// Shows seconds that are complete, or the last, however long it was.
    pub fn show(&mut self, seconds: &[SecondOfAll], measured_seconds: f64) {
        for second in seconds {
            let told = told(second, part_of_second(self.seconds, measured_seconds));
            self.seconds += 1;
            match &self.out {
                Out::Nowhere => {}
                Out::Terminal(bar) => {
                    bar.set_position(self.seconds as u64);
                    bar.set_message(told);
                }
                Out::Lines => {
                    let Progress { clients, seconds: now, seconds_max: all, .. } = self;
                    // A closed standard error is no reason to end the load.
                    let _ = writeln!(io::stderr(), "{clients:<11} {now:>4}/{all} s  {told}");
                }
            }
        }
    }
}

impl Drop for Progress {
    /// What follows is the report, which says it all again.
    fn drop(&mut self) {
        if let Out::Terminal(bar) = &self.out {
            bar.finish_and_clear();
        }
    }
}

fn bar(seconds_max: usize, clients: &str) -> ProgressBar {
    let style = ProgressStyle::with_template("{prefix} {bar:20} {pos}/{len} s  {msg}");
    let bar = ProgressBar::new(seconds_max as u64)
        .with_style(style.expect("a lawful template"))
        .with_prefix(clients.to_owned())
        .with_message("connecting and warming up");
    bar.enable_steady_tick(REDRAW_TIME);
    bar
}

/// Rates, as in the report.
fn told(second: &SecondOfAll, length_seconds: f64) -> String {
    if second.is_empty() {
        return "nothing was answered".to_owned();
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
