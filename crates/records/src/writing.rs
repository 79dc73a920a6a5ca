//! Chooses the schema of new keys or values, and encodes them with it.

use std::{fmt, str::FromStr, sync::Arc};

use bytes::Bytes;

use crate::{
    SchemaCodec,
    job::{Action, Job, Output, SchemaType},
    schema_id::{RecordPart, SchemaId},
};

const LATEST: &str = "latest";
const EXPECTED: &str = "expected auto, none, latest, a schema id, SUBJECT or SUBJECT:VERSION";

/// The schema that a user has chosen for keys or values.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum SchemaChoice {
    /// The latest version of the topic's subject, if it exists.
    #[default]
    Auto,
    /// No schema: the bytes are written as they are.
    None,
    /// The latest version of the topic's subject, which must exist.
    Latest,
    /// The schema with this id.
    Id(i32),
    /// A subject and its version, which is a number or `latest`.
    Version(String, String),
}

/// A schema that keys or values are encoded with.
#[derive(Debug, Clone)]
pub struct WriterSchema {
    subject: Arc<str>,
    id: SchemaId,
    /// `None` if the user has chosen the schema by its id.
    registered: Option<RegisteredVersion>,
}

#[derive(Debug, Clone)]
struct RegisteredVersion {
    schema_type: SchemaType,
    version: String,
}

impl SchemaChoice {
    /// Returns whether the user has asked for a schema, so that all input must be JSON.
    #[must_use]
    pub fn is_explicit(&self) -> bool {
        !matches!(self, SchemaChoice::Auto | SchemaChoice::None)
    }

    /// Returns whether a key or value is to be encoded, if there is a schema. By default, one that
    /// has a schema id already is written as it is.
    #[must_use]
    pub fn applies_to(
        &self,
        part: RecordPart,
        bytes: &[u8],
        headers: &[(String, Option<Vec<u8>>)],
    ) -> bool {
        match self {
            SchemaChoice::None => false,
            SchemaChoice::Auto => part.id_in(bytes, headers).is_none(),
            SchemaChoice::Latest | SchemaChoice::Id(_) | SchemaChoice::Version(..) => true,
        }
    }
}

impl FromStr for SchemaChoice {
    type Err = String;

    fn from_str(text: &str) -> Result<SchemaChoice, String> {
        let is_number = |text: &str| text.parse::<i64>().is_ok();
        let positive = |text: &str| match text.parse::<i32>() {
            Ok(number @ 1..) => Ok(number),
            _ => Err(EXPECTED),
        };
        match text {
            "auto" => return Ok(SchemaChoice::Auto),
            "none" => return Ok(SchemaChoice::None),
            LATEST => return Ok(SchemaChoice::Latest),
            _ if is_number(text) => return Ok(SchemaChoice::Id(positive(text)?)),
            _ => {}
        }
        let (subject, version) = match text.rsplit_once(':') {
            Some((subject, LATEST)) => (subject, LATEST.to_owned()),
            Some((subject, number)) if is_number(number) => {
                (subject, positive(number)?.to_string())
            }
            // A subject in a context has colons too.
            _ => (text, LATEST.to_owned()),
        };
        if subject.is_empty() {
            return Err(EXPECTED.to_owned());
        }
        Ok(SchemaChoice::Version(subject.to_owned(), version))
    }
}

impl SchemaCodec {
    /// Finds the chosen schema for a topic's keys or values, if there is one.
    ///
    /// # Errors
    /// If the registry fails, lacks a subject or version that the user has named, or would give
    /// the topic's readers another schema for the id.
    pub async fn resolve(
        &self,
        choice: &SchemaChoice,
        topic: &str,
        part: RecordPart,
    ) -> Result<Option<WriterSchema>, String> {
        let (subject, version) = match choice {
            SchemaChoice::None => return Ok(None),
            SchemaChoice::Id(id) => {
                let subject = part.subject(topic);
                let id = SchemaId::Number(*id);
                return Ok(Some(WriterSchema { subject, id, registered: None }));
            }
            SchemaChoice::Auto | SchemaChoice::Latest => (part.subject(topic), LATEST),
            SchemaChoice::Version(subject, version) => (subject.as_str().into(), version.as_str()),
        };
        let content = Bytes::copy_from_slice(version.as_bytes());
        let job = Job { action: Action::Resolve, subject, id: None, content };
        let Some(found) = self.run(&job).await? else {
            let missing = format!("the registry has no subject {}", job.subject);
            return if choice.is_explicit() { Err(missing) } else { Ok(None) };
        };
        let (id, subject) =
            SchemaId::split(&found.body).ok_or("the registry has sent no schema id")?;
        let subject = Arc::<str>::from(String::from_utf8_lossy(subject));
        if subject != part.subject(topic) {
            let meant = self.texts(Arc::clone(&subject), id).await?;
            self.require_meaning(topic, part, id, meant).await.map_err(|why| {
                format!(
                    "{subject} has {id}, but {why}. Each context has its own ids, so register the \
                     schema in the context that the topic's readers use"
                )
            })?;
        }
        let registered =
            Some(RegisteredVersion { schema_type: found.schema_type, version: found.name });
        Ok(Some(WriterSchema { subject, id, registered }))
    }

