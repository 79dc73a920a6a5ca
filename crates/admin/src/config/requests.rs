//! Reads and changes the settings of topics and brokers, with DescribeConfigs and
//! IncrementalAlterConfigs.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use kafka_protocol::messages::{
    BrokerId, DescribeConfigsRequest, IncrementalAlterConfigsRequest,
    describe_configs_response::{DescribeConfigsResult, DescribeConfigsSynonym},
    incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig},
};
use serde::Serialize;
use tidelog_client::{
    Client, Cluster, is_authorization_code,
    request_builders::{
        BROKER_RESOURCE, DESCRIBE_CONFIGS_VERSION, GROUP_RESOURCE, TOPIC_RESOURCE, config_resource,
    },
};
use tidelog_types::ErrorCode;

use super::{
    settings::{Change, HIDDEN, Level, Origin, Setting, Settings, unit_ms},
    units,
};
use crate::{
    command_error::{Exit, Failure},
    reassignment::throttle_settings::KAFKA_RATES,
    topic::create_delete::{rejection, request_failure},
};

/// Every broker since Kafka 2.3 supports this version.
const INCREMENTAL_ALTER_CONFIGS_VERSION: i16 = 0;
/// The first version of DescribeConfigs with documentation.
const DOCUMENTATION_VERSION: i16 = 3;
/// The maximum number of resources in one request.
const RESOURCES_MAX: usize = 200;
/// The same, for a request that names a few keys.
const RESOURCES_WITH_KEYS_MAX: usize = 2000;
/// The wire values of the config operations.
const SET: i8 = 0;
const DELETE: i8 = 1;

/// What a setting is stored for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Resource {
    Topic(String),
    Group(String),
    Node(i32),
    /// The default of all brokers.
    Cluster,
}

/// Whether the controller stores a valid change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// It only checks the change.
    ValidateOnly,
    /// It stores the change.
    Apply,
}

/// A setting of a topic or a node, described for people.
#[derive(Debug, Serialize)]
pub struct SettingRow {
    pub key: String,
    /// `None` if the value is null or secret.
    pub value: Option<String>,
    /// A time or a size in words.
    pub readable: Option<String>,
    pub origin: Origin,
    pub description: Option<String>,
}

/// Fetches these keys, or all, with only their effective values. It omits the topics that don't
/// exist, and those whose settings the user may not describe.
pub async fn describe_readable_topics(
    cluster: &Cluster,
    topics: &[String],
    keys: Option<&[&str]>,
) -> Result<BTreeMap<String, Settings>, Failure> {
    let mut described = BTreeMap::new();
    let versions = DESCRIBE_CONFIGS_VERSION..=DESCRIBE_CONFIGS_VERSION;
    let Some(version) = cluster.version::<DescribeConfigsRequest>(versions) else {
        return Ok(described);
    };
    let topics = Vec::from_iter(BTreeSet::from_iter(topics));
    for chunk in topics.chunks(keys.map_or(RESOURCES_MAX, |_| RESOURCES_WITH_KEYS_MAX)) {
        let resources = chunk.iter().map(|name| config_resource(TOPIC_RESOURCE, name, keys));
        let request = DescribeConfigsRequest::default().with_resources(resources.collect());
        for result in cluster.send(&request, version).await?.results {
            let code = result.error_code;
            if !is_authorization_code(code) && code != ErrorCode::UnknownTopicOrPartition.code() {
                let name = result.resource_name.to_string();
                described.insert(name.clone(), settings_of(&Resource::Topic(name), result)?);
            }
        }
    }
    Ok(described)
}

/// Fetches all settings of each topic.
pub async fn describe_topics(
    cluster: &Cluster,
    topics: &[String],
) -> Result<BTreeMap<String, Settings>, Failure> {
    let mut described = BTreeMap::new();
    for chunk in topics.chunks(RESOURCES_MAX) {
        let request = describe_request(TOPIC_RESOURCE, chunk);
        for result in cluster.send(&request, DESCRIBE_CONFIGS_VERSION).await?.results {
            let name = result.resource_name.to_string();
            described.insert(name.clone(), settings_of(&Resource::Topic(name), result)?);
        }
    }
    Ok(described)
}

/// Fetches all settings of a group.
pub async fn describe_group(cluster: &Cluster, name: &str) -> Result<Settings, Failure> {
    let request = describe_request(GROUP_RESOURCE, &[name.to_owned()]);
    let result = cluster.send(&request, DESCRIBE_CONFIGS_VERSION).await?.results.pop();
    settings_of(&Resource::Group(name.to_owned()), result.unwrap_or_default())
}

