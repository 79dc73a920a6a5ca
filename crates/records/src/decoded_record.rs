//! Turns keys and values into text, JSON, integers or hex.

use std::{borrow::Cow, fmt::Write as _, str::FromStr};

use tidelog_protocol::record_iterator::KeyedRecord;

use crate::{
    child::DecodeError,
    json,
    schema_decoder::{Conversation, SchemaDecoder},
    schema_id::{Framed, SchemaId},
};

/// Text has at most one control character in this many bytes.
const BYTES_PER_CONTROL_MIN: usize = 4;
/// How many bytes are checked for control characters.
const CHECKED_BYTES_MAX: usize = 2 << 10;

/// How a key or value is read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Format {
    /// By its schema if it has one. Otherwise as JSON, text or hex, whichever fits first.
    #[default]
    Auto,
    /// As UTF-8.
    Text,
    /// As JSON, after a schema id if there is one.
    Json,
    /// As bytes.
    Hex,
    /// As a signed big-endian integer, which Kafka's serializers write.
    Integer,
}

/// The formats of keys and values.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Formats {
    /// The format of keys.
    pub key: Format,
    /// The format of values.
    pub value: Format,
}

/// A record with its readable key and value.
#[derive(Debug)]
pub struct DecodedRecord<'a> {
    /// The record as it was fetched.
    pub raw: &'a KeyedRecord,
    /// The key, unless it is null.
    pub key: Option<Field<'a>>,
    /// The value, unless it is null.
    pub value: Option<Field<'a>>,
    /// Whether the record has a schema id, and there is no registry to resolve it.
    pub lacks_registry: bool,
}

/// A readable key, value or header.
#[derive(Debug)]
pub struct Field<'a> {
    /// The bytes as they were fetched.
    pub bytes: &'a [u8],
    /// What they stand for.
    pub content: Content<'a>,
    /// The type of the schema that has decoded them, such as `Avro`.
    pub schema_type: Option<&'static str>,
    /// Why they are hex although they have a schema id or another format was chosen.
    pub problem: Option<String>,
    /// Whether the problem's cause is the registry or the decoder, so that it may pass.
    is_problem_temporary: bool,
    /// Whether a schema or the user has decided the content, so that it replaces the bytes.
    is_converted: bool,
}

/// What a field's bytes stand for.
#[derive(Debug, PartialEq, Eq)]
pub enum Content<'a> {
    /// Text.
    Text(Cow<'a, str>),
    /// JSON without whitespace, and with only the escapes that JSON requires.
    Json(Cow<'a, str>),
    /// An integer.
    Integer(i64),
    /// Nothing readable.
    Hex,
}

/// Decodes the records in their order, and passes each to `visit` with its index. Only one decoded
/// record is in memory at a time.
pub async fn decode_each(
    schemas: Option<&SchemaDecoder>,
    formats: Formats,
    records: &[KeyedRecord],
    mut visit: impl FnMut(usize, &DecodedRecord<'_>),
) {
    let framed = Vec::from_iter(records.iter().map(|record| {
        let [key, value] = Framed::of(record);
        let is_auto = |format| format == Format::Auto;
        [key.filter(|_| is_auto(formats.key)), value.filter(|_| is_auto(formats.value))]
    }));
    let queue = Vec::from_iter(framed.iter().flatten().flatten());
    let mut conversation = match schemas {
        Some(schemas) if !queue.is_empty() => Some(schemas.converse(&queue).await),
        _ => None,
    };
    for (index, (raw, [of_key, of_value])) in records.iter().zip(&framed).enumerate() {
        let lacks_registry = schemas.is_none() && (of_key.is_some() || of_value.is_some());
        let child = &mut conversation;
        let key = field(child, raw.key.as_deref(), of_key.is_some(), formats.key).await;
        let value = field(child, raw.value.as_deref(), of_value.is_some(), formats.value).await;
        visit(index, &DecodedRecord { raw, key, value, lacks_registry });
    }
}

async fn field<'a>(
    conversation: &mut Option<Conversation<'_>>,
    bytes: Option<&'a [u8]>,
    has_schema: bool,
    format: Format,
) -> Option<Field<'a>> {
    let bytes = bytes?;
    Some(match conversation {
        Some(conversation) if has_schema => match conversation.next().await {
            Ok((schema_type, json)) => Field {
                schema_type: Some(schema_type),
                ..Field::converted(bytes, Ok(Content::Json(json.into())))
            },
            Err(DecodeError::Permanent(problem)) => Field::converted(bytes, Err(problem)),
            Err(DecodeError::Temporary(problem)) => {
                Field { is_problem_temporary: true, ..Field::converted(bytes, Err(problem)) }
            }
        },
        // Binary encodings often happen to be valid UTF-8.
        None if has_schema => match Field::new(bytes, format) {
            json @ Field { content: Content::Json(_), .. } => json,
            other => Field { content: Content::Hex, ..other },
        },
        _ => Field::new(bytes, format),
    })
}

impl DecodedRecord<'_> {
    /// Returns the reasons why the key or the value could not be decoded.
    pub fn problems(&self) -> impl Iterator<Item = &str> {
        self.key.iter().chain(&self.value).filter_map(|field| field.problem.as_deref())
    }

    /// Returns why the key or the value could not be decoded, if a later attempt may succeed.
    #[must_use]
    pub fn temporary_problem(&self) -> Option<&str> {
        let field = self.key.iter().chain(&self.value).find(|field| field.is_problem_temporary)?;
        field.problem.as_deref()
    }
}

