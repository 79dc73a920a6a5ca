//! Parses a record from the JSON that `consume -o json`, `kcat -J` and `rpk topic consume` print.

use std::{borrow::Cow, sync::Once};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::{Bytes, BytesMut};
use tidelog_admin::produce::NewRecord;
use tidelog_records::{RecordPart, json};

use crate::output::note;

/// Whether the user was told that the decoded key, and the decoded value, is not used.
static NOTED: [Once; 2] = [Once::new(), Once::new()];

type Header = (String, Option<Vec<u8>>);

/// The size of a buffer that many keys and values share.
const SHARED_BYTES: usize = 128 << 10;
const KNOWN: &str = "key, value, headers, timestamp, key_base64, value_base64";
const EXPECTED_HEADERS: &str =
    "headers: expected an object, or a list of objects with a name and a value";

/// Parses one object. Of its source, it keeps only the topic and the partition.
///
/// A key or value keeps its exact bytes. What was decoded from them is taken instead if they are
/// missing, or if `prefers_decoded` says so for the key and for the value.
pub(super) fn read(
    text: &[u8],
    prefers_decoded: [bool; 2],
    spare: &mut BytesMut,
) -> Result<NewRecord, String> {
    let children = json::children(text).map_err(|why| format!("expected a JSON object: {why}"))?;
    if !text.trim_ascii_start().starts_with(b"{") {
        return Err("expected a JSON object".to_owned());
    }
    let (mut record, mut stored, mut decoded) = (NewRecord::default(), [None, None], [None, None]);
    let mut objects = [None, None];
    for &[name, value] in children.as_chunks().0 {
        let name = read_text(name)?;
        match &*name {
            "topic" => record.source_topic = json::unquote(value).map(Cow::into_owned),
            "offset" | "key_error" | "value_error" | "key_schema" | "value_schema" => {}
            "tstype" | "broker" | "key_schema_id" | "value_schema_id" | "payload_error" => {}
            "partition" => record.partition = value.parse().ok().filter(|it| *it >= 0),
            // An object is no encoded key or value, whatever the headers say.
            "key" | "value" if value.starts_with('{') => {
                objects[usize::from(name == "value")] = Some(value);
            }
            "key" | "key_base64" => stored[0] = Some(read_bytes(&name, value)?),
            "value" | "value_base64" | "payload" => stored[1] = Some(read_bytes(&name, value)?),
            "key_decoded" => decoded[0] = Some(value),
            "value_decoded" => decoded[1] = Some(value),
            "timestamp" | "ts" => {
                let expected = |_| format!("{name}: expected milliseconds since 1970");
                record.timestamp_ms = Some(value.parse().map_err(expected)?);
            }
            "headers" => record.headers = read_headers(value)?,
            _ => {
                return Err(format!(
                    "unknown field {name:?}; expected one of {KNOWN}. Without --input json, each \
                     line is a value"
                ));
            }
        }
    }
    [record.key, record.value] = RecordPart::BOTH.map(|part| {
        let (stored, index) = (stored[part as usize].take(), part as usize);
        if decoded[index].is_some() && stored.is_some() && !prefers_decoded[index] {
            let name = part.name();
            NOTED[index].call_once(|| {
                note(&format!(
                    "the field {name}_decoded is ignored, and the original bytes of each {name} \
                     are written; `--{name}-schema latest` encodes {name}_decoded instead"
                ));
            });
        }
        let decoded = decoded[index].filter(|_| prefers_decoded[index] || stored.is_none());
        match decoded.filter(|_| prefers_decoded[index]).or(objects[index]).or(decoded) {
            Some(json) => {
                record.headers.retain(|header| header.0 != part.header());
                Some(share(&compact(json), spare))
            }
            None => stored.flatten().map(|bytes| share(&bytes, spare)),
        }
    });
    Ok(record)
}

/// Copies bytes to a shared buffer. With an allocation for each record, the thread that frees them
/// would contend with this one for the allocator's lock.
fn share(bytes: &[u8], spare: &mut BytesMut) -> Bytes {
    if spare.capacity() < bytes.len() {
        // The unused end of a buffer is at most an eighth of it.
        if bytes.len() > SHARED_BYTES / 8 {
            return Bytes::copy_from_slice(bytes);
        }
        *spare = BytesMut::with_capacity(SHARED_BYTES);
    }
    spare.extend_from_slice(bytes);
    spare.split().freeze()
}

fn read_headers(headers: &str) -> Result<Vec<Header>, String> {
    if matches!(headers, "null" | "[]") {
        return Ok(Vec::new());
    }
    let children = json::children(headers.as_bytes())?;
    let pair = |[name, value]: &[&str; 2]| {
        Ok((
            json::unquote(name).ok_or(EXPECTED_HEADERS)?.into_owned(),
            read_bytes("headers", value)?,
        ))
    };
    let has_objects = children.first().is_some_and(|first| first.starts_with('{'));
    match (headers.as_bytes(), children.as_chunks()) {
        ([b'[', ..], _) if has_objects => children.into_iter().map(read_header).collect(),
        // kcat lists names and values in turn.
        ([b'[' | b'{', ..], (pairs, [])) => pairs.iter().map(pair).collect(),
        _ => Err(EXPECTED_HEADERS.to_owned()),
    }
}

