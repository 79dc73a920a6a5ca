//! Validation and planning of changes to topic, broker and group configs (KIP-226, KIP-339).

use std::collections::{BTreeMap, BTreeSet};

use tidelog_types::{
    group_config::{DEAD_LETTER_OWNER, DEAD_LETTER_TOPIC, GroupConfig},
    own_settings,
    setting_definition::{Kind, Property, PropertyError, nearest},
    topic_settings::TopicSettings,
};

use super::{replication::MIN_INSYNC, topic_policy::check_new_policy};
use crate::{
    controller::{Controller, ControllerResult},
    error::ControllerError,
    record::{ConfigResource, MetadataRecord},
};

/// Maximum size of a stored config value, in bytes.
const VALUE_BYTES_MAX: usize = 4096;
/// The same for a list, such as that of throttled replicas: the longest string in Kafka's protocol.
const LIST_BYTES_MAX: usize = 32_767;
/// The most groups with settings, and the longest id of one. Any id can have settings, so nothing
/// else bounds them.
pub(super) const CONFIGURED_GROUPS_MAX: usize = 10_000;
const GROUP_ID_BYTES_MAX: usize = 1024;
const RETENTION_MS: &str = "retention.ms";

/// The definition and static value of a broker setting, which the controller needs to validate
/// changes.
#[derive(Debug, Clone, PartialEq)]
pub struct BrokerSetting {
    /// The setting's definition.
    pub property: &'static Property,
    /// The value that this broker was started with.
    pub value: String,
}

/// A request to change the configs of one resource.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AlterConfigs {
    /// The topic or broker whose configs change.
    pub resource: ConfigResource,
    /// The requested changes.
    pub alteration: Alteration,
}

/// The changes to one resource's configs: incremental, or a full replacement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Alteration {
    /// Changes only these keys, as IncrementalAlterConfigs does.
    Incremental(Vec<(String, ConfigOperation)>),
    /// Replaces all of the resource's overrides with these, as AlterConfigs does. Those in
    /// [`own_settings`] stay unless they are listed.
    ReplaceAll(Vec<(String, String)>),
}

/// An incremental operation on one config key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConfigOperation {
    /// Sets the key to this value.
    Set(String),
    /// Removes the override, so that the default applies.
    Delete,
    /// Adds these comma-separated items to a list value.
    Append(String),
    /// Removes these comma-separated items from a list value.
    Subtract(String),
}

impl Alteration {
    /// Returns the number of keys in the request.
    #[must_use]
    pub fn len(&self) -> usize {
        match self {
            Alteration::Incremental(changes) => changes.len(),
            Alteration::ReplaceAll(values) => values.len(),
        }
    }

    /// Returns whether the request has no keys.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns whether the request is about this key. A full replacement repeats all keys.
    fn names(&self, key: &str) -> bool {
        matches!(self, Alteration::Incremental(changes) if changes.iter().any(|it| it.0 == key))
    }
}

impl Controller {
    /// Plans config changes. Each resource's changes succeed or fail atomically, independently of
    /// the other resources. Results are in request order. A resource must appear only once.
    pub fn alter_configs(
        &self,
        requests: &[AlterConfigs],
        validate_only: bool,
    ) -> ControllerResult<Vec<Result<(), ControllerError>>> {
        let mut records = Vec::new();
        let mut altered = BTreeSet::new();
        let mut response = Vec::new();
        let mut groups = None;
        for AlterConfigs { resource, alteration } in requests {
            assert!(altered.insert(resource), "one request alters the configs of {resource} twice");
            response.push(self.alter(resource, alteration).and_then(|mut planned| {
                self.check_placement_settings(&records, &planned)?;
                self.count_group(resource, &mut groups)?;
                records.append(&mut planned);
                Ok(())
            }));
        }
        match validate_only {
            true => records.clear(),
            false => self.add_config_effects(&mut records),
        }
        ControllerResult { records, response }
    }