impl<'a> Field<'a> {
    /// Reads bytes without a schema.
    #[must_use]
    pub fn new(bytes: &'a [u8], format: Format) -> Field<'a> {
        let as_it_is =
            |content| Field { is_converted: false, ..Field::converted(bytes, Ok(content)) };
        match format {
            Format::Auto => as_it_is(detect(bytes)),
            Format::Text => as_it_is(Content::Text(String::from_utf8_lossy(bytes))),
            Format::Json => {
                let json = SchemaId::split(bytes).map_or(bytes, |(_, rest)| rest);
                Field::converted(bytes, json::canonical(json).map(Content::Json))
            }
            Format::Hex => Field::converted(bytes, Ok(Content::Hex)),
            Format::Integer => Field::converted(bytes, integer(bytes).map(Content::Integer)),
        }
    }

    fn converted(bytes: &'a [u8], content: Result<Content<'a>, String>) -> Field<'a> {
        let (content, problem) =
            content.map_or_else(|why| (Content::Hex, Some(why)), |it| (it, None));
        Field {
            bytes,
            content,
            schema_type: None,
            problem,
            is_problem_temporary: false,
            is_converted: true,
        }
    }

    /// Returns what a command prints in place of the bytes, if it doesn't print those.
    #[must_use]
    pub fn converted_text(&self) -> Option<Cow<'_, str>> {
        self.is_converted.then(|| match &self.content {
            Content::Text(text) | Content::Json(text) => Cow::Borrowed(&**text),
            Content::Integer(number) => number.to_string().into(),
            Content::Hex => hex(self.bytes).into(),
        })
    }
}

fn detect(bytes: &[u8]) -> Content<'_> {
    if let Some(b'{' | b'[') = bytes.trim_ascii_start().first()
        && let Ok(json) = json::canonical(bytes)
    {
        return Content::Json(json);
    }
    let start = &bytes[..bytes.len().min(CHECKED_BYTES_MAX)];
    let controls = start.iter().filter(|it| it.is_ascii_control() && !it.is_ascii_whitespace());
    if bytes.starts_with(&[0]) || controls.count() * BYTES_PER_CONTROL_MIN > start.len() {
        return Content::Hex;
    }
    str::from_utf8(bytes).map_or(Content::Hex, |text| Content::Text(text.into()))
}

fn integer(bytes: &[u8]) -> Result<i64, String> {
    match bytes {
        [first, rest @ ..] if matches!(bytes.len(), 1 | 2 | 4 | 8) => {
            let high = i64::from(first.cast_signed());
            Ok(rest.iter().fold(high, |number, byte| (number << 8) | i64::from(*byte)))
        }
        _ => Err(format!("an integer has 1, 2, 4 or 8 bytes, not {}", bytes.len())),
    }
}

/// Formats bytes as `00 1f ff`.
#[must_use]
pub fn hex(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(3 * bytes.len());
    for byte in bytes {
        let _ = write!(text, "{byte:02x} ");
    }
    text.pop();
    text
}

impl Format {
    /// Every format, with the name that users choose it by.
    pub const ALL: [(&str, Format); 5] = [
        ("auto", Format::Auto),
        ("text", Format::Text),
        ("json", Format::Json),
        ("hex", Format::Hex),
        ("integer", Format::Integer),
    ];
}

impl FromStr for Format {
    type Err = String;

    fn from_str(text: &str) -> Result<Format, String> {
        let found = Format::ALL.iter().find(|(name, _)| name.eq_ignore_ascii_case(text));
        found.map(|it| it.1).ok_or_else(|| "expected auto, text, json, hex or integer".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_read_in_the_chosen_format_or_else_are_hex() {
        let text = |text: &'static str| Content::Text(text.into());
        let json = |text: &'static str| Content::Json(text.into());
        for (bytes, format, content, has_problem) in [
            (&b""[..], Format::Auto, text(""), false),
            (b"a\x1b[0m", Format::Auto, text("a\x1b[0m"), false),
            (b"\0\0\0\0\x07a long text in a binary encoding", Format::Auto, Content::Hex, false),
            (b"a\xc3", Format::Auto, Content::Hex, false),
            (b"{\"a\":", Format::Auto, text("{\"a\":"), false),
            (b" [1, 2]", Format::Auto, json("[1,2]"), false),
            (b"a\xc3", Format::Text, text("a\u{fffd}"), false),
            (b"\0\0\0\0\x07\"a\"", Format::Json, json("\"a\""), false),
            (b"{\"a\":", Format::Json, Content::Hex, true),
            (b"a", Format::Hex, Content::Hex, false),
            (b"\xff\xfe", Format::Integer, Content::Integer(-2), false),
            (
                b"\x7f\xff\xff\xff\xff\xff\xff\xff",
                Format::Integer,
                Content::Integer(i64::MAX),
                false,
            ),
            (b"abc", Format::Integer, Content::Hex, true),
        ] {
            let field = Field::new(bytes, format);
            assert_eq!(
                (field.content, field.problem.is_some()),
                (content, has_problem),
                "{bytes:?}"
            );
        }
    }
}
