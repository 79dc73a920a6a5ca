//! A search's condition on one field, such as `value.total>=12.5`.

use std::cmp::Ordering;

use chrono::{DateTime, FixedOffset};
use memchr::memmem::Finder;

use crate::{Content, DecodedRecord, Field, RecordPart, decimal::Digits, filter::parse_hex, json};

/// Each operator, after those that begin with it, and the orderings that satisfy it.
const OPERATORS: [(&str, Operator); 7] = [
    ("==", Operator::Equal),
    ("!=", Operator::NotEqual),
    ("<=", Operator::Ordered(Ordering::is_le)),
    (">=", Operator::Ordered(Ordering::is_ge)),
    ("=", Operator::Equal),
    ("<", Operator::Ordered(Ordering::is_lt)),
    (">", Operator::Ordered(Ordering::is_gt)),
];
const OPERATOR_STARTS: [char; 4] = ['=', '!', '<', '>'];
/// The operators of other languages that are words.
const OPERATOR_WORDS: [&str; 12] =
    ["in", "is", "not", "like", "contains", "matches", "between", "eq", "ne", "gt", "lt", "exists"];
const USE_OPERATORS: &str = "the operators are =, !=, <, <=, > and >=";
const USE_DOTS: &str = "a path has only names, indexes and dots, such as value.items.0.sku";
const USE_ONE: &str = "a search can have only one condition; for more, repeat --filter in `tidelog \
     consume`";

/// A part of a record, an operator, and the wanted value.
#[derive(Debug, Clone)]
pub(crate) struct Condition {
    target: Target,
    operator: Operator,
    pub wanted: String,
    is_number: bool,
    time: Option<DateTime<FixedOffset>>,
    /// Whether `wanted` was in quotes, so that strings are compared with it only as text.
    is_quoted: bool,
    /// What canonical JSON must contain to meet the condition, if that is known.
    required: Option<Finder<'static>>,
}

#[derive(Debug, Clone)]
enum Target {
    /// Holds the path as it appears in canonical JSON; empty for the whole key or value.
    Field(RecordPart, String),
    Header(String),
}

#[derive(Debug, Clone, Copy)]
enum Operator {
    Equal,
    NotEqual,
    Ordered(fn(Ordering) -> bool),
}

/// A search that is split at its first operator.
struct Operands<'a> {
    name: &'a str,
    operator: Operator,
    wanted: &'a str,
}

impl Condition {
    /// Parses a search. Returns `None` if it isn't a condition.
    pub fn parse(text: &str) -> Option<Condition> {
        let Operands { name, operator, wanted } = split(text)?;
        let target = match name.split_once('.').unwrap_or((name, "")) {
            ("key", path) => Target::Field(RecordPart::Key, json::escape(path)),
            ("value", path) => Target::Field(RecordPart::Value, json::escape(path)),
            ("header" | "headers", name) => Target::Header(name.to_owned()),
            _ => return None,
        };
        let quoted = unquote(wanted);
        let is_quoted = quoted.is_some();
        let wanted = quoted.unwrap_or_else(|| wanted.to_owned());
        let is_number = Digits::parse(&wanted).is_some();
        let time = parse_time(&wanted);
        // Numbers and times have many spellings.
        let has_one_spelling = matches!(operator, Operator::Equal) && !is_number && time.is_none();
        let required = has_one_spelling.then(|| Finder::new(&json::escape(&wanted)).into_owned());
        Some(Condition { target, operator, wanted, is_number, time, is_quoted, required })
    }

    /// Returns whether the outcome depends on this part of a record.
    pub fn reads(&self, part: RecordPart) -> bool {
        matches!(self.target, Target::Field(read, _) if read == part)
    }

    pub fn holds(&self, record: &DecodedRecord<'_>) -> bool {
        match &self.target {
            Target::Field(part, path) => match record.field(*part) {
                Some(field) => self.accepts_field(field, path),
                None => path.is_empty() && self.accepts("null"),
            },
            Target::Header(wanted) => {
                let named = record.raw.headers.iter().filter(|(name, _)| name == wanted.as_bytes());
                let mut values = named.filter_map(|(_, value)| value);
                values.any(|value| self.accepts_text(&String::from_utf8_lossy(&value)))
            }
        }
    }

    fn accepts_field(&self, field: &Field<'_>, path: &str) -> bool {
        if !path.is_empty() && field.is_undetected() && !json::has_optional_escape(field.bytes) {
            // Most records don't match, so it is checked last whether the bytes are JSON at all.
            return self.required.as_ref().is_none_or(|text| text.find(field.bytes).is_some())
                && str::from_utf8(field.bytes).is_ok_and(|text| self.accepts_json(text, path))
                && matches!(field.content(), Content::Json(_));
        }
        match field.content() {
            Content::Json(json) => self.accepts_json(json, path),
            // Only JSON has anything at a path.
            _ if !path.is_empty() => false,
            Content::Text(text) => self.accepts_text(text),
            Content::Integer(number) => self.accepts(&number.to_string()),
            Content::Hex => {
                let is_equal = parse_hex(&self.wanted).as_deref() == Some(field.bytes);
                self.operator.accepts_unordered(is_equal)
            }
        }
    }

    fn accepts_json(&self, json: &str, path: &str) -> bool {
        json::has_field(json, path, &|token| self.accepts(token))
    }

