//! Shows the schemas of one record. Only a user who can read a record gets to see them.

use maud::{Markup, html};
use serde::Serialize;
use tidelog_records::{
    RecordPart, SchemaId,
    json::{canonical, indent},
};

use crate::{
    html::text::{block, coloured_json, name, sentence},
    records::excerpt::RecordExcerpt,
    urls,
    visit::Visit,
};

/// A larger schema, with its references, is shown as it is. Formatting multiplies its size.
pub(super) const FORMATTED_BYTES_MAX: usize = 256 << 10;

/// The schema of a record's key or value.
#[derive(Serialize)]
pub(super) struct RecordSchema {
    part: &'static str,
    id: SchemaId,
    subject: String,
    #[serde(flatten)]
    content: SchemaContent,
}

#[derive(Serialize)]
#[serde(untagged)]
enum SchemaContent {
    Found { text: String, references: Vec<Reference> },
    Missing { problem: String },
}

#[derive(Serialize)]
struct Reference {
    name: String,
    text: String,
}

/// Fetches the schemas of a record's key and value.
pub(super) async fn fetch(visit: &Visit, topic: &str, record: &RecordExcerpt) -> Vec<RecordSchema> {
    let mut schemas = Vec::new();
    let Some(codec) = &visit.schemas else { return schemas };
    for part in RecordPart::BOTH {
        let Some(schema) = record.field(part).and_then(|field| field.schema.as_ref()) else {
            continue;
        };
        let content = match codec.describe(topic, part, schema.id).await {
            Ok((text, references)) => {
                let references =
                    references.into_iter().map(|(name, text)| Reference { name, text });
                SchemaContent::Found { text, references: references.collect() }
            }
            Err(problem) => SchemaContent::Missing { problem },
        };
        let subject = part.subject(topic).to_string();
        schemas.push(RecordSchema { part: part.name(), id: schema.id, subject, content });
    }
    schemas
}

pub(super) fn view(visit: &Visit, schema: &RecordSchema) -> Markup {
    let is_local = visit.schemas.as_ref().is_some_and(|codec| codec.is_local());
    html! {
        section.card.schema id={ (schema.part) "-schema" } {
            div.heading {
                h2 { "The " (schema.part) "'s " (label(schema.id)) }
                @if let (SchemaId::Number(id), true) = (schema.id, is_local) {
                    @let id = id.to_string();
                    @let query = [("id", &*id), ("subject", &*schema.subject)];
                    a href=(urls::with_query(&urls::page("schemas"), query)) { "Subjects" }
                }
            }
            @match &schema.content {
                SchemaContent::Missing { problem } => p.reason { (sentence(problem)) },
                SchemaContent::Found { text, references } => (with_references(text, references)),
            }
        }
    }
}

fn with_references(text: &str, references: &[Reference]) -> Markup {
    let bytes = text.len() + references.iter().map(|it| it.text.len()).sum::<usize>();
    let is_formatted = bytes <= FORMATTED_BYTES_MAX;
    html! {
        (source(text, is_formatted))
        @for reference in references {
            details {
                summary { "Reference " (name(&reference.name)) }
                (source(&reference.text, is_formatted))
            }
        }
    }
}

/// Names a schema by its id or its GUID.
pub(super) fn label(id: SchemaId) -> String {
    match id {
        SchemaId::Number(number) => format!("schema {number}"),
        SchemaId::Guid(guid) => format!("schema {guid}"),
    }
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
