//! Generates the settings tables of `docs/configuration.md`.

use tidelog_types::{
    group_config::GroupConfig,
    setting_definition::{Kind, Property},
    topic_settings::{Support, TopicSettings},
};

use super::{INT_MAX, NodeSettings, memory_budgets::default_rule, topic_defaults::broker_synonyms};

/// The settings that the page begins with.
const COMMON: [&str; 15] = [
    "node.id",
    "log.dirs",
    "listeners",
    "advertised.listeners",
    "cluster.seeds",
    "admin.listener",
    "broker.rack",
    "node.memory.bytes",
    "num.partitions",
    "default.replication.factor",
    "min.insync.replicas",
    "auto.create.topics.enable",
    "log.retention.hours",
    "log.retention.bytes",
    "message.max.bytes",
];

/// The sections for the other node settings, with their key prefixes. The longest match decides.
const SECTIONS: &[(&str, &[&str])] = &[
    ("Listener names and protocols", &["listener.", "controller.listener.", "inter.", "security."]),
    ("Connections and requests", &["socket.", "queued.", "max.connection", "connection"]),
    ("Cluster size and placement", &["cluster.", "broker.", "node.", "cordoned.", "auto.balance."]),
    ("Failure detection", &["broker.silence.", "broker.session.", "broker.heartbeat."]),
    ("Replication", &["replica.", "leader.", "follower.", "reassignment.", "auto.leader."]),
    ("Metadata quorum", &["raft.", "controller.", "process."]),
    ("Deletion and compaction", &["log.", "delete."]),
    ("Tiered storage", &["remote.", "backup."]),
    ("Mirrors", &["mirror."]),
    ("Schema registry", &["registry.", "schema."]),
    ("Write-ahead log", &["wal."]),
    ("Fetch requests", &["fetch.", "max.incremental.", "min.incremental.", "replica.selector."]),
    ("Consumer groups", &["group.", "offset"]),
    ("Share groups", &["group.share.", "share."]),
    ("Producers", &["producer."]),
    ("Transactions", &["transaction"]),
    ("TLS", &["ssl.", "cluster.node.principals", "cluster.plaintext."]),
    ("SASL", &["sasl.", "connections.max.reauth.", "connection.failed.authentication."]),
    ("ACLs and the audit log", &["authorizer.", "super.", "allow.", "audit.", "topic.policy"]),
    ("Quotas", &["quota.", "controller.quota."]),
    ("Console and logging", &["console.", "logging."]),
    ("Metrics", &["admin.metrics.", "topic.metrics.", "partition.metrics.", "group.lag.metrics."]),
];

const HEADER: &str = "| key | default | range | description |\n|---|---|---|---|\n";
const TIME_UNITS: &[(i64, &str)] =
    &[(86_400_000, "days"), (3_600_000, "h"), (60_000, "min"), (1000, "s")];
const SIZE_UNITS: &[(i64, &str)] = &[(1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")];

/// Returns the settings that most installations set, as a Markdown table.
#[must_use]
pub fn common_table() -> String {
    let property = |key| NodeSettings::property(key).expect("COMMON lists an unknown setting");
    table(COMMON.into_iter().map(property))
}

/// Returns all other settings of nodes, and those of topics and groups, as Markdown tables.
///
/// # Panics
/// If a node setting belongs to no section.
#[must_use]
pub fn tables() -> String {
    let mut text = "## A node's settings\n\n\
        See also the [common settings](#common-settings) and the \
        [defaults for topics](#a-topics-settings).\n"
        .to_owned();
    for (title, _) in SECTIONS {
        let members = NodeSettings::properties().filter(|it| section_of(it.key) == Some(title));
        text += &format!("\n### {title}\n\n{}", table(members));
    }
    text += "\n## A topic's settings\n\n\
        All are dynamic. The node setting supplies the default for all topics. If a row lists \
        several, the first of them that is set applies.\n\n\
        | key | node setting | default | range | description |\n|---|---|---|---|---|\n";
    text.extend(TopicSettings::PROPERTIES.iter().map(topic_row));
    text + "\n## A group's settings\n\nAll are dynamic.\n\n"
        + &table(GroupConfig::PROPERTIES.iter())
}

/// Returns `None` for a node setting that the common table or the topics' table lists.
fn section_of(key: &str) -> Option<&'static str> {
    let mut synonyms = TopicSettings::PROPERTIES.iter().flat_map(|it| broker_synonyms(it.key));
    if COMMON.contains(&key) || synonyms.any(|synonym| synonym.key == key) {
        return None;
    }
    let matches = SECTIONS.iter().flat_map(|(title, prefixes)| {
        prefixes.iter().filter(|it| key.starts_with(**it)).map(|it| (it.len(), *title))
    });
    let (_, title) = matches.max().unwrap_or_else(|| panic!("add the setting {key} to SECTIONS"));
    Some(title)
}

fn table<'a>(properties: impl Iterator<Item = &'a Property>) -> String {
    let rows = properties.map(|property| {
        let mark = if property.dynamic { " (dynamic)" } else { "" };
        format!("| `{}`{mark} | {} |\n", property.key, cells(property, property.doc))
    });
    HEADER.to_owned() + &String::from_iter(rows)
}

