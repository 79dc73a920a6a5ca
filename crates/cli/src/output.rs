//! Writes tables and JSON to standard output.

use std::io::{self, Write as _};

use dialoguer::console::measure_text_width;
use serde::Serialize;
use tidelog_admin::{
    command_error::Failure,
    text::{format_json, printable, shell_word},
};

/// A column's header and alignment.
pub(crate) type Column = (&'static str, Align);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Align {
    Left,
    /// For numbers.
    Right,
}

/// The widest cell, in terminal columns, that a table's column is widened for.
const CELL_WIDTH_MAX: usize = 80;

/// Prints rows under upper-case headers, without borders, so that scripts can also parse them.
pub(crate) fn table(
    columns: &[Column],
    rows: impl IntoIterator<Item = Vec<String>>,
) -> Result<(), Failure> {
    text(&format_table(columns, rows))
}

pub(crate) fn json(result: &(impl Serialize + ?Sized)) -> Result<(), Failure> {
    text(&format_json(result))
}

/// Prints lines of text. A caller must still pass a name through [`printable`], which also escapes
/// line breaks.
pub(crate) fn text(text: &str) -> Result<(), Failure> {
    if crate::json_preview::is_collecting() {
        text.lines().for_each(note);
        return Ok(());
    }
    let mut out = io::stdout().lock();
    out.write_all(printable_lines(text).as_bytes())?;
    Ok(out.flush()?)
}

/// Prints a note for the user to standard error. Write errors are ignored: the output is complete
/// without the note.
pub(crate) fn note(text: &str) {
    let _ = writeln!(io::stderr(), "{}", printable_lines(text));
}

/// Formats a table with [`printable`] cells. A very wide cell shifts only its own row, while
/// `comfy-table` would pad all rows to its width, or break it into lines.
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

/// Quotes a name whose ends would be invisible in a table: an empty one, or one with outer spaces.
pub(crate) fn name_cell(name: &str) -> String {
    let is_visible = !name.is_empty() && name.trim_matches(' ') == name;
    if is_visible { name.to_owned() } else { shell_word(name) }
}

/// Escapes all control characters except line breaks.
pub(crate) fn printable_lines(text: &str) -> String {
    text.split('\n').map(printable).collect::<Vec<_>>().join("\n")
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
    fn blank_names_differ_in_a_table() {
        assert_eq!(["", " ", "a ", "a b"].map(name_cell), ["''", "' '", "'a '", "a b"]);
    }
}
