//! Dynamic broker configuration (KIP-226): computes this broker's effective settings and logs
//! changes.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
};

use tidelog_metadata::{MIN_INSYNC, MetadataImage, record::ConfigResource};
use tidelog_types::{
    BrokerId, TopicSettings,
    no_effect_settings::{self, UNCLEAN_ELECTION},
    setting_definition::Kind,
};
use tracing::{info, warn};

use crate::config::NodeSettings;

/// Returns the resources that can override a broker's setting, highest precedence first.
pub(crate) fn resources(me: BrokerId) -> [ConfigResource; 2] {
    [ConfigResource::Broker(Some(me)), ConfigResource::Broker(None)]
}

/// Returns a resource's value for a broker setting, if the setting is dynamic.
pub(crate) fn dynamic_value<'a>(
    image: &'a MetadataImage,
    resource: &ConfigResource,
    key: &str,
) -> Option<&'a str> {
    let property = NodeSettings::property(key).or_else(|| no_effect_settings::property(key));
    let is_dynamic = property.is_some_and(|property| property.dynamic);
    let set = image.configs().get(resource).filter(|_| is_dynamic)?;
    set.get(key).map(String::as_str)
}

/// Returns the dynamic value that applies to this broker, or `None` if there is none.
pub(crate) fn dynamic_override<'a>(
    image: &'a MetadataImage,
    me: BrokerId,
    key: &str,
) -> Option<&'a str> {
    resources(me).iter().find_map(|resource| dynamic_value(image, resource, key))
}

/// Returns the static settings, overridden first by the cluster-wide dynamic defaults and then by
/// this broker's dynamic settings.
pub(crate) fn effective<'a>(
    started_with: &'a NodeSettings,
    image: &MetadataImage,
    me: BrokerId,
) -> Cow<'a, NodeSettings> {
    let mut settings = Cow::Borrowed(started_with);
    for resource in resources(me).iter().rev() {
        let set = image.configs().get(resource);
        for (key, value) in set.into_iter().flat_map(|set| set.iter()) {
            if NodeSettings::property(key).is_some_and(|property| property.dynamic) {
                // Another release may have stored a value that this one rejects. Such a value is
                // ignored.
                let _ = settings.to_mut().set(key, value);
            }
        }
    }
    settings
}

/// Checks what the controller can't tell from a broker setting's type and bounds.
pub(crate) fn check_value(key: &str, value: &str) -> Result<(), String> {
    if key == UNCLEAN_ELECTION && value.eq_ignore_ascii_case("true") {
        return Err(format!("{key} is configured per topic: set it on the topics that need it"));
    }
    match NodeSettings::property(key) {
        Some(property) if property.dynamic && matches!(property.kind, Kind::Form(_)) => {
            NodeSettings::default().set(key, value).map_err(|error| error.to_string())
        }
        _ => Ok(()),
    }
}

/// Returns the keys without effect that are stored for this broker.
pub(crate) fn keys_without_effect(image: &MetadataImage, me: BrokerId) -> BTreeSet<&str> {
    let sets = resources(me).into_iter().filter_map(|resource| image.configs().get(&resource));
    let keys = sets.flat_map(|set| set.keys().map(String::as_str));
    keys.filter(|key| no_effect_settings::property(key).is_some()).collect()
}

/// Warns about the malformed values that another release has stored.
pub(crate) fn log_malformed_values(image: &MetadataImage) {
    for (resource, error) in malformed_values(image) {
        warn!(%resource, error, "a malformed stored value is ignored; correct or remove it");
    }
}

