//! Record output formats: one value per line, a `--format` template, or JSON.

use std::io::{self, Write};

use bytes::Bytes;
use tidelog_admin::offset_argument::local_time;
use tidelog_protocol::batch::record_iterator::KeyedRecord;
use tidelog_records::{DecodedRecord, Field, json_line};

use crate::common_args::unescape;

/// The list of `--format` placeholders, for `--help` and for parse errors.
pub(crate) const PLACEHOLDERS: &str = "%s value, %k key, %h headers, %t topic, %p partition, %o \
                                 offset, %T time in ms since 1970, %d date and time, %S and %K \
                                 bytes of value and key, %% a percent sign; \\n, \\t, \\0 and \\\\";

/// The output format of a record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Format {
    Text(Vec<Token>),
    Json,
}

/// One token of a `--format` template: literal text or a placeholder.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Token {
    Text(String),
    Value,
    Key,
    Headers,
    Topic,
    Partition,
    Offset,
    TimestampMs,
    Time,
    ValueBytes,
    KeyBytes,
}

/// The topic and partition that a record was read from.
#[derive(Debug, Clone, Copy)]
pub(super) struct RecordSource<'a> {
    pub topic: &'a str,
    pub partition: i32,
}

/// Parses a `--format` template.
pub(crate) fn parse(text: &str) -> Result<Vec<Token>, String> {
    let syntax_error = || format!("expected text with {PLACEHOLDERS}");
    let mut parts = text.split('%');
    let first = parts.next().filter(|text| !text.is_empty());
    let mut tokens: Vec<Token> =
        first.into_iter().map(|text| Token::Text(text.to_owned())).collect();
    while let Some(part) = parts.next() {
        let mut letters = part.chars();
        match letters.next() {
            Some(name) => tokens.push(placeholder(name).ok_or_else(syntax_error)?),
            // `%%` is a literal percent sign, and the next part is plain text.
            None => {
                let rest = parts.next().ok_or_else(syntax_error)?;
                tokens.push(Token::Text(format!("%{rest}")));
                continue;
            }
        }
        if !letters.as_str().is_empty() {
            tokens.push(Token::Text(letters.as_str().to_owned()));
        }
    }
    for token in &mut tokens {
        if let Token::Text(text) = token {
            *text = unescape(text).ok_or_else(syntax_error)?;
        }
    }
    Ok(tokens)
}

/// Returns whether a template has a word but no placeholder, like `json` or `{{.Value}}`. A single
/// mark for each record, like `x\n`, is a way to count records.
pub(super) fn is_only_words(tokens: &[Token]) -> bool {
    matches!(tokens, [Token::Text(text)] if text.matches(char::is_alphabetic).count() > 1)
}

fn placeholder(name: char) -> Option<Token> {
    Some(match name {
        's' | 'v' => Token::Value,
        'k' => Token::Key,
        'h' => Token::Headers,
        't' => Token::Topic,
        'p' => Token::Partition,
        'o' => Token::Offset,
        'T' => Token::TimestampMs,
        'd' => Token::Time,
        'S' => Token::ValueBytes,
        'K' => Token::KeyBytes,
        _ => return None,
    })
}

impl Format {
    /// Returns the format that prints one value per line, preceded by the key if there is a
    /// separator.
    pub fn line(key_separator: Option<&str>) -> Format {
        let key = key_separator.map(|separator| [Token::Key, Token::Text(separator.to_owned())]);
        let value = [Token::Value, Token::Text("\n".to_owned())];
        Format::Text(key.into_iter().flatten().chain(value).collect())
    }

