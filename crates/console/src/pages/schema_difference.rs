//! What has changed between two schemas, with a few lines around each change.

use std::time::{Duration, Instant};

use maud::{Markup, html};
use serde::Serialize;
use similar::{Algorithm, ChangeTag, capture_diff_slices_deadline, group_diff_ops};
use tidelog_records::{
    SchemaReference, StoredSchema,
    json::{canonical, indent},
};

use super::record_schemas::FORMATTED_BYTES_MAX;
use crate::html::text::block;

/// After this time, the rest of a difference is shown as removed and added.
const TIME_MAX: Duration = Duration::from_millis(100);
/// A longer difference is cut off.
const LINES_MAX: usize = 10_000;
/// Enough to show the name of a field whose union has changed.
const CONTEXT_LINES: usize = 4;

/// The changes of a schema.
#[derive(Serialize)]
pub(super) struct Difference {
    /// The earlier version.
    pub from: i32,
    /// Each line follows `-`, `+` or a space. A line with `@` begins each group.
    lines: Vec<String>,
}

pub(super) fn between(
    earlier: &StoredSchema,
    schema: &str,
    references: &[SchemaReference],
) -> Difference {
    let text = |schema: &str, references: &[SchemaReference]| {
        let lines = references.iter().map(|reference| format!("\nreference {reference}"));
        indented(schema) + &String::from_iter(lines)
    };
    let texts = [text(&earlier.schema, earlier.references()), text(schema, references)];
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
    Difference { from: earlier.version, lines: lines.take(LINES_MAX).collect() }
}

/// Indents a schema if it is JSON and not too large.
pub(super) fn indented(text: &str) -> String {
    let json = canonical(text.as_bytes()).ok().filter(|_| text.len() <= FORMATTED_BYTES_MAX);
    json.map_or_else(|| text.trim_end().to_owned(), |json| indent(&json))
}

pub(super) fn view(Difference { from, lines }: &Difference) -> Markup {
    html! {
        section.card.schema #difference {
            div.heading { h2 { "Changes from version " (from) } }
            @if lines.is_empty() { p.soft { "The texts and the references are equal." } }
            @else { pre { @for line in lines { (line_view(line)) "\n" } } }
            @if lines.len() == LINES_MAX { p.soft { "Further lines are left out." } }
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
