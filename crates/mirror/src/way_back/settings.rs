//! Compares a topic's settings in this cluster with those in Kafka.

use std::collections::BTreeSet;

use crate::settings::{Configs, OLD_TIMESTAMP_LIMIT};

const TIMESTAMP_TYPE: &str = "message.timestamp.type";
const CLEANUP_POLICY: &str = "cleanup.policy";
const PAST_LIMIT: &str = "message.timestamp.before.max.ms";
const UNLIMITED: &str = "9223372036854775807";

/// The settings whose lower values keep or accept less. A negative value means no limit.
const LIMITS: [&str; 6] = [
    "retention.ms",
    "retention.bytes",
    "delete.retention.ms",
    "min.compaction.lag.ms",
    "max.message.bytes",
    "message.timestamp.after.max.ms",
];
/// The other settings that an application notices, and that every Kafka has.
const BEHAVIOUR: [&str; 5] = [
    CLEANUP_POLICY,
    "compression.type",
    "max.compaction.lag.ms",
    "min.cleanable.dirty.ratio",
    "segment.ms",
];

/// A setting, with the value that it should have in Kafka.
pub type Change = (&'static str, String);

/// Returns the keys that the functions below need.
pub fn keys() -> impl Iterator<Item = &'static str> {
    let others = [TIMESTAMP_TYPE, PAST_LIMIT, OLD_TIMESTAMP_LIMIT, "retention.groups"];
    LIMITS.into_iter().chain(BEHAVIOUR).chain(others)
}

/// Returns the settings with which to create a topic in Kafka. `known` has those of any topic
/// there, because an older Kafka lacks some keys.
#[must_use]
pub fn for_new_topic(own: &Configs, known: Option<&Configs>) -> Vec<Change> {
    let is_known = |key: &&str| known.is_none_or(|known| known.contains_key(*key));
    let keys = LIMITS.into_iter().chain(BEHAVIOUR).filter(is_known);
    let mut settings = Vec::from_iter(keys.filter_map(|key| Some((key, own.get(key)?.clone()))));
    settings.push((TIMESTAMP_TYPE, "CreateTime".to_owned()));
    settings
}

/// Returns what must change before the first write, or Kafka would replace the records'
/// timestamps, or refuse them once the copy is behind.
#[must_use]
pub fn required_changes(kafka: &Configs) -> Vec<Change> {
    let required =
        [(TIMESTAMP_TYPE, "CreateTime"), (PAST_LIMIT, UNLIMITED), (OLD_TIMESTAMP_LIMIT, UNLIMITED)];
    let required = required.into_iter();
    let wrong = required.filter(|(key, value)| kafka.get(*key).is_some_and(|set| set != value));
    wrong.map(|(key, value)| (key, value.to_owned())).collect()
}

/// Returns the settings with which Kafka deletes or refuses records that this cluster keeps.
#[must_use]
pub fn keeping_less(own: &Configs, kafka: &Configs) -> Vec<Change> {
    let limit = |value: &str| value.parse::<u64>().unwrap_or(u64::MAX);
    let mut changes = differing(own, kafka);
    changes.retain(|(key, value)| match *key {
        CLEANUP_POLICY => !policies(&kafka[*key]).is_subset(&policies(value)),
        key => LIMITS.contains(&key) && limit(&kafka[key]) < limit(value),
    });
    changes
}

/// Returns the settings that applications would find changed in Kafka, with this cluster's values.
#[must_use]
pub fn differing(own: &Configs, kafka: &Configs) -> Vec<Change> {
    let keys = LIMITS.into_iter().chain(BEHAVIOUR).chain([TIMESTAMP_TYPE, PAST_LIMIT]);
    let differs = |key| {
        let value = own.get(key)?;
        (policies(value) != policies(kafka.get(key)?)).then(|| (key, value.clone()))
    };
    keys.filter_map(differs).collect()
}

/// Returns whether retention can delete a topic's records.
#[must_use]
pub fn has_limited_retention(own: &Configs) -> bool {
    let is_limited = |key| own.get(key).is_some_and(|value: &String| !value.starts_with('-'));
    own.get(CLEANUP_POLICY).is_some_and(|policy| policies(policy).contains("delete"))
        && (is_limited("retention.ms") || is_limited("retention.bytes"))
}

fn policies(list: &str) -> BTreeSet<&str> {
    list.split(',').map(str::trim).filter(|policy| !policy.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn configs(key: &str, value: &str) -> Configs {
        [(key.to_owned(), value.to_owned())].into()
    }

    #[test]
    fn only_a_setting_that_deletes_or_refuses_more_keeps_less() {
        for (key, own, kafka, keeps_less, differs) in [
            ("retention.ms", "-1", "5", true, true),
            ("retention.ms", "5", "-1", false, true),
            ("retention.bytes", "10", "9", true, true),
            ("max.message.bytes", "10", "10", false, false),
            ("segment.ms", "10", "9", false, true),
            (CLEANUP_POLICY, "compact", "delete", true, true),
            (CLEANUP_POLICY, "compact,delete", "compact", false, true),
            (CLEANUP_POLICY, "compact,delete", "delete, compact", false, false),
        ] {
            let own = configs(key, own);
            let kafka = configs(key, kafka);
            let found = (keeping_less(&own, &kafka).len(), differing(&own, &kafka).len());
            assert_eq!(found, (keeps_less.into(), differs.into()), "{own:?} {kafka:?}");
        }
    }

    #[test]
    fn kafka_must_keep_and_accept_every_past_timestamp() {
        for (key, value, required) in [
            (TIMESTAMP_TYPE, "LogAppendTime", Some("CreateTime")),
            (TIMESTAMP_TYPE, "CreateTime", None),
            (PAST_LIMIT, "60000", Some(UNLIMITED)),
            (PAST_LIMIT, UNLIMITED, None),
            (OLD_TIMESTAMP_LIMIT, "60000", Some(UNLIMITED)),
        ] {
            let expected = Vec::from_iter(required.map(|value| (key, value.to_owned())));
            assert_eq!(required_changes(&configs(key, value)), expected);
        }
    }

    #[test]
    fn a_new_topic_gets_only_keys_that_kafka_has_and_keeps_its_timestamps() {
        let mut own = configs(TIMESTAMP_TYPE, "LogAppendTime");
        own.extend(configs("retention.ms", "5"));
        own.extend(configs("message.timestamp.after.max.ms", "7"));
        let expected =
            [("retention.ms", "5".to_owned()), (TIMESTAMP_TYPE, "CreateTime".to_owned())];
        assert_eq!(for_new_topic(&own, Some(&configs("retention.ms", "1"))), expected);
    }
}
