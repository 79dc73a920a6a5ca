//! The subjects of the built-in schema registry, and their versions.

use std::collections::BTreeSet;

use axum::http::StatusCode;
use maud::{Markup, html};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tidelog_records::{
    LocalRegistry, RegistryResponse, SchemaReference, SchemaSubmission, StoredSchema, context_of,
    encode_subject,
};

use super::{
    ROWS,
    record_schemas::{FORMATTED_BYTES_MAX, source},
    schema_difference::{self, Difference},
};
use crate::{
    html::{
        cell::Cell,
        layout,
        table::{Column, Table},
        text::name,
    },
    page::{PageError, PageResult, Refresh, show},
    urls,
    visit::Visit,
};

/// How many of the newest versions have a link.
const LINKED_VERSIONS_MAX: usize = 50;

const SUBJECTS: Table<SubjectSummary> = Table {
    id: "subjects",
    title: "Subjects",
    columns: &[
        ("subject", "Subject", |row| subject_link(&row.subject, row.version)),
        ("schemaType", "Type", |row| Cell::Name(&row.schema_type)),
        ("version", "Latest version", |row| Cell::id(row.version)),
        ("id", "Schema id", |row| Cell::id(row.id)),
        ("compatibility", "Compatibility", |row| Cell::Name(&row.compatibility)),
        ("mode", "Mode", |row| Cell::Name(&row.mode)),
    ],
    sort: "subject",
    rows_per_page: ROWS,
    empty: "found no subject that you may see",
};
const DELETED_SUBJECTS: Table<SubjectSummary> =
    Table { id: "deleted", title: "Soft-deleted subjects", ..SUBJECTS };
const REFERENCES: Table<SchemaReference> = Table {
    id: "references",
    title: "References",
    columns: &[
        ("name", "Name", |row| Cell::Name(&row.name)),
        ("subject", "Subject", |row| subject_link(&row.subject, row.version)),
        ("version", "Version", |row| Cell::id(row.version)),
    ],
    sort: "name",
    rows_per_page: ROWS,
    empty: "this version refers to no other schema",
};
const FIGURES: [Column<SubjectPage>; 4] = [
    ("version", "Version", |page| Cell::id(page.stored.version)),
    ("id", "Schema id", |page| Cell::id(page.stored.id)),
    ("schemaType", "Type", |page| Cell::Name(page.stored.type_name())),
    ("compatibility", "Compatibility", |page| {
        page.compatibility.as_deref().map_or(Cell::Missing, Cell::Name)
    }),
];

/// A subject, described by its latest version.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct SubjectSummary {
    subject: String,
    schema_type: String,
    version: i32,
    id: i32,
    compatibility: String,
    mode: String,
    deleted: bool,
}

#[derive(Serialize)]
struct SubjectList {
    subjects: Vec<SubjectSummary>,
    deleted_subjects: Vec<SubjectSummary>,
}

