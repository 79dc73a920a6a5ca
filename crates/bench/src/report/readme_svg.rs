//! Renders a standalone SVG for a README: throughput and latency charts side by side, with one line
//! per report.

use maud::{Markup, PreEscaped, html};
use tidelog_chart::{CHART_CSS, HEIGHT, Line, WIDTH};

use super::{Operation, Report, chart_builders};

/// The margin around and between the charts.
const MARGIN: f64 = 20.0;
const PICTURE_WIDTH: f64 = 2.0 * WIDTH + 3.0 * MARGIN;
/// The height of a line of text.
const LINE_HEIGHT: f64 = 24.0;
/// A generous estimate of a character's width, because no font metrics are available.
const LETTER_WIDTH: f64 = 8.5;

/// Renders the SVG, by concurrency for a sweep and over time otherwise. If there are several
/// operations, only the first is shown.
#[must_use]
pub fn picture(reports: &[Report]) -> String {
    let operation = reports.iter().flat_map(Report::operations).min().unwrap_or(Operation::Produce);
    let sweep = reports.iter().any(|report| report.steps(operation).len() > 1);
    let charts = match sweep {
        true => [chart_builders::throughput_by_clients, chart_builders::latency_by_clients],
        false => [chart_builders::throughput_over_time, chart_builders::latency_over_time],
    };
    let charts = charts.map(|chart| chart(reports, operation));
    let named = match reports {
        [report] if !sweep => Some(report.name()),
        _ => None,
    };
    // With a single report the legend names percentiles, so it goes above the latency chart on the
    // right.
    let left = if named.is_some() { 2.0 * MARGIN + WIDTH } else { MARGIN };
    let (names, rows) = legend(&charts[1].lines, left);
    let top = MARGIN + LINE_HEIGHT * rows;
    let height = top + LINE_HEIGHT + HEIGHT + MARGIN;
    let picture = html! {
        svg xmlns="http://www.w3.org/2000/svg" role="img" aria-label=(title(reports, operation))
            viewBox={ "0 0 " (PICTURE_WIDTH) " " (height) } {
            style { (PreEscaped(CHART_CSS)) "svg text { font-size: 15px; }" }
            // Draw an opaque background: the surrounding page may be light while the reader's
            // system theme is dark.
            rect width=(PICTURE_WIDTH) height=(height) rx="8" style="fill: var(--paper)" {}
            @if let Some(name) = named {
                text class="name" x=(MARGIN + 4.0) y=(MARGIN + 11.0) { (name) }
            }
            (names)
            @for (index, chart) in charts.iter().enumerate() {
                @let left = MARGIN + index as f64 * (WIDTH + MARGIN);
                g transform={ "translate(" (left) "," (top) ")" } {
                    text class="title" x="4" y="16" { (chart.title) }
                    g transform={ "translate(0," (LINE_HEIGHT) ")" } { (chart.draw()) }
                }
            }
        }
    };
    picture.into_string() + "\n"
}

fn title(reports: &[Report], operation: Operation) -> String {
    let names: Vec<&str> = reports.iter().map(Report::name).collect();
    format!("Throughput and latency of {operation}: {}", names.join(", "))
}

/// Renders the legend starting at x position `from`, and returns it with its number of rows.
fn legend(lines: &[Line], from: f64) -> (Markup, f64) {
    let (mut left, mut row) = (from, 0.0);
    let mut places = Vec::new();
    for line in lines {
        let width = 36.0 + line.name.chars().count() as f64 * LETTER_WIDTH + 20.0;
        if left > from && left + width > PICTURE_WIDTH - MARGIN {
            (left, row) = (from, row + 1.0);
        }
        places.push((line, left, MARGIN + row * LINE_HEIGHT));
        left += width;
    }
    let names = html! {
        @for (line, x, y) in places {
            g transform={ "translate(" (x) "," (y) ")" } {
                (line.sample())
                text class="name" x="36" y="11" { (line.name) }
            }
        }
    };
    (names, row + 1.0)
}
