//! Renders each record as one row, which opens to its key, value and headers.

use maud::{Markup, html};
use serde_json::Value;
use tidelog_admin::session::local_time;

use super::record_schemas;
use crate::{
    html::{
        items, string,
        table::{self, Cell},
        text::{self, block, coloured_json, hint, sentence},
    },
    urls,
    visit::Visit,
};

/// How much of a key or value is in its row. No screen is wider.
const PREVIEW_BYTES_MAX: usize = 240;

/// How the records of a page are shown.
struct RowStyle<'a> {
    is_open: bool,
    highlighted: &'a str,
    /// Where to find the rest of a truncated field.
    more: &'static str,
}

/// Renders the data's `records` as closed rows.
pub(super) fn list(visit: &Visit, data: &Value, highlighted: &str) -> Markup {
    let more = "the record's own page shows more of the content";
    RowStyle { is_open: false, highlighted, more }.rows(visit, data)
}

/// Renders the record on its own page.
pub(super) fn single(visit: &Visit, data: &Value) -> Markup {
    let more = "download the record (up to about 2.6 MiB), or read it with `tidelog consume`";
    RowStyle { is_open: true, highlighted: "", more }.rows(visit, data)
}

/// Returns a URL that keeps the page's formats, and names these `records` if there are any.
pub(super) fn with_formats(visit: &Visit, path: &str, records: &str) -> String {
    let formats = ["key_format", "value_format"].map(|name| (name, visit.query.get(name)));
    let chosen = formats.into_iter().filter(|(_, format)| *format != "auto");
    urls::with_query(path, chosen.chain([("records", records)]))
}

impl RowStyle<'_> {
    fn rows(&self, visit: &Visit, data: &Value) -> Markup {
        let records = items(&data["records"]);
        html! {
            @if !records.is_empty() {
                div.columns-of-records aria-hidden="true" {
                    span { "Time" } span { "Partition:offset" } span { "Key" } span { "Value" }
                }
            }
            @for record in records {
                @let (partition, offset) = (&record["partition"], &record["offset"]);
                @let url = urls::record(string(&data["topic"]), partition, offset);
                details.record id={ "record-" (partition) "-" (offset) } open[self.is_open] {
                    (self.summary(record))
                    (self.fields(record, &with_formats(visit, &url, "")))
                }
            }
        }
    }

    fn summary(&self, record: &Value) -> Markup {
        const OPEN: &str = "This record's transaction or an earlier one is still open";
        let time_ms = record["timestamp"].as_i64().filter(|time_ms| *time_ms >= 0);
        html! {
            summary {
                time.soft { (time_ms.map_or(String::new(), |it| table::local_time(it, "%F %T"))) }
                span.soft { (record["partition"]) ":" (record["offset"]) }
                span { @if !record["key"].is_null() { (self.preview(&record["key"])) } }
                span {
                    @match string(&record["transaction"]) {
                        "" => {},
                        "aborted" => span.badge.problem { "aborted" },
                        other => span.badge.warning title=(OPEN) { (other) },
                    }
                    (self.preview(&record["value"]))
                }
            }
        }
    }

    fn preview(&self, excerpt: &Value) -> Markup {
        let text = string(&excerpt["text"]);
        let line = match string(&excerpt["format"]) {
            "json" => String::from_iter(
                text.lines()
                    .map(str::trim_start)
                    .flat_map(|line| [line, if line.ends_with(',') { " " } else { "" }]),
            ),
            _ => text.replace('\n', " "),
        };
        let line = &line[..line.floor_char_boundary(PREVIEW_BYTES_MAX)];
        html! { (badge(excerpt)) code { (self.content(excerpt, line)) } }
    }

    fn fields(&self, record: &Value, url: &str) -> Markup {
        let field = |excerpt| self.field(excerpt);
        html! {
            dl {
                dt { "Record" }
                dd {
                    a href=(url) {
                        "Partition " (record["partition"]) ", offset " (record["offset"])
                    }
                    @if let Some(time_ms @ 0..) = record["timestamp"].as_i64() {
                        time.soft { (local_time(time_ms)) }
                    }
                }
                @for (name, label) in [("key", "Key"), ("value", "Value")] {
                    @let excerpt = &record[name];
                    @if name == "value" || !excerpt.is_null() {
                        dt { (label) small { (string(&excerpt["schema_type"])) } }
                        dd class=(name) { (field(excerpt)) }
                        dd.tools {
                            @if excerpt["text"] != "" && excerpt["truncated"] == false {
                                button.copy type="button" aria-label={ "Copy the " (name) } {
                                    "Copy"
                                }
                            }
                        }
                        @if let schema @ Value::Object(_) = &excerpt["schema"] {
                            dd.schema-link {
                                a href={ (url) "#" (name) "-schema" } {
                                    (record_schemas::label(&schema["id"]))
                                }
                                @if let Some(type_name) = schema["type"].as_str() {
                                    span.soft { (text::name(type_name)) }
                                }
                            }
                        }
                    }
                }
                @for header in items(&record["headers"]) {
                    dt { "Header" }
                    dd.header { (field(&header["name"])) "=" (field(&header["value"])) }
                }
                @if record["headers_omitted"] != 0 {
                    dt { "Headers" } dd.soft { (record["headers_omitted"]) " more" }
                }
            }
        }
    }

    fn field(&self, excerpt: &Value) -> Markup {
        let text = string(&excerpt["text"]);
        html! {
            (badge(excerpt))
            @if !text.is_empty() { samp { (self.content(excerpt, text)) } }
            @if !excerpt["problem"].is_null() { small.reason { (sentence(&excerpt["problem"])) } }
            @if excerpt["truncated"] == true {
                small.soft {
                    "Shown in part; the stored size is " (Cell::Bytes.show(&excerpt["bytes"])) ". "
                    (hint(self.more))
                }
            }
        }
    }

    fn content(&self, excerpt: &Value, text: &str) -> Markup {
        match string(&excerpt["format"]) {
            "json" | "integer" => coloured_json(text, self.highlighted),
            _ => block(text, self.highlighted),
        }
    }
}

fn badge(excerpt: &Value) -> Markup {
    html! {
        @if excerpt.is_null() { span.badge { "null" } }
        @else if !excerpt["problem"].is_null() { span.badge.warning { "not decoded" } }
        @else if excerpt["text"] == "" { span.badge { "empty" } }
        @else if excerpt["format"] == "hex" { span.badge { "hex" } }
    }
}
