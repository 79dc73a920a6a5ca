//! Reports on a node's settings: at startup, in `tidelog config check` and in `tidelog settings
//! --effective`.

use std::io::{self, Write};

use comfy_table::{ContentArrangement, Table, presets::NOTHING};
use serde::{Serialize, Serializer};
use tidelog_admin::text::printable;
use tidelog_broker::{
    NodeSettings,
    config::{
        memory_budgets::{NODE_MEMORY, budget_keys},
        topic_defaults::broker_synonyms,
    },
};
use tidelog_types::topic_settings::TopicSettings;
use tracing::{info, warn};

use super::{Diagnostic, LoadedSettings, NoEffectKey, Origin};
use crate::tools::inspect::{Output, print_json};

/// The most keys without effect that one log line lists. A Kafka configuration may have hundreds.
const NAMED_MAX: usize = 20;

/// The result of `tidelog config check`.
#[derive(Serialize)]
struct CheckResult<'a> {
    problems: &'a [Diagnostic],
    warnings: &'a [Diagnostic],
    without_effect: &'a [NoEffectKey],
}

/// A row of `tidelog settings --effective`.
#[derive(Serialize)]
struct EffectiveSetting<'a> {
    key: &'a str,
    value: String,
    overruled_by: Option<&'static str>,
    #[serde(flatten)]
    origin: &'a Origin,
}

/// Formats all errors as one message. Returns `None` if the node can start.
pub fn error_message(loaded: &LoadedSettings) -> Option<String> {
    match loaded.problems.as_slice() {
        [] => None,
        [problem] => Some(problem.to_string()),
        problems => {
            let lines: Vec<String> = problems.iter().map(|p| format!("\n  {p}")).collect();
            Some(format!("{} errors in the settings:{}", lines.len(), lines.concat()))
        }
    }
}

/// Logs the warnings about the settings.
pub fn warn(loaded: &LoadedSettings) {
    for warning in &loaded.warnings {
        warn!("{warning}");
    }
    if let Some(text) = no_effect_warning(&loaded.no_effect) {
        warn!("{text}");
    }
}

/// Logs the memory that the budgets follow, where it was read, and the budgets.
pub fn log_memory(loaded: &LoadedSettings) {
    let Some(detected) = &loaded.detected_memory else { return };
    let bytes = loaded.settings.broker.node_memory_bytes;
    match &detected.file {
        _ if bytes.unsigned_abs() != detected.bytes => {
            info!(bytes, detected_bytes = detected.bytes, "using the memory size in {NODE_MEMORY}");
        }
        Some(file) => info!(bytes, file = %file.display(), "detected the memory size"),
        None => info!(
            bytes,
            "assuming a default memory size, because /proc can't be read; set {NODE_MEMORY}"
        ),
    }
    let budget = |key| Some(format!("{key}={}", loaded.settings.get(key)?));
    let budgets: Vec<String> = budget_keys().filter_map(budget).collect();
    info!("memory budgets: {}", budgets.join(" "));
}

fn no_effect_warning(idle: &[NoEffectKey]) -> Option<String> {
    let mut names: Vec<&str> = idle.iter().take(NAMED_MAX).map(NoEffectKey::name).collect();
    let more = idle.len().checked_sub(NAMED_MAX).filter(|more| *more > 0);
    let more = more.map(|more| format!("{more} more"));
    names.extend(more.as_deref());
    let why = "`tidelog config check [FILE]` says why";
    (!names.is_empty())
        .then(|| format!("settings without effect here: {}; {why}", names.join(", ")))
}

impl NoEffectKey {
    /// Returns the variable's name if the setting came from the environment, otherwise the key.
    fn name(&self) -> &str {
        match &self.origin {
            Origin::Variable(name) => name,
            _ => &self.key,
        }
    }
}

/// Prints the errors and warnings that a startup would report.
///
/// # Errors
/// If writing to `out` fails.
pub fn check(out: &mut impl Write, loaded: &LoadedSettings, output: Output) -> io::Result<()> {
    let found = CheckResult {
        problems: &loaded.problems,
        warnings: &loaded.warnings,
        without_effect: &loaded.no_effect,
    };
    if output == Output::Json {
        return print_json(out, &found);
    }
    for problem in found.problems {
        writeln!(out, "error: {}", printable(&problem.to_string()))?;
    }
    for warning in found.warnings {
        writeln!(out, "warning: {}", printable(&warning.to_string()))?;
    }
    for NoEffectKey { key, origin, reason } in found.without_effect {
        writeln!(out, "warning: {origin}: {} has no effect: {reason}", printable(key))?;
    }
    let problems = found.problems.len();
    let warnings = found.warnings.len() + found.without_effect.len();
    let verdict = if problems == 0 { "a node can start" } else { "a node cannot start" };
    writeln!(out, "{verdict} with these settings (errors: {problems}, warnings: {warnings})")
}

