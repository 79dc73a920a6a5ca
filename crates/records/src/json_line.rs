//! Formats a record as the line of JSON that `produce --input json` reads.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use serde_json::{Map, Value, json};
use tidelog_protocol::batch::record_iterator::KeyedRecord;

use crate::{Content, DecodedRecord, Field, RecordPart};

/// The length of the longest escape of one byte, such as `\u0001`.
const ESCAPED_BYTES_MAX: usize = 6;
/// What a header takes in a line apart from its name and its value.
const HEADER_OVERHEAD_BYTES: usize = 25;

/// Formats a record, without a line break. It keeps the exact bytes, in a `_base64` field if they
/// aren't UTF-8. What was decoded is added as `_decoded` and `_schema`, and the reason for a
/// failure as `_error`.
#[must_use]
pub fn json_line(
    (topic, partition): (&str, i32),
    record: &KeyedRecord,
    decoded: Option<&DecodedRecord<'_>>,
) -> String {
    let mut fields = Map::new();
    fields.insert("topic".to_owned(), json!(topic));
    fields.insert("partition".to_owned(), json!(partition));
    fields.insert("offset".to_owned(), json!(record.info.offset.0));
    fields.insert("timestamp".to_owned(), json!(record.info.timestamp_ms));
    put_bytes(&mut fields, "key", record.key.as_ref());
    put_bytes(&mut fields, "value", record.value.as_ref());
    let object = Value::Object(fields).to_string();
    let members = &object[1..object.len() - 1];
    let mut line = format!("{{\"headers\":[{}],{members}", header_items(record));
    if let Some(decoded) = decoded {
        for part in RecordPart::BOTH {
            if let Some(field) = decoded.field(part) {
                push_decoded(&mut line, part.name(), field);
            }
        }
    }
    line + "}"
}

/// Formats one header at a time, because a record may have millions.
fn header_items(record: &KeyedRecord) -> String {
    let mut items = String::new();
    for (name, value) in record.headers.iter() {
        let mut header = Map::new();
        header.insert("name".to_owned(), json!(String::from_utf8_lossy(&name)));
        put_bytes(&mut header, "value", value.as_ref());
        if !items.is_empty() {
            items.push(',');
        }
        items += &Value::Object(header).to_string();
    }
    items
}

/// Appends the members that say what a key or value was decoded to, or why it was not.
fn push_decoded(line: &mut String, name: &str, field: &Field<'_>) {
    let Some(text) = field.converted_text() else { return };
    if let Some(problem) = &field.problem {
        *line += &format!(",\"{name}_error\":{}", json!(problem));
        return;
    }
    if let Some(schema) = &field.schema {
        *line += &format!(",\"{name}_schema\":{}", json!(schema));
    }
    *line += &match field.content {
        Content::Json(_) | Content::Integer(_) => format!(",\"{name}_decoded\":{text}"),
        Content::Text(_) | Content::Hex => format!(",\"{name}_decoded\":{}", json!(text)),
    };
}

/// Returns whether a record's bytes and headers fit into a line of `bytes_max`, even if every byte
/// needs an escape. It builds nothing, and doesn't count what decoding adds.
#[must_use]
pub fn fits_json_line(record: &KeyedRecord, bytes_max: usize) -> bool {
    let escaped = |bytes: Option<&Bytes>| ESCAPED_BYTES_MAX * bytes.map_or(0, Bytes::len);
    let headers = record.headers.iter().map(|(name, value)| {
        HEADER_OVERHEAD_BYTES + escaped(Some(&name)) + escaped(value.as_ref())
    });
    let own = [escaped(record.key.as_ref()), escaped(record.value.as_ref())];
    own.into_iter().chain(headers).try_fold(bytes_max, usize::checked_sub).is_some()
}

fn put_bytes(fields: &mut Map<String, Value>, name: &str, bytes: Option<&Bytes>) {
    let Some(bytes) = bytes else {
        fields.insert(name.to_owned(), Value::Null);
        return;
    };
    match str::from_utf8(bytes) {
        Ok(text) => fields.insert(name.to_owned(), json!(text)),
        Err(_) => fields.insert(format!("{name}_base64"), json!(BASE64_STANDARD.encode(bytes))),
    };
}
