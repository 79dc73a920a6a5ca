//! Handles DescribeConfigs: the settings of topics and of this broker, with the source of each
//! value.

use std::{
    cell::LazyCell,
    collections::BTreeSet,
    ops::{Deref, RangeInclusive},
    sync::Arc,
};

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        DescribeConfigsRequest,
        describe_configs_request::DescribeConfigsResource,
        describe_configs_response::{
            DescribeConfigsResourceResult, DescribeConfigsResult, DescribeConfigsSynonym,
        },
    },
    protocol::StrBytes,
};
use tidelog_metadata::{
    ControllerError, MIN_INSYNC, MetadataImage, MinInsync, REPLICATION_FACTOR,
    image::placement::{CORDONED_LOG_DIRS, DECOMMISSION},
    record::ConfigResource,
};
use tidelog_net::request_handler_trait::{CloseReason, Handled};
use tidelog_protocol::{Outgoing, RequestError, request, response};
use tidelog_types::{
    BrokerId, ErrorCode,
    acl::AclOperation,
    group_config::GroupConfig,
    no_effect_settings,
    setting_definition::{Kind, Property},
    topic_settings::TopicSettings,
};

use crate::{
    api::{
        broker::Broker,
        config_resource::{self, BROKER, BROKER_LOGGER, CLIENT_METRICS, ResourceError},
        pending_reply::{ready, respond_with},
        request_context::{RequestContext, message},
    },
    common::spawn_blocking::spawn_blocking,
    config::{
        NodeSettings, dynamic_config,
        topic_defaults::{self, topic_defaults},
    },
};

/// The bounds of the size limit of a response, which is a quarter of the node's memory.
const RESPONSE_BYTES_MAX: RangeInclusive<i64> = (32 << 20)..=(1 << 30);
/// A request for more resources takes too long for a connection's thread.
const INLINE_RESOURCES_MAX: usize = 1000;
/// These are described only while they are set, because tools wait for a deleted one to disappear.
const THROTTLES: [&str; 2] =
    ["leader.replication.throttled.rate", "follower.replication.throttled.rate"];
/// First version with types and documentation (KIP-569).
const TYPES_FROM: i16 = 3;
/// The settings that any broker describes for any other, because the metadata has them in full. So
/// a tool can see that a dead broker is being decommissioned.
const PLACEMENT_KEYS: [&str; 2] = [CORDONED_LOG_DIRS, DECOMMISSION];

/// The source of a setting's value, numbered as in Kafka's `ConfigSource`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConfigSource {
    Topic = 1,
    DynamicBroker = 2,
    DynamicDefaultBroker = 3,
    StaticBroker = 4,
    Default = 5,
    Group = 8,
}

/// One setting in a DescribeConfigs response.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct DescribedConfig {
    pub property: &'static Property,
    /// The whole key, if the setting is that of one listener.
    pub full_key: Option<String>,
    pub value: String,
    pub source: ConfigSource,
    pub read_only: bool,
    /// The setting's values in order of precedence, from the effective one to the default.
    pub synonyms: Vec<Synonym>,
}

/// A setting's value at one level: its key at that level, the value, and the source.
pub(crate) type Synonym = (&'static str, String, ConfigSource);

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: DescribeConfigsRequest = request::decode(context.version(), body)?;
    broker.check_topic_items(&context, request.resources.len())?;
    if request.resources.len() <= INLINE_RESOURCES_MAX {
        return Ok(ready(respond(broker, &context, &request, response_bytes_max(broker))));
    }
    let decoded_bytes = request.resources.len() * size_of::<DescribeConfigsResource>();
    let Some(admitted) = broker.large_responses.admit(context.frame_bytes + decoded_bytes) else {
        return Ok(ready(respond(broker, &context, &request, 0)));
    };
    let broker = Arc::clone(broker);
    Ok(respond_with(async move {
        let turn = broker.large_responses.turn().await;
        let responding = spawn_blocking(move || {
            let _admitted = admitted;
            let response = respond(&broker, &context, &request, response_bytes_max(&broker))?;
            Ok(response.holding(turn))
        });
        responding.await.unwrap_or(Err(CloseReason::Shutdown))
    }))
}

