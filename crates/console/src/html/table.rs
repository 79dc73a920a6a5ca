//! Tables of JSON rows. Their order, filter and page are in the URL, so they need no script.

use std::cmp::Ordering;

use chrono::{DateTime, Local};
use maud::{Markup, html};
use serde_json::Value;
use tidelog_admin::session::format_bytes;
use tidelog_chart::number_format::whole;

use super::{
    forms, items, layout, string,
    text::{name, sentence},
};
use crate::{page::error_box, urls, visit::Visit};

/// The number of rows from which a table offers a filter.
const FILTER_ROWS_MIN: usize = 6;
/// The maximum number of items that a cell lists.
const LISTED_MAX: usize = 8;

/// A key of the rows, its label, and how its values are shown.
pub(crate) type Column = (&'static str, &'static str, Cell);

/// How a value is shown.
#[derive(Clone, Copy)]
pub(crate) enum Cell {
    Name,
    Sentence,
    /// An id or an offset. It has no separators, so that it can be copied.
    Id,
    Count,
    Bytes,
    ByteRate,
    Rate,
    /// A share from 0 to 1, which is a warning unless it is 0.
    Throttling,
    Seconds,
    Milliseconds,
    /// Milliseconds since 1970.
    Time,
    State,
    Topic,
    Group,
    Node,
    /// A function of the whole row.
    Custom(fn(&Value) -> Markup),
}

/// The definition of a table.
pub(crate) struct Table<'c> {
    /// The section's anchor, and the prefix of its fields in the query.
    pub id: &'static str,
    pub title: &'static str,
    pub columns: &'c [Column],
    /// The key to sort by at first, after `-` for descending order.
    pub sort: &'static str,
    pub rows_per_page: usize,
    /// What to say if there are no rows.
    pub empty: &'static str,
}

impl Table<'_> {
    /// Renders an array of rows, or the `error` that stands in its place.
    pub fn render(&self, visit: &Visit, data: &Value) -> Markup {
        let filter = visit.query.get(&self.field("filter"));
        let sort = Some(visit.query.get(&self.field("sort"))).filter(|key| !key.is_empty());
        let sort = sort.unwrap_or(self.sort);
        let rows = self.select(items(data), filter, sort);
        let pages = rows.len().div_ceil(self.rows_per_page).max(1);
        let page = visit.query.get(&self.field("page")).parse().unwrap_or(1).clamp(1, pages);
        let shown = rows.chunks(self.rows_per_page).nth(page - 1).unwrap_or_default();
        let has_filter = items(data).len() >= FILTER_ROWS_MIN || !filter.is_empty();
        html! {
            section.card id=(self.id) {
                div.heading {
                    h2 { (self.title) }
                    @if has_filter { (self.filter_form(visit, filter)) }
                }
                @if data.is_object() { (error_box(&data["error"])) }
                @else if items(data).is_empty() { (layout::empty(self.empty)) }
                @else if rows.is_empty() {
                    (layout::empty("no row matches. Clear the filter to see all"))
                }
                @else {
                    (grid(self.columns, shown.iter().copied(), |it| self.header(visit, sort, it)))
                }
                @if pages > 1 { (self.pager(visit, page, pages, rows.len())) }
            }
        }
    }

    fn field(&self, name: &str) -> String {
        format!("{}.{name}", self.id)
    }

    /// Filters and sorts the rows. Unknown values come last in either order.
    fn select<'a>(&self, rows: &'a [Value], filter: &str, sort: &str) -> Vec<&'a Value> {
        let filter = filter.trim().to_lowercase();
        let is_match = |row: &&Value| self.columns.iter().any(|it| contains(&row[it.0], &filter));
        let key = sort.trim_start_matches('-');
        let matching = rows.iter().filter(|row| filter.is_empty() || is_match(row));
        let mut rows = Vec::from_iter(matching.map(|row| (&row[key], row)));
        rows.sort_by(|(a, _), (b, _)| {
            let order = if key == sort { compare(a, b) } else { compare(b, a) };
            a.is_null().cmp(&b.is_null()).then(order)
        });
        rows.into_iter().map(|(_, row)| row).collect()
    }

    fn header(&self, visit: &Visit, sort: &str, (key, label, cell): &Column) -> Markup {
        let descending = format!("-{key}");
        let (order, next) = match sort {
            _ if sort == *key => (Some("ascending"), &*descending),
            _ if sort == descending => (Some("descending"), *key),
            _ => (None, if cell.is_number() { &*descending } else { *key }),
        };
        let url = visit.url_with(&[(&self.field("sort"), next), (&self.field("page"), "")]);
        html! {
            th.number[cell.is_number()] scope="col" aria-sort=[order] {
                a href={ (url) "#" (self.id) } { (label) }
            }
        }
    }

    fn filter_form(&self, visit: &Visit, filter: &str) -> Markup {
        let replaced = [self.field("filter"), self.field("page")];
        let kept = visit.query.lasting().filter(|(name, _)| replaced.iter().all(|it| it != name));
        html! {
            form.actions role="search" action={ (visit.path) "#" (self.id) } {
                (forms::hidden(kept))
                input type="search" name=(self.field("filter")) value=(filter)
                    aria-label={ "Filter " (self.title) };
                button { "Filter" }
            }
        }
    }

    fn pager(&self, visit: &Visit, page: usize, pages: usize, rows: usize) -> Markup {
        let url = |page: usize| visit.url_with(&[(&self.field("page"), &page.to_string())]);
        html! {
            nav.pager aria-label={ "Pages of " (self.title) } {
                span.soft { "Page " (page) " of " (pages) " · " (whole(rows as f64)) " rows" }
                @if page > 1 { a.button href={ (url(page - 1)) "#" (self.id) } { "Previous" } }
                @if page < pages { a.button href={ (url(page + 1)) "#" (self.id) } { "Next" } }
            }
        }
    }
}

