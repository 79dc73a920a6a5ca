//! Settings that were changed while brokers run: what holds for this one now (KIP-226).

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
};

use tidelog_metadata::{MIN_INSYNC, MetadataImage, record::ConfigResource};
use tidelog_types::BrokerId;
use tracing::{info, warn};

use crate::config::NodeSettings;

/// Where a broker's setting was changed, the nearest first.
pub(crate) fn resources(me: BrokerId) -> [ConfigResource; 2] {
    [ConfigResource::Broker(Some(me)), ConfigResource::Broker(None)]
}

/// What a resource gives a broker's setting, if that is one of those that may be changed.
pub(crate) fn changed<'a>(
    image: &'a MetadataImage,
    resource: &ConfigResource,
    key: &str,
) -> Option<&'a str> {
    let is_dynamic = NodeSettings::property(key).is_some_and(|property| property.dynamic);
    let set = image.configs().get(resource).filter(|_| is_dynamic)?;
    set.get(key).map(String::as_str)
}

/// What a setting was changed to for this broker, `None` where it was not.
pub(crate) fn changed_here<'a>(
    image: &'a MetadataImage,
    me: BrokerId,
    key: &str,
) -> Option<&'a str> {
    resources(me).iter().find_map(|resource| changed(image, resource, key))
}

/// What this broker was started with, and on top of it what was changed since: for all brokers,
/// then for this one.
pub(crate) fn effective<'a>(
    started_with: &'a NodeSettings,
    image: &MetadataImage,
    me: BrokerId,
) -> Cow<'a, NodeSettings> {
    let mut settings = Cow::Borrowed(started_with);
    for resource in resources(me).iter().rev() {
        let set = image.configs().get(resource);
        for (key, value) in set.into_iter().flat_map(|set| set.iter()) {
            if changed(image, resource, key).is_some() {
                // Another release may have stored what this one refuses: it has no effect here.
                let _ = settings.to_mut().set(key, value);
            }
        }
    }
    settings
}

/// Broker settings that the metadata stores, by key, as they hold for one broker. All were changed
/// by request, except a cluster's `min.insync.replicas`, which is stored when the cluster forms.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Changes(BTreeMap<String, Change>);

#[derive(Debug, Clone, PartialEq, Eq)]
struct Change {
    value: String,
    resource: ConfigResource,
}

/// A setting, and its value before and after.
type Step<'a> = (&'a str, String, String);

impl Changes {
    pub fn of(image: &MetadataImage, me: BrokerId) -> Changes {
        let mut changes = BTreeMap::new();
        if let Some(defaults) = image.configs().cluster_defaults() {
            let (minimum, factor) = (defaults.min_insync_replicas, defaults.replication_factor);
            let value = format!("{minimum} (1 for partitions with fewer than {factor} replicas)");
            let resource = ConfigResource::Broker(None);
            changes.insert(MIN_INSYNC.to_owned(), Change { value, resource });
        }
        for resource in resources(me).into_iter().rev() {
            let set = image.configs().get(&resource);
            for key in set.into_iter().flat_map(|set| set.keys()) {
                let mut settings = NodeSettings::default();
                let taken = changed(image, &resource, key).map(|value| settings.set(key, value));
                // In the words in which the settings have it: 010 is 10.
                if let (Some(Ok(())), Some(value)) = (taken, settings.get(key)) {
                    let resource = resource.clone();
                    changes.insert(key.clone(), Change { value, resource });
                }
            }
        }
        Changes(changes)
    }

    /// The stored `min.insync.replicas`, as text.
    pub fn min_insync(&self) -> Option<&str> {
        self.0.get(MIN_INSYNC).map(|change| change.value.as_str())
    }

    /// Says which settings of a start have no effect, and how to give them back theirs.
    pub fn log_overridden(&self, settings: &NodeSettings, is_cluster: bool) {
        for (key, change, started_with) in self.overridden(settings) {
            if is_cluster && key == MIN_INSYNC {
                log_shared_minimum(&change.value, settings);
                continue;
            }
            let entity = match &change.resource {
                ConfigResource::Broker(Some(id)) => format!("--entity-name {}", id.0),
                _ => "--entity-default".to_owned(),
            };
            let undo = format!(
                "kafka-configs --bootstrap-server HOST:PORT --alter --entity-type brokers {entity} \
                 --delete-config {key}"
            );
            let value = &change.value;
            info!(
                setting = key,
                value, started_with, undo, "a change by request overrides what this start has set"
            );
        }
    }

    fn overridden(&self, started_with: &NodeSettings) -> Vec<(&str, &Change, String)> {
        let with_start = |(key, change)| Some((key, change, started_with.get(key)?));
        let changes = self.0.iter().map(|(key, change)| (key.as_str(), change));
        let changes = changes.filter_map(with_start);
        changes.filter(|(_, change, started_with)| change.value != *started_with).collect()
    }

    /// Says what was changed since.
    pub fn log_since(&self, before: &Changes, started_with: &NodeSettings) {
        for (setting, from, to) in self.since(before, started_with) {
            info!(setting, from, to, "a setting was changed by request");
        }
    }

