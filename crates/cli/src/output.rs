//! Writes tables and JSON to standard output.

use std::io::{self, Write as _};

use dialoguer::console::measure_text_width;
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
/// The widest cell, in terminal columns, that a table's column is widened for.
const CELL_WIDTH_MAX: usize = 80;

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
#[must_use]
pub fn format_json(value: &Value) -> String {
    let mut text = String::new();
    for letter in format!("{value:#}\n").chars() {
        match is_control(letter) && letter != '\n' {
            true => text += &format!("\\u{:04x}", u32::from(letter)),
            false => text.push(letter),
        }
    }
    text
}

/// Prints lines of text. A caller must still pass a name through [`printable`], which also escapes
/// line breaks.
pub(crate) fn text(text: &str) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    out.write_all(printable_lines(text).as_bytes())?;
    Ok(out.flush()?)
}

/// Prints a note for the user to standard error. Write errors are ignored: the output is complete
/// without the note.
pub(crate) fn note(text: &str) {
    let _ = writeln!(io::stderr(), "{}", printable_lines(text));
}

/// Formats a table with [`printable`] cells. A very wide cell shifts only its own row.
pub(crate) fn format_table(
    columns: &[Column],
    rows: impl IntoIterator<Item = Vec<String>>,
) -> String {
    let header = columns.iter().map(|(name, _)| name.to_uppercase()).collect();
    let rows = rows.into_iter().map(|row| row.iter().map(|cell| printable(cell)).collect());
    let rows: Vec<Vec<String>> = [header].into_iter().chain(rows).collect();
    let width = |column: usize| {
        let widths = rows.iter().filter_map(|row| Some(measure_text_width(row.get(column)?)));
        widths.filter(|width| *width <= CELL_WIDTH_MAX).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..columns.len()).map(width).collect();
    let mut text = String::new();
    for row in &rows {
        let cells = row.iter().zip(columns).zip(&widths).map(|((cell, (_, align)), width)| {
            let padding = " ".repeat(width.saturating_sub(measure_text_width(cell)));
            match align {
                Align::Left => format!("{cell}{padding}  "),
                Align::Right => format!("{padding}{cell}  "),
            }
        });
        text += cells.collect::<String>().trim_end();
        text.push('\n');
    }
    text
}

/// Joins the first ten items with commas, and adds `...` if there are more.
pub(crate) fn abbreviated_list(all: &[impl ToString]) -> String {
    const SHOWN_MAX: usize = 10;
    let shown: Vec<String> = all.iter().take(SHOWN_MAX).map(ToString::to_string).collect();
    let more = if all.len() > SHOWN_MAX { ", ..." } else { "" };
    shown.join(", ") + more
}

/// Formats a count with its noun: `1 record`, `2 records`.
pub fn count(number: impl Into<i128>, thing: &str) -> String {
    let number = number.into();
    format!("{number} {thing}{}", if number == 1 { "" } else { "s" })
}

/// Formats a size in binary units: `512 B`, `1.5 KiB`, `20.0 GiB`.
pub fn bytes(bytes: u64) -> String {
    let (mut size, mut unit) = (bytes as f64, "B");
    for larger in ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"] {
        // From here on, the size would be rounded to 1024.0.
        if size >= 1023.95 {
            (size, unit) = (size / 1024.0, larger);
        }
    }
    if unit == "B" { format!("{bytes} B") } else { format!("{size:.1} {unit}") }
}

/// Escapes the control characters in a name that a client chose, so that it stays on its line and
/// cannot control the terminal.
#[must_use]
pub fn printable(name: &str) -> String {
    let escape = |letter: char| match is_control(letter) {
        true => letter.escape_default().to_string(),
        false => letter.to_string(),
    };
    name.chars().map(escape).collect()
}

/// Quotes a name whose ends would be invisible in a table: an empty one, or one with outer spaces.
pub(crate) fn name_cell(name: &str) -> String {
    let is_visible = !name.is_empty() && name.trim_matches(' ') == name;
    if is_visible { name.to_owned() } else { shell_word(name) }
}

/// Escapes all control characters except line breaks.
pub(crate) fn printable_lines(text: &str) -> String {
    text.split('\n').map(printable).collect::<Vec<_>>().join("\n")
}

/// Formats a flag whose value is taken neither for shell syntax nor for another flag.
pub(crate) fn shell_flag(name: &str, value: &str) -> String {
    let separator = if value.starts_with('-') { '=' } else { ' ' };
    format!("--{name}{separator}{}", shell_word(value))
}

/// Formats the last argument of a command, so that it is not taken for a flag.
pub(crate) fn shell_operand(name: &str) -> String {
    let separator = if name.starts_with('-') { "-- " } else { "" };
    format!("{separator}{}", shell_word(name))
}

/// Quotes a name so that a shell passes it on as one unchanged argument. No argument can hold a
/// NUL: it stays escaped, or the shell would end the argument there and name something else.
pub(crate) fn shell_word(name: &str) -> String {
    let name = name.replace('\0', &printable("\0"));
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:/@".contains(&byte);
    if !name.is_empty() && name.bytes().all(is_plain) {
        return name;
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
pub fn is_control(letter: char) -> bool {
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
    fn a_size_has_the_largest_unit_that_fits() {
        let sizes = [0, 1023, 1536, (1 << 20) - 1, 20 << 30, u64::MAX].map(bytes);
        assert_eq!(sizes, ["0 B", "1023 B", "1.5 KiB", "1.0 MiB", "20.0 GiB", "16.0 EiB"]);
    }

    #[test]
    fn a_name_is_text_for_the_terminal_and_for_the_shell() {
        for (name, shown, word) in [
            ("billing-7", "billing-7", "billing-7"),
            ("", "", "''"),
            ("a\u{202e}b", r"a\u{202e}b", r"$'a\342\200\256b'"),
            ("it's $(é)", "it's $(é)", r"'it'\''s $(é)'"),
            ("a\0b", r"a\u{0}b", r"'a\u{0}b'"),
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
        assert_eq!(text, format!("ID           LAG\n{long}    1\na\\n\\u{{2066}}    2\n"));
    }

    #[test]
    fn wide_characters_and_huge_cells_keep_every_row_on_its_line() {
        let huge = "\x1b".repeat(32_767);
        let rows = [["日本", huge.as_str()], ["abc", "x"]];
        let rows = rows.map(|row| row.map(str::to_owned).to_vec());
        let text = format_table(&[("id", Align::Left), ("member", Align::Left)], rows);
        assert_eq!(text, format!("ID    MEMBER\n日本  {}\nabc   x\n", printable(&huge)));
    }

    #[test]
    fn json_escapes_all_controls_and_keeps_its_value() {
        let value = Value::from("é\n\u{9b}\u{202e}");
        let text = format_json(&value);
        assert_eq!(text, "\"é\\n\\u009b\\u202e\"\n");
        assert_eq!(serde_json::from_str::<Value>(&text).expect("JSON"), value);
    }

    #[test]
    fn blank_names_differ_in_a_table() {
        assert_eq!(["", " ", "a ", "a b"].map(name_cell), ["''", "' '", "'a '", "a b"]);
    }
}
