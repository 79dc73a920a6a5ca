//! Shows the schemas of one record. Only a user who can read a record gets to see them.

use maud::{Markup, html};
use serde_json::{Value, json};
use tidelog_records::json::{canonical, indent};

use crate::{
    html::{
        items, string,
        text::{block, coloured_json, name, sentence},
    },
    records::scan::Scan,
    urls,
    visit::Visit,
};

/// A larger schema, with its references, is shown as it is. Formatting multiplies its size.
pub(super) const FORMATTED_BYTES_MAX: usize = 256 << 10;

/// Fetches the schemas of the scan's first record.
pub(super) async fn fetch(visit: &Visit, topic: &str, scan: &Scan) -> Value {
    let mut schemas = Vec::new();
    for (codec, (part, id)) in visit.schemas.iter().cycle().zip(scan.first_schemas()) {
        let mut schema = json!({ "part": part.name(), "id": id, "subject": *part.subject(topic) });
        match codec.describe(topic, part, id).await {
            Ok((text, references)) => {
                let named = |(name, text)| json!({ "name": name, "text": text });
                schema["text"] = text.into();
                schema["references"] = references.into_iter().map(named).collect();
            }
            Err(why) => schema["problem"] = why.into(),
        }
        schemas.push(schema);
    }
    schemas.into()
}

pub(super) fn view(visit: &Visit, schemas: &Value) -> Markup {
    html! {
        @for schema in items(schemas) {
            @let part = string(&schema["part"]);
            @let texts = items(&schema["references"]).iter().chain([schema]);
            @let bytes = texts.map(|it| string(&it["text"]).len()).sum::<usize>();
            @let source = |text| source(string(text), bytes <= FORMATTED_BYTES_MAX);
            section.card.schema id={ (part) "-schema" } {
                div.heading {
                    h2 { "The " (part) "'s " (label(&schema["id"])) }
                    @if visit.schemas.as_ref().is_some_and(|it| it.is_local())
                        && schema["id"].is_number()
                    {
                        @let id = schema["id"].to_string();
                        @let query = [("id", &*id), ("subject", string(&schema["subject"]))];
                        a href=(urls::with_query(&urls::page("schemas"), query)) { "Subjects" }
                    }
                }
                @if schema["problem"].is_null() { (source(&schema["text"])) }
                @else { p.reason { (sentence(&schema["problem"])) } }
                @for reference in items(&schema["references"]) {
                    details {
                        summary { "Reference " (name(string(&reference["name"]))) }
                        (source(&reference["text"]))
                    }
                }
            }
        }
    }
}

/// Names a schema by its id or its GUID.
pub(super) fn label(id: &Value) -> String {
    format!("schema {}", id.as_str().map_or_else(|| id.to_string(), str::to_owned))
}

pub(super) fn source(text: &str, is_formatted: bool) -> Markup {
    html! {
        pre {
            @match canonical(text.as_bytes()) {
                Ok(json) if is_formatted => (coloured_json(&indent(&json), "")),
                _ => (block(text, "")),
            }
        }
    }
}
