//! The work that the node gives its child process, and the results.

use std::{ops::Deref, sync::Arc};

use serde::{Deserialize, Serialize};

/// The name in [`Sides`] of the schema that a request submits.
pub(crate) const NEW_SCHEMA: &str = "the new schema";

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Job {
    /// Returns the text to store and its fingerprint. A problem makes it invalid as a new schema.
    Parse { document: Document, normalize: bool },
    /// Returns the fingerprint of a stored schema.
    Fingerprint(Document),
    /// Returns the text for `format=resolved` or `format=serialized`.
    Render(Document),
    /// Returns why one schema can't read what the other has written.
    Compare { reader: Document, writer: Document, sides: Sides },
}

/// A schema with all that parsing it needs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Document {
    pub schema_type: SchemaType,
    pub text: Text,
    /// The name and the text of each reference, after those of its own references.
    pub references: Vec<(String, Text)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum SchemaType {
    Avro,
    Protobuf,
    Json,
}

/// How messages name the compared schemas, such as "version 3".
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Sides {
    pub reader: String,
    pub writer: String,
}

/// The result of a job, or why its schema is invalid.
pub(crate) type Outcome = Result<Output, String>;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Output {
    pub text: Text,
    pub fingerprint: Fingerprint,
    pub problems: Vec<String>,
}

/// The hashes by which a subject's version is found.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Fingerprint {
    /// Equal for the schemas that count as one version of a subject.
    pub strict: [u8; 16],
    /// Also equal for those that count as one only with `normalize=true`.
    pub loose: [u8; 16],
}

/// A schema's text. Cloning it copies no bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(from = "String")]
pub(crate) struct Text(Arc<str>);

impl Job {
    /// Returns the size of the texts that the job parses.
    pub fn bytes(&self) -> usize {
        let bytes = |document: &Document| document.text.len() + document.referenced_bytes();
        match self {
            Job::Compare { reader, writer, .. } => bytes(reader) + bytes(writer),
            _ => bytes(self.document()),
        }
    }

    pub fn document(&self) -> &Document {
        match self {
            Job::Parse { document, .. } | Job::Fingerprint(document) | Job::Render(document) => {
                document
            }
            Job::Compare { reader, .. } => reader,
        }
    }
}

impl Document {
    pub fn referenced_bytes(&self) -> usize {
        self.references.iter().map(|(_, text)| text.len()).sum()
    }
}

impl Sides {
    pub fn is_writer_new(&self) -> bool {
        self.writer == NEW_SCHEMA
    }
}

impl SchemaType {
    pub fn parse(name: &str) -> Result<SchemaType, String> {
        match name {
            "AVRO" => Ok(SchemaType::Avro),
            "PROTOBUF" => Ok(SchemaType::Protobuf),
            "JSON" => Ok(SchemaType::Json),
            _ => Err(format!("the schemaType {name:?} is not AVRO, PROTOBUF or JSON")),
        }
    }
}

impl From<&str> for Text {
    fn from(text: &str) -> Text {
        Text(text.into())
    }
}

impl From<String> for Text {
    fn from(text: String) -> Text {
        Text(text.into())
    }
}

impl Deref for Text {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl Serialize for Text {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self)
    }
}
