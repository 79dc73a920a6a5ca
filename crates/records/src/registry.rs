//! Fetches a schema with its references from a Confluent-compatible registry.

use std::{
    io,
    time::{Duration, Instant},
};

use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;

use crate::{
    registry_client::{LOGIN_KEY, RegistryClient, SendError, encode_subject},
    schema_id::SchemaId,
};

/// The time for fetching a schema with all its references.
const FETCH_TIME_MAX: Duration = Duration::from_secs(5);
/// The size of the responses for a schema and all its references.
const FETCHED_BYTES_MAX: u64 = 2 << 20;
/// The number of references of a schema, direct and indirect.
const REFERENCES_MAX: usize = 200;
/// The registry's codes for a subject, a version and a schema that it doesn't have.
const NO_SUBJECT: u64 = 40_401;
const NO_VERSION: u64 = 40_402;
const NO_SCHEMA: u64 = 40_403;

/// Fetches schemas, and blocks meanwhile.
pub(crate) struct Registry<'a>(pub Source<'a>);

/// Returns the status and the body of the response to a GET request.
type Get<'a> = &'a dyn Fn(&str) -> io::Result<(u16, Vec<u8>)>;

pub(crate) enum Source<'a> {
    Http(RegistryClient),
    /// The parent process has the registry.
    Parent(Get<'a>),
}

/// A schema as the registry returns it.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RegisteredSchema {
    pub schema: String,
    /// Absent for Avro.
    pub schema_type: Option<String>,
    references: Option<Vec<Reference>>,
    pub id: Option<i32>,
    pub version: Option<i32>,
    /// It begins with the context, unless that is the default one.
    pub subject: Option<String>,
    #[serde(default)]
    rule_set: Value,
}

#[derive(Debug, Deserialize)]
struct Reference {
    name: String,
    subject: String,
    version: i32,
}

/// The name and the text of referenced schemas. Each comes after those that it refers to.
pub(crate) type References = Vec<(String, String)>;

/// Why a schema could not be fetched.
#[derive(Debug, Clone)]
pub(crate) enum FetchError {
    /// Other schemas would fail too.
    Unavailable(String),
    /// The registry has failed or denied this request. The schema may exist.
    Refused(String),
    /// The registry doesn't have it.
    Missing(String),
    /// The cause is the schema itself.
    Rejected(String),
}

/// What is left of the limits for one schema.
struct FetchBudget {
    deadline: Instant,
    bytes: u64,
    /// The subjects and versions that were requested.
    requested: Vec<(String, i32)>,
}

impl From<FetchError> for String {
    fn from(error: FetchError) -> String {
        use FetchError::{Missing, Refused, Rejected, Unavailable};
        let (Unavailable(why) | Refused(why) | Missing(why) | Rejected(why)) = error;
        why
    }
}

impl FetchBudget {
    fn new() -> FetchBudget {
        let deadline = Instant::now() + FETCH_TIME_MAX;
        FetchBudget { deadline, bytes: FETCHED_BYTES_MAX, requested: Vec::new() }
    }
}

impl RegisteredSchema {
    /// Returns whether serializers transform or check records by rules.
    pub fn has_rules(&self) -> bool {
        ["domainRules", "encodingRules"].iter().any(|kind| !self.rule_set[kind][0].is_null())
    }
}

