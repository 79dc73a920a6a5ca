//! Derives topic defaults from the broker settings that are their synonyms.

use tidelog_types::topic_settings::TopicSettings;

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
