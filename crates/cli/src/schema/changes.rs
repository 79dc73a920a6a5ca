//! The subcommands of `tidelog schema` that change the registry, or ask whether they could.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Read},
};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tidelog_admin::{
    command_error::{Exit, Failure},
    text::{count, printable},
};
use tidelog_records::{SchemaCheck, SchemaSubmission};
use tidelog_security::text_file::as_utf8;

use super::{
    DeleteArgs, SchemaType, ScopeArgs, SubmissionArgs,
    api::{Api, optional, segment},
    views::{MODE, SchemaVersion, Setting, version_table, versions},
};
use crate::output::{self, note};

/// More than any registry takes. It ends the reading of a wrong file.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// A registry's response to a registration or a lookup. An older one omits a new version's number.
#[derive(Deserialize)]
struct StoredResponse {
    id: i64,
    version: Option<i32>,
}

#[derive(Serialize)]
struct Registered<'a> {
    subject: &'a str,
    version: Option<i32>,
    id: i64,
}

/// What `schema delete` would delete.
#[derive(Default, Serialize)]
pub(super) struct DeletionPreview {
    subject: String,
    permanent: bool,
    versions: Vec<SchemaVersion>,
}

/// The level or the mode that applies to a subject, or to the whole registry.
#[derive(Serialize)]
struct SettingValue<'a> {
    subject: Option<&'a str>,
    /// The value, under the setting's name.
    #[serde(flatten)]
    value: BTreeMap<&'static str, &'a str>,
}

/// The part of a schema that tells Avro from JSON Schema.
#[derive(Deserialize)]
struct TypedSchema {
    r#type: String,
}

pub(super) async fn register(api: &Api, args: &SubmissionArgs) -> Result<(), Failure> {
    let path = format!("/subjects/{}", segment(&args.subject)?);
    let schema = args.read()?;
    let mut stored: StoredResponse =
        api.post(&format!("{path}/versions{}", args.query()), &schema)?;
    if stored.version.is_none() {
        stored = api.post(&format!("{path}{}", args.query()), &schema)?;
    }
    warn_if_unusable(api, args, &schema).await;
    let registered = Registered { subject: &args.subject, version: stored.version, id: stored.id };
    api.print(&registered, |Registered { subject, version, id }| {
        let version = version.map_or("a version".to_owned(), |number| format!("version {number}"));
        format!("the schema is {version} of {}, with the id {id}\n", printable(subject))
    })
}

pub(super) async fn check(api: &Api, args: &SubmissionArgs) -> Result<(), Failure> {
    let encoded = segment(&args.subject)?;
    let schema = args.read()?;
    let subject = printable(&args.subject);
    let path = format!("/compatibility/subjects/{encoded}/versions{}", args.query());
    let verdict = api.post(&(path + "&asRegistration=true"), &schema)?;
    let mut check = SchemaCheck::of(&args.subject, verdict);
    // The verdict has the reason if the lookup refuses the schema.
    let lookup = api.post(&format!("/subjects/{encoded}{}", args.query()), &schema);
    if let Ok(StoredResponse { version, .. }) = lookup {
        check.on_existing(version);
    } else if check.compatible
        && let Some(mode) = refusing_mode(api, args)?
    {
        check.problems.push(format!("{subject} is in {mode} mode; set READWRITE first"));
        check.compatible = false;
    }
    if check.compatible {
        check.warnings.extend(warn_if_unusable(api, args, &schema).await);
    }
    if !check.compatible {
        api.print(&check, |check| {
            let lines = check.problems.iter().map(|problem| format!("  {}\n", printable(problem)));
            format!("{subject} would refuse the schema:\n{}", String::from_iter(lines))
        })?;
        return Err(Failure::Silent(Exit::Failed));
    }
    if let Some(version) = check.existing_version {
        note(&format!("the schema is version {version} of {subject} already"));
    } else if optional(api.get(&format!("/subjects/{encoded}/versions")))?.is_none() {
        // A misspelled subject takes any schema.
        note(&format!("{subject} has no version yet"));
    }
    api.print(&check, |_| format!("the schema is compatible with {subject}\n"))
}

async fn warn_if_unusable(
    api: &Api,
    args: &SubmissionArgs,
    schema: &SchemaSubmission,
) -> Option<String> {
    let warning = api.codec.warning_for(&args.subject, schema).await?;
    note(&format!("warning: {}", printable(&warning)));
    Some(warning)
}

