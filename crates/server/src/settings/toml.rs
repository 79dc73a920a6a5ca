//! Reads settings from TOML.
//!
//! A table's name is a prefix: `[wal]` with `"queue.max.bytes" = 1048576` is the same as
//! `"wal.queue.max.bytes" = 1048576`. Numbers, booleans and text are all read as text, so that one
//! check says what is wrong with a value.

use std::{collections::BTreeMap, ops::Range};

use tidelog_types::properties::{Entry, INVALID_TEXT, NO_BREAK_SPACE, SyntaxError};
use toml::de::{DeTable, DeValue, Error};

/// The parser's message for a duplicate key.
const DUPLICATE: &str = "duplicate key";

/// Returns all entries in line order, and the file's syntax errors.
pub fn read(text: &str) -> (Vec<Entry>, Vec<SyntaxError>) {
    let (table, errors) = DeTable::parse_recoverable(text);
    let mut found = EntryCollector { text, entries: Vec::new(), mistakes: Vec::new() };
    found.flatten("", table.get_ref());
    let mut entries = found.entries;
    entries.sort_by_key(|entry| entry.line);
    let mut mistakes = found.mistakes;
    for error in &errors {
        // One typo often causes several errors on a line. Keep the first, which is the most useful.
        let mistake = to_syntax_error(text, error, &entries);
        if mistakes.iter().all(|other: &SyntaxError| other.line != mistake.line) {
            mistakes.push(mistake);
        }
    }
    entries.retain(|entry| mistakes.iter().all(|mistake| mistake.line != entry.line));
    mistakes.extend(remove_duplicates(&mut entries));
    mistakes.sort_by_key(|mistake| mistake.line);
    (entries, mistakes)
}

struct EntryCollector<'a> {
    text: &'a str,
    entries: Vec<Entry>,
    mistakes: Vec<SyntaxError>,
}

impl EntryCollector<'_> {
    fn flatten(&mut self, prefix: &str, table: &DeTable<'_>) {
        for (name, value) in table {
            let key = format!("{prefix}{}", name.get_ref());
            let line = line_at(self.text, &name.span());
            let value = match value.get_ref() {
                DeValue::Table(inner) => {
                    self.flatten(&format!("{key}."), inner);
                    continue;
                }
                DeValue::String(text) => Some(text.to_string()),
                DeValue::Boolean(flag) => Some(flag.to_string()),
                DeValue::Integer(number) => {
                    let read = i128::from_str_radix(number.as_str(), number.radix());
                    read.ok().map(|number| number.to_string())
                }
                // The setting's own validation decides whether a fraction is allowed.
                DeValue::Float(number) => {
                    number.as_str().parse().ok().map(|number: f64| number.to_string())
                }
                DeValue::Datetime(_) | DeValue::Array(_) => None,
            };
            match value {
                Some(value) if value.contains(char::REPLACEMENT_CHARACTER) => {
                    self.mistakes.push(SyntaxError { line, what: INVALID_TEXT.to_owned() });
                }
                Some(value) => self.entries.push(Entry { line, key, value }),
                None => {
                    let what = format!("{key}: expected text, a number, true or false");
                    self.mistakes.push(SyntaxError { line, what });
                }
            }
        }
    }
}

fn to_syntax_error(text: &str, error: &Error, entries: &[Entry]) -> SyntaxError {
    let span = error.span().unwrap_or_default();
    let line = line_at(text, &span);
    if error.message() == DUPLICATE
        && let Some(key) = key_in(text, line)
        && let Some(first) = entries.iter().find(|entry| entry.key == key)
    {
        return SyntaxError { line, what: duplicate_message(&key, first.line) };
    }
    if text.lines().nth(line - 1).is_some_and(|line| line.contains('\u{a0}')) {
        return SyntaxError { line, what: format!("{} ({NO_BREAK_SPACE})", error.message()) };
    }
    // The line is not quoted, because it may hold a secret.
    SyntaxError { line, what: error.message().to_owned() }
}

