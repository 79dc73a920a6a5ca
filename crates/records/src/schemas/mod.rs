//! Runs the jobs of the child process, with a cache of compiled schemas.

mod avro;
mod cache;
#[cfg(any(test, feature = "test-fuzz"))]
pub mod fuzz;
mod json_schema;
mod json_tree;
mod json_writer;
mod protobuf;
mod time;

use std::{sync::Arc, time::Instant};

use serde_json::json;

pub(crate) use self::cache::SchemaCache;
pub use self::protobuf::built_in_protobuf_files;
use self::{
    avro::AvroSchema, cache::SchemaKey, json_schema::JsonSchema, json_tree::Json,
    json_writer::JsonWriter, protobuf::ProtobufSchema,
};
use crate::{
    job::{Action, FIELD_BYTES_MAX, Job, Output, Reply},
    json,
    registry::{FetchError, References, RegisteredSchema, Registry},
    schema_id::SchemaId,
};

enum Schema {
    Avro(AvroSchema),
    Protobuf(ProtobufSchema),
    /// Decoding needs no schema.
    Json(Option<JsonSchema>),
}

/// Runs one job.
pub(crate) fn run(cache: &mut SchemaCache, registry: &Registry<'_>, job: &Job) -> Reply {
    let (subject, now) = (&job.subject, Instant::now());
    let Some(id) = job.id else {
        return run_on_subject(cache, registry, job);
    };
    if job.action == Action::Describe {
        let (root, references) = cache.request(now, || registry.fetch(id, subject, true))?;
        let texts = json!([root.schema, references]).to_string();
        let schema_type = type_index(&root).unwrap_or_default();
        return Ok(Some(Output { schema_type, body: texts.into_bytes(), ..Output::default() }));
    }
    let may_be_long = match job.action {
        Action::DecodeShortKey | Action::DecodeShortKeyOfPlainValue => {
            match is_long(cache, registry, job, now)? {
                Some(true) => return Ok(None),
                verdict => verdict.is_none(),
            }
        }
        _ => false,
    };
    let is_for_writing = job.action == Action::Encode;
    let key = SchemaKey { subject: Arc::clone(subject), id, is_for_writing };
    let schema = match cache.schema(key, now, || registry.fetch(id, subject, is_for_writing)) {
        Err(FetchError::Missing(_) | FetchError::Rejected(_)) if may_be_long => return Ok(None),
        schema => schema?,
    };
    match job.action {
        Action::Load => Ok(None),
        Action::Encode => {
            let body = schema.encode(&job.content)?;
            Ok(Some(Output { body, ..Output::default() }))
        }
        _ if may_be_long => Ok(schema.decode(&job.content).ok()),
        _ => schema.decode(&job.content).map(Some),
    }
}

/// Runs a job that has no schema id.
fn run_on_subject(cache: &mut SchemaCache, registry: &Registry<'_>, job: &Job) -> Reply {
    let subject = &*job.subject;
    let now = Instant::now();
    match job.action {
        Action::FindRelated => {
            let found = cache.request(now, || registry.related_subject(subject))?;
            Ok(found.map(|name| Output { name, ..Output::default() }))
        }
        Action::Try => {
            let mut root: RegisteredSchema =
                serde_json::from_slice(&job.content).map_err(|why| why.to_string())?;
            root.subject = Some(subject.to_owned());
            let references = cache.request(now, || registry.references(&root))?;
            Schema::compile(root, references, true).map(|_| None)
        }
        _ => {
            let version = String::from_utf8_lossy(&job.content);
            let found = cache.request(now, || registry.version(subject, &version))?;
            found.map(|it| resolved(&it, subject)).transpose()
        }
    }
}

