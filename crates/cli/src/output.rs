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
/// The longest name, in characters, that a table's first column is widened for.
const NAME_WIDTH_MAX: usize = 80;

/// Prints rows under upper-case headers, without borders, so that scripts can also parse them.
pub(crate) fn table(
    columns: &[Column],
    rows: impl IntoIterator<Item = Vec<String>>,
) -> Result<(), Failure> {
    text(&format_table(columns, rows))
}

pub(crate) fn json(value: &Value) -> Result<(), Failure> {
    text(&format_json(value))
}

/// Formats JSON. The serializer escapes only ASCII's control characters, so this escapes the rest.
fn format_json(value: &Value) -> String {
    let mut text = String::new();
    for letter in format!("{value:#}\n").chars() {
        match is_control(letter) && letter != '\n' {
            true => text += &format!("\\u{:04x}", u32::from(letter)),
            false => text.push(letter),
        }
    }
    text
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

/// Formats a table with [`printable`] cells. A very long name in the first column shifts only its
/// own row.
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
    let mut long_names = vec![None]; // one entry per line, from the header on
    for row in rows {
        let mut cells: Vec<String> = row.iter().map(|cell| printable(cell)).collect();
        let long_name = cells.first_mut().filter(|name| name.chars().count() > NAME_WIDTH_MAX);
        long_names.push(long_name.map(std::mem::take));
        table.add_row(cells);
    }
    let lines = table.lines().zip(long_names).map(|(line, long_name)| match long_name {
        Some(name) => format!("{name}  {}", line.trim_start()),
        None => line,
    });
    lines.map(|line| format!("{}\n", line.trim_end())).collect()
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
    let escape = |letter: char| match is_control(letter) {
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
    if !name.contains(is_control) {
        return format!("'{}'", name.replace('\'', r"'\''"));
    }
    let escape = |byte: u8| match is_plain(byte) {
        true => char::from(byte).to_string(),
        false => format!("\\{byte:03o}"),
    };
    format!("$'{}'", name.bytes().map(escape).collect::<String>())
}

/// Returns whether a character can control a terminal, break a line or reorder the text around it.
fn is_control(letter: char) -> bool {
    // Unicode's property Bidi_Control.
    let is_bidirectional = matches!(
        letter,
        '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}'
    );
    letter.is_control() || is_bidirectional || matches!(letter, '\u{2028}' | '\u{2029}')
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
            ("a\u{202e}b", r"a\u{202e}b", r"$'a\342\200\256b'"),
            ("it's $(é)", "it's $(é)", r"'it'\''s $(é)'"),
            ("a\n\x1b'1", r"a\n\u{1b}'1", r"$'a\012\033\0471'"),
        ] {
            assert_eq!([printable(name), shell_word(name)], [shown, word]);
        }
    }

    #[test]
    fn a_name_cannot_disturb_the_other_rows_of_a_table() {
        let long = "x".repeat(300);
        let rows = [[long.as_str(), "1"], ["a\n\u{2066}", "2"]];
        let rows = rows.map(|row| row.map(str::to_owned).to_vec());
        let text = format_table(&[("id", Align::Left), ("lag", Align::Right)], rows);
        assert_eq!(text, format!("ID           LAG\n{long}  1\na\\n\\u{{2066}}    2\n"));
    }

    #[test]
    fn json_escapes_all_controls_and_keeps_its_value() {
        let value = Value::from("é\n\u{9b}\u{202e}");
        let text = format_json(&value);
        assert_eq!(text, "\"é\\n\\u009b\\u202e\"\n");
        assert_eq!(serde_json::from_str::<Value>(&text).expect("JSON"), value);
    }
}