fn response_bytes_max(broker: &Broker) -> usize {
    let (least, most) = RESPONSE_BYTES_MAX.into_inner();
    (broker.settings.broker.node_memory_bytes / 4).clamp(least, most) as usize
}

/// Refuses the resources that follow the first `bytes_max` of the response.
fn respond(
    broker: &Broker,
    context: &RequestContext,
    request: &DescribeConfigsRequest,
    bytes_max: usize,
) -> Result<Outgoing, CloseReason> {
    let image = broker.image.load_full();
    let defaults = LazyCell::new(|| TopicDefaults::of(broker, &image));
    let mut seen = BTreeSet::new();
    let encoded =
        response::encode_each(&context.header, request.resources.iter(), |resource, bytes| {
            let described = match seen.insert((resource.resource_type, &resource.resource_name)) {
                _ if bytes >= bytes_max => {
                    let text = "the node has no memory left for so large a response; retry with at \
                            most 1,000 resources in a request";
                    Err((ErrorCode::PolicyViolation, text.to_owned()))
                }
                false => Err((ErrorCode::InvalidRequest, "the resource is named twice".to_owned())),
                true => describe(broker, context, &image, &defaults, resource),
            };
            result(broker, context, request, resource, described)
        });
    context.finish_encoded(&broker.metrics, encoded)
}

fn result(
    broker: &Broker,
    context: &RequestContext,
    request: &DescribeConfigsRequest,
    resource: &DescribeConfigsResource,
    described: Result<Vec<DescribedConfig>, ResourceError>,
) -> DescribeConfigsResult {
    let result = DescribeConfigsResult::default()
        .with_resource_type(resource.resource_type)
        .with_resource_name(resource.resource_name.clone());
    match described {
        Ok(described) => {
            // An empty key list requests all settings, as in Kafka.
            let keys = resource.configuration_keys.as_ref().filter(|keys| !keys.is_empty());
            let keys: Option<BTreeSet<&str>> =
                keys.map(|keys| keys.iter().map(StrBytes::as_str).collect());
            let is_wanted = |key: &str| keys.as_ref().is_none_or(|keys| keys.contains(key));
            let wanted = described
                .into_iter()
                .filter(|d| is_wanted(d.full_key.as_deref().unwrap_or(d.property.key)));
            let configs = wanted.map(|d| to_wire(request, context.version(), d)).collect();
            result.with_configs(configs).with_error_message(None)
        }
        Err((code, text)) => result
            .with_error_code(context.error(&broker.metrics, code))
            .with_error_message(Some(message(text))),
    }
}

fn describe(
    broker: &Broker,
    context: &RequestContext,
    image: &MetadataImage,
    defaults: &impl Deref<Target = TopicDefaults>,
    wanted: &DescribeConfigsResource,
) -> Result<Vec<DescribedConfig>, ResourceError> {
    let (me, kind) = (broker.identity.node_id, wanted.resource_type);
    let operation = AclOperation::DescribeConfigs;
    config_resource::authorize(broker, context, operation, kind, &wanted.resource_name)?;
    let kind = match kind {
        // These resources have no settings, and none can be set.
        CLIENT_METRICS => return Ok(Vec::new()),
        // Every broker describes its own loggers.
        BROKER_LOGGER => BROKER,
        other => other,
    };
    if let Some(other) = placement_query(wanted).filter(|id| *id != me) {
        return placement_of(image, other);
    }
    match config_resource::local_resource(me, kind, &wanted.resource_name)? {
        _ if wanted.resource_type == BROKER_LOGGER => Ok(Vec::new()),
        ConfigResource::Topic(name) => {
            let code = ErrorCode::UnknownTopicOrPartition;
            let topic = image.topics().get(&name).ok_or_else(|| (code, code.text().to_owned()))?;
            let overrides: Vec<_> = image.configs().topic(&name).collect();
            let states = topic.partitions().map(|(_, state)| state);
            let replicas = states.map(|state| state.replicas.len() - state.adding_replicas.len());
            Ok(defaults.topic(&overrides, replicas.min().unwrap_or(0)))
        }
        ConfigResource::Broker(Some(_)) => Ok(node(broker, image)),
        ConfigResource::Broker(None) => Ok(all_nodes(broker, image)),
        resource @ ConfigResource::Group(_) => Ok(group(broker, image, &resource)),
    }
}