    /// Settings whose value is another now, with both. When a second node joins, metadata takes
    /// over what the first one was started with: nothing changes by that.
    fn since<'a>(&'a self, before: &'a Changes, started_with: &NodeSettings) -> Vec<Step<'a>> {
        let keys: BTreeSet<&String> = before.0.keys().chain(self.0.keys()).collect();
        let value = |changes: &Changes, key: &str| {
            let changed = changes.0.get(key).map(|change| change.value.clone());
            changed.or_else(|| started_with.get(key)).unwrap_or_default()
        };
        let step = |key: &'a String| (key.as_str(), value(before, key), value(self, key));
        keys.into_iter().map(step).filter(|(_, from, to)| from != to).collect()
    }
}

/// Reports that the cluster's `min.insync.replicas` differs from this node's.
fn log_shared_minimum(cluster_value: &str, settings: &NodeSettings) {
    if !settings.is_explicit(MIN_INSYNC) {
        return info!(cluster_value, "using the cluster's {MIN_INSYNC}");
    }
    let node_value = settings.broker.min_insync_replicas;
    warn!(
        node_value,
        cluster_value,
        "this node's {MIN_INSYNC} is ignored, because the cluster stores one value for all nodes. \
         Remove the setting, or apply it with: kafka-configs --bootstrap-server HOST:PORT --alter \
         --entity-type brokers --entity-default --add-config {MIN_INSYNC}={node_value}"
    );
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tidelog_metadata::MetadataRecord;

    use super::*;

    fn image(set: &[(Option<i32>, &str, &str)]) -> MetadataImage {
        let record = |(id, key, value): &(Option<i32>, &str, &str)| MetadataRecord::Config {
            resource: ConfigResource::Broker(id.map(BrokerId)),
            key: (*key).to_owned(),
            value: Some((*value).to_owned()),
        };
        let records: Vec<_> = set.iter().map(record).collect();
        Arc::new(MetadataImage::default()).apply(&records, 1).0
    }

    #[test]
    fn the_nearest_place_that_sets_a_value_wins() {
        let mut started_with = NodeSettings::default();
        started_with.set("message.max.bytes", "100").expect("lawful");
        let key = "message.max.bytes";
        for (set, expected) in [
            (&[][..], 100),
            (&[(None, key, "200")], 200),
            (&[(Some(1), key, "300")], 300),
            (&[(None, key, "200"), (Some(1), key, "300")], 300),
            (&[(Some(2), key, "400")], 100),
            (&[(Some(1), "node.id", "7")], 100),
            (&[(None, key, "200"), (Some(1), key, "a lot")], 200),
        ] {
            let image = image(set);
            let settings = effective(&started_with, &image, BrokerId(1));
            assert_eq!(settings.broker.message_max_bytes, expected, "{set:?}");
            assert_eq!(settings.broker.node_id, 1, "it cannot be changed while it runs");
        }
    }

    #[test]
    fn a_change_overrides_a_start_where_it_has_another_value() {
        let mut started_with = NodeSettings::default();
        started_with.set("max.connections", "10").expect("lawful");
        for (set, expected) in [
            (&[][..], None),
            (&[(None, "max.connections", "010")], None),
            (&[(None, "max.connections", "many")], None),
            (&[(Some(2), "max.connections", "15")], None),
            (&[(None, "max.connections", "15")], Some(("15", None))),
            (
                &[(None, "max.connections", "15"), (Some(1), "max.connections", "16")],
                Some(("16", Some(BrokerId(1)))),
            ),
        ] {
            let changes = Changes::of(&image(set), BrokerId(1));
            let expected = expected.map(|(value, id)| {
                let change =
                    Change { value: value.to_owned(), resource: ConfigResource::Broker(id) };
                ("max.connections", change, "10".to_owned())
            });
            let found = changes.overridden(&started_with);
            let found = found.into_iter().map(|(key, change, start)| (key, change.clone(), start));
            assert_eq!(found.collect::<Vec<_>>(), Vec::from_iter(expected), "{set:?}");
        }
    }

    #[test]
    fn only_a_value_that_is_another_now_counts_as_changed() {
        let mut started_with = NodeSettings::default();
        for (key, value) in [("max.connections", "9"), ("min.insync.replicas", "2")] {
            started_with.set(key, value).expect("lawful");
        }
        for (before, now, expected) in [
            (
                &[(None, "max.connections", "1"), (None, "message.max.bytes", "2")][..],
                &[(Some(1), "max.connections", "3"), (Some(1), "message.max.bytes", "2")][..],
                &[("max.connections", "1", "3")][..],
            ),
            (&[(None, "max.connections", "8")], &[], &[("max.connections", "8", "9")]),
            (&[], &[(None, "min.insync.replicas", "2")], &[]),
        ] {
            let [before, now] = [before, now].map(|set| Changes::of(&image(set), BrokerId(1)));
            let found = now.since(&before, &started_with);
            let found = found.iter().map(|(key, from, to)| (*key, from.as_str(), to.as_str()));
            assert_eq!(found.collect::<Vec<_>>(), expected, "{before:?} {now:?}");
        }
    }
}