impl Registry<'_> {
    /// Fetches a schema with its references. Those of a JSON Schema are optional, because decoding
    /// doesn't need them.
    pub fn fetch(
        &self,
        id: SchemaId,
        subject: &str,
        with_json_references: bool,
    ) -> Result<(RegisteredSchema, References), FetchError> {
        let mut budget = FetchBudget::new();
        let mut references = References::new();
        let in_context = format!("{}?subject={}", id.path(), encode_subject(subject));
        let mut root: RegisteredSchema = match self.get(&in_context, &mut budget) {
            // Some registries find an id only under a subject that has it.
            Err(FetchError::Missing(_)) if context_of(subject).is_empty() => {
                self.get(&id.path(), &mut budget)?
            }
            found => found?,
        };
        root.subject.get_or_insert_with(|| subject.to_owned());
        if with_json_references || root.schema_type.as_deref() != Some("JSON") {
            self.add_references(&root, &mut references, &mut budget)?;
        }
        Ok((root, references))
    }

    /// Fetches a subject's version, which may be `latest`. Returns `None` if the subject has none.
    pub fn version(
        &self,
        subject: &str,
        version: &str,
    ) -> Result<Option<RegisteredSchema>, FetchError> {
        match self.get(&version_path(subject, version), &mut FetchBudget::new()) {
            Err(FetchError::Missing(_)) if version == "latest" => Ok(None),
            found => found.map(Some),
        }
    }

    /// Fetches the references of a schema that need not be registered.
    pub fn references(&self, schema: &RegisteredSchema) -> Result<References, FetchError> {
        let mut references = References::new();
        self.add_references(schema, &mut references, &mut FetchBudget::new())?;
        Ok(references)
    }

    /// Finds a subject that a topic's serializers may use in place of `TOPIC-key` or `TOPIC-value`.
    pub fn related_subject(&self, usual: &str) -> Result<Option<String>, FetchError> {
        let topic = usual.rsplit_once('-').map_or(usual, |(topic, _)| topic);
        let prefix = encode_subject(&format!(":*:{topic}-"));
        let path = format!("/subjects?deleted=true&subjectPrefix={prefix}");
        match self.get::<Vec<String>>(&path, &mut FetchBudget::new()) {
            Ok(subjects) => Ok(subjects.into_iter().find(|subject| is_related(subject, usual))),
            Err(error @ FetchError::Unavailable(_)) => Err(error),
            // Not every registry lets every user list subjects.
            Err(_) => Ok(None),
        }
    }

    fn add_references(
        &self,
        schema: &RegisteredSchema,
        found: &mut References,
        budget: &mut FetchBudget,
    ) -> Result<(), FetchError> {
        for Reference { name, subject, version } in schema.references.iter().flatten() {
            // A reference without a context is in that of its schema.
            let subject = match context_of(subject) {
                "" => [context_of(schema.subject.as_deref().unwrap_or_default()), subject].concat(),
                _ => subject.clone(),
            };
            let key = (subject.clone(), *version);
            let is_found = found.iter().any(|(known, _)| known == name);
            if is_found || budget.requested.contains(&key) {
                continue;
            }
            if budget.requested.len() == REFERENCES_MAX {
                return Err(FetchError::Rejected(format!(
                    "the schema has over {REFERENCES_MAX} references"
                )));
            }
            budget.requested.push(key);
            // Records outlive the soft deletion of their schemas.
            let path = version_path(&subject, &version.to_string()) + "?deleted=true";
            let referenced =
                RegisteredSchema { subject: Some(subject), ..self.get(&path, budget)? };
            self.add_references(&referenced, found, budget)?;
            found.push((name.clone(), referenced.schema));
        }
        Ok(())
    }

    fn get<T: DeserializeOwned>(
        &self,
        path: &str,
        budget: &mut FetchBudget,
    ) -> Result<T, FetchError> {
        let (status, body) =
            self.send(path, budget).map_err(|error| self.explain_failure(error))?;
        if status != 200 {
            return Err(self.explain_status(status, &body, path));
        }
        budget.bytes = budget.bytes.saturating_sub(body.len() as u64);
        serde_json::from_slice(&body).map_err(|_| {
            let advice = "the body is not a schema; check the URL";
            FetchError::Refused(format!("{} responds with {status}: {advice}", self.name()))
        })
    }

    /// Returns the status and the body of the response.
    fn send(&self, path: &str, budget: &FetchBudget) -> Result<(u16, Vec<u8>), SendError> {
        match &self.0 {
            Source::Http(client) => {
                let time_left = budget.deadline.saturating_duration_since(Instant::now());
                client.send(("GET", path), None, time_left, budget.bytes)
            }
            Source::Parent(get) => {
                let (status, body) =
                    get(path).map_err(|why| SendError::Unreachable(why.to_string()))?;
                if body.len() as u64 > budget.bytes {
                    return Err(SendError::TooLarge);
                }
                Ok((status, body))
            }
        }
    }

    fn explain_failure(&self, error: SendError) -> FetchError {
        let name = self.name();
        match error {
            SendError::TooLarge => FetchError::Rejected(format!(
                "the schema is larger than {} MiB with its references",
                FETCHED_BYTES_MAX >> 20
            )),
            SendError::TimedOut => FetchError::Unavailable(format!(
                "cannot reach {name}: it has not responded within {} s",
                FETCH_TIME_MAX.as_secs()
            )),
            SendError::Unreachable(why) => {
                FetchError::Unavailable(format!("cannot reach {name}: {why}"))
            }
        }
    }

    fn explain_status(&self, status: u16, body: &[u8], target: &str) -> FetchError {
        let error: Value = serde_json::from_slice(body).unwrap_or_default();
        let refusal = |advice: &str| {
            let advice = match error["message"].as_str() {
                // Tidelog's registry says what to do.
                Some(message) if self.is_built_in() && status != 404 => message,
                _ => advice,
            };
            format!("{} responds with {status}: {advice}", self.name())
        };
        let path = target.split('?').next().unwrap_or_default();
        match (status, error["error_code"].as_u64()) {
            (401, _) => FetchError::Unavailable(refusal(&format!("check {LOGIN_KEY}"))),
            (403, _) => FetchError::Refused(refusal(&format!("permit reading {path}"))),
            (404, Some(NO_SUBJECT | NO_VERSION | NO_SCHEMA)) => {
                FetchError::Missing(refusal(&format!("it has no {path}")))
            }
            (404, _) => {
                FetchError::Refused(refusal(&format!("it doesn't serve {path}; check the URL")))
            }
            _ => FetchError::Refused(refusal("check its URL and its log")),
        }
    }

    fn name(&self) -> String {
        match &self.0 {
            Source::Http(client) => format!("the registry at {}", client.url),
            Source::Parent(_) => "the registry".to_owned(),
        }
    }

    fn is_built_in(&self) -> bool {
        match &self.0 {
            Source::Http(client) => client.is_built_in,
            Source::Parent(_) => true,
        }
    }
}

