//! The subcommands of `tidelog schema` that only read.

use std::{
    collections::BTreeSet,
    io::{self, IsTerminal as _, Write as _},
};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tidelog_admin::{
    advice,
    command_error::Failure,
    text::{NONE, printable, printable_json},
};
use tidelog_records::{
    SchemaReference,
    json::{canonical, indent},
};

use super::api::{Api, optional, segment};
use crate::{
    common_args::Output,
    output::{self, Align, name_cell, note},
};

/// A setting of a subject or of the whole registry.
#[derive(Clone, Copy)]
pub(super) struct Setting {
    pub path: &'static str,
    /// Its member in a request, which is also its name in the output.
    pub name: &'static str,
    /// Its member in a response.
    pub member: &'static str,
}

/// A version of a subject, as the commands print it.
#[derive(Serialize)]
pub(super) struct SchemaVersion {
    version: i64,
    id: i64,
    #[serde(rename = "type")]
    schema_type: String,
    pub deleted: bool,
    references: Vec<SchemaReference>,
}

#[derive(Serialize)]
struct ListedSubject {
    subject: String,
}

#[derive(Serialize)]
struct DescribedSubject<'a> {
    subject: &'a str,
    compatibility: String,
    mode: String,
    versions: Vec<SchemaVersion>,
}

/// A schema's text, and the other members of a registry's response.
#[derive(Serialize, Deserialize)]
struct SchemaText {
    schema: String,
    #[serde(flatten)]
    others: Map<String, Value>,
}

/// A version as a registry sends it.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct VersionResponse {
    id: i64,
    schema_type: Option<String>,
    references: Option<Vec<SchemaReference>>,
}

pub(super) const LEVEL: Setting =
    Setting { path: "/config", name: "compatibility", member: "compatibilityLevel" };
pub(super) const MODE: Setting = Setting { path: "/mode", name: "mode", member: "mode" };

pub(super) fn list(api: &Api, with_deleted: bool) -> Result<(), Failure> {
    let names: Vec<String> = api.get_as(&format!("/subjects?deleted={with_deleted}"))?;
    let subjects = Vec::from_iter(names.into_iter().map(|subject| ListedSubject { subject }));
    if subjects.is_empty() && api.output == Output::Table {
        let register = api.suggest("schema register SUBJECT FILE");
        note(&advice!["there is no subject; ", register, " creates one"].to_string());
    }
    api.print(&subjects, |subjects| {
        let rows = subjects.iter().map(|listed| vec![name_cell(&listed.subject)]);
        output::format_table(&[("subject", Align::Left)], rows)
    })
}

pub(super) fn describe(api: &Api, subject: &str) -> Result<(), Failure> {
    let described = DescribedSubject {
        subject,
        versions: versions(api, subject, None)?,
        compatibility: LEVEL.read(api, Some(subject))?,
        mode: MODE.read(api, Some(subject))?,
    };
    api.print(&described, |DescribedSubject { subject, compatibility, mode, versions }| {
        let subject = printable(subject);
        format!(
            "subject        {subject}\ncompatibility  {compatibility}\nmode           {mode}\n\n"
        ) + &version_table(versions)
    })
}

pub(super) fn get(
    api: &Api,
    subject: &str,
    version: Option<i32>,
    id: Option<i32>,
) -> Result<(), Failure> {
    let schema: SchemaText = api.get_as(&match (id, version) {
        (Some(id), _) => format!("/schemas/ids/{id}"),
        (None, None) => format!("/subjects/{}/versions/latest", segment(subject)?),
        (None, Some(number)) => {
            format!("/subjects/{}/versions/{number}?deleted=true", segment(subject)?)
        }
    })?;
    let text = schema.schema.as_str();
    let json = canonical(text.as_bytes()).map(|json| printable_json(&indent(&json)));
    let text = json.as_deref().unwrap_or(text).trim_end();
    if api.output == Output::Table && !io::stdout().is_terminal() {
        // The escapes that protect a terminal would change a Protobuf file.
        return Ok(writeln!(io::stdout(), "{text}")?);
    }
    api.print(&schema, |_| format!("{text}\n"))
}

/// Describes one version of a subject or all, including soft-deleted ones.
pub(super) fn versions(
    api: &Api,
    subject: &str,
    only: Option<i32>,
) -> Result<Vec<SchemaVersion>, Failure> {
    let path = format!("/subjects/{}/versions", segment(subject)?);
    let all = match only {
        Some(number) => vec![i64::from(number)],
        None => api.get_as(&format!("{path}?deleted=true"))?,
    };
    let live: BTreeSet<i64> = optional(api.get_as(&path))?.unwrap_or_default();
    let describe = |version| {
        let response: VersionResponse = api.get_as(&format!("{path}/{version}?deleted=true"))?;
        Ok(SchemaVersion {
            version,
            id: response.id,
            schema_type: response.schema_type.unwrap_or_else(|| "AVRO".to_owned()),
            deleted: !live.contains(&version),
            references: response.references.unwrap_or_default(),
        })
    };
    all.into_iter().map(describe).collect()
}

pub(super) fn version_table(versions: &[SchemaVersion]) -> String {
    let rows = versions.iter().map(|version| {
        let reference = |it: &SchemaReference| format!("{}:{}", it.subject, it.version);
        let references = Vec::from_iter(version.references.iter().map(reference));
        vec![
            version.version.to_string(),
            version.id.to_string(),
            version.schema_type.clone(),
            if version.deleted { "soft-deleted" } else { "live" }.to_owned(),
            if references.is_empty() { NONE.to_owned() } else { references.join(",") },
        ]
    });
    let columns = ["version", "id", "type", "state", "references"].map(|it| (it, Align::Left));
    output::format_table(&columns, rows)
}

impl Setting {
    pub fn path_of(self, subject: Option<&str>) -> Result<String, Failure> {
        subject.map_or(Ok(self.path.to_owned()), |it| Ok(format!("{}/{}", self.path, segment(it)?)))
    }

    /// Returns the value that applies.
    pub fn read(self, api: &Api, subject: Option<&str>) -> Result<String, Failure> {
        let values = api.get(&format!("{}?defaultToGlobal=true", self.path_of(subject)?))?;
        Ok(printable(values[self.member].as_str().unwrap_or(NONE)))
    }
}

pub(super) fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}