/// Describes a group's settings. Some fall back to the broker's key with the prefix `group.`
fn group(broker: &Broker, image: &MetadataImage, group: &ConfigResource) -> Vec<DescribedConfig> {
    /// As in Kafka, these are described only once the group has set them.
    const WARM_UP_KEYS: [&str; 3] = [
        "streams.acceptable.recovery.lag",
        "streams.num.warmup.replicas",
        "streams.task.offset.interval.ms",
    ];
    let describe = |property: &'static Property| {
        let own = image.configs().get(group).and_then(|overrides| overrides.get(property.key));
        let own = own.map(|value| (property.key, value.to_owned(), ConfigSource::Group));
        if own.is_none() && WARM_UP_KEYS.contains(&property.key) {
            return None;
        }
        let inherited = match NodeSettings::property(&format!("group.{}", property.key)) {
            Some(of_broker) => broker_synonyms(broker, image, of_broker.key, of_broker),
            None => vec![(property.key, property.default.to_owned(), ConfigSource::Default)],
        };
        Some(DescribedConfig::of(property, false, own.into_iter().chain(inherited).collect()))
    };
    GroupConfig::PROPERTIES.iter().filter_map(describe).collect()
}

/// Returns the broker of a request that names only [`PLACEMENT_KEYS`].
fn placement_query(wanted: &DescribeConfigsResource) -> Option<BrokerId> {
    let keys = wanted.configuration_keys.as_ref().filter(|keys| !keys.is_empty())?;
    let resource = config_resource::resource(wanted.resource_type, &wanted.resource_name);
    let Ok(ConfigResource::Broker(broker_id)) = resource else { return None };
    broker_id.filter(|_| keys.iter().all(|key| PLACEMENT_KEYS.contains(&key.as_str())))
}

/// Describes the [`PLACEMENT_KEYS`] of another broker.
fn placement_of(
    image: &MetadataImage,
    broker_id: BrokerId,
) -> Result<Vec<DescribedConfig>, ResourceError> {
    let Some(registration) = image.cluster().broker(broker_id) else {
        let error = ControllerError::UnknownBroker { broker_id };
        return Err((error.error_code(), error.to_string()));
    };
    let resource = ConfigResource::Broker(Some(broker_id));
    let describe = |key: &'static str| {
        let property =
            NodeSettings::property(key).expect("the config key must be a known node setting");
        let is_static = key == CORDONED_LOG_DIRS && registration.is_cordoned;
        let levels = [
            (dynamic_config::dynamic_value(image, &resource, key), ConfigSource::DynamicBroker),
            (is_static.then_some("*"), ConfigSource::StaticBroker),
            (Some(property.default), ConfigSource::Default),
        ];
        let synonyms =
            levels.into_iter().filter_map(|(value, source)| Some((key, value?.to_owned(), source)));
        DescribedConfig::of(property, false, synonyms.collect())
    };
    Ok(PLACEMENT_KEYS.map(describe).into())
}

/// The settings that topics inherit. Computed once for all topics in a request.
pub(crate) struct TopicDefaults {
    /// Each setting's inherited value and synonyms, in key order.
    inherited: Vec<(&'static Property, String, Vec<Synonym>)>,
    /// The cluster's default `min.insync.replicas`, if it applies. It depends on a topic's replica
    /// count.
    min_insync: Option<MinInsync>,
}

impl TopicDefaults {
    pub(crate) fn of(broker: &Broker, image: &MetadataImage) -> TopicDefaults {
        let defaults = topic_defaults(&broker.effective_settings(image));
        let inherited = TopicSettings::PROPERTIES.iter().map(|property| {
            // The broker setting may have a different unit, such as hours where the topic setting
            // has milliseconds.
            let value =
                defaults.get(property.key).expect("the config key must be a known topic setting");
            (property, value, inherited(broker, image, property))
        });
        let min_insync = image.configs().min_insync_defaults().map(MinInsync::from);
        TopicDefaults { inherited: inherited.collect(), min_insync }
    }

