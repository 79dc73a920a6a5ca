//! Finds the schema id of a key or value, in Confluent's wire format.

use std::{fmt, sync::Arc};

use bytes::Bytes;
use serde::Serialize;
use tidelog_protocol::batch::record_iterator::KeyedRecord;
use uuid::Uuid;

/// The first byte of a numeric id, and of a GUID.
const NUMBER: u8 = 0;
const GUID: u8 = 1;

/// What identifies a schema in a registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize)]
#[serde(untagged)]
pub enum SchemaId {
    /// An id, which counts within its context.
    Number(i32),
    /// A GUID.
    Guid(Uuid),
}

/// A part of a record that may have a schema.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RecordPart {
    /// The key.
    Key,
    /// The value.
    Value,
}

/// A key or value with a schema.
#[derive(Debug, Clone)]
pub(crate) struct Framed {
    pub id: SchemaId,
    /// What follows the id.
    pub content: Bytes,
    /// Whether the id is in a prefix, and the field has the size of a Java long.
    pub may_be_long: bool,
}

impl RecordPart {
    /// The key and the value.
    pub const BOTH: [RecordPart; 2] = [RecordPart::Key, RecordPart::Value];

    /// Returns `key` or `value`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            RecordPart::Key => "key",
            RecordPart::Value => "value",
        }
    }

    /// Returns the name of the header that may have this part's schema id.
    #[must_use]
    pub fn header(self) -> &'static str {
        match self {
            RecordPart::Key => "__key_schema_id",
            RecordPart::Value => "__value_schema_id",
        }
    }

    /// Returns the schema id that a new key or value has already.
    #[must_use]
    pub fn id_in(self, bytes: &[u8], headers: &[(String, Option<Vec<u8>>)]) -> Option<SchemaId> {
        for (name, value) in headers.iter().rev() {
            if name == self.header()
                && let Some(value) = value
                && let Some((id, _)) = SchemaId::split(value)
            {
                return Some(id);
            }
        }
        SchemaId::of_prefix(bytes).map(|(id, _)| id)
    }

    /// Returns the subject that serializers use by default.
    #[must_use]
    pub fn subject(self, topic: &str) -> Arc<str> {
        format!("{topic}-{}", self.name()).into()
    }
}

impl SchemaId {
    /// Splits off the id. Registries count from 1, so a run of zeros has none.
    pub(crate) fn split(bytes: &[u8]) -> Option<(SchemaId, &[u8])> {
        match bytes.split_first()? {
            (&NUMBER, rest) => {
                let (id, rest) = rest.split_first_chunk()?;
                let id = i32::from_be_bytes(*id);
                (id > 0).then_some((SchemaId::Number(id), rest))
            }
            (&GUID, rest) => {
                let (guid, rest) = rest.split_first_chunk()?;
                Some((SchemaId::Guid(Uuid::from_bytes(*guid)), rest))
            }
            _ => None,
        }
    }

    /// Splits off the id with which a key or value begins. Serializers write GUIDs only to headers.
    pub(crate) fn of_prefix(bytes: &[u8]) -> Option<(SchemaId, &[u8])> {
        SchemaId::split(bytes).filter(|(id, _)| matches!(id, SchemaId::Number(_)))
    }

    /// Returns the bytes that [`SchemaId::split`] reads.
    pub(crate) fn prefix(self) -> Vec<u8> {
        match self {
            SchemaId::Number(id) => [&[NUMBER][..], &id.to_be_bytes()].concat(),
            SchemaId::Guid(guid) => [&[GUID][..], guid.as_bytes()].concat(),
        }
    }

    /// Returns the schema's path in the registry.
    pub(crate) fn path(self) -> String {
        match self {
            SchemaId::Number(id) => format!("/schemas/ids/{id}"),
            SchemaId::Guid(guid) => format!("/schemas/guids/{guid}"),
        }
    }
}

impl Framed {
    /// Returns the record's key and value, if they have a schema id. A header takes precedence.
    pub fn of(record: &KeyedRecord) -> [Option<Framed>; 2] {
        let mut key_header = None;
        let mut value_header = None;
        // The last header of a name counts.
        for (name, value) in record.headers.iter() {
            if name == RecordPart::Key.header() {
                key_header = value;
            } else if name == RecordPart::Value.header() {
                value_header = value;
            }
        }
        let key = record.key.as_ref().and_then(|bytes| Framed::of_part(bytes, key_header));
        let value = record.value.as_ref().and_then(|bytes| Framed::of_part(bytes, value_header));
        [key, value]
    }

    fn of_part(bytes: &Bytes, header: Option<Bytes>) -> Option<Framed> {
        let Some(header) = header else {
            let (id, content) = SchemaId::of_prefix(bytes)?;
            let may_be_long = bytes.len() == size_of::<i64>();
            return Some(Framed { id, content: bytes.slice_ref(content), may_be_long });
        };
        // Protobuf's message indexes follow the id.
        let (id, indexes) = SchemaId::split(&header)?;
        Some(Framed { id, content: [indexes, bytes].concat().into(), may_be_long: false })
    }
}

impl fmt::Display for SchemaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SchemaId::Number(id) => write!(f, "schema {id}"),
            SchemaId::Guid(guid) => write!(f, "schema {guid}"),
        }
    }
}
