//! Compares two reports, and decides whether each metric is better, worse, or within the noise.
//!
//! A metric's value is the median of its rounds. It is worse if it differs by more than the spread
//! of the baseline's rounds, so that an erratic new broker cannot hide a regression in its own
//! noise. It is better only if it differs by more than the spread of either report's rounds.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use anyhow::{Result, ensure};
use comfy_table::{CellAlignment, Table, presets::ASCII_MARKDOWN};
use tidelog_chart::number_format::{change, clients, measured};

use super::{Durability, Operation, OperationResult, Report, Run, Second, derived_metrics::median};

/// The settings that may differ between compared reports: the target, the client, the concurrency
/// and the monitoring.
const IGNORED_SETTINGS: &[&str] =
    &["bootstrap-servers", "topic", "client", "concurrency", "pid", "metrics"];
/// The name of the broker's CPU series, which is in percent of one core.
const CPU: &str = "CPU %";
const MEBIBYTE: f64 = 1_048_576.0;
/// The number of parts into which a step's only run is split to estimate its noise.
const PARTS: usize = 3;
/// An error counts as new if its rate per request exceeds the baseline's by this factor.
const ERRORS_FACTOR: f64 = 2.0;

/// The differences between two reports of the same workload.
#[derive(Debug, Clone, PartialEq)]
pub struct Comparison {
    /// Caveats that affect how to read the comparison.
    pub notes: Vec<String>,
    /// Errors that are new or much more frequent in the new report, and results that it lacks.
    pub errors: Vec<String>,
    /// The comparison of each metric, for each step that both reports have.
    pub findings: Vec<MetricComparison>,
}

/// The comparison of one metric between two reports.
#[derive(Debug, Clone, PartialEq)]
pub struct MetricComparison {
    /// The number of client loops.
    pub concurrency: u32,
    /// The operation that the metric belongs to.
    pub operation: Operation,
    /// The metric's name, including its unit.
    pub figure: &'static str,
    /// The median over the rounds of the baseline report.
    pub base: f64,
    /// The median over the rounds of the new report.
    pub new: f64,
    /// The spread of the rounds, as a fraction of `base`. It is the baseline's spread, or for an
    /// improvement the larger spread of the two reports.
    pub noise: f64,
    /// Whether the change is an improvement, a regression or noise.
    pub verdict: Verdict,
}

/// The classification of a change in a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// An improvement that exceeds the noise.
    Better,
    /// A regression that exceeds the noise.
    Worse,
    /// A change no larger than the spread between rounds.
    WithinNoise,
}

/// A metric that is compared between reports.
struct Metric {
    name: &'static str,
    more_is_better: bool,
    /// Computes the metric over a whole run. Returns `None` if it is unknown.
    of_run: fn(&Run, &OperationResult) -> Option<f64>,
    /// Computes the metric for one second, to estimate the noise of a step that has only one round.
    of_second: fn(&Run, usize, &Second) -> Option<f64>,
}

/// Returns the metrics to compare for an operation. The broker decides how much a fetch returns, so
/// consuming is compared by bytes, and fetch latency is not meaningful.
fn metrics(operation: Operation) -> &'static [&'static Metric] {
    match operation {
        Operation::Fetch => &[&MEBIBYTES, &CPU_BY_MEBIBYTE],
        Operation::Produce
        | Operation::RoundTrip
        | Operation::Metadata
        | Operation::Transaction
        | Operation::EndTxn => &[&REQUESTS, &P50, &P99, &CPU_BY_REQUEST],
    }
}

