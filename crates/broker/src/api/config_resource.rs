//! Config resource types, and the code that AlterConfigs and IncrementalAlterConfigs share.

use std::{collections::BTreeMap, sync::Arc};

use kafka_protocol::protocol::{Encodable, StrBytes};
use tidelog_metadata::{
    AlterConfigs, Alteration, ConfigOperation, ControllerError, image::placement::DECOMMISSION,
    record::ConfigResource,
};
use tidelog_net::request_handler_trait::Handled;
use tidelog_types::{
    BrokerId, ErrorCode,
    acl::{AclOperation, Resource},
    setting_definition::PropertyValue as _,
    topic_policy::TOPIC_POLICY,
};

use super::{
    access::dead_letter_rights,
    broker::Broker,
    pending_reply::{DEFAULT_TIMEOUT, park},
    reports::retention_holds::added_values,
    request_context::{RequestContext, message},
};
use crate::config::{
    authorizer_settings::AUTHORIZER_MODE,
    dynamic_config::check_value,
    group_config::{group_config, group_defaults},
    node_authentication::PLAINTEXT_ALLOWED,
    streams_limits,
};

/// The resource type of a topic's settings.
pub(crate) const TOPIC: i8 = 2;
/// The resource type of a broker's settings. An empty name means the cluster-wide defaults.
pub(crate) const BROKER: i8 = 4;
/// The resource type of per-logger levels. Rejected, because a broker has only one log level.
pub(crate) const BROKER_LOGGER: i8 = 8;
/// The resource type of client metrics subscriptions (KIP-714).
pub(crate) const CLIENT_METRICS: i8 = 16;
/// The resource type of a group's settings (KIP-848). In classic groups, the members supply them.
pub(crate) const GROUP: i8 = 32;

/// The dynamic settings that can switch access control or the topic policy off, or remove a broker.
/// Changing one needs the same right as changing ACLs and unregistering brokers. Kafka lacks them
/// all, so a replacement changes only those that it names.
const PRIVILEGED_KEYS: [&str; 4] = [AUTHORIZER_MODE, PLAINTEXT_ALLOWED, TOPIC_POLICY, DECOMMISSION];

/// The error code and message with which a request for a resource is rejected.
pub(crate) type ResourceError = (ErrorCode, String);

/// A resource as named in a request, with the requested change or the error for it.
pub(crate) struct NamedResource<T> {
    pub kind: i8,
    pub name: StrBytes,
    pub change: Result<T, ResourceError>,
}

/// Authorizes an operation on the settings of a resource. An unknown type passes here, and fails
/// when it is parsed.
pub(crate) fn authorize(
    broker: &Broker,
    context: &RequestContext,
    operation: AclOperation,
    kind: i8,
    name: &str,
) -> Result<(), ResourceError> {
    let resource = match kind {
        TOPIC => Resource::topic(name),
        GROUP => Resource::group(name),
        BROKER | BROKER_LOGGER | CLIENT_METRICS => Resource::CLUSTER,
        _ => return Ok(()),
    };
    broker.require(context, operation, resource).map_err(|code| (code, code.text().to_owned()))
}

/// Parses a resource that this broker can describe. Other brokers are rejected, because this broker
/// doesn't know their static settings.
pub(crate) fn local_resource(
    me: BrokerId,
    kind: i8,
    name: &str,
) -> Result<ConfigResource, ResourceError> {
    match resource(kind, name)? {
        ConfigResource::Broker(Some(other)) if other != me => {
            let text = format!("Unexpected broker id, expected {me}, but received {name}");
            Err((ErrorCode::InvalidRequest, text))
        }
        found => Ok(found),
    }
}

/// Parses a resource type and name.
pub(crate) fn resource(kind: i8, name: &str) -> Result<ConfigResource, ResourceError> {
    let reject = |text: String| Err((ErrorCode::InvalidRequest, text));
    match kind {
        TOPIC => Ok(ConfigResource::Topic(name.to_owned())),
        BROKER if name.is_empty() => Ok(ConfigResource::Broker(None)),
        // Accept only the canonical spelling, so that two names in one request can't mean the same
        // broker.
        BROKER => match name.parse::<i32>() {
            Ok(id) if id.to_string() == name => Ok(ConfigResource::Broker(Some(BrokerId(id)))),
            _ => reject(format!("Node id must be an integer, but it is: {name}")),
        },
        BROKER_LOGGER => {
            reject("per-logger levels are not supported: set the broker's logging.level".to_owned())
        }
        CLIENT_METRICS => reject("client metrics are not collected yet".to_owned()),
        GROUP => Ok(ConfigResource::Group(name.to_owned())),
        other => reject(format!("Unknown resource type {other}")),
    }
}

