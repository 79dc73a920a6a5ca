//! `tidelog schema compare`: what would change for clients that move from another registry.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use clap::Args;
use serde::Serialize;
use serde_json::{Value, json};
use tidelog_admin::{
    command_error::{Exit, Failure},
    text::{NONE, count, printable},
};
use tidelog_records::RegistrySettings;
use tidelog_types::Secret;

use super::{
    CommonArgs,
    api::{Api, optional, segment},
    views::{LEVEL, MODE, items},
};

const VALIDATE: &str = "validateNewSchemas";
/// The settings that the built-in registry applies.
const SUPPORTED: [&str; 5] = [LEVEL.member, MODE.member, "normalize", "alias", VALIDATE];
/// The members of a version whose values are printed, and those that are too long for that.
const SHORT_MEMBERS: [&str; 4] = ["id", "guid", "schemaType", "deleted"];
const LONG_MEMBERS: [&str; 4] = ["schema", "references", "metadata", "ruleSet"];

/// The two registries.
#[derive(Debug, Args)]
pub struct CompareArgs {
    /// The URL of the registry that the clients leave
    source: String,
    /// A properties file with the source's login and TLS settings
    #[arg(long, value_name = "FILE")]
    source_config: Option<PathBuf>,
    #[command(flatten)]
    common: CommonArgs,
}

/// What was found for the whole registry, a context or a subject.
#[derive(Default)]
struct Findings {
    differences: Vec<String>,
    /// What needs an action although the registries agree.
    warnings: Vec<String>,
}

#[derive(Serialize)]
struct Comparison<'a> {
    subjects: usize,
    differences: Vec<Finding<'a>>,
    warnings: Vec<Finding<'a>>,
}

#[derive(Serialize)]
struct Finding<'a> {
    /// A subject or a context, or `None` for the whole registry.
    subject: Option<&'a str>,
    text: &'a str,
}

/// The findings by scope. The whole registry's is the empty string.
type Report = BTreeMap<String, Findings>;
/// The members of the config that applies, and the mode.
type Settings = BTreeMap<String, Value>;
type Versions = BTreeMap<i64, Value>;

pub(super) async fn run(args: &CompareArgs) -> Result<(), Failure> {
    let target = Api::open(&args.common).await?;
    let url = Secret::new(&args.source);
    let file = args.source_config.clone();
    let source = target.open_source(&RegistrySettings { url, file, is_built_in: false })?;
    let mut subjects = read_subjects(&source)?;
    subjects.extend(read_subjects(&target)?);

    let mut report = Report::new();
    let compare_settings = |scope: &str| -> Result<Findings, Failure> {
        Ok(Findings::of_settings(&read_settings(&source, scope)?, &read_settings(&target, scope)?))
    };
    for context in BTreeSet::from_iter(subjects.iter().map(|it| context_of(it)).chain([""])) {
        report.insert(context.to_owned(), compare_settings(context)?);
    }
    for subject in &subjects {
        let mut findings = compare_settings(subject)?.without(&report[context_of(subject)]);
        let old = read_versions(&source, subject)?;
        let new = read_versions(&target, subject)?;
        findings.differences.extend(compare_versions(&old, &new));
        let refusal = find_refusal(&target, subject, &new)?;
        findings.warnings.extend(refusal.map(|why| format!("it takes no new version here: {why}")));
        report.insert(subject.clone(), findings);
    }
    print(&target, &report, subjects.len())
}

impl Findings {
    fn of_settings(source: &Settings, target: &Settings) -> Findings {
        let mut findings = Findings::default();
        for name in BTreeSet::from_iter(source.keys().chain(target.keys())) {
            let [old, new] = [source, target].map(|it| it.get(name).unwrap_or(&Value::Null));
            // A source that doesn't show the setting may be too old to have it.
            if old != new && !(name == VALIDATE && old.is_null()) {
                findings.differences.push(difference(name, old, new));
            }
            if !SUPPORTED.contains(&name.as_str()) {
                let text = format!("Tidelog doesn't support {name}; remove it from the config");
                findings.warnings.push(text);
            }
        }
        let mode = source.get(MODE.member).and_then(Value::as_str).unwrap_or("READWRITE");
        if !mode.starts_with("READONLY") {
            let text = format!("the source still takes changes ({mode}); set READONLY there");
            findings.warnings.push(text);
        }
        findings
    }

    /// Leaves out what is reported for a subject's whole context.
    fn without(mut self, context: &Findings) -> Findings {
        self.differences.retain(|it| !context.differences.contains(it));
        self.warnings.retain(|it| !context.warnings.contains(it));
        self
    }
}

fn compare_versions(source: &Versions, target: &Versions) -> Vec<String> {
    let numbers = BTreeSet::from_iter(source.keys().chain(target.keys()));
    let compare = |number: &i64| {
        let text = match (source.get(number), target.get(number)) {
            (Some(old), Some(new)) => compare_version(old, new).join("; "),
            (Some(_), None) => "only the source has it".to_owned(),
            (None, _) => "the source doesn't have it".to_owned(),
        };
        (!text.is_empty()).then(|| format!("version {number}: {text}"))
    };
    numbers.into_iter().filter_map(compare).collect()
}

fn compare_version(source: &Value, target: &Value) -> Vec<String> {
    let differs = |name: &&str| without_empty(&source[*name]) != without_empty(&target[*name]);
    // Older registries have no GUIDs.
    let short = SHORT_MEMBERS.into_iter().filter(|name| !source[*name].is_null()).filter(differs);
    let short = short.map(|name| difference(name, &source[name], &target[name]));
    let long = LONG_MEMBERS.into_iter().filter(differs);
    short.chain(long.map(|name| format!("the member {name} differs"))).collect()
}

