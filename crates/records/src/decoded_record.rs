//! Turns keys and values into text, JSON, integers or hex.

use std::{borrow::Cow, cell::OnceCell, str::FromStr, sync::Arc};

use serde::Serialize;
use tidelog_protocol::batch::record_iterator::KeyedRecord;

use crate::{
    job::{Action, Job, Reply},
    json,
    schema_codec::{Conversation, PlainParts, SchemaCodec},
    schema_id::{Framed, RecordPart, SchemaId},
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
    /// What they stand for. For [`Format::Auto`], it is detected when it is first needed.
    content: OnceCell<Content<'a>>,
    /// The schema that they name, if they are read by it.
    pub schema: Option<FieldSchema>,
    /// Why they are hex although they have a schema id or another format was chosen.
    pub problem: Option<String>,
    /// Whether a schema or the user has decided the content, so that it replaces the bytes.
    is_converted: bool,
}

/// The schema of a key or value. Without a registry or after a failure, only its id is known.
#[derive(Debug, Clone, Serialize)]
pub struct FieldSchema {
    /// The id.
    pub id: SchemaId,
    /// `Avro`, `Protobuf` or `JSON Schema`.
    pub format: Option<&'static str>,
    /// The full name of the Avro record or the Protobuf message.
    #[serde(rename = "type")]
    pub type_name: Option<String>,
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

/// Decodes a topic's records in their order, and passes each to `visit` with its index. Only one
/// decoded record is in memory at a time.
pub async fn decode_each(
    schemas: Option<&SchemaCodec>,
    formats: Formats,
    (topic, records): (&str, &[KeyedRecord]),
    mut visit: impl FnMut(usize, &DecodedRecord<'_>),
) {
    let subjects = RecordPart::BOTH.map(|part| part.subject(topic));
    // Each job, after the index of its record and the part that it decodes.
    let mut jobs = Vec::new();
    for (index, record) in records.iter().enumerate() {
        let framed = Framed::of(record);
        if framed.iter().any(Option::is_some) {
            let of_record = RecordPart::BOTH.into_iter().zip(jobs_of(framed, formats, &subjects));
            jobs.extend(of_record.filter_map(|(part, job)| Some((index, part, job?))));
        }
    }
    let queue = Vec::from_iter(jobs.iter().map(|(_, _, job)| job));
    let mut plain = PlainParts::default();
    let mut child = None;
    // Records without schema ids neither start the child nor wait for it.
    if let Some(schemas) = schemas
        && !queue.is_empty()
    {
        plain = schemas.plain_parts(topic).await;
        child = Some(schemas.converse(&queue).await);
    }
    // The child replies in the order of the queue.
    let mut jobs = jobs.iter().peekable();
    for (index, raw) in records.iter().enumerate() {
        let mut record = DecodedRecord {
            raw,
            key: raw.key.as_ref().map(|bytes| Field::new(bytes, formats.key)),
            value: raw.value.as_ref().map(|bytes| Field::new(bytes, formats.value)),
            lacks_registry: false,
        };
        while let Some((_, part, job)) = jobs.next_if(|(of_record, ..)| *of_record == index) {
            let (field, is_plain) = match part {
                RecordPart::Key => (&mut record.key, plain.key),
                RecordPart::Value => (&mut record.value, plain.value),
            };
            let field = field.as_mut().expect("a null key or value must have no job");
            apply_schema(field, job, is_plain, &mut child).await;
            record.lacks_registry |= field.schema.is_some() && schemas.is_none();
        }
        visit(index, &record);
    }
}

/// Reads a key or value by its schema. If there is a child, it takes the child's next reply.
/// With `is_plain`, the registry has no subject for this part of the topic's records.
async fn apply_schema(
    field: &mut Field<'_>,
    job: &Job,
    is_plain: bool,
    child: &mut Option<Conversation<'_>>,
) {
    let id = job.id.expect("a job that decodes must have a schema id");
    match child {
        Some(child) => match child.next().await {
            // The bytes only happen to begin like a schema id.
            Err(_) if is_plain => {}
            reply => *field = Field::of_reply(field.bytes, id, reply),
        },
        // Beside a value without a schema, a key of eight bytes is taken for a Java long.
        None if job.action == Action::DecodeShortKeyOfPlainValue => {}
        None => *field = Field::without_registry(field.bytes, id),
    }
}

/// Returns the jobs that decode a record's key and value.
fn jobs_of(
    framed: [Option<Framed>; 2],
    formats: Formats,
    subjects: &[Arc<str>; 2],
) -> [Option<Job>; 2] {
    let [key, value] = framed;
    let [key_subject, value_subject] = subjects;
    let key_action = match key.as_ref().is_some_and(|key| key.may_be_long) {
        true if value.is_none() => Action::DecodeShortKeyOfPlainValue,
        true => Action::DecodeShortKey,
        false => Action::Decode,
    };
    [
        job_of(key, formats.key, key_action, key_subject),
        job_of(value, formats.value, Action::Decode, value_subject),
    ]
}

fn job_of(
    framed: Option<Framed>,
    format: Format,
    action: Action,
    subject: &Arc<str>,
) -> Option<Job> {
    // A format that the user has chosen replaces the schema.
    if format != Format::Auto {
        return None;
    }
    let Framed { id, content, .. } = framed?;
    Some(Job { action, subject: Arc::clone(subject), id: Some(id), content })
}

impl<'a> DecodedRecord<'a> {
    /// Returns the key or the value, unless it is null.
    #[must_use]
    pub fn field(&self, part: RecordPart) -> Option<&Field<'a>> {
        match part {
            RecordPart::Key => self.key.as_ref(),
            RecordPart::Value => self.value.as_ref(),
        }
    }

    /// Returns the reasons why the key or the value could not be decoded.
    pub fn problems(&self) -> impl Iterator<Item = &str> {
        self.key.iter().chain(&self.value).filter_map(|field| field.problem.as_deref())
    }

    /// Returns the parts that have a schema id and are not decoded.
    pub fn undecoded(&self) -> impl Iterator<Item = (RecordPart, &Field<'a>)> {
        let fields =
            RecordPart::BOTH.into_iter().filter_map(|part| Some((part, self.field(part)?)));
        fields.filter(|(_, field)| field.schema.is_some() && *field.content() == Content::Hex)
    }
}

impl<'a> Field<'a> {
    /// Reads bytes without a schema.
    #[must_use]
    pub fn new(bytes: &'a [u8], format: Format) -> Field<'a> {
        let as_it_is =
            |content| Field { bytes, content, schema: None, problem: None, is_converted: false };
        match format {
            Format::Auto => as_it_is(OnceCell::new()),
            Format::Text => as_it_is(Content::Text(String::from_utf8_lossy(bytes)).into()),
            Format::Json => {
                let json = SchemaId::split(bytes).map_or(bytes, |(_, rest)| rest);
                Field::converted(bytes, json::canonical(json).map(Content::Json))
            }
            Format::Hex => Field::converted(bytes, Ok(Content::Hex)),
            Format::Integer => Field::converted(bytes, integer(bytes).map(Content::Integer)),
        }
    }

    fn of_reply(bytes: &'a [u8], id: SchemaId, reply: Reply) -> Field<'a> {
        let mut schema = FieldSchema { id, format: None, type_name: None };
        let content = match reply {
            // It is a Java long.
            Ok(None) => return Field::new(bytes, Format::Auto),
            Ok(Some(output)) => {
                schema.format = Some(output.schema_type.name());
                schema.type_name = Some(output.name).filter(|name| !name.is_empty());
                let json = String::from_utf8(output.body).map(|json| Content::Json(json.into()));
                json.map_err(|_| "the schema decoder process returned invalid JSON".to_owned())
            }
            Err(why) => Err(why),
        };
        Field { schema: Some(schema), ..Field::converted(bytes, content) }
    }

    fn without_registry(bytes: &'a [u8], id: SchemaId) -> Field<'a> {
        let content = match detect(bytes) {
            json @ Content::Json(_) => json,
            // Binary encodings often happen to be valid UTF-8.
            _ => Content::Hex,
        };
        let schema = Some(FieldSchema { id, format: None, type_name: None });
        Field { content: content.into(), schema, ..Field::new(bytes, Format::Auto) }
    }

    fn converted(bytes: &'a [u8], content: Result<Content<'a>, String>) -> Field<'a> {
        let (content, problem) = match content {
            Ok(content) => (content, None),
            Err(why) => (Content::Hex, Some(why)),
        };
        Field { bytes, content: content.into(), schema: None, problem, is_converted: true }
    }

    /// Returns what the bytes stand for.
    pub fn content(&self) -> &Content<'a> {
        self.content.get_or_init(|| detect(self.bytes))
    }

    /// Returns whether it is still open if the bytes are JSON, text or hex.
    pub(crate) fn is_undetected(&self) -> bool {
        self.content.get().is_none()
    }

    /// Returns what a command prints in place of the bytes, if it doesn't print those.
    #[must_use]
    pub fn converted_text(&self) -> Option<Cow<'_, str>> {
        self.is_converted.then(|| match self.content() {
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
    let controls =
        start.iter().filter(|byte| byte.is_ascii_control() && !byte.is_ascii_whitespace());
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
        let digit = |half: u8| char::from(b"0123456789abcdef"[usize::from(half)]);
        text.extend([digit(byte >> 4), digit(byte & 15), ' ']);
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
        match found {
            Some((_, format)) => Ok(*format),
            None => Err("expected auto, text, json, hex or integer".to_owned()),
        }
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
                (field.content(), field.problem.is_some()),
                (&content, has_problem),
                "{bytes:?}"
            );
        }
    }
}
