//! Checks requests against their wire schema before the kafka-protocol crate decodes them.
//!
//! That crate allocates arrays by their declared length, so six bytes could make it allocate 154
//! GB. The check rejects a length that exceeds the remaining bytes, and computes how much decoding
//! will allocate. Every request that passes the check can be decoded.

mod admin_schemas;
mod schemas;

use std::mem::size_of;

use bytes::Bytes;

use crate::{
    api_versions::ApiKey,
    error::{Malformed, RequestError},
    primitive_types::Reader,
};

/// The maximum memory of a decoded request, per byte of its body.
pub const MEMORY_FACTOR: usize = 64;
/// The fixed number of bytes that every request may use in addition to its size-based limit.
pub const MEMORY_SLACK_BYTES: usize = 4096;
/// The maximum memory of a decoded request of any size, besides the slack.
const MEMORY_BYTES_MAX: usize = 64 << 20;

/// Upper bounds on the memory of unknown tagged fields: for the map's first node, and per field.
const TAG_MAP_BYTES: usize = 544;
const TAGGED_FIELD_BYTES: usize = 128;

/// The memory cost of decoding a request, and the request's encoded length.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShapeCost {
    /// An upper bound on the bytes that decoding allocates, excluding the frame itself.
    pub bytes_in_memory: usize,
    /// The number of body bytes that belong to the request. Trailing bytes are ignored.
    pub bytes_walked: usize,
}

/// A field and the versions that have it.
struct Field {
    since: i16,
    until: i16,
    kind: FieldKind,
}

enum FieldKind {
    /// A fixed-size field of this many bytes, with any content.
    Fixed(usize),
    Text(NullableSince),
    /// A non-nullable bytes field whose content the check doesn't interpret.
    Opaque,
    List {
        null: NullableSince,
        item: Item,
        /// The in-memory size of one decoded element, in bytes.
        item_bytes: usize,
    },
    /// A nullable struct, preceded by a byte that marks whether it is present.
    NullableStruct(&'static [Field]),
}

enum Item {
    Int8,
    Int32,
    Int64,
    Text,
    Struct(&'static [Field]),
}

/// First version in which a field may be null.
#[derive(Clone, Copy)]
struct NullableSince(i16);

const NEVER_NULL: NullableSince = NullableSince(i16::MAX);
const MAY_BE_NULL: NullableSince = NullableSince(0);

/// Checks a request against its schema and computes the memory needed to decode it.
///
/// Not for Produce, Fetch and Streams groups, whose own decoders validate as they read.
///
/// # Errors
/// If the request is malformed or too large. The caller must close the connection.
pub fn check(api: ApiKey, version: i16, body: &[u8]) -> Result<ShapeCost, RequestError> {
    let bytes_max = api.api().frame_bytes_max;
    if body.len() > bytes_max {
        return Err(RequestError::TooLarge { api: api.name(), bytes: body.len(), bytes_max });
    }
    let memory_max = (MEMORY_FACTOR * body.len()).min(MEMORY_BYTES_MAX) + MEMORY_SLACK_BYTES;
    // These are decoded from a copy without their flags.
    let is_copied = matches!(api, ApiKey::ShareFetch | ApiKey::ShareAcknowledge);
    let mut walk = SchemaWalker {
        reader: Reader::new(body),
        version,
        flexible: api.is_flexible(version),
        memory_bytes: if is_copied { body.len() } else { 0 },
    };
    walk.structure(schemas::of(api))?;
    if walk.memory_bytes > memory_max {
        return Err(RequestError::TooCostly {
            api: api.name(),
            bytes: body.len(),
            memory_bytes: walk.memory_bytes,
        });
    }
    let bytes_walked = walk.reader.position();
    assert!(
        bytes_walked <= body.len(),
        "parsed {bytes_walked} bytes of a request that has {}",
        body.len()
    );
    Ok(ShapeCost { bytes_in_memory: walk.memory_bytes, bytes_walked })
}

struct SchemaWalker<'a> {
    reader: Reader<'a>,
    version: i16,
    flexible: bool,
    memory_bytes: usize,
}

impl SchemaWalker<'_> {
    fn structure(&mut self, fields: &[Field]) -> Result<(), Malformed> {
        for field in fields {
            if field.is_in(self.version) {
                self.field(field)?;
            }
        }
        if self.flexible {
            let count = self.reader.skip_tagged_fields()?;
            if count > 0 {
                self.memory_bytes += TAG_MAP_BYTES + count * TAGGED_FIELD_BYTES;
            }
        }
        Ok(())
    }

