//! The preview of a change of settings: old and new values, and warnings about lost records.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::Hash,
    time::Duration,
};

use serde::{Serialize, Serializer};
use tidelog_types::retention_hold::{RETENTION_GROUPS, group_ids};

use super::{
    settings::{Change, Level, Origin, Settings, unit_ms},
    units::exact_words,
};
use crate::{
    advice::{Advice, ConnectionFlags},
    text,
};

/// The keys that limit the age of records, for a topic and for a broker, in order of precedence.
const RETENTION_TIME: [&str; 4] =
    ["retention.ms", "log.retention.ms", "log.retention.minutes", "log.retention.hours"];
const RETENTION_BYTES: [&str; 2] = ["retention.bytes", "log.retention.bytes"];
const CLEANUP_POLICY: [&str; 2] = ["cleanup.policy", "log.cleanup.policy"];
const HOLD_CAPS: [&str; 2] = ["retention.groups.max.ms", "retention.groups.max.factor"];
const UNCLEAN_ELECTION: &str = "unclean.leader.election.enable";
pub(crate) const IS_TIERED: &str = "remote.storage.enable";
const NOT_ON_ALL_DISKS: &str = "the records that are only in the remote store \
     will be deleted, and so will those that any replica has removed from its disk";
const UNLIMITED: i64 = i64::MAX;

/// A preview for several topics or nodes. Those with the same row or warning share it.
#[derive(Debug, Clone, Default)]
pub struct Preview {
    /// `topic` or `node`.
    pub kind: &'static str,
    /// The names for each row.
    pub rows: BTreeMap<Row, Vec<String>>,
    /// Each warning and its names, by the warning's text.
    warnings: BTreeMap<String, (Advice, Vec<String>)>,
}

/// A key with its old and its new value, each with its origin: `172800000 (topic)`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct Row {
    pub key: String,
    pub old: String,
    pub new: String,
    /// The same with times and sizes in words: `2 days (topic)`.
    pub old_readable: String,
    pub new_readable: String,
}

/// The effective values of a topic or a broker, by key.
type Values<'a> = BTreeMap<&'a str, Level>;

impl Preview {
    pub fn new(kind: &'static str) -> Preview {
        Preview { kind, rows: BTreeMap::new(), warnings: BTreeMap::new() }
    }

    /// Adds what changes for one topic or node if `changes` are stored at `origin`.
    pub fn add_changes(
        &mut self,
        name: &str,
        settings: &Settings,
        changes: &[Change],
        origin: Origin,
    ) {
        let before: Values<'_> =
            settings.iter().map(|(key, setting)| (key.as_str(), setting.current.clone())).collect();
        let mut after = before.clone();
        for change in changes {
            let new = match settings.get(&change.key) {
                Some(setting) => setting.after(change, origin),
                None if change.value.is_some() => Level { origin, value: change.value.clone() },
                None => Level { origin: Origin::Default, value: None },
            };
            let old = before.get(change.key.as_str());
            let unknown = || ["unknown", "unknown"].map(str::to_owned);
            let [old, old_readable] = old.map_or_else(unknown, |old| show(change, old));
            let [shown, new_readable] = show(change, &new);
            let row = Row { key: change.key.clone(), old, new: shown, old_readable, new_readable };
            self.rows.entry(row).or_default().push(name.to_owned());
            after.insert(&change.key, new);
        }
        for warning in warnings(&before, &after) {
            self.warn(name, warning);
        }
    }

    /// Adds a number that is not a setting.
    pub fn add_row(&mut self, name: &str, key: &str, old: i32, new: i32) {
        let [old, old_readable, new, new_readable] = [old, old, new, new].map(|it| it.to_string());
        let row = Row { key: key.to_owned(), old, new, old_readable, new_readable };
        self.rows.entry(row).or_default().push(name.to_owned());
    }

    pub fn warn(&mut self, name: &str, warning: impl Into<Advice>) {
        let warning = warning.into();
        let (_, names) = self.warnings.entry(warning.to_string()).or_insert((warning, Vec::new()));
        names.push(name.to_owned());
    }

    /// Returns each warning with its names.
    pub fn warnings(&self) -> impl Iterator<Item = (&Advice, &[String])> {
        self.warnings.values().map(|(warning, names)| (warning, &names[..]))
    }

    /// Returns what must still hold when the change is applied. The numbers of records in a warning
    /// change while a topic is written.
    pub fn promise(&self) -> impl Hash + Eq + use<> {
        let warnings = self.warnings.keys().map(|text| text.replace(char::is_numeric, ""));
        (self.rows.clone(), BTreeSet::from_iter(warnings))
    }

    /// Gives the warnings' commands the flags with which they reach the cluster.
    #[must_use]
    pub fn with_flags(mut self, flags: &ConnectionFlags) -> Preview {
        for (warning, _) in self.warnings.values_mut() {
            *warning = std::mem::take(warning).with_flags(flags);
        }
        self
    }
}

