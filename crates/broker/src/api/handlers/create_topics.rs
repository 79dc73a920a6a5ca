//! Handles CreateTopics. The controller commits the change, and the response waits until the new
//! topics are served.

use std::{cell::LazyCell, ops::Deref, sync::Arc};

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        CreateTopicsRequest, CreateTopicsResponse, TopicName,
        create_topics_request::CreatableTopic,
        create_topics_response::{CreatableTopicConfigs, CreatableTopicResult},
    },
    protocol::StrBytes,
};
use tidelog_metadata::{CreateTopic, CreateTopicResult, CreatedTopic, ReplicaAssignment};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request};
use tidelog_types::{
    BrokerId, ErrorCode,
    acl::{AclOperation, Resource},
};

use crate::{
    api::{
        access::access_checks::take_refused,
        broker::Broker,
        handlers::{describe_configs::TopicDefaults, metadata::uuid},
        pending_reply::park,
        request_context::{RequestContext, message},
    },
    coordinator::internal_topics::admit_internal_topic,
};

/// The first version whose response describes the created topic (KIP-525).
const DETAILS_FROM: i16 = 5;
/// The first version whose response has the topic id (KIP-516).
const TOPIC_ID_FROM: i16 = 7;

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let mut request: CreateTopicsRequest = request::decode(context.version(), body)?;
    context.check_items(request.topics.len())?;
    let refused = take_refused(
        &mut request.topics,
        |topic| topic.name.clone(),
        |topic| {
            broker.require_create(&context, &topic.name)?;
            let set = topic.configs.iter().filter_map(|it| Some((&*it.name, it.value.as_deref()?)));
            broker.require_named_groups(&context, &topic.name, set)
        },
    );
    let names: Vec<String> = request.topics.iter().map(|topic| topic.name.to_string()).collect();
    let (topics, image) = (request.topics.into_iter().map(create_topic), broker.image.load());
    let topics = topics.map(|it| admit_internal_topic(it, &broker.settings, &image)).collect();
    let now_ms = Some(broker.clock.wall_ms());
    let receiver =
        broker.controller_for(&context).create_topics(topics, request.validate_only, now_ms);
    let (wait, broker) = (broker.controller_timeout(request.timeout_ms), Arc::clone(broker));
    Ok(park(receiver, Some(wait), move |created| {
        let defaults = LazyCell::new(|| TopicDefaults::of(&broker, &broker.image.load()));
        let result = |created| result(&broker, &context, &defaults, created);
        let mut topics = match created.into_result() {
            Ok(created) => created.into_iter().map(result).collect(),
            Err(code) => all_failed(&broker, &context, &names, code),
        };
        for (name, code) in refused {
            topics.push(failed(&broker, &context, &name, code, code.text().to_owned()));
        }
        let response = CreateTopicsResponse::default().with_topics(topics);
        context.encode(&broker.metrics, &response)
    }))
}

fn create_topic(topic: CreatableTopic) -> CreateTopic {
    let assignment =
        |assigned: kafka_protocol::messages::create_topics_request::CreatableReplicaAssignment| {
            ReplicaAssignment {
                partition: assigned.partition_index,
                broker_ids: assigned.broker_ids.iter().map(|id| BrokerId(id.0)).collect(),
            }
        };
    CreateTopic {
        name: topic.name.to_string(),
        num_partitions: topic.num_partitions,
        replication_factor: topic.replication_factor,
        assignments: topic.assignments.into_iter().map(assignment).collect(),
        configs: topic
            .configs
            .into_iter()
            .map(|config| (config.name.to_string(), config.value.map(|value| value.to_string())))
            .collect(),
        is_internal: false,
    }
}

fn result(
    broker: &Broker,
    context: &RequestContext,
    defaults: &impl Deref<Target = TopicDefaults>,
    created: CreateTopicResult,
) -> CreatableTopicResult {
    let CreateTopicResult { name, result } = created;
    match result {
        Ok(topic) => succeeded(broker, context, defaults, name, &topic),
        Err(error) => failed(broker, context, &name, error.error_code(), error.to_string()),
    }
}

fn succeeded(
    broker: &Broker,
    context: &RequestContext,
    defaults: &impl Deref<Target = TopicDefaults>,
    name: String,
    topic: &CreatedTopic,
) -> CreatableTopicResult {
    let mut result = CreatableTopicResult::default().with_error_message(None);
    if context.version() >= DETAILS_FROM {
        if broker.is_authorized(context, AclOperation::DescribeConfigs, Resource::topic(&name)) {
            result.num_partitions = topic.num_partitions;
            result.replication_factor = topic.replication_factor;
            result.configs = Some(configs(defaults, topic));
        } else {
            result.topic_config_error_code = ErrorCode::TopicAuthorizationFailed.code();
        }
    }
    if context.version() >= TOPIC_ID_FROM {
        result.topic_id = uuid(topic.topic_id);
    }
    result.with_name(TopicName(StrBytes::from_string(name)))
}

/// Returns the new topic's effective settings. They come from the plan, because a validate-only
/// request doesn't change the image.
fn configs(defaults: &TopicDefaults, topic: &CreatedTopic) -> Vec<CreatableTopicConfigs> {
    let overrides = topic.configs.iter().map(|(key, value)| (key.as_str(), value.as_str()));
    let replicas = topic.replication_factor.unsigned_abs().into();
    let described = defaults.topic(&overrides.collect::<Vec<_>>(), replicas);
    let entries = described.into_iter().map(|described| {
        CreatableTopicConfigs::default()
            .with_name(StrBytes::from_static_str(described.property.key))
            .with_value(Some(StrBytes::from_string(described.value)))
            .with_read_only(false)
            .with_config_source(described.source as i8)
    });
    entries.collect()
}

fn all_failed(
    broker: &Broker,
    context: &RequestContext,
    names: &[String],
    code: ErrorCode,
) -> Vec<CreatableTopicResult> {
    let failed = |name: &String| failed(broker, context, name, code, code.text().to_owned());
    names.iter().map(failed).collect()
}

fn failed(
    broker: &Broker,
    context: &RequestContext,
    name: &str,
    code: ErrorCode,
    text: String,
) -> CreatableTopicResult {
    CreatableTopicResult::default()
        .with_name(TopicName(StrBytes::from_string(name.to_owned())))
        .with_error_code(context.error(&broker.metrics, code))
        .with_error_message(Some(message(text)))
}