    fn field(&mut self, field: &Field) -> Result<(), Malformed> {
        match &field.kind {
            FieldKind::Fixed(bytes) => self.reader.range(*bytes).map(drop),
            FieldKind::Text(null) => self.text(*null),
            FieldKind::Opaque => match self.reader.bytes(self.flexible)? {
                Some(_) => Ok(()),
                None => Err(self.reader.malformed("a non-nullable bytes field is null")),
            },
            FieldKind::List { null, item, item_bytes } => self.list(*null, item, *item_bytes),
            FieldKind::NullableStruct(fields) => match self.reader.int8()? {
                1 => self.structure(fields),
                ..=-1 => Ok(()),
                // All clients write 1 for "present". The kafka-protocol crate would read any other
                // value as null.
                _ => Err(self.reader.malformed("a nullable struct has an invalid null marker")),
            },
        }
    }

    fn text(&mut self, null: NullableSince) -> Result<(), Malformed> {
        match self.reader.string(self.flexible)? {
            None if self.version < null.0 => Err(self.reader.malformed("a string is null")),
            _ => Ok(()),
        }
    }

    fn list(
        &mut self,
        null: NullableSince,
        item: &Item,
        item_bytes: usize,
    ) -> Result<(), Malformed> {
        let wire_bytes_min = item.wire_bytes_min(self.version, self.flexible);
        let count = match self.reader.count_of(self.flexible, wire_bytes_min)? {
            None if self.version < null.0 => {
                Err(self.reader.malformed("a non-nullable array is null"))
            }
            count => Ok(count.unwrap_or(0)),
        }?;
        self.memory_bytes += count * item_bytes;
        match item {
            Item::Int8 => self.reader.range(count).map(drop),
            Item::Int32 => self.reader.range(count * size_of::<i32>()).map(drop),
            Item::Int64 => self.reader.range(count * size_of::<i64>()).map(drop),
            Item::Text => (0..count).try_for_each(|_| self.text(NEVER_NULL)),
            Item::Struct(fields) => (0..count).try_for_each(|_| self.structure(fields)),
        }
    }
}

impl Item {
    /// Returns the minimum encoded size of one element, which is never zero.
    fn wire_bytes_min(&self, version: i16, flexible: bool) -> usize {
        let length_bytes = |fixed| if flexible { 1 } else { fixed };
        match self {
            Item::Int8 => size_of::<i8>(),
            Item::Int32 => size_of::<i32>(),
            Item::Int64 => size_of::<i64>(),
            Item::Text => length_bytes(2),
            Item::Struct(fields) => {
                let present = fields.iter().filter(|field| field.is_in(version));
                let bytes = present.map(|field| match &field.kind {
                    FieldKind::Fixed(bytes) => *bytes,
                    FieldKind::Text(_) => length_bytes(2),
                    FieldKind::List { .. } | FieldKind::Opaque => length_bytes(4),
                    FieldKind::NullableStruct(_) => 1,
                });
                bytes.sum::<usize>() + usize::from(flexible)
            }
        }
    }
}

impl Field {
    fn is_in(&self, version: i16) -> bool {
        (self.since..=self.until).contains(&version)
    }

    const fn since(self, since: i16) -> Field {
        Field { since, ..self }
    }

    const fn until(self, until: i16) -> Field {
        Field { until, ..self }
    }
}

const fn field(kind: FieldKind) -> Field {
    Field { since: 0, until: i16::MAX, kind }
}

const fn fixed(bytes: usize) -> Field {
    field(FieldKind::Fixed(bytes))
}

const BOOLEAN: Field = fixed(1);
const INT8: Field = fixed(1);
const INT16: Field = fixed(2);
const INT32: Field = fixed(4);
const INT64: Field = fixed(8);
const FLOAT64: Field = fixed(8);
const UUID: Field = fixed(16);
const TEXT: Field = field(FieldKind::Text(NEVER_NULL));
const TEXT_OR_NULL: Field = field(FieldKind::Text(MAY_BE_NULL));
const OPAQUE: Field = field(FieldKind::Opaque);

const fn texts(null: NullableSince) -> Field {
    field(FieldKind::List { null, item: Item::Text, item_bytes: size_of::<Bytes>() })
}

const fn int8s() -> Field {
    field(FieldKind::List { null: NEVER_NULL, item: Item::Int8, item_bytes: size_of::<i8>() })
}

const fn int32s(null: NullableSince) -> Field {
    field(FieldKind::List { null, item: Item::Int32, item_bytes: size_of::<i32>() })
}

const fn int64s() -> Field {
    field(FieldKind::List { null: NEVER_NULL, item: Item::Int64, item_bytes: size_of::<i64>() })
}

const fn list<Decoded>(null: NullableSince, fields: &'static [Field]) -> Field {
    let item_bytes = size_of::<Decoded>();
    field(FieldKind::List { null, item: Item::Struct(fields), item_bytes })
}
