//! Tests Protobuf in both directions.

use super::Source;

/// As Connect's converter registers it: with options, but without their import.
const CONNECT: &str = r#"syntax = "proto3"; import "confluent/type/decimal.proto";
    message First { First next = 1; }
    message Second {
      map<int32, bool> flags = 1;
      message Inner {
        confluent.type.Decimal unit_price = 1
          [(confluent.field_meta) = { params: [{ key: "scale", value: "2" }] }];
        int64 count = 2;
        VariableScaleDecimal rate = 3;
        message VariableScaleDecimal { int32 scale = 1; bytes value = 2; }
      }
    }"#;
const PROTO2: &str = r#"package a; message M {
      required int32 id = 1; repeated int32 packed = 2 [packed = true, (unknown) = 1];
      oneof contact { string mail = 3; string phone = 4; }
      optional Kind kind = 5; enum Kind { A = 1; }
      extensions 100 to 199;
    }
    extend M { optional string note = 100; }"#;

fn protobuf(schema: &str) -> Source<'_> {
    Source("PROTOBUF", &[], schema)
}

#[test]
fn messages_and_their_json_convert_into_each_other() {
    // A registry prints this form for a schema that it has received as a descriptor.
    let with_entries = r#"syntax = "proto3"; message M {
          repeated TagsEntry tags = 1;
          message TagsEntry { option map_entry = true; string key = 1; string value = 2; }
          message Inner { bool on = 1; }
        }"#;
    let sitemap = r#"syntax = "proto3"; message M {
          map<string, string> sitemap_entry = 1; message A { bool a = 1; } message B { bool b = 1; }
        }"#;
    let options = r#"syntax = "proto3"; import "google/api/field_behavior.proto";
        option (file) = 1; service S { rpc Call (Missing) returns (Missing); }
        message M {
          option (message).a = 1; E e = 1 [(google.api.field_behavior) = REQUIRED];
          enum E { option (enum) = 1; A = 0 [(value) = 1]; }
        }"#;
    let times = r#"syntax = "proto3"; import "google/type/timeofday.proto";
        message M { google.type.TimeOfDay at = 1; }"#;
    for (schema, bytes, json) in [
        (CONNECT, &b"\0\x0a\0"[..], r#"{"next":{}}"#),
        (CONNECT, b"\x02\x02\x0a\x04\x08\x07\x10\x01", r#"{"@type":"Second","flags":{"7":true}}"#),
        (
            CONNECT,
            b"\x04\x02\0\x0a\x07\x0a\x01\x7b\x10\x03\x18\x02\x1a\x05\x08\x01\x12\x01\x05",
            r#"{"@type":"Second.Inner","unit_price":"1.23","count":0,"rate":"0.5"}"#,
        ),
        (with_entries, b"\0\x0a\x03\x0a\x01a", r#"{"tags":{"a":""}}"#),
        (with_entries, b"\x04\0\x02", r#"{"@type":"M.Inner","on":false}"#),
        (sitemap, b"\x04\0\x02\x08\x01", r#"{"@type":"M.B","b":true}"#),
        (options, b"\0", r#"{"e":"A"}"#),
        (times, b"\0\x0a\x04\x08\x17\x18\x01", r#"{"at":"23:00:01"}"#),
        (PROTO2, b"\0\x08\x01\x10\x02\xa2\x06\x01x", r#"{"id":1,"packed":[2],"[a.note]":"x"}"#),
    ] {
        protobuf(schema).assert_equivalent(bytes, json);
    }
    let public = Source("PROTOBUF", &[("a.proto", CONNECT)], r#"import public "a.proto";"#);
    public.assert_equivalent(b"\x02\x02", r#"{"@type":"Second","flags":{}}"#);
}

#[test]
fn what_cannot_be_decoded_has_a_reason() {
    let mut deep = Vec::new();
    for _ in 0..200 {
        let mut outer = vec![0x0a];
        prost_reflect::prost::encoding::encode_varint(deep.len() as u64, &mut outer);
        deep = [outer, deep].concat();
    }
    deep.insert(0, 0);
    let unresolved = r#"import "Cargo.toml"; message M { optional a.B b = 1; }"#;
    for (schema, bytes, expected) in [
        (CONNECT, &b"\x02\x04"[..], "match no message of the schema"),
        (CONNECT, b"\x01", "match no message of the schema"),
        (CONNECT, b"\0\x0a\x7f", "bytes are not a valid First message"),
        (CONNECT, &deep, "nested deeper than 100 levels"),
        (
            unresolved,
            b"\0",
            "a.B is not defined; register the schema with a reference for Cargo.toml",
        ),
        ("\nmessage {", b"\0", "line 2 is not valid proto2 or proto3"),
    ] {
        let text = protobuf(schema).decode(bytes);
        assert!(text.ends_with(expected), "{expected}: {text}");
    }
}

#[test]
fn typed_json_is_completed_or_refused_with_its_field() {
    for (schema, json, expected) in [
        (
            CONNECT,
            r#"{"@type":"Inner","unitPrice":12.50,"count":"7","rate":null}"#,
            r#"{"@type":"Second.Inner","unit_price":"12.50","count":7}"#,
        ),
        (CONNECT, r#"{"flags":{}}"#, "field flags: the schema has no such field, only next. With"),
        (
            CONNECT,
            r#"{"@type":"Third"}"#,
            "field @type: expected one of First, Second, Second.Inner",
        ),
        (CONNECT, r#"{"@type":"Second","flags":{"x":true}}"#, "field flags.x: expected an integer"),
        (PROTO2, "{}", "field id: it is required, but missing"),
        (PROTO2, r#"{"id":1,"packed":[1,1.5]}"#, "field packed.1: expected an integer of 32 bits"),
        (
            PROTO2,
            r#"{"id":1,"mail":"","phone":""}"#,
            "field phone: it can't be set together with mail",
        ),
        (PROTO2, r#"{"id":1,"kind":2}"#, "field kind: expected one of A, not 2"),
    ] {
        protobuf(schema).assert_written_as(json, expected);
    }
}

#[test]
fn a_value_that_would_change_is_refused() {
    let schema = protobuf(
        r#"syntax = "proto3"; import "google/protobuf/struct.proto";
        import "google/protobuf/duration.proto";
        message M { google.protobuf.Duration t = 1; double d = 2; map<int32, string> m = 3;
            google.protobuf.Value v = 4; }"#,
    );
    for (json, expected) in [
        (r#"{"d":-0.0}"#, "field d: -0 would be written as 0"),
        (r#"{"m":{"1":"a","01":"b"}}"#, "field m: two of its keys are the same"),
        (r#"{"v":9007199254740993}"#, "field v: a float of 64 bits would round"),
        (r#"{"t":{"seconds":1,"nanos":-1}}"#, r#"{"t":{"seconds":1,"nanos":-1}"#),
    ] {
        schema.assert_written_as(json, expected);
    }
}

#[test]
fn a_descriptor_with_an_unknown_syntax_is_invalid() {
    let why = Source("PROTOBUF", &[], "YghlZGl0aW9ucw==").decode(b"\0");
    assert!(why.ends_with(r#"syntax "editions" is not proto2 or proto3"#), "{why}");
}
