//! The form that writes one record, encoded with a schema if the topic has one.

use std::hash::Hash;

use axum::http::StatusCode;
use maud::{Markup, html};
use serde::Serialize;
use tidelog_admin::{
    produce::NewRecord,
    rights::{AclOperation, Rights},
    text::parse_pair,
};
use tidelog_records::{RecordPart, RecordSample, SchemaChoice};

use super::topics::header;
use crate::{
    form::{self, Form},
    html::{
        inputs::{self, checkbox, input, text_area},
        text::sentence,
    },
    page::{PageError, PageResult},
    records::scan::{LIMITS, take_slot},
    urls,
    visit::{Fields, Visit},
};

const SCHEMA_HELP: &str = "with a schema, type JSON. `auto` takes the latest schema of the \
    topic's subject, if there is one. You can also enter `none`, a schema id, `SUBJECT` or \
    `SUBJECT:VERSION`";

#[derive(Serialize)]
struct ProduceForm {
    topic: String,
    #[serde(skip)]
    rights: Rights,
}

/// The encoded record. The user confirms it only if there is a warning.
#[derive(Serialize)]
struct RecordPreview {
    warnings: Vec<String>,
    #[serde(skip)]
    record: NewRecord,
    #[serde(skip)]
    partition: Option<i32>,
}

pub(crate) async fn page(visit: &Visit, topic: &str) -> PageResult {
    let load = async || {
        // A schema's field names are not for a user who may not see the topic.
        let rights = visit.session().await?.topic_summary(topic).await?.rights;
        Ok(ProduceForm { topic: topic.to_owned(), rights })
    };
    form::serve(visit, topic, load).await
}

impl Form for ProduceForm {
    type Preview = RecordPreview;

    const HAS_PREVIEW: bool = true;
    const TITLE: &str = "Produce a record";
    const PREVIEW_BUTTON: &str = "Write the record";
    const BUTTON: &str = "Write it without a schema";
    const INPUTS: &[&str] =
        &["key", "value", "null", "headers", "partition", "key_schema", "value_schema"];

    async fn preview(&self, visit: &Visit, fields: &Fields) -> Result<RecordPreview, PageError> {
        let partition = fields.partition()?;
        let mut record = record_of(fields)?;
        let mut unencoded = Vec::new();
        for part in RecordPart::BOTH {
            let encoding = encode(visit, &self.topic, part, fields, &mut record).await?;
            if encoding == Encoding::NoSchemaFound {
                unencoded.push(part);
            }
        }
        let warnings = match unencoded.is_empty() {
            true => Vec::new(),
            false => warnings(visit, &self.topic, &unencoded).await?,
        };
        Ok(RecordPreview { warnings, record, partition })
    }

    async fn apply(
        &self,
        visit: &Visit,
        _: &Fields,
        RecordPreview { record, partition, .. }: &RecordPreview,
    ) -> Result<String, PageError> {
        let session = visit.session().await?;
        let produced = session.produce(&self.topic, *partition, record.clone()).await?;
        let written = produced.partitions.first().filter(|_| visit.may_read_records);
        let url = match written.and_then(|it| Some((it.partition, it.first_offset?))) {
            Some((partition, offset)) if self.rights.allows(AclOperation::Read) => {
                urls::record(&self.topic, partition, offset)
            }
            _ => urls::topic(&self.topic),
        };
        Ok(url + "?done=produce")
    }

    /// A schema that was registered after the warning changes these bytes.
    fn promise(RecordPreview { record, .. }: &RecordPreview) -> impl Hash {
        (&record.key, &record.value)
    }

    fn applies_at_once(preview: &RecordPreview) -> bool {
        preview.warnings.is_empty()
    }

    fn heading(&self, visit: &Visit) -> Markup {
        header(visit, &self.topic, self.rights)
    }

    fn inputs(&self, visit: &Visit, fields: &Fields) -> Markup {
        html! {
            (input(fields, "key", "Key", "none"))
            (text_area(fields, "value", "Value", ""))
            (checkbox(fields, "null", "Null value: deletes the key in a compacted topic"))
            @if visit.schemas.is_some() {
                div.pair {
                    (input(fields, "key_schema", "Key schema", "auto"))
                    (input(fields, "value_schema", "Value schema", "auto"))
                    small.soft { (sentence(SCHEMA_HELP)) }
                }
            }
            (text_area(fields, "headers", "Headers, one NAME=VALUE on each line", ""))
            (input(fields, "partition", "Partition", "chosen by the key"))
        }
    }