#[derive(Serialize)]
struct SubjectPage {
    #[serde(flatten)]
    stored: StoredSchema,
    #[serde(skip_serializing_if = "Option::is_none")]
    difference: Option<Difference>,
    compatibility: Option<String>,
    versions: Vec<i32>,
    deleted_versions: Vec<i32>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SubjectConfig {
    compatibility_level: String,
}

#[derive(Deserialize)]
struct RegistryError {
    message: String,
}

/// Lists all subjects, those of `?topic=`, or those that have the schema `?id=` in the context that
/// `?subject=` selects.
pub(crate) async fn list(visit: &Visit) -> PageResult {
    let mut rows: Vec<SubjectSummary> = get(visit, "/subjects?deleted=true&summary=true").await?;
    if let Some(id) = visit.query.number("id", 0_i32)? {
        let subject = encode_subject(visit.query.get("subject"));
        let path = format!("/schemas/ids/{id}/subjects?deleted=true&subject={subject}");
        let owners: BTreeSet<String> = get(visit, &path).await?;
        rows.retain(|row| owners.contains(&row.subject));
    }
    if let Some(prefix) = visit.query.read("topic", |topic| Ok(format!("{topic}-")))? {
        rows.retain(|row| row.subject[context_of(&row.subject).len()..].starts_with(&prefix));
    }
    let (deleted_subjects, subjects) = rows.into_iter().partition(|row| row.deleted);
    show(visit, "Schemas", Refresh::Live, &SubjectList { subjects, deleted_subjects }, list_view)
}

/// Shows `?version=` or the latest one, and its difference from `?from=` or the one before.
pub(crate) async fn subject(visit: &Visit, subject: &str) -> PageResult {
    let encoded = encode_subject(subject);
    let path = format!("/subjects/{encoded}/versions");
    let all: Vec<i32> = get(visit, &format!("{path}?deleted=true&deletedAsNegative=true")).await?;
    let live = Vec::from_iter(all.iter().copied().filter(|it| *it > 0));
    let deleted = Vec::from_iter(all.iter().filter(|it| **it < 0).map(|it| it.abs()));
    // A live version is preferred.
    let latest_below = |end: i32| deleted.iter().chain(&live).copied().rfind(|it| *it < end);
    let number = visit.query.number("version", 1)?.or(latest_below(i32::MAX)).unwrap_or(1);
    let stored: StoredSchema = get(visit, &format!("{path}/{number}?deleted=true")).await?;
    let mut difference = None;
    if let Some(from) = visit.query.number("from", 1)?.or(latest_below(number)) {
        let earlier = get(visit, &format!("{path}/{from}?deleted=true")).await?;
        difference =
            Some(schema_difference::between(&earlier, &stored.schema, stored.references()));
    }
    let config_path = format!("/config/{encoded}?defaultToGlobal=true");
    let config = get::<SubjectConfig>(visit, &config_path).await;
    let compatibility = config.ok().map(|config| config.compatibility_level);
    let page = SubjectPage {
        stored,
        difference,
        compatibility,
        versions: live,
        deleted_versions: deleted,
    };
    show(visit, subject, Refresh::Never, &page, subject_view)
}

pub(super) async fn get<T: DeserializeOwned>(visit: &Visit, path: &str) -> Result<T, PageError> {
    body_of(registry(visit)?.get(path)).await
}

pub(super) async fn post<T: DeserializeOwned>(
    visit: &Visit,
    path: &str,
    body: &SchemaSubmission,
) -> Result<T, PageError> {
    body_of(registry(visit)?.post(path, body.request_body().to_string())).await
}

pub(super) fn registry(visit: &Visit) -> Result<&dyn LocalRegistry, PageError> {
    let Some(registry) = &visit.user.registry else {
        let tip = "start it with `registry.listener=HOST:8081`";
        return Err(PageError::new(StatusCode::NOT_FOUND, "this node has no schema registry", tip));
    };
    Ok(&**registry)
}

async fn body_of<T: DeserializeOwned>(response: RegistryResponse<'_>) -> Result<T, PageError> {
    let (status, body) = response.await;
    let status = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY);
    let unexpected = |why| {
        let message = format!("the registry has sent an unexpected response: {why}");
        PageError::new(StatusCode::BAD_GATEWAY, message, "")
    };
    let tip = match status {
        StatusCode::OK => return serde_json::from_str(&body).map_err(unexpected),
        StatusCode::SERVICE_UNAVAILABLE => "the overview shows the cluster's problems",
        _ => "",
    };
    let error: RegistryError = serde_json::from_str(&body).map_err(unexpected)?;
    Err(PageError::new(status, error.message, tip))
}

/// Returns the name of the form, which a read-only console has too.
pub(super) fn form_title(visit: &Visit) -> &'static str {
    if visit.may_write { "Check or register a schema" } else { "Check a schema" }
}

fn heading(visit: &Visit, title: &str, form_url: &str) -> Markup {
    html! { div.heading { h1 { (name(title)) } a.button href=(form_url) { (form_title(visit)) } } }
}

fn list_view(visit: &Visit, list: &SubjectList) -> Markup {
    let deleted = &list.deleted_subjects;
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
        (SUBJECTS.render(visit, &list.subjects))
        @if !deleted.is_empty() { (DELETED_SUBJECTS.render(visit, deleted)) }
    }
}

fn subject_view(visit: &Visit, page: &SubjectPage) -> Markup {
    let StoredSchema { subject, schema, version, .. } = &page.stored;
    let deleted = &page.deleted_versions;
    let mut versions = [&page.versions[..], deleted].concat();
    versions.sort_unstable();
    let versions = &versions[versions.len().saturating_sub(LINKED_VERSIONS_MAX)..];
    let links = |label: &str, field: &str, current: Option<i32>, reset: &str| {
        html! {
            nav.tabs.versions aria-label=(label) {
                span.soft { (label) }
                @for version in versions {
                    a href=(visit.url_with(&[(field, &version.to_string()), (reset, "")]))
                        aria-current=[(Some(*version) == current).then_some("page")] {
                        (version) @if deleted.contains(version) { " (deleted)" }
                    }
                }
            }
        }
    };
    let from = page.difference.as_ref().map(|difference| difference.from);
    html! {
        (heading(visit, subject, &(urls::subject(subject) + "/new-version")))
        (links("Version", "version", Some(*version), "from"))
        @if deleted.contains(version) {
            p.box.warning {
                "This " @if page.versions.is_empty() { "subject" } @else { "version" }
                " is soft-deleted. Its records can still be decoded."
            }
        }
        (layout::figures(page, &FIGURES))
        @if versions.len() > 1 { (links("Compare with", "from", from, "")) }
        @if let Some(difference) = &page.difference { (schema_difference::view(difference)) }
        section.card.schema #schema {
            div.heading { h2 { "Schema" } }
            (source(schema, schema.len() <= FORMATTED_BYTES_MAX))
        }
        (REFERENCES.render(visit, page.stored.references()))
    }
}

fn subject_link(subject: &str, version: i32) -> Cell<'_> {
    let url = urls::with_query(&urls::subject(subject), [("version", &*version.to_string())]);
    Cell::custom(html! { a href=(url) { (name(subject)) } }, Cell::Name(subject))
}