const REQUESTS: Metric = Metric {
    name: "requests/s",
    more_is_better: true,
    of_run: |run, measured| Some(run.rate(measured.requests)),
    of_second: |_, _, second| Some(second.requests as f64),
};
const MEBIBYTES: Metric = Metric {
    name: "MiB/s",
    more_is_better: true,
    of_run: |run, measured| Some(run.rate(measured.bytes) / MEBIBYTE),
    of_second: |_, _, second| Some(second.bytes as f64 / MEBIBYTE),
};
const P50: Metric = Metric {
    name: "p50 ms",
    more_is_better: false,
    of_run: |_, measured| (measured.requests > 0).then_some(measured.latency_ms.p50),
    of_second: |_, _, second| (second.requests > 0).then_some(second.p50_ms),
};
const P99: Metric = Metric {
    name: "p99 ms",
    more_is_better: false,
    of_run: |_, measured| (measured.requests > 0).then_some(measured.latency_ms.p99),
    of_second: |_, _, second| (second.requests > 0).then_some(second.p99_ms),
};
const CPU_BY_REQUEST: Metric = Metric {
    name: "broker CPU µs/request",
    more_is_better: false,
    of_run: |run, measured| cpu_us_per(run, measured.requests as f64),
    of_second: |run, index, second| cpu_us_of_second(run, index, second.requests as f64),
};
const CPU_BY_MEBIBYTE: Metric = Metric {
    name: "broker CPU µs/MiB",
    more_is_better: false,
    of_run: |run, measured| cpu_us_per(run, measured.bytes as f64 / MEBIBYTE),
    of_second: |run, index, second| cpu_us_of_second(run, index, second.bytes as f64 / MEBIBYTE),
};

/// Returns the broker's total CPU time per unit of one operation's work. Fetches are not added to a
/// producer's requests, because their number varies arbitrarily.
fn cpu_us_per(run: &Run, done: f64) -> Option<f64> {
    let process = run.broker.as_ref()?.process?;
    (done > 0.0).then(|| process.cpu_seconds * 1e6 / done)
}

/// Returns the broker's CPU time per unit of work during one second.
fn cpu_us_of_second(run: &Run, second: usize, done: f64) -> Option<f64> {
    let percent = run.broker.as_ref()?.series.get(CPU)?.get(second)?;
    (done > 0.0).then(|| percent * 1e4 / done)
}

impl Comparison {
    /// Compares two reports, matching their runs by concurrency and operation.
    ///
    /// # Errors
    /// When the workloads differ, or the reports have no step in common.
    pub fn of(base: &Report, new: &Report) -> Result<Comparison> {
        let differing = differing_settings(base, new);
        ensure!(differing.is_empty(), "the loads differ: {}", differing.join(", "));
        let (of_base, of_new) = (steps(base), steps(new));
        let shared: Vec<StepKey> = of_base.intersection(&of_new).copied().collect();
        ensure!(
            !shared.is_empty(),
            "no step in common: {} has {}, {} has {}",
            base.name(),
            describe_steps(&of_base),
            new.name(),
            describe_steps(&of_new)
        );
        let notes = notes(base, new, &shared);
        let of_step = |&step: &StepKey| {
            let figures = metrics(step.1).iter();
            figures.filter_map(move |figure| MetricComparison::of(figure, step, base, new))
        };
        let findings: Vec<MetricComparison> = shared.iter().flat_map(of_step).collect();
        ensure!(
            !findings.is_empty(),
            "nothing to compare: there are no responses in {}",
            base.name()
        );
        let mut errors = new_errors(base, new);
        errors.extend(shared.iter().flat_map(|step| missing_metrics(*step, base, new)));
        Ok(Comparison { notes, errors, findings })
    }

    /// Returns whether there are new errors, or a metric regressed by more than `limit`, a fraction
    /// of the baseline.
    #[must_use]
    pub fn fails(&self, limit: f64) -> bool {
        !self.errors.is_empty() || self.findings.iter().any(|finding| finding.fails(limit))
    }

    /// Formats the comparison as a table that marks regressions beyond `limit`, followed by the
    /// notes and new errors.
    #[must_use]
    pub fn to_text(&self, limit: Option<f64>) -> String {
        let mut table = Table::new();
        table.load_preset(ASCII_MARKDOWN);
        table.set_header(["clients", "operation", "figure", "base", "new", "change", "noise", ""]);
        for finding in &self.findings {
            let failed = limit.filter(|limit| finding.fails(*limit));
            let over = failed.map(|limit| format!(", over {}%", limit * 100.0));
            table.add_row([
                finding.concurrency.to_string(),
                finding.operation.to_string(),
                finding.figure.to_owned(),
                measured(finding.base),
                measured(finding.new),
                change(finding.change()),
                format!("{:.1}%", finding.noise * 100.0),
                format!("{}{}", finding.verdict, over.unwrap_or_default()),
            ]);
        }
        for column in table.column_iter_mut().filter(|column| (3..7).contains(&column.index)) {
            column.set_cell_alignment(CellAlignment::Right);
        }
        let notes = self.notes.iter().map(|note| format!("note: {note}\n"));
        let errors = self.errors.iter().map(|error| format!("new error: {error}\n"));
        notes.chain(errors).fold(format!("{table}\n"), |text, line| text + &line)
    }
}

