//! Compiles the regular expressions that select topics, for consumers and for mirrors.

use regex::bytes::{Regex, RegexBuilder};
use tidelog_coordinator::record::STRING_BYTES_MAX;

/// The limit on the size of a compiled pattern.
const COMPILED_BYTES_MAX: usize = 1 << 20;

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

/// Rewrites the syntax that the regex crate lacks: `\Q..\E`, and the literal hyphen in `[\w-.]`.
fn translate(mut pattern: &str) -> String {
    let mut expanded = String::new();
    while let Some((before, escaped)) = pattern.split_once('\\') {
        expanded.push_str(before);
        if let Some(quoted) = escaped.strip_prefix('Q') {
            let (literal, rest) = quoted.split_once("\\E").unwrap_or((quoted, ""));
            expanded.push_str(&regex::escape(literal));
            pattern = rest;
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