    /// Describes the settings of a topic with these overrides, in key order. `replicas` is the
    /// smallest replica count among its partitions.
    pub(crate) fn topic(
        &self,
        overrides: &[(&str, &str)],
        replicas: usize,
    ) -> Vec<DescribedConfig> {
        let described = self.inherited.iter().map(|(property, value, inherited)| {
            let (mut value, mut inherited) = (value.clone(), inherited.clone());
            if let Some(min_insync) = self.min_insync.filter(|_| property.key == MIN_INSYNC) {
                value = min_insync.for_replicas(replicas).to_string();
                if value == property.default {
                    inherited = vec![(property.key, value.clone(), ConfigSource::Default)];
                }
            }
            let set = overrides.iter().find(|(key, _)| *key == property.key);
            let own =
                set.map(|(_, value)| (property.key, (*value).to_owned(), ConfigSource::Topic));
            let synonyms = own.into_iter().chain(inherited).collect();
            let described = DescribedConfig::of(property, false, synonyms);
            match set {
                Some(_) => described,
                None => DescribedConfig { value, ..described },
            }
        });
        let unknown = overrides.iter().filter(|(key, _)| TopicSettings::property(key).is_none());
        let unknown = unknown.map(|&(key, value)| DescribedConfig {
            full_key: Some(key.to_owned()),
            ..DescribedConfig::of(&UNKNOWN, false, vec![("", value.into(), ConfigSource::Topic)])
        });
        described.chain(unknown).collect()
    }
}

/// Stands for a stored setting of another release. Tools remove only settings that are described.
const UNKNOWN: Property = Property {
    key: "",
    kind: Kind::Text,
    default: "",
    doc: "A setting of another release, which this one ignores.",
    dynamic: false,
};

/// Returns the broker-level synonyms that a topic setting falls back to.
fn inherited(broker: &Broker, image: &MetadataImage, property: &'static Property) -> Vec<Synonym> {
    let of_broker = topic_defaults::broker_synonyms(property.key).iter();
    let of_broker = of_broker.filter_map(|synonym| NodeSettings::property(synonym.key));
    let levels =
        of_broker.map(|of_broker| broker_synonyms(broker, image, of_broker.key, of_broker));
    // With several broker keys, only the last key's default is reported, as in Kafka.
    let mut default = (property.key, property.default.to_owned(), ConfigSource::Default);
    let mut synonyms = Vec::new();
    for mut levels in levels {
        default = levels.pop().expect("a setting must have a default");
        synonyms.append(&mut levels);
    }
    synonyms.push(default);
    synonyms
}

/// Describes this node's settings in table order, then those that are set for listeners, and then
/// the stored ones without effect.
fn node(broker: &Broker, image: &MetadataImage) -> Vec<DescribedConfig> {
    let describe = |key: &str, property: &'static Property| {
        let synonyms = broker_synonyms(broker, image, key, property);
        let full_key = (key != property.key).then(|| key.to_owned());
        DescribedConfig { full_key, ..DescribedConfig::of(property, !property.dynamic, synonyms) }
    };
    let of_node = NodeSettings::properties().map(|property| describe(property.key, property));
    let of_node = of_node
        .filter(|it| it.source != ConfigSource::Default || !THROTTLES.contains(&it.property.key));
    let effective = broker.effective_settings(image);
    let of_listeners = effective.listener_keys();
    let of_listeners =
        of_listeners.filter_map(|key| Some(describe(key, NodeSettings::property(key)?)));
    let stored = dynamic_config::keys_without_effect(image, broker.identity.node_id).into_iter();
    let stored = stored.filter_map(|key| Some(describe(key, no_effect_settings::property(key)?)));
    of_node.chain(of_listeners).chain(stored).collect()
}

