//! The form that checks a schema against a subject, and then registers it.

use std::hash::Hash;

use axum::http::StatusCode;
use maud::{Markup, html};
use serde::Serialize;
use tidelog_records::{
    SchemaCheck, SchemaSubmission, SchemaVerdict, StoredSchema, encode_subject, parse_reference,
};

use super::{
    schema_difference::{self, Difference},
    schemas::{form_title, get, post, registry},
};
use crate::{
    form::{self, Form},
    html::{
        inputs::{input, select, text_area},
        text::{name, sentence},
    },
    page::{PageError, PageResult},
    urls,
    visit::{Fields, Visit},
};

const TYPES: [&str; 3] = ["AVRO", "PROTOBUF", "JSON"];

#[derive(Serialize)]
struct SchemaForm {
    subject: Option<String>,
    /// The version with which the form begins.
    latest: Option<StoredSchema>,
}

#[derive(Serialize)]
struct SchemaPreview {
    #[serde(flatten)]
    check: SchemaCheck,
    /// The changes from the latest version, unless the subject has the schema already.
    difference: Option<Difference>,
    #[serde(skip)]
    submission: SchemaSubmission,
}

/// The form begins with the latest version of `subject`, if there is one.
pub(crate) async fn page(visit: &Visit, subject: Option<&str>) -> PageResult {
    registry(visit)?;
    let load = async || {
        let latest = match subject.filter(|_| visit.form.is_none()) {
            Some(subject) => latest(visit, subject).await?,
            None => None,
        };
        Ok(SchemaForm { subject: subject.map(str::to_owned), latest })
    };
    form::serve(visit, form_title(visit), load).await
}

impl Form for SchemaForm {
    type Preview = SchemaPreview;

    const HAS_PREVIEW: bool = true;
    const TITLE: &str = "Check a schema";
    const PREVIEW_BUTTON: &str = "Check";
    const BUTTON: &str = "Register the schema";
    const INPUTS: &[&str] = &["subject", "type", "schema", "references"];

    async fn preview(&self, visit: &Visit, fields: &Fields) -> Result<SchemaPreview, PageError> {
        // A subject's own spaces stay, but not those that were typed around a name.
        let typed = fields.get("subject");
        let subject = self.subject.as_deref().filter(|it| *it == typed).unwrap_or(typed.trim());
        if subject.is_empty() {
            return Err(PageError::invalid("subject", "enter a name, such as orders-value"));
        }
        let submission = submission_of(fields)?;
        let check = check(visit, subject, &submission).await?;
        let latest = latest(visit, subject).await?.filter(|_| check.existing_version.is_none());
        let SchemaSubmission { schema, references, .. } = &submission;
        let difference = latest.map(|it| schema_difference::between(&it, schema, references));
        Ok(SchemaPreview { check, difference, submission })
    }

    async fn apply(
        &self,
        visit: &Visit,
        _: &Fields,
        SchemaPreview { check, submission, .. }: &SchemaPreview,
    ) -> Result<String, PageError> {
        visit.require_writable()?;
        let path = format!("/subjects/{}/versions", encode_subject(&check.subject));
        let stored: StoredSchema = post(visit, &path, submission).await?;
        let done = if check.existing_version.is_some() { "registered-before" } else { "register" };
        Ok(format!("{}?version={}&done={done}", urls::subject(&check.subject), stored.version))
    }

    fn promise(SchemaPreview { check, difference, .. }: &SchemaPreview) -> impl Hash {
        (check.compatible, check.existing_version, difference.as_ref().map(|it| it.from))
    }

    fn can_apply(visit: &Visit, SchemaPreview { check, .. }: &SchemaPreview) -> bool {
        visit.may_write && check.compatible && check.existing_version.is_none()
    }

    fn heading(&self, _: &Visit) -> Markup {
        html! { h1 { "Schemas" } }
    }

