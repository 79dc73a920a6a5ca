//! Derives topic defaults from the broker settings that are their synonyms.

use tidelog_metadata::broker_defaults::BrokerDefaults;
use tidelog_types::{
    deletion_settings::{DELETION_SETTINGS, keeps_all, keeps_most},
    topic_settings::{Support, TopicSettings},
};

use crate::config::NodeSettings;

/// A broker setting that supplies the default of a topic setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Synonym {
    /// The key of the broker setting.
    pub key: &'static str,
    /// The factor from the broker setting's unit to the topic setting's. It is 1 if the units are
    /// equal or the setting isn't numeric.
    factor: i64,
}

const fn same(key: &'static str) -> Synonym {
    Synonym { key, factor: 1 }
}

const fn minutes(key: &'static str) -> Synonym {
    Synonym { key, factor: 60_000 }
}

const fn hours(key: &'static str) -> Synonym {
    Synonym { key, factor: 3_600_000 }
}

/// The topic settings whose defaults come from broker settings. The first synonym that is set
/// explicitly wins.
const SYNONYMS: &[(&str, &[Synonym])] = &[
    ("cleanup.policy", &[same("log.cleanup.policy")]),
    ("compression.gzip.level", &[same("compression.gzip.level")]),
    ("compression.lz4.level", &[same("compression.lz4.level")]),
    ("compression.type", &[same("compression.type")]),
    ("compression.zstd.level", &[same("compression.zstd.level")]),
    ("delete.retention.ms", &[same("log.cleaner.delete.retention.ms")]),
    ("file.delete.delay.ms", &[same("log.segment.delete.delay.ms")]),
    ("flush.messages", &[same("log.flush.interval.messages")]),
    ("flush.ms", &[same("log.flush.interval.ms")]),
    ("index.interval.bytes", &[same("log.index.interval.bytes")]),
    ("local.retention.bytes", &[same("log.local.retention.bytes")]),
    ("local.retention.ms", &[same("log.local.retention.ms")]),
    ("max.compaction.lag.ms", &[same("log.cleaner.max.compaction.lag.ms")]),
    ("max.decompressed.message.bytes", &[same("max.decompressed.message.bytes")]),
    ("max.message.bytes", &[same("message.max.bytes")]),
    ("message.timestamp.after.max.ms", &[same("log.message.timestamp.after.max.ms")]),
    ("message.timestamp.before.max.ms", &[same("log.message.timestamp.before.max.ms")]),
    ("message.timestamp.type", &[same("log.message.timestamp.type")]),
    ("min.cleanable.dirty.ratio", &[same("log.cleaner.min.cleanable.ratio")]),
    ("min.compaction.lag.ms", &[same("log.cleaner.min.compaction.lag.ms")]),
    ("min.insync.replicas", &[same("min.insync.replicas")]),
    ("retention.bytes", &[same("log.retention.bytes")]),
    (
        "retention.ms",
        &[same("log.retention.ms"), minutes("log.retention.minutes"), hours("log.retention.hours")],
    ),
    ("segment.bytes", &[same("log.segment.bytes")]),
    ("segment.jitter.ms", &[same("log.roll.jitter.ms"), hours("log.roll.jitter.hours")]),
    ("segment.ms", &[same("log.roll.ms"), hours("log.roll.hours")]),
];

/// Returns the broker synonyms of a topic setting, highest precedence first. Empty if its default
/// is a constant.
#[must_use]
pub fn broker_synonyms(topic_key: &str) -> &'static [Synonym] {
    let found = SYNONYMS.iter().find(|(key, _)| *key == topic_key);
    found.map_or(&[], |(_, synonyms)| synonyms)
}

/// Returns the settings of a topic without overrides.
#[must_use]
pub fn topic_defaults(settings: &NodeSettings) -> TopicSettings {
    let mut defaults = TopicSettings::default();
    for (key, synonyms) in SYNONYMS {
        let explicit = synonyms.iter().find(|synonym| settings.is_explicit(synonym.key));
        let Some(synonym) = explicit else { continue };
        let value =
            settings.get(synonym.key).expect("a topic config's synonym must be a node setting");
        let taken = defaults.set(key, &synonym.in_topic_units(&value));
        assert!(
            taken.is_ok(),
            "{value:?} is not a valid default for topic setting {key}: {taken:?}"
        );
    }
    defaults
}

