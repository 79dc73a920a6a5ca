//! Renders each record as one row, which opens to its key, value and headers.

use maud::{Markup, html};
use tidelog_admin::{advice, advice::Advice, offset_argument::local_time, text::format_json};
use tidelog_records::RecordPart;

use super::record_schemas;
use crate::{
    html::{
        cell::{self, Unit},
        text::{self, block, coloured_json, sentence},
    },
    records::{
        download::consume_one,
        excerpt::{Excerpt, FieldStart, RecordExcerpt, Transaction},
    },
    urls,
    visit::Visit,
};

/// How much of a key or value is in its row. No screen is wider.
const PREVIEW_BYTES_MAX: usize = 240;

/// How the records of a page are shown.
struct RowStyle<'a> {
    visit: &'a Visit,
    topic: &'a str,
    /// Whether this is the record's own page.
    is_single: bool,
    highlighted: &'a str,
}

/// Renders records as closed rows.
pub(super) fn list(
    visit: &Visit,
    topic: &str,
    records: &[RecordExcerpt],
    highlighted: &str,
) -> Markup {
    RowStyle { visit, topic, is_single: false, highlighted }.rows(records)
}

/// Renders the record on its own page.
pub(super) fn single(visit: &Visit, topic: &str, records: &[RecordExcerpt]) -> Markup {
    RowStyle { visit, topic, is_single: true, highlighted: "" }.rows(records)
}

/// Returns a URL that keeps the page's formats, and names these `records` if there are any.
pub(super) fn with_formats(visit: &Visit, path: &str, records: &str) -> String {
    let formats = ["key_format", "value_format"].map(|name| (name, visit.query.get(name)));
    let chosen = formats.into_iter().filter(|(_, format)| *format != "auto");
    urls::with_query(path, chosen.chain([("records", records)]))
}

