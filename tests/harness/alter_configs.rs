//! Changes dynamic settings with IncrementalAlterConfigs requests.

use kafka_protocol::messages::{
    IncrementalAlterConfigsRequest,
    incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig},
};

use crate::wire::{Wire, text};

/// The resource whose setting is changed.
#[derive(Debug, Clone, Copy)]
pub enum ConfigResource<'a> {
    /// The topic with this name.
    Topic(&'a str),
    /// The broker with this id.
    Node(usize),
    /// The cluster-wide default, for brokers without their own value.
    EveryNode,
}

/// Builds a version 1 request that sets a value, or restores the default if `value` is `None`.
#[must_use]
pub fn alter_request(
    target: ConfigResource<'_>,
    key: &str,
    value: Option<&str>,
) -> IncrementalAlterConfigsRequest {
    let config = AlterableConfig::default()
        .with_name(text(key))
        .with_config_operation(i8::from(value.is_none()))
        .with_value(value.map(text));
    // Kafka's resource type codes: 2 is TOPIC and 4 is BROKER.
    let (kind, name) = match target {
        ConfigResource::Topic(topic) => (2, text(topic)),
        ConfigResource::Node(node) => (4, text(&node.to_string())),
        ConfigResource::EveryNode => (4, text("")),
    };
    let resource = AlterConfigsResource::default()
        .with_resource_type(kind)
        .with_resource_name(name)
        .with_configs(vec![config]);
    IncrementalAlterConfigsRequest::default().with_resources(vec![resource])
}

/// Sets a value or restores the default, and returns Kafka's error code.
///
/// # Panics
/// If the node does not respond.
pub fn alter(wire: &mut Wire, resource: ConfigResource<'_>, key: &str, value: Option<&str>) -> i16 {
    let response = wire.call(&alter_request(resource, key, value), 1).expect("a response");
    response.responses[0].error_code
}