impl MetricComparison {
    fn of(figure: &Metric, step: StepKey, base: &Report, new: &Report) -> Option<MetricComparison> {
        let ((base, of_base), (new, of_new)) = (figure.of(step, base)?, figure.of(step, new)?);
        if base <= 0.0 {
            return None;
        }
        let change = (new - base) / base;
        let (noise, beyond) = match (change > 0.0) == figure.more_is_better {
            true => (of_base.max(of_new) / base, Verdict::Better),
            false => (of_base / base, Verdict::Worse),
        };
        let verdict = if change.abs() > noise { beyond } else { Verdict::WithinNoise };
        let (concurrency, operation) = step;
        Some(MetricComparison {
            concurrency,
            operation,
            figure: figure.name,
            base,
            new,
            noise,
            verdict,
        })
    }

    /// Returns the change as a fraction of the baseline.
    #[must_use]
    pub fn change(&self) -> f64 {
        (self.new - self.base) / self.base
    }

    fn fails(&self, limit: f64) -> bool {
        self.verdict == Verdict::Worse && self.change().abs() > limit
    }
}

impl Metric {
    /// Returns the metric's median over a step's rounds, and the spread of the rounds.
    fn of(&self, (concurrency, operation): StepKey, report: &Report) -> Option<(f64, f64)> {
        let rounds = report.rounds(operation, concurrency);
        let values = rounds.iter().filter_map(|(run, measured)| (self.of_run)(run, measured));
        let values: Vec<f64> = values.collect();
        let middle = median(values.iter().copied())?;
        let span = match rounds.as_slice() {
            [(run, measured)] => middle * self.span_of_parts(run, measured),
            _ => span(&values),
        };
        Some((middle, span))
    }

    /// Returns the spread between the parts of a single run, as a fraction of their median.
    fn span_of_parts(&self, run: &Run, measured: &OperationResult) -> f64 {
        // Exclude a partial last second, which would look like noise.
        let whole = run.seconds as usize;
        let seconds = measured.series.iter().take(whole).enumerate();
        let values: Vec<f64> =
            seconds.filter_map(|(index, second)| (self.of_second)(run, index, second)).collect();
        let parts = values.chunks(values.len().div_ceil(PARTS).max(1));
        let parts: Vec<f64> = parts.filter_map(|part| median(part.iter().copied())).collect();
        let middle = median(parts.iter().copied()).filter(|middle| *middle > 0.0);
        middle.map_or(0.0, |middle| span(&parts) / middle)
    }
}

fn span(values: &[f64]) -> f64 {
    let highest = values.iter().copied().fold(f64::MIN, f64::max);
    highest - values.iter().copied().fold(f64::MAX, f64::min)
}

/// Lists the workload settings that differ between the reports, each with both values.
fn differing_settings(base: &Report, new: &Report) -> Vec<String> {
    let names: BTreeSet<&String> = base.settings.keys().chain(new.settings.keys()).collect();
    let shaping = names.into_iter().filter(|name| !IGNORED_SETTINGS.contains(&name.as_str()));
    let differing = shaping.filter(|name| base.settings.get(*name) != new.settings.get(*name));
    let value = |report: &Report, name: &String| {
        report.settings.get(name).cloned().unwrap_or_else(|| "nothing".to_owned())
    };
    differing.map(|name| format!("{name} {} and {}", value(base, name), value(new, name))).collect()
}

/// Returns caveats that affect how to read the comparison.
fn notes(base: &Report, new: &Report, shared: &[StepKey]) -> Vec<String> {
    let mut notes = Vec::new();
    if base.machine != new.machine {
        notes.push("the two benchmarks ran on different machines".to_owned());
    }
    notes.extend(different_storage(base, new));
    let more: BTreeSet<StepKey> = steps(new).difference(&steps(base)).copied().collect();
    if !more.is_empty() {
        notes.push(format!("only the new report has {}", describe_steps(&more)));
    }
    for (name, report) in [("base", base), ("new", new)] {
        for run in &report.runs {
            let clients = clients(run.concurrency);
            notes.extend(run.notes.iter().map(|note| format!("{name}, {clients}: {note}")));
        }
    }
    let single = |&(clients, operation): &StepKey| {
        [base, new].iter().any(|report| report.rounds(operation, clients).len() == 1)
    };
    if shared.iter().any(single) {
        let noise = "for a single run, noise is estimated by splitting the run into three parts";
        notes.push(format!("{noise}: repeat the steps for a better estimate"));
    }
    notes
}

