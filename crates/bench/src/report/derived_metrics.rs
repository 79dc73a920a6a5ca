//! Derives metrics from a report's raw counts: rates, broker CPU per request, and medians over
//! rounds.

use std::collections::BTreeSet;

use super::{Latency, Operation, OperationResult, Report, Run};

const MEBIBYTE: f64 = 1_048_576.0;

/// The displayed results of one operation at one concurrency: the medians over its rounds.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct StepSummary {
    /// The number of client loops.
    pub concurrency: u32,
    /// The number of runs that the medians are taken over.
    pub rounds: usize,
    /// Successful requests per second.
    pub requests_per_second: f64,
    /// Records per second.
    pub records_per_second: f64,
    /// Throughput in MiB per second.
    pub mebibytes_per_second: f64,
    /// The latency from a request's scheduled time to its response.
    pub latency_ms: Latency,
    /// Errors of any kind, in all rounds.
    pub errors: u64,
    /// The broker's CPU time per request of any operation, if its process was monitored.
    pub cpu_us_per_request: Option<f64>,
    /// The time from requesting a new topic to its first acknowledged record, if the run created
    /// the topic.
    pub new_topic_ms: Option<f64>,
    /// The longest time that any of the concurrently started client loops waited for its first
    /// acknowledgement on a new topic.
    pub first_produce_ms: Option<f64>,
}

impl Report {
    /// The operations that were measured in any of the runs.
    pub(super) fn operations(&self) -> BTreeSet<Operation> {
        self.runs.iter().flat_map(|run| run.operations.keys().copied()).collect()
    }

    /// Summarizes one operation at each concurrency, lowest first. Runs with the same concurrency
    /// are rounds of one step.
    pub(super) fn steps(&self, operation: Operation) -> Vec<StepSummary> {
        let concurrencies: BTreeSet<u32> = self.runs.iter().map(|run| run.concurrency).collect();
        let steps = concurrencies.into_iter().filter_map(|concurrency| {
            let rounds = self.rounds(operation, concurrency);
            (!rounds.is_empty()).then(|| StepSummary::of(concurrency, &rounds))
        });
        steps.collect()
    }

    /// The runs that measured an operation at a concurrency.
    pub(super) fn rounds(
        &self,
        operation: Operation,
        concurrency: u32,
    ) -> Vec<(&Run, &OperationResult)> {
        let runs = self.runs.iter().filter(|run| run.concurrency == concurrency);
        runs.filter_map(|run| Some((run, run.operations.get(&operation)?))).collect()
    }
}

impl Run {
    /// Returns the number of successful requests. Round trips are excluded, because their Produce
    /// and Fetch requests are already counted. A transaction counts once, including its EndTxn.
    pub(super) fn requests(&self) -> u64 {
        let is_counted = |kind| !matches!(kind, Operation::RoundTrip | Operation::EndTxn);
        let counted = self.operations.iter().filter(|(kind, _)| is_counted(**kind));
        counted.map(|(_, measured)| measured.requests).sum()
    }

    /// Returns the broker's CPU time per successful request, if its process was monitored.
    pub(super) fn cpu_us_per_request(&self) -> Option<f64> {
        let process = self.broker.as_ref()?.process?;
        (self.requests() > 0).then(|| process.cpu_seconds * 1e6 / self.requests() as f64)
    }

    /// Converts a count to a per-second rate over the run's duration.
    pub(super) fn rate(&self, count: u64) -> f64 {
        count as f64 / self.seconds.max(1e-9)
    }
}

impl StepSummary {
    fn of(concurrency: u32, rounds: &[(&Run, &OperationResult)]) -> StepSummary {
        let over = |figure: &dyn Fn(&Run, &OperationResult) -> f64| {
            median(rounds.iter().map(|(run, measured)| figure(run, measured))).unwrap_or_default()
        };
        let latency = |figure: fn(&Latency) -> f64| {
            let answered = rounds.iter().filter(|(_, measured)| measured.requests > 0);
            median(answered.map(|(_, measured)| figure(&measured.latency_ms))).unwrap_or_default()
        };
        StepSummary {
            concurrency,
            rounds: rounds.len(),
            requests_per_second: over(&|run, measured| run.rate(measured.requests)),
            records_per_second: over(&|run, measured| run.rate(measured.records)),
            mebibytes_per_second: over(&|run, measured| run.rate(measured.bytes) / MEBIBYTE),
            latency_ms: Latency {
                mean: latency(|of| of.mean),
                p50: latency(|of| of.p50),
                p95: latency(|of| of.p95),
                p99: latency(|of| of.p99),
                p999: latency(|of| of.p999),
                max: latency(|of| of.max),
            },
            errors: rounds.iter().flat_map(|(run, _)| run.errors.values()).sum(),
            cpu_us_per_request: median(
                rounds.iter().filter_map(|(run, _)| run.cpu_us_per_request()),
            ),
            new_topic_ms: median(rounds.iter().filter_map(|(run, _)| run.first_produce_ms)),
            first_produce_ms: median(
                rounds.iter().filter_map(|(run, _)| Some(run.first_produce_of_loops_ms?.max)),
            ),
        }
    }
}

/// Returns the measured fraction of the given zero-based second. Only the last second can be
/// partial.
pub(crate) fn measured_fraction(second: usize, measured_seconds: f64) -> f64 {
    (measured_seconds - second as f64).clamp(1e-9, 1.0)
}

/// Returns the median, or `None` if there are no values.
pub(super) fn median(values: impl Iterator<Item = f64>) -> Option<f64> {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    match values.len() {
        0 => None,
        odd if odd % 2 == 1 => Some(values[middle]),
        _ => Some(f64::midpoint(values[middle - 1], values[middle])),
    }
}
