//! Finds out whether a topic's consumers expect a schema, although it lacks the usual subject.

use bytes::Bytes;
use tidelog_protocol::batch::record_iterator::KeyedRecord;

use crate::{
    Formats, RecordPart, SchemaCodec, SchemaId, decode_each,
    job::{Action, Job},
};

/// Why a topic's keys or values seem to need a schema.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SchemaEvidence {
    /// A recent record decodes with this schema.
    Decoded(SchemaId),
    /// The records don't say, but this subject is named after the topic.
    Subject(String),
    /// A recent record has this id, but was not decoded. It may be a binary number.
    Undecoded(SchemaId),
}

/// What a topic's recent records say about its keys and its values.
#[derive(Debug, Default)]
pub struct RecordSample([PartSample; 2]);

#[derive(Debug, Default, Clone, Copy)]
struct PartSample {
    decoded: Option<SchemaId>,
    undecoded: Option<SchemaId>,
    has_plain: bool,
}

impl RecordSample {
    /// Decodes some records as `consume` does.
    pub async fn add(&mut self, codec: Option<&SchemaCodec>, topic: &str, records: &[KeyedRecord]) {
        decode_each(codec, Formats::default(), (topic, records), |_, record| {
            for (part, sample) in RecordPart::BOTH.into_iter().zip(&mut self.0) {
                let Some(field) = record.field(part) else { continue };
                match &field.schema {
                    Some(schema) if schema.format.is_some() => sample.decoded = Some(schema.id),
                    Some(schema) => sample.undecoded = Some(schema.id),
                    None => sample.has_plain = true,
                }
            }
        })
        .await;
    }

    /// Returns the strongest evidence. Records count more than the names of subjects.
    ///
    /// # Errors
    /// If the registry is unavailable.
    pub async fn evidence(
        &self,
        codec: Option<&SchemaCodec>,
        topic: &str,
        part: RecordPart,
    ) -> Result<Option<SchemaEvidence>, String> {
        let PartSample { decoded, undecoded, has_plain } = self.0[part as usize];
        if let Some(id) = decoded {
            return Ok(Some(SchemaEvidence::Decoded(id)));
        }
        if let Some(codec) = codec
            && !has_plain
            && let Some(subject) = codec.related_subject(topic, part).await?
        {
            return Ok(Some(SchemaEvidence::Subject(subject)));
        }
        Ok(undecoded.map(SchemaEvidence::Undecoded))
    }
}

impl SchemaCodec {
    /// Finds a subject that a topic's serializers may use in place of the usual one.
    pub(crate) async fn related_subject(
        &self,
        topic: &str,
        part: RecordPart,
    ) -> Result<Option<String>, String> {
        let subject = part.subject(topic);
        let content = Bytes::new();
        let job = Job { action: Action::FindRelated, subject, id: None, content };
        Ok(self.run(&job).await?.map(|found| found.name))
    }
}

impl SchemaEvidence {
    /// States the evidence.
    #[must_use]
    pub fn describe(&self, topic: &str, part: RecordPart) -> String {
        match self {
            Self::Decoded(id) | Self::Undecoded(id) => {
                format!("a recent {} of {topic} has {id}", part.name())
            }
            Self::Subject(subject) if **subject == *part.subject(topic) => {
                format!("the subject {subject} is soft-deleted")
            }
            Self::Subject(subject) => format!("the registry has the subject {subject}"),
        }
    }

    /// Says what the user should choose as the schema.
    #[must_use]
    pub fn choice(&self) -> String {
        match self {
            Self::Decoded(SchemaId::Number(id)) => format!("{id}, another id or a subject"),
            Self::Decoded(_) | Self::Undecoded(_) => "a schema's id or subject".to_owned(),
            Self::Subject(subject) => {
                format!("an id of {subject}, which `tidelog schema describe` lists")
            }
        }
    }
}