fn version_path(subject: &str, version: &str) -> String {
    format!("/subjects/{}/versions/{version}", encode_subject(subject))
}

/// Returns whether a subject is the usual one, or for values `TOPIC-full.Name`, in any context.
fn is_related(subject: &str, usual: &str) -> bool {
    let subject = &subject[context_of(subject).len()..];
    let record = usual.strip_suffix("value").and_then(|prefix| subject.strip_prefix(prefix));
    let is_full_name =
        |name: &str| name.contains('.') && !name.contains('-') && !name.ends_with(".proto");
    subject == usual || record.is_some_and(is_full_name)
}

/// Returns a subject's prefix `:.CONTEXT:`, or nothing.
#[must_use]
pub fn context_of(subject: &str) -> &str {
    let end = subject.strip_prefix(":.").and_then(|rest| rest.find(':'));
    end.map_or("", |end| &subject[..end + ":.:".len()])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_subjects_of_other_topics_are_not_related() {
        for (subject, usual, expected) in [
            ("t-value", "t-value", true),
            (":.team:t-key", "t-key", true),
            ("t-shop.Event", "t-value", true),
            ("t-shop.Event", "t-key", false),
            (":.team:t-shop.Event", "t-value", true),
            ("t-key", "t-value", false),
            ("t-eu.west-value", "t-value", false),
            ("t-types.proto", "t-value", false),
        ] {
            assert_eq!(is_related(subject, usual), expected, "{subject} {usual}");
        }
    }
}