impl RowStyle<'_> {
    fn rows(&self, records: &[RecordExcerpt]) -> Markup {
        html! {
            @if !records.is_empty() {
                div.columns-of-records aria-hidden="true" {
                    span { "Time" } span { "Partition:offset" } span { "Key" } span { "Value" }
                }
            }
            @for record in records {
                @let id = format!("record-{}-{}", record.partition, record.offset);
                details.record id=(id) open[self.is_single] {
                    (self.summary(record))
                    (self.fields(record))
                }
            }
        }
    }

    fn summary(&self, record: &RecordExcerpt) -> Markup {
        const OPEN: &str = "This record's transaction or an earlier one is still open";
        let time_ms = record.timestamp_ms;
        html! {
            summary {
                time.soft { @if time_ms >= 0 { (cell::local_time(time_ms, "%F %T")) } }
                span.soft { (record.partition) ":" (record.offset) }
                span { @if record.key.is_some() { (self.preview(record.key.as_ref())) } }
                span {
                    @match record.transaction {
                        None => {},
                        Some(Transaction::Aborted) => span.badge.problem { "aborted" },
                        Some(Transaction::Uncommitted) => {
                            span.badge.warning title=(OPEN) { "uncommitted" }
                        },
                    }
                    (self.preview(record.value.as_ref()))
                }
            }
        }
    }

    fn preview(&self, excerpt: Option<&Excerpt>) -> Markup {
        let Some(excerpt) = excerpt else { return null() };
        let text = excerpt.start.text();
        let line = match excerpt.start {
            FieldStart::Json(_) => String::from_iter(
                text.lines()
                    .map(str::trim_start)
                    .flat_map(|line| [line, if line.ends_with(',') { " " } else { "" }]),
            ),
            _ => text.replace('\n', " "),
        };
        let line = &line[..line.floor_char_boundary(PREVIEW_BYTES_MAX)];
        html! { (badge(excerpt)) code { (self.content(excerpt, line)) } }
    }

    fn fields(&self, record: &RecordExcerpt) -> Markup {
        let url = urls::record(self.topic, record.partition, record.offset);
        let url = with_formats(self.visit, &url, "");
        let field = |excerpt| self.field(record, excerpt);
        html! {
            dl {
                dt { "Record" }
                dd {
                    a href=(url) { "Partition " (record.partition) ", offset " (record.offset) }
                    @if record.timestamp_ms >= 0 { time.soft { (local_time(record.timestamp_ms)) } }
                }
                @for (part, label) in RecordPart::BOTH.into_iter().zip(["Key", "Value"]) {
                    @let excerpt = record.field(part);
                    @let name = part.name();
                    @if part == RecordPart::Value || excerpt.is_some() {
                        @let schema_type = excerpt.and_then(|excerpt| excerpt.schema_type);
                        dt { (label) small { (schema_type.unwrap_or_default()) } }
                        dd class=(name) { (field(excerpt)) }
                        dd.tools {
                            @if let Some(excerpt) = excerpt { (copy_button(name, excerpt)) }
                        }
                    }
                    @if let Some(schema) = excerpt.and_then(|excerpt| excerpt.schema.as_ref()) {
                        dd.schema-link {
                            a href={ (url) "#" (name) "-schema" } {
                                (record_schemas::label(schema.id))
                            }
                            @if let Some(type_name) = &schema.type_name {
                                span.soft { (text::name(type_name)) }
                            }
                        }
                    }
                }
                @for header in &record.headers {
                    dt { "Header" }
                    dd.header { (field(Some(&header.name))) "=" (field(header.value.as_ref())) }
                }
                @if record.headers_omitted != 0 {
                    dt { "Headers" } dd.soft { (record.headers_omitted) " more" }
                }
            }
        }
    }

    fn field(&self, record: &RecordExcerpt, excerpt: Option<&Excerpt>) -> Markup {
        let Some(excerpt) = excerpt else { return null() };
        let shown = excerpt.start.text();
        html! {
            (badge(excerpt))
            @if !shown.is_empty() { samp { (self.content(excerpt, &shown)) } }
            @if let Some(problem) = &excerpt.problem { small.reason { (sentence(problem)) } }
            @if excerpt.is_truncated {
                small.soft {
                    "Shown in part; the stored size is " (Unit::Bytes.of(excerpt.bytes)) ". "
                    (text::advice(self.visit, &self.where_the_rest_is(record)))
                }
            }
        }
    }

    fn where_the_rest_is(&self, record: &RecordExcerpt) -> Advice {
        if !self.is_single {
            return "the record's own page shows more of the content".into();
        }
        let command = consume_one(self.topic, record.partition, record.offset);
        advice!["download the record (up to about 2.6 MiB), or read it with ", command]
    }

    fn content(&self, excerpt: &Excerpt, text: &str) -> Markup {
        match excerpt.start {
            FieldStart::Json(_) | FieldStart::Integer(_) => coloured_json(text, self.highlighted),
            FieldStart::Text(_) | FieldStart::Hex(_) => block(text, self.highlighted),
        }
    }
}

/// JSON is shown indented, so its button carries the stored text. That text is a JSON string,
/// because a browser changes the line breaks of an attribute.
fn copy_button(name: &str, excerpt: &Excerpt) -> Markup {
    let can_copy = match excerpt.start {
        FieldStart::Json(_) => excerpt.stored_text.is_some(),
        _ => excerpt.bytes > 0 && !excerpt.is_truncated,
    };
    let stored = excerpt.stored_text.as_ref().map(format_json);
    html! {
        @if can_copy {
            button.copy type="button" aria-label={ "Copy the " (name) }
                data-stored=[stored.as_deref().map(str::trim_end)] { "Copy" }
        }
    }
}

fn null() -> Markup {
    html! { span.badge { "null" } }
}

fn badge(excerpt: &Excerpt) -> Markup {
    html! {
        @match &excerpt.start {
            _ if excerpt.problem.is_some() => span.badge.warning { "not decoded" },
            _ if excerpt.bytes == 0 => span.badge { "empty" },
            FieldStart::Hex(_) => span.badge { "hex" },
            _ => {},
        }
    }
}
