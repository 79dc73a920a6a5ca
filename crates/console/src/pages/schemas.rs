//! The subjects of the built-in schema registry, and their versions.

use std::collections::BTreeSet;

use axum::http::StatusCode;
use maud::{Markup, html};
use serde_json::{Value, json};
use tidelog_records::{LocalRegistry, RegistryResponse, context_of, encode_subject};

use super::{
    ROWS,
    record_schemas::{FORMATTED_BYTES_MAX, source},
    schema_difference,
};
use crate::{
    html::{
        items, layout, string,
        table::{Cell, Column, Table},
        text::name,
    },
    page::{PageError, PageResult, Refresh, show},
    urls,
    visit::Visit,
};

/// How many of the newest versions have a link.
const LINKED_VERSIONS_MAX: usize = 50;

const SUBJECTS: Table = Table {
    id: "subjects",
    title: "Subjects",
    columns: &[
        ("subject", "Subject", Cell::Custom(subject_link)),
        ("schemaType", "Type", Cell::Name),
        ("version", "Latest version", Cell::Id),
        ("id", "Schema id", Cell::Id),
        ("compatibility", "Compatibility", Cell::Name),
        ("mode", "Mode", Cell::Name),
    ],
    sort: "subject",
    rows_per_page: ROWS,
    empty: "found no subject that you may see. `tidelog schema register` creates one",
};
const DELETED_SUBJECTS: Table = Table { id: "deleted", title: "Soft-deleted subjects", ..SUBJECTS };
const REFERENCES: Table = Table {
    id: "references",
    title: "References",
    columns: &[
        ("name", "Name", Cell::Name),
        ("subject", "Subject", Cell::Custom(subject_link)),
        ("version", "Version", Cell::Id),
    ],
    sort: "name",
    rows_per_page: ROWS,
    empty: "this version refers to no other schema",
};
const FIGURES: [Column; 4] = [
    ("version", "Version", Cell::Id),
    ("id", "Schema id", Cell::Id),
    ("schemaType", "Type", Cell::Name),
    ("compatibility", "Compatibility", Cell::Name),
];

/// Lists all subjects, those of `?topic=`, or those that have the schema `?id=` in the context that
/// `?subject=` selects.
pub(crate) async fn list(visit: &Visit) -> PageResult {
    let all = get(visit, "/subjects?deleted=true&summary=true").await?;
    let mut rows = Vec::from_iter(items(&all));
    if let Some(id) = visit.query.number("id", 0_i32)? {
        let subject = encode_subject(visit.query.get("subject"));
        let path = format!("/schemas/ids/{id}/subjects?deleted=true&subject={subject}");
        let owners = get(visit, &path).await?;
        let owners = BTreeSet::from_iter(items(&owners).iter().map(string));
        rows.retain(|row| owners.contains(string(&row["subject"])));
    }
    if let Some(prefix) = visit.query.read("topic", |topic| Ok(format!("{topic}-")))? {
        let has_prefix = |subject: &str| subject[context_of(subject).len()..].starts_with(&prefix);
        rows.retain(|row| has_prefix(string(&row["subject"])));
    }
    let (deleted, live): (Vec<&Value>, Vec<&Value>) =
        rows.into_iter().partition(|row| row["deleted"] == true);
    let data = json!({ "subjects": live, "deleted_subjects": deleted });
    show(visit, "Schemas", Refresh::Live, &data, list_view)
}

/// Shows `?version=` or the latest one, and its difference from `?from=` or the one before.
pub(crate) async fn subject(visit: &Visit, subject: &str) -> PageResult {
    let encoded = encode_subject(subject);
    let path = format!("/subjects/{encoded}/versions");
    let versions = get(visit, &format!("{path}?deleted=true&deletedAsNegative=true")).await?;
    let numbers = || items(&versions).iter().filter_map(Value::as_i64);
    let live = Vec::from_iter(numbers().filter(|it| *it > 0));
    let deleted = Vec::from_iter(numbers().filter(|it| *it < 0).map(i64::abs));
    // A live version is preferred.
    let latest_below = |end: i64| deleted.iter().chain(&live).copied().rfind(|it| *it < end);
    let number = visit.query.number("version", 1)?.or(latest_below(i64::MAX)).unwrap_or(1);
    let mut data = get(visit, &format!("{path}/{number}?deleted=true")).await?;
    if let Some(from) = visit.query.number("from", 1)?.or(latest_below(number)) {
        let earlier = get(visit, &format!("{path}/{from}?deleted=true")).await?;
        data["difference"] = schema_difference::between(&earlier, &data);
    }
    let config = get(visit, &format!("/config/{encoded}?defaultToGlobal=true")).await;
    data["compatibility"] = config.unwrap_or_default()["compatibilityLevel"].take();
    data["versions"] = live.into();
    data["deleted_versions"] = deleted.into();
    show(visit, subject, Refresh::Never, &data, subject_view)
}