/// Returns the full key on a line. The parser's duplicate-key error names only its last part.
fn key_in(text: &str, line: usize) -> Option<String> {
    let is_header = |text: &&str| text.trim_start().starts_with('[');
    let header = text.lines().take(line - 1).filter(is_header).last().unwrap_or_default();
    let alone = format!("{header}\n{}", text.lines().nth(line - 1)?);
    let table = DeTable::parse(&alone).ok()?;
    let mut found = EntryCollector { text: &alone, entries: Vec::new(), mistakes: Vec::new() };
    found.flatten("", table.get_ref());
    found.entries.pop().map(|entry| entry.key)
}

/// Reports keys that are distinct in TOML but equal once flattened (quoted, dotted or in a table).
/// Keeps only the first entry of each.
fn remove_duplicates(entries: &mut Vec<Entry>) -> Vec<SyntaxError> {
    let mut first_lines: BTreeMap<String, usize> = BTreeMap::new();
    let mut mistakes = Vec::new();
    entries.retain(|Entry { line, key, .. }| match first_lines.get(key) {
        Some(first) => {
            mistakes.push(SyntaxError { line: *line, what: duplicate_message(key, *first) });
            false
        }
        None => first_lines.insert(key.clone(), *line).is_none(),
    });
    mistakes
}

fn duplicate_message(key: &str, first: usize) -> String {
    format!("{key} is set here and in line {first}: remove one of them")
}

fn line_at(text: &str, span: &Range<usize>) -> usize {
    let before = text.get(..span.start).unwrap_or(text);
    1 + before.bytes().filter(|byte| *byte == b'\n').count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_may_be_quoted_dotted_or_in_a_table() {
        for (text, line) in [
            ("\"wal.queue.max.bytes\" = 1048576", 1),
            ("\nwal.queue.max.bytes = 1_048_576", 2),
            ("[wal]\n\"queue.max.bytes\" = \"1048576\"", 2),
            ("[wal.queue]\n\nmax.bytes = 0x100000", 3),
        ] {
            let (key, value) = ("wal.queue.max.bytes".to_owned(), "1048576".to_owned());
            assert_eq!(read(text), (vec![Entry { line, key, value }], vec![]), "{text}");
        }
    }

    #[test]
    fn every_mistake_is_named_with_its_line_and_the_rest_is_read() {
        let text = "a = = 3\nb = /tmp\nc = 1\nd = [1]\ne = 2026-01-01\nf = 0.5\ng = 1e3\nh = true";
        let (entries, mistakes) = read(text);
        let entries: Vec<_> = entries.iter().map(|e| format!("{}={}", e.key, e.value)).collect();
        assert_eq!(entries, ["c=1", "f=0.5", "g=1000", "h=true"]);
        let mistakes: Vec<_> = mistakes.iter().map(|m| format!("{}: {}", m.line, m.what)).collect();
        let expected = [
            "1: extra `=`, expected nothing",
            "2: string values must be quoted, expected literal string",
            "4: d: expected text, a number, true or false",
            "5: e: expected text, a number, true or false",
        ];
        assert_eq!(mistakes, expected);
    }

    #[test]
    fn a_no_break_space_is_named_as_the_cause_of_a_mistake() {
        let (_, mistakes) = read("a = '\u{a0}'\n\"b\"\u{a0}= 1");
        assert!(mistakes.len() == 1 && mistakes[0].what.contains(NO_BREAK_SPACE), "{mistakes:?}");
    }

    #[test]
    fn a_key_that_is_set_twice_names_both_lines_however_it_is_written() {
        for (text, line, first) in [
            ("\"a.b\" = 1\n\"a.b\" = 2", 2, 1),
            ("a.b = 1\n\n\"a.b\" = 2", 3, 1),
            ("\"a.b\" = 1\na.b = 2", 2, 1),
            ("\"a.b\" = 1\n[a]\nb = 2", 3, 1),
            ("[a]\nc = 1\nb = 1\nb = 2", 4, 3),
        ] {
            let (entries, mistakes) = read(text);
            assert_eq!(entries.iter().filter(|entry| entry.key == "a.b").count(), 1, "{text}");
            assert_eq!(
                mistakes,
                [SyntaxError { line, what: duplicate_message("a.b", first) }],
                "{text}"
            );
        }
    }
}