    /// Counts a group that gets its first setting, and rejects one beyond the limit.
    fn count_group(
        &self,
        resource: &ConfigResource,
        groups: &mut Option<usize>,
    ) -> Result<(), ControllerError> {
        let configs = self.image.configs();
        if !matches!(resource, ConfigResource::Group(_)) || configs.get(resource).is_some() {
            return Ok(());
        }
        let groups = groups.get_or_insert_with(|| configs.groups().count());
        *groups += 1;
        if *groups <= CONFIGURED_GROUPS_MAX {
            return Ok(());
        }
        Err(ControllerError::InvalidRequest(format!(
            "{CONFIGURED_GROUPS_MAX} groups have settings already, which is the limit: delete the \
             settings of unused groups"
        )))
    }

    /// Validates the changes to one resource's configs and returns their records.
    fn alter(
        &self,
        resource: &ConfigResource,
        alteration: &Alteration,
    ) -> Result<Vec<MetadataRecord>, ControllerError> {
        self.check_resource(resource)?;
        let none = BTreeMap::new();
        let set = self.image.configs().get(resource).map_or(&none, AsRef::as_ref);
        let mut operations = operations(resource, alteration, set)?;
        let is_group = matches!(resource, ConfigResource::Group(_));
        let keeps_topic = |it: &ConfigOperation| *it != ConfigOperation::Delete;
        if is_group
            && !operations
                .get(DEAD_LETTER_TOPIC)
                .map_or(set.contains_key(DEAD_LETTER_TOPIC), keeps_topic)
        {
            operations.insert(DEAD_LETTER_OWNER, ConfigOperation::Delete);
        }
        let mut records = Vec::new();
        for (key, operation) in operations {
            let value = match operation {
                ConfigOperation::Delete => self.value_after_delete(resource, key),
                ConfigOperation::Set(owner) if is_group && key == DEAD_LETTER_OWNER => Some(owner),
                _ => Some(self.new_value(resource, key, &operation, set.get(key))?),
            };
            if value.as_ref() != set.get(key) {
                let (resource, key) = (resource.clone(), key.to_owned());
                records.push(MetadataRecord::Config { resource, key, value });
            }
        }
        match resource {
            ConfigResource::Topic(name) => {
                let overrides = altered(set, &records);
                records.splice(..0, self.admit_tiering(name, &overrides)?);
                self.check_tiering_disabled(name, alteration, &overrides)?;
                if alteration.names(RETENTION_MS)
                    || overrides.get(RETENTION_MS) != set.get(RETENTION_MS)
                {
                    let topic = self.image.topics().get(name);
                    records.extend(
                        topic.and_then(|it| self.image.backup().end_sparing(it.topic_id())),
                    );
                }
                self.check_topic_consistency(&overrides)?;
                self.check_policy_of_settings(name, &overrides).map(|()| records)
            }
            ConfigResource::Broker(_) => check_new_policy(&records).map(|()| records),
            ConfigResource::Group(_) => Ok(records),
        }
    }

    /// Rejects a topic's overrides if they conflict with each other or with the defaults.
    pub(super) fn check_topic_consistency(
        &self,
        overrides: &BTreeMap<String, String>,
    ) -> Result<(), ControllerError> {
        let overrides = overrides.iter().map(|(key, value)| (key.as_str(), value.as_str()));
        // An override stored by another release may be invalid in this one. Ignore it, since this
        // request didn't set it.
        let Ok(settings) = self.config.topic_defaults.with_overrides(overrides) else {
            return Ok(());
        };
        let checked = settings.check_consistency();
        checked.map_err(|error| ControllerError::InvalidConfig(error.to_string()))
    }

