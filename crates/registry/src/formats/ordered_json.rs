//! A JSON tree that keeps the order of members and the digits of numbers, and prints as Java does.
//!
//! `serde_json` keeps the order only with a feature that would change every crate's output.

use std::fmt::{self, Write as _};

use indexmap::IndexMap;
use serde::de::IgnoredAny;
use tidelog_records::json::tokens;

use super::DEPTH_MAX;

/// A JSON value. The order of members doesn't count for equality.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Json {
    Null,
    Bool(bool),
    Number(String),
    String(String),
    Array(Vec<Json>),
    Object(Members),
}

pub(super) type Members = IndexMap<String, Json>;

/// Spells a number that has a fraction or an exponent.
type NumberFormat = fn(&str) -> String;

/// Builds the tree of a text that is valid JSON.
struct TreeBuilder<'a> {
    text: &'a str,
    position: usize,
    format: NumberFormat,
}

impl Json {
    /// Parses a text. The last of repeated members counts.
    pub fn parse(text: &str, format: NumberFormat) -> Result<Json, String> {
        serde_json::from_str::<IgnoredAny>(text).map_err(|why| format!("invalid JSON: {why}"))?;
        let mut builder = TreeBuilder { text, position: 0, format };
        let first = builder.token();
        builder.value(first, 0)
    }

    pub fn get(&self, name: &str) -> Option<&Json> {
        self.members()?.get(name)
    }

    pub fn members(&self) -> Option<&Members> {
        if let Json::Object(members) = self { Some(members) } else { None }
    }

    /// Returns the names and values of an object. Any other value has none.
    pub fn each_member(&self) -> impl Iterator<Item = (&String, &Json)> {
        self.members().into_iter().flatten()
    }

    pub fn items(&self) -> Option<&[Json]> {
        if let Json::Array(items) = self { Some(items) } else { None }
    }

    pub fn text(&self) -> Option<&str> {
        if let Json::String(text) = self { Some(text) } else { None }
    }

    pub fn number<T: std::str::FromStr>(&self) -> Option<T> {
        if let Json::Number(text) = self { text.parse().ok() } else { None }
    }

    /// Returns the items of an array that has only strings.
    pub fn texts(&self) -> Option<Vec<String>> {
        self.items()?.iter().map(|item| item.text().map(str::to_owned)).collect()
    }

    /// Returns a copy in which the members of every object are sorted.
    pub fn sorted(&self) -> Json {
        match self {
            Json::Array(items) => Json::Array(items.iter().map(Json::sorted).collect()),
            Json::Object(members) => {
                let sorted = members.iter().map(|(name, value)| (name.clone(), value.sorted()));
                let mut sorted = Members::from_iter(sorted);
                sorted.sort_keys();
                Json::Object(sorted)
            }
            scalar => scalar.clone(),
        }
    }
}

impl From<&str> for Json {
    fn from(text: &str) -> Json {
        Json::String(text.to_owned())
    }
}

impl<'a> TreeBuilder<'a> {
    /// Returns the next value or bracket.
    fn token(&mut self) -> &'a str {
        for token in tokens(&self.text[self.position..]) {
            self.position += token.len();
            if !matches!(token.trim_ascii(), "" | "," | ":") {
                return token;
            }
        }
        unreachable!("valid JSON closes each of its brackets")
    }

    /// Returns the next token, unless it is the bracket `close`.
    fn token_before(&mut self, close: &str) -> Option<&'a str> {
        let token = self.token();
        (token != close).then_some(token)
    }

    fn value(&mut self, first: &str, depth: usize) -> Result<Json, String> {
        Ok(match first {
            "{" | "[" if depth == DEPTH_MAX => {
                return Err(self.error(&format!("it is nested deeper than {DEPTH_MAX} levels")));
            }
            "{" => {
                let mut members = Members::new();
                while let Some(name) = self.token_before("}") {
                    let name = self.string(name)?;
                    let first = self.token();
                    members.insert(name, self.value(first, depth + 1)?);
                }
                Json::Object(members)
            }
            "[" => {
                let mut items = Vec::new();
                while let Some(first) = self.token_before("]") {
                    items.push(self.value(first, depth + 1)?);
                }
                Json::Array(items)
            }
            "null" => Json::Null,
            "true" | "false" => Json::Bool(first == "true"),
            _ if first.starts_with('"') => Json::String(self.string(first)?),
            _ if first.contains(['.', 'e', 'E']) => Json::Number((self.format)(first)),
            _ => Json::Number(first.to_owned()),
        })
    }

    fn string(&self, token: &str) -> Result<String, String> {
        serde_json::from_str(token).map_err(|_| self.error("a string has half a surrogate pair"))
    }

    fn error(&self, why: &str) -> String {
        format!("{}: {why}", line_and_column(self.text, self.position - 1))
    }
}