    /// Checks that an id keeps its meaning in a copy from `source` to `topic`. Returns false if the
    /// registry doesn't say what it means in the source.
    ///
    /// # Errors
    /// If the topic's readers would get another schema, or none.
    pub async fn check_copy(
        &self,
        source: &str,
        topic: &str,
        part: RecordPart,
        id: SchemaId,
    ) -> Result<bool, String> {
        let Ok(meant) = self.texts(part.subject(source), id).await else { return Ok(false) };
        self.require_meaning(topic, part, id, meant).await?;
        Ok(true)
    }

    /// A record has only the id, which readers look up under the topic's subject.
    async fn require_meaning(
        &self,
        topic: &str,
        part: RecordPart,
        id: SchemaId,
        meant: Option<Output>,
    ) -> Result<(), String> {
        match self.texts(part.subject(topic), id).await {
            Ok(read) if read == meant => Ok(()),
            Ok(_) => Err(format!("readers of {topic} get another schema for that id")),
            Err(why) => Err(format!("readers of {topic} get no schema for that id ({why})")),
        }
    }

    /// Replaces each JSON document with its encoding, which begins with the schema id.
    ///
    /// # Errors
    /// The index of the first document that can't be encoded, and the reason.
    pub async fn encode(
        &self,
        schema: &WriterSchema,
        documents: &mut [&mut Bytes],
    ) -> Result<(), (usize, String)> {
        let jobs = Vec::from_iter(documents.iter_mut().map(|json| Job {
            action: Action::Encode,
            subject: Arc::clone(&schema.subject),
            id: Some(schema.id),
            content: std::mem::take(*json),
        }));
        let queue = Vec::from_iter(&jobs);
        let prefix = schema.id.prefix();
        let mut conversation = self.converse(&queue).await;
        for (index, document) in documents.iter_mut().enumerate() {
            let reply = conversation.next().await.map_err(|why| (index, why))?;
            let encoded =
                reply.ok_or_else(|| (index, "the encoder process returned nothing".to_owned()))?;
            **document = [&prefix[..], &encoded.body].concat().into();
        }
        Ok(())
    }
}

impl fmt::Display for WriterSchema {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let WriterSchema { subject, id, registered } = self;
        match registered {
            Some(RegisteredVersion { schema_type, version }) => {
                write!(f, "{id} ({}, version {version} of {subject})", schema_type.name())
            }
            None => id.fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_header_with_a_schema_id_keeps_a_value_from_being_encoded() {
        let applies = |id: &[u8]| {
            let headers = [(RecordPart::Value.header().to_owned(), Some(id.to_vec()))];
            SchemaChoice::Auto.applies_to(RecordPart::Value, b"{}", &headers)
        };
        assert_eq!([applies(b"x"), applies(b"\0\0\0\0\x07")], [true, false]);
    }

    #[test]
    fn a_choice_is_a_word_an_id_or_a_subject_with_a_version() {
        let version = |subject: &str, it: &str| SchemaChoice::Version(subject.into(), it.into());
        for (text, expected) in [
            ("latest", Some(SchemaChoice::Latest)),
            ("7", Some(SchemaChoice::Id(7))),
            ("a-value", Some(version("a-value", "latest"))),
            ("7:latest", Some(version("7", "latest"))),
            (":.team:a", Some(version(":.team:a", "latest"))),
            (":.team:a:2", Some(version(":.team:a", "2"))),
            ("", None),
            ("0", None),
            ("a:-1", None),
            (":2", None),
        ] {
            assert_eq!(text.parse().ok(), expected, "{text}");
        }
    }
}