    /// Tests the first token of a JSON value.
    fn accepts(&self, token: &str) -> bool {
        if let Some(inner) = token.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
            return self.accepts_text(json::unquote(token).as_deref().unwrap_or(inner));
        }
        match token {
            // An array's items are tested one by one. The array itself meets only `!=null`.
            "[" => self.wanted == "null" && self.operator.accepts_unordered(false),
            "{" => self.operator.accepts_unordered(false),
            _ => match self.compare_number(token) {
                Some(ordering) => self.operator.accepts(ordering),
                None => self.operator.accepts_unordered(token == self.wanted),
            },
        }
    }

    /// Tests a string, which may be a decimal or a timestamp.
    fn accepts_text(&self, text: &str) -> bool {
        if self.is_number && !self.is_quoted {
            // Hashes and ids such as 12e3 are no numbers.
            if let Some(ordering) = self.compare_number(text)
                && !text.contains(['e', 'E'])
            {
                return self.operator.accepts(ordering);
            }
            return self.operator.accepts_unordered(text == self.wanted);
        }
        if let Some(wanted) = &self.time
            && let Ok(time) = DateTime::parse_from_rfc3339(text)
        {
            return self.operator.accepts(time.cmp(wanted));
        }
        self.operator.accepts(text.cmp(&self.wanted))
    }

    /// Returns `None` unless both the text and the wanted value are numbers.
    fn compare_number(&self, text: &str) -> Option<Ordering> {
        Some(Digits::parse(text)?.cmp(&Digits::parse(&self.wanted)?))
    }
}

impl Operator {
    fn accepts(self, ordering: Ordering) -> bool {
        match self {
            Operator::Ordered(accepts) => accepts(ordering),
            Operator::Equal | Operator::NotEqual => self.accepts_unordered(ordering.is_eq()),
        }
    }

    fn accepts_unordered(self, is_equal: bool) -> bool {
        match self {
            Operator::Equal => is_equal,
            Operator::NotEqual => !is_equal,
            Operator::Ordered(_) => false,
        }
    }
}

/// Parses a time with its zone, whose seconds may be left out.
fn parse_time(text: &str) -> Option<DateTime<FixedOffset>> {
    if let Ok(time) = DateTime::parse_from_rfc3339(text) {
        return Some(time);
    }
    let (minutes, zone) = text.split_at_checked("2026-12-22T12:00".len())?;
    DateTime::parse_from_rfc3339(&format!("{minutes}:00{zone}")).ok()
}

fn split(text: &str) -> Option<Operands<'_>> {
    let (name, rest) = text.split_at(text.find(OPERATOR_STARTS)?);
    for (sign, operator) in OPERATORS {
        if let Some(wanted) = rest.strip_prefix(sign) {
            return Some(Operands { name: name.trim(), operator, wanted: wanted.trim() });
        }
    }
    None
}

/// Returns the content of a JSON string, or of a text in single quotes.
fn unquote(text: &str) -> Option<String> {
    if let Some(content) = json::unquote(text) {
        return Some(content.into_owned());
    }
    let content = text.strip_prefix('\'')?.strip_suffix('\'')?;
    if content.contains('\'') { None } else { Some(content.to_owned()) }
}

/// Explains what is wrong with a search that begins like a condition, but seems to use the syntax
/// of another language.
pub(crate) fn mistake(text: &str) -> Option<&'static str> {
    let text = text.trim();
    let parts = ["key", "value", "headers", "header"];
    let rest = parts.iter().find_map(|part| text.strip_prefix(part))?;
    let has_path = rest.starts_with(['.', '[']);
    let Some(Operands { name, wanted, .. }) = split(text) else {
        return (has_path && has_foreign_operator(rest)).then_some(USE_OPERATORS);
    };
    // A text such as `keyboard=de` only happens to begin with the name of a part.
    if !has_path && !rest.trim_start().starts_with(OPERATOR_STARTS) {
        return None;
    }
    // Nothing in quotes is a mistake.
    let bare = if unquote(wanted).is_some() { "" } else { wanted };
    if name.contains(['[', '(', '*']) {
        Some(USE_DOTS)
    } else if name.ends_with(['~', ':', '^']) || bare.starts_with(['=', '<', '>', '~']) {
        Some(USE_OPERATORS)
    } else if has_further_condition(bare) {
        Some(USE_ONE)
    } else {
        None
    }
}

/// Detects a search such as `value.a like b` or `value.a: b`.
fn has_foreign_operator(text: &str) -> bool {
    let second_word = text.split(' ').nth(1).unwrap_or_default();
    text.contains([':', '~']) || is_one_of(second_word, &OPERATOR_WORDS)
}

/// Detects a wanted value such as `1 AND value.b=2`.
fn has_further_condition(wanted: &str) -> bool {
    let is_listed = wanted.split([',', ';']).skip(1).any(|item| Condition::parse(item).is_some());
    let has_sign = wanted.contains("&&") || wanted.contains("||");
    let has_word = wanted.split(' ').any(|word| is_one_of(word, &["and", "or"]));
    (is_listed || has_sign || has_word) && wanted.contains(OPERATOR_STARTS)
}

fn is_one_of(word: &str, words: &[&str]) -> bool {
    words.iter().any(|known| known.eq_ignore_ascii_case(word))
}

/// Returns the condition that a search such as `status=paid` or `$.total>5` may have meant.
pub(crate) fn with_part(text: &str) -> Option<String> {
    let text = text.trim().trim_start_matches(['$', '.']);
    let Operands { name, wanted, .. } = split(text)?;
    let is_path =
        name.chars().all(|letter| letter.is_alphanumeric() || matches!(letter, '_' | '.' | '-'));
    // Base64 may end with `=`.
    let has_operands = !name.is_empty() && !wanted.trim_matches('=').is_empty();
    if !is_path || !has_operands {
        return None;
    }
    // Other tools have these names for the value.
    let condition = text.strip_prefix("Value.").or(text.strip_prefix("payload.")).unwrap_or(text);
    Some(format!("value.{condition}"))
}