/// Names the place of the byte at `position`.
pub(super) fn line_and_column(text: &str, position: usize) -> String {
    let lines = text[..text.floor_char_boundary(position)].split('\n');
    let column = lines.clone().next_back().map_or(0, |line| line.chars().count());
    format!("line {}, column {}", lines.count(), column + 1)
}

/// Spells a number as Java's `Double.toString` does.
pub(super) fn as_double(number: &str) -> String {
    let value = match number.parse::<f64>() {
        Ok(value) if value.is_finite() => value,
        _ => return number.to_owned(),
    };
    if value == 0.0 || (1e-3..1e7).contains(&value.abs()) {
        return format!("{value:?}");
    }
    let scientific = format!("{value:E}");
    if scientific.contains('.') { scientific } else { scientific.replace('E', ".0E") }
}

/// Spells a number as Java's `BigDecimal.toString` does.
pub(super) fn as_decimal(number: &str) -> String {
    let (sign, unsigned) = number.split_at(usize::from(number.starts_with('-')));
    let (mantissa, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let Ok(exponent) = exponent.parse::<i32>() else { return number.to_owned() };
    let digits = [whole, fraction].concat();
    // Zero keeps one digit.
    let first_significant = digits.find(|digit| digit != '0').unwrap_or(digits.len() - 1);
    let digits = &digits[first_significant..];
    // The number is `digits` / 10^`scale`, and its first digit counts 10^`magnitude`.
    let scale = fraction.len() as i64 - i64::from(exponent);
    let magnitude = digits.len() as i64 - 1 - scale;
    let with_point = |digits: &str, point: usize| match digits.split_at(point) {
        (whole, "") => format!("{sign}{whole}"),
        (whole, fraction) => format!("{sign}{whole}.{fraction}"),
    };
    if scale < 0 || magnitude < -6 {
        return format!("{}E{magnitude:+}", with_point(digits, 1));
    }
    let leading_zeros = magnitude.min(0).unsigned_abs() as usize;
    let padded = "0".repeat(leading_zeros) + digits;
    with_point(&padded, padded.len() - scale as usize)
}

impl fmt::Display for Json {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let comma = |index| if index == 0 { "" } else { "," };
        match self {
            Json::Null => f.write_str("null"),
            Json::Bool(value) => value.fmt(f),
            Json::Number(text) => f.write_str(text),
            Json::String(text) => write_string(f, text),
            Json::Array(items) => {
                f.write_char('[')?;
                for (index, item) in items.iter().enumerate() {
                    write!(f, "{}{item}", comma(index))?;
                }
                f.write_char(']')
            }
            Json::Object(members) => {
                f.write_char('{')?;
                for (index, (name, value)) in members.iter().enumerate() {
                    f.write_str(comma(index))?;
                    write_string(f, name)?;
                    write!(f, ":{value}")?;
                }
                f.write_char('}')
            }
        }
    }
}

fn write_string(f: &mut fmt::Formatter<'_>, text: &str) -> fmt::Result {
    f.write_char('"')?;
    for letter in text.chars() {
        match letter {
            '"' | '\\' | '\n' | '\r' | '\t' => write!(f, "{}", letter.escape_default()),
            '\u{8}' => f.write_str("\\b"),
            '\u{c}' => f.write_str("\\f"),
            ..' ' => write!(f, "\\u{:04X}", u32::from(letter)),
            _ => f.write_char(letter),
        }?;
    }
    f.write_char('"')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_spelled_as_in_java() {
        for (number, double, decimal) in [
            ("1.0", "1.0", "1.0"),
            ("-1.50", "-1.5", "-1.50"),
            ("0.0", "0.0", "0.0"),
            ("1e3", "1000.0", "1E+3"),
            ("1.25e1", "12.5", "12.5"),
            ("12345678.9", "1.23456789E7", "12345678.9"),
            ("0.0001", "1.0E-4", "0.0001"),
            ("0.00000012", "1.2E-7", "1.2E-7"),
            ("1e999", "1e999", "1E+999"),
        ] {
            assert_eq!([as_double(number), as_decimal(number)], [double, decimal]);
        }
    }
}
