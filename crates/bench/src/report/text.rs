//! Formats a report for the terminal: a summary line like that of `kafka-producer-perf-test`, and a
//! table.

use std::fmt::Write as _;

use comfy_table::{CellAlignment, Table, presets::ASCII_MARKDOWN};
use tidelog_chart::number_format::clients;

use super::{
    Operation, OperationResult, Report, Run,
    table_columns::{self, Column},
};
use crate::run::default_settings;

/// The settings that are printed even if they have their default values.
const ALWAYS_SHOWN: &[&str] =
    &["mode", "concurrency", "inflight", "acks", "message-size", "batch-records", "duration"];

impl Report {
    /// Formats the whole report: the durability guarantee, the settings, a summary line per
    /// operation for a single run, a table, and all errors and inconsistencies.
    #[must_use]
    pub fn to_text(&self) -> String {
        let defaults = default_settings();
        let shown = self.settings.iter().filter(|(name, value)| {
            let matters =
                ALWAYS_SHOWN.contains(&name.as_str()) || defaults.get(*name) != Some(*value);
            matters && value.as_str() != self.name()
        });
        let settings: Vec<String> = shown.map(|(name, value)| format!("{name}={value}")).collect();
        let mut text = self.acknowledged().map_or_else(String::new, |line| line + "\n");
        let _ = writeln!(text, "{}: {}", self.name(), settings.join(" "));
        if let Some(verdict) = self.verdict() {
            let _ = writeln!(text, "{verdict}");
        }
        if let [run] = self.runs.as_slice() {
            for (&operation, measured) in &run.operations {
                let _ = writeln!(text, "{}", summary(run, operation, measured));
            }
        }
        let _ = writeln!(text, "\n{}", table(std::slice::from_ref(self)));
        if let Some(findings) = self.findings() {
            let _ = writeln!(text, "\n{findings}");
        }
        for run in &self.runs {
            let clients = clients(run.concurrency);
            for (name, count) in &run.errors {
                let _ = writeln!(text, "error, in the run with {clients}: {count} × {name}");
            }
            for problem in &run.problems {
                let _ = writeln!(text, "problem, in the run with {clients}: {problem}");
            }
            for note in &run.notes {
                let _ = writeln!(text, "note, in the run with {clients}: {note}");
            }
        }
        text
    }
}

/// Formats several reports: each one's durability guarantee, then a combined table.
#[must_use]
pub fn side_by_side(reports: &[Report]) -> String {
    let mut text = String::new();
    for report in reports {
        if let Some(acknowledged) = report.acknowledged() {
            let _ = writeln!(text, "{}: {acknowledged}", report.name());
        }
    }
    let _ = writeln!(text, "\n{}", table(reports));
    text
}

/// Formats the results as a Markdown-compatible table: one row per step, or one row per metric if
/// there is only one step.
#[must_use]
pub fn table(reports: &[Report]) -> String {
    let results = table_columns::results(reports);
    let rows = results.first().map_or(0, |column| column.cells.len());
    let mut table = Table::new();
    table.load_preset(ASCII_MARKDOWN);
    if rows == 1 {
        table.set_header(["", ""]);
        let broker = table_columns::broker(reports);
        let more = broker.iter().filter(|column| results.iter().all(|of| of.name != column.name));
        table.add_rows(results.iter().chain(more).map(|column| [column.name, &column.cells[0]]));
    } else {
        let brief: Vec<&Column> = results.iter().filter(|column| column.brief).collect();
        table.set_header(brief.iter().map(|column| column.name));
        table.add_rows((0..rows).map(|row| brief.iter().map(move |column| &column.cells[row])));
    }
    let words = if rows == 1 { 1 } else { results.iter().filter(|column| column.words).count() };
    for column in table.column_iter_mut().skip(words) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table.to_string()
}

/// Formats a summary line in the format of `kafka-producer-perf-test`, so that existing parsers can
/// read it. Like that tool, it labels MiB as MB and prints percentiles in whole milliseconds.
fn summary(run: &Run, operation: Operation, measured: &OperationResult) -> String {
    let (count, noun, verb) = match operation {
        Operation::Produce => (measured.records, "records", "sent"),
        Operation::Fetch => (measured.records, "records", "consumed"),
        Operation::RoundTrip => (measured.records, "records", "sent and consumed"),
        Operation::Metadata => (measured.requests, "requests", "answered"),
        Operation::Transaction => (measured.requests, "transactions", "committed"),
        Operation::EndTxn => (measured.requests, "requests", "of EndTxn completed"),
    };
    if measured.requests == 0 {
        return format!("0 {noun} {verb}");
    }
    if measured.histogram.is_empty() {
        return format!("{count} {noun} {verb}; latency was not measured");
    }
    let latency = &measured.latency_ms;
    format!(
        "{count} {noun} {verb}, {:.6} {noun}/sec ({:.2} MB/sec), {:.2} ms avg latency, \
         {:.2} ms max latency, {:.0} ms 50th, {:.0} ms 95th, {:.0} ms 99th, {:.0} ms 99.9th.",
        run.rate(count),
        run.rate(measured.bytes) / 1_048_576.0,
        latency.mean,
        latency.max,
        latency.p50,
        latency.p95,
        latency.p99,
        latency.p999,
    )
}
