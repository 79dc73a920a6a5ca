//! The form that writes one record, encoded with a schema if the topic has one.

use axum::http::StatusCode;
use maud::{Markup, html};
use serde_json::{Value, json};
use tidelog_admin::session::{NewRecord, parse_pair};
use tidelog_records::{RecordPart, RecordSample, SchemaChoice};

use super::topics::header;
use crate::{
    html::{
        forms::{self, CONFIRM, Form, Submitted, checkbox, input, text_area},
        layout,
        text::hint,
    },
    page::{PageError, PageResult},
    records::scan::{LIMITS, take_slot},
    urls,
    visit::{Fields, Visit},
};

const FIELDS: &[&str] =
    &["key", "value", "null", "headers", "partition", "key_schema", "value_schema", CONFIRM];
const SCHEMA_HELP: &str = "with a schema, type JSON. `auto` takes the latest schema of the \
    topic's subject, if there is one. You can also enter `none`, a schema id, `SUBJECT` or \
    `SUBJECT:VERSION`";

pub(crate) async fn page(visit: &Visit, topic: &str) -> PageResult {
    let submit = async |form: &Fields| {
        let (partition, mut record) = (form.number("partition", 0)?, record_of(form)?);
        let mut session = visit.session().await?;
        // A schema's field names are not for a user who may not see the topic.
        session.require_topic(topic).await?;
        let mut unencoded = Vec::new();
        for part in RecordPart::BOTH {
            if encode(visit, topic, part, form, &mut record).await? == Encoding::NoSchemaFound {
                unencoded.push(part);
            }
        }
        if !unencoded.is_empty() && !form.is_on(CONFIRM) {
            let warnings = warnings(visit, topic, &unencoded).await?;
            if !warnings.is_empty() {
                return Ok(Submitted::Preview(json!({ "warnings": warnings })));
            }
        }
        let report = session.produce(topic, partition, record).await?;
        let written = &report["partitions"][0];
        let url = match written["first_offset"].as_i64().filter(|_| visit.may_read_records) {
            Some(offset) => urls::record(topic, &written["partition"], offset),
            None => urls::topic(topic),
        };
        Ok(Submitted::Done(url + "?done=produce"))
    };
    forms::serve(visit, topic, json!({ "topic": topic }), Form { fields: FIELDS, view }, submit)
        .await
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
        (value, false) => Some(value.replace("\r\n", "\n").into_bytes()),
        ("", true) => None,
        (_, true) => {
            return Err(PageError::invalid(
                "value",
                "leave this field empty to write a null value",
            ));
        }
    };
    let key = Some(form.get("key")).filter(|key| !key.is_empty()).map(Vec::from);
    let headers = forms::pairs(form, "headers", parse_pair)?.into_iter();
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

fn view(visit: &Visit, data: &Value) -> Markup {
    let form = &forms::submitted(visit);
    let content = html! {
        (input(form, "key", "Key", "none"))
        (text_area(form, "value", "Value", ""))
        (checkbox(form, "null", "Null value: deletes the key in a compacted topic"))
        @if visit.schemas.is_some() {
            div.pair {
                (input(form, "key_schema", "Key schema", "auto"))
                (input(form, "value_schema", "Value schema", "auto"))
                small.soft { (hint(SCHEMA_HELP)) }
            }
        }
        (text_area(form, "headers", "Headers, one NAME=VALUE on each line", ""))
        (input(form, "partition", "Partition", "chosen by the key"))
        button.primary { "Write the record" }
    };
    html! {
        (header(visit, data))
        @if !data["preview"].is_null() {
            @let warnings = layout::warnings(&data["preview"]["warnings"]);
            (forms::confirmation(visit, "Write it without a schema", warnings))
        }
        (forms::form(visit, "Produce a record", data, content))
    }
}