/// Returns notes on differences in durability or file system, where both reports record them.
fn different_storage(base: &Report, new: &Report) -> Vec<String> {
    let (Some(base), Some(new)) = (&base.storage, &new.storage) else { return Vec::new() };
    let mut notes = Vec::new();
    let is_known = ![base.durability, new.durability].contains(&Durability::Unknown);
    if is_known && base.durability != new.durability {
        let (base, new) = (base.durability, new.durability);
        notes.push(format!(
            "the durability of acknowledged records differs: {base} (baseline) \
                 versus {new} (new report)"
        ));
    }
    if let (Some(base), Some(new)) = (&base.file_system, &new.file_system)
        && base != new
    {
        notes.push(format!(
            "the brokers' file systems differ: {base} (baseline) versus {new} (new report)"
        ));
    }
    notes
}

/// Lists what got worse in the new report: errors that are new or much more frequent,
/// inconsistencies, and missing steps.
fn new_errors(base: &Report, new: &Report) -> Vec<String> {
    let mut found = Vec::new();
    let concurrencies: BTreeSet<u32> = new.runs.iter().map(|run| run.concurrency).collect();
    for concurrency in concurrencies {
        let known = error_rates(base, concurrency);
        for (name, (count, rate)) in error_rates(new, concurrency) {
            let before = known.get(name).map_or(0.0, |(_, rate)| *rate);
            if rate > ERRORS_FACTOR * before {
                let more = if before > 0.0 { ", far more often than before" } else { "" };
                found.push(format!("{count} × {name} with {}{more}", clients(concurrency)));
            }
        }
    }
    let problems = new.runs.iter().flat_map(|run| {
        run.problems.iter().map(|problem| format!("{problem} with {}", clients(run.concurrency)))
    });
    found.extend(problems);
    let missing: BTreeSet<StepKey> = steps(base).difference(&steps(new)).copied().collect();
    if !missing.is_empty() {
        found.push(format!("nothing of {}", describe_steps(&missing)));
    }
    found
}

/// Lists the metrics that only the baseline has, such as CPU time if the new run had no `--pid`. A
/// metric that cannot be compared must not pass silently.
fn missing_metrics(step: StepKey, base: &Report, new: &Report) -> Vec<String> {
    let known = |figure: &Metric, report| figure.of(step, report).is_some();
    let missing =
        metrics(step.1).iter().filter(|figure| known(figure, base) && !known(figure, new));
    let steps = describe_steps(&[step].into());
    missing.map(|figure| format!("no {} of {steps}", figure.name)).collect()
}

/// Returns each error's count and rate per request, over all rounds of a step.
fn error_rates(report: &Report, concurrency: u32) -> BTreeMap<&str, (u64, f64)> {
    let runs = report.runs.iter().filter(|run| run.concurrency == concurrency);
    let requests: u64 = runs.clone().map(Run::requests).sum();
    let mut errors = BTreeMap::new();
    for (name, count) in runs.flat_map(|run| &run.errors) {
        let (all, rate) = errors.entry(name.as_str()).or_insert((0, 0.0));
        *all += count;
        *rate = *all as f64 / (requests + *all) as f64;
    }
    errors
}

/// A step's identity: its concurrency and operation.
type StepKey = (u32, Operation);

fn steps(report: &Report) -> BTreeSet<StepKey> {
    let of_run = |run: &Run| {
        let clients = run.concurrency;
        run.operations.keys().map(move |operation| (clients, *operation)).collect::<Vec<_>>()
    };
    report.runs.iter().flat_map(of_run).collect()
}

fn describe_steps(steps: &BTreeSet<StepKey>) -> String {
    let step =
        |(concurrency, operation): &StepKey| format!("{operation} with {}", clients(*concurrency));
    steps.iter().map(step).collect::<Vec<_>>().join(", ")
}

impl fmt::Display for Verdict {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Verdict::Better => "better",
            Verdict::Worse => "worse",
            Verdict::WithinNoise => "within noise",
        })
    }
}
