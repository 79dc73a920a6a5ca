//! Tests the schemas and records that the serializers' tests don't produce.

mod avro;
mod json_schema;
mod protobuf;

use super::*;

pub(super) fn registered(schema_type: &str, schema: &str) -> RegisteredSchema {
    serde_json::from_value(json!({ "schemaType": schema_type, "schema": schema }))
        .unwrap_or_default()
}

/// A schema's type, and its text after the names and texts of its references.
#[derive(Clone, Copy)]
struct Source<'a>(&'a str, &'a [(&'a str, &'a str)], &'a str);

impl Source<'_> {
    fn compile(self) -> Result<Schema, String> {
        let references = self.1.iter().map(|it| (it.0.to_owned(), it.1.to_owned())).collect();
        Schema::compile(registered(self.0, self.2), references, true)
    }

    /// Returns the JSON, or the reason why there is none.
    fn decode(self, bytes: &[u8]) -> String {
        let decoded = self.compile().and_then(|schema| schema.decode(bytes));
        decoded.map_or_else(|why| why, |it| String::from_utf8_lossy(&it.body).into_owned())
    }

    fn encode(self, json: &str) -> Result<Vec<u8>, String> {
        self.compile()?.encode(json.as_bytes())
    }

    /// Asserts that the bytes and the JSON convert into each other.
    fn assert_equivalent(self, bytes: &[u8], json: &str) {
        assert_eq!(self.decode(bytes), json, "{}", self.2);
        assert_eq!(self.encode(json).as_deref(), Ok(bytes), "{json}");
    }

    /// Asserts what encoding makes of the JSON: other JSON, or the reason for a refusal.
    fn assert_written_as(self, json: &str, expected: &str) {
        let result = self.encode(json).map_or_else(|why| why, |bytes| self.decode(&bytes));
        assert!(result.starts_with(expected), "{json}: {result}");
    }
}

#[test]
fn a_schema_with_rules_decodes_but_does_not_encode() {
    let schema =
        json!({ "schema": "\"int\"", "ruleSet": { "domainRules": [{ "type": "ENCRYPT" }] } });
    let compiles = |is_for_writing| {
        let schema = serde_json::from_value(schema.clone()).unwrap();
        Schema::compile(schema, Vec::new(), is_for_writing).is_ok()
    };
    assert_eq!([false, true].map(compiles), [true, false]);
}