pub(super) async fn get(visit: &Visit, path: &str) -> Result<Value, PageError> {
    body_of(registry(visit)?.get(path)).await
}

pub(super) async fn post(visit: &Visit, path: &str, body: &Value) -> Result<Value, PageError> {
    body_of(registry(visit)?.post(path, body.to_string())).await
}

pub(super) fn registry(visit: &Visit) -> Result<&dyn LocalRegistry, PageError> {
    let Some(registry) = &visit.user.registry else {
        let tip = "start it with `registry.listener=HOST:8081`";
        return Err(PageError::new(StatusCode::NOT_FOUND, "this node has no schema registry", tip));
    };
    Ok(&**registry)
}

async fn body_of(response: RegistryResponse<'_>) -> Result<Value, PageError> {
    let (status, body) = response.await;
    let body: Value = serde_json::from_str(&body).unwrap_or_default();
    let status = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY);
    let tip = match status {
        StatusCode::OK => return Ok(body),
        StatusCode::SERVICE_UNAVAILABLE => "the overview shows the cluster's problems",
        _ => "",
    };
    Err(PageError::new(status, string(&body["message"]), tip))
}

/// Returns the name of the form, which a read-only console has too.
pub(super) fn form_title(visit: &Visit) -> &'static str {
    if visit.may_write { "Check or register a schema" } else { "Check a schema" }
}

fn heading(visit: &Visit, title: &str, form_url: &str) -> Markup {
    html! { div.heading { h1 { (name(title)) } a.button href=(form_url) { (form_title(visit)) } } }
}

fn list_view(visit: &Visit, data: &Value) -> Markup {
    let deleted = &data["deleted_subjects"];
    html! {
        (heading(visit, "Schemas", &urls::page("new-schema")))
        @for field in ["topic", "id"] {
            @if let value = visit.query.get(field) && !value.is_empty() {
                p {
                    "Only the subjects for the " (field) " " (name(value)) ". "
                    a href=(urls::page("schemas")) { "Show all" }
                }
            }
        }
        (SUBJECTS.render(visit, &data["subjects"]))
        @if !items(deleted).is_empty() { (DELETED_SUBJECTS.render(visit, deleted)) }
    }
}

fn subject_view(visit: &Visit, data: &Value) -> Markup {
    let (subject, text) = (string(&data["subject"]), string(&data["schema"]));
    let (live, deleted) = (items(&data["versions"]), items(&data["deleted_versions"]));
    let mut versions = [live, deleted].concat();
    versions.sort_by_key(Value::as_i64);
    let versions = &versions[versions.len().saturating_sub(LINKED_VERSIONS_MAX)..];
    let links = |label: &str, field: &str, current: &Value, reset: &str| {
        html! {
            nav.tabs.versions aria-label=(label) {
                span.soft { (label) }
                @for version in versions {
                    a href=(visit.url_with(&[(field, &version.to_string()), (reset, "")]))
                        aria-current=[(version == current).then_some("page")] {
                        (version) @if deleted.contains(version) { " (deleted)" }
                    }
                }
            }
        }
    };
    html! {
        (heading(visit, subject, &(urls::subject(subject) + "/new-version")))
        (links("Version", "version", &data["version"], "from"))
        @if data["deleted"] == true {
            p.box.warning {
                "This " @if live.is_empty() { "subject" } @else { "version" }
                " is soft-deleted. Its records can still be decoded."
            }
        }
        (layout::figures(data, &FIGURES))
        @if versions.len() > 1 { (links("Compare with", "from", &data["difference"]["from"], "")) }
        (schema_difference::view(&data["difference"]))
        section.card.schema #schema {
            div.heading { h2 { "Schema" } }
            (source(text, text.len() <= FORMATTED_BYTES_MAX))
        }
        (REFERENCES.render(visit, &data["references"]))
    }
}

fn subject_link(row: &Value) -> Markup {
    let version = row["version"].as_i64().map(|it| it.to_string()).unwrap_or_default();
    let subject = string(&row["subject"]);
    let url = urls::with_query(&urls::subject(subject), [("version", &*version)]);
    html! { a href=(url) { (name(subject)) } }
}
