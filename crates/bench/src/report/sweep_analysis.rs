//! Analyzes a concurrency sweep: where throughput peaks, where latency degrades, and whether
//! throughput collapses.

use std::fmt;

use tidelog_chart::number_format::{clients, measured, whole};

use super::{Operation, OperationResult, Report, Run, derived_metrics::median};

/// Latency has degraded at a step whose ratio of p99 latency to throughput exceeds the best earlier
/// step's by this factor.
const BREAK_FACTOR: f64 = 2.0;
/// Throughput below this fraction of the peak counts as a collapse.
const COLLAPSE_SHARE: f64 = 0.9;
/// Throughput still rises if the last step exceeds every earlier one by this factor.
const RISE_FACTOR: f64 = 1.05;

/// The notable steps of a concurrency sweep.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct SweepAnalysis {
    /// The step with the greatest throughput.
    pub peak: SweepStep,
    /// Whether `peak` is the last step and clearly above all others, so that the real peak may lie
    /// beyond the sweep.
    pub still_rises: bool,
    /// The first step at which more clients add latency rather than throughput: its ratio of p99
    /// latency to throughput is more than twice that of the best earlier step.
    pub p99_breaks: Option<SweepStep>,
    /// The first step after the peak whose throughput is below 90 % of the peak.
    pub collapses: Option<SweepStep>,
}

/// One step of a sweep.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct SweepStep {
    /// The number of client loops.
    pub concurrency: u32,
    /// Records per second, or requests per second if the operation carries no records.
    pub per_second: f64,
    /// The unit of `per_second`: `records/s` or `requests/s`.
    pub unit: &'static str,
    /// The 99th percentile of latency.
    pub p99_ms: f64,
}

impl Report {
    /// Analyzes the report if it is a sweep. Returns `None` with a fixed `--rate`, because every
    /// step then has the same throughput.
    pub(super) fn findings(&self) -> Option<SweepAnalysis> {
        let is_sweep = self.runs.len() > 1 && !self.settings.contains_key("rate");
        is_sweep.then(|| analyze_sweep(&self.runs)).flatten()
    }
}

/// The operations in priority order. The first one that a workload performed is its main operation.
const OPERATION_PRIORITY: [Operation; 5] = [
    Operation::RoundTrip,
    Operation::Produce,
    Operation::Fetch,
    Operation::Metadata,
    Operation::Transaction,
];

/// Analyzes runs at increasing concurrency by their main operation. Returns `None` if no request
/// succeeded. A run that completed no such operation, or failed to start, has zero throughput and
/// counts as a collapse.
#[must_use]
pub fn analyze_sweep(runs: &[Run]) -> Option<SweepAnalysis> {
    let is_done = |kind: &Operation| runs.iter().any(|run| run.operations.contains_key(kind));
    let operation = OPERATION_PRIORITY.into_iter().find(is_done)?;
    let mut steps: Vec<SweepStep> = runs.iter().map(|run| step(run, operation)).collect();
    steps.sort_by_key(|step| step.concurrency);
    let rounds = steps.chunk_by(|one, next| one.concurrency == next.concurrency);
    let steps: Vec<SweepStep> = rounds.filter_map(median_step).collect();
    let peak = *steps.iter().max_by(|a, b| a.per_second.total_cmp(&b.per_second))?;
    if peak.per_second == 0.0 {
        return None;
    }
    let latency_ratio = |step: &SweepStep| match step.per_second {
        0.0 => f64::INFINITY,
        per_second => step.p99_ms / per_second,
    };
    let mut best = f64::INFINITY;
    let p99_breaks = steps.iter().copied().find(|step| {
        let breaks = latency_ratio(step) > BREAK_FACTOR * best;
        best = best.min(latency_ratio(step));
        breaks
    });
    let collapses = steps.iter().copied().find(|step| {
        step.concurrency > peak.concurrency && step.per_second < COLLAPSE_SHARE * peak.per_second
    });
    let (last, earlier) = steps.split_last()?;
    let is_exceeded = |step: &SweepStep| last.per_second > RISE_FACTOR * step.per_second;
    let still_rises = !earlier.is_empty() && earlier.iter().all(is_exceeded);
    Some(SweepAnalysis { peak, still_rises, p99_breaks, collapses })
}

/// Combines the rounds of one concurrency into a step with their median values.
fn median_step(rounds: &[SweepStep]) -> Option<SweepStep> {
    Some(SweepStep {
        concurrency: rounds.first()?.concurrency,
        per_second: median(rounds.iter().map(|round| round.per_second))?,
        unit: rounds.first()?.unit,
        p99_ms: median(rounds.iter().map(|round| round.p99_ms))?,
    })
}

