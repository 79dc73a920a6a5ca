//! Reformats and searches JSON as text. A parser would reorder keys and round large numbers.

use std::{borrow::Cow, iter};

use memchr::memchr_iter;

pub use crate::json_syntax::unquote;
use crate::json_syntax::{ValidJson, check, end_of_plain_text, is_optional_escape};

/// JSON is indented no deeper than this, or its size could grow quadratically.
const INDENT_MAX: usize = 12;
/// How deep a field may be nested.
pub(crate) const DEPTH_MAX: usize = 128;

/// Splits JSON, or a part of it, into strings, punctuation, runs of whitespace and other words.
pub fn tokens(mut json: &str) -> impl Iterator<Item = &str> {
    iter::from_fn(move || {
        let bytes = json.as_bytes();
        let length = match *bytes.first()? {
            b'"' => string_length(bytes),
            first if is_punctuation(first) => 1,
            first => {
                let is_space = first.is_ascii_whitespace();
                let ends = |byte: &u8| {
                    byte.is_ascii_whitespace() != is_space || is_punctuation(*byte) || *byte == b'"'
                };
                bytes.iter().position(ends).unwrap_or(bytes.len())
            }
        };
        let (token, rest) = json.split_at(length);
        json = rest;
        Some(token)
    })
}

pub(crate) fn is_punctuation(byte: u8) -> bool {
    matches!(byte, b'{' | b'}' | b'[' | b']' | b':' | b',')
}

fn is_space(token: &str) -> bool {
    token.as_bytes().first().is_some_and(u8::is_ascii_whitespace)
}

fn string_length(bytes: &[u8]) -> usize {
    let mut position = 1;
    loop {
        position = end_of_plain_text(bytes, position);
        match bytes.get(position) {
            None => return bytes.len(),
            Some(b'"') => return position + 1,
            // Skips the backslash and the character that it escapes.
            Some(b'\\') => position += 2,
            Some(_) => position += 1,
        }
    }
}

/// Indents compact JSON, or its beginning.
#[must_use]
pub fn indent(json: &str) -> String {
    let mut indented = String::new();
    let mut depth = 0_usize;
    let mut previous = "";
    for token in tokens(json) {
        let has_opened = matches!(previous, "{" | "[");
        let closes = matches!(token, "}" | "]");
        depth = (depth + usize::from(has_opened)).saturating_sub(closes.into());
        // An empty object or array stays on one line.
        if has_opened != closes || previous == "," {
            indented.push('\n');
            indented.extend(iter::repeat_n("  ", depth.min(INDENT_MAX)));
        } else if previous == ":" {
            indented.push(' ');
        }
        indented += token;
        previous = token;
    }
    indented
}

/// Checks JSON, and returns it without whitespace and with only the escapes that JSON requires.
///
/// # Errors
/// Says where it is invalid.
pub fn canonical(bytes: &[u8]) -> Result<Cow<'_, str>, String> {
    let ValidJson { text, is_canonical } = check(bytes, |_| {})?;
    if is_canonical {
        return Ok(text.into());
    }
    let mut compact = String::with_capacity(text.len());
    compact.extend(tokens(text).filter(|token| !is_space(token)).map(canonical_token));
    Ok(compact.into())
}

/// Returns false if [`canonical`] would change nothing in these bytes but whitespace. That is next
/// to punctuation, so all text between two punctuation marks then stays as it is.
pub(crate) fn has_optional_escape(bytes: &[u8]) -> bool {
    let mut letters = memchr_iter(b'\\', bytes).filter_map(|position| bytes.get(position + 1));
    letters.any(|letter| is_optional_escape(*letter))
}

/// Checks JSON, and splits an object or array into the texts of its values. In an object, each
/// follows its quoted name.
///
/// # Errors
/// Says where it is invalid.
pub fn children(bytes: &[u8]) -> Result<Vec<&str>, String> {
    let mut ranges = Vec::with_capacity(16);
    let ValidJson { text, .. } = check(bytes, |range| ranges.push(range))?;
    Ok(ranges.into_iter().map(|range| &text[range]).collect())
}

/// Returns how many more objects and arrays a part of a document opens than it closes.
#[must_use]
pub fn open_brackets(part: &str) -> isize {
    tokens(part).map(nesting_change).sum()
}

fn nesting_change(token: &str) -> isize {
    isize::from(matches!(token, "{" | "[")) - isize::from(matches!(token, "}" | "]"))
}

/// Rewrites a part of a document as [`canonical`] would. Spaces between two words stay.
pub(crate) fn canonical_part(part: &str) -> String {
    let all = Vec::from_iter(tokens(part));
    let is_word =
        |index: usize| all.get(index).is_some_and(|token| !is_punctuation(token.as_bytes()[0]));
    let kept = all.iter().enumerate().filter(|(index, token)| {
        !is_space(token) || (*index > 0 && is_word(index - 1) && is_word(index + 1))
    });
    kept.map(|(_, token)| canonical_token(token)).collect()
}

