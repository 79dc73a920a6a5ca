//! `ssl.principal.mapping.rules`, which turn a certificate's subject into a user name.
//!
//! A rule gives the same name as in Kafka, or it is rejected at the start. A name that differed
//! would silently get another user's rights.

use std::{iter::Peekable, str::Chars};

use regex::{Captures, Regex};
use tidelog_types::Principal;

use super::TlsError;

/// The parsed rules, in order.
pub struct PrincipalMapping(Vec<Rule>);

enum Rule {
    Default,
    Replace(Replacement),
}

/// `RULE:pattern/replacement/[LU]`.
struct Replacement {
    /// The pattern, anchored at both ends. It decides whether the rule applies.
    whole: Regex,
    pattern: Regex,
    pieces: Vec<Piece>,
    convert_case: fn(&str) -> String,
}

/// A part of a rule's replacement.
enum Piece {
    Literal(char),
    Group(usize),
}

const RULE_FORM: &str = "expected DEFAULT or RULE:pattern/replacement/ with an optional L or U, \
    and commas between rules";

impl PrincipalMapping {
    pub fn parse(text: &str) -> Result<PrincipalMapping, TlsError> {
        let invalid = |problem: String| TlsError::invalid("ssl.principal.mapping.rules", problem);
        let is_separator = |character: char| character == ',' || character.is_whitespace();
        let (mut rules, mut rest) = (Vec::new(), text.trim_start_matches(is_separator));
        while !rest.is_empty() {
            let (rule, after) =
                parse_rule(rest).map_err(|problem| invalid(format!("at `{rest}`: {problem}")))?;
            rules.push(rule);
            rest = after.trim_start_matches(is_separator);
        }
        if rules.is_empty() {
            return Err(invalid(RULE_FORM.to_owned()));
        }
        Ok(PrincipalMapping(rules))
    }

    pub fn principal(&self, subject: &str) -> Result<Principal, TlsError> {
        let name = self.0.iter().find_map(|rule| match rule {
            Rule::Default => Some(subject.to_owned()),
            Rule::Replace(replacement) => replacement.apply(subject),
        });
        let unmapped = || TlsError::UnmappedSubject { subject: subject.to_owned() };
        Ok(Principal::user(&name.ok_or_else(unmapped)?))
    }
}

impl Replacement {
    /// Replaces every match, as Java's `replaceAll` does. Unlike [`Regex::replace_all`], that also
    /// finds an empty match directly after another match.
    fn apply(&self, subject: &str) -> Option<String> {
        if !self.whole.is_match(subject) {
            return None;
        }
        let (mut name, mut copied_end, mut search_start) = (String::new(), 0, 0);
        while let Some(captures) = self.pattern.captures_at(subject, search_start) {
            let found = captures.get_match();
            name.push_str(&subject[copied_end..found.start()]);
            self.expand(&captures, &mut name);
            (copied_end, search_start) = (found.end(), found.end());
            if found.is_empty() {
                let Some(next) = subject[found.end()..].chars().next() else { break };
                search_start += next.len_utf8();
            }
        }
        name.push_str(&subject[copied_end..]);
        Some((self.convert_case)(&name))
    }

    fn expand(&self, captures: &Captures<'_>, name: &mut String) {
        for piece in &self.pieces {
            match *piece {
                Piece::Literal(character) => name.push(character),
                Piece::Group(index) => name.extend(captures.get(index).map(|text| text.as_str())),
            }
        }
    }
}

/// Parses the rule at the start of `text`, and returns the text after it.
fn parse_rule(text: &str) -> Result<(Rule, &str), String> {
    let (rule, rest) = match text.strip_prefix("DEFAULT") {
        Some(rest) => (Rule::Default, rest),
        None => {
            let (pattern, rest) =
                text.strip_prefix("RULE:").and_then(split_at_slash).ok_or(RULE_FORM)?;
            let (replacement, rest) = split_at_slash(rest).ok_or(RULE_FORM)?;
            let (convert_case, rest): (fn(&str) -> String, _) = match rest.split_at_checked(1) {
                Some(("L", rest)) => (str::to_lowercase, rest),
                Some(("U", rest)) => (str::to_uppercase, rest),
                _ => (str::to_owned, rest),
            };
            let translated = translate(pattern)?;
            let pattern = compile(&translated)?;
            let whole = compile(&format!("^(?:{translated})$"))?;
            let pieces = parse_replacement(replacement, &pattern)?;
            (Rule::Replace(Replacement { whole, pattern, pieces, convert_case }), rest)
        }
    };
    match rest.trim_start().chars().next() {
        None | Some(',') => Ok((rule, rest)),
        Some(_) => Err(RULE_FORM.to_owned()),
    }
}

/// Splits at the first slash that no backslash escapes.
fn split_at_slash(text: &str) -> Option<(&str, &str)> {
    let mut characters = text.char_indices();
    loop {
        match characters.next()? {
            (position, '/') => return Some((&text[..position], &text[position + 1..])),
            (_, '\\') => _ = characters.next(),
            _ => {}
        }
    }
}

/// Compiles a translated pattern. As in Java, `\b` and `(?i)` know only ASCII.
fn compile(translated: &str) -> Result<Regex, String> {
    Regex::new(&format!("(?-u){translated}")).map_err(|error| {
        let error = error.to_string();
        let reason = error.lines().last().unwrap_or_default().trim_start_matches("error: ");
        format!("the pattern is invalid or not supported: {reason}")
    })
}

