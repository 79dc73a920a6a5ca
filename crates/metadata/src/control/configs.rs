//! Settings of topics and brokers: which may be set, to what, and how requests change them
//! (KIP-226, KIP-339).

use std::collections::{BTreeMap, BTreeSet};

use tidelog_types::{
    property::{Kind, Property, PropertyError, nearest},
    topic_settings::TopicSettings,
};

use super::replication::MIN_INSYNC;
use crate::{
    controller::{Controller, ControllerResult},
    error::ControllerError,
    record::{ConfigResource, MetadataRecord},
};

/// Bytes of the longest value that is stored.
const VALUE_BYTES_MAX: usize = 4096;

/// A broker's setting, as the controller has to know it.
#[derive(Debug, Clone, PartialEq)]
pub struct BrokerSetting {
    /// What it is.
    pub property: &'static Property,
    /// What this broker was started with.
    pub value: String,
}

/// What a request wants of one resource's settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AlterConfigs {
    /// Whose settings.
    pub resource: ConfigResource,
    /// What is to become of them.
    pub alteration: Alteration,
}

/// What is to become of a resource's settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Alteration {
    /// These change; the others stay.
    Each(Vec<(String, ConfigOperation)>),
    /// These are all that is set from now on.
    ReplaceAll(Vec<(String, String)>),
}

/// What is to become of one setting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConfigOperation {
    /// It gets this value.
    Set(String),
    /// Nobody sets it any more.
    Delete,
    /// These words are added to its list.
    Append(String),
    /// These words are taken from its list.
    Subtract(String),
}

impl Alteration {
    /// How many settings it names.
    #[must_use]
    pub fn len(&self) -> usize {
        match self {
            Alteration::Each(changes) => changes.len(),
            Alteration::ReplaceAll(values) => values.len(),
        }
    }

    /// Whether it names none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl Controller {
    /// Plans changed settings, each resource for itself: all that is asked for it, or none and
    /// why. Answers come in the order of the request, which names a resource once.
    pub fn alter_configs(
        &self,
        wanted: &[AlterConfigs],
        validate_only: bool,
    ) -> ControllerResult<Vec<Result<(), ControllerError>>> {
        let mut records = Vec::new();
        let mut altered = BTreeSet::new();
        let mut response = Vec::new();
        for AlterConfigs { resource, alteration } in wanted {
            assert!(altered.insert(resource), "{resource:?} is altered twice by one request");
            response.push(self.alter(resource, alteration).map(|mut planned| {
                records.append(&mut planned);
            }));
        }
        match validate_only {
            true => records.clear(),
            false => self.follow_settings(&mut records),
        }
        ControllerResult { records, response }
    }

    /// The records that alter one resource's settings.
    fn alter(
        &self,
        resource: &ConfigResource,
        alteration: &Alteration,
    ) -> Result<Vec<MetadataRecord>, ControllerError> {
        self.check_resource(resource)?;
        let none = BTreeMap::new();
        let set = self.image.configs().get(resource).map_or(&none, AsRef::as_ref);
        let operations = operations(alteration, set)?;
        let mut records = Vec::new();
        for (key, operation) in operations {
            let value = match operation {
                ConfigOperation::Delete => self.value_without(resource, key),
                _ => Some(self.new_value(resource, key, &operation, set.get(key))?),
            };
            if value.as_ref() != set.get(key) {
                let (resource, key) = (resource.clone(), key.to_owned());
                records.push(MetadataRecord::Config { resource, key, value });
            }
        }
        if let ConfigResource::Topic(_) = resource {
            self.check_topic_together(&altered(set, &records))?;
        }
        Ok(records)
    }

