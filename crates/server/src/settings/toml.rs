//! Reads settings from TOML.
//!
//! A table's name is a prefix: `[wal]` with `"queue.max.bytes" = 1048576` is the same as
//! `"wal.queue.max.bytes" = 1048576`. Numbers, booleans and text are all read as text, so that one
//! check says what is wrong with a value.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use tidelog_types::properties::{Entry, INVALID_TEXT, NO_BREAK_SPACE, SyntaxError};
use toml::de::{DeTable, DeValue, Error};

/// The parser's message for a duplicate key.
const DUPLICATE: &str = "duplicate key";

/// Returns all entries in line order, and the file's syntax errors.
pub fn read(text: &str) -> (Vec<Entry>, Vec<SyntaxError>) {
    let (table, errors) = DeTable::parse_recoverable(text);
    let mut found = EntryCollector::collect(text, table.get_ref());
    let mut entries = std::mem::take(&mut found.entries);
    entries.sort_by_key(|entry| entry.line);
    let mut mistakes = found.mistakes;
    let mut wrong_lines = BTreeSet::from_iter(mistakes.iter().map(|mistake| mistake.line));
    // Of repeated keys, the map keeps the last one that it gets.
    let first_lines = BTreeMap::from_iter(entries.iter().rev().map(|it| (&*it.key, it.line)));
    for error in &errors {
        let line = found.lines.number_at(&error.span().unwrap_or_default());
        // One typo often causes several errors on a line. Keep the first, which is the most useful.
        if wrong_lines.insert(line) {
            let what = describe(error, &found.lines, line, &first_lines);
            mistakes.push(SyntaxError { line, what });
        }
    }
    entries.retain(|entry| !wrong_lines.contains(&entry.line));
    mistakes.extend(remove_duplicates(&mut entries));
    mistakes.sort_by_key(|mistake| mistake.line);
    (entries, mistakes)
}

/// The lines of a text.
struct Lines<'a> {
    texts: Vec<&'a str>,
    /// The position after each line break.
    ends: Vec<usize>,
    /// The numbers of the lines that begin a table.
    headers: Vec<usize>,
}

struct EntryCollector<'a> {
    lines: Lines<'a>,
    entries: Vec<Entry>,
    mistakes: Vec<SyntaxError>,
}

impl<'a> Lines<'a> {
    fn new(text: &'a str) -> Lines<'a> {
        let texts = Vec::from_iter(text.lines());
        let ends = text.match_indices('\n').map(|(position, _)| position + 1).collect();
        let is_header = |number: &usize| texts[number - 1].trim_start().starts_with('[');
        let headers = (1..=texts.len()).filter(is_header).collect();
        Lines { texts, ends, headers }
    }

    fn number_at(&self, span: &Range<usize>) -> usize {
        1 + self.ends.partition_point(|end| *end <= span.start)
    }

    fn text(&self, number: usize) -> &'a str {
        self.texts.get(number - 1).copied().unwrap_or_default()
    }

    /// Returns the full key on a line. The parser's duplicate-key error names only its last part.
    fn key_in(&self, number: usize) -> Option<String> {
        let earlier = &self.headers[..self.headers.partition_point(|header| *header < number)];
        let header = earlier.last().map_or("", |header| self.text(*header));
        let alone = format!("{header}\n{}", self.text(number));
        let table = DeTable::parse(&alone).ok()?;
        EntryCollector::collect(&alone, table.get_ref()).entries.pop().map(|entry| entry.key)
    }
}

impl<'a> EntryCollector<'a> {
    fn collect(text: &'a str, table: &DeTable<'_>) -> EntryCollector<'a> {
        let lines = Lines::new(text);
        let mut found = EntryCollector { lines, entries: Vec::new(), mistakes: Vec::new() };
        found.flatten("", table);
        found
    }

    fn flatten(&mut self, prefix: &str, table: &DeTable<'_>) {
        for (name, value) in table {
            let key = format!("{prefix}{}", name.get_ref());
            let line = self.lines.number_at(&name.span());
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

/// Words the parser's error. The line is not quoted, because it may hold a secret.
fn describe(
    error: &Error,
    lines: &Lines<'_>,
    line: usize,
    first_lines: &BTreeMap<&str, usize>,
) -> String {
    if error.message() == DUPLICATE
        && let Some(key) = lines.key_in(line)
        && let Some(first) = first_lines.get(&*key)
    {
        return duplicate_message(&key, *first);
    }
    if lines.text(line).contains('\u{a0}') {
        return format!("{} ({NO_BREAK_SPACE})", error.message());
    }
    error.message().to_owned()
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

    /// Counting the lines again for each key would take minutes.
    #[test]
    fn many_keys_and_mistakes_take_linear_time() {
        let text = String::from_iter((0..10_000).map(|it| format!("k{it} = 1\nk{it} = 2\n")));
        let (entries, mistakes) = read(&text);
        let last = SyntaxError { line: 20_000, what: duplicate_message("k9999", 19_999) };
        assert_eq!((entries.len(), mistakes.last()), (10_000, Some(&last)));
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