    fn inputs(&self, visit: &Visit, fields: &Fields) -> Markup {
        let initial = self.initial_fields();
        let fields = if visit.form.is_some() { fields } else { &initial };
        let references = "References, one NAME=SUBJECT:VERSION on each line";
        html! {
            div.pair {
                (input(fields, "subject", "Subject", "such as orders-value"))
                (select(fields, "type", "Type", &TYPES))
            }
            (text_area(fields, "schema", "Schema", ""))
            (text_area(fields, "references", references, "none"))
        }
    }

    fn show_preview(&self, _: &Visit, preview: &SchemaPreview) -> Markup {
        let check = &preview.check;
        let subject = name(&check.subject);
        html! {
            @if let Some(version) = check.existing_version {
                p.box.good role="status" {
                    "This schema is version " (version) " of " (subject) " already, so a "
                    "registration would change nothing."
                }
            } @else if check.compatible {
                p.box.good role="status" {
                    "The subject " (subject) " would take this schema."
                    @if preview.difference.is_none() { " It has no version yet." }
                }
            } @else {
                div.box.problem role="alert" {
                    p { strong { "The subject " (subject) " would refuse this schema." } }
                    @for problem in &check.problems { p { (sentence(problem)) } }
                }
            }
            @for warning in &check.warnings { p.box.warning { (sentence(warning)) } }
            @if let Some(difference) = &preview.difference { (schema_difference::view(difference)) }
        }
    }
}

impl SchemaForm {
    fn initial_fields(&self) -> Fields {
        let subject = ("subject", self.subject.as_deref().unwrap_or_default());
        let Some(latest) = &self.latest else { return Fields::of_pairs(&[subject]) };
        let references = latest.references().iter().map(|reference| format!("{reference}\n"));
        Fields::of_pairs(&[
            subject,
            ("type", latest.type_name()),
            ("schema", &schema_difference::indented(&latest.schema)),
            ("references", &String::from_iter(references)),
        ])
    }
}

fn submission_of(fields: &Fields) -> Result<SchemaSubmission, PageError> {
    let lines = fields.get("references").lines().map(str::trim).filter(|line| !line.is_empty());
    let references: Result<_, String> = lines.map(parse_reference).collect();
    let schema_type = Some(fields.get("type")).filter(|it| !it.is_empty()).unwrap_or(TYPES[0]);
    Ok(SchemaSubmission {
        schema_type: schema_type.to_owned(),
        // Browsers send every line break as CR LF.
        schema: fields.get("schema").replace("\r\n", "\n"),
        references: references.map_err(|why| PageError::invalid("references", why))?,
    })
}

async fn check(
    visit: &Visit,
    subject: &str,
    submission: &SchemaSubmission,
) -> Result<SchemaCheck, PageError> {
    let encoded = encode_subject(subject);
    let path =
        format!("/compatibility/subjects/{encoded}/versions?verbose=true&asRegistration=true");
    let verdict: SchemaVerdict = post(visit, &path, submission).await?;
    let mut check = SchemaCheck::of(subject, verdict);
    // The verdict has the reason if the lookup refuses the schema.
    if let Ok(stored) =
        post::<StoredSchema>(visit, &format!("/subjects/{encoded}"), submission).await
    {
        check.on_existing(Some(stored.version));
    }
    if !check.compatible {
        return Ok(check);
    }
    // A decoder for another registry would look for the references there.
    if let Some(codec) = &visit.schemas
        && (codec.is_local() || submission.references.is_empty())
    {
        check.warnings.extend(codec.warning_for(subject, submission).await);
    }
    Ok(check)
}

async fn latest(visit: &Visit, subject: &str) -> Result<Option<StoredSchema>, PageError> {
    match get(visit, &format!("/subjects/{}/versions/latest", encode_subject(subject))).await {
        Err(error) if error.status == StatusCode::NOT_FOUND => Ok(None),
        found => found.map(Some),
    }
}