/// Returns the keys of all broker settings that are defaults of topics.
pub(crate) fn broker_keys() -> impl Iterator<Item = &'static str> {
    SYNONYMS.iter().flat_map(|(_, synonyms)| *synonyms).map(|synonym| synonym.key)
}

/// Returns the defaults that delete records, by the broker keys that take precedence.
pub(crate) fn deletion_defaults(settings: &NodeSettings) -> Vec<(String, String)> {
    let defaults = topic_defaults(settings);
    let pair = |key| Some((broker_synonyms(key).first()?.key.into(), defaults.normalized(key)?));
    DELETION_SETTINGS.iter().filter_map(|(key, _)| pair(*key)).collect()
}

/// Describes a default of a mirror's or a restore's source, if a broker here has another one.
pub(crate) fn describe_other_default(
    here: &BrokerDefaults,
    key: &str,
    value: &str,
) -> Option<String> {
    let has_effect = matches!(TopicSettings::support(key), Some(Support::Honoured));
    let broker_key = broker_synonyms(key).first().filter(|_| has_effect)?.key;
    let own = here.other_than(key, value)?;
    let value = value.replace(' ', "");
    let command = format!("`tidelog config set {broker_key}={value}`");
    let deletes_more =
        keeps_all(key).is_some() && keeps_most(&own, &value) != keeps_most(&value, &value);
    let advice = match deletes_more {
        true => format!("{command} sets it here, but can DELETE records of other topics"),
        false => format!("Run {command}"),
    };
    Some(format!(
        "The default {key} is {own} in this cluster, and {value} at the source. {advice}. Until \
         then, the copied topics rely on their own setting, which tools such as Terraform remove"
    ))
}

impl Synonym {
    /// Converts the broker setting's value to the topic setting's unit. Negative values mean the
    /// same in every unit.
    fn in_topic_units(self, value: &str) -> String {
        match value.parse::<i64>() {
            Ok(number) if number > 0 => number.saturating_mul(self.factor).to_string(),
            Ok(_) | Err(_) => value.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::BrokerSettings;

    #[test]
    fn a_brokers_setting_is_the_default_of_its_topics() {
        let mut settings = NodeSettings::default();
        assert_eq!(topic_defaults(&settings), TopicSettings::default());
        settings.set("message.max.bytes", "1000").expect("valid");
        assert_eq!(topic_defaults(&settings).max_message_bytes, 1000);
    }

    #[test]
    fn the_first_synonym_that_is_set_wins_in_its_own_unit() {
        for (set, retention_ms) in [
            (&[][..], 604_800_000),
            (&[("log.retention.hours", "2")], 7_200_000),
            (&[("log.retention.hours", "2"), ("log.retention.minutes", "3")], 180_000),
            (&[("log.retention.ms", "7"), ("log.retention.minutes", "3")], 7),
            (&[("log.retention.hours", "-1")], -1),
        ] {
            let mut settings = NodeSettings::default();
            set.iter().for_each(|(key, value)| settings.set(key, value).expect("valid"));
            assert_eq!(topic_defaults(&settings).retention_ms, retention_ms, "{set:?}");
        }
    }

    #[test]
    fn a_default_that_deletes_more_is_not_recommended() {
        let brokers = [(tidelog_types::BrokerId(1), Some(TopicSettings::default()))].into();
        let here = BrokerDefaults { brokers, ..BrokerDefaults::default() };
        for (key, value, is_recommended) in [
            ("retention.ms", "604800000", None),
            ("retention.ms", "-1", Some(true)),
            ("retention.ms", "5", Some(false)),
            ("cleanup.policy", "compact", Some(false)),
            ("max.message.bytes", "5", Some(true)),
            ("flush.ms", "5", None),
        ] {
            let text = describe_other_default(&here, key, value);
            assert_eq!(text.map(|it| it.contains("Run `")), is_recommended, "{key}={value}");
        }
    }

    #[test]
    fn a_synonym_has_the_bounds_and_the_default_of_its_setting() {
        for (key, synonyms) in SYNONYMS {
            let topic = TopicSettings::property(key).expect("a topic's setting");
            for synonym in *synonyms {
                let broker = BrokerSettings::PROPERTIES.iter().find(|p| p.key == synonym.key);
                let broker = broker.expect("a broker's setting");
                assert_eq!(synonym.in_topic_units(broker.default), topic.default, "{synonym:?}");
                assert!(broker.dynamic, "{synonym:?} changes with its topics at run time");
                if synonym.factor == 1 {
                    assert_eq!(broker.kind, topic.kind, "{synonym:?}");
                }
            }
        }
    }
}
