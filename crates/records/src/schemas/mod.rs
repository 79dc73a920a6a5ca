//! Runs the jobs of the child process, with a cache of compiled schemas.

mod avro;
mod cache;
#[cfg(any(test, feature = "test-fuzz"))]
pub mod fuzz;
mod json_schema;
mod json_values;
mod json_writer;
mod protobuf;
mod time;

use std::{sync::Arc, time::Instant};

use serde_json::json;

pub(crate) use self::cache::SchemaCache;
pub use self::protobuf::built_in_protobuf_files;
use self::{
    avro::AvroSchema,
    cache::{Existence, SchemaKey},
    json_schema::JsonSchema,
    json_values::Json,
    json_writer::JsonWriter,
    protobuf::ProtobufSchema,
};
use crate::{
    job::{Action, FIELD_BYTES_MAX, Job, Output, Reply, SchemaType},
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

/// What a key of eight bytes is, according to the topic's subjects.
enum ShortKey {
    JavaLong,
    HasSchema,
    /// It has a schema if it decodes by that schema.
    Undecided,
}

/// Runs one job.
pub(crate) fn run(cache: &mut SchemaCache, registry: &Registry<'_>, job: &Job) -> Reply {
    let Some(id) = job.id else {
        return run_on_subject(cache, registry, job);
    };
    let subject = &job.subject;
    let now = Instant::now();
    if job.action == Action::Describe {
        let (root, references) = cache.request(now, || registry.fetch(id, subject, true))?;
        let texts = json!([root.schema, references]).to_string();
        let schema_type = type_of(&root).unwrap_or_default();
        return Ok(Some(Output { schema_type, body: texts.into_bytes(), ..Output::default() }));
    }
    let mut may_be_long = false;
    if matches!(job.action, Action::DecodeShortKey | Action::DecodeShortKeyOfPlainValue) {
        match classify_short_key(cache, registry, job, now)? {
            ShortKey::JavaLong => return Ok(None),
            ShortKey::HasSchema => {}
            ShortKey::Undecided => may_be_long = true,
        }
    }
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
        _ => match schema.decode(&job.content) {
            Ok(output) => Ok(Some(output)),
            Err(_) if may_be_long => Ok(None),
            Err(why) => Err(why),
        },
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
            Schema::compile(root, references, true)?;
            Ok(None)
        }
        _ => {
            let version = String::from_utf8_lossy(&job.content);
            match cache.request(now, || registry.version(subject, &version))? {
                Some(found) => Ok(Some(resolved(&found, subject)?)),
                None => Ok(None),
            }
        }
    }
}

/// A Java long from 2^24 on begins like a schema id, and may even fit that schema.
fn classify_short_key(
    cache: &mut SchemaCache,
    registry: &Registry<'_>,
    job: &Job,
    now: Instant,
) -> Result<ShortKey, FetchError> {
    let mut existence = |subject: &str| {
        cache.subject(subject, now, || Ok(registry.version(subject, "latest")?.is_some()))
    };
    Ok(match existence(&job.subject)? {
        Existence::Exists => ShortKey::HasSchema,
        _ if job.action == Action::DecodeShortKeyOfPlainValue => ShortKey::JavaLong,
        Existence::Unknown => ShortKey::Undecided,
        Existence::Missing => {
            // Serializers that use the usual subject for values would use it for keys too.
            let topic = job.subject.strip_suffix("-key").unwrap_or_default();
            match existence(&format!("{topic}-value"))? {
                Existence::Exists => ShortKey::JavaLong,
                Existence::Missing | Existence::Unknown => ShortKey::Undecided,
            }
        }
    })
}

fn resolved(found: &RegisteredSchema, requested: &str) -> Result<Output, String> {
    let (Some(id), Some(version)) = (found.id, found.version) else {
        return Err("the registry has sent no schema id".to_owned());
    };
    let subject = match found.subject.as_deref() {
        // A response never spells out the default context.
        Some(subject) if requested.strip_prefix(":.:") == Some(subject) => requested,
        // An alias leads to another subject.
        Some(subject) => subject,
        None => requested,
    };
    let body = [SchemaId::Number(id).prefix(), subject.into()].concat();
    Ok(Output { schema_type: type_of(found)?, name: version.to_string(), body })
}

fn type_of(schema: &RegisteredSchema) -> Result<SchemaType, String> {
    match schema.schema_type.as_deref() {
        None | Some("AVRO") => Ok(SchemaType::Avro),
        Some("PROTOBUF") => Ok(SchemaType::Protobuf),
        Some("JSON") => Ok(SchemaType::Json),
        Some(name) => Err(format!("the schema type {name} is not AVRO, PROTOBUF or JSON")),
    }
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
        let compiled = match type_of(&root)? {
            SchemaType::Avro => AvroSchema::compile(&root.schema, &references).map(Schema::Avro),
            SchemaType::Protobuf => {
                ProtobufSchema::compile(root.schema, references).map(Schema::Protobuf)
            }
            SchemaType::Json if is_for_writing => JsonSchema::compile(&root.schema, &references)
                .map(|schema| Schema::Json(Some(schema))),
            SchemaType::Json => Ok(Schema::Json(None)),
        };
        compiled.map_err(|why| format!("the schema is invalid: {why}"))
    }

    fn decode(&self, bytes: &[u8]) -> Result<Output, String> {
        let mut writer = JsonWriter::default();
        let (schema_type, name) = match self {
            Schema::Avro(schema) => (SchemaType::Avro, schema.decode(bytes, &mut writer)),
            Schema::Protobuf(schema) => (SchemaType::Protobuf, schema.decode(bytes, &mut writer)),
            Schema::Json(_) => {
                let written = json::canonical(bytes).and_then(|json| writer.raw(&json));
                // JSON has no named type.
                (SchemaType::Json, written.map(|()| String::new()))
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