/// Translates a Java pattern into the syntax of the `regex` crate.
fn translate(pattern: &str) -> Result<String, String> {
    let unsupported = |what| Err(format!("{what} are not supported; rewrite the pattern"));
    let (mut translated, mut characters) = (String::new(), pattern.chars().peekable());
    while let Some(character) = characters.next() {
        match character {
            '.' => translated.push_str(r"(?u-i:[^\n\r\x{85}\x{2028}\x{2029}])"),
            '[' => translated.push_str(&translate_class(&mut characters)?),
            '\\' => match translate_escape(&mut characters)? {
                negated if negated.starts_with("[^") => translated += &format!("(?u-i:{negated})"),
                escape => translated += &escape,
            },
            '*' | '+' | '?' | '}' if characters.peek() == Some(&'+') => {
                return unsupported("possessive quantifiers");
            }
            '(' if !is_supported_group(&characters.clone().take(3).collect::<String>()) => {
                return unsupported("lookaround, atomic groups and flags other than (?i)");
            }
            _ => translated.push(character),
        }
    }
    Ok(translated)
}

/// Checks the characters after an opening parenthesis.
fn is_supported_group(start: &str) -> bool {
    match start.as_bytes() {
        [b'?', b':', ..] | [b'?', b'i', b')' | b':'] => true,
        [b'?', b'<', name] => name.is_ascii_alphabetic(),
        _ => !start.starts_with('?'),
    }
}

/// Translates a character class, whose opening bracket has been read.
fn translate_class(characters: &mut Peekable<Chars<'_>>) -> Result<String, String> {
    let (mut class, mut depth, mut has_letters) = ("[".to_owned(), 1, false);
    while depth > 0 {
        let character = characters.next().ok_or("a character class lacks its ]")?;
        has_letters |= character.is_alphabetic();
        match character {
            '\\' => class += &translate_escape(characters)?,
            '-' if class.ends_with('-') => return Err(
                "two hyphens in a character class must be escaped; write -- in a class as \\-\\-"
                    .to_owned(),
            ),
            // These are literals in Java, but may be operators here.
            ':' | '~' => class.extend(['\\', character]),
            ']' if class.ends_with('[') || class.ends_with("[^") => class += "\\]",
            _ => {
                depth += i32::from(character == '[') - i32::from(character == ']');
                class.push(character);
            }
        }
    }
    // A class that matches beyond ASCII needs Unicode mode, in which `(?i)` is not available.
    Ok(match (class.is_ascii() && !class.contains("[^"), has_letters) {
        (true, _) => class,
        (false, true) => format!("(?u:{class})"),
        (false, false) => format!("(?u-i:{class})"),
    })
}

/// Translates an escape sequence, whose backslash has been read.
fn translate_escape(characters: &mut Peekable<Chars<'_>>) -> Result<String, String> {
    let character = characters.next().ok_or("the pattern ends with a backslash")?;
    Ok(match character {
        'd' => "[0-9]".to_owned(),
        'D' => "[^0-9]".to_owned(),
        'w' => "[0-9A-Za-z_]".to_owned(),
        'W' => "[^0-9A-Za-z_]".to_owned(),
        's' => r"[\t-\r ]".to_owned(),
        'S' => r"[^\t-\r ]".to_owned(),
        'A' | 'z' | 'b' | 'B' | 'f' | 'n' | 'r' | 't' | 'u' | 'x' => format!("\\{character}"),
        _ if character.is_ascii_alphanumeric() => {
            return Err(format!("\\{character} is not supported; rewrite the pattern"));
        }
        _ if character.is_ascii() => format!("\\x{:02x}", u32::from(character)),
        _ => character.to_string(),
    })
}

/// Parses a replacement as Java's `Matcher` does, with Kafka's rule that a reference to a missing
/// group is literal text.
fn parse_replacement(text: &str, pattern: &Regex) -> Result<Vec<Piece>, String> {
    const NO_GROUP: &str = "a $ in the replacement names no group; write \\$ for a dollar sign";
    let groups = pattern.captures_len() - 1;
    let digit = |character: Option<&char>| Some(character?.to_digit(10)? as usize);
    let (mut pieces, mut characters) = (Vec::new(), text.chars().peekable());
    while let Some(character) = characters.next() {
        pieces.push(match character {
            '\\' => Piece::Literal(characters.next().ok_or(RULE_FORM)?),
            '$' if characters.next_if_eq(&'{').is_some() => {
                let name: String = characters.by_ref().take_while(|next| *next != '}').collect();
                let index = pattern.capture_names().position(|group| group == Some(&name));
                Piece::Group(index.ok_or(NO_GROUP)?)
            }
            '$' => match digit(characters.peek()).ok_or(NO_GROUP)? {
                first if first <= groups => {
                    let mut index = 0;
                    while let Some(next) = digit(characters.peek())
                        && index * 10 + next <= groups
                    {
                        index = index * 10 + next;
                        characters.next();
                    }
                    Piece::Group(index)
                }
                _ if groups > 0 => Piece::Literal('$'),
                _ => return Err(NO_GROUP.to_owned()),
            },
            _ => Piece::Literal(character),
        });
    }
    Ok(pieces)
}
