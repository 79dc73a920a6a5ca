//! Finds the schema id of a key or value, in Confluent's wire format.

use std::fmt;

use bytes::Bytes;
use tidelog_protocol::record_iterator::KeyedRecord;
use uuid::Uuid;

/// The first byte of a numeric id, and of a GUID.
const NUMBER: u8 = 0;
const GUID: u8 = 1;

/// What identifies a schema in a registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum SchemaId {
    Number(i32),
    Guid(Uuid),
}

/// A key or value with a schema. Its header and its bytes together begin with the id.
#[derive(Debug, Clone)]
pub(crate) struct Framed {
    pub id: SchemaId,
    /// Empty if the id is in the prefix.
    pub header: Bytes,
    pub bytes: Bytes,
}

impl SchemaId {
    /// Splits off the id. Registries count from 1, so a run of zeros has none.
    pub fn split(bytes: &[u8]) -> Option<(SchemaId, &[u8])> {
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

    /// Returns the schema's path in the registry.
    pub fn path(self) -> String {
        match self {
            SchemaId::Number(id) => format!("/schemas/ids/{id}"),
            SchemaId::Guid(guid) => format!("/schemas/guids/{guid}"),
        }
    }
}

impl Framed {
    /// Returns the record's key and value, if they have a schema id. A header takes precedence.
    pub fn of(record: &KeyedRecord) -> [Option<Framed>; 2] {
        let (mut of_key, mut of_value) = (None, None);
        for (name, value) in record.headers.iter() {
            match &name[..] {
                b"__key_schema_id" => of_key = value,
                b"__value_schema_id" => of_value = value,
                _ => {}
            }
        }
        [(&record.key, of_key), (&record.value, of_value)].map(|(bytes, header)| {
            let bytes = bytes.as_ref()?;
            // Serializers write GUIDs only to headers.
            let prefix = bytes.starts_with(&[NUMBER]).then_some(&bytes[..]);
            let (id, _) = SchemaId::split(header.as_deref().or(prefix)?)?;
            Some(Framed { id, header: header.unwrap_or_default(), bytes: bytes.clone() })
        })
    }

    /// Returns the id alone, which makes the decoder load the schema.
    pub fn without_content(&self) -> Framed {
        let header = match self.id {
            SchemaId::Number(id) => [&[NUMBER][..], &id.to_be_bytes()].concat(),
            SchemaId::Guid(guid) => [&[GUID][..], guid.as_bytes()].concat(),
        };
        Framed { id: self.id, header: header.into(), bytes: Bytes::new() }
    }

    pub fn size(&self) -> usize {
        self.header.len() + self.bytes.len()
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