    fn check_resource(&self, resource: &ConfigResource) -> Result<(), ControllerError> {
        match resource {
            ConfigResource::Topic(name) if self.image.topics().get(name).is_none() => {
                Err(ControllerError::UnknownTopic { name: name.clone() })
            }
            ConfigResource::Broker(Some(broker_id))
                if self.image.cluster().broker(*broker_id).is_none() =>
            {
                Err(ControllerError::UnknownBroker { broker_id: *broker_id })
            }
            ConfigResource::Group(id) if !(1..=GROUP_ID_BYTES_MAX).contains(&id.len()) => {
                let text =
                    format!("a group with settings needs an id of 1 to {GROUP_ID_BYTES_MAX} bytes");
                Err(ControllerError::InvalidRequest(text))
            }
            ConfigResource::Topic(_) | ConfigResource::Broker(_) | ConfigResource::Group(_) => {
                Ok(())
            }
        }
    }

    /// Computes and validates a key's new value. `current` is its existing override, if any.
    fn new_value(
        &self,
        resource: &ConfigResource,
        key: &str,
        operation: &ConfigOperation,
        current: Option<&String>,
    ) -> Result<String, ControllerError> {
        let (property, default) = self.setting(resource, key)?;
        if let ConfigResource::Broker(Some(broker_id)) = resource {
            self.check_per_broker_key(*broker_id, key)?;
        }
        let present = || current.cloned().unwrap_or(default);
        let value = match operation {
            ConfigOperation::Set(value) => value.trim().to_owned(),
            ConfigOperation::Append(words) => {
                check_is_list(property, "APPEND")?;
                append(&present(), words)
            }
            ConfigOperation::Subtract(words) => {
                check_is_list(property, "SUBTRACT")?;
                subtract(&present(), words)
            }
            ConfigOperation::Delete => {
                unreachable!("a DELETE config operation has no value to compute")
            }
        };
        match resource {
            ConfigResource::Topic(_) => check_topic_config(key, &value)?,
            ConfigResource::Broker(_) => check_broker_config(property, &value)?,
            ConfigResource::Group(_) => {
                check_broker_config(property, &value)?;
                let parsed = GroupConfig::default().set(key, &value);
                parsed.map_err(|error| ControllerError::InvalidConfig(error.to_string()))?;
            }
        }
        Ok(property.canonical(&value))
    }

    /// Returns the value to store when a key is deleted. This is `None`, except for a static
    /// `min.insync.replicas`, on which all brokers must agree.
    fn value_after_delete(&self, resource: &ConfigResource, key: &str) -> Option<String> {
        let is_shared = *resource == ConfigResource::Broker(None) && key == MIN_INSYNC;
        let setting = || self.setting(resource, key).ok();
        let (_, value) = (is_shared && self.is_cluster() && self.config.is_explicit(key))
            .then(setting)
            .flatten()?;
        Some(value)
    }

    /// Returns the definition and default value of a setting, or an error if it is unknown or not
    /// dynamic.
    fn setting(
        &self,
        resource: &ConfigResource,
        key: &str,
    ) -> Result<(&'static Property, String), ControllerError> {
        match resource {
            ConfigResource::Topic(_) => {
                let property = TopicSettings::property(key)
                    .ok_or_else(|| unknown(key, TopicSettings::PROPERTIES))?;
                let default = self.config.topic_defaults.get(key);
                Ok((property, default.expect("a topic config must have a default value")))
            }
            ConfigResource::Group(_) => {
                let property = GroupConfig::PROPERTIES.iter().find(|property| property.key == key);
                let property = property.ok_or_else(|| unknown(key, GroupConfig::PROPERTIES))?;
                Ok((property, property.default.to_owned()))
            }
            ConfigResource::Broker(_) => {
                let settings = &self.config.broker_settings;
                let known = settings.iter().find(|setting| setting.property.key == key);
                let known = known.cloned().or_else(|| self.listener_setting(key));
                let known = known.ok_or_else(|| {
                    let all: Vec<_> = settings.iter().map(|setting| *setting.property).collect();
                    unknown(key, &all)
                })?;
                match known.property.dynamic {
                    true => Ok((known.property, known.value)),
                    false if key.contains("store.location") => {
                        Err(ControllerError::InvalidRequest(format!(
                            "{key} cannot be changed while the broker runs: to change \
                             certificates, overwrite the keystore or truststore file at its \
                             current path, and the broker reloads it"
                        )))
                    }
                    // Kafka returns the same error code for a non-dynamic config.
                    false => Err(ControllerError::InvalidRequest(format!(
                        "{key} cannot be changed while the broker runs: set it in the broker's \
                         configuration and restart the broker"
                    ))),
                }
            }
        }
    }

