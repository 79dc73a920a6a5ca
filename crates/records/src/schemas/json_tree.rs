//! Parses JSON into a tree whose numbers keep all their digits, and reads typed values from it.

use std::{collections::BTreeMap, fmt, rc::Rc, str::FromStr};

use base64::{Engine as _, prelude::BASE64_STANDARD};

use crate::{
    decimal::Decimal,
    json::{self, DEPTH_MAX},
};

/// How much of a value a message quotes.
const QUOTED_BYTES_MAX: usize = 40;
/// How many names a message lists.
const LISTED_MAX: usize = 12;
/// The member that names an object's type, where the schema allows several.
pub(super) const TYPE_MEMBER: &str = "@type";

/// A JSON value. Cloning it copies no members or items.
#[derive(Debug, Clone)]
pub(super) enum Json {
    Null,
    Bool(bool),
    Number(String),
    String(String),
    Array(Rc<[Json]>),
    Object(Rc<Members>),
}

pub(super) type Members = BTreeMap<String, Json>;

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
    pub fn parse(bytes: &[u8]) -> Result<Json, String> {
        Json::parse_with(bytes, false)
    }

    /// Parses a schema, in which the last of repeated members counts.
    pub fn parse_schema(text: &str) -> Result<Json, String> {
        Json::parse_with(text.as_bytes(), true)
    }

    fn parse_with(bytes: &[u8], allows_repeats: bool) -> Result<Json, String> {
        let text = json::canonical(bytes)?;
        let mut rest = json::tokens(&text).filter(|token| !matches!(*token, "," | ":"));
        build(rest.next().unwrap_or_default(), &mut rest, 0, allows_repeats)
    }

    pub fn get(&self, name: &str) -> Option<&Json> {
        self.members().ok()?.get(name)
    }

    /// Returns the names and values of an object. Any other value has none.
    pub fn each_member(&self) -> impl Iterator<Item = (&String, &Json)> {
        self.members().into_iter().flatten()
    }

    /// Returns the member with this name, if it is a string.
    pub fn text_of(&self, name: &str) -> Option<&str> {
        self.get(name)?.text().ok()
    }

    pub fn expected(&self, what: impl fmt::Display) -> SchemaMismatch {
        SchemaMismatch::new(format!("expected {what}, not {self}"))
    }

    pub fn members(&self) -> Result<&Members, SchemaMismatch> {
        if let Json::Object(members) = self { Ok(members) } else { Err(self.expected("an object")) }
    }

    pub fn items(&self) -> Result<&[Json], SchemaMismatch> {
        if let Json::Array(items) = self { Ok(items) } else { Err(self.expected("an array")) }
    }

    pub fn text(&self) -> Result<&str, SchemaMismatch> {
        if let Json::String(text) = self { Ok(text) } else { Err(self.expected("a string")) }
    }

    pub fn boolean(&self) -> Result<bool, SchemaMismatch> {
        if let Json::Bool(value) = self { Ok(*value) } else { Err(self.expected("true or false")) }
    }

    pub fn bytes(&self) -> Result<Vec<u8>, SchemaMismatch> {
        self.parsed("bytes in Base64", |text| BASE64_STANDARD.decode(text).ok())
    }

    /// Reads a string in a format, which `what` describes.
    pub fn parsed<T>(
        &self,
        what: &str,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Result<T, SchemaMismatch> {
        self.text().ok().and_then(parse).ok_or_else(|| self.expected(what))
    }

    pub fn number(&self) -> Option<Decimal> {
        if let Json::Number(text) = self { Decimal::parse(text) } else { None }
    }

    /// Reads a decimal from a number or a string.
    pub fn decimal(&self) -> Result<Decimal, SchemaMismatch> {
        match self.number() {
            Some(number) => Ok(number),
            None => self.parsed("a decimal such as 12.50", Decimal::parse),
        }
    }

    /// Reads a number that is written without a fraction.
    pub fn integer<T: FromStr>(&self) -> Result<T, SchemaMismatch> {
        let parsed = if let Json::Number(text) = self { text.parse().ok() } else { None };
        parsed.ok_or_else(|| {
            let sign = if "-1".parse::<T>().is_ok() { "an" } else { "an unsigned" };
            self.expected(format_args!("{sign} integer of {} bits", 8 * size_of::<T>()))
        })
    }

    pub fn float<T: FromStr + Copy + Into<f64>>(&self) -> Result<T, SchemaMismatch> {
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
}

fn build<'a>(
    first: &str,
    rest: &mut impl Iterator<Item = &'a str>,
    depth: usize,
    allows_repeats: bool,
) -> Result<Json, String> {
    let string = |token| {
        serde_json::from_str(token).map_err(|_| "a string has half a surrogate pair".to_owned())
    };
    Ok(match first {
        "{" | "[" if depth == DEPTH_MAX => {
            return Err(format!("the JSON is nested deeper than {DEPTH_MAX} levels"));
        }
        "{" => {
            let mut members = Members::new();
            while let Some(name) = rest.next()
                && name != "}"
            {
                let value = build(rest.next().unwrap_or_default(), rest, depth + 1, allows_repeats);
                if members.insert(string(name)?, value?).is_some() && !allows_repeats {
                    return Err(format!("an object has the field {name} twice"));
                }
            }
            Json::Object(members.into())
        }
        "[" => {
            let mut items = Vec::new();
            while let Some(token) = rest.next()
                && token != "]"
            {
                items.push(build(token, rest, depth + 1, allows_repeats)?);
            }
            Json::Array(items.into())
        }
        "null" => Json::Null,
        "true" | "false" => Json::Bool(first == "true"),
        _ if first.starts_with('"') => Json::String(string(first)?),
        _ => Json::Number(first.to_owned()),
    })
}

/// Numbers are equal if their values are.
impl PartialEq for Json {
    fn eq(&self, other: &Json) -> bool {
        match (self, other) {
            (Json::Null, Json::Null) => true,
            (Json::Bool(own), Json::Bool(other)) => own == other,
            (Json::String(own), Json::String(other)) => own == other,
            (Json::Array(own), Json::Array(other)) => own == other,
            (Json::Object(own), Json::Object(other)) => own == other,
            _ => match (self.number(), other.number()) {
                (Some(own), Some(other)) => own.compare(&other).is_eq(),
                _ => false,
            },
        }
    }
}

/// Names a value in a message.
impl fmt::Display for Json {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let short = |text: &str| match text.floor_char_boundary(QUOTED_BYTES_MAX) {
            end if end < text.len() => format!("{}...", &text[..end]),
            _ => text.to_owned(),
        };
        match self {
            Json::Null => f.write_str("null"),
            Json::Bool(value) => value.fmt(f),
            Json::Number(text) => short(text).fmt(f),
            Json::String(text) => write!(f, "\"{}\"", json::escape(&short(text))),
            Json::Array(_) => f.write_str("an array"),
            Json::Object(_) => f.write_str("an object"),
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