/// Returns the mode that keeps the subject from taking a new schema. Other registries ignore
/// `asRegistration`, and some have no modes or don't show them.
fn refusing_mode(api: &Api, args: &SubmissionArgs) -> Result<Option<String>, Failure> {
    match MODE.read(api, Some(&args.subject)) {
        Ok(mode) if mode.starts_with("READONLY") || mode == "IMPORT" => Ok(Some(mode)),
        Err(failure @ Failure::Message { exit: Exit::Unavailable, .. }) => Err(failure),
        _ => Ok(None),
    }
}

pub(super) fn delete(
    api: &Api,
    args: &DeleteArgs,
    preview: &mut DeletionPreview,
) -> Result<(), Failure> {
    let mut versions = versions(api, &args.subject, args.version)?;
    let has_live = versions.iter().any(|version| !version.deleted);
    versions.retain(|version| args.permanent || !version.deleted);
    *preview =
        DeletionPreview { subject: args.subject.clone(), permanent: args.permanent, versions };
    let versions = &preview.versions;
    if versions.is_empty() {
        note("it is soft-deleted already; --permanent removes it");
        return Ok(());
    }
    output::text(&version_table(versions))?;
    note(match args.permanent {
        true => "consumers can't decode records with these ids, unless another subject has them",
        false => "the schemas stay readable by their ids",
    });
    let what =
        format!("{} of {}", count(versions.len() as u64, "version"), printable(&args.subject));
    if !args.change.should_apply(&format!("Delete {what}?"))? {
        return Ok(());
    }
    let version = args.version.map(|number| format!("/versions/{number}")).unwrap_or_default();
    let path = format!("/subjects/{}{version}", segment(&args.subject)?);
    if has_live {
        api.send("DELETE", &path, None)?;
    }
    if args.permanent {
        api.send("DELETE", &format!("{path}?permanent=true"), None)?;
    }
    output::text(&format!("deleted {what}\n"))
}

pub(super) fn setting(
    api: &Api,
    setting: Setting,
    scope: &ScopeArgs,
    value: Option<&str>,
    force: bool,
) -> Result<(), Failure> {
    let subject = scope.subject.as_deref();
    let path = setting.path_of(subject)?;
    if let Some(value) = value {
        let body = Value::from_iter([(setting.name, value.to_ascii_uppercase())]);
        api.send("PUT", &(path + if force { "?force=true" } else { "" }), Some(&body))?;
    } else if scope.reset {
        let before = optional(api.send("DELETE", &path, None))?.unwrap_or_default();
        let after = api.get(&format!("{path}?defaultToGlobal=true"))?;
        for (name, value) in before.as_object().into_iter().flatten() {
            if name != setting.member && after[name] != *value {
                note(&printable(&format!("{name} was {value}, and is reset too")));
            }
        }
    }
    let value = setting.read(api, subject)?;
    let applied = SettingValue { subject, value: BTreeMap::from([(setting.name, &*value)]) };
    api.print(&applied, |_| format!("{value}\n"))
}

impl SubmissionArgs {
    fn query(&self) -> &'static str {
        if self.normalize { "?verbose=true&normalize=true" } else { "?verbose=true" }
    }

    fn read(&self) -> Result<SchemaSubmission, Failure> {
        let usage =
            |why: String| Failure::new(Exit::Usage, format!("{}: {why}", self.file.display()));
        let input: Box<dyn Read> = match self.file.to_str() {
            Some("-") => Box::new(io::stdin()),
            _ => Box::new(File::open(&self.file).map_err(|error| usage(error.to_string()))?),
        };
        let text = io::read_to_string(as_utf8(input).take(FILE_BYTES_MAX))
            .map_err(|error| usage(error.to_string()))?;
        if text.len() as u64 == FILE_BYTES_MAX {
            return Err(usage(format!("it has over {} MiB", FILE_BYTES_MAX >> 20)));
        }
        // As a JSON Schema, an Avro schema in a .json file would be invalid.
        let is_avro = || {
            let schema = serde_json::from_str::<TypedSchema>(&text);
            schema.is_ok_and(|schema| matches!(&*schema.r#type, "record" | "enum" | "fixed"))
        };
        let schema_type = match (self.schema_type, self.file.extension().and_then(|it| it.to_str()))
        {
            (Some(SchemaType::Avro), _) | (None, Some("avsc" | "avro")) => "AVRO",
            (Some(SchemaType::Protobuf), _) | (None, Some("proto")) => "PROTOBUF",
            (None, _) if is_avro() => "AVRO",
            (Some(SchemaType::Json), _) | (None, Some("json")) => "JSON",
            (None, _) => {
                return Err(usage("its type is unknown".to_owned())
                    .tip("add --type avro, protobuf or json"));
            }
        };
        let schema_type = schema_type.to_owned();
        Ok(SchemaSubmission { schema_type, schema: text, references: self.reference.clone() })
    }
}