    /// Resolves a key of a listener that some broker has, which bounds the keys that are stored.
    fn listener_setting(&self, key: &str) -> Option<BrokerSetting> {
        let rest = key.strip_prefix("listener.name.")?;
        let mut endpoints = self.image.cluster().brokers().flat_map(|broker| &broker.endpoints);
        endpoints.find_map(|endpoint| {
            let name = endpoint.listener.to_ascii_lowercase();
            let setting = rest.strip_prefix(&name)?.strip_prefix('.')?;
            // The key of a SASL setting, which is never dynamic, may begin with a mechanism.
            let mut properties = self.config.listener_settings.iter().copied();
            let property = properties
                .find(|it| setting == it.key || !it.dynamic && setting.ends_with(it.key))?;
            Some(BrokerSetting { property, value: property.default.to_owned() })
        })
    }
}

/// Returns a resource's overrides as they will be after `records` are replayed.
fn altered(set: &BTreeMap<String, String>, records: &[MetadataRecord]) -> BTreeMap<String, String> {
    let mut set = set.clone();
    for record in records {
        match record {
            MetadataRecord::Config { key, value: Some(value), .. } => {
                set.insert(key.clone(), value.clone());
            }
            MetadataRecord::Config { key, value: None, .. } => {
                set.remove(key);
            }
            other => unreachable!("unexpected record in a config change: {other:?}"),
        }
    }
    set
}

/// Converts a request into one operation per key. A full replacement deletes the existing keys that
/// it doesn't list, if it would do so in Kafka.
fn operations<'a>(
    resource: &ConfigResource,
    alteration: &'a Alteration,
    set: &'a BTreeMap<String, String>,
) -> Result<BTreeMap<&'a str, ConfigOperation>, ControllerError> {
    let mut operations = BTreeMap::new();
    let named: Vec<(&str, ConfigOperation)> = match alteration {
        Alteration::Incremental(changes) => {
            changes.iter().map(|(key, operation)| (key.as_str(), operation.clone())).collect()
        }
        Alteration::ReplaceAll(values) => {
            let replaced = set.keys().filter(|key| !is_own_setting(resource, key));
            operations.extend(replaced.map(|key| (key.as_str(), ConfigOperation::Delete)));
            let set = |value: &String| ConfigOperation::Set(value.clone());
            values.iter().map(|(key, value)| (key.as_str(), set(value))).collect()
        }
    };
    let mut seen = BTreeSet::new();
    for (key, operation) in named {
        if !seen.insert(key) {
            return Err(ControllerError::InvalidRequest(format!(
                "Error due to duplicate config keys: {key}"
            )));
        }
        operations.insert(key, operation);
    }
    Ok(operations)
}

/// Returns whether a stored key is one that no request to Kafka could have set.
fn is_own_setting(resource: &ConfigResource, key: &str) -> bool {
    match resource {
        // An unknown key is another release's, and may be what keeps the topic's records.
        ConfigResource::Topic(_) => {
            own_settings::TOPIC.contains(&key) || TopicSettings::property(key).is_none()
        }
        ConfigResource::Broker(_) => {
            own_settings::BROKER.contains(&key) || own_settings::STATIC_IN_KAFKA.contains(&key)
        }
        ConfigResource::Group(_) => own_settings::GROUP.contains(&key),
    }
}

