//! Reduces any response to what authorization decides: error codes, names, topic ids, authorized
//! operations, and which data is present.
//!
//! It reads the response's `Debug` output, so that a scenario can't overlook a field. Lists are
//! sorted, and zero error codes and unset fields are omitted.

use std::{collections::BTreeMap, fmt::Debug};

use uuid::Uuid;

const NAMES: [&str; 8] =
    ["name", "topic", "topic_name", "group_id", "transactional_id", "key", "resource_name", "user"];
/// Numbers that are -1 in a refusal. Their values differ between clusters.
const DATA: [&str; 10] = [
    "base_offset",
    "committed_offset",
    "end_offset",
    "high_watermark",
    "leader_id",
    "low_watermark",
    "node_id",
    "num_partitions",
    "offset",
    "producer_id",
];
/// Lists whose entries differ between Kafka and Tidelog. Only their presence counts.
const OPAQUE: [&str; 6] =
    ["api_keys", "brokers", "configs", "current_voters", "nodes", "resources"];
/// Fields that depend on a cluster's features and topology.
const IGNORED: [&str; 4] =
    ["current_leader", "diverging_epoch", "finalized_features", "supported_features"];

/// Summarizes a response. A known topic id is written as `#` and the topic's name.
pub fn summarize(response: &impl Debug, topic_names: &BTreeMap<Uuid, String>) -> String {
    let text = format!("{response:#?}");
    let mut lines = text.lines().skip(1).map(|line| line.trim().trim_end_matches(','));
    let mut summary = parts(&mut lines, "", topic_names).join(" ");
    // Error messages are not compared, but a topic name that only they contain is.
    for name in topic_names.values().filter(|name| text.contains(name.as_str())) {
        let name = without_number(name);
        let is_shown = summary.split([' ', '[', ']', ';']).any(|word| word == name);
        if !is_shown {
            summary += &format!(" reveals:{name}");
        }
    }
    summary
}

/// Summarizes the lines up to the bracket that closes the value of the field `parent`.
fn parts<'a>(
    lines: &mut impl Iterator<Item = &'a str>,
    parent: &str,
    topic_names: &BTreeMap<Uuid, String>,
) -> Vec<String> {
    let mut parts_so_far = Vec::new();
    while let Some(line) = lines.next().filter(|line| !matches!(*line, "}" | "]" | ")")) {
        let (field, value) = match line.split_once(": ") {
            Some(pair) if !line.starts_with('"') => pair,
            _ => (parent, line),
        };
        let part = match value.chars().last() {
            Some('{') => parts(lines, "", topic_names).join(" "),
            Some('(') => parts(lines, field, topic_names).join(" "),
            Some('[') => list(field, parts(lines, "", topic_names)),
            _ => scalar(field, value, topic_names).unwrap_or_default(),
        };
        if !part.is_empty() && !IGNORED.contains(&field) {
            parts_so_far.push(part);
        }
    }
    parts_so_far
}

fn list(field: &str, mut entries: Vec<String>) -> String {
    entries.sort();
    match entries.is_empty() {
        _ if OPAQUE.contains(&field) => field.to_owned(),
        true => String::new(),
        false => format!("[{}]", entries.join("; ")),
    }
}

fn scalar(field: &str, value: &str, topic_names: &BTreeMap<Uuid, String>) -> Option<String> {
    match field {
        "error_code" | "partition_error_code" if value != "0" => Some(value.to_owned()),
        "topic_config_error_code" if value != "0" => Some(format!("configs:{value}")),
        "topic_id" => Some(format!("#{}", without_number(topic_names.get(&value.parse().ok()?)?))),
        "records" if value.len() > "b\"\"".len() + 1 => Some(field.to_owned()),
        _ if field.ends_with("authorized_operations") => {
            let operations = value.parse::<i32>().ok().filter(|it| *it != i32::MIN)?;
            Some(format!("operations:{operations:#x}"))
        }
        _ if NAMES.contains(&field) => {
            Some(without_number(value.strip_prefix('"')?.strip_suffix('"')?).to_owned())
        }
        _ if DATA.contains(&field) && !value.starts_with('-') => Some(field.to_owned()),
        _ => None,
    }
}

/// Removes the number that makes a new topic's name unique.
fn without_number(name: &str) -> &str {
    name.trim_end_matches(|letter: char| letter.is_ascii_digit())
}
