//! Tables for people and JSON for programs, on standard output.

use std::io::{self, Write as _};

use comfy_table::{CellAlignment, ContentArrangement, Table, presets::NOTHING};
use serde_json::Value;

use crate::failure::Failure;

/// A column's name, and on which side its cells begin.
pub(crate) type Column = (&'static str, Align);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Align {
    Left,
    /// For numbers.
    Right,
}

/// What stands where there is nothing to tell.
pub(crate) const NONE: &str = "-";

/// Prints rows below capital names, without borders, so that other programs can cut them up too.
pub(crate) fn table(
    columns: &[Column],
    rows: impl IntoIterator<Item = Vec<String>>,
) -> Result<(), Failure> {
    text(&format_table(columns, rows))
}

pub(crate) fn json(value: &Value) -> Result<(), Failure> {
    text(&format!("{value:#}\n"))
}

/// Prints text as it is.
pub(crate) fn text(text: &str) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes())?;
    Ok(out.flush()?)
}

/// Tells people something beside the output. Whoever does not read it misses nothing else.
pub(crate) fn note(text: &str) {
    let _ = writeln!(io::stderr(), "{text}");
}

pub(crate) fn format_table(
    columns: &[Column],
    rows: impl IntoIterator<Item = Vec<String>>,
) -> String {
    let mut table = Table::new();
    table.load_preset(NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(columns.iter().map(|(name, _)| name.to_uppercase()));
    for (column, (_, align)) in table.column_iter_mut().zip(columns) {
        column.set_padding((0, 2));
        column.set_cell_alignment(match align {
            Align::Left => CellAlignment::Left,
            Align::Right => CellAlignment::Right,
        });
    }
    table.add_rows(rows);
    table.lines().map(|line| format!("{}\n", line.trim_end())).collect()
}

/// The first of many, such as partitions.
pub(crate) fn some_of(all: &[impl ToString]) -> String {
    const SHOWN_MAX: usize = 10;
    let shown: Vec<String> = all.iter().take(SHOWN_MAX).map(ToString::to_string).collect();
    let more = if all.len() > SHOWN_MAX { ", ..." } else { "" };
    shown.join(", ") + more
}

/// `1 record`, `2 records`.
pub(crate) fn count(number: impl Into<i128>, thing: &str) -> String {
    let number = number.into();
    format!("{number} {thing}{}", if number == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_has_aligned_columns_and_nothing_behind_them() {
        let rows = [["orders", "12"], ["a", "3"]].map(|row| row.map(str::to_owned).to_vec());
        let said = format_table(&[("topic", Align::Left), ("lag", Align::Right)], rows);
        assert_eq!(said, "TOPIC   LAG\norders   12\na         3\n");
    }
}
