//! Charts of points over time.

use maud::{Markup, html};
use tidelog_admin::{advice::Advice, cluster_facts::node_list};
use tidelog_chart::{Axis, Chart, Line, Style};

use super::{cell::local_time, text::advice};
use crate::visit::Visit;

/// The possible distances between two ticks, in seconds.
const TICK_STEPS_S: [i64; 7] = [60, 120, 300, 600, 1_800, 3_600, 7_200];
const TICKS_MAX: i64 = 5;
/// The shortest time axis, in seconds. It grows with the history, up to the chosen range.
const SPAN_MIN_S: i64 = 120;

/// The figures of one time.
pub(crate) trait Point {
    fn time_ms(&self) -> i64;

    /// Returns the nodes whose share the figures lack.
    fn missing_nodes(&self) -> &[i32] {
        &[]
    }
}

/// A line's label, and the function that finds its value in a point.
pub(crate) type Series<P> = (&'static str, fn(&P) -> Option<f64>);

/// The definition of a chart.
pub(crate) struct TimeChart<P: 'static> {
    pub title: &'static str,
    /// The units to choose from, smallest first, each with its size.
    pub units: &'static [(&'static str, f64)],
    pub lines: &'static [Series<P>],
}

/// Renders charts of the same points, with the choice of their range.
pub(crate) fn section<P: Point>(
    visit: &Visit,
    title: &str,
    charts: &[TimeChart<P>],
    points: &[P],
    empty: impl Into<Advice>,
) -> Markup {
    let is_long = visit.query.get("range") == "6h";
    let ranges = [("15 min", "", !is_long), ("6 h", "6h", is_long)];
    let missing = Vec::from_iter(points.iter().flat_map(P::missing_nodes).copied());
    html! {
        section.card #charts {
            div.heading {
                h2 { (title) }
                nav.switch aria-label="Range" {
                    @for (label, range, is_current) in ranges {
                        a href=(visit.url_with(&[("range", range)]))
                            aria-current=[is_current.then_some("true")] { (label) }
                    }
                }
            }
            @if points.is_empty() { p.empty { (advice(visit, &empty.into())) } } @else {
                div.charts { @for chart in charts { (chart.of(points).figure()) } }
            }
            @if !missing.is_empty() {
                p.soft.incomplete {
                    "Dashed lines are incomplete: they lack the samples of " (node_list(missing))
                    ". A node has none from before its last start."
                }
            }
        }
    }
}

impl<P: Point> TimeChart<P> {
    fn of(&self, points: &[P]) -> Chart {
        let values = self.lines.iter().flat_map(|(_, value)| points.iter().filter_map(value));
        let largest = values.fold(0.0, f64::max);
        let (unit, size) = self.units.iter().rfind(|it| it.1 <= largest).unwrap_or(&self.units[0]);
        let mut lines = Vec::new();
        for (colour, (label, value)) in self.lines.iter().enumerate() {
            // No stroke joins a complete point to an incomplete one, which would look like a drop.
            let part = |is_complete: bool| {
                Vec::from_iter(points.iter().map(|point| {
                    let y =
                        value(point).filter(|_| point.missing_nodes().is_empty() == is_complete);
                    (time_s(point) as f64, y.map(|y| y / size))
                }))
            };
            lines.push(Line::new(label, colour, part(true)));
            let incomplete = Line::new(&format!("{label}, incomplete"), colour, part(false));
            if incomplete.ys().next().is_some() {
                lines.push(Line { style: Style::Dashed, ..incomplete });
            }
        }
        let [first_s, last_s] = [points.first(), points.last()].map(|it| it.map_or(0, time_s));
        let x = time_axis(first_s.min(last_s - SPAN_MIN_S), last_s);
        let y = Axis::linear(unit, &mut lines.iter().flat_map(Line::ys).chain([1.0]));
        Chart {
            title: self.title.to_owned(),
            note: String::new(),
            x,
            y,
            lines,
            sections: incomplete_spans(points),
        }
    }
}

fn time_s<P: Point>(point: &P) -> i64 {
    point.time_ms() / 1000
}

/// Returns a mark wherever the missing nodes change. A span that has room gets a label.
fn incomplete_spans<P: Point>(points: &[P]) -> Vec<(f64, String)> {
    let mut marks = Vec::new();
    for (index, span) in points.chunk_by(|a, b| a.missing_nodes() == b.missing_nodes()).enumerate()
    {
        let missing = span[0].missing_nodes();
        let label = match !missing.is_empty() && span.len() >= points.len() / 4 {
            true => format!("without {}", node_list(missing.iter().copied())),
            false => String::new(),
        };
        if index > 0 || !missing.is_empty() {
            marks.push((time_s(&span[0]) as f64, label));
        }
    }
    marks
}

fn time_axis(first_s: i64, last_s: i64) -> Axis {
    let fitting = TICK_STEPS_S.into_iter().find(|step_s| last_s - first_s <= TICKS_MAX * step_s);
    let step_s = fitting.unwrap_or(last_s - first_s);
    let ticks = (first_s / step_s + 1..=last_s / step_s).map(|number| number * step_s);
    let ticks = ticks.map(|time_s| (time_s as f64, local_time(time_s * 1000, "%H:%M")));
    let tooltip = |time_s| local_time(time_s as i64 * 1000, "%H:%M:%S");
    Axis::new("", ticks.collect(), tooltip, [first_s as f64, last_s as f64], |time_s| time_s)
}
