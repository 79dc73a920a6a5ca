//! Charts of JSON points over time.

use maud::{Markup, html};
use serde_json::Value;
use tidelog_chart::{Axis, Chart, Line};

use super::{items, layout, table::local_time};
use crate::visit::Visit;

/// The possible distances between two ticks, in seconds.
const TICK_STEPS_S: [i64; 7] = [60, 120, 300, 600, 1_800, 3_600, 7_200];
const TICKS_MAX: i64 = 5;
/// The shortest time axis, in seconds. It grows with the history, up to the chosen range.
const SPAN_MIN_S: i64 = 120;

/// The definition of a chart.
pub(crate) struct TimeChart {
    pub title: &'static str,
    /// The units to choose from, smallest first, each with its size.
    pub units: &'static [(&'static str, f64)],
    /// The key and the label of each line.
    pub lines: &'static [(&'static str, &'static str)],
}

/// Renders charts of the same points, with the choice of their range.
pub(crate) fn section(
    visit: &Visit,
    title: &str,
    charts: &[TimeChart],
    points: &Value,
    empty: &'static str,
) -> Markup {
    let is_long = visit.query.get("range") == "6h";
    let ranges = [("15 min", "", !is_long), ("6 h", "6h", is_long)];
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
            @if items(points).is_empty() { (layout::empty(empty)) } @else {
                div.charts { @for chart in charts { (chart.of(items(points)).figure()) } }
            }
        }
    }
}

impl TimeChart {
    fn of(&self, points: &[Value]) -> Chart {
        let values = self.lines.iter().flat_map(|(key, _)| points.iter().map(move |it| &it[key]));
        let largest = values.filter_map(Value::as_f64).fold(0.0, f64::max);
        let (unit, size) = self.units.iter().rfind(|it| it.1 <= largest).unwrap_or(&self.units[0]);
        let time_s = |point: &Value| point["time_ms"].as_i64().unwrap_or_default() / 1000;
        let lines = Vec::from_iter(self.lines.iter().enumerate().map(|(colour, (key, label))| {
            let point = |it: &Value| (time_s(it) as f64, it[key].as_f64().map(|y| y / size));
            Line::new(label, colour, points.iter().map(point).collect())
        }));
        let [first_s, last_s] = [points.first(), points.last()].map(|it| it.map_or(0, time_s));
        let x = time_axis(first_s.min(last_s - SPAN_MIN_S), last_s);
        let y = Axis::linear(unit, &mut lines.iter().flat_map(Line::ys).chain([1.0]));
        Chart {
            title: self.title.to_owned(),
            note: String::new(),
            x,
            y,
            lines,
            sections: Vec::new(),
        }
    }
}

fn time_axis(first_s: i64, last_s: i64) -> Axis {
    let fitting = TICK_STEPS_S.into_iter().find(|step_s| last_s - first_s <= TICKS_MAX * step_s);
    let step_s = fitting.unwrap_or(last_s - first_s);
    let ticks = (first_s / step_s + 1..=last_s / step_s).map(|number| number * step_s);
    let ticks = ticks.map(|time_s| (time_s as f64, local_time(time_s * 1000, "%H:%M")));
    let tooltip = |time_s| local_time(time_s as i64 * 1000, "%H:%M:%S");
    Axis::new("", ticks.collect(), tooltip, [first_s as f64, last_s as f64], |time_s| time_s)
}