/// Summarizes one run as a sweep step.
fn step(run: &Run, operation: Operation) -> SweepStep {
    let nothing = OperationResult::default();
    let measured = run.operations.get(&operation).unwrap_or(&nothing);
    let (count, unit) = match measured.records {
        0 => (measured.requests, "requests/s"),
        records => (records, "records/s"),
    };
    SweepStep {
        concurrency: run.concurrency,
        per_second: run.rate(count),
        unit,
        p99_ms: measured.latency_ms.p99,
    }
}

impl fmt::Display for SweepAnalysis {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.still_rises {
            true => writeln!(
                out,
                "Throughput still rises at {}: add steps with more clients.",
                self.peak
            )?,
            false => writeln!(out, "Throughput peaks at {}.", self.peak)?,
        }
        match self.p99_breaks {
            Some(step) => writeln!(out, "p99 breaks at {step}.")?,
            None => writeln!(out, "p99 holds throughout.")?,
        }
        match self.collapses {
            Some(step) => write!(out, "Throughput collapses at {step}."),
            None => write!(out, "Throughput does not collapse."),
        }
    }
}

impl fmt::Display for SweepStep {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} (", clients(self.concurrency))?;
        match self.per_second {
            0.0 => write!(out, "no responses)"),
            rate => {
                let (rate, p99) = (whole(rate), measured(self.p99_ms));
                write!(out, "{rate} {}, p99 {p99} ms)", self.unit)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::report::Latency;

    /// Builds a run that lasted one second.
    fn run((concurrency, records, p99_ms): (u32, u64, f64)) -> Run {
        let latency_ms = Latency { p99: p99_ms, ..Latency::default() };
        let measured = OperationResult {
            requests: records,
            records,
            latency_ms,
            ..OperationResult::default()
        };
        let operations = BTreeMap::from([(Operation::Produce, measured)]);
        Run { concurrency, seconds: 1.0, operations, ..Run::default() }
    }

    #[test]
    fn the_last_step_is_no_peak_while_throughput_rises() {
        for (rates, expected) in [
            ([100, 200, 300], "Throughput still rises at 3 clients"),
            ([100, 200, 205], "Throughput peaks at 3 clients"),
            ([300, 100, 200], "Throughput peaks at 1 client"),
        ] {
            let runs: Vec<Run> = (1..).zip(rates).map(|(n, rate)| run((n, rate, 1.0))).collect();
            let found = analyze_sweep(&runs).unwrap().to_string();
            assert!(found.starts_with(expected), "{found}");
        }
    }

    #[test]
    fn a_sweep_is_judged_by_its_steps() {
        // Input per step: (loops, records per second, p99). Expected: the concurrency of the peak,
        // the latency degradation and the collapse.
        let cases = [
            (vec![(1, 100, 1.0)], (1, None, None)),
            // Throughput doubles with the loop count, so latency does not degrade.
            (vec![(1, 100, 1.0), (2, 200, 1.0), (4, 400, 1.1)], (4, None, None)),
            // Beyond 32 loops only latency grows, but throughput does not collapse.
            (
                vec![(1, 20, 1.0), (8, 55, 2.0), (32, 98, 3.1), (64, 99, 7.0), (128, 95, 18.0)],
                (64, Some(64), None),
            ),
            (
                vec![(1, 50, 1.0), (8, 100, 1.5), (16, 91, 2.0), (32, 89, 9.0)],
                (8, Some(32), Some(32)),
            ),
            // The order in which the steps ran does not matter.
            (vec![(8, 10, 9.0), (1, 100, 1.0)], (1, Some(8), Some(8))),
            // Several rounds of one step are combined by their median.
            (vec![(8, 10, 1.0), (1, 90, 1.0), (8, 99, 1.0), (8, 98, 1.0)], (8, None, None)),
            // A step with no responses counts as a collapse.
            (vec![(1, 100, 1.0), (2, 0, 0.0)], (1, Some(2), Some(2))),
        ];
        for (steps, expected) in cases {
            let runs: Vec<Run> = steps.iter().copied().map(run).collect();
            let found = analyze_sweep(&runs).expect("something succeeded");
            let loops = |step: Option<SweepStep>| step.map(|step| step.concurrency);
            let facts = (found.peak.concurrency, loops(found.p99_breaks), loops(found.collapses));
            assert_eq!(facts, expected, "{steps:?}");
        }
        assert_eq!(analyze_sweep(&[run((1, 0, 0.0))]), None);
        let never_run = Run { concurrency: 2, ..Run::default() };
        let found = analyze_sweep(&[run((1, 100, 1.0)), never_run]).expect("something succeeded");
        let expected = "Throughput collapses at 2 clients (no responses).";
        assert!(found.to_string().ends_with(expected), "{found}");
    }
}
