//! Copies the beginning of a decoded record, as a page shows it.

use serde_json::{Value, json};
use tidelog_admin::session::TransactionMark;
use tidelog_records::{
    Content, DecodedRecord, Field, FieldSchema, Format, RecordPart, SchemaId, hex, json::indent,
};

/// What a header counts against the limit apart from its bytes, so that empty ones count too.
const HEADER_OVERHEAD_BYTES: usize = 128;

/// What is shown of a record. It keeps no fetched batch in memory.
pub(super) struct RecordExcerpt {
    timestamp_ms: i64,
    mark: Option<TransactionMark>,
    key: Option<Excerpt>,
    value: Option<Excerpt>,
    headers: Vec<(Excerpt, Option<Excerpt>)>,
    headers_omitted: usize,
}

/// The beginning of a field. It is formatted only if its record stays on the page.
struct Excerpt {
    format: &'static str,
    start: Vec<u8>,
    is_truncated: bool,
    /// The field's size before decoding.
    bytes: usize,
    schema: Option<FieldSchema>,
    problem: Option<String>,
}

impl RecordExcerpt {
    /// Copies up to `bytes_max` of the key, of the value, and of all headers together.
    pub fn new(
        record: &DecodedRecord<'_>,
        mark: Option<TransactionMark>,
        bytes_max: usize,
    ) -> RecordExcerpt {
        let (mut headers, mut rest, mut left) = (Vec::new(), record.raw.headers.iter(), bytes_max);
        while left > 0
            && let Some((name, value)) = rest.next()
        {
            let size = name.len() + value.as_deref().map_or(0, <[u8]>::len);
            let excerpt = |bytes: &[u8]| Excerpt::new(&Field::new(bytes, Format::Auto), left);
            headers.push((excerpt(&name), value.as_deref().map(excerpt)));
            left = left.saturating_sub(HEADER_OVERHEAD_BYTES + size);
        }
        RecordExcerpt {
            timestamp_ms: record.raw.info.timestamp_ms,
            mark,
            key: record.key.as_ref().map(|key| Excerpt::new(key, bytes_max)),
            value: record.value.as_ref().map(|value| Excerpt::new(value, bytes_max)),
            headers,
            headers_omitted: rest.count(),
        }
    }

    /// Returns the schema ids of the key and the value, where they have one.
    pub fn schemas(&self) -> Vec<(RecordPart, SchemaId)> {
        let fields = RecordPart::BOTH.into_iter().zip([&self.key, &self.value]);
        fields.filter_map(|(part, it)| Some((part, it.as_ref()?.schema.as_ref()?.id))).collect()
    }

    pub fn to_json(&self, partition: i32, offset: i64) -> Value {
        let field = |field: &Option<Excerpt>| field.as_ref().map(Excerpt::to_json);
        let headers = self.headers.iter();
        let headers = headers.map(|it| json!({ "name": it.0.to_json(), "value": field(&it.1) }));
        let transaction = self.mark.map(|mark| match mark {
            TransactionMark::Aborted => "aborted",
            TransactionMark::Uncommitted => "uncommitted",
        });
        json!({
            "partition": partition,
            "offset": offset,
            "timestamp": self.timestamp_ms,
            "transaction": transaction,
            "key": field(&self.key),
            "value": field(&self.value),
            "headers": Value::from_iter(headers),
            "headers_omitted": self.headers_omitted,
        })
    }
}

impl Excerpt {
    fn new(field: &Field<'_>, bytes_max: usize) -> Excerpt {
        let number;
        let (format, whole, end) = match &field.content {
            Content::Text(text) => ("text", text.as_bytes(), text.floor_char_boundary(bytes_max)),
            Content::Json(json) => ("json", json.as_bytes(), json.floor_char_boundary(bytes_max)),
            Content::Hex => ("hex", field.bytes, field.bytes.len().min(bytes_max)),
            Content::Integer(value) => {
                number = value.to_string();
                ("integer", number.as_bytes(), number.len())
            }
        };
        Excerpt {
            format,
            start: whole[..end].to_vec(),
            is_truncated: end < whole.len(),
            bytes: field.bytes.len(),
            schema: field.schema.clone(),
            problem: field.problem.clone(),
        }
    }

    fn to_json(&self) -> Value {
        let text = match self.format {
            "hex" => hex(&self.start),
            "json" => indent(&String::from_utf8_lossy(&self.start)),
            _ => String::from_utf8_lossy(&self.start).into_owned(),
        };
        json!({
            "format": self.format,
            "text": text,
            "bytes": self.bytes,
            "truncated": self.is_truncated,
            "schema_type": self.schema.as_ref().and_then(|schema| schema.format),
            "schema": self.schema,
            "problem": self.problem,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_field_keeps_its_format_and_whole_characters() {
        for (bytes, bytes_max, format, text) in [
            (&b"\0\0\0\x07"[..], 3, "hex", "00 00 00"),
            ("aü".as_bytes(), 2, "text", "a"),
            (b"{\"a\" : \"long\"}", 8, "json", "{\n  \"a\": \"lo"),
        ] {
            let shown = Excerpt::new(&Field::new(bytes, Format::Auto), bytes_max).to_json();
            assert_eq!([&shown["format"], &shown["text"]], [format, text]);
            assert_eq!(shown["truncated"], true);
        }
    }
}
