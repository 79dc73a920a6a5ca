//! What `tidelog schema`, the console and the registry share for checking and registering schemas.

use serde_json::{Value, json};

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

/// Turns `NAME=SUBJECT:VERSION` into a reference of the registry's API.
///
/// # Errors
/// If the text has another form.
pub fn parse_reference(text: &str) -> Result<Value, String> {
    let expected = "expected NAME=SUBJECT:VERSION, such as money.proto=money:1";
    let (rest, version) = text.rsplit_once(':').ok_or(expected)?;
    let (name, subject) = rest.split_once('=').ok_or(expected)?;
    let version: i32 = version.parse().map_err(|_| expected)?;
    Ok(json!({ "name": name, "subject": subject, "version": version }))
}

impl SchemaCodec {
    /// Warns if the schema in the body of a registration doesn't compile. Registries accept
    /// Protobuf that no compiler does.
    pub async fn warning_for(&self, subject: &str, body: &Value) -> Option<String> {
        if body["schemaType"] != "PROTOBUF" {
            // A registry removes comments from JSON, so the decoder would get another text.
            let text = body["schema"].as_str()?;
            if canonical(text.as_bytes()).is_err() {
                return None;
            }
        }
        let subject = subject.into();
        let content = body.to_string().into();
        let job = Job { action: Action::Try, subject, id: None, content };
        let why = self.run(&job).await.err()?;
        Some(format!("`consume`, `produce` and the console cannot use this schema of {why}"))
    }
}
