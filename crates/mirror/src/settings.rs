//! Decides which settings a mirrored topic stores, so that it keeps what its source keeps.

use std::collections::BTreeMap;

use tidelog_metadata::broker_defaults::BrokerDefaults;
use tidelog_types::{
    TopicSettings,
    deletion_settings::{keeps_all, keeps_most},
};

use crate::source::SourceConfigs;

/// The beginnings of the keys of replication and tiering settings, which stay this cluster's.
const OWN_SETTINGS: [&str; 6] =
    ["min.insync.", "unclean.", "leader.", "follower.", "remote.", "local.retention."];
/// The only limit on timestamps up to Kafka 3.5.
pub const OLD_TIMESTAMP_LIMIT: &str = "message.timestamp.difference.max.ms";
/// The two limits that have replaced it.
const TIMESTAMP_LIMITS: [&str; 2] =
    ["message.timestamp.before.max.ms", "message.timestamp.after.max.ms"];

/// Topic settings by key.
pub type Configs = BTreeMap<String, String>;

/// Returns the settings to store for a topic that has the `stored` ones, or is new. `overrides` are
/// the mirror's own settings.
#[must_use]
pub fn changes(
    here: &BrokerDefaults,
    source: &SourceConfigs,
    overrides: &Configs,
    stored: Option<&BTreeMap<&str, &str>>,
) -> Configs {
    let is_new = stored.is_none();
    let stored = stored.cloned().unwrap_or_default();
    let current = here.controller.with_stored(stored.iter().map(|(key, value)| (*key, *value)));
    let mut changes = Configs::new();
    for (key, mut value) in wanted_settings(&here.controller, &source.values, overrides) {
        let key = key.as_str();
        let source_key = if source.values.contains_key(key) { key } else { OLD_TIMESTAMP_LIMIT };
        let is_default = source.inherited.contains(source_key) && !overrides.contains_key(key);
        let deletes_records = keeps_all(key).is_some();
        // The last cycle before the source dies may reach only a broker that keeps less.
        if is_default && deletes_records && source.lacks_leader && !is_new {
            value = keeps_most(&value, &current.get(key).unwrap_or_default());
        }
        let must_store = if stored.contains_key(key) {
            !current.has_value(key, &value)
        } else if current.remote_storage_enable && value.contains("compact") {
            true // a tiered topic can't follow this default, and the caller must learn that
        } else {
            !is_default || here.must_store(key, &value, is_new)
        };
        if must_store {
            changes.insert(key.to_owned(), value);
        }
    }
    changes
}

/// Returns whether these settings compact a topic.
#[must_use]
pub fn is_compacted(configs: &Configs) -> bool {
    configs.get("cleanup.policy").is_some_and(|policy| policy.contains("compact"))
}

/// Returns whether a setting follows the source.
#[must_use]
pub fn is_copied(key: &str) -> bool {
    !OWN_SETTINGS.iter().any(|prefix| key.starts_with(prefix))
}

/// Returns the settings that a mirrored topic should have: the source's effective values as far as
/// they are valid here, and then the mirror's own as far as they fit.
fn wanted_settings(defaults: &TopicSettings, source: &Configs, overrides: &Configs) -> Configs {
    let mut wanted = Configs::new();
    for (key, mut value) in with_new_timestamp_limits(source) {
        // Without a value, a default would delete records.
        if TopicSettings::check(&key, &value).is_err()
            && let Some(unlimited) = keeps_all(&key)
        {
            value = unlimited.to_owned();
        }
        if is_copied(&key) && TopicSettings::check(&key, &value).is_ok() {
            wanted.insert(key, value);
        }
    }
    let can_be_tiered = !is_compacted(&wanted);
    for (key, value) in overrides {
        let is_for_tiering = key.starts_with("remote.") || key.starts_with("local.retention.");
        if can_be_tiered || !is_for_tiering {
            wanted.insert(key.clone(), value.clone());
        }
    }
    limit_local_retention(defaults, &mut wanted);
    wanted
}

/// Up to Kafka 3.9, the old limit applies wherever a new one is unlimited.
fn with_new_timestamp_limits(source: &Configs) -> Configs {
    let mut configs = source.clone();
    if let Some(old_limit) = source.get(OLD_TIMESTAMP_LIMIT) {
        for key in TIMESTAMP_LIMITS {
            if source.get(key).is_none_or(|limit| limit.parse() == Ok(i64::MAX)) {
                configs.insert(key.to_owned(), old_limit.clone());
            }
        }
    }
    configs
}

/// Local retention can't exceed the total, so there it becomes -2, which means the total.
fn limit_local_retention(defaults: &TopicSettings, wanted: &mut Configs) {
    let pairs = wanted.iter().map(|(key, value)| (key.as_str(), value.as_str()));
    let Ok(settings) = defaults.with_overrides(pairs) else { return };
    let limits = [("ms", settings.local_retention_ms), ("bytes", settings.local_retention_bytes)];
    for (unit, local) in limits {
        let key = format!("retention.{unit}");
        let Some(total) = wanted.get(&key).cloned().or_else(|| defaults.get(&key)) else {
            continue;
        };
        let Ok(total) = total.parse::<i64>() else { continue };
        let is_local_unlimited = local == -1;
        if total >= 0 && (is_local_unlimited || local > total) {
            wanted.insert(format!("local.{key}"), "-2".to_owned());
        }
    }
}

#[cfg(test)]
mod tests {
    use tidelog_types::BrokerId;

    use super::*;