    /// Whether all that a topic sets goes together, with what it leaves as it is.
    pub(super) fn check_topic_together(
        &self,
        set: &BTreeMap<String, String>,
    ) -> Result<(), ControllerError> {
        let set = set.iter().map(|(key, value)| (key.as_str(), value.as_str()));
        // What another release stored may be no setting of this one: nobody asks for it now.
        let Ok(settings) = self.config.topic_defaults.with_overrides(set) else { return Ok(()) };
        let checked = settings.check_together();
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
            ConfigResource::Topic(_) | ConfigResource::Broker(_) => Ok(()),
        }
    }

    /// What a setting will be, if it may be that. `set` is what was set before.
    fn new_value(
        &self,
        resource: &ConfigResource,
        key: &str,
        operation: &ConfigOperation,
        set: Option<&String>,
    ) -> Result<String, ControllerError> {
        let (property, default) = self.setting(resource, key)?;
        if let ConfigResource::Broker(Some(broker_id)) = resource {
            self.check_is_shared(*broker_id, key)?;
        }
        let present = || set.cloned().unwrap_or(default);
        let value = match operation {
            ConfigOperation::Set(value) => value.clone(),
            ConfigOperation::Append(words) => {
                check_is_list(property, "APPEND")?;
                append(&present(), words)
            }
            ConfigOperation::Subtract(words) => {
                check_is_list(property, "SUBTRACT")?;
                subtract(&present(), words)
            }
            ConfigOperation::Delete => unreachable!("what is deleted has no value"),
        };
        match resource {
            ConfigResource::Topic(_) => check_topic_config(key, &value)?,
            ConfigResource::Broker(_) => check_broker_config(property, &value)?,
        }
        Ok(property.canonical(&value))
    }

    /// What a setting that nobody sets any more is in the metadata: nothing, but for what all
    /// brokers of a cluster must agree on.
    fn value_without(&self, resource: &ConfigResource, key: &str) -> Option<String> {
        let is_shared = *resource == ConfigResource::Broker(None) && key == MIN_INSYNC;
        let has_default =
            self.image.configs().cluster_defaults().is_some() && !self.config.is_explicit(key);
        let setting = || self.setting(resource, key).ok();
        let (_, value) =
            (is_shared && self.is_cluster() && !has_default).then(setting).flatten()?;
        Some(value)
    }

    /// A setting that may be changed, and the value that it has where nobody changed it.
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
                Ok((property, default.expect("a topic's setting has a value")))
            }
            ConfigResource::Broker(_) => {
                let settings = &self.config.broker_settings;
                let known = settings.iter().find(|setting| setting.property.key == key);
                let known = known.ok_or_else(|| {
                    let all: Vec<_> = settings.iter().map(|setting| *setting.property).collect();
                    unknown(key, &all)
                })?;
                match known.property.dynamic {
                    true => Ok((known.property, known.value.clone())),
                    // Kafka's own code for it.
                    false => Err(ControllerError::InvalidRequest(format!(
                        "{key} cannot be changed while the broker runs: set it where the broker \
                         is started"
                    ))),
                }
            }
        }
    }
}

/// What is set once the records have been replayed.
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
            other => unreachable!("a setting is altered by {other:?}"),
        }
    }
    set
}

/// What happens to each setting, by key. Replacing all deletes what is `set` and not named.
fn operations<'a>(
    alteration: &'a Alteration,
    set: &'a BTreeMap<String, String>,
) -> Result<BTreeMap<&'a str, ConfigOperation>, ControllerError> {
    let mut operations = BTreeMap::new();
    let named: Vec<(&str, ConfigOperation)> = match alteration {
        Alteration::Each(changes) => {
            changes.iter().map(|(key, operation)| (key.as_str(), operation.clone())).collect()
        }
        Alteration::ReplaceAll(values) => {
            operations.extend(set.keys().map(|key| (key.as_str(), ConfigOperation::Delete)));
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

/// The words of `list`, and those of `words` that it does not have.
fn append(list: &str, words: &str) -> String {
    let mut all = words_of(list);
    for word in words_of(words) {
        if !all.contains(&word) {
            all.push(word);
        }
    }
    all.join(",")
}

/// The words of `list` that are not among `words`.
fn subtract(list: &str, words: &str) -> String {
    let taken = words_of(words);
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
        | Kind::Form(_)
        | Kind::Choice(_) => Err(ControllerError::InvalidConfig(format!(
            "Can't {operation} to key {} because its type is not LIST.",
            property.key
        ))),
    }
}

/// What a new topic sets, each key once; the last value wins, as in Kafka.
pub(super) fn check_topic_configs(
    configs: &[(String, Option<String>)],
) -> Result<BTreeMap<String, String>, ControllerError> {
    let mut checked = BTreeMap::new();
    for (key, value) in configs {
        let Some(value) = value else {
            return Err(ControllerError::InvalidConfig(format!(
                "Null value not supported for topic configs: {key}"
            )));
        };
        check_topic_config(key, value)?;
        let property = TopicSettings::property(key).expect("a setting that was checked");
        checked.insert(key.clone(), property.canonical(value));
    }
    Ok(checked)
}

fn check_topic_config(key: &str, value: &str) -> Result<(), ControllerError> {
    check_length(key, value)?;
    TopicSettings::check(key, value)
        .map_err(|error| ControllerError::InvalidConfig(error.to_string()))
}

/// Kafka answers INVALID_REQUEST here, where a topic's setting is INVALID_CONFIG (KAFKA-13609).
fn check_broker_config(property: &Property, value: &str) -> Result<(), ControllerError> {
    check_length(property.key, value)?;
    property.check(value).map_err(|error| ControllerError::InvalidRequest(error.to_string()))
}

fn check_length(key: &str, value: &str) -> Result<(), ControllerError> {
    match value.len() {
        ..=VALUE_BYTES_MAX => Ok(()),
        bytes => Err(ControllerError::InvalidConfig(format!(
            "{key}: a value has at most {VALUE_BYTES_MAX} bytes, not {bytes}"
        ))),
    }
}

fn unknown(key: &str, properties: &[Property]) -> ControllerError {
    let nearest = nearest(key, properties);
    let error = PropertyError::Unknown { key: key.to_owned(), nearest };
    ControllerError::InvalidConfig(error.to_string())
}

/// The records that set them.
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
