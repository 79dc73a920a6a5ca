//! Checks the syntax of JSON in one pass that builds nothing, and reads its strings.

use std::{borrow::Cow, ops::Range};

use smallvec::SmallVec;

/// A text that is valid JSON.
pub(crate) struct ValidJson<'a> {
    pub text: &'a str,
    /// Whether it has no whitespace between tokens, and neither `\u` nor `\/` in a string.
    pub is_canonical: bool,
}

struct Scanner<'a> {
    bytes: &'a [u8],
    position: usize,
    is_canonical: bool,
}

/// Checks JSON of any depth. `on_child` gets the range of each name and value that is directly in
/// the outermost object or array.
pub(crate) fn check(
    bytes: &[u8],
    on_child: impl FnMut(Range<usize>),
) -> Result<ValidJson<'_>, String> {
    let text = str::from_utf8(bytes).map_err(|_| "invalid JSON: it is not UTF-8")?;
    let mut scanner = Scanner { bytes, position: 0, is_canonical: true };
    match scanner.document(on_child) {
        Some(()) => Ok(ValidJson { text, is_canonical: scanner.is_canonical }),
        None => Err(describe_mistake(bytes, scanner.position)),
    }
}

#[cold]
fn describe_mistake(bytes: &[u8], position: usize) -> String {
    if bytes.trim_ascii().is_empty() {
        return "invalid JSON: it is empty".to_owned();
    }
    if position == bytes.len() {
        return "invalid JSON: it ends too early".to_owned();
    }
    let lines = bytes[..position].split(|byte| *byte == b'\n');
    let column = lines.clone().next_back().map_or(0, <[u8]>::len) + 1;
    match lines.count() {
        1 => format!("invalid JSON at column {column}"),
        line => format!("invalid JSON at line {line}, column {column} of the JSON"),
    }
}

/// Each method returns `None` at a mistake, and leaves the position there.
impl Scanner<'_> {
    fn document(&mut self, mut on_child: impl FnMut(Range<usize>)) -> Option<()> {
        // The bracket that closes each open object or array.
        let mut open = SmallVec::<[u8; 16]>::new();
        let mut child_start = 0;
        loop {
            self.skip_space();
            if open.last() == Some(&b'}') {
                let name = self.member_name()?;
                if open.len() == 1 {
                    on_child(name);
                }
            }
            if open.len() == 1 {
                child_start = self.position;
            }
            match self.peek()? {
                bracket @ (b'{' | b'[') => {
                    let closing = if bracket == b'{' { b'}' } else { b']' };
                    self.position += 1;
                    self.skip_space();
                    if !self.take(closing) {
                        open.push(closing);
                        continue;
                    }
                }
                b'"' => self.string()?,
                b't' => self.word(b"true")?,
                b'f' => self.word(b"false")?,
                b'n' => self.word(b"null")?,
                _ => self.number()?,
            }
            // A value has ended, and perhaps those around it end too.
            loop {
                if open.len() == 1 {
                    on_child(child_start..self.position);
                }
                self.skip_space();
                let Some(&closing) = open.last() else {
                    return (self.position == self.bytes.len()).then_some(());
                };
                if self.take(b',') {
                    break;
                }
                self.require(closing)?;
                open.pop();
            }
        }
    }

    /// Goes up to the member's value, and returns the range of its quoted name.
    #[inline(always)]
    fn member_name(&mut self) -> Option<Range<usize>> {
        let start = self.position;
        self.string()?;
        let name = start..self.position;
        self.skip_space();
        self.require(b':')?;
        self.skip_space();
        Some(name)
    }

    #[inline(always)]
    fn string(&mut self) -> Option<()> {
        self.require(b'"')?;
        loop {
            self.position = end_of_plain_text(self.bytes, self.position);
            if self.take(b'"') {
                return Some(());
            }
            self.require(b'\\')?;
            let letter = self.peek()?;
            self.is_canonical &= !is_optional_escape(letter);
            if self.take(b'u') {
                for _ in 0..4 {
                    self.peek().filter(u8::is_ascii_hexdigit)?;
                    self.position += 1;
                }
            } else {
                short_escape(letter)?;
                self.position += 1;
            }
        }
    }

    fn number(&mut self) -> Option<()> {
        self.take(b'-');
        if !self.take(b'0') {
            self.digits()?;
        }
        if self.take(b'.') {
            self.digits()?;
        }
        if self.take(b'e') || self.take(b'E') {
            if !self.take(b'+') {
                self.take(b'-');
            }
            self.digits()?;
        }
        Some(())
    }

    fn digits(&mut self) -> Option<()> {
        let rest = &self.bytes[self.position..];
        let count = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
        self.position += count;
        (count > 0).then_some(())
    }

    fn word(&mut self, word: &[u8]) -> Option<()> {
        word.iter().try_for_each(|letter| self.require(*letter))
    }

    #[inline(always)]
    fn skip_space(&mut self) {
        while let Some(b' ' | b'\t' | b'\n' | b'\r') = self.peek() {
            self.position += 1;
            self.is_canonical = false;
        }
    }

    #[inline(always)]
    fn require(&mut self, byte: u8) -> Option<()> {
        self.take(byte).then_some(())
    }

    /// Moves past the next byte if it is this one.
    #[inline(always)]
    fn take(&mut self, byte: u8) -> bool {
        let is_next = self.peek() == Some(byte);
        if is_next {
            self.position += 1;
        }
        is_next
    }

    #[inline(always)]
    fn peek(&self) -> Option<u8> {
        self.bytes.get(self.position).copied()
    }
}

