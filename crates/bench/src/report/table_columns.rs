//! Defines the columns of the result tables, so that the terminal and the HTML page show the same
//! numbers.

use tidelog_chart::number_format::{measured, whole};

use super::{
    Backlog, BrokerStats, Operation, ProcessUsage, Report, Run,
    derived_metrics::{StepSummary, median},
};

/// The Tidelog counter that increases once per WAL sync.
const SYNCS: &str = "tidelog_wal_groups_total";

/// One table column with its formatted cells.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Column {
    pub name: &'static str,
    /// Whether the column is included in the narrow terminal table.
    pub brief: bool,
    /// Whether the column holds text rather than numbers.
    pub words: bool,
    /// One cell per row, empty if the row has no value.
    pub cells: Vec<String>,
}

/// The data of one table row: one operation of one report at one concurrency.
struct Row<'a> {
    name: &'a str,
    operation: Operation,
    /// Whether this row is its runs' first operation, and so also shows the values that apply to
    /// the whole run.
    is_first_operation: bool,
    step: StepSummary,
    runs: Vec<&'a Run>,
}

type Cell = fn(&Row) -> Option<String>;

/// The columns that identify a row.
const KEYS: &[(&str, bool, Cell)] = &[
    ("report", true, |row| Some(row.name.to_owned())),
    ("operation", true, |row| Some(row.operation.to_string())),
    ("clients", true, |row| Some(row.step.concurrency.to_string())),
    ("rounds", false, |row| (row.step.rounds > 1).then(|| row.step.rounds.to_string())),
];
/// The names of the columns that hold text.
const TEXT_COLUMNS: &[&str] = &["report", "operation"];

/// The columns of client-side measurements.
const RESULTS: &[(&str, bool, Cell)] = &[
    ("requests/s", true, |row| Some(whole(row.step.requests_per_second))),
    ("records/s", true, |row| row.if_positive(row.step.records_per_second).map(whole)),
    ("MiB/s", true, |row| row.if_positive(row.step.mebibytes_per_second).map(measured)),
    ("mean ms", false, |row| row.if_positive(row.step.latency_ms.mean).map(measured)),
    ("p50 ms", true, |row| row.if_positive(row.step.latency_ms.p50).map(measured)),
    ("p95 ms", false, |row| row.if_positive(row.step.latency_ms.p95).map(measured)),
    ("p99 ms", true, |row| row.if_positive(row.step.latency_ms.p99).map(measured)),
    ("p99.9 ms", true, |row| row.if_positive(row.step.latency_ms.p999).map(measured)),
    ("max ms", false, |row| row.if_positive(row.step.latency_ms.max).map(measured)),
    ("tool late p99 ms", false, |row| row.median(|run| Some(run.late_ms?.p99))),
    ("tool CPU %", false, |row| {
        row.of_run(row.median_of(|run| run.tool_cpu_percent)).map(measured)
    }),
    ("new topic ms", false, |row| row.of_run(row.step.new_topic_ms).map(measured)),
    ("first produce ms", true, |row| row.of_run(row.step.first_produce_ms).map(measured)),
    ("backlog drained in s", false, |row| {
        row.backlog(|of| of.is_drained.then_some(of.drain_seconds))
    }),
    ("drain MiB/s", true, |row| {
        row.backlog(|of| Some(mebibytes(of.bytes) / of.drain_seconds.max(1e-9)))
    }),
    ("p99 before the drain ms", true, |row| row.backlog(|of| Some(of.produce_before_ms?.p99))),
    ("p99 during the drain ms", true, |row| row.backlog(|of| Some(of.produce_meanwhile_ms?.p99))),
    ("skipped offsets", false, |row| {
        row.of_run(row.runs.iter().map(|run| run.skipped as f64).find(|s| *s > 0.0)).map(whole)
    }),
    ("errors", true, |row| row.of_run(Some(row.step.errors as f64)).map(whole)),
    ("CPU µs/request", true, |row| row.of_run(row.step.cpu_us_per_request).map(measured)),
];