    /// Prints a record. `null` is printed for null keys and values.
    pub fn write(
        &self,
        out: &mut impl Write,
        source: RecordSource<'_>,
        (record, decoded): (&KeyedRecord, Option<&DecodedRecord<'_>>),
        null: &str,
    ) -> io::Result<()> {
        match self {
            Format::Json => {
                writeln!(out, "{}", json_line((source.topic, source.partition), record, decoded))
            }
            Format::Text(tokens) => tokens
                .iter()
                .try_for_each(|token| token.write(out, source, (record, decoded), null)),
        }
    }
}

impl Token {
    fn write(
        &self,
        out: &mut impl Write,
        source: RecordSource<'_>,
        (record, decoded): (&KeyedRecord, Option<&DecodedRecord<'_>>),
        null: &str,
    ) -> io::Result<()> {
        let mut write_field = |bytes: &Option<Bytes>, field: Option<&Field<'_>>| match field
            .and_then(Field::converted_text)
        {
            Some(text) => out.write_all(text.as_bytes()),
            None => out.write_all(bytes.as_deref().unwrap_or(null.as_bytes())),
        };
        let length = |bytes: &Option<Bytes>| bytes.as_ref().map_or(-1, |bytes| bytes.len() as i64);
        match self {
            Token::Text(text) => out.write_all(text.as_bytes()),
            Token::Value => write_field(&record.value, decoded.and_then(|it| it.value.as_ref())),
            Token::Key => write_field(&record.key, decoded.and_then(|it| it.key.as_ref())),
            Token::Headers => write_headers(out, record, null),
            Token::Topic => out.write_all(source.topic.as_bytes()),
            Token::Partition => write!(out, "{}", source.partition),
            Token::Offset => write!(out, "{}", record.info.offset.0),
            Token::TimestampMs => write!(out, "{}", record.info.timestamp_ms),
            Token::Time => out.write_all(local_time(record.info.timestamp_ms).as_bytes()),
            Token::ValueBytes => write!(out, "{}", length(&record.value)),
            Token::KeyBytes => write!(out, "{}", length(&record.key)),
        }
    }
}

/// Writes a record's headers as `name=value,name=value`.
fn write_headers(out: &mut impl Write, record: &KeyedRecord, null: &str) -> io::Result<()> {
    for (number, (name, value)) in record.headers.iter().enumerate() {
        if number > 0 {
            out.write_all(b",")?;
        }
        out.write_all(&name)?;
        out.write_all(b"=")?;
        out.write_all(value.as_deref().unwrap_or(null.as_bytes()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tidelog_protocol::batch::{builder::BatchBuilder, record_iterator::Records};

    use super::*;

    fn printed(format: &Format, key: Option<&[u8]>, value: Option<&[u8]>) -> String {
        let mut batch = BatchBuilder::new(1_766_404_800_123);
        let headers = [("from", Some(&b"a"[..])), ("to", None)];
        batch.push_with_headers(1_766_404_800_123, key, value, &headers);
        let records = Records::open(&batch.entry(), 1 << 20).expect("a good batch");
        let record = records.keyed().next().expect("one").expect("a good record");
        let mut out = Vec::new();
        let source = RecordSource { topic: "t", partition: 3 };
        format.write(&mut out, source, (&record, None), "NULL").expect("memory");
        String::from_utf8(out).expect("text")
    }

    #[test]
    fn a_template_can_print_every_field_of_a_record() {
        for (format, expected) in [
            ("%s", "v"),
            ("%k:%v\\n", "k:v\n"),
            ("%t/%p@%o %T %h %K %S 100%%\\\\", "t/3@0 1766404800123 from=a,to=NULL 1 1 100%\\"),
        ] {
            let pieces = parse(format).expect(format);
            assert_eq!(
                printed(&Format::Text(pieces), Some(b"k"), Some(b"v")),
                expected,
                "{format}"
            );
        }
        for format in ["%", "%x", "\\", "\\x"] {
            assert!(parse(format).is_err_and(|why| why.contains("%s value")), "{format}");
        }
    }

    #[test]
    fn a_line_includes_the_key_if_there_is_a_separator() {
        assert_eq!(printed(&Format::line(None), Some(b"k"), Some(b"v")), "v\n");
        assert_eq!(printed(&Format::line(Some(": ")), Some(b"k"), None), "k: NULL\n");
    }

    #[test]
    fn json_encodes_non_utf8_bytes_as_base64() {
        let text = printed(&Format::Json, None, Some(&[0xff, 0]));
        let read: Value = serde_json::from_str(&text).expect("JSON");
        let expected = json!({
            "topic": "t", "partition": 3, "offset": 0, "timestamp": 1_766_404_800_123_i64,
            "key": null, "value_base64": "/wA=",
            "headers": [{"name": "from", "value": "a"}, {"name": "to", "value": null}],
        });
        assert_eq!(read, expected);
    }
}