/// The result of altering one resource.
pub(crate) struct AlterOutcome {
    pub kind: i8,
    pub name: StrBytes,
    pub error_code: i16,
    pub error_message: Option<StrBytes>,
}

/// Sends the valid alterations to the controller, and responds for each resource in request order.
pub(crate) fn alter<R: Encodable + 'static>(
    broker: &Arc<Broker>,
    context: RequestContext,
    resources: Vec<NamedResource<Alteration>>,
    validate_only: bool,
    respond: fn(Vec<AlterOutcome>) -> R,
) -> Handled {
    let (alterations, mut outcomes) = split(broker, &context, resources);
    let receiver = broker.controller_for(&context).alter_configs(alterations, validate_only);
    let broker = Arc::clone(broker);
    park(receiver, Some(DEFAULT_TIMEOUT), move |altered| {
        merge_results(&mut outcomes, altered.into_result());
        let to_outcome = |outcome: NamedResource<()>| {
            let error = outcome.change.err();
            let code = error.as_ref().map_or(ErrorCode::None, |(code, _)| *code);
            AlterOutcome {
                kind: outcome.kind,
                name: outcome.name,
                error_code: context.error(&broker.metrics, code),
                error_message: error.map(|(_, text)| message(text)),
            }
        };
        let response = respond(outcomes.into_iter().map(to_outcome).collect());
        context.encode(&broker.metrics, &response)
    })
}

/// Returns the alterations to send to the controller, and one outcome per resource with any
/// validation or authorization error.
///
/// A broker forwards requests for its own settings. So the resources here may belong to any broker.
fn split(
    broker: &Broker,
    context: &RequestContext,
    resources: Vec<NamedResource<Alteration>>,
) -> (Vec<AlterConfigs>, Vec<NamedResource<()>>) {
    let mut counts: BTreeMap<(i8, StrBytes), usize> = BTreeMap::new();
    resources
        .iter()
        .for_each(|named| *counts.entry((named.kind, named.name.clone())).or_insert(0) += 1);
    let mut alterations = Vec::new();
    let outcome = |NamedResource { kind, name, change }: NamedResource<Alteration>| {
        let is_named_once = counts.get(&(kind, name.clone())) == Some(&1);
        let checked = match is_named_once {
            true => change.and_then(|change| check(broker, context, kind, &name, change)),
            false => {
                let text = "Each resource must appear at most once.".to_owned();
                Err((ErrorCode::InvalidRequest, text))
            }
        };
        let change = checked.map(|alteration| alterations.push(alteration));
        NamedResource { kind, name, change }
    };
    let outcomes = resources.into_iter().map(outcome).collect();
    (alterations, outcomes)
}

/// Authorizes an alteration, and parses its resource.
fn check(
    broker: &Broker,
    context: &RequestContext,
    kind: i8,
    name: &str,
    mut alteration: Alteration,
) -> Result<AlterConfigs, ResourceError> {
    authorize(broker, context, AclOperation::AlterConfigs, kind, name)?;
    let resource = resource(kind, name)?;
    let changes = |key: &&str| match &alteration {
        Alteration::Incremental(changes) => changes.iter().any(|(changed, _)| changed == key),
        Alteration::ReplaceAll(values) => values.iter().any(|(changed, _)| changed == key),
    };
    if kind == BROKER
        && let Some(key) = PRIVILEGED_KEYS.into_iter().find(changes)
    {
        let allowed = broker.require(context, AclOperation::Alter, Resource::CLUSTER);
        allowed.map_err(|code| {
            (code, format!("Changing {key} needs the Alter permission on the cluster."))
        })?;
        check_access_control_key(broker, &resource, key)?;
    }
    if kind == BROKER {
        for (key, value) in new_values(&alteration) {
            check_value(key, value).map_err(|text| (ErrorCode::InvalidRequest, text))?;
            if key == PLAINTEXT_ALLOWED && bool::read(value) == Some(false) {
                check_all_nodes_have_tls(broker)?;
            }
        }
    }
    if kind == TOPIC {
        let allowed = broker.require_named_groups(context, name, added_values(&alteration));
        let text = "Adding a group to retention.groups needs the Describe permission on it.";
        allowed.map_err(|code| (code, text.to_owned()))?;
    }
    if kind == GROUP {
        dead_letter_rights::authorize(broker, context, &resource, &mut alteration)?;
        let settings = &broker.settings.broker;
        let current = group_config(&group_defaults(settings), &broker.image.load(), name);
        streams_limits::check(settings, current, &alteration)
            .map_err(|text| (ErrorCode::InvalidConfig, text))?;
    }
    Ok(AlterConfigs { resource, alteration })
}