/// A Java long from 2^24 on begins like a schema id, and may even fit that schema. Decides by the
/// topic's subjects which one a key of eight bytes is. Returns `None` if they don't say.
fn is_long(
    cache: &mut SchemaCache,
    registry: &Registry<'_>,
    job: &Job,
    now: Instant,
) -> Result<Option<bool>, FetchError> {
    let mut exists = |subject: &str| {
        cache.has_subject(subject, now, || {
            registry.version(subject, "latest").map(|it| it.is_some())
        })
    };
    let of_values = format!("{}-value", job.subject.strip_suffix("-key").unwrap_or_default());
    Ok(match exists(&job.subject)? {
        Some(true) => Some(false),
        _ if job.action == Action::DecodeShortKeyOfPlainValue => Some(true),
        Some(false) => exists(&of_values)?.filter(|exists| *exists),
        None => None,
    })
}

fn resolved(found: &RegisteredSchema, requested: &str) -> Result<Output, String> {
    let (id, version) = found.id.zip(found.version).ok_or("the registry has sent no schema id")?;
    // An alias leads to another subject. A response never spells out the default context.
    let subject = found.subject.as_deref().filter(|it| requested.strip_prefix(":.:") != Some(*it));
    let body = [SchemaId::Number(id).prefix(), subject.unwrap_or(requested).into()].concat();
    Ok(Output { schema_type: type_index(found)?, name: version.to_string(), body })
}

/// Returns the index in [`crate::job::SCHEMA_TYPES`].
fn type_index(schema: &RegisteredSchema) -> Result<usize, String> {
    let name = schema.schema_type.as_deref().unwrap_or("AVRO");
    let index = ["AVRO", "PROTOBUF", "JSON"].iter().position(|it| *it == name);
    index.ok_or_else(|| format!("the schema type {name} is not AVRO, PROTOBUF or JSON"))
}

impl Schema {
    fn compile(
        root: RegisteredSchema,
        references: References,
        is_for_writing: bool,
    ) -> Result<Schema, String> {
        if is_for_writing && root.has_rules() {
            return Err("Tidelog can't apply schema rules, such as field encryption".into());
        }
        let compiled = match type_index(&root)? {
            0 => AvroSchema::compile(&root.schema, &references).map(Schema::Avro),
            1 => ProtobufSchema::compile(root.schema, references).map(Schema::Protobuf),
            _ => {
                let compiled =
                    is_for_writing.then(|| JsonSchema::compile(&root.schema, &references));
                compiled.transpose().map(Schema::Json)
            }
        };
        compiled.map_err(|why| format!("the schema is invalid: {why}"))
    }

    fn decode(&self, bytes: &[u8]) -> Result<Output, String> {
        let mut writer = JsonWriter::default();
        let (schema_type, name) = match self {
            Schema::Avro(schema) => (0, schema.decode(bytes, &mut writer)),
            Schema::Protobuf(schema) => (1, schema.decode(bytes, &mut writer)),
            Schema::Json(_) => {
                (2, json::canonical(bytes).and_then(|it| writer.raw(&it)).map(|()| String::new()))
            }
        };
        let name = name.map_err(|why| format!("cannot decode the record: {why}"))?;
        Ok(Output { schema_type, name, body: writer.out })
    }

    fn encode(&self, text: &[u8]) -> Result<Vec<u8>, String> {
        if text.starts_with(&[0]) {
            return Err("expected JSON, not bytes that are encoded already".to_owned());
        }
        let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text);
        let encoded = match self {
            Schema::Avro(schema) => schema.encode(text)?,
            Schema::Protobuf(schema) => schema.encode(text)?,
            Schema::Json(schema) => {
                schema.as_ref().expect("it was compiled for writing").check(&Json::parse(text)?)?;
                json::canonical(text)?.into_owned().into_bytes()
            }
        };
        match encoded.len() {
            0..=FIELD_BYTES_MAX => Ok(encoded),
            _ => Err(format!("the encoded data is larger than {} MiB", FIELD_BYTES_MAX >> 20)),
        }
    }
}

#[cfg(test)]
mod tests;