/// Fetches all settings of a broker. Only the broker itself knows its static ones.
pub async fn describe_node(cluster: &mut Cluster, id: i32) -> Result<Settings, Failure> {
    let request = describe_request(BROKER_RESOURCE, &[id.to_string()]);
    let client = cluster.broker(BrokerId(id)).await?;
    let response = client.call(&request, DESCRIBE_CONFIGS_VERSION).await;
    let response = response.map_err(|error| cluster.request_failure(BrokerId(id), &error))?;
    let is_empty = || {
        Failure::new(Exit::Failed, format!("node {id} returned an empty DescribeConfigs response"))
    };
    let result = response.results.into_iter().next().ok_or_else(is_empty)?;
    let mut settings = settings_of(&Resource::Node(id), result)?;
    // Brokers describe these only while they are set.
    for key in KAFKA_RATES {
        let current = Level { origin: Origin::Default, value: Some(i64::MAX.to_string()) };
        let levels = vec![current.clone()];
        let unset = Setting { current, levels, is_secret: false, is_static: false };
        settings.entry(key.to_owned()).or_insert(unset);
    }
    Ok(settings)
}

/// Describes every setting of a topic or a node for people.
pub(crate) async fn explain(
    cluster: &mut Cluster,
    resource: &Resource,
) -> Result<Vec<SettingRow>, Failure> {
    let request = describe_request(resource.kind(), &[resource.name()]);
    let request = request.with_include_documentation(true);
    let mut response = match resource {
        Resource::Node(id) => {
            let client = cluster.broker(BrokerId(*id)).await?;
            let response = client.call(&request, DOCUMENTATION_VERSION).await;
            response.map_err(|error| cluster.request_failure(BrokerId(*id), &error))?
        }
        _ => cluster.send(&request, DOCUMENTATION_VERSION).await?,
    };
    let result = response.results.pop().unwrap_or_default();
    let texts = result.configs.iter().map(|it| (it.name.to_string(), it.documentation.clone()));
    let texts = BTreeMap::from_iter(texts);
    let rows = settings_of(resource, result)?.into_iter().map(|(key, setting)| {
        let Level { origin, value } = setting.current;
        SettingRow {
            readable: value.as_deref().and_then(|value| units::readable(&key, value)),
            description: texts.get(&key).and_then(Option::as_deref).map(str::to_owned),
            key,
            value,
            origin,
        }
    });
    Ok(rows.collect())
}

fn describe_request(kind: i8, names: &[String]) -> DescribeConfigsRequest {
    let resources = names.iter().map(|name| config_resource(kind, name, None));
    DescribeConfigsRequest::default()
        .with_resources(resources.collect())
        .with_include_synonyms(true)
}

fn settings_of(resource: &Resource, result: DescribeConfigsResult) -> Result<Settings, Failure> {
    if result.error_code != 0 {
        let context = format!("cannot read the settings of {resource}");
        return Err(Failure::from_code(
            result.error_code,
            context,
            result.error_message.as_deref(),
        ));
    }
    let settings = result.configs.into_iter().map(|config| {
        let key = config.name.to_string();
        let value = config.value.filter(|_| !config.is_sensitive).map(|value| value.to_string());
        let synonyms = config.synonyms.iter();
        let setting = Setting {
            current: Level { origin: Origin::from_wire(config.config_source), value },
            levels: synonyms.filter_map(|synonym| level_of(resource, &key, synonym)).collect(),
            is_secret: config.is_sensitive,
            is_static: config.read_only,
        };
        (key, setting)
    });
    Ok(settings.collect())
}

/// Converts a synonym to a value of `key`. A topic inherits from broker settings with other keys
/// and units. Among a broker's settings, each unit is a setting of its own.
fn level_of(resource: &Resource, key: &str, synonym: &DescribeConfigsSynonym) -> Option<Level> {
    let value = synonym.value.as_ref().map(ToString::to_string);
    let value = match (resource, value.as_ref().and_then(|value| value.parse::<i64>().ok())) {
        _ if synonym.name.as_str() == key => value,
        (Resource::Topic(_), Some(number @ 1..)) => {
            Some(number.saturating_mul(unit_ms(&synonym.name)).to_string())
        }
        (Resource::Topic(_) | Resource::Group(_), _) => value,
        (Resource::Node(_) | Resource::Cluster, _) => return None,
    };
    Some(Level { origin: Origin::from_wire(synonym.source), value })
}