/// Appends the items of `words` that are not yet in the comma-separated `list`.
fn append(list: &str, words: &str) -> String {
    let mut all = words_of(list);
    let mut seen: BTreeSet<&str> = all.iter().copied().collect();
    all.extend(words_of(words).into_iter().filter(|word| seen.insert(word)));
    all.join(",")
}

/// Removes the items of `words` from the comma-separated `list`.
fn subtract(list: &str, words: &str) -> String {
    let taken = BTreeSet::from_iter(words_of(words));
    let mut kept = words_of(list);
    kept.retain(|word| !taken.contains(word));
    kept.join(",")
}

fn words_of(list: &str) -> Vec<&str> {
    list.split(',').map(str::trim).filter(|word| !word.is_empty()).collect()
}

fn check_is_list(property: &Property, operation: &str) -> Result<(), ControllerError> {
    match property.kind {
        Kind::List(_) => Ok(()),
        Kind::Boolean
        | Kind::Int { .. }
        | Kind::Long { .. }
        | Kind::Double { .. }
        | Kind::Text
        | Kind::Secret
        | Kind::Form(_)
        | Kind::Choice(_) => Err(ControllerError::InvalidConfig(format!(
            "Can't {operation} to key {} because its type is not LIST.",
            property.key
        ))),
    }
}

/// Validates a new topic's configs. For a duplicate key the last value wins, as in Kafka.
pub(super) fn check_topic_configs(
    configs: &[(String, Option<String>)],
) -> Result<BTreeMap<String, String>, ControllerError> {
    let mut checked = BTreeMap::new();
    for (key, value) in configs {
        let Some(value) = value.as_deref().map(str::trim) else {
            return Err(ControllerError::InvalidConfig(format!(
                "Null value not supported for topic configs: {key}"
            )));
        };
        check_topic_config(key, value)?;
        let property =
            TopicSettings::property(key).expect("a validated topic config must have a definition");
        checked.insert(key.clone(), property.canonical(value));
    }
    Ok(checked)
}

fn check_topic_config(key: &str, value: &str) -> Result<(), ControllerError> {
    TopicSettings::property(key).map_or(Ok(()), |property| check_length(property, value))?;
    TopicSettings::check(key, value)
        .map_err(|error| ControllerError::InvalidConfig(error.to_string()))
}

/// Validates a broker config value. Kafka returns INVALID_REQUEST here, but INVALID_CONFIG for a
/// topic config (KAFKA-13609).
fn check_broker_config(property: &Property, value: &str) -> Result<(), ControllerError> {
    check_length(property, value)?;
    property.check(value).map_err(|error| ControllerError::InvalidRequest(error.to_string()))
}

fn check_length(
    &Property { key, kind, .. }: &Property,
    value: &str,
) -> Result<(), ControllerError> {
    let is_list = matches!(kind, Kind::List([]) | Kind::Form(_));
    let bytes_max = if is_list { LIST_BYTES_MAX } else { VALUE_BYTES_MAX };
    match value.len() {
        bytes if bytes <= bytes_max => Ok(()),
        bytes => Err(ControllerError::InvalidConfig(format!(
            "{key}: the value has {bytes} bytes; the limit is {bytes_max}"
        ))),
    }
}

fn unknown(key: &str, properties: &[Property]) -> ControllerError {
    let nearest = nearest(key, properties);
    let error = PropertyError::Unknown { key: key.to_owned(), nearest };
    ControllerError::InvalidConfig(error.to_string())
}

/// Returns the records that set a new topic's configs.
pub(super) fn topic_config_records(
    name: &str,
    configs: &BTreeMap<String, String>,
) -> impl Iterator<Item = MetadataRecord> {
    configs.iter().map(|(key, value)| MetadataRecord::Config {
        resource: ConfigResource::Topic(name.to_owned()),
        key: key.clone(),
        value: Some(value.clone()),
    })
}

#[cfg(test)]
mod tests;