/// Prints every setting's value and where it was set.
///
/// # Errors
/// If writing to `out` fails.
pub fn effective(out: &mut impl Write, loaded: &LoadedSettings, output: Output) -> io::Result<()> {
    let of_node = NodeSettings::properties().map(|property| -> &str { property.key });
    let settings = of_node.chain(loaded.settings.listener_keys()).map(|key| {
        let value = loaded.settings.get(key).expect("every setting must have a value");
        let overruled_by = overruled_by(&loaded.settings, key);
        EffectiveSetting { key, value, overruled_by, origin: loaded.origin(key) }
    });
    if output == Output::Json {
        return print_json(out, &Vec::from_iter(settings));
    }
    let mut table = Table::new();
    table.load_preset(NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(["setting", "set in", "value"]);
    for EffectiveSetting { key, value, overruled_by, origin } in settings {
        let value = match overruled_by {
            Some(other) => format!("(overridden by {other})"),
            None if value.is_empty() => "(empty)".to_owned(),
            None => printable(&value),
        };
        table.add_row([key, &origin.to_string(), &value]);
    }
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    writeln!(out, "{}", table.trim_fmt())
}

/// Returns the synonym in another unit that overrides `key`, such as `log.retention.hours` when
/// `log.retention.ms` is not set.
fn overruled_by(settings: &NodeSettings, key: &str) -> Option<&'static str> {
    let mut groups = TopicSettings::PROPERTIES.iter().map(|topic| broker_synonyms(topic.key));
    let group = groups.find(|group| group.iter().any(|synonym| synonym.key == key))?;
    let effective = group.iter().find(|synonym| settings.is_explicit(synonym.key))?;
    Some(effective.key).filter(|effective| *effective != key)
}

/// Writes `source`, and the keys that locate a setting in that source.
impl Serialize for Origin {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        #[serde(tag = "source", rename_all = "lowercase")]
        enum Source<'a> {
            Default,
            File { file: String, line: usize },
            Environment { variable: &'a str },
            Flag { flag: &'a str },
            Volume { volume: String },
        }
        let source = match self {
            Origin::Default => Source::Default,
            Origin::File { path, line } => {
                Source::File { file: path.display().to_string(), line: *line }
            }
            Origin::Variable(variable) => Source::Environment { variable },
            Origin::Flag(flag) => Source::Flag { flag },
            Origin::Volume(path) => Source::Volume { volume: path.display().to_string() },
        };
        source.serialize(serializer)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::cli::ServeArgs;

    fn loaded(set: &[&str], variables: &[(&str, &str)]) -> LoadedSettings {
        let set = set.iter().map(|&text| text.to_owned()).collect();
        let variables = variables.iter().map(|(name, value)| (name.into(), value.into()));
        LoadedSettings::read_with(&ServeArgs { set, ..ServeArgs::default() }, variables)
    }

    #[test]
    fn every_value_is_printed_with_its_source() {
        let loaded = loaded(&["log.retention.hours=2"], &[("KAFKA_BROKER_RACK", "a")]);
        let mut out = Vec::new();
        effective(&mut out, &loaded, Output::Table).expect("memory");
        let table = String::from_utf8(out).expect("text");
        assert_eq!(table.lines().count(), 1 + NodeSettings::properties().count());
        for line in [
            ["broker.rack", "KAFKA_BROKER_RACK", "a"],
            ["num.partitions", "default", "1"],
            ["log.retention.hours", "--set", "2"],
            ["log.retention.ms", "default", "(overridden by log.retention.hours)"],
            ["advertised.listeners", "default", "(empty)"],
        ] {
            let words = line.join(" ");
            let mut lines = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
            assert!(lines.any(|found| found.join(" ") == words), "{words} in {table}");
        }
        let mut out = Vec::new();
        effective(&mut out, &loaded, Output::Json).expect("memory");
        let values: Vec<Value> = serde_json::from_slice(&out).expect("JSON");
        let rack = values.iter().find(|value| value["key"] == "broker.rack").expect("a setting");
        let expected = json!({
            "key": "broker.rack", "value": "a", "overruled_by": null,
            "source": "environment", "variable": "KAFKA_BROKER_RACK",
        });
        assert_eq!(*rack, expected);
    }

    #[test]
    fn one_short_warning_lists_the_keys_without_effect() {
        let expected_text = |loaded: &LoadedSettings| no_effect_warning(&loaded.no_effect);
        assert_eq!(expected_text(&loaded(&["process.roles=broker,controller"], &[])), None);
        let some = loaded(&["num.io.threads=8"], &[("KAFKA_NUM_NETWORK_THREADS", "3")]);
        let expected = "settings without effect here: KAFKA_NUM_NETWORK_THREADS, num.io.threads; \
                        `tidelog config check [FILE]` says why";
        assert_eq!(expected_text(&some).as_deref(), Some(expected));
        let many: Vec<String> = (0..23).map(|i| format!("zookeeper.{i}=x")).collect();
        let many = loaded(&many.iter().map(String::as_str).collect::<Vec<_>>(), &[]);
        let text = expected_text(&many).expect("a warning");
        assert!(text.contains("zookeeper.19, 3 more; "), "{text}");
    }

    #[test]
    fn the_error_message_has_one_line_per_problem() {
        let refused = |set: &[&str]| error_message(&loaded(set, &[]));
        assert_eq!(refused(&[]), None);
        let one = "--set: \"x\": expected KEY=VALUE";
        assert_eq!(refused(&["x"]).as_deref(), Some(one));
        let two = format!("2 errors in the settings:\n  {one}\n  {one}");
        assert_eq!(refused(&["x", "x"]), Some(two));
    }
}
