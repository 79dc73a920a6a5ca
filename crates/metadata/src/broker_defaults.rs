//! Decides which of its source's defaults a mirrored or restored topic gets as its own settings.

use std::collections::{BTreeMap, BTreeSet};

use tidelog_types::{
    BrokerId, TopicSettings,
    deletion_settings::{CLEANUP_POLICY, DELETION_SETTINGS, keeps_all, keeps_most},
};

use crate::{
    MetadataImage, MetadataRecord, record::ConfigResource, upgrade::has_only_controller_defaults,
};

/// The defaults for topics on a cluster's nodes. Each node has its own file, so they may differ.
#[derive(Debug, Clone, Default)]
pub struct BrokerDefaults {
    /// The active controller's defaults, with which it validates a topic's settings.
    pub controller: TopicSettings,
    /// The defaults of each node that may have replicas, or `None` if it has not responded.
    pub brokers: BTreeMap<BrokerId, Option<TopicSettings>>,
}

impl BrokerDefaults {
    /// Returns a broker's default that differs from a valid `value`.
    #[must_use]
    pub fn other_than(&self, key: &str, value: &str) -> Option<String> {
        let wanted = self.controller.with_overrides([(key, value)]).ok()?.normalized(key)?;
        self.brokers.values().flatten().filter_map(|it| it.normalized(key)).find(|it| *it != wanted)
    }

    /// Returns whether a topic needs `value` as its own setting. A broker that has not responded
    /// counts only for a new topic, or every restart would add settings to all mirrored ones.
    #[must_use]
    pub fn must_store(&self, key: &str, value: &str, is_new_topic: bool) -> bool {
        let has_unknown = self.brokers.values().any(Option::is_none);
        !self.controller.has_value(key, value)
            || self.other_than(key, value).is_some()
            || (has_unknown && is_new_topic && keeps_all(key).is_some())
    }

    /// Returns the defaults that a restore point stores: those that keep most as settings of all
    /// brokers, and those of a topic's leaders as the topic's own if they are different.
    #[must_use]
    pub fn to_point_records(&self, image: &MetadataImage) -> Vec<MetadataRecord> {
        let mut records = Vec::new();
        for (key, all) in DELETION_SETTINGS {
            let record = |resource, value: String| {
                assert!(TopicSettings::check(key, &value).is_ok(), "{key}={value} is invalid");
                MetadataRecord::Config { resource, key: key.to_owned(), value: Some(value) }
            };
            let shared = self.keeping_most(key, self.brokers.keys()).unwrap_or(all.to_owned());
            if self.other_than(key, &shared).is_some() {
                records.extend(image.topics().iter().filter_map(|topic| {
                    let leaders = topic.partitions().map(|(_, state)| state.leader);
                    let leaders = leaders.collect::<Option<BTreeSet<_>>>()?;
                    let value = self.keeping_most(key, leaders.iter())?;
                    let inherits = image.configs().topic(topic.name()).all(|it| it.0 != key);
                    let resource = ConfigResource::Topic(topic.name().to_owned());
                    (inherits && value != shared).then(|| record(resource, value))
                }));
            }
            records.push(record(ConfigResource::Broker(None), shared));
        }
        records
    }

    /// Returns those of a restore point's defaults that restored topics get as their own settings.
    #[must_use]
    pub fn to_restore(&self, mut recorded: BTreeMap<String, String>) -> BTreeMap<String, String> {
        if has_only_controller_defaults(&recorded) {
            // The brokers here may have the old brokers' files, which the point knows nothing of.
            let is_chosen = |key: &str, value: &str| key == CLEANUP_POLICY && value != "delete";
            for (key, value) in recorded.iter_mut().filter(|(key, it)| !is_chosen(key, it)) {
                if let Some(here) = self.keeping_most(key, self.brokers.keys()) {
                    *value = keeps_most(value, &here);
                }
            }
        }
        recorded.retain(|key, value| self.must_store(key, value, true));
        recorded
    }

    fn keeping_most<'a>(
        &self,
        key: &str,
        brokers: impl Iterator<Item = &'a BrokerId>,
    ) -> Option<String> {
        let values = brokers.filter_map(|id| self.brokers.get(id)?.as_ref()?.normalized(key));
        values.reduce(|a, b| keeps_most(&a, &b))
    }
}

#[cfg(test)]
mod tests {
    use tidelog_types::Uuid;

    use super::*;
    use crate::{CreateTopic, test_controller::ControllerTest};

    const KEY: &str = "retention.ms";

    /// Returns brokers with these values of [`KEY`], and a controller with 7.
    fn defaults(brokers: &[Option<i64>]) -> BrokerDefaults {
        let with = |retention_ms| TopicSettings { retention_ms, ..TopicSettings::default() };
        let brokers = (1..).map(BrokerId).zip(brokers.iter().map(|it| it.map(with)));
        BrokerDefaults { controller: with(7), brokers: brokers.collect() }
    }

    #[test]
    fn a_value_is_stored_unless_every_broker_applies_it() {
        for (brokers, expected) in [
            ([Some(7), Some(7)], [false, false]),
            ([Some(7), Some(1)], [true, true]),
            ([Some(7), None], [true, false]),
        ] {
            let found = [true, false].map(|is_new| defaults(&brokers).must_store(KEY, "7", is_new));
            assert_eq!(found, expected, "{brokers:?}");
        }
    }

    #[test]
    fn a_point_has_the_value_of_each_topics_leader_that_keeps_most() {
        let mut test = ControllerTest::with_brokers(2);
        let topic = CreateTopic { num_partitions: 2, ..CreateTopic::with_defaults("t") };
        test.play(test.controller.create_topics(&[topic], false, &mut || Uuid([1; 16])));
        let (all, topic) = (ConfigResource::Broker(None), ConfigResource::Topic("t".into()));
        for (brokers, expected) in [
            ([Some(1), Some(2), Some(1)], &[(&all, "2")][..]),
            ([Some(1), Some(2), Some(3)], &[(&topic, "2"), (&all, "3")]),
            ([None; 3], &[(&all, "-1")]),
        ] {
            let records = defaults(&brokers).to_point_records(&test.image);
            let found = records.iter().filter_map(|record| match record {
                MetadataRecord::Config { resource, key, value } if key == KEY => {
                    Some((resource, value.as_deref()?))
                }
                _ => None,
            });
            assert_eq!(Vec::from_iter(found), expected, "{brokers:?}");
        }
    }

    #[test]
    fn a_controllers_default_in_an_old_point_never_shortens_the_brokers_retention() {
        for (recorded, expected) in [
            (&[(KEY, "7")][..], "30"),
            (&[(KEY, "40")], "40"),
            (&[(KEY, "7"), ("min.compaction.lag.ms", "0")], "7"),
        ] {
            let recorded = recorded.iter().map(|(key, it)| ((*key).into(), (*it).into()));
            let found = defaults(&[Some(30)]).to_restore(recorded.collect());
            assert_eq!(found, [(KEY.into(), expected.into())].into());
        }
    }
}