/// The columns of the broker's resource usage.
const BROKER: &[(&str, bool, Cell)] = &[
    ("CPU µs/request", true, |row| row.step.cpu_us_per_request.map(measured)),
    ("CPU s", true, |row| row.process(|of, _| of.cpu_seconds)),
    ("memory MiB", true, |row| row.process(|of, _| mebibytes(of.resident_bytes))),
    ("peak memory MiB", true, |row| row.process(|of, _| mebibytes(of.resident_bytes_peak))),
    ("reads and writes/request", true, |row| {
        row.process(|of, run| of.read_write_calls as f64 / run.requests().max(1) as f64)
    }),
    ("written MiB", true, |row| row.process(|of, _| mebibytes(of.written_bytes))),
    ("requests/sync", true, |row| {
        row.median(|run| {
            let syncs = *run.broker.as_ref()?.counters.get(SYNCS)?;
            (syncs > 0.0).then(|| run.requests() as f64 / syncs)
        })
    }),
];

/// Builds the results table, with one row per operation, concurrency and report. Omits empty
/// columns, and text columns that are the same in every row.
pub(super) fn results(reports: &[Report]) -> Vec<Column> {
    columns(&rows(reports), RESULTS)
}

/// Builds the table of the broker's resource usage, with one row per concurrency and report. It is
/// empty if no broker was monitored.
pub(super) fn broker(reports: &[Report]) -> Vec<Column> {
    let mut rows = rows(reports);
    rows.retain(|row| row.is_first_operation);
    columns(&rows, BROKER)
}

fn columns(rows: &[Row], of: &[(&'static str, bool, Cell)]) -> Vec<Column> {
    let fill = |&(name, brief, cell): &(&'static str, bool, Cell)| {
        let cells = rows.iter().map(|row| cell(row).unwrap_or_default()).collect();
        Column { name, brief, words: TEXT_COLUMNS.contains(&name), cells }
    };
    let informative: Vec<Column> = of.iter().map(fill).filter(Column::is_informative).collect();
    let keys =
        KEYS.iter().map(fill).filter(|column| column.is_informative() && !informative.is_empty());
    keys.chain(informative.iter().cloned()).collect()
}

/// Returns the table rows, sorted by operation, then concurrency, then report.
fn rows(reports: &[Report]) -> Vec<Row<'_>> {
    let mut rows = Vec::new();
    for report in reports {
        for operation in report.operations() {
            for step in report.steps(operation) {
                let rounds = report.rounds(operation, step.concurrency);
                let runs: Vec<&Run> = rounds.iter().map(|(run, _)| *run).collect();
                let is_first_operation =
                    runs.iter().all(|run| run.operations.keys().next() == Some(&operation));
                rows.push(Row { name: report.name(), operation, is_first_operation, step, runs });
            }
        }
    }
    rows.sort_by_key(|row| (row.operation, row.step.concurrency));
    rows
}

impl Column {
    /// Returns whether the column has any number, or text that differs between rows.
    fn is_informative(&self) -> bool {
        let empty = String::new();
        let common = if self.words { self.cells.first().unwrap_or(&empty) } else { &empty };
        self.cells.iter().any(|cell| cell != common)
    }
}

impl Row<'_> {
    /// Returns the value only if it is positive; zero means that nothing was measured.
    fn if_positive(&self, figure: f64) -> Option<f64> {
        (figure > 0.0).then_some(figure)
    }

    /// Returns a whole-run value only for the run's first row, so that it is shown once.
    fn of_run(&self, figure: Option<f64>) -> Option<f64> {
        figure.filter(|_| self.is_first_operation)
    }

    fn median(&self, of: impl Fn(&Run) -> Option<f64>) -> Option<String> {
        self.median_of(of).map(measured)
    }

    fn median_of(&self, of: impl Fn(&Run) -> Option<f64>) -> Option<f64> {
        median(self.runs.iter().filter_map(|run| of(run)))
    }

    fn backlog(&self, of: impl Fn(Backlog) -> Option<f64>) -> Option<String> {
        self.of_run(self.median_of(|run| of(run.backlog?))).map(measured)
    }

    fn process(&self, of: impl Fn(ProcessUsage, &Run) -> f64) -> Option<String> {
        let process = |broker: &BrokerStats| broker.process;
        self.median(|run| Some(of(run.broker.as_ref().and_then(process)?, run)))
    }
}

fn mebibytes(bytes: u64) -> f64 {
    bytes as f64 / 1_048_576.0
}