    fn show_preview(&self, _: &Visit, preview: &RecordPreview) -> Markup {
        html! { @for warning in &preview.warnings { p.box.warning { (sentence(warning)) } } }
    }
}

#[derive(PartialEq, Eq)]
enum Encoding {
    /// The field is encoded, is null, or is to have no schema.
    AsChosen,
    /// The user has left the choice to the console, which knows no schema.
    NoSchemaFound,
}

fn record_of(form: &Fields) -> Result<NewRecord, PageError> {
    let value = match (form.get("value"), form.is_on("null")) {
        // Browsers send every line break as CR LF.
        (value, false) => Some(value.replace("\r\n", "\n").into()),
        ("", true) => None,
        (_, true) => {
            return Err(PageError::invalid(
                "value",
                "leave this field empty to write a null value",
            ));
        }
    };
    let key = Some(form.get("key")).filter(|key| !key.is_empty()).map(|key| key.to_owned().into());
    let headers = inputs::pairs(form, "headers", parse_pair)?.into_iter();
    let headers = headers.map(|(name, value)| (name, Some(value.into_bytes()))).collect();
    Ok(NewRecord { key, value, headers, ..NewRecord::default() })
}

/// Encodes the record's key or value with the schema that the form chooses.
async fn encode(
    visit: &Visit,
    topic: &str,
    part: RecordPart,
    form: &Fields,
    NewRecord { key, value, headers, .. }: &mut NewRecord,
) -> Result<Encoding, PageError> {
    let (name, field) = (part.name(), format!("{}_schema", part.name()));
    let choice: SchemaChoice = form.read(&field, str::parse)?.unwrap_or_default();
    let bytes = if part == RecordPart::Key { key } else { value };
    let Some(bytes) = bytes.as_mut().filter(|it| choice.applies_to(part, it, headers)) else {
        return Ok(Encoding::AsChosen);
    };
    let Some(codec) = &visit.schemas else {
        let why = "this node has no schema registry; set `registry.listener` or \
                   `console.schema.registry.url`";
        return match choice.is_explicit() {
            true => Err(PageError::invalid(&field, why)),
            false => Ok(Encoding::NoSchemaFound),
        };
    };
    let tip =
        format!("nothing was written. To write the {name} as it is, enter \"none\" as its schema");
    let failed = |message| PageError::new(StatusCode::BAD_REQUEST, message, &tip);
    let schema = codec.resolve(&choice, topic, part).await;
    let schema =
        schema.map_err(|why| failed(format!("cannot choose the {name}'s schema: {why}")))?;
    let Some(schema) = schema else { return Ok(Encoding::NoSchemaFound) };
    headers.retain(|header| header.0 != part.header());
    let encoded = codec.encode(&schema, &mut [bytes]).await;
    encoded.map_err(|(_, why)| failed(format!("cannot encode the {name} with {why}")))?;
    Ok(Encoding::AsChosen)
}

/// Warns of each part for which the topic's consumers seem to expect a schema.
async fn warnings(
    visit: &Visit,
    topic: &str,
    unencoded: &[RecordPart],
) -> Result<Vec<String>, PageError> {
    let (codec, mut sample, mut warnings) =
        (visit.schemas.as_deref(), RecordSample::default(), Vec::new());
    // A producer need not have the right to read.
    if visit.may_read_records
        && let Err(error) = Box::pin(read_sample(visit, topic, &mut sample)).await
        && error.status != StatusCode::FORBIDDEN
        && codec.is_some()
    {
        warnings.push("the topic's records could not be read, and may have a schema".to_owned());
    }
    for &part in unencoded {
        let failed = |why| PageError::new(StatusCode::BAD_REQUEST, why, "nothing was written");
        let Some(evidence) = sample.evidence(codec, topic, part).await.map_err(failed)? else {
            continue;
        };
        let (name, fact) = (part.name(), evidence.describe(topic, part));
        let advice = match codec {
            Some(_) => format!("set its schema to {}", evidence.choice()),
            None => "start the node with `console.schema.registry.url`".to_owned(),
        };
        warnings.push(format!(
            "{fact}, and this {name} has no schema. Consumers that expect a schema will fail at \
             this record. To encode the {name}, {advice}"
        ));
    }
    Ok(warnings)
}

async fn read_sample(
    visit: &Visit,
    topic: &str,
    sample: &mut RecordSample,
) -> Result<(), PageError> {
    let _slot = take_slot(visit)?;
    let mut recent = visit.session().await?.recent(topic, LIMITS).await?;
    while let Some(records) = recent.read().await? {
        sample.add(visit.schemas.as_deref(), topic, &records).await;
    }
    Ok(())
}