/// Describes only the cluster-wide dynamic broker defaults.
fn all_nodes(broker: &Broker, image: &MetadataImage) -> Vec<DescribedConfig> {
    let described = node(broker, image).into_iter().filter_map(|mut described| {
        described.synonyms.retain(|(.., source)| *source == ConfigSource::DynamicDefaultBroker);
        let (_, value, source) = described.synonyms.first()?.clone();
        Some(DescribedConfig { value, source, ..described })
    });
    described.collect()
}

/// Returns the synonyms of a broker setting, highest precedence first.
fn broker_synonyms(
    broker: &Broker,
    image: &MetadataImage,
    key: &str,
    property: &'static Property,
) -> Vec<Synonym> {
    let resources = dynamic_config::resources(broker.identity.node_id);
    let changed =
        resources.iter().zip([ConfigSource::DynamicBroker, ConfigSource::DynamicDefaultBroker]);
    let changed = changed.filter_map(|(resource, source)| {
        let value = dynamic_config::dynamic_value(image, resource, key)?;
        Some((property.key, value.to_owned(), source))
    });
    let mut synonyms: Vec<Synonym> = changed.collect();
    // The cluster's stored `min.insync.replicas` overrides this node's setting.
    if let Some(defaults) = image.configs().min_insync_defaults().filter(|_| key == MIN_INSYNC) {
        let brokers = image.cluster().brokers().filter(|node| image.serves_clients(node)).count();
        let value = MinInsync::from(defaults).for_replicas(brokers).to_string();
        synonyms.push((property.key, value, ConfigSource::DynamicDefaultBroker));
    }
    if broker.settings.is_explicit(key) {
        let value = broker.settings.get(key).expect("the config key must be a known node setting");
        synonyms.push((property.key, value, ConfigSource::StaticBroker));
    }
    // Some clients create topics with this factor, so it must not exceed the brokers.
    let factor =
        (key == REPLICATION_FACTOR).then(|| image.default_replication_factor().to_string());
    let fitted = broker.settings.fitted_default(key).map(|value| value.to_string());
    let default = factor.or(fitted).unwrap_or_else(|| property.default.to_owned());
    synonyms.push((property.key, default, ConfigSource::Default));
    synonyms
}

impl DescribedConfig {
    fn of(property: &'static Property, read_only: bool, synonyms: Vec<Synonym>) -> DescribedConfig {
        let (_, value, source) = synonyms.first().cloned().expect("a setting must have a value");
        DescribedConfig { property, full_key: None, value, source, read_only, synonyms }
    }
}

fn to_wire(
    request: &DescribeConfigsRequest,
    version: i16,
    described: DescribedConfig,
) -> DescribeConfigsResourceResult {
    let DescribedConfig { property, full_key, value, source, read_only, synonyms } = described;
    let is_sensitive = property.kind == Kind::Secret;
    let shown = |value: String| (!is_sensitive).then(|| StrBytes::from_string(value));
    let full_key = full_key.map(StrBytes::from_string);
    let name = |key| full_key.clone().unwrap_or_else(|| StrBytes::from_static_str(key));
    let synonym = |(key, value, source): Synonym| {
        DescribeConfigsSynonym::default()
            .with_name(name(key))
            .with_value(shown(value))
            .with_source(source as i8)
    };
    let mut result = DescribeConfigsResourceResult::default()
        .with_name(name(property.key))
        .with_value(shown(value))
        .with_is_sensitive(is_sensitive)
        .with_read_only(read_only)
        .with_config_source(source as i8)
        .with_documentation(None);
    if request.include_synonyms {
        result.synonyms = synonyms.into_iter().map(synonym).collect();
    }
    if version >= TYPES_FROM {
        result.config_type = kind_number(property.kind);
        if request.include_documentation {
            result.documentation = Some(StrBytes::from_static_str(property.doc));
        }
    }
    result
}

/// Returns Kafka's `ConfigType` number for a setting's type.
fn kind_number(kind: Kind) -> i8 {
    match kind {
        Kind::Boolean => 1,
        Kind::Text | Kind::Form(_) | Kind::Choice(_) => 2,
        Kind::Secret => 9,
        Kind::Int { .. } => 3,
        Kind::Long { .. } => 5,
        Kind::Double { .. } => 6,
        Kind::List(_) => 7,
    }
}
