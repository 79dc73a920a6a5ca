//! Builds the throughput, latency and broker charts from reports.

use std::collections::BTreeSet;

use anyhow::Result;
use tidelog_chart::{Axis, Chart, Line, Style, number_format::clients};

use super::{
    Operation, Report, Run, Second,
    chart_time_axis::{Timeline, highest, mean},
    derived_metrics::{StepSummary, measured_fraction},
    latency_histograms::curve,
};

/// Returns the charts that show how a broker scales with the number of clients.
pub(super) fn by_concurrency(reports: &[Report], operation: Operation) -> Vec<Chart> {
    vec![
        throughput_by_clients(reports, operation),
        latency_by_clients(reports, operation),
        latency_against_throughput(reports, operation),
        by_clients(
            reports,
            operation,
            "Broker CPU per request",
            |step| step.cpu_us_per_request,
            |ys| Axis::linear("µs", ys),
        ),
        by_clients(
            reports,
            operation,
            "First produce to a fresh topic",
            |step| step.first_produce_ms,
            |ys| Axis::logarithmic("ms", ys),
        ),
    ]
}

/// Charts throughput by client count, which shows where it peaks and whether it then collapses.
pub(super) fn throughput_by_clients(reports: &[Report], operation: Operation) -> Chart {
    let figure = |step: &StepSummary| Some(step.requests_per_second);
    by_clients(reports, operation, "Throughput", figure, |ys| Axis::linear("requests/s", ys))
}

/// Charts p99 latency by client count, which shows where requests begin to queue.
pub(super) fn latency_by_clients(reports: &[Report], operation: Operation) -> Chart {
    let p99 = |step: &StepSummary| (step.latency_ms.p99 > 0.0).then_some(step.latency_ms.p99);
    by_clients(reports, operation, "99th percentile of latency", p99, |ys| {
        Axis::logarithmic("ms", ys)
    })
}

/// Charts one metric of each step against its concurrency, with one line per report.
fn by_clients(
    reports: &[Report],
    operation: Operation,
    title: &str,
    figure: fn(&StepSummary) -> Option<f64>,
    axis: fn(&mut dyn Iterator<Item = f64>) -> Axis,
) -> Chart {
    let line = |(colour, report): (usize, &Report)| {
        let steps = report.steps(operation);
        let points = steps.iter().map(|step| (f64::from(step.concurrency), figure(step)));
        Line { style: Style::Marked, ..Line::new(report.name(), colour, points.collect()) }
    };
    let lines: Vec<Line> = reports.iter().enumerate().map(line).collect();
    let x = Axis::clients(&mut lines.iter().flat_map(Line::xs));
    let y = axis(&mut lines.iter().flat_map(Line::ys));
    Chart { title: title.to_owned(), note: String::new(), x, y, lines, sections: Vec::new() }
}

/// Charts p99 latency against throughput. The curve rises at saturation, and bends back if
/// throughput collapses.
pub(super) fn latency_against_throughput(reports: &[Report], operation: Operation) -> Chart {
    let line = |(colour, report): (usize, &Report)| {
        let steps = report.steps(operation);
        let answered = |step: &&StepSummary| step.latency_ms.p99 > 0.0;
        let points = steps.iter().filter(answered);
        let points = points.map(|step| (step.requests_per_second, Some(step.latency_ms.p99)));
        let labels = steps.iter().filter(answered).map(|step| step.concurrency.to_string());
        let line = Line::new(report.name(), colour, points.collect());
        Line { style: Style::Marked, labels: labels.collect(), ..line }
    };
    let lines: Vec<Line> = reports.iter().enumerate().map(line).collect();
    // Brokers may differ by orders of magnitude, so several reports use a logarithmic axis.
    let axis = if reports.len() > 1 { Axis::logarithmic } else { Axis::linear };
    let x = axis("requests/s", &mut lines.iter().flat_map(Line::xs));
    let y = Axis::logarithmic("ms", &mut lines.iter().flat_map(Line::ys));
    let title = "p99 against throughput".to_owned();
    let note = "Lower right is better. Labels show the number of clients.".to_owned();
    Chart { title, note, x, y, lines, sections: Vec::new() }
}

