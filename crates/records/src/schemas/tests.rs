//! Tests the cache, and the schemas and records that the serializers' tests don't produce.

use std::cell::Cell;

use serde_json::json;

use super::*;

fn registered(schema_type: &str, schema: &str) -> RegisteredSchema {
    serde_json::from_value(json!({ "schemaType": schema_type, "schema": schema }))
        .unwrap_or_default()
}

/// Returns the JSON, or the reason why there is none.
fn decode(schema_type: &str, schema: &str, bytes: &[u8]) -> String {
    let mut json = Vec::new();
    let schema = Schema::compile(registered(schema_type, schema), Vec::new());
    let decoded = schema.and_then(|it| it.decode(bytes, &mut JsonWriter::new(&mut json)));
    decoded.map_or_else(|why| why, |_| String::from_utf8_lossy(&json).into_owned())
}

#[test]
fn avro_is_readable_or_has_a_reason() {
    let decimal = r#"{"type":"bytes","logicalType":"decimal","precision":4,"scale":3}"#;
    let list = r#"{"type":"record","name":"L","fields":[{"name":"next","type":["null","L"]}]}"#;
    let lax = r#"{"type":"record","name":"R","fields":[{"name":"id","default":null,
        "type":{"type":"string","logicalType":"uuid"}}]}"#;
    let german = r#"{"type":"record","name":"Maß","namespace":"bücher","fields":[
        {"name":"größe","type":{"type":"enum","name":"Größe","symbols":["groß"]}},
        {"name":"höhe","type":"bücher.Größe"}]}"#;
    let long_max = b"\xfe\xff\xff\xff\xff\xff\xff\xff\xff\x01";
    for (schema, bytes, expected) in [
        (decimal, &b"\x02\xfb"[..], r#""-0.005""#),
        (
            r#"{"type":"long","logicalType":"timestamp-millis"}"#,
            b"\x01",
            "1969-12-31T23:59:59.999Z",
        ),
        (r#"{"type":"long","logicalType":"timestamp-millis"}"#, long_max, "9223372036854775807"),
        (r#""float""#, &0.1_f32.to_le_bytes(), "0.1"),
        (r#""bytes""#, b"abc", r#""YWJj""#),
        (lax, b"\x02x", r#"{"id":"x"}"#),
        (german, b"\0\0", r#"{"größe":"groß","höhe":"groß"}"#),
        (list, b"\x02\x00", r#"{"next":{"next":null}}"#),
        // 60 MiB, which the library's default would allocate.
        (r#""string""#, b"\x80\x80\x80\x3c", "33554432"),
        (r#""int""#, b"\x02\x02", "1 bytes follow its end"),
        (r#""nothing""#, b"", "the schema is invalid"),
        (&"[".repeat(10_000), b"", "recursion limit"),
    ] {
        let text = decode("AVRO", schema, bytes);
        assert!(text.contains(expected), "{expected}: {text}");
    }
    // Without optimization, the library's frames are too large for the stack of a test's thread.
    let thread = std::thread::Builder::new().stack_size(32 << 20);
    let text = thread.spawn(|| decode("AVRO", list, &[2; 100_000])).unwrap().join().unwrap();
    assert!(text.contains("recursion"), "{text}");
}

#[test]
fn protobuf_text_is_compiled_and_its_indexes_select_the_message() {
    let schema = r#"syntax = "proto3";
        import "confluent/meta.proto"; import "confluent/type/decimal.proto";
        message First { First next = 1; }
        message Second {
          map<int32, bool> flags = 1;
          message Inner {
            confluent.type.Decimal unit_price = 1
              [(confluent.field_meta) = { params: [{ key: "scale", value: "2" }] }];
            int64 count = 2;
          }
        }"#;
    // A registry prints this form for a schema that it has received as a descriptor.
    let with_entries = r#"syntax = "proto3"; message M {
          repeated TagsEntry tags = 1;
          message TagsEntry { option map_entry = true; string key = 1; string value = 2; }
          message Inner { bool on = 1; }
        }"#;
    let mut deep = Vec::new();
    for _ in 0..200 {
        let mut outer = vec![0x0a];
        prost_reflect::prost::encoding::encode_varint(deep.len() as u64, &mut outer);
        deep = [outer, deep].concat();
    }
    deep.insert(0, 0);
    for (schema, bytes, expected) in [
        (schema, &b"\0\x0a\0"[..], r#"{"next":{}}"#),
        (schema, b"\x02\x02\x0a\x04\x08\x07\x10\x01", r#"{"flags":{"7":true}}"#),
        (schema, b"\x04\x02\0\x0a\x05\x0a\x01\x7b\x18\x02", r#"{"unit_price":"1.23","count":0}"#),
        (with_entries, b"\0\x0a\x03\x0a\x01a", r#"{"tags":{"a":""}}"#),
        (with_entries, b"\x04\0\x02", r#"{"on":false}"#),
        (schema, b"\x02\x04", "name no message"),
        (schema, b"\x01", "name no message"),
        (schema, b"\0\x0a\x7f", "cannot decode the record"),
        (schema, &deep, "recursion limit"),
        (r#"import "Cargo.toml";"#, b"\0", "not found"),
    ] {
        let text = decode("PROTOBUF", schema, bytes);
        assert!(text.contains(expected), "{expected}: {text}");
    }
}

#[test]
fn the_cache_is_bounded_and_remembers_misses_and_outages_for_a_while() {
    let (mut cache, requests) = (SchemaCache::new(), Cell::new(0));
    // Later than any real time in this test.
    let start = Instant::now() + Duration::from_hours(1);
    let mut requests_for = |id, time| {
        let _ = cache.get(SchemaId::Number(id), start + time, || {
            requests.set(requests.get() + 1);
            match id {
                1 => Err(FetchError::Rejected("missing".to_owned())),
                2 => Err(FetchError::Unavailable("down".to_owned())),
                _ => Ok((registered("JSON", "{}"), Vec::new())),
            }
        });
        requests.take()
    };
    let (now, later) = (Duration::ZERO, MISS_TIME);
    for (id, time, expected) in [
        (3, now, 1),
        (1, now, 1),
        (1, now, 0),
        (2, now, 1),
        (4, now, 0),
        (1, later, 1),
        (3, later, 0),
    ] {
        assert_eq!(requests_for(id, time), expected, "{id} {time:?}");
    }
    assert_eq!((4..1000).map(|id| requests_for(id, later)).sum::<i32>(), 996);
    assert_eq!([requests_for(999, later), requests_for(3, later)], [0, 1]);
}
