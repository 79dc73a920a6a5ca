//! The form that checks a schema against a subject, and then registers it.

use axum::http::StatusCode;
use maud::{Markup, html};
use serde_json::{Value, json};
use tidelog_records::{encode_subject, parse_reference};

use super::{
    schema_difference,
    schemas::{form_title, get, post, registry},
};
use crate::{
    html::{
        forms::{self, CONFIRM, Form, Submitted, input, select, text_area},
        items, layout, string,
        text::{name, sentence},
    },
    page::{PageError, PageResult},
    urls,
    visit::{Fields, Visit},
};

const FIELDS: &[&str] = &["subject", "type", "schema", "references", CONFIRM];
const TYPES: [&str; 3] = ["AVRO", "PROTOBUF", "JSON"];

/// The form begins with the latest version of `subject`, if there is one.
pub(crate) async fn page(visit: &Visit, subject: Option<&str>) -> PageResult {
    registry(visit)?;
    let mut data = json!({ "subject": subject });
    if let Some(subject) = subject.filter(|_| visit.form.is_none()) {
        data["latest"] = latest(visit, subject).await?.into();
    }
    let submit = async |form: &Fields| {
        // A subject's own spaces stay, but not those that were typed around a name.
        let typed = form.get("subject");
        let subject = subject.filter(|it| *it == typed).unwrap_or(typed.trim());
        if subject.is_empty() {
            return Err(PageError::invalid("subject", "enter a name, such as orders-value"));
        }
        match form.is_on(CONFIRM) {
            true => register(visit, subject, &body_of(form)?).await.map(Submitted::Done),
            false => check(visit, subject, &body_of(form)?).await.map(Submitted::Preview),
        }
    };
    forms::serve(visit, form_title(visit), data, Form { fields: FIELDS, view }, submit).await
}

fn body_of(form: &Fields) -> Result<Value, PageError> {
    let lines = form.get("references").lines().map(str::trim).filter(|line| !line.is_empty());
    let references: Result<Vec<Value>, String> = lines.map(parse_reference).collect();
    let references = references.map_err(|why| PageError::invalid("references", why))?;
    let schema_type = Some(form.get("type")).filter(|it| !it.is_empty()).unwrap_or(TYPES[0]);
    // Browsers send every line break as CR LF.
    let text = form.get("schema").replace("\r\n", "\n");
    Ok(json!({ "schemaType": schema_type, "schema": text, "references": references }))
}

async fn check(visit: &Visit, subject: &str, body: &Value) -> Result<Value, PageError> {
    let path = format!("/compatibility/subjects/{}/versions", encode_subject(subject));
    let verdict = post(visit, &(path + "?verbose=true&asRegistration=true"), body).await?;
    let (is_compatible, mut warnings) = (verdict["is_compatible"] == true, Vec::new());
    // A decoder for another registry would look for the references there.
    if let Some(codec) = visit.schemas.as_ref().filter(|_| is_compatible)
        && (codec.is_local() || items(&body["references"]).is_empty())
    {
        warnings.extend(codec.warning_for(subject, body).await);
    }
    let latest = latest(visit, subject).await?;
    Ok(json!({
        "subject": subject,
        "compatible": is_compatible,
        "problems": verdict["messages"],
        "warnings": warnings,
        "difference": latest.map(|latest| schema_difference::between(&latest, body)),
    }))
}

/// Returns the URL of the schema's version.
async fn register(visit: &Visit, subject: &str, body: &Value) -> Result<String, PageError> {
    visit.require_writable()?;
    let path = format!("/subjects/{}/versions", encode_subject(subject));
    let stored = post(visit, &path, body).await?;
    Ok(format!("{}?version={}&done=register", urls::subject(subject), stored["version"]))
}

async fn latest(visit: &Visit, subject: &str) -> Result<Option<Value>, PageError> {
    match get(visit, &format!("/subjects/{}/versions/latest", encode_subject(subject))).await {
        Err(error) if error.status == StatusCode::NOT_FOUND => Ok(None),
        found => found.map(Some),
    }
}

fn view(visit: &Visit, data: &Value) -> Markup {
    let (form, preview) =
        (&visit.form.clone().unwrap_or_else(|| initial_fields(data)), &data["preview"]);
    let can_register = visit.may_write && preview["compatible"] == true;
    let content = html! {
        div.pair {
            (input(form, "subject", "Subject", "such as orders-value"))
            (select(form, "type", "Type", &TYPES))
        }
        (text_area(form, "schema", "Schema", ""))
        (text_area(form, "references", "References, one NAME=SUBJECT:VERSION on each line", "none"))
        button.primary[!can_register] { "Check" }
    };
    html! {
        h1 { "Schemas" }
        @if can_register { (forms::confirmation(visit, "Register the schema", verdict(preview))) }
        @else if !preview.is_null() { div.card.form { (verdict(preview)) } }
        (forms::form(visit, form_title(visit), data, content))
    }
}

fn initial_fields(data: &Value) -> Fields {
    let latest = &data["latest"];
    let references = items(&latest["references"]).iter().map(|it| {
        format!("{}={}:{}\n", string(&it["name"]), string(&it["subject"]), it["version"])
    });
    Fields::of_pairs(&[
        ("subject", string(&data["subject"])),
        ("type", string(&latest["schemaType"])),
        ("schema", &schema_difference::indented(string(&latest["schema"]))),
        ("references", &String::from_iter(references)),
    ])
}

fn verdict(preview: &Value) -> Markup {
    let subject = name(string(&preview["subject"]));
    html! {
        @if preview["compatible"] == true {
            p.box.good role="status" {
                "The subject " (subject) " would take this schema."
                @if preview["difference"].is_null() { " It has no version yet." }
            }
        } @else {
            div.box.problem role="alert" {
                p { strong { "The subject " (subject) " would refuse this schema." } }
                @for problem in items(&preview["problems"]) { p { (sentence(problem)) } }
            }
        }
        (layout::warnings(&preview["warnings"]))
        (schema_difference::view(&preview["difference"]))
    }
}