fn topic_row(property: &Property) -> String {
    let description = match TopicSettings::support(property.key) {
        Some(Support::Accepted(reason)) => format!("No effect: {reason}."),
        Some(Support::Honoured) | None => property.doc.to_owned(),
    };
    let synonyms = broker_synonyms(property.key).iter().map(|synonym| synonym.key);
    format!(
        "| `{}` | {} | {} |\n",
        property.key,
        code_list(synonyms),
        cells(property, &description)
    )
}

/// Returns the default, the range, and the description without a unit that the key already names.
fn cells(property: &Property, description: &str) -> String {
    let mut description = description.to_owned();
    for (suffix, unit) in [(".ms", "milliseconds"), (".bytes", "bytes")] {
        if property.key.ends_with(suffix) {
            for end in [".", ";", ":", ","] {
                description = description.replace(&format!(", in {unit}{end}"), end);
            }
        }
    }
    format!("{} | {} | {description}", default(property), range(property))
}

fn default(&Property { key, default, .. }: &Property) -> String {
    default_rule(key).unwrap_or_else(|| match readable(key, default) {
        Some(readable) => format!("`{default}` ({readable})"),
        None if default.is_empty() => String::new(),
        None => format!("`{default}`"),
    })
}

/// Returns a duration or size in the largest unit that divides it.
fn readable(key: &str, value: &str) -> Option<String> {
    let number = value.parse::<i64>().ok().filter(|number| *number > 0)?;
    let (number, units) = match key.rsplit('.').next()? {
        _ if matches!(number, INT_MAX | i64::MAX) => return Some("no limit".to_owned()),
        "ms" => (number, TIME_UNITS),
        "minutes" => (number * 60_000, TIME_UNITS),
        "hours" => (number * 3_600_000, TIME_UNITS),
        "bytes" => (number, SIZE_UNITS),
        _ => return None,
    };
    let (size, unit) = units.iter().find(|(size, _)| number % size == 0)?;
    Some(match (number / size, *unit) {
        (1, "days") => "1 day".to_owned(),
        (count, unit) => format!("{count} {unit}"),
    })
}

fn range(property: &Property) -> String {
    match property.kind {
        Kind::Boolean | Kind::Text => String::new(),
        Kind::Secret => "secret".to_owned(),
        Kind::Int { min, max } | Kind::Long { min, max } => match max {
            i64::MAX => format!("≥{min}"),
            INT_MAX => format!("{min}…int32"),
            _ => format!("{min}…{max}"),
        },
        Kind::Double { min, max } => format!("{min}…{max}"),
        Kind::Form(form) => form.to_owned(),
        Kind::List([]) => "list".to_owned(),
        Kind::List(words) => format!("list of {}", code_list(words.iter().copied())),
        Kind::Choice(words) => code_list(words.iter().copied()),
    }
}

fn code_list<'a>(words: impl Iterator<Item = &'a str>) -> String {
    Vec::from_iter(words.map(|word| format!("`{word}`"))).join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "add the setting new.feature.enable to SECTIONS")]
    fn a_setting_without_a_section_is_an_error() {
        section_of("new.feature.enable");
    }
}
