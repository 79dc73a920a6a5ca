//! Tests the check of values against a JSON Schema.

use super::Source;

#[test]
fn a_value_is_written_as_it_is_or_refused_with_its_field() {
    let references = [("types/id.json", r##"{"$ref":"#/$defs/id","$defs":{"id":{"minimum":1}}}"##)];
    for (schema, good, bad, reason) in [
        (r#"{"type":["integer","null"]}"#, "1.0", "1.5", "expected the type integer or null"),
        (r#"{"enum":[1,"a"]}"#, "1.00", "true", "expected one of 1, \"a\", not true"),
        (r#"{"const":{"a":[1]}}"#, r#"{"a":[1]}"#, "{}", "expected the constant"),
        (r#"{"multipleOf":0.01}"#, "19.99", "19.999", "expected a multiple of 0.01"),
        (r#"{"maximum":2,"exclusiveMaximum":true}"#, "1", "2", "expected less than 2"),
        (r#"{"maxLength":1}"#, r#""ü""#, r#""ab""#, "expected at most 1 characters, not 2"),
        (r#"{"pattern":"^\\d+$"}"#, r#""7""#, r#""x""#, "expected a match of ^\\d+$"),
        (
            r#"{"items":[{}],"additionalItems":false}"#,
            "[1]",
            "[1,2]",
            "field 1: the schema allows no",
        ),
        (
            r#"{"pattern":"^\\<[\\w-\\.]+[+--]\\>$"}"#,
            r#""<a-b.c,>""#,
            r#""a,""#,
            "expected a match",
        ),
        (r#"{"uniqueItems":true}"#, "[1,2]", "[1,1.0]", "field 1: it repeats an item"),
        (r#"{"contains":{"const":1}}"#, "[2,1]", "[2]", "expected at least 1 items that fit"),
        (r#"{"required":["z"]}"#, r#"{"z":1,"a":2}"#, "{}", "field z: it is required"),
        (r#"{"dependencies":{"a":["b"]}}"#, "{}", r#"{"a":1}"#, "field b: it is required"),
        (
            r#"{"properties":{"a":{}},"patternProperties":{"^x":{}},"additionalProperties":false}"#,
            r#"{"a":1,"xy":2}"#,
            r#"{"b":1}"#,
            "field b: the schema has no such field, only a",
        ),
        (
            r#"{"oneOf":[{"items":{"type":"string"},"type":"array"},{"type":"null"}]}"#,
            "null",
            "[1]",
            "field 0: expected the type string",
        ),
        (r#"{"oneOf":[{"minimum":1},{"minimum":2}]}"#, "1", "2", "the value matches several"),
        (r#"{"if":{"minimum":1},"then":{"not":{}}}"#, "0", "1", "the schema's \"not\" excludes 1"),
        (
            r#"{"$id":"https://shop.example/order.json","items":{"$ref":"./types/id.json"}}"#,
            "[1]",
            "[0]",
            "field 0: expected at least 1, not 0",
        ),
        (
            r##"{"items":{"$ref":"#"},"maxItems":1}"##,
            "[[]]",
            "[[1,2]]",
            "field 0: expected at most",
        ),
        (r#"{"not":{"pattern":"(?=a)"}}"#, "", r#""a""#, "Tidelog cannot check the pattern (?=a)"),
        (r#"{"unevaluatedProperties":false}"#, "", "{}", "Tidelog cannot check the keyword"),
        (r#"{"$ref":"https://shop.example/a"}"#, "", "1", "Tidelog cannot check the $ref"),
        (r##"{"$ref":"#"}"##, "", "1", "Tidelog cannot check a $ref that leads to itself"),
    ] {
        let source = Source("JSON", &references, schema);
        if !good.is_empty() {
            source.assert_equivalent(good.as_bytes(), good);
        }
        source.assert_written_as(bad, reason);
    }
}

/// Comparing each item with each would take many minutes.
#[test]
fn unique_items_take_linear_time() {
    let items = String::from_iter((0..50_000).map(|id| format!(r#"{{"a":{id},"b":[]}},"#)));
    let source = Source("JSON", &[], r#"{"uniqueItems":true}"#);
    source.assert_written_as(&format!(r#"[{items}{{"b":[],"a":7.0}}]"#), "field 50000: it repeats");
}
