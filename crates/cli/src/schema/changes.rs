//! The subcommands of `tidelog schema` that change the registry, or ask whether they could.

use std::{
    fs::File,
    io::{self, Read},
};

use serde_json::{Value, json};
use tidelog_admin::{
    command_error::{Exit, Failure},
    text::{count, printable},
};
use tidelog_security::text_file::as_utf8;

use super::{
    DeleteArgs, SchemaType, ScopeArgs, SubmissionArgs,
    api::{Api, optional, segment},
    views::{MODE, Setting, items, version_table, versions},
};
use crate::{
    json_preview,
    output::{self, note},
};

/// More than any registry takes. It ends the reading of a wrong file.
const FILE_BYTES_MAX: u64 = 16 << 20;

pub(super) async fn register(api: &Api, args: &SubmissionArgs) -> Result<(), Failure> {
    let (path, body) = (format!("/subjects/{}", segment(&args.subject)?), args.body()?);
    let mut stored = api.send("POST", &format!("{path}/versions{}", args.query()), Some(&body))?;
    if stored["version"].is_null() {
        // Older registries respond with only the id.
        stored = api.send("POST", &format!("{path}{}", args.query()), Some(&body))?;
    }
    warn_if_unusable(api, args, &body).await;
    let (subject, version, id) = (&args.subject, &stored["version"], &stored["id"]);
    let text =
        format!("the schema is version {version} of {}, with the id {id}\n", printable(subject));
    api.print(&json!({ "subject": subject, "version": version, "id": id }), &text)
}

pub(super) async fn check(api: &Api, args: &SubmissionArgs) -> Result<(), Failure> {
    let (encoded, body, subject) =
        (segment(&args.subject)?, args.body()?, printable(&args.subject));
    let path = format!("/compatibility/subjects/{encoded}/versions{}", args.query());
    let verdict = api.send("POST", &(path + "&asRegistration=true"), Some(&body))?;
    let mut is_compatible = verdict["is_compatible"] == true;
    let mut problems = items(&verdict["messages"]).to_vec();
    let mut warnings = Vec::new();
    if is_compatible {
        warnings.extend(warn_if_unusable(api, args, &body).await);
        if let Some(mode) = refusing_mode(api, args, &body)? {
            problems.push(format!("{subject} is in {mode} mode; set READWRITE first").into());
            is_compatible = false;
        }
    }
    let json = json!({
        "subject": args.subject,
        "compatible": is_compatible,
        "problems": problems,
        "warnings": warnings,
    });
    if is_compatible {
        // A misspelled subject takes any schema.
        if optional(api.get(&format!("/subjects/{encoded}/versions")))?.is_none() {
            note(&format!("{subject} has no version yet"));
        }
        return api.print(&json, &format!("the schema is compatible with {subject}\n"));
    }
    let lines =
        problems.iter().map(|it| format!("  {}\n", printable(it.as_str().unwrap_or_default())));
    api.print(&json, &format!("{subject} would refuse the schema:\n{}", String::from_iter(lines)))?;
    Err(Failure::Silent(Exit::Failed))
}

async fn warn_if_unusable(api: &Api, args: &SubmissionArgs, body: &Value) -> Option<String> {
    let warning = api.codec.warning_for(&args.subject, body).await?;
    note(&format!("warning: {}", printable(&warning)));
    Some(warning)
}

/// Returns the mode that keeps the subject from taking the schema. Other registries ignore
/// `asRegistration`, and some have no modes or don't show them.
fn refusing_mode(
    api: &Api,
    args: &SubmissionArgs,
    body: &Value,
) -> Result<Option<String>, Failure> {
    let mode = match MODE.read(api, Some(&args.subject)) {
        Ok(mode) if mode.starts_with("READONLY") || mode == "IMPORT" => mode,
        Err(failure @ Failure::Message { exit: Exit::Unavailable, .. }) => return Err(failure),
        _ => return Ok(None),
    };
    // Registering an existing version succeeds in any mode.
    let path = format!("/subjects/{}{}", segment(&args.subject)?, args.query());
    Ok(optional(api.send("POST", &path, Some(body)))?.is_none().then_some(mode))
}

pub(super) fn delete(api: &Api, args: &DeleteArgs) -> Result<(), Failure> {
    let mut versions = versions(api, &args.subject, args.version)?;
    let has_live = versions.iter().any(|version| !version.deleted);
    versions.retain(|version| args.permanent || !version.deleted);
    json_preview::add(
        || json!({ "subject": args.subject, "permanent": args.permanent, "versions": versions }),
    );
    if versions.is_empty() {
        note("it is soft-deleted already; --permanent removes it");
        return Ok(());
    }
    output::text(&version_table(&versions))?;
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
        let body = json!({ setting.name: value.to_ascii_uppercase() });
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
    api.print(&json!({ "subject": subject, setting.name: value }), &format!("{value}\n"))
}

impl SubmissionArgs {
    fn query(&self) -> &'static str {
        if self.normalize { "?verbose=true&normalize=true" } else { "?verbose=true" }
    }

    fn body(&self) -> Result<Value, Failure> {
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
            let json = serde_json::from_str::<Value>(&text).unwrap_or_default();
            ["record", "enum", "fixed"].iter().any(|name| json["type"] == *name)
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
        Ok(json!({ "schemaType": schema_type, "schema": text, "references": self.reference }))
    }
}
