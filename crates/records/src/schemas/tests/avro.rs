//! Tests Avro in both directions.

use super::Source;

const DECIMAL: &str = r#"{"type":"bytes","logicalType":"decimal","precision":4,"scale":2}"#;
const MILLIS: &str = r#"{"type":"long","logicalType":"timestamp-millis"}"#;
const LIST: &str = r#"{"type":"record","name":"L","fields":[{"name":"next","type":["null","L"]}]}"#;
const EVENTS: &str = r#"[{"type":"record","name":"a.Created","fields":[{"name":"id","type":"int"}]},
    {"type":"record","name":"a.Cancelled","fields":[{"name":"id","type":"int"},
        {"name":"why","type":"string","default":""}]}]"#;

fn avro(schema: &str) -> Source<'_> {
    Source("AVRO", &[], schema)
}

fn record(name: &str, field_type: &str) -> String {
    format!(r#"{{"type":"record","name":"{name}","fields":[{{"name":"f","type":{field_type}}}]}}"#)
}

#[test]
fn values_and_their_json_convert_into_each_other() {
    let debezium =
        |kind, name| format!(r#"{{"type":"{kind}","connect.name":"io.debezium.time.{name}"}}"#);
    let variable = r#"{"type":"record","name":"VariableScaleDecimal","namespace":"io.debezium.data",
        "fields":[{"name":"scale","type":"int"},{"name":"value","type":"bytes"}]}"#;
    let german = r#"{"type":"record","name":"Maß","namespace":"bücher","fields":[
        {"name":"größe","type":{"type":"enum","name":"Größe","symbols":["groß"]}},
        {"name":"höhe","type":"bücher.Größe"}]}"#;
    let lax = r#"{"type":"error","name":"E","fields":[{"name":"new","aliases":["old"],"type":"int"},
        {"name":"old","type":"int","default":null}]}"#;
    let fixed =
        |size, rest| format!(r#"{{"type":"fixed","name":"F","size":{size},"logicalType":{rest}}}"#);
    for (schema, bytes, json) in [
        (&*DECIMAL.replace(":2", ":0"), &b"\x02\x07"[..], r#""519""#),
        (&record("R", DECIMAL), b"\x02\xfb", r#"{"f":"-0.05"}"#),
        (&fixed(3, r#""decimal","precision":4"#), b"\xff\xff\xfb", r#""-5""#),
        (
            &fixed(12, r#""duration""#),
            b"\x01\0\0\0\x02\0\0\0\x03\0\0\0",
            r#"{"months":1,"days":2,"millis":3}"#,
        ),
        (&fixed(16, r#""uuid""#), &[0xaa; 16], r#""aaaaaaaa-aaaa-aaaa-aaaa-aaaaaaaaaaaa""#),
        (
            &record("R", r#"{"type":"bytes","logicalType":"big-decimal"}"#),
            b"\x06\x02\x7b\x04",
            r#"{"f":"1.23"}"#,
        ),
        (variable, b"\x04\x04\x04\xe2", r#""12.50""#),
        (&debezium("int", "Date"), b"\x02", r#""1970-01-02""#),
        (&debezium("long", "MicroTimestamp"), b"\x02", r#""1970-01-01T00:00:00.000001""#),
        (&debezium("long", "NanoTime"), b"\x02", r#""00:00:00.000000001""#),
        (MILLIS, b"\x01", r#""1969-12-31T23:59:59.999Z""#),
        (MILLIS, b"\x80\xf0\xfe\xa1\xfa\x9d\x73", r#""+10000-01-01T00:00:00Z""#),
        (MILLIS, b"\xfe\xff\xff\xff\xff\xff\xff\xff\xff\x01", "9223372036854775807"),
        (r#""float""#, &0.1_f32.to_le_bytes(), "0.1"),
        (r#""bytes""#, b"abc", r#""YWJj""#),
        (german, b"\0\0", r#"{"größe":"groß","höhe":"groß"}"#),
        (lax, b"\x02\x04", r#"{"new":1,"old":2}"#),
        (LIST, b"\x02\x00", r#"{"next":{"next":null}}"#),
        (EVENTS, b"\x02\x0e\0", r#"{"@type":"a.Cancelled","id":7,"why":""}"#),
        (&record("R", EVENTS), b"\0\x0e", r#"{"f":{"@type":"a.Created","id":7}}"#),
        (r#"["bytes","string"]"#, b"\x02\x06abc", r#""abc""#),
        (r#"["double","long"]"#, b"\x02\x02", "1"),
        (r#"["float","double"]"#, b"\x02\x9a\x99\x99\x99\x99\x99\xb9\x3f", "0.1"),
    ] {
        avro(schema).assert_equivalent(bytes, json);
    }
}

#[test]
fn each_reference_keeps_its_own_definition_of_a_common_type() {
    let currency = |symbols| format!(r#"{{"type":"enum","name":"Currency","symbols":{symbols}}}"#);
    let (old, new) = (currency(r#"["EUR","USD"]"#), currency(r#"["CHF","EUR"]"#));
    let (paid, refunded) = (record("Paid", &old), record("Refunded", &new));
    let references = [("Paid", &*paid), ("Refunded", &*refunded)];
    for (schema, bytes, json) in [
        (r#"["Paid","Refunded"]"#, &b"\0\x02"[..], r#"{"@type":"Paid","f":"USD"}"#),
        (r#"["Paid","Refunded"]"#, b"\x02\x02", r#"{"@type":"Refunded","f":"EUR"}"#),
        (&record("Price", &old), b"\x02", r#"{"f":"USD"}"#),
        (&record("Price", "\"Currency\""), b"\0", r#"{"f":"CHF"}"#),
    ] {
        Source("AVRO", &references, schema).assert_equivalent(bytes, json);
    }
}

#[test]
fn unusual_bytes_are_decoded_or_have_a_reason() {
    for (schema, bytes, expected) in [
        (r#"{"type":"string","logicalType":"uuid"}"#, &b"\x02x"[..], r#""x""#),
        (r#"{"type":"array","items":"int"}"#, b"\x03\x04\x02\x04\x02\x06\0", "[1,2,3]"),
        (r#""string""#, b"\x80\x80\x80\x3c", "the Avro data ends too early"),
        (r#""string""#, b"\x02\xff", "a string is not UTF-8"),
        (r#""int""#, b"\x02\x02", "1 bytes follow the end of the Avro data"),
        (r#""int""#, b"\x80\x80\x80\x80\x10", "an int has over 32 bits"),
        (LIST, b"\x04", "union branch that the schema doesn't have"),
        (LIST, &[2; 100_000], "nested deeper than 128 levels"),
        (r#""nothing""#, b"", "the schema is invalid: the type nothing is not defined"),
        (&("[".repeat(10_000) + &"]".repeat(10_000)), b"", "nested deeper than 128 levels"),
    ] {
        let text = avro(schema).decode(bytes);
        assert!(text.ends_with(expected), "{expected}: {text}");
    }
}

#[test]
fn typed_json_is_completed_or_refused_with_its_field() {
    let defaults = format!(
        r#"{{"type":"record","name":"R","fields":[
            {{"name":"a","type":["null","int"],"default":null}},
            {{"name":"b","type":{DECIMAL},"default":"\u00ff"}},
            {{"name":"c","type":{MILLIS},"default":0}}]}}"#
    );
    let nested =
        record("R", &format!(r#"{{"type":"array","items":["null",{}]}}"#, record("I", "\"int\"")));
    let endless = r#"{"type":"record","name":"R","fields":[{"name":"f","type":"R","default":{}}]}"#;
    for (schema, json, expected) in [
        (&*defaults, "{}", r#"{"a":null,"b":"-0.01","c":"1970-01-01T00:00:00Z"}"#),
        (DECIMAL, "12.5", r#""12.50""#),
        (DECIMAL, "12.505", "expected at most 2 decimal places, not 12.505"),
        (DECIMAL, "100", "expected at most 4 digits"),
        (MILLIS, r#""2026-12-22T13:00:00+01:00""#, r#""2026-12-22T12:00:00Z""#),
        (MILLIS, r#""2026-12-22T13:00:00""#, "expected a timestamp such as"),
        (MILLIS, r#""2026-12-22T13:00:00.0001Z""#, "expected seconds with at most 3 decimal"),
        (r#""string""#, "007", r#""007""#),
        (r#""string""#, "\0\0\0\0\x01\0", "expected JSON, not bytes that are encoded already"),
        (r#""float""#, "16777217", "a float of 32 bits would round 16777217 to 16777216; add .0"),
        (r#""float""#, "16777217.0", "16777216.0"),
        (r#""float""#, "1099511627776", "1099511600000.0"),
        (r#""float""#, "1099511600000", "1099511600000.0"),
        (r#""float""#, "1e39", "expected a number of 32 bits"),
        (
            &nested,
            r#"{"f":[null,{"f":2147483648}]}"#,
            "field f.1.f: expected an integer of 32 bits",
        ),
        (&nested, r#"{"f":[{}]}"#, "field f.0.f: it is required, but missing"),
        (&nested, r#"{"f":[],"g":1}"#, "field g: the schema has no such field, only f"),
        (&nested, r#"{"f":[],"f":[]}"#, "an object has the field \"f\" twice"),
        (&nested, "{f}", "invalid JSON at column 2"),
        (EVENTS, r#"{"id":1,"why":"x"}"#, r#"{"@type":"a.Cancelled","id":1,"why":"x"}"#),
        (
            EVENTS,
            r#"{"id":1}"#,
            "the value matches the union branches a.Created, a.Cancelled; add \"@type\"",
        ),
        (EVENTS, r#"{"id":1,"why":2}"#, "field why: expected a string"),
        (EVENTS, r#"{"@type":"Created","id":1,"why":"x"}"#, "field why: the schema has no such"),
        (EVENTS, r#"{"@type":"Paid"}"#, "field @type: expected one of a.Created, a.Cancelled"),
        (
            r#"["string","bytes"]"#,
            r#""YWJj""#,
            "the value matches the union branches string, bytes; choose one",
        ),
        (
            &format!(r#"["string",{MILLIS}]"#),
            r#""1970-01-01T00:00:00Z""#,
            "the value matches the union branches string, long",
        ),
        (&format!(r#"["string",{DECIMAL}]"#), r#"{"@type":"bytes","value":1}"#, r#""1.00""#),
        (MILLIS, r#""2026-12-22T13:00:00.0000000001Z""#, "expected a timestamp such as"),
        (endless, "{}", "field f: it is missing, and its default is invalid"),
    ] {
        avro(schema).assert_written_as(json, expected);
    }
}

/// Comparing each with each would take minutes.
#[test]
fn wide_records_and_large_unions_take_linear_time() {
    let each = |item: &dyn Fn(usize) -> String| Vec::from_iter((0..20_000).map(item)).join(",");
    let field = |index| format!(r#"{{"name":"f{index}","type":"int"}}"#);
    let wide = format!(r#"{{"type":"record","name":"R","fields":[{}]}}"#, each(&field));
    let json = format!("{{{}}}", each(&|index| format!(r#""f{index}":1"#)));
    avro(&wide).assert_equivalent(&[2; 20_000], &json);

    let event =
        |index| format!(r#"{{"type":"record","name":"E{index}","fields":[{}]}}"#, field(index));
    let events = format!(r#"{{"type":"array","items":[{}]}}"#, each(&event));
    let named = format!("[{}]", each(&|index| format!(r#"{{"@type":"E{index}","f{index}":1}}"#)));
    let unnamed = format!("[{}]", each(&|index| format!(r#"{{"f{index}":1}}"#)));
    avro(&events).assert_equivalent(&avro(&events).encode(&unnamed).unwrap(), &named);
}