fn canonical_token(token: &str) -> Cow<'_, str> {
    if !token.starts_with('"') || !has_optional_escape(token.as_bytes()) {
        return token.into();
    }
    if let Some(text) = unquote(token) {
        return quote(&text).into();
    }
    // A part of a document may end inside a string.
    if let Some(text) = unquote(&format!("{token}\"")) {
        return format!("\"{}", escape(&text)).into();
    }
    token.into()
}

fn quote(text: &str) -> String {
    serde_json::to_string(text).expect("a string must be valid JSON")
}

/// Returns text as it appears between the quotes of a canonical string.
pub(crate) fn escape(text: &str) -> String {
    let quoted = quote(text);
    quoted[1..quoted.len() - 1].to_owned()
}

/// Returns whether JSON has a value at the dotted `path` whose first token `is_wanted`. An array's
/// index may be left out, which selects every item. The JSON's strings must be canonical.
pub(crate) fn has_field(json: &str, path: &str, is_wanted: &dyn Fn(&str) -> bool) -> bool {
    let mut rest = tokens(json).filter(|token| !matches!(*token, "," | ":") && !is_space(token));
    rest.next().is_some_and(|first| find(first, &mut rest, path, 0, is_wanted))
}

/// Goes through the value that begins with `first`, and stops early at a match.
fn find<'a>(
    first: &str,
    rest: &mut impl Iterator<Item = &'a str>,
    path: &str,
    depth: usize,
    is_wanted: &dyn Fn(&str) -> bool,
) -> bool {
    if path.is_empty() && is_wanted(first) {
        return true;
    }
    if !matches!(first, "{" | "[") {
        return false;
    }
    let mut index = 0_usize;
    while let Some(token) = rest.next()
        && !matches!(token, "}" | "]")
    {
        let (child, child_path) = if first == "{" {
            let key = token.get(1..token.len() - 1).unwrap_or_default();
            (rest.next().unwrap_or_default(), below_member(path, key))
        } else {
            (token, Some(below_item(path, index)))
        };
        match child_path {
            Some(child_path) if depth < DEPTH_MAX => {
                if find(child, rest, child_path, depth + 1, is_wanted) {
                    return true;
                }
            }
            _ => skip(child, rest),
        }
        index += 1;
    }
    false
}

/// Returns the rest of a path that begins with this key, which may contain dots itself.
fn below_member<'a>(path: &'a str, key: &str) -> Option<&'a str> {
    if path.is_empty() {
        return None;
    }
    let rest = path.strip_prefix(key)?;
    if rest.is_empty() { Some(rest) } else { rest.strip_prefix('.') }
}

/// Returns the rest of a path that begins with this index, and otherwise the whole path.
fn below_item(path: &str, index: usize) -> &str {
    let (segment, rest) = path.split_once('.').unwrap_or((path, ""));
    if segment.parse() == Ok(index) { rest } else { path }
}

fn skip<'a>(first: &str, rest: &mut impl Iterator<Item = &'a str>) {
    let mut depth = nesting_change(first);
    while depth > 0
        && let Some(token) = rest.next()
    {
        depth += nesting_change(token);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn canonical_json_keeps_the_order_and_the_digits() {
        let written = br#" {"b" : [1.00000000000000001, "a b"], "\u00fc\/": "\"\u000a\ud800" } "#;
        let expected = r#"{"b":[1.00000000000000001,"a b"],"ü/":"\"\u000a\ud800"}"#;
        assert_eq!(canonical(written).unwrap(), expected);
        assert_eq!(canonical(b"{\"a\":").unwrap_err(), "invalid JSON: it ends too early");
    }

    #[test]
    fn children_are_the_names_and_values_of_the_outermost_level() {
        let object = br#" {"a" : [1, {"b":2}], "c":{ } ,"d":"," } "#;
        let expected = [r#""a""#, r#"[1, {"b":2}]"#, r#""c""#, "{ }", r#""d""#, r#"",""#];
        assert_eq!(children(object).unwrap(), expected);
        assert_eq!(children(b"[[],1]").unwrap(), ["[]", "1"]);
    }

    #[test]
    fn json_is_indented_wherever_it_ends() {
        let json = r#"{"b":[],"a":"\",{ ü\\"}"#;
        let expected = "{\n  \"b\": [],\n  \"a\": \"\\\",{ ü\\\\\"\n}";
        assert_eq!(indent(json), expected);
        for (end, _) in json.char_indices() {
            assert!(expected.starts_with(&indent(&json[..end])), "{end}");
        }
    }

    #[test]
    fn deep_nesting_neither_overflows_the_stack_nor_grows_quadratically() {
        let json = format!("{}1{}", "[".repeat(100_000), "]".repeat(100_000));
        assert!(!has_field(&canonical(json.as_bytes()).unwrap(), "", &|token| token == "1"));
        assert!(indent(&json).len() < 30 * json.len());
    }
}
