//! Renders reports as one self-contained HTML page, without scripts: tables, charts, settings and
//! machine details.

use std::{
    collections::BTreeSet,
    time::{Duration, SystemTime},
};

use anyhow::Result;
use maud::{DOCTYPE, Markup, PreEscaped, html};
use tidelog_chart::{
    CHART_CSS, Chart, Line,
    number_format::{clients, measured, whole},
};

use super::{
    Operation, Report, chart_builders,
    derived_metrics::StepSummary,
    table_columns::{self, Column},
};

const PAGE_CSS: &str = include_str!("page.css");

/// Renders the HTML page for one report, or for several side by side.
///
/// # Errors
/// When a report is damaged.
pub fn page(reports: &[Report]) -> Result<String> {
    let title = reports.iter().map(Report::name).collect::<Vec<_>>().join(" · ");
    let operations: BTreeSet<Operation> = reports.iter().flat_map(Report::operations).collect();
    let sections: Vec<Markup> =
        operations.iter().map(|of| operation(reports, *of)).collect::<Result<_>>()?;
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                // The tags are self-closed so that both HTML and XML parsers can read the page.
                (PreEscaped(r#"<meta charset="utf-8"/>"#))
                (PreEscaped(r#"<meta name="viewport" content="width=device-width"/>"#))
                title { (title) }
                style { (PreEscaped(CHART_CSS)) (PreEscaped(PAGE_CSS)) }
            }
            body {
                (header(reports, &title))
                (wrong(reports))
                (highlights(reports))
                (results(reports))
                @for section in &sections { (section) }
                (broker(reports))
                (settings(reports))
            }
        }
    };
    Ok(page.into_string())
}

/// Renders the page header: the broker's durability guarantee, the time of the run, and any `bench
/// verify` verdict.
fn header(reports: &[Report], title: &str) -> Markup {
    html! {
        header {
            h1 { (title) }
            @for report in reports {
                @if let Some(acknowledged) = report.acknowledged() {
                    p {
                        @if reports.len() > 1 { (report.name()) ": " }
                        (acknowledged)
                    }
                }
            }
            p { "Measured " (started(reports)) " by tidelog bench " (versions(reports)) }
        }
        @for report in reports {
            @if let Some(verdict) = report.verdict() {
                p class="verdict" {
                    strong { (verdict) }
                    @if reports.len() > 1 { " (" (report.name()) ")" }
                }
            }
        }
    }
}

/// Renders the results table, with the sweep analysis and the runs' notes.
fn results(reports: &[Report]) -> Markup {
    html! {
        section {
            h2 { "Results" }
            @for report in reports {
                @if let Some(findings) = report.findings() {
                    p { strong { (report.name()) } " " (findings) }
                }
                @for run in &report.runs {
                    @for note in &run.notes {
                        p { (report.name()) ", " (clients(run.concurrency)) ": " (note) }
                    }
                }
            }
            (table(&table_columns::results(reports)))
        }
    }
}

/// Renders a prominent section that lists errors and inconsistencies, if there are any.
fn wrong(reports: &[Report]) -> Markup {
    let runs = reports.iter().flat_map(|of| of.runs.iter().map(move |run| (of.name(), run)));
    let unclean: Vec<_> = runs.filter(|(_, run)| !run.is_clean()).collect();
    html! {
        @if !unclean.is_empty() {
            section class="wrong" {
                h2 { "Not clean" }
                ul {
                    @for (name, run) in unclean {
                        @let of = format!("{name}, {}: ", clients(run.concurrency));
                        @if run.requests() == 0 { li { (of) "no responses" } }
                        @for (error, count) in &run.errors {
                            li { (of) (whole(*count as f64)) " × " (error) }
                        }
                        @for problem in &run.problems { li { (of) (problem) } }
                    }
                }
            }
        }
    }
}

/// Renders each report's highest-throughput step in large type.
fn highlights(reports: &[Report]) -> Markup {
    let by_rate =
        |a: &StepSummary, b: &StepSummary| a.requests_per_second.total_cmp(&b.requests_per_second);
    let mut best = Vec::new();
    for (colour, report) in reports.iter().enumerate() {
        for operation in report.operations() {
            let step = report.steps(operation).into_iter().max_by(by_rate);
            best.extend(step.map(|step| (colour, report, operation, step)));
        }
    }
    html! {
        div class="best" {
            @for (colour, report, operation, step) in best {
                @let steps = report.steps(operation).len();
                dl {
                    div {
                        dt { (operation) ", " (clients(step.concurrency))
                            @if steps > 1 { ", the most of " (steps) " steps" } }
                        dd { (Line::new("", colour, Vec::new()).key()) (report.name()) }
                    }
                    @for (value, name) in highlight(&step) { div { dt { (name) } dd { (value) } } }
                }
            }
        }
    }
}

fn highlight(step: &StepSummary) -> Vec<(String, &'static str)> {
    let (rate, unit) = match step.records_per_second {
        0.0 => (step.requests_per_second, "requests/s"),
        rate => (rate, "records/s"),
    };
    let mut all = vec![(whole(rate), unit)];
    let latency = &step.latency_ms;
    // A `bench verify` report has no latencies.
    if latency.max > 0.0 {
        all.extend([(measured(latency.p50), "ms p50"), (measured(latency.p99), "ms p99")]);
    }
    all.extend(step.cpu_us_per_request.map(|cpu| (measured(cpu), "µs broker CPU per request")));
    all
}

/// Renders the charts of one operation. Charts by concurrency appear only if there are several
/// steps.
fn operation(reports: &[Report], operation: Operation) -> Result<Markup> {
    let mut all = Vec::new();
    if reports.iter().any(|report| report.steps(operation).len() > 1) {
        all.extend(chart_builders::by_concurrency(reports, operation));
    }
    all.push(chart_builders::throughput_over_time(reports, operation));
    all.push(chart_builders::latency_over_time(reports, operation));
    all.push(chart_builders::percentiles(reports, operation)?);
    all.retain(|chart| !chart.is_empty());
    Ok(html! { @if !all.is_empty() { section { h2 { (operation) } (figures(&all)) } } })
}

/// Renders the broker's resource usage, if it was monitored.
fn broker(reports: &[Report]) -> Markup {
    let columns = table_columns::broker(reports);
    html! {
        @if !columns.is_empty() {
            section {
                h2 { "Broker" }
                (table(&columns))
                (figures(&chart_builders::broker_over_time(reports)))
            }
        }
    }
}

fn figures(charts: &[Chart]) -> Markup {
    html! {
        div class="charts" {
            @for chart in charts.iter().filter(|chart| !chart.is_empty()) {
                (chart.figure())
            }
        }
    }
}

fn table(columns: &[Column]) -> Markup {
    let rows = columns.first().map_or(0, |column| column.cells.len());
    let class = |column: &Column| column.words.then_some("words");
    html! {
        div class="wide" {
            table {
                thead {
                    tr {
                        @for column in columns {
                            th scope="col" class=[class(column)] { (column.name) }
                        }
                    }
                }
                tbody {
                    @for row in 0..rows {
                        tr {
                            @for column in columns {
                                td class=[class(column)] { (column.cells[row]) }
                            }
                        }
                    }
                }
            }
        }
    }
}

/// A function that formats one detail of a report's machine or broker.
type Fact = fn(&Report) -> String;

/// Describes the broker's version from its feature levels and its `build_info` metrics.
fn software(report: &Report) -> String {
    let features = report.features.iter().map(|(name, level)| format!("{name} {level}"));
    let watched = report.runs.iter().filter_map(|run| run.broker.as_ref());
    let gauges: BTreeSet<&String> = watched.flat_map(|broker| broker.gauges.keys()).collect();
    let builds = gauges.into_iter().filter(|name| name.contains("build_info")).cloned();
    features.chain(builds).collect::<Vec<_>>().join(", ")
}

/// Renders the settings and machine details, with one column per report and differences
/// highlighted.
fn settings(reports: &[Report]) -> Markup {
    let names: BTreeSet<&String> = reports.iter().flat_map(|of| of.settings.keys()).collect();
    let setting = |of: &Report, name: &str| of.settings.get(name).cloned().unwrap_or_default();
    let facts: [(&str, Fact); 6] = [
        ("broker", software),
        ("processor", |of| of.machine.cpu.clone()),
        ("cores", |of| of.machine.cores.to_string()),
        ("memory", |of| {
            format!("{} GiB", measured(of.machine.memory_bytes as f64 / 1_073_741_824.0))
        }),
        ("kernel", |of| of.machine.kernel.clone()),
        ("governor", |of| of.machine.governor.clone()),
    ];
    let row = |name: &str, cells: Vec<String>| {
        let differs = cells.iter().any(|cell| *cell != cells[0]);
        html! {
            // Skip empty rows: a virtual machine, for example, has no CPU governor.
            @if cells.iter().any(|cell| !cell.is_empty()) {
                tr class=[differs.then_some("differs")] {
                    th scope="row" { (name) }
                    @for cell in &cells { td { (cell) } }
                }
            }
        }
    };
    html! {
        section class="settings" {
            h2 { "Settings and machine" }
            div class="wide" {
                table {
                    @if reports.len() > 1 {
                        thead { tr { th {} @for of in reports { th scope="col" { (of.name()) } } } }
                    }
                    tbody {
                        @for name in names {
                            (row(name, reports.iter().map(|of| setting(of, name)).collect()))
                        }
                        @for (name, text) in facts {
                            (row(name, reports.iter().map(text).collect()))
                        }
                    }
                }
            }
        }
    }
}

/// Formats the start time of the earliest report.
fn started(reports: &[Report]) -> String {
    let first = reports.iter().map(|report| report.started_ms).min().unwrap_or_default();
    let since = Duration::from_millis(first.try_into().unwrap_or_default());
    let time = humantime::format_rfc3339_seconds(SystemTime::UNIX_EPOCH + since).to_string();
    time.replace('T', " ").replace('Z', " UTC")
}

fn versions(reports: &[Report]) -> String {
    let versions: BTreeSet<&str> = reports.iter().map(|report| report.version.as_str()).collect();
    versions.into_iter().collect::<Vec<_>>().join(", ")
}
