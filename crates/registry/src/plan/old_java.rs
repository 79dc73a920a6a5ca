//! Shortens responses for Java clients that fail on a member which they don't know.
//!
//! Metadata and rules always stay. Clients of 7.4 and later may look the same as older ones, and
//! without a schema's rules they would write its fields unencrypted.

use serde_json::Value;

use super::settings::VALIDATE;
use crate::{
    record::{Key, Members, RULE_SET},
    request::{Endpoint, IdView, Request, SettingAction, Shape, SubjectAction},
};

/// Returns the body that the request's client can read.
pub(super) fn adapt(request: &Request, body: String) -> String {
    if !request.is_old_java {
        return body;
    }
    match &request.endpoint {
        Endpoint::Subject(_, SubjectAction::Register(_)) => edit(&body, shorten_registration),
        Endpoint::Id(_, IdView::Schema(Shape::Object)) => edit(&body, |schema| {
            shorten_schema(schema);
            schema.retain(|name, _| name != "subject" && name != "version");
        }),
        Endpoint::Schemas
        | Endpoint::Subject(_, SubjectAction::LookUp(_) | SubjectAction::Get(_, Shape::Object)) => {
            edit(&body, shorten_schema)
        }
        Endpoint::Setting(Key::Config(_), SettingAction::Put(sent)) => edit(&body, |config| {
            config.retain(|name, _| name == "compatibility" || sent.contains_key(name));
        }),
        Endpoint::Setting(Key::Config(_), _) => edit(&body, |config| drop(config.remove(VALIDATE))),
        _ => body,
    }
}

fn shorten_registration(schema: &mut Members) {
    shorten_schema(schema);
    if !schema.contains_key("metadata") && !schema.contains_key(RULE_SET) {
        schema.retain(|name, _| name == "id");
    }
}

fn shorten_schema(schema: &mut Members) {
    schema.retain(|name, value| match name.as_str() {
        "guid" | "ts" | "deleted" => false,
        // Clients before 5.5 know only Avro.
        "schemaType" => *value != "AVRO",
        _ => true,
    });
}

/// Changes an object, or each object of a list.
fn edit(body: &str, change: impl Fn(&mut Members)) -> String {
    // In a list, another registry's rules may be nested too deeply for the parser.
    let Ok(mut json) = serde_json::from_str::<Value>(body) else { return body.to_owned() };
    let objects = match &mut json {
        Value::Array(items) => items.as_mut_slice(),
        object => std::slice::from_mut(object),
    };
    objects.iter_mut().filter_map(Value::as_object_mut).for_each(change);
    json.to_string()
}