/// Changes the settings of each resource. The changes of one resource succeed or fail together.
pub async fn alter(
    cluster: &Cluster,
    client: &Client,
    alterations: &[(Resource, Vec<Change>)],
    mode: Mode,
) -> Result<(), Failure> {
    for chunk in alterations.chunks(RESOURCES_MAX) {
        let resources = chunk.iter().map(|(resource, changes)| alteration(resource, changes));
        let request = IncrementalAlterConfigsRequest::default()
            .with_resources(resources.collect())
            .with_validate_only(mode == Mode::ValidateOnly);
        let response = client.call(&request, INCREMENTAL_ALTER_CONFIGS_VERSION).await;
        let response = response
            .map_err(|error| request_failure(cluster, &error, "cannot change the settings"))?;
        let Some(rejected) = response.responses.iter().find(|it| it.error_code != 0) else {
            continue;
        };
        let is_rejected =
            |(resource, _): &&(Resource, _)| *resource.name() == *rejected.resource_name;
        let (resource, changes) = chunk.iter().find(is_rejected).unwrap_or(&chunk[0]);
        let message = rejected.error_message.as_deref().map(|text| hide_secrets(text, changes));
        let context = format!("cannot change the settings of {resource}");
        return Err(rejection(cluster, rejected.error_code, context, message.as_deref()));
    }
    Ok(())
}

pub(crate) fn alteration(resource: &Resource, changes: &[Change]) -> AlterConfigsResource {
    let config = |change: &Change| {
        AlterableConfig::default()
            .with_name(change.key.clone().into())
            .with_config_operation(if change.value.is_some() { SET } else { DELETE })
            .with_value(change.value.clone().map(Into::into))
    };
    AlterConfigsResource::default()
        .with_resource_type(resource.kind())
        .with_resource_name(resource.name().into())
        .with_configs(changes.iter().map(config).collect())
}

/// Apache Kafka's error messages may quote the rejected value.
fn hide_secrets(message: &str, changes: &[Change]) -> String {
    let secrets = changes.iter().filter(|change| change.is_secret);
    let values = secrets.filter_map(|change| change.value.as_deref());
    let values = values.filter(|value| !value.is_empty());
    values.fold(message.to_owned(), |message, value| message.replace(value, HIDDEN))
}

impl Resource {
    /// Returns the origin of the values that are stored for this resource.
    pub fn origin(&self) -> Origin {
        match self {
            Resource::Topic(_) => Origin::Topic,
            Resource::Group(_) => Origin::Group,
            Resource::Node(_) => Origin::Node,
            Resource::Cluster => Origin::Cluster,
        }
    }

    pub fn kind(&self) -> i8 {
        match self {
            Resource::Topic(_) => TOPIC_RESOURCE,
            Resource::Group(_) => GROUP_RESOURCE,
            Resource::Node(_) | Resource::Cluster => BROKER_RESOURCE,
        }
    }

    pub fn name(&self) -> String {
        match self {
            Resource::Topic(name) | Resource::Group(name) => name.clone(),
            Resource::Node(id) => id.to_string(),
            Resource::Cluster => String::new(),
        }
    }
}

impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Resource::Topic(name) => write!(f, "topic {name}"),
            Resource::Group(name) => write!(f, "group {name}"),
            Resource::Node(id) => write!(f, "node {id}"),
            Resource::Cluster => f.write_str("the cluster"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_topic_inherits_a_broker_setting_in_its_own_unit() {
        let topic = Resource::Topic("t".to_owned());
        for (resource, key, name, value, expected) in [
            (&topic, "retention.ms", "log.retention.hours", "2", Some("7200000")),
            (&topic, "retention.ms", "log.retention.hours", "-1", Some("-1")),
            (&topic, "max.message.bytes", "message.max.bytes", "2", Some("2")),
            (&Resource::Node(1), "log.retention.hours", "log.retention.hours", "2", Some("2")),
            (&Resource::Node(1), "log.retention.hours", "log.retention.ms", "2", None),
        ] {
            let synonym = DescribeConfigsSynonym::default().with_name(name.into());
            let level = level_of(resource, key, &synonym.with_value(Some(value.into())));
            assert_eq!(level.and_then(|level| level.value).as_deref(), expected, "{key} {name}");
        }
    }

    #[test]
    fn a_rejection_does_not_quote_a_secret() {
        let change = |value: &str, is_secret| Change { is_secret, ..Change::set("key", value) };
        let changes = [change("hunter2", true), change("", true), change("ten", false)];
        let message = hide_secrets("Invalid values hunter2 and ten", &changes);
        assert_eq!(message, "Invalid values [hidden] and ten");
    }
}