/// Renders all rows in their order, for a preview that has no URL.
pub(crate) fn plain(columns: &[Column], rows: &Value) -> Markup {
    let header = |it: &Column| html! { th.number[it.2.is_number()] scope="col" { (it.1) } };
    grid(columns, items(rows).iter(), header)
}

fn grid<'a>(
    columns: &[Column],
    rows: impl Iterator<Item = &'a Value>,
    header: impl Fn(&Column) -> Markup,
) -> Markup {
    html! {
        div.scroll {
            table {
                thead { tr { @for column in columns { (header(column)) } } }
                tbody {
                    @for row in rows {
                        tr {
                            @for (key, _, cell) in columns {
                                td.number[cell.is_number()] { (cell.render(row, key)) }
                            }
                        }
                    }
                }
            }
        }
    }
}

/// Returns whether a text contains the lower-case filter, or a number equals it.
fn contains(value: &Value, filter: &str) -> bool {
    match value {
        Value::String(text) => text.to_lowercase().contains(filter),
        Value::Number(number) => filter.parse().is_ok_and(|wanted| number.as_i64() == Some(wanted)),
        Value::Array(items) => items.iter().any(|item| contains(item, filter)),
        Value::Object(fields) => fields.values().any(|item| contains(item, filter)),
        Value::Null | Value::Bool(_) => false,
    }
}

/// Orders numbers by value, lists by length, and texts by their bytes.
fn compare(a: &Value, b: &Value) -> Ordering {
    let size = |value: &Value| value.as_f64().unwrap_or(items(value).len() as f64);
    size(a).total_cmp(&size(b)).then_with(|| string(a).cmp(string(b)))
}

impl Cell {
    pub fn render(self, row: &Value, key: &str) -> Markup {
        match (self, &row[key]) {
            (Cell::Custom(render), _) => render(row),
            (_, Value::Array(values)) => list(values.iter().map(|value| self.show(value))),
            (_, value) => self.show(value),
        }
    }

    pub fn show(self, value: &Value) -> Markup {
        let (text, number) = (string(value), value.as_f64().unwrap_or_default());
        html! {
            @match self {
                _ if value.is_null() => span.soft { "–" },
                Cell::Name if value.is_string() => (name(text)),
                Cell::Name | Cell::Id | Cell::Custom(_) => (value),
                Cell::Sentence => span.prose { (sentence(value)) },
                Cell::Bytes => (format_bytes(number as u64)),
                Cell::ByteRate => { (format_bytes(number as u64)) "/s" },
                Cell::Rate if number > 0.0 && number < 10.0 => (format!("{number:.1}")),
                Cell::Count | Cell::Rate => (whole(number)),
                Cell::Milliseconds if number < 1000.0 => { (number) " ms" },
                Cell::Milliseconds => (duration(number as u64 / 1000)),
                Cell::Seconds => (duration(number as u64)),
                Cell::Time => time { (local_time(number as i64, "%b %-d %H:%M:%S")) },
                Cell::State => span class={ "badge " (tone(text)) } { (name(text)) },
                Cell::Topic => a href=(urls::topic(text)) { (name(text)) },
                Cell::Group => a href=(urls::group(text)) { (name(text)) },
                Cell::Node => a href=(urls::node(number as i64)) { (value) },
                Cell::Throttling if number > 0.0 => {
                    span.badge.warning { ((100.0 * number).ceil()) "%" }
                },
                Cell::Throttling => "0%",
            }
        }
    }

    fn is_number(self) -> bool {
        use Cell::{ByteRate, Bytes, Count, Id, Milliseconds, Rate, Seconds, Throttling};
        matches!(self, Id | Count | Bytes | ByteRate | Rate | Seconds | Milliseconds | Throttling)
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

/// Renders a row's `partitions`, each of which has a `topic` and a `partition`.
pub(crate) fn partition_list(row: &Value) -> Markup {
    let topics =
        Vec::from_iter(items(&row["partitions"]).chunk_by(|a, b| a["topic"] == b["topic"]));
    list(topics.into_iter().map(|of_topic| {
        let numbers = list(of_topic.iter().map(|it| Cell::Id.show(&it["partition"])));
        html! { (Cell::Topic.show(&of_topic[0]["topic"])) " (" (numbers) ")" }
    }))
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn rows_are_filtered_and_sorted_with_unknown_values_last() {
        const COLUMNS: &[Column] = &[("name", "", Cell::Name), ("lag", "", Cell::Count)];
        let table =
            Table { id: "", title: "", columns: COLUMNS, sort: "", rows_per_page: 1, empty: "" };
        let rows = [
            json!({"name": "ab"}),
            json!({"name": "B", "lag": 10}),
            json!({"name": "c", "lag": 9}),
        ];
        for (filter, sort, expected) in [
            ("", "lag", "c B ab"),
            ("", "-lag", "B c ab"),
            ("", "no such key", "ab B c"),
            (" b", "name", "B ab"),
            ("9", "", "c"),
            ("1", "", ""),
        ] {
            let names = table.select(&rows, filter, sort).into_iter().map(|it| string(&it["name"]));
            assert_eq!(Vec::from_iter(names).join(" "), expected, "{filter} {sort}");
        }
    }
}