fn read_header(header: &str) -> Result<Header, String> {
    let (mut name, mut bytes) = (None, None);
    let object = if header.starts_with('{') { header } else { "{}" };
    for &[field, value] in json::children(object.as_bytes())?.as_chunks().0 {
        let field = read_text(field)?;
        match &*field {
            "name" | "key" => name = json::unquote(value).map(Cow::into_owned),
            "value" | "value_base64" => bytes = read_bytes(&field, value)?,
            _ => return Err(EXPECTED_HEADERS.to_owned()),
        }
    }
    Ok((name.ok_or(EXPECTED_HEADERS)?, bytes))
}

/// A string stands for its content, and any other JSON for its own text.
fn read_bytes(name: &str, json: &str) -> Result<Option<Vec<u8>>, String> {
    let bytes = match json {
        "null" => return Ok(None),
        _ if name.ends_with("_base64") => {
            let bytes = json::unquote(json).and_then(|it| BASE64_STANDARD.decode(&*it).ok());
            bytes.ok_or_else(|| "invalid base64".to_owned())
        }
        _ if json.starts_with('"') => read_text(json).map(|text| text.into_owned().into_bytes()),
        _ => Ok(compact(json)),
    };
    bytes.map(Some).map_err(|why| format!("{name}: {why}"))
}

fn read_text(json: &str) -> Result<Cow<'_, str>, String> {
    json::unquote(json).ok_or_else(|| "a string has half a surrogate pair".to_owned())
}

fn compact(json: &str) -> Vec<u8> {
    let compact = json::canonical(json.as_bytes()).expect("a value in valid JSON must be valid");
    compact.into_owned().into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value_of(line: &str, prefers_decoded: bool) -> String {
        let record = read(line.as_bytes(), [prefers_decoded; 2], &mut BytesMut::new()).unwrap();
        format!("{} {}", str::from_utf8(&record.value.unwrap()).unwrap(), record.headers.len())
    }

    #[test]
    fn the_json_of_consume_kcat_and_rpk_is_read() {
        let headers = vec![("a".to_owned(), Some(b"b".to_vec())), ("c".to_owned(), None)];
        let (value, timestamp_ms, partition) = (Some("v".into()), Some(5), Some(1));
        let source_topic = Some("t".to_owned());
        let expected = NewRecord {
            source_topic,
            value,
            headers,
            timestamp_ms,
            partition,
            ..Default::default()
        };
        for fields in [
            r#""timestamp":5,"key":null,"value_base64":"dg==",
               "headers":[{"name":"a","value":"b"},{"name":"c","value":null}]"#,
            r#""tstype":"create","ts":5,"broker":1,"headers":["a","b","c",null],"payload":"v""#,
            r#""value":"v","headers":[{"key":"a","value":"b"},{"key":"c"}],"timestamp":5"#,
            r#""value":"v","headers":{"a":"b","c":null},"timestamp":5"#,
        ] {
            let line = format!(r#"{{"topic":"t","partition":1,"offset":3,{fields}}}"#);
            let record = read(line.as_bytes(), [false; 2], &mut BytesMut::new());
            assert_eq!(record.as_ref(), Ok(&expected), "{line}");
        }
    }

    #[test]
    fn an_object_as_the_value_keeps_its_order_and_its_digits() {
        let line = r#"{"value": {"b": [12.50, 18446744073709551616], "a": {}}}"#;
        assert_eq!(value_of(line, false), r#"{"b":[12.50,18446744073709551616],"a":{}} 0"#);
    }

    #[test]
    fn a_decoded_value_replaces_the_bytes_and_their_header_only_on_request_or_without_them() {
        let deep = "[".repeat(1000) + &"]".repeat(1000);
        let rest = format!(
            r#""key_decoded":{deep},"value_decoded":"\ud800","headers":["__value_schema_id",""]}}"#
        );
        assert_eq!(value_of(&format!(r#"{{"value":"a",{rest}"#), false), "a 1");
        assert_eq!(value_of(&format!(r#"{{"value":"a",{rest}"#), true), r#""\ud800" 0"#);
        assert_eq!(value_of(&format!(r#"{{"value":{{}},{rest}"#), false), "{} 0");
        assert_eq!(value_of(&format!("{{{rest}"), false), r#""\ud800" 0"#);
    }

    #[test]
    fn other_json_is_refused_with_the_field() {
        for (line, why) in [
            ("{", "expected a JSON object"),
            ("[]", "expected a JSON object"),
            (r#"{"vlaue":"a"}"#, "unknown field \"vlaue\""),
            (r#"{"key_base64":"?"}"#, "key_base64: invalid base64"),
            (r#"{"headers":"a"}"#, "headers: expected"),
            (r#"{"headers":["a"]}"#, "headers: expected"),
            (r#"{"headers":[{"value":"a"}]}"#, "with a name and a value"),
            (r#"{"timestamp":"noon"}"#, "milliseconds since 1970"),
        ] {
            let error = read(line.as_bytes(), [false; 2], &mut BytesMut::new()).expect_err(line);
            assert!(error.contains(why), "{line}: {error}");
        }
    }
}
