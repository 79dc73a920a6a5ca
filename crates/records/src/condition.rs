//! A search's condition on one field, such as `value.total>=12.5`.

use std::{borrow::Cow, cmp::Ordering};

use chrono::{DateTime, FixedOffset};

use crate::{Content, DecodedRecord, RecordPart, decimal::Decimal, filter::parse_hex, json};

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
    number: Option<Decimal>,
    time: Option<DateTime<FixedOffset>>,
    /// Whether `wanted` was in quotes, so that strings are compared with it only as text.
    is_quoted: bool,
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

impl Condition {
    /// Parses a search. Returns `None` if it isn't a condition.
    pub fn parse(text: &str) -> Option<Condition> {
        let (name, (operator, wanted)) = split(text)?;
        let target = match name.split_once('.').unwrap_or((name, "")) {
            ("key", path) => Target::Field(RecordPart::Key, json::escape(path)),
            ("value", path) => Target::Field(RecordPart::Value, json::escape(path)),
            ("header" | "headers", name) => Target::Header(name.to_owned()),
            _ => return None,
        };
        let quoted = unquote(wanted);
        let (is_quoted, wanted) = (quoted.is_some(), quoted.unwrap_or_else(|| wanted.to_owned()));
        let (number, time) = (Decimal::parse(&wanted), parse_time(&wanted));
        Some(Condition { target, operator, wanted, number, time, is_quoted })
    }

    /// Returns whether the outcome depends on this part of a record.
    pub fn reads(&self, part: RecordPart) -> bool {
        matches!(self.target, Target::Field(read, _) if read == part)
    }

    pub fn holds(&self, record: &DecodedRecord<'_>) -> bool {
        let (field, path) = match &self.target {
            Target::Field(part, path) => (record.field(*part), path),
            Target::Header(wanted) => {
                let named = record.raw.headers.iter().filter(|it| it.0 == wanted.as_bytes());
                let mut values = named.filter_map(|(_, value)| value);
                return values.any(|it| self.accepts_text(&String::from_utf8_lossy(&it)));
            }
        };
        match field.map(|field| (&field.content, field.bytes)) {
            Some((Content::Json(json), _)) => json::has_field(json, path, &|it| self.accepts(it)),
            _ if !path.is_empty() => false,
            Some((Content::Text(text), _)) => self.accepts_text(text),
            Some((Content::Integer(number), _)) => self.accepts(&number.to_string()),
            Some((Content::Hex, bytes)) => {
                let is_equal = parse_hex(&self.wanted).as_deref() == Some(bytes);
                self.operator.accepts_unordered(is_equal)
            }
            None => self.accepts("null"),
        }
    }

    /// Tests the first token of a JSON value.
    fn accepts(&self, token: &str) -> bool {
        if let Some(inner) = token.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
            let unescaped = inner.contains('\\').then(|| serde_json::from_str(token).ok());
            return self.accepts_text(&unescaped.flatten().map_or(inner.into(), Cow::<str>::Owned));
        }
        match (token, self.compare_number(token)) {
            // An array's items are tested one by one.
            ("[", _) => self.wanted == "null" && self.operator.accepts_unordered(false),
            (_, Some(ordering)) => self.operator.accepts(ordering),
            (_, None) => self.operator.accepts_unordered(token != "{" && token == self.wanted),
        }
    }

    /// Tests a string, which may be a decimal or a timestamp.
    fn accepts_text(&self, text: &str) -> bool {
        if self.number.is_some() && !self.is_quoted {
            // Hashes and ids such as 12e3 are no numbers.
            return match self.compare_number(text).filter(|_| !text.contains(['e', 'E'])) {
                Some(ordering) => self.operator.accepts(ordering),
                None => self.operator.accepts_unordered(text == self.wanted),
            };
        }
        let by_time =
            self.time.and_then(|it| Some(DateTime::parse_from_rfc3339(text).ok()?.cmp(&it)));
        self.operator.accepts(by_time.unwrap_or_else(|| text.cmp(&self.wanted)))
    }

    fn compare_number(&self, text: &str) -> Option<Ordering> {
        self.number.as_ref().and_then(|wanted| Some(Decimal::parse(text)?.compare(wanted)))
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
    let with_seconds = || {
        let (minutes, zone) = text.split_at_checked("2026-12-22T12:00".len())?;
        DateTime::parse_from_rfc3339(&format!("{minutes}:00{zone}")).ok()
    };
    DateTime::parse_from_rfc3339(text).ok().or_else(with_seconds)
}

/// Splits at the first operator.
fn split(text: &str) -> Option<(&str, (Operator, &str))> {
    let (name, rest) = text.split_at(text.find(OPERATOR_STARTS)?);
    let after = |(sign, operator): &(&str, _)| Some((*operator, rest.strip_prefix(sign)?.trim()));
    Some((name.trim(), OPERATORS.iter().find_map(after)?))
}

fn unquote(text: &str) -> Option<String> {
    let single = || text.strip_prefix('\'')?.strip_suffix('\'').filter(|it| !it.contains('\''));
    serde_json::from_str(text).ok().or_else(|| single().map(str::to_owned))
}

/// Explains what is wrong with a search that begins like a condition, but seems to use the syntax
/// of another language.
pub(crate) fn mistake(text: &str) -> Option<&'static str> {
    let text = text.trim();
    let rest = ["key", "value", "headers", "header"].iter().find_map(|it| text.strip_prefix(it))?;
    let has_path = rest.starts_with(['.', '[']);
    let Some((name, (_, wanted))) = split(text) else {
        let has_word = rest.split(' ').nth(1).is_some_and(|word| {
            OPERATOR_WORDS.iter().any(|operator| operator.eq_ignore_ascii_case(word))
        });
        return (has_path && (has_word || rest.contains([':', '~']))).then_some(USE_OPERATORS);
    };
    if !has_path && !rest.trim_start().starts_with(OPERATOR_STARTS) {
        return None;
    }
    let bare = if unquote(wanted).is_some() { "" } else { wanted };
    let is_joint = |word: &str| ["and", "or"].iter().any(|it| it.eq_ignore_ascii_case(word));
    let is_listed = bare.split([',', ';']).skip(1).any(|it| Condition::parse(it).is_some());
    let is_joined =
        is_listed || bare.contains("&&") || bare.contains("||") || bare.split(' ').any(is_joint);
    if name.contains(['[', '(', '*']) {
        Some(USE_DOTS)
    } else if name.ends_with(['~', ':', '^']) || bare.starts_with(['=', '<', '>', '~']) {
        Some(USE_OPERATORS)
    } else {
        (is_joined && bare.contains(OPERATOR_STARTS)).then_some(USE_ONE)
    }
}

/// Returns the condition that a search such as `status=paid` or `$.total>5` may have meant.
pub(crate) fn with_part(text: &str) -> Option<String> {
    let text = text.trim().trim_start_matches(['$', '.']);
    let (name, (_, wanted)) = split(text)?;
    let is_path = name.chars().all(|it| it.is_alphanumeric() || matches!(it, '_' | '.' | '-'));
    let has_operands = !name.is_empty() && !wanted.trim_matches('=').is_empty();
    let text = ["Value.", "payload."].iter().find_map(|it| text.strip_prefix(it)).unwrap_or(text);
    (is_path && has_operands).then(|| format!("value.{text}"))
}