/// Describes the stored topic settings that this release ignores, if there are any. It names one of
/// a topic that `is_visible`.
pub(crate) fn describe_unknown_topic_settings(
    image: &MetadataImage,
    is_visible: &dyn Fn(&str) -> bool,
) -> Option<String> {
    let defaults = TopicSettings::default();
    let unknown = Vec::from_iter(image.topics().iter().filter_map(|topic| {
        Some((topic.name(), defaults.with_overrides(image.configs().topic(topic.name())).err()?))
    }));
    let example = unknown.iter().find(|(topic, _)| is_visible(topic));
    let example = example.map_or(String::new(), |(topic, error)| format!(" ({topic}: {error})"));
    (!unknown.is_empty()).then(|| {
        format!(
            "the node ignores a setting of another release in {} of the topics, and deletes none \
             of their records by a default{example}",
            unknown.len()
        )
    })
}

fn malformed_values(image: &MetadataImage) -> impl Iterator<Item = (&ConfigResource, String)> {
    image.configs().resources().flat_map(|resource| {
        let values = image.configs().get(resource).into_iter().flat_map(|set| set.iter());
        values.filter_map(move |(key, value)| {
            let error = match resource {
                ConfigResource::Topic(_) => TopicSettings::check(key, value).err()?.to_string(),
                ConfigResource::Broker(_) => check_value(key, value).err()?,
                ConfigResource::Group(_) => return None,
            };
            Some((resource, error))
        })
    })
}

/// The broker settings in the metadata that apply to one broker, by key. All were set by request,
/// except `min.insync.replicas`, which is stored when the second node joins.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct DynamicOverrides {
    values: BTreeMap<String, Override>,
    without_effect: BTreeSet<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Override {
    value: String,
    resource: ConfigResource,
}

/// A setting's key, with its old and new value.
type ValueChange<'a> = (&'a str, String, String);

impl DynamicOverrides {
    pub fn of(image: &MetadataImage, me: BrokerId) -> DynamicOverrides {
        let mut changes = BTreeMap::new();
        if let Some(defaults) = image.configs().cluster_defaults() {
            let (minimum, factor) = (defaults.min_insync_replicas, defaults.replication_factor);
            let value = format!("{minimum} (1 for partitions with fewer than {factor} replicas)");
            let resource = ConfigResource::Broker(None);
            changes.insert(MIN_INSYNC.to_owned(), Override { value, resource });
        }
        for resource in resources(me).into_iter().rev() {
            let set = image.configs().get(&resource);
            for key in set.into_iter().flat_map(|set| set.keys()) {
                let mut settings = NodeSettings::default();
                let applied =
                    dynamic_value(image, &resource, key).map(|value| settings.set(key, value));
                // Store the normalized value, so that 010 equals 10.
                if let (Some(Ok(())), Some(value)) = (applied, settings.get(key)) {
                    let resource = resource.clone();
                    changes.insert(key.clone(), Override { value, resource });
                }
            }
        }
        let without_effect = keys_without_effect(image, me).into_iter().map(str::to_owned);
        DynamicOverrides { values: changes, without_effect: without_effect.collect() }
    }

    /// Returns the stored `min.insync.replicas`, as text.
    pub fn min_insync(&self) -> Option<&str> {
        self.values.get(MIN_INSYNC).map(|change| change.value.as_str())
    }

    /// Logs the static settings that dynamic ones override, with the command that removes each
    /// override.
    pub fn log_overridden(&self, settings: &NodeSettings, is_cluster: bool) {
        log_without_effect(self.without_effect.iter());
        for (key, change, started_with) in self.overridden(settings) {
            if is_cluster && key == MIN_INSYNC {
                log_shared_minimum(&change.value, settings);
                continue;
            }
            let undo = match &change.resource {
                ConfigResource::Broker(Some(id)) => {
                    format!("tidelog config unset {key} --node {}", id.0)
                }
                _ => format!("tidelog config unset {key}"),
            };
            let value = &change.value;
            info!(
                setting = key,
                value,
                started_with,
                undo,
                "a dynamic setting overrides the value that this node was started with"
            );
        }
    }

