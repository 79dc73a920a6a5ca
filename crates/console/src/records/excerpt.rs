//! Copies the beginning of a decoded record, as a page shows it.

use serde::{Serialize, Serializer};
use tidelog_admin::consume::partition_buffer::TransactionMark;
use tidelog_records::{Content, DecodedRecord, Field, FieldSchema, Format, RecordPart, hex, json};

/// What a header counts against the limit apart from its bytes, so that empty ones count too.
const HEADER_OVERHEAD_BYTES: usize = 128;

/// What is shown of a record. It keeps no fetched batch in memory.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct RecordExcerpt {
    pub partition: i32,
    pub offset: i64,
    #[serde(rename = "timestamp")]
    pub timestamp_ms: i64,
    pub transaction: Option<Transaction>,
    pub key: Option<Excerpt>,
    pub value: Option<Excerpt>,
    pub headers: Vec<HeaderExcerpt>,
    pub headers_omitted: usize,
}

/// Why `read_committed` would hide a record.
#[derive(Debug, Clone, Copy, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Transaction {
    Aborted,
    Uncommitted,
}

#[derive(Debug, Clone, Serialize)]
pub(crate) struct HeaderExcerpt {
    pub name: Excerpt,
    pub value: Option<Excerpt>,
}

/// The beginning of a field.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Excerpt {
    #[serde(flatten)]
    pub start: FieldStart,
    /// The text of a whole JSON value as it is stored, or as its schema has decoded it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stored_text: Option<String>,
    #[serde(rename = "truncated")]
    pub is_truncated: bool,
    /// The field's size before decoding.
    pub bytes: usize,
    pub schema_type: Option<&'static str>,
    pub schema: Option<FieldSchema>,
    pub problem: Option<String>,
}

/// The first bytes of a field. They are formatted only if their record stays on the page.
#[derive(Debug, Clone, Serialize)]
#[serde(tag = "format", content = "text", rename_all = "lowercase")]
pub(crate) enum FieldStart {
    Text(String),
    #[serde(serialize_with = "indented")]
    Json(String),
    Integer(String),
    #[serde(serialize_with = "as_hex")]
    Hex(Vec<u8>),
}

impl RecordExcerpt {
    /// Copies up to `bytes_max` of the key, of the value, and of all headers together.
    pub fn new(
        record: &DecodedRecord<'_>,
        partition: i32,
        mark: Option<TransactionMark>,
        bytes_max: usize,
    ) -> RecordExcerpt {
        let (mut headers, mut rest, mut left) = (Vec::new(), record.raw.headers.iter(), bytes_max);
        while left > 0
            && let Some((name, value)) = rest.next()
        {
            let size = name.len() + value.as_deref().map_or(0, <[u8]>::len);
            let excerpt = |bytes: &[u8]| Excerpt::new(&Field::new(bytes, Format::Auto), left);
            let value = value.as_deref().map(excerpt);
            headers.push(HeaderExcerpt { name: excerpt(&name), value });
            left = left.saturating_sub(HEADER_OVERHEAD_BYTES + size);
        }
        RecordExcerpt {
            partition,
            offset: record.raw.info.offset.0,
            timestamp_ms: record.raw.info.timestamp_ms,
            transaction: mark.map(|mark| match mark {
                TransactionMark::Aborted => Transaction::Aborted,
                TransactionMark::Uncommitted => Transaction::Uncommitted,
            }),
            key: record.key.as_ref().map(|key| Excerpt::new(key, bytes_max)),
            value: record.value.as_ref().map(|value| Excerpt::new(value, bytes_max)),
            headers,
            headers_omitted: rest.count(),
        }
    }

    /// Returns the key or the value, unless it is null.
    pub fn field(&self, part: RecordPart) -> Option<&Excerpt> {
        match part {
            RecordPart::Key => self.key.as_ref(),
            RecordPart::Value => self.value.as_ref(),
        }
    }
}

impl Excerpt {
    fn new(field: &Field<'_>, bytes_max: usize) -> Excerpt {
        let cut = |text: &str| text[..text.floor_char_boundary(bytes_max)].to_owned();
        let (start, length) = match field.content() {
            Content::Text(text) => (FieldStart::Text(cut(text)), text.len()),
            Content::Json(json) => (FieldStart::Json(cut(json)), json.len()),
            Content::Integer(value) => (FieldStart::Integer(value.to_string()), 0),
            Content::Hex => {
                let start = &field.bytes[..field.bytes.len().min(bytes_max)];
                (FieldStart::Hex(start.to_vec()), field.bytes.len())
            }
        };
        let stored_text = match field.content() {
            Content::Json(_) if length.max(field.bytes.len()) > bytes_max => None,
            Content::Json(_) if json::canonical(field.bytes).is_ok() => {
                String::from_utf8(field.bytes.to_vec()).ok()
            }
            Content::Json(decoded) => Some(decoded.to_string()),
            _ => None,
        };
        Excerpt {
            start,
            stored_text,
            is_truncated: length > bytes_max,
            bytes: field.bytes.len(),
            schema_type: field.schema.as_ref().and_then(|schema| schema.format),
            schema: field.schema.clone(),
            problem: field.problem.clone(),
        }
    }
}

impl FieldStart {
    /// Returns the text that a page shows.
    pub fn text(&self) -> String {
        match self {
            FieldStart::Text(text) | FieldStart::Integer(text) => text.clone(),
            FieldStart::Json(compact) => json::indent(compact),
            FieldStart::Hex(bytes) => hex(bytes),
        }
    }
}

fn indented<S: Serializer>(compact: &str, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&json::indent(compact))
}

fn as_hex<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&hex(bytes))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_long_field_keeps_its_format_and_whole_characters() {
        for (bytes, bytes_max, format, text) in [
            (&b"\0\0\0\x07"[..], 3, "hex", "00 00 00"),
            ("aü".as_bytes(), 2, "text", "a"),
            (b"{\"a\" : \"long\"}", 8, "json", "{\n  \"a\": \"lo"),
        ] {
            let shown = json!(Excerpt::new(&Field::new(bytes, Format::Auto), bytes_max));
            assert_eq!([&shown["format"], &shown["text"]], [format, text]);
            assert_eq!(shown["truncated"], true);
        }
    }

    #[test]
    fn json_keeps_its_stored_text() {
        let stored = "{\"a\":\r\n\"\\u00e9\"}";
        let excerpt = Excerpt::new(&Field::new(stored.as_bytes(), Format::Auto), 100);
        assert_eq!(excerpt.start.text(), "{\n  \"a\": \"é\"\n}");
        assert_eq!(excerpt.stored_text.as_deref(), Some(stored));
    }
}
