//! What has changed between two schemas, with a few lines around each change.

use std::time::{Duration, Instant};

use maud::{Markup, html};
use serde_json::{Value, json};
use similar::{Algorithm, ChangeTag, capture_diff_slices_deadline, group_diff_ops};
use tidelog_records::json::{canonical, indent};

use super::record_schemas::FORMATTED_BYTES_MAX;
use crate::html::{items, string, text::block};

/// After this time, the rest of a difference is shown as removed and added.
const TIME_MAX: Duration = Duration::from_millis(100);
/// A longer difference is cut off.
const LINES_MAX: usize = 10_000;
/// Enough to show the name of a field whose union has changed.
const CONTEXT_LINES: usize = 4;

/// Returns the earlier version as `from`, and the `lines`, each after `-`, `+` or a space. A line
/// with `@` begins each group.
pub(super) fn between(earlier: &Value, later: &Value) -> Value {
    let texts = [earlier, later].map(|version| {
        let references = items(&version["references"]).iter().map(|it| format!("\nreference {it}"));
        indented(string(&version["schema"])) + &String::from_iter(references)
    });
    let [old, new] = texts.each_ref().map(|text| Vec::from_iter(text.lines()));
    let deadline = Some(Instant::now() + TIME_MAX);
    let operations = capture_diff_slices_deadline(Algorithm::Myers, &old, &new, deadline);
    let groups = group_diff_ops(operations, CONTEXT_LINES);
    let lines = groups.iter().flat_map(|group| {
        let place = group.first().map(|it| format!("@ line {}", it.new_range().start + 1));
        let changes = group.iter().flat_map(|it| it.iter_changes(&old, &new));
        place.into_iter().chain(changes.map(|change| match change.tag() {
            ChangeTag::Delete => format!("- {}", change.value()),
            ChangeTag::Insert => format!("+ {}", change.value()),
            ChangeTag::Equal => format!("  {}", change.value()),
        }))
    });
    json!({ "from": earlier["version"], "lines": Vec::from_iter(lines.take(LINES_MAX)) })
}

/// Indents a schema if it is JSON and not too large.
pub(super) fn indented(text: &str) -> String {
    let json = canonical(text.as_bytes()).ok().filter(|_| text.len() <= FORMATTED_BYTES_MAX);
    json.map_or_else(|| text.trim_end().to_owned(), |json| indent(&json))
}

/// Renders nothing for null.
pub(super) fn view(difference: &Value) -> Markup {
    let lines = items(&difference["lines"]);
    html! {
        @if !difference.is_null() {
            section.card.schema #difference {
                div.heading { h2 { "Changes from version " (difference["from"]) } }
                @if lines.is_empty() { p.soft { "The texts and the references are equal." } }
                @else { pre { @for line in lines { (line_view(string(line))) "\n" } } }
                @if lines.len() == LINES_MAX { p.soft { "Further lines are left out." } }
            }
        }
    }
}

fn line_view(line: &str) -> Markup {
    html! {
        @if line.starts_with('-') { del { (block(line, "")) } }
        @else if line.starts_with('+') { ins { (block(line, "")) } }
        @else if line.starts_with('@') { span.soft { (line) } }
        @else { (block(line, "")) }
    }
}