/// Rejects the changes after which a cluster would look closed although a node stays open.
fn check_access_control_key(
    broker: &Broker,
    resource: &ConfigResource,
    key: &str,
) -> Result<(), ResourceError> {
    let text = if key != DECOMMISSION && *resource != ConfigResource::Broker(None) {
        format!("{key} can only be changed for all brokers together.")
    } else if key == AUTHORIZER_MODE && !broker.has_authorizer() {
        let me = broker.settings.broker.node_id;
        format!("{key} needs an authorizer: set authorizer.class.name on node {me}.")
    } else {
        return Ok(());
    };
    Err((ErrorCode::InvalidConfig, text))
}

/// Returns the keys that an alteration sets, with their values as the controller would store them.
fn new_values(alteration: &Alteration) -> BTreeMap<&str, &str> {
    match alteration {
        Alteration::Incremental(changes) => (changes.iter())
            .filter_map(|(key, operation)| match operation {
                ConfigOperation::Set(value) => Some((key.as_str(), value.trim())),
                _ => None,
            })
            .collect(),
        Alteration::ReplaceAll(values) => {
            values.iter().map(|(key, value)| (key.as_str(), value.trim())).collect()
        }
    }
}

/// Forbidding plaintext too early would split the cluster, which then couldn't undo the change.
fn check_all_nodes_have_tls(broker: &Broker) -> Result<(), ResourceError> {
    let nodes = broker.settings.broker.plaintext_nodes(&broker.image.load());
    if nodes.is_empty() {
        return Ok(());
    }
    let nodes: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    let text = format!(
        "{PLAINTEXT_ALLOWED}=false would cut off the nodes whose controller listener lacks TLS or \
         the other nodes' SASL login: node.id {}. Restart them with the same protocol on the \
         controller listener first, or unregister those that are gone.",
        nodes.join(", ")
    );
    Err((ErrorCode::InvalidConfig, text))
}

/// Copies the controller's results, in order, into the outcomes that passed validation.
fn merge_results(
    outcomes: &mut [NamedResource<()>],
    altered: Result<Vec<Result<(), ControllerError>>, ErrorCode>,
) {
    let sent = outcomes.iter_mut().filter(|outcome| outcome.change.is_ok());
    match altered {
        Ok(altered) => {
            for (outcome, altered) in sent.zip(altered) {
                outcome.change = altered.map_err(|error| (error.error_code(), error.to_string()));
            }
        }
        Err(code) => {
            sent.for_each(|outcome| outcome.change = Err((code, code.text().to_owned())));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topic_and_broker_resources_parse_and_only_this_broker_is_local() {
        let topic = || Some(ConfigResource::Topic("t".to_owned()));
        let broker = |id| Some(ConfigResource::Broker(id));
        let (one, other) = (Some(BrokerId(1)), Some(BrokerId(2)));
        for (kind, name, expected, is_known) in [
            (TOPIC, "t", topic(), true),
            (BROKER, "", broker(None), true),
            (BROKER, "1", broker(one), true),
            (BROKER, "2", broker(other), false),
            (BROKER, "01", None, false),
            (BROKER, "+1", None, false),
            (BROKER, "one", None, false),
            (BROKER_LOGGER, "1", None, false),
            (CLIENT_METRICS, "m", None, false),
            (GROUP, "g", Some(ConfigResource::Group("g".to_owned())), true),
            (0, "", None, false),
            (-1, "t", None, false),
        ] {
            let known = local_resource(BrokerId(1), kind, name).ok();
            assert_eq!(known, expected.clone().filter(|_| is_known), "{kind} {name:?}");
            assert_eq!(resource(kind, name).ok(), expected, "{kind} {name:?}");
        }
    }
}
