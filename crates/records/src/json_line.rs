//! Formats a record as the line of JSON that `produce --input json` reads.

use std::io::{self, Write as _};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use serde_json::{json, to_writer};
use tidelog_protocol::batch::record_iterator::KeyedRecord;

use crate::{Content, DecodedRecord, Field, RecordPart};

/// The length of the longest escape of one byte, such as `\u0001`.
const ESCAPED_BYTES_MAX: usize = 6;
/// What a header takes in a line apart from its name and its value.
const HEADER_OVERHEAD_BYTES: usize = 25;
/// About what the names and the numbers take in a line.
const LINE_OVERHEAD_BYTES: usize = 128;

/// Formats a record, without a line break. It keeps the exact bytes, in a `_base64` field if they
/// aren't UTF-8. What was decoded is added as `_decoded` and `_schema`, and the reason for a
/// failure as `_error`.
#[must_use]
pub fn json_line(
    (topic, partition): (&str, i32),
    record: &KeyedRecord,
    decoded: Option<&DecodedRecord<'_>>,
) -> String {
    let mut line = Vec::with_capacity(record.info.bytes + topic.len() + LINE_OVERHEAD_BYTES);
    let written = write_members(&mut line, (topic, partition), record);
    written.expect("writing to memory must not fail");
    let mut line = String::from_utf8(line).expect("JSON must be UTF-8");
    if let Some(decoded) = decoded {
        for part in RecordPart::BOTH {
            if let Some(field) = decoded.field(part) {
                push_decoded(&mut line, part.name(), field);
            }
        }
    }
    line + "}"
}

/// Writes the object without its closing brace. It builds no JSON values, because an export prints
/// millions of records, and a record may have millions of headers.
fn write_members(
    line: &mut Vec<u8>,
    (topic, partition): (&str, i32),
    record: &KeyedRecord,
) -> io::Result<()> {
    line.extend_from_slice(b"{\"headers\":[");
    for (index, (name, value)) in record.headers.iter().enumerate() {
        if index > 0 {
            line.push(b',');
        }
        line.extend_from_slice(b"{\"name\":");
        to_writer(&mut *line, &*String::from_utf8_lossy(&name))?;
        write_bytes(line, "value", value.as_ref())?;
        line.push(b'}');
    }
    line.push(b']');
    write_bytes(line, "key", record.key.as_ref())?;
    write!(
        line,
        ",\"offset\":{},\"partition\":{partition},\"timestamp\":{},\"topic\":",
        record.info.offset.0, record.info.timestamp_ms
    )?;
    to_writer(&mut *line, topic)?;
    write_bytes(line, "value", record.value.as_ref())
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
    *line += &match field.content() {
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

/// Writes a comma and a member.
fn write_bytes(line: &mut Vec<u8>, name: &str, bytes: Option<&Bytes>) -> io::Result<()> {
    let Some(bytes) = bytes else { return write!(line, ",\"{name}\":null") };
    match str::from_utf8(bytes) {
        Ok(text) => {
            write!(line, ",\"{name}\":")?;
            Ok(to_writer(line, text)?)
        }
        Err(_) => write!(line, ",\"{name}_base64\":\"{}\"", BASE64_STANDARD.encode(bytes)),
    }
}