    fn overridden(&self, started_with: &NodeSettings) -> Vec<(&str, &Override, String)> {
        let with_start = |(key, change)| Some((key, change, started_with.get(key)?));
        let changes = self.values.iter().map(|(key, change)| (key.as_str(), change));
        let changes = changes.filter_map(with_start);
        changes.filter(|(_, change, started_with)| change.value != *started_with).collect()
    }

    /// Logs the settings that have changed since `before`.
    pub fn log_since(&self, before: &DynamicOverrides, started_with: &NodeSettings) {
        log_without_effect(self.without_effect.difference(&before.without_effect));
        for (setting, from, to) in self.since(before, started_with) {
            info!(setting, from, to, "a dynamic setting changed");
        }
    }

    /// Returns the settings whose effective value has changed since `before`. When a second node
    /// joins, the metadata stores the first node's static values; that doesn't count as a change.
    fn since<'a>(
        &'a self,
        before: &'a DynamicOverrides,
        started_with: &NodeSettings,
    ) -> Vec<ValueChange<'a>> {
        let keys: BTreeSet<&String> = before.values.keys().chain(self.values.keys()).collect();
        let value = |changes: &DynamicOverrides, key: &str| {
            let changed = changes.values.get(key).map(|change| change.value.clone());
            changed.or_else(|| started_with.get(key)).unwrap_or_default()
        };
        let step = |key: &'a String| (key.as_str(), value(before, key), value(self, key));
        keys.into_iter().map(step).filter(|(_, from, to)| from != to).collect()
    }
}

fn log_without_effect<'a>(keys: impl Iterator<Item = &'a String>) {
    let keys: Vec<&str> = keys.map(String::as_str).collect();
    if !keys.is_empty() {
        warn!("dynamic settings without effect here: {}", keys.join(", "));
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
         Remove the setting, or apply it with: tidelog config set {MIN_INSYNC}={node_value}"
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
    fn the_most_specific_resource_that_sets_a_value_wins() {
        let mut started_with = NodeSettings::default();
        started_with.set("message.max.bytes", "100").expect("valid");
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
    fn a_dynamic_value_overrides_a_static_one_only_if_it_differs() {
        let mut started_with = NodeSettings::default();
        started_with.set("max.connections", "10").expect("valid");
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
            let changes = DynamicOverrides::of(&image(set), BrokerId(1));
            let expected = expected.map(|(value, id)| {
                let change =
                    Override { value: value.to_owned(), resource: ConfigResource::Broker(id) };
                ("max.connections", change, "10".to_owned())
            });
            let found = changes.overridden(&started_with);
            let found = found.into_iter().map(|(key, change, start)| (key, change.clone(), start));
            assert_eq!(found.collect::<Vec<_>>(), Vec::from_iter(expected), "{set:?}");
        }
    }

    #[test]
    fn only_a_different_effective_value_counts_as_a_change() {
        let mut started_with = NodeSettings::default();
        for (key, value) in [("max.connections", "9"), ("min.insync.replicas", "2")] {
            started_with.set(key, value).expect("valid");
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
            let [before, now] =
                [before, now].map(|set| DynamicOverrides::of(&image(set), BrokerId(1)));
            let found = now.since(&before, &started_with);
            let found = found.iter().map(|(key, from, to)| (*key, from.as_str(), to.as_str()));
            assert_eq!(found.collect::<Vec<_>>(), expected, "{before:?} {now:?}");
        }
    }

    #[test]
    fn a_malformed_stored_value_is_reported() {
        let key = "max.connections.per.ip.overrides";
        let image = image(&[(None, key, "host"), (Some(1), key, "127.0.0.1:5")]);
        let found: Vec<_> = malformed_values(&image).map(|(resource, _)| resource).collect();
        assert_eq!(found, [&ConfigResource::Broker(None)]);
    }

    #[test]
    fn no_setting_of_a_node_is_listed_as_having_no_effect() {
        let mut listed = no_effect_settings::PROPERTIES.iter();
        assert_eq!(listed.find_map(|property| NodeSettings::property(property.key)), None);
    }
}