/// Writes the `changes`, each with its `topics` or `nodes`, and the `warnings`.
impl Serialize for Preview {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct Keys<'a> {
            changes: Vec<NamedRow<'a>>,
            warnings: Vec<&'a Advice>,
        }
        #[derive(Serialize)]
        struct NamedRow<'a> {
            #[serde(flatten)]
            row: &'a Row,
            #[serde(flatten)]
            names: BTreeMap<String, &'a Vec<String>>,
        }
        let rows = self.rows.iter();
        let changes = rows.map(|(row, names)| NamedRow {
            row,
            names: [(format!("{}s", self.kind), names)].into(),
        });
        let warnings = self.warnings().map(|(warning, _)| warning);
        Keys { changes: changes.collect(), warnings: warnings.collect() }.serialize(serializer)
    }
}

/// Formats a value with its origin: as it is stored, and in words.
fn show(change: &Change, level: &Level) -> [String; 2] {
    let stored = level.show(change.is_secret);
    let words = exact_words(&change.key, &stored);
    [stored, words].map(|value| format!("{value} ({})", level.origin.name()))
}

/// Returns the ways in which the new values lose records that the old ones keep.
fn warnings(before: &Values<'_>, after: &Values<'_>) -> Vec<String> {
    let is_new = |has: &dyn Fn(&Values<'_>) -> bool| has(after) && !has(before);
    let mut warnings = Vec::new();
    if is_new(&|values| has_policy(values, "delete")) {
        warnings.push("retention will delete old records, even the last one of a key".to_owned());
    }
    if is_new(&|values| has_policy(values, "compact")) {
        let text = "compaction will delete all but the last record of each key, and records \
                    without a key will be rejected";
        warnings.push(text.to_owned());
    }
    if is_new(&|values| has_word(values, UNCLEAN_ELECTION, "true")) {
        warnings.push("an unclean election can lose acknowledged records".to_owned());
    }
    if is_new(&|values| !has_word(values, IS_TIERED, "true")) {
        warnings.push(NOT_ON_ALL_DISKS.to_owned());
        let named = after.get(RETENTION_GROUPS).and_then(|level| level.value.as_deref());
        for group in group_ids(named.unwrap_or("")).map(text::printable) {
            warnings.push(format!(
                "turning tiering off doesn't wait for group {group} of retention.groups, which \
                 loses the deleted records that it has not read"
            ));
        }
    }
    // Only `delete` applies retention. An unreported policy may be that one.
    if has_policy(after, "delete") || !has_policy(after, "compact") {
        warnings.extend(hold_warning(before, after));
        warnings.extend(retention_warning(before, after, &RETENTION_TIME, |ms| {
            let age = humantime::format_duration(Duration::from_millis(ms)).to_string();
            let age =
                age.replace("year", " year").replace("month", " month").replace("day", " day");
            format!("records older than {age} will be deleted")
        }));
        warnings.extend(retention_warning(before, after, &RETENTION_BYTES, |bytes| {
            format!(
                "the oldest records beyond {} per partition will be deleted",
                text::bytes(bytes)
            )
        }));
    }
    warnings
}

/// Names the groups for which retention waits less long, or no longer.
fn hold_warning(before: &Values<'_>, after: &Values<'_>) -> Option<String> {
    let [old, new] = [before, after].map(|it| it.get(RETENTION_GROUPS)?.value.as_deref());
    let is_cap_lower = HOLD_CAPS.iter().any(|key| limit(after, &[key]) < limit(before, &[key]));
    let stays = |id: &str| !is_cap_lower && group_ids(new.unwrap_or("")).any(|it| it == id);
    let ids = Vec::from_iter(group_ids(old?).filter(|id| !stays(id))).join(", ");
    let ids = text::printable(&ids);
    (!ids.is_empty()).then(|| format!("retention may delete records that it holds for {ids}"))
}

fn retention_warning(
    before: &Values<'_>,
    after: &Values<'_>,
    keys: &[&str],
    consequence: impl Fn(u64) -> String,
) -> Option<String> {
    if keys.iter().all(|key| before.get(key) == after.get(key)) {
        return None;
    }
    let Some(new) = limit(after, keys) else {
        return Some("if the inherited retention is shorter, records will be deleted".to_owned());
    };
    let is_shorter = new < limit(before, keys).unwrap_or(UNLIMITED);
    is_shorter.then(|| format!("shorter retention: {}", consequence(new.unsigned_abs())))
}

/// Returns the limit that the first key that is set gives, or else the default.
fn limit(values: &Values<'_>, keys: &[&str]) -> Option<i64> {
    let numbers = keys.iter().filter_map(|key| {
        let level = values.get(key)?;
        let number = level.number()?;
        let limit = if number < 0 { UNLIMITED } else { number.saturating_mul(unit_ms(key)) };
        Some((level.origin == Origin::Default, limit))
    });
    numbers.min_by_key(|(is_default, _)| *is_default).map(|(_, limit)| limit)
}

fn has_policy(values: &Values<'_>, policy: &str) -> bool {
    CLEANUP_POLICY.iter().any(|key| has_word(values, key, policy))
}

fn has_word(values: &Values<'_>, key: &str, word: &str) -> bool {
    let value = values.get(key).and_then(|level| level.value.as_deref());
    value.is_some_and(|value| value.split(',').any(|it| it.trim().eq_ignore_ascii_case(word)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::settings::setting;

    fn preview(settings: &[(&str, &[(Origin, &str)])], change: Change, origin: Origin) -> Preview {
        let settings = settings.iter().map(|(key, levels)| ((*key).to_owned(), setting(levels)));
        let mut preview = Preview::new("topic");
        preview.add_changes("t", &settings.collect(), &[change], origin);
        preview
    }

    #[track_caller]
    fn assert_warns(preview: &Preview, expected: Option<&str>) {
        let warnings: Vec<&String> = preview.warnings.keys().collect();
        assert_eq!(warnings.len(), usize::from(expected.is_some()), "{preview:?}");
        assert!(expected.is_none_or(|text| warnings[0].contains(text)), "{preview:?}");
    }

    #[test]
    fn only_a_change_that_can_lose_records_has_a_warning() {
        use Origin::{Default, Topic};
        for (policy, change, expected) in [
            ("delete", Change::set("retention.ms", "3600000"), Some("older than 1h will")),
            ("delete", Change::set("retention.ms", "7200000"), None),
            ("delete", Change::set("retention.ms", "-1"), None),
            ("delete", Change::unset("retention.ms"), Some("older than 1m will")),
            ("compact", Change::set("retention.ms", "3600000"), None),
            ("delete", Change::set("retention.bytes", "1024"), Some("beyond 1.0 KiB per")),
            ("compact", Change::set("cleanup.policy", "compact, delete"), Some("retention will")),
            ("delete", Change::set("cleanup.policy", "compact"), Some("compaction will")),
            ("compact,delete", Change::set("cleanup.policy", "compact"), None),
            ("delete", Change::set(UNCLEAN_ELECTION, "TRUE"), Some("an unclean election")),
        ] {
            let settings = [
                ("cleanup.policy", &[(Topic, policy)][..]),
                ("retention.ms", &[(Topic, "7200000"), (Default, "60000")]),
                ("retention.bytes", &[(Default, "-1")]),
            ];
            assert_warns(&preview(&settings, change, Topic), expected);
        }
    }

    #[test]
    fn only_disabling_tiering_deletes_remote_records() {
        use Origin::{Default, Topic};
        for (old, change, expected) in [
            ("true", Change::set(IS_TIERED, "false"), Some("only in the remote store")),
            ("true", Change::unset(IS_TIERED), Some("only in the remote store")),
            ("true", Change::set("local.retention.ms", "1"), None),
            ("false", Change::set(IS_TIERED, "true"), None),
        ] {
            let settings = [(IS_TIERED, &[(Topic, old), (Default, "false")][..])];
            assert_warns(&preview(&settings, change, Topic), expected);
        }
    }

    #[test]
    fn disabling_tiering_names_the_groups_that_may_lose_records() {
        let settings = [
            (IS_TIERED, &[(Origin::Topic, "true")][..]),
            (RETENTION_GROUPS, &[(Origin::Topic, "billing")]),
        ];
        let preview = preview(&settings, Change::set(IS_TIERED, "false"), Origin::Topic);
        assert!(preview.warnings.keys().any(|text| text.contains("group billing")), "{preview:?}");
    }

    #[test]
    fn a_brokers_retention_is_that_of_the_first_unit_that_is_set() {
        use Origin::{Cluster, Default, Static};
        let settings = [
            ("log.retention.ms", &[(Default, "60000")][..]),
            ("log.retention.minutes", &[(Static, "120")]),
            ("log.retention.hours", &[(Default, "1")]),
        ];
        for (change, expected) in [
            (Change::set("log.retention.ms", "3600000"), Some("older than 1h will")),
            (Change::set("log.retention.minutes", "121"), None),
            (Change::set("log.retention.hours", "1"), None),
        ] {
            assert_warns(&preview(&settings, change, Cluster), expected);
        }
    }

    #[test]
    fn a_secret_is_hidden_in_the_old_and_the_new_value() {
        let change = Change { is_secret: true, ..Change::set("password", "hunter3") };
        let preview =
            preview(&[("password", &[(Origin::Static, "hunter2")])], change, Origin::Node);
        let json = serde_json::json!(preview).to_string();
        assert!(json.contains(r#""new":"[hidden] (node)""#) && !json.contains("hunter"), "{json}");
        assert!(json.contains(r#""old":"[hidden] (static)""#), "{json}");
    }
}
