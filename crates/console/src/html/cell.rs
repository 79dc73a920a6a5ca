//! One value of a table or of a row of figures: how it is shown, sorted and filtered.

use std::cmp::Ordering;

use chrono::{DateTime, Local};
use maud::{Markup, Render, html};
use tidelog_admin::{figure::Figure, text::bytes};
use tidelog_chart::number_format::whole;

use super::text::{name, sentence};
use crate::urls;

/// The maximum number of items that a cell lists.
const LISTED_MAX: usize = 8;

/// A value, and what kind of thing it is. `html!` renders it.
#[derive(Clone)]
pub(crate) enum Cell<'a> {
    /// A dash, in a column of text.
    Missing,
    Name(&'a str),
    /// A name that the row doesn't hold in this form.
    Text(String),
    Sentence(&'a str),
    State(&'a str),
    Topic(&'a str),
    Group(&'a str),
    Node(i32),
    /// An id or an offset. It has no separators, so that it can be copied.
    Id(Option<i64>),
    /// Milliseconds since 1970.
    Time(Option<i64>),
    Number(Unit, Figure<f64>),
    List(Vec<Cell<'a>>),
    /// Markup, and the value by which its row is sorted and filtered.
    Custom(Markup, Box<Cell<'a>>),
}

/// What a number measures.
#[derive(Clone, Copy)]
pub(crate) enum Unit {
    Count,
    Bytes,
    ByteRate,
    Rate,
    /// A share from 0 to 1, which is a warning unless it is 0.
    Throttling,
    Seconds,
    Milliseconds,
}

/// A number, or an `Option` or a [`Figure`] of one.
pub(crate) trait Measure {
    fn figure(self) -> Figure<f64>;
}

macro_rules! measures {
    ($($number:ty),+) => {$(
        impl Measure for $number {
            fn figure(self) -> Figure<f64> {
                Figure::Exact(self).figure()
            }
        }
        impl Measure for Option<$number> {
            fn figure(self) -> Figure<f64> {
                Figure::<$number>::from(self).figure()
            }
        }
        impl Measure for Figure<$number> {
            fn figure(self) -> Figure<f64> {
                self.map(|number| number as f64)
            }
        }
    )+};
}
measures!(i16, i32, i64, u32, u64, usize, f64);

impl Unit {
    /// Returns the cell of a number in this unit: `Unit::Bytes.of(row.size)`.
    pub fn of(self, number: impl Measure) -> Cell<'static> {
        Cell::Number(self, number.figure())
    }

    fn show(self, number: f64) -> Markup {
        html! {
            @match self {
                Unit::Bytes => (bytes(number as u64)),
                Unit::ByteRate => { (bytes(number as u64)) "/s" },
                Unit::Rate if number > 0.0 && number < 10.0 => (format!("{number:.1}")),
                Unit::Count | Unit::Rate => (whole(number)),
                Unit::Milliseconds if number < 1000.0 => { (number) " ms" },
                Unit::Milliseconds => (duration(number as u64 / 1000)),
                Unit::Seconds => (duration(number as u64)),
                Unit::Throttling if number > 0.0 => {
                    span.badge.warning { ((100.0 * number).ceil()) "%" }
                },
                Unit::Throttling => "0%",
            }
        }
    }
}

impl<'a> Cell<'a> {
    pub fn id(id: impl Into<i64>) -> Cell<'a> {
        Cell::Id(Some(id.into()))
    }

    pub fn custom(markup: Markup, value: Cell<'a>) -> Cell<'a> {
        Cell::Custom(markup, Box::new(value))
    }

    pub fn list(items: impl IntoIterator<Item = Cell<'a>>) -> Cell<'a> {
        Cell::List(items.into_iter().collect())
    }

    /// Lists partitions, which are sorted by topic, under the names of their topics.
    pub fn partitions(partitions: impl IntoIterator<Item = (&'a str, i32)>) -> Cell<'a> {
        let partitions = Vec::from_iter(partitions);
        let topics = Vec::from_iter(partitions.chunk_by(|a, b| a.0 == b.0));
        let shown = list(topics.into_iter().map(|of_topic| {
            let numbers = list(of_topic.iter().map(|(_, number)| html! { (number) }));
            html! { (Cell::Topic(of_topic[0].0)) " (" (numbers) ")" }
        }));
        Cell::custom(shown, Cell::list(partitions.iter().map(|(topic, _)| Cell::Topic(topic))))
    }

    /// Returns the value that stands for this cell in sorting and filtering.
    pub(super) fn into_value(self) -> Cell<'a> {
        match self {
            Cell::Custom(_, value) => value.into_value(),
            other => other,
        }
    }

    pub(super) fn is_number(&self) -> bool {
        match self {
            Cell::Custom(_, value) => value.is_number(),
            other => matches!(other, Cell::Id(_) | Cell::Number(..)),
        }
    }

    pub(super) fn is_unknown(&self) -> bool {
        self.text().is_none() && self.size().is_none()
    }

    /// Returns whether a text contains the lower-case filter, or a number equals it.
    pub(super) fn contains(&self, filter: &str) -> bool {
        match (self, self.text()) {
            (Cell::Custom(_, value), _) => value.contains(filter),
            (Cell::List(items), _) => items.iter().any(|item| item.contains(filter)),
            (_, Some(text)) => text.to_lowercase().contains(filter),
            (_, None) => filter.parse().is_ok_and(|wanted: i64| self.size() == Some(wanted as f64)),
        }
    }

    /// Orders numbers by value, lists by length, and texts by their bytes.
    pub(super) fn compare(&self, other: &Cell) -> Ordering {
        let size = |cell: &Cell| cell.size().unwrap_or_default();
        size(self).total_cmp(&size(other)).then_with(|| self.text().cmp(&other.text()))
    }

    fn text(&self) -> Option<&str> {
        match self {
            Cell::Name(text)
            | Cell::Sentence(text)
            | Cell::State(text)
            | Cell::Topic(text)
            | Cell::Group(text) => Some(text),
            Cell::Text(text) => Some(text),
            _ => None,
        }
    }

    fn size(&self) -> Option<f64> {
        match self {
            Cell::Node(id) => Some(f64::from(*id)),
            Cell::Id(number) | Cell::Time(number) => number.map(|number| number as f64),
            Cell::Number(_, figure) => figure.lower_bound(),
            Cell::List(items) => Some(items.len() as f64),
            _ => None,
        }
    }
}

impl Render for Cell<'_> {
    fn render(&self) -> Markup {
        html! {
            @match self {
                Cell::Missing | Cell::Id(None) | Cell::Time(None) => span.soft { "–" },
                Cell::Name(text) => (name(text)),
                Cell::Text(text) => (name(text)),
                Cell::Sentence(text) => span.prose { (sentence(text)) },
                Cell::State(text) => span class={ "badge " (tone(text)) } { (name(text)) },
                Cell::Topic(text) => a href=(urls::topic(text)) { (name(text)) },
                Cell::Group(text) => a href=(urls::group(text)) { (name(text)) },
                Cell::Node(id) => a href=(urls::node(i64::from(*id))) { (id) },
                Cell::Id(Some(id)) => (id),
                Cell::Time(Some(time_ms)) => time { (local_time(*time_ms, "%b %-d %H:%M:%S")) },
                Cell::Number(unit, Figure::Exact(number)) => (unit.show(*number)),
                Cell::Number(unit, Figure::AtLeast(number)) => {
                    span title="At least this much: a part is unknown" {
                        "≥\u{a0}" (unit.show(*number))
                    }
                },
                Cell::Number(_, Figure::Hidden) => {
                    span.soft title="You lack the right to see this" { "–" }
                },
                Cell::Number(_, Figure::Unknown) => span.soft title="Unknown" { "–" },
                Cell::List(items) => (list(items.iter().map(Render::render))),
                Cell::Custom(markup, _) => (markup),
            }
        }
    }
}

/// Renders the first few items, and counts the others.
pub(crate) fn list(items: impl ExactSizeIterator<Item = Markup>) -> Markup {
    let count = items.len();
    html! {
        @for (index, item) in items.take(LISTED_MAX).enumerate() { @if index > 0 { ", " } (item) }
        @if count > LISTED_MAX { span.soft { " and " (count - LISTED_MAX) " more" } }
        @if count == 0 { span.soft { "–" } }
    }
}

/// Formats a time in the node's zone.
pub(crate) fn local_time(time_ms: i64, format: &str) -> String {
    let time = DateTime::from_timestamp_millis(time_ms).unwrap_or_default();
    time.with_timezone(&Local).format(format).to_string()
}

fn duration(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7_200 => format!("{} min", seconds / 60),
        7_200..172_800 => format!("{} h", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// Returns the colour class of a state of a node, a topic, a group or a transaction.
fn tone(state: &str) -> &'static str {
    match state {
        "up" | "in sync" | "Stable" => "good",
        "down" | "offline" | "fenced" | "unreachable" | "stopped" => "problem",
        "Empty" | "Ongoing" | "copying" | "promoted" | "idle" => "",
        _ => "warning",
    }
}
