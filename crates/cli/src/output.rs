//! Writes tables and JSON to standard output.

use std::io::{self, Write as _};

use comfy_table::{CellAlignment, ContentArrangement, Table, presets::NOTHING};
use serde_json::Value;

use crate::command_error::Failure;

/// A column's header and alignment.
pub(crate) type Column = (&'static str, Align);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Align {
    Left,
    /// For numbers.
    Right,
}

/// The placeholder for a cell without a value.
pub(crate) const NONE: &str = "-";

/// Prints rows under upper-case headers, without borders, so that scripts can also parse them.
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

/// Prints a note for the user to standard error. Write errors are ignored: the output is complete
/// without the note.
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

/// Joins the first ten items with commas, and adds `...` if there are more.
pub(crate) fn abbreviated_list(all: &[impl ToString]) -> String {
    const SHOWN_MAX: usize = 10;
    let shown: Vec<String> = all.iter().take(SHOWN_MAX).map(ToString::to_string).collect();
    let more = if all.len() > SHOWN_MAX { ", ..." } else { "" };
    shown.join(", ") + more
}

/// Formats a count with its noun: `1 record`, `2 records`.
pub(crate) fn count(number: impl Into<i128>, thing: &str) -> String {
    let number = number.into();
    format!("{number} {thing}{}", if number == 1 { "" } else { "s" })
}

/// Escapes the control characters in a name that a client chose, so that it stays on its line and
/// cannot control the terminal.
pub(crate) fn printable(name: &str) -> String {
    let escape = |letter: char| match letter.is_control() {
        true => letter.escape_default().to_string(),
        false => letter.to_string(),
    };
    name.chars().map(escape).collect()
}

/// Quotes a name so that a shell passes it on as one unchanged argument.
pub(crate) fn shell_word(name: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:/@".contains(&byte);
    if !name.is_empty() && name.bytes().all(is_plain) {
        return name.to_owned();
    }
    if !name.contains(char::is_control) {
        return format!("'{}'", name.replace('\'', r"'\''"));
    }
    let escape = |byte: u8| match is_plain(byte) {
        true => char::from(byte).to_string(),
        false => format!("\\{byte:03o}"),
    };
    format!("$'{}'", name.bytes().map(escape).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_has_aligned_columns_and_no_trailing_spaces() {
        let rows = [["orders", "12"], ["a", "3"]].map(|row| row.map(str::to_owned).to_vec());
        let text = format_table(&[("topic", Align::Left), ("lag", Align::Right)], rows);
        assert_eq!(text, "TOPIC   LAG\norders   12\na         3\n");
    }

    #[test]
    fn a_name_is_text_for_the_terminal_and_for_the_shell() {
        for (name, shown, word) in [
            ("billing-7", "billing-7", "billing-7"),
            ("", "", "''"),
            ("it's $(é)", "it's $(é)", r"'it'\''s $(é)'"),
            ("a\n\x1b'1", r"a\n\u{1b}'1", r"$'a\012\033\0471'"),
        ] {
            assert_eq!([printable(name), shell_word(name)], [shown, word]);
        }
    }
}
