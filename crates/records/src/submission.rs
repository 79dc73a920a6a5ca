//! What `tidelog schema`, the console and the registry share for checking and registering schemas.

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::{
    SchemaCodec,
    job::{Action, Job},
    json::canonical,
};

/// The compatibility levels of a registry. The first is the default.
pub const COMPATIBILITY_LEVELS: [&str; 7] = [
    "BACKWARD",
    "BACKWARD_TRANSITIVE",
    "FORWARD",
    "FORWARD_TRANSITIVE",
    "FULL",
    "FULL_TRANSITIVE",
    "NONE",
];
/// The modes of a registry. The first is the default.
pub const REGISTRY_MODES: [&str; 4] = ["READWRITE", "READONLY", "READONLY_OVERRIDE", "IMPORT"];

/// A schema that another one imports or names. It is displayed as `NAME=SUBJECT:VERSION`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SchemaReference {
    /// The name by which the other schema knows it.
    pub name: String,
    /// Its subject.
    pub subject: String,
    /// Its version in that subject.
    pub version: i32,
}

/// A schema that is to be checked or registered.
#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SchemaSubmission {
    /// `AVRO`, `PROTOBUF` or `JSON`.
    pub schema_type: String,
    /// The text.
    pub schema: String,
    /// The schemas that it imports or names.
    pub references: Vec<SchemaReference>,
}

/// A version of a subject, as a registry sends it.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StoredSchema {
    /// The subject. The response to a registration has none.
    #[serde(default)]
    pub subject: String,
    /// The version's number.
    pub version: i32,
    /// The schema's id.
    pub id: i32,
    /// The text.
    pub schema: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    schema_type: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    references: Option<Vec<SchemaReference>>,
    /// The members that the tools only pass on.
    #[serde(flatten)]
    others: Map<String, Value>,
}

/// A registry's response to a check of compatibility.
#[derive(Debug, Deserialize)]
pub struct SchemaVerdict {
    /// Whether the subject's level allows the schema.
    pub is_compatible: bool,
    /// The reasons against it.
    pub messages: Option<Vec<String>>,
}

/// Whether a subject would take a schema.
#[derive(Debug, Serialize)]
pub struct SchemaCheck {
    /// The subject.
    pub subject: String,
    /// Whether a registration would succeed.
    pub compatible: bool,
    /// The version that has this schema already, so that a registration would change nothing.
    pub existing_version: Option<i32>,
    /// Why a registration would fail.
    pub problems: Vec<String>,
    /// What would go wrong after a registration.
    pub warnings: Vec<String>,
}

/// Parses `NAME=SUBJECT:VERSION`.
///
/// # Errors
/// If the text has another form.
pub fn parse_reference(text: &str) -> Result<SchemaReference, String> {
    let expected = "expected NAME=SUBJECT:VERSION, such as money.proto=money:1";
    let (rest, version) = text.rsplit_once(':').ok_or(expected)?;
    let (name, subject) = rest.split_once('=').ok_or(expected)?;
    let version = version.parse().map_err(|_| expected)?;
    Ok(SchemaReference { name: name.to_owned(), subject: subject.to_owned(), version })
}

impl fmt::Display for SchemaReference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}:{}", self.name, self.subject, self.version)
    }
}

impl SchemaSubmission {
    /// Returns the body of a request to a registry.
    #[must_use]
    pub fn request_body(&self) -> Value {
        json!(self)
    }
}

impl StoredSchema {
    /// Returns `AVRO`, `PROTOBUF` or `JSON`.
    #[must_use]
    pub fn type_name(&self) -> &str {
        self.schema_type.as_deref().unwrap_or("AVRO")
    }

    /// Returns the schemas that this one imports or names.
    #[must_use]
    pub fn references(&self) -> &[SchemaReference] {
        self.references.as_deref().unwrap_or_default()
    }
}

impl SchemaCheck {
    /// Begins with the registry's verdict.
    #[must_use]
    pub fn of(subject: &str, verdict: SchemaVerdict) -> SchemaCheck {
        SchemaCheck {
            subject: subject.to_owned(),
            compatible: verdict.is_compatible,
            existing_version: None,
            problems: verdict.messages.unwrap_or_default(),
            warnings: Vec::new(),
        }
    }

    /// Records that the subject has the schema. Its registration then succeeds at any level and in
    /// any mode.
    pub fn on_existing(&mut self, version: Option<i32>) {
        self.existing_version = version;
        self.compatible = true;
        self.problems.clear();
    }
}

impl SchemaCodec {
    /// Warns if a schema doesn't compile. Registries accept Protobuf that no compiler does.
    pub async fn warning_for(&self, subject: &str, sent: &SchemaSubmission) -> Option<String> {
        // A registry removes comments from JSON, so the decoder would get another text.
        if sent.schema_type != "PROTOBUF" && canonical(sent.schema.as_bytes()).is_err() {
            return None;
        }
        let subject = subject.into();
        let content = sent.request_body().to_string().into();
        let job = Job { action: Action::Try, subject, id: None, content };
        let why = self.run(&job).await.err()?;
        Some(format!("`consume`, `produce` and the console cannot use this schema of {why}"))
    }
}
