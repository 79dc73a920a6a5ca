//! Reads typed values from a JSON tree, and says why a value doesn't fit its schema.

use std::{
    fmt,
    hash::{Hash, Hasher},
    str::FromStr,
};

use base64::{Engine as _, prelude::BASE64_STANDARD};

pub(super) use crate::json_tree::{Json, Members};
use crate::{
    decimal::{Decimal, Digits},
    json, json_syntax,
    json_tree::Dialect,
};

/// How much of a value a message quotes.
const QUOTED_BYTES_MAX: usize = 40;
/// How many names a message lists.
const LISTED_MAX: usize = 12;
/// The member that names an object's type, where the schema allows several.
pub(super) const TYPE_MEMBER: &str = "@type";

/// The length up to which a float of 32 bits holds every integer.
const EXACT_DIGITS_MAX: usize = 7;

/// A key of a hash table that compares as [`Json::has_same_value`] does.
pub(super) struct ByValue<'a>(pub &'a Json);

/// Why a value doesn't fit its schema, and where.
#[derive(Debug)]
pub(super) struct SchemaMismatch {
    /// The names and indexes that lead to the value, innermost first.
    path: Vec<String>,
    why: String,
}

impl Json {
    /// Parses a record's JSON. A repeated member is an error, because one of its values would be
    /// lost.
    pub(super) fn parse(bytes: &[u8]) -> Result<Json, String> {
        Json::parse_with(bytes, false)
    }

    /// Parses a schema, in which the last of repeated members counts.
    pub(super) fn parse_schema(text: &str) -> Result<Json, String> {
        Json::parse_with(text.as_bytes(), true)
    }

    fn parse_with(bytes: &[u8], allows_repeats: bool) -> Result<Json, String> {
        // Sorted members give equal values the same encoding.
        let dialect = Dialect { spell_number: str::to_owned, allows_repeats, sorts_members: true };
        Json::from_valid(json_syntax::check(bytes, |_| {})?.text, dialect)
            .map_err(|error| error.why)
    }

    /// Returns the member with this name, if it is a string.
    pub(super) fn text_of(&self, name: &str) -> Option<&str> {
        self.get(name)?.as_str()
    }

    pub(super) fn expected(&self, what: impl fmt::Display) -> SchemaMismatch {
        SchemaMismatch::new(format!("expected {what}, not {}", self.describe()))
    }

    pub(super) fn members(&self) -> Result<&Members, SchemaMismatch> {
        self.as_object().ok_or_else(|| self.expected("an object"))
    }

    pub(super) fn items(&self) -> Result<&[Json], SchemaMismatch> {
        self.as_array().ok_or_else(|| self.expected("an array"))
    }

    pub(super) fn text(&self) -> Result<&str, SchemaMismatch> {
        self.as_str().ok_or_else(|| self.expected("a string"))
    }

    pub(super) fn boolean(&self) -> Result<bool, SchemaMismatch> {
        if let Json::Bool(value) = self { Ok(*value) } else { Err(self.expected("true or false")) }
    }

    pub(super) fn bytes(&self) -> Result<Vec<u8>, SchemaMismatch> {
        self.parsed("bytes in Base64", |text| BASE64_STANDARD.decode(text).ok())
    }

    /// Reads a string in a format, which `what` describes.
    pub(super) fn parsed<T>(
        &self,
        what: &str,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Result<T, SchemaMismatch> {
        self.as_str().and_then(parse).ok_or_else(|| self.expected(what))
    }

    pub(super) fn number(&self) -> Option<Decimal> {
        if let Json::Number(text) = self { Decimal::parse(text) } else { None }
    }

    pub(super) fn digits(&self) -> Option<Digits<'_>> {
        if let Json::Number(text) = self { Digits::parse(text) } else { None }
    }

    /// Reads a decimal from a number or a string.
    pub(super) fn decimal(&self) -> Result<Decimal, SchemaMismatch> {
        match self.number() {
            Some(number) => Ok(number),
            None => self.parsed("a decimal such as 12.50", Decimal::parse),
        }
    }

    /// Reads a number that is written without a fraction.
    pub(super) fn integer<T: FromStr>(&self) -> Result<T, SchemaMismatch> {
        self.as_number().ok_or_else(|| {
            let sign = if "-1".parse::<T>().is_ok() { "an" } else { "an unsigned" };
            self.expected(format_args!("{sign} integer of {} bits", 8 * size_of::<T>()))
        })
    }

