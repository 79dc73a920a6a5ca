//! Compiles the regular expressions that select topics, for consumers and for mirrors.

use regex::bytes::{Regex, RegexBuilder};
use tidelog_coordinator::record::STRING_BYTES_MAX;

/// The limit on the size of a compiled pattern.
const COMPILED_BYTES_MAX: usize = 1 << 20;
/// The Unicode classes that have characters of topic names, each with those characters.
const UNICODE_CLASSES: [(&str, &str); 12] = [
    ("Any", r"\w.\-"),
    ("Common", r"0-9_.\-"),
    ("Latin", "A-Za-z"),
    ("L", "A-Za-z"),
    ("Ll", "a-z"),
    ("Lu", "A-Z"),
    ("N", "0-9"),
    ("Nd", "0-9"),
    ("P", r"_.\-"),
    ("Pc", "_"),
    ("Pd", r"\-"),
    ("Po", "."),
];

/// Compiles a pattern in RE2's syntax that must match a whole name.
pub(crate) fn compile(pattern: &str) -> Result<Regex, String> {
    let invalid =
        |reason: &str| format!("The pattern is not valid in RE2's syntax ({reason}): {pattern}");
    if pattern.len() > STRING_BYTES_MAX {
        return Err(invalid("it has more than 32,767 bytes"));
    }
    let build = |text: &str| {
        let built = RegexBuilder::new(text).unicode(false).size_limit(COMPILED_BYTES_MAX).build();
        // The earlier lines of a syntax error repeat the pattern.
        built.map_err(|error| invalid(error.to_string().lines().last().unwrap_or_default()))
    };
    // Without this first check, `a)|(b` would be valid between the anchors.
    let bare = build(&translate(pattern))?;
    build(&format!("^(?:{})$", bare.as_str()))
}

/// Rewrites what the regex crate lacks: `\Q..\E`, Unicode classes, and the hyphen in `[\w-.]`.
fn translate(mut pattern: &str) -> String {
    let mut expanded = String::new();
    while let Some((before, escaped)) = pattern.split_once('\\') {
        expanded.push_str(before);
        if let Some(quoted) = escaped.strip_prefix('Q') {
            let (literal, rest) = quoted.split_once("\\E").unwrap_or((quoted, ""));
            expanded.push_str(&regex::escape(literal));
            pattern = rest;
        } else if let Some((class, rest)) = unicode_class(escaped) {
            expanded.push_str(&class);
            pattern = rest;
            if pattern.starts_with('-') {
                expanded.push('\\');
            }
        } else {
            let (first, rest) = escaped.split_at(escaped.ceil_char_boundary(1));
            expanded.extend(["\\", first]);
            if "dDsSwW".contains(first) && rest.starts_with('-') {
                expanded.push('\\');
            }
            pattern = rest;
        }
    }
    expanded + pattern
}

/// Translates a Unicode class such as `pL` or `P{Lu}` at the start of a text, and returns the rest.
fn unicode_class(text: &str) -> Option<(String, &str)> {
    let after_letter = text.strip_prefix(['p', 'P'])?;
    let (name, rest) = match after_letter.strip_prefix('{') {
        Some(braced) => braced.split_once('}')?,
        None => after_letter.split_at_checked(1)?,
    };
    let is_negated = text.starts_with('P') != name.starts_with('^');
    let name = name.strip_prefix('^').unwrap_or(name);
    let (_, characters) = UNICODE_CLASSES.iter().find(|(known, _)| *known == name)?;
    let negation = if is_negated { "^" } else { "" };
    Some((format!("[{negation}{characters}]"), rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_must_match_the_whole_name() {
        for (pattern, name, matches) in [
            ("^topic", "topic-1", false),
            ("(^topic.*)", "topic-1", true),
            (r"a[\w-.]+", "a-b.c", true),
            ("a|b", "ab", false),
            (r"(?i)T\w+-\d", "topic-1", true),
            (r"\Qa.b\E.*", "a.b-1", true),
            (r"\Qa.b", "axb", false),
            (r"a\\Q|b", "b", true),
            (r"\pL+-\p{Nd}", "topic-1", true),
            (r"[\p{Ll}-\pN]+", "topic-1", true),
            (r"\p{Lu}.*", "topic-1", false),
            (r"\PN+\p{^L}", "topic-1", true),
        ] {
            assert_eq!(compile(pattern).unwrap().is_match(name.as_bytes()), matches, "{pattern}");
        }
    }

    #[test]
    fn a_malformed_or_huge_pattern_is_rejected() {
        for pattern in ["[", "a)|(b", "(?=a)", "a\\", "(a{1000}){1000}", &"a".repeat(40_000)] {
            assert!(compile(pattern).unwrap_err().starts_with("The pattern is not valid"));
        }
    }
}
