//! Settings that administrators change while nodes run.

use kafka_protocol::messages::{
    IncrementalAlterConfigsRequest,
    incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig},
};

use crate::wire::{Wire, text};

/// Whose setting it is.
#[derive(Debug, Clone, Copy)]
pub enum Whose<'a> {
    /// One topic's.
    Topic(&'a str),
    /// One node's.
    Node(usize),
    /// Of all nodes that have none of their own.
    EveryNode,
}

/// Asks for a new value, or for the default where there is none. Version 1.
#[must_use]
pub fn alteration(
    whose: Whose<'_>,
    key: &str,
    value: Option<&str>,
) -> IncrementalAlterConfigsRequest {
    let config = AlterableConfig::default()
        .with_name(text(key))
        .with_config_operation(i8::from(value.is_none()))
        .with_value(value.map(text));
    // Kafka's numbers for the kinds of resources.
    let (kind, name) = match whose {
        Whose::Topic(topic) => (2, text(topic)),
        Whose::Node(node) => (4, text(&node.to_string())),
        Whose::EveryNode => (4, text("")),
    };
    let resource = AlterConfigsResource::default()
        .with_resource_type(kind)
        .with_resource_name(name)
        .with_configs(vec![config]);
    IncrementalAlterConfigsRequest::default().with_resources(vec![resource])
}

/// Sets a value, or goes back to the default; Kafka's error code.
///
/// # Panics
/// If the node does not answer.
pub fn alter(wire: &mut Wire, whose: Whose<'_>, key: &str, value: Option<&str>) -> i16 {
    let answer = wire.call(&alteration(whose, key, value), 1).expect("an answer");
    answer.responses[0].error_code
}
