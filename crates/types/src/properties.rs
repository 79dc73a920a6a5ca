//! Reads Java's `.properties` files, as `java.util.Properties` does.
//!
//! Unlike Java, it skips a line without a key, and rejects a key with a no-break space.
//! The crate `java-properties` rejects or drops lines that Java reads; the tests have examples.

/// The error for [`char::REPLACEMENT_CHARACTER`], which stands for an invalid byte of a file.
pub const INVALID_TEXT: &str = "expected UTF-8; save the file in that encoding";
/// The error for U+00A0, which text from a web page may have, and which looks like a space.
pub const NO_BREAK_SPACE: &str = "this line has a no-break space; type an ordinary space instead";

/// The whitespace that may separate a key from its value, besides `=` and `:`.
const BLANKS: [char; 3] = [' ', '\t', '\x0c'];

/// One key and its value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The 1-based line on which the entry begins.
    pub line: usize,
    /// The key as the user wrote it.
    pub key: String,
    /// The value as text, whatever its type in the file.
    pub value: String,
}

/// A line that cannot be parsed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SyntaxError {
    /// The 1-based line number.
    pub line: usize,
    /// A description of the error. It never quotes a value, which may be a secret.
    pub what: String,
}

/// Returns all entries in order, and the lines that cannot be parsed.
#[must_use]
pub fn read(text: &str) -> (Vec<Entry>, Vec<SyntaxError>) {
    let (mut entries, mut mistakes) = (Vec::new(), Vec::new());
    for LogicalLine { line, text } in logical_lines(text) {
        if text.contains(char::REPLACEMENT_CHARACTER) {
            mistakes.push(SyntaxError { line, what: INVALID_TEXT.to_owned() });
            continue;
        }
        let (key, value) = split(&text);
        match (unescape(key), unescape(value)) {
            (Some(key), _) if key.is_empty() => {}
            (Some(_), _) if text.trim().is_empty() => {}
            // A client would ignore such a key as unknown.
            (Some(key), _) if key.contains('\u{a0}') => {
                mistakes.push(SyntaxError { line, what: NO_BREAK_SPACE.to_owned() });
            }
            // Kafka trims values too, and trailing whitespace is invisible.
            (Some(key), Some(value)) => {
                entries.push(Entry { line, key, value: value.trim().to_owned() });
            }
            _ => {
                let what = "expected four hexadecimal digits after \\u; a backslash itself is \
                     written \\\\";
                mistakes.push(SyntaxError { line, what: what.to_owned() });
            }
        }
    }
    (entries, mistakes)
}

/// A line together with its backslash continuation lines.
struct LogicalLine {
    /// The number of the first physical line.
    line: usize,
    text: String,
}

/// Splits text into logical lines, without comments and empty lines.
fn logical_lines(text: &str) -> Vec<LogicalLine> {
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let mut found: Vec<LogicalLine> = Vec::new();
    let mut is_joined = false;
    for (line, text) in (1..).zip(text.split('\n')) {
        let text = text.trim_start_matches(BLANKS);
        let begins = !is_joined || found.last().is_some_and(|joined| joined.text.is_empty());
        if begins && text.starts_with(['#', '!']) {
            continue;
        }
        let backslashes = text.len() - text.trim_end_matches('\\').len();
        let joins_next = backslashes % 2 == 1;
        let text = &text[..text.len() - usize::from(joins_next)];
        match found.last_mut() {
            Some(joined) if is_joined => joined.text.push_str(text),
            _ => found.push(LogicalLine { line, text: text.to_owned() }),
        }
        is_joined = joins_next;
    }
    found.retain(|line| !line.text.is_empty());
    found
}

/// Splits a line into key and value, still escaped. The first unescaped separator ends the key.
fn split(line: &str) -> (&str, &str) {
    let mut is_escaped = false;
    let end = line.find(|c| {
        let separates = !is_escaped && (BLANKS.contains(&c) || c == '=' || c == ':');
        is_escaped = c == '\\' && !is_escaped;
        separates
    });
    let (key, rest) = line.split_at(end.unwrap_or(line.len()));
    let rest = rest.trim_start_matches(BLANKS);
    let value = rest.strip_prefix(['=', ':']).unwrap_or(rest);
    (key, value.trim_start_matches(BLANKS))
}