/// Charts the full latency distribution: of every step of a single report, or of several reports at
/// their highest common concurrency.
pub(super) fn percentiles(reports: &[Report], operation: Operation) -> Result<Chart> {
    let steps = |report: &Report| -> BTreeSet<u32> {
        report.steps(operation).iter().map(|step| step.concurrency).collect()
    };
    let mut shared = reports.iter().map(steps).reduce(|all, next| &all & &next).unwrap_or_default();
    let mut title = "Latency by percentile".to_owned();
    if reports.len() > 1 {
        shared = shared.last().copied().into_iter().collect();
        title += &shared.iter().map(|of| format!(", {}", clients(*of))).collect::<String>();
    }
    let (mut lines, mut count) = (Vec::new(), 0);
    for report in reports {
        for &concurrency in &shared {
            let name = match reports {
                [_] => clients(concurrency),
                _ => report.name().to_owned(),
            };
            let latencies = report.latencies(operation, concurrency)?;
            count = count.max(latencies.len());
            lines.push(Line::new(&name, lines.len(), curve(&latencies)));
        }
    }
    let x = Axis::percentiles(count);
    let y = Axis::logarithmic("ms", &mut lines.iter().flat_map(Line::ys));
    Ok(Chart { title, note: String::new(), x, y, lines, sections: Vec::new() })
}

/// Charts the throughput of each second of the runs.
pub(super) fn throughput_over_time(reports: &[Report], operation: Operation) -> Chart {
    let time = Timeline::of(reports);
    let runs = reports.iter().flat_map(|report| &report.runs);
    let records = runs.filter_map(|run| run.operations.get(&operation)).any(|of| of.records > 0);
    let (name, count): (_, fn(&Second) -> u64) = match records {
        true => ("records/s", |second| second.records),
        false => ("requests/s", |second| second.requests),
    };
    let values = |run: &Run| -> Vec<Option<f64>> {
        let counts = each_second(run, operation, |second| Some(count(second) as f64));
        let rate = |(second, count): (usize, Option<f64>)| {
            Some(count? / measured_fraction(second, run.seconds))
        };
        counts.into_iter().enumerate().map(rate).collect()
    };
    let line = |(colour, report): (usize, &Report)| {
        Line::new(report.name(), colour, time.points(report, values, mean))
    };
    let lines = reports.iter().enumerate().map(line).collect();
    time.chart("Throughput over time", lines, |ys| Axis::linear(name, ys))
}

/// Charts the p50 and p99 latency of each second. A point that covers several seconds shows the
/// worst.
pub(super) fn latency_over_time(reports: &[Report], operation: Operation) -> Chart {
    let time = Timeline::of(reports);
    let answered = |latency: f64| (latency > 0.0).then_some(latency);
    let mut lines = Vec::new();
    for (colour, report) in reports.iter().enumerate() {
        let named = |percentile: &str| match reports {
            [_] => percentile.to_owned(),
            _ => format!("{} {percentile}", report.name()),
        };
        let p99 = |run: &Run| each_second(run, operation, |second| answered(second.p99_ms));
        let p50 = |run: &Run| each_second(run, operation, |second| answered(second.p50_ms));
        lines.push(Line::new(&named("p99"), colour, time.points(report, p99, highest)));
        let p50 = Line::new(&named("p50"), colour, time.points(report, p50, highest));
        lines.push(Line { style: Style::Dashed, ..p50 });
    }
    let chart = time.chart("Latency over time", lines, |ys| Axis::logarithmic("ms", ys));
    let note = if reports.len() > 1 { format!("Dashed: p50. {}", chart.note) } else { chart.note };
    Chart { note, ..chart }
}

/// Charts the broker's per-second metrics, with one chart per series.
pub(super) fn broker_over_time(reports: &[Report]) -> Vec<Chart> {
    let time = Timeline::of(reports);
    let brokers =
        reports.iter().flat_map(|report| &report.runs).filter_map(|run| run.broker.as_ref());
    let names: BTreeSet<&String> = brokers.flat_map(|broker| broker.series.keys()).collect();
    let chart = |name: &String| {
        let values = |run: &Run| -> Vec<Option<f64>> {
            let series = run.broker.as_ref().and_then(|broker| broker.series.get(name));
            series.into_iter().flatten().copied().map(Some).collect()
        };
        let line = |(colour, report): (usize, &Report)| {
            Line::new(report.name(), colour, time.points(report, values, mean))
        };
        let lines = reports.iter().enumerate().map(line).collect();
        // The unit labels the axis, so it is removed from the title.
        let (what, unit) = name.rsplit_once(' ').unwrap_or((name, ""));
        time.chart(&format!("Broker: {what}"), lines, |ys| Axis::linear(unit, ys))
    };
    names.into_iter().map(chart).collect()
}

fn each_second(
    run: &Run,
    operation: Operation,
    value: impl Fn(&Second) -> Option<f64>,
) -> Vec<Option<f64>> {
    let series = run.operations.get(&operation).map(|measured| &measured.series);
    series.into_iter().flatten().map(value).collect()
}