    #[test]
    fn a_topics_own_setting_is_always_stored_and_a_default_if_it_differs() {
        const KEY: &str = "retention.ms";
        let controller = TopicSettings { retention_ms: 7, ..TopicSettings::default() };
        let brokers = [(BrokerId(1), Some(controller.clone()))].into();
        let here = BrokerDefaults { controller, brokers };
        for case @ (value, is_default, lacks_leader, stored, expected) in [
            ("7", false, false, None, Some("7")),
            ("7", false, false, Some("07"), None),
            ("7", true, false, None, None),
            ("30", true, false, None, Some("30")),
            ("7", true, false, Some("30"), Some("7")),
            ("7", true, true, Some("30"), None),
            ("-2", false, false, None, Some("-1")),
        ] {
            let inherited = is_default.then(|| KEY.into()).into_iter().collect();
            let source = SourceConfigs {
                values: [(KEY.into(), value.into())].into(),
                inherited,
                lacks_leader,
                ..SourceConfigs::default()
            };
            let stored = BTreeMap::from_iter(stored.map(|value| (KEY, value)));
            let found = changes(&here, &source, &Configs::new(), Some(&stored));
            assert_eq!(found.get(KEY).map(String::as_str), expected, "{case:?}");
        }
    }

    fn configs(pairs: &[(&str, &str)]) -> Configs {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    fn with_defaults(controller: TopicSettings) -> BrokerDefaults {
        let brokers = [(BrokerId(1), Some(controller.clone()))].into();
        BrokerDefaults { controller, brokers }
    }

    fn inherited(key: &str, value: &str) -> SourceConfigs {
        let values = configs(&[(key, value)]);
        SourceConfigs { values, inherited: [key.to_owned()].into(), ..SourceConfigs::default() }
    }

    #[test]
    fn while_a_leader_is_unknown_only_an_existing_topics_deletion_default_is_held() {
        let here = with_defaults(TopicSettings { retention_ms: 30, ..TopicSettings::default() });
        let none = Configs::new();
        let source = SourceConfigs { lacks_leader: true, ..inherited("retention.ms", "7") };
        assert_eq!(changes(&here, &source, &none, Some(&BTreeMap::new())), none);
        assert_eq!(changes(&here, &source, &none, None), source.values);

        let own = SourceConfigs { inherited: Default::default(), ..source };
        assert_eq!(changes(&here, &own, &none, Some(&BTreeMap::new())), own.values);
        let other = SourceConfigs { lacks_leader: true, ..inherited("max.message.bytes", "7000") };
        assert_eq!(changes(&here, &other, &none, Some(&BTreeMap::new())), other.values);
    }

    #[test]
    fn an_override_is_stored_even_if_it_is_this_clusters_default() {
        let here = with_defaults(TopicSettings { retention_ms: 30, ..TopicSettings::default() });
        let overrides = configs(&[("retention.ms", "30")]);
        assert_eq!(changes(&here, &inherited("retention.ms", "7"), &overrides, None), overrides);
    }

    #[test]
    fn a_tiered_topic_gets_a_default_of_compact_as_a_change() {
        let compacting = TopicSettings::default().with_stored([("cleanup.policy", "compact")]);
        let here = with_defaults(compacting);
        let source = inherited("cleanup.policy", "compact");
        let none = Configs::new();
        assert_eq!(changes(&here, &source, &none, Some(&BTreeMap::new())), none);
        let tiered = BTreeMap::from([("remote.storage.enable", "true")]);
        assert_eq!(changes(&here, &source, &none, Some(&tiered)), source.values);
    }

    #[test]
    fn replication_and_tiering_settings_stay_this_clusters_and_a_compacted_topic_is_not_tiered() {
        let defaults = TopicSettings::default();
        let source = [("min.insync.replicas", "2"), ("unknown", "1"), ("retention.ms", "7")];
        let wanted = wanted_settings(&defaults, &configs(&source), &Configs::new());
        assert_eq!(wanted, configs(&[("retention.ms", "7")]));

        let tiering = [("remote.storage.enable", "true"), ("local.retention.ms", "5")];
        let mut overrides = configs(&tiering);
        overrides.insert("retention.ms".into(), "7".into());
        assert_eq!(wanted_settings(&defaults, &Configs::new(), &overrides), overrides);
        let compacted = configs(&[("cleanup.policy", "compact")]);
        let expected = configs(&[("cleanup.policy", "compact"), ("retention.ms", "7")]);
        assert_eq!(wanted_settings(&defaults, &compacted, &overrides), expected);
    }

    #[test]
    fn the_old_limit_on_timestamps_replaces_only_unlimited_successors() {
        let [before, after] = TIMESTAMP_LIMITS;
        let unlimited = i64::MAX.to_string();
        let expected = configs(&[(OLD_TIMESTAMP_LIMIT, "9"), (before, "9"), (after, "5")]);
        let mut source = configs(&[(OLD_TIMESTAMP_LIMIT, "9"), (after, "5")]);
        assert_eq!(with_new_timestamp_limits(&source), expected);
        source.insert(before.to_owned(), unlimited);
        assert_eq!(with_new_timestamp_limits(&source), expected);
    }

    #[test]
    fn local_retention_never_exceeds_the_total() {
        for (total, local, expected) in [
            ("7", "7", "7"),
            ("7", "8", "-2"),
            ("7", "-1", "-2"),
            ("0", "1", "-2"),
            ("-1", "8", "8"),
        ] {
            for key in ["retention.ms", "retention.bytes"] {
                let local_key = format!("local.{key}");
                let mut wanted = configs(&[(key, total), (&local_key, local)]);
                limit_local_retention(&TopicSettings::default(), &mut wanted);
                assert_eq!(wanted, configs(&[(key, total), (&local_key, expected)]));
            }
        }
    }
}
