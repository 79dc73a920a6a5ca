//! Generates the settings tables of `docs/configuration.md`.

use std::fmt::Write as _;

use tidelog_types::{
    group_config::GroupConfig,
    setting_definition::Property,
    topic_settings::{Support, TopicSettings},
};

use crate::config::{NodeSettings, memory_budgets::default_rule, topic_defaults::broker_synonyms};

/// Returns the settings of nodes, topics and groups as Markdown tables.
#[must_use]
pub fn tables() -> String {
    let mut text = "## A node's settings\n\n\
                    | key | default | accepts | can change | what it does |\n\
                    |---|---|---|---|---|\n"
        .to_owned();
    for property in NodeSettings::properties() {
        let can_change = if property.dynamic { "any time" } else { "at a start" };
        row(&mut text, property, &[can_change, property.doc]);
    }
    text.push_str(
        "\n## A topic's settings\n\n\
         | key | default | accepts | what it does |\n\
         |---|---|---|---|\n",
    );
    for property in TopicSettings::PROPERTIES {
        let support = TopicSettings::support(property.key).expect("every setting has a support");
        let mut note = property.doc.to_owned();
        match support {
            Support::NotYet(reason) => append(&mut note, "Only the default is accepted", reason),
            Support::Accepted(reason) => append(&mut note, "No effect", reason),
            Support::Honoured => {}
        }
        let keys = broker_synonyms(property.key).iter().map(|synonym| format!("`{}`", synonym.key));
        let keys: Vec<String> = keys.collect();
        if !keys.is_empty() {
            note.push_str(&format!(" Default from {}.", keys.join(", else ")));
        }
        row(&mut text, property, &[&note]);
    }
    text.push_str(
        "\n## A group's settings\n\n\
         | key | default | accepts | what it does |\n\
         |---|---|---|---|\n",
    );
    GroupConfig::PROPERTIES.iter().for_each(|property| row(&mut text, property, &[property.doc]));
    text
}

fn append(note: &mut String, what: &str, reason: &str) {
    note.push_str(&format!(" {what}: {reason}."));
}

fn row(text: &mut String, property: &Property, more: &[&str]) {
    let default = default_rule(property.key).unwrap_or_else(|| match property.default {
        "" => "(empty)".to_owned(),
        default => format!("`{default}`"),
    });
    let (key, expected, more) = (property.key, property.expected(), more.join(" | "));
    let written = writeln!(text, "| `{key}` | {default} | {expected} | {more} |");
    assert!(written.is_ok(), "writing to a String cannot fail");
}