/// Resolves Java escapes. Returns `None` if `\u` is not followed by four hexadecimal digits.
fn unescape(text: &str) -> Option<String> {
    // Java escapes a character beyond 16 bits as a surrogate pair.
    let mut units: Vec<u16> = Vec::new();
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        let c = match (c, if c == '\\' { chars.next() } else { None }) {
            (_, Some('u')) => {
                let digits: String = chars.by_ref().take(4).collect();
                if digits.len() != 4 || !digits.chars().all(|c| c.is_ascii_hexdigit()) {
                    return None;
                }
                units.push(u16::from_str_radix(&digits, 16).ok()?);
                continue;
            }
            (_, Some('t')) => '\t',
            (_, Some('n')) => '\n',
            (_, Some('r')) => '\r',
            (_, Some('f')) => '\x0c',
            (_, Some(escaped)) => escaped,
            (plain, None) => plain,
        };
        units.extend_from_slice(c.encode_utf16(&mut [0; 2]));
    }
    Some(String::from_utf16_lossy(&units))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_way_to_write_a_property_is_read_as_java_does() {
        for (text, expected) in [
            ("a.b=c", &[(1, "a.b", "c")][..]),
            ("a.b = c  \n", &[(1, "a.b", "c")]),
            ("a.b:c\r\n\td\u{c}e", &[(1, "a.b", "c"), (2, "d", "e")]),
            ("# a=b\n  ! c=d\n\ne=f#g", &[(4, "e", "f#g")]),
            ("a=b,\\\n   c,\\\r\n\td\ne=f", &[(1, "a", "b,c,d"), (4, "e", "f")]),
            ("a=b\\\n#c\n", &[(1, "a", "b#c")]),
            ("# a\\\nb=c", &[(2, "b", "c")]),
            ("a=b\\\\\nc=d\\", &[(1, "a", "b\\"), (2, "c", "d")]),
            ("a\\ b\\=\\:c=d\\te", &[(1, "a b=:c", "d\te")]),
            ("a=\\u00e9\\uD83D\\uDE00é", &[(1, "a", "é😀é")]),
            ("a=PLAINTEXT://:9092,B://:9093", &[(1, "a", "PLAINTEXT://:9092,B://:9093")]),
            ("a\n=b\nc==d", &[(1, "a", ""), (3, "c", "=d")]),
            ("a=C:\\\\data\\logs", &[(1, "a", "C:\\datalogs")]),
        ] {
            let entry = |&(line, key, value): &(usize, &str, &str)| {
                let (key, value) = (key.to_owned(), value.to_owned());
                Entry { line, key, value }
            };
            let expected: Vec<Entry> = expected.iter().map(entry).collect();
            assert_eq!(read(text), (expected, vec![]), "{text:?}");
        }
    }

    #[test]
    fn a_no_break_space_is_an_error_in_a_key_only() {
        let (entries, mistakes) = read("a\u{a0}=b\n\u{a0}\nc=d\u{a0}e");
        assert_eq!(entries, [Entry { line: 3, key: "c".into(), value: "d\u{a0}e".into() }]);
        assert_eq!(mistakes, [SyntaxError { line: 1, what: NO_BREAK_SPACE.to_owned() }]);
    }

    #[test]
    fn lines_that_java_rejects_are_reported_and_the_rest_is_read() {
        let (entries, mistakes) = read("a=b\n# C:\\users\nc=C:\\users\nd=\\u+123\ne=f\\u00e");
        assert_eq!(entries.len(), 1);
        let lines: Vec<usize> = mistakes.iter().map(|mistake| mistake.line).collect();
        assert_eq!(lines, [3, 4, 5]);
    }
}
