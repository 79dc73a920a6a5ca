//! The body of the fuzz target `decoder`: schemas, the records that they decode, and the JSON that
//! they encode.

use serde::de::IgnoredAny;
use serde_json::json;

use super::{Json, Schema};

/// Runs one input: a byte that chooses the schema's type, the schema, a zero byte, and the data.
pub fn run(input: &[u8]) {
    let Some((type_byte, rest)) = input.split_first() else { return };
    let Some(end) = memchr::memchr(0, rest) else { return };
    let Ok(schema) = compile(*type_byte, &rest[..end]) else { return };
    let data = &rest[end + 1..];
    if let Ok(decoded) = schema.decode(data) {
        serde_json::from_slice::<IgnoredAny>(&decoded.body).expect("the decoder must print JSON");
        check_encoding(&schema, &decoded.body);
    }
    check_encoding(&schema, data);
}

fn compile(type_byte: u8, text: &[u8]) -> Result<Schema, String> {
    let schema_type = match type_byte {
        b'A' => "AVRO",
        b'P' => "PROTOBUF",
        _ => "JSON",
    };
    let response = json!({ "schemaType": schema_type, "schema": String::from_utf8_lossy(text) });
    let registered = serde_json::from_value(response).expect("the response must be valid");
    Schema::compile(registered, Vec::new(), true)
}

/// The first encoding adds defaults and chooses spellings. From then on, the value must not change.
fn check_encoding(schema: &Schema, json: &[u8]) {
    let round_trip = |json: &[u8]| {
        let encoded = schema.encode(json).ok()?;
        Some(schema.decode(&encoded).expect("an encoded record must decode").body)
    };
    let Some(value) = round_trip(json) else { return };
    // The encoder refuses a value that fits several branches of a union.
    let Some(again) = round_trip(&value) else { return };
    let is_same = match (Json::parse(&value), Json::parse(&again)) {
        (Ok(first), Ok(second)) => first.has_same_value(&second),
        (first, second) => first == second,
    };
    assert!(is_same, "{} became {}", value.escape_ascii(), again.escape_ascii());
}

#[cfg(test)]
#[path = "../../../../tests/fuzz/bodies/corpus.rs"]
mod corpus;

#[test]
fn every_input_of_the_corpus_passes() {
    corpus::replay("decoder", run);
}