/// Returns the position of the next quote, backslash or control character, or else the length.
#[inline(always)]
pub(crate) fn end_of_plain_text(bytes: &[u8], mut position: usize) -> usize {
    const ONES: u64 = u64::from_le_bytes([1; 8]);
    // Sets the high bit of the first byte that is below the limit, and of none before it.
    let below = |word: u64, limit: u8| word.wrapping_sub(ONES * u64::from(limit)) & !word;
    let equal = |word: u64, byte: u8| below(word ^ (ONES * u64::from(byte)), 1);
    while let Some(eight) = bytes.get(position..).and_then(<[u8]>::first_chunk) {
        let word = u64::from_le_bytes(*eight);
        let found = (below(word, b' ') | equal(word, b'"') | equal(word, b'\\')) & (ONES << 7);
        if found != 0 {
            return position + found.trailing_zeros() as usize / 8;
        }
        position += 8;
    }
    let ends = |position: &usize| matches!(bytes[*position], ..b' ' | b'"' | b'\\');
    (position..bytes.len()).find(ends).unwrap_or(bytes.len())
}

/// Returns whether canonical JSON may spell the escape with this letter in another way.
pub(crate) fn is_optional_escape(letter: u8) -> bool {
    matches!(letter, b'u' | b'/')
}

/// Returns the content of a JSON string. Returns `None` for anything else, and for half a surrogate
/// pair.
#[must_use]
pub fn unquote(string: &str) -> Option<Cow<'_, str>> {
    let mut rest = string.strip_prefix('"')?.strip_suffix('"')?;
    let mut end = end_of_plain_text(rest.as_bytes(), 0);
    if end == rest.len() {
        return Some(rest.into());
    }
    let mut content = String::with_capacity(rest.len());
    while end < rest.len() {
        let (plain, escape) = rest.split_at(end);
        let (letter, after) = split_escape(escape)?;
        content += plain;
        content.push(letter);
        rest = after;
        end = end_of_plain_text(rest.as_bytes(), 0);
    }
    Some((content + rest).into())
}

/// Returns the character for which a leading escape stands, and the rest.
#[inline(always)]
fn split_escape(text: &str) -> Option<(char, &str)> {
    if let [b'\\', letter, ..] = text.as_bytes()
        && let Some(meant) = short_escape(*letter)
    {
        return Some((meant.into(), &text[2..]));
    }
    let (first, rest) = split_code_unit(text)?;
    if let Some(letter) = char::from_u32(first.into()) {
        return Some((letter, rest));
    }
    let (second, rest) = split_code_unit(rest)?;
    Some((char::decode_utf16([first, second]).next()?.ok()?, rest))
}

fn split_code_unit(text: &str) -> Option<(u16, &str)> {
    let (digits, rest) = text.strip_prefix("\\u")?.split_at_checked(4)?;
    let add = |unit: u16, digit: char| Some(16 * unit + digit.to_digit(16)? as u16);
    Some((digits.chars().try_fold(0, add)?, rest))
}

#[inline(always)]
fn short_escape(letter: u8) -> Option<u8> {
    Some(match letter {
        b'"' | b'\\' | b'/' => letter,
        b'b' => 0x08,
        b'f' => 0x0c,
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use serde::de::IgnoredAny;

    use super::*;

    /// Returns each prefix of a text, and the text with each character removed or replaced.
    fn variants(text: &str) -> Vec<String> {
        let mut all = vec![text.to_owned()];
        for (start, letter) in text.char_indices() {
            let (before, after) = (&text[..start], &text[start + letter.len_utf8()..]);
            all.extend([before.to_owned(), format!("{before}{after}")]);
            let others = "{}[]:,\"\\/ \n\u{c}\u{1f}\u{7f}01-+.eEudü".chars();
            all.extend(others.map(|other| format!("{before}{other}{after}")));
        }
        all
    }

    #[test]
    fn it_accepts_the_documents_that_serde_json_accepts() {
        let document =
            r#" {"a" : [0, -1.50e+3, {}, [ ], true], "long enough\n\u00fc":{"b":null}} "#;
        for text in [document, "false", "10", r#""a""#].into_iter().flat_map(variants) {
            let is_valid = serde_json::from_str::<IgnoredAny>(&text).is_ok();
            assert_eq!(check(text.as_bytes(), |_| {}).is_ok(), is_valid, "{text}");
        }
    }

    #[test]
    fn it_reads_the_strings_that_serde_json_reads() {
        for text in variants(r#""ü \"\\\/\b\f\n\r\t and more \u00FC\ud83d\ude00.""#) {
            let expected = serde_json::from_str::<String>(&text).ok();
            assert_eq!(unquote(&text).map(Cow::into_owned), expected, "{text}");
        }
    }

    #[test]
    fn a_mistake_is_reported_with_its_place() {
        for (text, expected) in [
            (" ", "invalid JSON: it is empty"),
            ("[1,", "invalid JSON: it ends too early"),
            ("[1,]", "invalid JSON at column 4"),
            ("[\n 01]", "invalid JSON at line 2, column 3 of the JSON"),
        ] {
            assert_eq!(check(text.as_bytes(), |_| {}).err().as_deref(), Some(expected));
        }
    }
}