fn difference(name: &str, source: &Value, target: &Value) -> String {
    let [source, target] = [source, target].map(|value| match value {
        Value::Null => "not set".to_owned(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    });
    format!("{name} is {source} in the source, but {target} here")
}

/// Returns why the target would refuse a version that is like the subject's latest.
fn find_refusal(api: &Api, subject: &str, versions: &Versions) -> Result<Option<String>, Failure> {
    let Some(latest) = versions.values().rfind(|it| it["deleted"] == false) else {
        return Ok(None);
    };
    if !latest["ruleSet"].is_null() {
        return Ok(Some("it has rules".to_owned()));
    }
    let path = format!("/compatibility/subjects/{}/versions/latest", segment(subject)?);
    let body =
        Value::from_iter(["schema", "schemaType", "references"].map(|it| (it, latest[it].clone())));
    let verdict = api.send("POST", &format!("{path}?verbose=true"), Some(&body))?;
    let why = verdict["messages"][0].as_str().unwrap_or(NONE);
    Ok((verdict["is_compatible"] != true).then(|| why.to_owned()))
}

fn read_subjects(api: &Api) -> Result<BTreeSet<String>, Failure> {
    let subjects = api.get("/subjects?deleted=true")?;
    Ok(items(&subjects).iter().filter_map(Value::as_str).map(str::to_owned).collect())
}

/// Leaves out the members that have their default, because only some registries show them.
fn read_settings(api: &Api, scope: &str) -> Result<Settings, Failure> {
    let mut settings = Settings::new();
    for setting in [LEVEL, MODE] {
        let path = setting.path_of(Some(scope).filter(|it| !it.is_empty()))?;
        let own = optional(api.get(&format!("{path}?defaultToGlobal=true")))?;
        // Older registries ignore `defaultToGlobal`.
        let members = own.map_or_else(|| api.get(setting.path), Ok)?;
        settings.extend(members.as_object().cloned().unwrap_or_default());
    }
    settings.retain(|name, value| match name.as_str() {
        VALIDATE => *value == false,
        // It applies only to new rules, which are refused.
        "validateRules" => false,
        _ => !value.is_null() && *value != false,
    });
    Ok(settings)
}

/// Includes the soft-deleted versions, because records may still have their ids.
fn read_versions(api: &Api, subject: &str) -> Result<Versions, Failure> {
    let path = format!("/subjects/{}/versions", segment(subject)?);
    let all = optional(api.get(&format!("{path}?deleted=true")))?.unwrap_or_default();
    let live = optional(api.get(&path))?.unwrap_or_default();
    let mut versions = Versions::new();
    for number in items(&all).iter().filter_map(Value::as_i64) {
        let version = api.get(&format!("{path}/{number}?deleted=true"))?;
        let mut members = version.as_object().cloned().unwrap_or_default();
        members.insert("deleted".to_owned(), json!(!items(&live).contains(&json!(number))));
        members.entry("schemaType").or_insert(json!("AVRO"));
        versions.insert(number, members.into());
    }
    Ok(versions)
}

/// Turns `false` and what is empty into null, and removes such members.
fn without_empty(value: &Value) -> Value {
    let kept: Value = match value {
        Value::Array(items) => items.iter().map(without_empty).collect(),
        Value::Object(members) => {
            let members = members.iter().map(|(name, value)| (name, without_empty(value)));
            members.filter(|(_, value)| !value.is_null()).collect()
        }
        other => other.clone(),
    };
    if [json!([]), json!({}), json!(false)].contains(&kept) { Value::Null } else { kept }
}

/// Returns the prefix of a subject such as `:.team:orders-value`, or else the empty string.
fn context_of(subject: &str) -> &str {
    let name = subject.strip_prefix(":.").and_then(|rest| rest.split_once(':'));
    name.map_or("", |(_, name)| &subject[..subject.len() - name.len()])
}

fn print(api: &Api, report: &Report, subjects: usize) -> Result<(), Failure> {
    let mut comparison = Comparison { subjects, differences: Vec::new(), warnings: Vec::new() };
    for (scope, findings) in report {
        let subject = Some(scope.as_str()).filter(|it| !it.is_empty());
        comparison
            .differences
            .extend(findings.differences.iter().map(|text| Finding { subject, text }));
        comparison.warnings.extend(findings.warnings.iter().map(|text| Finding { subject, text }));
    }
    api.print(&comparison, Comparison::text)?;
    if comparison.differences.is_empty() { Ok(()) } else { Err(Failure::Silent(Exit::Failed)) }
}

impl Comparison<'_> {
    fn text(&self) -> String {
        let differences = self.differences.iter().map(|finding| ("differs", finding));
        let warnings = self.warnings.iter().map(|finding| ("warning", finding));
        let mut findings = Vec::from_iter(differences.chain(warnings));
        findings.sort_by_key(|(_, finding)| finding.subject);
        let lines = findings.into_iter().map(|(label, Finding { subject, text })| {
            printable(&format!("{label}  {}: {text}", subject.unwrap_or("the registry"))) + "\n"
        });
        let summary = format!(
            "compared {}: {}, {}\n",
            count(self.subjects as u64, "subject"),
            count(self.differences.len() as u64, "difference"),
            count(self.warnings.len() as u64, "warning")
        );
        lines.chain([summary]).collect()
    }
}
