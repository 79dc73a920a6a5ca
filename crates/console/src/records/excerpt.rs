//! Copies the beginning of a record, and formats it as text, JSON or hex.

use std::fmt::Write as _;

use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tidelog_protocol::record_iterator::KeyedRecord;

/// What a header counts against the limit apart from its bytes, so that empty ones count too.
const HEADER_OVERHEAD_BYTES: usize = 128;
/// JSON is indented no deeper than this, or its size could grow quadratically.
const INDENT_MAX: usize = 12;
/// Text has at most one control character in this many bytes.
const BYTES_PER_CONTROL_MIN: usize = 4;

/// What is shown of a record. It keeps no fetched batch in memory.
pub(super) struct RecordExcerpt {
    timestamp_ms: i64,
    key: Option<Excerpt>,
    value: Option<Excerpt>,
    headers: Vec<(Excerpt, Option<Excerpt>)>,
    headers_omitted: usize,
}

/// The beginning of a byte string, and its whole length.
struct Excerpt {
    start: Vec<u8>,
    length: usize,
}

impl RecordExcerpt {
    /// Copies up to `bytes_max` of the key, of the value, and of all headers together.
    pub fn new(record: &KeyedRecord, bytes_max: usize) -> RecordExcerpt {
        let (mut headers, mut rest, mut left) = (Vec::new(), record.headers.iter(), bytes_max);
        while left > 0
            && let Some((name, value)) = rest.next()
        {
            let size = name.len() + value.as_deref().map_or(0, <[u8]>::len);
            headers.push((Excerpt::new(&name, left), value.map(|it| Excerpt::new(&it, left))));
            left = left.saturating_sub(HEADER_OVERHEAD_BYTES + size);
        }
        RecordExcerpt {
            timestamp_ms: record.info.timestamp_ms,
            key: record.key.as_ref().map(|key| Excerpt::new(key, bytes_max)),
            value: record.value.as_ref().map(|value| Excerpt::new(value, bytes_max)),
            headers,
            headers_omitted: rest.count(),
        }
    }

    pub fn to_json(&self, partition: i32, offset: i64) -> Value {
        let field = |field: &Option<Excerpt>| field.as_ref().map(Excerpt::to_json);
        let headers = self.headers.iter();
        let headers = headers.map(|it| json!({ "name": it.0.to_json(), "value": field(&it.1) }));
        json!({
            "partition": partition,
            "offset": offset,
            "timestamp": self.timestamp_ms,
            "key": field(&self.key),
            "value": field(&self.value),
            "headers": Value::from_iter(headers),
            "headers_omitted": self.headers_omitted,
        })
    }
}

impl Excerpt {
    fn new(bytes: &[u8], bytes_max: usize) -> Excerpt {
        Excerpt { start: bytes[..bytes.len().min(bytes_max)].to_vec(), length: bytes.len() }
    }

    fn is_truncated(&self) -> bool {
        self.start.len() < self.length
    }

    fn to_json(&self) -> Value {
        let (format, text) = match self.as_text() {
            Some(text) if self.is_json(text) => ("json", indent(text)),
            Some(text) => ("text", text.to_owned()),
            None => ("hex", hex(&self.start)),
        };
        let (bytes, truncated) = (self.length, self.is_truncated());
        json!({ "format": format, "text": text, "bytes": bytes, "truncated": truncated })
    }

    /// Returns `None` for invalid UTF-8, and for binary data that happens to be valid.
    fn as_text(&self) -> Option<&str> {
        let text = match str::from_utf8(&self.start) {
            Err(error) if self.is_truncated() && error.error_len().is_none() => {
                str::from_utf8(&self.start[..error.valid_up_to()]).ok()?
            }
            decoded => decoded.ok()?,
        };
        let controls = text.bytes().filter(|it| it.is_ascii_control() && !it.is_ascii_whitespace());
        (controls.count() * BYTES_PER_CONTROL_MIN <= text.len()).then_some(text)
    }

    fn is_json(&self, text: &str) -> bool {
        text.trim_start().starts_with(['{', '['])
            && match serde_json::from_str::<IgnoredAny>(text) {
                Ok(_) => true,
                Err(error) => error.is_eof() && self.is_truncated(),
            }
    }
}

/// Indents JSON or its beginning. Parsing it would reorder keys and round large numbers.
fn indent(json: &str) -> String {
    let (mut indented, mut depth) = (String::new(), 0_usize);
    let (mut is_in_string, mut is_escaped) = (false, false);
    for letter in json.chars() {
        if is_in_string {
            is_in_string = is_escaped || letter != '"';
            is_escaped = !is_escaped && letter == '\\';
        } else if letter.is_ascii_whitespace() {
            continue;
        } else {
            let (has_opened, closes) =
                (indented.ends_with(['{', '[']), matches!(letter, '}' | ']'));
            depth = (depth + usize::from(has_opened)).saturating_sub(closes.into());
            if has_opened != closes || indented.ends_with(',') {
                indented.push('\n');
                indented += &"  ".repeat(depth.min(INDENT_MAX));
            } else if indented.ends_with(':') {
                indented.push(' ');
            }
            is_in_string = letter == '"';
        }
        indented.push(letter);
    }
    indented
}

fn hex(bytes: &[u8]) -> String {
    let mut text = String::new();
    for byte in bytes {
        let _ = write!(text, "{byte:02x} ");
    }
    text.trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_shown_as_text_json_or_hex() {
        for (bytes, bytes_max, format, text) in [
            (&b""[..], 99, "text", ""),
            (b"a\x1b[0m", 99, "text", "a\x1b[0m"),
            (b"\0\0\0\x07", 99, "hex", "00 00 00 07"),
            (b"a\xc3", 99, "hex", "61 c3"),
            ("aü".as_bytes(), 2, "text", "a"),
            (b"{\"a\":", 99, "text", "{\"a\":"),
            (b"{\"a\":\"long\"}", 8, "json", "{\n  \"a\": \"lo"),
            (
                br#"{"b" :[], "a":"\",{ \\"}"#,
                99,
                "json",
                "{\n  \"b\": [],\n  \"a\": \"\\\",{ \\\\\"\n}",
            ),
            (b"[[1.00000000000000001]]", 99, "json", "[\n  [\n    1.00000000000000001\n  ]\n]"),
        ] {
            let shown = Excerpt::new(bytes, bytes_max).to_json();
            assert_eq!([&shown["format"], &shown["text"]], [format, text]);
        }
    }
}