    /// Reads a float, unless that changes a number which is written as an integer. A number with a
    /// fraction or an exponent is rounded, because no float is exactly 0.1.
    pub(super) fn float<T>(&self) -> Result<T, SchemaMismatch>
    where
        T: FromStr + Copy + Into<f64> + fmt::Display,
    {
        let nearest = self.nearest_float::<T>()?;
        if let Json::Number(text) = self
            && text.len() > EXACT_DIGITS_MAX
            && !text.contains(['.', 'e', 'E'])
            // The first is its exact value, and the second has the digits that readers print.
            && *text != format!("{nearest:.0}")
            && *text != nearest.to_string()
        {
            let bits = 8 * size_of::<T>();
            return Err(SchemaMismatch::new(format!(
                "a float of {bits} bits would round {} to {nearest}; add .0 to allow that",
                self.describe()
            )));
        }
        Ok(nearest)
    }

    pub(super) fn nearest_float<T: FromStr + Copy + Into<f64>>(&self) -> Result<T, SchemaMismatch> {
        let parsed = match self {
            Json::Number(text) => {
                text.parse().ok().filter(|number: &T| (*number).into().is_finite())
            }
            Json::String(text) if matches!(&**text, "NaN" | "Infinity" | "-Infinity") => {
                text.parse().ok()
            }
            _ => None,
        };
        parsed.ok_or_else(|| self.expected(format_args!("a number of {} bits", 8 * size_of::<T>())))
    }

    /// Compares as JSON Schema does: numbers are equal if their values are.
    pub(super) fn has_same_value(&self, other: &Json) -> bool {
        match (self, other) {
            (Json::Array(own), Json::Array(other)) => {
                own.len() == other.len()
                    && own.iter().zip(other.iter()).all(|(own, other)| own.has_same_value(other))
            }
            (Json::Object(own), Json::Object(members)) => {
                own.len() == members.len()
                    && own.iter().all(|(name, own)| {
                        members.get(name).is_some_and(|other| own.has_same_value(other))
                    })
            }
            _ => match (self.digits(), other.digits()) {
                (Some(own), Some(other)) => own == other,
                _ => self == other,
            },
        }
    }

    /// Names a value in a message.
    pub(super) fn describe(&self) -> String {
        let short = |text: &str| match text.floor_char_boundary(QUOTED_BYTES_MAX) {
            end if end < text.len() => format!("{}...", &text[..end]),
            _ => text.to_owned(),
        };
        match self {
            Json::Null | Json::Bool(_) => self.to_string(),
            Json::Number(text) => short(text),
            Json::String(text) => format!("\"{}\"", json::escape(&short(text))),
            Json::Array(_) => "an array".to_owned(),
            Json::Object(_) => "an object".to_owned(),
        }
    }
}

impl PartialEq for ByValue<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.0.has_same_value(other.0)
    }
}

impl Eq for ByValue<'_> {}

impl Hash for ByValue<'_> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        std::mem::discriminant(self.0).hash(state);
        match self.0 {
            Json::Null => {}
            Json::Bool(value) => value.hash(state),
            Json::Number(text) => Digits::parse(text).ok_or(text).hash(state),
            Json::String(text) => text.hash(state),
            Json::Array(items) => {
                items.len().hash(state);
                items.iter().for_each(|item| ByValue(item).hash(state));
            }
            // `Json::parse` has sorted the members.
            Json::Object(members) => {
                members.len().hash(state);
                members.iter().for_each(|(name, value)| (name, ByValue(value)).hash(state));
            }
        }
    }
}

impl SchemaMismatch {
    pub fn new(why: impl Into<String>) -> SchemaMismatch {
        SchemaMismatch { path: Vec::new(), why: why.into() }
    }

    pub fn missing(field: &str) -> SchemaMismatch {
        SchemaMismatch::new("it is required, but missing").within(field)
    }

    pub fn unknown(
        field: &str,
        known: impl IntoIterator<Item = impl fmt::Display>,
    ) -> SchemaMismatch {
        SchemaMismatch::new(format!("the schema has no such field, only {}", list(known)))
            .within(field)
    }

    /// Adds the name or index under which the value was found.
    pub fn within(mut self, name: impl ToString) -> SchemaMismatch {
        self.path.push(name.to_string());
        self
    }

    /// Returns how deep in the value the mismatch is.
    pub fn depth(&self) -> usize {
        self.path.len()
    }
}

impl From<SchemaMismatch> for String {
    fn from(SchemaMismatch { mut path, why }: SchemaMismatch) -> String {
        path.reverse();
        if path.is_empty() { why } else { format!("field {}: {why}", path.join(".")) }
    }
}

/// Lists the first names, separated by commas.
pub(super) fn list(names: impl IntoIterator<Item = impl fmt::Display>) -> String {
    let mut names =
        Vec::from_iter(names.into_iter().take(LISTED_MAX + 1).map(|name| name.to_string()));
    if names.len() > LISTED_MAX {
        names[LISTED_MAX] = "...".to_owned();
    }
    if names.is_empty() { "none".to_owned() } else { names.join(", ") }
}
