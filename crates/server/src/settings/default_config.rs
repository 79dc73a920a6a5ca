//! Generates the configuration file with all defaults that `tidelog settings` prints.

use std::fmt::Write as _;

use tidelog_broker::{NodeSettings, config::memory_budgets::default_rule};
use tidelog_net::ListenerLimits;
use tidelog_types::{
    setting_definition::{Kind, Property},
    topic_settings::{Support, TopicSettings},
};

const HEADING: &str = "\
# Every setting of a node with its default, as a file for `tidelog serve --config FILE`.
";
/// Settings that act differently once they are set, even to their default. For example, a new
/// cluster would get one replica instead of three. The file has them as comments.
const LEFT_UNSET: [&str; 8] = [
    "authorizer.class.name",
    "authorizer.mode",
    "broker.heartbeat.interval.ms",
    "broker.session.timeout.ms",
    "broker.silence.timeout.ms",
    "default.replication.factor",
    "listeners",
    "min.insync.replicas",
];
const TOPIC_HEADING: &str = "
# Topics have settings of their own, given when a topic is created. They do not belong in this file.
";

/// Renders the node settings as TOML, and the topic settings as comments.
pub fn text() -> String {
    let mut text = HEADING.to_owned();
    for property in NodeSettings::properties() {
        let comment = if is_left_unset(property.key) { "# " } else { "" };
        setting(&mut text, property, comment, property.key);
    }
    // As comments, because the user may rename the listener.
    for property in ListenerLimits::PROPERTIES {
        setting(&mut text, property, "# ", &format!("listener.name.plaintext.{}", property.key));
    }
    text.push_str(TOPIC_HEADING);
    for property in TopicSettings::PROPERTIES {
        let (key, expected) = (property.key, property.expected());
        line(&mut text, format_args!("#\n# {key} = {}", property.default));
        line(&mut text, format_args!("#     {}", property.doc));
        match TopicSettings::support(key)
            .expect("every topic setting must declare whether it is supported")
        {
            Support::Accepted(reason) => {
                line(&mut text, format_args!("#     Accepts: {expected}. No effect: {reason}."));
            }
            Support::Honoured => line(&mut text, format_args!("#     Accepts: {expected}.")),
        }
    }
    text
}

/// A memory budget is left unset too, so that the file fits every machine.
fn is_left_unset(key: &str) -> bool {
    LEFT_UNSET.contains(&key) || default_rule(key).is_some()
}

fn setting(text: &mut String, property: &Property, comment: &str, key: &str) {
    line(text, format_args!("\n# {}\n# Accepts: {}.", property.doc, property.expected()));
    if let Some(rule) = default_rule(key) {
        line(text, format_args!("# Default: {rule}."));
    }
    line(text, format_args!("{comment}\"{key}\" = {}", toml_value(property)));
}

fn toml_value(property: &Property) -> String {
    match property.kind {
        Kind::Boolean | Kind::Int { .. } | Kind::Long { .. } | Kind::Double { .. } => {
            property.default.to_owned()
        }
        Kind::Text | Kind::Secret | Kind::Form(_) | Kind::List(_) | Kind::Choice(_) => {
            format!("{:?}", property.default)
        }
    }
}

fn line(text: &mut String, line: std::fmt::Arguments<'_>) {
    let written = writeln!(text, "{line}");
    assert!(written.is_ok(), "writing to a String cannot fail");
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{cli::ServeArgs, settings::LoadedSettings};

    #[test]
    fn the_printed_file_loads_and_sets_every_default() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("node.toml");
        std::fs::write(&path, text()).expect("a file");
        let args = ServeArgs { config: Some(path), ..ServeArgs::default() };
        let loaded = LoadedSettings::read_with(&args, []);
        assert_eq!((loaded.problems, loaded.warnings), (vec![], vec![]));
        let settings = loaded.settings;
        for property in NodeSettings::properties() {
            let is_set = !is_left_unset(property.key);
            assert_eq!(settings.is_explicit(property.key), is_set, "{}", property.key);
            assert_eq!(settings.get(property.key).as_deref(), Some(property.default));
        }
    }

    #[test]
    fn the_silence_timeout_follows_a_session_timeout_that_is_added_to_the_text() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("tidelog.toml");
        std::fs::write(&path, text() + "\"broker.session.timeout.ms\" = 9000\n").expect("a file");
        let args = ServeArgs { config: Some(path), ..ServeArgs::default() };
        assert_eq!(
            LoadedSettings::read_with(&args, []).settings.broker.broker_silence_timeout_ms,
            9000
        );
    }

    #[test]
    fn the_limits_of_the_default_listener_are_there_as_comments() {
        for key in ["max.connections", "max.connection.creation.rate"] {
            let line = format!("\n# \"listener.name.plaintext.{key}\" = 2147483647\n");
            assert!(text().contains(&line), "{key}");
        }
    }

    #[test]
    fn every_topic_setting_is_there_as_a_comment() {
        let text = text();
        for property in TopicSettings::PROPERTIES {
            let line = format!("\n# {} = {}\n", property.key, property.default);
            assert!(text.contains(&line), "{}", property.key);
        }
    }
}
