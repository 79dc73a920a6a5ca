//! Caches compiled schemas, and decodes by them. Only the child process runs this code.

mod avro;
mod json_writer;
mod protobuf;
mod protobuf_imports;

use std::{
    num::NonZeroUsize,
    time::{Duration, Instant},
};

use lru::LruCache;

use self::{avro::AvroSchema, json_writer::JsonWriter, protobuf::ProtobufSchema};
use crate::{
    child::DecodeError,
    json,
    registry::{FetchError, References, RegisteredSchema, Registry},
    schema_id::SchemaId,
};

/// The number of cached schemas and misses.
const ENTRIES_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");
/// The size of the cached schemas' texts. A compiled schema takes a multiple of its text.
const CACHED_BYTES_MAX: usize = 4 << 20;
/// What a schema counts apart from its text, for the built-in ones that it may import.
const SCHEMA_OVERHEAD_BYTES: usize = 16 << 10;
/// How long it is remembered that a schema is missing or invalid.
const MISS_TIME: Duration = Duration::from_secs(30);
/// How long no request is sent to a registry that was unavailable.
const OUTAGE_TIME: Duration = Duration::from_secs(10);

/// The schemas that were used last.
pub(crate) struct SchemaCache {
    entries: LruCache<SchemaId, CacheEntry>,
    /// When the registry was last unavailable, and why.
    outage: Option<(Instant, String)>,
    /// The number of fetches so far.
    pub fetches: u64,
}

struct CacheEntry {
    schema: Result<Schema, DecodeError>,
    fetched: Instant,
    bytes: usize,
}

enum Schema {
    Avro(Box<AvroSchema>),
    Protobuf(ProtobufSchema),
    Json,
}

impl SchemaCache {
    pub fn new() -> SchemaCache {
        SchemaCache { entries: LruCache::new(ENTRIES_MAX), outage: None, fetches: 0 }
    }

    /// Decodes a field that begins with its schema id. Returns the index of the schema's type in
    /// [`crate::child::SCHEMA_TYPES`].
    pub fn decode(
        &mut self,
        registry: &Registry,
        field: &[u8],
        now: Instant,
        json: &mut Vec<u8>,
    ) -> Result<usize, DecodeError> {
        let malformed = || DecodeError::Permanent("the schema id is malformed".to_owned());
        let (id, bytes) = SchemaId::split(field).ok_or_else(malformed)?;
        let schema = self.get(id, now, || registry.fetch(id))?;
        schema.decode(bytes, &mut JsonWriter::new(json)).map_err(DecodeError::Permanent)
    }

    fn get(
        &mut self,
        id: SchemaId,
        now: Instant,
        fetch: impl FnOnce() -> Result<(RegisteredSchema, References), FetchError>,
    ) -> Result<&Schema, DecodeError> {
        let is_valid = |it: &CacheEntry| it.schema.is_ok() || now < it.fetched + MISS_TIME;
        if !self.entries.get(&id).is_some_and(is_valid) {
            if let Some((_, why)) = self.outage.as_ref().filter(|it| now < it.0 + OUTAGE_TIME) {
                return Err(DecodeError::Temporary(why.clone()));
            }
            self.fetches += 1;
            let (schema, bytes) = match fetch() {
                Ok((root, references)) => {
                    let texts = references.iter().map(|it| it.1.len()).sum::<usize>();
                    let bytes = SCHEMA_OVERHEAD_BYTES + root.schema.len() + texts;
                    (Schema::compile(root, references).map_err(DecodeError::Permanent), bytes)
                }
                Err(FetchError::Rejected(why)) => (Err(DecodeError::Permanent(why)), 0),
                Err(FetchError::Refused(why)) => (Err(DecodeError::Temporary(why)), 0),
                Err(FetchError::Unavailable(why)) => {
                    self.outage = Some((now.max(Instant::now()), why.clone()));
                    return Err(DecodeError::Temporary(why));
                }
            };
            self.entries.put(id, CacheEntry { schema, fetched: now, bytes });
            while self.entries.iter().map(|(_, it)| it.bytes).sum::<usize>() > CACHED_BYTES_MAX {
                self.entries.pop_lru();
            }
        }
        let entry = self.entries.peek(&id).expect("the newest schema must fit into the cache");
        entry.schema.as_ref().map_err(DecodeError::clone)
    }
}

impl Schema {
    fn compile(root: RegisteredSchema, references: References) -> Result<Schema, String> {
        let compiled = match root.schema_type.as_deref().unwrap_or("AVRO") {
            "AVRO" => {
                AvroSchema::compile(&root.schema, &references).map(Box::new).map(Schema::Avro)
            }
            "PROTOBUF" => ProtobufSchema::compile(root.schema, references).map(Schema::Protobuf),
            "JSON" => Ok(Schema::Json),
            other => Err(format!("its type {other} is not AVRO, PROTOBUF or JSON")),
        };
        compiled.map_err(|why| format!("the schema is invalid: {why}"))
    }

    fn decode(&self, bytes: &[u8], out: &mut JsonWriter<'_>) -> Result<usize, String> {
        let decoded = match self {
            Schema::Avro(schema) => schema.decode(bytes, out).map(|()| 0),
            Schema::Protobuf(schema) => schema.decode(bytes, out).map(|()| 1),
            Schema::Json => json::canonical(bytes).and_then(|json| out.raw(&json)).map(|()| 2),
        };
        decoded.map_err(|why| format!("cannot decode the record: {why}"))
    }
}

#[cfg(test)]
mod tests;
