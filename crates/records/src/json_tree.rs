//! A JSON tree that keeps the order of members and the digits of numbers, and prints as Java does.
//!
//! `serde_json` keeps either only with a feature that would change every crate's output.

use std::{
    borrow::Cow,
    fmt::{self, Write as _},
    rc::Rc,
    str::FromStr,
};

use indexmap::IndexMap;

use crate::json::{DEPTH_MAX, tokens, unquote};

/// A JSON value. Cloning it copies no members or items. For equality, the spelling of numbers
/// counts, and the order of members doesn't.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Json {
    /// `null`.
    Null,
    /// `true` or `false`.
    Bool(bool),
    /// A number, as [`Dialect::spell_number`] has spelled it.
    Number(String),
    /// A string, without its escapes.
    String(String),
    /// An array.
    Array(Rc<[Json]>),
    /// An object.
    Object(Rc<Members>),
}

/// The members of an object, in order.
pub type Members = IndexMap<String, Json>;

/// The choices that JSON leaves to its reader.
#[derive(Debug, Clone, Copy)]
pub struct Dialect {
    /// Spells a number that has a fraction or an exponent.
    pub spell_number: fn(&str) -> String,
    /// Whether the last of repeated members counts. Otherwise they are an error.
    pub allows_repeats: bool,
    /// Whether members are sorted by name, and not in the order of the text.
    pub sorts_members: bool,
}

/// Why valid JSON has no tree.
#[derive(Debug)]
pub struct TreeError {
    /// The position of the last byte that was read.
    pub position: usize,
    /// A message for the user.
    pub why: String,
}

struct TreeBuilder<'a> {
    text: &'a str,
    position: usize,
    dialect: Dialect,
}

impl Json {
    /// Builds the tree of a text whose syntax the caller has checked.
    ///
    /// # Errors
    /// At too deep nesting, half a surrogate pair, or a repeated member that the dialect forbids.
    pub fn from_valid(text: &str, dialect: Dialect) -> Result<Json, TreeError> {
        let mut builder = TreeBuilder { text, position: 0, dialect };
        let first = builder.token();
        builder.value(first, 0)
    }

    /// Returns an object's member.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Json> {
        self.as_object()?.get(name)
    }

    /// Returns the names and values of an object. Any other value has none.
    pub fn each_member(&self) -> impl Iterator<Item = (&String, &Json)> {
        self.as_object().into_iter().flatten()
    }

    /// Returns the members of an object.
    #[must_use]
    pub fn as_object(&self) -> Option<&Members> {
        if let Json::Object(members) = self { Some(members) } else { None }
    }

    /// Returns the items of an array.
    #[must_use]
    pub fn as_array(&self) -> Option<&[Json]> {
        if let Json::Array(items) = self { Some(items) } else { None }
    }

    /// Returns the text of a string.
    #[must_use]
    pub fn as_str(&self) -> Option<&str> {
        if let Json::String(text) = self { Some(text) } else { None }
    }

    /// Returns a number that `T` can hold.
    #[must_use]
    pub fn as_number<T: FromStr>(&self) -> Option<T> {
        if let Json::Number(text) = self { text.parse().ok() } else { None }
    }

    /// Returns the items of an array that has only strings.
    #[must_use]
    pub fn as_strings(&self) -> Option<Vec<String>> {
        self.as_array()?.iter().map(|item| item.as_str().map(str::to_owned)).collect()
    }

    /// Returns a copy in which the members of every object are sorted.
    #[must_use]
    pub fn sorted(&self) -> Json {
        match self {
            Json::Array(items) => Json::Array(items.iter().map(Json::sorted).collect()),
            Json::Object(members) => {
                let sorted = members.iter().map(|(name, value)| (name.clone(), value.sorted()));
                let mut sorted = Members::from_iter(sorted);
                sorted.sort_keys();
                Json::Object(sorted.into())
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
        let is_skipped = |byte: &u8| matches!(byte, b',' | b':') || byte.is_ascii_whitespace();
        self.position +=
            self.text.as_bytes()[self.position..].iter().copied().take_while(is_skipped).count();
        let token = tokens(&self.text[self.position..]).next();
        let token = token.expect("valid JSON must close each of its brackets");
        self.position += token.len();
        token
    }

    /// Returns the next token, unless it is the bracket `close`.
    fn token_before(&mut self, close: &str) -> Option<&'a str> {
        let token = self.token();
        (token != close).then_some(token)
    }

    fn value(&mut self, first: &str, depth: usize) -> Result<Json, TreeError> {
        Ok(match first {
            "{" | "[" if depth == DEPTH_MAX => {
                return Err(
                    self.error(format!("the JSON is nested deeper than {DEPTH_MAX} levels"))
                );
            }
            "{" => Json::Object(self.members(depth)?.into()),
            "[" => {
                let mut items = Vec::new();
                while let Some(first) = self.token_before("]") {
                    items.push(self.value(first, depth + 1)?);
                }
                Json::Array(items.into())
            }
            "null" => Json::Null,
            "true" | "false" => Json::Bool(first == "true"),
            _ if first.starts_with('"') => Json::String(self.string(first)?),
            _ if first.contains(['.', 'e', 'E']) => {
                Json::Number((self.dialect.spell_number)(first))
            }
            _ => Json::Number(first.to_owned()),
        })
    }

    fn members(&mut self, depth: usize) -> Result<Members, TreeError> {
        // Most records then need no second allocation. Nested objects may be many.
        let mut members = Members::with_capacity(if depth == 0 { 14 } else { 0 });
        while let Some(quoted) = self.token_before("}") {
            let name = self.string(quoted)?;
            let first = self.token();
            let replaced = members.insert(name, self.value(first, depth + 1)?);
            if replaced.is_some() && !self.dialect.allows_repeats {
                return Err(self.error(format!("an object has the field {quoted} twice")));
            }
        }
        if self.dialect.sorts_members {
            members.sort_unstable_keys();
        }
        Ok(members)
    }

    fn string(&self, token: &str) -> Result<String, TreeError> {
        let invalid = || self.error("a string has half a surrogate pair".to_owned());
        unquote(token).map(Cow::into_owned).ok_or_else(invalid)
    }

    fn error(&self, why: String) -> TreeError {
        TreeError { position: self.position - 1, why }
    }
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
